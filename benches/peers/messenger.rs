//! Measures what the back end of a messenger uses: the list of conversations, and search.
//!
//! The only hit of the search is the oldest message. No index or counter is stored, so the search and the
//! first request for the list read each record. The row "only reading" is the floor for both.

use crate::Setup;
use crate::ours::{ARCHIVES, Ours};
use crate::server::Service;
use crate::support::free_port;
use crate::table::Table;

/// Number of conversations of the account.
const CONVERSATIONS: usize = 50;

/// Number of its messages, if `JABIRU_MESSAGES` is not set: a full archive.
const MESSAGES: &str = "10000";

/// Runs the part `conversations`, on one node and on three. The CPU time is that of all nodes.
pub fn conversations(setup: &Setup, table: &mut Table) {
    let messages = std::env::var("JABIRU_MESSAGES").unwrap_or_else(|_| MESSAGES.to_owned());
    for (count, column) in [(1, "one node"), (3, "three nodes")] {
        let mut ours = Ours::start_with(setup.placements(count), ARCHIVES);
        let api = format!("127.0.0.1:{}", free_port());
        let node = &mut ours.nodes.list[0];
        node.stop();
        let section = format!("[api]\nenabled = true\nlisten = ['{api}']\n[admin]\n");
        node.configure("[admin]\n", &section);
        ours.heal();
        let add_token = ["api", "token", "add", "load", "--scope", "messages:read"];
        let token = ours.nodes.list[0].jabiru(&add_token, "");
        for run in 0..setup.runs {
            // a new account, whose list no node has seen
            let [first, users] = [run, 1].map(|factor| (factor * (CONVERSATIONS + 1)).to_string());
            let accounts = ["--first", &first, "--users", &users];
            setup.load("register", &ours, false, &accounts);
            let args = ["--api", &api, "--token", token.trim(), "--messages", &messages];
            let results =
                setup.load("conversations", &ours, false, &[&accounts[..], &args].concat());
            let list = format!("{CONVERSATIONS} conversations of {messages} messages");
            for (row, figure) in [
                (format!("{list}, first request"), "first_list_cpu_milliseconds"),
                (format!("{list}, repeated"), "repeated_list_cpu_milliseconds"),
                (format!("{list}, after a new message"), "changed_list_cpu_milliseconds"),
                (format!("a search through {messages} messages"), "search_cpu_milliseconds"),
                (format!("only reading {messages} records"), "scan_cpu_milliseconds"),
            ] {
                table.add(&format!("{row}, CPU ms"), column, &results[figure]);
            }
        }
    }
}
