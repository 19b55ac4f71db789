//! A proxy between the node and the database loses the answers to commits, and makes up errors.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use super::*;
use crate::support::wait_for;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The statement is committed, and the connection is cut before its answer.
    Cut,
    /// Like [`Fault::Cut`], when nothing holds this lock.
    CutLater(&'static RwLock<()>),
    /// The statement is answered with this SQLSTATE in place of being carried out.
    Refuse(&'static str),
    /// The statement is committed, and answered with this SQLSTATE.
    Deny(&'static str),
}

/// The faults for the next statements that write.
type Faults = Arc<Mutex<VecDeque<Fault>>>;

/// The messages `ErrorResponse` and `ReadyForQuery`.
fn error_response(code: &str) -> Vec<u8> {
    let fields = format!("SERROR\0C{code}\0Mmade up\0\0");
    let length = u32::try_from(fields.len() + 4).expect("short").to_be_bytes();
    [b"E", &length[..], fields.as_bytes(), b"Z\0\0\0\x05I"].concat()
}

fn relay(mut client: TcpStream, address: &str, faults: &Faults) -> std::io::Result<()> {
    let mut server = TcpStream::connect(address)?;
    let (is_muted, (answered, has_answered)) =
        (Arc::new(AtomicBool::new(false)), std::sync::mpsc::channel());
    let (mut from, mut to, muted) =
        (server.try_clone()?, client.try_clone()?, Arc::clone(&is_muted));
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if !muted.load(Ordering::SeqCst) {
                let _ = to.write_all(&buffer[..count]);
            } else if buffer[..count].ends_with(b"Z\0\0\0\x05I") {
                let _ = answered.send(());
            }
        }
    });
    let mut buffer = vec![0; 1 << 16];
    while let count @ 1.. = client.read(&mut buffer)? {
        let is_write = memchr::memmem::find(&buffer[..count], b"FROM unnest(").is_some();
        let fault = is_write.then(|| faults.lock().expect("no panic").pop_front()).flatten();
        if let Some(Fault::Refuse(code)) = fault {
            client.write_all(&error_response(code))?;
            continue;
        }
        is_muted.store(fault.is_some(), Ordering::SeqCst);
        server.write_all(&buffer[..count])?;
        match fault.filter(|_| has_answered.recv().is_ok()) {
            Some(Fault::Deny(code)) => client.write_all(&error_response(code))?,
            Some(Fault::CutLater(lock)) => {
                drop(lock.read());
                break;
            }
            Some(_) => break,
            None => {}
        }
    }
    client.shutdown(Shutdown::Both).and(server.shutdown(Shutdown::Both))
}

/// Starts a proxy before the database of `schema`, and returns its address.
fn start_proxy(schema: &Schema, faults: &Faults) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let own = listener.local_addr().expect("bound").to_string();
    let (address, planned) = (schema.address().to_owned(), Arc::clone(faults));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (address, faults) = (address.clone(), Arc::clone(&planned));
            std::thread::spawn(move || relay(client, &address, &faults));
        }
    });
    own
}

#[test]
fn new_account_stays_in_memory_when_a_comparison_overtakes_its_commit() {
    static ANSWER: RwLock<()> = RwLock::new(());
    let mut server = Postgres::start();
    let (schema, faults) = (Schema::at(&server.url()), Faults::default());
    let mut nodes = Nodes::prepare(2, &schema.sections);
    nodes.list[0].configure(schema.address(), &start_proxy(&schema, &faults));
    start_all(&mut nodes);
    // while a node is missing, the other one keeps comparing its copies
    nodes.list[1].kill();
    nodes.wait_until_those_agree(&[0]);
    let wait_for_comparison = || {
        // the first may have begun earlier, and the third begins when the second has ended
        let count = statements(&nodes, &["versions"]) + 3.0;
        wait_for("the copies are compared", || statements(&nodes, &["versions"]) >= count);
    };
    wait_for_comparison();
    std::thread::scope(|scope| {
        let _held = ANSWER.write().expect("no panic");
        faults.lock().expect("no panic").push_back(Fault::CutLater(&ANSWER));
        scope.spawn(|| nodes.account("nurse", "secret"));
        let sql = "SELECT count(*) > 0 FROM S.items WHERE name = 'nurse@localhost'";
        wait_for("the account is committed", || schema.sql(sql) == "t");
        wait_for_comparison();
    });
    server.stop();
    assert!(Raw::direct(&nodes.list[0]).can_log_in("nurse", "secret"));
}

#[test]
fn row_that_is_removed_before_its_answer_is_missed_stays_removed() {
    static ANSWER: RwLock<()> = RwLock::new(());
    let (schema, faults) = (Schema::anywhere(), Faults::default());
    let mut nodes = Nodes::prepare(2, &schema.sections);
    nodes.list[0].configure(schema.address(), &start_proxy(&schema, &faults));
    start_all(&mut nodes);
    nodes.account("romeo", "secret");
    split_off(&mut nodes, 1);
    let [mut here, mut there] = [0, 1].map(|at| Person::online(&nodes.list[at], "romeo"));
    let item = |attributes: &str| {
        format!(
            "<query xmlns='jabber:iq:roster'><item jid='ghost@localhost' {attributes}/></query>"
        )
    };
    let held = ANSWER.write().expect("no panic");
    faults.lock().expect("no panic").push_back(Fault::CutLater(&ANSWER));
    here.send(&format!("<iq type='set' id='late'>{}</iq>", item("")));
    wait_for("the other node has the contact", || there.roster().contains("ghost"));
    there.set(&item("subscription='remove'"));
    there.add_contact("juliet");
    drop(held);
    here.hear("id='late'");
    assert!(!here.received.contains("<error"), "{}", here.received);
    assert_eq!(schema.sql("SELECT contact FROM S.contacts"), "juliet@localhost");
    wait_for("the first node has both changes", || {
        let roster = here.roster();
        roster.contains("juliet") && !roster.contains("ghost")
    });
}

#[test]
fn change_is_made_once_whatever_becomes_of_its_answer() {
    let (schema, faults) = (Schema::anywhere(), Faults::default());
    let sections = schema.sections.replace(schema.address(), &start_proxy(&schema, &faults));
    let nodes = start(1, &sections, &["romeo", "juliet"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    let all = [Fault::Cut, Fault::Refuse("40001"), Fault::Deny("40003"), Fault::Refuse("40003")];
    let is_over = || faults.lock().expect("no panic").is_empty();
    let texts = numbered("m", all.len());
    for (fault, text) in all.into_iter().zip(&texts) {
        // an account is created only if it is absent, so a blind repetition would fail
        faults.lock().expect("no panic").push_back(fault);
        nodes.account(text, "secret");
        // the row of the offline message, and the records of the archives
        faults.lock().expect("no panic").extend([fault; 2]);
        romeo.say("juliet", text);
        wait_for("the faults have happened", is_over);
    }
    assert!(nodes.list[0].metric("jabiru_database_errors_total") >= 12.0);
    let mut juliet = Person::online(&nodes.list[0], "juliet");
    juliet.hear("<body>m-003");
    assert_eq!(bodies(&juliet.received), texts);
    assert_eq!(juliet.archive(""), texts);
    assert_eq!(romeo.archive(""), texts);
    assert!(!romeo.received.contains("<error"), "{}", romeo.received);
    assert_eq!(nodes.list[0].accounts().len(), 2 + all.len());
}
