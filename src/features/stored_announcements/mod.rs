//! Announcements that also reach people who are offline. An announcement is stored once, whatever
//! the number of accounts. Each account gets it as a message when it is next online.
//!
//! | file | |
//! |---|---|
//! | `store` | the announcements, and which of them each account has got |
//! | `delivery` | sends them to the accounts that are online |
//! | `actions` | what operators and administrators can do |

pub mod actions;
mod delivery;
mod store;

use std::sync::Arc;

use jabiru_router::extension::{Extension, ExtensionInfo, PresenceHooks, RouterHandle};
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::stanza::Stanza;

use crate::feature::Feature;

pub(crate) const FEATURE: Feature = Feature {
    tables: &[store::ANNOUNCEMENTS.schema(), store::DELIVERED.schema()],
    declare: actions::declare,
    ..Feature::NONE
};

/// Delivers the stored announcements, which XEP-0133 calls the message of the day.
#[derive(Debug, Default)]
pub struct AnnouncementDelivery(Arc<delivery::Deliveries>);

impl Extension for AnnouncementDelivery {
    fn about(&self) -> ExtensionInfo {
        let specification = "XEP-0133: Service Administration";
        ExtensionInfo { specification, ..ExtensionInfo::default() }
    }

    fn start(&self, router: &Arc<dyn RouterHandle>) {
        self.0.start(router);
    }

    fn presence_hooks(&self) -> Option<&dyn PresenceHooks> {
        Some(self)
    }
}

impl PresenceHooks for AnnouncementDelivery {
    fn presence_sent(
        &self,
        _: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        _: &Stanza,
        was_available: bool,
    ) {
        if !was_available {
            self.0.note_online(session);
        }
    }
}
