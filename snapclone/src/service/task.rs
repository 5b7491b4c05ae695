//! What only snapclone knows about a task: the names of its snapshots, and the JSON note that lets
//! the next owner resume. The arguments are an [`ogee_proto::Work`]. No IO.
//!
//! Invariant: unknown fields of a note are errors, so that an older build never misreads it.

use crate::succession::RunName;
use serde::{Deserialize, Serialize};

/// A run without a heartbeat for an hour is dead. Live runs send one every 30 s.
pub const ABANDON_AFTER_SECONDS: u64 = 3600;

/// Name prefix of the snapshots for a volume's scheduled backups.
pub(super) const SCHEDULED: &str = "scheduled-";
/// Likewise for a group's scheduled backups.
pub(super) const GROUP: &str = "group-";
/// Likewise for unscheduled backups.
pub(super) const UNSCHEDULED: &str = "backup-task-";

/// Whether a snapshot is named like those that tasks take. Retention knows its backups by these
/// names, so a task may back it up only with `reserved_snapshot`, which the MDS allows only admins.
pub fn is_reserved_snapshot(name: &str) -> bool {
    [SCHEDULED, GROUP, UNSCHEDULED].iter().any(|prefix| name.starts_with(prefix))
}

/// A task that this build does not understand.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskError {
    #[error("unknown task kind or argument; upgrade every snapclone")]
    Kind,
    #[error("invalid notes; a newer snapclone may understand them")]
    Note(#[from] serde_json::Error),
}

/// The progress that an owner records for its successor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TaskNote {
    /// The backup's full id, once resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) backup: Option<String>,
    /// Runs that were opened for the backup, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) runs: Vec<RunName>,
    /// The id of the volume that the task created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) volume: Option<u64>,
    /// For a group: how many volumes are backed up. `runs` belongs to the next volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) made: Option<usize>,
    /// For a restore: how far the volume is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restored: Option<RestoreCheckpoint>,
}

/// The cluster has acknowledged the backup's first `blocks` in `layer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RestoreCheckpoint {
    pub(super) layer: u64,
    /// The MDS's count of salvages before the first of these writes.
    pub(super) salvages: u64,
    pub(super) blocks: u64,
}

impl TaskNote {
    /// The blocks that a restore into `layer` may skip. A salvage may have lost any of them.
    pub(super) fn restored_blocks(&self, layer: u64, salvages: u64) -> u64 {
        let valid = self.restored.filter(|at| at.layer == layer && at.salvages == salvages);
        valid.map_or(0, |at| at.blocks)
    }

    pub(super) fn parse(text: &str) -> Result<Self, TaskError> {
        if text.is_empty() { Ok(Self::default()) } else { Ok(serde_json::from_str(text)?) }
    }

    pub(super) fn text(&self) -> String {
        serde_json::to_string(self).expect("a note is text and numbers")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{SERVICE_TASK_ATTEMPTS, SERVICE_TASK_TAKES_MAX};
    use ogee_common::limits::{SERVICE_TASK_TEXT_BYTES_MAX, SNAPSHOT_GROUP_VOLUMES_MAX};

    #[test]
    fn a_restore_starts_again_after_a_salvage_or_in_another_volume() {
        let note = TaskNote::parse(r#"{"restored":{"layer":3,"salvages":1,"blocks":9}}"#);
        let note = note.expect("a note");
        assert_eq!(note.restored_blocks(3, 1), 9);
        assert_eq!(note.restored_blocks(3, 2), 0);
        assert_eq!(note.restored_blocks(4, 1), 0);
    }

    #[test]
    fn a_note_with_an_unknown_field_is_not_understood() {
        assert!(matches!(TaskNote::parse(r#"{"new":1}"#), Err(TaskError::Note(_))));
    }

    #[test]
    fn a_note_fits_a_run_of_every_owner_and_the_retries_of_one() {
        let name = format!("{}-{:016x}/{:016x}-{:016x}", "ab".repeat(16), 1, u64::MAX, u64::MAX);
        let run = RunName::try_from(name).expect("a name");
        // If many owners retry, the MDS refuses the note at about 48 runs and the task fails.
        let runs = vec![
            run;
            usize::try_from(SERVICE_TASK_TAKES_MAX).expect("few")
                + SERVICE_TASK_ATTEMPTS as usize
        ];
        let note = TaskNote {
            backup: Some("f".repeat(16)),
            runs,
            volume: Some(u64::MAX),
            made: Some(SNAPSHOT_GROUP_VOLUMES_MAX),
            restored: None,
        };
        assert!(note.text().len() <= SERVICE_TASK_TEXT_BYTES_MAX, "{}", note.text().len());
        assert_eq!(TaskNote::parse(&note.text()).expect("a note"), note);
        assert_eq!(TaskNote::parse("").expect("none yet"), TaskNote::default());
    }
}
