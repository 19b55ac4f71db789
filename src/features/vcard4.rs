//! vCard4 by IQ (XEP-0292 up to version 0.11, §4.1): reads and writes the vCard in the account's
//! PEP node.

use bytes::Bytes;
use jabiru_pubsub::pep::store::PepStore;
use jabiru_pubsub::pep::{Pep, may_read};
use jabiru_pubsub::request::PubsubRequest;
use jabiru_router::extension::{
    Answer, Extension, ExtensionInfo, IqAddressee, IqContext, IqReply, IqResult,
};
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{Field, Form};
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{VCARD4, VCARD4_NODE};
use jabiru_xmpp::stanza::{ChildName, Stanza};

/// Id of the PEP item in which a vCard is stored when it is set by IQ. XEP-0060 ("Singleton Nodes")
/// recommends this id for nodes with a single item.
const ITEM_ID: &str = "current";

/// Answers vCard4 requests.
#[derive(Debug)]
pub struct Vcard4 {
    /// Stores the vCard, within the limits of PEP.
    pub pep: Pep,
}

impl Extension for Vcard4 {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0292: vCard4 Over XMPP",
            account_features: &[VCARD4],
            requests: &[VCARD4],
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
            if cx.addressee == IqAddressee::Host {
                return Err(StanzaCondition::ServiceUnavailable.into());
            }
            if &*child.name != "vcard" {
                return Err(StanzaCondition::BadRequest.into());
            }
            match request.kind {
                Kind::Iq(IqType::Set) => self.set(cx, request).await,
                _ => get(cx, request),
            }
        })
    }
}

impl Vcard4 {
    async fn set(&self, cx: &IqContext<'_>, request: &Stanza) -> IqResult {
        let account = cx.own_account(request)?;
        let payload = jabiru_feature_base::child_of(request)?.bytes;
        let node = PepStore::of(&cx.modules.durable, &account).node(VCARD4_NODE)?;
        let publish = PubsubRequest::Publish {
            node: VCARD4_NODE.into(),
            id: Some(ITEM_ID.into()),
            payload,
            // an existing PEP node keeps its configured access model
            options: node.is_none().then(public_options),
        };
        let published = self.pep.change(cx, &account, publish).await?;
        Ok(IqReply { payload: Bytes::new(), ..published })
    }
}

/// Answers a request for an account's vCard. A user who may not read the vCard's PEP node gets an
/// error.
///
/// If there is no vCard, the answer depends on who asks:
/// - Users who may see the account's presence get an empty vCard (§4.1.1).
/// - All others get an error, so that they cannot find out whether the account exists (RFC
///   6121 §8.5.1).
fn get(cx: &IqContext<'_>, request: &Stanza) -> IqResult {
    let (Some(from), Some(to)) = (&request.from, &request.to) else {
        return Err(StanzaCondition::BadRequest.into());
    };
    let account = to.bare();
    let store = PepStore::of(&cx.modules.durable, &account);
    if let Some(options) = store.node(VCARD4_NODE)? {
        may_read(cx.modules, &account, from, (VCARD4_NODE, &options))?;
    }
    let items = store.items(VCARD4_NODE)?.into_iter().map(|(_, item)| item.payload);
    let is_vcard = |payload: &Bytes| {
        Element::parse(payload, "").is_ok_and(|element| element.is("vcard", VCARD4))
    };
    match items.take(1).find(is_vcard) {
        Some(vcard) => Ok(vcard.into()),
        None if cx.modules.may_see(&account, from)? => {
            Ok(format!("<vcard xmlns='{VCARD4}'/>").into())
        }
        None => Err(StanzaCondition::ServiceUnavailable.into()),
    }
}

/// Publish options that let everyone read the vCard (XEP-0222), as XEP-0292 requires.
fn public_options() -> Element {
    Form::submission().field(Field::untyped("pubsub#access_model").value("open")).into()
}
