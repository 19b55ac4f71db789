//! State that belongs to one process, also where a simulation runs many in one address space.

use std::any::{Any, TypeId, type_name};
use std::ops::Deref;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;

use super::system::simulated;

/// A `LazyLock` of which each simulated process has its own. It must be a `static`. Use it for each
/// static that changes or that depends on the process.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    value: OnceLock<T>,
    create: fn() -> T,
}

impl<T> ProcessLocal<T> {
    /// `create` is called at the first use in each process.
    pub const fn new(create: fn() -> T) -> Self {
        Self { value: OnceLock::new(), create }
    }
}

impl<T: Any + Send + Sync> Deref for ProcessLocal<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        let Some(system) = simulated() else { return self.value.get_or_init(self.create) };
        let slot = system.slot((TypeId::of::<T>(), std::ptr::from_ref(self).addr()));
        let value = slot.get_or_init(|| Box::new((self.create)()));
        value.downcast_ref().expect("the type is part of the key")
    }
}

/// Calls `install`, which puts `value` into a static of a library, such as the global subscriber of
/// `tracing`. A simulated process keeps the value instead: the test has installed a stand-in, which
/// finds it by its type.
pub fn set_global<T: Any + Send + Sync>(value: T, install: impl FnOnce(T)) {
    let Some(system) = simulated() else { return install(value) };
    let result = system.slot((TypeId::of::<T>(), 0)).set(Box::new(value));
    assert!(result.is_ok(), "this process has a {} already", type_name::<T>());
}

/// The value that this simulated process has given to [`set_global`].
#[cfg(feature = "simulated")]
pub fn global<T: Any>() -> Option<&'static T> {
    simulated()?.slot((TypeId::of::<T>(), 0)).get()?.downcast_ref()
}

/// A function that reports a panic.
pub type PanicHook = fn(&PanicHookInfo<'_>);

/// Sets the function that reports the panics of this process. To be called once.
pub fn set_panic_hook(hook: PanicHook) {
    set_global(hook, |hook| std::panic::set_hook(Box::new(hook)));
}
