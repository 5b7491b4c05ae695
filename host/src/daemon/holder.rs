//! Begins, resumes and releases the daemon's holders (`docs/internals/ownership.md`).
//!
//! Invariants: the caller saves a holder before it begins it, so the next daemon can resume or
//! release whatever the MDS has granted. A resume never takes a volume from another holder.

use super::spec::{Protocol, Spec};
use crate::error::{HostError, Result, VolumeStep};
use crate::open::{look_up_disk, native, open_disk, read_disk};
use crate::served::is_same_epoch;
use ogee_client::{AttachOptions, Cluster, GuestDisk, OpenMode, TakeOverAt};
use ogee_common::id::AttachEpoch;
use ogee_common::name::VolumeRef;
use ogee_common::owner::{DiskId, Owner};
use ogee_common::rng;
use ogee_os::error::ErrorKind;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{HolderRequest, MigrationState};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU64;

/// How a new holder gets its volume. See [`super::protocol::Attach`].
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenRequest {
    pub steal: bool,
    pub owner: Option<Owner>,
    pub boot: Option<AttachEpoch>,
    pub migrations: u64,
}

/// The identity under which one guest process on this host attaches a volume. It is saved in the
/// state file, so that a restarted daemon can resume the attach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Holder {
    pub id: u64,
    /// The value that a reconnecting hypervisor's identity stamp must match. It is `id`, or the
    /// stamp of the socket's previous holder if no other writer came in between (`served.rs`).
    pub stamp: u64,
    pub owner: Option<Owner>,
    /// Whether it began as the destination of a migration.
    pub incoming: bool,
    /// The epoch of the last attach that we know of, or 0.
    pub epoch: AttachEpoch,
    /// The volume's boot epoch, once the MDS has answered.
    pub boot: Option<AttachEpoch>,
    /// How often its guest has migrated.
    #[serde(default)]
    pub migrations: u64,
}

impl Holder {
    pub(super) fn new(request: &OpenRequest, incoming: bool) -> Self {
        let OpenRequest { owner, migrations, .. } = request.clone();
        let id = rng::nonzero_u64();
        Self { id, stamp: id, owner, incoming, epoch: AttachEpoch(0), boot: None, migrations }
    }

    /// Whether this is a migration's destination that is not known to have taken over yet.
    pub(super) const fn awaits_guest(&self) -> bool {
        self.incoming && self.epoch.0 == 0
    }

    fn options(&self, boot: Option<AttachEpoch>) -> AttachOptions {
        let holder = NonZeroU64::new(self.id);
        AttachOptions {
            owner: self.owner.clone(),
            holder,
            boot,
            migrations: self.migrations,
            last_epoch: self.epoch,
            for_mirror: false,
        }
    }

    /// Opens the volume for writing or, for an incoming holder, records its migration at the MDS.
    pub(super) async fn begin(
        &mut self,
        cluster: &Cluster,
        spec: &Spec,
        name: &VolumeRef,
        request: &OpenRequest,
    ) -> Result<GuestDisk> {
        let options = self.options(request.boot);
        if !self.incoming {
            let mode = OpenMode::ReadWrite { steal: request.steal };
            let volume = open_disk(cluster, spec.disk, name, mode, &options).await?;
            return Ok(spec.with_serial(volume).into());
        }
        let reader = read_disk(cluster, spec.disk, name).await?;
        let begun = reader.begin_migration(&options).await;
        let begun = begun.map_err(|e| HostError::open(VolumeStep::Migrate, name, e))?;
        self.boot = Some(AttachEpoch(begun.boot_epoch));
        // Open the volume again, because its size and layer could still change until the migration
        // was recorded.
        self.incoming(cluster, spec, name).await
    }

    /// Opens the disk as incoming: read-only, until it takes over from the source.
    pub(super) async fn incoming(
        &self,
        cluster: &Cluster,
        spec: &Spec,
        name: &VolumeRef,
    ) -> Result<GuestDisk> {
        let reader = spec.with_serial(read_disk(cluster, spec.disk, name).await?);
        let take_over_at = match spec.protocol {
            Protocol::VhostUser => TakeOverAt::GuestStart,
            Protocol::Nbd => TakeOverAt::FirstWrite,
        };
        Ok(GuestDisk::incoming(reader, self.options(None), take_over_at).await)
    }

    /// Continues where the last daemon has stopped. Returns `None` if the holder has lost the
    /// volume.
    pub(super) async fn resume(
        &self,
        cluster: &Cluster,
        spec: &Spec,
        name: &VolumeRef,
    ) -> Result<Option<GuestDisk>> {
        if self.awaits_guest() {
            let volume = native(cluster, spec.disk, name).await?.volume.0;
            let request = HolderRequest { volume, holder: self.id };
            let checked = cluster.mds().check_migration(request).await;
            let state = checked.map_err(|e| HostError::mds(VolumeStep::Migrate, name, e))?.state();
            if matches!(state, MigrationState::SourceAttached | MigrationState::SourceDetached) {
                return self.incoming(cluster, spec, name).await.map(Some);
            }
        }
        let open = |mode, boot| async move {
            match open_disk(cluster, spec.disk, name, mode, &self.options(boot)).await {
                Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
                opened => opened.map(|volume| Some(spec.with_serial(volume).into())),
            }
        };
        if let Some(disk) = open(OpenMode::Resume, self.boot).await? {
            return Ok(Some(disk));
        }
        // The resume fails if the previous daemon detached the unused volume when it stopped.
        // Attach anew in that case, provided that no other client has attached since. Passing the
        // boot epoch ensures that none does between this lookup and our open.
        let found = look_up_disk(cluster, spec.disk, name).await?;
        let is_untouched = self.epoch.0 != 0
            && !found.attached
            && found.migration.is_none()
            && is_same_epoch(self.epoch, AttachEpoch(found.attach_epoch))
            && found.boot_epoch <= self.epoch.0;
        if !is_untouched {
            return Ok(None);
        }
        open(OpenMode::ReadWrite { steal: false }, Some(AttachEpoch(found.boot_epoch))).await
    }
}

/// A holder that is not served any more, but may still have an attach or a migration at the MDS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Leftover {
    pub disk: DiskId,
    pub holder: u64,
}

impl Leftover {
    /// Releases the holder at the MDS. Idempotent. Succeeds if the volume is deleted or no longer
    /// assigned to this host.
    pub(super) async fn release(self, cluster: &Cluster) -> Result<()> {
        let release = async {
            let volume = cluster.mds().native_disk(self.disk).await?.volume.0;
            cluster.mds().release_volume(HolderRequest { volume, holder: self.holder }).await
        };
        match release.await {
            Err(error) if !matches!(error.kind, MdsErrorKind::NotFound | MdsErrorKind::Denied) => {
                Err(HostError::mds(VolumeStep::Detach, &self.disk.selector(), error))
            }
            _ => Ok(()),
        }
    }
}
