//! Copies volumes to another pool or another cluster.
pub mod peers;

pub mod copy;
pub mod mirror;
pub mod pool_move;
mod throttle;

pub use throttle::Throttle;
