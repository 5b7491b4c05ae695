//! What the MDS remembers of each disk: where it is, why it does not serve, and how often it has
//! failed. A dead disk cannot tell that to a new leader, so it is replicated (ADR 0042).
//!
//! Invariants: repeating a report changes nothing. A disk that has reached a limit of errors stays
//! failing until an operator takes it back. No decision about data depends on these rows.

use super::row::{ChunkserverRow, OutReason, OutRow};
use super::{CommandOutcome, Step, Tx, moves};
use ogee_common::id::ChunkserverId;
use ogee_proto::mds::{DiskFault, DiskFaultKind, DiskLocation, DiskReport, Drive};
use serde::{Deserialize, Serialize};

/// A disk is failing at so many bad pages, or so many failures, within [`ERRORS_WINDOW_MS`].
pub const BAD_PAGES_MAX: u64 = 64;
pub const FAILURES_MAX: u64 = 5;
const ERRORS_WINDOW_MS: u64 = 24 * 3_600_000;
/// A chunkserver flaps after so many interruptions, each within [`CALM_MS`] of the one before.
const INTERRUPTIONS_MAX: u64 = 5;
const CALM_MS: u64 = 600_000;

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
    /// Why it does not serve, as last reported.
    pub fault: Option<DiskFault>,
    /// When it last went from serving to a fault.
    pub fault_unix_ms: u64,
    pub bad_pages: EventCount,
    /// Faults of the drive while it served, other than hangs.
    pub failures: EventCount,
    /// The text of the last one.
    pub last_failure: String,
    /// Starts without a clean stop before them, pauses of the process, and hangs.
    pub interruptions: EventCount,
    /// An operator has taken it back although SMART says that it fails.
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

    /// A drive that expects to fail.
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

    /// The row after a report. If trouble `is_expected`, only bad pages count against the disk.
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
            // Overload looks the same, so a hang must not count against the drive permanently.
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
        // Each start on a broken drive may fail in another file. And a stop repairs nothing.
        let says_no_more = row.fault_kind().is_some_and(|known| {
            known.is_of_drive() && [known, DiskFaultKind::Stopped].contains(&fault.kind())
        });
        if !says_no_more {
            row.fault = Some(fault.clone());
        }
        row
    }

    /// Keeps what SMART last said of a drive, because a dying one stops answering.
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

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCommand {
    /// See [`DiskRow::after`].
    Report { id: ChunkserverId, report: Box<DiskReport>, is_expected: bool },
    /// An operator says that the cause of the errors is repaired.
    ClearErrors { id: ChunkserverId },
    /// Marks a disk out, unless it is out or its row is no longer the one that was `judged`.
    TakeOut { id: ChunkserverId, reason: OutReason, judged: Box<DiskRow> },
}

/// Carries out a command. Ignores a chunkserver that was removed.
pub fn run(tx: &mut Tx<'_>, command: &DiskCommand, now_unix_ms: u64) -> Step {
    let (DiskCommand::Report { id, .. }
    | DiskCommand::ClearErrors { id }
    | DiskCommand::TakeOut { id, .. }) = command;
    if !tx.has::<ChunkserverRow>(id)? {
        return Ok(CommandOutcome::Done);
    }
    let row: DiskRow = tx.get(id)?.unwrap_or_default();
    match command {
        DiskCommand::Report { report, is_expected, .. } => {
            tx.put(id, &row.after(report, *is_expected, now_unix_ms));
        }
        DiskCommand::ClearErrors { .. } => {
            let cleared = DiskRow {
                is_kept: row.failed_drive().is_some(),
                fault_unix_ms: now_unix_ms,
                location: row.location,
                fault: row.fault,
                counted: row.counted,
                ..DiskRow::default()
            };
            tx.put(id, &cleared);
        }
        DiskCommand::TakeOut { reason, judged, .. } => {
            if row == **judged && !tx.has::<OutRow>(id)? {
                moves::set_out(tx, *id, Some(*reason), now_unix_ms)?;
            }
        }
    }
    Ok(CommandOutcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::mds::DriveHealth;

    fn report(incarnation: u64, kind: Option<DiskFaultKind>) -> DiskReport {
        let fault = kind.map(|kind| DiskFault { kind: kind.into(), text: kind.to_string() });
        DiskReport { incarnation, has_served: true, fault, ..DiskReport::default() }
    }

    /// Applies a report from each of ten processes, `gap_ms` apart.
    fn ten(gap_ms: u64, is_expected: bool, report: impl Fn(u64) -> DiskReport) -> DiskRow {
        (1..=10).fold(DiskRow::default(), |row, n| {
            let row = row.after(&report(n), is_expected, n * gap_ms);
            assert_eq!(row.after(&report(n), is_expected, n * gap_ms + 1), row, "a repetition");
            row
        })
    }

    #[test]
    fn bad_pages_add_up_over_restarts_but_not_over_years() {
        let seven = |n| DiskReport { bad_pages: 7, ..report(n, None) };
        assert!(!ten(ERRORS_WINDOW_MS, false, seven).is_failing());
        let row = ten(1000, false, seven);
        assert!(row.after(&seven(11), false, 9 * ERRORS_WINDOW_MS).is_failing(), "it stays so");
    }

    #[test]
    fn only_a_drive_that_fails_while_it_serves_is_failing() {
        let failed = |n| report(n, Some(DiskFaultKind::IoErrors));
        assert!(ten(1000, false, failed).is_failing());
        assert!(!ten(1000, true, failed).is_failing(), "in maintenance");
        assert!(!ten(1000, false, |n| report(n, Some(DiskFaultKind::Full))).is_failing());
        let row = ten(1000, false, |n| DiskReport { has_served: false, ..failed(n) });
        assert_eq!(row.failures.count, 1, "one fault, many starts");
        assert_eq!(row.after(&report(11, None), false, 11_000).fault, None);
    }

    #[test]
    fn hangs_that_end_are_forgiven_and_one_that_ends_in_an_error_is_not() {
        let hung = report(1, Some(DiskFaultKind::Hung));
        let row = (1..=9).fold(DiskRow::default(), |row, n| {
            row.after(&report(1, None), false, n).after(&hung, false, n).after(&hung, false, n)
        });
        assert_eq!(row.interruptions.count, 9);
        assert!(row.is_flapping(9) && !row.is_flapping(10 + CALM_MS) && !row.is_failing());
        let failed = report(1, Some(DiskFaultKind::IoErrors));
        assert_eq!(row.after(&failed, false, 10).after(&failed, false, 11).failures.count, 1);
    }

    #[test]
    fn crashes_and_pauses_are_flapping_and_clean_restarts_are_not() {
        let crashed = ten(1000, false, |n| report(n, None));
        assert!(crashed.is_flapping(10_000) && !crashed.is_flapping(10_001 + CALM_MS));
        assert!(ten(1, false, |pauses| DiskReport { pauses, ..report(1, None) }).is_flapping(10));
        assert!(!ten(1, false, |n| report(n, Some(DiskFaultKind::Stopped))).is_flapping(10));
        assert!(!ten(2 * CALM_MS, false, |n| report(n, None)).is_flapping(20 * CALM_MS));
    }

    #[test]
    fn a_drive_keeps_its_health_while_it_is_silent_and_its_replacement_does_not_inherit_it() {
        let with = |serial: &str, smart| {
            let drives = vec![Drive { serial: serial.into(), smart, ..Drive::default() }];
            let location = Some(DiskLocation { drives, ..DiskLocation::default() });
            DiskReport { location, ..report(1, None) }
        };
        let failed = DriveHealth { passed: Some(false), ..DriveHealth::default() };
        let row = DiskRow::default().after(&with("A", Some(failed)), false, 1);
        let fails = |serial| row.after(&with(serial, None), false, 2).is_failing();
        assert_eq!(["A", "", "B"].map(fails), [true, true, false]);
    }
}
