//! A task as the MDS stores it: a kind, JSON arguments, and a JSON note that lets the next owner
//! resume. No IO.
//!
//! Invariant: unknown fields are errors, so that an older build never misreads a newer task.

use super::retention::Keep;
use crate::succession::RunName;
use ogee_proto::mds::CreateServiceTaskRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The names of all task kinds.
pub const KINDS: [&str; 8] =
    ["backup", "group", "restore", "hydrate", "remove", "verify", "gc", "init"];

/// A run without a heartbeat for an hour is dead. Live runs send one every 30 s.
pub const ABANDON_AFTER_SECONDS: u64 = 3600;

/// Back up a snapshot, or a volume as it is when the task is first taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupTask {
    /// The volume's path.
    pub volume: String,
    /// The snapshot to back up. If `None`, the task uses a temporary snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Upload limit in bytes per second; 0 means no limit.
    #[serde(default)]
    pub throttle: u64,
    /// Read all data, even if it is unchanged since the last backup.
    #[serde(default)]
    pub full: bool,
    /// For a scheduled task: the retention to apply afterwards to the volume's scheduled backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
}

/// Back up several volumes from one consistency point, made when the task is first taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupTask {
    /// The volumes' paths.
    pub volumes: Vec<String>,
    /// For a scheduled task: the group's name, which identifies its backups.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Upload limit in bytes per second; 0 means no limit.
    #[serde(default)]
    pub throttle: u64,
    /// Read all data, even if it is unchanged since the last backups.
    #[serde(default)]
    pub full: bool,
    /// For a scheduled task: the retention to apply afterwards to the group's consistency points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<Keep>,
}

/// Make a new volume from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTask {
    /// An id prefix, or a name for the newest matching backup.
    pub backup: String,
    /// The new volume's path.
    pub volume: String,
    /// The backup must be of this tenant. The MDS sets it for a tenant's operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The pool of chunkservers that holds it.
    pub pool: String,
    /// Logical sector size in bytes, 512 or 4096; 0 means that of the backup.
    #[serde(default)]
    pub sector_bytes: u32,
    /// Download limit in bytes per second; 0 means no limit.
    #[serde(default)]
    pub throttle: u64,
}

/// Fill a layer from its parent backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HydrateTask {
    /// The volume's path when the task was created. Only for display.
    pub volume: String,
    /// The layer.
    pub layer: u64,
    /// Download limit in bytes per second; 0 means no limit.
    #[serde(default)]
    pub throttle: u64,
}

/// A task whose only argument is a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OneTask {
    /// An id prefix, or a name for the newest matching backup.
    pub backup: String,
}

/// Check a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyTask {
    /// An id prefix, or a name for the newest matching backup.
    pub backup: String,
    /// Read only every nth block.
    pub sample: u64,
    /// The backup must be of this tenant. The MDS sets it for a tenant's operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// Collect garbage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GcTask {
    /// Abandon runs without a heartbeat for this long.
    pub abandon_after_seconds: u64,
}

/// Create the repository. No other task does so.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitTask {
    /// See [`crate::NewRepository::block_bytes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_bytes: Option<u32>,
}

/// A task's kind and arguments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Work {
    /// Make a backup.
    Backup(BackupTask),
    /// Make backups of several volumes.
    Group(GroupTask),
    /// Restore a backup to a new volume.
    Restore(RestoreTask),
    /// Fill a layer.
    Hydrate(HydrateTask),
    /// Remove a backup.
    Remove(OneTask),
    /// Check a backup.
    Verify(VerifyTask),
    /// Collect garbage.
    Gc(GcTask),
    /// Create the repository.
    Init(InitTask),
}

/// A task that this build does not understand.
#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    /// The kind is unknown.
    #[error("unknown task kind {0:?}")]
    Kind(Box<str>),
    /// The arguments or the note cannot be parsed.
    #[error("invalid {what}; a newer snapclone may understand them")]
    Text {
        /// The part that failed to parse.
        what: &'static str,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
}

fn parse<T: DeserializeOwned>(what: &'static str, text: &str) -> Result<T, TaskError> {
    serde_json::from_str(text).map_err(|source| TaskError::Text { what, source })
}

impl Work {
    /// Parses a task's kind and arguments.
    pub fn parse(kind: &str, arguments: &str) -> Result<Self, TaskError> {
        let what = "arguments";
        match kind {
            "backup" => parse(what, arguments).map(Self::Backup),
            "group" => parse(what, arguments).map(Self::Group),
            "restore" => parse(what, arguments).map(Self::Restore),
            "hydrate" => parse(what, arguments).map(Self::Hydrate),
            "remove" => parse(what, arguments).map(Self::Remove),
            "verify" => parse(what, arguments).map(Self::Verify),
            "gc" => parse(what, arguments).map(Self::Gc),
            "init" => parse(what, arguments).map(Self::Init),
            _ => Err(TaskError::Kind(kind.into())),
        }
    }

    /// The name of the task's kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Backup(_) => "backup",
            Self::Group(_) => "group",
            Self::Restore(_) => "restore",
            Self::Hydrate(_) => "hydrate",
            Self::Remove(_) => "remove",
            Self::Verify(_) => "verify",
            Self::Gc(_) => "gc",
            Self::Init(_) => "init",
        }
    }

    /// Serializes the arguments for the MDS.
    pub fn arguments(&self) -> String {
        serde_json::to_string(self).expect("arguments are text and numbers")
    }

    /// The request that creates this task. The same `key` makes one task, unless it is empty.
    pub fn request(&self, repository: String, key: Vec<u8>) -> CreateServiceTaskRequest {
        let kind = self.kind().to_owned();
        let arguments = self.arguments();
        CreateServiceTaskRequest { kind, repository, arguments, key: key.into() }
    }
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
    /// The ids of the volumes that the task takes a snapshot of.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) sources: Vec<u64>,
    /// For a group: how many volumes are backed up. `runs` belongs to the next volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) made: Option<usize>,
}

impl TaskNote {
    pub(super) fn parse(text: &str) -> Result<Self, TaskError> {
        if text.is_empty() { Ok(Self::default()) } else { parse("notes", text) }
    }

    pub(super) fn text(&self) -> String {
        serde_json::to_string(self).expect("a note is text and numbers")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::limits::{
        SERVICE_TASK_ATTEMPTS, SERVICE_TASK_TAKES_MAX, SERVICE_TASK_TEXT_BYTES_MAX,
        SNAPSHOT_GROUP_VOLUMES_MAX,
    };

    #[test]
    fn work_comes_back_and_what_is_not_understood_does_not() {
        let backup = "vm1@nightly".to_owned();
        let all = [
            Work::Backup(BackupTask {
                volume: "f/a".into(),
                snapshot: None,
                throttle: 0,
                full: true,
                keep: Some(Keep { last: 2, ..Keep::default() }),
            }),
            Work::Group(GroupTask {
                volumes: vec!["f/a".into(), "b".into()],
                group: "g".into(),
                throttle: 1,
                full: false,
                keep: Some(Keep::default()),
            }),
            Work::Restore(RestoreTask {
                backup: backup.clone(),
                volume: "b".into(),
                tenant: Some("a".into()),
                pool: "default".into(),
                sector_bytes: 4096,
                throttle: 5,
            }),
            Work::Hydrate(HydrateTask { volume: "b".into(), layer: 7, throttle: 5 }),
            Work::Remove(OneTask { backup: backup.clone() }),
            Work::Verify(VerifyTask { backup, sample: 2, tenant: None }),
            Work::Gc(GcTask { abandon_after_seconds: 3600 }),
            Work::Init(InitTask { block_bytes: None }),
        ];
        assert_eq!(all.each_ref().map(Work::kind), KINDS);
        for work in all {
            assert_eq!(Work::parse(work.kind(), &work.arguments()).expect("work"), work);
            let more = work.arguments().replacen('{', "{\"new\":1,", 1);
            assert!(
                matches!(Work::parse(work.kind(), &more), Err(TaskError::Text { .. })),
                "{more}"
            );
        }
        assert!(matches!(Work::parse("paint", "{}"), Err(TaskError::Kind(_))));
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
            ..TaskNote::default()
        };
        assert!(note.text().len() <= SERVICE_TASK_TEXT_BYTES_MAX, "{}", note.text().len());
        assert_eq!(TaskNote::parse(&note.text()).expect("a note"), note);
        assert_eq!(TaskNote::parse("").expect("none yet"), TaskNote::default());
    }
}
