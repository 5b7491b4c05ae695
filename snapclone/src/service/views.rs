//! Backups, tasks and schedules as JSON, for both the REST API and `ogee --json`. Sizes
//! are in bytes, times in milliseconds since 1970 (0 means not yet). No IO.

use crate::index::Index;
use ogee_proto::Work;
use ogee_proto::mds as m;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

/// A backup in a repository.
#[derive(Debug, Serialize, ToSchema)]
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
    /// The cluster it comes from.
    pub cluster: String,
    /// The volume's id in that cluster.
    pub volume_id: u64,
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

impl From<Index> for BackupView {
    fn from(i: Index) -> Self {
        Self {
            backup: i.id,
            volume: i.volume,
            snapshot: i.snapshot,
            generation: i.generation,
            cluster: i.cluster,
            volume_id: i.volume_id,
            snapshot_unix_ms: i.snapshot_unix_ms,
            made_unix_ms: i.made_unix_ms,
            size_bytes: i.size_bytes,
            data_bytes: i.data_bytes,
            new_bytes: i.new_bytes,
            stored_bytes: i.stored_bytes,
            block_bytes: i.block_bytes,
            root: i.root,
        }
    }
}

/// A task.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Task)]
pub struct TaskView {
    /// The task's id.
    pub task: u64,
    /// `backup`, `group`, `restore`, `hydrate`, `remove`, `verify`, `gc` or `init`.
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
    /// Why no instance takes a queued task; empty if one will.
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

fn retention(m::Keep { last, hourly, daily, weekly }: m::Keep) -> Value {
    without(&json!(0), json!({"last": last, "hourly": hourly, "daily": daily, "weekly": weekly}))
}

fn arguments(work: &Work) -> Value {
    let all = match work {
        Work::Backup(t) => json!({
            "volume": t.volume, "snapshot": t.snapshot, "throttle": t.throttle, "full": t.full,
            "keep": t.keep.map(retention),
        }),
        Work::Group(t) => json!({
            "volumes": t.volumes, "group": (!t.group.is_empty()).then_some(&t.group),
            "throttle": t.throttle, "full": t.full, "keep": t.keep.map(retention),
        }),
        Work::Restore(t) => json!({
            "backup": t.backup, "volume": t.volume, "tenant": t.tenant, "pool": t.pool,
            "sector_bytes": t.sector_bytes, "throttle": t.throttle,
        }),
        Work::Hydrate(t) => json!({"volume": t.volume, "layer": t.layer, "throttle": t.throttle}),
        Work::Remove(t) => json!({"backup": t.backup}),
        Work::Verify(t) => json!({"backup": t.backup, "sample": t.sample, "tenant": t.tenant}),
        Work::Gc(t) => json!({"abandon_after_seconds": t.abandon_after_seconds}),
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

/// A schedule of periodic backups.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Schedule)]
pub struct ScheduleView {
    /// `id:N` of the volume, or the group's name. It selects this schedule even after a rename.
    pub id: String,
    /// The volume's path, or the group's name.
    pub volume: String,
    /// The volumes to back up. A group's volumes share one consistency point.
    pub volumes: Vec<String>,
    /// The repository's name.
    pub repository: String,
    /// Seconds between two backups.
    pub every_seconds: u64,
    /// Number of newest backups to keep.
    pub keep_last: u32,
    /// Number of hours for which to keep the newest backup.
    pub keep_hourly: u32,
    /// Number of days for which to keep the newest backup.
    pub keep_daily: u32,
    /// Number of weeks for which to keep the newest backup.
    pub keep_weekly: u32,
    /// Upload limit in bytes per second; 0 means no limit.
    pub throttle: u64,
    /// When the last backup was due.
    pub last_due_unix_ms: u64,
    /// When the next backup is due.
    pub next_due_unix_ms: u64,
    /// The last backup's task; 0 if there is none yet.
    pub last_task: u64,
    /// The state of that task; empty if its record is gone.
    pub last_state: String,
    /// The result object of that task, or an error message.
    pub last_result: Value,
    /// No task has succeeded since one failed, or no instance works on an overdue one.
    pub failing: bool,
    /// When the schedule was created.
    pub created_unix_ms: u64,
}

impl From<m::Schedule> for ScheduleView {
    fn from(s: m::Schedule) -> Self {
        let (volumes, keep, throttle) = match Work::from_wire(s.work) {
            Some(Work::Backup(task)) => (vec![task.volume], task.keep, task.throttle),
            Some(Work::Group(task)) => (task.volumes, task.keep, task.throttle),
            _ => (vec![], None, 0),
        };
        let keep = keep.unwrap_or_default();
        Self {
            id: s.id,
            volume: s.name,
            volumes,
            repository: s.repository,
            every_seconds: s.every_ms / 1000,
            keep_last: keep.last,
            keep_hourly: keep.hourly,
            keep_daily: keep.daily,
            keep_weekly: keep.weekly,
            throttle,
            last_due_unix_ms: s.last_due_unix_ms,
            next_due_unix_ms: s.last_due_unix_ms.saturating_add(s.every_ms),
            last_task: s.last_task,
            last_state: s.last_state.map_or("", |n| m::TaskState::from_wire(n).as_str()).to_owned(),
            last_result: json_or_text(s.last_result),
            failing: s.failing,
            created_unix_ms: s.created_unix_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_leave_out_what_is_not_set() {
        let keep = Some(m::Keep { last: 2, ..Default::default() });
        let work = Work::Backup(m::BackupTask { volume: "a".into(), keep, ..Default::default() });
        let shown = json!({"volume": "a", "throttle": 0, "full": false, "keep": {"last": 2}});
        assert_eq!(arguments(&work), shown);
    }
}
