//! The daemon that serves volumes to virtual machines. One engine has two entry points:
//!
//! ```text
//!   serve.rs   any number of volumes, named on a control socket ─┐
//!                                                                ├─► operations.rs ─► attachment.rs
//!   single.rs  one volume, named on the command line ────────────┘                (one a volume)
//! ```
//!
//! | file | contents |
//! | --- | --- |
//! | `operations.rs`, `table.rs` | attach, detach and `/metrics`; attachments by socket |
//! | `attachment.rs`, `running.rs` | life cycle of one volume; its server thread |
//! | `nbd_export.rs` | a volume that is served over NBD instead, and who uses it |
//! | `known.rs` | which guests may resume on a volume |
//! | `state.rs` | saving state for the next daemon; the state file |
//! | `control.rs`, `protocol.rs`, `spec.rs` | the control socket and its protocol |
//! | `guests.rs` | detaching a volume when its VM stops |
//! | `take_over.rs` | upgrade without a reconnection |
//!
//! The MDS sees the process as one client. Invariants: a failure of one volume does not affect the
//! others. Volumes are tracked by id, never by name.

mod attachment;
mod control;
mod guests;
mod known;
mod nbd_export;
mod operations;
pub mod protocol;
mod running;
pub mod serve;
pub mod single;
pub mod spec;
mod state;
mod table;
mod take_over;

use crate::error::Result;
use ogee_client::Cluster;
use protocol::Listed;
use std::net::SocketAddr;
use std::num::NonZeroU64;

/// What the daemon needs from the program that runs it.
pub trait Launcher {
    /// Connects to the cluster as this client.
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster>;

    /// Reports readiness after each volume's first attach attempt. An error stops the daemon.
    fn ready(&self, volumes: Vec<Listed>, metrics: Option<SocketAddr>) -> Result<()>;
}
