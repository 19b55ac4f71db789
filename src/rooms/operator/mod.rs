//! Declares the actions of operators on chat rooms. They reach a room's home node through the modules
//! `actions` and `requests`.

pub mod operator_actions;
pub mod operator_commands;
