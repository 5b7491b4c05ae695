//! Selects the QEMU binary and the accelerator, and builds a guest's command line.
//!
//! `OGEE_QEMU` overrides the binary (7.2 and 10.0 are tested), and `OGEE_KVM=1` or `0` the
//! accelerator. We probe KVM by booting the guest's kernel, because on some machines `/dev/kvm` can
//! create virtual machines but not run an ordinary kernel. The result is cached per QEMU version
//! and host boot.
//!
//! Under TCG, all CPUs of a guest share one thread. With a thread for each, Debian's QEMU 10.0.2
//! sometimes ends with a failed assertion of its own, in `iotlb_to_section`.

use crate::image::{Image, PROBE_ARGUMENT, PROBE_MARKER};
use anyhow::{Context, Result};
use ogee_testkit::console::Console;
use ogee_testkit::vhost::VhostBackend;
use ogee_testkit::{paths, process};
use serde_json::json;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

/// Guest memory. Small, because a vhost-user daemon maps all of it and two guests run beside a
/// whole cluster.
pub const MEMORY_MIB: u32 = 256;
/// Guest CPUs, and queues of its disk.
pub const CPUS: u32 = 2;
/// Timeout of the KVM probe. With working KVM it takes a second; a hang must not delay the tests.
const KVM_PROBE_LIMIT: Duration = Duration::from_secs(20);

/// The backend of a guest's disk.
#[derive(Debug, Clone)]
pub enum QemuDisk {
    /// Served by a daemon on this vhost-user socket. QEMU waits for the daemon and reconnects.
    VhostUser {
        /// The daemon's socket.
        socket: PathBuf,
    },
    /// Served over NBD on this UNIX socket. QEMU reconnects at the guest's next IO.
    Nbd(PathBuf),
    /// A raw file, written in place, to check an image without any daemon.
    Raw(PathBuf),
}

impl QemuDisk {
    /// The disk that `backend` serves.
    pub fn of(backend: &VhostBackend) -> Self {
        Self::VhostUser { socket: backend.socket().to_owned() }
    }
}

/// How guest code is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accelerator {
    /// By the processor.
    Kvm,
    /// By QEMU's translator; works everywhere.
    Tcg,
}

/// A QEMU binary and its probed properties.
#[derive(Debug, Clone)]
pub struct Qemu {
    /// The binary: a path, or a name to be looked up.
    pub binary: PathBuf,
    /// Major and minor version.
    pub version: (u32, u32),
    /// How to run guests with it.
    pub accelerator: Accelerator,
}

impl Qemu {
    /// The QEMU to use. It is probed once per process.
    pub fn find() -> Result<&'static Self> {
        static FOUND: OnceLock<Result<Qemu>> = OnceLock::new();
        FOUND.get_or_init(Self::probe).as_ref().map_err(|error| anyhow::anyhow!("{error:#}"))
    }

    fn probe() -> Result<Self> {
        let binary = std::env::var_os("OGEE_QEMU")
            .map_or_else(|| PathBuf::from("qemu-system-x86_64"), PathBuf::from);
        let output = Command::new(&binary).arg("--version").output().with_context(|| {
            format!(
                "run {} (install it with .ci/install-deps.sh, or set OGEE_QEMU)",
                binary.display()
            )
        })?;
        let banner = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = parse_version(&banner)
            .with_context(|| format!("{} --version printed {banner:?}", binary.display()))?;
        let mut qemu = Self { binary, version, accelerator: Accelerator::Tcg };
        qemu.accelerator = qemu.choose_accelerator(banner.lines().next().unwrap_or_default())?;
        Ok(qemu)
    }

    fn choose_accelerator(&self, version_line: &str) -> Result<Accelerator> {
        match std::env::var("OGEE_KVM").as_deref() {
            Ok("1") => return Ok(Accelerator::Kvm),
            Ok("0") => return Ok(Accelerator::Tcg),
            _ => {}
        }
        if std::fs::File::options().read(true).write(true).open("/dev/kvm").is_err() {
            return Ok(Accelerator::Tcg);
        }
        let asked = format!(
            "{version_line} | {}",
            std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim()
        );
        let memo = paths::cache().join("kvm-probe");
        if let Ok(known) = std::fs::read_to_string(&memo)
            && let Some(answer) = known.strip_prefix(&format!("{asked}\n"))
        {
            return Ok(if answer == "kvm" { Accelerator::Kvm } else { Accelerator::Tcg });
        }
        let works = self.kvm_boots()?;
        // This is only a cache. If the write fails, the next process probes again.
        drop(std::fs::write(&memo, format!("{asked}\n{}", if works { "kvm" } else { "tcg" })));
        Ok(if works { Accelerator::Kvm } else { Accelerator::Tcg })
    }

    /// Whether the guest's kernel gets as far as its init under KVM.
    fn kvm_boots(&self) -> Result<bool> {
        let image = Image::golden()?;
        let scratch = paths::scratch()?;
        let mut child = process::tied(&self.binary)
            .args([
                "-nodefaults",
                "-display",
                "none",
                "-no-reboot",
                "-M",
                "q35",
                "-m",
                "256",
                "-serial",
                "stdio",
            ])
            .args(["-accel", "kvm", "-cpu", "host", "-append"])
            .arg(format!("console=ttyS0 quiet panic=-1 {PROBE_ARGUMENT}"))
            .arg("-kernel")
            .arg(&image.kernel)
            .arg("-initrd")
            .arg(&image.initrd)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("start QEMU to try KVM")?;
        let stdout = child.stdout.take().context("QEMU's output is a pipe")?;
        let works = Console::collect("KVM probe", stdout, &scratch.path().join("log"))
            .and_then(|mut console| console.expect_within(PROBE_MARKER, KVM_PROBE_LIMIT))
            .is_ok();
        process::kill_now(&mut child);
        Ok(works)
    }

    /// The arguments for a guest with `disk`, its serial line on stdio, and its monitor at `qmp`.
    #[must_use]
    pub fn arguments(&self, disk: &QemuDisk, qmp: &std::path::Path) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = Vec::new();
        let mut add = |list: &[&str]| arguments.extend(list.iter().map(OsString::from));
        add(&["-nodefaults", "-display", "none", "-serial", "stdio"]);
        match self.accelerator {
            Accelerator::Kvm => add(&["-accel", "kvm", "-cpu", "host"]),
            Accelerator::Tcg => add(&["-accel", "tcg,thread=single", "-cpu", "qemu64"]),
        }
        add(&["-smp", &CPUS.to_string(), "-m", &MEMORY_MIB.to_string()]);
        // graphics=off sends the output of SeaBIOS and the boot loader to the serial line. Guest
        // memory is a shared memfd, because the daemon maps it.
        add(&["-M", "q35,graphics=off,memory-backend=mem"]);
        add(&["-object", &format!("memory-backend-memfd,id=mem,size={MEMORY_MIB}M,share=on")]);
        add(&["-qmp", &format!("unix:{},server=on,wait=off", escaped(qmp))]);
        match disk {
            QemuDisk::VhostUser { socket } => {
                add(&[
                    "-chardev",
                    &format!("socket,id=disk,path={},{}", escaped(socket), self.reconnect()),
                ]);
                add(&[
                    "-device",
                    &format!("vhost-user-blk-pci,chardev=disk,num-queues={CPUS},bootindex=0"),
                ]);
            }
            QemuDisk::Nbd(socket) => {
                let server = json!({ "type": "unix", "path": socket });
                let file = json!({ "driver": "nbd", "server": server, "reconnect-delay": 86_400 });
                add(&[
                    "-blockdev",
                    &json!({ "driver": "raw", "node-name": "disk", "file": file }).to_string(),
                ]);
                add(&["-device", "virtio-blk-pci,drive=disk,bootindex=0"]);
            }
            QemuDisk::Raw(path) => {
                add(&[
                    "-blockdev",
                    &format!("driver=file,node-name=disk,filename={}", escaped(path)),
                ]);
                add(&["-device", "virtio-blk-pci,drive=disk,bootindex=0"]);
            }
        }
        arguments
    }

    /// The option that makes QEMU reconnect to the daemon: milliseconds since 9.2, seconds before.
    fn reconnect(&self) -> &'static str {
        if self.version >= (9, 2) { "reconnect-ms=200" } else { "reconnect=1" }
    }
}

/// Escapes a path for a QEMU option by doubling its commas.
fn escaped(path: &std::path::Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

fn parse_version(banner: &str) -> Option<(u32, u32)> {
    let number = banner.split("version ").nth(1)?;
    let mut parts = number.split(|c: char| !c.is_ascii_digit());
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn line(version: (u32, u32), disk: &QemuDisk) -> String {
        let qemu = Qemu { binary: "q".into(), version, accelerator: Accelerator::Tcg };
        let words: Vec<String> = qemu
            .arguments(disk, Path::new("/s/qmp"))
            .iter()
            .map(|a| a.to_string_lossy().into_owned())
            .collect();
        words.join(" ")
    }

    #[test]
    fn versions_are_read_and_choose_the_reconnect_option() {
        assert_eq!(
            parse_version("QEMU emulator version 10.0.2 (Debian 1:10.0.2+ds-2)\n"),
            Some((10, 0))
        );
        assert_eq!(parse_version("QEMU emulator version 7.2.22"), Some((7, 2)));
        assert_eq!(parse_version("nonsense"), None);
        let disk = QemuDisk::VhostUser { socket: "/s/a,b".into() };
        assert!(line((10, 0), &disk).contains("socket,id=disk,path=/s/a,,b,reconnect-ms=200"));
        assert!(line((7, 2), &disk).contains("path=/s/a,,b,reconnect=1 "));
        assert!(line((7, 2), &disk).contains("memory-backend-memfd,id=mem,size=256M,share=on"));
        assert!(line((10, 0), &QemuDisk::Raw("/s/disk".into())).contains("filename=/s/disk"));
    }
}
