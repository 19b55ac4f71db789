//! The order and the stamps of messages that a session gets late. The last of three nodes is cut off.

use std::time::{Duration, Instant, SystemTime};

use jabiru::xmpp::date::utc_millis;
use jabiru_simulator::{disk, network, seed, simulated};
use tokio::time::sleep;

use super::occupants::{Client, Site};
use super::splits::{LONG_SPLIT_TIME, heal_between};
use super::{run_alone, serving_node_count};
use crate::support::raw::Raw;
use crate::support::resumption::{SM, message_numbers, send_numbered, stanzas};
use crate::support::{STEP_TIME_MAX, wait_for};

const RECIPIENTS: [&str; 5] = ["bob", "cyd", "dan", "eve", "fay"];

/// The times of a login and an entry are rounded. A message that is this far from them keeps its side.
const ROUNDING_TIME: Duration = Duration::from_millis(100);

/// An available client. It enables stream management first if it `is_resumable`.
fn online(site: &Site, user: &str, at: usize, is_resumable: bool) -> Client {
    let enable = format!("<enable xmlns='{SM}' resume='true'/>");
    let first = format!("{}<presence/>", if is_resumable { enable.as_str() } else { "" });
    let mut client = site.enter_with(&first, user, at, &[]);
    client.wait_for("<presence");
    client
}

fn write_to_all(sender: &mut Client, number: usize) {
    for user in RECIPIENTS {
        send_numbered(&mut sender.raw, &format!("{user}@localhost"), number);
    }
}

/// Waits until the messages of a client with stream management are confirmed.
fn confirm(sender: &mut Client, stanza_count: usize) {
    let answer = format!("h='{stanza_count}'");
    wait_for("the messages are confirmed", || {
        sender.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
        sender.received += &sender.raw.read_available();
        sender.received.contains(&answer)
    });
}

fn end_cut(site: &Site) {
    (0..3).for_each(|at| site.network.heal(at));
}

#[track_caller]
fn check_order(clients: &mut [Client], last: usize) {
    for client in clients {
        (1..=last).for_each(|number| client.wait_for(&format!("word {number}.")));
        assert_eq!(message_numbers(&client.received), Vec::from_iter(1..=last));
    }
}

/// Odd seeds have resumable sessions, of which some are adopted. The others read their mailboxes.
#[test]
fn missed_message_that_no_archive_has_keeps_its_place() {
    simulated!(0..4);
    run_alone(async {
        let site = Site::start();
        let mut ann = online(&site, "ann", 0, true);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 2, seed() % 2 == 1));
        site.cut_off();
        write_to_all(&mut ann, 1);
        for user in RECIPIENTS {
            let content = "<body>word 2.</body><no-permanent-store xmlns='urn:xmpp:hints'/>";
            let message = format!("<message to='{user}@localhost' type='chat'>{content}</message>");
            ann.raw.send(message.as_bytes());
        }
        write_to_all(&mut ann, 3);
        confirm(&mut ann, 1 + 3 * RECIPIENTS.len());
        site.heal();
        write_to_all(&mut ann, 4);
        check_order(&mut clients, 4);
    });
}

#[test]
fn new_messages_follow_the_missed_ones_while_the_nodes_meet_one_by_one() {
    simulated!(0..8);
    run_alone(async {
        const LAST: usize = 30;
        let site = Site::start();
        let mut ann = online(&site, "ann", 2, true);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 0, true));
        site.cut_off();
        write_to_all(&mut ann, 1);
        confirm(&mut ann, 1 + RECIPIENTS.len());
        // the links are closed by then, and a new one can come before any gossip
        sleep(Duration::from_secs(4)).await;
        let joined = || site.nodes.list[2].log().matches("node joined").count();
        let count = joined();
        end_cut(&site);
        let begin = Instant::now();
        while joined() == count {
            assert!(begin.elapsed() < STEP_TIME_MAX, "the nodes do not meet");
            sleep(Duration::from_millis(1)).await;
        }
        for number in 2..=LAST {
            write_to_all(&mut ann, number);
            sleep(Duration::from_millis(1)).await;
        }
        check_order(&mut clients, LAST);
    });
}

/// The sender's node reaches the recipients' node only through n1, which is the home node of some of them.
#[test]
fn new_messages_follow_the_missed_ones_if_only_the_home_node_has_met_their_sender() {
    simulated!(0..8);
    run_alone(async {
        const LAST: usize = 30;
        let site = Site::start();
        let mut ann = online(&site, "ann", 2, true);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 0, false));
        // they take the messages, so that no mailbox brings them
        let _desks = RECIPIENTS.map(|user| {
            let mut desk = Raw::direct(&site.nodes.list[2]);
            desk.bind(user, "secret", "desk");
            desk.send(b"<presence/>");
            desk
        });
        site.cut_off();
        write_to_all(&mut ann, 1);
        confirm(&mut ann, 1 + RECIPIENTS.len());
        sleep(LONG_SPLIT_TIME).await;
        let joined = || site.nodes.list[2].log().matches("node joined").count();
        let count = joined();
        heal_between(&site.network, 2, &[1]);
        let begin = Instant::now();
        while joined() == count {
            assert!(begin.elapsed() < STEP_TIME_MAX, "the nodes do not meet");
            sleep(Duration::from_millis(1)).await;
        }
        for number in 2..=LAST {
            write_to_all(&mut ann, number);
            sleep(Duration::from_millis(5)).await;
        }
        end_cut(&site);
        check_order(&mut clients, LAST);
    });
}

/// The adoption of the session has no carbons. Its row outlasts the period of the round by some round trips.
#[test]
fn carbons_that_were_enabled_in_a_split_arrive_until_the_merge() {
    simulated!(0..8);
    run_alone(async {
        let site = Site::start();
        let _ann = online(&site, "ann", 0, false);
        let mut laptop = online(&site, "bob", 2, true);
        let mut phone = Raw::direct(&site.nodes.list[0]);
        phone.bind("bob", "secret", "phone");
        let has_logged = |text: &str| site.nodes.list[..2].iter().any(|it| it.log().contains(text));
        site.cut_off();
        wait_for("the session is adopted", || has_logged("adopted sessions of a lost node"));
        laptop.ask("bob@localhost", "set", "<enable xmlns='urn:xmpp:carbons:2'/>");
        end_cut(&site);
        let hosts = [0, 1, 2].map(|at| site.network.host(at).into());
        for other in [0, 1] {
            network::set_delay(hosts[2], hosts[other], Duration::from_millis(40));
            network::set_delay(hosts[other], hosts[2], Duration::from_millis(40));
        }
        let begin = Instant::now();
        let mut last = 0;
        while !has_logged("session released") {
            assert!(begin.elapsed() < STEP_TIME_MAX, "the sessions are not merged");
            last += 1;
            send_numbered(&mut phone, "ann@localhost", last);
            sleep(Duration::from_millis(20)).await;
        }
        (1..=last).for_each(|number| laptop.wait_for(&format!("word {number}.")));
    });
}

#[test]
fn last_message_of_a_lone_node_arrives_if_it_first_meets_a_node_without_clients() {
    simulated!();
    run_alone(async {
        let mut site = Site::start();
        site.nodes.wait_until_all_agree();
        site.nodes.list[0].kill();
        site.nodes.list[1].kill();
        wait_for("n2 is alone", || serving_node_count(&site.nodes.list[2]) == Some(1));
        let mut ann = online(&site, "ann", 2, true);
        let mut bob = online(&site, "bob", 2, false);
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        bob.wait_for("word 1.");
        confirm(&mut ann, 2);
        // longer than the margin of the freeze below
        sleep(Duration::from_secs(15)).await;
        site.nodes.list[2].kill();
        site.nodes.list[0].start();
        site.nodes.list[1].start();
        site.nodes.wait_until_all_agree();
        let mut bob = online(&site, "bob", 1, false);
        bob.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
        assert!(!bob.received.contains("word 1."), "{}", bob.received);
        site.nodes.list[1].signal("-STOP");
        site.nodes.list[2].start();
        wait_for("n2 has met n0", || serving_node_count(&site.nodes.list[2]) == Some(2));
        site.nodes.list[1].signal("-CONT");
        bob.wait_for("word 1.");
    });
}

/// That node is the home node of ann. It sees only afterwards that the others have ended.
#[test]
fn device_gets_the_last_message_of_a_node_that_has_frozen_before_it_noticed_a_loss() {
    simulated!();
    run_alone(async {
        let mut site = Site::start();
        let mut bob = online(&site, "bob", 2, false);
        let mut laptop = online(&site, "ann", 2, false);
        site.nodes.wait_until_all_agree();
        site.nodes.list[0].signal("-STOP");
        site.nodes.list[1].signal("-STOP");
        send_numbered(&mut bob.raw, "ann@localhost", 1);
        laptop.wait_for("word 1.");
        site.nodes.list[2].signal("-STOP");
        site.nodes.list[0].kill();
        site.nodes.list[1].kill();
        // longer than the margin of a silent loss
        sleep(Duration::from_secs(15)).await;
        site.nodes.list[0].start();
        site.nodes.list[1].start();
        wait_for("n1 has met n0", || serving_node_count(&site.nodes.list[1]) == Some(2));
        let mut phone = Client { raw: Raw::direct(&site.nodes.list[1]), received: String::new() };
        phone.raw.bind("ann", "secret", "phone");
        phone.raw.send(b"<presence/>");
        phone.ask("ann@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
        assert!(!phone.received.contains("word 1."), "{}", phone.received);
        site.nodes.list[2].signal("-CONT");
        phone.wait_for("word 1.");
    });
}

/// That node is the home node of ann. It learns of her session at n1 well before that at n0.
#[test]
fn device_gets_the_first_messages_of_a_home_node_that_has_started_alone() {
    simulated!(0..2);
    run_alone(async {
        const LAST: usize = 20;
        let mut site = Site::start();
        let mut bob = online(&site, "bob", 1, false);
        let laptop = online(&site, "ann", 0, false);
        let mut phone = Client { raw: Raw::direct(&site.nodes.list[1]), received: String::new() };
        phone.raw.bind("ann", "secret", "phone");
        phone.raw.send(b"<presence/>");
        phone.wait_for("<presence");
        site.nodes.list[2].kill();
        let hosts = [0, 1, 2].map(|at| site.network.host(at).into());
        for other in [0, 1] {
            network::set_delay(hosts[other], hosts[1 - other], Duration::from_millis(40));
            network::cut(hosts[2], hosts[other]);
            network::cut(hosts[other], hosts[2]);
        }
        site.nodes.list[2].start();
        wait_for("n2 serves alone", || serving_node_count(&site.nodes.list[2]) == Some(1));
        let joined = || site.nodes.list[1].log().matches("node joined").count();
        let count = joined();
        network::heal(hosts[1], hosts[2]);
        network::heal(hosts[2], hosts[1]);
        let begin = Instant::now();
        while joined() == count {
            assert!(begin.elapsed() < STEP_TIME_MAX, "the nodes do not meet");
            sleep(Duration::from_millis(1)).await;
        }
        for number in 1..=LAST {
            send_numbered(&mut bob.raw, "ann@localhost", number);
            sleep(Duration::from_millis(5)).await;
        }
        site.heal();
        check_order(&mut [laptop, phone], LAST);
    });
}

/// The last node can then neither read its files nor set them aside.
fn break_archives(site: &Site, is_broken: bool) {
    let archives = site.nodes.list[2].folder.join("data/archives");
    disk::fail_reads(&archives, is_broken);
    disk::hang(&archives, is_broken);
}

/// Begins a round that cannot read the first message. Returns its sender and its recipients.
fn meet_without_archives(site: &Site) -> (Client, [Client; 5]) {
    let mut ann = online(site, "ann", 2, true);
    let clients = RECIPIENTS.map(|user| online(site, user, 0, false));
    site.cut_off();
    write_to_all(&mut ann, 1);
    confirm(&mut ann, 1 + RECIPIENTS.len());
    break_archives(site, true);
    end_cut(site);
    wait_for("the nodes have met", || site.nodes.list[0].log().matches("node joined").count() > 2);
    (ann, clients)
}

#[test]
fn new_messages_wait_for_an_archive_that_cannot_be_read_but_not_without_end() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let (_ann, mut clients) = meet_without_archives(&site);
        let met = Instant::now();
        let headline = "<message to='bob@localhost/pc' type='headline'><body>news</body></message>";
        clients[1].raw.send(headline.as_bytes());
        clients[0].wait_for(">news<");
        let wait = met.elapsed();
        assert!((25..35).contains(&wait.as_secs()), "{wait:?}");
        assert!(site.nodes.list[0].log().contains("sessions cannot catch up"));
        break_archives(&site, false);
        check_order(&mut clients, 1);
    });
}

/// The round owes the messages from before its login only to a client that reads its archive.
#[test]
fn new_login_waits_for_a_round_from_its_first_query() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let (_ann, mut clients) = meet_without_archives(&site);
        // a session that is there when the round begins waits in any case
        sleep(Duration::from_secs(1)).await;
        let mut phone = Client { raw: Raw::direct(&site.nodes.list[0]), received: String::new() };
        phone.raw.bind("bob", "secret", "phone");
        let ping = |client: &mut Client| {
            client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        };
        phone.raw.send(b"<iq type='get' id='m'><metadata xmlns='urn:xmpp:mam:2'/></iq>");
        ping(&mut phone);
        let news = "<message to='bob@localhost/phone' type='headline'><body>news</body></message>";
        clients[1].raw.send(news.as_bytes());
        ping(&mut clients[1]);
        ping(&mut phone);
        assert!(!phone.received.contains(">news<"), "{}", phone.received);
        break_archives(&site, false);
        phone.wait_for(">news<");
    });
}

/// Delays the links of the first node by more than a second: gradually, so that no node is given up.
async fn slow_down_first_node(site: &Site) {
    let hosts = [0, 1, 2].map(|at| site.network.host(at).into());
    for millis in (50..=1_200).step_by(50) {
        network::set_delay(hosts[0], hosts[1], Duration::from_millis(millis));
        network::set_delay(hosts[0], hosts[2], Duration::from_millis(millis));
        sleep(Duration::from_secs(2)).await;
    }
}

#[test]
fn message_that_a_slow_link_has_delayed_is_stamped() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = online(&site, "ann", 0, false);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 1, false));
        write_to_all(&mut ann, 1);
        check_order(&mut clients, 1);
        slow_down_first_node(&site).await;
        write_to_all(&mut ann, 2);
        for client in &mut clients {
            assert!(!client.received.contains("<delay"), "{}", client.received);
            client.wait_for("word 2.");
            client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
            assert!(client.received.contains("<delay"), "{}", client.received);
        }
        assert!(!site.nodes.list[1].log().contains("node gone"));
    });
}

#[test]
fn message_that_waits_in_the_outbox_is_stamped_with_a_late_one_of_its_sender() {
    simulated!();
    run_alone(async {
        let site = Site::start_with_variable("JABIRU_C2S__ACKNOWLEDGEMENT_TIMEOUT", "600s");
        let mut ann = online(&site, "ann", 0, false);
        let mut bob = online(&site, "bob", 2, true);
        site.nodes.wait_until_all_agree();
        // beyond `outbox_bytes_max`, nothing is written until Bob acknowledges
        let filler = "x".repeat(250_000);
        for number in 0..5 {
            let body = format!("<body>{filler} end {number}.</body>");
            let message =
                format!("<message to='bob@localhost/pc' type='headline'>{body}</message>");
            ann.raw.send(message.as_bytes());
            bob.wait_for(&format!("end {number}."));
        }
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        slow_down_first_node(&site).await;
        ann.raw.send(format!("<enable xmlns='{SM}'/>").as_bytes());
        ann.wait_for("<enabled");
        send_numbered(&mut ann.raw, "bob@localhost", 2);
        confirm(&mut ann, 1);
        let count = stanzas(&std::mem::take(&mut bob.received));
        bob.raw.send(format!("<a xmlns='{SM}' h='{count}'/>").as_bytes());
        bob.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        assert_eq!(message_numbers(&bob.received), [1, 2]);
        assert_eq!(bob.received.matches("<delay ").count(), 2, "{}", bob.received);
    });
}

/// Ann at the first node and Bob at the last, in a persistent room that the first two nodes have.
fn enter_room_of_two_nodes(site: &Site) -> [Client; 2] {
    let ann = found_room_of_two_nodes(site);
    let mut bob = site.enter_with("", "bob", 2, &site.rooms[2..]);
    bob.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
    site.nodes.wait_until_all_agree();
    [ann, bob]
}

fn say_in_that_room(site: &Site, client: &mut Client, number: usize) {
    let (room, body) = (&site.rooms[2], format!("<body>word {number}.</body>"));
    client.raw.send(format!("<message to='{room}' type='groupchat'>{body}</message>").as_bytes());
}

/// Lets the frozen last node go on alone, and checks that Bob gets an earlier message before his next.
fn check_order_after_waking_alone(site: &Site, bob: &mut Client) {
    for other in [0, 1] {
        site.network.cut(2, other);
        site.network.cut(other, 2);
    }
    site.nodes.list[2].signal("-CONT");
    say_in_that_room(site, bob, 2);
    bob.wait_for("word 2.");
    assert_eq!(message_numbers(&bob.received), [1, 2]);
}

/// Ann is at the room's node, which freezes while its answer to what she does waits for the backup node. It
/// wakes to that node's acknowledgement and, in about one timing of four, to the row of the adoption.
async fn wake_to_an_adoption(act: impl FnOnce(&Site, &mut Client)) -> (Site, Client) {
    let mut site = Site::start();
    site.nodes.list[2].kill();
    site.nodes.wait_until_those_agree(&[0, 1]);
    let enable = format!("<enable xmlns='{SM}' resume='true'/>");
    let mut ann = site.enter_with(&enable, "ann", 0, &site.rooms[2..]);
    let (home, backup) = (&site.nodes.list[0], &site.nodes.list[1]);
    let adoptions = || backup.log().matches("adopted sessions of a lost node").count();
    let before = adoptions();
    backup.signal("-STOP");
    act(&site, &mut ann);
    sleep(Duration::from_millis(50)).await;
    home.signal("-STOP");
    backup.signal("-CONT");
    wait_for("the session is adopted", || adoptions() > before);
    sleep(Duration::from_millis(50)).await;
    backup.signal("-STOP");
    home.signal("-CONT");
    (site, ann)
}

#[test]
fn occupant_at_a_thawed_node_gets_a_message_although_a_silent_node_has_adopted_its_session() {
    simulated!(0..3);
    run_alone(async {
        let (site, mut ann) = wake_to_an_adoption(|site, ann| say_in_that_room(site, ann, 1)).await;
        say_in_that_room(&site, &mut ann, 2);
        ann.wait_for("word 2.");
        assert_eq!(message_numbers(&ann.received), [1, 2]);
    });
}

#[test]
fn occupant_at_a_thawed_node_gets_presence_and_answers_although_its_session_was_adopted() {
    simulated!(0..8);
    run_alone(async {
        let (_site, mut ann) = wake_to_an_adoption(|site, ann| {
            let room = &site.rooms[2];
            let status = format!("<presence to='{room}/ann'><status>out</status></presence>");
            let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
            let request = format!("<iq type='get' id='info' to='{room}'>{query}</iq>");
            ann.raw.send((status + &request).as_bytes());
        })
        .await;
        for text in [">out</status>", "id='info'"] {
            ann.wait_for(text);
            assert_eq!(ann.received.matches(text).count(), 1, "{}", ann.received);
        }
    });
}

#[test]
fn occupant_gets_the_last_message_of_a_room_whose_nodes_fall_silent_before_the_next_one() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let [mut ann, mut bob] = enter_room_of_two_nodes(&site);
        site.nodes.list[2].signal("-STOP");
        say_in_that_room(&site, &mut ann, 1);
        ann.wait_for("word 1.");
        // the frozen node refuses the envelope as too old
        sleep(Duration::from_millis(400)).await;
        check_order_after_waking_alone(&site, &mut bob);
    });
}

/// Bob's node wakes alone. If the row of the adoption has still reached it, that lingers during the recall.
#[test]
fn recalled_occupant_gets_the_last_message_although_a_silent_node_has_adopted_its_session() {
    simulated!(0..8);
    run_alone(async {
        let site = Site::start_with_fault("adoption:slow:2");
        let [mut ann, mut bob] = enter_room_of_two_nodes(&site);
        bob.raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
        bob.wait_for("<enabled");
        site.nodes.wait_until_all_agree();
        site.nodes.list[2].signal("-STOP");
        say_in_that_room(&site, &mut ann, 1);
        ann.wait_for("word 1.");
        let has_adopted = |at: usize| site.nodes.list[at].log().contains("adopted sessions of");
        wait_for("the session is adopted", || has_adopted(0) || has_adopted(1));
        sleep(Duration::from_millis(50)).await;
        check_order_after_waking_alone(&site, &mut bob);
    });
}

/// The backup node wakes first. It still reports a link with Bob's node, and would relay to it.
#[test]
fn message_that_a_room_has_finished_without_its_frozen_node_keeps_its_place_there() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let [mut ann, mut bob] = enter_room_of_two_nodes(&site);
        site.nodes.list[1].signal("-STOP");
        say_in_that_room(&site, &mut bob, 1);
        sleep(Duration::from_millis(100)).await;
        site.nodes.list[2].signal("-STOP");
        ann.wait_for("word 1.");
        sleep(Duration::from_secs(2)).await;
        site.nodes.list[1].signal("-CONT");
        sleep(Duration::from_secs(1)).await;
        check_order_after_waking_alone(&site, &mut bob);
    });
}

/// Its former session has not acknowledged the message, and it ignores rooms that it has not entered.
#[test]
fn new_session_catches_up_on_a_room_message_that_the_replaced_one_has_left() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[2..];
        let room = &rooms[0];
        let muc = "http://jabber.org/protocol/muc";
        let mut ann = site.enter_with("", "ann", 0, rooms);
        let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        ann.ask(room, "set", &format!("<query xmlns='{muc}#owner'>{form}</query>"));
        let _cyd = online(&site, "cyd", 2, false);
        site.cut_off();
        let mut say = |number: usize| {
            let body = format!("<body>word {number}.</body>");
            let message = format!("<message to='{room}' type='groupchat'>{body}</message>");
            ann.raw.send(message.as_bytes());
            ann.wait_for(&body);
        };
        let enable = format!("<enable xmlns='{SM}' resume='true'/>");
        let mut former = site.enter_with(&enable, "bob", 0, rooms);
        say(1);
        former.wait_for("word 1.");
        drop(former);
        let mut bob = online(&site, "bob", 0, true);
        bob.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
        bob.received.clear();
        let entry = format!("<x xmlns='{muc}'><history maxstanzas='0'/></x>");
        bob.raw.send(format!("<presence to='{room}/bob'>{entry}</presence>").as_bytes());
        bob.wait_for("<subject");
        assert!(!bob.received.contains("word 1."), "{}", bob.received);
        site.heal();
        bob.wait_for("word 1.");
        say(2);
        check_order(&mut [bob], 2);
    });
}

/// Ann at the first node, in a persistent room that the first two nodes have.
fn found_room_of_two_nodes(site: &Site) -> Client {
    let rooms = &site.rooms[2..];
    let mut ann = site.enter_with("", "ann", 0, rooms);
    let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
    let owner = "http://jabber.org/protocol/muc#owner";
    ann.ask(&rooms[0], "set", &format!("<query xmlns='{owner}'>{form}</query>"));
    ann
}

/// Bob at the first node. He has queried his own archive, so a round serves him from that of a room.
fn reader_of_archives(site: &Site) -> Client {
    let mut bob = online(site, "bob", 0, true);
    bob.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
    bob
}

async fn enter_without_history(site: &Site, bob: &mut Client) {
    sleep(ROUNDING_TIME).await;
    let room = &site.rooms[2];
    let entry = "<x xmlns='http://jabber.org/protocol/muc'><history maxstanzas='0'/></x>";
    bob.raw.send(format!("<presence to='{room}/bob'>{entry}</presence>").as_bytes());
    bob.received += &bob.raw.read_until("<subject");
}

fn say_and_hear(site: &Site, client: &mut Client, number: usize) {
    say_in_that_room(site, client, number);
    client.wait_for(&format!("word {number}."));
}

/// Ends the split. After the round, Bob gets a third word from Ann.
fn catch_up_and_go_on(site: &Site, ann: &mut Client, bob: &mut Client) {
    let rounds = || {
        let nodes = site.nodes.list.iter();
        nodes.map(|node| node.log().matches("sessions have caught up").count()).sum::<usize>()
    };
    let before = rounds();
    site.heal();
    wait_for("the round has ended", || rounds() > before);
    say_in_that_room(site, ann, 3);
    bob.wait_for("word 3.");
}

/// With the odd seed, the client has made a query that did not bring the message, so the round owes it.
#[test]
fn declined_history_of_a_room_follows_a_later_message_only_after_a_query() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = found_room_of_two_nodes(&site);
        let _cyd = online(&site, "cyd", 2, false);
        site.cut_off();
        say_and_hear(&site, &mut ann, 1);
        sleep(ROUNDING_TIME).await;
        let mut bob = reader_of_archives(&site);
        enter_without_history(&site, &mut bob).await;
        let entered = SystemTime::now();
        say_in_that_room(&site, &mut ann, 2);
        bob.wait_for("word 2.");
        let has_queried = seed() % 2 == 1;
        if has_queried {
            let set = "<set xmlns='http://jabber.org/protocol/rsm'><max>0</max></set>";
            bob.ask(&site.rooms[2], "set", &format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>"));
        }
        catch_up_and_go_on(&site, &mut ann, &mut bob);
        let expected = if has_queried { vec![2, 1, 3] } else { vec![2, 3] };
        assert_eq!(message_numbers(&bob.received), expected);
        if let Some((_, rest)) = bob.received.split_once("word 1.") {
            let (late, _) = rest.split_once("</message>").expect("its end");
            let (_, stamp) = late.split_once(" stamp='").expect("a stamp");
            assert!(stamp < utc_millis(entered).as_str(), "the device cannot sort it: {late}");
        }
    });
}

/// With the odd seed, the client has been in the room before, and has left it.
#[test]
fn room_message_from_between_a_login_and_an_entry_does_not_follow_a_later_one() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = found_room_of_two_nodes(&site);
        let _cyd = online(&site, "cyd", 2, false);
        site.cut_off();
        let mut bob = reader_of_archives(&site);
        if seed() % 2 == 1 {
            enter_without_history(&site, &mut bob).await;
            let exit = format!("<presence to='{}/bob' type='unavailable'/>", site.rooms[2]);
            bob.raw.send(exit.as_bytes());
            bob.wait_for("type='unavailable'");
        }
        sleep(ROUNDING_TIME).await;
        say_and_hear(&site, &mut ann, 1);
        enter_without_history(&site, &mut bob).await;
        say_in_that_room(&site, &mut ann, 2);
        bob.wait_for("word 2.");
        catch_up_and_go_on(&site, &mut ann, &mut bob);
        assert_eq!(message_numbers(&bob.received), [2, 3]);
    });
}

#[test]
fn occupant_that_repeats_its_entry_without_history_gets_what_it_has_missed_since_the_first() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = found_room_of_two_nodes(&site);
        let mut cyd = site.enter_with("", "cyd", 2, &site.rooms[2..]);
        let mut bob = reader_of_archives(&site);
        enter_without_history(&site, &mut bob).await;
        site.cut_off();
        say_and_hear(&site, &mut cyd, 1);
        enter_without_history(&site, &mut bob).await;
        say_in_that_room(&site, &mut ann, 2);
        bob.wait_for("word 2.");
        catch_up_and_go_on(&site, &mut ann, &mut bob);
        assert_eq!(message_numbers(&bob.received), [2, 1, 3]);
    });
}

/// A round leaves such a message out, so its copy could follow later ones. Either device may take it
/// from the mailbox when the first one has lost its connection.
#[test]
fn device_gets_no_carbon_copy_of_a_stored_message_that_it_has_read_in_the_archive() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        site.cut_off();
        let mut ann = online(&site, "ann", 0, true);
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        confirm(&mut ann, 2);
        let mut first = online(&site, "bob", 0, true);
        first.wait_for("word 1.");
        let mut devices = ["phone", "laptop"].map(|resource| {
            let mut device =
                Client { raw: Raw::direct(&site.nodes.list[0]), received: String::new() };
            device.raw.bind("bob", "secret", resource);
            device.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
            device.raw.send(b"<presence/>");
            device.wait_for("<presence");
            device.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
            assert_eq!(message_numbers(&device.received), [1]);
            device.received.clear();
            device
        });
        drop(first);
        wait_for("a device takes the message", || {
            devices.iter_mut().any(|device| {
                device.received += &device.raw.read_available();
                device.received.contains("word 1.")
            })
        });
        for device in &mut devices {
            device.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
            assert!(!device.received.contains("<received "), "{}", device.received);
        }
    });
}

/// The period of a round begins some seconds before the split.
#[test]
fn round_leaves_out_a_message_that_was_fetched_just_before_the_split() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let _cyd = online(&site, "cyd", 2, false);
        let mut ann = online(&site, "ann", 0, true);
        let mut first = online(&site, "bob", 0, false);
        // a round for the start of the nodes is over then
        sleep(Duration::from_secs(5)).await;
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        first.wait_for("word 1.");
        confirm(&mut ann, 2);
        let mut phone = Client { raw: Raw::direct(&site.nodes.list[0]), received: String::new() };
        phone.raw.bind("bob", "secret", "phone");
        phone.raw.send(b"<presence/>");
        phone.wait_for("<presence");
        phone.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
        let rounds = || {
            let nodes = site.nodes.list.iter();
            nodes.map(|node| node.log().matches("sessions have caught up").count()).sum::<usize>()
        };
        let before = rounds();
        site.cut_off();
        site.heal();
        wait_for("the round has ended", || rounds() > before);
        send_numbered(&mut ann.raw, "bob@localhost", 2);
        phone.wait_for("word 2.");
        assert_eq!(message_numbers(&phone.received), [1, 2]);
    });
}

/// The queue of the first device has the message, and gives it up when a later one has arrived.
#[test]
fn fetched_message_that_a_round_has_left_out_does_not_follow_later_ones() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let _cyd = online(&site, "cyd", 2, false);
        site.cut_off();
        let mut ann = online(&site, "ann", 0, true);
        let mut first = online(&site, "bob", 0, true);
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        confirm(&mut ann, 2);
        first.wait_for("word 1.");
        let mut phone = Client { raw: Raw::direct(&site.nodes.list[0]), received: String::new() };
        phone.raw.bind("bob", "secret", "phone");
        phone.raw.send(b"<presence/>");
        phone.wait_for("<presence");
        phone.ask("bob@localhost", "set", "<query xmlns='urn:xmpp:mam:2'/>");
        assert_eq!(message_numbers(&phone.received), [1]);
        phone.received.clear();
        site.heal();
        wait_for("the round has ended", || {
            site.nodes.list.iter().any(|node| node.log().contains("sessions have caught up"))
        });
        send_numbered(&mut ann.raw, "bob@localhost", 2);
        phone.wait_for("word 2.");
        // this one reaches the phone only as the end of that queue
        send_numbered(&mut ann.raw, "bob@localhost/pc", 3);
        first.wait_for("word 3.");
        first.raw.send(b"</stream:stream>");
        first.raw.read_until("</stream:stream>");
        drop(first);
        phone.wait_for("word 3.");
        phone.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        assert_eq!(message_numbers(&phone.received), [2, 3]);
    });
}

/// Held messages are sorted by these times. Odd seeds set the clock of the other node back.
#[test]
fn times_in_ids_do_not_go_back_with_one_of_two_clocks() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        site.nodes.list[2].kill();
        wait_for("n2 is gone", || serving_node_count(&site.nodes.list[0]) == Some(2));
        let mut ann = online(&site, "ann", 0, false);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 1, false));
        write_to_all(&mut ann, 1);
        check_order(&mut clients, 1);
        site.nodes.list[usize::from(seed() % 2 == 1)].process().shift_clock(-500_000);
        compare_clocks(&mut ann, "contact");
        write_to_all(&mut ann, 2);
        check_two_times(&mut clients);
    });
}

#[test]
fn times_in_ids_do_not_go_back_when_a_node_with_a_wrong_clock_is_left_alone() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = online(&site, "ann", 2, false);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 2, false));
        write_to_all(&mut ann, 1);
        check_order(&mut clients, 1);
        // they never agree while a clock is wrong
        site.nodes.wait_until_all_agree();
        site.nodes.list[2].process().shift_clock(-500_000);
        for other in [0, 1] {
            site.network.cut(2, other);
            site.network.cut(other, 2);
        }
        wait_for("n2 is alone", || serving_node_count(&site.nodes.list[2]) == Some(1));
        write_to_all(&mut ann, 2);
        check_two_times(&mut clients);
        wait_for("n2 warns", || site.nodes.list[2].log().contains("keeps the cluster's time"));
    });
}

/// Adds a contact, because nodes hear of the other clocks with the change of a row.
fn compare_clocks(ann: &mut Client, contact: &str) {
    let item = format!("<item jid='{contact}@localhost'/>");
    ann.ask("ann@localhost", "set", &format!("<query xmlns='jabber:iq:roster'>{item}</query>"));
}

/// Sets all clocks, and lets cluster time follow.
fn shift_cluster_time(site: &Site, ann: &mut Client, millis: i64) {
    site.nodes.list.iter().for_each(|node| node.process().shift_clock(millis));
    compare_clocks(ann, &format!("contact{millis}"));
}

/// The second message has its place behind the first one, in the future.
#[test]
fn device_gets_a_missed_message_that_follows_one_of_clocks_that_were_ahead() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = online(&site, "ann", 0, false);
        let mut bob = online(&site, "bob", 2, false);
        let mut laptop = Raw::direct(&site.nodes.list[0]);
        laptop.bind("bob", "secret", "laptop");
        laptop.send(b"<presence/>");
        shift_cluster_time(&site, &mut ann, 200_000);
        send_numbered(&mut ann.raw, "bob@localhost", 1);
        bob.wait_for("word 1.");
        shift_cluster_time(&site, &mut ann, 0);
        site.cut_off();
        send_numbered(&mut ann.raw, "bob@localhost", 2);
        laptop.read_until("word 2.");
        site.heal();
        bob.wait_for("word 2.");
        let times = times_in_ids(&mut bob);
        assert!(times.len() == 2 && !times.is_sorted(), "no clocks were ahead: {times:?}");
    });
}

#[test]
fn times_in_ids_do_not_go_back_when_a_node_starts_beside_one_whose_clock_was_set_back() {
    simulated!();
    run_alone(async {
        let mut site = Site::start();
        site.nodes.list[1].kill();
        site.nodes.list[2].kill();
        wait_for("n0 is alone", || serving_node_count(&site.nodes.list[0]) == Some(1));
        let mut ann = online(&site, "ann", 0, false);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 0, false));
        write_to_all(&mut ann, 1);
        check_order(&mut clients, 1);
        site.nodes.list[0].process().shift_clock(-500_000);
        site.nodes.list[1].start();
        // longer than n0 waits for a third clock
        sleep(Duration::from_secs(8)).await;
        write_to_all(&mut ann, 2);
        check_two_times(&mut clients);
    });
}

/// Checks that each client gets two messages, with ascending times in their archive ids.
fn check_two_times(clients: &mut [Client]) {
    check_order(clients, 2);
    for client in clients {
        let times = times_in_ids(client);
        assert!(times.len() == 2 && times.is_sorted(), "{times:?}");
    }
}

/// The times in the archive ids of the messages that a client has got so far.
fn times_in_ids(client: &mut Client) -> Vec<&str> {
    client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
    let tags = client.received.split("<stanza-id ").skip(1);
    tags.filter_map(|tag| tag.split_once(" id='")?.1.get(..16)).collect()
}

#[test]
fn clock_that_is_behind_makes_no_message_late() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        site.nodes.list[0].process().shift_clock(-5_000);
        let mut ann = online(&site, "ann", 0, false);
        let mut clients = RECIPIENTS.map(|user| online(&site, user, 1, false));
        sleep(Duration::from_secs(3)).await;
        write_to_all(&mut ann, 1);
        check_order(&mut clients, 1);
        for client in &mut clients {
            client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
            assert!(!client.received.contains("<delay"), "{}", client.received);
        }
    });
}
