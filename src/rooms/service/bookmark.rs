//! What an account's bookmark says about a room (XEP-0402, XEP-0492).

use std::sync::Arc;

use jabiru_pubsub::pep::bookmarks;
use jabiru_pubsub::pep::store::PepStore;
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{BOOKMARKS, OLD_BOOKMARKS};

/// The beginning of the namespaces of all versions of XEP-0492.
const NOTIFICATION_SETTINGS: &str = "urn:xmpp:notification-settings:";

/// What a bookmark says about notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bookmark {
    pub(super) is_autojoin: bool,
    /// The user never wants to be notified on a phone.
    pub is_silent: bool,
}

impl Bookmark {
    /// Reads the bookmark that an account has for `room`. The account's rows must be loaded.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn read(
        durable: &Arc<DurableTables>,
        account: &BareJid,
        room: &BareJid,
    ) -> Result<Option<Self>, StoreError> {
        let store = PepStore::of(durable, account);
        let mut item = store.item(BOOKMARKS, room.as_str())?;
        if item.is_none() && !store.items(OLD_BOOKMARKS)?.is_empty() {
            let mut all = bookmarks::items(&store)?.into_iter();
            item = all.find(|(id, _)| id == room.as_str()).map(|(_, item)| item);
        }
        Ok(item.and_then(|item| Element::parse(&item.payload, "").ok()).map(|one| Self::of(&one)))
    }

    fn of(conference: &Element) -> Self {
        let extensions = conference.find("extensions", BOOKMARKS).into_iter();
        let notify = extensions
            .flat_map(Element::elements)
            .find(|one| one.name == "notify" && one.ns.starts_with(NOTIFICATION_SETTINGS));
        // ranks the settings that apply to a phone: the most specific setting has the lowest rank, and wins
        let rank = |setting: &Element| {
            let names = ["identity-category", "identity-type", "client-type"];
            match names.map(|name| setting.attribute(name)) {
                _ if setting.name == "advanced" => None,
                [None | Some("client"), Some("phone"), _] | [_, _, Some("phone")] => Some(0),
                [Some("client"), None, None] => Some(1),
                [None, None, None] => Some(2),
                _ => None,
            }
        };
        let settings = notify.into_iter().flat_map(Element::elements);
        let setting = settings.filter(|one| rank(one).is_some()).min_by_key(|one| rank(one));
        Self {
            is_autojoin: matches!(conference.attribute("autojoin"), Some("true" | "1")),
            is_silent: setting.is_some_and(|setting| setting.name == "never"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_for_phones_takes_precedence() {
        let phone = "identity-category='client' identity-type='phone'";
        let desk = "identity-category='client' identity-type='pc'";
        for (settings, is_silent) in [
            (String::new(), false),
            ("<never/>".into(), true),
            ("<on-mention/>".into(), false),
            (format!("<never/><always {phone}/>"), false),
            (format!("<always/><never {phone}/>"), true),
            (format!("<never {desk}/>"), false),
            ("<never identity-category='gateway'/><always/>".into(), false),
            ("<never client-type='pc'/><always/>".into(), false),
            ("<always/><never client-type='phone'/>".into(), true),
            ("<always/><never identity-category='client'/>".into(), true),
        ] {
            let xml = format!(
                "<conference xmlns='{BOOKMARKS}' autojoin='true'><extensions>\
                 <notify xmlns='{NOTIFICATION_SETTINGS}1'>{settings}</notify></extensions></conference>"
            );
            let bookmark = Bookmark::of(&Element::parse(xml.as_bytes(), "").expect("an element"));
            assert_eq!(bookmark, Bookmark { is_autojoin: true, is_silent }, "{settings}");
        }
    }
}
