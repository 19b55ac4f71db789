//! Tells devices of cleared conversations, and clears those with rooms. The messages of rooms are in their
//! own archives, and stay there for the other members.

use jabiru_host::hash::HashSet;
use jabiru_router::Router;
use jabiru_router::archive::outline::Meaning;
use jabiru_router::extension::Modules;
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};

use crate::conversations::changes::{
    Change, Destination, ReadChange, change, to_devices, update_of,
};
use crate::conversations::has_archives;
use crate::conversations::listing::{Selection, list};
use crate::conversations::model::{Conversation, ConversationError, Folder};
use crate::conversations::settings::ConversationSettings;

/// The number of conversations that are fetched at a time. Unmeasured default.
const FETCHED_MAX: usize = 100;

/// The namespace of `<cleared/>`. No XEP says that messages have left an archive.
const CONVERSATIONS: &str = "urn:jabiru:conversations:0";

/// The number of chats, the newest first, that a device is told of one by one: a page of the inbox, and
/// about a third of the default limit of a client's send queue.
const TOLD_MAX: usize = 1_000;

/// What the devices of an account get when its messages have been deleted.
#[derive(Debug)]
pub struct ClearingNotices(Vec<Element>);

impl ClearingNotices {
    /// Sends them to the sessions that `account` has now.
    pub fn send(self, router: &Router, account: &BareJid) {
        let write = |child: &Element| to_devices(&router.modules, account, child, None);
        router.apply_effects(self.0.iter().map(write).collect());
    }
}

/// Prepares the notices for the messages with `only`, or for all. Call it at the account's home node, while
/// the archive still has them.
///
/// # Errors
/// [`StoreError`].
pub async fn clearing_notices(
    router: &Router,
    account: &BareJid,
    only: Option<&BareJid>,
) -> Result<ClearingNotices, StoreError> {
    let modules = &router.modules;
    let mut notices = Vec::new();
    if router.archive().is_on() && has_archives(modules, account.domain()) {
        let outline = router.archive().outline(account, None, usize::MAX).await?;
        let rows = modules.durable.load(account.as_str()).await?;
        let settings = ConversationSettings::read(&rows, modules.durable.cluster_time_millis())?;
        let messages = Vec::from_iter(outline.messages());
        let mut told: HashSet<&str> = HashSet::default();
        for message in messages.into_iter().rev() {
            let with: &str = &message.with;
            let is_meant = only.is_none_or(|only| with.split('/').next() == Some(only.as_str()));
            let is_shown = matches!(message.meaning, Meaning::Content | Meaning::Correction(_));
            if is_meant && is_shown && told.len() < TOLD_MAX && told.insert(with) {
                let muted_until = settings.muted_until_millis(with);
                let chat = Conversation::empty(with.to_owned(), Folder::Bin, muted_until);
                notices.push(update_of(&chat));
            }
        }
    }
    let cleared = Element::new("cleared", CONVERSATIONS);
    let cleared =
        only.into_iter().fold(cleared, |cleared, only| cleared.attr("jid", only.as_str()));
    notices.push(cleared);
    Ok(ClearingNotices(notices))
}

/// Marks the rooms of an account as read, and takes each out of its list until its next message. With
/// `only`, other addresses stay as they are. Works on any node, but not in the account's queue.
///
/// # Errors
/// [`ConversationError`].
pub async fn clear_rooms(
    modules: &Modules,
    account: &BareJid,
    only: Option<&BareJid>,
) -> Result<(), ConversationError> {
    if only.is_some_and(|only| !modules.muc_domains.contains(only.domain())) {
        return Ok(());
    }
    let mut selection = Selection {
        with: only.cloned().map(Jid::from),
        folders: Folder::ALL.to_vec(),
        limit: FETCHED_MAX,
        ..Selection::default()
    };
    loop {
        let page = match list(modules, account, selection.clone()).await {
            Err(ConversationError::NoArchives) => return Ok(()),
            page => page?,
        };
        for conversation in page.conversations {
            selection.after = Some(conversation.place());
            if conversation.room_name.is_none() || conversation.newest.is_none() {
                continue;
            }
            let Ok(room) = Jid::parse(&conversation.with) else { continue };
            let cleared = Change {
                read: Some(ReadChange::All),
                mute_seconds: None,
                destination: Some(Destination::Nowhere),
            };
            match change(modules, account, room, cleared).await {
                Ok(()) | Err(ConversationError::NoConversation) => {}
                Err(error) => return Err(error),
            }
        }
        if page.is_last {
            return Ok(());
        }
    }
}
