//! IQ requests to the room and to occupants. The room forwards requests to occupants without
//! revealing real addresses (XEP-0045 §17.4).

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{
    CLIENT, DISCO_INFO, DISCO_ITEMS, FASTENING, MAM, MODERATION, MUC_ADMIN, MUC_OWNER, PING, VCARD,
};
use jabiru_xmpp::stanza::Stanza;

use crate::muc::handler::{RoomContext, RoomHandler};
use crate::muc::room_parts::Occupant;
use crate::muc::step::RoomRecipients;

/// The disco node that users query for their reserved nickname (XEP-0045 §7.12).
const RESERVED_NICK_NODE: &str = "x-roomuser-item";

impl RoomHandler<'_> {
    pub(super) fn handle_room_iq(&mut self) -> Result<(), StanzaError> {
        let stanza = &self.input.stanza;
        let ns = stanza.child.as_ref().map(|child| child.ns.clone()).unwrap_or_default();
        let query = Element::parse(&stanza.payload, CLIENT);
        let query = query.map_err(|_| StanzaCondition::BadRequest)?;
        match &*ns {
            MUC_ADMIN => return self.handle_admin_query(&query),
            MUC_OWNER => return self.handle_owner_query(&query),
            PING => self.reply_result(Bytes::new()),
            MAM => return self.handle_archive_query(),
            MODERATION | FASTENING => return self.handle_retraction(&query),
            VCARD => return self.handle_vcard(),
            DISCO_INFO => match query.attribute("node") {
                None | Some("") => {
                    let RoomContext { config, archive, vcard, .. } = self.context;
                    let shows_subject = self.may_read_room();
                    let info =
                        self.state.disco_info(config.history_max, archive, vcard, shows_subject);
                    self.reply_result(info.to_bytes(CLIENT));
                }
                Some(RESERVED_NICK_NODE) => self.reply_reserved_nick(),
                Some(_) => return Err(StanzaCondition::ItemNotFound.into()),
            },
            DISCO_ITEMS => match query.attribute("node") {
                None | Some("") => return self.reply_occupants(),
                Some(_) => return Err(StanzaCondition::ItemNotFound.into()),
            },
            _ => return Err(StanzaCondition::ServiceUnavailable.into()),
        }
        Ok(())
    }

    fn reply_reserved_nick(&mut self) {
        let query = Element::new("query", DISCO_INFO).attr("node", RESERVED_NICK_NODE);
        let entry = self.state.stored.affiliations.get(&self.account());
        let query = match entry.filter(|entry| !entry.nick.is_empty()) {
            None => query,
            Some(entry) => query.child(
                Element::new("identity", DISCO_INFO)
                    .attr("category", "conference")
                    .attr("type", "text")
                    .attr("name", &*entry.nick),
            ),
        };
        self.reply_result(query.to_bytes(CLIENT));
    }

    /// Replies with the list of occupants. Users who are not in the room get an empty list.
    fn reply_occupants(&mut self) -> Result<(), StanzaError> {
        let is_occupant = self.state.occupant_by_jid(&self.from).is_some();
        let occupants = self.state.occupants().filter(|_| is_occupant);
        let items = occupants.map(|occupant| {
            Element::new("item", DISCO_ITEMS).attr("jid", occupant.address.as_str())
        });
        let list = Self::list_payload(DISCO_ITEMS, items)?;
        self.reply_result(list);
        Ok(())
    }

    /// Forwards an IQ request or an IQ answer from one occupant to another. A ping to the sender's
    /// own nickname is answered by the room (XEP-0410).
    pub(super) fn handle_occupant_iq(&mut self) -> Result<(), StanzaError> {
        let stanza = &self.input.stanza;
        let is_request = stanza.kind.is_request();
        // an answer comes from a bare address if a server has answered on behalf of the account
        let is_account = |occupant: &&Occupant| {
            self.from.resource().is_none() && occupant.account == self.account()
        };
        let (answering, id) = match stanza.id.as_deref().and_then(split_nick_from_id) {
            Some((nick, id)) => {
                (self.state.occupant_by_nick(nick).filter(is_account), Some(id.into()))
            }
            None => (None, None),
        };
        let id = if answering.is_some() { id } else { stanza.id.clone() };
        let sender = self.state.occupant_by_jid(&self.from).or(answering);
        let sender = sender.or_else(|| self.state.occupants().find(is_account)).cloned();
        let ns = stanza.child.as_ref().map(|child| child.ns.clone()).unwrap_or_default();
        let Some(sender) = sender else {
            return match is_request {
                // XEP-0045 §6.6
                true if [DISCO_INFO, DISCO_ITEMS].contains(&&*ns) => {
                    Err(StanzaCondition::BadRequest.into())
                }
                // this error tells a client that it is no longer in the room (XEP-0410)
                true => Err(StanzaCondition::NotAcceptable.into()),
                false => Ok(()),
            };
        };
        let nick = stanza.to.as_ref().and_then(Jid::resource).unwrap_or_default();
        if is_request && *ns == *PING && sender.address.resource() == nick {
            self.reply_result(Bytes::new());
            return Ok(());
        }
        let Some(recipient) = self.state.occupant_by_nick(nick).cloned() else {
            return match is_request {
                true => Err(StanzaCondition::ItemNotFound.into()),
                false => Ok(()),
            };
        };
        let (jids, id) = match is_request {
            // an answer is sent to all sessions of the recipient: only the session that has sent
            // the request recognises the id
            false => (recipient.jids(), id),
            true if *ns == *VCARD => {
                let id = id.map(|id| add_nick_to_id(nick, &id).into());
                (vec![recipient.account.clone().into()], id)
            }
            true => (
                recipient.shown_session().map(|session| session.jid.clone()).into_iter().collect(),
                id,
            ),
        };
        let from = Some(sender.address.as_jid().clone());
        self.send(
            RoomRecipients::Addresses(jids),
            &Stanza { from, to: None, id, ..stanza.clone() },
        );
        Ok(())
    }
}

/// Adds an occupant's nickname to the id of a request that the room forwards to that occupant's
/// bare JID.
///
/// The answer repeats the id, and so tells the room which occupant has answered. The answer's
/// `from` is not enough, because one account may have several nicknames in the room.
fn add_nick_to_id(nick: &str, id: &str) -> String {
    format!("{}:{nick}:{id}", nick.len())
}

/// Splits the id of an IQ answer into the answering occupant's nickname and the id of the original
/// request. Returns `None` if the id was not built by [`add_nick_to_id`].
fn split_nick_from_id(id: &str) -> Option<(&str, &str)> {
    let (length, rest) = id.split_once(':')?;
    let (nick, rest) = rest.split_at_checked(length.parse().ok()?)?;
    Some((nick, rest.strip_prefix(':')?))
}
