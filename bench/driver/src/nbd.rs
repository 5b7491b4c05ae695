//! NBD servers over one local file: `ogee nbd serve` and qemu-nbd.
//!
//! The same client, `ogee bench --nbd-socket`, drives all of them over one connection. Ours uses
//! the page cache. qemu-nbd is measured with and without it, because reads are cheaper with it and
//! writes without. Nothing is flushed, so no write is durable.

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
/// qemu-nbd with direct IO.
pub(crate) const QEMU_NBD_DIRECT: &str = "qemu-nbd-direct";
/// The settings with which qemu-nbd needs the least CPU for reads. `--aio=threads` needs twice as
/// much.
const QEMU_CACHED: [&str; 2] = ["--cache=writeback", "--aio=io_uring"];
/// The settings with which it needs the least CPU for writes.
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
    what: "qemu-nbd over a file, with direct IO",
    system: QEMU_NBD_DIRECT,
    start: |settings, log, socket| qemu_nbd(&prepare(settings, false)?, QEMU_DIRECT, log, socket),
    ..OGEE
};

fn qemu_nbd(file: &Path, how: [&str; 2], log: &str, socket: &Path) -> Result<VhostBackend> {
    // The socket signals readiness, so remove the one from an earlier run.
    drop(std::fs::remove_file(socket));
    VhostBackend::start(log, Path::new("qemu-nbd"), socket, Readiness::Socket, |command| {
        command.args(["--persistent", "--shared=4", "--format=raw"]).args(how);
        command.arg("--socket").arg(socket).arg(file);
    })
}

/// Loads the whole file into the page cache, or evicts it. Returns its path.
fn prepare(settings: &Settings, cached: bool) -> Result<PathBuf> {
    let path = raw::ensure_file(settings)?;
    let context = || format!("prepare {}", path.display());
    let mut file = File::open(&path).with_context(context)?;
    if cached {
        std::io::copy(&mut file, &mut std::io::sink()).with_context(context)?;
    } else {
        file.sync_all().with_context(context)?;
        fadvise(&file, 0, None, Advice::DontNeed).with_context(context)?;
    }
    Ok(path)
}
