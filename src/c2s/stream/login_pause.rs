//! The pause after a SASL2 login that enables or resumes stream management (XEP-0388, XEP-0386).
//!
//! xmpp.js goes on reading while it verifies `<success/>`, but begins to count only afterwards. If it answers
//! a stanza in between, its count stays below the server's, and it later takes an unsent message for
//! acknowledged. So stanzas wait until the client has sent something other than `<a/>`, or for [`PAUSE_MAX`].

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use jabiru_net::outbox::Outbox;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::written_stanza::is_request;
use jabiru_xmpp::stanza::is_stanza;
use tokio::time::{Sleep, sleep};

use crate::stream::stream_management::ACK_DELAY_MAX;

/// How long stanzas wait for a client that sends nothing. xmpp.js needs a few milliseconds.
const PAUSE_MAX: Duration = ACK_DELAY_MAX;

/// The first stanza that has to wait. The ones behind it wait too, because the order is fixed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PauseBefore {
    /// For a new stream, in which xmpp.js would answer `<r/>` with the count of its previous one. Also for a
    /// token without channel binding, which xmpp.js verifies so slowly that an app can answer a message.
    Stanza,
    /// For other resumptions, so that a phone gets its messages with the server's first answer.
    Request,
}

/// The pause of one connection.
#[derive(Debug)]
pub(crate) struct LoginPause {
    is_on: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl LoginPause {
    /// Begins the pause, if there is one. It replaces any pause of the session's previous connection.
    pub(crate) fn begin(outbox: &Outbox<DeliveryToken>, before: Option<PauseBefore>) -> Self {
        outbox.pause_before(match before {
            Some(PauseBefore::Stanza) => Some(is_stanza),
            Some(PauseBefore::Request) => Some(is_request),
            None => None,
        });
        Self { is_on: before.is_some(), timer: None }
    }

    /// Waits until the pause has lasted too long, or for ever if there is none. The time counts from the first
    /// call, which comes when `<success/>` is written. Safe to cancel.
    pub(super) async fn expired(&mut self) {
        if !self.is_on {
            return pending().await;
        }
        self.timer.get_or_insert_with(|| Box::pin(sleep(PAUSE_MAX))).await;
    }

    pub(super) fn end(&mut self, outbox: &Outbox<DeliveryToken>) {
        if self.is_on {
            *self = Self::begin(outbox, None);
        }
    }
}
