//! `ogee disk ls --drives`: which drive lies below each chunkserver, and how it is doing.

use crate::output::{or_dash, table};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use ogee_reports::status::{ChunkserverView, DriveView};
use std::collections::BTreeSet;
use std::iter::Sum;

struct DriveRow<'a> {
    disk: &'a Disk<'a>,
    drive: &'a DriveView,
}

/// The chunkservers that share a drive, which listings show in one row. There is at least one.
pub(super) struct Disk<'a>(Vec<&'a m::Chunkserver>);

impl<'a> Disk<'a> {
    /// Groups chunkservers by drive, in the order in which the drives first occur.
    pub(super) fn all(servers: &'a [m::Chunkserver]) -> Vec<Self> {
        let mut disks: Vec<Self> = vec![];
        for server in servers {
            match disks.iter_mut().find(|disk| disk.first().shares_drive_with(server)) {
                Some(disk) => disk.0.push(server),
                None => disks.push(Self(vec![server])),
            }
        }
        disks.iter_mut().for_each(|disk| disk.0.sort_by_key(|server| server.id));
        disks
    }

    pub(super) fn first(&self) -> &'a m::Chunkserver {
        self.0[0]
    }

    /// A table cell with the value of each chunkserver, or with one value if they are all equal.
    pub(super) fn each<T: ToString>(&self, value: impl Fn(&'a m::Chunkserver) -> T) -> String {
        let values = Vec::from_iter(self.0.iter().map(|server| value(server).to_string()));
        let are_equal = values.iter().all(|other| *other == values[0]);
        if are_equal {
            return values[0].clone();
        }
        let separator = if values.iter().any(|value| value.contains(',')) { " / " } else { "," };
        Vec::from_iter(values.iter().map(|value| cell(value))).join(separator)
    }

    pub(super) fn sum<T: Sum>(&self, value: impl Fn(&'a m::Chunkserver) -> T) -> T {
        self.0.iter().map(|server| value(server)).sum()
    }

    /// The free space of those that are in service, if any is.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let in_service = self.0.iter().filter(|server| server.is_in_service());
        in_service.map(|server| server.free_bytes()).reduce(u64::saturating_add)
    }
}

/// The given ids, and those of the other chunkservers on their drives.
pub(super) fn with_whole_drives(ids: &[u32], known: &[m::Chunkserver]) -> BTreeSet<u32> {
    let named = Vec::from_iter(known.iter().filter(|server| ids.contains(&server.id)));
    let others = known.iter().filter(|other| named.iter().any(|it| it.shares_drive_with(other)));
    others.map(|server| server.id).chain(ids.iter().copied()).collect()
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
        let ids = with_whole_drives(&[id], &disks);
        disks.retain(|disk| ids.contains(&disk.id));
        if disks.is_empty() {
            return Err(fail::not_found(format!("there is no disk {id}; see: ogee disk ls")));
        }
    }
    disks.sort_by(|a, b| (&a.host, a.path()).cmp(&(&b.host, b.path())));
    let list: Vec<_> = disks.iter().cloned().map(ChunkserverView::from).collect();
    let unknown = [DriveView::default()];
    let grouped = Disk::all(&disks);
    let mut rows = vec![];
    for disk in &grouped {
        // Any of its chunkservers may have the newest SMART data, so show the worst.
        let own = list.iter().filter(|view| view.server.shares_drive_with(disk.first()));
        let worst = own.max_by_key(|view| {
            let drives = view.server.location.iter().flat_map(|at| &at.drives);
            drives.map(|it| it.smart.map(|s| (s.passed == Some(false), s.wear_percent))).max()
        });
        let drives = worst.map(|view| &view.drives[..]).filter(|drives| !drives.is_empty());
        rows.extend(drives.unwrap_or(&unknown).iter().map(|drive| DriveRow { disk, drive }));
    }
    context.out.result(&list, |_| {
        let drives = table(&rows)
            .column("ID", |r| r.disk.each(|c| c.id))
            .column("HOST", |r| &r.disk.first().host)
            .column("DISK", |r| r.disk.each(|c| cell(c.path())))
            .column("STATE", |r| r.disk.each(super::standing))
            .column("DEVICE", |r| cell(&r.drive.device))
            .column("MODEL", |r| cell(&r.drive.model))
            .column("SERIAL", |r| cell(&r.drive.serial))
            .column("SMART", |r| or_dash(r.drive.health))
            .column("WEAR", |r| or_dash(r.drive.wear_percent.map(|used| format!("{used} %"))))
            .column("BAD PAGES", |r| r.disk.sum(|c| c.bad_pages))
            .counted("drive");
        drives + &causes(&disks)
    })
}
