//! The same account is changed on both sides of a network split.

use super::net::TestNetwork;
use super::scenario::{operate, seen};
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, wait_for};

/// Two nodes that cannot reach each other, with accounts that both have.
struct Apart {
    nodes: Nodes,
    network: TestNetwork,
}

fn jid(user: &str) -> String {
    format!("{user}@{DOMAIN}")
}

impl Apart {
    fn begin(users: &[&str]) -> Apart {
        let network = TestNetwork::build(2);
        let mut nodes = Nodes::prepare_at(network.places(), "");
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_it_serves);
        nodes.wait_until_all_agree();
        users.iter().for_each(|user| nodes.account(user, "first"));
        network.cut(0, 1);
        network.cut(1, 0);
        wait_for("each is alone", || nodes.list.iter().all(|node| seen(node) == Some(1)));
        Apart { nodes, network }
    }

    fn operate(&self, at: usize, words: &[&str], input: &str) -> String {
        operate(&self.nodes.list[at], words, input)
    }

    fn heal(&self) {
        self.network.mend(0);
        self.network.mend(1);
        self.nodes.wait_until_all_agree();
    }

    /// Checks whether both nodes accept this password.
    #[track_caller]
    fn check(&self, user: &str, password: &str, is_taken: bool) {
        for node in &self.nodes.list {
            let admitted = Raw::direct(node).is_admitted(user, password);
            assert_eq!(admitted, is_taken, "{user} with {password:?} at {}", node.name);
        }
    }
}

/// A stolen password is changed on one side, and the account is banned on the other.
pub fn password_and_ban() {
    let apart = Apart::begin(&["romeo", "juliet"]);
    apart.operate(0, &["user", "password", &jid("romeo")], "second");
    apart.operate(1, &["ban", &jid("romeo")], "");
    // the same in the opposite order
    apart.operate(1, &["ban", &jid("juliet")], "");
    apart.operate(0, &["user", "password", &jid("juliet")], "second");
    apart.heal();
    for user in ["romeo", "juliet"] {
        apart.check(user, "first", false);
        apart.check(user, "second", false);
        apart.operate(0, &["unban", &jid(user)], "");
        apart.check(user, "first", false);
        apart.check(user, "second", true);
    }
}

/// On one side the account is removed and created again for another person. On the other side its
/// former owner goes on using it.
pub fn removed_and_made_anew() {
    let apart = Apart::begin(&["romeo", "juliet", "tybalt"]);
    let (romeo, juliet) = (jid("romeo"), jid("juliet"));
    apart.operate(0, &["user", "remove", &romeo], "");
    apart.operate(0, &["user", "add", &romeo], "of somebody else");
    apart.operate(0, &["roster", &romeo, "add", &jid("tybalt"), "--name", "new"], "");
    apart.operate(1, &["user", "password", &romeo], "second");
    apart.operate(1, &["roster", &romeo, "add", &juliet], "");
    apart.operate(1, &["roster", &romeo, "add", &jid("tybalt"), "--name", "old"], "");
    let mut juliet = Raw::direct(&apart.nodes.list[1]);
    juliet.bind("juliet", "first", "home");
    juliet
        .say(format!("<message to='{romeo}' type='chat'><body>secret</body></message>").as_bytes());
    let waiting = |at| apart.operate(at, &["offline", &romeo, "list"], "");
    wait_for("the message is stored", || waiting(1).contains("juliet"));
    apart.heal();
    apart.check("romeo", "of somebody else", true);
    apart.check("romeo", "second", false);
    for at in [0, 1] {
        let roster = apart.operate(at, &["roster", &romeo, "list"], "");
        assert!(!roster.contains("juliet"), "n{at}: {roster}");
        assert!(roster.contains("new") && !roster.contains("old"), "n{at}: {roster}");
        assert!(!waiting(at).contains("juliet"), "n{at}: {}", waiting(at));
    }
}
