//! Items that had expired when the lifetime in their node was raised. They must not be served
//! again. But while the deletion clock lags they must not be deleted either: the clock may be wrong.

use jabiru_store::clock::AHEAD_MAX;
use jabiru_util::unix_time::micros;
use jabiru_xmpp::error::StanzaError;

use crate::options::NodeOptions;
use crate::store::{NodeStore, cluster_time};

/// Forgets the lapses that a corrected clock has made void, and those whose items were removed by
/// the deletion time `removed_at`.
pub(super) async fn forget_ended(
    store: &NodeStore<'_>,
    removed_at: u64,
) -> Result<(), StanzaError> {
    let open = removed_at.saturating_add(1)..micros(cluster_time(store.durable) + AHEAD_MAX);
    for (node, options) in store.nodes()? {
        if options.lapse.is_some_and(|lapse| !open.contains(&lapse.at)) {
            let change = store.update_node(&node, &NodeOptions { lapse: None, ..options })?;
            store.apply_changes(vec![change], &node, &[]).await?;
        }
    }
    Ok(())
}
