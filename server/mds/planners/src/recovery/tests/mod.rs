//! Tests that make a plan and apply it to a state machine.

mod metadata;
mod salvage;
