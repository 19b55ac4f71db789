//! The list of ad-hoc commands with their forms: service administration (XEP-0133), invitations
//! (XEP-0401), and further commands for administrators. `execution` runs a command, after the
//! parent module has checked whether the user may use it.

use jabiru_router::extension::Modules;

use crate::ad_hoc_commands::AdHocUser;
use crate::ad_hoc_commands::form::{DataForm, FormField, FormFieldType};
use crate::ad_hoc_commands::invitations::{self, AdHocInvitation};

/// The `FORM_TYPE` that XEP-0133 defines. The forms of all administrator commands use it.
pub const ADMIN: &str = "http://jabber.org/protocol/admin";

/// An ad-hoc command (XEP-0050).
#[derive(Debug, Clone, Copy)]
pub struct AdHocCommand {
    /// The command's service discovery node.
    pub node: &'static str,
    /// The command's name for users.
    pub name: &'static str,
    /// The form that the user must fill in. A command without a form runs immediately.
    pub form: Option<DataForm>,
    /// What the command does.
    pub(super) task: AdHocTask,
}

/// What an ad-hoc command does.
#[derive(Debug, Clone, Copy)]
pub(super) enum AdHocTask {
    AddAccount,
    ForEachAccount(AccountTask, &'static str),
    ChangePassword,
    RegisteredCount,
    OnlineCount,
    RegisteredList,
    OnlineList,
    Announce,
    ListRegistrations,
    Invite(AdHocInvitation),
    LastLogin,
    CheckPassword,
    ListInactive,
    PurgeAccounts,
    PurgeMessages,
    ListGroups,
    AddGroupMembers,
    RemoveGroupMembers,
    Block,
    Unblock,
    ListBlocks,
    SetRoomAffiliation,
}

impl AdHocCommand {
    /// Whether this user may use the command.
    pub(super) fn is_for(&self, user: &AdHocUser, modules: &Modules) -> bool {
        match self.task {
            AdHocTask::Invite(AdHocInvitation::Contact) => true,
            AdHocTask::Invite(AdHocInvitation::Account) => {
                invitations::may_invite_to_register(modules, user)
            }
            _ => user.is_admin,
        }
    }
}

/// What a command does with each account that the user has entered in the form.
#[derive(Debug, Clone, Copy)]
pub(super) enum AccountTask {
    Delete,
    Disable,
    Enable,
    EndSessions,
    AcceptRegistration,
    RefuseRegistration,
}

const fn field(var: &'static str, kind: FormFieldType, label: &'static str) -> FormField {
    FormField { var, kind, label, is_required: true }
}

const ACCOUNT: FormField = field("accountjid", FormFieldType::Jid, "The account");
const ACCOUNTS: FormField = field("accountjids", FormFieldType::Jids, "The accounts");
const PASSWORD: FormField = field("password", FormFieldType::Secret, "The password");
const TARGET: FormField = field(
    "target",
    FormFieldType::Text,
    "A domain, an account on another server, an IP address or a network",
);
const MAX_ITEMS: FormField = FormField {
    is_required: false,
    ..field(
        "max_items",
        FormFieldType::Choice(&["25", "50", "75", "100", "150", "200", "none"]),
        "Maximum number",
    )
};

const DAYS: FormField = field("days", FormFieldType::Text, "Number of days");
const DRY_RUN: FormField = FormField {
    is_required: false,
    ..field("dry_run", FormFieldType::Choice(&["yes", "no"]), "Only show what would be deleted")
};
const GROUP: FormField = field("group", FormFieldType::Text, "The name of the group");
const MEMBERS: FormField =
    field("members", FormFieldType::Lines, "Accounts, or domains with all their accounts");

const fn form(title: &'static str, fields: &'static [FormField]) -> Option<DataForm> {
    Some(DataForm { form_type: ADMIN, title, fields })
}

/// All ad-hoc commands, in the order in which service discovery lists them.
pub const ALL: &[AdHocCommand] = &[
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#add-user",
        name: "Add User",
        form: form(
            "Add a user",
            &[
                ACCOUNT,
                PASSWORD,
                field("password-verify", FormFieldType::Secret, "The password again"),
            ],
        ),
        task: AdHocTask::AddAccount,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#delete-user",
        name: "Delete User",
        form: form("Delete users and all their data", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::Delete, "deleted"),
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#disable-user",
        name: "Disable User",
        form: form("Disable users", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::Disable, "disabled"),
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#reenable-user",
        name: "Re-Enable User",
        form: form("Enable users again", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::Enable, "enabled"),
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#end-user-session",
        name: "End User Session",
        form: form("End all sessions of users, or the sessions of full addresses", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::EndSessions, "sent away"),
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#change-user-password",
        name: "Change User Password",
        form: form("Give a user another password", &[ACCOUNT, PASSWORD]),
        task: AdHocTask::ChangePassword,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#get-registered-users-num",
        name: "Get Number of Registered Users",
        form: None,
        task: AdHocTask::RegisteredCount,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#get-online-users-num",
        name: "Get Number of Online Users",
        form: None,
        task: AdHocTask::OnlineCount,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#get-registered-users-list",
        name: "Get List of Registered Users",
        form: form("List registered users", &[MAX_ITEMS]),
        task: AdHocTask::RegisteredList,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#get-online-users-list",
        name: "Get List of Online Users",
        form: form("List online users", &[MAX_ITEMS]),
        task: AdHocTask::OnlineList,
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#announce",
        name: "Send Announcement to Online Users",
        form: form(
            "Send a message to all online users",
            &[
                FormField {
                    is_required: false,
                    ..field("subject", FormFieldType::Text, "Subject")
                },
                field("announcement", FormFieldType::LongText, "Announcement"),
            ],
        ),
        task: AdHocTask::Announce,
    },
    AdHocCommand {
        node: "registrations",
        name: "Get List of Registrations to Approve",
        form: None,
        task: AdHocTask::ListRegistrations,
    },
    AdHocCommand {
        node: "accept-registrations",
        name: "Accept Registrations",
        form: form("Accept accounts that wait for approval", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::AcceptRegistration, "accepted"),
    },
    AdHocCommand {
        node: "refuse-registrations",
        name: "Refuse Registrations",
        form: form("Refuse accounts that wait for approval", &[ACCOUNTS]),
        task: AdHocTask::ForEachAccount(AccountTask::RefuseRegistration, "refused"),
    },
    AdHocCommand {
        node: "urn:xmpp:invite#invite",
        name: "Invite a Contact",
        form: None,
        task: AdHocTask::Invite(AdHocInvitation::Contact),
    },
    AdHocCommand {
        node: "urn:xmpp:invite#create-account",
        name: "Invite to Create an Account",
        form: Some(DataForm {
            form_type: "urn:xmpp:invite#create-account",
            title: "Invite somebody to create an account",
            fields: &[
                FormField {
                    is_required: false,
                    ..field(invitations::USERNAME, FormFieldType::Text, "Username (empty: any)")
                },
                FormField {
                    is_required: false,
                    ..field(
                        invitations::SUBSCRIPTION,
                        FormFieldType::Flag,
                        "Add each other as contacts",
                    )
                },
            ],
        }),
        task: AdHocTask::Invite(AdHocInvitation::Account),
    },
    AdHocCommand {
        node: "http://jabber.org/protocol/admin#get-user-lastlogin",
        name: "Get User Last Login Time",
        form: form("Show when a user was last online", &[ACCOUNT]),
        task: AdHocTask::LastLogin,
    },
    AdHocCommand {
        node: "check-password",
        name: "Check Password",
        form: form("Check whether a user can log in with a password", &[ACCOUNT, PASSWORD]),
        task: AdHocTask::CheckPassword,
    },
    AdHocCommand {
        node: "inactive-users",
        name: "Get List of Inactive Users",
        form: form("List users who have not been online for long", &[DAYS, MAX_ITEMS]),
        task: AdHocTask::ListInactive,
    },
    AdHocCommand {
        node: "purge-users",
        name: "Delete Inactive Users",
        form: form(
            "Delete users who have not been online for long, with all their data",
            &[DAYS, DRY_RUN],
        ),
        task: AdHocTask::PurgeAccounts,
    },
    AdHocCommand {
        node: "purge-messages",
        name: "Delete Old Messages",
        form: form(
            "Delete messages that were stored long ago",
            &[
                field(
                    "messages",
                    FormFieldType::Choice(&[
                        "offline",
                        "archives",
                        "account-archives",
                        "room-archives",
                    ]),
                    "Which messages",
                ),
                DAYS,
                DRY_RUN,
            ],
        ),
        task: AdHocTask::PurgeMessages,
    },
    AdHocCommand {
        node: "groups",
        name: "Get List of Shared Groups",
        form: None,
        task: AdHocTask::ListGroups,
    },
    AdHocCommand {
        node: "add-group-members",
        name: "Add Members to a Shared Group",
        form: form("Add members to a shared group; a new one if there is none", &[GROUP, MEMBERS]),
        task: AdHocTask::AddGroupMembers,
    },
    AdHocCommand {
        node: "remove-group-members",
        name: "Remove Members from a Shared Group",
        form: form("Remove members from a shared group", &[GROUP, MEMBERS]),
        task: AdHocTask::RemoveGroupMembers,
    },
    AdHocCommand {
        node: "block",
        name: "Block Server, Account or Address",
        form: form(
            "Block another server, an account on another server, or the address of clients",
            &[
                TARGET,
                FormField {
                    is_required: false,
                    ..field(
                        "for",
                        FormFieldType::Text,
                        "For how long (2h, 7d); empty: until unblocked",
                    )
                },
                FormField { is_required: false, ..field("reason", FormFieldType::Text, "Reason") },
            ],
        ),
        task: AdHocTask::Block,
    },
    AdHocCommand {
        node: "unblock",
        name: "Unblock Server, Account or Address",
        form: form("Lift a block", &[TARGET]),
        task: AdHocTask::Unblock,
    },
    AdHocCommand {
        node: "blocks",
        name: "Get List of Blocks",
        form: None,
        task: AdHocTask::ListBlocks,
    },
    AdHocCommand {
        node: "set-room-affiliation",
        name: "Change Affiliation with Chat Room",
        form: form(
            "Give another owner to a chat room, or change other affiliations",
            &[
                field("roomjid", FormFieldType::Jid, "The chat room"),
                ACCOUNT,
                field(
                    "affiliation",
                    FormFieldType::Choice(&["owner", "admin", "member", "none", "outcast"]),
                    "The new affiliation",
                ),
            ],
        ),
        task: AdHocTask::SetRoomAffiliation,
    },
];
