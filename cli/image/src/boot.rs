//! Checks that a restored disk boots: starts QEMU and waits for a text on the serial console.
//!
//! This process serves the disk over NBD, which needs no shared memory. Invariants: QEMU exits
//! before the check returns, or when this process is killed; the guest has no network. Sending
//! keystrokes to the guest is deliberately not supported.

use crate::Result;
use crate::private_nbd::{ScratchFolder, bind, serve_during};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_client::{BlockDevice, Volume};
use ogee_common::clock;
use ogee_common::size::{ParseBytesError, parse_bytes};
use ogee_nbd::ListenOn;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

/// How much console output is kept for the report.
const TAIL_BYTES: usize = 64 << 10;
/// Lines of output in an error message, and the characters of each.
const LINES_SHOWN: usize = 5;
const LINE_CHARS_SHOWN: usize = 160;
const EXPORT: &str = "test_restore";
/// With a thread for each CPU, the emulator of QEMU 10 sometimes crashes while a guest boots.
const TCG: &str = "tcg,thread=single";
/// Where Debian and Ubuntu, and Fedora and RHEL, install the UEFI firmware for arm64 guests.
const ARM_FIRMWARE: [&str; 2] =
    ["/usr/share/qemu-efi-aarch64/QEMU_EFI.fd", "/usr/share/edk2/aarch64/QEMU_EFI.fd"];
const NATIVE_QEMU: &str =
    if cfg!(target_arch = "aarch64") { "qemu-system-aarch64" } else { "qemu-system-x86_64" };

/// Options for the boot check.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Boot")]
pub struct BootArgs {
    /// Boot the volume in QEMU, without a network, and wait for a text on its serial console
    #[arg(long)]
    pub boot: bool,
    /// The text to wait for
    #[arg(long, value_name = "TEXT", default_value = "login:", requires = "boot", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub expect: String,
    /// How long to wait for the text
    #[arg(long, value_name = "DURATION", default_value_t = 300, requires = "boot")]
    #[arg(value_parser = duration::timeout_seconds)]
    boot_timeout: u64,
    /// Guest memory, such as 2G; without a unit in MiB, as for QEMU
    #[arg(long, value_name = "SIZE", default_value = "1G", requires = "boot")]
    #[arg(value_parser = memory_mib)]
    memory: u64,
    /// The QEMU to use: a path, or a name on PATH. For a guest of another architecture than this
    /// host, use qemu-system-x86_64 or qemu-system-aarch64
    #[arg(long, value_name = "PROGRAM", default_value = NATIVE_QEMU, requires = "boot")]
    qemu: PathBuf,
    /// Firmware for disks that do not boot with BIOS, e.g. /usr/share/ovmf/OVMF.fd
    #[arg(long, value_name = "FILE", requires = "boot")]
    firmware: Option<PathBuf>,
    /// QEMU accelerator: kvm or tcg; defaults to kvm if available
    #[arg(long, value_name = "NAME", requires = "boot")]
    accel: Option<String>,
}

fn memory_mib(text: &str) -> Result<u64, ParseBytesError> {
    text.parse().or_else(|_| Ok(parse_bytes(text)?.div_ceil(1 << 20)))
}

impl BootArgs {
    /// Checks that QEMU runs and has the firmware that it needs. Called before the test restore
    /// changes anything.
    pub async fn check(&self) -> Result<()> {
        let name = self.qemu.display();
        let package = if self.is_arm() { "qemu-system-arm" } else { "qemu-system-x86" };
        match Command::new(&self.qemu).arg("--version").stdin(Stdio::null()).output().await {
            Ok(output) if output.status.success() => self.firmware().map(drop),
            Ok(output) => {
                Err(fail::usage(format!("{name} --version exited with {}", output.status)))
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Err(fail::not_found(format!(
                "{name} not found; install QEMU (Debian: apt-get install {package}), or use --qemu PROGRAM"
            ))),
            Err(e) => Err(e).or_failure(format!("run {name}")),
        }
    }

    /// Whether the guest is arm64. A program such as `qemu-kvm`, whose name has no architecture,
    /// is for that of the host.
    fn is_arm(&self) -> bool {
        let name = self.qemu.file_name().unwrap_or_default().to_string_lossy();
        name.contains("aarch64") || (cfg!(target_arch = "aarch64") && !name.contains("x86_64"))
    }

    /// The firmware to pass to QEMU, which has a default only for x86.
    fn firmware(&self) -> Result<Option<&Path>> {
        if self.firmware.is_some() || !self.is_arm() {
            return Ok(self.firmware.as_deref());
        }
        match ARM_FIRMWARE.into_iter().map(Path::new).find(|file| file.exists()) {
            Some(file) => Ok(Some(file)),
            None => Err(fail::not_found(
                "an arm64 guest needs UEFI firmware; install it (Debian: apt-get install \
                 qemu-efi-aarch64), or use --firmware FILE",
            )),
        }
    }

    /// Boots the volume and returns the time until the expected text appeared. After a failure,
    /// `console` has the last lines that the guest printed.
    pub async fn run(&self, volume: &Volume, console: &mut Vec<String>) -> Result<Duration> {
        let scratch = ScratchFolder::make("test_restore")?;
        let socket = scratch.0.join("disk");
        let action = "serve the disk to QEMU";
        let server = bind(
            volume,
            EXPORT,
            ListenOn::Unix { path: socket.clone(), mode: None, group: None },
            action,
        )?;
        let mut heard = ConsoleMatcher::new(&self.expect);
        let watch = self.watch(&scratch.0, &socket, volume.info().sector_bytes, &mut heard);
        let booted = serve_during(server, action, watch).await;
        booted.inspect_err(|_| *console = plain_lines(&heard.text()))
    }

    async fn watch(
        &self,
        scratch: &Path,
        socket: &Path,
        sector_bytes: u32,
        heard: &mut ConsoleMatcher,
    ) -> Result<Duration> {
        let said = scratch.join("said");
        let log = File::create(&said).on_file("create", &said)?;
        let start = clock::now();
        // The kernel kills QEMU when the spawning thread exits, even after kill -9.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(&self.qemu);
        command.args(self.arguments(socket, sector_bytes)?);
        // A separate process group keeps Ctrl-C away from QEMU; this process stops it.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.spawn().or_failure("start QEMU through setpriv (util-linux)")?;
        let screen = child.stdout.take().ok_or_else(|| fail::failure("QEMU has no console"))?;
        let limit = Duration::from_secs(self.boot_timeout);
        let ended = tokio::time::timeout(limit, listen(screen, heard)).await;
        let took = clock::now().duration_since(start);
        // This fails only if QEMU has already exited.
        let _ = child.kill().await;
        let expected = &self.expect;
        let why = match ended {
            Ok(Ok(true)) => return Ok(took),
            Ok(Ok(false)) => {
                let complaint = std::fs::read_to_string(&said).unwrap_or_default();
                format!(
                    "QEMU exited before the guest printed {expected:?}: {}",
                    last_lines(&complaint)
                )
            }
            Ok(Err(e)) => return Err(e).or_failure("read the guest's console"),
            Err(_) if self.accel.is_none() && heard.text().is_empty() => {
                return Err(fail::failure(format!(
                    "no output from the guest's firmware within {} s; if KVM does not work on \
                     this machine, add --accel tcg",
                    limit.as_secs()
                )));
            }
            Err(_) => format!("the guest did not print {expected:?} within {} s", limit.as_secs()),
        };
        let last = last_lines(&heard.text());
        Err(fail::failure(format!("{why}; last console output (--report FILE has more): {last}")))
    }

    fn arguments(&self, socket: &Path, sector_bytes: u32) -> Result<Vec<OsString>> {
        let mut words: Vec<OsString> = vec![];
        let mut add = |list: &[&str]| words.extend(list.iter().map(OsString::from));
        add(&["-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"]);
        // graphics=off sends firmware and boot loader output to the serial line. With KVM, the
        // interrupt controller of an arm64 guest must be of a version that the host has.
        let machine = if self.is_arm() { "virt,gic-version=max" } else { "q35,graphics=off" };
        add(&["-M", machine, "-cpu", "max"]);
        match self.accel.as_deref() {
            Some("tcg") => add(&["-accel", TCG]),
            Some(name) => add(&["-accel", name]),
            None => add(&["-accel", "kvm", "-accel", TCG]),
        }
        add(&["-smp", "2", "-m", &self.memory.to_string()]);
        // QEMU escapes a comma in an option by doubling it.
        let path = socket.to_string_lossy().replace(',', ",,");
        let server = format!("server.type=unix,server.path={path},export={EXPORT}");
        add(&["-blockdev", &format!("driver=nbd,node-name=disk,{server},discard=unmap")]);
        let sectors = format!("logical_block_size={sector_bytes},physical_block_size=4096");
        add(&["-device", &format!("virtio-blk-pci,drive=disk,bootindex=0,{sectors}")]);
        if let Some(file) = self.firmware()? {
            words.extend(["-bios".into(), file.into()]);
        }
        Ok(words)
    }
}

/// Reads until the expected text appears. Returns `false` if the console closes first.
async fn listen(
    mut screen: impl AsyncRead + Unpin,
    heard: &mut ConsoleMatcher,
) -> std::io::Result<bool> {
    let mut buffer = [0; 4096];
    loop {
        match screen.read(&mut buffer).await? {
            0 => return Ok(false),
            len if heard.hears(&buffer[..len]) => return Ok(true),
            _ => {}
        }
    }
}

/// Searches console output for a text, keeping only a bounded tail.
struct ConsoleMatcher {
    wanted: Vec<u8>,
    tail: Vec<u8>,
}

impl ConsoleMatcher {
    fn new(wanted: &str) -> Self {
        Self { wanted: wanted.into(), tail: vec![] }
    }

    /// Appends output and returns whether the text appeared, possibly split across reads.
    fn hears(&mut self, more: &[u8]) -> bool {
        let searched = self.tail.len().saturating_sub(self.wanted.len());
        self.tail.extend_from_slice(more);
        let found =
            self.tail[searched..].windows(self.wanted.len()).any(|window| window == self.wanted);
        let keep = TAIL_BYTES.max(self.wanted.len());
        self.tail.drain(..self.tail.len().saturating_sub(keep));
        found
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.tail).into_owned()
    }
}

/// The non-empty lines, without control characters.
fn plain_lines(text: &str) -> Vec<String> {
    let plain =
        |line: &str| line.chars().filter(|c| !c.is_control()).collect::<String>().trim().to_owned();
    text.lines().map(plain).filter(|line| !line.is_empty()).collect()
}

/// The end of `text` as one line. The very last line is often a mere prompt.
fn last_lines(text: &str) -> String {
    let lines = plain_lines(text);
    let last = lines.iter().skip(lines.len().saturating_sub(LINES_SHOWN));
    let cut: Vec<String> = last.map(|line| line.chars().take(LINE_CHARS_SHOWN).collect()).collect();
    if cut.is_empty() { "(nothing)".to_owned() } else { cut.join(" | ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_text_is_heard_also_when_it_comes_in_pieces() {
        let mut heard = ConsoleMatcher::new("login:");
        assert!(!heard.hears(&vec![b'x'; 2 * TAIL_BYTES]) && !heard.hears(b"\nvm lo"));
        assert!(heard.tail.len() <= TAIL_BYTES);
        assert!(heard.hears(b"gin: "));
        assert_eq!(last_lines(&heard.text()), "x".repeat(LINE_CHARS_SHOWN) + " | vm login:");
        let mut heard = ConsoleMatcher::new("login:");
        assert!(
            !listen(&b"Booting from Hard Disk...\r\n\x07\r\n"[..], &mut heard).await.expect("read")
        );
        assert_eq!(last_lines(&heard.text()), "Booting from Hard Disk...");
        assert_eq!(last_lines(""), "(nothing)");
    }
}
