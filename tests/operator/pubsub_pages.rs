//! The items of a large node, as operators and applications read them.

use std::time::Instant;

use jabiru_host::fs;

use crate::http_api::{check, nodes, token};

#[test]
fn page_of_items_costs_no_more_in_a_large_node() {
    let (nodes, ports) = nodes(2, "requests_per_second_max = 0");
    let reader = &token(&nodes, "reader", &["pubsub:read"]);
    let part = |inside: String| {
        format!(
            "<pubsub-node xmlns='urn:jabiru:pie:0' service='pubsub.localhost'>{inside}</pubsub-node>"
        )
    };
    let ns = "http://jabber.org/protocol/pubsub";
    let mut parts = String::new();
    for (name, count) in [("small", 50), ("large", 5_000)] {
        parts += &part(format!("<configure xmlns='{ns}#owner' node='{name}'/>"));
        for first in (0..count).step_by(50) {
            let item = |id| format!("<item id='{id}' time='{id}'><a xmlns='urn:a'/></item>");
            let items = String::from_iter((first..first + 50).map(item));
            parts += &part(format!("<items xmlns='{ns}' node='{name}'>{items}</items>"));
        }
    }
    let file = nodes.folder.path().join("nodes.xml");
    let all = format!(
        "<server-data xmlns='urn:xmpp:pie:0'><host jid='localhost'>{parts}</host></server-data>"
    );
    fs::write(&file, all).expect("writable");
    nodes.list[0].jabiru(&["import", file.to_str().expect("text")], "");
    nodes.wait_until_all_agree();

    let items = nodes.list[1].jabiru(&["pubsub", "items", "pubsub.localhost", "large"], "");
    let ids = items.lines().filter_map(|line| line.split(' ').next()?.parse::<u32>().ok());
    assert!(ids.eq(0..5_000));
    // the fastest of many tries hardly depends on the load of the machine
    let mut fastest = [f64::MAX; 2];
    for port in ports.iter().cycle().take(40) {
        for (name, fastest) in ["small", "large"].iter().zip(&mut fastest) {
            let started = Instant::now();
            let request = format!("GET /pubsub/pubsub.localhost/nodes/{name}/items?limit=10");
            assert_eq!(check(*port, &request, reader, None, 200)["next"], "10 10");
            *fastest = fastest.min(started.elapsed().as_secs_f64());
        }
    }
    assert!(fastest[1] < 4.0 * fastest[0], "{fastest:?}");
}
