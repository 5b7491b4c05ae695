//! vhost-user-blk devices without a cluster: qemu-storage-daemon over the raw file, and the null
//! devices of both programs.
//!
//! The same front end, `ogee bench --vhost-socket`, drives all of them. A null device shows the
//! cost of the request path alone. Ours fills read buffers with zeros and copies written data.
//! QEMU's null-co does not touch the guest's memory.

use crate::load::{DISK_LOADS, NULL_LOADS};
use crate::raw;
use crate::server::{Program, Protocol};
use anyhow::Result;
use ogee_testkit::vhost::{Readiness, VhostBackend};
use std::path::Path;

/// `ogee vhost-blk --null`.
pub(crate) const OGEE_NULL: &str = "ogee-null";
/// qemu-storage-daemon over null-co.
pub(crate) const QSD_NULL: &str = "qsd-null";
/// qemu-storage-daemon over the raw file; a write is answered after a flush.
pub(crate) const QSD_FILE: &str = "qsd-file";
/// Queues of every device; a load uses some of them.
const QUEUES: u16 = 4;
/// Bytes of a null device.
const NULL_BYTES: u64 = 64 << 30;

pub(crate) const OGEE_NULL_DEVICE: Program = Program {
    what: "ogee vhost-blk on a null device",
    system: OGEE_NULL,
    protocol: Protocol::Vhost,
    loads: &NULL_LOADS,
    replicas: 0,
    start: |settings, log, socket| {
        VhostBackend::start(log, &settings.ogee, socket, Readiness::ReadyLine, |command| {
            command.args(["vhost-blk", "--null", &NULL_BYTES.to_string()]);
            command.args(["--queues", &QUEUES.to_string(), "--socket"]).arg(socket);
        })
    },
};

pub(crate) const QSD_NULL_DEVICE: Program = Program {
    what: "qemu-storage-daemon on a null device",
    system: QSD_NULL,
    start: |_, log, socket| {
        let device = format!("driver=null-co,node-name=disk,size={NULL_BYTES}");
        storage_daemon(&device, "off", log, socket)
    },
    ..OGEE_NULL_DEVICE
};

pub(crate) const QSD_OVER_A_FILE: Program = Program {
    what: "qemu-storage-daemon over a file",
    system: QSD_FILE,
    protocol: Protocol::Vhost,
    loads: &DISK_LOADS,
    replicas: 1,
    start: |settings, log, socket| {
        let file = raw::ensure_file(settings)?.display().to_string();
        let device =
            format!("driver=file,node-name=disk,filename={file},cache.direct=on,aio=io_uring");
        storage_daemon(&device, "on", log, socket)
    },
};

fn storage_daemon(
    device: &str,
    writethrough: &str,
    log: &str,
    socket: &Path,
) -> Result<VhostBackend> {
    let export = format!(
        "type=vhost-user-blk,id=export,node-name=disk,addr.type=unix,addr.path={},writable=on,\
         num-queues={QUEUES},writethrough={writethrough}",
        socket.display()
    );
    let program = Path::new("qemu-storage-daemon");
    VhostBackend::start(log, program, socket, Readiness::Socket, |command| {
        command.args(["--blockdev", device, "--export", &export]);
    })
}
