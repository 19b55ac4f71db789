//! The upgrade task (XEP-0480) that adds SCRAM-SHA-512 keys to an account that has none. After authenticating
//! with SASL2, the client sends its salted and hashed password, and the server derives the keys from it.

use jabiru_sasl as sasl;
use jabiru_sasl::credentials::Credentials;
use jabiru_sasl::failure::SaslFailure;
use jabiru_xml::element::Element;
use jabiru_xml::head::Raw;
use jabiru_xmpp::error::StreamCondition;
use jabiru_xmpp::jid::{BareJid, Domain};
use jabiru_xmpp::namespaces::{CLIENT, SASL_UPGRADE, SASL2, SCRAM_UPGRADE};
use zeroize::Zeroizing;

use crate::negotiation::authentication::ExpectAuth;
use crate::negotiation::sasl2::{self, Sasl2Completion, Sasl2Request};
use crate::negotiation::states::{ClientStreamContext, ClientStreamStep, State};
use crate::negotiation::{ClientChannel, ClientStreamAction, ClientStreamSettings};

/// The name of the upgrade task.
const TASK: &str = "UPGR-SCRAM-SHA-512";

/// State while an authenticated client carries out the upgrade to SCRAM-SHA-512 keys (XEP-0480).
#[derive(Debug)]
pub struct ScramUpgrade {
    stream: ExpectAuth,
    account: BareJid,
    /// What else the client has requested in `<authenticate/>`: binding, resumption or a login
    /// token. The server carries out these requests after the upgrade task.
    request: Sasl2Request,
    /// The account's credentials, to which the keys for SCRAM-SHA-512 are added.
    credentials: Credentials,
    /// Whether the client has started the task and was sent the salt.
    is_started: bool,
}

/// Whether this stream offers the task that adds SCRAM-SHA-512 keys to an account (XEP-0480). It is offered
/// if SCRAM-SHA-512 keys are enabled in the configuration, a SCRAM mechanism is offered, and the stream uses
/// TLS. TLS is required because the hash that the client sends is as sensitive as the password.
pub(super) fn is_offered(
    channel: &ClientChannel,
    domain: &Domain,
    settings: &ClientStreamSettings,
) -> bool {
    let mut mechanisms = settings.offered_mechanisms(channel, domain);
    settings.has_sha512_keys
        && matches!(channel, ClientChannel::Tls(_))
        && mechanisms.any(|offered| offered.hash().is_some())
}

/// Returns the `<upgrade/>` element that announces the task in the SASL2 stream feature. Returns an
/// empty string if the task is not offered.
pub(super) fn upgrade_feature(
    channel: &ClientChannel,
    domain: &Domain,
    settings: &ClientStreamSettings,
) -> String {
    match is_offered(channel, domain, settings) {
        true => format!("<upgrade xmlns='{SASL_UPGRADE}'>{TASK}</upgrade>"),
        false => String::new(),
    }
}

/// Whether an `<authenticate/>` element requests the upgrade to SCRAM-SHA-512 keys (XEP-0480).
pub(super) fn is_requested(authenticate: &Element) -> bool {
    let mut requested =
        authenticate.elements().filter(|element| element.is("upgrade", SASL_UPGRADE));
    requested.any(|upgrade| upgrade.own_text().trim() == TASK)
}

impl ScramUpgrade {
    /// Asks an authenticated client to carry out the upgrade task, by sending `<continue/>`.
    /// `message` is the server's last SASL message, which is included in that element.
    pub(super) fn begin(
        stream: ExpectAuth,
        account: BareJid,
        request: Sasl2Request,
        credentials: Credentials,
        message: Option<&[u8]>,
        cx: &mut ClientStreamContext<'_>,
    ) -> State {
        let message = sasl2::additional_data(message);
        let tasks = format!("<tasks><task>{TASK}</task></tasks>");
        cx.send(format!("<continue xmlns='{SASL2}'>{message}{tasks}</continue>").into());
        State::Upgrading(Box::new(Self {
            stream,
            account,
            request,
            credentials,
            is_started: false,
        }))
    }

    pub(super) fn handle_element(
        mut self: Box<Self>,
        raw: &Raw,
        cx: &mut ClientStreamContext<'_>,
    ) -> ClientStreamStep {
        let ns = raw.ns(CLIENT);
        match (raw.name(), ns.as_ref()) {
            ("next", SASL2)
                if !self.is_started && raw.attribute("task").as_deref() == Some(TASK) =>
            {
                self.is_started = true;
                cx.send(self.salt_element().into());
                Ok(State::Upgrading(self))
            }
            ("task-data", SASL2) if self.is_started => Ok(self.finish(raw, cx)),
            ("abort", SASL2) => self.stream.fail_attempt(SASL2, SaslFailure::Aborted, cx),
            // XEP-0388 §2.4: no other element is allowed
            _ => Err(StreamCondition::NotAuthorized.into()),
        }
    }

    fn salt_element(&self) -> String {
        let (salt, iterations) = self.credentials.salt().unwrap_or_default();
        let (salt, iterations) = (sasl::encode(salt), iterations.get());
        format!(
            "<task-data xmlns='{SASL2}'><salt xmlns='{SCRAM_UPGRADE}' iterations='{iterations}'>\
             {salt}</salt></task-data>"
        )
    }

    /// Handles the hash that the client sends: emits the action that stores the new keys, and
    /// continues the login. The login succeeds even if the hash is invalid, because the client has
    /// already proved its identity.
    fn finish(self, raw: &Raw, cx: &mut ClientStreamContext<'_>) -> State {
        let Self { stream, account, request, mut credentials, .. } = self;
        let element = Element::parse(&raw.bytes, CLIENT).ok();
        let hash = element.as_ref().and_then(|data| data.find("hash", SCRAM_UPGRADE));
        let salted = hash.and_then(|hash| sasl::decode_element(&hash.own_text()).ok());
        if credentials.add_salted_sha512(&Zeroizing::new(salted.unwrap_or_default())) {
            cx.actions.push(ClientStreamAction::StoreSha512Keys(account.clone(), credentials));
        }
        Sasl2Completion::begin(stream, account, request, None, cx)
    }
}
