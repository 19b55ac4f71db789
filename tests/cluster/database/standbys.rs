//! A synchronous standby is down, takes over, and is outlived by the former primary.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::JoinHandle;

use super::outages::wait_until_away;
use super::*;
use crate::support::postgres::Pair;
use crate::support::{run, wait_for};

/// Whether a command at a node has succeeded, and all that it has printed.
pub(super) fn command(node: &Node, args: &[&str]) -> (bool, String) {
    let config = node.folder.join("jabiru.toml").display().to_string();
    let output = run(&[args, &["-c", &config]].concat(), "");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

/// Waits until the node's own view of the database has these words.
#[track_caller]
pub(super) fn wait_for_fault(node: &Node, words: &str) {
    let is_own = |line: &str| line.starts_with(&node.name) && line.contains(words);
    wait_for(words, || command(node, &["store", "status"]).1.lines().any(is_own));
}

/// Begins to change Romeo's password. The result says whether that was confirmed.
fn change_password(node: &Node, password: &'static str) -> JoinHandle<bool> {
    let socket = format!("--socket={}", node.socket());
    std::thread::spawn(move || {
        run(&["user", &socket, "password", "romeo@localhost"], password).status.success()
    })
}

const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Waits until the commit of a statement with these words waits for the standby.
#[track_caller]
fn wait_for_commit(server: &Postgres, words: &str) {
    let count = format!("SELECT count(*) {WAITING} AND query LIKE '%{words}%'");
    wait_for("the commit waits", || server.sql(&count) != "0");
}

/// Makes a table's writes, and no others, wait for the standby. So they meet its absence before a
/// probe does, however slow the test is.
fn only_wait_for(server: &Postgres, schema: &Schema, table: &str) {
    schema.sql(&format!(
        "CREATE FUNCTION S.wait() RETURNS trigger LANGUAGE plpgsql \
             AS 'BEGIN SET LOCAL synchronous_commit = on; RETURN NULL; END'; \
         CREATE TRIGGER wait AFTER INSERT OR UPDATE ON S.{table} EXECUTE FUNCTION S.wait()"
    ));
    server.set("synchronous_commit", "local");
}

fn logs_in(node: &Node, password: &str) -> bool {
    Raw::direct(node).can_log_in("romeo", password)
}

#[test]
fn confirmed_password_outlasts_a_failover_and_the_return_of_the_former_primary() {
    let mut pair = Pair::start();
    let schema = Schema::at(&pair.url());
    let sections = format!("{}wait_time_max = \"2m\"\n", schema.sections);
    let mut nodes = start(2, &sections, &["romeo"]);

    // after its restart, the primary shows a change that the standby lacks
    only_wait_for(&pair.primary, &schema, "owners");
    pair.standby.stop();
    let change = change_password(&nodes.list[0], "second");
    wait_for_commit(&pair.primary, "checked");
    pair.primary.restart();
    wait_for("the node repeats it", || change.is_finished() || pair.primary.waiting_commits() > 0);
    assert!(!change.is_finished(), "it is confirmed without the standby");
    pair.fail_over();
    assert!(change.join().expect("no panic"));
    wait_until_away(&nodes, false);
    nodes.list.iter().for_each(|node| wait_for("the password", || logs_in(node, "second")));

    assert!(change_password(&nodes.list[0], "third").join().expect("no panic"));
    pair.standby.run();
    pair.standby.set("synchronous_standby_names", "");
    let former = format!("127.0.0.1:{}", pair.standby.port);
    let alarm = format!("{former} accepts writes too");
    assert!(command(&nodes.list[0], &["check"]).1.contains(&alarm));
    wait_for("the alarm", || command(&nodes.list[0], &["status"]).1.contains(&alarm));
    pair.primary.stop();
    let objection = "it has timeline 1, and the cluster has used 2";
    nodes.list.iter().for_each(|node| wait_for_fault(node, objection));
    wait_for("the check warns", || command(&nodes.list[0], &["check"]).1.contains(objection));
    assert!(logs_in(&nodes.list[0], "third") && !logs_in(&nodes.list[0], "second"));

    // an empty node hears of the timeline from the others, and has it on its disk from then on
    let node = &mut nodes.list[1];
    node.kill();
    std::fs::remove_dir_all(node.folder.join("data")).expect("a data directory");
    let logged = node.log().len();
    node.spawn();
    wait_for("it refuses the server", || node.log()[logged..].contains(objection));
    assert!(!node.http("/readyz").starts_with("HTTP/1.1 200"));
    node.kill();
    node.spawn();
    wait_for("it waits", || {
        let (_, status) = command(node, &["status"]);
        status.contains("it waits for the database") && status.contains(objection)
    });

    let (is_accepted, text) = command(&nodes.list[0], &["store", "accept", "127.0.0.1:1"]);
    assert!(!is_accepted && text.contains("the URL has only"), "{text}");
    nodes.list[1].jabiru(&["store", "accept", &former], "");
    nodes.wait_until_all_agree();
    nodes.list.iter().for_each(|node| wait_for("its state", || logs_in(node, "second")));
}

#[test]
fn message_stays_in_the_spool_if_its_wait_for_the_standby_is_cancelled() {
    let mut pair = Pair::start();
    pair.primary.sql("ALTER USER jabiru SET client_min_messages = error");
    let schema = Schema::at(&pair.url());
    let nodes = start(1, &schema.sections, &["romeo"]);
    let node = &nodes.list[0];
    let mut romeo = Person::online(node, "romeo");
    only_wait_for(&pair.primary, &schema, "records");
    pair.standby.stop();
    romeo.say("romeo", "note");
    wait_for_commit(&pair.primary, "stanza_at");
    // the server then reports success, with a warning
    pair.primary.sql(&format!("SELECT pg_cancel_backend(pid) {WAITING}"));
    wait_for_commit(&pair.primary, "ON CONFLICT");
    pair.fail_over();
    let texts = format!("SELECT DISTINCT body FROM {}.messages", schema.name);
    wait_for("the new primary has the message", || pair.primary.sql(&texts) == "note");
}

#[test]
fn statements_that_wait_keep_their_connections_and_raise_an_alarm() {
    let mut pair = Pair::start();
    let schema = Schema::at(&pair.primary.url());
    let names = numbered("user", 6);
    let mut nodes = start(1, &format!("{}wait_time_max = \"2m\"\n", schema.sections), &["romeo"]);
    nodes.list[0].kill();
    nodes.list[0].start();
    let node = &nodes.list[0];
    names.iter().for_each(|name| nodes.account(name, "secret"));
    let mut people: Vec<Person> = names.iter().map(|name| Person::online(node, name)).collect();
    for (round, words) in ["wait for a synchronous standby", "wait for a lock"].iter().enumerate() {
        let lock = format!("LOCK TABLE {}.items", schema.name);
        let lock = (round == 1).then(|| pair.primary.begin(&lock));
        if lock.is_none() {
            pair.standby.stop();
        }
        let item =
            format!("<query xmlns='jabber:iq:roster'><item jid='{round}@localhost'/></query>");
        for person in &mut people {
            person.send(&format!("<iq type='set' id='round{round}'>{item}</iq>"));
        }
        let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'jabiru'";
        let is_within_limit = || pair.primary.sql(count).parse::<u32>().expect("a number") <= 4 + 1;
        wait_for(words, || {
            assert!(is_within_limit());
            command(node, &["status"]).1.contains(words)
        });
        assert!(logs_in(node, "secret"), "an account is loaded while only writes wait");
        assert!(is_within_limit());
        let (is_well, text) = command(node, &["check"]);
        assert!(!is_well && text.contains(words), "{text}");
        match lock {
            Some(lock) => drop(lock),
            None => pair.standby.run(),
        }
        people.iter_mut().for_each(|person| person.hear(&format!("id='round{round}'")));
    }
    assert!(people.iter().all(|person| !person.received.contains("<error")));
    assert_eq!(schema.sql("SELECT count(*) FROM S.contacts"), "12");
}

#[test]
fn promoted_standby_is_used_although_the_primary_goes_on() {
    let pair = Pair::start();
    let nodes = start(1, &Schema::at(&pair.url()).sections, &["romeo"]);
    pair.primary.set("synchronous_standby_names", "");
    pair.standby.promote();
    let moved = format!("127.0.0.1:{} answers", pair.standby.port);
    wait_for("the node moves", || command(&nodes.list[0], &["store", "status"]).1.contains(&moved));
    assert!(logs_in(&nodes.list[0], "secret"));
}

/// Starts a proxy that leads each new connection to the port in `target`. Returns its own port.
fn start_balancer(target: &'static AtomicU16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    std::thread::spawn(move || -> std::io::Result<()> {
        loop {
            let (client, _) = listener.accept()?;
            let server = TcpStream::connect(("127.0.0.1", target.load(Ordering::SeqCst)))?;
            for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)]
            {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    to.shutdown(Shutdown::Both)
                });
            }
        }
    });
    port
}

#[test]
fn statements_at_a_frozen_server_are_given_up_when_its_address_leads_to_another() {
    static TARGET: AtomicU16 = AtomicU16::new(0);
    let pair = Pair::start();
    TARGET.store(pair.primary.port, Ordering::SeqCst);
    let schema = Schema::at(&postgres::url(start_balancer(&TARGET)));
    let sections = schema.sections.replace("_max = 4", "_max = 2") + "wait_time_max = \"2m\"\n";
    let nodes = start(1, &sections, &["romeo", "juliet"]);
    let mut people = ["romeo", "juliet"].map(|user| Person::online(&nodes.list[0], user));
    let _lock = pair.primary.begin(&format!("SELECT FROM {}.owners FOR UPDATE", schema.name));
    let item = "<query xmlns='jabber:iq:roster'><item jid='nurse@localhost'/></query>";
    people.iter_mut().for_each(|one| one.send(&format!("<iq type='set' id='late'>{item}</iq>")));
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    wait_for("both connections are taken", || pair.primary.sql(waiting) == "2");
    pair.primary.freeze();
    pair.standby.promote();
    TARGET.store(pair.standby.port, Ordering::SeqCst);
    people.iter_mut().for_each(|person| person.hear("id='late'"));
    assert_eq!(schema.sql("SELECT count(*) FROM S.contacts"), "2");
}

#[test]
#[ignore = "waits until connections have been unused for 10 s"]
fn connections_of_a_burst_are_left_to_other_nodes() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let users = ["romeo", "juliet", "nurse"];
    let nodes = start(1, &schema.sections, &users);
    let mut people = users.map(|user| Person::online(&nodes.list[0], user));
    let lock = server.begin(&format!("SELECT FROM {}.owners FOR UPDATE", schema.name));
    let item = "<query xmlns='jabber:iq:roster'><item jid='tybalt@localhost'/></query>";
    people.iter_mut().for_each(|one| one.send(&format!("<iq type='set' id='late'>{item}</iq>")));
    let count = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'jabiru'";
    let connections = || server.sql(count).parse::<u32>().expect("a number");
    wait_for("the node has many connections", || connections() >= 4);
    drop(lock);
    people.iter_mut().for_each(|person| person.hear("id='late'"));
    wait_for("it closes them", || connections() <= 2);
}
