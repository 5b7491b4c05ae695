//! What the MDS remembers about each disk: where it is, why it does not serve, and how often it has
//! failed. This is replicated, because a dead disk could not report it to a new leader (ADR 0042).
//!
//! Invariants: repeating a report changes nothing. A disk that has reached an error limit counts as
//! failing until an operator clears its errors. No decision about data depends on these rows.

use crate::Step;
use crate::chunkservers::rows::{ChunkserverRow, DiskRow};
use crate::outcome::CommandOutcome;
use crate::placement::rows::{OutReason, OutRow};
use crate::placement::{moves, topology};
use crate::tx::Tx;
use ogee_common::id::ChunkserverId;
use ogee_proto::mds::DiskReport;
use serde::{Deserialize, Serialize};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCommand {
    /// See [`DiskRow::after`].
    Report { id: ChunkserverId, report: Box<DiskReport>, is_expected: bool },
    /// An operator says that the cause of the errors is repaired.
    ClearErrors { id: ChunkserverId },
    /// Marks a disk out, unless it is already out or its row differs from `judged`, on which the
    /// leader based its decision. For a failing disk, the other chunkservers of its drive are
    /// marked out too. For a flapping one they are not, because the fault may lie with a single
    /// process.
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
                let is_of_drive = *reason == OutReason::Failing;
                for id in if is_of_drive { topology::on_drive_of(tx, *id)? } else { vec![*id] } {
                    if !tx.has::<OutRow>(&id)? {
                        moves::set_out(tx, id, Some(*reason), now_unix_ms)?;
                    }
                }
            }
        }
    }
    Ok(CommandOutcome::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunkservers::rows::{CALM_MS, ERRORS_WINDOW_MS};
    use ogee_proto::mds::DriveHealth;
    use ogee_proto::mds::{DiskFault, DiskFaultKind, DiskLocation, Drive};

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
