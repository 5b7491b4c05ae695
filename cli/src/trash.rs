//! `ogee trash`: deleted volumes and snapshots, and volume contents from before a rollback.

use crate::error::CliError;
use crate::output::{counted, date, or_dash, table};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_sdk::{Client, ErrorKind, Selector, TrashItem, TrashKind};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee trash ls
  ogee trash restore vm1                   # the volume that was deleted last under this name
  ogee trash restore vm1 --as vm1-old      # vm1 exists again
  ogee trash restore vm1@monday
  ogee trash rm vm1                        # permanently, to free its space now
  ogee trash empty
  ogee trash keep vm1 --hours 168          # a week, for this volume

What is deleted stays for a day (trash_hours of the MDS), or until a disk is full. A rollback leaves what the volume held
before as a snapshot here: restore it, and roll back to it.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TrashCommand {
    /// List deleted items that can be restored
    #[command(after_help = "Example:\n  ogee trash ls --json\n\n\
        HOLDS is space on all disks that only the trash needs. Snapshots of one volume are counted\n\
        together: for the newest one here, or as `snapshots` in ogee status while one is not deleted.")]
    Ls,
    /// Restore a volume or snapshot
    #[command(
        after_help = "Examples:\n  ogee trash restore vm1\n  ogee trash restore vm1@monday --as monday2"
    )]
    Restore {
        #[command(flatten)]
        which: WhichArgs,
        /// Restore under another name: a path for a volume, the part after the @ for a snapshot
        #[arg(long = "as", value_name = "NAME", value_parser = VolumePath::parse)]
        new_name: Option<VolumePath>,
    },
    /// Permanently delete one item
    #[command(after_help = "Example:\n  ogee trash rm vm1 --id 12")]
    Rm(WhichArgs),
    /// Permanently delete everything in the trash
    #[command(after_help = "Example:\n  ogee trash empty")]
    Empty,
    /// Set how long the trash keeps one volume and its snapshots when they are deleted later
    #[command(
        after_help = "Examples:\n  ogee trash keep vm1 --hours 168\n  ogee trash keep vm1 --default"
    )]
    Keep {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Retention time in hours, or a duration such as 1w
        #[arg(long, required_unless_present = "default")]
        #[arg(value_parser = duration::HOURS.parser::<u32>(1..=u32::MAX))]
        hours: Option<u32>,
        /// Use the cluster's retention time
        #[arg(long, conflicts_with = "hours")]
        default: bool,
    },
}

/// Selects an item in the trash.
#[derive(Debug, Clone, Args)]
pub(crate) struct WhichArgs {
    /// The former name of the volume or snapshot; if several match, the one deleted last
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    what: VolumeRef,
    /// Select by id; see: ogee trash ls
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
}

/// Finds the most recently deleted item that matches the name and the optional id.
async fn find(client: &Client, which: &WhichArgs) -> Result<TrashItem> {
    let name = which.what.to_string();
    let has_id = |item: &TrashItem| {
        item.kind == TrashKind::Volume && Selector::volume_id(item.id).as_ref() == name
    };
    let fits = |item: &TrashItem| {
        (item.name() == name || has_id(item)) && which.id.is_none_or(|id| id == item.id)
    };
    let found = client.trash().await?.into_iter().rfind(fits);
    found.ok_or_else(|| fail::not_found(format!("{name} is not in the trash; see: ogee trash ls")))
}

pub(crate) async fn run(context: &Context, command: TrashCommand) -> Result<()> {
    let client = context.client()?;
    let out = context.out;
    match command {
        TrashCommand::Ls => out.result(&client.trash().await?, |all| listing(all)),
        TrashCommand::Restore { which, new_name } => {
            let item = find(&client, &which).await?;
            let back = client
                .restore_from_trash(item.kind, item.id, new_name.as_ref().map(VolumePath::as_str))
                .await;
            let name = back.map_err(|e| match e.kind() {
                ErrorKind::AlreadyExists => {
                    CliError::from(e).with_advice("give it another name: --as NAME")
                }
                _ => e.into(),
            })?;
            let mut text = format!("{name} is back");
            // Only for the message, so an error must not hide that the item is back.
            for other in client.trash().await.unwrap_or_default() {
                let went_with_it = other.deleted_unix_ms >= item.deleted_unix_ms;
                if other.kind == TrashKind::Snapshot && other.volume == name && went_with_it {
                    text += &format!("\nstill deleted: ogee trash restore {}", other.name());
                }
            }
            out.result(&serde_json::json!({"restored": name}), |_| text)
        }
        TrashCommand::Rm(which) => {
            let item = find(&client, &which).await?;
            client.purge_from_trash(item.kind, item.id).await?;
            out.result(&serde_json::json!({"deleted": item.name()}), |_| {
                format!("permanently deleted {}", item.name())
            })
        }
        TrashCommand::Keep { volume, hours, .. } => {
            keep(&*context.mds()?, &volume, hours).await?;
            let kept = serde_json::json!({"volume": volume.to_string(), "trash_hours": hours});
            out.result(&kept, |_| format!("trash time of {volume}: {}", describe_time(hours)))
        }
        TrashCommand::Empty => {
            let done = context.mds()?.purge_trash(m::PurgeTrashRequest::default()).await;
            let purged = done.context("empty the trash")?.purged;
            out.result(&serde_json::json!({"deleted": purged}), |_| {
                format!("the trash is empty; {purged} permanently deleted")
            })
        }
    }
}

/// Sets a volume's trash retention time; `None` selects the cluster default.
async fn keep(mds: &MdsClient, volume: &VolumePath, hours: Option<u32>) -> Result<()> {
    let done = mds.set_trash_time(m::SetTrashTimeRequest { path: volume.to_string(), hours }).await;
    done.map(drop).context(format!("set the trash time of {volume}"))
}

pub(crate) fn describe_time(hours: Option<u32>) -> String {
    hours.map_or_else(|| "cluster default".to_owned(), |hours| counted(hours, "hour"))
}

/// The message after a deletion, with the restore command if the item is in the trash.
pub(crate) fn how_to_restore(what: &str, until_unix_ms: u64) -> String {
    match until_unix_ms {
        0 => format!("deleted {what}"),
        until => format!(
            "deleted {what}; to undo this before {}: ogee trash restore {what}",
            date(until)
        ),
    }
}

fn listing(all: &[TrashItem]) -> String {
    let kind = |it: &TrashItem| match &it.rolled_back_to {
        Some(to) => format!("before rollback to {to}"),
        None if it.kind == TrashKind::Volume => "volume".to_owned(),
        None => "snapshot".to_owned(),
    };
    table(all)
        .column("NAME", |it| it.name())
        .column("KIND", kind)
        .column("ID", |it| it.id)
        .column("SIZE", |it| ByteLen(it.size_bytes))
        .column("HOLDS", |it| or_dash(it.held_bytes.map(ByteLen)))
        .column("DELETED", |it| date(it.deleted_unix_ms))
        .column("GOES", |it| date(it.until_unix_ms))
        .counted("item")
}
