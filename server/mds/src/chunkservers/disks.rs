//! Takes the reports of the chunkservers' disk monitors, and drains failing disks (ADR 0042).
//!
//! Invariant: reports from a process that does not hold the disk's identity count only while the
//! holder is silent. Otherwise a second chunkserver that was started by mistake could make a
//! healthy disk look failed.

use crate::call::error::{CallError, Result};
use crate::core::Core;
use crate::memory::liveness::Liveness;
use crate::placement::view::Views;
use ogee_common::id::ChunkserverId;
use ogee_common::{clock, sim};
use ogee_mds_machine::chunkservers::disks::DiskCommand;
use ogee_mds_machine::chunkservers::identity;
use ogee_mds_machine::chunkservers::rows::{ChunkserverRow, DiskRow};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::rows::{OutReason, OutRow};
use ogee_mds_planners::failing::reason_to_drain;
use ogee_mds_planners::health::SILENCE_MAX;
use ogee_proto::mds;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A disk that was drained for flapping is used again after this long without an interruption.
const PROBATION_MS: u64 = 3_600_000;
/// The minimum time between the starts of two drains, because the first one's moves may not be
/// visible yet.
const DRAINS_APART_MS: u64 = 10_000;
const TEXT_BYTES_MAX: usize = 1024;
const DRIVES_MAX: usize = 32;

/// Keeps the [`DiskRow`]s, and acts on them.
pub(crate) struct DiskRecords {
    pub(crate) core: Arc<Core>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) views: Arc<Views>,
    /// A disk that hangs or flaps for this long is drained.
    pub(crate) rebuild_after: Duration,
}

impl DiskRecords {
    pub(crate) async fn report_disk(&self, mut r: mds::DiskReport) -> Result<mds::DiskReportReply> {
        make_printable(&mut r);
        self.core.lead().await?;
        let mut id = ChunkserverId(r.chunkserver);
        let holder = self.core.read(|tx| identity::of(tx, id))?.incarnation;
        if holder == 0 || holder != r.incarnation {
            // Find the chunkserver by its address, because a process that cannot read its disk does
            // not know its id. If a disk was replaced at that address, the new one has the higher
            // id.
            let rows = self.core.rows::<ChunkserverRow>()?.into_iter();
            let here = rows.filter(|(_, row)| row.addr == r.addr).map(|(other, _)| other);
            match here.max_by_key(|other| (*other == id, *other)) {
                Some(found) if r.fault.is_some() && self.live.vitals(found).1 > SILENCE_MAX => {
                    id = found;
                    r.has_served = false;
                }
                found => return Ok(mds::DiskReportReply { repeat: found.is_some() }),
            }
        }
        let row = self.core.row::<DiskRow>(&id)?.unwrap_or_default();
        if row.after(&r, false, clock::unix_ms()) != row
            && let Some(disk) = self.views.view()?.chunkservers.get(&id)
        {
            let is_expected = disk.in_maintenance;
            let command = DiskCommand::Report { id, report: Box::new(r), is_expected };
            self.core.propose(Command::Disk(command)).await?;
        }
        Ok(mds::DiskReportReply::default())
    }

    /// Marks at most one failing or flapping disk out, and takes back those that no longer flap.
    pub(crate) async fn drain_failing(&self) -> Result<()> {
        let now = clock::unix_ms();
        let timeout_ms = clock::micros(self.rebuild_after) / 1000;
        let out: BTreeMap<_, _> = self.core.rows::<OutRow>()?.into_iter().collect();
        let mut unhealthy = BTreeSet::new();
        let mut due = BTreeMap::new();
        let steady = self.live.steady(Duration::ZERO);
        for (id, row) in self.core.rows::<DiskRow>()? {
            if row.fault.is_some() || row.is_failing() || row.is_flapping(now) {
                unhealthy.insert(id);
            }
            // Count the daemon as running only once its current process has sent a disk report.
            // Until then, the stored fault may be that of an earlier process.
            let holder = self.core.read(|tx| identity::of(tx, id))?.incarnation;
            let runs = steady.contains(&id) && row.counted.incarnation == holder;
            let is_calm = now.saturating_sub(row.interruptions.last_unix_ms) > PROBATION_MS;
            match out.get(&id).map(|out| out.reason) {
                Some(OutReason::Flapping) if runs && is_calm && !unhealthy.contains(&id) => {
                    self.core.propose(Command::SetOut { chunkserver: id, reason: None }).await?;
                }
                Some(_) => {}
                None => {
                    let reason = reason_to_drain(&row, runs, timeout_ms, now);
                    due.extend(reason.map(|reason| (id, (reason, Box::new(row)))));
                }
            }
        }
        if due.is_empty() {
            self.live.note_drain_obstacles(BTreeMap::new());
            return Ok(());
        }
        let view = self.views.view()?;
        // Do not drain a disk while the size of one of its replicas is unknown, as it is to a new
        // leader, because the planner could not tell whether the targets have room.
        let unsized_rows =
            view.copysets.iter().filter(|(id, _)| !view.replica_bytes.contains_key(id));
        for replica in unsized_rows.flat_map(|(_, row)| &row.replicas) {
            due.remove(&replica.chunkserver);
        }
        let ids: Vec<_> = due.keys().copied().collect();
        let planning = sim::spawn_blocking(move || {
            ids.into_iter()
                .filter_map(|id| Some((id, view.drain_obstacle(id, &unhealthy)?)))
                .collect()
        });
        let obstacles: BTreeMap<_, _> = planning.await.map_err(|_| CallError::Ending)?;
        due.retain(|id, _| !obstacles.contains_key(id));
        self.live.note_drain_obstacles(obstacles);
        if let Some((id, (reason, judged))) = due.pop_first()
            && out.values().all(|row| now.abs_diff(row.since_unix_ms) > DRAINS_APART_MS)
        {
            tracing::warn!(target: "controlpath", chunkserver = %id, ?reason, "draining a disk");
            self.core.propose(Command::Disk(DiskCommand::TakeOut { id, reason, judged })).await?;
        }
        Ok(())
    }
}

/// Sanitizes a report's texts, because they come from firmware and file names, and reach the
/// operator's terminal.
fn make_printable(report: &mut mds::DiskReport) {
    let mut texts = vec![&mut report.addr];
    texts.extend(report.fault.as_mut().map(|fault| &mut fault.text));
    if let Some(location) = &mut report.location {
        let mds::DiskLocation { data_dir, mount_point, device, file_system, unit, drives } =
            location;
        drives.truncate(DRIVES_MAX);
        texts.extend([data_dir, mount_point, device, file_system, unit]);
        texts.extend(drives.iter_mut().flat_map(|d| [&mut d.device, &mut d.model, &mut d.serial]));
    }
    for text in texts {
        *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ");
    }
}
