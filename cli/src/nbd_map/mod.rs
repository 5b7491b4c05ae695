//! `ogee nbd map`, `unmap` and `ls`: expose volumes as `/dev/nbdN` through the kernel's NBD client.
//!
//! | file | what |
//! | --- | --- |
//! | `options.rs`, `table.rs` | options of a mapping; `/etc/ogee/nbdtab` |
//! | `place.rs` | sockets, records, locks, logs |
//! | `keeper.rs` | the process that keeps a mapping (drawing) |
//! | `child.rs` | starting and finding keeper and server |
//! | `device.rs` | what `/sys` and `/proc` say of a device |
//! | `unmap.rs`, `list.rs` | the other two commands |
//!
//! If the *server* (`ogee nbd serve`) dies, the *keeper* restarts it while the kernel holds the IO.
//! If the keeper dies, the device and the server keep working, and another `map` starts a new
//! keeper. Invariant: a device in use is detached only with `--force`.

mod child;
mod device;
mod keeper;
mod list;
mod options;
mod place;
mod table;
mod unmap;

pub(crate) use list::run as ls;
pub(crate) use unmap::{UnmapArgs, run as unmap};

use crate::connect::Context;
use crate::daemon::detach_if_asked;
use crate::error::{CliError, ErrorKind};
use crate::signals::StopSignals;
use child::ChildSession;
use clap::Args;
use device::System;
use keeper::{MappingPlan, kernel_failed};
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use ogee_nbd::kernel::KernelNbd;
use ogee_proto::mds::StatVolumeRequest;
use options::{DIR_DEFAULT, MapOptions, device_path};
use place::{MappingFiles, MappingRecord};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use table::{NbdtabEntry, TABLE_DEFAULT};

pub(crate) const MAP_EXAMPLES: &str = "\
Examples:
  ogee nbd map team/db                                  # prints the device, for example /dev/nbd0
  ogee nbd map team/db --device /dev/nbd3 --connections 8
  ogee nbd map golden@v1
  ogee nbd map --all                                    # what /etc/ogee/nbdtab lists, as at boot
  ogee nbd map team/db --foreground                     # for a systemd unit

It needs root and the kernel's module nbd. A server runs in the background and is started again when it dies: IO waits meanwhile.
A volume that is mapped already stays as it is. Lines of the table: VOLUME[@SNAPSHOT] DEVICE or -, options without dashes:
  team/db  /dev/nbd0  connections=8,timeout=30";

pub(crate) const UNMAP_EXAMPLES: &str = "\
Examples:
  ogee nbd unmap /dev/nbd0
  ogee nbd unmap team/db
  ogee nbd unmap --all";

/// Arguments of `ogee nbd map`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MapArgs {
    /// The volume or snapshot to map
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse, required_unless_present = "all")]
    volume: Option<VolumeRef>,
    /// Map every entry of the table
    #[arg(long, conflicts_with_all = ["volume", "foreground"])]
    all: bool,
    /// The table for --all
    #[arg(long, value_name = "FILE", default_value = TABLE_DEFAULT, requires = "all")]
    table: PathBuf,
    #[command(flatten)]
    options: MapOptions,
    /// Stay in the foreground and maintain the mapping until SIGTERM; the device stays attached
    #[arg(long)]
    foreground: bool,
    #[command(flatten)]
    dir: DirArgs,
}

/// Where mappings are recorded.
#[derive(Debug, Clone, Args)]
pub(crate) struct DirArgs {
    /// Folder of sockets, records and logs of mappings
    #[arg(long, value_name = "DIR", default_value = DIR_DEFAULT)]
    socket_dir: PathBuf,
}

/// The output of `ogee nbd map`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Mapped {
    device: PathBuf,
    volume: String,
    size_bytes: u64,
    read_only: bool,
    /// Whether the mapping already existed.
    was_mapped: bool,
}

impl Mapped {
    fn of(record: &MappingRecord, was_mapped: bool) -> Self {
        let MappingRecord { volume, index, size_bytes, read_only, .. } = record;
        Self {
            device: device_path(*index),
            volume: volume.clone(),
            size_bytes: *size_bytes,
            read_only: *read_only,
            was_mapped,
        }
    }
}

/// Runs `ogee nbd map`. With `--all`, tries every entry and then returns the first error.
pub(crate) async fn map(context: &Context, args: MapArgs) -> Result<(), CliError> {
    if args.all {
        return map_all(context, &args).await;
    }
    let Some(volume) = args.volume.clone() else {
        return Err(CliError::new(ErrorKind::Usage, "name a volume, or give --all"));
    };
    let within = format!("map {volume}");
    let plan = plan(context, &args.dir, NbdtabEntry { volume, options: args.options });
    let out = context.out;
    if args.foreground {
        let kept = keep(context, plan).await;
        // In the background, the parent command adds this context.
        let is_background = std::env::var_os(crate::dev::DETACH_VARIABLE).is_some();
        return kept.map_err(|e| if is_background { e } else { e.within(within) });
    }
    let mapped = map_one(context, plan).await.map_err(|e| e.within(within))?;
    out.result(&mapped, |mapped| mapped.device.display().to_string())
}

fn plan(
    context: &Context,
    dir: &DirArgs,
    NbdtabEntry { volume, options }: NbdtabEntry,
) -> MappingPlan {
    let place = MappingFiles::of(&dir.socket_dir, &volume.to_string());
    MappingPlan { volume, options, place, cluster: child::cluster_arguments(&context.global) }
}

/// Maps the table's entries in order. Existing mappings stay as they are.
async fn map_all(context: &Context, args: &MapArgs) -> Result<(), CliError> {
    if args.options
        != MapOptions::parse(std::iter::empty())
            .map_err(|e| CliError::caused(ErrorKind::Failure, "options", e))?
    {
        return Err(CliError::new(ErrorKind::Usage, "with --all the options are in the table"));
    }
    let (mut mapped, mut failed) = (vec![], None);
    for entry in table::read(&args.table)? {
        let within = format!("map {}", entry.volume);
        match map_one(context, plan(context, &args.dir, entry)).await {
            Ok(one) => mapped.push(one),
            Err(error) => {
                let error = error.within(within);
                if failed.is_some() {
                    // Only the first error is returned, so print the others.
                    context.out.warn(&error.chain());
                } else {
                    failed = Some(error);
                }
            }
        }
    }
    match failed {
        Some(error) => Err(error),
        None => context.out.result(&mapped, |all| {
            let line = |one: &Mapped| {
                format!("{} {} ({})", one.device.display(), one.volume, ByteLen(one.size_bytes))
            };
            all.iter().map(line).collect::<Vec<_>>().join("\n")
        }),
    }
}

/// Maps in the background, unless it is mapped.
async fn map_one(context: &Context, plan: MappingPlan) -> Result<Mapped, CliError> {
    let (path, place) = (plan.volume.path.to_string(), plan.place.clone());
    let work = tokio::task::spawn_blocking(move || start_keeper(&plan));
    let mapped =
        work.await.map_err(|e| CliError::caused(ErrorKind::Failure, "start the keeper", e))??;
    if mapped.was_mapped
        && let Some(volume_id) = place.record().and_then(|record| record.volume_id)
        && let Ok(found) = context.mds()?.stat_volume(StatVolumeRequest { path }).await
    {
        check_same(&mapped.device, volume_id, found.id)?;
    }
    Ok(mapped)
}

/// Checks that the name still refers to the mapped volume, since the user will write to the device.
fn check_same(device: &Path, mapped: u64, named: u64) -> Result<(), CliError> {
    if mapped == named {
        return Ok(());
    }
    let device = device.display();
    let text = format!(
        "it is volume {named} now; {device} is volume {mapped}, which had this name before"
    );
    let advice =
        format!("when nobody uses that device any more: ogee nbd unmap {device}, then map again");
    Err(CliError::new(ErrorKind::Conflict, text).with_advice(&advice))
}

fn start_keeper(plan: &MappingPlan) -> Result<Mapped, CliError> {
    let volume = plan.volume.to_string();
    if let Some(record) = plan.place.record()
        && System::default().is_attached_to(record.index, &plan.backend())
        && child::find_keeper(record.keeper_pid, &volume).is_some()
    {
        return match plan.options.device {
            Some(wanted) if wanted != record.index => {
                let text =
                    format!("it is mapped already, on {}", device_path(record.index).display());
                Err(CliError::new(ErrorKind::Conflict, text))
            }
            _ => Ok(Mapped::of(&record, true)),
        };
    }
    // Report the most common mistakes directly instead of in a log.
    KernelNbd::open().map_err(kernel_failed)?;
    plan.place.make_dir()?;
    let mut arguments: Vec<OsString> =
        vec!["nbd".into(), "map".into(), volume.into(), "--foreground".into()];
    arguments.extend(plan.options.arguments().into_iter().map(OsString::from));
    arguments.extend([OsString::from("--socket-dir"), plan.place.dir().into()]);
    arguments.extend(plan.cluster.iter().cloned());
    let ready = child::start(&plan.place, &arguments, ChildSession::Own, None)?;
    let ready = ready.ok_or_else(|| CliError::new(ErrorKind::Failure, "the keeper was stopped"))?;
    serde_json::from_value(ready.line)
        .map_err(|e| CliError::caused(ErrorKind::Failure, "read what the keeper says", e))
}

/// Runs the keeper in this process.
async fn keep(context: &Context, plan: MappingPlan) -> Result<(), CliError> {
    detach_if_asked();
    let mut signals = StopSignals::listen()?;
    plan.place.make_dir()?;
    let (stop, stopped) = UnixStream::pair()
        .map_err(|e| CliError::caused(ErrorKind::Failure, "make a pair of sockets", e))?;
    let out = context.out;
    let mut keeping = tokio::task::spawn_blocking(move || {
        keeper::keep(&plan, &stopped, |record| {
            let mapped = Mapped::of(record, false);
            out.result(&mapped, |mapped| {
                format!("ready: {} on {}", mapped.volume, mapped.device.display())
            })
        })
    });
    let ended = tokio::select! {
        ended = &mut keeping => ended,
        () = signals.wait() => {
            drop(stop);
            keeping.await
        }
    };
    ended.map_err(|e| CliError::caused(ErrorKind::Failure, "keep the mapping", e))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_not_named_for_a_volume_that_only_got_its_name() {
        let device = Path::new("/dev/nbd3");
        check_same(device, 7, 7).expect("the same volume");
        let refused = check_same(device, 7, 8).expect_err("another one");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(refused.chain().contains("/dev/nbd3 is volume 7"), "{}", refused.chain());
    }
}
