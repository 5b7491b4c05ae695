//! A vhost-user-blk back end: serves a `BlockDevice` of the client SDK to a hypervisor over a UNIX
//! socket.
//!
//! The CLI's `vhost-blk` command uses this crate. It knows virtio and vhost-user, but nothing about
//! chunks, copysets or Raft.
//!
//! | file | contents |
//! | --- | --- |
//! | `server.rs`, `rivals.rs`, `stop.rs` | the socket, who may connect, shutdown |
//! | `connection.rs` | the message loop |
//! | `channel.rs` | configuration change notifications |
//! | `handler.rs` | handling of each front-end message |
//! | `backend.rs` | device, queues and tasks of one front end; draining requests |
//! | `queue_phase.rs`, `queue_mailbox.rs` | life cycle of a queue's loop (drawing) and task |
//! | `queue_loop.rs` | one task per queue: take chains, run them, answer |
//! | `io_threads.rs`, `budget.rs` | the threads and the memory that all devices share |
//! | `freeze.rs`, `handler/state.rs`, `fd_slot.rs` | upgrade without a reconnection |
//! | `identity.rs` | keeps a guest from resuming on different data |
//! | `inflight.rs`, `resubmit.rs` | recording requests in flight, resubmitting them after a crash |
//! | `request.rs` | parser of descriptor chains (fuzzed) |
//! | `dirty_log.rs` | live migration: which pages of guest memory were written |
//! | `guest_buffer.rs` | copies from and to guest memory |
//! | `memory_guard.rs` | survives guest memory that goes away |
//! | `refusal.rs` | why a front end is not served, for the log and `ls` |
//! | `reply.rs` | the reply to one request |
//! | `config_space.rs` | features and configuration space |
//! | `stats.rs` | counters |
//! | `hypervisor.rs`, `libvirt.rs` | QEMU arguments and libvirt XML |
//!
//! Invariants: guest input never makes the daemon panic, hang or allocate without bound; a failed
//! IO fails one request and never stops a queue; a request is answered only after the device
//! completes it; after a crash, the next daemon resubmits exactly the unanswered requests. Not
//! supported: post-copy migration, packed rings.
//!
//! Legacy drivers (virtio 0.9) are supported, because QEMU's virtio-mmio is legacy by default. They
//! use the guest's byte order. If that differs from the host's, the front end must send
//! SET_VRING_ENDIAN. We do not offer the protocol feature for it, so QEMU starts no ring.

mod backend;
mod budget;
mod channel;
mod config_space;
mod connection;
mod dirty_log;
mod fd_slot;
mod freeze;
mod guest_buffer;
mod handler;
mod hypervisor;
mod identity;
mod inflight;
mod io_threads;
mod libvirt;
pub mod limits;
mod memory_guard;
mod queue_loop;
mod queue_mailbox;
mod queue_phase;
mod refusal;
mod reply;
mod request;
mod resubmit;
mod rivals;
mod server;
mod stats;
mod stop;

pub use freeze::{FreezeError, Freezer, Frozen, ServerState, ThawGuard};
pub use guest_buffer::{ReplyArea, Segment, Segments};
pub use hypervisor::{QemuOptions, QemuReconnect, qemu_args};
pub use identity::Identity;
pub use libvirt::{
    LIBVIRT_MEMORY_BACKING, LIBVIRT_NBD_RECONNECT_SECONDS, LibvirtDisk, LibvirtDomain,
    LibvirtError, VirtType,
};
pub use ogee_network::unix_socket::{SOCKET_PATH_BYTES_MAX, SocketError};
pub use request::{ByteRange, ID_BYTES, Operation, Parsed, Request, RequestRefusal, Status, parse};
pub use server::{
    DISK_THREAD_NAME, NUM_QUEUES_DEFAULT, PeerFilter, QUEUE_SIZE_DEFAULT, ServeError,
    VhostBlkConfig, VhostBlkServer, VhostBlkSocket, serve,
};
pub use stats::{KindCounts, RequestKind, VhostBlkStats};
pub use stop::StopHandle;
