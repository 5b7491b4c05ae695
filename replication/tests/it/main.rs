//! Tests with real servers on an in-memory network.

mod copy;
mod peers;
