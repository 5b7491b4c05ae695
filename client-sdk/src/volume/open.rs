//! Attaches a volume: asks the MDS, checks its grant and starts the background tasks.
//!
//! Invariant: no IO is sent on a grant that was not checked.

use super::Volume;
use crate::attachment::{AttachInfo, Attachment};
use crate::backed::attach as backup_attach;
use crate::backed::source::UnknownRepository;
use crate::block_device::SnapshotPosition;
use crate::cluster::Cluster;
use crate::mds_client::MdsCallError;
use crate::path::layout::LayoutCache;
use crate::path::session::ClientSession;
use crate::watch as control;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq};
use ogee_common::limits::{ANCESTRY_DEPTH_MAX, PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_proto::data::{Ancestor, LIVE_READ_SEQ};
use ogee_proto::mds::{AttachGrant, AttachVolumeRequest};
use ogee_proto::volume_limits;
use std::sync::Arc;

/// How to open a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read and write; raises the fence against every earlier writer.
    ReadWrite {
        /// Take it from another client that has it attached.
        steal: bool,
    },
    /// Read and write, continuing this client's attach. The MDS refuses (`attached`, `fenced`)
    /// unless this client currently has the volume.
    Resume,
    /// Like `ReadWrite`, for a caller with cached data. The MDS refuses (`attached`, `fenced`) if
    /// another client has attached the volume for writing since `epoch`.
    ReadWriteAfter {
        /// The last attach that the caller knows of.
        epoch: AttachEpoch,
        /// Take the volume from the client of that attach.
        steal: bool,
    },
    /// Read a snapshot, or the live volume while others may write it.
    ReadOnly,
}

/// Why a volume could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The MDS refused; the source says why (`not-found`, `attached`, ...).
    #[error("attach {volume}")]
    Attach {
        /// The requested name.
        volume: String,
        /// The refusal.
        source: MdsCallError,
    },
    /// A snapshot cannot be written.
    #[error("{volume} is a snapshot; open it read-only or clone it")]
    SnapshotIsReadOnly {
        /// The requested name.
        volume: String,
    },
    /// The volume needs a backup in a repository that this process cannot access. The volume was
    /// not attached, or has been detached again.
    #[error("{volume} has a backing backup that this process cannot read")]
    NoRepository {
        /// The requested name.
        volume: String,
        /// The repository.
        source: UnknownRepository,
    },
    /// The MDS returned an invalid grant. No IO was sent.
    #[error("the MDS granted an attach of {volume} with a bad {field}")]
    BadGrant {
        /// The requested name.
        volume: String,
        /// The invalid field.
        field: &'static str,
    },
}

pub(crate) type OpenResult<T> = Result<T, OpenError>;

/// `name` with the volume's current path from the grant.
fn called_now(name: &VolumeRef, grant: &AttachGrant) -> VolumeRef {
    let path = grant.volume.as_ref().and_then(|volume| VolumePath::parse(&volume.path).ok());
    VolumeRef { path: path.unwrap_or_else(|| name.path.clone()), snapshot: name.snapshot.clone() }
}

impl Volume {
    /// Attaches a volume or snapshot. Connects to chunkservers on demand. A second `open` for
    /// writing through the same [`Cluster`] fences the first even without `steal`, because the MDS
    /// sees the same client.
    pub async fn open(cluster: &Cluster, volume: &VolumeRef, mode: OpenMode) -> OpenResult<Self> {
        Self::open_as(cluster, None, volume, mode).await
    }

    /// Like [`Volume::open`], but identifies the volume by id; `last_name` is its last known name.
    /// This keeps a rename from making the caller open, or steal, the wrong volume.
    pub async fn open_known(
        cluster: &Cluster,
        volume: VolumeId,
        last_name: &VolumeRef,
        mode: OpenMode,
    ) -> OpenResult<Self> {
        Self::open_as(cluster, Some(volume), last_name, mode).await
    }

    async fn open_as(
        cluster: &Cluster,
        number: Option<VolumeId>,
        volume: &VolumeRef,
        mode: OpenMode,
    ) -> OpenResult<Self> {
        let name = volume.to_string();
        if volume.snapshot.is_some() && mode != OpenMode::ReadOnly {
            return Err(OpenError::SnapshotIsReadOnly { volume: name });
        }
        let request = AttachVolumeRequest {
            path: volume.path.to_string(),
            snapshot: volume.snapshot.clone().unwrap_or_default(),
            read_only: mode == OpenMode::ReadOnly,
            steal: matches!(
                mode,
                OpenMode::ReadWrite { steal: true } | OpenMode::ReadWriteAfter { steal: true, .. }
            ),
            after_epoch: match mode {
                OpenMode::ReadWriteAfter { epoch, .. } => Some(epoch.0),
                _ => None,
            },
            resume: mode == OpenMode::Resume,
            client: cluster.0.client,
            description: cluster.0.config.description.clone(),
            reads_backups: cluster.0.config.backups.is_some(),
            volume: number.map_or(0, |number| number.0),
        };
        if mode != OpenMode::ReadOnly {
            Box::pin(backup_attach::check_before_attach(cluster, number, volume)).await?;
        }
        let attach = cluster.mds().attach_volume(request);
        let grant =
            attach.await.map_err(|source| OpenError::Attach { volume: name.clone(), source })?;
        cluster.0.routes.remove_chunkservers(&grant.lost_chunkservers);
        let volume = &called_now(volume, &grant);
        let bad = |field| OpenError::BadGrant { volume: name.clone(), field };
        let below = backup_attach::of(cluster, &grant, &name);
        if matches!(below, Err(OpenError::NoRepository { .. })) {
            backup_attach::release_grant(cluster, &grant).await;
        }
        let below = below?;
        let mut volume = Self::with_grant(cluster, volume, mode, &grant).map_err(bad)?;
        if let Some(below) = below {
            volume.backup = Some(below.lazy.clone());
            below.start(&volume.at, &volume.session);
        }
        volume.at.limit(volume_limits(grant.volume.as_ref().and_then(|v| v.limits.as_ref())));
        if !volume.at.is_read_only() {
            control::start(&volume.at, volume.backup.as_ref());
        }
        // With the whole layout, a later MDS outage does not affect IO.
        volume.at.spawn(control::load_layout(Arc::downgrade(&volume.at)));
        Ok(volume)
    }

    /// Checks a grant; the error names the field that is wrong.
    fn with_grant(
        cluster: &Cluster,
        name: &VolumeRef,
        mode: OpenMode,
        grant: &AttachGrant,
    ) -> Result<Self, &'static str> {
        let volume = grant.volume.as_ref().filter(|v| v.id != 0).ok_or("volume")?;
        let writes = mode != OpenMode::ReadOnly;
        let sector_bytes =
            if volume.sector_bytes == 0 { SECTOR_BYTES } else { volume.sector_bytes };
        let identity: [u8; 16] = grant.cluster.as_ref().try_into().map_err(|_| "cluster")?;
        let bad = [
            (grant.layer == 0, "layer"),
            (grant.seq == 0, "seq"),
            ((grant.epoch != 0) != writes, "epoch"),
            (
                grant.size_bytes > VOLUME_BYTES_MAX
                    || !grant.size_bytes.is_multiple_of(SECTOR_BYTES.into()),
                "size",
            ),
            (![SECTOR_BYTES, PAGE_BYTES].contains(&sector_bytes), "sector size"),
            (grant.ancestry.len() > ANCESTRY_DEPTH_MAX, "ancestry"),
            (grant.ancestry.iter().any(|a| a.layer == 0), "ancestry"),
        ];
        if let Some((_, field)) = bad.into_iter().find(|(is_bad, _)| *is_bad) {
            return Err(field);
        }
        let live_reader = !writes && name.snapshot.is_none();
        let seq = if live_reader { LIVE_READ_SEQ } else { VolumeSeq(grant.seq) };
        let layer = LayerId(grant.layer);
        let parent = |a: &ogee_proto::mds::Ancestor| Ancestor {
            layer: LayerId(a.layer),
            seq: VolumeSeq(a.seq),
        };
        let position = |Ancestor { layer, seq }| SnapshotPosition { layer, seq };
        let info = AttachInfo {
            name: name.clone(),
            volume: VolumeId(volume.id),
            layer,
            epoch: AttachEpoch(grant.epoch),
            sector_bytes,
            salvaged_at: grant.salvaged_at.iter().map(parent).map(position).collect(),
        };
        let chain = grant.ancestry.iter().map(parent).collect();
        let layout = match name.snapshot {
            Some(_) => LayoutCache::of_snapshot(layer, seq),
            None => LayoutCache::new(layer, live_reader.then_some(info.volume)),
        };
        let at = Attachment::new(cluster.0.clone(), info, chain, layout, seq, grant.size_bytes);
        at.ticket.set(grant.ticket.clone());
        cluster.0.volumes.add(&at);
        let session = ClientSession::new(
            identity,
            cluster.0.config.network.clone(),
            cluster.0.config.workload,
        );
        Ok(Self { at, backup: None, session, serial: None })
    }
}
