//! Messages that a node or a client sends again are archived once, and in their sender's order.

use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru::xmpp::date;
use jabiru_simulator::{disk, network, seed, simulated};

use super::net::TestNetwork;
use super::run_alone;
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, attribute};
use crate::support::{DOMAIN, Node, Nodes, wait_for};

const UUID: &str = "5f3c1d1e-8a47-4c0b-9d52-7b6e0a91c2f4";

/// Names of accounts whose home node has the index `node`.
fn users_at_home(nodes: &Nodes, node: usize) -> Vec<String> {
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let is_at_home =
        |user: &String| home_node(format!("{user}@{DOMAIN}").as_bytes(), &names) == names.get(node);
    (0..100).map(|number| format!("u{number}")).filter(is_at_home).collect()
}

fn log_in(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", "r");
    raw
}

fn log_in_after_failed_resumption(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.authenticate(user, "secret");
    raw.send(b"<resume xmlns='urn:xmpp:sm:3' previd='gone' h='0'/>");
    raw.read_until("<failed");
    raw.bind_resource("new");
    raw
}

fn chat(to: &str, id: &str, text: &str) -> String {
    format!("<message to='{to}@{DOMAIN}/r' type='chat' id='{id}'><body>{text}</body></message>")
}

/// The answer to a query of the archive of `owner`.
fn query(raw: &mut Raw, owner: &str) -> String {
    let query = "<query xmlns='urn:xmpp:mam:2'/>";
    raw.send(format!("<iq type='set' id='q' to='{owner}'>{query}</iq>").as_bytes());
    raw.read_until("</iq>")
}

fn texts(xml: &str) -> Vec<&str> {
    xml.split("<body>").skip(1).filter_map(|rest| rest.split('<').next()).collect()
}

#[test]
fn message_with_a_uuid_is_archived_once_if_a_new_session_sends_it_again() {
    simulated!();
    let nodes = Nodes::start(3);
    let [from, to] = [0, 1].map(|node| users_at_home(&nodes, node).remove(0));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let room = format!("hall@conference.{DOMAIN}");
    let say = |id: &str, text: &str| {
        let body = format!("<body>{text}</body>");
        chat(&to, id, text)
            + &format!("<message to='{room}' type='groupchat' id='{id}'>{body}</message>")
    };
    let write = |writer: &mut Raw, messages: &str, last: &str| {
        let muc = "http://jabber.org/protocol/muc";
        let entry = format!("<x xmlns='{muc}'><history maxstanzas='0'/></x>");
        writer.send(format!("<presence to='{room}/writer'>{entry}</presence>").as_bytes());
        writer.read_until("<subject");
        let form = "<x xmlns='jabber:x:data' type='submit'/>";
        let request = format!("<query xmlns='{muc}#owner'>{form}</query>");
        writer.send(format!("<iq type='set' id='open' to='{room}'>{request}</iq>").as_bytes());
        writer.read_until("id='open'");
        writer.send((say(UUID, "once") + &say("1", "ok") + messages + &say("2", last)).as_bytes());
        writer.read_until(&format!("{last}</body>"));
    };
    let mut reader = log_in(&nodes.list[2], &to);
    let mut first = log_in(&nodes.list[0], &from);
    write(&mut first, "", "lost");
    let received = reader.read_until("lost</body>");
    let mut second = log_in_after_failed_resumption(&nodes.list[2], &from);
    write(&mut second, &say(UUID, "other"), "end");

    let expected = ["once", "ok", "lost", "ok", "other", "end"];
    assert_eq!(texts(&reader.read_more_until(received, "end</body>")), expected);
    assert_eq!(texts(&query(&mut reader, &format!("{to}@{DOMAIN}"))), expected);
    assert_eq!(texts(&query(&mut second, &format!("{from}@{DOMAIN}"))), expected);
    assert_eq!(texts(&query(&mut second, &room)), expected);
}

/// Conversations and Dino encrypt a message anew when they send it again.
#[test]
fn resent_message_is_recognised_in_another_form() {
    simulated!();
    let nodes = Nodes::start(3);
    nodes.account("ann", "secret");
    nodes.account("bob", "secret");
    let send = |writer: &mut Raw, id: &str, content: &str| {
        let start = format!("<message to='bob@{DOMAIN}/r' type='chat' id='{id}'>");
        writer.send(format!("{start}{content}</message>").as_bytes());
    };
    let encrypted = |payload: &str| {
        let ns = "eu.siacs.conversations.axolotl";
        format!(
            "<encrypted xmlns='{ns}'><payload>{payload}</payload></encrypted><body>OMEMO</body>"
        )
    };
    let other_id = UUID.replace('5', "6");
    let mut reader = log_in(&nodes.list[2], "bob");
    let mut first = log_in(&nodes.list[0], "ann");
    send(&mut first, UUID, &encrypted("AAAA"));
    send(&mut first, &other_id, "<body>plain</body>");
    let received = reader.read_until("plain</body>");
    let mut second = log_in_after_failed_resumption(&nodes.list[1], "ann");
    send(&mut second, UUID, &encrypted("BBBB"));
    send(&mut second, &other_id, "<body>plain</body><markable xmlns='urn:xmpp:chat-markers:0'/>");
    send(&mut second, "3", "<body>end</body>");

    let expected = ["OMEMO", "plain", "end"];
    assert_eq!(texts(&reader.read_more_until(received, "end</body>")), expected);
    assert_eq!(texts(&query(&mut reader, &format!("bob@{DOMAIN}"))), expected);
    assert_eq!(texts(&query(&mut second, &format!("ann@{DOMAIN}"))), expected);
}

/// An available session that gets carbon copies.
fn device(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq><presence/>");
    raw.read_until("<presence");
    raw
}

fn steady_nodes() -> Nodes {
    /// Messages of the first second after nodes have met count as possibly undelivered.
    const UNSTEADY_TIME: Duration = Duration::from_secs(2);
    let nodes = Nodes::start(3);
    sleep(UNSTEADY_TIME);
    nodes
}

#[test]
fn resent_message_does_not_follow_later_ones_to_a_device_that_has_logged_in_since() {
    simulated!();
    let nodes = steady_nodes();
    let to = users_at_home(&nodes, 1).remove(0);
    nodes.account("romeo", "r0m30");
    nodes.account(&to, "secret");
    let message = |text: &str| chat(&to, text, text).replace("/r'", "'");
    let mut laptop = device(&nodes.list[1], &to, "laptop");
    let mut writer = ResumableClient::online(&nodes, 0, "phone");
    writer.raw.send(message("before").as_bytes());
    laptop.read_until("before</body>");
    query(&mut laptop, &format!("{to}@{DOMAIN}"));

    let hang = |is_hanging: bool| {
        for node in &nodes.list {
            disk::hang(node.folder.join("data/archives"), is_hanging);
        }
    };
    hang(true);
    writer.raw.send(message("first").as_bytes());
    let received = laptop.read_until("first</body>");
    let mut phone = device(&nodes.list[1], &to, "phone");
    writer.raw.send(message("second").as_bytes());
    let received_later = phone.read_until("second</body>");
    let resumed = writer.resume(&nodes, 2);
    assert_eq!(attribute(&resumed, " h"), "2", "only the presence and one message are confirmed");
    hang(false);
    writer.raw.send(["first", "second", "last"].map(message).concat().as_bytes());

    let received = laptop.read_more_until(received, "last</body>");
    assert_eq!(texts(&received), ["first", "second", "last"]);
    let mut answers = String::new();
    wait_for("the messages are acknowledged", || {
        writer.raw.send(b"<r xmlns='urn:xmpp:sm:3'/>");
        answers += &writer.raw.read_available();
        answers.contains("h='5'")
    });
    assert_eq!(texts(&phone.read_more_until(received_later, "last</body>")), ["second", "last"]);
}

#[test]
fn copy_of_a_resent_message_does_not_follow_later_ones_to_a_device_that_has_logged_in_since() {
    simulated!();
    let nodes = steady_nodes();
    let [from, to] = [0, 1].map(|node| users_at_home(&nodes, node).remove(0));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let mut reader = log_in(&nodes.list[1], &to);
    let mut writer = log_in(&nodes.list[0], &from);
    writer.send(chat(&to, UUID, "first").as_bytes());
    reader.read_until("first</body>");
    let devices = [(0, &from), (1, &to)].map(|(at, user)| device(&nodes.list[at], user, "tablet"));
    writer.send(chat(&to, "1", "second").as_bytes());
    reader.read_until("second</body>");

    let mut writer = log_in_after_failed_resumption(&nodes.list[2], &from);
    writer.send((chat(&to, UUID, "first") + &chat(&to, "2", "last")).as_bytes());
    let received = devices.map(|mut tablet| texts(&tablet.read_until("last</body>")).join(" "));
    assert_eq!(received, ["second last"; 2]);
}

#[test]
fn resent_message_leaves_a_home_node_whose_disk_hangs_ahead_of_later_ones() {
    simulated!();
    let nodes = Nodes::start(3);
    let [from, to] = [0, 1].map(|node| users_at_home(&nodes, node).remove(0));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let mut reader = log_in(&nodes.list[2], &to);
    let mut writer = log_in_after_failed_resumption(&nodes.list[0], &from);
    let archive = format!("{to}@{DOMAIN}");
    writer.send(chat(&to, "1", "before").as_bytes());
    reader.read_until("</message>");
    query(&mut reader, &archive);

    disk::hang(&nodes.list[1].folder, true);
    let messages = [("2", "first"), (UUID, "resent"), ("3", "last")];
    writer.send(messages.map(|(id, text)| chat(&to, id, text)).concat().as_bytes());
    assert_eq!(texts(&reader.read_until("last</body>")), ["first", "resent", "last"]);
    disk::hang(&nodes.list[1].folder, false);
    assert_eq!(texts(&query(&mut reader, &archive)), ["before", "first", "resent", "last"]);
}

/// A late delivery has that stamp too, and a device sorts both kinds by it.
#[test]
fn query_stamps_an_overtaken_message_with_the_time_in_its_id() {
    simulated!();
    let hosts = TestNetwork::build(2);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let [far, near] = [0, 1].map(|node| users_at_home(&nodes, node).remove(0));
    nodes.account(&far, "secret");
    nodes.account(&near, "secret");
    let mut writer = log_in(&nodes.list[0], &far);
    let mut reader = log_in(&nodes.list[1], &near);
    writer.send(chat(&near, "1", "before").as_bytes());
    reader.read_until("before</body>");

    network::set_delay(hosts.host(0).into(), hosts.host(1).into(), Duration::from_millis(100));
    writer.send(chat(&near, "2", "slow").as_bytes());
    sleep(Duration::from_millis(50));
    reader.send(chat(&far, "3", "quick").as_bytes());
    reader.read_until("slow</body>");
    let page = query(&mut reader, &format!("{near}@{DOMAIN}"));
    let result = page.rsplit("<result ").next().expect("a result");
    assert_eq!(texts(result), ["slow"], "{page}");
    let micros = i64::from_str_radix(&attribute(result, " id")[..16], 16).expect("a time");
    assert_eq!(date::parse(&attribute(result, " stamp")), Some(micros / 1_000 * 1_000), "{page}");
}

#[test]
fn time_in_an_id_is_not_before_that_of_a_resent_message_from_a_clock_that_is_ahead() {
    simulated!();
    let mut nodes = Nodes::start(3);
    let [from, to] = [0, 1].map(|at| users_at_home(&nodes, 1).remove(at));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let mut reader = log_in(&nodes.list[1], &to);
    let mut writer = log_in(&nodes.list[0], &from);
    nodes.list[0].process().shift_clock(700);
    writer.send(chat(&to, UUID, "first").as_bytes());
    let first = reader.read_until("</message>");
    nodes.list[0].kill();
    let mut writer = log_in_after_failed_resumption(&nodes.list[2], &from);
    writer.send((chat(&to, UUID, "first") + &chat(&to, "2", "second")).as_bytes());
    let second = reader.read_until("</message>");
    assert_eq!(texts(&second), ["second"]);
    let [first, second] = [first, second].map(|message| {
        attribute(message.rsplit("<stanza-id").next().expect("an id"), " id")[..16].to_owned()
    });
    assert!(first <= second, "the ids have the times {first} and {second}");
}

/// The former home node may have delivered it under that id. With that node, the only right clock is lost.
#[test]
fn resent_message_keeps_the_time_in_its_id_when_cluster_time_goes_back() {
    simulated!();
    let nodes = Nodes::start(3);
    // a copy in the archive of another account would keep later places from going back
    let to = users_at_home(&nodes, 1).remove(0);
    nodes.account(&to, "secret");
    let mut writer = Raw::direct(&nodes.list[0]);
    writer.bind(&to, "secret", "phone");
    let mut reader = log_in(&nodes.list[2], &to);
    for (node, millis) in [(2, -500_000), (0, 500_000)] {
        nodes.list[node].process().shift_clock(millis);
        // the other nodes get its time with a row that it changes
        nodes.account(&users_at_home(&nodes, node)[0], "secret");
    }

    nodes.list[1].signal("-STOP");
    let sent = UNIX_EPOCH.elapsed().expect("a time").as_micros();
    writer.send(chat(&to, "1", "resent").as_bytes());
    let message = reader.read_until("</message>");
    let id = attribute(message.rsplit("<stanza-id").next().expect("an id"), " id");
    let set = format!("<set xmlns='http://jabber.org/protocol/rsm'><before>{id}</before></set>");
    let request = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
    reader.send(format!("<iq type='set' id='q'>{request}</iq>").as_bytes());
    let answer = reader.read_until("</iq>");
    assert!(answer.contains("<fin ") && texts(&answer).is_empty(), "{answer}");
    let micros = u128::from_str_radix(&id[..16], 16).expect("a time");
    assert!(micros.abs_diff(sent) < 100_000, "sent at {sent}, but the id has {micros}");
    nodes.list[1].signal("-CONT");
}

/// The new home node has searched the archive for the resent message, but has not written to it yet.
#[test]
fn message_follows_those_of_the_former_home_node_when_cluster_time_goes_back() {
    simulated!();
    let mut nodes = Nodes::start(2);
    let [from, to] = [0, 1].map(|at| users_at_home(&nodes, 1).remove(at));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let archive = format!("{to}@{DOMAIN}");
    let mut reader = log_in(&nodes.list[0], &to);
    let mut writer = log_in(&nodes.list[0], &from);
    writer.send(chat(&to, UUID, "first").as_bytes());
    reader.read_until("first</body>");
    query(&mut reader, &archive);
    nodes.list[1].kill();
    nodes.wait_until_side_agrees(&[0]);
    let mut writer = log_in_after_failed_resumption(&nodes.list[0], &from);
    writer.send(chat(&to, UUID, "first").as_bytes());
    query(&mut writer, &format!("{from}@{DOMAIN}"));

    // a node that is alone keeps the cluster's time unless its clock is off by more than an hour
    nodes.list[0].process().shift_clock(-2 * 3_600_000);
    // the log notices within a second that its latest records are now in the future
    sleep(Duration::from_secs(3));
    writer.send(chat(&to, "2", "second").as_bytes());
    reader.read_until("second</body>");
    assert_eq!(texts(&query(&mut reader, &archive)), ["first", "second"]);
}

/// A message is delivered before it is stored, so a kill can leave a client with an id that no archive has.
#[test]
fn client_catches_up_after_a_lost_id_if_the_clock_was_behind_when_its_node_started() {
    simulated!();
    // a second before the start, by the clock as it is corrected below
    let before_start = UNIX_EPOCH.elapsed().expect("a time") + Duration::from_secs(199);
    let lost_id = format!("{:016x}{:016x}", before_start.as_micros(), 7);
    let nodes = Nodes::start(1);
    nodes.account("ann", "secret");
    nodes.list[0].process().shift_clock(200_000);
    let mut reader = log_in(&nodes.list[0], "ann");
    let set = format!("<set xmlns='http://jabber.org/protocol/rsm'><after>{lost_id}</after></set>");
    let request = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
    reader.send(format!("<iq type='set' id='q'>{request}</iq>").as_bytes());
    let answer = reader.read_until("</iq>");
    assert!(answer.contains("<fin "), "{answer}");
}

#[test]
fn message_that_may_be_resent_is_delivered_while_all_disks_hang() {
    simulated!();
    let nodes = Nodes::start(2);
    let [from, to] = [0, 1].map(|node| users_at_home(&nodes, node).remove(0));
    nodes.account(&from, "secret");
    nodes.account(&to, "secret");
    let mut reader = log_in(&nodes.list[1], &to);
    let mut writer = log_in_after_failed_resumption(&nodes.list[0], &from);
    nodes.list.iter().for_each(|node| disk::hang(&node.folder, true));
    writer.send((chat(&to, "1", "first") + &chat(&to, UUID, "last")).as_bytes());
    sleep(Duration::from_secs(35));
    assert_eq!(texts(&reader.read_until("last</body>")), ["first", "last"]);
    nodes.list.iter().for_each(|node| disk::hang(&node.folder, false));
}

#[test]
fn query_is_refused_while_the_first_message_of_an_archive_is_out_of_reach() {
    simulated!();
    let mut nodes = Nodes::start(2);
    let user = users_at_home(&nodes, 0).remove(0);
    nodes.account(&user, "secret");
    let archive = format!("{user}@{DOMAIN}");
    let mut writer = log_in(&nodes.list[0], &user);
    writer.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
    let mut write = |count: usize| {
        writer.send((chat(&user, "1", "text") + "<r xmlns='urn:xmpp:sm:3'/>").as_bytes());
        writer.read_until(&format!("h='{count}'"));
    };
    nodes.list[1].stop();
    write(1);
    disk::fail_reads(nodes.list[0].folder.join("data/archives"), true);
    nodes.list[1].start();
    wait_for("n0 knows that n1 serves", || {
        let status = nodes.list[0].status().unwrap_or_default();
        [0, 1].iter().all(|at| status["nodes"][*at]["state"] == "serving")
    });
    write(2);
    nodes.list[0].kill();
    nodes.wait_until_side_agrees(&[1]);
    let answer = query(&mut log_in(&nodes.list[1], &user), &archive);
    assert!(answer.contains("a server that cannot be reached"), "{answer}");
}

/// The name of an account whose home node is n1 until n2 serves.
fn user_that_moves_from_n1_to_n2(nodes: &Nodes) -> String {
    let names: Vec<NodeName> =
        nodes.list[..2].iter().map(|node| node.name.parse().expect("a name")).collect();
    let is_first_at_n1 =
        |user: &String| home_node(format!("{user}@{DOMAIN}").as_bytes(), &names) == names.get(1);
    users_at_home(nodes, 2).into_iter().find(is_first_at_n1).expect("a name")
}

fn wait_for_serving(observer: &Node, count: usize) {
    wait_for("n0 knows that the new node serves", || {
        let status = observer.status().unwrap_or_default();
        (0..count).all(|at| status["nodes"][at]["state"] == "serving")
    });
}

/// A node that has just started fetches the end of an archive before it writes a message, for up to 2 s.
#[test]
fn query_has_a_message_that_the_former_home_node_has_yet_to_write() {
    simulated!();
    let hosts = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    let user = user_that_moves_from_n1_to_n2(&nodes);
    let archive = format!("{user}@{DOMAIN}");
    nodes.list[0].start();
    nodes.account(&user, "secret");
    let mut phone = log_in(&nodes.list[0], &user);
    phone.send(chat(&user, "1", "before").as_bytes());
    phone.read_until("</message>");
    query(&mut phone, &archive);

    // n1 opens its log, and cannot store the first message in it
    network::set_delay(hosts.host(0).into(), hosts.host(1).into(), Duration::from_millis(40));
    nodes.list[1].spawn();
    wait_for("n1 has met n0", || nodes.list[1].log().contains("node joined"));
    let folder = nodes.list[1].folder.join("data/archives");
    disk::hang(&folder, true);
    wait_for_serving(&nodes.list[0], 2);
    phone.send(chat(&user, "2", "delivered").as_bytes());
    phone.read_until("delivered</body>");
    nodes.list[2].start();
    wait_for_serving(&nodes.list[0], 3);

    let mut laptop = Raw::direct(&nodes.list[2]);
    laptop.bind(&user, "secret", "laptop");
    assert_eq!(texts(&query(&mut laptop, &archive)), ["before", "delivered"]);
    disk::hang(&folder, false);
}

/// A node writes ten batches at a time, and each of these messages is one.
#[test]
fn query_has_the_messages_that_wait_behind_the_writes_of_a_former_home_node() {
    simulated!();
    let hosts = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    let user = user_that_moves_from_n1_to_n2(&nodes);
    let archive = format!("{user}@{DOMAIN}");
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account(&user, "secret");
    let mut phone = log_in(&nodes.list[0], &user);
    let sent = Vec::from_iter((0..14).map(|number| format!("word {number}")));
    network::set_delay(hosts.host(0).into(), hosts.host(1).into(), Duration::from_millis(20));
    // with only one disk that hangs, the new node would complete the batches
    let folders = [0, 1].map(|at| nodes.list[at].folder.join("data/archives"));
    for (number, text) in sent.iter().enumerate() {
        phone.send(chat(&user, &number.to_string(), text).as_bytes());
        phone.read_until("</message>");
        if number == 0 {
            query(&mut phone, &archive);
            folders.iter().for_each(|folder| disk::hang(folder, true));
        }
    }
    nodes.list[2].start();
    wait_for_serving(&nodes.list[0], 3);

    let mut laptop = Raw::direct(&nodes.list[2]);
    laptop.bind(&user, "secret", "laptop");
    assert_eq!(texts(&query(&mut laptop, &archive)), sent);
    folders.iter().for_each(|folder| disk::hang(folder, false));
}

/// The message enters at its recipient's home node, so only its client could send it again.
#[test]
fn acknowledged_message_reaches_a_second_device_behind_a_link_that_has_failed() {
    simulated!(0..2);
    check_message_reaches_second_device(0, false);
}

#[test]
fn acknowledged_message_reaches_a_device_if_its_first_node_and_the_home_node_are_lost() {
    simulated!(0..2);
    check_message_reaches_second_device(1, false);
}

#[test]
fn acknowledged_message_reaches_its_senders_device_if_its_first_node_and_the_home_node_are_lost() {
    simulated!(0..1);
    check_message_reaches_second_device(1, true);
}

/// A message enters at the first node. That node and the node `home` of an account with two devices are killed when
/// it is acknowledged. With odd seeds, or if the account `is_sender`, the second device gets a carbon copy.
fn check_message_reaches_second_device(home: usize, is_sender: bool) {
    run_alone(async {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        let contact = users_at_home(&nodes, 0).remove(0);
        let owner = users_at_home(&nodes, home).remove(1);
        let (from, to) = if is_sender { (&owner, &contact) } else { (&contact, &owner) };
        nodes.account(from, "secret");
        nodes.account(to, "secret");
        let mut first = device(&nodes.list[1], &owner, "r");
        let mut second = device(&nodes.list[2], &owner, "laptop");
        // its node then confirms that it has the envelope before the message counts as delivered
        let enabled = (home == 0).then(|| {
            first.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
            first.read_until("<enabled")
        });
        let mut writer = Raw::direct(&nodes.list[0]);
        writer.bind(from, "secret", "phone");
        writer.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
        writer.read_until("<enabled");
        // the sender of a message that no other node gets would wait for the carbon copies anyway
        let _recipient = is_sender.then(|| {
            let mut raw = log_in(&nodes.list[1], &contact);
            raw.send(b"<presence/>");
            raw.read_until("<presence");
            raw
        });
        nodes.wait_until_all_agree();
        let mut write = |count: usize, text: &str| {
            let message = chat(to, &count.to_string(), text);
            let message = if seed() % 2 == 1 { message } else { message.replace("/r'", "'") };
            writer.send(message.as_bytes());
            let mut answers = String::new();
            wait_for("the message is acknowledged", || {
                writer.send(b"<r xmlns='urn:xmpp:sm:3'/>");
                answers += &writer.read_available();
                answers.contains(&format!("h='{count}'"))
            });
        };
        // a node that has just started asks all others before it writes an archive's first message
        write(1, "before");
        second.read_until("before</body>");

        network.cut(home, 2);
        network.cut(2, home);
        write(2, "for both");
        for node in &mut nodes.list[..=home] {
            node.kill();
        }
        if let Some(enabled) = enabled {
            // the second device would get what the first one leaves unacknowledged
            let received = first.read_more_until(enabled, "for both</body>");
            let (_, counted) = received.split_once("<enabled").expect("it was awaited");
            let count = counted.matches("<message ").count() + counted.matches("<presence").count();
            first.send(format!("<a xmlns='urn:xmpp:sm:3' h='{count}'/>").as_bytes());
        }
        assert_eq!(texts(&second.read_until("for both</body>")), ["for both"]);
    });
}

#[test]
fn resent_message_is_not_overtaken_when_its_home_node_returns() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(2);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        let folder = nodes.list[0].folder.clone();
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        let users = users_at_home(&nodes, 1);
        let [mut writer, mut reader, mut witness] = [0, 1, 2].map(|at| {
            nodes.account(&users[at], "secret");
            let mut raw = Raw::direct(&nodes.list[0]);
            raw.bind(&users[at], "secret", "r");
            raw
        });
        let mut write = |to: usize, text: &str| {
            let to = format!("{}@{DOMAIN}/r", users[to]);
            writer.send(format!("<message to='{to}'><body>{text}</body></message>").as_bytes());
        };
        let wait_for_log = |text: &str, count: usize| {
            wait_for(text, || {
                nodes.list.iter().all(|node| node.log().matches(text).count() >= count)
            });
        };

        // n0 takes the place of n1 only when it has written this change
        disk::hang(&folder, true);
        nodes.list[1].jabiru(&["user", "add", &format!("{}@{DOMAIN}", users[3])], "secret");
        network.cut(0, 1);
        network.cut(1, 0);
        write(1, "first");
        wait_for_log("node gone", 1);
        (0..2).for_each(|at| network.heal(at));
        wait_for_log("node joined", 2);
        wait_for("n1 knows the sessions", || nodes.list[1].sessions().len() == 3);
        write(2, "ready");
        witness.read_until("ready</body>");

        write(1, "second");
        write(2, "passed");
        witness.read_until("passed</body>");
        disk::hang(&folder, false);
        let received = reader.read_until("second</body>");
        let (before, _) = received.split_once("second</body>").expect("an open stream");
        assert!(before.contains("first</body>"), "{received}");
    });
}
