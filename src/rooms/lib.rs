//! Multi-User Chat (XEP-0045).
//!
//! Most modules here are the logic of a room, without I/O. A room handles one stanza at a time and
//! returns a [`RoomStep`](state::step::RoomStep): the changes of its state and the stanzas to send.
//! Nodes that apply the same steps have the same state. The module `service` runs each room as a
//! replicated state, and forwards stanzas to its home node. The module `operator` sends operators'
//! commands to `service`.
//!
//! Members of large rooms, registrations, hats and some settings (`RoomOptions`) are not in the replicated
//! state. These **further rows** are in separate tables (`rows`), which the home node reads when needed.

pub mod actions;
pub mod affiliation;
pub mod config;
mod flood;
pub mod handler;
pub mod iq;
mod limits;
pub mod membership;
pub mod merge;
pub mod messages;
pub mod metrics;
mod occupancy;
pub mod operator;
pub mod parts;
pub mod requests;
pub mod rows;
pub mod service;
pub mod settings;
pub mod stanzas;
pub mod state;
pub mod subscriptions;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use jabiru_feature_base::domain_keys;
use jabiru_feature_base::feature::Feature;
use jabiru_feature_base::setup::provided;

use crate::service::MucService;

/// Registers the service that runs the rooms.
pub const SERVICE: Feature = Feature {
    tables: &[rows::fields::ROOMS.schema()],
    attach: |router, attachments| {
        let rooms = MucService::new(router, provided(&router.modules.shared));
        attachments.services.push(Arc::<MucService>::clone(&rooms));
        attachments.account_end_listeners.push(Arc::<MucService>::clone(&rooms));
        router.erasures.listen(Arc::<MucService>::clone(&rooms));
        attachments.parts.insert(rooms);
    },
    domain_keys: domain_keys!("muc", config::Config:
        enabled, domains, creation_by_others, occupants_max, rooms_per_account_max, history_max,
        history_bytes_max, creation, creators, members_max, registration,
        defaults.persistent, defaults.public,
        defaults.members_only, defaults.moderated, defaults.whois, defaults.members_invite,
        defaults.anyone_changes_subject, defaults.occupants_max, defaults.private_messages,
        defaults.language, defaults.slow_mode_seconds, defaults.allow_subscription,
        flood.messages_per_minute_max,
        flood.presence_per_minute_max, flood.requests_per_minute_max,
    ),
    publish: |settings| settings.publish_section::<config::Config>(),
    ..Feature::NONE
};
