//! Lazy restore (ADR 0016 and 0040): a device on top of the plain one, for volumes that have a
//! backing backup.
//!
//! ```text
//!  Volume: limits, permit, turn ──> BackedDevice ──> plain device (path/)
//!                                        └─────────> fetch ──> cluster/block_cache, backup_source
//! ```
//! # Why quiesces and write order stay right
//!
//! 1. [`crate::Volume`] takes a write's permit and its turn *before* it picks a device, and keeps
//!    both until the device returns. So a quiesce, a flush and an overlapping write also wait for a
//!    write that is still fetching from the backup.
//! 2. [`device::BackedDevice`] passes each write to the plain device exactly once, with that
//!    permit. Retries, seqs and fences are the plain device's alone.
//! 3. Its only other change is a copy-up, which stores what every reader of every seq already sees.
//!    So a copy-up may land at any time, during a quiesce too, and takes no permit.
//! 4. A complete layer stays complete. An IO that found it so needs only the plain device, and one
//!    that began earlier checks again for each span.

pub(crate) mod attach;
mod blocks;
pub(crate) mod device;
pub(crate) mod fetch;
mod hidden_parent;
mod hints;
pub(crate) mod layer;
pub(crate) mod parent_cache;
pub(crate) mod prefetch;
