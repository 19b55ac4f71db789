//! Faults after which a text must leave all disks. They use accounts of a domain of their own.

use super::{Run, Visitor, address};
use crate::erasure::files_with;
use crate::support::wire::{Wire, trust};

const DOMAIN: &str = "other.localhost";

/// The text in the messages that are deleted.
const SECRET: &str = "text-of-a-deleted-message";

fn secret_message(to: &str) -> String {
    format!("<message to='{to}' type='chat' id='secret'><body>{SECRET}</body></message>")
}

impl Run<'_> {
    /// Makes a new account, and returns its user name and its address.
    fn add_writer(&mut self) -> (String, String) {
        self.writers += 1;
        let (user, at) = (format!("writer{}", self.writers), self.any_node());
        let jid = format!("{user}@{DOMAIN}");
        let answer = self.nodes.list[at].jabiru(&["user", "add", &jid], &user);
        self.nodes.wait_for_account(&jid, &answer);
        (user, jid)
    }

    /// Logs in to a new account, with the resource `desk`.
    async fn writer(&mut self) -> (Visitor, String) {
        let ((user, jid), at) = (self.add_writer(), self.any_node());
        let address = address(&self.nodes.list[at]);
        let wire = Wire::open_at(&trust(), address, DOMAIN, &user, "desk").await;
        (Visitor { wire: wire.expect("a login"), user }, jid)
    }

    /// Sends the text to an account that is not available, and waits until it is on disks.
    async fn store_secret(&self, writer: &mut Visitor, to: &str) {
        writer.ask("<enable xmlns='urn:xmpp:sm:3'/>", "<enabled").await;
        writer.ask(&format!("{}<r xmlns='urn:xmpp:sm:3'/>", secret_message(to)), "h='1'").await;
        assert!(!self.remains().is_empty(), "the checker does not find the text");
    }

    /// Removes an account that has a message in its archive and among its offline messages.
    pub(super) async fn remove_account(&mut self, at: usize) {
        let (mut writer, jid) = self.writer().await;
        self.store_secret(&mut writer, &jid).await;
        self.nodes.list[at].jabiru(&["user", "remove", &jid], "");
    }

    pub(super) async fn retract(&mut self) {
        let ((_, to), (mut writer, _)) = (self.add_writer(), self.writer().await);
        self.store_secret(&mut writer, &to).await;
        let retract = "<retract xmlns='urn:xmpp:message-retract:1' id='secret'/>";
        let message = format!("<message to='{to}' type='chat' id='r'>{retract}</message>");
        writer.ask(&format!("{message}<r xmlns='urn:xmpp:sm:3'/>"), "h='2'").await;
    }

    pub(super) async fn purge(&mut self, at: usize) {
        let (mut writer, jid) = self.writer().await;
        self.store_secret(&mut writer, &jid).await;
        for what in ["account-archives", "offline"] {
            self.nodes.list[at].jabiru(&["purge", what, "--older-than=0s", "--domain", DOMAIN], "");
        }
    }

    /// Fills an archive with more than all devices send, so that files are worth rewriting.
    pub(super) async fn overfill_archive(&mut self) {
        let (mut writer, jid) = self.writer().await;
        let secret = secret_message(&format!("{jid}/desk"));
        writer.ask(&secret, SECRET).await;
        let filler = secret.replace(SECRET, &"x".repeat(50_000));
        for _ in 0..60 {
            writer.ask(&filler, "<body>").await;
        }
    }

    /// The files that have the text.
    pub(super) fn remains(&self) -> Vec<String> {
        let all = self.nodes.list.iter().flat_map(|node| files_with(&node.folder, SECRET));
        all.map(|path| path.display().to_string()).collect()
    }
}
