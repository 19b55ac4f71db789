//! Output for programs (`--json`): every field of the released version must still exist, with its
//! type. Fields may be added.

use jabiru_simulator::simulated;
use serde_json::Value;

use crate::accounts::{check, online, run_command};
use crate::support::Nodes;

/// A command, the place of the objects in its output, and the fields of each object: a name and the
/// first letters of the allowed types (text, number, boolean, list, object; 0 for null).
const RELEASED: [(&[&str], &str, &str); 10] = [
    (&["status"], "", "from:t nodes:l verdict:t is_well:b notes:l"),
    (
        &["status"],
        "/nodes",
        "node:t state:t address:t version:t uptime:n sessions:n routes:n durable_rows:n \
         heard:n0 protocol:n0 round_trip:n0 lag:n0 clock_off:n0 durable_late:n draining_for:n0",
    ),
    (&["sessions"], "/sessions", "jid:t node:t priority:n0 bound:n address:t0 is_away:b"),
    (&["nodes"], "", "node:t state:t address:t version:t removed:o0"),
    (&["events"], "", "at:n node:t words:t what:o"),
    (&["ban"], "", "account:t since:t reason:t"),
    (&["user", "list"], "", "t"),
    (
        &["roster", "romeo@localhost", "list"],
        "",
        "jid:t name:t groups:l subscription:t pending:t is_in_roster:b",
    ),
    (&["offline", "juliet@localhost", "list"], "", "from:t when:t bytes:n"),
    (&["components"], "", ""),
];

fn type_letter(value: &Value) -> char {
    match value {
        Value::Null => '0',
        Value::Bool(_) => 'b',
        Value::Number(_) => 'n',
        Value::String(_) => 't',
        Value::Array(_) => 'l',
        Value::Object(_) => 'o',
    }
}

#[test]
fn released_json_fields_remain() {
    simulated!();
    let nodes = Nodes::start(2);
    let node = &nodes.list[0];
    for user in ["romeo", "juliet", "tybalt"] {
        nodes.account(user, "secret");
    }
    let _romeo = online(node, "romeo");
    check(node, &["ban", "tybalt@localhost", "--reason", "fights"], 0, "banned");
    check(node, &["roster", "romeo@localhost", "add", "juliet@localhost"], 0, "in its roster");
    check(node, &["send", "romeo@localhost", "juliet@localhost", "wait"], 0, "sent");
    crate::support::wait_for("the message is stored", || {
        run_command(node, &["offline", "juliet@localhost", "count"]) == (0, "1\n".into())
    });
    // until then, `jabiru status` fails
    nodes.wait_until_all_agree();
    for (command, place, fields) in RELEASED {
        let (exit, text) = run_command(node, &[command, &["--json"]].concat());
        assert_eq!(exit, 0, "{command:?}: {text}");
        let json: Value = serde_json::from_str(&text).expect("JSON");
        let found = json.pointer(place).unwrap_or(&json);
        let rows = found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice);
        assert!(!rows.is_empty() || fields.is_empty(), "{command:?} has no rows: {text}");
        for row in rows {
            for field in fields.split_whitespace() {
                let (value, types) = match field.split_once(':') {
                    Some((name, types)) => (row.get(name), types),
                    None => (Some(row), field),
                };
                let found = value.map(type_letter);
                assert!(
                    found.is_some_and(|found| types.contains(found)),
                    "{command:?} {place}: {field} is {found:?} in {row:#}"
                );
            }
        }
    }
}
