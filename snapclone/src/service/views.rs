//! Backups and tasks as JSON, for both the REST API and `ogee --json`. Sizes
//! are in bytes, times in milliseconds since 1970 (0 means not yet). No IO.

use crate::index::BackupReason;
use crate::resolve::ListedBackup;
use ogee_proto::Work;
use ogee_proto::mds as m;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A backup in a repository.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = Backup)]
pub struct BackupView {
    /// The backup's id, 16 hexadecimal digits.
    pub backup: String,
    /// The path that the volume had.
    pub volume: String,
    /// The snapshot that was copied.
    pub snapshot: String,
    /// Counts the backups of the volume.
    pub generation: u64,
    /// The volume's disk id: its cluster and its id there. A rename does not change it.
    pub disk: String,
    /// Whether it is known to be damaged. If its index is, then names are empty and sizes are 0.
    pub damaged: bool,
    /// The id of the policy that made it, if any.
    pub policy: Option<u64>,
    /// Whether it was made only as the parent of a clone's backup.
    pub only_parent: bool,
    /// Equal for the backups of volumes that were backed up together, at one instant.
    pub consistency_point: Option<String>,
    /// Whether the guest's file systems were frozen. Otherwise the backup of a running guest is
    /// crash-consistent.
    pub frozen: bool,
    /// The labels that the volume had.
    pub labels: BTreeMap<String, String>,
    /// The VM or claim that owned the volume, described for people.
    pub owner: Option<String>,
    /// The name of the key that opens its content, if the volume is encrypted.
    pub key: Option<String>,
    /// Which version of that key: 16 hexadecimal digits.
    pub key_fingerprint: Option<String>,
    /// For a clone, the backup of its parent snapshot.
    pub parent: Option<String>,
    /// When the snapshot was taken.
    pub snapshot_unix_ms: u64,
    /// When the backup was made.
    pub made_unix_ms: u64,
    /// The volume's size at the time of the snapshot.
    pub size_bytes: u64,
    /// Bytes of blocks that hold data.
    pub data_bytes: u64,
    /// Bytes that this backup added to the repository.
    pub new_bytes: u64,
    /// Size of the added data after compression.
    pub stored_bytes: u64,
    /// Bytes of one block.
    pub block_bytes: u32,
    /// Merkle root of the content, hexadecimal.
    pub root: String,
}

impl From<ListedBackup> for BackupView {
    fn from(ListedBackup { key, index, is_damaged }: ListedBackup) -> Self {
        let from_key = Self {
            backup: key.id.to_string(),
            generation: key.generation,
            disk: key.disk.to_string(),
            damaged: is_damaged,
            policy: if let BackupReason::Policy(id) = key.reason { Some(id) } else { None },
            only_parent: key.reason == BackupReason::Parent,
            consistency_point: (key.point != 0).then(|| format!("{:016x}", key.point)),
            snapshot_unix_ms: key.snapshot_unix_ms,
            ..Self::default()
        };
        let Some(i) = index else { return from_key };
        Self {
            volume: i.volume,
            snapshot: i.snapshot,
            frozen: i.settings.is_frozen,
            labels: i.settings.labels,
            key_fingerprint: i.settings.key.as_ref().map(m::WrappedKey::fingerprint_text),
            key: i.settings.key.map(|key| key.name),
            owner: i.settings.owner.as_ref().map(ToString::to_string),
            parent: i.parent.map(String::from),
            made_unix_ms: i.made_unix_ms,
            size_bytes: i.size_bytes,
            data_bytes: i.data_bytes,
            new_bytes: i.new_bytes,
            stored_bytes: i.stored_bytes,
            block_bytes: i.block_bytes,
            root: i.root,
            ..from_key
        }
    }
}

/// A task.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Task)]
pub struct TaskView {
    /// The task's id.
    pub task: u64,
    /// `backup`, `group`, `restore`, `hydrate`, `remove`, `verify`, `site`, `prune`, `gc`, `lock`
    /// or `init`.
    #[schema(value_type = String)]
    pub kind: m::TaskKind,
    /// The repository's name.
    pub repository: String,
    /// The arguments, which depend on the kind.
    pub arguments: Value,
    /// Kind and arguments for programs; `None` if this build does not know the kind.
    #[serde(skip)]
    pub work: Option<Work>,
    /// `queued`, `running`, `cancelling`, `done`, `failed` or `cancelled`.
    #[schema(value_type = String)]
    pub state: m::TaskState,
    /// Why no instance takes it, or what its instance waits for; otherwise empty.
    pub waits_for: String,
    /// The instance that took it last, 16 hexadecimal digits; empty if none has.
    pub owner: String,
    /// How many times an instance has taken the task.
    pub takes: u64,
    /// Bytes processed so far.
    pub done_bytes: u64,
    /// Total bytes to process; 0 if unknown.
    pub total_bytes: u64,
    /// The result object, or an error message.
    pub result: Value,
    /// When it was created.
    pub created_unix_ms: u64,
    /// When an instance first took it.
    pub started_unix_ms: u64,
    /// When it ended.
    pub ended_unix_ms: u64,
}

/// Parses `text` as JSON, falling back to a string.
fn json_or_text(text: String) -> Value {
    serde_json::from_str(&text).unwrap_or(Value::String(text))
}

/// Removes the fields of an object that have the value `unset`.
fn without(unset: &Value, mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| value != unset);
    }
    object
}

fn arguments(work: &Work) -> Value {
    let policy = work.policy().map(|run| &run.name);
    let all = match work {
        Work::Backup(t) => json!({
            "volume": t.volume, "snapshot": t.snapshot, "throttle": t.throttle, "full": t.full,
            "policy": policy,
        }),
        Work::Group(t) => json!({
            "volumes": t.volumes, "throttle": t.throttle, "full": t.full, "policy": policy,
        }),
        Work::Restore(t) => json!({
            "backup": t.backup, "volume": t.volume, "tenant": t.tenant, "pool": t.pool,
            "sector_bytes": t.sector_bytes, "throttle": t.throttle, "lazy": t.lazy,
            "replace": t.replace, "as_of_unix_ms": t.as_of_unix_ms,
        }),
        Work::Hydrate(t) => json!({"volume": t.volume, "layer": t.layer, "throttle": t.throttle}),
        Work::Move(t) => json!({"volume": t.volume, "pool": t.pool, "throttle": t.throttle}),
        Work::Remove(t) => json!({"backup": t.backup}),
        Work::Verify(t) => json!({"backup": t.backup, "sample": t.sample, "tenant": t.tenant}),
        Work::Gc(t) => json!({"abandon_after_seconds": t.abandon_after_seconds}),
        Work::Site(_) => json!({}),
        Work::Prune(t) => json!({"grace_seconds": t.grace_seconds, "policy": policy}),
        Work::Lock(t) => json!({"seconds": t.seconds, "grace_seconds": t.grace_seconds}),
        Work::Init(t) => json!({"block_bytes": t.block_bytes}),
    };
    without(&Value::Null, all)
}

impl From<m::ServiceTask> for TaskView {
    fn from(t: m::ServiceTask) -> Self {
        let state = t.state();
        let work = Work::from_wire(t.work);
        Self {
            task: t.id,
            kind: work.as_ref().map(Work::kind).unwrap_or_default(),
            repository: t.repository,
            arguments: work.as_ref().map(arguments).unwrap_or_default(),
            work,
            state,
            waits_for: t.waits_for,
            owner: if t.owner == 0 { String::new() } else { format!("{:016x}", t.owner) },
            takes: t.fence,
            done_bytes: t.done,
            total_bytes: t.total,
            result: json_or_text(t.result),
            created_unix_ms: t.created_unix_ms,
            started_unix_ms: t.started_unix_ms,
            ended_unix_ms: t.ended_unix_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_leave_out_what_is_not_set() {
        let policy = Some(m::TaskPolicy { name: "p".into(), ..Default::default() });
        let work = Work::Backup(m::BackupTask { volume: "a".into(), policy, ..Default::default() });
        let shown = json!({"volume": "a", "throttle": 0, "full": false, "policy": "p"});
        assert_eq!(arguments(&work), shown);
    }
}
