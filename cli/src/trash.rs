//! `ogee trash`: deleted volumes and snapshots, and volume contents from before a rollback.

use crate::output::{counted, date, or_dash, table};
use crate::sdk_error::call_failed;
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_proto::{MdsErrorKind, mds as m};
use serde::Serialize;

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

#[derive(Debug, Clone, Serialize)]
struct TrashView {
    id: u64,
    /// `volume`, `snapshot`, or `before-rollback` (a volume's earlier content).
    kind: &'static str,
    volume: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<String>,
    /// For `before-rollback`: the snapshot that the volume was rolled back to.
    #[serde(skip_serializing_if = "Option::is_none")]
    rolled_back_to: Option<String>,
    size_bytes: u64,
    /// Space on all disks that only the trash needs for this item; null until it is counted.
    held_bytes: Option<u64>,
    deleted_unix_ms: u64,
    until_unix_ms: u64,
}

impl From<m::TrashItem> for TrashView {
    fn from(item: m::TrashItem) -> Self {
        let kind = match (item.volume, item.rolled_back_to.is_empty()) {
            (0, true) => "snapshot",
            (0, false) => "before-rollback",
            _ => "volume",
        };
        Self {
            id: item.volume.max(item.snapshot),
            kind,
            volume: item.path,
            snapshot: Some(item.name).filter(|name| !name.is_empty()),
            rolled_back_to: Some(item.rolled_back_to).filter(|to| !to.is_empty()),
            size_bytes: item.size_bytes,
            held_bytes: item.held_bytes,
            deleted_unix_ms: item.deleted_unix_ms,
            until_unix_ms: item.until_unix_ms,
        }
    }
}

impl TrashView {
    fn name(&self) -> String {
        let Self { volume, snapshot, .. } = self;
        snapshot.as_ref().map_or_else(|| volume.clone(), |name| format!("{volume}@{name}"))
    }

    /// The `(volume, snapshot)` ids for MDS requests; the unused one is 0.
    fn numbers(&self) -> (u64, u64) {
        if self.snapshot.is_none() { (self.id, 0) } else { (0, self.id) }
    }
}

async fn list(mds: &MdsClient) -> Result<Vec<TrashView>> {
    let reply = mds.list_trash().await.context("list the trash")?;
    Ok(reply.items.into_iter().map(TrashView::from).collect())
}

/// Finds the most recently deleted item that matches the name and the optional id.
async fn find(mds: &MdsClient, which: &WhichArgs) -> Result<TrashView> {
    let name = which.what.to_string();
    let fits = |item: &TrashView| item.name() == name && which.id.is_none_or(|id| id == item.id);
    let found = list(mds).await?.into_iter().rfind(fits);
    found.ok_or_else(|| fail::not_found(format!("{name} is not in the trash; see: ogee trash ls")))
}

pub(crate) async fn run(context: &Context, command: TrashCommand) -> Result<()> {
    let mds = context.connected_mds().await?;
    let out = context.out;
    match command {
        TrashCommand::Ls => out.result(&list(&mds).await?, |all| listing(all)),
        TrashCommand::Restore { which, new_name } => {
            let item = find(&mds, &which).await?;
            let (volume, snapshot) = item.numbers();
            let name = new_name.map(|name| name.to_string()).unwrap_or_default();
            let back = mds.recover_trash(m::RecoverTrashRequest { volume, snapshot, name }).await;
            let back = back.map_err(|e| {
                let error = call_failed(&format!("bring {} back", item.name()), &e);
                if e.kind == MdsErrorKind::AlreadyExists {
                    error.with_advice("give it another name: --as NAME")
                } else {
                    error
                }
            })?;
            let path = back.path;
            let name = back.name;
            let name = if name.is_empty() { path } else { format!("{path}@{name}") };
            out.result(&serde_json::json!({"restored": name}), |_| format!("{name} is back"))
        }
        TrashCommand::Rm(which) => {
            let item = find(&mds, &which).await?;
            let (volume, snapshot) = item.numbers();
            let done = mds.purge_trash(m::PurgeTrashRequest { volume, snapshot }).await;
            done.context(format!("permanently delete {}", item.name()))?;
            out.result(&serde_json::json!({"deleted": item.name()}), |_| {
                format!("permanently deleted {}", item.name())
            })
        }
        TrashCommand::Keep { volume, hours, .. } => {
            keep(&mds, &volume, hours).await?;
            let kept = serde_json::json!({"volume": volume.to_string(), "trash_hours": hours});
            out.result(&kept, |_| format!("trash time of {volume}: {}", describe_time(hours)))
        }
        TrashCommand::Empty => {
            let done = mds.purge_trash(m::PurgeTrashRequest::default()).await;
            let m::PurgeTrashReply { purged, kept } = done.context("empty the trash")?;
            out.result(&serde_json::json!({"deleted": purged, "kept": kept}), |_| match kept {
                0 => format!("the trash is empty; {purged} permanently deleted"),
                _ => format!("{purged} permanently deleted; {kept} stay, because clones depend on them (ogee trash ls)"),
            })
        }
    }
}

/// Sets a volume's trash retention time; `None` selects the cluster default.
pub(crate) async fn keep(mds: &MdsClient, volume: &VolumePath, hours: Option<u32>) -> Result<()> {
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

fn listing(all: &[TrashView]) -> String {
    let kind = |it: &TrashView| match &it.rolled_back_to {
        Some(to) => format!("before rollback to {to}"),
        None => it.kind.to_owned(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_distinguished() {
        let item = |volume, name: &str, to: &str| {
            let item = m::TrashItem {
                volume,
                snapshot: 9,
                path: "vm1".into(),
                name: name.into(),
                rolled_back_to: to.into(),
                ..Default::default()
            };
            TrashView::from(m::TrashItem { snapshot: if volume == 0 { 9 } else { 0 }, ..item })
        };
        let all = [item(7, "", ""), item(0, "s", ""), item(0, "before-s", "s")];
        assert_eq!(all.each_ref().map(|i| i.kind), ["volume", "snapshot", "before-rollback"]);
        assert_eq!(all.each_ref().map(TrashView::numbers), [(7, 0), (0, 9), (0, 9)]);
        assert_eq!(all.each_ref().map(TrashView::name), ["vm1", "vm1@s", "vm1@before-s"]);
        assert!(listing(&all).contains("before rollback to s"));
    }
}
