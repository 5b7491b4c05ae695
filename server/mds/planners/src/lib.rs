//! What the MDS leader decides, as pure functions: rows and reports go in, and a plan comes out.
//!
//! | module | decides |
//! | --- | --- |
//! | [`placement`], [`growth`] | which disks hold a pool's first copysets, and later ones |
//! | [`segments`] | which copysets hold a new segment |
//! | [`rebuild`], [`rebalance`] | which replicas move: for safety, and for even use of disks |
//! | [`room`], [`purge`] | whether a copyset continues without a full disk, and what trash goes |
//! | [`failover`] | which of two replicas continues alone |
//! | [`balance`] | which replicas lead |
//! | [`health`], [`slow`] | what is wrong, and whether a daemon may stop |
//! | [`announcer`] | what a notification target is told, and when |
//! | [`nvme`] | which gateway owns an NVMe export |
//! | [`restarts`] | which host restarts a VM |
//! | [`voters`] | which MDS nodes vote |
//! | [`recovery`] | how to continue after the loss of the metadata, or of a majority |
//!
//! Invariant: no planner waits, reads a clock or touches the network. The service gathers the
//! facts, supplies the randomness, and carries out the plan.

#![allow(missing_docs, reason = "only the MDS uses this crate, and many fields explain themselves")]
#![allow(rustdoc::private_intra_doc_links, reason = "invariants name private limits")]

pub mod announcer;
pub mod balance;
pub mod drives;
pub mod failing;
pub mod failover;
pub mod growth;
pub mod health;
pub mod nvme;
pub mod placement;
pub mod purge;
pub mod rebalance;
pub mod rebuild;
pub mod recovery;
pub mod restarts;
pub mod room;
pub mod segments;
pub mod slow;
pub mod voters;
