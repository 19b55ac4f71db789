//! Creates a group chat (`groups`) at its home node. All of that is one job in the room's queue, so another
//! request finds the group unfinished only after a failure. The owner's subscription is stored last.

use std::collections::BTreeSet;

use jabiru_accounts::guests::is_guest;
use jabiru_xmpp::jid::BareJid;

use crate::actions::RoomError;
use crate::affiliation::Affiliation;
use crate::parts::subscriber::EventNode;
use crate::requests::{NewGroup, RoomAnswer, RoomRequest};
use crate::service::MucService;
use crate::state::RoomState;

/// How far an earlier attempt to create the group has come.
struct GroupProgress {
    /// Whether the room subscribes its members, and has no other owners than the requested one.
    is_as_requested: bool,
    subscribers: BTreeSet<BareJid>,
    has_messages: bool,
}

impl MucService {
    /// Must run in the room's queue.
    pub(super) async fn create_group_here(
        &self,
        room: &BareJid,
        NewGroup { owner, members, fields }: NewGroup,
    ) -> Result<RoomAnswer, RoomError> {
        let create = RoomRequest::Create { owner: owner.clone(), fields: fields.clone() };
        let existed = match self.execute_request(room, create).await {
            Ok(RoomAnswer::Done) => false,
            Err(RoomError::Exists) => true,
            other => return other,
        };
        let mut wanted = BTreeSet::from_iter(members.clone());
        wanted.retain(|account| !is_guest(account.as_str()));
        let mut steps = Vec::new();
        let mut has_members = false;
        if existed {
            let progress = self.group_progress(room, owner.as_ref()).await?;
            has_members = !progress.subscribers.is_empty();
            // only completes an unfinished attempt: members added to a group in use could read its messages
            let is_unfinished = if has_members {
                owner.is_some() && progress.subscribers == wanted
            } else {
                !progress.has_messages && (owner.is_some() || !wanted.is_empty())
            };
            if !(progress.is_as_requested && is_unfinished) {
                return Err(RoomError::Exists);
            }
            if !has_members {
                steps.push(RoomRequest::Configure(fields));
            }
        }
        if !has_members && !members.is_empty() {
            let affiliation = Affiliation::Member;
            let reason = String::new();
            steps.push(RoomRequest::Affiliate { accounts: members, affiliation, reason });
        }
        if let Some(account) = owner {
            let nick = String::new();
            let events = EventNode::USUAL.to_vec();
            steps.push(RoomRequest::Subscribe { account: account.clone(), nick, events });
            steps.push(RoomRequest::Invite { account, reason: String::new() });
        }
        for step in steps {
            if self.execute_request(room, step).await? == RoomAnswer::Elsewhere {
                return Ok(RoomAnswer::Elsewhere);
            }
        }
        Ok(RoomAnswer::Done)
    }

    async fn group_progress(
        &self,
        room: &BareJid,
        owner: Option<&BareJid>,
    ) -> Result<GroupProgress, RoomError> {
        self.open_for_operator(room).await?;
        let newest = self.newest_message(room).await;
        let progress = self.read_room(room, |state: &RoomState| GroupProgress {
            is_as_requested: state.home.rows.options.subscribes_members
                && state.stored.owners().eq(owner),
            subscribers: state.subscribers().map(|(account, _)| account.clone()).collect(),
            has_messages: !state.history.is_empty(),
        });
        self.finish_changes(room).await;
        let mut progress = progress.ok_or(RoomError::Exists)?;
        progress.has_messages |= newest?.is_some();
        Ok(progress)
    }
}
