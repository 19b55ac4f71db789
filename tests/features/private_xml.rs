//! Private XML storage (XEP-0049).

use jabiru_simulator::simulated;

use crate::client::online;
use crate::support::Nodes;

#[test]
fn private_xml_is_stored_within_limits() {
    simulated!();
    let nodes =
        Nodes::start_with(2, "[xep]\nprivate_bytes_max = \"1KiB\"\nprivate_elements_max = 3");
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut garden = online(&nodes.list[0], "romeo", "garden");
    let mut phone = online(&nodes.list[1], "romeo", "phone");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    let query = |inside: &str| format!("<query xmlns='jabber:iq:private'>{inside}</query>");
    let remarks =
        "<storage xmlns='storage:rosternotes'><note jid='a@b' xmlns:p='u' p:x=''/></storage>";
    let notes = "<p:notes xmlns:p='notes'><p:note>&lt;</p:note></p:notes>";
    juliet.fail("set", "romeo@localhost", &query(remarks), "forbidden");
    juliet.fail(
        "get",
        "romeo@localhost",
        &query("<storage xmlns='storage:rosternotes'/>"),
        "forbidden",
    );
    garden.fail("set", "", &query(""), "not-acceptable");
    garden.fail("set", "", &query("<storage/>"), "not-acceptable");
    garden.fail("set", "", &query(&format!("{remarks}<notes/>")), "not-acceptable");
    garden.fail("set", "", &query(&format!("{remarks}{remarks}")), "bad-request");
    garden.fail("set", "", "<all xmlns='jabber:iq:private'/>", "bad-request");
    garden.fail("get", "", &query(""), "bad-request");
    garden.fail("get", "", &query("<a xmlns='u'/><b xmlns='u'/>"), "bad-request");
    let empty = "<storage xmlns='storage:rosternotes'/>";
    let response = phone.succeed("get", "", &query(empty));
    assert!(response.contains(&query(empty)), "{response}");
    garden.succeed("set", "", &query(&format!("{remarks}{notes}")));
    for client in [&mut garden, &mut phone] {
        let response = client.succeed("get", "", &query(empty));
        assert!(response.contains(&query(remarks)), "{response}");
        let response = client.succeed("get", "", &query("<notes xmlns='notes'/>"));
        assert!(response.contains(&query(notes)), "{response}");
    }
    let sized = |name: &str, bytes: usize| {
        query(&format!("<{name} xmlns='more'>{}</{name}>", "x".repeat(bytes)))
    };
    phone.fail("set", "", &sized("a", 1_024), "resource-constraint");
    phone.succeed("set", "", &sized("a", 1));
    phone.fail("set", "", &sized("b", 1), "resource-constraint");
    phone.succeed("set", "", &sized("a", 2));
    phone.succeed("set", "", &query(empty));
    phone.succeed("set", "", &sized("b", 1));
    let response = garden.succeed("get", "", &query(empty));
    assert!(response.contains(&query(empty)), "{response}");
}
