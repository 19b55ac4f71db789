//! Sends payloads to other nodes. A payload is an envelope (a numbered message that must be
//! acknowledged), an acknowledgement, a request, or rows of a replicated table. It travels in a
//! frame on the current path to its receiver. The path is either a direct link with the receiver,
//! or a link with a third node that relays the frame.

use super::core::ClusterCore;
use super::core_events::{CoreAction, ReturnReason};
use super::frame::{Envelope, FramePayload, MeshFrame, Pull};
use super::moment::Moment;
use super::node::{LinkId, NodeId};
use super::outbound::QueuedEnvelope;
use super::peer::LinkPath;

impl ClusterCore {
    pub(super) fn send_envelopes(
        &mut self,
        to: NodeId,
        envelopes: impl IntoIterator<Item = Envelope>,
        out: &mut Vec<CoreAction>,
    ) {
        for envelope in envelopes {
            // without a path, the envelope stays queued until there is one
            let _ = self.send(to, FramePayload::Envelope(envelope), out);
        }
    }

    pub(super) fn send_pulls(
        &mut self,
        pulls: impl IntoIterator<Item = (NodeId, Pull)>,
        out: &mut Vec<CoreAction>,
    ) {
        for (to, pull) in pulls {
            // without a path the request is repeated later
            let _ = self.send(to, FramePayload::Pull(pull), out);
        }
    }

    /// Handles a frame that is too long to be written. If the frame contains an envelope that this
    /// node created, the envelope is returned to the module that sent it. Any other payload is
    /// dropped. If rows are dropped in this way, the receiving node requests them again.
    pub(super) fn handle_oversized_frame(
        &mut self,
        now: Moment,
        link: LinkId,
        frame: MeshFrame,
        out: &mut Vec<CoreAction>,
    ) {
        let (to, payload) = match frame {
            MeshFrame::Direct { payload, .. } => match self.membership.links.get(link) {
                Some(link) => (link.peer, payload),
                // the link is closed: an envelope is written again on the next path
                None => return,
            },
            MeshFrame::Relay { from, to, payload, .. } if from == self.me => (to, payload),
            _ => return,
        };
        let FramePayload::Envelope(envelope) = payload else { return };
        let Some((returned, next)) =
            self.reliable_delivery.take_oversized(now, to, envelope.number)
        else {
            return;
        };
        let QueuedEnvelope { body, token } = returned;
        self.counts.returned += 1;
        self.counts.too_large += 1;
        out.push(CoreAction::Returned { to, body, token, reason: ReturnReason::TooLarge });
        self.send_envelopes(to, next, out);
    }

    /// Sends a payload to the node `to` by the current path. If there is no path, returns the
    /// payload as an error.
    pub(super) fn send(
        &self,
        to: NodeId,
        payload: FramePayload,
        out: &mut Vec<CoreAction>,
    ) -> Result<(), FramePayload> {
        let echo = |link: LinkId| self.membership.links.get(link).map_or(0, |link| link.peer_stamp);
        let (link, frame) = match self.membership.path(to) {
            LinkPath::None => return Err(payload),
            LinkPath::Direct(link) => (link, MeshFrame::Direct { echo: echo(link), payload }),
            LinkPath::Relay { link, .. } => {
                (link, MeshFrame::Relay { echo: echo(link), from: self.me, to, payload })
            }
        };
        out.push(CoreAction::SendFrame { link, frame });
        Ok(())
    }
}
