//! How the kernel ends the connections of a killed node. Dino before 0.5 notices only a reset.

use std::io::{self, ErrorKind};

use super::start;
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, juliet};

/// Waits until the node has read all. Unread bytes would cause a reset too.
fn become_quiet(client: &mut Raw) {
    client.send(b"<iq type='get' id='quiet'><ping xmlns='urn:xmpp:ping'/></iq>");
    client.read_until("id='quiet'");
}

fn error_at_end(client: &Raw) -> Option<ErrorKind> {
    io::copy(&mut client.tcp(), &mut io::sink()).err().map(|error| error.kind())
}

#[test]
fn kill_resets_only_the_connections_of_clients_that_can_resume() {
    let mut nodes = start(1, "");
    let mut new = ResumableClient::online(&nodes, 0, "garden");
    let mut resumed = ResumableClient::online(&nodes, 0, "phone");
    assert!(resumed.resume(&nodes, 0).starts_with("<resumed"));
    let mut plain = juliet(&nodes, 0);
    for client in [&mut new.raw, &mut resumed.raw, &mut plain] {
        become_quiet(client);
    }
    nodes.list[0].kill();
    let reset = Some(ErrorKind::ConnectionReset);
    assert_eq!([&new.raw, &resumed.raw, &plain].map(error_at_end), [reset, reset, None]);
}
