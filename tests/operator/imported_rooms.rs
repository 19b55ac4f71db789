//! Chat rooms keep the settings that they had on the server from which they come.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::import::{ARCHIVE, import};
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes, tempdir};

/// `ejabberdctl create_room` stores only the options that the command or the configuration names.
#[test]
fn options_that_ejabberd_has_not_stored_have_its_defaults() {
    simulated!();
    let rooms = [
        ("plain", "[{persistent,true}]", "muc_public", false),
        ("chosen", "[{mam,true},{persistent,true},{public,false}]", "muc_hidden", true),
    ];
    let rows = rooms.map(|(name, options, ..)| {
        format!(
            "INSERT INTO muc_room(name, host, opts) \
             VALUES ('{name}', 'conference.{DOMAIN}', '{options}');\n"
        )
    });
    let (nodes, folder) = (Nodes::start_with(1, ARCHIVE), tempdir());
    let path = folder.path().join("move.sql");
    fs::write(&path, rows.concat()).expect("writable");
    let (exit, text) = import(&nodes, &[path.to_str().expect("text"), "--domain", DOMAIN]);
    assert_eq!(exit, 0, "{text}");

    nodes.account("romeo", "pw");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "pw", "new");
    for (name, _, listing, is_archived) in rooms {
        let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
        let request = format!("<iq type='get' id='q' to='{name}@conference.{DOMAIN}'>{query}</iq>");
        romeo.send(request.as_bytes());
        let info = romeo.read_until("</iq>");
        assert!(info.contains(listing), "{name}: {info}");
        assert_eq!(info.contains("urn:xmpp:mam:2"), is_archived, "{name}: {info}");
    }
}
