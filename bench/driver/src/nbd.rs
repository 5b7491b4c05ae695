//! NBD servers over one local file: `ogee nbd serve` and qemu-nbd.
//!
//! All are driven by the same client, `ogee bench --nbd-socket`, over one connection. Ours reads
//! and writes in the page cache; qemu-nbd is measured with the page cache and past it, because with
//! which of the two it takes less CPU differs between reads and writes. Nothing is flushed, so no
//! write is durable. The volume of a cluster through `ogee nbd serve` is in `ogee.rs`.

use crate::generator::Settings;
use crate::load::NBD_SMALL;
use crate::raw;
use crate::server::{Program, Protocol};
use anyhow::{Context, Result};
use ogee_testkit::vhost::{Readiness, VhostBackend};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::path::{Path, PathBuf};

/// `ogee nbd serve --file`.
pub(crate) const OGEE_NBD_FILE: &str = "ogee-nbd-file";
/// qemu-nbd through the page cache.
pub(crate) const QEMU_NBD_FILE: &str = "qemu-nbd-file";
/// qemu-nbd past the page cache.
pub(crate) const QEMU_NBD_DIRECT: &str = "qemu-nbd-direct";
/// Of several ways of qemu-nbd to use the page cache, the one that took least CPU for reads
/// (threads: twice as much).
const QEMU_CACHED: [&str; 2] = ["--cache=writeback", "--aio=io_uring"];
/// The way that took least CPU for writes.
const QEMU_DIRECT: [&str; 2] = ["--cache=none", "--aio=native"];

pub(crate) const OGEE: Program = Program {
    what: "ogee nbd serve over a file",
    system: OGEE_NBD_FILE,
    protocol: Protocol::Nbd,
    loads: &NBD_SMALL,
    replicas: 1,
    start: |settings, log, socket| {
        let file = prepare(settings, true)?;
        VhostBackend::start(log, &settings.ogee, socket, Readiness::ReadyLine, |command| {
            command.args(["nbd", "serve", "--file"]).arg(&file).arg("--socket").arg(socket);
        })
    },
};

pub(crate) const QEMU: Program = Program {
    what: "qemu-nbd over a file",
    system: QEMU_NBD_FILE,
    start: |settings, log, socket| qemu_nbd(&prepare(settings, true)?, QEMU_CACHED, log, socket),
    ..OGEE
};

pub(crate) const QEMU_UNCACHED: Program = Program {
    what: "qemu-nbd over a file, past the page cache",
    system: QEMU_NBD_DIRECT,
    start: |settings, log, socket| qemu_nbd(&prepare(settings, false)?, QEMU_DIRECT, log, socket),
    ..OGEE
};

fn qemu_nbd(file: &Path, how: [&str; 2], log: &str, socket: &Path) -> Result<VhostBackend> {
    // It is ready when there is a socket: not one of an earlier turn.
    drop(std::fs::remove_file(socket));
    VhostBackend::start(log, Path::new("qemu-nbd"), socket, Readiness::Socket, |command| {
        command.args(["--persistent", "--shared=4", "--format=raw"]).args(how);
        command.arg("--socket").arg(socket).arg(file);
    })
}

/// The file, with all of it in the page cache, or nothing of it.
fn prepare(settings: &Settings, cached: bool) -> Result<PathBuf> {
    let path = raw::ensure_file(settings)?;
    let doing = || format!("prepare {}", path.display());
    let mut file = File::open(&path).with_context(doing)?;
    if cached {
        std::io::copy(&mut file, &mut std::io::sink()).with_context(doing)?;
    } else {
        file.sync_all().with_context(doing)?;
        fadvise(&file, 0, None, Advice::DontNeed).with_context(doing)?;
    }
    Ok(path)
}
