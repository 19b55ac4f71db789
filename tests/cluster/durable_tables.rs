//! Durable tables on real nodes: changes at the same time, full and damaged disks, backups. The
//! simulation tests the merging of rows.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use jabiru_host::fs;
use jabiru_simulator::{disk, network, seed, simulated};

use crate::faults::interrupted_work;
use crate::support::deadline::wait_for_output;
use crate::support::disk::SmallDisk;
use crate::support::raw::Raw;
use crate::support::{self, DOMAIN, JABIRU, Nodes, run, wait_for};

#[test]
fn thawed_node_does_not_remove_an_account_that_was_created_again() {
    simulated!();
    let nodes = Nodes::start_with(3, "[archive]\n");
    // so many that the frozen node is the home node of some
    let users: Vec<String> = (0..12).map(|number| format!("u{number}")).collect();
    users.iter().for_each(|user| nodes.account(user, "first"));
    let (node, frozen) = (&nodes.list[0], &nodes.list[1]);
    frozen.signal("-STOP");
    std::thread::scope(|scope| {
        for user in &users {
            scope.spawn(move || {
                let jid = format!("{user}@{DOMAIN}");
                node.jabiru(&["user", "remove", &jid], "");
                node.jabiru(&["user", "add", &jid], "second");
            });
        }
    });
    frozen.signal("-CONT");
    nodes.wait_until_all_agree();
    for user in &users {
        assert!(Raw::direct(node).can_log_in(user, "second"), "{user}");
    }
    assert!(!frozen.log().contains("account removed"), "{}", frozen.log());
}

#[test]
fn concurrent_changes_of_one_row_converge() {
    simulated!();
    let nodes = Nodes::start(3);
    for user in 0..4 {
        nodes.account(&format!("u{user}"), "first");
    }
    let password = nodes.folder.path().join("password");
    fs::write(&password, "another").expect("writable");
    let file = format!("--password-file={}", password.display());
    // all of them at the same time, each at another node
    let changes: Vec<_> = (0..60)
        .map(|at| {
            let node = &nodes.list[at % 3];
            let jid = format!("u{}@{DOMAIN}", at % 4);
            let socket = format!("--socket={}", node.socket());
            let (subcommand, rest) = match at % 5 {
                0 => ("remove", vec![jid]),
                1 => ("add", vec![jid, file.clone()]),
                _ => ("password", vec![jid, file.clone()]),
            };
            let mut args = vec!["user", &socket, subcommand];
            args.extend(rest.iter().map(String::as_str));
            support::program::start("command", node.placement.host, &args, &[], "")
        })
        .collect();
    for change in changes {
        // some must fail, because the account exists already, or does not exist
        change.wait();
    }
    nodes.wait_until_all_agree();
    let lists: Vec<String> =
        nodes.list.iter().map(|node| node.jabiru(&["user", "list"], "")).collect();
    assert!(lists.windows(2).all(|pair| pair[0] == pair[1]), "{lists:?}");
    let rows = |node: &support::Node| {
        let status = node.status().expect("a status");
        let nodes = status["nodes"].as_array().expect("a list").clone();
        nodes.iter().map(|node| node["durable_rows"].as_u64()).collect::<Vec<_>>()
    };
    // tombstones are rows, so are the names of removed accounts, each node has one, and the cluster
    // has a secret
    let all = [Some(4 + 4 + 3 + 1); 3];
    wait_for("no row is missing", || rows(&nodes.list[0]) == all);
}

#[test]
fn full_disk_loses_no_changes_and_recovers() {
    let mut nodes = Nodes::prepare(2, "");
    let folder = nodes.list[0].folder.join("data");
    let Some(disk) = SmallDisk::mount(&folder, "8m") else { return };
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    let mut added = Vec::new();
    let mut add = |node: &support::Node, user: usize| {
        let jid = format!("u{user:03}@{DOMAIN}");
        node.jabiru(&["user", "add", &jid], "secret");
        added.push(jid);
    };
    for user in 0..10 {
        add(&nodes.list[0], user);
    }
    disk.fill();
    let is_failing = |node: &support::Node| node.http("/readyz").starts_with("HTTP/1.1 503");
    // every change succeeds at every node, because the other node can store it
    let last = (10..800).find(|user| {
        add(&nodes.list[user % 2], *user);
        is_failing(&nodes.list[0])
    });
    let last = last.expect("the disk is full before 800 accounts");
    for user in last + 1..last + 20 {
        add(&nodes.list[user % 2], user);
    }
    wait_for("the node is not ready", || nodes.list[0].http("/readyz").starts_with("HTTP/1.1 503"));
    assert!(nodes.list[1].http("/readyz").starts_with("HTTP/1.1 200"));
    wait_for("the other node reports the failure", || {
        nodes.list[1].verdict().is_some_and(|verdict| verdict.contains("n0 cannot store changes"))
    });
    disk.free_space();
    wait_for("the node is ready again", || {
        nodes.list[0].http("/readyz").starts_with("HTTP/1.1 200")
    });
    add(&nodes.list[0], 999);
    // the changes that n1 has stored alone are fetched at once, not at the next regular comparison
    nodes.wait_until_all_agree();
    for node in &nodes.list {
        let accounts = node.accounts();
        let lost: Vec<&String> = added.iter().filter(|jid| !accounts.contains(jid)).collect();
        assert!(lost.is_empty(), "{} has lost {lost:?}", node.name);
    }
    let log = nodes.list[0].log();
    assert!(log.contains("the store has failed") && log.contains("the store works again"), "{log}");
}

#[test]
fn backup_restores_missing_rows_and_optionally_older_values() {
    let mut nodes = Nodes::start(2);
    let rows = |node: &support::Node| node.status()?["nodes"][0]["durable_rows"].as_u64();
    wait_for("two nodes and a secret", || nodes.list.iter().all(|node| rows(node) == Some(3)));
    for user in ["removed", "changed", "kept"] {
        nodes.account(user, "first");
    }
    let file = nodes.folder.path().join("backup");
    let path = file.to_str().expect("a UTF-8 path").to_owned();
    assert_eq!(
        nodes.list[0].jabiru(&["backup", &path], ""),
        "4 rows backed up\n",
        "with the secret"
    );
    let mode = fs::metadata(&file).expect("a file").permissions();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777, 0o600);
    // the command opens the file, so it may be one that the node cannot open
    let socket = format!("--socket={}", nodes.list[0].socket());
    let output = run(&["backup", &socket, "-"], "");
    assert_eq!(output.stderr, b"4 rows backed up\n");
    assert!(output.stdout == fs::read(&file).expect("readable"));
    let jid = |user: &str| format!("{user}@{DOMAIN}");
    nodes.list[1].jabiru(&["user", "remove", &jid("removed")], "");
    nodes.list[1].jabiru(&["user", "password", &jid("changed")], "second");
    nodes.account("new", "first");

    // damaged and foreign files change nothing
    let backup = fs::read(&file).expect("readable");
    let other = nodes.folder.path().join("other");
    let restore = |node: &support::Node, args: &[&str]| {
        let socket = format!("--socket={}", node.socket());
        let output = run(&[&["restore", &socket], args].concat(), "");
        let printed = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&printed).into_owned())
    };
    for (bytes, error) in [
        (&backup[..backup.len() - 9], "damaged or not complete"),
        (&b"a,b,c\n"[..], "not a Jabiru backup"),
        (&b"jabiru backup 7\nxxxx"[..], "another version"),
    ] {
        fs::write(&other, bytes).expect("writable");
        let (is_done, printed) = restore(&nodes.list[0], &[other.to_str().expect("a UTF-8 path")]);
        assert!(
            !is_done && printed.contains(error) && printed.contains("nothing was changed"),
            "{printed}"
        );
    }
    let (is_done, printed) = restore(&nodes.list[0], &["/nowhere/backup"]);
    assert!(!is_done && printed.contains("/nowhere/backup: No such file"), "{printed}");
    assert_eq!(nodes.list[0].accounts(), [jid("changed"), jid("kept"), jid("new")]);

    // rows that were removed later stay removed, unless the operator wants all
    let expected = "0 rows restored, 3 rows left as they are; left out: 1 row removed since; \
                --all brings them back\n";
    assert_eq!(restore(&nodes.list[1], &[&path]), (true, expected.to_owned()));
    nodes.list.iter().for_each(|node| assert!(!node.accounts().contains(&jid("removed"))));
    let done = (true, "1 row restored, 3 rows left as they are\n".to_owned());
    assert_eq!(restore(&nodes.list[1], &[&path, "--all"]), done);
    let all = [jid("changed"), jid("kept"), jid("new"), jid("removed")];
    nodes.list.iter().for_each(|node| assert_eq!(node.accounts(), all));
    // only one row has an older value in the backup
    assert_eq!(restore(&nodes.list[0], &[&path, "--overwrite"]), done);
    assert_eq!(
        restore(&nodes.list[0], &[&path, "--overwrite"]).1,
        "0 rows restored, 4 rows left as they are\n"
    );
    nodes.wait_until_all_agree();

    // the cluster loses all its data
    for node in &mut nodes.list {
        node.stop();
        fs::remove_dir_all(node.folder.join("data")).expect("removable");
    }
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    let mut command = Command::new(JABIRU);
    command.args(["restore", &socket, "-"]).stdin(std::fs::File::open(&file).expect("a file"));
    let output =
        wait_for_output(command.stdout(Stdio::piped()).spawn().expect("the process starts"));
    assert_eq!(output.stdout, b"4 rows restored, 0 rows left as they are\n", "{output:?}");
    let all = [jid("changed"), jid("kept"), jid("removed")];
    nodes.list.iter().for_each(|node| assert_eq!(node.accounts(), all));
}

/// A backup does not bring back a block that was lifted later, unless the data was lost. It never
/// brings back a login token.
#[test]
fn backup_does_not_restore_lifted_blocks_or_revoked_tokens() {
    simulated!();
    let mut nodes = Nodes::start(1);
    nodes.account("romeo", "r0m30");
    let token_request = "<user-agent id='phone'/>\
        <request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-NONE'/>\
        <bind xmlns='urn:xmpp:bind:0'/>";
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.send_sasl2(("PLAIN", b"\0romeo\0r0m30"), token_request);
    let received = romeo.read_until("</success>");
    let (_, token) = received.split_once(" token='").expect("a token");
    let token = token.split('\'').next().expect("the end of the token").to_owned();
    let send_iq = |romeo: &mut Raw, kind: &str, what: &str, item: &str| {
        let payload = format!("<{what} xmlns='urn:xmpp:blocking'>{item}</{what}>");
        romeo.send(format!("<iq type='{kind}' id='{what}'>{payload}</iq>").as_bytes());
        romeo.read_until(&format!("id='{what}'"));
    };
    let tybalt = "<item jid='tybalt@localhost'/>";
    send_iq(&mut romeo, "set", "block", tybalt);
    let path = nodes.folder.path().join("backup");
    let path = path.to_str().expect("a UTF-8 path").to_owned();
    nodes.list[0].jabiru(&["backup", &path], "");
    send_iq(&mut romeo, "set", "unblock", tybalt);
    let output = nodes.list[0].jabiru(&["restore", &path], "");
    assert!(output.contains("left out: blocked addresses (1)"), "{output}");
    drop(romeo);

    nodes.list[0].stop();
    fs::remove_dir_all(nodes.list[0].folder.join("data")).expect("removable");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let output = nodes.list[0].jabiru(&["restore", &path], "");
    assert!(!output.contains("left out"), "{output}");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "here");
    romeo.send(b"<iq type='get' id='list'><blocklist xmlns='urn:xmpp:blocking'/></iq>");
    let list = romeo.read_until("</iq>");
    assert!(list.contains("tybalt@localhost"), "{list}");
    let mut token_client = Raw::direct(&nodes.list[0]);
    let device = "<user-agent id='phone'/><fast xmlns='urn:xmpp:fast:0'/>";
    token_client.send_fast_token("romeo", &token, device);
    token_client.read_until("<failure");
}

#[test]
fn node_away_for_too_long_drops_deleted_rows() {
    simulated!();
    let mut nodes = Nodes::prepare(3, "");
    for node in &nodes.list {
        node.configure("[cluster]\n", "[cluster]\ntombstones_kept = \"4s\"\n");
    }
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    for user in ["removed", "stays"] {
        nodes.account(user, "secret");
    }
    nodes.wait_until_all_agree();
    // the node must have compared its rows with others, or it would not count as away
    wait_for("the node has compared its rows with the others", || {
        nodes.list[2].log().contains("durable tables are in sync with the other nodes")
    });
    let old = nodes.list[2].folder.join("old");
    let data = nodes.list[2].folder.join("data");
    nodes.list[2].stop();
    copy(&data, &old);
    nodes.list[0].jabiru(&["user", "remove", &format!("removed@{DOMAIN}")], "");
    let rows = |node: &support::Node| {
        node.status().map(|status| status["nodes"][0]["durable_rows"].as_u64())
    };
    for node in &nodes.list[..2] {
        // the rows of an account, of the removed name and of three nodes, and the cluster secret
        wait_for("the tombstone is gone", || rows(node) == Some(Some(1 + 1 + 3 + 1)));
    }
    // first with its own files, then with an old copy of them
    for round in 1..=2 {
        nodes.list[2].start();
        nodes.wait_until_all_agree();
        for node in &nodes.list {
            assert_eq!(node.accounts(), [format!("stays@{DOMAIN}")], "{}", node.name);
        }
        let log = nodes.list[2].log();
        assert!(log.matches("discarded rows of its own").count() >= round, "{log}");
        nodes.list[2].stop();
        let generation = fs::read(data.join("generation")).expect("a generation file");
        fs::remove_dir_all(&data).expect("removable");
        copy(&old, &data);
        if round == 2 {
            // this will be its third incarnation, and the other nodes know the second
            fs::write(data.join("generation"), generation).expect("writable");
        }
    }
    // by its wrong clock it was not away, but the other nodes know that it was
    nodes.list[2].placement.shift_clock("-1h");
    nodes.list[2].spawn();
    let discard_count = || nodes.list[2].log().matches("discarded rows of its own").count();
    wait_for("the node has discarded the removed rows", || discard_count() >= 3);
    wait_for("the wrong clock is counted", || {
        nodes.list[0].http("/metrics").lines().any(|line| line == "jabiru_cluster_clocks_off 1")
    });
    for node in &nodes.list {
        assert_eq!(node.accounts(), [format!("stays@{DOMAIN}")], "{}", node.name);
    }
}

#[test]
fn change_of_a_clock_that_was_minutes_ahead_reaches_the_other_nodes_at_once() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    // a node follows its own clock while it is alone
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let node = &nodes.list[0];
    node.process().shift_clock(30 * 60 * 1_000);
    node.jabiru(&["user", "add", &format!("romeo@{DOMAIN}")], "secret");
    node.process().shift_clock(0);
    nodes.list[1].start();
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[1].accounts(), [format!("romeo@{DOMAIN}")]);
}

/// Copies the files of a folder, without its subfolders, which have uploaded files.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("writable");
    let paths = fs::read_dir(from).expect("readable").map(|entry| entry.expect("an entry").path());
    for path in paths.filter(|path| fs::is_file(path)) {
        fs::copy(&path, to.join(path.file_name().expect("a file"))).expect("copied");
    }
}

#[test]
fn corrupted_rows_are_fetched_from_another_node() {
    simulated!();
    let mut nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    nodes.wait_until_all_agree();
    // in a backup, the value of a row follows its key
    let name = format!("romeo@{DOMAIN}");
    let backup = nodes.folder.path().join("backup");
    nodes.list[0].jabiru(&["backup", backup.to_str().expect("a UTF-8 path")], "");
    let backup = fs::read(&backup).expect("readable");
    let find = |text: &[u8], what: &[u8]| -> Vec<usize> {
        let offsets = text.windows(what.len()).enumerate();
        offsets.filter(|(_, window)| *window == what).map(|(at, _)| at).collect()
    };
    let begin = find(&backup, name.as_bytes())[0] + name.len() + 10;
    nodes.list[0].stop();
    let path = nodes.list[0].folder.join("data/store.redb");
    let mut file = fs::read(&path).expect("readable");
    let offsets = find(&file, &backup[begin..begin + 32]);
    assert!(!offsets.is_empty(), "the row is not in the store file");
    offsets.into_iter().for_each(|at| file[at] ^= 0x01);
    fs::write(&path, file).expect("writable");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    wait_for("the row is restored", || {
        let socket = format!("--socket={}", nodes.list[0].socket());
        String::from_utf8_lossy(&run(&["user", &socket, "list"], "").stdout).contains(&name)
    });
    let log = nodes.list[0].log();
    // the storage engine may have noticed the damage first, and returned to the commit before
    let messages = ["a row on our disk is damaged", "rows that were missed have been fetched"];
    assert!(messages.iter().any(|message| log.contains(message)), "{log}");
    nodes.wait_until_all_agree();
}

const ROMEO: &str = "romeo@localhost";

/// Lets the home node of Romeo confirm `change` without a node that it cannot reach, and kills it.
/// Returns that late node as soon as it knows of the loss. Of two seeds, one makes it the next home node.
fn lose_home_node_after(change: impl FnOnce(&support::Node)) -> (Nodes, usize) {
    let (hosts, mut nodes, [home, mut late, mut third]) = interrupted_work::start(ROMEO, "");
    if seed() % 2 == 1 {
        std::mem::swap(&mut late, &mut third);
    }
    let slow_down = |from: usize, to: usize, millis: u64| {
        let delay = Duration::from_millis(millis);
        network::set_delay(hosts.host(from).into(), hosts.host(to).into(), delay);
    };
    // requests arrive before the late node can have compared its rows with those of the third
    slow_down(third, late, 60);
    // the home node confirms the change before the third has relayed it
    slow_down(home, third, 250);
    hosts.cut(home, late);
    change(&nodes.list[home]);
    hosts.cut(home, third);
    nodes.list[home].kill();
    wait_for("the late node knows of the loss", || {
        let status = nodes.list[late].status().expect("a status");
        let listed = status["nodes"].as_array().expect("a list");
        listed.iter().filter(|node| node["state"] == "serving").count() == 2
    });
    (nodes, late)
}

fn romeo_at(node: &support::Node) -> Raw {
    let mut romeo = Raw::direct(node);
    romeo.bind("romeo", "r0m30", "phone");
    romeo
}

/// Sends a request to the client's own account, and returns what arrives up to its result.
fn ask(client: &mut Raw, kind: &str, payload: &str) -> String {
    client.send(format!("<iq type='{kind}' id='asked'>{payload}</iq>").as_bytes());
    let answer = client.read_until("id='asked'");
    assert!(!answer.contains("type='error'"), "{answer}");
    answer
}

#[test]
fn late_node_refuses_a_password_that_a_lost_node_has_replaced() {
    simulated!(0..2);
    let (nodes, late) = lose_home_node_after(|home| {
        home.jabiru(&["user", "password", ROMEO], "second");
    });
    let begin = Instant::now();
    assert!(!Raw::direct(&nodes.list[late]).can_log_in("romeo", "r0m30"));
    assert!(Raw::direct(&nodes.list[late]).can_log_in("romeo", "second"));
    assert!(begin.elapsed() < Duration::from_secs(1), "{:?}", begin.elapsed());
}

#[test]
fn late_node_refuses_an_account_that_a_lost_node_has_banned() {
    simulated!(0..2);
    let (nodes, late) = lose_home_node_after(|home| {
        home.jabiru(&["ban", ROMEO], "");
    });
    assert!(!Raw::direct(&nodes.list[late]).can_log_in("romeo", "r0m30"));
}

#[test]
fn late_node_shows_a_contact_that_a_lost_node_has_added() {
    simulated!(0..2);
    let (nodes, late) = lose_home_node_after(|home| {
        let item = "<query xmlns='jabber:iq:roster'><item jid='nurse@localhost'/></query>";
        ask(&mut romeo_at(home), "set", item);
    });
    let mut romeo = romeo_at(&nodes.list[late]);
    let answer = ask(&mut romeo, "get", "<query xmlns='jabber:iq:roster'/>");
    let roster = romeo.read_more_until(answer, "</iq>");
    assert!(roster.contains("nurse@localhost"), "{roster}");
}

#[test]
fn late_node_lifts_a_block_that_a_lost_node_has_added() {
    simulated!(0..2);
    let (nodes, late) = lose_home_node_after(|home| {
        let block = "<block xmlns='urn:xmpp:blocking'><item jid='juliet@localhost'/></block>";
        ask(&mut romeo_at(home), "set", block);
    });
    let mut romeo = romeo_at(&nodes.list[late]);
    ask(&mut romeo, "set", "<unblock xmlns='urn:xmpp:blocking'/>");
    nodes.wait_until_all_agree();
    let answer = ask(&mut romeo, "get", "<blocklist xmlns='urn:xmpp:blocking'/>");
    let list = romeo.read_more_until(answer, "</iq>");
    assert!(!list.contains("juliet@localhost"), "{list}");
}

#[test]
fn late_node_refuses_a_sender_that_a_lost_node_has_blocked() {
    simulated!(0..2);
    let (nodes, late) = lose_home_node_after(|home| {
        let block = "<block xmlns='urn:xmpp:blocking'><item jid='juliet@localhost'/></block>";
        ask(&mut romeo_at(home), "set", block);
    });
    let mut romeo = romeo_at(&nodes.list[late]);
    ask(&mut romeo, "get", "<query xmlns='jabber:iq:roster'/>");
    let mut juliet = support::resumption::juliet(&nodes, late);
    juliet.send(
        format!("<message to='{ROMEO}/phone' type='chat'><body>hello</body></message>").as_bytes(),
    );
    let refusal = juliet.read_until("</message>");
    assert!(refusal.contains("<service-unavailable"), "{refusal}");
}

/// How long a login of Romeo takes.
fn login_time(node: &support::Node, password: &str) -> Duration {
    let begin = Instant::now();
    assert!(Raw::direct(node).can_log_in("romeo", password));
    begin.elapsed()
}

/// Less than any wait for a sick member.
const QUICK_LOGIN: Duration = Duration::from_millis(500);

/// The member's disk misses a change, so its rows differ.
#[test]
fn member_with_a_bad_disk_delays_no_login_after_a_loss() {
    simulated!(0..3);
    let (_hosts, mut nodes, [healthy, lost, sick]) = interrupted_work::start(ROMEO, "");
    let data = nodes.list[sick].folder.join("data");
    match seed() % 3 {
        0 => disk::hang(&data, true),
        1 => disk::hang_syncs(&data, true),
        _ => disk::fail_writes(&data, true),
    }
    nodes.list[healthy].jabiru(&["user", "password", ROMEO], "second");
    nodes.list[lost].kill();
    // before and after the member reports its disk
    for _ in 0..20 {
        let time = login_time(&nodes.list[healthy], "second");
        assert!(time < QUICK_LOGIN, "{time:?}");
        std::thread::sleep(QUICK_LOGIN);
    }
}

/// The round trip to the member is 1.2 or 2.8 s. With more than 3 s, it would be lost too.
#[test]
fn slow_member_delays_logins_only_for_a_while_after_a_loss() {
    simulated!(0..2);
    let (hosts, mut nodes, [healthy, lost, slow]) = interrupted_work::start(ROMEO, "");
    // in steps, because a sudden delay is a silence
    for millis in (0..=[600, 1_400][seed() as usize % 2]).step_by(50) {
        for (from, to) in [(slow, healthy), (healthy, slow), (slow, lost), (lost, slow)] {
            let delay = Duration::from_millis(millis);
            network::set_delay(hosts.host(from).into(), hosts.host(to).into(), delay);
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    nodes.list[lost].kill();
    let node = &nodes.list[healthy];
    wait_for("the loss is noticed", || node.log().contains("node gone"));
    wait_for("logins are quick again", || login_time(node, "r0m30") < QUICK_LOGIN);
    assert_eq!(node.log().matches("node gone").count(), 1, "{}", node.log());
}
