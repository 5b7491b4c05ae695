//! Backs up volumes of a cluster. The command line and service tasks share this procedure.
//!
//! The caller gets snapshots ([`take_snapshots`], [`find_snapshot`]), has [`Backup::copy`] store
//! each, and deletes the temporary ones. If the caller dies before that, the MDS deletes the
//! temporary snapshots.
//!
//! Invariants: once a snapshot has been looked up, it is referred to only by id. A clone's backup
//! is complete without its parent's backup, so an unreadable parent does not make it fail.

mod frozen;
mod parents;
mod snapshots;
mod templates;

pub use frozen::take_frozen_snapshots;
pub use snapshots::{delete_snapshot, find_snapshot, renew_snapshots, take_snapshots};

use crate::error::{RepoError, TransferError};
use crate::export::{ExportReport, Source, export_guarded};
use crate::index::{BackupGroup, BackupId, BackupReason, Index};
use crate::repository::Repository;
use crate::retention::Retention;
use crate::site::VolumeSettings;
use crate::succession::RunGuard;
use ogee_client::{Cluster, MdsCallError, OpenError, OpenMode, Volume};
use ogee_common::name::{FROZEN_LABEL, VolumeRef, id_text, is_temporary_snapshot};
use ogee_proto::key::data_key_of;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::Throttle;

type Result<T, E = BackupError> = std::result::Result<T, E>;

/// Why a backup failed. The volume's next backup reuses the blocks that the failed one had stored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum BackupError {
    #[error("there is no snapshot {name:?} of volume {volume:?}")]
    NoSnapshot { volume: String, name: String },
    #[error("{action}: {}", error.message)]
    Call { action: String, error: MdsCallError },
    #[error(transparent)]
    Open(OpenError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl From<RepoError> for BackupError {
    fn from(error: RepoError) -> Self {
        Self::Transfer(error.into())
    }
}

fn failed(action: impl Into<String>) -> impl FnOnce(MdsCallError) -> BackupError {
    |error| BackupError::Call { action: action.into(), error }
}

/// Receives the progress of a backup.
pub trait BackupProgress: Sync {
    /// Called when the copy of a snapshot begins. A clone's parents are copied before the clone.
    fn begin(&self, snapshot: &m::Snapshot, is_parent: bool);

    /// Called when `bytes` more bytes of the current snapshot are done.
    fn advance(&self, bytes: u64);

    /// Called for a problem that does not stop the backup.
    fn warn(&self, text: &str);
}

/// How and where to back up.
#[expect(missing_debug_implementations, reason = "it holds a callback")]
pub struct Backup<'a> {
    /// The cluster that has the volumes.
    pub cluster: &'a Cluster,
    /// The repository that receives the backups.
    pub repo: &'a Repository,
    /// The repository's name or URL, for display.
    pub repository: &'a str,
    /// Why the backups are made.
    pub reason: BackupReason,
    /// The retention rules, if a policy makes the backups.
    pub retention: Option<Retention>,
    /// Read all data, even if it is unchanged since the last backup.
    pub full: bool,
    /// Limits the bytes sent to the repository, also those of parents.
    pub throttle: &'a Throttle,
    /// Receives progress and warnings.
    pub progress: &'a dyn BackupProgress,
}

impl Backup<'_> {
    /// Backs up `snapshot`, after any of its clone parents that the repository lacks. `all` lists
    /// the snapshots of the same command or task; those of one consistency point are recorded as a
    /// group.
    pub async fn copy(
        &self,
        snapshot: &m::Snapshot,
        all: &[m::Snapshot],
        guard: &impl RunGuard,
    ) -> Result<ExportReport> {
        let parent = self.parent_of(snapshot).await?;
        let earlier = self.earlier(snapshot).await?;
        let mut source = Source {
            reason: self.reason,
            retention: self.retention.clone(),
            full: self.full,
            group: group_of(snapshot, all),
            ..self.source(snapshot, parent).await?
        };
        source.settings.is_frozen =
            snapshot.labels.get(FROZEN_LABEL).is_some_and(|it| it == "true");
        let is_exposed = source.settings.key.is_none() && self.repo.codec.key.is_none();
        if is_exposed && source.settings.is_vm_state() {
            self.progress.warn(&format!(
                "{} holds the TPM secrets and console passwords of a VM, and neither it nor the \
                 repository is encrypted",
                snapshot.volume_path
            ));
        }
        source.settings.templates = self.copy_shared(&earlier).await?;
        self.export(snapshot, &earlier, source, guard).await
    }

    /// Reports a successful backup to the MDS, which shows it in the volume's status. Idempotent.
    pub async fn note(&self, index: &Index) -> Result<()> {
        let backup = Some(m::LastBackup {
            repository: self.repository.to_owned(),
            backup: index.id.0,
            snapshot_unix_ms: index.snapshot_unix_ms,
        });
        let request = m::NoteBackupRequest { volume: index.disk.volume.0, backup, is_lost: false };
        match self.cluster.mds().note_backup(request).await {
            // The backup itself has succeeded, so it is no error if the volume was deleted
            // meanwhile, or if the caller may only read it.
            Err(e) if matches!(e.kind, MdsErrorKind::NotFound | MdsErrorKind::Denied) => Ok(()),
            noted => noted.map(drop).map_err(failed("tell the MDS of the backup")),
        }
    }

    /// Describes a snapshot as the source of a parent backup. `positions` stays empty, because it
    /// is known only once the snapshot is open.
    async fn source(&self, snapshot: &m::Snapshot, parent: Option<BackupId>) -> Result<Source> {
        let settings = VolumeSettings::ask(self.cluster.mds(), snapshot.volume, snapshot.id).await;
        let settings = settings.map_err(failed(format!("look up {}", snapshot.volume_path)))?;
        Ok(Source {
            disk: snapshot.native_volume(),
            volume: snapshot.volume_path.clone(),
            snapshot: snapshot.name.trim_start_matches('.').to_owned(),
            snapshot_unix_ms: snapshot.created_unix_ms,
            positions: Vec::new(),
            full: false,
            reason: BackupReason::Parent,
            retention: None,
            group: None,
            parent,
            backing: None,
            related: settings.history.origin.as_ref().map(|origin| BackupId(origin.backup)),
            settings,
        })
    }

    async fn export(
        &self,
        snapshot: &m::Snapshot,
        earlier: &[m::Snapshot],
        mut source: Source,
        guard: &impl RunGuard,
    ) -> Result<ExportReport> {
        let volume = self.open(snapshot, data_key_of(source.settings.key.as_ref())).await?;
        source.positions = volume.positions();
        source.backing = volume.backing_backup().cloned();
        // Ignore errors here. If the volume cannot be read, the copy below reports it.
        let same = Box::pin(templates::unchanged_since(&volume, snapshot, earlier)).await;
        source.settings.unchanged_since = same.ok().flatten().cloned().map(Into::into);
        self.progress.begin(snapshot, source.reason == BackupReason::Parent);
        let advance = |bytes| self.progress.advance(bytes);
        let copy = export_guarded(self.repo, &volume, source, (self.throttle, guard), advance);
        let copied = Box::pin(copy).await;
        // The attach was read-only, so a failed detach is harmless.
        let _ = volume.detach().await;
        Ok(copied?)
    }

    async fn open(&self, snapshot: &m::Snapshot, data_key: u64) -> Result<Volume> {
        let m::Snapshot { id, name, volume_path, .. } = snapshot;
        // A hidden snapshot can only be opened by name. Its name contains its id, so the name
        // cannot have passed to another snapshot.
        let is_hidden = name.starts_with('.') && !is_temporary_snapshot(name);
        let wanted = VolumeRef {
            snapshot: Some(if is_hidden { name.clone() } else { id_text(*id) }),
            ..snapshot.native_volume().numbers()
        };
        let opened = Volume::open_stored(self.cluster, &wanted, OpenMode::ReadOnly, data_key).await;
        opened.map_err(|error| match error {
            OpenError::Attach { source, .. } => {
                failed(format!("open {volume_path}@{name}"))(source)
            }
            other => BackupError::Open(other),
        })
    }
}

fn group_of(snapshot: &m::Snapshot, all: &[m::Snapshot]) -> Option<BackupGroup> {
    let point = snapshot.group;
    let together = all.iter().filter(|other| other.group == point);
    let members: Vec<_> = together.map(m::Snapshot::native_volume).collect();
    (point != 0 && members.len() > 1).then_some(BackupGroup { point, members })
}
