//! XML streams without sockets: the framer and the negotiation.

mod compare;
mod framer;
mod framer_and_rxml;
mod negotiation;
