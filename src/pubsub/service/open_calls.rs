//! Keeps a node that has stood still from carrying out the requests that waited for it. Their callers
//! have repeated them elsewhere, and they would undo what users have done since.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::Router;
use jabiru_router::extension::Modules;
use jabiru_util::unix_time::micros;

use crate::service::Pubsub;

/// Asks a node whether it still waits for the answer to the request with this seed.
const IS_OPEN: Service<u128, bool> =
    Service::new(165, "open requests to pubsub nodes", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(30));

/// The caller is not asked about a younger request: it takes longer to give up on a node.
const FRESH_MICROS_MAX: u64 = 250_000;

/// A request of this node, for as long as it waits for the answer.
pub(super) struct OpenCall<'a>(&'a Pubsub, u128);

impl<'a> OpenCall<'a> {
    pub(super) fn begin(modules: &'a Modules, seed: u128) -> Self {
        let pubsub = Pubsub::of(modules);
        pubsub.open_calls.insert(seed);
        Self(pubsub, seed)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.open_calls.remove(&self.1);
    }
}

pub(super) fn serve(router: &Arc<Router>) {
    router.modules.cluster.serve_async(IS_OPEN, router, |router, seed| async move {
        Pubsub::of(&router.modules).open_calls.contains(&seed)
    });
}

/// Whether `caller` waits for the request that it made at `time`, in microseconds of cluster time.
/// The system clock judges its age, because cluster time stands still with a suspended machine. A wrong
/// clock costs a question.
pub(super) async fn is_awaited(router: &Router, caller: NodeId, seed: u128, time: u64) -> bool {
    caller == router.me()
        || micros(SystemTime::now()).abs_diff(time) <= FRESH_MICROS_MAX
        || matches!(router.modules.cluster.call(IS_OPEN, caller, &seed).await, Ok(true))
}
