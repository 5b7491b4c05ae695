//! The plain device: the path of an IO from [`crate::Volume`] to the leader of a copyset.
//!
//! ```text
//!  admission ──> write_order ──> io ──────────> attempt ────────────> session
//!  quiesces      overlaps        splits it      sends and retries     connections
//!                                ├ layout       ├ request, verdict, fence, abandoned
//!                                ├ pieces       │
//!                                └ full_pool    └ routing, resolve
//! ```
//! A read may try a follower first (`nearby`). A gateway proves that it is not fenced (`anchor`).
//!
//! These steps keep no state between IOs. [`crate::attachment`] holds the volume's state
//! (admission, write order, layout, fences, abandoned writes), and [`crate::cluster`] holds the
//! routes. Nothing here reads a backup; [`crate::backed`] is layered on top.

mod anchor;
pub(crate) mod attempt;
pub(crate) mod changes;
pub(crate) mod extents;
pub(crate) mod full_pool;
pub(crate) mod io;
pub(crate) mod nearby;
pub(crate) mod pages;
pub(crate) mod pieces;
pub(crate) mod request;
pub(crate) mod resolve;
pub(crate) mod space;
pub(crate) mod ticket;
pub(crate) mod verdict;
