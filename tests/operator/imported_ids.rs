//! Archived messages keep the ids that clients have seen on the server from which they come.

use jabiru_simulator::simulated;

use crate::import::{ARCHIVE, copy_fixture, import};
use crate::run_command;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes};

const RSM: &str = "http://jabber.org/protocol/rsm";

fn romeo_at(node: &Node) -> Raw {
    let mut client = Raw::direct(node);
    client.bind("romeo", "r0m30 ünd", "archive");
    client
}

/// Queries an archive, and returns all that answers it.
fn query(client: &mut Raw, archive: &str, inside: &str) -> String {
    let query = format!("<query xmlns='urn:xmpp:mam:2'>{inside}</query>");
    client.send(format!("<iq type='set' id='page' to='{archive}'>{query}</iq>").as_bytes());
    client.read_until("</iq>")
}

/// The ids of the messages on a page of Romeo's archive.
fn page(client: &mut Raw, set: &str) -> Vec<String> {
    let set = format!("<set xmlns='{RSM}'>{set}</set>");
    let answer = query(client, &format!("romeo@{DOMAIN}"), &set);
    assert!(answer.contains("<fin"), "{set}: {answer}");
    let ids = answer.split("<result xmlns='urn:xmpp:mam:2' id='").skip(1);
    ids.map(|rest| rest.split('\'').next().expect("an id").to_owned()).collect()
}

#[test]
fn clients_catch_up_after_the_archive_ids_of_the_old_server() {
    simulated!();
    for (what, file, flags, first) in [
        ("prosody", "", &[][..], "kHiT5iL8qixVdZXtQuMQeT1G"),
        ("ejabberd", "dump.sql", &["--domain", DOMAIN], "1797617578706270"),
    ] {
        let (nodes, folder) = (Nodes::start_with(2, ARCHIVE), copy_fixture(what));
        let path = folder.path().join(file);
        assert_eq!(import(&nodes, &[&[path.to_str().expect("text")], flags].concat()).0, 0);
        let mut romeo = romeo_at(&nodes.list[1]);
        let message =
            format!("<message type='chat' to='juliet@{DOMAIN}'><body>new</body></message>");
        romeo.send(message.as_bytes());
        let mut all = Vec::new();
        crate::support::wait_for("the new message is archived", || {
            all = page(&mut romeo, "");
            all.iter().any(|id| id.len() == 32)
        });
        assert!(all.len() > 4 && all.iter().any(|id| id == first), "{all:?}");
        for (at, id) in all.iter().enumerate() {
            assert_eq!(page(&mut romeo, &format!("<after>{id}</after>")), all[at + 1..]);
            assert_eq!(page(&mut romeo, &format!("<before>{id}</before>")), all[..at]);
        }
        let last = format!("<set xmlns='{RSM}'><max>1</max></set>");
        let answer = query(&mut romeo, &format!("romeo@{DOMAIN}"), &last);
        assert!(answer.contains(&format!("<last>{}</last>", all[0])), "{answer}");
        let unknown = format!("<set xmlns='{RSM}'><after>{first}0</after></set>");
        let answer = query(&mut romeo, &format!("romeo@{DOMAIN}"), &unknown);
        assert!(answer.contains("<item-not-found"), "{answer}");

        // old and new ids also outlive an export, and a backup
        let socket = format!("--socket={}", nodes.list[0].socket());
        let [export, backup] = ["export.xml", "backup"].map(|name| nodes.folder.path().join(name));
        let [export, backup] = [&export, &backup].map(|path| path.to_str().expect("text"));
        assert_eq!(run_command(&["export", &socket, "--output", export], "").0, 0);
        assert_eq!(run_command(&["backup", &socket, backup], "").0, 0);
        for command in [["import", export], ["restore", backup]] {
            let other = Nodes::start_with(1, ARCHIVE);
            other.list[0].jabiru(&command, "");
            let mut romeo = romeo_at(&other.list[0]);
            assert_eq!(page(&mut romeo, ""), all, "{command:?}");
            assert_eq!(page(&mut romeo, &format!("<after>{}</after>", all[1])), all[2..]);
        }
    }
}

#[test]
fn moderator_retracts_an_imported_message_by_its_old_id() {
    simulated!();
    const ID: &str = "tUVGSj3SteoE3QcfnKvYcm_Q";
    let (nodes, folder) = (Nodes::start_with(2, ARCHIVE), copy_fixture("prosody"));
    assert_eq!(import(&nodes, &[folder.path().to_str().expect("text")]).0, 0);
    let (mut romeo, hall) = (romeo_at(&nodes.list[1]), format!("hall@conference.{DOMAIN}"));
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    romeo.send(format!("<presence to='{hall}/Romeo'>{x}</presence>").as_bytes());
    romeo.read_until("<subject");
    let retract = "<retract xmlns='urn:xmpp:message-retract:1'/>";
    let moderate =
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id='{ID}'>{retract}</moderate>");
    romeo.send(format!("<iq type='set' id='moderate' to='{hall}'>{moderate}</iq>").as_bytes());
    let answer = romeo.read_until("id='moderate'");
    assert!(answer.contains(&format!("id='{ID}'")), "{answer}");
    let field = format!("<field var='ids'><value>{ID}</value></field>");
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
    let answer = query(&mut romeo, &hall, &form);
    assert!(answer.contains(&format!("<result xmlns='urn:xmpp:mam:2' id='{ID}'")), "{answer}");
    assert!(answer.contains("<retracted") && !answer.contains("first words"), "{answer}");
}
