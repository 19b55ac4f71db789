//! Ping (XEP-0199), with which clients and servers test a connection. The answer is an empty
//! result.

use crate::router::extension::{Answer, Extension, ExtensionInfo, IqContext, IqReply};
use crate::xmpp::error::StanzaCondition;
use crate::xmpp::kind::{IqType, Kind};
use crate::xmpp::namespaces::PING;
use crate::xmpp::stanza::{ChildName, Stanza};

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
