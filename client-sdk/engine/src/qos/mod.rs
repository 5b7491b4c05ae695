//! Rate limits of a volume. `token_bucket.rs` decides when an IO may start, and `throttle.rs`
//! makes it wait.

pub(crate) mod slowdown;
pub(crate) mod throttle;
pub(crate) mod token_bucket;
