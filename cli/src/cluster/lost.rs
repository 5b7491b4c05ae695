//! `ogee admin declare-lost`: continues without chunkservers, and says which volumes lose data.

use crate::confirm::Confirm;
use crate::output::{counted, joined, or_dash, table};
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;

#[derive(Debug, Clone, Args)]
pub(crate) struct DeclareLostArgs {
    /// All chunkservers that are lost; see: ogee disk ls
    #[arg(value_name = "CHUNKSERVER", required = true, value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    chunkservers: Vec<u32>,
    /// Only show what would be lost
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
}

#[derive(Debug, Default, Serialize)]
struct LossView {
    chunkservers: Vec<u32>,
    dry_run: bool,
    /// The copysets that continue from a single surviving replica.
    salvaged_copysets: Vec<u32>,
    /// The copysets that have no usable replica.
    lost_copysets: Vec<u32>,
    /// Chunkservers with unusable replicas of the lost copysets.
    remains_on: Vec<u32>,
    volumes: Vec<VolumeLossView>,
}

#[derive(Debug, Serialize)]
struct VolumeLossView {
    volume: String,
    in_trash: bool,
    attached_by: String,
    /// The size of the ranges whose last writes may be lost.
    salvaged_bytes: u64,
    /// The size of the ranges that give errors.
    lost_bytes: u64,
}

impl LossView {
    fn text(&self) -> String {
        let mut lines = vec![];
        if !self.volumes.is_empty() {
            let size = |bytes: u64| or_dash((bytes > 0).then_some(ByteLen(bytes)));
            let name = |v: &VolumeLossView| {
                format!("{}{}", v.volume, if v.in_trash { " (in the trash)" } else { "" })
            };
            let table = table(&self.volumes)
                .column("VOLUME", name)
                .column("MAY LACK LAST WRITES", |v| size(v.salvaged_bytes))
                .column("LOST", |v| size(v.lost_bytes))
                .column("ATTACHED BY", |v| &v.attached_by);
            lines.push(table.counted("volume"));
        }
        if !self.salvaged_copysets.is_empty() {
            lines.push(format!(
                "{} with a survivor: the last writes may be missing, so running guests lose these \
                 volumes. Start them again, and check their file systems.",
                counted(self.salvaged_copysets.len(), "copyset")
            ));
        }
        if !self.lost_copysets.is_empty() {
            lines.push(format!(
                "{} without a survivor: these ranges give IO errors permanently. Restore the volumes \
                 from backups.",
                counted(self.lost_copysets.len(), "copyset")
            ));
        }
        if !self.remains_on.is_empty() {
            let on = joined(&self.remains_on, ", ");
            let next = match self.dry_run {
                true => "If a disk was restored, first start it with --accept-older-copy.",
                false => "They are kept: ogee admin orphans",
            };
            lines.push(format!("Chunkserver {on}: damaged, incomplete or older replicas. {next}"));
        }
        if lines.is_empty() {
            lines.push("Other disks have every acknowledged write: no data is lost.".to_owned());
        }
        let ids = joined(&self.chunkservers, " ");
        lines.push(match self.dry_run {
            true => {
                format!("Nothing was changed. To do it, permanently: ogee admin declare-lost {ids}")
            }
            false => {
                format!(
                    "Declared lost: {ids}. If a disk's host still works, run there: ogee disk \
                     replace ID DEVICE\nIf the host is lost too, add a new host, and then run: \
                     ogee disk rm --forget ID"
                )
            }
        });
        lines.join("\n")
    }
}

pub(crate) async fn run(context: &Context, args: DeclareLostArgs) -> Result<()> {
    let DeclareLostArgs { chunkservers, dry_run, confirm } = args;
    if !dry_run && !confirm.yes {
        let plan = declare(context, chunkservers.clone(), true).await?;
        if !plan.volumes.is_empty() {
            let volumes = counted(plan.volumes.len(), "volume");
            confirm.ask(&format!("{volumes} may lose data permanently (--dry-run shows which)"))?;
        }
    }
    context.out.result(&declare(context, chunkservers, dry_run).await?, LossView::text)
}

async fn declare(context: &Context, chunkservers: Vec<u32>, dry_run: bool) -> Result<LossView> {
    let mds = context.mds()?;
    let mut view = LossView { chunkservers: chunkservers.clone(), dry_run, ..LossView::default() };
    let mut request = m::DeclareLostRequest { chunkservers, dry_run, after_volume: 0 };
    loop {
        let page = mds.declare_lost(request.clone()).await.context("declare chunkservers lost")?;
        if request.after_volume == 0 {
            view.salvaged_copysets = page.salvaged;
            view.lost_copysets = page.lost;
            view.remains_on = page.remains_on;
        }
        view.volumes.extend(page.volumes.into_iter().map(|loss| VolumeLossView {
            volume: loss.path,
            in_trash: loss.in_trash,
            attached_by: loss.attached_by,
            salvaged_bytes: loss.salvaged_bytes,
            lost_bytes: loss.lost_bytes,
        }));
        if page.next_after_volume == 0 {
            return Ok(view);
        }
        request.after_volume = page.next_after_volume;
        request.dry_run = true;
    }
}
