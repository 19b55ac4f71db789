//! Reads XML of operators and applications by the rules and limits for that of a client.

use bytes::BytesMut;
use jabiru_features::operator::{ActionError, ActionResult};
use jabiru_xml::framer::{Frame, Framer};
use jabiru_xml::head::Raw;
use jabiru_xml::limits::Limits;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

/// Reads the argument `name`. Returns `None` if it is less or more than one element.
pub(crate) fn read_element(name: &'static str, xml: &str) -> ActionResult<Option<Raw>> {
    let mut buffer = BytesMut::from(xml.trim());
    match Framer::inside(Limits::client()).next(&mut buffer) {
        Ok(Some(Frame::Element(raw))) if buffer.is_empty() => Ok(Some(raw)),
        Ok(_) => Ok(None),
        Err(error) => Err(ActionError::argument(name, format!("the XML is refused: {error}"))),
    }
}

pub(crate) fn parse_element(name: &'static str, xml: &str) -> ActionResult<Raw> {
    read_element(name, xml)?
        .ok_or_else(|| ActionError::argument(name, "expected one whole element"))
}

pub(crate) fn parse_stanza(name: &'static str, xml: &str) -> ActionResult<Stanza> {
    let invalid =
        |_| ActionError::argument(name, "expected a valid <message/>, <presence/> or <iq/>");
    Stanza::receive(&parse_element(name, xml)?, CLIENT).map_err(invalid)
}

/// An IQ of the type `kind` from an account to itself.
pub(crate) fn own_request(account: &BareJid, kind: &str, child: &str) -> ActionResult<Stanza> {
    let request =
        parse_stanza("element", &format!("<iq type='{kind}' id='operator'>{child}</iq>"))?;
    let account = Some(Jid::from(account.clone()));
    Ok(Stanza { from: account.clone(), to: account, ..request })
}
