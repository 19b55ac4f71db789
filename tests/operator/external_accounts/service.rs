//! An HTTP service with accounts, as an operator would write one.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::{Arc, Mutex};

use jabiru_host::net::blocking::{TcpListener, TcpStream};
use serde_json::{Value, json};

/// How the service answers the next requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behavior {
    Normal,
    /// Reads the request and never answers.
    NoResponse,
    /// Answers with HTML instead of JSON.
    InvalidResponse,
    /// Closes the connection.
    Disconnect,
    /// Answers with this status and body.
    Fixed(&'static str, &'static str),
}

pub(crate) struct State {
    pub(crate) behavior: Behavior,
    pub(crate) accounts: BTreeMap<String, String>,
    /// The `question` field of each request so far.
    pub(crate) questions: Vec<String>,
    /// Connections whose requests are not answered.
    waiting: Vec<TcpStream>,
}

pub(crate) struct HttpService {
    pub(crate) port: u16,
    pub(crate) state: Arc<Mutex<State>>,
}

impl HttpService {
    pub(crate) fn start(accounts: &[(&str, &str)]) -> HttpService {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let accounts = accounts.iter().map(|(name, password)| ((*name).into(), (*password).into()));
        let (accounts, questions, waiting) = (accounts.collect(), Vec::new(), Vec::new());
        let state = Arc::new(Mutex::new(State {
            behavior: Behavior::Normal,
            accounts,
            questions,
            waiting,
        }));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for tcp in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&shared);
                std::thread::spawn(move || while serve(&tcp, &state).is_some() {});
            }
        });
        HttpService { port, state }
    }

    pub(crate) fn set(&self, behavior: Behavior) {
        self.state.lock().expect("no panic").behavior = behavior;
    }

    /// Number of requests with this `question` field.
    pub(crate) fn count(&self, question: &str) -> usize {
        let state = self.state.lock().expect("no panic");
        state.questions.iter().filter(|one| *one == question).count()
    }
}

/// Answers one request.
fn serve(tcp: &TcpStream, state: &Mutex<State>) -> Option<()> {
    let mut reader = BufReader::new(tcp);
    let (mut length, mut has_secret) = (0, false);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        let (name, value) = line.split_once(':').unwrap_or((line.trim(), ""));
        match name.to_lowercase().as_str() {
            "content-length" => length = value.trim().parse().ok()?,
            "authorization" => has_secret = value.trim() == "Bearer s3cret",
            "" => break,
            _ => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let request: Value = serde_json::from_slice(&body).unwrap_or_default();
    let mut state = state.lock().expect("no panic");
    let field = |name: &str| request[name].as_str().unwrap_or_default().to_owned();
    state.questions.push(field("question"));
    let (status, answer) = match state.behavior {
        Behavior::Disconnect => return None,
        Behavior::NoResponse => {
            state.waiting.push(tcp.try_clone().ok()?);
            return None;
        }
        Behavior::InvalidResponse => ("200 OK", "<html>It works!</html>".to_owned()),
        Behavior::Fixed(status, body) => (status, body.to_owned()),
        Behavior::Normal if !has_secret => ("401 Unauthorized", String::new()),
        Behavior::Normal => {
            let answer = state.answer(&field("question"), field("account"), field("password"));
            ("200 OK", json!({"answer": answer}).to_string())
        }
    };
    drop(state);
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", answer.len());
    (&*tcp).write_all((head + &answer).as_bytes()).ok()
}

impl State {
    fn answer(&mut self, question: &str, account: String, password: String) -> &'static str {
        match (question, self.accounts.get(&account)) {
            ("login", Some(known)) if *known == password => "yes",
            ("login", Some(_)) => "no",
            ("exists", Some(_)) => "yes",
            ("register", Some(_)) => "no",
            ("register", None) | ("set-password", Some(_)) => {
                self.accounts.insert(account, password);
                "yes"
            }
            ("remove", Some(_)) => {
                self.accounts.remove(&account);
                "yes"
            }
            _ => "unknown",
        }
    }
}
