//! The function that carries out an action, and the parts of the node that it can ask for.

use std::any::{Any, type_name};
use std::pin::Pin;
use std::sync::Arc;

use axum::http::Extensions;
use jabiru_router::extension::Modules;

use crate::operator::{ActionError, ActionResult};

/// The future of an action.
pub type ActionFuture<'a, T> = Pin<Box<dyn Future<Output = ActionResult<T>> + Send + 'a>>;

/// The input or output of an action. Code that only passes it on is compiled once for all actions.
pub(super) type AnyValue = Box<dyn Any + Send>;

/// The function of an action, without its types.
pub(super) type Handler = Arc<
    dyn for<'a> Fn(&'a NodeParts, AnyValue) -> ActionResult<ActionFuture<'a, AnyValue>>
        + Send
        + Sync,
>;

/// Gives an input or output its type back.
pub(super) fn typed<T: 'static>(value: AnyValue) -> T {
    *value.downcast().expect("all parts of a declaration have the same types")
}

pub(super) fn with_any_output<O: Send + 'static>(
    action: ActionFuture<'_, O>,
) -> ActionFuture<'_, AnyValue> {
    Box::pin(async move { Ok(Box::new(action.await?) as AnyValue) })
}

/// The parts of a running node, by their types.
#[derive(Debug, Clone, Default)]
pub struct NodeParts(Extensions);

impl NodeParts {
    /// [`Modules`], and the state of the features in [`Modules::shared`].
    pub fn new(modules: &Arc<Modules>) -> Self {
        Self(modules.shared.clone()).with(modules)
    }

    /// Adds a part.
    #[must_use]
    pub fn with<P: Send + Sync + 'static>(mut self, part: &Arc<P>) -> Self {
        self.0.insert(Arc::clone(part));
        self
    }

    pub(super) fn get<P: Send + Sync + 'static>(&self) -> ActionResult<&P> {
        let missing = || ActionError::Unable(format!("this node has no {}", type_name::<P>()));
        self.0.get::<Arc<P>>().map(|part| &**part).ok_or_else(missing)
    }
}

/// An `async fn(&P, I) -> ActionResult<O>`, where `P` is one of the [`NodeParts`]. The standard
/// trait for such functions cannot say that their futures are `Send`.
pub trait ActionFunction<'a, P: 'a, I, O>: Copy + Send + Sync + 'static {
    /// Calls the function.
    fn run(self, part: &'a P, input: I) -> ActionFuture<'a, O>;
}

impl<'a, P: 'a, I, O, F, R> ActionFunction<'a, P, I, O> for F
where
    F: Fn(&'a P, I) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = ActionResult<O>> + Send + 'a,
{
    fn run(self, part: &'a P, input: I) -> ActionFuture<'a, O> {
        Box::pin(self(part, input))
    }
}
