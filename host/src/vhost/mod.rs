//! The daemon that serves volumes to virtual machines. One engine has two ways in:
//!
//! ```text
//!   serve.rs   any number of volumes, named on a control socket ─┐
//!                                                                ├─► daemon.rs ─► attachment.rs
//!   single.rs  one volume, named on the command line ────────────┘                (one a volume)
//! ```
//!
//! | file | what |
//! | --- | --- |
//! | `daemon.rs`, `table.rs` | attach and detach; what is attached, by socket |
//! | `attachment.rs`, `running.rs` | the life of one volume; its server's thread |
//! | `known.rs` | which guests may go on with a volume |
//! | `book.rs`, `state.rs` | what the next daemon must know; the state file |
//! | `control.rs`, `protocol.rs`, `spec.rs` | the control socket and its language |
//! | `guests.rs` | volumes that go when their virtual machine goes |
//! | `take_over.rs` | an upgrade without a reconnection |
//! | `figures.rs`, `null_device.rs` | `/metrics`; a device for measurements |
//!
//! The process is one client to the MDS. Invariants: trouble with one volume changes nothing for
//! the others. A volume is followed by its number, never by its name.

mod attachment;
mod book;
mod control;
mod daemon;
mod figures;
mod guests;
mod known;
mod null_device;
pub mod protocol;
mod running;
pub mod serve;
pub mod single;
pub mod spec;
mod state;
mod table;
mod take_over;

use crate::error::CliError;
use ogee_client::Cluster;
use protocol::Listed;
use std::net::SocketAddr;
use std::num::NonZeroU64;

/// What the daemon needs from the program that runs it.
pub trait Launcher {
    /// Connects to the cluster as this client.
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster, CliError>;

    /// Tells the user that every volume was tried once. An error ends the daemon.
    fn ready(&self, volumes: Vec<Listed>, metrics: Option<SocketAddr>) -> Result<(), CliError>;
}
