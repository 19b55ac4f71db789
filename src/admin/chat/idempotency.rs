//! Sends a message once for each `Idempotency-Key`, at whichever nodes the requests arrive.
//!
//! A key has a home node, which handles its requests one at a time. It stores that it has begun,
//! sends the message, and stores the result. A request that finds the key begun sends the message
//! as a repeated one, which archives and sessions recognise by its deduplication id.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::services::{Codec, Service};
use jabiru_features::operator::ActionError;
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::change::{ChangeError, Precondition};
use jabiru_store::schema::{BackupPolicy, IndexTerms};
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::supervision::spawn_critical;
use jabiru_util::task::TaskSet;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::{debug, warn};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::Admin;
use crate::chat::delivery::{self, Failure, Message, Outcome};

/// The keys. Each is its own owner: a digest, which names no account.
pub(super) const KEYS: OwnerTable<(), KeyUse> = OwnerTable::of_names(168, "idempotency keys")
    .with_backup(BackupPolicy::Excluded)
    .indexed(IndexTerms::written);

const SEND_ONCE: Service<KeyedMessage, Outcome> =
    Service::new(173, "message with an idempotency key", KEYED_MESSAGE, Codec::POSTCARD)
        .deadline(Duration::from_secs(25));

/// A byte at the end stands for [`Message::is_outsider`].
const KEYED_MESSAGE: Codec<KeyedMessage> = Codec {
    encode: |keyed| {
        let mut bytes = postcard::to_vec(keyed).expect("a message can be encoded");
        bytes.extend(keyed.message.is_outsider.then_some(1));
        bytes.into()
    },
    decode: |bytes| {
        let (mut keyed, rest): (KeyedMessage, _) = postcard::take_from_bytes(&bytes).ok()?;
        keyed.message.is_outsider = rest.first() == Some(&1);
        Some(keyed)
    },
};

/// For how long a key holds, in seconds.
const KEY_SECONDS: u64 = 86_400;

/// How often keys that have expired are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3_600);

/// Number of rows that the expiry removes at a time.
const PAGE_ROWS: usize = 256;

/// A row of [`KEYS`]. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyUse {
    /// The digest of the request.
    request: Vec<u8>,
    /// In seconds since 1970.
    expires: u64,
    dedup_id: DedupId,
    is_sent: bool,
    pub(super) archive_id: Option<String>,
}

impl PostcardValue for KeyUse {}

/// A message with its key. Part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyedMessage {
    /// The owner in [`KEYS`].
    pub(super) key: String,
    /// The digest of the request.
    pub(super) request: Vec<u8>,
    pub(super) message: Message,
}

pub(super) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve_in_queue(
        SEND_ONCE,
        (admin, &admin.router.account_queues),
        |keyed| &keyed.key,
        async |admin, keyed| send_at_home(&admin, keyed).await,
    );
    let admin = Arc::clone(admin);
    spawn_critical("idempotency keys", async move {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            if let Err(error) = remove_expired(&admin).await {
                warn!(%error, "cannot remove expired idempotency keys");
            }
        }
    });
}

/// Sends a message, unless its key was used for the same request: then it has the same outcome.
pub(super) async fn send_once(admin: &Admin, keyed: &KeyedMessage) -> Outcome {
    admin.cluster.call_home(SEND_ONCE, &keyed.key, keyed).await?
}

/// The use of `key`, if it has sent a message for this very request.
pub(super) async fn sent_use(
    admin: &Admin,
    key: &str,
    request: &[u8],
) -> Result<Option<KeyUse>, ActionError> {
    admin.durable.flush().await;
    admin.durable.refresh(key).await?;
    let known = admin.durable.load(key).await?.get(&KEYS, &())?;
    Ok(known
        .filter(|known| known.is_sent && known.request == request && now_seconds() < known.expires))
}

async fn send_at_home(admin: &Admin, keyed: KeyedMessage) -> Outcome {
    let KeyedMessage { key, request, message } = keyed;
    admin.router.wait_for_lost_node_changes().await;
    let (known, is_repeated) = begin(admin, &key, &request, message.dedup_id).await?;
    if known.request != request {
        return Err(Failure::Refused("the idempotency key was used for another request".into()));
    }
    if known.is_sent {
        return Ok(known.archive_id);
    }
    let message = Message { dedup_id: known.dedup_id, is_repeated, ..message };
    let outcome = delivery::send(admin, message).await;
    let change = match &outcome {
        Ok(id) => KEYS.put(&key, &(), &KeyUse { is_sent: true, archive_id: id.clone(), ..known }),
        Err(Failure::Unable(_) | Failure::Moved) => return outcome,
        // an earlier try may have sent it
        Err(_) if is_repeated => return outcome,
        Err(_) => KEYS.remove(&key, &()),
    };
    if let Err(error) = admin.durable.change([change]).await {
        debug!(%error, "cannot store the result for an idempotency key: it stays begun");
    }
    outcome
}

/// Returns the row of a key, and whether it was there before this request.
async fn begin(
    admin: &Admin,
    key: &str,
    request: &[u8],
    dedup_id: DedupId,
) -> Result<(KeyUse, bool), ActionError> {
    let read = async || admin.durable.load(key).await?.get(&KEYS, &());
    let (now, stored) = (now_seconds(), read().await?);
    let precondition = match stored {
        Some(known) if now < known.expires => return Ok((known, true)),
        Some(_) => Precondition::Any,
        None => Precondition::Absent,
    };
    let (request, expires) = (request.to_vec(), now + KEY_SECONDS);
    let new = KeyUse { request, expires, dedup_id, is_sent: false, archive_id: None };
    match admin.durable.change([KEYS.put(key, &(), &new).with_precondition(precondition)]).await {
        Ok(_) => Ok((new, false)),
        // the row was on its way to this node's disk
        Err(ChangeError::Exists) => {
            admin.durable.flush().await;
            let busy = || ActionError::Unable("the idempotency key is in use: try again".into());
            Ok((read().await?.ok_or_else(busy)?, true))
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes the expired keys whose home node is this one.
async fn remove_expired(admin: &Arc<Admin>) -> Result<(), ChangeError> {
    let written = 0..admin.durable.deletion_time_millis().saturating_sub(KEY_SECONDS * 1_000);
    for page in admin.durable.find_by_time(&KEYS, written).await?.0.chunks(PAGE_ROWS) {
        let (members, now) = (admin.cluster.members(), now_seconds());
        let mut removals = TaskSet::new();
        for (key, ()) in page {
            if members.home_node(key.as_bytes()) == members.me()
                && let Some(known) = admin.durable.load(key).await?.get(&KEYS, &())?
                && known.expires <= now
            {
                let key = key.clone();
                let durable = Arc::clone(&admin.durable);
                removals.spawn(async move { durable.change([KEYS.remove(&key, &())]).await });
            }
        }
        removals.join_all().await.into_iter().try_for_each(|removed| removed.map(drop))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;
    use jabiru_xmpp::jid::BareJid;

    use super::*;

    #[test]
    fn idempotency_keys_keep_their_formats() {
        let archive_id = Some("a".into());
        let row = KeyUse {
            request: vec![9],
            expires: 2,
            dedup_id: DedupId::from_bits(3),
            is_sent: true,
            archive_id,
        };
        assert_eq!(row.to_row(), [1, 9, 2, 3, 1, 1, 1, b'a'][..]);
        let archive = BareJid::parse("b").unwrap();
        let message = Message {
            stanza: "m".into(),
            archive,
            dedup_id: DedupId::from_bits(3),
            is_repeated: true,
            is_outsider: true,
        };
        let keyed = KeyedMessage { key: "k".into(), request: vec![9], message };
        assert_eq!(postcard::to_vec(&keyed).unwrap(), [1, b'k', 1, 9, 1, b'm', 1, b'b', 3, 1]);
        let bytes = (KEYED_MESSAGE.encode)(&keyed);
        let mut wire_format = WireFormatTest::load("admin", "keyed messages");
        wire_format.check_encoding("of an outsider", &bytes);
        wire_format.finish();
        assert_eq!((KEYED_MESSAGE.decode)(bytes), Some(keyed));
    }
}
