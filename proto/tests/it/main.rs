//! The frames of the data protocol.

mod frames;
