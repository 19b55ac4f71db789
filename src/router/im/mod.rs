//! Rosters, subscriptions and presence (RFC 6121). This module returns effects, which the router carries out.
//! `accounts/subscription` defines how a request changes the state of a subscription.

pub mod account_end;
pub mod config;
pub mod presence;
pub(crate) mod repetitions;
pub mod roster;
pub mod roster_admin;
pub mod subscriptions;

use crate::extension::Extension;

/// The extensions of this module, in the order in which they are called.
pub fn all(config: &config::Config) -> Vec<Box<dyn Extension>> {
    vec![Box::new(roster::Roster { config: config.clone() })]
}
