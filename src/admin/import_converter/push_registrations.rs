//! Converts push registrations (XEP-0357) between their rows and the element `<push/>` of imported
//! and exported files.

use jabiru_router::extension::Modules;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::{Table, key_of};
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{DATA, PUSH};

use crate::import_converter::seconds;
use crate::import_elements::push_registration;

/// Maximum sizes in bytes of the node and of the publish options, as for a client's registration.
const NODE_BYTES_MAX: usize = 1_023;
const OPTIONS_BYTES_MAX: usize = 4 << 10;

/// A stored registration: the client's resource, the publish options as XML, and the time in
/// microseconds since 1970. The key has the service and its node.
///
/// This tuple mirrors `StoredPushRegistration` in `features::push`. That type cannot be used here,
/// because the server can be built without push notifications.
type RegistrationRow = (String, String, u64);

/// Converts an element `<push/>` to its row.
///
/// # Errors
/// Why a client could not make this registration here.
pub(super) fn to_row(
    modules: &Modules,
    account: &BareJid,
    push: &Element,
) -> Result<DurableChange, String> {
    let enable = push.find("enable", PUSH).unwrap_or(push);
    let service = enable.attribute("jid").and_then(|jid| Jid::parse(jid).ok());
    let service = service.filter(|jid| jid.resource().is_some() || !modules.serves(jid.domain()));
    let service = service.ok_or("a push registration names no push service")?;
    let node = enable.attribute("node").unwrap_or_default();
    let options = enable.find("x", DATA).map(|form| form.to_bytes("")).unwrap_or_default();
    if node.len() > NODE_BYTES_MAX || options.len() > OPTIONS_BYTES_MAX {
        return Err("a push registration is too long".into());
    }
    let row: RegistrationRow = (
        push.attribute("client").unwrap_or_default().to_owned(),
        String::from_utf8_lossy(&options).into_owned(),
        seconds(push, "at") * 1_000_000,
    );
    let row = postcard::to_stdvec(&row).map_err(|error| error.to_string())?;
    let key = key_of(account.as_str(), format!("{service}\0{node}").as_bytes());
    Ok(DurableChange::put(Table::Push, key, row))
}

/// Returns the registrations of an account.
pub(crate) fn export(modules: &Modules, account: &BareJid) -> Result<Vec<Element>, StoreError> {
    let element = |key: &[u8], row: &[u8]| {
        let (service, node) = std::str::from_utf8(key).ok()?.split_once('\0')?;
        let (client, options, micros): RegistrationRow = postcard::from_bytes(row).ok()?;
        let options = Element::parse(options.as_bytes(), "").ok();
        Some(push_registration(service, node, &client, micros / 1_000_000, options))
    };
    let unreadable =
        || StoreError { place: "push".into(), reason: "a registration cannot be read".into() };
    let rows = modules.durable.rows_of_owner(Table::Push, account.as_str())?;
    rows.iter().map(|(key, row)| element(key, row).ok_or_else(unreadable)).collect()
}
