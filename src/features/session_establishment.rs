//! Session establishment (RFC 3921 §3). The request has no effect, but older clients send it after
//! resource binding and require an answer. Requests without `to` do not reach this module: the
//! client's connection answers them.

use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqAddressee, IqContext, IqReply};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::SESSION;
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Answers session requests.
#[derive(Debug)]
pub struct SessionEstablishment;

impl Extension for SessionEstablishment {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "RFC 3921: session establishment",
            requests: &[SESSION],
            ..ExtensionInfo::default()
        }
    }

    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            let is_local_user = request
                .from
                .as_ref()
                .map(Jid::domain)
                .is_some_and(|domain| cx.modules.serves(domain));
            match cx.addressee {
                IqAddressee::Account => drop(cx.own_account(request)?),
                IqAddressee::Host if is_local_user => {}
                IqAddressee::Host => return Err(StanzaCondition::ServiceUnavailable.into()),
            }
            match request.kind == Kind::Iq(IqType::Set) && &*child.name == "session" {
                true => Ok(IqReply::default()),
                false => Err(StanzaCondition::BadRequest.into()),
            }
        })
    }
}
