//! vcard-temp (XEP-0054): stores an account's vCard unchanged, and returns it to everyone who
//! requests it. The module `avatar` keeps the picture in the vCard equal to the account's published
//! avatar.

use jabiru_accounts::vcards::VCARDS;
use jabiru_pubsub::pep::avatar;
use jabiru_router::extension::{
    Answer, Extension, ExtensionInfo, IqAddressee, IqContext, IqReply, IqResult,
};
use jabiru_util::units::Size;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::VCARD;
use jabiru_xmpp::stanza::{ChildName, Stanza};

use crate::config::limit;

limit!(
    /// Maximum size of a vCard, which must fit into one stanza. This is an unmeasured default,
    /// chosen to be enough for a photo.
    VcardBytesMax(Size),
    "xep.vcard_bytes_max",
    Size::kibibytes(128),
    1_024..=512 << 10
);

/// Answers vCard requests.
#[derive(Debug)]
pub struct Vcard {
    /// Maximum size of a vCard in bytes.
    pub bytes_max: usize,
}

impl Extension for Vcard {
    fn about(&self) -> ExtensionInfo {
        ExtensionInfo {
            specification: "XEP-0054: vcard-temp",
            host_features: &[VCARD],
            account_features: &[VCARD],
            requests: &[VCARD],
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
            if &*child.name != "vCard" {
                return Err(StanzaCondition::BadRequest.into());
            }
            match (request.kind, cx.addressee) {
                (Kind::Iq(IqType::Set), _) => self.set(cx, request).await,
                (_, IqAddressee::Host) => {
                    Ok(format!("<vCard xmlns='{VCARD}'><FN>Jabiru</FN></vCard>").into())
                }
                (_, IqAddressee::Account) => get(cx, request).await,
            }
        })
    }
}

impl Vcard {
    async fn set(&self, cx: &IqContext<'_>, request: &Stanza) -> IqResult {
        let account = cx.own_account(request)?;
        let vcard = jabiru_feature_base::child_of(request)?;
        if vcard.bytes.len() > self.bytes_max {
            return Err(StanzaError::from(StanzaCondition::NotAcceptable)
                .with_text("this vCard exceeds the server's size limit"));
        }
        // an empty vCard is stored too: unlike a missing one, it is shown to everyone
        let change = VCARDS.put(account.as_str(), &(), &vcard.bytes);
        cx.modules.durable.change([change]).await?;
        Ok(IqReply {
            effects_after: avatar::publish_from_vcard(cx, &account, &vcard).await?,
            ..IqReply::default()
        })
    }
}

/// Returns the account's vCard. If there is none, the account itself (XEP-0054 §3.1) and its
/// contacts get an empty vCard, as they would from ejabberd and Prosody. Other users get an error,
/// so that they cannot find out whether the account exists (RFC 6121 §8.5.1).
async fn get(cx: &IqContext<'_>, request: &Stanza) -> IqResult {
    let (Some(from), Some(to)) = (&request.from, &request.to) else {
        return Err(StanzaCondition::BadRequest.into());
    };
    let account = to.bare();
    let vcard = cx.modules.durable.load(account.as_str()).await?.get(&VCARDS, &())?;
    match avatar::vcard_with_avatar(cx.modules, &account, from, vcard)? {
        Some(vcard) => Ok(vcard.into()),
        None if cx.modules.may_see(&account, from)? => {
            Ok(format!("<vCard xmlns='{VCARD}'/>").into())
        }
        None => Err(StanzaCondition::ServiceUnavailable.into()),
    }
}
