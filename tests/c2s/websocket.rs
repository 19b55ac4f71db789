//! Web clients: they connect by WebSocket to any node, exchange stanzas with other clients, and
//! resume their sessions at another node. `plays` runs all scenarios with some clients that use
//! WebSocket.

use std::io::{Read, Write};
use std::path::Path;

use jabiru_host::net::blocking::TcpStream;
use jabiru_simulator::simulated;
use tungstenite::Message;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{Data, OpCode};

use crate::http_upload;
use crate::support::balancer::Balancer;
use crate::support::deadline::Deadline;
use crate::support::raw::{HEADER, Raw};
use crate::support::slix::Slix;
use crate::support::web::Web;
use crate::support::{self, Node, Nodes, STEP_TIME_MAX, free_port, wait_for};

const OPEN: &str =
    "<open xmlns='urn:ietf:params:xml:ns:xmpp-framing' to='localhost' version='1.0'/>";

/// Trusts this machine as a reverse proxy.
const TRUSTED_PROXY: &str = "[c2s.proxy_protocol]\ntrusted = [\"127.0.0.1\"]\n";

fn url(node: &Node) -> String {
    format!("wss://localhost:{}/xmpp-websocket", node.ports.web)
}

#[test]
fn web_client_chats_and_resumes_on_another_node() {
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut web = Slix::web();
    web.send_command(&format!("connect r romeo@localhost/garden r0m30 {}", url(&nodes.list[0])));
    let online = web.wait_for("r online");
    assert!(online.starts_with("r online romeo@localhost/garden/"), "{online}");
    let mut juliet = Raw::direct(&nodes.list[1]);
    juliet.scram("juliet", "jul13t", "balcony");
    juliet.send(b"<presence/>");
    juliet.read_until("<presence");
    web.send_command("say r juliet@localhost But soft, what light");
    assert!(juliet.read_until("</message>").contains("<body>But soft, what light</body>"));
    let mut send_chat = |text: &str| {
        let body = format!("<body>{text}</body>");
        let message = format!("<message to='romeo@localhost' type='chat'>{body}</message>");
        juliet.send(message.as_bytes());
    };
    send_chat("Ay me");
    assert_eq!(web.wait_for("r heard"), "r heard juliet@localhost/balcony Ay me");
    web.send_command(&format!("break r {}", url(&nodes.list[2])));
    send_chat("Romeo, doff thy name");
    web.wait_for("r resumed");
    assert_eq!(web.wait_for("r heard"), "r heard juliet@localhost/balcony Romeo, doff thy name");
    // the first node has nothing left of the session
    nodes.list[0].kill();
    send_chat("What man art thou");
    assert_eq!(web.wait_for("r heard"), "r heard juliet@localhost/balcony What man art thou");
    web.send_command("close r");
    web.wait_for("r offline");
    wait_for("only juliet is left", || nodes.list[1].sessions() == ["juliet@localhost/balcony"]);
}

/// Two nodes, of which the first also listens for WebSockets without TLS. `keys` is added to its
/// `[c2s.websocket]`, and `sections` to the configuration of both.
fn start_with_plain_port(keys: &str, sections: &str) -> (Nodes, u16) {
    let mut nodes = Nodes::prepare(2, sections);
    let port = free_port();
    let section = format!("[c2s.websocket]\nplain_listen = [\"127.0.0.1:{port}\"]\n{keys}");
    nodes.list[0].configure("[c2s.websocket]", &section);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    (nodes, port)
}

fn connect(port: u16) -> TcpStream {
    let tcp = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
    tcp
}

fn connect_web(port: u16, headers: &[(&str, &str)]) -> Result<Web, String> {
    Web::connect(Box::new(connect(port)), headers)
}

/// Reads until the server closes the WebSocket. Returns the text and the close code.
fn read_until_closed(web: &mut Web) -> (String, Option<u16>) {
    let deadline = Deadline::after(STEP_TIME_MAX);
    let mut received = String::new();
    loop {
        deadline.limit(web.tcp()).unwrap_or_else(|error| panic!("{error} after {received}"));
        match web.socket.read() {
            Ok(Message::Text(text)) => received += &text,
            Ok(Message::Close(frame)) => return (received, frame.map(|frame| frame.code.into())),
            Ok(_) => {}
            Err(error) => panic!("{error} after {received}"),
        }
    }
}

#[test]
fn stream_errors_close_the_websocket() {
    simulated!();
    let (_nodes, port) = start_with_plain_port("", "");
    let text = |text: &str| vec![Message::text(text)];
    let after = |message: Message| vec![Message::text(OPEN), message];
    let long = format!("<auth>{}</auth>", "x".repeat(16 << 10));
    for (messages, condition, code) in [
        (after(Message::binary("<presence/>")), "unsupported-encoding", 1003),
        (after(Message::text(" ")), "bad-format", 1008),
        (after(Message::text("")), "bad-format", 1008),
        (after(Message::text("<presence>")), "not-well-formed", 1008),
        (after(Message::text("</stream:stream>")), "not-well-formed", 1008),
        (after(Message::text("<a xmlns='a'/><b xmlns='b'/>")), "not-well-formed", 1008),
        (after(Message::text("<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>")), "restricted-xml", 1008),
        (after(Message::text(long)), "policy-violation", 1009),
        (after(Message::text(OPEN)), "not-well-formed", 1000),
        (after(Message::text("<presence xmlns='jabber:client'/>")), "not-authorized", 1000),
        (text(HEADER), "not-well-formed", 1008),
        (text("<presence xmlns='jabber:client'/>"), "invalid-xml", 1000),
        (
            text("<open xmlns='jabber:client' to='localhost' version='1.0'/>"),
            "invalid-namespace",
            1000,
        ),
        (text(&OPEN.replace("localhost", "elsewhere.example")), "host-unknown", 1000),
        (text(&OPEN.replace(" version='1.0'", "")), "unsupported-version", 1000),
    ] {
        let mut web = connect_web(port, &[]).expect("a WebSocket");
        let sent = messages.clone();
        for message in messages {
            web.socket.send(message).expect("sent");
        }
        let (received, close_code) = read_until_closed(&mut web);
        assert!(received.starts_with("<open "), "{sent:?}: {received}");
        let error =
            format!("<stream:error xmlns:stream='http://etherx.jabber.org/streams'><{condition} ");
        assert!(received.contains(&error), "{sent:?}: {received}");
        assert!(
            received.ends_with("<close xmlns='urn:ietf:params:xml:ns:xmpp-framing'/>"),
            "{received}"
        );
        assert_eq!(close_code, Some(code), "{sent:?}: {received}");
    }
}

#[test]
fn invalid_frames_close_the_websocket() {
    simulated!();
    let (_nodes, port) = start_with_plain_port("", "");
    for (frame, code) in [
        // not masked; unknown opcode; reserved bit; fragmented ping; continuation without a
        // beginning; invalid UTF-8
        (&b"\x81\x01<"[..], 1002),
        (b"\x83\x80\0\0\0\0", 1002),
        (b"\xC1\x80\0\0\0\0", 1002),
        (b"\x09\x80\0\0\0\0", 1002),
        (b"\x80\x80\0\0\0\0", 1002),
        (b"\x81\x82\0\0\0\0\xC3\x28", 1007),
        // announces 2^63 bytes
        (b"\x81\xFF\x7F\xFF\xFF\xFF\xFF\xFF\xFF\xFF\0\0\0\0", 1009),
    ] {
        let mut web = connect_web(port, &[]).expect("a WebSocket");
        web.socket.get_mut().write_all(frame).expect("sent");
        assert_eq!(read_until_closed(&mut web).1, Some(code), "{frame:x?}");
    }
}

#[test]
fn flood_of_pongs_closes_the_websocket_and_is_named() {
    simulated!();
    let (_nodes, port) = start_with_plain_port("", "");
    let mut web = connect_web(port, &[]).expect("a WebSocket");
    web.socket.send(Message::text(OPEN)).expect("sent");
    // just above the limit before the login, so that the node reads all of them
    let pongs = b"\x8a\x80\0\0\0\0".repeat(91_000);
    web.socket.get_mut().write_all(&pongs).expect("sent");
    let (received, close_code) = read_until_closed(&mut web);
    assert!(received.contains("<policy-violation "), "{received}");
    assert!(received.contains("too many pings, pongs"), "{received}");
    assert_eq!(close_code, Some(1008));
}

#[test]
fn fragmented_messages_and_pings() {
    simulated!();
    let (nodes, port) = start_with_plain_port("ping_interval = \"1s\"", "");
    // the second node sends no ping in between
    let Raw::Web(mut web) = Raw::web(&nodes.list[1]) else { panic!("not a WebSocket") };
    let (begin, end) = OPEN.split_at(20);
    let piece = |text: &str, operation, is_last| {
        Message::Frame(Frame::message(text.to_owned(), OpCode::Data(operation), is_last))
    };
    web.socket.send(piece(begin, Data::Text, false)).expect("sent");
    web.socket.send(Message::Ping("x".into())).expect("sent");
    web.socket.send(piece(end, Data::Continue, true)).expect("sent");
    assert_eq!(web.socket.read().expect("a pong"), Message::Pong("x".into()));
    let open = web.socket.read().expect("an answer").to_string();
    assert!(open.starts_with("<open ") && open.contains(" from='localhost'"), "{open}");
    let features = web.socket.read().expect("features").to_string();
    assert!(features.starts_with("<stream:features xmlns:stream="), "{features}");
    assert!(features.contains("SCRAM-SHA-256<") && !features.contains("starttls"), "{features}");
    // the first node sends pings; a client that does not answer is disconnected
    let mut web = connect_web(port, &[]).expect("a WebSocket");
    web.socket.send(Message::text(OPEN)).expect("sent");
    while web.socket.read().expect("a ping") != Message::Ping("".into()) {}
    let mut silent = connect_web(port, &[]).expect("a WebSocket");
    let mut received = Vec::new();
    silent.socket.get_mut().read_to_end(&mut received).expect("the server closes the connection");
    assert!(received.starts_with(b"\x89\x00"), "{received:x?}");
}

#[test]
fn host_meta_and_limits_for_clients_behind_a_proxy() {
    simulated!();
    let limits = format!("{TRUSTED_PROXY}[c2s.per_address]\nconnections_max = 1\n");
    let (nodes, port) = start_with_plain_port("origins = [\"https://chat.example\"]", &limits);
    let mut http = connect(port);
    let request = "GET /.well-known/host-meta.json HTTP/1.1\r\nHost: localhost\r\n\r\n";
    http.write_all(request.as_bytes()).expect("sent");
    let mut received = String::new();
    http.read_to_string(&mut received).expect("a response, then the connection closes");
    assert!(received.starts_with("HTTP/1.1 200 OK\r\n"), "{received}");
    assert!(received.contains("\r\naccess-control-allow-origin: *\r\n"), "{received}");
    assert!(received.contains("\"wss://localhost/xmpp-websocket\""), "{received}");
    let refused = |headers: &[(&str, &str)]| connect_web(port, headers).err().unwrap_or_default();
    assert!(refused(&[("Origin", "https://evil.example")]).contains("403"));
    let one = [("Origin", "https://chat.example"), ("X-Forwarded-For", "192.0.2.1")];
    let first = connect_web(port, &one).expect("a WebSocket");
    assert!(refused(&one).contains("429"));
    let other = connect_web(port, &[("X-Forwarded-For", "192.0.2.2")]).expect("another address");
    drop(first);
    wait_for("the address can connect again", || connect_web(port, &one).is_ok());
    let mut other = Raw::Web(Box::new(other));
    other.bind("romeo", "r0m30", "garden");
    wait_for("the other node shows his address", || {
        nodes.list[1].jabiru(&["sessions"], "").contains("192.0.2.2")
    });
}

#[test]
fn drained_node_redirects_to_the_websocket_of_another() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    let there = url(&nodes.list[1]);
    let section = format!("[c2s.websocket]\npublic_url = \"{there}\"");
    nodes.list[1].configure("[c2s.websocket]", &section);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::web(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");
    let mut direct = Raw::direct(&nodes.list[0]);
    direct.bind("romeo", "r0m30", "hall");
    nodes.list[0].jabiru(&["drain", "--deadline", "0s"], "");
    let Raw::Web(mut web) = romeo else { panic!("not a WebSocket") };
    let last = web.socket.read().expect("the last message").to_string();
    let framing = "urn:ietf:params:xml:ns:xmpp-framing";
    assert_eq!(last, format!("<close xmlns='{framing}' see-other-uri='{there}'/>"));
    assert!(direct.read_until("</stream:stream>").contains("<reset "));
}

/// nginx with the configuration in `config`. Only names and ports are replaced.
fn nginx(nodes: &Nodes, plain: u16) -> (Balancer, u16) {
    let (folder, tls, port) = (nodes.folder.path(), support::tls(), free_port());
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("config/nginx-web.conf");
    let shipped = std::fs::read_to_string(shipped).expect("readable");
    let lines = shipped.lines().filter(|line| !line.trim_start().starts_with('#'));
    let config = lines.collect::<Vec<_>>().join("\n");
    // Debian's default temporary directories are outside the test's folder
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|one| format!("{one}_temp_path {};", folder.join(one).display()));
    let temp_paths = format!("http {{ access_log off; {}", temp_paths.concat());
    let config = config
        .replace("http {", &temp_paths)
        .replace("listen 80;", &format!("listen 127.0.0.1:{};", free_port()))
        .replace("listen 443", &format!("listen 127.0.0.1:{port}"))
        .replace("/etc/jabiru/tls", tls.to_str().expect("text"));
    let config = ["node1", "node2", "node3"].iter().fold(config, |config, node| {
        config.replace(&format!("{node}.example.org:5281"), &format!("127.0.0.1:{plain}"))
    });
    let config = config.replace("example.org", "localhost");
    let path = folder.join("nginx-web.conf");
    std::fs::write(&path, config).expect("writable");
    let pid = folder.join("nginx.pid");
    let directives = format!("daemon off; error_log stderr info; pid {};", pid.display());
    let path = path.to_str().expect("text");
    let args = ["-e", "stderr", "-c", path, "-g", &directives];
    (Balancer::run(folder, "nginx", &args, (port, port)), port)
}

#[test]
fn nginx_forwards_web_clients_with_their_addresses() {
    let (nodes, plain) = start_with_plain_port("", TRUSTED_PROXY);
    let (_nginx, port) = nginx(&nodes, plain);
    let mut web = Slix::web();
    let url = format!("wss://localhost:{port}/xmpp-websocket");
    web.send_command(&format!("connect r romeo@localhost/garden r0m30 {url}"));
    let online = web.wait_for("r online");
    assert!(online.starts_with("r online romeo@localhost/garden/"), "{online}");
    web.send_command("say r romeo@localhost O, speak again");
    let received = web.wait_for("r heard");
    assert!(received.starts_with("r heard romeo@localhost/garden/"), "{received}");
    assert!(received.ends_with(" O, speak again"), "{received}");
    web.send_command(&format!("meta {}", url.replace("wss:", "https:")));
    assert_eq!(web.wait_for("meta"), format!("meta {url}"));
    http_upload::check_transfer(&nodes, port);
}

#[test]
fn proxy_protocol_gives_the_client_address() {
    simulated!();
    let port = free_port();
    let mut nodes = Nodes::prepare(1, TRUSTED_PROXY);
    let section = format!("[c2s.websocket]\nproxy_protocol_listen = [\"127.0.0.1:{port}\"]");
    nodes.list[0].configure("[c2s.websocket]", &section);
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    let mut tcp = connect(port);
    tcp.write_all(b"PROXY TCP4 192.0.2.7 192.0.2.9 4000 5443\r\n").expect("sent");
    let mut romeo = Raw::web_over(tcp);
    romeo.scram("romeo", "r0m30", "garden");
    let sessions = nodes.list[0].jabiru(&["sessions"], "");
    assert!(sessions.contains("192.0.2.7:4000"), "{sessions}");
}

#[test]
fn session_resumes_over_tcp_and_websocket() {
    simulated!();
    const SM: &str = "urn:xmpp:sm:3";
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::web(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");
    romeo.send(format!("<enable xmlns='{SM}' resume='true'/><presence/>").as_bytes());
    let enabled = romeo.read_until("<presence");
    let (_, id) = enabled.split_once(" id='").expect("an id");
    let id = id.split('\'').next().expect("its end").to_owned();
    // the client has received one stanza: its own presence
    for (h, (open_stream, at)) in
        [(Raw::direct as fn(&Node) -> Raw, 1), (Raw::web, 0)].into_iter().enumerate()
    {
        drop(romeo);
        let mut nurse = Raw::direct(&nodes.list[1]);
        nurse.bind("romeo", "r0m30", "nurse");
        let message =
            format!("<message to='romeo@localhost/garden' id='m{h}'><body>!</body></message>");
        nurse.send(message.as_bytes());
        romeo = open_stream(&nodes.list[at]);
        romeo.authenticate("romeo", "r0m30");
        romeo.send(format!("<resume xmlns='{SM}' h='{}' previd='{id}'/>", h + 1).as_bytes());
        let received = romeo.read_until("</message>");
        assert!(
            received.contains("<resumed ") && received.contains(&format!("id='m{h}'")),
            "{received}"
        );
    }
}
