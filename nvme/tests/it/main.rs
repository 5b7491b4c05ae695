//! The target against the test initiator, mostly over pipes and on virtual time.
#![allow(clippy::unwrap_used)]

mod authentication;
mod bad_input;
mod controllers;
mod io;
mod pressure;
mod rig;
