//! JSON response bodies of the REST API. Sizes are in bytes, times in milliseconds since 1970 (0
//! means not yet). No IO.

use crate::index::Index;
use crate::service::task::Work;
use ogee_proto::mds as m;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

/// A page of a list.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PageView<T> {
    /// The entries, in the list's order.
    pub(super) items: Vec<T>,
    /// Pass this as `cursor` to get the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_cursor: Option<String>,
}

/// A snapshot of a volume.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Snapshot)]
pub(super) struct SnapshotView {
    /// The snapshot's id.
    pub(super) id: u64,
    /// The snapshot's name, unique within its volume.
    pub(super) name: String,
    /// The volume's path.
    pub(super) volume: String,
    /// The volume's id.
    pub(super) volume_id: u64,
    /// The volume's size at the time of the snapshot.
    pub(super) size_bytes: u64,
    /// When it was taken.
    pub(super) created_unix_ms: u64,
    /// False while the snapshot is being sealed against an unreachable client.
    pub(super) ready: bool,
    /// Number of clones and rollbacks that depend on it.
    pub(super) children: u32,
}

impl From<m::Snapshot> for SnapshotView {
    fn from(s: m::Snapshot) -> Self {
        Self {
            id: s.id,
            name: s.name,
            volume: s.volume_path,
            volume_id: s.volume,
            size_bytes: s.size_bytes,
            created_unix_ms: s.created_unix_ms,
            ready: s.ready,
            children: s.children,
        }
    }
}

/// A volume.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Volume)]
pub(super) struct VolumeView {
    /// The volume's id.
    pub(super) id: u64,
    /// The volume's path.
    pub(super) path: String,
    /// The owner, who may delete the volume. If empty, anyone may.
    pub(super) owner: String,
    /// The volume's size.
    pub(super) size_bytes: u64,
    /// When it was created.
    pub(super) created_unix_ms: u64,
    /// The `volume@snapshot` it was cloned from, as named at the time, or empty.
    pub(super) parent: String,
    /// Number of ancestor layers; 0 if it has no parent.
    pub(super) depth: u32,
    /// Number of snapshots.
    pub(super) snapshots: u32,
    /// Whether a client has it attached for writing.
    pub(super) attached: bool,
    /// Completed parts of the current flatten.
    pub(super) flatten_done: u32,
    /// Total parts of the current flatten; 0 if none is running.
    pub(super) flatten_total: u32,
}

impl From<m::Volume> for VolumeView {
    fn from(v: m::Volume) -> Self {
        Self {
            id: v.id,
            path: v.path,
            owner: v.owner,
            size_bytes: v.size_bytes,
            created_unix_ms: v.created_unix_ms,
            parent: v.parent,
            depth: v.depth,
            snapshots: v.snapshots,
            attached: v.attached,
            flatten_done: v.flatten_done,
            flatten_total: v.flatten_total,
        }
    }
}

/// A backup in a repository.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Backup)]
pub(super) struct BackupView {
    /// The backup's id, 16 hexadecimal digits.
    pub(super) backup: String,
    /// The path that the volume had.
    pub(super) volume: String,
    /// The snapshot that was copied.
    pub(super) snapshot: String,
    /// Counts the backups of the volume.
    pub(super) generation: u64,
    /// The cluster it comes from.
    pub(super) cluster: String,
    /// The volume's id in that cluster.
    pub(super) volume_id: u64,
    /// When the snapshot was taken.
    pub(super) snapshot_unix_ms: u64,
    /// When the backup was made.
    pub(super) made_unix_ms: u64,
    /// The volume's size at the time of the snapshot.
    pub(super) size_bytes: u64,
    /// Bytes of blocks that hold data.
    pub(super) data_bytes: u64,
    /// Bytes that this backup added to the repository.
    pub(super) new_bytes: u64,
    /// Size of the added data after compression.
    pub(super) stored_bytes: u64,
    /// Merkle root of the content, hexadecimal.
    pub(super) root: String,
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
            root: i.root,
        }
    }
}

/// A task.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Task)]
pub(super) struct TaskView {
    /// The task's id.
    pub(super) task: u64,
    /// `backup`, `group`, `restore`, `hydrate`, `remove`, `verify`, `gc` or `init`.
    pub(super) kind: String,
    /// The repository's name.
    pub(super) repository: String,
    /// The arguments, which depend on the kind.
    #[schema(value_type = Object)]
    pub(super) arguments: Value,
    /// `queued`, `running`, `cancelling`, `done`, `failed` or `cancelled`.
    pub(super) state: String,
    /// How many times an instance has taken the task.
    pub(super) takes: u64,
    /// Bytes processed so far.
    pub(super) done_bytes: u64,
    /// Total bytes to process; 0 if unknown.
    pub(super) total_bytes: u64,
    /// The result object, or an error message.
    #[schema(value_type = Object)]
    pub(super) result: Value,
    /// When it was created.
    pub(super) created_unix_ms: u64,
    /// When an instance first took it.
    pub(super) started_unix_ms: u64,
    /// When it ended.
    pub(super) ended_unix_ms: u64,
}

/// Parses `text` as JSON, falling back to a string.
pub fn json_or_text(text: String) -> Value {
    serde_json::from_str(&text).unwrap_or(Value::String(text))
}

impl From<m::ServiceTask> for TaskView {
    fn from(t: m::ServiceTask) -> Self {
        Self {
            task: t.id,
            kind: t.kind,
            repository: t.repository,
            arguments: json_or_text(t.arguments),
            state: t.state,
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
pub(super) struct ScheduleView {
    /// The volume's path, or the group's name.
    pub(super) volume: String,
    /// The volumes to back up. A group's volumes share one cut.
    pub(super) volumes: Vec<String>,
    /// The repository's name.
    pub(super) repository: String,
    /// Seconds between two backups.
    pub(super) every_seconds: u64,
    /// Number of newest backups to keep.
    pub(super) keep_last: u32,
    /// Number of hours for which to keep the newest backup.
    pub(super) keep_hourly: u32,
    /// Number of days for which to keep the newest backup.
    pub(super) keep_daily: u32,
    /// Number of weeks for which to keep the newest backup.
    pub(super) keep_weekly: u32,
    /// Upload limit in bytes per second; 0 means no limit.
    pub(super) throttle: u64,
    /// When the last backup was due.
    pub(super) last_due_unix_ms: u64,
    /// When the next backup is due.
    pub(super) next_due_unix_ms: u64,
    /// The last backup's task; 0 if there is none yet.
    pub(super) last_task: u64,
}

impl From<m::Schedule> for ScheduleView {
    fn from(s: m::Schedule) -> Self {
        let (volumes, keep, throttle) = match Work::parse(&s.kind, &s.arguments) {
            Ok(Work::Backup(task)) => (vec![task.volume], task.keep, task.throttle),
            Ok(Work::Group(task)) => (task.volumes, task.keep, task.throttle),
            _ => (vec![], None, 0),
        };
        let keep = keep.unwrap_or_default();
        Self {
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
        }
    }
}

/// The repositories that this instance knows.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Repositories)]
pub(super) struct RepositoriesView {
    /// Their names.
    pub(super) items: Vec<String>,
}

/// The health of this instance.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Health)]
pub(super) struct HealthView {
    /// `ok`
    pub(super) status: &'static str,
}
