//! Uses `qemu-img` to write VMDK, VHDX and compressed qcow2 images.
//!
//! qemu-img reads the disk from an NBD server in this process, over a socket private to this user.
//! This avoids a temporary copy and preserves holes. Invariants: both formats are always explicit,
//! never probed; qemu-img exits before the conversion returns.

use crate::Result;
use crate::error::{CliError, ErrorKind};
use crate::import::follow_progress;
use crate::private_nbd::{ScratchFolder, bind, serve_during};
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::progress::Progress;
use ogee_client::{AnyDevice, BlockDevice};
use ogee_nbd::{CommandKind, ListenOn};
use std::path::Path;
use std::process::Stdio;
use tokio::process::{Child, Command};

const EXPORT: &str = "disk";

/// Checks up front that qemu-img is installed. The error names the package to install.
pub(super) async fn check() -> Result<()> {
    match Command::new("qemu-img").arg("--version").stdin(Stdio::null()).output().await {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            Err(fail::failure(format!("qemu-img --version exited with {}", output.status)))
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            let text = "this format needs qemu-img; install it \
                (Debian, Ubuntu: apt install qemu-utils; Fedora, RHEL: dnf install qemu-img)";
            Err(fail::not_found(text))
        }
        Err(e) => Err(e).or_failure("run qemu-img"),
    }
}

/// Writes the image to the new file `path` and returns the number of data bytes read. A failure may
/// leave a partial image. `output` is qemu-img's arguments for the format.
pub(super) async fn convert(
    device: &AnyDevice,
    path: &Path,
    output: &[&str],
    progress: &Progress,
) -> Result<u64> {
    let folder = ScratchFolder::make("export")?;
    let socket = folder.0.join("nbd");
    let action = "serve the disk to qemu-img";
    let listen = ListenOn::Unix { path: socket.clone(), mode: Some(0o600), group: None };
    let server = bind(device, EXPORT, listen, action)?;
    let stats = server.stats();
    let mut child = start(&socket, path, output)?;
    let following = follow_progress(child.stdout.take(), device.info().size_bytes, progress);
    serve_during(server, action, async { tokio::join!(finish(child), following).0 }).await?;
    Ok(stats.now().of(CommandKind::Read).bytes)
}

fn start(socket: &Path, path: &Path, output: &[&str]) -> Result<Child> {
    // JSON keeps qemu-img from interpreting special characters in the path.
    let server = serde_json::json!({"type": "unix", "path": socket.display().to_string()});
    let disk = serde_json::json!({"driver": "nbd", "server": server, "export": EXPORT});
    let source = serde_json::json!({"driver": "raw", "file": disk});
    let mut command = Command::new("qemu-img");
    command.args(["convert", "-p"]).args(output);
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    command.arg(format!("json:{source}")).arg(path);
    // A separate process group keeps Ctrl-C away from qemu-img; this process stops it.
    command.process_group(0).kill_on_drop(true).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().or_failure("run qemu-img")
}

async fn finish(child: Child) -> Result<()> {
    let done = child.wait_with_output().await.or_failure("run qemu-img")?;
    if done.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&done.stderr);
    let last = said.lines().rev().find(|line| !line.trim().is_empty());
    let last = last.unwrap_or("qemu-img failed without a message");
    let kind = if said.contains("No space left") { ErrorKind::NoSpace } else { ErrorKind::Failure };
    Err(CliError::new(kind, last.trim().to_owned()))
}
