//! A secret that is replaced in its file is used without a restart.

use std::io::{BufRead, BufReader};
use std::process::Command;

use jabiru_host::fs;
use jabiru_host::net::blocking::TcpListener;
use jabiru_simulator::simulated;

use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Nodes, deadline};

/// The head of the next request, which gets no answer.
fn next_head(listener: &TcpListener) -> String {
    let lines = BufReader::new(deadline::accept(listener)).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).map(|line| line + "\n").collect()
}

#[test]
fn component_webhook_and_account_service_take_their_new_secrets() {
    simulated!();
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let [accounts, events] = listeners.each_ref().map(|one| one.local_addr().expect("bound"));
    let sections = format!(
        "[component.domains.'bot.localhost']\nsecret_file = 'secret'\n\
         [[auth]]\ndomains = ['localhost']\n\
         http.url = 'http://{accounts}/'\nhttp.secret_file = 'secret'\n\
         [[webhooks]]\nurl = 'http://{events}/'\nsecret_file = 'secret'\n\
         events = ['account.created']"
    );
    let mut nodes = Nodes::prepare(1, &sections);
    let node = &mut nodes.list[0];
    let [old, new, next] = ["A", "B", "C"].map(|letter| format!("whsec_{}", letter.repeat(32)));
    fs::write(node.folder.join("secret"), &old).expect("writable");
    node.start();
    fs::write(node.folder.join("secret"), format!("\u{feff}{new} \r{next}\r")).expect("writable");

    let mut outdated = Component::open(node, "bot.localhost");
    Component::online(node, "bot.localhost", &next);
    outdated.prove(&old);
    assert!(outdated.read_until("</stream:error>").contains("<not-authorized"));
    std::thread::scope(|scope| {
        scope.spawn(|| Raw::direct(node).can_log_in("romeo", "secret"));
        assert!(next_head(&listeners[0]).contains(&format!("Bearer {new}\n")));
    });
    node.jabiru(&["user", "add", "juliet@other.localhost"], "secret");
    assert_eq!(next_head(&listeners[1]).matches("v1,").count(), 2, "one for each secret");
}

/// A second reading of a named pipe would wait forever.
#[test]
fn node_starts_with_secrets_from_pipes() {
    let receiver = TcpListener::bind("127.0.0.1:0").expect("a port");
    let events = receiver.local_addr().expect("bound");
    let sections = format!(
        "[component.domains.'bot.localhost']\nsecret_file = 'component'\n\
         [[webhooks]]\nurl = 'http://{events}/'\nsecret_file = 'webhook'\n\
         events = ['account.created']"
    );
    let mut nodes = Nodes::prepare(1, &sections);
    let node = &mut nodes.list[0];
    let secret = format!("whsec_{}", "A".repeat(32));
    for name in ["component", "webhook"] {
        let path = node.folder.join(name);
        deadline::succeed(Command::new("mkfifo").arg(&path), "");
        let secret = secret.clone();
        std::thread::spawn(move || fs::write(path, secret));
    }
    node.start();
    Component::online(node, "bot.localhost", &secret);
}
