//! Last activity (XEP-0012): uptime of this node, and the time since an account was last online.

use jabiru_router::extension::{Answer, Extension, ExtensionInfo, IqAddressee, IqContext};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, LAST};
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Answers queries for the last activity.
#[derive(Debug)]
pub struct LastActivityExtension;

impl Extension for LastActivityExtension {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0012: Last Activity",
            host_features: &[LAST],
            account_features: &[LAST],
            requests: &[LAST],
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
            if request.kind != Kind::Iq(IqType::Get) || &*child.name != "query" {
                return Err(StanzaCondition::BadRequest.into());
            }
            match cx.addressee {
                IqAddressee::Host => Ok(activity_element(cx.uptime.as_secs(), "")),
                IqAddressee::Account => account_activity(cx, request),
            }
            .map(|query| query.to_bytes(CLIENT).into())
        })
    }
}

/// Last activity of an account, for users who may see its presence (XEP-0012 §8).
fn account_activity(cx: &IqContext<'_>, request: &Stanza) -> Result<Element, StanzaError> {
    let (Some(from), Some(to)) = (&request.from, &request.to) else {
        return Err(StanzaCondition::BadRequest.into());
    };
    let account = to.bare();
    if !cx.modules.may_see(&account, from)? {
        return Err(StanzaCondition::Forbidden.into());
    }
    let sessions = cx.modules.sessions.of(account.as_str());
    if sessions.iter().any(|session| session.row.priority.is_some()) {
        return Ok(activity_element(0, ""));
    }
    // an account that was never online has no last activity
    let activity = cx.modules.last_activity.get(&account)?.ok_or(StanzaCondition::ItemNotFound)?;
    let ago = cx.now.duration_since(activity.when()).unwrap_or_default();
    Ok(activity_element(ago.as_secs(), &activity.status))
}

fn activity_element(seconds: u64, status: &str) -> Element {
    let query = Element::new("query", LAST).attr("seconds", seconds.to_string());
    if status.is_empty() { query } else { query.text(status) }
}
