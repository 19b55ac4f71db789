//! File upload (XEP-0363): each node accepts and serves all files, also when another one is killed.

use jabiru_simulator::simulated;

use crate::support::files::{get, put, send_request, send_request_to};
use crate::support::postgres::{self, Postgres};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes};

const UPLOAD: &str = "urn:xmpp:http:upload:0";

/// Requests an upload slot, and returns the response.
fn request_slot(client: &mut Raw, size: usize, name: &str, media_type: &str) -> String {
    let request = format!(
        "<request xmlns='{UPLOAD}' filename='{name}' size='{size}' content-type='{media_type}'/>"
    );
    client.send(format!("<iq type='get' id='u' to='localhost'>{request}</iq>").as_bytes());
    client.read_until("</iq>")
}

pub(crate) fn slot(client: &mut Raw, size: usize, name: &str, media_type: &str) -> String {
    url_of(&request_slot(client, size, name, media_type))
}

#[track_caller]
fn url_of(received: &str) -> String {
    let url = |method: &str| {
        let rest = received.split(&format!("<{method} url='")).nth(1);
        rest.and_then(|rest| rest.split('\'').next()).unwrap_or_else(|| panic!("{received}"))
    };
    assert_eq!(url("put"), url("get"));
    url("get").to_owned()
}

fn romeo(nodes: &Nodes) -> Raw {
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");
    romeo
}

/// Uploads and downloads a large file through the proxy at this port.
pub(super) fn check_transfer(nodes: &Nodes, port: u16) {
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "hall");
    let video = vec![7; 3_000_000];
    let url = slot(&mut romeo, video.len(), "a.mp4", "video/mp4");
    let headers = format!("Content-Length: {}\r\nConnection: close\r\n", video.len());
    assert_eq!(send_request_to(port, "PUT", &url, &headers, &video).status(), 201);
    assert!(send_request_to(port, "GET", &url, "Connection: close\r\n", b"").body == video);
}

#[test]
fn uploaded_file_survives_its_node() {
    let mut nodes = Nodes::start(3);
    let mut romeo = romeo(&nodes);
    // a file that is stored in several parts
    let video: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    let url = slot(&mut romeo, video.len(), "très cool.mp4", "video/mp4");
    let port = nodes.list[0].ports.web;
    assert!(url.starts_with(&format!("https://localhost:{port}/upload/")), "{url}");
    assert!(url.ends_with("/tr%C3%A8s%20cool.mp4"), "{url}");
    assert_eq!(get(&nodes.list[0], &url).status(), 404);
    assert_eq!(put(&nodes.list[1], &url, &video), 201);
    nodes.list[1].kill();
    // one of the nodes has the file, and the other fetches it from there
    for node in [&nodes.list[2], &nodes.list[0]] {
        let download = get(node, &url);
        assert_eq!((download.status(), download.header("content-type")), (200, "video/mp4"));
        assert!(download.body == video, "{} bytes received", download.body.len());
        assert_eq!(put(node, &url, &video), 409);
    }
    let head = send_request(&nodes.list[0], "HEAD", &url, "", b"");
    assert_eq!((head.header("content-length"), head.body.len()), ("1000000", 0));
    let part = send_request(&nodes.list[2], "GET", &url, "Range: bytes=300000-300002\r\n", b"");
    assert_eq!(part.status(), 206);
    assert_eq!(part.header("content-range"), "bytes 300000-300002/1000000");
    assert!(part.body == video[300_000..300_003], "{:?}", part.body);
}

#[test]
fn only_granted_uploads_are_accepted_once() {
    simulated!();
    let nodes = Nodes::start(2);
    let [here, there] = [&nodes.list[0], &nodes.list[1]];
    let mut romeo = romeo(&nodes);
    let url = slot(&mut romeo, 5, "a.html", "text/html");
    let (before, name) = url.rsplit_once('/').expect("a name");
    let forged = format!("{}A/{name}", &before[..before.len() - 1]);
    let forged = if forged == url { format!("{before}A/{name}") } else { forged };
    for (url, headers, body, status) in [
        (&forged, "Content-Length: 5\r\n", "12345", 404),
        (&format!("{before}/../../../../etc/passwd"), "Content-Length: 4\r\n", "1234", 400),
        (&"https://localhost/upload/".into(), "Content-Length: 5\r\n", "12345", 404),
        (&"https://localhost/upload/../a".into(), "Content-Length: 5\r\n", "12345", 404),
        (&url, "Content-Length: 4\r\n", "1234", 400),
        (&url, "Content-Length: 6\r\n", "123456", 400),
        (&url, "Transfer-Encoding: chunked\r\n", "5\r\n12345\r\n0\r\n\r\n", 411),
    ] {
        let response = send_request(there, "PUT", url, headers, body.as_bytes());
        assert_eq!(response.status(), status, "{url} {headers}");
    }
    // an interrupted upload stores nothing
    let mut broken = Raw::https(there.ports.web);
    let path = url.splitn(4, '/').nth(3).expect("a path");
    let half = format!("PUT /{path} HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\n12");
    broken.send(half.as_bytes());
    drop(broken);
    assert_eq!(get(there, &url).status(), 404);
    assert_eq!(put(there, &url, b"<html"), 201);
    for node in [here, there] {
        assert_eq!(put(node, &url, b"other"), 409);
        let download = get(node, &url);
        assert_eq!((download.status(), &download.body[..]), (200, &b"<html"[..]));
        for (name, value) in [
            ("content-disposition", "attachment"),
            ("x-content-type-options", "nosniff"),
            ("access-control-allow-origin", "*"),
        ] {
            assert_eq!(download.header(name), value, "{}", download.head);
        }
        let policy = download.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
    }
    // avatars may be cached for a year
    let request = format!(
        "<request xmlns='{UPLOAD}' filename='a.avif' size='5' content-type='image/avif'>\
         <profile xmlns='urn:xmpp:http:upload:purpose:0'/></request>"
    );
    romeo.send(format!("<iq type='get' id='u' to='localhost'>{request}</iq>").as_bytes());
    let avatar = url_of(&romeo.read_until("</iq>"));
    assert_eq!(put(here, &avatar, b"12345"), 201);
    let max_age = |url| {
        let download = get(there, url);
        let age = download.header("cache-control").split("max-age=").nth(1).expect("an age");
        age.split(',').next().and_then(|age| age.parse().ok()).unwrap_or(0_u64)
    };
    assert!(max_age(&avatar) > 364 * 86_400 && max_age(&url) <= 30 * 86_400);
    let preflight = send_request(here, "OPTIONS", &url, "Origin: https://a.example\r\n", b"");
    assert_eq!((preflight.status(), preflight.header("access-control-allow-origin")), (200, "*"));
    assert!(preflight.header("access-control-allow-methods").contains("put"), "{}", preflight.head);
    assert_eq!(send_request(here, "DELETE", &url, "", b"").status(), 405);
}

#[test]
fn limits_are_announced_and_enforced() {
    simulated!();
    let limits = "[upload]\nfile_bytes_max = \"1KiB\"\naccount_bytes_per_day_max = \"2KiB\"";
    let nodes = Nodes::start_with(2, limits);
    let mut romeo = romeo(&nodes);
    let info = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    romeo.send(format!("<iq type='get' id='i' to='localhost'>{info}</iq>").as_bytes());
    let info = romeo.read_until("</iq>");
    assert!(info.contains("<identity category='store' type='file'/>"), "{info}");
    let form = format!(
        "<field var='FORM_TYPE' type='hidden'><value>{UPLOAD}</value></field>\
         <field var='max-file-size'><value>1024</value></field>"
    );
    assert!(info.contains(&form), "{info}");
    let mut check_response = |size, name, expected: &[&str]| {
        let received = request_slot(&mut romeo, size, name, "");
        assert!(expected.iter().all(|text| received.contains(text)), "{received}");
    };
    check_response(0, "a", &["<bad-request "]);
    let large = "<max-file-size>1024</max-file-size></file-too-large>";
    check_response(1_025, "a", &["type='modify'", "<not-acceptable ", large]);
    check_response(1_000, "a", &["<slot "]);
    // the home node of the account counts the uploads of all nodes
    let mut other = Raw::direct(&nodes.list[1]);
    other.bind("romeo", "r0m30", "hall");
    slot(&mut other, 1_000, "b", "");
    let retry = format!("<retry xmlns='{UPLOAD}' stamp='");
    check_response(1_000, "c", &["type='wait'", "<resource-constraint ", &retry, "T00:00:00Z'/>"]);
}

#[test]
fn quota_counts_files_after_a_restart() {
    simulated!();
    let limits = "[upload]\nfile_bytes_max = \"100KiB\"\n\
        [c2s.per_account]\nfiles_bytes_max = \"250KiB\"";
    let mut nodes = Nodes::start_with(1, limits);
    let mut sender = romeo(&nodes);
    for name in ["a", "b"] {
        let url = slot(&mut sender, 100_000, name, "");
        assert_eq!(put(&nodes.list[0], &url, &vec![1; 100_000]), 201);
    }
    nodes.list[0].stop();
    nodes.list[0].start();
    let mut sender = Raw::direct(&nodes.list[0]);
    sender.bind("romeo", "r0m30", "garden");
    let received = request_slot(&mut sender, 100_000, "c", "");
    assert!(
        received.contains("<resource-constraint ") && received.contains("<retry "),
        "{received}"
    );
    slot(&mut sender, 50_000, "c", "");
}

#[test]
fn file_limit_is_at_most_the_account_quota() {
    simulated!();
    let limits = "[upload]\nfile_bytes_max = \"100KiB\"\n\
        [c2s.per_account]\nfiles_bytes_max = \"50KiB\"";
    let nodes = Nodes::start_with(1, limits);
    let received = request_slot(&mut romeo(&nodes), 51_201, "a", "");
    assert!(received.contains("<max-file-size>51200</max-file-size>"), "{received}");
}

#[test]
fn node_with_a_nearly_full_disk_refuses_files() {
    let mut nodes = Nodes::prepare(3, "[upload]\nfree_bytes_min = \"0B\"\n");
    nodes.list[2].configure("free_bytes_min = \"0B\"", "free_bytes_min = \"1000000GiB\"");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let mut sender = romeo(&nodes);
    let url = slot(&mut sender, 5, "a.txt", "text/plain");
    assert_eq!(put(&nodes.list[2], &url, b"12345"), 507);
    // another node accepts it, and a second one has a copy
    assert_eq!(put(&nodes.list[0], &url, b"12345"), 201);
    assert_eq!(get(&nodes.list[1], &url).body, b"12345");
    assert_eq!(get(&nodes.list[2], &url).status(), 503);
    let mut sender = Raw::direct(&nodes.list[2]);
    sender.bind("romeo", "r0m30", "hall");
    let received = request_slot(&mut sender, 5, "b.txt", "");
    let expected =
        ["type='wait'", "<resource-constraint ", "this server has no space for files now"];
    assert!(expected.iter().all(|text| received.contains(text)), "{received}");
    assert!(nodes.list[2].log().contains("uploads are refused"));
}

#[test]
fn ambiguous_media_type_is_served_as_binary() {
    simulated!();
    let nodes = Nodes::start(1);
    let mut romeo = romeo(&nodes);
    let url = slot(&mut romeo, 1, "a.png", "image/png, text/html");
    assert_eq!(put(&nodes.list[0], &url, b"<"), 201);
    let download = get(&nodes.list[0], &url);
    assert_eq!(download.header("content-type"), "application/octet-stream");
    assert_eq!(download.header("content-disposition"), "attachment");
    assert!(
        download.header("content-security-policy").contains("form-action 'none'"),
        "{}",
        download.head
    );
}

#[test]
fn daily_quota_outlasts_each_node() {
    simulated!();
    check_daily_quota("");
}

#[test]
fn daily_quota_outlasts_each_node_in_a_database() {
    let server = Postgres::start();
    check_daily_quota(&postgres::section(&server.url()).0);
}

fn check_daily_quota(sections: &str) {
    const FILE_BYTES: usize = 100 << 20;
    // by default, the quota for stored files is reached at the same time
    let mut nodes = Nodes::start_with(2, &format!("[upload]\nbytes_max = \"8GiB\"\n{sections}"));
    nodes.account("romeo", "r0m30");
    let ask = |node: &Node| {
        let mut romeo = Raw::direct(node);
        romeo.bind("romeo", "r0m30", "garden");
        request_slot(&mut romeo, FILE_BYTES, "a", "")
    };
    for at in [0, 1] {
        nodes.list[1 - at].kill();
        nodes.wait_until_all_agree();
        for _ in 0..5 {
            url_of(&ask(&nodes.list[at]));
        }
        nodes.list[1 - at].start();
        nodes.wait_until_all_agree();
    }
    let refusal = ask(&nodes.list[0]);
    assert!(refusal.contains("T00:00:00Z'/>"), "{refusal}");
}
