//! `ogee volume show`: a volume's metadata from the MDS, and its usage from the chunkservers.
//!
//! Invariant: if counting fails or times out, the command prints the reason and still succeeds,
//! because the rest of its output is valid.

use crate::Result;
use crate::connect::Context;
use crate::open::{close_volume, open_stored};
use crate::output::{Progress, date, fields};
use crate::sdk_error::io_failed;
use crate::trash::describe_time;
use crate::volume::describe;
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_cli_support::lookup::stat;
use ogee_client::{BlockDevice, OpenMode, VolumeSpace};
use ogee_common::limits::SEGMENT_BYTES;
use ogee_common::name::{VolumePath, id_text};
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_reports::policies::{LastBackupView, ProtectionView};
use ogee_reports::space::SpaceView;
use ogee_sdk::{Client, VolumeInfo};
use serde::Serialize;
use std::time::Duration;
use tokio::time::timeout;

#[derive(Debug, Clone, Args)]
pub(crate) struct InfoArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Time limit for counting used space; 0 skips the count
    #[arg(long, value_name = "DURATION", default_value_t = 20)]
    #[arg(value_parser = duration::SECONDS.parser::<u32>(0..=u32::MAX))]
    space_timeout: u32,
}

#[derive(Debug, Serialize)]
struct InfoView {
    #[serde(flatten)]
    volume: VolumeInfo,
    /// Visible data, counted for one replica; `None` if it was not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    data_bytes: Option<u64>,
    /// The part of `data_bytes` that is not inherited from a parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    own_bytes: Option<u64>,
    /// Usage of the volume and its snapshots on all disks; `None` until it is counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    space: Option<SpaceView>,
    /// Why the data was not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    space_error: Option<String>,
    /// The newest good backup that the cluster knows of, by a policy or on request.
    last_backup: Option<LastBackupView>,
}

pub(crate) async fn info(context: &Context, client: &Client, args: &InfoArgs) -> Result<()> {
    let found = client.volume(args.volume.as_str()).await?;
    let backup = last_backup(context, found.id).await;
    let space = match args.space_timeout {
        0 => Err("not requested".to_owned()),
        seconds => {
            match timeout(Duration::from_secs(seconds.into()), count(context, &args.volume)).await {
                Ok(counted) => counted.map_err(|error| error.chain()),
                Err(_) => Err(format!("timed out after {seconds} s; raise --space-timeout")),
            }
        }
    };
    let view = InfoView {
        volume: found,
        last_backup: backup.as_ref().ok().cloned().flatten(),
        data_bytes: space.as_ref().ok().map(|space| space.data_bytes),
        own_bytes: space.as_ref().ok().map(|space| space.own_bytes),
        space_error: space.err(),
        space: SpaceView::ask(&*context.mds()?, &args.volume.to_string()).await,
    };
    context.out.result(&view, |view| {
        let trash = describe_time(view.volume.trash_hours);
        let space = crate::space::describe(view.space.as_ref());
        let last_backup = match &backup {
            Ok(None) => "-".to_owned(),
            Ok(Some(LastBackupView { repository, backup, snapshot_unix_ms })) => {
                format!("{}, {backup} in {repository}", date(*snapshot_unix_ms))
            }
            Err(error) => format!("unknown: {}", error.chain()),
        };
        let more = fields(&[
            ("last backup", last_backup),
            ("trash time", trash),
            ("data", data_text(view)),
            ("space", space),
        ]);
        format!("{}\n{more}", describe(&view.volume))
    })
}

async fn last_backup(context: &Context, volume: u64) -> Result<Option<LastBackupView>> {
    let request = m::ListProtectionRequest { path: id_text(volume), ..Default::default() };
    let mut list = context.mds()?.list_protection(request).await.context("ask the MDS")?;
    Ok(list.volumes.pop().and_then(|found| ProtectionView::from(found).last_backup))
}

pub(crate) async fn count(context: &Context, path: &VolumePath) -> Result<VolumeSpace> {
    let cluster = context.copying_cluster()?;
    let found = stat(cluster.mds(), path).await?;
    let volume = open_stored(&cluster, &found, OpenMode::ReadOnly).await?;
    let segments = volume.info().size_bytes.div_ceil(SEGMENT_BYTES);
    let progress = Progress::items("count", segments, context.out.json);
    let counted = volume.space(|_, _| progress.advance(1)).await;
    progress.finish();
    // A timeout skips this close, which is harmless: a read-only attach blocks no other client.
    let closed = close_volume(&volume).await;
    let space = counted.map_err(io_failed)?;
    closed.map(|()| space)
}

fn data_text(view: &InfoView) -> String {
    match (view.data_bytes, view.own_bytes) {
        (Some(data), Some(own)) if view.volume.depth > 0 => {
            format!("{} in one replica, {} of it exclusive", ByteLen(data), ByteLen(own))
        }
        (Some(data), _) => format!("{} in one replica", ByteLen(data)),
        _ => format!("not counted: {}", view.space_error.as_deref().unwrap_or("-")),
    }
}
