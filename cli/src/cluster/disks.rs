//! `ogee disk ls --drives`: which drive lies below each chunkserver, and how it is doing.

use crate::output::{or_dash, table};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use ogee_reports::status::{ChunkserverView, DriveView};

struct DriveRow<'a> {
    disk: &'a ChunkserverView,
    drive: &'a DriveView,
}

pub(super) fn cell(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// A line for each disk with trouble. The causes are too long for a column.
pub(super) fn causes(disks: &[m::Chunkserver]) -> String {
    let line = |disk: &m::Chunkserver| {
        let cause = [&disk.disk_error, &disk.slow].into_iter().find(|text| !text.is_empty())?;
        Some(format!("\n{}: {cause}", disk.name()))
    };
    disks.iter().filter_map(line).collect()
}

pub(crate) async fn run(context: &Context, id: Option<u32>) -> Result<()> {
    let mut disks = context.mds()?.list_chunkservers().await.context("list disks")?.chunkservers;
    if let Some(id) = id {
        disks.retain(|disk| disk.id == id);
        if disks.is_empty() {
            return Err(fail::not_found(format!("there is no disk {id}; see: ogee disk ls")));
        }
    }
    disks.sort_by(|a, b| (&a.host, a.path()).cmp(&(&b.host, b.path())));
    let list: Vec<_> = disks.iter().cloned().map(ChunkserverView::from).collect();
    let unknown = [DriveView::default()];
    let mut rows = vec![];
    for disk in &list {
        let drives = if disk.drives.is_empty() { &unknown[..] } else { &disk.drives };
        rows.extend(drives.iter().map(|drive| DriveRow { disk, drive }));
    }
    context.out.one_or_all(&list, id.is_some(), |_| {
        let drives = table(&rows)
            .column("ID", |r| r.disk.server.id)
            .column("HOST", |r| &r.disk.server.host)
            .column("DISK", |r| cell(&r.disk.path))
            .column("STATE", |r| super::standing(&r.disk.server))
            .column("DEVICE", |r| cell(&r.drive.device))
            .column("MODEL", |r| cell(&r.drive.model))
            .column("SERIAL", |r| cell(&r.drive.serial))
            .column("SMART", |r| or_dash(r.drive.health))
            .column("WEAR", |r| or_dash(r.drive.wear_percent.map(|used| format!("{used} %"))))
            .column("BAD PAGES", |r| r.disk.server.bad_pages)
            .counted("drive");
        drives + &causes(&disks)
    })
}
