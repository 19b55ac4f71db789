//! The limit for the size of a roster.

use jabiru_simulator::simulated;

use crate::support::Nodes;
use crate::support::raw::Raw;

/// Sets a contact with this many groups of 1,000 bytes. Returns whether the server accepts that.
fn set_contact(client: &mut Raw, number: usize, groups: usize) -> bool {
    let groups: String = (0..groups).map(|group| format!("<group>{group:01000}</group>")).collect();
    let item = format!("<item jid='contact{number}@localhost'>{groups}</item>");
    let set =
        format!("<iq type='set' id='set'><query xmlns='jabber:iq:roster'>{item}</query></iq>");
    let ping = "<iq type='get' id='after'><ping xmlns='urn:xmpp:ping'/></iq>";
    client.send(set.as_bytes());
    let answer = client.read_until("id='set'");
    client.send(ping.as_bytes());
    !client.read_more_until(answer, "id='after'").contains("<resource-constraint")
}

#[test]
fn names_and_groups_of_a_roster_are_limited_together() {
    simulated!();
    let nodes = Nodes::start(1);
    nodes.account("romeo", "pw");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "pw", "a");
    assert!((0..25).all(|number| set_contact(&mut romeo, number, 50)));
    assert!(!set_contact(&mut romeo, 25, 50));
    assert!(set_contact(&mut romeo, 25, 0));
    assert!(set_contact(&mut romeo, 0, 1));
    assert!(set_contact(&mut romeo, 25, 50));
}
