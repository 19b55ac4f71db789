//! Threads and cores.

use std::any::Any;
use std::marker::PhantomData;
use std::num::NonZero;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::thread::{Builder, available_parallelism};

use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

use crate::process::simulated;

/// Prepares a thread with a name, which the log and `top -H` show.
pub fn named(name: &str) -> Builder {
    Builder::new().name(name.into())
}

/// The number of cores that this process may use. It reads files, so keep the result.
pub fn cores() -> usize {
    match simulated() {
        Some(system) => system.cores(),
        None => available_parallelism().map_or(1, NonZero::get),
    }
}

/// Runs `work` on a thread that may block, like Tokio's function of this name. That one is slow to
/// compile, because it instantiates a whole task for each closure.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    spawn_blocking_on(&Handle::current(), work)
}

/// As [`spawn_blocking`], on a thread of `runtime`.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask(spawn_boxed(runtime, Box::new(move || Box::new(work()))), PhantomData)
}

type AnyOutput = Box<dyn Any + Send>;

fn spawn_boxed(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> AnyOutput + Send>,
) -> JoinHandle<AnyOutput> {
    runtime.spawn_blocking(work)
}

/// Waits for the output of [`spawn_blocking`]. If it is dropped, the work continues.
#[derive(Debug)]
pub struct BlockingTask<T>(JoinHandle<AnyOutput>, PhantomData<fn() -> T>);

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.0).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the work returns this type")))
    }
}
