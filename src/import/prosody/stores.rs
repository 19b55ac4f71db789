//! The stores of Prosody (0.9 to 13) and of its common modules, and what becomes of each. A store
//! is Prosody's word for a kind of data, such as rosters.

/// Prefix of the names of stores that contain the items of a PEP node. The name of the node
/// follows.
pub(super) const PEP_PREFIX: &str = "pep_";

/// The same for a node of a publish-subscribe service.
pub(super) const SERVICE_PREFIX: &str = "pubsub_";

/// A store that is imported. The stores of an account or chat room are read in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Store {
    Room,
    Account,
    Roster,
    Vcard,
    Private,
    Blocklist,
    Privacy,
    Pep,
    Preferences,
    Push,
    Activity,
    Offline,
    PepItems,
    Archive,
    RoomArchive,
    Tombstones,
    Invitations,
    GroupInfo,
    Group,
    ServiceNodes,
    ServiceItems,
}

/// Why a store is not imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotImported {
    /// It has state of a running server, or an index of other stores.
    Ignored,
    /// It is counted in the report, with this reason.
    LeftOut(&'static str),
}

impl Store {
    /// Whether its data belongs to the domain, and refers to accounts that must be imported first.
    pub(super) fn is_of_domain(self) -> bool {
        self >= Self::Tombstones
    }

    /// Whether it has a list of stanzas for each owner, and not one table.
    pub(super) fn is_list(self) -> bool {
        (Self::Offline..=Self::RoomArchive).contains(&self) || self == Self::ServiceItems
    }

    pub(super) fn of_name(name: &str) -> Result<Self, NotImported> {
        let left_out = |why| Err(NotImported::LeftOut(why));
        Ok(match name {
            "config" => Self::Room,
            "accounts" => Self::Account,
            "roster" => Self::Roster,
            "vcard" | "vcard_muc" => Self::Vcard,
            "private" => Self::Private,
            "blocklist" => Self::Blocklist,
            "privacy" => Self::Privacy,
            "pep" => Self::Pep,
            "archive_prefs" | "archive2_prefs" => Self::Preferences,
            "cloud_notify" => Self::Push,
            "account_activity" | "lastlog" | "lastlog2" => Self::Activity,
            "offline" => Self::Offline,
            "archive" | "archive2" => Self::Archive,
            "muc_log" => Self::RoomArchive,
            "tombstones" => Self::Tombstones,
            "invite_token" => Self::Invitations,
            "group_info" => Self::GroupInfo,
            "groups" => Self::Group,
            "pubsub_nodes" => Self::ServiceNodes,
            _ if name.starts_with(SERVICE_PREFIX) => Self::ServiceItems,
            _ if name.starts_with(PEP_PREFIX) => Self::PepItems,
            "archive_cleanup" | "cron" | "muc_log_cleanup" | "persistent" | "skeletons"
            | "smacks_h" | "state" => return Err(NotImported::Ignored),
            "http_file_share" | "http_upload" | "upload_stats" | "uploads" => {
                return left_out("`jabiru import-files` imports uploaded files");
            }
            "account_roles" | "roles" => {
                return left_out("administrators are named in the configuration");
            }
            "accounts_cleanup" => return left_out("these accounts are banned, and not removed"),
            "auth_tokens" | "fast_tokens" => {
                return left_out("clients log in with their passwords");
            }
            _ => return left_out("it is not supported"),
        })
    }
}
