//! The configuration section `[muc]`: the domains and limits of chat rooms.
//!
//! Each room has a home node, which handles its stanzas.

use jabiru_util::units::Size;
use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};

use crate::settings::options::{PrivateMessages, RoomOptions, SLOW_MODE_SECONDS_MAX, is_language};
use crate::settings::{AddressViewers, RoomSettings};

/// The section `[muc]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether this server has chat rooms.
    pub enabled: bool,
    /// The domains that host rooms. If the list is empty, `conference.DOMAIN` is used for each
    /// served domain, unless a component is configured for that name.
    pub domains: Vec<Domain>,
    /// Whether users of other servers may create rooms. They may enter rooms in any case.
    pub creation_by_others: bool,
    /// The maximum number of occupants of a room; the room's owner may set a lower one. Only admins
    /// and owners may enter a full room: others get `service-unavailable`.
    pub occupants_max: u32,
    /// The maximum number of rooms that each home node holds in memory. A persistent room with no
    /// occupants and no history is only on disk, and does not count. At this limit, creating a room
    /// fails with `resource-constraint`.
    pub rooms_max: usize,
    /// The maximum number of rooms that one account may create on each home node. In a whole
    /// cluster, it can therefore have more. Persistent rooms count even while they are empty. At
    /// this limit, creating a room fails with `resource-constraint`.
    pub rooms_per_account_max: usize,
    /// The maximum number of messages in a room's history, which users receive when they enter. The
    /// oldest message is dropped first.
    pub history_max: usize,
    /// The maximum total size of the messages in a room's history.
    pub history_bytes_max: Size,
    /// Which accounts of this server may create rooms.
    pub creation: Creation,
    /// Further accounts and domains that may create rooms, on this server or on others.
    pub creators: Vec<BareJid>,
    /// The maximum number of members of a room. One more is refused with `resource-constraint`.
    pub members_max: usize,
    /// Whether users may register with rooms.
    pub registration: bool,
    /// The settings of new rooms.
    pub defaults: RoomDefaults,
    /// Limits against floods.
    pub flood: FloodLimits,
}

/// Which accounts of this server may create rooms. Its administrators always may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Creation {
    /// All accounts.
    Accounts,
    /// The accounts of the domain to which the rooms belong. In a shared service, all accounts.
    Domain,
    /// No others.
    Admins,
}

/// The section `[muc.defaults]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoomDefaults {
    /// Whether a room remains when it is empty.
    pub persistent: bool,
    /// Whether it is in the list of rooms.
    pub public: bool,
    /// Whether only members may enter.
    pub members_only: bool,
    /// Whether occupants without an affiliation have no voice.
    pub moderated: bool,
    /// Who sees real addresses.
    pub whois: AddressViewers,
    /// Whether members may invite others to a room for members only.
    pub members_invite: bool,
    /// Whether all with voice may change the subject.
    pub anyone_changes_subject: bool,
    /// The maximum number of occupants; 0 stands for the limit of the service.
    pub occupants_max: u32,
    /// Who may send private messages.
    pub private_messages: PrivateMessages,
    /// The language of the discussions; may be empty.
    pub language: String,
    /// The pause between two messages of an account, or 0.
    pub slow_mode_seconds: u32,
    /// Whether accounts may hear a persistent room without entering it.
    pub allow_subscription: bool,
}

impl Default for RoomDefaults {
    fn default() -> Self {
        Self {
            persistent: false,
            public: true,
            members_only: false,
            moderated: false,
            whois: AddressViewers::Moderators,
            members_invite: false,
            anyone_changes_subject: false,
            occupants_max: 0,
            private_messages: PrivateMessages::Anyone,
            language: String::new(),
            slow_mode_seconds: 0,
            allow_subscription: false,
        }
    }
}

impl RoomDefaults {
    pub(super) fn settings(&self) -> RoomSettings {
        RoomSettings {
            is_persistent: self.persistent,
            is_public: self.public,
            is_members_only: self.members_only,
            is_moderated: self.moderated,
            whois: self.whois,
            members_invite: self.members_invite,
            anyone_changes_subject: self.anyone_changes_subject,
            occupants_max: self.occupants_max,
            ..RoomSettings::default()
        }
    }

    pub(super) fn options(&self) -> RoomOptions {
        RoomOptions {
            private_messages: self.private_messages,
            language: self.language.clone(),
            slow_mode_seconds: self.slow_mode_seconds,
            allows_subscription: self.allow_subscription,
            ..RoomOptions::default()
        }
    }
}

/// The section `[muc.flood]`: what one account may send to one room in a minute, or at once.
/// Moderators have no limits, and 0 turns a limit off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FloodLimits {
    /// Messages to all occupants or to one, and invitations.
    pub messages_per_minute_max: u32,
    /// Entries, and changes of nickname or status.
    pub presence_per_minute_max: u32,
    /// Requests for voice, and changes of a registration.
    pub requests_per_minute_max: u32,
}

impl FloodLimits {
    /// No limits.
    pub const OFF: Self =
        Self { messages_per_minute_max: 0, presence_per_minute_max: 0, requests_per_minute_max: 0 };
}

impl Default for FloodLimits {
    fn default() -> Self {
        // unmeasured defaults, above what a person types and a phone on a bad network needs
        Self {
            messages_per_minute_max: 60,
            presence_per_minute_max: 20,
            requests_per_minute_max: 10,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        // unmeasured defaults. For comparison: ejabberd allows 200 occupants in a room and 1,000
        // rooms for each user
        Self {
            enabled: true,
            domains: Vec::new(),
            creation_by_others: false,
            occupants_max: 1_000,
            rooms_max: 20_000,
            rooms_per_account_max: 200,
            history_max: 50,
            history_bytes_max: Size::kibibytes(128),
            creation: Creation::Accounts,
            creators: Vec::new(),
            members_max: 200_000,
            registration: true,
            defaults: RoomDefaults::default(),
            flood: FloodLimits::default(),
        }
    }
}

impl Config {
    /// Lists the numeric settings for validation at startup. Each entry has the key, the configured
    /// value and the permitted range.
    pub fn bounds(&self) -> [(&'static str, u64, std::ops::RangeInclusive<u64>); 11] {
        let (defaults, flood) = (&self.defaults, &self.flood);
        let slow_mode = 0..=SLOW_MODE_SECONDS_MAX.into();
        let history = self.history_bytes_max.bytes() as u64;
        [
            ("muc.occupants_max", u64::from(self.occupants_max), 1..=5_000),
            ("muc.rooms_max", self.rooms_max as u64, 1..=10_000_000),
            ("muc.rooms_per_account_max", self.rooms_per_account_max as u64, 1..=1_000_000),
            ("muc.history_max", self.history_max as u64, 0..=1_000),
            // must fit into the size limit of a room
            ("muc.history_bytes_max", history, 0..=256 << 10),
            ("muc.members_max", self.members_max as u64, 1..=1_000_000),
            ("muc.defaults.occupants_max", defaults.occupants_max.into(), 0..=5_000),
            ("muc.defaults.slow_mode_seconds", defaults.slow_mode_seconds.into(), slow_mode),
            ("muc.flood.messages_per_minute_max", flood.messages_per_minute_max.into(), 0..=10_000),
            ("muc.flood.presence_per_minute_max", flood.presence_per_minute_max.into(), 0..=10_000),
            ("muc.flood.requests_per_minute_max", flood.requests_per_minute_max.into(), 0..=10_000),
        ]
    }

    /// Validates the settings that are not numbers. Returns the key of an invalid one, with the reason.
    pub fn faults(&self) -> Option<(&'static str, String)> {
        let reason = || "expected a language tag such as en or pt-BR".to_owned();
        (!is_language(&self.defaults.language)).then(|| ("muc.defaults.language", reason()))
    }

    /// Returns this section as JSON. Nodes compare its hash to detect differing settings. Version 0.2.0 lacks
    /// the keys from `creation` on. To get the same hash, they are left out if they all have their defaults.
    pub fn shared_json(&self) -> String {
        let json = |config: &Self| {
            // version 0.2.0 lacks these keys
            let json = serde_json::to_string(config).unwrap_or_default();
            json.replace(",\"registration\":true", "").replace(",\"allow_subscription\":false", "")
        };
        let (own, usual) = (json(self), json(&Self::default()));
        let newer = usual.find(",\"creation\":").map(|at| &usual[at..]);
        newer
            .and_then(|newer| own.strip_suffix(newer))
            .map_or(own.clone(), |old| format!("{old}}}"))
    }

    /// Whether `account` is allowed to create a room. `is_local` says whether the account is on this server.
    /// `owner` is the domain to which the room service belongs, or `None` if all domains share the service.
    pub(super) fn allows_creation(
        &self,
        account: &BareJid,
        is_local: bool,
        owner: Option<&str>,
    ) -> bool {
        let is_named = |one: &BareJid| one == account || one.as_str() == account.domain();
        self.creators.iter().any(is_named)
            || match self.creation {
                _ if !is_local => self.creation_by_others,
                Creation::Accounts => true,
                Creation::Domain => owner.is_none_or(|owner| owner == account.domain()),
                Creation::Admins => false,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_compare_the_text_of_the_first_version_until_a_newer_key_is_set() {
        let old = Config { history_max: 7, ..Config::default() }.shared_json();
        assert!(old.ends_with(r#""history_max":7,"history_bytes_max":"128KiB"}"#), "{old}");
        let new = Config { flood: FloodLimits::OFF, ..Config::default() }.shared_json();
        assert!(!new.contains("registration"), "{new}");
        assert!(new.contains(r#""messages_per_minute_max":0"#), "{new}");
    }

    #[test]
    fn creation_is_limited_to_the_configured_accounts() {
        let address = |text| BareJid::parse(text).expect("an address");
        let creators = vec![address("bot@b"), address("partner")];
        for (creation, expected) in [
            (Creation::Accounts, "ann@a bob@b bot@b cyd@partner"),
            (Creation::Domain, "ann@a bot@b cyd@partner"),
            (Creation::Admins, "bot@b cyd@partner"),
        ] {
            let config = Config { creation, creators: creators.clone(), ..Config::default() };
            let mut users = vec!["ann@a", "bob@b", "bot@b", "cyd@partner", "eve@other"];
            users.retain(|user| {
                let is_local = user.ends_with("@a") || user.ends_with("@b");
                config.allows_creation(&address(user), is_local, Some("a"))
            });
            assert_eq!(users.join(" "), expected, "{creation:?}");
        }
    }
}
