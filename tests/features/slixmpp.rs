//! Each feature with slixmpp, a client library of another project, on real nodes. `scripts/test`
//! creates the Python environment.

use crate::support::slix::Slix;
use crate::support::{self, DOMAIN, Nodes};

fn jid(user: &str, resource: &str) -> String {
    format!("{user}@{DOMAIN}/{resource}")
}

#[test]
fn sasl_mechanisms_over_starttls_and_direct_tls() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    // slixmpp's -PLUS mechanisms use tls-unique, which TLS 1.3 does not have. `c2s::pending_client`
    // tests tls-exporter
    let mechanisms = ["SCRAM-SHA-256", "SCRAM-SHA-1", "PLAIN"];
    for (at, mechanism) in mechanisms.into_iter().enumerate() {
        for (tls_mode, node) in [("starttls", &nodes.list[0]), ("direct", &nodes.list[1])] {
            let name = format!("{tls_mode}{at}");
            let full = jid("romeo", &name);
            slix.connect(&name, node, tls_mode, &full, "r0m30", mechanism);
            assert_eq!(
                slix.wait_for(&format!("{name} mechanism")),
                format!("{name} mechanism {mechanism}")
            );
            assert_eq!(slix.wait_for(&format!("{name} online")), format!("{name} online {full}"));
        }
    }
}

#[test]
fn chat_across_nodes() {
    let nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let (romeo, juliet) = (jid("romeo", "garden"), jid("juliet", "balcony"));
    slix.connect("r", &nodes.list[0], "starttls", &romeo, "r0m30", "-");
    slix.connect("j", &nodes.list[2], "direct", &juliet, "jul13t", "-");
    slix.wait_for("r online");
    slix.wait_for("j online");
    slix.send_command(&format!("say r {juliet} But soft, what light"));
    assert_eq!(slix.wait_for("j heard"), format!("j heard {romeo} But soft, what light"));
    slix.send_command(&format!("say j {romeo} Ay me"));
    assert_eq!(slix.wait_for("r heard"), format!("r heard {juliet} Ay me"));
    // a message to an unknown account is returned
    slix.send_command("say r nobody@localhost Anyone?");
    assert_eq!(slix.wait_for("r error"), "r error nobody@localhost service-unavailable");
    slix.send_command("say r nobody@elsewhere.example Anyone?");
    assert_eq!(
        slix.wait_for("r error"),
        "r error nobody@elsewhere.example remote-server-not-found"
    );
}

#[test]
fn http_upload_across_nodes() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    slix.connect("r", &nodes.list[0], "starttls", &jid("romeo", "garden"), "r0m30", "-");
    slix.connect("j", &nodes.list[1], "direct", &jid("juliet", "balcony"), "jul13t", "-");
    slix.wait_for("r online");
    slix.wait_for("j online");
    slix.send_command("put r letter.txt With love's light wings");
    let put = slix.wait_for("r put");
    let url = put.strip_prefix("r put ").expect("a URL");
    slix.send_command(&format!("say r {} {url}", jid("juliet", "balcony")));
    let line = slix.wait_for("j heard");
    let (_, url) = line.rsplit_once(' ').expect("a URL");
    assert!(url.ends_with("/letter.txt"), "{url}");
    // from the node that juliet is connected to
    let [there, here] = [0, 1].map(|at| format!(":{}/", nodes.list[at].ports.web));
    slix.send_command(&format!("get j {}", url.replace(&there, &here)));
    assert_eq!(slix.wait_for("j got"), "j got text/plain With love's light wings");
}

#[test]
fn wrong_password_and_unknown_user_get_the_same_answer() {
    let nodes = Nodes::start(1);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    for (name, user) in [("wrong", "romeo"), ("unknown", "nobody")] {
        slix.connect(name, &nodes.list[0], "starttls", &jid(user, "x"), "wrong", "SCRAM-SHA-256");
        assert_eq!(
            slix.wait_for(&format!("{name} refused")),
            format!("{name} refused not-authorized")
        );
    }
}

#[test]
fn resource_conflict_on_another_node() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let romeo = jid("romeo", "garden");
    slix.connect("first", &nodes.list[0], "starttls", &romeo, "r0m30", "-");
    slix.wait_for("first online");
    slix.connect("second", &nodes.list[1], "starttls", &romeo, "r0m30", "-");
    slix.wait_for("second online");
    assert_eq!(slix.wait_for("first stream-error"), "first stream-error conflict");
    slix.wait_for("first offline");
    slix.connect("j", &nodes.list[0], "direct", &jid("juliet", "balcony"), "jul13t", "-");
    slix.wait_for("j online");
    slix.send_command(&format!("say j {romeo} Who is it?"));
    assert_eq!(
        slix.wait_for("second heard"),
        format!("second heard {} Who is it?", jid("juliet", "balcony"))
    );
}

#[test]
fn stop_and_kick_are_explained_to_clients() {
    let mut nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    slix.connect("kicked", &nodes.list[0], "starttls", &jid("romeo", "a"), "r0m30", "-");
    slix.connect("stopped", &nodes.list[0], "starttls", &jid("romeo", "b"), "r0m30", "-");
    slix.wait_for("kicked online");
    slix.wait_for("stopped online");
    // a command at the other node ends the session
    nodes.list[1].jabiru(&["kick", &jid("romeo", "a")], "");
    assert_eq!(slix.wait_for("kicked stream-error"), "kicked stream-error policy-violation");
    nodes.list[0].stop();
    assert_eq!(slix.wait_for("stopped stream-error"), "stopped stream-error reset");
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[1].sessions().len(), 0);
}

#[test]
fn presence_and_offline_messages_across_nodes() {
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let (romeo, juliet) = (jid("romeo", "garden"), jid("juliet", "balcony"));
    slix.connect("r", &nodes.list[0], "starttls", &romeo, "r0m30", "-");
    slix.connect("j", &nodes.list[1], "direct", &juliet, "jul13t", "-");
    for name in ["r", "j"] {
        slix.wait_for(&format!("{name} online"));
        slix.send_command(&format!("roster {name}"));
        slix.wait_for(&format!("{name} has all"));
    }
    // juliet's client accepts the request, and sends one of its own
    slix.send_command("subscribe r juliet@localhost");
    assert_eq!(slix.wait_for("r sees"), format!("r sees {juliet}"));
    assert_eq!(slix.wait_for("j sees"), format!("j sees {romeo}"));
    support::wait_for("the subscription is mutual", || {
        slix.send_command("roster j");
        slix.wait_for("j has romeo") == "j has romeo@localhost both"
    });
    // a node is killed, so its sessions end without unavailable presence
    nodes.list[1].kill();
    assert_eq!(slix.wait_for("r loses"), format!("r loses {juliet}"));
    slix.send_command("say r juliet@localhost Romeo, doff thy name");
    slix.connect("again", &nodes.list[2], "direct", &juliet, "jul13t", "-");
    assert_eq!(slix.wait_for("again heard"), format!("again heard {romeo} Romeo, doff thy name"));
    assert_eq!(slix.wait_for("again sees"), format!("again sees {romeo}"));
    assert_eq!(slix.wait_for("r sees"), format!("r sees {juliet}"));
    slix.send_command("close again");
    assert_eq!(slix.wait_for("r loses"), format!("r loses {juliet}"));
}

/// Number of sessions on the node that is killed; each gets one message.
const COUNT: usize = 200;

/// Number of sessions of each account, which the default configuration allows.
const PER_USER: usize = 10;

#[test]
fn killed_node_loses_no_message() {
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    let address = |number: usize| jid(&format!("u{}", number / PER_USER), &format!("r{number}"));
    for number in 0..COUNT {
        if number % PER_USER == 0 {
            nodes.account(&format!("u{}", number / PER_USER), "secret");
        }
        let name = format!("c{number}");
        slix.connect(&name, &nodes.list[1], "direct", &address(number), "secret", "SCRAM-SHA-256");
        slix.wait_for(&format!("{name} online"));
    }
    let romeo = jid("romeo", "garden");
    slix.connect("romeo", &nodes.list[0], "starttls", &romeo, "r0m30", "SCRAM-SHA-256");
    slix.wait_for("romeo online");
    support::wait_for("the node lists all sessions", || {
        nodes.list[0].sessions().len() == COUNT + 1
    });
    for number in 0..COUNT {
        slix.send_command(&format!("say romeo {} m{number}", address(number)));
        if number == COUNT / 3 {
            // now some messages have arrived, some are in transit, and some are not sent yet
            slix.wait_for("c0 heard");
            nodes.list[1].kill();
        }
    }
    // each message has arrived, or is stored for the next session
    for user in 0..COUNT / PER_USER {
        let name = format!("later{user}");
        let later = jid(&format!("u{user}"), "later");
        slix.connect(&name, &nodes.list[2], "direct", &later, "secret", "SCRAM-SHA-256");
    }
    let delivery_counts = |number: usize, lines: &[String]| {
        let delivered_line = format!("c{number} heard {romeo} m{number}");
        let stored_line = format!("later{} heard {romeo} m{number}", number / PER_USER);
        let count = |line: &str| lines.iter().filter(|one| *one == line).count();
        (count(&delivered_line) + usize::from(number == 0), count(&stored_line))
    };
    support::wait_for("every message is delivered or stored", || {
        slix.read_available();
        (0..COUNT).all(|number| delivery_counts(number, &slix.received) != (0, 0))
    });
    assert!(
        !slix.received.iter().any(|line| line.starts_with("romeo error")),
        "a message was returned"
    );
    for number in 0..COUNT {
        let (delivered, stored) = delivery_counts(number, &slix.received);
        assert!(delivered <= 1 && stored <= 1, "m{number}: {delivered} delivered, {stored} stored");
        // a message may have arrived and be stored as well, if the node was killed before it could
        // acknowledge it
        let is_duplicate = delivered + stored == 2;
        assert!(
            !is_duplicate || number <= COUNT / 3,
            "m{number} arrived twice but was sent after the kill"
        );
    }
    nodes.list[1].start();
    nodes.wait_until_all_agree();
}

#[test]
fn registration_and_ad_hoc_commands() {
    let mut nodes = Nodes::prepare(2, "[register]\nenabled = true\n");
    for node in &mut nodes.list {
        node.configure("[admin]\n", "[admin]\nadmins = [\"romeo@localhost\"]\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    let port = nodes.list[0].ports.direct;
    slix.send_command(&format!("register j {} balcony1 {port}", jid("juliet", "x")));
    slix.wait_for("j registered");
    slix.wait_for("j online");
    slix.send_command("password j balcony2");
    slix.wait_for("j did password");
    slix.connect("r", &nodes.list[1], "starttls", &jid("romeo", "x"), "r0m30", "-");
    slix.wait_for("r online");
    slix.send_command("command r add-user accountjid=nurse@localhost password=n password-verify=n");
    assert_eq!(slix.wait_for("r command"), "r command completed nurse@localhost added");
    slix.send_command("command r add-user accountjid=nurse@localhost password=n password-verify=n");
    let twice = "r command completed nurse@localhost: there is one already";
    assert_eq!(slix.wait_for("r command"), twice);
    slix.send_command("command j add-user accountjid=x@localhost password=n password-verify=n");
    assert_eq!(slix.wait_for("j failed"), "j failed forbidden");
    slix.send_command("command r disable-user accountjids=nurse@localhost");
    assert_eq!(slix.wait_for("r command"), "r command completed 1 user disabled");
    slix.connect("n", &nodes.list[0], "direct", &jid("nurse", "x"), "n", "SCRAM-SHA-256");
    assert_eq!(slix.wait_for("n refused"), "n refused account-disabled");
    slix.send_command("cancel j");
    slix.wait_for("j did cancel");
    assert_eq!(slix.wait_for("j stream-error"), "j stream-error not-authorized");
    let juliet = jid("juliet", "x");
    slix.connect("again", &nodes.list[1], "direct", &juliet, "balcony2", "SCRAM-SHA-256");
    assert_eq!(slix.wait_for("again refused"), "again refused not-authorized");
}

#[test]
fn stream_management_resumes_on_another_node() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let (romeo, juliet) = (jid("romeo", "garden"), jid("juliet", "balcony"));
    let [here, there] = [nodes.list[0].ports.direct, nodes.list[1].ports.direct];
    slix.send_command(&format!("manage r {romeo} r0m30 {here}"));
    slix.connect("j", &nodes.list[0], "direct", &juliet, "jul13t", "-");
    slix.wait_for("r managed");
    slix.wait_for("r online");
    slix.wait_for("j online");
    for (round, port) in [there, here, there].into_iter().enumerate() {
        slix.send_command(&format!("say j {romeo} before {round}"));
        slix.send_command(&format!("break r {port}"));
        slix.send_command(&format!("say j {romeo} after {round}"));
        slix.wait_for("r resumed");
        for text in ["before", "after"] {
            let line = slix.wait_for("r heard");
            assert_eq!(line, format!("r heard {juliet} {text} {round}"));
        }
        slix.send_command(&format!("say r {juliet} still here"));
        assert_eq!(slix.wait_for("j heard"), format!("j heard {romeo} still here"));
    }
    slix.read_available();
    let unexpected =
        slix.received.iter().find(|line| line.contains("heard") || line.contains("error"));
    assert_eq!(unexpected, None);
}

#[test]
fn pep_avatars_and_keys_across_nodes() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes.account("nurse", "n");
    let mut slix = Slix::start();
    let (romeo, juliet) = (jid("romeo", "garden"), jid("juliet", "balcony"));
    slix.connect("r", &nodes.list[0], "direct", &romeo, "r0m30", "publishing");
    slix.connect("j", &nodes.list[1], "direct", &juliet, "jul13t", "publishing");
    slix.connect("n", &nodes.list[1], "direct", &jid("nurse", "hall"), "n", "publishing");
    for name in ["r", "j", "n"] {
        slix.wait_for(&format!("{name} online"));
    }
    slix.send_command("subscribe r juliet@localhost");
    slix.wait_for("j sees");
    slix.send_command("avatar r 100000");
    slix.wait_for("r did avatar");
    let line = slix.wait_for("j avatar");
    let name = line.strip_prefix("j avatar romeo@localhost ").expect("from the account");
    // the account's own clients are notified as well
    assert_eq!(slix.wait_for("r avatar"), format!("r avatar romeo@localhost {name}"));
    slix.send_command(&format!("picture j romeo@localhost {name}"));
    assert_eq!(slix.wait_for("j picture"), format!("j picture 100000 {name}"));
    // a client that resumes its session at another node gets the same events, without a new request
    // for its features
    slix.wait_for("j managed");
    slix.send_command(&format!("break j {}", nodes.list[0].ports.direct));
    slix.wait_for("j resumed");
    slix.send_command("avatar r 5");
    slix.wait_for("j avatar romeo@localhost 1cf251472d59f8fadeb3ab258e90999d8491be19");
    // accounts that are not contacts get nothing
    slix.send_command(&format!("picture n romeo@localhost {name}"));
    assert_eq!(slix.wait_for("n failed"), "n failed not-authorized");
    slix.connect("later", &nodes.list[0], "direct", &jid("juliet", "x"), "jul13t", "publishing");
    slix.wait_for("later avatar romeo@localhost 1cf251472d59f8fadeb3ab258e90999d8491be19");
    // the owner changes the access model from contacts to everyone
    slix.send_command("open r urn:example:keys one");
    slix.wait_for("r did open");
    slix.send_command("read n romeo@localhost urn:example:keys");
    assert_eq!(slix.wait_for("n read"), "n read one");
    slix.send_command("open r urn:xmpp:avatar:metadata two");
    assert_eq!(slix.wait_for("r failed"), "r failed conflict");
    slix.wait_for("r did open");
    slix.send_command("read n romeo@localhost urn:xmpp:avatar:metadata");
    assert_eq!(slix.wait_for("n read"), "n read two");
    assert!(
        !slix.received.iter().any(|line| line.starts_with("n avatar")),
        "a non-contact was notified"
    );
}

#[test]
fn archive_is_read_in_both_directions() {
    let nodes = Nodes::start_with(2, "[archive]\nenabled = true");
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let (romeo, juliet) = (jid("romeo", "garden"), jid("juliet", "balcony"));
    slix.connect("r", &nodes.list[0], "starttls", &romeo, "r0m30", "-");
    slix.connect("j", &nodes.list[1], "direct", &juliet, "jul13t", "-");
    slix.wait_for("r online");
    slix.wait_for("j online");
    let mut sent = Vec::new();
    for number in 0..4 {
        slix.send_command(&format!("say r {juliet} light {number}"));
        slix.wait_for("j heard");
        slix.send_command(&format!("say j {romeo} ay {number}"));
        slix.wait_for("r heard");
        sent.extend([format!("{romeo} light {number}"), format!("{juliet} ay {number}")]);
    }
    slix.connect("new", &nodes.list[0], "direct", &jid("juliet", "new"), "jul13t", "-");
    slix.wait_for("new online");
    for (direction, is_backward) in [("forward", false), ("back", true)] {
        slix.send_command(&format!("archive new {direction}"));
        let mut read = Vec::new();
        while let line = slix.wait_for("new archived ")
            && line != "new archived all"
        {
            read.push(line.trim_start_matches("new archived ").to_owned());
        }
        if is_backward {
            read.reverse();
        }
        assert_eq!(read, sent, "{direction}");
    }
}

#[test]
fn rooms_across_nodes() {
    let nodes = Nodes::start_with(3, "[archive]\nenabled = true");
    let mut slix = Slix::start();
    for (at, user) in ["romeo", "juliet", "nurse"].into_iter().enumerate() {
        nodes.account(user, "secret");
        slix.connect(user, &nodes.list[at], "direct", &jid(user, "x"), "secret", "-");
        slix.wait_for(&format!("{user} online"));
    }
    let room = "hall@conference.localhost";
    slix.send_command(&format!("enter romeo {room} Romeo"));
    assert_eq!(slix.wait_for("romeo entered"), format!("romeo entered {room} with Romeo about "));
    slix.send_command(&format!("enter juliet {room} Juliet"));
    assert_eq!(
        slix.wait_for("juliet failed"),
        "juliet failed item-not-found",
        "the room is locked"
    );
    slix.send_command(&format!("persist romeo {room}"));
    slix.wait_for("romeo did persist");
    slix.send_command(&format!("subject romeo {room} The ball"));
    slix.wait_for("romeo about The ball");
    slix.send_command(&format!("enter juliet {room} Romeo"));
    assert_eq!(slix.wait_for("juliet failed"), "juliet failed conflict");
    slix.send_command(&format!("enter juliet {room} Juliet"));
    let entered = format!("juliet entered {room} with Juliet Romeo about The ball");
    assert_eq!(slix.wait_for("juliet entered"), entered);
    slix.send_command(&format!("shout juliet {room} Ay me"));
    for user in ["romeo", "juliet"] {
        let line = slix.wait_for(&format!("{user} room"));
        assert_eq!(line, format!("{user} room {room}/Juliet Ay me"));
    }
    slix.send_command(&format!("invite juliet {room} {}", jid("nurse", "x")));
    assert_eq!(slix.wait_for("nurse invited"), format!("nurse invited {room}"));
    slix.send_command(&format!("enter nurse {room} Nurse"));
    slix.wait_for("nurse entered");
    slix.send_command(&format!("nick nurse {room} Angelica"));
    slix.wait_for("nurse did nick");
    slix.send_command(&format!("kick juliet {room} Angelica"));
    assert_eq!(slix.wait_for("juliet failed"), "juliet failed forbidden");
    slix.send_command(&format!("kick romeo {room} Angelica"));
    slix.wait_for("romeo did kick");
    assert_eq!(slix.wait_for("juliet misses"), format!("juliet misses {room}/Nurse"));
    assert_eq!(slix.wait_for("juliet misses"), format!("juliet misses {room}/Angelica"));
    // she may enter again, and reads earlier messages in the archive
    for number in 0..4 {
        slix.send_command(&format!("shout romeo {room} {number}"));
    }
    slix.wait_for(&format!("juliet room {room}/Romeo 3"));
    slix.send_command(&format!("archive nurse forward {room}"));
    for sent in ["Romeo ", "Juliet Ay me", "Romeo 0", "Romeo 1", "Romeo 2", "Romeo 3"] {
        let read = slix.wait_for("nurse archived ");
        assert_eq!(read.trim_end(), format!("nurse archived {room}/{sent}").trim_end());
    }
    assert_eq!(slix.wait_for("nurse archived "), "nurse archived all");
}

#[test]
fn resumed_client_stays_in_its_room() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut slix = Slix::start();
    let [here, there] = [nodes.list[0].ports.direct, nodes.list[1].ports.direct];
    slix.send_command(&format!("manage r {} r0m30 {here}", jid("romeo", "garden")));
    slix.connect("j", &nodes.list[1], "direct", &jid("juliet", "balcony"), "jul13t", "-");
    slix.wait_for("r managed");
    slix.wait_for("r online");
    slix.wait_for("j online");
    let room = "hall@conference.localhost";
    slix.send_command(&format!("enter j {room} Juliet"));
    slix.wait_for("j entered");
    slix.send_command(&format!("persist j {room}"));
    slix.wait_for("j did persist");
    slix.send_command(&format!("enter r {room} Romeo"));
    slix.wait_for("r entered");
    for (round, port) in [there, here].into_iter().enumerate() {
        slix.send_command(&format!("shout j {room} before {round}"));
        slix.send_command(&format!("break r {port}"));
        slix.send_command(&format!("shout j {room} after {round}"));
        slix.wait_for("r resumed");
        for text in ["before", "after"] {
            assert_eq!(slix.wait_for("r room"), format!("r room {room}/Juliet {text} {round}"));
        }
        slix.send_command(&format!("shout r {room} still here"));
        assert_eq!(slix.wait_for("r room"), format!("r room {room}/Romeo still here"));
    }
    slix.read_available();
    assert!(!slix.received.iter().any(|line| line.starts_with("j misses")), "{:?}", slix.received);
    slix.send_command("close r");
    assert_eq!(slix.wait_for("j misses"), format!("j misses {room}/Romeo"));
}
