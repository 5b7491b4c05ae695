//! Imports through `qemu-img`: VMDK, VHD, VHDX, VDI, and qcow2 with rare features.
//!
//! `qemu-img` writes into the new volume over a private NBD socket. Invariants: the image is
//! untrusted, so its format is always explicit and never probed, no backing file is opened unless
//! the user allows it, and `qemu-img` runs in a sandbox, with a timeout for inspecting the image.

use super::data_map::DataFiles;
use super::kind::{Driver, HEAD_BYTES};
use super::sandbox::{Sandbox, SandboxOutput};
use super::upload::UploadStats;
use crate::Result;
use crate::error::{CliError, ErrorKind};
use crate::private_nbd::bind;
use crate::sdk_error::io_failed;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_cli_support::progress::Progress;
use ogee_client::BlockDevice;
use ogee_nbd::{CommandKind, ListenOn};
use serde_json::{Value, json};
use std::fs::{File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::process::Child;

/// Inspecting an image takes milliseconds, unless it was crafted to hang `qemu-img`.
const INFO_TIMEOUT: Duration = Duration::from_secs(30);
/// The name of the volume on the private socket.
const EXPORT: &str = "import";

/// An image that `qemu-img` has inspected.
#[derive(Debug)]
pub(super) struct QemuImage {
    /// Kept open so that `qemu-img` reopens this very file, even if its path is replaced.
    file: File,
    path: PathBuf,
    driver: Driver,
    /// The path passed to `qemu-img`.
    seen_as: String,
    /// The `json:` block node to open, with all drivers explicit.
    node: String,
    allowed: SafetyOverrides,
    data_files: DataFiles,
    /// Virtual size of the disk.
    pub size_bytes: u64,
    /// Names of the internal snapshots.
    pub snapshots: Vec<String>,
    /// The disk's first bytes.
    pub head: Vec<u8>,
}

/// Safety checks that the user has waived.
#[derive(Debug, Clone, Copy)]
pub struct SafetyOverrides {
    /// Open other files that the image names.
    pub references: bool,
    /// Read an image that a VM writes to.
    pub force_share: bool,
}

impl QemuImage {
    /// Inspects an image. Fails if `qemu-img` is missing or rejects it, or if it refers to other
    /// files without permission.
    pub(super) async fn open(
        file: File,
        path: &Path,
        driver: Driver,
        allowed: SafetyOverrides,
    ) -> Result<Self> {
        let meta = file.metadata().on_file("stat", path)?;
        // If the image was piped or unpacked, `path` names another file or none.
        let is_at_path =
            path.metadata().is_ok_and(|m| (m.dev(), m.ino()) == (meta.dev(), meta.ino()));
        let seen_as = if allowed.references && is_at_path {
            // Relative references are resolved against the image's folder.
            std::path::absolute(path).on_file("find", path)?.to_string_lossy().into_owned()
        } else {
            // qemu-img inherits the descriptor.
            format!("{DESCRIPTORS}{}", file.as_raw_fd())
        };
        let protocol = if meta.file_type().is_block_device() { "host_device" } else { "file" };
        let protocol = json!({"driver": protocol, "filename": &seen_as});
        let mut node = json!({"driver": driver.qemu_name(), "file": protocol});
        if !allowed.references {
            node["backing"] = Value::Null;
        }
        if driver == Driver::Vhd {
            // Otherwise QEMU rounds the size to cylinders for some creators, truncating the disk.
            node["force_size_calc"] = "current_size".into();
        }
        let mut image = Self {
            file,
            path: path.to_owned(),
            driver,
            seen_as,
            node: format!("json:{node}"),
            allowed,
            data_files: DataFiles::default(),
            size_bytes: 0,
            snapshots: vec![],
            head: vec![],
        };
        image.describe().await.map_err(|error| match allowed.references && !is_at_path {
            true => error.followed_by(NO_FOLDER),
            false => error,
        })?;
        image.head = image.read_head().await?;
        Ok(image)
    }

    pub(super) const fn format_name(&self) -> &'static str {
        self.driver.name()
    }

    async fn describe(&mut self) -> Result<()> {
        let mut args = vec!["info", "--output=json", &self.node];
        args.extend(self.allowed.references.then_some("--backing-chain"));
        let described = self.ask(&args, SandboxOutput::Nothing).await.map_err(|error| {
            // qemu-img refuses a VHDX that has a parent, and does not say that this is the reason.
            let is_refused = self.driver == Driver::Vhdx;
            if is_refused { error.followed_by(MERGE_CHECKPOINT) } else { error }
        })?;
        let answer: Value = serde_json::from_slice(&described.stdout)
            .or_failure("parse the output of qemu-img info")?;
        let chain = answer.as_array().map_or(std::slice::from_ref(&answer), Vec::as_slice);
        let info = chain.first().unwrap_or(&answer);
        if !self.allowed.references
            && let Some(other) = other_file(info, &self.seen_as)
        {
            return Err(refers_to(&self.path, &format!("{other:?}")));
        }
        let size = info["virtual-size"].as_u64();
        self.size_bytes = size.ok_or_else(|| fail::failure("qemu-img info reported no size"))?;
        let snapshots = info["snapshots"].as_array().into_iter().flatten();
        self.snapshots = snapshots.filter_map(|s| s["name"].as_str().map(str::to_owned)).collect();
        self.data_files = DataFiles::of(chain, &self.seen_as, self.folder());
        Ok(())
    }

    /// Where `qemu-img` runs. It resolves a relative data file there, not in the image's folder.
    fn folder(&self) -> &Path {
        let own = Path::new(&self.seen_as).parent();
        own.filter(|_| self.allowed.references).unwrap_or(Path::new("/"))
    }

    /// Fails if a file ends before its data. The map can be long, so it is read line by line.
    async fn refuse_cut_files(&self) -> Result<()> {
        let action = "run qemu-img";
        let mut child =
            self.start(&["map", "--output=json", &self.node], SandboxOutput::Nothing)?;
        let stdout = child.stdout.take();
        let check = async {
            let Some(stdout) = stdout else { return Ok(()) };
            let mut lines = BufReader::new(stdout).lines();
            while let Some(line) = lines.next_line().await.or_failure(action)? {
                if let Some(file) = self.data_files.cut_file(&line)? {
                    let file =
                        if file == Path::new(&self.seen_as) { self.path.as_path() } else { file };
                    return Err(fail::usage(format!(
                        "{} is truncated: some of its data is beyond the end of the file; download \
                         or copy it again",
                        file.display()
                    )));
                }
            }
            Ok(())
        };
        let ended = async { child.wait_with_output().await.or_failure(action) };
        let ((), output) = tokio::try_join!(check, ended)?;
        if output.status.success() { Ok(()) } else { Err(self.refused(&output.stderr)) }
    }

    async fn read_head(&self) -> Result<Vec<u8>> {
        let folder = private_folder()?;
        let copy = folder.path().join("head");
        File::create(&copy).on_file("create", &copy)?;
        let size = format!("bs={HEAD_BYTES}");
        let from = format!("if={}", self.node);
        let to = format!("of={}", copy.display());
        self.ask(&["dd", "-O", "raw", &size, "count=1", &from, &to], SandboxOutput::File(&copy))
            .await?;
        std::fs::read(&copy).on_file("read", &copy)
    }

    /// Runs a short `qemu-img` command with a timeout.
    async fn ask(&self, args: &[&str], output: SandboxOutput<'_>) -> Result<Output> {
        let ended =
            tokio::time::timeout(INFO_TIMEOUT, self.finish(self.start(args, output)?)).await;
        let path = self.path.display();
        let hangs = || format!("qemu-img timed out reading the header of {path}");
        ended.map_err(|_| fail::failure(hangs()))?
    }

    /// Waits for `qemu-img` to exit, and fails unless it succeeded.
    async fn finish(&self, child: Child) -> Result<Output> {
        let output = child.wait_with_output().await.or_failure("run qemu-img")?;
        if output.status.success() { Ok(output) } else { Err(self.refused(&output.stderr)) }
    }

    fn start(&self, args: &[&str], output: SandboxOutput<'_>) -> Result<Child> {
        let sandbox =
            Sandbox { image: &self.file, reads_all_files: self.allowed.references, output };
        let mut command = sandbox.command("qemu-img")?;
        command.args(&args[..1]).args(self.allowed.force_share.then_some("-U")).args(&args[1..]);
        // Keep the terminal's SIGINT away from qemu-img: we stop it and then clean up.
        command.process_group(0).kill_on_drop(true).env("LC_ALL", "C");
        command.current_dir(self.folder());
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        if child.as_ref().is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound) {
            return Err(fail::failure(format!(
                "{} images are read by qemu-img, which is not installed: apt install \
                 qemu-utils, or dnf install qemu-img",
                self.format_name()
            )));
        }
        child.or_failure("start qemu-img in its sandbox, which runs only programs under /usr")
    }

    /// Converts `qemu-img`'s stderr into an error that shows the user's path.
    fn refused(&self, stderr: &[u8]) -> CliError {
        let text = String::from_utf8_lossy(stderr).replace(&self.node, "the image");
        let text = text.replace(&self.seen_as, &self.path.display().to_string());
        // qemu-img resolves a relative reference against the folder of `seen_as`.
        let text = text.replace(DESCRIPTORS, "");
        let line = text.lines().rfind(|l| !l.trim().is_empty());
        let line = line.unwrap_or("qemu-img failed without a message");
        let kind =
            if line.contains("No space left") { ErrorKind::NoSpace } else { ErrorKind::Failure };
        CliError::new(kind, line)
    }

    /// Copies the disk to the start of `device`, which must read as zeros, and flushes. A failure
    /// leaves the device partially written.
    pub(super) async fn upload<D: BlockDevice>(
        &self,
        device: &D,
        progress: &Progress,
    ) -> Result<UploadStats> {
        self.refuse_cut_files().await?;
        let folder = private_folder()?;
        let socket = folder.path().join("nbd");
        let listen = ListenOn::Unix { path: socket.clone(), mode: Some(0o600), group: None };
        let action = "serve the volume to qemu-img";
        let server = bind(device, EXPORT, listen, action)?;
        let stats = server.stats();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let serving = server.run(async {
            // A dropped sender also stops the server.
            let _ = stopped.await;
        });
        let copying = async {
            let done = self.convert(&socket, progress).await;
            let _ = stop.send(());
            done
        };
        let (served_well, copied) = tokio::join!(serving, copying);
        copied?;
        served_well.or_failure(action)?;
        device.flush().await.map_err(io_failed)?;
        let written_bytes = stats.now().of(CommandKind::Write).bytes;
        Ok(UploadStats { image_bytes: self.size_bytes, read_bytes: written_bytes, written_bytes })
    }

    async fn convert(&self, socket: &Path, progress: &Progress) -> Result<()> {
        // qemu-img may not open sockets, so it inherits a connection.
        let connection = UnixStream::connect(socket).on_file("connect to", socket)?;
        let server = json!({"type": "fd", "str": connection.as_raw_fd().to_string()});
        let target = json!({"file": {"driver": "nbd", "export": EXPORT, "server": server}});
        let to = format!("json:{target}");
        // The volume is new, so zeros need not be written.
        let options = ["convert", "-p", "-n", "--target-is-zero", "-W", "-m", "16", "-O", "raw"];
        let args = [&options[..], &[self.node.as_str(), to.as_str()]].concat();
        let mut child = self.start(&args, SandboxOutput::Socket(&connection))?;
        drop(connection);
        let following = follow_progress(child.stdout.take(), self.size_bytes, progress);
        let ((), ended) = tokio::join!(following, self.finish(child));
        ended.map(drop)
    }
}

const MERGE_CHECKPOINT: &str = "if this is a Hyper-V checkpoint (.avhdx), delete the VM's \
    checkpoints in Hyper-V, which merges them, and then import its .vhdx file";
const NO_FOLDER: &str = "an image that is piped or compressed cannot refer to other files by \
    relative paths; if this one does, put it uncompressed beside those files, and give its path";
/// Where `qemu-img` finds an image that has no path.
const DESCRIPTORS: &str = "/proc/self/fd/";

pub(super) fn refers_to(path: &Path, what: &str) -> CliError {
    fail::usage(format!(
        "{} refers to another file on this host: {what}; if somebody else made the \
         image, do not import it; if both are your own, add --allow-references",
        path.display()
    ))
}

/// The first external file that the image refers to.
fn other_file(info: &Value, own: &str) -> Option<String> {
    let data = &info["format-specific"]["data"];
    let extents =
        data["extents"].as_array().into_iter().flatten().map(|extent| &extent["filename"]);
    let named = [&info["backing-filename"], &data["data-file"]].into_iter().chain(extents);
    named.filter_map(Value::as_str).find(|name| *name != own).map(str::to_owned)
}

/// Tracks the progress of `qemu-img -p`, which repeatedly prints text like `(12.34/100%)`.
pub(crate) async fn follow_progress(
    stdout: Option<impl AsyncRead + Unpin>,
    size_bytes: u64,
    progress: &Progress,
) {
    let Some(mut stdout) = stdout else { return };
    let mut piece = vec![0; 4096];
    while let Ok(len @ 1..) = stdout.read(&mut piece).await {
        let text = String::from_utf8_lossy(&piece[..len]);
        let last = text.rsplit('(').find_map(|part| part.split_once("/100%)"));
        let Some((whole, parts)) = last.and_then(|(last, _)| last.split_once('.')) else {
            continue;
        };
        let (Ok(whole), Ok(parts)) = (whole.parse::<u64>(), parts.parse::<u64>()) else { continue };
        let done =
            (size_bytes / 10_000).saturating_mul(whole.saturating_mul(100).saturating_add(parts));
        progress.reach(done);
    }
}

/// Creates a temporary folder in `/tmp`, because socket paths must be short.
fn private_folder() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("ogee-import-").permissions(Permissions::from_mode(0o700));
    builder.tempdir_in("/tmp").on_file("create a folder in", Path::new("/tmp"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_enter_the_temporary_folder() {
        let folder = private_folder().expect("a folder");
        assert_eq!(folder.path().metadata().expect("stat").permissions().mode() & 0o777, 0o700);
    }
}
