//! vCards (XEP-0054).

use jabiru_simulator::simulated;

use crate::client::online;
use crate::support::Nodes;

#[test]
fn vcard_is_readable_by_everybody_on_all_nodes() {
    simulated!();
    let nodes = Nodes::start_with(3, "[xep]\nvcard_bytes_max = \"2KiB\"");
    for user in ["romeo", "nurse", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut nurse = online(&nodes.list[1], "nurse", "kitchen");
    let mut juliet = online(&nodes.list[2], "juliet", "balcony");
    let query = "<vCard xmlns='vcard-temp'/>";
    let empty = juliet.succeed("get", "", query);
    assert!(empty.contains(query), "{empty}");
    nurse.fail("get", "juliet@localhost", query, "service-unavailable");
    nurse.fail("get", "nobody@localhost", query, "service-unavailable");
    let vcard =
        "<vCard xmlns='vcard-temp' xmlns:p='u'><FN p:x='1'>Juliet &amp; <![CDATA[<]]></FN></vCard>";
    romeo.fail("set", "juliet@localhost", vcard, "forbidden");
    juliet.fail("set", "", "<card xmlns='vcard-temp'/>", "bad-request");
    let large = format!("<vCard xmlns='vcard-temp'><FN>{}</FN></vCard>", "x".repeat(2_048));
    juliet.fail("set", "", &large, "not-acceptable");
    // a namespace prefix that is declared outside of the vCard is stored with it
    juliet.send(
        "<iq type='set' id='outside' xmlns:p='u'><vCard xmlns='vcard-temp'><FN p:x='1'/></vCard></iq>",
    );
    assert!(juliet.read_response("outside").contains("type='result'"));
    let stored = juliet.succeed("get", "", query);
    assert!(stored.contains("xmlns:p='u'") && stored.contains("p:x='1'"), "{stored}");
    juliet.succeed("set", "", vcard);
    assert!(juliet.succeed("get", "", query).contains(vcard));
    // each node answers from its own disk, and the third may be late
    nodes.wait_until_all_agree();
    for client in [&mut juliet, &mut nurse, &mut romeo] {
        let response = client.succeed("get", "juliet@localhost", query);
        assert!(response.contains(vcard), "{response}");
    }
    juliet.succeed("set", "", query);
    let empty = juliet.succeed("get", "", query);
    assert!(empty.contains(query), "{empty}");
    let response = romeo.succeed("get", "localhost", query);
    assert!(response.contains("<FN>Jabiru</FN>"), "{response}");
}
