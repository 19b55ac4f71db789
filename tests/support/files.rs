//! Uploads and downloads of files by HTTPS.

use super::deadline::Deadline;
use super::raw::Raw;
use super::{Node, STEP_TIME_MAX};

/// An HTTP response. The header is in lower case.
pub struct Response {
    pub head: String,
    pub body: Vec<u8>,
}

impl Response {
    pub fn status(&self) -> u16 {
        let status = self.head.split(' ').nth(1).expect("a status");
        status.parse().expect("a number")
    }

    pub fn header(&self, name: &str) -> &str {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(": "));
        lines.find(|(one, _)| *one == name).map(|(_, value)| value).unwrap_or_default()
    }
}

/// Sends a request for a URL to this node, whichever node the URL names.
pub fn send_request(node: &Node, method: &str, url: &str, headers: &str, body: &[u8]) -> Response {
    let http = Raw::https_at((node.placement.host, node.ports.web).into());
    exchange(http, method, url, headers, body)
}

pub fn send_request_to(port: u16, method: &str, url: &str, headers: &str, body: &[u8]) -> Response {
    exchange(Raw::https(port), method, url, headers, body)
}

pub fn exchange(mut http: Raw, method: &str, url: &str, headers: &str, body: &[u8]) -> Response {
    let path = url.splitn(4, '/').nth(3).expect("a path");
    let head = format!("{method} /{path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
    http.send(&[head.as_bytes(), body].concat());
    let deadline = Deadline::after(STEP_TIME_MAX);
    let (mut received, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    while let Ok(count @ 1..) = deadline.limit(http.tcp()).and_then(|()| http.read(&mut buffer)) {
        received.extend_from_slice(&buffer[..count]);
    }
    let end = received.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("a head") + 4;
    let body = received.split_off(end);
    Response { head: String::from_utf8(received).expect("text").to_lowercase(), body }
}

pub fn put(node: &Node, url: &str, body: &[u8]) -> u16 {
    send_request(node, "PUT", url, &format!("Content-Length: {}\r\n", body.len()), body).status()
}

pub fn get(node: &Node, url: &str) -> Response {
    send_request(node, "GET", url, "", b"")
}
