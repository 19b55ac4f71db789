//! One request by HTTPS to a server on this machine.

use super::connection::{StepError, TIMEOUT};
use crate::support::deadline::Deadline;
use crate::support::raw::Raw;

/// Sends a request, and returns status and body of the response.
pub fn request(
    method: &str,
    url: &str,
    headers: &[String],
    body: &[u8],
) -> Result<(u16, Vec<u8>), StepError> {
    let rest = url.strip_prefix("https://").ok_or(format!("{url} is not an HTTPS URL"))?;
    let (host, path) = rest.split_once('/').ok_or("the URL has no path")?;
    let port = host.split_once(':').map_or(Ok(443), |(_, port)| port.parse());
    let mut raw = Raw::https(port.map_err(|_| format!("{url} has no port"))?);
    raw.set_timeout(TIMEOUT);
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let head = format!(
        "{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\
         Content-Length: {}\r\n{headers}\r\n",
        body.len()
    );
    raw.send(&[head.as_bytes(), body].concat());
    let deadline = Deadline::after(TIMEOUT);
    let mut answer = Vec::new();
    let mut buffer = vec![0; 65_536];
    while let Ok(count @ 1..) = deadline.limit(raw.tcp()).and_then(|()| raw.read(&mut buffer)) {
        answer.extend_from_slice(&buffer[..count]);
    }
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n");
    let end = end.ok_or(format!("{url}: no answer"))?;
    let head = String::from_utf8_lossy(&answer[..end]).into_owned();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(format!("{url}: {head}"))?, answer.split_off(end + 4)))
}
