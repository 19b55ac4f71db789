//! Ping (XEP-0199), with which clients and servers test a connection. The answer is an empty
//! result.

use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqContext, IqReply};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::PING;
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Answers pings.
#[derive(Debug)]
pub struct Ping;

impl Extension for Ping {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0199: Ping",
            host_features: &[PING],
            account_features: &[PING],
            requests: &[PING],
            ..ExtensionInfo::default()
        }
    }

    fn answer<'a>(
        &'a self,
        _: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        Box::pin(async move {
            match request.kind {
                Kind::Iq(IqType::Get) if &*child.name == "ping" => Ok(IqReply::default()),
                _ => Err(StanzaCondition::BadRequest.into()),
            }
        })
    }
}
