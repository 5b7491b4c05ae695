//! What the MDS, snapclone and their clients all need to know about the work of a service task.
//!
//! In rows and commands of the MDS, a [`Work`] is the protobuf encoding of its [`TaskWork`]. So a
//! new field leaves the stored ones readable. An older build refuses work with an argument that it
//! does not know: to ignore a new rule of [`Keep`], for example, would remove backups.

use crate::Work;
use crate::mds::{
    CreateServiceTaskRequest, ProtectionState, ProtectionSummary, RestoreTask, TaskKind,
    TaskPolicy, TaskState, TaskWork,
};
use ogee_common::rng;
use prost::Message;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::slice;

impl Work {
    /// The work in a message's field. `None` if it is missing, or if its kind or one of its
    /// arguments is from a newer build.
    pub fn from_wire(field: Option<TaskWork>) -> Option<Self> {
        let TaskWork { work, work_bytes } = field?;
        work.filter(|work| work.encoded_len() as u64 >= work_bytes)
    }

    /// The kind, without the arguments.
    pub const fn kind(&self) -> TaskKind {
        match self {
            Self::Backup(_) => TaskKind::Backup,
            Self::Group(_) => TaskKind::Group,
            Self::Restore(_) => TaskKind::Restore,
            Self::Hydrate(_) => TaskKind::Hydrate,
            Self::Remove(_) => TaskKind::Remove,
            Self::Verify(_) => TaskKind::Verify,
            Self::Gc(_) => TaskKind::Gc,
            Self::Init(_) => TaskKind::Init,
            Self::Site(_) => TaskKind::Site,
            Self::Prune(_) => TaskKind::Prune,
            Self::Lock(_) => TaskKind::Lock,
            Self::Move(_) => TaskKind::Move,
        }
    }

    /// The policy that made the task, if one did.
    pub const fn policy(&self) -> Option<&TaskPolicy> {
        match self {
            Self::Backup(task) => task.policy.as_ref(),
            Self::Group(task) => task.policy.as_ref(),
            Self::Prune(task) => task.policy.as_ref(),
            _ => None,
        }
    }

    /// Whether a tenant's own policy made the task.
    pub fn is_of_tenant_policy(&self) -> bool {
        self.policy().is_some_and(|run| crate::access::top_folder(&run.name).is_some())
    }

    /// The request that creates this task. The same `key` makes one task. An empty key becomes a
    /// random one, because the client repeats a request whose answer was lost.
    pub fn request(&self, repository: String, mut key: Vec<u8>) -> CreateServiceTaskRequest {
        if key.is_empty() {
            key = [rng::nonzero_u64(), rng::nonzero_u64()].map(u64::to_be_bytes).concat();
        }
        CreateServiceTaskRequest { work: Some(self.clone().into()), repository, key: key.into() }
    }

    /// The paths of the volumes to back up, or of the one to move or to restore in place.
    pub fn sources(&self) -> &[String] {
        match self {
            Self::Backup(task) => slice::from_ref(&task.volume),
            Self::Group(task) => &task.volumes,
            Self::Move(task) => slice::from_ref(&task.volume),
            Self::Restore(task) if task.replace => slice::from_ref(&task.volume),
            Self::Restore(_)
            | Self::Hydrate(_)
            | Self::Remove(_)
            | Self::Verify(_)
            | Self::Gc(_)
            | Self::Prune(_)
            | Self::Lock(_)
            | Self::Site(_)
            | Self::Init(_) => &[],
        }
    }

    /// Like [`Self::sources`], to change them.
    pub fn sources_mut(&mut self) -> &mut [String] {
        match self {
            Self::Backup(task) => slice::from_mut(&mut task.volume),
            Self::Group(task) => &mut task.volumes,
            Self::Move(task) => slice::from_mut(&mut task.volume),
            Self::Restore(RestoreTask { replace: true, volume, .. }) => slice::from_mut(volume),
            Self::Restore(_)
            | Self::Hydrate(_)
            | Self::Remove(_)
            | Self::Verify(_)
            | Self::Gc(_)
            | Self::Prune(_)
            | Self::Lock(_)
            | Self::Site(_)
            | Self::Init(_) => &mut [],
        }
    }
}

impl From<Work> for TaskWork {
    fn from(work: Work) -> Self {
        Self { work_bytes: work.encoded_len() as u64, work: Some(work) }
    }
}

impl Serialize for Work {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        TaskWork { work: Some(self.clone()), work_bytes: 0 }.encode_to_vec().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Work {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Vec::<u8>::deserialize(deserializer)?;
        let message = TaskWork::decode(&bytes[..]).map_err(D::Error::custom)?;
        Self::from_wire(Some(TaskWork { work_bytes: bytes.len() as u64, ..message }))
            .ok_or_else(|| D::Error::custom("unknown task kind or argument"))
    }
}

impl ProtectionSummary {
    /// Every state, with its number of volumes.
    pub fn counts(&self) -> impl Iterator<Item = (ProtectionState, u32)> {
        let count = |state: ProtectionState| self.volumes_by_state.get(&state.into()).copied();
        ProtectionState::ALL.iter().map(move |state| (*state, count(*state).unwrap_or(0)))
    }
}

impl TaskState {
    /// Whether the task is not known to have ended.
    pub const fn is_open(self) -> bool {
        !matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::{
        BackupTask, GcTask, GroupTask, HydrateTask, InitTask, LockTask, PruneTask, RemoveTask,
        RestoreTask, SiteTask, VerifyTask,
    };

    #[test]
    fn work_with_an_unknown_argument_is_refused() {
        // A GcTask with field 15.
        let newer: &[u8] = &[0x3a, 2, 0x78, 1];
        let sent = TaskWork { work_bytes: 4, ..TaskWork::decode(newer).expect("a message") };
        assert_eq!(Work::from_wire(Some(sent)), None);
        let stored = postcard::to_allocvec(newer).expect("bytes");
        assert!(postcard::from_bytes::<Work>(&stored).is_err());
    }

    #[test]
    fn work_comes_back_and_what_is_not_understood_does_not() {
        let backup = "vm1@nightly".to_owned();
        let all = [
            Work::Backup(BackupTask {
                volume: "f/a".into(),
                snapshot: None,
                throttle: 0,
                full: true,
                policy: Some(TaskPolicy { id: 2, ..TaskPolicy::default() }),
            }),
            Work::Group(GroupTask {
                volumes: vec!["f/a".into(), "b".into()],
                throttle: 1,
                full: false,
                policy: None,
            }),
            Work::Restore(RestoreTask {
                lazy: true,
                replace: true,
                as_of_unix_ms: Some(5),
                backup: backup.clone(),
                volume: "b".into(),
                tenant: Some("a".into()),
                pool: "default".into(),
                sector_bytes: 4096,
                throttle: 5,
            }),
            Work::Hydrate(HydrateTask { volume: "b".into(), layer: 7, throttle: 5 }),
            Work::Remove(RemoveTask { backup: backup.clone() }),
            Work::Verify(VerifyTask { backup, sample: 2, tenant: None }),
            Work::Gc(GcTask { abandon_after_seconds: 3600, ..GcTask::default() }),
            Work::Init(InitTask { block_bytes: None }),
            Work::Site(SiteTask {}),
            Work::Prune(PruneTask { grace_seconds: Some(0), policy: None }),
            Work::Lock(LockTask::default()),
            Work::Move(crate::mds::MoveTask { volume: "b".into(), pool: "p".into(), throttle: 5 }),
        ];
        assert_eq!(all.each_ref().map(Work::kind), TaskKind::ALL);
        for work in all {
            let stored = postcard::to_allocvec(&work).expect("bytes");
            assert_eq!(postcard::from_bytes::<Work>(&stored).expect("work"), work);
        }
        // An empty message in field 15.
        let newer: &[u8] = &[0x7a, 0];
        assert_eq!(Work::from_wire(Some(TaskWork::decode(newer).expect("a message"))), None);
        let stored = postcard::to_allocvec(newer).expect("bytes");
        assert!(postcard::from_bytes::<Work>(&stored).is_err());
    }
}
