//! Lets one thread of the kernel run the stacks of many, on x86-64.
//!
//! A context is a stack with the registers that a call preserves, and with `fs`, which points to the
//! thread-local values. So the code that runs cannot tell this from a thread of its own. The kernel's
//! thread that a context began on sleeps on a spare stack, and gets it back for its exit.

#![allow(unsafe_code, reason = "the language cannot change between stacks")]

use std::arch::{asm, naked_asm};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::Signal;

/// The length of a spare stack, in 16 bytes. It has room for a signal's frame.
const SPARE_STACK: usize = 1024;

/// Whether the kernel lets programs write `fs` (`HWCAP2_FSGSBASE`, since Linux 5.9).
pub(super) fn is_supported() -> bool {
    // SAFETY: it has no conditions
    unsafe { libc::getauxval(libc::AT_HWCAP2) & 2 != 0 }
}

#[derive(Default)]
pub(super) struct Context {
    /// Where [`switch`] has left the stack.
    top: AtomicUsize,
    /// Whether the simulation has had it. Until then, `lent` must be awaited.
    has_run: AtomicBool,
    lent: Signal,
    returned: Signal,
}

impl Context {
    /// Gives the caller's context to the simulation, and returns in its first turn.
    pub(super) fn enter(&'static self) {
        let fs: usize;
        // SAFETY: the caller has asked `is_supported`
        unsafe { asm!("rdfsbase {}", out(reg) fs, options(nomem, nostack)) };
        // `fs`, six registers, where `switch` returns to, and what aligns the stack as after a call
        let frame = [fs, 0, 0, 0, 0, 0, 0, sleep_until_returned as *const () as usize, 0];
        let spare = Box::leak(Box::<[u128]>::new_uninit_slice(SPARE_STACK)).as_mut_ptr_range();
        // SAFETY: the frame is at the end of a stack that nothing else uses, as `switch` leaves one
        unsafe {
            let top = spare.end.cast::<[usize; 9]>().sub(1);
            top.write(frame);
            give_back(switch(Some(self), &self.top, top.expose_provenance()));
        }
    }

    pub(super) fn pass_to(&'static self, next: &Context) {
        self.switch_to(next, None);
    }

    /// Returns on the kernel's thread that has called [`Self::enter`].
    pub(super) fn leave_to(&'static self, next: &Context) {
        self.switch_to(next, Some(self));
    }

    fn switch_to(&self, next: &Context, ended: Option<&'static Context>) {
        self.has_run.store(true, Relaxed);
        if !next.has_run.load(Relaxed) {
            next.lent.wait();
        }
        // SAFETY: `next` is saved, as it has lent its context or passed its turn. Only the running
        // thread passes the turn, so nothing else continues it
        give_back(unsafe { switch(ended, &self.top, next.top.load(Relaxed)) });
    }
}

/// The next thread does this for one that has ended, whose context is saved only by then.
fn give_back(ended: Option<&Context>) {
    if let Some(ended) = ended {
        ended.returned.give();
    }
}

/// It must touch no thread-local value: those are in use by the context that it has lent.
extern "C" fn sleep_until_returned(context: &'static Context) -> ! {
    context.lent.give();
    context.returned.wait();
    // SAFETY: the context has ended its last turn, and is saved
    unsafe { switch(None, &AtomicUsize::new(0), context.top.load(Relaxed)) };
    unreachable!("nothing continues a spare stack")
}

/// Saves the caller's context on its stack and the stack's top in `saved`, and continues the context
/// at `next`. That gets `message`: as the result of its own call, or as its first argument.
#[unsafe(naked)]
unsafe extern "C" fn switch(
    message: Option<&'static Context>,
    saved: &AtomicUsize,
    next: usize,
) -> Option<&'static Context> {
    naked_asm!(
        "push rbp; push rbx; push r12; push r13; push r14; push r15",
        "rdfsbase rax; push rax",
        "mov [rsi], rsp; mov rsp, rdx",
        "pop rax; wrfsbase rax",
        "pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp",
        "mov rax, rdi; ret",
    )
}
