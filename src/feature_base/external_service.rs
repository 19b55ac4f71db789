//! A service outside XMPP that clients are told about, such as a TURN server. `jabiru check turn`
//! needs this type also in a build without the extension that announces it.

use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru_sasl::hash::HashFunction;
use jabiru_util::units::SecretText;
use jabiru_util::unix_time::since_1970;
use serde::{Deserialize, Serialize};

/// An entry of `[[xep.external_services]]` (XEP-0215).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalService {
    /// Type: `stun`, `turn`, `stuns`, `turns`, or another one that clients know.
    #[serde(rename = "type")]
    pub kind: String,
    /// Host name or IP address of the service.
    pub host: String,
    /// Port of the service. The default is 3478 for `stun` and `turn`, and 5349 for `stuns` and
    /// `turns`.
    #[serde(default)]
    pub port: Option<u16>,
    /// Transport protocol: `udp` or `tcp`. The default is `udp` for `stun` and `turn`, and `tcp`
    /// for `stuns` and `turns`.
    #[serde(default)]
    pub transport: Option<String>,
    /// Secret shared with the service, if the service requires credentials. The server uses it to
    /// derive credentials for each client, which are valid for a day. coturn calls this secret
    /// `static-auth-secret`.
    #[serde(default)]
    pub secret: Option<SecretText>,
}

/// Returns the standard port and transport of a STUN or TURN service (RFC 8489 §18.6), or `None`
/// for any other `kind` of service.
///
/// The server announces these values where the configuration omits them, because clients ignore a
/// service that is announced without them.
fn standard_transport(kind: &str) -> Option<(u16, &'static str)> {
    match kind {
        "stun" | "turn" => Some((3_478, "udp")),
        "stuns" | "turns" => Some((5_349, "tcp")),
        _ => None,
    }
}

impl ExternalService {
    /// The port that clients are told.
    pub fn announced_port(&self) -> Option<u16> {
        self.port.or_else(|| standard_transport(&self.kind).map(|(port, _)| port))
    }

    /// The transport that clients are told.
    pub fn announced_transport(&self) -> Option<&str> {
        let standard = standard_transport(&self.kind).map(|(_, transport)| transport);
        self.transport.as_deref().or(standard)
    }

    /// The name and password with which `user` may use the service until `end`. `None` if the
    /// service has no secret.
    pub fn credentials(&self, user: &str, end: SystemTime) -> Option<(String, String)> {
        let name = format!("{}:{user}", since_1970(end).as_secs());
        let signature =
            HashFunction::Sha1.hmac(self.secret.as_ref()?.0.as_bytes(), name.as_bytes());
        Some((name, STANDARD.encode(signature)))
    }
}
