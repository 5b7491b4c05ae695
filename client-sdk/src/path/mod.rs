//! The plain device: the way of an IO from [`crate::Volume`] to the leader of a copyset.
//!
//! ```text
//!  admission ──> write_order ──> io ──────────> attempt ────────────> session
//!  quiesces      overlaps        splits it      sends and retries     connections
//!                                ├ layout       ├ request, verdict, fence, abandoned
//!                                └ full_pool    └ routing, resolve
//! ```
//! Nothing here reads a backup; [`crate::backed`] lies on top.

pub(crate) mod abandoned;
pub(crate) mod admission;
pub(crate) mod attempt;
pub(crate) mod extents;
pub(crate) mod fence;
pub(crate) mod full_pool;
pub(crate) mod io;
pub(crate) mod layout;
pub(crate) mod pages;
pub(crate) mod request;
pub(crate) mod resolve;
pub(crate) mod routing;
pub(crate) mod session;
pub(crate) mod space;
pub(crate) mod ticket;
pub(crate) mod verdict;
pub(crate) mod write_order;
