//! An NBD server that exports the client SDK's `BlockDevice`s over UNIX sockets and TCP.
//!
//! The CLI uses it for `daemon nbd`, and for `/dev/nbdN` in `volume map`. This crate knows nothing
//! of chunks, copysets or Raft.
//!
//! | file | contents |
//! | --- | --- |
//! | `server.rs`, `listen.rs`, `stream.rs` | threads, sockets, shutdown |
//! | `connection.rs` | one connection: handshake, transmission, close |
//! | `handshake.rs`, `option.rs` | the handshake without IO (drawing; fuzzed) |
//! | `context.rs` | metadata contexts: allocation, changes since snapshots |
//! | `protection.rs` | options allowed before TLS (drawing) |
//! | `transmission.rs` | requests in, work in flight, replies out |
//! | `flow.rs` | how many requests a connection takes |
//! | `succession.rs` | a new connection waits for what dead clients left |
//! | `freeze.rs` | upgrade without a reconnection |
//! | `request.rs` | request decoding and validation (fuzzed) |
//! | `execute.rs` | runs one request against the device |
//! | `odd_range.rs` | unaligned ranges |
//! | `reply.rs` | zero-copy reply encoding |
//! | `stats.rs` | counters |
//! | `wire.rs` | protocol constants |
//! | `client.rs` | the client handshake, for the kernel's connections |
//! | `kernel/` | `/dev/nbdN` through netlink |
//!
//! Invariants: no client input makes the server panic, hang or allocate without bound. An error
//! affects only its own connection or request. A write is answered once it is durable and visible
//! to every connection, which satisfies FLUSH, FUA and CAN_MULTI_CONN. Plaintext is never treated
//! as if it had arrived under TLS. The oldstyle handshake is not supported.

mod admission;
mod backlog;
pub mod client;
mod connection;
mod context;
mod execute;
mod flow;
mod freeze;
mod handshake;
pub mod kernel;
pub mod limits;
mod listen;
mod odd_range;
mod option;
mod protection;
mod reply;
mod request;
mod server;
mod stats;
mod stream;
mod succession;
mod transmission;
pub mod wire;

pub use context::{ContextExtents, Contexts, StatusExtent};
pub use freeze::{Freezer, FrozenClient, FrozenServer};
pub use handshake::{Agreement, ExportInfo, Framing, Handshake, HandshakeError, Progress};
pub use listen::{ListenError, ListenOn};
pub use protection::TlsOffer;
pub use reply::{Replies, ReplyTo, RequestOutcome};
pub use request::{Command, RequestError, RequestHeader, RequestRefusal, check};
pub use server::{
    ClientObserver, Export, NbdConfig, NbdListening, NbdServer, NbdTls, ServeError, TlsMode,
};
pub use stats::{CommandKind, CommandTotals, NbdStats, NbdTotals, Stage};
