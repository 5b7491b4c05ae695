//! The golden image that guests boot from. `scripts/mkimage.sh` builds it once into the cache.
//! Tests never write to it; they import it into a cluster or copy it.

use anyhow::{Context, Result, bail, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::paths;
use ogee_testkit::process::run;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What the guest's init prints before its shell starts (see `scripts/guest-init`); the uptime in
/// seconds follows.
pub const READY_MARKER: &str = "OGEE-GUEST-READY uptime=";
/// What the data partition's only file contains; the guest shows it at its start.
pub const DATA_MARKER: &str = "OGEE-GUEST-DATA-OK";
/// What the guest prints, before it powers off, when it was started with [`PROBE_ARGUMENT`].
pub const PROBE_MARKER: &str = "OGEE-PROBE-OK";
/// Kernel argument that makes the guest's init only print [`PROBE_MARKER`].
pub const PROBE_ARGUMENT: &str = "ogee.probe";
/// Mebibytes at the start of the disk that hold the MBR and the boot partition. Zeroing them makes
/// the disk unbootable.
pub const BOOT_MIB: u32 = 21;

/// The golden image's files.
#[derive(Debug, Clone)]
pub struct Image {
    /// The disk as a raw file, 48 MiB.
    pub raw: PathBuf,
    /// The same disk as qcow2.
    pub qcow2: PathBuf,
    /// Its kernel, as a separate file.
    pub kernel: PathBuf,
    /// Its initial RAM disk, as a separate file.
    pub initrd: PathBuf,
}

impl Image {
    /// Returns the golden image. Builds it if it is missing or its recipe has changed, which takes
    /// a few seconds plus a 27 MB download the first time.
    pub fn golden() -> Result<Self> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/mkimage.sh");
        let folder = paths::cache().join("image");
        let output = Command::new(&script)
            .arg(&folder)
            .output()
            .with_context(|| format!("run {}", script.display()))?;
        if !output.status.success() {
            bail!(
                "{} failed: {}",
                script.display(),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        let file = |name: &str| folder.join(name);
        Ok(Self {
            raw: file("golden.raw"),
            qcow2: file("golden.qcow2"),
            kernel: file("vmlinuz"),
            initrd: file("initrd"),
        })
    }

    /// Copies the raw disk, sparse, to `to`.
    pub fn copy_raw(&self, to: &Path) -> Result<()> {
        let status = Command::new("cp")
            .arg("--sparse=always")
            .arg(&self.raw)
            .arg(to)
            .status()
            .context("run cp")?;
        ensure!(status.success(), "copy {} to {}: {status}", self.raw.display(), to.display());
        Ok(())
    }

    /// SHA-256 of the raw disk, in hexadecimal digits.
    pub fn sha256(&self) -> Result<String> {
        sha256(&self.raw)
    }
}

/// SHA-256 of a file, in hexadecimal digits.
pub fn sha256(path: &Path) -> Result<String> {
    let output = Command::new("sha256sum").arg("--").arg(path).output().context("run sha256sum")?;
    let line = String::from_utf8_lossy(&output.stdout);
    let sum =
        line.split_whitespace().next().filter(|sum| sum.len() == 64 && output.status.success());
    Ok(sum
        .with_context(|| {
            format!("sha256sum of {}: {}", path.display(), String::from_utf8_lossy(&output.stderr))
        })?
        .to_owned())
}

/// Reads a file of the ext4 that begins at `offset_mib` of a volume or snapshot. Also says whether
/// the file system was clean: unmounted or frozen, with no journal to replay.
pub fn read_ext4(
    cluster: &Cluster,
    volume: &str,
    offset_mib: u32,
    file: &str,
) -> Result<(bool, String)> {
    cluster.ok(&["image", "export", volume, "ext4.raw"])?;
    let path = cluster.path("ext4.raw");
    std::fs::write(&path, &std::fs::read(&path)?[usize::try_from(offset_mib)? << 20..])?;
    let tool = |name: &str, arguments: &[&str]| {
        run(cluster.command_of(Path::new("/sbin").join(name), arguments), name)
    };
    let is_clean = !tool("dumpe2fs", &["-h", "ext4.raw"])?.contains("needs_recovery");
    tool("e2fsck", &["-p", "-E", "journal_only", "ext4.raw"])?;
    let text = tool("debugfs", &["-R", &format!("cat {file}"), "ext4.raw"])?;
    std::fs::remove_file(path)?;
    Ok((is_clean, text))
}
