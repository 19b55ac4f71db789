//! Tests that accounts keep the wire format of their durable tables and of their commands
//! to other nodes. The expected bytes are in `tests/wire/accounts`. Tables without values,
//! and tables whose values are standard XML, are not tested here.

use std::fmt::Debug;

use bytes::Bytes;
use jabiru_sasl::credentials::{Credentials, Iterations};
use jabiru_store::change::ChangeConfirmation;
use jabiru_util::wire_format::WireFormatTest;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::account_commands::{self, AccountCommand, AccountCommandDone, AccountCommandError};
use crate::accounts;
use crate::cluster_secret;
use crate::contact::{ContactSubscription, RosterItem};
use crate::last_activity::LastActivity;
use crate::subscription::SubscriptionState;

const FILE: &str = "accounts";

const STATES: [SubscriptionState; 9] = [
    SubscriptionState::None,
    SubscriptionState::NonePendingOut,
    SubscriptionState::NonePendingIn,
    SubscriptionState::NonePendingOutIn,
    SubscriptionState::To,
    SubscriptionState::ToPendingIn,
    SubscriptionState::From,
    SubscriptionState::FromPendingOut,
    SubscriptionState::Both,
];

fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain")
}

fn check_postcard<T: Serialize + for<'a> Deserialize<'a> + Debug>(
    wire_format: &mut WireFormatTest,
    name: &str,
    value: &T,
) {
    wire_format.check_codec(name, value, encode, |bytes| postcard::from_bytes(bytes).ok());
}

fn credentials() -> Credentials {
    let iterations = Iterations::try_from(4096).expect("allowed");
    Credentials::decoy("romeo", b"secret", iterations)
}

fn jid(text: &str) -> BareJid {
    BareJid::parse(text).expect("an address")
}

#[test]
fn table_rows_keep_their_wire_format() {
    let mut wire_format = WireFormatTest::load(FILE, "tables");
    for (name, row) in accounts::AccountRow::samples(credentials) {
        wire_format.check_codec(
            name,
            &row,
            |row| row.clone().encode(),
            accounts::AccountRow::decode,
        );
    }
    let groups = ["Friends".to_owned(), "Verona".to_owned()].into();
    check_postcard(
        &mut wire_format,
        "roster: an item",
        &RosterItem { name: "Juliet".into(), groups },
    );
    for state in STATES {
        let subscription = ContactSubscription { state, is_approved: false, request: None };
        check_postcard(&mut wire_format, &format!("subscriptions: {state:?}"), &subscription);
    }
    let request = Some(Bytes::from_static(b"<presence type='subscribe'/>"));
    let requested =
        ContactSubscription { state: SubscriptionState::NonePendingIn, is_approved: true, request };
    check_postcard(&mut wire_format, "subscriptions: asked and approved", &requested);
    wire_format.check_encoding(
        "settings: the key of the secret",
        &cluster_secret::SECRETS.remove(&cluster_secret::key(1_790_000_000_000, 300)).stored_key()
            [1..],
    );
    check_postcard(
        &mut wire_format,
        "last: somebody went",
        &LastActivity::at(1_790_000_000, "Bye"),
    );
    wire_format.finish();
}

#[test]
fn node_requests_keep_their_wire_format() {
    let mut wire_format = WireFormatTest::load(FILE, "orders");
    wire_format.check_encoding("topic", &[account_commands::COMMAND.topic()]);
    let groups = ["Friends".to_owned()].into();
    let item = Some(RosterItem { name: "Juliet".into(), groups });
    let contact =
        |item, state| AccountCommand::Contact { jid: jid("juliet@example.org"), item, state };
    for (name, command) in [
        ("add", AccountCommand::Add(credentials())),
        ("add at", AccountCommand::AddAt(credentials(), 1_790_000_000_000)),
        ("password", AccountCommand::Password(credentials())),
        ("remove", AccountCommand::Remove),
        ("ban", AccountCommand::Ban("spam".into())),
        ("unban", AccountCommand::Unban),
        ("contact", contact(item, Some(SubscriptionState::Both))),
        ("contact as it is", contact(None, None)),
        ("contact remove", AccountCommand::ContactRemove(jid("juliet@example.org"))),
        ("offline clear", AccountCommand::OfflineClear),
        ("vcard", AccountCommand::Vcard(Bytes::from_static(b"<vCard/>"))),
        (
            "forget",
            AccountCommand::DeleteOldMessages { is_archive: true, before: 1_790_000_000_000_000 },
        ),
    ] {
        check_postcard(&mut wire_format, name, &(jid("romeo@example.org"), command));
    }
    let mut new_password = credentials();
    new_password.add_sha512("pencil");
    wire_format.check_codec(
        "password with keys for SCRAM-SHA-512",
        &(jid("romeo@example.org"), AccountCommand::Password(new_password)),
        |request| (account_commands::REQUEST.encode)(request).to_vec(),
        |body| (account_commands::REQUEST.decode)(Bytes::copy_from_slice(body)),
    );
    let made = ChangeConfirmation { nodes: 3, late: 0 };
    let answers: [(&str, account_commands::AccountCommandResult); 7] = [
        ("carried out", Ok(AccountCommandDone { confirmation: made, count: 300 })),
        ("no account", Err(AccountCommandError::NoAccount)),
        ("foreign", Err(AccountCommandError::DomainNotServed)),
        ("no contact", Err(AccountCommandError::NoContact)),
        ("full", Err(AccountCommandError::RosterFull)),
        ("oneself", Err(AccountCommandError::SelfContact)),
        ("silent", Err(AccountCommandError::NoAnswer)),
    ];
    for (name, answer) in answers {
        check_postcard(&mut wire_format, name, &answer);
    }
    wire_format.finish();
}
