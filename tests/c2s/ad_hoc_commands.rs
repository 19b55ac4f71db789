//! Ad-hoc commands of administrators (XEP-0050, XEP-0133).

use jabiru_simulator::simulated;

use crate::registration::{log_in, send_iq};
use crate::support::raw::Raw;
use crate::support::{Nodes, wait_for};

pub(crate) const COMMANDS: &str = "http://jabber.org/protocol/commands";
const ADMIN: &str = "http://jabber.org/protocol/admin#";

/// Calls a command for administrators. `node`: its name in XEP-0133.
fn command(raw: &mut Raw, node: &str, attributes: &str, form: &str) -> String {
    command_at(raw, &format!("{ADMIN}{node}"), attributes, form)
}

/// Calls a command by its full name.
pub(crate) fn command_at(raw: &mut Raw, node: &str, attributes: &str, form: &str) -> String {
    let payload =
        format!("<command xmlns='{COMMANDS}' node='{node}' {attributes}>{form}</command>");
    send_iq(raw, "type='set' to='localhost'", &payload)
}

/// A data form with these values.
pub(crate) fn form(fields: &[(&str, &[&str])]) -> String {
    let mut form = "<x xmlns='jabber:x:data' type='submit'>".to_owned();
    for (var, values) in fields {
        let values: String = values.iter().map(|value| format!("<value>{value}</value>")).collect();
        form += &format!("<field var='{var}'>{values}</field>");
    }
    form + "</x>"
}

pub(crate) fn session_id(response: &str) -> String {
    let rest = response.split("sessionid='").nth(1).expect("a session");
    rest.split('\'').next().expect("its id").to_owned()
}

/// Requests the form of a command, and submits it with these values.
fn execute(raw: &mut Raw, node: &str, fields: &[(&str, &[&str])]) -> String {
    let first_response = command(raw, node, "action='execute'", "");
    assert!(
        first_response.contains("status='executing'") && first_response.contains("type='form'"),
        "{first_response}"
    );
    let id = session_id(&first_response);
    command(raw, node, &format!("sessionid='{id}' action='complete'"), &form(fields))
}

#[test]
fn administrators_manage_groups_and_old_data() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    nodes.list[0].configure("[admin]\n", "[admin]\nadmins = [\"romeo@localhost\"]\n");
    nodes.list[0].start();
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = log_in(&nodes.list[0], "romeo", "secret", "a");
    let mut check = |node: &str, fields: &[(&str, &[&str])], expected: &str| {
        let first_response = command_at(&mut romeo, node, "", "");
        let done = match fields {
            [] => first_response,
            fields => {
                let id = format!("sessionid='{}'", session_id(&first_response));
                command_at(&mut romeo, node, &id, &form(fields))
            }
        };
        assert!(done.contains(expected), "{node}: no {expected} in {done}");
    };
    let (juliet, days) = (("accountjid", &["juliet@localhost"][..]), ("days", &["0"][..]));
    check(&format!("{ADMIN}get-user-lastlogin"), &[juliet], "was never online");
    check("check-password", &[juliet, ("password", &["secret"])], "the password is right");
    check("check-password", &[juliet, ("password", &["wrong"])], "cannot log in");
    let members = ("members", &["romeo@localhost", "juliet@localhost"][..]);
    check("add-group-members", &[("group", &["Staff"]), members], "Staff has changed");
    check("remove-group-members", &[("group", &["Bots"]), members], "there is no group");
    check("inactive-users", &[days], "<value>juliet@localhost</value>");
    check("purge-messages", &[("messages", &["offline"]), days], "would be deleted: 0");
    check("purge-users", &[days], "accounts would be deleted: 1");
    check("purge-users", &[days, ("dry_run", &["no"])], "accounts deleted: 1");
    check("purge-users", &[("days", &["x"])], "<bad-payload");
    check("groups", &[], "<value>Staff: 1</value>");
    nodes.list[0].jabiru(&["ctl", "create_room", "hall", "conference.localhost", "localhost"], "");
    let (hall, romeo) =
        (("roomjid", &["hall@conference.localhost"][..]), ("accountjid", &["romeo@localhost"][..]));
    let owner = [hall, romeo, ("affiliation", &["owner"][..])];
    check("set-room-affiliation", &owner, "has the affiliation owner");
    let none = [hall, romeo, ("affiliation", &["none"][..])];
    check("set-room-affiliation", &none, "this is the only owner of the room");
    let cellar = [("roomjid", &["cellar@conference.localhost"][..]), romeo, owner[2]];
    check("set-room-affiliation", &cellar, "there is no such room");
}

#[test]
fn administrators_manage_accounts_and_others_are_refused() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    for node in &mut nodes.list {
        node.configure("[admin]\n", "[admin]\nadmins = [\"romeo@localhost\"]\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = log_in(&nodes.list[0], "romeo", "secret", "a");
    let mut juliet = log_in(&nodes.list[1], "juliet", "secret", "a");

    let items =
        format!("<query xmlns='http://jabber.org/protocol/disco#items' node='{COMMANDS}'/>");
    let response = send_iq(&mut romeo, "type='get' to='localhost'", &items);
    assert!(response.contains(&format!("node='{ADMIN}add-user' name='Add User'")), "{response}");
    let response = send_iq(&mut juliet, "type='get' to='localhost'", &items);
    assert!(
        response.contains("urn:xmpp:invite#invite") && !response.contains("add-user"),
        "{response}"
    );
    let info =
        format!("<query xmlns='http://jabber.org/protocol/disco#info' node='{ADMIN}announce'/>");
    let response = send_iq(&mut romeo, "type='get' to='localhost'", &info);
    assert!(response.contains("category='automation' type='command-node'"), "{response}");
    let unknown = info.replace("#announce", "#dance");
    let response = send_iq(&mut romeo, "type='get' to='localhost'", &unknown);
    assert!(response.contains("<item-not-found"), "{response}");
    assert!(command(&mut juliet, "add-user", "", "").contains("<forbidden"));

    // an account is created on all nodes, and gets another password
    let nurse = [
        ("accountjid", &["nurse@localhost"][..]),
        ("password", &["secret"]),
        ("password-verify", &["secret"]),
    ];
    let done = execute(&mut romeo, "add-user", &nurse);
    assert!(
        done.contains("status='completed'") && done.contains("nurse@localhost added"),
        "{done}"
    );
    log_in(&nodes.list[1], "nurse", "secret", "x");
    let twice = execute(&mut romeo, "add-user", &nurse);
    assert!(twice.contains("<note type='error'>nurse@localhost: there is one already"), "{twice}");
    let foreign = [("accountjid", &["nurse@elsewhere"][..]), nurse[1], nurse[2]];
    assert!(execute(&mut romeo, "add-user", &foreign).contains("is not served here"));
    let differ = [nurse[0], nurse[1], ("password-verify", &["other"][..])];
    assert!(execute(&mut romeo, "add-user", &differ).contains("the passwords differ"));
    let fresh = [nurse[0], ("password", &["fresh"][..])];
    assert!(execute(&mut romeo, "change-user-password", &fresh).contains("completed"));
    let mut nurse = log_in(&nodes.list[1], "nurse", "fresh", "x");
    nurse.send(b"<presence/>");
    nurse.read_until("<presence from=");

    // numbers and lists
    let response = command(&mut romeo, "get-registered-users-num", "", "");
    assert!(response.contains("<field var='registeredusersnum'"), "{response}");
    assert!(response.contains("<value>3</value>"), "{response}");
    wait_for("romeo's node counts the nurse as online", || {
        let response = command(&mut romeo, "get-online-users-num", "", "");
        response.contains("var='onlineusersnum' type='text-single'><value>1</value>")
            && response.contains("var='onlineusersnum-node' type='text-single'><value>0</value>")
    });
    let response = execute(&mut romeo, "get-registered-users-list", &[("max_items", &["25"])]);
    assert!(
        response.contains("<value>juliet@localhost</value><value>nurse@localhost</value>"),
        "{response}"
    );
    let response = execute(&mut romeo, "get-online-users-list", &[]);
    assert!(response.contains("<value>nurse@localhost</value>"), "{response}");
    let invalid = execute(&mut romeo, "get-online-users-list", &[("max_items", &["7"])]);
    assert!(invalid.contains("<bad-payload"), "{invalid}");

    // every connected user receives the announcement
    let announcement = [("subject", &["Note"][..]), ("announcement", &["one", "two"])];
    let response = execute(&mut romeo, "announce", &announcement);
    assert!(response.contains("said to 1 sessions"), "{response}");
    assert!(nurse.read_until("</message>").contains("<body>one\ntwo</body>"));

    // sessions end, accounts are disabled, enabled and deleted
    let both = [("accountjids", &["nurse@localhost", "nobody@localhost"][..])];
    let response = execute(&mut romeo, "end-user-session", &both);
    assert!(
        response.contains("1 user sent away") && response.contains("it has no session"),
        "{response}"
    );
    assert!(nurse.read_until_closed().contains("<policy-violation"));
    let response = execute(&mut romeo, "disable-user", &both);
    assert!(response.contains("type='warn'") && response.contains("1 user disabled"), "{response}");
    assert!(nodes.list[1].jabiru(&["ban"], "").contains("nurse@localhost"));
    let response = execute(&mut romeo, "reenable-user", &[("accountjids", &["nurse@localhost"])]);
    assert!(response.contains("1 user enabled"), "{response}");
    log_in(&nodes.list[0], "nurse", "fresh", "x");
    let response = execute(&mut romeo, "delete-user", &[("accountjids", &["nurse@localhost"])]);
    assert!(response.contains("1 user deleted"), "{response}");
    assert!(!nodes.list[1].jabiru(&["user", "list"], "").contains("nurse"));

    // invalid requests are refused with a reason
    let mut check_response = |node: &str, attributes: &str, form: &str, condition: &str| {
        let response = command(&mut romeo, node, attributes, form);
        assert!(response.contains(condition), "{attributes}: {response}");
        response
    };
    check_response("dance", "", "", "<item-not-found");
    check_response("announce", "action='dance'", "", "<malformed-action");
    check_response("announce", "action='complete'", "", "<bad-action");
    check_response("announce", "sessionid='1' action='complete'", "", "<bad-sessionid");
    let id = session_id(&check_response("announce", "", "", "executing"));
    check_response("delete-user", &format!("sessionid='{id}'"), "", "<bad-sessionid");
    check_response("announce", &format!("sessionid='{id}'"), "", "<bad-payload");
    check_response("announce", &format!("sessionid='{id}'"), &form(&[]), "<bad-payload");
    check_response("announce", &format!("sessionid='{id}' action='prev'"), "", "<bad-action");
    check_response(
        "announce",
        &format!("sessionid='{id}' action='cancel'"),
        "",
        "status='canceled'",
    );
    check_response("announce", &format!("sessionid='{id}'"), "", "<bad-sessionid");
}
