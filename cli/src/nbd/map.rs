//! `ogee volume map`, `unmap` and `mapped`: expose volumes as `/dev/nbdN` through the kernel's NBD
//! client. The supervisor and the records of mappings are in [`ogee_host::nbd::map`].

use super::nbdtab::{self, NbdtabEntry, PINS_DEFAULT, TABLE_DEFAULT};
use super::options::{MapOptions, device_index};
use crate::Result;
use crate::connect::{Context, cluster_arguments, open_for_reading};
use crate::error::{CliError, ErrorKind};
use crate::output::{joined, or_dash, table};
use clap::{Args, ValueEnum};
use ogee_cli_support::duration::timeout_seconds;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::work::blocking;
use ogee_common::name::VolumeRef;
use ogee_common::owner::DiskId;
use ogee_common::size::ByteLen;
use ogee_host::nbd::map::{
    self as mapping, DIR_DEFAULT, Mapped, MappingFiles, MappingPlan, MappingRecord, records,
};
use ogee_host::pin::DiskPin;
use ogee_os::process::DETACH_VARIABLE;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const MAP_EXAMPLES: &str = "\
Examples:
  ogee volume map team/db                                  # prints the device, for example /dev/nbd0
  ogee volume map team/db --device /dev/nbd3 --connections 8
  ogee volume map golden@v1
  ogee volume map --all                                    # what /etc/ogee/nbdtab lists, as at boot
  ogee volume map team/db --foreground                     # for a systemd unit

Mapping needs root and the nbd kernel module. An NBD server runs in the background; if it dies,
IO waits until it has been restarted. A volume that is already mapped is left unchanged.
Each line of the --table file has VOLUME[@SNAPSHOT], a device or -, and options without dashes:
  team/db  /dev/nbd0  connections=8,timeout=30";

pub(crate) const UNMAP_EXAMPLES: &str = "\
Examples:
  ogee volume unmap /dev/nbd0
  ogee volume unmap team/db
  ogee volume unmap --all";

#[derive(Debug, Clone, Args)]
pub(crate) struct MapArgs {
    /// The volume or snapshot to map
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required_unless_present = "all")]
    volume: Option<VolumeRef>,
    /// Map every volume that is listed in the --table file
    #[arg(long, conflicts_with_all = ["volume", "foreground"])]
    all: bool,
    /// The file that lists the volumes for --all
    #[arg(long, value_name = "FILE", default_value = TABLE_DEFAULT, requires = "all")]
    table: PathBuf,
    #[command(flatten)]
    options: MapOptions,
    /// Stay in the foreground and maintain the mapping until SIGTERM; the device stays attached
    #[arg(long)]
    foreground: bool,
    /// Record each volume's disk id in this folder, so that the name still finds the same volume
    /// after a rename; for systemd units
    #[arg(long, value_name = "DIR")]
    pin_dir: Option<PathBuf>,
    #[command(flatten)]
    dir: DirArgs,
}

impl MapArgs {
    /// The folder of the disk pins. With the host's default table it is the one that is used at
    /// boot, so that a name means the same disk when the table is mapped by hand.
    fn pins(&self) -> Option<&Path> {
        let is_as_at_boot = self.all && self.table == Path::new(TABLE_DEFAULT);
        self.pin_dir.as_deref().or_else(|| is_as_at_boot.then(|| Path::new(PINS_DEFAULT)))
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct UnmapArgs {
    /// The device or volume to unmap
    #[arg(value_name = "DEVICE|VOLUME", required_unless_present = "all")]
    target: Option<String>,
    /// Unmap everything that is mapped here, except the devices of `ogee daemon csi`
    #[arg(long, conflicts_with = "target")]
    all: bool,
    /// Unmap even if the device is in use or its server does not answer; unwritten data is lost,
    /// and IO fails
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    dir: DirArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ShutdownArgs {
    /// What to do
    task: ShutdownTask,
    /// How long a device may stay busy, or not answer
    #[arg(long, value_name = "DURATION", env = "OGEE_NBD_SHUTDOWN_TIMEOUT")]
    #[arg(default_value = "90s", value_parser = timeout_seconds)]
    timeout: u64,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ShutdownTask {
    /// Unmount and unmap every device
    Unmap,
    /// Disconnect devices that do not answer
    Watch,
}

impl ShutdownArgs {
    pub(crate) fn run(&self) -> Result<()> {
        ogee_os::logging::start_for_daemon();
        let limit = Duration::from_secs(self.timeout);
        match self.task {
            ShutdownTask::Unmap => mapping::unmap_at_shutdown(limit)?,
            ShutdownTask::Watch => mapping::watch_at_shutdown(limit)?,
        }
        Ok(())
    }
}

/// Where mappings are recorded.
#[derive(Debug, Clone, Args)]
pub(crate) struct DirArgs {
    /// Folder of sockets, records and logs of mappings
    #[arg(long, value_name = "DIR", default_value = DIR_DEFAULT)]
    socket_dir: PathBuf,
}

/// With `--all`, tries every entry and then returns the first error.
pub(crate) async fn map(context: &Context, args: MapArgs) -> Result<()> {
    if args.all {
        return map_all(context, &args).await;
    }
    let Some(volume) = args.volume.clone() else {
        return Err(fail::usage("specify a volume or --all"));
    };
    let within = format!("map {volume}");
    let plan = plan(context, &args, NbdtabEntry { volume, options: args.options.clone() });
    let out = context.out;
    if args.foreground {
        // Check the size first, because the supervisor would notice a mismatch only after it had
        // stolen the volume.
        if plan.options.steal && plan.options.block_size.is_some() && plan.files.record().is_none()
        {
            let volume = context.client()?.volume(plan.volume.to_string()).await?;
            plan.options.check_size(volume.size_bytes)?;
        }
        let ready = move |mapped: &Mapped| {
            let text = |mapped: &Mapped| {
                format!("ready: {} on {}", mapped.volume, mapped.device.display())
            };
            Ok(out.result(mapped, text)?)
        };
        let kept = mapping::supervise(plan, Box::new(ready)).await;
        // In the background, the parent command adds this context.
        let is_background = std::env::var_os(DETACH_VARIABLE).is_some();
        return if is_background { Ok(kept?) } else { kept.context(within) };
    }
    let mapped = map_one(context, plan, args.pins()).await.context(within)?;
    out.result(&mapped, |mapped| mapped.device.display().to_string())
}

fn plan(context: &Context, args: &MapArgs, entry: NbdtabEntry) -> MappingPlan {
    let volume = entry.volume;
    let options = entry.options.into();
    let files = MappingFiles::of(&args.dir.socket_dir, &volume.to_string());
    let mut cluster = cluster_arguments(&context.global);
    if let Some(dir) = args.pins() {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        cluster.extend(["--pin-dir".into(), dir.into()]);
    }
    MappingPlan { volume, options, files, cluster }
}

/// Maps the table's entries in order. Existing mappings stay as they are.
async fn map_all(context: &Context, args: &MapArgs) -> Result<()> {
    if args.options != MapOptions::parse(std::iter::empty()).or_failure("options")? {
        return Err(fail::usage("with --all, options must be set in the table"));
    }
    let mut mapped = vec![];
    let mut failed = None;
    for entry in nbdtab::read(&args.table)? {
        let within = format!("map {}", entry.volume);
        let done = map_one(context, plan(context, args, entry), args.pins()).await;
        mapped.extend(keep_first_error(context, &mut failed, done.context(within)));
    }
    failed.map_or(Ok(()), Err)?;
    let line = |one: &Mapped| {
        format!("{} {} ({})", one.device.display(), one.volume, ByteLen(one.size_bytes))
    };
    context.out.result(&mapped, |all| joined(all.iter().map(line), "\n"))
}

/// Stores the first error in `first`, and prints later ones, because only one can be returned.
fn keep_first_error<T>(
    context: &Context,
    first: &mut Option<CliError>,
    step: Result<T>,
) -> Option<T> {
    match step {
        Ok(done) => return Some(done),
        Err(error) if first.is_some() => context.out.warn(&error.chain()),
        Err(error) => *first = Some(error),
    }
    None
}

/// Maps in the background, unless it is mapped.
async fn map_one(context: &Context, plan: MappingPlan, pins: Option<&Path>) -> Result<Mapped> {
    let name = plan.volume.clone();
    let files = plan.files.clone();
    // A new supervisor may adopt the device of a dead one.
    let had_record = files.record().is_some();
    let mapped =
        blocking("start the supervisor", move || Ok(mapping::start_supervisor(&plan)?)).await?;
    if had_record && let Some(disk) = files.record().and_then(|record| record.disk) {
        let pin = pins.map(|dir| DiskPin::new(dir, &name));
        if let Some(pinned) = pin.as_ref().map_or(Ok(None), DiskPin::read)? {
            return check_same(&mapped.device, disk, pinned).map(|()| mapped);
        }
        let found = open_for_reading(context, &name).await;
        match found.context(format!("check that {} is this volume", mapped.device.display())) {
            // The mapped volume was renamed, and no other volume has taken its name.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => check_same(&mapped.device, disk, found?.1.attach_info().disk)?,
        }
        // Write the pin now, because the volume may have been mapped by hand before it was added to
        // the table.
        pin.map(|pin| pin.write(disk)).transpose()?;
    }
    Ok(mapped)
}

/// Checks that the name still refers to the mapped volume, since the user will write to the device.
fn check_same(device: &Path, mapped: DiskId, named: DiskId) -> Result<()> {
    if mapped == named {
        return Ok(());
    }
    let device = device.display();
    let text =
        format!("it is disk {named} now; {device} is disk {mapped}, which had this name before");
    let advice =
        format!("when that device is no longer in use: ogee volume unmap {device}, then map again");
    Err(fail::conflict(text).with_advice(&advice))
}

/// Fails if the target is not mapped (`NotFound`), is in use (`Conflict`), or cannot be flushed.
pub(crate) async fn unmap(context: &Context, args: &UnmapArgs) -> Result<()> {
    let mut mapped = records(&args.dir.socket_dir)?;
    let Some(target) = &args.target else {
        return unmap_all(context, args, mapped).await;
    };
    let name = target.strip_prefix('/').unwrap_or(target);
    let by_volume = mapped.iter().position(|record| record.volume == *name);
    let by_device = || mapping::find_device(&mapped, device_index(target).ok()?);
    let found = match by_volume.or_else(by_device) {
        None if device_index(target).is_err() => find_renamed(context, target, &mapped).await?,
        found => found,
    };
    let Some(found) = found else {
        return Err(fail::not_found(format!(
            "{target}: not mapped by ogee; see: ogee volume mapped"
        )));
    };
    let record = mapped.swap_remove(found);
    let unmapped = mapping::unmap(&args.dir.socket_dir, record, args.force).await?;
    context.out.result(&unmapped, |one| format!("{} is unmapped", one.unmapped.display()))
}

/// The position of the mapping whose volume has this name now. Only this needs the MDS.
async fn find_renamed(
    context: &Context,
    name: &str,
    mapped: &[MappingRecord],
) -> Result<Option<usize>> {
    let can_ask = !mapped.is_empty() && context.names_cluster();
    let Some(name) = VolumeRef::parse(name).ok().filter(|_| can_ask) else { return Ok(None) };
    match ogee_host::open::resolve(&context.cluster()?, &name).await {
        Ok(disk) => Ok(mapped.iter().position(|record| record.disk == Some(disk))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) => Ok(None),
        Err(error) => {
            Err(CliError::from(error).with_advice("name its device; see: ogee volume mapped"))
        }
    }
}

/// Unmaps all devices in reverse order. Tries every one and then returns the first error.
async fn unmap_all(context: &Context, args: &UnmapArgs, mapped: Vec<MappingRecord>) -> Result<()> {
    let mut unmapped = vec![];
    let mut failed = None;
    for record in mapped.into_iter().rev() {
        let device = mapping::device_path(record.index);
        if ogee_csi::owns_mapping(&device, &record.volume) {
            context.out.warn(&format!("{} stays: it belongs to ogee daemon csi", device.display()));
            continue;
        }
        let done = mapping::unmap(&args.dir.socket_dir, record, args.force).await;
        unmapped.extend(keep_first_error(context, &mut failed, done.map_err(Into::into)));
    }
    failed.map_or(Ok(()), Err)?;
    let lines = unmapped.iter().map(|one| format!("{} is unmapped", one.unmapped.display()));
    context.out.result(&unmapped, |_| joined(lines, "\n"))
}

pub(crate) fn ls(context: &Context, args: &DirArgs) -> Result<()> {
    context.out.result(&mapping::list(&args.socket_dir)?, |lines| {
        table(lines)
            .column("DEVICE", |it| it.device.display())
            .column("VOLUME", |it| &it.volume)
            .column("SIZE", |it| ByteLen(it.size_bytes))
            .column("MODE", |it| if it.read_only { "ro" } else { "rw" })
            .column("STATE", |it| it.state.word())
            .column("CONNECTIONS", |it| format!("{}/{}", it.live_connections, it.connections))
            .column("SERVER", |it| or_dash(it.server_pid))
            .column("SUPERVISOR", |it| or_dash(it.supervisor_pid))
            .to_string()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_not_named_for_a_volume_that_only_got_its_name() {
        let device = Path::new("/dev/nbd3");
        let [old, new] = [7, 8].map(|id| format!("{:016}-{id}", 1).parse().expect("a disk"));
        check_same(device, old, old).expect("the same volume");
        let refused = check_same(device, old, new).expect_err("another one");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(
            refused.chain().contains(&format!("/dev/nbd3 is disk {old}")),
            "{}",
            refused.chain()
        );
    }
}
