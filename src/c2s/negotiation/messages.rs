//! The elements that the server sends while it negotiates a client's stream.

use bytes::Bytes;
use jabiru_features::register::request::InvitationRequirement;
use jabiru_sasl as sasl;
use jabiru_sasl::failure::SaslFailure;
use jabiru_sasl::mechanism::Mechanism;
use jabiru_sasl::scram::ChannelBindings;
use jabiru_util::random_id::random_id;
use jabiru_xml::escape::escape_text;
use jabiru_xml::header::write_header;
use jabiru_xmpp::jid::{Domain, FullJid};
use jabiru_xmpp::namespaces::{
    BIND, CLIENT, INVITE_FEATURE, INVITE_FEATURE_OLD, REGISTER_FEATURE, SASL, SASL_CHANNEL_BINDING,
    SESSION, STREAM, STREAM_MANAGEMENT, TLS,
};
use rand::Rng;

use crate::negotiation::{ClientChannel, ClientStreamSettings, sasl2, upgrade};

/// Builds the server's stream header. Each header gets a new stream id of 128 random bits, so ids
/// are unique across the cluster (RFC 6120 §4.7.3).
pub fn header(from: &str, to: Option<&str>, random: &mut dyn Rng) -> Bytes {
    write_header(&[
        ("xmlns", Some(CLIENT)),
        ("xmlns:stream", Some(STREAM)),
        ("id", Some(&random_id(random))),
        ("from", Some(from)),
        ("to", to),
        ("version", Some("1.0")),
        ("xml:lang", Some("en")),
    ])
}

/// The `<stream:features/>` element before authentication. It offers TLS, SASL mechanisms and
/// registration, as far as `settings` and `channel` allow them.
pub fn features_before_auth(
    channel: &ClientChannel,
    domain: &Domain,
    settings: &ClientStreamSettings,
) -> Bytes {
    let starttls = match channel {
        ClientChannel::Plain if settings.needs_tls(domain) => {
            return features(&format!("<starttls xmlns='{TLS}'><required/></starttls>"));
        }
        ClientChannel::Plain => format!("<starttls xmlns='{TLS}'/>"),
        ClientChannel::Tls(_) => String::new(),
    };
    let mechanisms = mechanisms(channel, domain, settings);
    let registration = registration_features(domain, settings);
    features(&format!("{starttls}{mechanisms}{registration}"))
}

/// Builds the stream features that follow authentication. They consist of resource binding and the
/// additional features in `others`, which are given as XML.
pub fn features_after_auth(others: &str) -> Bytes {
    features(&format!(
        "<bind xmlns='{BIND}'><required/></bind>\
         <session xmlns='{SESSION}'><optional/></session>{others}"
    ))
}

/// Builds the stream features that are sent after SASL2 has established a session. The session
/// already has a resource, so this function adds no feature for resource binding. It offers only
/// the features in `others`, which are given as XML.
///
/// `has_acks` says whether stream management (XEP-0198) is already enabled. If so, `<sm/>` is
/// removed from the features, because clients would otherwise enable it again.
pub fn features_after_sasl2(others: &str, has_acks: bool) -> Bytes {
    match has_acks {
        true => features(&others.replace(&format!("<sm xmlns='{STREAM_MANAGEMENT}'/>"), "")),
        false => features(others),
    }
}

/// The stream features for registration (XEP-0077 §8), and for registration with an invitation
/// (XEP-0445 §3). Empty if registration is not allowed. Invitations are not offered for a domain
/// whose accounts are managed by an external service.
fn registration_features(domain: &Domain, settings: &ClientStreamSettings) -> String {
    let external_domain = settings.external_domain(domain);
    let needs_invitation = settings.invitations == InvitationRequirement::Required;
    let is_possible = external_domain
        .is_none_or(|external_domain| external_domain.can_register && !needs_invitation);
    let namespaces: &[&str] = match (&settings.registration, settings.invitations) {
        (None, _) => &[],
        _ if !is_possible => &[],
        (Some(_), InvitationRequirement::Off) => &[REGISTER_FEATURE],
        (Some(_), _) if external_domain.is_some() => &[REGISTER_FEATURE],
        (Some(_), _) => &[REGISTER_FEATURE, INVITE_FEATURE, INVITE_FEATURE_OLD],
    };
    namespaces.iter().map(|ns| format!("<register xmlns='{ns}'/>")).collect()
}

fn features(content: &str) -> Bytes {
    format!("<stream:features>{content}</stream:features>").into()
}

fn mechanisms(channel: &ClientChannel, domain: &Domain, settings: &ClientStreamSettings) -> String {
    let names = settings.offered_mechanisms(channel, domain).map(Mechanism::name);
    let names: String = names.map(|name| format!("<mechanism>{name}</mechanism>")).collect();
    let bindings = offered_bindings(channel, domain, settings).map_or_else(String::new, |bindings| {
        let types = bindings.names().map(|name| format!("<channel-binding type='{name}'/>"));
        let types: String = types.collect();
        format!(
            "<sasl-channel-binding xmlns='{SASL_CHANNEL_BINDING}'>{types}</sasl-channel-binding>"
        )
    });
    // SASL2 needs TLS (XEP-0388 §4) and at least one mechanism (§2.1)
    let sasl2 = match channel {
        ClientChannel::Tls(_) if !names.is_empty() => {
            let tokens = sasl2::fast_feature(channel, settings);
            let upgrade = upgrade::upgrade_feature(channel, domain, settings);
            sasl2::sasl2_feature(&names, &tokens, &upgrade)
        }
        ClientChannel::Tls(_) | ClientChannel::Plain => String::new(),
    };
    format!("<mechanisms xmlns='{SASL}'>{names}</mechanisms>{bindings}{sasl2}")
}

/// Returns the channel binding types to announce (XEP-0440), or `None` if no offered mechanism can use them.
pub fn offered_bindings<'a>(
    channel: &'a ClientChannel,
    domain: &Domain,
    settings: &ClientStreamSettings,
) -> Option<&'a ChannelBindings> {
    match channel {
        ClientChannel::Tls(bindings)
            if settings.offered_mechanisms(channel, domain).any(Mechanism::is_bound) =>
        {
            Some(bindings)
        }
        ClientChannel::Tls(_) | ClientChannel::Plain => None,
    }
}

/// `<proceed/>`: the client may start TLS (RFC 6120 §5.4.2.3).
pub fn proceed() -> Bytes {
    format!("<proceed xmlns='{TLS}'/>").into()
}

/// `<failure/>`: TLS is refused, and the stream ends (RFC 6120 §5.4.2.2).
pub fn tls_failure() -> Bytes {
    format!("<failure xmlns='{TLS}'/></stream:stream>").into()
}

/// Builds a SASL `<challenge/>`, and encodes `message` in it as base64. `ns` is the namespace of
/// SASL or of SASL2.
pub fn challenge(ns: &str, message: &[u8]) -> Bytes {
    let text = if message.is_empty() { String::new() } else { sasl::encode(message) };
    format!("<challenge xmlns='{ns}'>{text}</challenge>").into()
}

/// `<success/>` of SASL, with the last message of the mechanism if it has one.
pub fn success(message: Option<&[u8]>) -> Bytes {
    match message {
        None => format!("<success xmlns='{SASL}'/>").into(),
        Some(message) => {
            format!("<success xmlns='{SASL}'>{}</success>", sasl::encode(message)).into()
        }
    }
}

/// `<failure/>`. `ns` is the namespace of SASL or of SASL2.
pub fn failure(ns: &str, failure: SaslFailure) -> Bytes {
    if ns == SASL { failure.to_xml() } else { failure.to_sasl2() }.into()
}

/// Payload of the result of a bind request: the address of the new session.
pub fn bind_result(jid: &FullJid) -> Bytes {
    let mut out = format!("<bind xmlns='{BIND}'><jid>").into_bytes();
    escape_text(jid.as_str(), &mut out);
    out.extend_from_slice(b"</jid></bind>");
    out.into()
}
