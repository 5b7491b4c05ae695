//! Tests that make a plan and apply it to a state machine.

mod failover;
mod metadata;
mod salvage;
