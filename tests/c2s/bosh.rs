//! BOSH, streams over HTTP requests (XEP-0124, XEP-0206): each request may reach any node, and
//! requests and answers may be late, lost or repeated.

use crate::support::raw::Raw;
use crate::support::slix::Slix;
use crate::support::{Node, Nodes, wait_for};

const ANSWER: &str = "<body xmlns='http://jabber.org/protocol/httpbind'";

/// A request that was sent, and whose answer was not read yet.
struct Request(Raw);

impl Request {
    /// The body of the answer.
    #[track_caller]
    fn answer(mut self) -> String {
        let heard = self.0.rest();
        let (head, body) = heard.split_once("\r\n\r\n").expect("a head");
        assert!(head.starts_with("HTTP/1.1 200 "), "{heard}");
        body.to_owned()
    }
}

fn http(node: &Node, method: &str, headers: &str, body: &str) -> Request {
    let mut http = Raw::https(node.ports.web);
    let length = body.len();
    let head = format!(
        "{method} /http-bind HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{headers}\r\n"
    );
    http.say(&[head.as_bytes(), body.as_bytes()].concat());
    Request(http)
}

/// A session, with the number of its last request.
struct Client {
    sid: String,
    rid: u64,
}

impl Client {
    /// Sends a request with this number, which may have been sent before.
    fn repeat(&self, node: &Node, rid: u64, attributes: &str, payload: &str) -> Request {
        let sid = &self.sid;
        let body = format!(
            "<body xmlns='http://jabber.org/protocol/httpbind' rid='{rid}' sid='{sid}' \
             xmlns:xmpp='urn:xmpp:xbosh' {attributes}>{payload}</body>"
        );
        http(node, "POST", "", &body)
    }

    /// Sends the next request.
    fn ask(&mut self, node: &Node, payload: &str) -> Request {
        self.rid += 1;
        self.repeat(node, self.rid, "", payload)
    }

    /// Sends requests until an answer contains this text.
    #[track_caller]
    fn hear(&mut self, node: &Node, first: Request, words: &str) -> String {
        let mut answer = first.answer();
        while !answer.contains(words) {
            assert!(!answer.contains("type="), "{answer}");
            answer = self.ask(node, "").answer();
        }
        answer
    }

    /// Logs in. The requests go alternately to two nodes.
    #[track_caller]
    fn log_in(nodes: &[Node], user: &str, password: &str) -> Client {
        use base64::Engine as _;
        let (first, sid) = begin(&nodes[0]);
        assert!(first.contains("<mechanism>PLAIN</mechanism>"), "{first}");
        assert!(first.contains(" from='localhost'"), "{first}");
        let mut client = Client { sid, rid: 100 };
        let plain = format!("\0{user}\0{password}");
        let plain = base64::engine::general_purpose::STANDARD.encode(plain);
        let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
        let auth = format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>");
        let answer = client.ask(&nodes[1], &auth).answer();
        assert!(answer.contains("<success "), "{answer}");
        client.rid += 1;
        let restart = "xmpp:restart='true'";
        let answer = client.repeat(&nodes[0], client.rid, restart, "").answer();
        assert!(answer.contains("urn:ietf:params:xml:ns:xmpp-bind"), "{answer}");
        let bind =
            "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>bosh</resource></bind>";
        let bind = format!("<iq xmlns='jabber:client' type='set' id='b'>{bind}</iq>");
        let answer = client.ask(&nodes[1], &bind).answer();
        assert!(answer.contains(&format!("<jid>{user}@localhost/bosh</jid>")), "{answer}");
        let answer = client.ask(&nodes[0], "<presence xmlns='jabber:client'/>").answer();
        assert!(answer.contains("<presence "), "{answer}");
        client
    }
}

/// Begins a session with request 100. Returns the answer and the id of the session.
#[track_caller]
fn begin(node: &Node) -> (String, String) {
    let begin = "<body xmlns='http://jabber.org/protocol/httpbind' rid='100' to='localhost' \
        wait='60' hold='1' ver='1.6' xmpp:version='1.0' xmlns:xmpp='urn:xmpp:xbosh'/>";
    let first = http(node, "POST", "", begin).answer();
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
    client.say(b"<presence/>");
    client.hear("<presence");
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
    let second = romeo.repeat(here, rid + 2, "", &message(to, "2"));
    let first = romeo.repeat(there, rid + 1, "", &message(to, "1"));
    assert_eq!(first.answer(), format!("{ANSWER}/>"));
    let heard = juliet.hear("<body>2</body>");
    assert!(heard.contains("<body>1</body>"), "{heard}");
    // the client has not received the answer, and repeats the request
    let again = romeo.repeat(here, rid + 1, "", &message(to, "1")).answer();
    assert_eq!(again, format!("{ANSWER}/>"));
    juliet.say(message("romeo@localhost", "a").as_bytes());
    romeo.rid += 2;
    let answer = romeo.hear(here, second, "<body>a</body>");
    assert_eq!(romeo.repeat(there, romeo.rid, "", "").answer(), answer);
    // the connection of a request is lost while it waits
    drop(romeo.ask(here, ""));
    juliet.say(message("romeo@localhost", "b").as_bytes());
    let again = romeo.repeat(here, romeo.rid, "", "");
    romeo.hear(there, again, "<body>b</body>");
    // a request number outside the window ends the session
    let answer = romeo.repeat(there, romeo.rid + 9, "", "").answer();
    assert!(answer.contains("type='terminate' condition='item-not-found'"), "{answer}");
    let answer = romeo.ask(here, &message(to, "3")).answer();
    assert!(answer.contains("condition='item-not-found'"), "{answer}");
    wait_for("it is gone", || here.sessions() == ["juliet@localhost/tcp"]);
    let heard = juliet.gather();
    assert!(!heard.contains("<body>"), "nothing came twice: {heard}");
}

#[test]
fn answer_through_another_node_may_be_long() {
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
        phone.say(format!("<iq type='set' id='s{contact}'>{query}</iq>").as_bytes());
        let answer = phone.hear(&format!(" id='s{contact}'"));
        assert!(!answer.contains("type='error'"), "{answer}");
    }
    // the session is on this node
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let query = "<query xmlns='jabber:iq:roster'/>";
    let ask = format!("<iq xmlns='jabber:client' type='get' id='all'>{query}</iq>");
    let first = romeo.ask(there, &ask);
    let roster = romeo.hear(there, first, " id='all'");
    assert!(roster.len() > 1 << 20, "{} bytes", roster.len());
    assert_eq!(roster.matches("</item>").count(), 5);
    assert!(roster.ends_with("</iq></body>"));
    let again = romeo.repeat(there, romeo.rid, "", &ask).answer();
    assert!(again == roster, "a repeated request has the same answer");
}

#[test]
fn unacknowledged_message_is_stored() {
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    let mut juliet = online(there, "juliet");
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let first = romeo.ask(here, "");
    juliet.say(message("romeo@localhost", "had").as_bytes());
    romeo.hear(here, first, "<body>had</body>");
    // the next request acknowledges the message; it was processed when the ping is answered
    let next = romeo.ask(here, "");
    let ping = "<iq xmlns='jabber:client' type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>";
    let ping = romeo.ask(there, ping);
    next.answer();
    romeo.hear(here, ping, " id='p'");
    drop(romeo.ask(here, ""));
    juliet.say(message("romeo@localhost", "lost").as_bytes());
    juliet.say(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    juliet.hear(" id='p'");
    here.jabiru(&["kick", "romeo@localhost"], "");
    let mut romeo = Raw::direct(here);
    romeo.bind("romeo", "secret", "tcp");
    romeo.say(b"<presence/>");
    let heard = romeo.hear("</message>");
    assert!(heard.contains("<body>lost</body>") && !heard.contains("had"), "{heard}");
}

#[test]
fn sessions_end_by_request_and_by_error() {
    let nodes = start();
    let here = &nodes.list[0];
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let waiting = romeo.ask(here, "");
    wait_for("it waits", || here.sessions().len() == 1);
    romeo.rid += 1;
    let bye = "<presence xmlns='jabber:client' type='unavailable'/>";
    let end = romeo.repeat(&nodes.list[1], romeo.rid, "type='terminate'", bye);
    let answers = [waiting.answer(), end.answer()];
    assert!(answers.contains(&format!("{ANSWER} type='terminate'/>")), "{answers:?}");
    wait_for("he has gone", || here.sessions().is_empty());
    let mut romeo = Client::log_in(&nodes.list, "romeo", "secret");
    let waiting = romeo.ask(here, "");
    romeo.rid += 1;
    let wrong = "<message xmlns='jabber:server'/>";
    let last = romeo.repeat(here, romeo.rid, "", wrong);
    let answers = [waiting.answer(), last.answer()];
    let error = answers.iter().find(|answer| answer.contains("<stream:error")).expect("an error");
    assert!(error.contains(" type='terminate' condition='remote-stream-error'>"), "{error}");
}

#[test]
fn draining_node_starts_sessions_on_another() {
    let nodes = start();
    let [here, there] = &nodes.list[..] else { panic!("two nodes") };
    // the id of a session begins with the id of its node
    let node = |sid: &str| sid.split('-').next().map(str::to_owned);
    let other = node(&begin(there).1);
    assert_ne!(node(&begin(here).1), other);
    here.jabiru(&["drain"], "");
    wait_for("sessions begin elsewhere", || node(&begin(here).1) == other);
    let romeo = Client::log_in(&nodes.list, "romeo", "secret");
    assert_eq!(node(&romeo.sid), other);
}

#[test]
fn invalid_requests_are_refused() {
    let mut nodes = Nodes::prepare(1, "");
    let section = "[c2s.websocket]\norigins = [\"https://chat.example\"]";
    nodes.list[0].configure("[c2s.websocket]", section);
    nodes.list[0].start();
    let node = &nodes.list[0];
    let post = |body: &str| http(node, "POST", "", body).answer();
    assert!(post("<body>").contains("type='terminate' condition='bad-request'"));
    let unknown = "<body xmlns='http://jabber.org/protocol/httpbind' rid='1' sid='00-1'/>";
    assert!(post(unknown).contains("type='terminate' condition='item-not-found'"));
    let asked = |method: &str, headers: &str| {
        let heard = http(node, method, headers, "").0.rest();
        heard.split("\r\n\r\n").next().expect("a head").to_lowercase()
    };
    assert!(asked("GET", "").starts_with("http/1.1 405 "));
    let page = "Origin: https://chat.example\r\n";
    let may = asked("OPTIONS", page);
    assert!(may.contains("\r\naccess-control-allow-origin: https://chat.example"), "{may}");
    assert!(may.contains("\r\naccess-control-allow-headers: content-type"), "{may}");
    assert!(asked("POST", "Origin: https://evil.example\r\n").starts_with("http/1.1 403 "));
    let long = "x".repeat(1 << 20);
    let refused = http(node, "POST", "", &long).0.rest();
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
    assert!(juliet.hear("</message>").contains("<body>But soft, what light</body>"));
    strophe.send_command(&format!("move r {}", url(&nodes.list[1])));
    for words in ["Ay me", "Romeo, doff thy name"] {
        juliet.say(message("romeo@localhost", words).as_bytes());
        assert_eq!(strophe.wait_for("r heard"), format!("r heard juliet@localhost/tcp {words}"));
    }
    strophe.send_command("close r");
    strophe.wait_for("r offline");
    wait_for("only juliet is left", || nodes.list[1].sessions() == ["juliet@localhost/tcp"]);
}
