//! `ogee disk`: adds, lists, replaces and removes the drives of a storage host.

use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_setup::{AddedChunkserver, DiskPlace, DiskSource, HostDisks, RemovedChunkserver};
use serde_json::json;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee disk ls
  ogee disk add /dev/sdc              # format it, mount it, and start its chunkserver
  ogee disk add /srv/disk2            # a file system that you have mounted yourself
  ogee disk replace 3 /dev/sdc        # for a dead, missing, failing or worn drive
  ogee cluster out 3; ogee disk rm 3  # retire a drive without a replacement

Run add, replace and rm as root on the disk's host. If one is interrupted, run it again.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum DiskCommand {
    /// Format and mount a drive, and start its chunkserver
    #[command(after_help = "Example:\n  ogee disk add /dev/sdc --pool slow")]
    Add {
        #[command(flatten)]
        source: SourceArgs,
        /// Its pool; by default the one that it was in, or `default`
        #[arg(long, value_name = "NAME", value_parser = crate::names::plain)]
        pool: Option<String>,
        /// Its fault domain; by default that of the host's other disks
        #[arg(long, value_name = "NAME", value_parser = crate::names::plain)]
        zone: Option<String>,
        /// Give it a zone of its own, in a cluster that has only this host
        #[arg(long, conflicts_with = "zone")]
        one_host: bool,
    },
    /// List all drives: mount point, device, serial number, SMART health and wear
    #[command(after_help = "Example:\n  ogee disk ls --json")]
    Ls,
    /// Add a new drive, wait until the old one's replicas have moved, and remove the old one
    #[command(after_help = "Example:\n  ogee disk replace 3 /dev/sdc\n\n\
        The old drive is never erased. If it still works, it serves until its replicas have moved.")]
    Replace {
        /// The chunkserver of the old drive, as in `ogee disk ls`
        id: u32,
        #[command(flatten)]
        source: SourceArgs,
        /// Accept an unencrypted drive in place of an encrypted one
        #[arg(long)]
        allow_unencrypted: bool,
    },
    /// Wait until a disk that is marked out is drained; then stop, unmount and remove it
    #[command(after_help = "Example:\n  ogee cluster out 3 && ogee disk rm 3")]
    Rm {
        /// Its chunkserver, as in `ogee disk ls`
        id: u32,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SourceArgs {
    /// An empty block device, or the mount point of a file system
    #[arg(value_name = "DEVICE|FOLDER")]
    path: PathBuf,
    /// Erase what is on the device, unless it is in use or the cluster still needs it
    #[arg(long)]
    wipe: bool,
}

impl SourceArgs {
    fn source(&self) -> DiskSource<'_> {
        DiskSource { path: &self.path, wipe: self.wipe }
    }
}

fn added_text(added: &AddedChunkserver) -> String {
    let AddedChunkserver { chunkserver, mount_point, pool, zone } = added;
    let at = mount_point.display();
    format!("added chunkserver {chunkserver} at {at}, in pool {pool} and zone {zone}")
}

fn removed_text(removed: &RemovedChunkserver) -> String {
    let drives = match &removed.drives[..] {
        [] => String::new(),
        drives => format!("; Ogee no longer uses its drive, which was {}", drives.join(", ")),
    };
    format!("removed chunkserver {}{drives}", removed.chunkserver)
}

pub(crate) async fn run(context: &Context, command: DiskCommand) -> Result<()> {
    let out = context.out;
    let say = |line: &str| out.note(line);
    let host = || HostDisks::new(Path::new("/"), &say, out.json);
    match command {
        DiskCommand::Ls => crate::cluster::disks::run(context).await,
        DiskCommand::Add { source, pool, zone, one_host } => {
            let added = host()?.add(source.source(), DiskPlace { pool, zone, one_host }).await?;
            out.result(&added, added_text)
        }
        DiskCommand::Replace { id, source, allow_unencrypted } => {
            let (added, removed) = host()?.replace(id, source.source(), allow_unencrypted).await?;
            let view = json!({"added": added, "removed": removed});
            out.result(&view, |_| format!("{}\n{}", added_text(&added), removed_text(&removed)))
        }
        DiskCommand::Rm { id } => out.result(&host()?.remove(id).await?, removed_text),
    }
}
