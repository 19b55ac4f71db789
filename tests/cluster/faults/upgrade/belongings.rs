//! The data that an account has besides its messages: vCard, private XML, block list and roster.

use crate::support::raw::Raw;
use crate::support::{Node, STEP_TIME_MAX};

/// What is stored, and a part of the answer that then contains it.
const SET_REQUESTS: [(&str, &str); 3] = [
    ("<vCard xmlns='vcard-temp'><FN>Romeo Montague</FN></vCard>", "<FN>Romeo Montague</FN>"),
    (
        "<query xmlns='jabber:iq:private'><notes xmlns='urn:x:notes'>by the wall</notes></query>",
        "by the wall</notes>",
    ),
    (
        "<block xmlns='urn:xmpp:blocking'><item jid='tybalt@example.org'/></block>",
        "tybalt@example.org",
    ),
];

const GET_REQUESTS: [&str; 4] = [
    "<vCard xmlns='vcard-temp'/>",
    "<query xmlns='jabber:iq:private'><notes xmlns='urn:x:notes'/></query>",
    "<blocklist xmlns='urn:xmpp:blocking'/>",
    "<query xmlns='jabber:iq:roster'/>",
];

/// The data of one account.
pub struct AccountData {
    user: String,
    /// The answers to the requests in [`GET_REQUESTS`].
    answers: Vec<String>,
}

impl AccountData {
    /// Stores data for a user at a node.
    pub fn store(node: &Node, user: &str) -> AccountData {
        let mut raw = Raw::direct(node);
        raw.bind(user, user, "home");
        for (request, _) in SET_REQUESTS {
            let response = send_iq(&mut raw, "set", request);
            assert!(response.contains("type='result'"), "{response}");
        }
        let answers = fetch_all(&mut raw);
        for ((_, part), answer) in SET_REQUESTS.iter().zip(&answers) {
            assert!(answer.contains(part), "{answer}");
        }
        AccountData { user: user.to_owned(), answers }
    }

    /// Checks that a node has the same data.
    #[track_caller]
    pub fn check_at(&self, node: &Node) {
        let mut raw = Raw::direct(node);
        raw.bind(&self.user, &self.user, "home");
        assert_eq!(fetch_all(&mut raw), self.answers, "{}", node.name);
    }
}

fn fetch_all(raw: &mut Raw) -> Vec<String> {
    GET_REQUESTS.iter().map(|request| send_iq(raw, "get", request)).collect()
}

/// Sends a request, and returns the answer.
fn send_iq(raw: &mut Raw, kind: &str, request: &str) -> String {
    raw.send(format!("<iq type='{kind}' id='asked'>{request}</iq>").as_bytes());
    read_answer(raw)
}

/// Returns the answer to the request with the id `asked`.
pub(super) fn read_answer(raw: &mut Raw) -> String {
    let mut received = String::new();
    let begin = std::time::Instant::now();
    // a roster push may come before the answer, and the answer may be empty
    loop {
        let at = received.find("id='asked'").and_then(|at| received[..at].rfind("<iq"));
        let answer = at.map(|at| &received[at..]);
        let end = answer.and_then(|answer| crate::support::wire::element_end(answer.as_bytes()));
        if let (Some(answer), Some(end)) = (answer, end) {
            return answer[..end].to_owned();
        }
        let is_open = raw.read_more(&mut received) && begin.elapsed() < STEP_TIME_MAX;
        assert!(is_open, "no answer: {received}");
    }
}
