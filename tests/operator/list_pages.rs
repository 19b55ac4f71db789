//! A page of sessions or of public rooms does not read the whole list.

use jabiru_simulator::simulated;

use crate::http_api::{ALL_SCOPES, check, nodes, token};
use crate::support::raw::Raw;
use crate::support::wait_for;

const SEARCHED: &str = "jabiru_rows_searched_total";
const COUNT: usize = 24;

#[test]
fn pages_of_sessions_share_one_search_and_leave_out_ended_ones() {
    simulated!();
    let (nodes, ports) = nodes(1, "requests_per_second_max = 0");
    let (all, node) = (&token(&nodes, "all", ALL_SCOPES), &nodes.list[0]);
    let mut clients = Vec::new();
    for user in ["a", "b", "c"] {
        nodes.account(user, "secret");
        for resource in 0..COUNT / 3 {
            let mut client = Raw::direct(node);
            client.bind(user, "secret", &resource.to_string());
            clients.push((format!("{user}@localhost/{resource}"), client));
        }
    }
    wait_for("all sessions", || node.sessions().len() == COUNT);
    let mut listed = Vec::new();
    let mut next = Some(String::new());
    let mut before = 0.0;
    while let Some(from) = next {
        let page = check(ports[0], &format!("GET /sessions?limit=1&from={from}"), all, None, 200);
        listed.push(page["sessions"][0]["jid"].as_str().expect("a session").to_owned());
        next = page["next"].as_str().map(str::to_owned);
        if listed.len() == 2 {
            clients.remove(10);
            wait_for("a session has ended", || node.sessions().len() < COUNT);
            before = node.metric(SEARCHED);
        }
    }
    assert_eq!(listed, Vec::from_iter(clients.iter().map(|(jid, _)| jid.clone())));
    assert!(before > COUNT as f64, "searches among sessions are counted");
    assert!(node.metric(SEARCHED) - before < 4.0 * COUNT as f64);
}

#[test]
fn pages_of_public_rooms_share_one_search() {
    simulated!();
    let (nodes, ports) = nodes(1, "requests_per_second_max = 0");
    let (all, node) = (&token(&nodes, "all", ALL_SCOPES), &nodes.list[0]);
    nodes.account("romeo", "secret");
    let mut public = Vec::new();
    for number in 0..COUNT {
        let name = format!("r{number:02}");
        let room = format!("{name}@conference.localhost");
        check(ports[0], "POST /rooms", all, Some(&format!(r#"{{"room":"{room}"}}"#)), 201);
        let is_public = number % 2 == 0;
        node.jabiru(
            &[
                "ctl",
                "change_room_option",
                &name,
                "conference.localhost",
                "public",
                &is_public.to_string(),
            ],
            "",
        );
        public.extend(is_public.then_some(room));
    }
    let mut romeo = Raw::direct(node);
    romeo.bind("romeo", "secret", "a");
    let mut ask = |set: &str| {
        let request = format!(
            "<iq type='get' id='i' to='conference.localhost'>\
             <query xmlns='http://jabber.org/protocol/disco#items'>\
             <set xmlns='http://jabber.org/protocol/rsm'>{set}</set></query></iq>"
        );
        romeo.send(request.as_bytes());
        romeo.read_until("</query>")
    };
    assert!(ask("<max>0</max>").contains(&format!("<count>{}<", public.len())));
    for side in ["after", "before"] {
        let before = node.metric(SEARCHED);
        let mut place = "";
        for room in &public {
            let page = ask(&format!("<max>1</max><{side}>{place}</{side}>"));
            assert!(page.contains(&format!("<last>{room}<")), "{room}: {page}");
            place = room;
        }
        let searched = node.metric(SEARCHED) - before;
        assert!(searched < 4.0 * COUNT as f64, "{side}: {searched}");
        public.reverse();
    }
}
