//! Entity time (XEP-0202) of the server, in UTC.

use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqAddressee, IqContext};
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::TIME;
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Answers queries for the time.
#[derive(Debug)]
pub struct Time;

impl Extension for Time {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0202: Entity Time",
            host_features: &[TIME],
            requests: &[TIME],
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
                Kind::Iq(IqType::Get) if &*child.name == "time" => {
                    let utc = utc(cx.now);
                    Ok(format!("<time xmlns='{TIME}'><tzo>+00:00</tzo><utc>{utc}</utc></time>")
                        .into())
                }
                _ => Err(StanzaCondition::BadRequest.into()),
            }
        })
    }
}
