//! Services, other servers and DNS for the tests of federation.

#![allow(dead_code, unreachable_pub)]

pub mod acceptor;
pub mod authority;
pub mod dns;
pub mod initiator;
pub mod person;
pub mod proxy;
pub mod service;
pub mod zone;
