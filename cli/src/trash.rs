//! `ogee trash`: deleted volumes and snapshots, and volume contents from before a rollback.

use crate::confirm::Confirm;
use crate::error::CliError;
use crate::output::{Progress, counted, date, joined, or_dash, table};
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_sdk::{Client, ErrorKind, Selector, TrashItem, TrashKind};
use std::collections::BTreeSet;

/// The maximum number of tenants that the confirmation of `trash empty` names.
const TENANTS_NAMED: usize = 5;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee trash ls
  ogee trash restore vm1                   # the volume that was deleted last under this name
  ogee trash restore vm1 --as vm1-old      # vm1 exists again
  ogee trash restore vm1@monday
  ogee trash rm vm1                        # permanently, to free its space now
  ogee trash empty --tenant acme
  ogee trash keep vm1 --hours 168          # a week, for this volume

Deleted items are kept for a day (the MDS setting trash_hours), or until a disk is full. A
rollback saves the volume's previous content as a snapshot in the trash. To undo the rollback,
restore that snapshot and roll back to it.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TrashCommand {
    /// List deleted items that can be restored
    #[command(after_help = "Example:\n  ogee trash ls --json\n\n\
        HOLDS is the space on all disks that only the trash uses. A volume's snapshots are\n\
        counted together and shown on the newest one. While any of them is not deleted, their\n\
        space appears under `snapshots` in ogee status instead.")]
    Ls(FilterArgs),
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
    /// Permanently delete what `trash ls` shows with the same options; asks first
    #[command(after_help = "Examples:\n  ogee trash empty\n  ogee trash empty --tenant acme --yes")]
    Empty {
        #[command(flatten)]
        filter: FilterArgs,
        #[command(flatten)]
        confirm: Confirm,
    },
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

/// Selects a part of the trash.
#[derive(Debug, Clone, Args)]
pub(crate) struct FilterArgs {
    /// Only the items of this tenant
    #[arg(long, value_parser = names::plain)]
    tenant: Option<String>,
    /// Only the items that belong to no tenant
    #[arg(long, conflicts_with = "tenant")]
    no_tenant: bool,
}

impl FilterArgs {
    async fn items(&self, client: &Client) -> Result<Vec<TrashItem>> {
        let mut items = client.trash().await?;
        if let Some(tenant) = self.tenant.as_deref().or(self.no_tenant.then_some("")) {
            items.retain(|item| item.tenant == tenant);
        }
        if let Some(name) = self.tenant.as_ref().filter(|_| items.is_empty())
            && client.tenants().await?.iter().all(|tenant| tenant.name != *name)
        {
            return Err(fail::not_found(format!("there is no tenant {name}; see: ogee tenant ls")));
        }
        Ok(items)
    }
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
    // The snapshot may already be restored. Undoing a rollback takes two commands, and the user may
    // be repeating both because the second one failed.
    let is_back = found.is_none()
        && which.id.is_none()
        && which.what.snapshot.is_some()
        && client.snapshot(name.as_str()).await.is_ok();
    let advice =
        if is_back { ", but exists; you can use it as it is" } else { "; see: ogee trash ls" };
    found.ok_or_else(|| fail::not_found(format!("{name} is not in the trash{advice}")))
}

pub(crate) async fn run(context: &Context, command: TrashCommand) -> Result<()> {
    let client = context.client()?;
    let out = context.out;
    match command {
        TrashCommand::Ls(filter) => out.result(&filter.items(&client).await?, |all| listing(all)),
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
            // This listing is only for the message, so its failure must not hide that the item has
            // been restored.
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
        TrashCommand::Empty { filter, confirm } => {
            let items = filter.items(&client).await?;
            if !items.is_empty() {
                confirm.ask(&loss_of(&items))?;
            }
            // Purge by id, so that anything which was deleted while the user was being asked stays
            // in the trash.
            let progress = Progress::items("purge", items.len() as u64, out.json);
            for item in &items {
                match client.purge_from_trash(item.kind, item.id).await {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                    _ => progress.advance(1),
                }
            }
            progress.finish();
            out.result(&serde_json::json!({"deleted": items.len()}), |_| {
                format!("permanently deleted {}", counted(items.len(), "item"))
            })
        }
    }
}

/// What a purge of these items destroys, and whose they are.
fn loss_of(items: &[TrashItem]) -> String {
    let volumes = items.iter().filter(|item| item.kind == TrashKind::Volume).count();
    let snapshots = counted(items.len() - volumes, "snapshot");
    let mut text =
        format!("this deletes {} and {snapshots} permanently", counted(volumes, "volume"));
    let owners = items.iter().map(|item| &item.tenant).filter(|tenant| !tenant.is_empty());
    let tenants: BTreeSet<_> = owners.clone().collect();
    if !tenants.is_empty() {
        let named = joined(tenants.iter().take(TENANTS_NAMED), ", ");
        let more = if tenants.len() > TENANTS_NAMED { ", ..." } else { "" };
        let tenants = counted(tenants.len(), "tenant");
        text += &format!(", {} of them of {tenants} ({named}{more})", owners.count());
    }
    text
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
