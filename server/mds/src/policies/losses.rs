//! Describes what a change of a policy would cost, so that the caller can be asked to confirm it.
//!
//! The check is in the MDS so that the command line, the console and the SDKs all get it. It guards
//! against mistakes and is not an access control, so it need not be atomic with the change.

use crate::call::error::{CallError, Result, list};
use ogee_mds_machine::policies::rows::{PolicyProgressRow, Track, TrackKind};
use ogee_proto::mds::{Keep, PolicySpec};

/// The effects of one change that need confirmation, each as a clause for the user.
#[derive(Default)]
pub(crate) struct Losses(Vec<String>);

impl Losses {
    /// Notes the rules that keep less than before. `copies` names what they keep, in the plural.
    pub(crate) fn add_retention(&mut self, old: &Keep, new: &Keep, copies: &str) {
        let change = |(rule, old, new)| format!("{rule} from {old} to {new}");
        let lowered = Vec::from_iter(old.lowered_in(new).map(change)).join(" and ");
        if !lowered.is_empty() {
            self.0.push(format!(
                "this lowers {lowered}, and permanently deletes the {copies} that no rule keeps \
                 then"
            ));
        }
    }

    /// Notes the copies that the new rules of a snapshot or backup policy would delete.
    ///
    /// A policy applies its rules only where it makes new copies, so nothing is deleted if it stops
    /// making a kind of copy or leaves a repository. If it returns there later, the new rules are
    /// compared with those that it last applied there.
    pub(super) fn add_rules(
        &mut self,
        track: Track,
        progress: &PolicyProgressRow,
        old: &PolicySpec,
        new: &PolicySpec,
    ) {
        let Some((repository, new_keep)) = track.retention(new) else { return };
        let old_keep = match track.retention(old) {
            Some((old_repository, keep)) if old_repository == repository => Some(keep),
            _ => progress.applied_rules.get(repository).copied(),
        };
        let copies = match track.kind {
            TrackKind::Snapshots => "snapshots",
            TrackKind::Backups => "backups",
        };
        if let Some(old_keep) = old_keep {
            self.add_retention(&old_keep, &new_keep, copies);
            self.add_time_zone(&old.zone, &new.zone, &new_keep, copies);
        }
    }

    /// Notes a change of the time zone in which the periods of `keep` begin.
    pub(crate) fn add_time_zone(&mut self, old: &str, new: &str, keep: &Keep, copies: &str) {
        if old != new && (Keep { last: 0, ..*keep }).keeps_any() {
            self.0.push(format!(
                "where the new time zone puts two kept {copies} into one period, this permanently \
                 deletes the older one"
            ));
        }
    }

    /// Notes the volumes, if any, that would lose protection. `benefit` completes the phrase "would
    /// no longer", for example with "be backed up".
    pub(crate) fn add_volumes(&mut self, paths: &[String], benefit: &str) {
        let noun = if paths.len() == 1 { "volume" } else { "volumes" };
        if !paths.is_empty() {
            let (count, names) = (paths.len(), list(paths.iter()));
            self.0.push(format!("{count} {noun} would no longer {benefit}: {names}"));
        }
    }

    /// Fails with `NeedsConfirmation` if any loss was noted.
    pub(crate) fn refuse(self) -> Result<()> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(CallError::NeedsConfirmation(self.0.join("; ")))
        }
    }
}
