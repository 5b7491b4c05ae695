//! The daemon that serves volumes, over vhost-user and NBD. One engine has three entry points:
//!
//! ```text
//!   serve.rs       any volumes, named on a control socket ─► operations.rs ─┐
//!   single.rs      one volume over vhost-user ─────┬───────► dedicated.rs ──┴─► attachment.rs
//!   nbd/serve.rs   exports that share their socket ┘                           (one a volume)
//! ```
//!
//! | file | contents |
//! | --- | --- |
//! | `operations.rs`, `table.rs` | attach and detach; attachments by socket |
//! | `dedicated.rs` | volumes that are named on the command line |
//! | `attachment.rs`, `holder.rs` | life cycle of one volume; what it asks of the MDS |
//! | `running.rs`, `nbd_export.rs` | its server |
//! | `guests.rs`, `users.rs` | the VMs that it is for; the processes on its socket |
//! | `state.rs` | saving state for the next daemon; the state file |
//! | `control.rs`, `protocol.rs`, `spec.rs` | the control socket and its protocol |
//! | `nvme.rs` | the NVMe gateway, whose volumes the MDS chooses |
//! | `metrics.rs` | `/metrics` |
//! | `upgrade.rs`, `systemd.rs` | upgrade without a reconnection; messages to systemd |
//!
//! The MDS sees the process as one client. Invariants: a failure of one volume does not affect the
//! others. Volumes are tracked by id, never by name.

pub(crate) mod attachment;
mod control;
pub(crate) mod dedicated;
mod guests;
pub(crate) mod holder;
mod metrics;
mod nbd_export;
mod nvme;
pub(crate) mod operations;
pub mod protocol;
pub(crate) mod running;
pub mod serve;
pub mod single;
pub mod spec;
mod state;
mod systemd;
mod table;
mod upgrade;
mod users;

pub use nvme::NvmeOptions;
pub use upgrade::UpgradeError;

use crate::error::Result;
use ogee_client::Cluster;
use protocol::Listed;
use std::net::SocketAddr;
use std::num::NonZeroU64;

/// What the daemon needs from the program that runs it.
pub trait Launcher {
    /// Connects to the cluster as this client.
    fn connect(&self, client: Option<NonZeroU64>) -> Result<Cluster>;

    /// Learns where the NVMe gateway listens, before [`Launcher::ready`].
    fn serves_nvme(&self, _addr: SocketAddr) {}

    /// Reports readiness after each volume's first attach attempt. An error stops the daemon.
    fn ready(&self, volumes: Vec<Listed>, metrics: Option<SocketAddr>) -> Result<()>;
}
