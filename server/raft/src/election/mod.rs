//! When a replica may vote, campaign and serve reads: timers and leases. Nothing here does IO.

pub(crate) mod grants;
pub(crate) mod heartbeat_count;
pub(crate) mod lease;
pub(crate) mod timer;
pub(crate) mod tolerance;
