//! Corrects the stored counts of a room's rows ([`Counted`]). Each side of a split updates a count for its
//! own changes, and only one side's value survives. So after the members of the cluster have changed, the
//! rows are counted again when a count is first needed.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use jabiru_cluster::members::ClusterMembers;
use jabiru_router::archive::rooms::Founder;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_store::table::{OwnerTable, RowValue};
use jabiru_util::debug;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{COMMANDS, MUC_ADMIN, REGISTER};
use jabiru_xmpp::stanza::Stanza;
use tokio::task::yield_now;

use crate::rows::granted::Granted;
use crate::rows::tables::{Counted, DETAILS, Detail, MEMBERS, REGISTRATIONS, WORN_HATS};
use crate::service::MucService;
use crate::state::RoomState;

/// Only these counts are corrected, because they are shown or compared with a limit. `Wearers` counts the
/// accounts that wear hats.
const KINDS: [Counted; 3] = [Counted::Members, Counted::Registrations, Counted::Wearers];

const PAGE_ROWS: usize = 1_000;

/// The capacity of `CountedRooms`. When full, it is cleared, and rooms are counted again. Unmeasured default.
const ROOMS_MAX: usize = 100_000;

/// The rooms whose rows this node has recounted since the cluster's membership last changed to `members`.
#[derive(Debug, Default)]
pub(in crate::service) struct CountedRooms {
    members: Weak<ClusterMembers>,
    pub(in crate::service) rooms: HashSet<BareJid>,
}

impl CountedRooms {
    fn with(&mut self, members: &Arc<ClusterMembers>) -> &mut HashSet<BareJid> {
        if self.members.as_ptr() != Arc::as_ptr(members) || self.rooms.len() >= ROOMS_MAX {
            *self = Self { members: Arc::downgrade(members), rooms: HashSet::new() };
        }
        &mut self.rooms
    }
}

/// Whether a stanza is a request about members, registrations or hats.
pub(in crate::service) fn needs_numbers(stanza: &Stanza) -> bool {
    stanza.child.as_ref().is_some_and(|child| [MUC_ADMIN, REGISTER, COMMANDS].contains(&&*child.ns))
}

async fn count<V: RowValue>(
    rows: &OwnerRows<'_>,
    table: &OwnerTable<BareJid, V>,
    is_valid: impl Fn(&V) -> bool,
) -> Result<usize, StoreError> {
    let mut count = 0;
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let page = rows.page(table, &from, PAGE_ROWS)?;
        count += page.rows.iter().filter(|(_, value)| is_valid(value)).count();
        next = page.next;
        yield_now().await;
    }
    Ok(count)
}

impl MucService {
    /// Recounts a loaded room's rows, once after each change of the cluster. Must run in the room's queue.
    pub(in crate::service) async fn recount(&self, name: &BareJid) {
        let founder = |state: &RoomState| {
            let has_rows = KINDS.iter().any(|kind| state.home.rows.may_have(*kind));
            (has_rows && state.exists() && !state.home.awaits_store).then_some(state.founder)
        };
        let Some(Some(founder)) = self.read_room(name, founder) else { return };
        let durable = &self.modules.durable;
        let members = self.modules.cluster.members();
        let is_counted = self.counted_rooms.lock().with(&members).contains(name);
        let has_all_rows = || {
            durable.is_in_database()
                || members.others().all(|member| durable.has_caught_up_with(member.node.id))
        };
        if is_counted || !has_all_rows() {
            return;
        }
        if let Err(error) = self.wait_for_store(name, self.store_numbers(name, founder)).await {
            return debug!(%error, room = %name, "cannot count the rows of a room");
        }
        self.counted_rooms.lock().with(&members).insert(name.clone());
        // reloads the corrected counts; if that fails, handling the request reports the error
        let _ = self.open_room(name).await;
    }

    async fn store_numbers(&self, name: &BareJid, founder: Founder) -> Result<(), ChangeError> {
        self.modules.durable.refresh(name.as_str()).await?;
        let rows = self.modules.durable.load(name.as_str()).await?;
        let numbers = [
            count(&rows, &MEMBERS, |row| !row.1.differs_from(founder)).await?,
            count(&rows, &REGISTRATIONS, |_| true).await?,
            count(&rows, &WORN_HATS, |_| true).await?,
        ];
        let mut changes = Vec::new();
        for (kind, number) in KINDS.into_iter().zip(numbers) {
            let number = Granted(Detail(number.to_string()), Founder::ANY);
            if rows.get(&DETAILS, kind.key())?.is_some_and(|stored| stored != number) {
                changes.push(DETAILS.put(name.as_str(), kind.key(), &number));
            }
        }
        if changes.is_empty() { Ok(()) } else { self.store_rows(name, changes).await }
    }
}
