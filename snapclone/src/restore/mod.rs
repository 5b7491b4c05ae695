//! Restores a backup to a volume. The command line, service tasks and site restores share this
//! code.
//!
//! ```text
//!   check the target ──> create or resume ──┬─ eager: copy what differs ──────────┬──> commit
//!                        a staging volume   └─ lazy: pin, queue the hydrate task ─┘
//! ```
//! The commit is a single MDS command: a rename or, for a restore in place, a change of the
//! volume's head layer. Invariants: the target is unchanged before the commit, and nothing is left
//! to do after it. The staging volume's content is the only record of progress. See
//! `docs/internals/restores.md`.

mod base;
mod copy;
mod error;
mod staging;

pub use copy::{RestoreReport, restore};
pub(crate) use error::CallContext;
pub use error::RestoreError;
pub(crate) use staging::{Staging, stat};

use crate::error::RepoErrorKind;
use crate::index::Index;
use crate::lazy::parent_of;
use crate::repository::Repository;
use crate::service::chain;
use copy::Copier;
use error::Result;
use futures_util::future::BoxFuture;
use ogee_client::{Cluster, MdsCallError, MdsClient, OpenMode, Volume};
use ogee_common::name::{DETECT_ZEROES_LABEL, Labels, VolumePath, VolumeRef, id_text};
use ogee_common::{clock, failpoint};
use ogee_proto::mds::{self as m, ContentBase};
use ogee_proto::{MdsErrorKind, Work};
use ogee_replication::Throttle;
use std::fmt::Debug;
use std::time::Duration;

/// How long to retry during an MDS outage before giving up a copy that may have run for hours.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
const DEFAULT_POOL: &str = "default";

/// The restore of one backup.
#[derive(Debug)]
pub struct Restore<'a> {
    /// A connection that ignores the IO limits of volumes.
    pub cluster: &'a Cluster,
    /// The backup's repository.
    pub repo: &'a Repository,
    /// The backup.
    pub index: &'a Index,
    /// The volume that gets its content.
    pub target: RestoreTarget<'a>,
    /// When the data is copied.
    pub mode: RestoreMode<'a>,
    /// The caller's hooks for tracking the staging volume and the progress.
    pub driver: &'a dyn RestoreDriver,
}

/// The volume that gets a backup's content.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a restore has one")]
pub enum RestoreTarget<'a> {
    /// A new volume, which records the backup as its origin.
    New(NewVolume<'a>),
    /// An existing volume. As after a rollback, the trash keeps its former content.
    InPlace {
        /// Its id.
        volume: u64,
    },
}

/// The volume that a restore creates.
#[derive(Debug)]
pub struct NewVolume<'a> {
    /// The volume's path. Missing folders are created.
    pub path: VolumePath,
    /// The volume's pool; if empty, the pool `default`. A clone uses its parent's pool.
    pub pool: String,
    /// The logical sector size in bytes; by default that of the backup.
    pub sector_bytes: Option<u32>,
    /// Its labels. The setting for zero detection always comes from the backup.
    pub labels: Labels,
    /// Its rate limits.
    pub limits: Option<m::VolumeLimits>,
    /// Makes the volume a clone of this snapshot. Ignored if the parent is larger, or has a
    /// different sector size or data key.
    pub parent: Option<RestoredParent<'a>>,
}

impl NewVolume<'_> {
    /// A volume without labels, limits or a parent.
    pub fn plain(path: VolumePath, pool: String, sector_bytes: Option<u32>) -> Self {
        Self { path, pool, sector_bytes, labels: Labels::new(), limits: None, parent: None }
    }
}

/// A snapshot that was itself restored from a backup.
#[derive(Debug, Clone, Copy)]
pub struct RestoredParent<'a> {
    /// The id of its volume.
    pub volume: u64,
    /// Its id.
    pub snapshot: u64,
    /// The backup whose content the snapshot has. It must match exactly, because the restore skips
    /// the blocks that are equal in both backups.
    pub index: &'a Index,
}

/// When a restore copies its data.
#[derive(Debug, Clone, Copy)]
pub enum RestoreMode<'a> {
    /// Before the volume is usable.
    Eager(&'a Throttle),
    /// On demand, and by a hydrate task (ADR 0016).
    Lazy {
        /// The name by which clients know the repository.
        repository: &'a str,
        /// The task's bytes per second, or 0 for no limit. `None` queues no task.
        hydrate: Option<u64>,
    },
}

/// Hooks through which the caller of a restore finds its staging volume again after a crash. A
/// driver gives the volume's name a tag, records the volume's id in a note, or both.
pub trait RestoreDriver: Debug + Sync {
    /// The hexadecimal suffix for the staging volume's name, by which a later attempt finds the
    /// volume. The same suffix must never be used for two different backups.
    fn tag(&self) -> Option<String> {
        None
    }

    /// Whether to reuse `volume`, which has the staging name but was never passed to
    /// [`Self::note`]. An earlier attempt may have left it behind.
    fn adopts(&self, volume: &m::Volume) -> bool {
        self.tag().is_some() && !(volume.attached && volume.owner.is_some())
    }

    /// Remembers the staging volume, before anything is written to it.
    fn note<'a>(&'a self, _volume: Option<&'a m::Volume>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// The id of the staging volume that was last passed to [`Self::note`], if any.
    fn noted(&self) -> Option<u64> {
        None
    }

    /// Fails if another process has taken over.
    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Called when more bytes of the backup's size are done. A lazy restore reports no progress.
    fn advance(&self, _bytes: u64) {}
}

/// The result of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The volume that has the content.
    pub volume: m::Volume,
    /// In place: the snapshot in the trash that holds the former content.
    pub undo: Option<String>,
    /// As in [`RestoreReport`].
    pub read_bytes: u64,
    /// As in [`RestoreReport`].
    pub written_bytes: u64,
    /// The task that fills a lazy volume.
    pub hydrate_task: Option<u64>,
    /// A warning for the user if a lazy restore could not pin its backup.
    pub warning: Option<String>,
}

/// A restore whose staging volume is ready, but has not yet become the target volume.
#[derive(Debug)]
pub struct Staged {
    /// The staging volume.
    pub volume: m::Volume,
    pub(crate) result: Restored,
}

impl Restore<'_> {
    /// Stages and commits. After a failure it tries to discard the staging volume.
    pub fn run(&self) -> BoxFuture<'_, Result<Restored>> {
        Box::pin(async {
            let done = async { self.commit(self.stage().await?).await }.await;
            if done.is_err()
                && let Err(left) = self.discard().await
            {
                tracing::warn!(target: "controlpath", why = chain(&left), "a staging volume may be left");
            }
            done
        })
    }

    /// Gives a staging volume the backup's content. After a failure, call this again or discard the
    /// staging volume. If the backup turns out to be damaged, it is marked as damaged.
    pub fn stage(&self) -> BoxFuture<'_, Result<Staged>> {
        Box::pin(async {
            let staged = self.try_to_stage().await;
            if staged.as_ref().is_err_and(RestoreError::is_damage) {
                self.repo.mark_damaged(&self.index.key()).await;
            }
            staged
        })
    }

    /// Gives the target its content in one step. Fails if its name is taken, or if it is in use.
    pub fn commit(&self, staged: Staged) -> BoxFuture<'_, Result<Restored>> {
        Box::pin(async move {
            let Staged { volume, result } = staged;
            self.staging().check(&volume).await?;
            let source = self.staging().selector(&volume);
            let restored = match &self.target {
                RestoreTarget::New(new) => {
                    let action = format!("rename {source} to {}", new.path);
                    let new_path = new.path.to_string();
                    let request =
                        m::RenameVolumeRequest { path: source, new_path, create_parents: false };
                    let volume = self.mds().rename_volume(request).await.context(action)?;
                    Restored { volume, ..result }
                }
                RestoreTarget::InPlace { volume: id } => {
                    let request = m::ReplaceContentRequest {
                        path: id_text(*id),
                        source,
                        name: format!("backup-{}", self.index.id),
                        size_bytes: self.size_bytes(),
                    };
                    let done = self.mds().replace_content(request).await;
                    let m::RolledBack { volume, undo } = done.context("replace its content")?;
                    Restored { volume: volume.unwrap_or_default(), undo, ..result }
                }
            };
            failpoint::hit("restore-renamed");
            Ok(restored)
        })
    }

    /// Deletes the staging volume. Does nothing after a commit, even one whose answer was lost.
    pub fn discard(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let Some(volume) = self.staging().find().await? else { return Ok(()) };
            self.staging().delete(&volume).await
        })
    }

    fn mds(&self) -> &MdsClient {
        self.cluster.mds()
    }

    fn staging(&self) -> Staging<'_> {
        Staging { mds: self.mds(), target: &self.target, driver: self.driver }
    }

    fn sector_bytes(&self) -> u32 {
        match &self.target {
            RestoreTarget::New(NewVolume { sector_bytes: Some(bytes), .. }) => *bytes,
            _ => self.index.sector_bytes,
        }
    }

    fn size_bytes(&self) -> u64 {
        self.index.size_bytes.max(1).next_multiple_of(self.sector_bytes().max(1).into())
    }

    /// The backing backup of a lazy volume.
    fn backing(&self) -> Result<Option<m::BackupParent>> {
        let RestoreMode::Lazy { repository, .. } = self.mode else { return Ok(None) };
        Ok(Some(parent_of(self.index, repository, self.repo.as_of_unix_ms())?))
    }

    async fn try_to_stage(&self) -> Result<Staged> {
        let unlimited = Throttle::new(0);
        let throttle = if let RestoreMode::Eager(given) = self.mode { given } else { &unlimited };
        let mut copier = Copier::new(self.repo, self.index, throttle);
        let volume = match &self.target {
            RestoreTarget::New(new) => Box::pin(self.stage_new(new, &mut copier)).await?,
            RestoreTarget::InPlace { volume } => {
                let staged = Box::pin(self.stage_in_place(*volume, &mut copier)).await;
                if let Some(former) = copier.former.take() {
                    // A failed detach is harmless, because a read-only attach leaves no state in
                    // the MDS.
                    let _ = former.detach().await;
                }
                staged?
            }
        };
        let RestoreReport { read_bytes, written_bytes } = copier.report();
        let mut result = Restored { read_bytes, written_bytes, ..Restored::default() };
        if let RestoreMode::Lazy { repository, hydrate } = self.mode {
            result.warning = self.keep_backup().await?;
            if let Some(throttle) = hydrate {
                let task =
                    m::HydrateTask { volume: volume.path.clone(), layer: volume.layer, throttle };
                let request = Work::Hydrate(task).request(repository.to_owned(), vec![]);
                let made = self.mds().create_service_task(request).await;
                result.hydrate_task = Some(made.context("queue the hydrate task")?.id);
            }
        }
        failpoint::hit("restore-filled");
        Ok(Staged { volume, result })
    }

    async fn stage_new<'c>(
        &self,
        new: &NewVolume<'c>,
        copier: &mut Copier<'c, Volume>,
    ) -> Result<m::Volume> {
        refuse_existing(self.mds(), &new.path).await?;
        let parent = new.parent.filter(|RestoredParent { index, .. }| {
            index.size_bytes <= self.size_bytes()
                && index.sector_bytes == self.sector_bytes()
                && index.data_key() == self.index.data_key()
        });
        copier.parent = parent.map(|parent| parent.index);
        let is_lazy = matches!(self.mode, RestoreMode::Lazy { .. });
        let fits = |left: &m::Volume| {
            left.size_bytes == self.size_bytes()
                && left.sector_bytes == self.sector_bytes()
                && left.data_key() == self.index.data_key()
                && left.parent_snapshot == parent.map_or(0, |parent| parent.snapshot)
                && is_lazy == left.backup.as_ref().is_some_and(|b| b.layer == left.layer)
        };
        let volume = match self.resume(fits).await? {
            Some(volume) => volume,
            None => self.create(new, parent).await?,
        };
        self.fill(&volume, copier).await?;
        if new.limits.is_some() {
            let path = volume.path.clone();
            let request = m::SetVolumeLimitsRequest { path, limits: new.limits };
            self.mds().set_volume_limits(request).await.context("set its limits")?;
        }
        let origin = Some(self.index.origin());
        let request = m::SetOriginRequest { volume: volume.id, snapshot: 0, origin };
        match self.mds().set_origin(request).await {
            // A tenant's operator may not set an origin, because it could claim another tenant's
            // disk id. The restore succeeds without one.
            Err(e) if e.kind == MdsErrorKind::Denied => Ok(volume),
            set => set.context("record its origin").map(|_| volume),
        }
    }

    async fn stage_in_place(&self, id: u64, copier: &mut Copier<'_, Volume>) -> Result<m::Volume> {
        let old = replaceable(self.mds(), &id_text(id)).await?;
        if old.sector_bytes != self.sector_bytes() {
            let backup = self.sector_bytes();
            return Err(RestoreError::SectorSize { backup, volume: old.sector_bytes });
        }
        if old.data_key() != self.index.data_key() {
            return Err(RestoreError::OtherEncryption);
        }
        // Do not reuse blocks of a volume that is still being lazily restored: reading them would
        // fetch them from its backup, which may be damaged.
        if old.backup.is_none() {
            copier.former = Some(self.open(&id_text(id), OpenMode::ReadOnly).await?);
        }
        let mut resumed = self.resume(|left| self.driver.noted() == Some(left.id)).await?;
        let mut base = match (&resumed, &copier.former) {
            (None, Some(former)) => base::choose(self.mds(), copier, &old, former).await?,
            _ => ContentBase::Head,
        };
        loop {
            let volume = match resumed.take() {
                Some(volume) => volume,
                None => self.create_beside(&old, base).await?,
            };
            match self.fill(&volume, copier).await {
                Err(RestoreError::Transfer(error)) => {
                    base = base::after(base, &error).ok_or(error)?;
                    self.start_over(&volume).await?;
                }
                filled => return filled.map(|()| volume),
            }
        }
    }

    /// Returns the staging volume of an earlier attempt if it `fits`. Otherwise deletes it.
    async fn resume(&self, fits: impl Fn(&m::Volume) -> bool) -> Result<Option<m::Volume>> {
        let Some(left) = self.staging().find().await? else { return Ok(None) };
        if !fits(&left) {
            return self.start_over(&left).await.map(|()| None);
        }
        self.driver.note(Some(&left)).await?;
        Ok(Some(left))
    }

    async fn start_over(&self, volume: &m::Volume) -> Result<()> {
        self.staging().delete(volume).await?;
        self.driver.note(None).await
    }

    async fn create(
        &self,
        new: &NewVolume<'_>,
        parent: Option<RestoredParent<'_>>,
    ) -> Result<m::Volume> {
        self.driver.check().await?;
        let path = self.staging().path_for(new.path.as_str());
        // This label is a setting of the volume. Unlike other labels, it cannot make a policy or a
        // VM mistake the new volume for the original.
        let mut labels = new.labels.clone();
        if let Some(value) = self.index.settings.labels().get(DETECT_ZEROES_LABEL) {
            labels.insert(DETECT_ZEROES_LABEL.to_owned(), value.clone());
        }
        let wish = m::CreateVolumeRequest {
            path: path.clone(),
            size_bytes: self.size_bytes(),
            create_parents: true,
            pool: if new.pool.is_empty() { DEFAULT_POOL } else { &new.pool }.to_owned(),
            limits: None,
            sector_bytes: self.sector_bytes(),
            labels,
            key: self.index.wrapped_key().cloned(),
        };
        let made = match (self.backing()?, parent) {
            (None, None) => self.mds().create_volume(wish).await,
            (None, Some(parent)) => {
                let request = m::CloneVolumeRequest {
                    path: id_text(parent.volume),
                    source_snapshot: id_text(parent.snapshot),
                    new_path: wish.path,
                    create_parents: true,
                    size_bytes: Some(wish.size_bytes),
                    labels: wish.labels,
                    pool: String::new(),
                };
                self.mds().clone_volume(request).await
            }
            (backup, parent) => {
                let parent_snapshot = parent.map_or(0, |parent| parent.snapshot);
                let request =
                    m::CreateLazyVolumeRequest { volume: Some(wish), backup, parent_snapshot };
                self.mds().create_lazy_volume(request).await
            }
        };
        self.note_created(path, made).await
    }

    async fn create_beside(&self, old: &m::Volume, base: ContentBase) -> Result<m::Volume> {
        self.driver.check().await?;
        let path = self.staging().path_for(&old.path);
        let request = m::StageContentRequest {
            path: id_text(old.id),
            new_path: path.clone(),
            base: base.into(),
            size_bytes: self.size_bytes(),
            backup: self.backing()?,
        };
        self.note_created(path, self.mds().stage_content(request).await).await
    }

    async fn note_created(
        &self,
        path: String,
        made: Result<m::Volume, MdsCallError>,
    ) -> Result<m::Volume> {
        if made.as_ref().is_err_and(|e| e.kind == MdsErrorKind::AlreadyExists) {
            return Err(RestoreError::StagingTaken { path });
        }
        let volume = made.context(format!("create volume {path}"))?;
        failpoint::hit("restore-created");
        self.driver.note(Some(&volume)).await?;
        failpoint::hit("restore-noted");
        Ok(volume)
    }

    async fn open(&self, selector: &str, mode: OpenMode) -> Result<Volume> {
        let name = VolumeRef::parse(selector)?;
        Ok(Volume::open_stored(self.cluster, &name, mode, self.index.data_key()).await?)
    }

    /// Copies the data of an eager restore. The attach fences an earlier attempt.
    async fn fill(&self, staging: &m::Volume, copier: &Copier<'_, Volume>) -> Result<()> {
        if matches!(self.mode, RestoreMode::Lazy { .. }) {
            return Ok(());
        }
        self.staging().check(staging).await?;
        let selector = self.staging().selector(staging);
        let volume = self.open(&selector, OpenMode::ReadWrite { steal: true }).await?;
        let advance = |bytes| self.driver.advance(bytes);
        if let Err(error) = Box::pin(copier.copy_to(&volume, &advance)).await {
            let _ = volume.detach().await;
            return Err(error.into());
        }
        // If a copyset was salvaged (recovered after losing replicas) during the copy, written
        // pages may be lost. A salvage also ends our attach, so this call then fails, and the
        // incomplete volume is never marked as filled.
        let marked = across_outage(|| volume.mark_filled()).await;
        marked.context(format!("complete {}", staging.path))?;
        let detached = across_outage(|| async { volume.detach().await.map_err(|e| e.0) }).await;
        detached.context(format!("detach {}", staging.path))
    }

    /// Pins the backing backup of a new lazy volume, so that it is not removed. Returns a warning
    /// if the repository does not accept the pin.
    async fn keep_backup(&self) -> Result<Option<String>> {
        use RepoErrorKind::{Denied, NoCreateIfAbsent, NoSpace};
        let id = self.index.id;
        let request = m::ListBackupParentsRequest { after: u64::MAX, limit: 1 };
        let list = self.mds().list_backup_parents(request).await.context("identify the cluster")?;
        let warning = match self.repo.pin(id, &list.cluster).await {
            // Only warn, because disaster recovery must work with a read-only repository.
            Err(e) if matches!(e.kind, Denied | NoCreateIfAbsent | NoSpace) => Some(format!(
                "other clusters can remove backup {id} while the volume needs it: {}",
                chain(&e)
            )),
            pinned => pinned.map(|()| None)?,
        };
        // Check that the backup still exists, because a concurrent removal may have looked for
        // dependent volumes just before ours was created.
        self.repo.refuse_removed(id).await?;
        Ok(warning)
    }
}

/// Fails if a new volume's name is taken, before gigabytes are copied. The commit checks again.
async fn refuse_existing(mds: &MdsClient, path: &VolumePath) -> Result<()> {
    let found = stat(mds, path.as_str()).await?;
    found.map_or(Ok(()), |volume| Err(RestoreError::Exists { path: volume.path }))
}

/// Looks up the volume for a restore in place. Fails if it is missing or in use.
pub async fn replaceable(mds: &MdsClient, volume: &str) -> Result<m::Volume> {
    let found = mds.stat_volume(m::StatVolumeRequest { path: volume.to_owned() }).await;
    let old = found.context(format!("look up volume {volume}"))?;
    let state = match &old.migration {
        Some(m::Migration { to, .. }) => format!("migrating to {to}; shut its guest down first"),
        None if old.attached => {
            let by = match old.owner.as_ref().and_then(m::Owner::parsed) {
                Some(owner) => format!("{} and belongs to {owner}", old.attached_by),
                None => old.attached_by,
            };
            ogee_proto::attached_text(&old.path, &by, old.client_gone)
        }
        None => return Ok(old),
    };
    Err(RestoreError::InUse { path: old.path, state })
}

/// Retries an idempotent call while the MDS is unavailable, for up to [`OUTAGE_MAX`].
async fn across_outage<F: Future<Output = Result<(), MdsCallError>>>(
    call: impl Fn() -> F,
) -> Result<(), MdsCallError> {
    let began = clock::now();
    loop {
        match call().await {
            Err(e) if e.kind.passes() && began.elapsed() < OUTAGE_MAX => {}
            done => return done,
        }
        tokio::time::sleep(OUTAGE_PAUSE).await;
    }
}
