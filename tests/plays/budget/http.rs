//! Large HTTP requests: for each operation in the node's description of its API, and for the pages
//! of the other ports.

use std::collections::BTreeSet;

use jabiru_host::net::blocking::TcpStream;
use serde_json::{Value, json};

use super::world::{HALL, World};
use crate::support::STEP_TIME_MAX;
use crate::support::raw::Raw;

/// Size of a request's head, just within the limit of the port for web clients.
const HEAD_BYTES: usize = 15 << 10;

/// Size of a body, just within the limit of the API.
const BODY_BYTES: usize = 60 << 10;

/// A port that speaks HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpPort {
    Web,
    Admin,
    Api,
    ApiWithToken,
}

/// An HTTP request.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    port: HttpPort,
    method: String,
    target: String,
    headers: String,
    body: String,
}

impl HttpRequest {
    fn new(port: HttpPort, method: &str, target: &str) -> Self {
        let (method, target) = (method.to_uppercase(), target.to_owned());
        Self { port, method, target, headers: String::new(), body: String::new() }
    }

    /// Sends it on a new connection, and returns the response. `token` is for the API.
    pub fn send(&self, world: &World, token: &str) -> String {
        let plain = |port: u16| {
            let tcp = TcpStream::connect(("127.0.0.1", port)).expect("the port is open");
            tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
            Raw::Plain(tcp)
        };
        let mut raw = match self.port {
            HttpPort::Web => Raw::https(world.node().ports.web),
            HttpPort::Admin => plain(world.node().ports.http),
            HttpPort::Api | HttpPort::ApiWithToken => plain(world.api_port),
        };
        let Self { method, target, headers, body, .. } = self;
        let token = if self.port == HttpPort::ApiWithToken { token } else { "none" };
        let text = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n{headers}\r\n{body}",
            body.len()
        );
        raw.send(text.as_bytes());
        raw.read_until_closed()
    }

    /// The request with each part that all requests have made large.
    fn inflated(&self) -> Vec<(String, HttpRequest)> {
        let target = &self.target;
        let line = format!("X-Forwarded-For: {}\r\n", "127.0.0.1,".repeat(HEAD_BYTES / 1_000));
        let with_target = |target: String| Self { target, ..self.clone() };
        vec![
            ("path".into(), with_target(format!("{target}{}", "%EF%B7%BA".repeat(HEAD_BYTES / 9)))),
            ("query".into(), with_target(format!("{target}?{}", "a=b&".repeat(HEAD_BYTES / 4)))),
            ("headers".into(), Self { headers: line.repeat(85), ..self.clone() }),
            ("nesting".into(), Self { body: "{\"a\":".repeat(BODY_BYTES / 5), ..self.clone() }),
            ("form".into(), Self { body: "username=%41&".repeat(900), ..self.clone() }),
        ]
    }
}

/// The node's description of its API.
fn description(world: &World) -> Value {
    let response = HttpRequest::new(HttpPort::Api, "GET", "/api/v1/openapi.json").send(world, "");
    serde_json::from_str(response.split_once("\r\n\r\n").expect("a head").1).expect("JSON")
}

/// Path, method and description of each operation.
fn operations(description: &Value) -> impl Iterator<Item = (&String, &String, &Value)> {
    let paths = description["paths"].as_object().expect("paths").iter();
    paths.flat_map(|(path, methods)| {
        let methods = methods.as_object().expect("methods").iter();
        methods.map(move |(method, operation)| (path, method, operation))
    })
}

/// Creates a token with all scopes.
pub fn token(world: &World) -> String {
    let description = description(world);
    let schemes = operations(&description).filter_map(|(_, _, one)| one["security"][0].as_object());
    let scopes = schemes.flat_map(|scheme| scheme.values().filter_map(Value::as_array).flatten());
    let scopes: BTreeSet<&str> = scopes.filter_map(Value::as_str).collect();
    let scopes = scopes.into_iter().flat_map(|scope| ["--scope", scope]);
    let args: Vec<&str> = ["api", "token", "add", "budget"].into_iter().chain(scopes).collect();
    world.node().jabiru(&args, "").trim().to_owned()
}

/// All requests, each with a description.
pub fn requests(world: &World) -> Vec<(String, HttpRequest)> {
    let invitation = world.node().jabiru(&["invite", "--domain", "localhost"], "");
    let invitation = invitation.split_whitespace().find_map(|word| word.split_once("/invite/"));
    let invitation = format!("/invite/{}", invitation.expect("a link").1);
    let mut all = Vec::new();
    let mut add = |name: &str, request: &HttpRequest, more: Vec<(String, HttpRequest)>| {
        let HttpRequest { port, method, .. } = request;
        for (part, request) in request.inflated().into_iter().chain(more) {
            all.push((format!("{port:?}: {method} {name}: {part}"), request));
        }
    };
    for (port, method, path) in [
        (HttpPort::Web, "GET", "/.well-known/host-meta"),
        (HttpPort::Web, "GET", "/xmpp-websocket"),
        (HttpPort::Web, "GET", "/upload/a/"),
        (HttpPort::Web, "PUT", "/upload/a/"),
        (HttpPort::Web, "GET", &invitation),
        (HttpPort::Web, "POST", &invitation),
        (HttpPort::Web, "POST", "/bosh"),
        (HttpPort::Admin, "GET", "/"),
        (HttpPort::Admin, "GET", "/metrics"),
        (HttpPort::Api, "POST", "/api/v1/accounts"),
    ] {
        let name = if path == invitation { "/invite/" } else { path };
        add(name, &HttpRequest::new(port, method, path), Vec::new());
    }
    let description = description(world);
    for (path, method, operation) in operations(&description) {
        // nothing that other requests need is deleted
        let room = if method == "delete" { "none@conference.localhost" } else { HALL };
        let segments = path.trim_start_matches("/api/v1").split('/').map(|segment| match segment {
            "{room}" => room.to_owned(),
            "{group}" => "large".to_owned(),
            _ if segment.starts_with('{') => "spare@localhost".to_owned(),
            _ => segment.to_owned(),
        });
        let target = format!("/api/v1{}", segments.collect::<Vec<_>>().join("/"));
        let request = HttpRequest::new(HttpPort::ApiWithToken, method, &target);
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let bodies = large_bodies(&description, schema).into_iter();
        let bodies = bodies.map(|(name, body)| (name, HttpRequest { body, ..request.clone() }));
        let unchanged = ("unchanged".to_owned(), request.clone());
        add(path, &request, bodies.chain([unchanged]).collect());
    }
    all
}

/// For each text or list in the schema of a body, a body in which it is as large as possible.
fn large_bodies(description: &Value, schema: &Value) -> Vec<(String, String)> {
    let pointer = schema["$ref"].as_str().and_then(|reference| reference.strip_prefix('#'));
    let schema = pointer.and_then(|pointer| description.pointer(pointer)).unwrap_or(schema);
    let Some(properties) = schema["properties"].as_object() else { return Vec::new() };
    let is = |property: &Value, kind: &str| property["type"].to_string().contains(kind);
    let is_required = |name: &str| schema["required"].to_string().contains(&format!("\"{name}\""));
    let mut small = json!({});
    for (name, property) in properties {
        small[name] = match property {
            // a purge only counts
            _ if is(property, "boolean") => json!(true),
            _ if !is_required(name) => continue,
            _ if is(property, "integer") => json!(1),
            _ if is(property, "array") => json!([]),
            _ if name == "name" => json!("large"),
            _ => json!("spare@localhost"),
        };
    }
    let large = properties.iter().filter_map(|(name, property)| {
        let mut body = small.clone();
        body[name] = match property {
            _ if is(property, "array") => {
                (0..BODY_BYTES / 18).map(|number| format!("m{number}@localhost")).collect()
            }
            _ if is(property, "string") => json!("\u{fdfa}".repeat(BODY_BYTES / 3) + "@localhost"),
            _ => return None,
        };
        Some((name.clone(), body.to_string()))
    });
    large.collect()
}
