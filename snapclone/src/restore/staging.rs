//! The staging volume holds a restore's data until all of it is there.
//!
//! When the restore of a new volume commits, the staging volume is renamed and keeps its id. Each
//! step therefore checks the id, but addresses the volume by its temporary name. If it used the id,
//! a stalled process could later take the finished volume away from its guest. In a restore in
//! place, the staging volume's id disappears at the commit, so using the id is safe.

use super::{CallContext, RestoreDriver, RestoreError, RestoreTarget, Result};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::name::{id_text, staging_path};
use ogee_proto::{MdsErrorKind, mds as m};

/// Finds and deletes the staging volume of one restore. This needs no repository.
#[derive(Clone, Copy)]
pub(crate) struct Staging<'a> {
    pub(crate) mds: &'a MdsClient,
    pub(crate) target: &'a RestoreTarget<'a>,
    pub(crate) driver: &'a dyn RestoreDriver,
}

impl Staging<'_> {
    /// The temporary name for the volume at `path`.
    pub(super) fn path_for(self, path: &str) -> String {
        staging_path(path, self.driver.tag().as_deref())
    }

    /// The name or id by which MDS calls address the staging volume.
    pub(super) fn selector(self, volume: &m::Volume) -> String {
        match self.target {
            RestoreTarget::New(_) => volume.path.clone(),
            RestoreTarget::InPlace { .. } => id_text(volume.id),
        }
    }

    /// The staging volume, if this restore has one.
    pub(crate) async fn find(self) -> Result<Option<m::Volume>> {
        let selector = match (self.target, self.driver.noted()) {
            (RestoreTarget::New(new), _) => self.path_for(new.path.as_str()),
            (RestoreTarget::InPlace { .. }, Some(id)) => id_text(id),
            (RestoreTarget::InPlace { volume }, None) => {
                let Some(old) = stat(self.mds, &id_text(*volume)).await? else { return Ok(None) };
                self.path_for(&old.path)
            }
        };
        let is_ours = |v: &m::Volume| self.driver.noted() == Some(v.id) || self.driver.adopts(v);
        Ok(stat(self.mds, &selector).await?.filter(is_ours))
    }

    /// Fails unless `volume` is still the staging volume, and this process still in charge.
    pub(super) async fn check(self, volume: &m::Volume) -> Result<()> {
        self.driver.check().await?;
        if self.find().await?.is_some_and(|found| found.id == volume.id) {
            return Ok(());
        }
        Err(RestoreError::StagingGone { path: volume.path.clone() })
    }

    /// Deletes the staging volume that [`Self::find`] returned, even if an interrupted copy still
    /// has it attached.
    pub(crate) async fn delete(self, volume: &m::Volume) -> Result<()> {
        self.driver.check().await?;
        let path = self.selector(volume);
        let request = m::DeleteVolumeRequest { path: path.clone() };
        let deleted = match self.mds.take_and_delete_volume(request).await {
            // The operator role may not delete volumes permanently, so move the volume to the trash
            // instead.
            Err(e) if e.kind == MdsErrorKind::Denied => {
                self.mds.trash_volume(m::TrashVolumeRequest { path, take: true }).await
            }
            deleted => deleted,
        };
        if_found(deleted).context(format!("delete {}", volume.path)).map(drop)
    }
}

/// Looks up a volume by its path or as `id:N`.
pub(crate) async fn stat(mds: &MdsClient, volume: &str) -> Result<Option<m::Volume>> {
    let found = mds.stat_volume(m::StatVolumeRequest { path: volume.to_owned() }).await;
    if_found(found).context(format!("look up volume {volume}"))
}

fn if_found<T>(answer: Result<T, MdsCallError>) -> Result<Option<T>, MdsCallError> {
    match answer {
        Err(e) if e.kind == MdsErrorKind::NotFound => Ok(None),
        answer => answer.map(Some),
    }
}
