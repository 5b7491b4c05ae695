//! `ogee disk`: adds, lists, replaces and removes the drives of a storage host.

use crate::cluster::{self, drain, hosts::Targets};
use crate::output::joined;
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_setup::{AddedDrive, DiskPlace, DiskSource, HostDisks, RemovedDrive};
use serde_json::json;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee disk ls
  ogee disk add /dev/sdc              # format it, mount it, and start its chunkserver
  ogee disk add /dev/nvme1n1 --chunkservers 2
  ogee disk add /srv/disk2            # a file system that you have mounted yourself
  ogee disk replace 3 /dev/sdc        # for a dead, missing, failing or worn drive
  ogee disk drain 3; ogee disk rm 3  # retire a drive without a replacement

Run add, replace and rm as root on the disk's host. If one is interrupted, run it again.
If a drive has several chunkservers, the id of any of them stands for the whole drive.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DiskCommand {
    /// List the disks of all hosts with their state and space
    #[command(after_help = "Examples:\n  ogee disk ls\n  ogee disk ls --drives")]
    Ls {
        /// Show the hardware instead: mount point, device, serial number, SMART health and wear
        #[arg(long)]
        drives: bool,
    },
    /// Show the hardware and the health of one disk
    #[command(after_help = "Example:\n  ogee disk show 4")]
    Show {
        /// Its id, as in `ogee disk ls`
        id: u32,
    },
    /// Format and mount a drive, and start its chunkservers
    #[command(after_help = "Example:\n  ogee disk add /dev/sdc --pool slow")]
    Add {
        #[command(flatten)]
        source: SourceArgs,
        /// Its pool; by default the one that it was in, or `default`
        #[arg(long, value_name = "POOL", value_parser = crate::names::plain)]
        pool: Option<String>,
        /// Its fault domain; by default that of the host's other disks
        #[arg(long, value_name = "ZONE", value_parser = crate::names::plain)]
        zone: Option<String>,
        /// Give it a zone of its own, in a cluster that has only this host
        #[arg(long, conflicts_with_all = ["zone", "chunkservers"])]
        one_host: bool,
    },
    /// Add a new drive, wait until the old one's replicas have moved, and remove the old one
    #[command(after_help = "Example:\n  ogee disk replace 3 /dev/sdc\n\n\
        The old drive is never erased. If it still works, it serves until its replicas have moved.")]
    Replace {
        /// A chunkserver of the old drive, as in `ogee disk ls`
        id: u32,
        #[command(flatten)]
        source: SourceArgs,
        /// Accept an unencrypted drive in place of an encrypted one
        #[arg(long)]
        allow_unencrypted: bool,
    },
    /// Move all replicas off disks, and give them no new ones
    #[command(
        alias = "out",
        after_help = "Example:\n  ogee disk drain 4   # it is dead: rebuild now, do not wait\n\n\
        The replicas are copied from the others of their copysets. See: ogee cluster moves --wait"
    )]
    Drain(DiskIds),
    /// Return drained disks to service
    #[command(alias = "in", after_help = "Example:\n  ogee disk undrain 4")]
    Undrain(DiskIds),
    /// On a disk's own host: wait until it is drained, and then stop, unmount and remove it
    #[command(
        after_help = "Examples:\n  ogee disk rm 4\n  ogee disk rm --forget 4   # from any host"
    )]
    Rm {
        #[command(flatten)]
        disks: DiskIds,
        /// Only remove it from the cluster; it must be drained and stopped already
        #[arg(long)]
        forget: bool,
    },
    /// Verify all data on disks, and repair any damage
    #[command(subcommand)]
    Scrub(crate::scrub::ScrubCommand),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SourceArgs {
    /// An empty block device, or the mount point of a file system
    #[arg(value_name = "DEVICE|FOLDER")]
    path: PathBuf,
    /// Erase what is on the device, unless it is in use or the cluster still needs it
    #[arg(long)]
    wipe: bool,
    /// Divide a drive among this many chunkservers, because each uses only one core. By default an
    /// NVMe drive gets up to 4, depending on the host's cores and memory, and any other drive gets
    /// 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    chunkservers: Option<u16>,
}

impl SourceArgs {
    fn source(&self) -> DiskSource<'_> {
        DiskSource { path: &self.path, wipe: self.wipe, chunkservers: self.chunkservers }
    }
}

fn added_text(added: &AddedDrive) -> String {
    let AddedDrive { chunkservers, mount_points, pool, zone } = added;
    let line = |(id, at): (&u32, &PathBuf)| {
        format!("added chunkserver {id} at {}, in pool {pool} and zone {zone}", at.display())
    };
    joined(chunkservers.iter().zip(mount_points).map(line), "\n")
}

fn removed_text(removed: &RemovedDrive) -> String {
    let drives = match &removed.drives[..] {
        [] => String::new(),
        drives => format!("; Ogee no longer uses its drive, which was {}", drives.join(", ")),
    };
    format!("removed chunkserver {}{drives}", joined(&removed.chunkservers, ", "))
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DiskIds {
    /// Their ids, as in `ogee disk ls`
    #[arg(value_name = "ID", required = true, value_parser = disk_id, value_delimiter = ',')]
    ids: Vec<u32>,
}

fn disk_id(text: &str) -> Result<u32, &'static str> {
    let wanted = "ids begin at 1; see: ogee disk ls, or for a whole host: ogee host --help";
    text.parse().ok().filter(|id| *id > 0).ok_or(wanted)
}

impl DiskCommand {
    /// Whether it works on this host's own drives and configuration.
    pub(crate) const fn changes_this_host(&self) -> bool {
        matches!(self, Self::Add { .. } | Self::Replace { .. } | Self::Rm { forget: false, .. })
    }
}

pub(crate) async fn run(context: &Context, command: DiskCommand) -> Result<()> {
    let out = context.out;
    let say = |line: &str| out.note(line);
    let host = || HostDisks::new(Path::new("/"), &say, out.json);
    match command {
        DiskCommand::Ls { drives: false } => cluster::chunkservers(context).await,
        DiskCommand::Ls { drives: true } => cluster::disks::run(context, None).await,
        DiskCommand::Show { id } => cluster::disks::run(context, Some(id)).await,
        DiskCommand::Drain(disks) => {
            drain::set_out(context, Targets::disks(&disks.ids), true).await
        }
        DiskCommand::Undrain(disks) => {
            drain::set_out(context, Targets::disks(&disks.ids), false).await
        }
        DiskCommand::Scrub(command) => crate::scrub::run(context, command).await,
        DiskCommand::Add { source, pool, zone, one_host } => {
            let added = host()?.add(source.source(), DiskPlace { pool, zone, one_host }).await?;
            out.result(&added, added_text)
        }
        DiskCommand::Replace { id, source, allow_unencrypted } => {
            let (added, removed) = host()?.replace(id, source.source(), allow_unencrypted).await?;
            let view = json!({"added": added, "removed": removed});
            out.result(&view, |_| format!("{}\n{}", added_text(&added), removed_text(&removed)))
        }
        DiskCommand::Rm { disks, forget: true } => {
            drain::remove(context, Targets::disks(&disks.ids)).await
        }
        DiskCommand::Rm { disks, forget: false } => match disks.ids[..] {
            [id] => out.result(&host()?.remove(id).await?, removed_text),
            _ => Err(ogee_cli_support::fail::usage("remove one disk at a time, or use --forget")),
        },
    }
}
