//! The rows of chunkservers and their disks. `docs/internals/formats/mds.md` has their byte
//! formats.

use ogee_common::id::ChunkserverId;
use ogee_proto::mds::{DiskFault, DiskFaultKind, DiskLocation, DiskReport, Drive};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A disk is failing once it has this many bad pages, or this many failures, within
/// [`ERRORS_WINDOW_MS`].
pub const BAD_PAGES_MAX: u64 = 64;
pub const FAILURES_MAX: u64 = 5;
pub(crate) const ERRORS_WINDOW_MS: u64 = 24 * 3_600_000;
/// A chunkserver is flapping after this many interruptions, each within [`CALM_MS`] of the previous
/// one.
const INTERRUPTIONS_MAX: u64 = 5;
pub(crate) const CALM_MS: u64 = 600_000;

/// A number of events, with the times of the first and the last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCount {
    pub count: u64,
    pub first_unix_ms: u64,
    pub last_unix_ms: u64,
}

impl EventCount {
    fn add(&mut self, count: u64, begins_again: bool, now_unix_ms: u64) {
        if count == 0 {
            return;
        }
        if begins_again || self.count == 0 {
            *self = Self { first_unix_ms: now_unix_ms, ..Self::default() };
        }
        self.count = self.count.saturating_add(count);
        self.last_unix_ms = now_unix_ms;
    }

    fn add_errors(&mut self, count: u64, limit: u64, now_unix_ms: u64) {
        let is_old = now_unix_ms.saturating_sub(self.first_unix_ms) > ERRORS_WINDOW_MS;
        self.add(count, is_old && self.count < limit, now_unix_ms);
    }
}

/// The totals that the disk's last process has reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountedTotals {
    pub incarnation: u64,
    bad_pages: u64,
    pauses: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRow {
    pub location: DiskLocation,
    /// Why the disk does not serve, as last reported.
    pub fault: Option<DiskFault>,
    /// When it last went from serving to a fault.
    pub fault_unix_ms: u64,
    pub bad_pages: EventCount,
    /// Faults of the drive while it served, other than hangs.
    pub failures: EventCount,
    /// The error text of the last failure.
    pub last_failure: String,
    /// Starts without a clean stop before them, pauses of the process, and hangs.
    pub interruptions: EventCount,
    /// An operator has put the disk back into service, although SMART says that it is failing.
    pub is_kept: bool,
    pub counted: CountedTotals,
}

impl DiskRow {
    pub fn fault_kind(&self) -> Option<DiskFaultKind> {
        self.fault.as_ref().map(DiskFault::kind)
    }

    pub fn hangs(&self) -> bool {
        self.fault_kind() == Some(DiskFaultKind::Hung)
    }

    /// A drive whose SMART health check has failed, if there is one.
    pub fn failed_drive(&self) -> Option<&Drive> {
        self.location.drives.iter().find(|d| d.smart.is_some_and(|s| s.passed == Some(false)))
    }

    pub const fn has_too_many_errors(&self) -> bool {
        self.bad_pages.count >= BAD_PAGES_MAX || self.failures.count >= FAILURES_MAX
    }

    pub fn is_failing(&self) -> bool {
        self.has_too_many_errors() || self.failed_drive().is_some()
    }

    const fn is_calm(&self, now_unix_ms: u64) -> bool {
        now_unix_ms.saturating_sub(self.interruptions.last_unix_ms) > CALM_MS
    }

    pub const fn is_flapping(&self, now_unix_ms: u64) -> bool {
        self.interruptions.count >= INTERRUPTIONS_MAX && !self.is_calm(now_unix_ms)
    }

    /// Returns the row updated with a report. `is_expected` is set while the host is in
    /// maintenance, and then only bad pages count against the disk.
    #[must_use]
    pub fn after(&self, report: &DiskReport, is_expected: bool, now_unix_ms: u64) -> Self {
        let mut row = self.clone();
        let weight = u64::from(!is_expected);
        if report.has_served {
            let is_new = self.counted.incarnation != report.incarnation;
            let before = if is_new { CountedTotals::default() } else { self.counted };
            let bad_pages = report.bad_pages.max(before.bad_pages);
            let pauses = report.pauses.max(before.pauses);
            row.counted = CountedTotals { incarnation: report.incarnation, bad_pages, pauses };
            row.bad_pages.add_errors(bad_pages - before.bad_pages, BAD_PAGES_MAX, now_unix_ms);
            let had_crashed = is_new
                && self.counted.incarnation != 0
                && self.fault_kind() != Some(DiskFaultKind::Stopped);
            let interruptions = (pauses - before.pauses).saturating_add(had_crashed.into());
            row.interruptions.add(weight * interruptions, self.is_calm(now_unix_ms), now_unix_ms);
            row.fault.take_if(|_| is_new || report.fault.is_none());
            if let Some(location) = &report.location {
                row.location = self.completed(location.clone());
            }
        }
        let Some(fault) = &report.fault else { return row };
        if fault.kind() == DiskFaultKind::Hung {
            // Count a hang only as an interruption, which expires, because an overloaded drive
            // looks the same.
            let count = weight * u64::from(row.fault.is_none());
            let is_calm = row.is_calm(now_unix_ms);
            row.interruptions.add(count, is_calm, now_unix_ms);
        } else if fault.kind().is_of_drive() && (row.fault.is_none() || row.hangs()) {
            row.failures.add_errors(weight, FAILURES_MAX, now_unix_ms);
            row.last_failure.clone_from(&fault.text);
        }
        if row.fault.is_none() {
            row.fault_unix_ms = now_unix_ms;
        }
        // Keep the known fault of the drive if the new one is of the same kind, because each start
        // on a broken drive may fail in a different file. Also keep it after a clean stop, which
        // repairs nothing.
        let says_no_more = row.fault_kind().is_some_and(|known| {
            known.is_of_drive() && [known, DiskFaultKind::Stopped].contains(&fault.kind())
        });
        if !says_no_more {
            row.fault = Some(fault.clone());
        }
        row
    }

    /// Fills in missing SMART data from the previous report, because a dying drive stops answering
    /// SMART queries.
    fn completed(&self, mut location: DiskLocation) -> DiskLocation {
        for drive in location.drives.iter_mut().filter(|drive| drive.smart.is_none()) {
            let is_same = |known: &&Drive| match drive.serial.is_empty() {
                true => known.device == drive.device,
                false => known.serial == drive.serial,
            };
            if let Some(known) = self.location.drives.iter().find(is_same) {
                *drive = Drive { device: drive.device.clone(), ..known.clone() };
            }
        }
        location
    }
}

/// What one process of an MDS node has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMark {
    pub incarnation: u64,
    pub high_water_mark: u64,
}

/// The high-water mark of each MDS node, by instance. Only clusters that have had a pool with two
/// replicas have this row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMarksRow(pub BTreeMap<[u8; 16], NodeMark>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceRow {
    pub until_unix_ms: u64,
    /// The whole cluster is being shut down. The host's replicas must not serve alone, and the
    /// maintenance ends when one of its chunkservers starts again.
    pub is_shutdown: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkserverRow {
    /// The disk's uuid, from its superblock.
    pub uuid: [u8; 16],
    /// Its data address, `ip:port`.
    pub addr: String,
    /// Name of its pool, which may not exist yet.
    pub pool: String,
    /// Its failure domain.
    pub zone: String,
    pub host: String,
    /// The name of its drive, or empty if it shares that with no other chunkserver.
    pub drive: String,
    /// Capacity at the last registration.
    pub capacity_bytes: u64,
    pub registered_unix_ms: u64,
}

impl ChunkserverRow {
    /// A key that is equal for the chunkservers of one drive. It includes the host, because hosts
    /// that were cloned from one image have the same partition table.
    pub fn shared_drive(&self) -> Option<(&str, &str)> {
        (!self.drive.is_empty()).then_some((&self.host, &self.drive))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkserverUuidRow(pub ChunkserverId);

/// Which process holds a chunkserver's identity. See [`crate::chunkservers::identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IdentityRow {
    /// The process that registered last; 0 if none is known.
    pub incarnation: u64,
    /// The highest value that the disk has reported. Up to a minute stale while the process runs.
    pub high_water_mark: u64,
}

/// The latest order to start or cancel a scrub on one chunkserver. It is pending until the
/// chunkserver reports this id or a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubOrderRow {
    pub id: u64,
    pub cancel: bool,
}
