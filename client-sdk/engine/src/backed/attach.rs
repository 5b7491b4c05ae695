//! Validates and opens the backup below a newly attached volume, and starts its background tasks.
//!
//! Used by `volume/open.rs`; the IO is in `device.rs`. Invariants: a grant is rejected unless its
//! backup belongs to its layer or to an ancestor. If this process cannot read the backup, it
//! does not attach. If it finds out only from the grant, it detaches before doing any IO.

use crate::attachment::Attachment;
use crate::attachment::types::{OpenError, OpenResult};
use crate::backed::fetch::LazyBackup;
use crate::backed::hidden_parent::HiddenParent;
use crate::backed::prefetch;
use crate::backup_source::{BackupParent, can_read};
use crate::cluster::Cluster;
use crate::session::ClientSession;
use ogee_common::id::VolumeId;
use ogee_common::name::VolumeRef;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{
    self, AttachGrant, DetachVolumeRequest, FindVolumeRequest, StatVolumeRequest,
};
use std::sync::Arc;
use tokio::sync::mpsc;

/// The backup below an attach, and the queue of blocks offered for copy-up.
pub(crate) struct AttachedBackup {
    pub(crate) lazy: Arc<LazyBackup>,
    offers: mpsc::Receiver<u64>,
}

/// Checks that this process can read the volume's backup before a write attach fences the current
/// writer. The grant is checked again later, because the name may pass to another volume.
pub(crate) async fn check_before_attach(
    cluster: &Cluster,
    number: Option<VolumeId>,
    name: &VolumeRef,
) -> OpenResult<()> {
    let opener = cluster.0.config.backups.as_ref();
    if opener.is_none() {
        // Nothing to check: this client has no repositories, so the MDS refuses it any volume that
        // still needs a backup.
        return Ok(());
    }
    let found = match number {
        Some(number) => {
            cluster
                .mds()
                .find_volume(FindVolumeRequest { volume: number.0, even_if_deleted: true })
                .await
        }
        None => cluster.mds().stat_volume(StatVolumeRequest { path: name.path.to_string() }).await,
    };
    let found = found.map_err(|source| OpenError::Attach { volume: name.to_string(), source })?;
    fetch_access(cluster, found.backup.as_ref(), &name.to_string()).await?;
    let readable = found.backup.as_ref().map_or(Ok(()), |message| can_read(opener, message));
    readable.map_err(|source| OpenError::NoRepository { volume: name.to_string(), source })
}

/// Asks the cluster for access to a backup's repository. It is no error here that the cluster does
/// not know the name, because opening the backup then reports that.
pub(crate) async fn fetch_access(
    cluster: &Cluster,
    backup: Option<&mds::BackupParent>,
    name: &str,
) -> OpenResult<()> {
    let Some((opener, backup)) = cluster.0.config.backups.as_ref().zip(backup) else {
        return Ok(());
    };
    match opener.fetch(cluster.mds(), &backup.repository).await {
        Err(source) if source.kind != MdsErrorKind::NotFound => {
            Err(OpenError::Attach { volume: name.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// Opens the backup below a granted volume, if there is one.
pub(crate) fn of(
    cluster: &Cluster,
    grant: &AttachGrant,
    name: &str,
) -> OpenResult<Option<AttachedBackup>> {
    let bad = |field| OpenError::BadGrant { volume: name.to_owned(), field };
    let Some(message) = &grant.backup else { return Ok(None) };
    let parent = BackupParent::of(message).map_err(bad)?;
    let mut layers = std::iter::once(grant.layer).chain(grant.ancestry.iter().map(|a| a.layer));
    let above = layers.position(|layer| layer == parent.layer.0);
    let hidden = HiddenParent::of(&grant.ancestry[above.ok_or_else(|| bad("backup layer"))?..]);
    // A client without repositories tells the MDS so when it attaches. A grant that names a backup
    // is therefore invalid for such a client.
    let opener = cluster.0.config.backups.as_ref().ok_or_else(|| bad("backup"))?;
    let no_access = |source| OpenError::NoRepository { volume: name.to_owned(), source };
    let source = opener.open(&parent).map_err(no_access)?;
    let (lazy, offers) = LazyBackup::new(parent, hidden, source, &cluster.0);
    Ok(Some(AttachedBackup { lazy, offers }))
}

impl AttachedBackup {
    /// Starts copying up offered blocks in a new session. Prefetches only for writers, which are
    /// guests; other clients read a volume once from start to end.
    pub(crate) fn start(self, at: &Arc<Attachment>, session: &ClientSession) {
        let weak = Arc::downgrade(at);
        let backup = Arc::downgrade(&self.lazy);
        at.spawn(prefetch::copy_up_offers(
            weak.clone(),
            backup,
            session.for_bulk_work(),
            self.offers,
        ));
        if !at.is_read_only() {
            at.spawn(prefetch::run(weak, self.lazy, session.for_bulk_work()));
        }
    }
}

/// Releases an unused attach.
pub(crate) async fn release_grant(cluster: &Cluster, grant: &AttachGrant) {
    let Some(volume) = grant.volume.as_ref().filter(|_| grant.epoch != 0) else { return };
    let request = DetachVolumeRequest { volume: volume.id, epoch: grant.epoch, unclean: false };
    if let Err(error) = cluster.mds().detach_volume(request).await {
        tracing::warn!(target: "controlpath", volume = volume.id, error = &error as &dyn std::error::Error, "release an attach");
    }
}
