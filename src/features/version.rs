//! Software version (XEP-0092). For privacy, the answer does not name the operating system.

use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqAddressee, IqContext};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::VERSION;
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Answers queries for the version.
#[derive(Debug)]
pub struct SoftwareVersion;

impl Extension for SoftwareVersion {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0092: Software Version",
            host_features: &[VERSION],
            requests: &[VERSION],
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
            if cx.addressee != IqAddressee::Host {
                return Err(StanzaCondition::ServiceUnavailable.into());
            }
            match request.kind {
                Kind::Iq(IqType::Get) if &*child.name == "query" => {
                    let version = env!("CARGO_PKG_VERSION");
                    let content = format!("<name>Jabiru</name><version>{version}</version>");
                    Ok(format!("<query xmlns='{VERSION}'>{content}</query>").into())
                }
                _ => Err(StanzaCondition::BadRequest.into()),
            }
        })
    }
}
