//! An external component (XEP-0114) that sends what a test wants.

use std::io::{Read, Write};
use std::time::Duration;

use jabiru_host::net::blocking::TcpStream;
use sha1::{Digest, Sha1};

use super::deadline::Deadline;
use super::raw::is_closed;
use super::{Node, STEP_TIME_MAX};

pub struct Component {
    tcp: TcpStream,
    received: String,
}

impl Component {
    /// Connects, and sends nothing.
    pub fn connect(node: &Node) -> Component {
        Component::at(&node.placement.host.to_string(), node.ports.component)
    }

    /// As [`Component::connect`], to another address.
    pub fn at(host: &str, port: u16) -> Component {
        let tcp = TcpStream::connect((host, port)).expect("the port is open");
        Component { tcp, received: String::new() }
    }

    /// Opens a stream, without waiting for the response.
    pub fn open(node: &Node, to: &str) -> Component {
        let mut component = Component::connect(node);
        component.send(&header(to));
        component
    }

    /// Connects and authenticates.
    #[track_caller]
    pub fn online(node: &Node, to: &str, secret: &str) -> Component {
        let mut component = Component::open(node, to);
        component.prove(secret);
        assert_eq!(
            component.read_until("<handshake/>"),
            "<handshake/>",
            "all stanzas come after it"
        );
        component
    }

    /// The TCP connection, so that another thread can write to it.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    pub fn prove(&mut self, secret: &str) {
        let received = self.read_until("'>");
        self.send(&format!("<handshake>{}</handshake>", proof(&received, secret)));
    }

    pub fn send(&mut self, text: &str) {
        // the server may have closed the connection already
        let _ = self.tcp.write_all(text.as_bytes());
    }

    /// Reads until `end` has arrived, and fails if the connection ends first. Returns all that was read.
    #[track_caller]
    pub fn read_until(&mut self, end: &str) -> String {
        let deadline = Deadline::after(STEP_TIME_MAX);
        let mut buffer = [0; 65_536];
        loop {
            if !end.is_empty()
                && let Some(at) = self.received.find(end)
            {
                let rest = self.received.split_off(at + end.len());
                return std::mem::replace(&mut self.received, rest);
            }
            match deadline.limit(&self.tcp).and_then(|()| self.tcp.read(&mut buffer)) {
                Ok(0) => break,
                Ok(count) => self.received.push_str(&String::from_utf8_lossy(&buffer[..count])),
                Err(error) if is_closed(&error) => break,
                Err(error) => panic!("{error}; received {:?}, waited for {end:?}", self.received),
            }
        }
        assert!(end.is_empty(), "closed; received {:?}, waited for {end:?}", self.received);
        std::mem::take(&mut self.received)
    }

    /// Whether this text has arrived already.
    pub fn has_received(&mut self, text: &str) -> bool {
        let mut buffer = [0; 65_536];
        self.tcp.set_read_timeout(Some(Duration::from_millis(5))).expect("a timeout");
        if let Ok(count) = self.tcp.read(&mut buffer) {
            self.received.push_str(&String::from_utf8_lossy(&buffer[..count]));
        }
        self.received.contains(text)
    }

    /// Reads until the server closes the connection.
    #[track_caller]
    pub fn read_until_closed(&mut self) -> String {
        self.read_until("")
    }
}

/// The digest that proves a secret. `received`: the server's stream header, with the stream id.
pub fn proof(received: &str, secret: &str) -> String {
    let id = received.split(" id='").nth(1).and_then(|rest| rest.split('\'').next());
    let digest = Sha1::new().chain_update(id.expect("an id")).chain_update(secret).finalize();
    data_encoding::HEXLOWER.encode(&digest)
}

pub fn header(to: &str) -> String {
    let stream = "http://etherx.jabber.org/streams";
    format!("<stream:stream xmlns='jabber:component:accept' xmlns:stream='{stream}' to='{to}'>")
}
