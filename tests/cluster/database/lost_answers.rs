//! A proxy between the node and the database loses the answers to commits, and makes up errors.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::*;
use crate::support::wait_for;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The statement is committed, and the connection is cut before its answer.
    Cut,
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

fn relay(mut client: TcpStream, port: u16, faults: &Faults) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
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
            Some(_) => break,
            None => {}
        }
    }
    client.shutdown(Shutdown::Both).and(server.shutdown(Shutdown::Both))
}

#[test]
fn change_is_made_once_whatever_becomes_of_its_answer() {
    let (server, faults) = (Postgres::start(), Faults::default());
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let schema = Schema::at(&postgres::url(listener.local_addr().expect("bound").port()));
    let (port, planned) = (server.port, Arc::clone(&faults));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let faults = Arc::clone(&planned);
            std::thread::spawn(move || relay(client, port, &faults));
        }
    });
    let nodes = start(1, &schema.sections, &["romeo", "juliet"]);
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
