//! Limits against floods (XEP-0045 §14.6) and the slow mode (XEP-0500). They apply to each account,
//! so neither another nickname nor another device evades them.

use jabiru_util::unix_time::micros;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::namespaces::{CLIENT, STANZA_ERRORS};
use jabiru_xmpp::stanza::Stanza;

use crate::affiliation::{Affiliation, Role};
use crate::handler::{Origin, RoomHandler};
use crate::metrics;
use crate::rates::Traffic;

/// How many stanzas of the kind [`Traffic::Signal`] are allowed for each message. A client sends
/// about two typing notifications for each.
const SIGNALS_PER_MESSAGE: u32 = 3;

impl RoomHandler<'_> {
    fn is_unlimited(&self) -> bool {
        let occupant = self.state.occupant_by_jid(&self.from);
        // the first pass has counted the stanza
        self.access.is_stored
            || occupant.is_some_and(|occupant| occupant.role == Role::Moderator)
            || self.authority() >= Affiliation::Admin
    }

    /// Counts the stanza. Returns `false` if its sender has exceeded the limit.
    pub(super) fn admit(&mut self, traffic: Traffic) -> bool {
        let flood = &self.context.config.flood;
        let per_minute = match traffic {
            Traffic::Message => flood.messages_per_minute_max,
            Traffic::Signal => flood.messages_per_minute_max.saturating_mul(SIGNALS_PER_MESSAGE),
            Traffic::Presence => flood.presence_per_minute_max,
            Traffic::Request => flood.requests_per_minute_max,
        };
        let (account, now) = (self.account(), micros(self.context.now) / 1_000);
        let is_admitted =
            self.is_unlimited() || self.state.home.rates.admit(&account, traffic, per_minute, now);
        if !is_admitted {
            metrics::MUC_LIMITED.count("flood");
        }
        is_admitted
    }

    /// As [`Self::admit`], with the error for the sender.
    pub(super) fn check_rate(&mut self, traffic: Traffic) -> Result<(), StanzaError> {
        match self.admit(traffic) {
            true => Ok(()),
            false => Err(StanzaError::from(StanzaCondition::PolicyViolation)
                .with_type(ErrorType::Wait)
                .with_text("you are sending too much to this room: wait a little")),
        }
    }

    /// Counts a text for the slow mode. If it comes too early, answers it and returns `false`.
    pub(super) fn admit_text(&mut self) -> bool {
        let seconds = self.state.home.rows.options.slow_mode_seconds;
        if seconds == 0 || self.is_unlimited() {
            return true;
        }
        let (account, now) = (self.account(), micros(self.context.now) / 1_000);
        if self.state.home.rates.begin_pause(&account, seconds, now) {
            return true;
        }
        metrics::MUC_LIMITED.count("slow mode");
        if self.origin != Origin::User {
            let error = StanzaError::from(StanzaCondition::PolicyViolation);
            self.step.refusal = Some(error.with_text("the room is in slow mode: wait a little"));
        }
        let text = format!("this room allows you one message every {seconds} seconds");
        let error = Element::new("error", CLIENT)
            .attr("type", "wait")
            .attr("by", self.state.jid.as_str())
            .child(Element::new("policy-violation", STANZA_ERRORS))
            .child(Element::new("text", STANZA_ERRORS).attr("xml:lang", "en").text(text));
        if let Some(answer) = self.input.stanza.error(StanzaCondition::PolicyViolation.into()) {
            self.reply(&Stanza { payload: error.to_bytes(CLIENT), ..answer });
        }
        false
    }
}
