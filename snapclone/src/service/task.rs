//! What only snapclone knows about a task: the JSON note that lets the next owner resume.
//! The arguments are an [`ogee_proto::Work`]. No IO.
//!
//! Invariant: unknown fields of a note are errors, so that an older build never misreads it.

use crate::index::BackupId;
use crate::layout::BackupKey;
use serde::{Deserialize, Serialize};

/// A run without a heartbeat for an hour is dead. Live runs send one every 30 s.
pub const ABANDON_AFTER_SECONDS: u64 = 3600;

/// The most backup runs that a task's note records.
pub(super) const NOTED_RUNS_MAX: usize = 16;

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
    pub(super) runs: Vec<BackupKey>,
    /// For a backup of several volumes: the backups that are finished, in order. `runs` then refers
    /// to the volume in progress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) made: Vec<BackupId>,
    /// For a restore: the volume that it fills.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) staging: Option<NotedStaging>,
}

/// The ids of a staging volume and of its layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NotedStaging {
    pub(super) volume: u64,
    pub(super) layer: u64,
}

impl TaskNote {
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
    use crate::index::BackupReason;
    use ogee_common::limits::{SERVICE_TASK_TEXT_BYTES_MAX, SNAPSHOT_GROUP_VOLUMES_MAX};

    #[test]
    fn a_note_with_an_unknown_field_is_not_understood() {
        assert!(matches!(TaskNote::parse(r#"{"new":1}"#), Err(TaskError::Note(_))));
    }

    #[test]
    fn the_note_of_the_largest_group_fits() {
        let most = u64::MAX;
        let run = BackupKey {
            snapshot_unix_ms: most,
            generation: most,
            disk: format!("{most:x}-{most}").parse().expect("a disk"),
            reason: BackupReason::Policy(most),
            point: most,
            id: BackupId(most),
        };
        let note = TaskNote {
            runs: vec![run; NOTED_RUNS_MAX],
            made: vec![run.id; SNAPSHOT_GROUP_VOLUMES_MAX],
            ..TaskNote::default()
        };
        assert!(note.text().len() <= SERVICE_TASK_TEXT_BYTES_MAX, "{}", note.text().len());
        assert_eq!(TaskNote::parse(&note.text()).expect("a note"), note);
        assert_eq!(TaskNote::parse("").expect("none yet"), TaskNote::default());
    }
}
