//! BOSH, streams over HTTP requests (XEP-0124, XEP-0206): each request may reach any node, and
//! requests and responses may be late, lost or repeated.

use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::slix::Slix;
use crate::support::{Node, Nodes, wait_for};

const BODY_START: &str = "<body xmlns='http://jabber.org/protocol/httpbind'";

/// A request that was sent, and whose response was not read yet.
struct Request(Raw);

impl Request {
    /// Reads the body of the response.
    #[track_caller]
    fn response(mut self) -> String {
        let received = self.0.read_until_closed();
        let (head, body) = received.split_once("\r\n\r\n").expect("a head");
        assert!(head.starts_with("HTTP/1.1 200 "), "{received}");
        body.to_owned()
    }
}

fn http(node: &Node, method: &str, headers: &str, body: &str) -> Request {
    http_at(node, "/http-bind", method, headers, body)
}

fn http_at(node: &Node, path: &str, method: &str, headers: &str, body: &str) -> Request {
    let mut http = Raw::https(node.ports.web);
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{headers}\r\n"
    );
    http.send(&[head.as_bytes(), body.as_bytes()].concat());
    Request(http)
}

/// A session, with the number of its last request.
struct Client {
    sid: String,
    rid: u64,
}

impl Client {
    /// Sends a request with this number, which may have been sent before.
    fn send_with_rid(&self, node: &Node, rid: u64, attributes: &str, payload: &str) -> Request {
        let sid = &self.sid;
        let body = format!(
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='{rid}' sid='{sid}' \
             xmlns:xmpp='urn:xmpp:xbosh' {attributes}>{payload}</body>"
        );
        http(node, "POST", "", &body)
    }

    /// Sends the next request.
    fn send_next(&mut self, node: &Node, payload: &str) -> Request {
        self.rid += 1;
        self.send_with_rid(node, self.rid, "", payload)
    }

    /// Sends requests until a response contains this text.
    #[track_caller]
    fn read_until(&mut self, node: &Node, first: Request, text: &str) -> String {
        let mut response = first.response();
        while !response.contains(text) {
            assert!(!response.contains("type="), "{response}");
            response = self.send_next(node, "").response();
        }
        response
    }

    /// Authenticates. The requests go alternately to two nodes.
    #[track_caller]
    fn authenticate(nodes: [&Node; 2], user: &str, password: &str) -> Client {
        use base64::Engine as _;
        let (first, sid) = create_session(nodes[0]);
        assert!(first.contains("<mechanism>PLAIN</mechanism>"), "{first}");
        assert!(first.contains(" from='localhost'"), "{first}");
        let mut client = Client { sid, rid: 100 };
        let plain = format!("\0{user}\0{password}");
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let auth = format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>");
        let response = client.send_next(nodes[1], &auth).response();
        assert!(response.contains("<success "), "{response}");
        client.rid += 1;
        let restart = "xmpp:restart='true'";
        let response = client.send_with_rid(nodes[0], client.rid, restart, "").response();
        assert!(response.contains("urn:ietf:params:xml:ns:xmpp-bind"), "{response}");
        client
    }

    /// Logs in. The requests go alternately to two nodes.
    #[track_caller]
    fn log_in(nodes: &[Node], user: &str, password: &str) -> Client {
        let mut client = Self::authenticate([&nodes[0], &nodes[1]], user, password);
        let bind =
            "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>bosh</resource></bind>";
        let bind = format!("<iq xmlns='jabber:client' type='set' id='b'>{bind}</iq>");
        let response = client.send_next(&nodes[1], &bind).response();
        assert!(response.contains(&format!("<jid>{user}@localhost/bosh</jid>")), "{response}");
        let response = client.send_next(&nodes[0], "<presence xmlns='jabber:client'/>").response();
        assert!(response.contains("<presence "), "{response}");
        client
    }
}

/// Begins a session with request 100. Returns the response and the id of the session.
#[track_caller]
fn create_session(node: &Node) -> (String, String) {
    let body = "<body xmlns='http://jabber.org/protocol/httpbind' rid='100' to='localhost' \
        wait='60' hold='1' ver='1.6' xmpp:version='1.0' xmlns:xmpp='urn:xmpp:xbosh'/>";
    let first = http(node, "POST", "", body).response();
    let (_, sid) = first.split_once(" sid='").expect("an id");
    let sid = sid.split('\'').next().expect("its end").to_owned();
    (first, sid)
}

fn message(to: &str, body: &str) -> String {
    format!("<message xmlns='jabber:client' to='{to}' type='chat'><body>{body}</body></message>")
}

fn online(node: &Node, user: &str) -> Raw {
    let mut client = Raw::direct(node);
    client.bind(user, "secret", "tcp");
    client.send(b"<presence/>");
    client.read_until("<presence");
    client
}

fn start() -> Nodes {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    nodes
}

#[test]
fn requests_reach_any_node_once_and_in_order() {
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    let mut juliet = online(there, "juliet");
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let to = "juliet@localhost";
    // the second of two requests arrives first
    let rid = romeo.rid;
    let second = romeo.send_with_rid(here, rid + 2, "", &message(to, "2"));
    let first = romeo.send_with_rid(there, rid + 1, "", &message(to, "1"));
    assert_eq!(first.response(), format!("{BODY_START}/>"));
    let received = juliet.read_until("<body>2</body>");
    assert!(received.contains("<body>1</body>"), "{received}");
    // the client has not received the response, and repeats the request
    let again = romeo.send_with_rid(here, rid + 1, "", &message(to, "1")).response();
    assert_eq!(again, format!("{BODY_START}/>"));
    juliet.send(message("romeo@localhost", "a").as_bytes());
    romeo.rid += 2;
    let response = romeo.read_until(here, second, "<body>a</body>");
    assert_eq!(romeo.send_with_rid(there, romeo.rid, "", "").response(), response);
    // the connection of a request is lost while it waits
    drop(romeo.send_next(here, ""));
    juliet.send(message("romeo@localhost", "b").as_bytes());
    let again = romeo.send_with_rid(here, romeo.rid, "", "");
    romeo.read_until(there, again, "<body>b</body>");
    // a request number outside the window ends the session
    let response = romeo.send_with_rid(there, romeo.rid + 9, "", "").response();
    assert!(response.contains("type='terminate' condition='item-not-found'"), "{response}");
    let response = romeo.send_next(here, &message(to, "3")).response();
    assert!(response.contains("condition='item-not-found'"), "{response}");
    wait_for("the session ends", || here.sessions() == ["juliet@localhost/tcp"]);
    let received = juliet.read_available();
    assert!(!received.contains("<body>"), "no message is delivered twice: {received}");
}

#[test]
fn answer_through_another_node_may_be_long() {
    simulated!();
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    // a roster of 1.2 MB
    let mut phone = online(here, "romeo");
    for contact in 0..5 {
        let groups =
            (0..50).map(|group| format!("<group>{group}{}</group>", "&amp;".repeat(1_000)));
        let item =
            format!("<item jid='c{contact}@localhost'>{}</item>", groups.collect::<String>());
        let query = format!("<query xmlns='jabber:iq:roster'>{item}</query>");
        phone.send(format!("<iq type='set' id='s{contact}'>{query}</iq>").as_bytes());
        let response = phone.read_until(&format!(" id='s{contact}'"));
        assert!(!response.contains("type='error'"), "{response}");
    }
    // the session is on this node
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let query = "<query xmlns='jabber:iq:roster'/>";
    let request = format!("<iq xmlns='jabber:client' type='get' id='all'>{query}</iq>");
    let first = romeo.send_next(there, &request);
    let roster = romeo.read_until(there, first, " id='all'");
    assert!(roster.len() > 1 << 20, "{} bytes", roster.len());
    assert_eq!(roster.matches("</item>").count(), 5);
    assert!(roster.ends_with("</iq></body>"));
    let again = romeo.send_with_rid(there, romeo.rid, "", &request).response();
    assert!(again == roster, "a repeated request has the same response");
}

#[test]
fn session_is_resumed_after_a_kill() {
    simulated!();
    const SM: &str = "urn:xmpp:sm:3";
    let mut nodes = start();
    let mut romeo = Client::authenticate([&nodes.list[0], &nodes.list[1]], "romeo", "secret");
    let bind = "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>bosh</resource></bind>";
    let bind = format!("<iq xmlns='jabber:client' type='set' id='b'>{bind}</iq>");
    romeo.send_next(&nodes.list[0], &bind).response();
    let enable = format!("<enable xmlns='{SM}' resume='true'/>");
    let enabled = romeo.send_next(&nodes.list[0], &enable).response();
    let id = crate::support::resumption::attribute(&enabled, " id");
    let counted = format!(
        "<iq xmlns='jabber:client' type='result' id='none' to='localhost'/><r xmlns='{SM}'/>"
    );
    let request = romeo.send_next(&nodes.list[0], &counted);
    romeo.read_until(&nodes.list[0], request, "h='1'");
    nodes.list[0].kill();
    let node = &nodes.list[1];
    online(node, "juliet").send(message("romeo@localhost/bosh", "Ay me").as_bytes());
    let mut romeo = Client::authenticate([node, node], "romeo", "secret");
    let request = romeo.send_next(node, &format!("<resume xmlns='{SM}' h='0' previd='{id}'/>"));
    let response = request.response();
    assert!(response.contains("<resumed") && response.contains("h='1'"), "{response}");
    if !response.contains("Ay me") {
        let request = romeo.send_next(node, "");
        romeo.read_until(node, request, "Ay me");
    }
}

#[test]
fn unacknowledged_message_is_stored() {
    simulated!();
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    let mut juliet = online(there, "juliet");
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let first = romeo.send_next(here, "");
    juliet.send(message("romeo@localhost", "had").as_bytes());
    romeo.read_until(here, first, "<body>had</body>");
    // the next request acknowledges the message; it was processed when the ping is answered
    let next = romeo.send_next(here, "");
    let ping = "<iq xmlns='jabber:client' type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>";
    let ping = romeo.send_next(there, ping);
    next.response();
    romeo.read_until(here, ping, " id='p'");
    drop(romeo.send_next(here, ""));
    juliet.send(message("romeo@localhost", "lost").as_bytes());
    juliet.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    juliet.read_until(" id='p'");
    here.jabiru(&["kick", "romeo@localhost"], "");
    let mut romeo = Raw::direct(here);
    romeo.bind("romeo", "secret", "tcp");
    romeo.send(b"<presence/>");
    let received = romeo.read_until("</message>");
    assert!(received.contains("<body>lost</body>") && !received.contains("had"), "{received}");
}

#[test]
fn sessions_end_by_request_and_by_error() {
    simulated!();
    let nodes = start();
    let here = &nodes.list[0];
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let waiting = romeo.send_next(here, "");
    wait_for("the session is listed", || here.sessions().len() == 1);
    romeo.rid += 1;
    let unavailable = "<presence xmlns='jabber:client' type='unavailable'/>";
    let end = romeo.send_with_rid(&nodes.list[1], romeo.rid, "type='terminate'", unavailable);
    let responses = [waiting.response(), end.response()];
    assert!(responses.contains(&format!("{BODY_START} type='terminate'/>")), "{responses:?}");
    wait_for("the session ends", || here.sessions().is_empty());
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let waiting = romeo.send_next(here, "");
    romeo.rid += 1;
    let wrong = "<message xmlns='jabber:server'/>";
    let last = romeo.send_with_rid(here, romeo.rid, "", wrong);
    let responses = [waiting.response(), last.response()];
    let error =
        responses.iter().find(|response| response.contains("<stream:error")).expect("an error");
    assert!(error.contains(" type='terminate' condition='remote-stream-error'>"), "{error}");
}

#[test]
fn draining_node_starts_sessions_on_another() {
    simulated!();
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    // the id of a session begins with the id of its node
    let node = |sid: &str| sid.split('-').next().map(str::to_owned);
    let other = node(&create_session(there).1);
    assert_ne!(node(&create_session(here).1), other);
    here.jabiru(&["drain"], "");
    wait_for("sessions begin on the other node", || node(&create_session(here).1) == other);
    let romeo = Client::log_in(&nodes.list, "romeo", "secret");
    assert_eq!(node(&romeo.sid), other);
}

#[test]
fn invalid_requests_are_refused() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let section = "[c2s.websocket]\norigins = [\"https://chat.example\"]";
    nodes.list[0].configure("[c2s.websocket]", section);
    nodes.list[0].start();
    let node = &nodes.list[0];
    let post = |body: &str| http(node, "POST", "", body).response();
    assert!(post("<body>").contains("type='terminate' condition='bad-request'"));
    let unknown = "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='00-1'/>";
    assert!(post(unknown).contains("type='terminate' condition='item-not-found'"));
    let response_head = |method: &str, headers: &str| {
        let received = http(node, method, headers, "").0.read_until_closed();
        received.split("\r\n\r\n").next().expect("a head").to_lowercase()
    };
    assert!(response_head("GET", "").starts_with("http/1.1 405 "));
    let origin = "Origin: https://chat.example\r\n";
    let preflight = response_head("OPTIONS", origin);
    assert!(
        preflight.contains("\r\naccess-control-allow-origin: https://chat.example"),
        "{preflight}"
    );
    assert!(preflight.contains("\r\naccess-control-allow-headers: content-type"), "{preflight}");
    assert!(response_head("POST", "Origin: https://evil.example\r\n").starts_with("http/1.1 403 "));
    let long = "x".repeat(1 << 20);
    let refused = http(node, "POST", "", &long).0.read_until_closed();
    assert!(refused.is_empty() || refused.starts_with("HTTP/1.1 413 "), "{refused}");
}

#[test]
fn strophe_client_chats_over_bosh() {
    let nodes = start();
    let url = |node: &Node| format!("https://localhost:{}/http-bind", node.ports.web);
    let mut strophe = Slix::bosh();
    strophe
        .send_command(&format!("connect r romeo@localhost/garden secret {}", url(&nodes.list[0])));
    assert_eq!(strophe.wait_for("r online"), "r online romeo@localhost/garden");
    let mut juliet = online(&nodes.list[1], "juliet");
    strophe.send_command("say r juliet@localhost But soft, what light");
    assert!(juliet.read_until("</message>").contains("<body>But soft, what light</body>"));
    strophe.send_command(&format!("move r {}", url(&nodes.list[1])));
    for text in ["Ay me", "Romeo, doff thy name"] {
        juliet.send(message("romeo@localhost", text).as_bytes());
        assert_eq!(strophe.wait_for("r heard"), format!("r heard juliet@localhost/tcp {text}"));
    }
    strophe.send_command("close r");
    strophe.wait_for("r offline");
    wait_for("only juliet is left", || nodes.list[1].sessions() == ["juliet@localhost/tcp"]);
}

#[test]
fn session_is_found_before_the_payload_is_read_with_its_limits() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    for node in &mut nodes.list {
        node.configure("[c2s]\n", "[c2s]\ndepth_max = 10\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    let node = &nodes.list[0];
    // the payload is not even well-formed
    let unknown = "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='00-1'><a></body>";
    for path in ["/http-bind", "/http-bind/", "/bosh", "/bosh/"] {
        let response = http_at(node, path, "POST", "", unknown).response();
        assert!(response.contains("condition='item-not-found'"), "{path}: {response}");
    }
    for (payload, condition) in [
        ("<a/>".repeat(10_000), "condition='policy-violation'"),
        ("<a></b>".to_owned(), "condition='bad-request'"),
        // the stream refuses more than 32 elements before the login
        (format!("<a>{}</a>", "<b/>".repeat(32)), "<policy-violation "),
    ] {
        let mut client = Client { sid: create_session(node).1, rid: 100 };
        let response = client.send_next(&nodes.list[1], &payload).response();
        assert!(response.contains(condition), "{condition}: {response}");
    }
    // stanzas before one that is too deep are delivered
    let mut listener = Raw::direct(node);
    listener.bind("romeo", "r0m30", "tcp");
    let mut client = Client::log_in(&nodes.list, "romeo", "r0m30");
    let payload = message("romeo@localhost/tcp", "before") + &"<a>".repeat(100_000);
    let request = client.send_next(node, &payload);
    client.read_until(node, request, "<policy-violation ");
    assert!(listener.read_until("<body>before").contains("<body>before"));
}
