//! Lazy restore (ADR 0016 and 0040): a device on top of the plain one, for volumes that have a
//! backing backup.
//!
//! ```text
//!  Volume: limits, permit, turn ──> BackedDevice ──> plain device (path/)
//!                                        └─────────> fetch ──> cluster/block_cache, backup_source
//! ```
//! # Why quiesces and write order stay right
//!
//! 1. [`crate::Volume`] takes a write's permit and its place in the write order *before* it picks a
//!    device, and keeps both until the device returns. A quiesce, a flush and an overlapping write
//!    therefore also wait for a write that is still fetching from the backup.
//! 2. [`device::BackedDevice`] passes each write to the plain device exactly once, with that
//!    permit. Only the plain device handles retries, seqs and fences.
//! 3. The only other change that it makes is a copy-up, which stores what every reader of every seq
//!    already sees. A copy-up may therefore be applied at any time, even during a quiesce, and
//!    takes no permit.
//! 4. A complete layer stays complete. An IO that finds the layer complete needs only the plain
//!    device, and an IO that began earlier checks again for each span.

pub(crate) mod attach;
mod blocks;
pub(crate) mod device;
pub(crate) mod fetch;
mod hidden_parent;
mod hints;
pub(crate) mod layer;
pub(crate) mod parent_cache;
pub(crate) mod prefetch;
