//! `ogee daemon libvirt-hook`: attaches a VM's volumes at start and detaches them at stop.
//!
//! libvirt runs the hook synchronously with the event, and passes the domain's XML on standard
//! input. `docs/internals/libvirt.md` has the events and the argument.
//!
//! Invariants: a VM without Ogee volumes is never refused. A VM whose disk cannot be served does
//! not start, and libvirt shows the reason. A guest that brings its memory gets only the boot that
//! it had. The hook never waits for libvirt, which would deadlock.

mod arrival;
pub(crate) mod autostart;
pub(crate) mod boot_record;

use super::ControlArgs;
use super::client::served;
use crate::domain::state::sync::{GuestPresence, StateHost};
use crate::domain::system::DEFINITION_FOLDER;
use crate::domain::tools::is_qemu_of;
use crate::domain::xml::{Domain, with_arrival};
use crate::error::{CliError, ErrorKind};
use crate::output::print_line;
use crate::{Context, Result};
use arrival::{Arrival, ArrivalNotes};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Attach, CheckRestore, Detach, Listed, Phase, Request, Which};
use ogee_host::daemon::spec::Spec;
use ogee_host::vm::monitor::wait_until_reported;
use ogee_os::process::{ProcessHandle, program};
use ogee_proto::MdsErrorKind;
use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// A VM's XML is normally a few KiB.
const XML_BYTES_MAX: u64 = 16 << 20;
const STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// The reasons for `release` which prove that the guest was neither saved nor migrated. libvirt
/// passes the reason as the hook's last argument since version 10.5.
const UNSAVED_ENDS: [&str; 3] = ["shutdown", "destroyed", "crashed"];

/// Arguments of `libvirt-hook`: those of libvirt's hook for QEMU.
#[derive(Debug, Clone, Args)]
pub(crate) struct HookArgs {
    #[command(flatten)]
    control: ControlArgs,
    /// The libvirt that runs the hook
    #[arg(long, value_name = "URI", default_value = "qemu:///system")]
    connect: String,
    /// Where that libvirt keeps its domains
    #[arg(long, value_name = "DIR", default_value = DEFINITION_FOLDER)]
    domains: PathBuf,
    /// Where that libvirt keeps the pid files of its guests. Each socket then accepts only the QEMU
    /// of its own VM
    #[arg(long, value_name = "DIR")]
    pid_files: Option<PathBuf>,
    /// The virtual machine's name
    guest: String,
    /// The event: prepare, start, stopped, release ...
    operation: String,
    /// More arguments from libvirt, such as the reason why the guest has stopped
    extra: Vec<String>,
}

/// One call of the hook.
struct Hook<'a> {
    context: &'a Context,
    args: &'a HookArgs,
    control: &'a Path,
    folder: &'a Path,
    domain: &'a Domain,
    notes: ArrivalNotes<'a>,
}

pub(crate) async fn run(context: &Context, args: &HookArgs) -> Result<()> {
    if !["migrate", "restore", "prepare", "started", "release"].contains(&&*args.operation) {
        return Ok(());
    }
    let mut xml = String::new();
    let read = std::io::stdin().take(XML_BYTES_MAX).read_to_string(&mut xml);
    read.or_usage(format!("read the XML of {} from standard input", args.guest))?;
    let folder = &args.control.folder()?;
    let domain = &Domain::parse(&xml, folder)?;
    let notes = ArrivalNotes { folder, domain };
    let hook = Hook { context, args, control: &args.control.control, folder, domain, notes };
    let announce = |how| {
        let migrations = domain.migrations.saturating_add(u64::from(how == Arrival::Migration));
        print_line(&with_arrival(&xml, &hook.notes.announce(how)?, migrations)?)
    };
    match args.operation.as_str() {
        "prepare" => hook.prepare().await,
        "release" => hook.release().await,
        _ if domain.writable().next().is_none() => Ok(()),
        // Leave all checks to `prepare`. After a refusal of these two events, libvirt would send no
        // `release`, and version 11.3 would delete the guest's saved memory:
        // findings/libvirt-refused-restore-deletes-save.sh.
        "migrate" => announce(Arrival::Migration),
        "restore" => announce(Arrival::Restore),
        _ => {
            hook.started()?;
            wait_until_reported(&domain.uuid, super::monitor::recall).await;
            Ok(())
        }
    }
}

impl Hook<'_> {
    /// Attaches the disks before QEMU starts. A failure needs no cleanup here, because libvirt then
    /// sends `release`, which detaches them.
    async fn prepare(&self) -> Result<()> {
        self.refuse_named_sockets().await?;
        self.refuse_twins()?;
        let arrival = self.notes.arrival(&self.args.domains)?;
        if arrival == Some(Arrival::Migration) {
            autostart::cancel(self)?;
            return self.set_up(arrival).await;
        }
        autostart::now_or_later(self, self.set_up(arrival)).await?;
        if self.domain.writable().next().is_some() {
            self.in_background(&["record-boot", "--retry", &self.domain.uuid])?;
        }
        Ok(())
    }

    /// Attaches the disks, and puts the UEFI variables and the TPM state in place.
    async fn set_up(&self, arrival: Option<Arrival>) -> Result<()> {
        if self.domain.state.is_none() {
            return self.attach_all(arrival).await;
        }
        let cluster = &self.context.as_host().cluster()?;
        let keeper = StateHost { cluster, control: self.control, sockets: self.folder };
        if arrival.is_some() {
            self.attach_all(arrival).await?;
            return keeper.expect_arrival(self.domain).await;
        }
        keeper.check_boot(self.domain).await?;
        self.attach_all(arrival).await?;
        keeper.load_for_boot(self.domain).await
    }

    /// Stores the last changes of a guest that has stopped, before libvirt may delete its files. If
    /// the cluster does not answer in time, the monitor does that later.
    async fn store_state(&self) -> Result<()> {
        if self.domain.state.is_none() {
            return Ok(());
        }
        let cluster = &self.context.as_host().cluster()?;
        let keeper = StateHost { cluster, control: self.control, sockets: self.folder };
        let stored = keeper.store(&self.domain.uuid, GuestPresence::Halted);
        tokio::time::timeout(STORE_TIMEOUT, stored)
            .await
            .or_failure("store the VM's state")?
            .map(drop)
    }

    /// Refuses a disk whose socket in the daemon's folder is not named by a disk id, unless it is
    /// already served. The hook never attaches by name, because the name may have passed to another
    /// volume.
    async fn refuse_named_sockets(&self) -> Result<()> {
        for disk in self.domain.disks.iter().filter(|disk| disk.spec.is_none()) {
            let Some(socket) = &disk.socket else { continue };
            let Ok(file) = socket.strip_prefix(self.folder) else { continue };
            let all = served(self.control).await.unwrap_or_default();
            if all.iter().any(|it| it.socket == *socket) || UnixStream::connect(socket).is_ok() {
                continue;
            }
            let nbd = if file.extension() == Some("nbd".as_ref()) { " --nbd" } else { "" };
            return Err(fail::usage(format!(
                "{} names no disk id, and nothing serves it; with `virsh edit {}`, replace it by \
                 the socket that this prints: ogee volume libvirt-xml {} --disk-only{nbd}",
                socket.display(),
                self.domain.quoted(),
                file.with_extension("").display()
            )));
        }
        Ok(())
    }

    /// Refuses a domain that has the same volume as two disks, because the guest would keep two
    /// inconsistent caches of it.
    fn refuse_twins(&self) -> Result<()> {
        let mut targets = std::collections::BTreeMap::new();
        for (target, spec) in self.domain.specs().filter(|(_, it)| it.disk.snapshot.is_none()) {
            if let Some(first) = targets.insert(spec.disk, target) {
                return Err(fail::usage(format!(
                    "{first} and {target} are the same volume; remove one: \
                     virsh detach-disk {} {target} --config",
                    self.domain.quoted()
                )));
            }
        }
        Ok(())
    }

    async fn attach_all(&self, arrival: Option<Arrival>) -> Result<()> {
        let mut requests = vec![];
        for (target, spec) in self.domain.specs() {
            let request = self.request(spec, arrival).context(target)?;
            // Check all disks before attaching any. An attach raises the volume's boot epoch, so a
            // restore that is then refused at another disk would have invalidated the save.
            if arrival == Some(Arrival::Restore) && !spec.read_only {
                let check = CheckRestore { spec: spec.clone(), boot: request.boot };
                self.order(target, Request::CheckRestore(check)).await?;
            }
            requests.push((target, request));
        }
        // If a disk cannot be looked up, try it first, so that the start fails before it has
        // attached the others. Attaching them would invalidate a saved state of the guest, on any
        // host.
        for index in 1..requests.len() {
            let look = Request::Resolve(requests[index].1.spec.disk.selector().to_string());
            if ask(self.control, look).await.is_err() {
                requests.swap(0, index);
                break;
            }
        }
        for (target, request) in requests {
            let spec = request.spec.clone();
            self.order(target, Request::Attach(request)).await?;
            if arrival == Some(Arrival::Restore) && !spec.read_only {
                let epochs = boot_record::current(self.control, &self.domain.uuid).await?;
                self.notes.note_unused_boot(spec.disk, &epochs)?;
            }
        }
        Ok(())
    }

    fn request(&self, spec: &Spec, arrival: Option<Arrival>) -> Result<Attach> {
        let name = self.domain.quoted();
        let arrival = arrival.filter(|_| !spec.read_only);
        let boot = match (arrival, self.domain.boot_epochs.get(&spec.disk)) {
            (None, _) => None,
            (Some(Arrival::Migration), Some(had)) => Some(*had),
            (Some(Arrival::Restore), Some(had)) if self.notes.has_boot_ended(spec.disk, *had) => {
                return Err(fail::conflict(format!(
                    "the guest kept running after this memory was written, as it does after a \
                     libvirt snapshot, and the older caches would damage the volume; boot it \
                     without its saved memory: virsh start {name} --force-boot"
                )));
            }
            (Some(Arrival::Restore), Some(had)) => Some(self.notes.boot_after(spec.disk, *had)),
            (Some(arrival), None) => {
                let advice = if arrival == Arrival::Migration {
                    format!("run on the source host: ogee daemon record-boot {name}")
                } else {
                    format!("boot it without its saved memory: virsh start {name} --force-boot")
                };
                return Err(fail::conflict(format!(
                    "the domain's <metadata> does not say which state of the volume this guest \
                     knows; if you give --xml, keep that element; otherwise {advice}"
                )));
            }
        };
        let spec = Spec { incoming: arrival == Some(Arrival::Migration), ..spec.clone() };
        let owner = Some(self.domain.owner());
        let pid_file =
            self.args.pid_files.as_ref().map(|it| it.join(format!("{}.pid", self.domain.name)));
        Ok(Attach { spec, steal: false, owner, boot, migrations: self.domain.migrations, pid_file })
    }

    /// Sends a request to the host daemon. If it is refused, adds the name of the disk and advice
    /// for a user of libvirt to the error.
    async fn order(&self, target: &str, request: Request) -> Result<()> {
        let is_check = matches!(request, Request::CheckRestore(_));
        let Err(error) = ask(self.control, request).await else { return Ok(()) };
        let kind = if autostart::is_outage(&error) { ErrorKind::Unavailable } else { error.kind() };
        let mut text = format!("{target}: {}", error.chain());
        let name = self.domain.quoted();
        if is_check && kind == ErrorKind::Conflict {
            text += &format!("; boot it without its saved memory: virsh start {name} --force-boot");
        } else if error.reason() == Some(MdsErrorKind::Attached.as_str()) {
            text += "; to see where the VM runs: ogee vm ls";
        } else if error.reason() == Some(MdsErrorKind::NotFound.as_str()) {
            text += "; if you have deleted it, see: ogee trash ls";
        } else if error.reason() == Some(MdsErrorKind::InUse.as_str()) {
            text += &format!(
                "; if this domain is a copy by virt-clone: virsh undefine --keep-nvram {name} \
                 && ogee vm clone ORIGINAL {name}"
            );
        }
        Err(CliError::new(kind, text))
    }

    /// Handles the event `started`. Fails if QEMU loads a memory image although no migration or
    /// restore was announced, or the reverse. libvirt then stops QEMU, before a migrated or
    /// restored guest has run, or just after a guest has begun to boot.
    fn started(&self) -> Result<()> {
        self.notes.use_boots()?;
        let was_announced = self.notes.forget_arrival()?;
        let is_qemu = |words: &[&[u8]]| is_qemu_of(&self.domain.uuid, words);
        let is_incoming = |words: &[&[u8]]| is_qemu(words) && words.contains(&&b"-incoming"[..]);
        // Look for any QEMU of this domain that has `-incoming`, because the search also finds the
        // source's QEMU if both libvirts run on one machine.
        let loads_memory = ProcessHandle::search(is_incoming).is_some();
        if loads_memory == was_announced || ProcessHandle::search(is_qemu).is_none() {
            return Ok(());
        }
        Err(fail::conflict(if was_announced {
            "this XML is that of a migration, but its guest boots; to see where the VM runs: \
             ogee vm ls"
                .to_owned()
        } else {
            // This happens with `virsh snapshot-revert`, which loads memory without sending a
            // `restore` event.
            format!(
                "libvirt's snapshots do not hold Ogee's disks, and this older memory would damage \
                 them; boot the VM instead: virsh start {}",
                self.domain.quoted()
            )
        }))
    }

    /// Detaches all of the VM's volumes, including those that were unplugged and are no longer in
    /// its XML. libvirt only logs a failure here. If the host daemon is down, it detaches them
    /// later, when it notices that the VM is gone.
    async fn release(&self) -> Result<()> {
        let uuid = &self.domain.uuid;
        let mut done = self.notes.forget_arrival().map(drop);
        let attached = served(self.control).await;
        // Store the firmware files only if the VM had its disks. After a refused start no guest has
        // run here, so the local files may be outdated.
        let is_its = |listed: &Listed| listed.owners.iter().any(|owner| owner.id == *uuid);
        if attached.as_ref().is_ok_and(|all| all.iter().any(is_its)) {
            done = done.and(self.store_state().await);
        }
        let is_unsaved = self.args.extra.last().is_some_and(|it| UNSAVED_ENDS.contains(&&**it));
        for listed in attached? {
            if is_its(&listed) {
                // The guest of an incoming migration may still be running at its source.
                let has_ended = is_unsaved && listed.state != Phase::Incoming;
                if let Some(boot) = listed.boot.filter(|_| has_ended) {
                    done = done.and(self.notes.note_ended_boot(listed.disk, boot));
                }
                let of = Which::Socket(listed.socket);
                let detach =
                    Request::Detach(Detach { of, force: false, owner: Some(uuid.clone()) });
                done = done.and(self.order(&listed.volume, detach).await);
            }
        }
        done
    }

    /// Starts an `ogee daemon` command that calls libvirt, which the hook itself must not do. The
    /// child gets none of our standard streams, because libvirt waits until they are closed.
    fn in_background(&self, words: &[&str]) -> Result<()> {
        let mut command = Command::new(program());
        command.arg("daemon").args(words).arg("--control").arg(self.control);
        command.env("LIBVIRT_DEFAULT_URI", &self.args.connect).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(drop).or_failure("start a background process")
    }
}

/// Returns whether the file was there.
pub(crate) fn remove(path: &Path) -> Result<bool> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(CliError::file("remove", path, error)),
    }
}
