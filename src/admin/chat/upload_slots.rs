//! The action that gets a slot for an upload (XEP-0363) in the name of an account.

use std::collections::BTreeMap;

use clap::Args;
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::command::Printed;
use jabiru_features::operator::scope::Scope;
use jabiru_features::operator::{ActionError, ActionResult, check_text};
use jabiru_router::Router;
use jabiru_router::extension::IqAddressee;
use jabiru_util::compact::CompactCollect;
use jabiru_xml::element::Element;
use jabiru_xmpp::application::Application;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, UPLOAD};
use jabiru_xmpp::stanza::{ChildName, Stanza};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::chat::{NO_ACCOUNT, refusal, use_account};

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .action(request)
        .command(
            "user upload-slot",
            "Get the URLs at which a file of an account is uploaded and downloaded.",
        )
        .http("add_upload_slot", "POST /accounts/{account}/uploads", Scope::UploadsWrite)
        .status(201, "the slot")
        .missing(NO_ACCOUNT)
        .status(409, "uploads are off, or the account is banned or has reached its limit");
}

/// A file that is to be uploaded.
#[derive(Debug, Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUpload {
    /// The account, as user@domain. The file counts against its limits.
    account: String,
    /// The name of the file.
    #[schema(min_length = 1, example = "invoice.pdf")]
    filename: String,
    /// The size of the file in bytes.
    #[schema(minimum = 1)]
    size: u64,
    /// The media type of the file, such as image/png.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
}

/// Where a file is uploaded and downloaded.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
struct UploadSlot {
    /// The URL for the request `PUT`.
    put: String,
    /// Headers that this request needs.
    headers: BTreeMap<String, String>,
    /// The URL to send in a message.
    get: String,
}

impl Printed for UploadSlot {
    fn text(&self) -> String {
        let headers = self.headers.iter().map(|(name, value)| format!("{name}: {value}\n"));
        format!("PUT {}\n{}GET {}", self.put, headers.collect::<String>(), self.get)
    }
}

async fn request(router: &Router, new: NewUpload) -> ActionResult<UploadSlot> {
    let account = use_account(&router.modules, &new.account).await?;
    if !router.modules.accounts.may_be_used(&account)? {
        return Err(ActionError::Refused(format!("{account} is banned")));
    }
    check_text(&new.filename).map_err(|error| ActionError::argument("filename", error))?;
    if new.size == 0 {
        return Err(ActionError::argument("size", "a file has at least 1 byte"));
    }
    let mut element = Element::new("request", UPLOAD)
        .attr("filename", new.filename)
        .attr("size", new.size.to_string());
    if let Some(kind) = new.content_type {
        check_text(&kind).map_err(|error| ActionError::argument("content_type", error))?;
        element = element.attr("content-type", kind);
    }
    let (server, payload) = (Jid::parse(account.domain()).ok(), element.to_bytes(CLIENT));
    let request = Stanza {
        child: Some(ChildName { name: "request".into(), ns: UPLOAD.into() }),
        ..Stanza::new(Kind::Iq(IqType::Get), Some(account.into()), server, payload)
    };
    let answer = router.local_router.answer(&request, IqAddressee::Host).await;
    let reply = answer.map_err(|error| match (error.application, error.condition) {
        (Some(Application::FileTooLarge(bytes)), _) => {
            ActionError::argument("size", format!("a file has at most {bytes} bytes"))
        }
        (Some(Application::Retry(_)), _) => {
            ActionError::Refused("the account has reached its limit of uploads".into())
        }
        (_, StanzaCondition::ServiceUnavailable) => ActionError::Refused("uploads are off".into()),
        _ => refusal("the upload", error),
    })?;
    let slot = Element::parse(&reply.payload, CLIENT).ok().as_ref().and_then(read_slot);
    slot.ok_or_else(|| ActionError::Unable("the upload service has given no slot".into()))
}

fn read_slot(slot: &Element) -> Option<UploadSlot> {
    let (put, get) = (slot.find("put", UPLOAD)?, slot.find("get", UPLOAD)?);
    let header = |header: &Element| Some((header.attribute("name")?.to_owned(), header.own_text()));
    Some(UploadSlot {
        put: put.attribute("url")?.to_owned(),
        headers: put.elements().filter_map(header).collect_map(),
        get: get.attribute("url")?.to_owned(),
    })
}
