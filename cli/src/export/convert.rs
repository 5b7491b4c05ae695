//! Has `qemu-img` write an image in a format of its own (VMDK, VHDX, compressed qcow2).
//!
//! It reads the disk from an NBD server of this process, on a socket that only this user can reach.
//! So nothing is copied twice, and holes stay holes. Invariants: the format of both sides is named,
//! never guessed; qemu-img ends before this returns.

use crate::error::{CliError, ErrorKind};
use ogee_client::Volume;
use ogee_common::rng;
use ogee_nbd::{Export, ListenOn, NbdConfig, NbdServer};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::process::Command;
use tokio::sync::oneshot;

/// Name of the export.
const EXPORT: &str = "disk";

/// What qemu-img is to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Conversion {
    /// Its name for the format.
    pub format: &'static str,
    /// The format's options.
    pub options: &'static [&'static str],
}

/// A folder for the socket, removed with its owner.
struct SocketFolder(PathBuf);

impl SocketFolder {
    fn make() -> Result<Self, CliError> {
        let path = std::env::temp_dir().join(format!("ogee-export-{:016x}", rng::nonzero_u64()));
        let made = std::fs::DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|e| CliError::file("create", &path, e))?;
        Ok(Self(path))
    }
}

impl Drop for SocketFolder {
    fn drop(&mut self) {
        // What is left in the folder for temporary files is removed by the system.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Makes sure that there is a qemu-img, before anything is done.
///
/// # Errors
/// [`ErrorKind::NotFound`], with the package that has it.
pub(super) async fn check() -> Result<(), CliError> {
    match Command::new("qemu-img").arg("--version").stdin(Stdio::null()).output().await {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            let text = format!("qemu-img --version ended with {}", output.status);
            Err(CliError::new(ErrorKind::Failure, text))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let text = "this format needs qemu-img; install it \
                (Debian, Ubuntu: apt install qemu-utils; Fedora, RHEL: dnf install qemu-img)";
            Err(CliError::new(ErrorKind::NotFound, text))
        }
        Err(e) => Err(CliError::caused(ErrorKind::Failure, "run qemu-img", e)),
    }
}

/// Writes the image to `path`, a new file, and returns the bytes of data that were read.
///
/// # Errors
/// What qemu-img says. A part of the image may be left.
pub(super) async fn convert(
    volume: &Volume,
    path: &Path,
    conversion: Conversion,
) -> Result<u64, CliError> {
    let folder = SocketFolder::make()?;
    let socket = folder.0.join("nbd");
    let failed = |e| CliError::caused(ErrorKind::Failure, "serve the disk to qemu-img", e);
    let export = Export {
        name: EXPORT.to_owned(),
        description: String::new(),
        device: volume.clone(),
        changed_since: vec![],
    };
    let config = NbdConfig::new(vec![ListenOn::Unix { path: socket.clone(), mode: Some(0o600) }]);
    let server = NbdServer::bind(vec![export], config).map_err(failed)?;
    let (stop, stopped) = oneshot::channel::<()>();
    let mut serving = Box::pin(server.run(async {
        // An error: nobody waits for the server any more.
        let _ = stopped.await;
    }));
    let converted = tokio::select! {
        converted = run(&socket, path, conversion) => converted,
        ended = &mut serving => {
            let stopped = || CliError::new(ErrorKind::Failure, "the disk is not served any more");
            return Err(ended.err().map_or_else(stopped, failed));
        }
    };
    drop(stop);
    let drained = serving.await.map_err(failed);
    converted?;
    drained.map(|()| volume.stats().read.bytes)
}

async fn run(socket: &Path, path: &Path, conversion: Conversion) -> Result<(), CliError> {
    // As JSON, no character of a path has a meaning.
    let server = serde_json::json!({"type": "unix", "path": socket.display().to_string()});
    let disk = serde_json::json!({"driver": "nbd", "server": server, "export": EXPORT});
    let source = serde_json::json!({"driver": "raw", "file": disk});
    let mut command = Command::new("qemu-img");
    command.args(["convert", "-O", conversion.format]).args(conversion.options);
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    command.arg(format!("json:{source}")).arg(path);
    // Ctrl-C is for this process, which ends qemu-img.
    command.process_group(0).kill_on_drop(true).stdin(Stdio::null());
    let done = command.output().await;
    let done = done.map_err(|e| CliError::caused(ErrorKind::Failure, "run qemu-img", e))?;
    if done.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&done.stderr);
    let last = said.lines().rev().find(|line| !line.trim().is_empty());
    let last = last.unwrap_or("qemu-img failed without a word");
    let kind = if said.contains("No space left") { ErrorKind::NoSpace } else { ErrorKind::Failure };
    Err(CliError::new(kind, last.trim().to_owned()))
}
