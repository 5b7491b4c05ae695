//! `ogee volume`: the namespace of volumes.

use crate::output::{Output, Progress, Table, counted, date, fields, or_dash};
use crate::qos::{self, LimitArgs, LimitsView, SetArgs};
use crate::sdk_error::call_failed;
use crate::trash::how_to_restore;
use crate::volume_space::{InfoArgs, info};
use crate::{Context, Result, names, task};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::{list, stat};
use ogee_client::MdsClient;
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use ogee_common::name::VolumePath;
use ogee_common::size::{ByteLen, parse_bytes};
use ogee_proto::{MdsErrorKind, mds as m, volume_limits};
use ogee_snapclone::service::VolumeView;
use serde::Serialize;
use std::time::Duration;

/// Poll interval of `flatten --wait`.
const FLATTEN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// What is left to do when the MDS has taken a volume but a copyset did not answer.
const UNFENCED: &str = "some copysets do not refuse its old client yet; they will when they are \
                        back (see: ogee status)";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create an empty volume
    #[command(
        after_help = "Example:\n  ogee volume create tenant-a/web/disk0 --size 64G --owner tenant-a"
    )]
    Create(CreateArgs),
    /// List the volumes of a folder
    #[command(after_help = "Examples:\n  ogee volume ls\n  ogee volume ls tenant-a -r --json")]
    Ls {
        /// The folder; by default the root
        #[arg(value_parser = names::folder, default_value = "", hide_default_value = true)]
        folder: String,
        /// Include subfolders
        #[arg(short, long)]
        recursive: bool,
    },
    /// Show a volume and its space usage
    #[command(
        after_help = "Examples:\n  ogee volume info tenant-a/web/disk0\n  ogee volume info tenant-a/web/disk0 --json --space-timeout 300\n\n\
        data is what the volume holds, by pages of 4 KiB: it grows by writes and shrinks by discards (fstrim). Of a clone, and after a rollback,\n\
        its own is what was written since. What only snapshots keep is not in it."
    )]
    Info(InfoArgs),
    /// Delete a volume that is detached and has no snapshots and no clones
    #[command(
        after_help = "Examples:\n  ogee volume rm tenant-a/web/disk0\n  ogee volume rm golden.importing --force"
    )]
    Rm(RmArgs),
    /// Take a volume from a client that is gone, so that this client can never write to it again
    #[command(after_help = "Example:\n  ogee volume detach tenant-a/web/disk0\n\n\
        A client is gone if it is dead or cut off from the MDS. A guest that still runs there, or\n\
        waits for its daemon to restart, loses its disk.")]
    Detach {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Also take it from a client that is connected
        #[arg(long)]
        force: bool,
    },
    /// Grow a volume; a running guest sees the new size
    #[command(after_help = "Example:\n  ogee volume resize tenant-a/web/disk0 --size 128G")]
    Resize {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// The new size; not smaller than the old one
        #[arg(long, value_parser = volume_size)]
        size: u64,
    },
    /// Set a volume's IO limits; the attached client applies them immediately
    #[command(
        after_help = "Examples:\n  ogee volume set tenant-a/web/disk0 --iops 500:2000:30 --write-mib 100\n  \
        ogee volume set tenant-a/web/disk0 --iops none\n\n\
        500:2000:30 is 500 a second, and after a rest 2000 a second for 30 s. Limits that are not named stay as they are.\n\
        A read-only attach keeps the limits it began with."
    )]
    Set(SetArgs),
    /// Rename a volume; an attached client is not affected
    #[command(after_help = "Example:\n  ogee volume rename tenant-a/web/disk0 tenant-a/old/disk0")]
    Rename {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Its new path; missing folders are created
        #[arg(value_parser = VolumePath::parse)]
        new_name: VolumePath,
    },
    /// Make a clone independent by copying its parents' data into it, in the background
    #[command(
        after_help = "Examples:\n  ogee volume flatten tenant-a/web/disk0 --wait\n  ogee volume flatten tenant-a/web/disk0 --cancel\n\n\
        Guests keep running meanwhile. When it is done the parent's snapshot can be deleted.\n\
        Rate: flatten_mib_per_second of the chunkservers."
    )]
    Flatten(FlattenArgs),
    /// Have snapclone fill a lazily restored volume, so that it no longer needs its backup
    #[command(
        after_help = "Example:\n  ogee volume hydrate tenant-a/web/disk0 --throttle 50MiB\n\n\
        ogee restore --lazy leaves such a task itself. One more does no harm."
    )]
    Hydrate {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Maximum bytes per second read from the repository, e.g. 50MiB
        #[arg(long, value_parser = parse_bytes, value_name = "BYTES")]
        throttle: Option<u64>,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Size, for example 64G; rounded up to 4 KiB
    #[arg(long, value_parser = volume_size)]
    size: u64,
    /// The owner, who may delete the volume
    #[arg(long, value_parser = names::plain)]
    owner: Option<String>,
    /// The pool of chunkservers that holds it
    #[arg(long, value_parser = names::plain, default_value = "default")]
    pool: String,
    /// Logical sector size, 512 or 4096; cannot be changed later, and clones inherit it
    #[arg(long, value_name = "BYTES", value_parser = sector_size, default_value_t = SECTOR_BYTES)]
    sector_size: u32,
    #[command(flatten)]
    limits: LimitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// First take the volume from the client that has it attached, whether running or dead
    #[arg(long)]
    force: bool,
    /// Delete only if it belongs to this owner
    #[arg(long, value_parser = names::plain)]
    owner: Option<String>,
    /// Delete it permanently, bypassing the trash
    #[arg(long)]
    now: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct FlattenArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Wait for completion, with a progress bar
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Stop flattening; data already copied is kept and not copied again
    #[arg(long)]
    cancel: bool,
}

/// Parses a volume size, rounds it up to whole pages and checks its range.
pub(crate) fn volume_size(text: &str) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
    let bytes = parse_bytes(text)?;
    let page = u64::from(PAGE_BYTES);
    let rounded = bytes.checked_next_multiple_of(page).unwrap_or(u64::MAX);
    if (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&rounded) {
        return Ok(rounded);
    }
    let min = ByteLen(VOLUME_BYTES_MIN);
    let max = ByteLen(VOLUME_BYTES_MAX);
    Err(format!("volume size must be between {min} and {max}").into())
}

/// Parses a logical sector size: 512 or 4,096 bytes.
pub(crate) fn sector_size(text: &str) -> Result<u32, String> {
    match parse_bytes(text).ok().and_then(|bytes| u32::try_from(bytes).ok()) {
        Some(bytes @ (SECTOR_BYTES | PAGE_BYTES)) => Ok(bytes),
        _ => Err("sector size must be 512 or 4096".to_owned()),
    }
}

/// JSON output for a volume: what the REST API tells, and what only an administrator needs.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct VolumeDetails {
    #[serde(flatten)]
    pub(crate) view: VolumeView,
    pool: u32,
    layer: u64,
    seq: u64,
    allocated_segments: u64,
    attached_by: String,
    attach_epoch: u64,
    /// If set, the entry is a folder and only `path` is meaningful.
    folder: bool,
    /// Bytes of a logical sector.
    sector_bytes: u32,
    limits: LimitsView,
    /// Id (16 hex digits) and repository of the backup that the volume depends on. Empty if there
    /// is none or the reply omits it.
    backup: String,
    backup_repository: String,
}

impl From<m::Volume> for VolumeDetails {
    fn from(mut volume: m::Volume) -> Self {
        let backup = volume.backup.take();
        Self {
            pool: volume.pool,
            layer: volume.layer,
            seq: volume.seq,
            allocated_segments: volume.allocated_segments,
            attached_by: std::mem::take(&mut volume.attached_by),
            attach_epoch: volume.attach_epoch,
            folder: volume.directory,
            sector_bytes: volume.sector_bytes,
            limits: qos::view(volume_limits(volume.limits.as_ref())),
            backup: backup.as_ref().map_or_else(String::new, |b| format!("{:016x}", b.backup)),
            backup_repository: backup.map_or_else(String::new, |b| b.repository),
            view: volume.into(),
        }
    }
}

pub(crate) async fn run(context: &Context, command: VolumeCommand) -> Result<()> {
    let mds = context.mds()?;
    let out = context.out;
    match command {
        VolumeCommand::Create(args) => create(&mds, out, args).await,
        VolumeCommand::Ls { folder, recursive } => {
            let volumes = list(&mds, &folder, recursive).await?;
            let volumes: Vec<_> = volumes.into_iter().map(VolumeDetails::from).collect();
            out.result(&volumes, |volumes| listing(volumes))
        }
        VolumeCommand::Info(args) => info(context, &mds, &args).await,
        VolumeCommand::Rm(args) => remove(&mds, out, args).await,
        VolumeCommand::Detach { volume, force } => detach(&mds, out, &volume, force).await,
        VolumeCommand::Resize { volume, size } => {
            let path = volume.to_string();
            let request = m::ExtendVolumeRequest { path: path.clone(), size_bytes: size };
            let volume =
                mds.extend_volume(request).await.context(format!("resize volume {path}"))?;
            out.result(&VolumeDetails::from(volume), |v| {
                format!("{path} has {}", ByteLen(v.view.size_bytes))
            })
        }
        VolumeCommand::Set(args) => {
            let volume = qos::set(&mds, &args).await?;
            out.result(&VolumeDetails::from(volume), |v| {
                format!("limits of {}: {}", v.view.path, qos::describe(&v.limits))
            })
        }
        VolumeCommand::Flatten(args) => flatten(&mds, out, &args).await,
        VolumeCommand::Hydrate { volume, throttle } => {
            let path = volume.to_string();
            let (task, text) = match stat(&mds, &volume).await?.backup {
                None => (0, format!("{path} has no backing backup")),
                Some(parent) => {
                    let task =
                        task::leave_hydrate(&mds, &path, &parent, throttle.unwrap_or(0)).await?;
                    (task, format!("task {task} fills {path}: ogee task watch {task}"))
                }
            };
            out.result(&serde_json::json!({"volume": path, "task": task}), |_| text)
        }
        VolumeCommand::Rename { volume, new_name } => {
            let path = volume.to_string();
            let new_path = new_name.to_string();
            let request = m::RenameVolumeRequest {
                path: path.clone(),
                new_path,
                create_parents: true,
                with_schedules: true,
            };
            let volume =
                mds.rename_volume(request).await.context(format!("rename volume {path}"))?;
            out.result(&VolumeDetails::from(volume), |v| {
                format!("{path} is now {}, also in its backup schedule if it has one", v.view.path)
            })
        }
    }
}

async fn create(mds: &MdsClient, out: Output, args: CreateArgs) -> Result<()> {
    let path = args.volume.to_string();
    let request = m::CreateVolumeRequest {
        path: path.clone(),
        size_bytes: args.size,
        owner: args.owner.unwrap_or_default(),
        create_parents: true,
        pool: args.pool,
        sector_bytes: args.sector_size,
        limits: Some(args.limits.changes().into()),
    };
    let volume = mds.create_volume(request).await.context(format!("create volume {path}"))?;
    out.result(&VolumeDetails::from(volume), |v| {
        format!("created {} with {}", v.view.path, ByteLen(v.view.size_bytes))
    })
}

async fn remove(mds: &MdsClient, out: Output, args: RmArgs) -> Result<()> {
    let path = args.volume.to_string();
    let owner = args.owner.unwrap_or_default();
    let take = args.force;
    // Use a single request, so that a refused delete does not detach the client.
    let request = m::DeleteVolumeRequest { path: path.clone(), owner: owner.clone() };
    let for_good = |()| m::Trashed::default();
    let done = match (args.now, take) {
        (false, _) => {
            mds.trash_volume(m::TrashVolumeRequest { path: path.clone(), owner, take }).await
        }
        (true, false) => mds.delete_volume(request).await.map(for_good),
        (true, true) => mds.take_and_delete_volume(request).await,
    };
    let m::Trashed { until_unix_ms, unfenced } = done.context(format!("delete volume {path}"))?;
    if unfenced {
        out.warn(UNFENCED);
    }
    let result =
        serde_json::json!({"deleted": path, "until_unix_ms": until_unix_ms, "unfenced": unfenced});
    out.result(&result, |_| how_to_restore(&path, until_unix_ms))
}

async fn detach(mds: &MdsClient, out: Output, volume: &VolumePath, force: bool) -> Result<()> {
    const CONNECTED: &str = "it is connected: stop that client first; with --force, a guest that \
                             runs there loses its disk";
    let path = volume.to_string();
    let taken = mds.take_volume(m::TakeVolumeRequest { path: path.clone(), force }).await;
    let m::TakeVolumeReply { client, unfenced } = taken.map_err(|e| {
        let error = call_failed(&format!("detach volume {path}"), &e);
        if e.kind == MdsErrorKind::Attached { error.with_advice(CONNECTED) } else { error }
    })?;
    if unfenced {
        let again = format!("to check again: ogee volume detach {path}");
        return Err(fail::unavailable(format!("{path} is detached, but {UNFENCED}; {again}")));
    }
    out.result(&serde_json::json!({"detached": path, "client": client}), |_| match &client {
        Some(client) => format!("detached {path} from {client}, which cannot write to it any more"),
        None => format!("{path} is not attached"),
    })
}

/// Starts, stops or waits for a flatten.
async fn flatten(mds: &MdsClient, out: Output, args: &FlattenArgs) -> Result<()> {
    let path = args.volume.to_string();
    let request = m::FlattenVolumeRequest { path: path.clone(), cancel: args.cancel };
    let mut volume = mds.flatten_volume(request).await.context(format!("flatten volume {path}"))?;
    if args.wait && volume.flatten_total > 0 {
        let bar = Progress::items("flatten", u64::from(volume.flatten_total), out.json);
        while volume.flatten_total > 0 {
            bar.reach(volume.flatten_done.into());
            tokio::time::sleep(FLATTEN_POLL_INTERVAL).await;
            volume = stat(mds, &args.volume).await?;
        }
        bar.finish();
        if volume.depth > 0 {
            return Err(fail::failure(format!(
                "flatten of {path} was stopped: by --cancel or a rollback"
            )));
        }
    }
    let text = match (volume.flatten_total, args.cancel, volume.depth) {
        (1.., _, _) => format!("{path} is being flattened; see: ogee volume info {path}"),
        (0, true, _) => format!("{path} is not being flattened"),
        (0, false, 0) => format!("{path} has no parent"),
        (0, false, _) => format!("{path} is no longer being flattened"),
    };
    out.result(&VolumeDetails::from(volume), |_| text)
}

fn listing(volumes: &[VolumeDetails]) -> String {
    let mut table =
        Table::new(&["NAME", "SIZE", "OWNER", "SNAPSHOTS", "ATTACHED", "PARENT", "CREATED"]);
    for v in volumes {
        if v.folder {
            table.row([format!("{}/", v.view.path)]);
            continue;
        }
        let attached = match (v.view.attached, v.view.client_gone) {
            (false, _) => "no",
            (true, false) => "yes",
            (true, true) => "gone",
        };
        table.row([
            v.view.path.clone(),
            ByteLen(v.view.size_bytes).to_string(),
            v.view.owner.clone(),
            v.view.snapshots.to_string(),
            attached.to_owned(),
            v.view.parent.clone(),
            date(v.view.created_unix_ms),
        ]);
    }
    let count = volumes.iter().filter(|v| !v.folder).count();
    format!("{table}{}", counted(count, "volume"))
}

/// The lines of `volume info`.
pub(crate) fn describe(v: &VolumeDetails) -> String {
    let dashed = |text: &str| or_dash((!text.is_empty()).then_some(text));
    let by = dashed(&v.attached_by);
    let attached = match (v.view.attached, v.view.client_gone) {
        (false, _) => "no".to_owned(),
        (true, false) => format!("yes, by {by}"),
        (true, true) => format!("by {by}, which is gone; see: ogee volume detach --help"),
    };
    let flatten = match v.view.flatten_total {
        0 => "-".to_owned(),
        total => format!("in progress, {} of {total} copysets done", v.view.flatten_done),
    };
    let backup = match v.backup.as_str() {
        "" => "-".to_owned(),
        id => format!("depends on {id} of {}, until its hydrate task is done", v.backup_repository),
    };
    fields(&[
        ("name", v.view.path.clone()),
        ("id", v.view.id.to_string()),
        ("size", format!("{} ({} bytes)", ByteLen(v.view.size_bytes), v.view.size_bytes)),
        ("sector size", format!("{} bytes", v.sector_bytes)),
        ("limits", qos::describe(&v.limits)),
        ("owner", dashed(&v.view.owner)),
        ("created", date(v.view.created_unix_ms)),
        ("snapshots", v.view.snapshots.to_string()),
        ("parent", dashed(&v.view.parent)),
        ("layers below", v.view.depth.to_string()),
        ("flatten", flatten),
        ("backup", backup),
        ("segments", format!("{} placed (1 GiB each)", v.allocated_segments)),
        ("attached", attached),
        ("attach epoch", v.attach_epoch.to_string()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_to_pages_and_bounded() {
        assert_eq!(volume_size("64G").expect("good"), 64 << 30);
        assert_eq!(volume_size("1048577").expect("good"), (1 << 20) + 4096);
        assert_eq!(volume_size("64T").expect("good"), 64 << 40);
        assert_eq!(
            (sector_size("512"), sector_size("4096"), sector_size("4K")),
            (Ok(512), Ok(4096), Ok(4096))
        );
        assert!(["0", "1024", "8K", "x", ""].iter().all(|bad| sector_size(bad).is_err()));
        for bad in ["0", "1000K", "65T", "18446744073709551615", "x"] {
            assert!(volume_size(bad).is_err(), "{bad}");
        }
    }
}
