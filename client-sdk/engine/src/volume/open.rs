//! Attaches a volume: asks the MDS, checks its grant and starts the background tasks.
//!
//! Invariant: no IO is sent on a grant that was not checked.

use crate::attachment::Attachment;
use crate::attachment::layout::LayoutCache;
use crate::attachment::types::{
    AttachInfo, AttachOptions, OpenError, OpenMode, OpenResult, lineage_of,
};
use crate::backed::attach as backup_attach;
use crate::backed::fetch::LazyBackup;
use crate::block_device::SnapshotPosition;
use crate::cluster::Cluster;
use crate::cluster::config::Workload;
use crate::cluster::routing::ReplicaAddr;
use crate::encryption::{DataKey, Keyring};
use crate::session::ClientSession;
use crate::volume::watch;
use futures_util::future::BoxFuture;
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::limits::{ANCESTRY_DEPTH_MAX, PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::name::{DETECT_ZEROES_LABEL, VolumePath, VolumeRef, id_text, parse_id};
use ogee_common::owner::{DiskId, cluster_prefix};
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Ancestor, LIVE_READ_SEQ};
use ogee_proto::mds::{AttachGrant, AttachVolumeRequest, FindVolumeRequest, StatVolumeRequest};
use std::sync::Arc;
use std::time::Duration;

/// How long bulk work waits before it loads the whole layout. A copy of a few changes finishes
/// sooner, and so never pays for loading the layout of a large volume.
const BULK_LAYOUT_DELAY: Duration = Duration::from_secs(5);

/// The current name of the volume or snapshot that was requested as `wanted`. A grant does not
/// contain a snapshot's name, so that part comes from `last_name` or the snapshot's id.
fn called_now(wanted: VolumeRef, last_name: &VolumeRef, grant: &AttachGrant) -> VolumeRef {
    let path = grant.volume.as_ref().and_then(|volume| VolumePath::parse(&volume.path).ok());
    // Opening a mirror's secondary grants the snapshot of its last complete sync.
    let round = (grant.snapshot != 0).then(|| id_text(grant.snapshot));
    VolumeRef {
        path: path.unwrap_or_else(|| last_name.path.clone()),
        snapshot: wanted.snapshot.map(|id| last_name.snapshot.clone().unwrap_or(id)).or(round),
    }
}

/// How an attach deals with encryption.
#[derive(Clone, Copy)]
pub(super) enum KeyChoice<'a> {
    /// If the volume is encrypted, find its key here.
    Find(&'a Keyring),
    /// The volume must have this key.
    Known(&'a DataKey),
    /// Pass data through without encrypting or decrypting it. The volume's data key must have this
    /// fingerprint; 0 means an unencrypted volume.
    Stored(u64),
}

/// Asks for a grant, and returns it with the key for its IO. The MDS refuses a request that does
/// not name the volume's data key, so a client without the key cannot fence the current writer.
async fn ask(
    cluster: &Cluster,
    request: AttachVolumeRequest,
    choice: KeyChoice<'_>,
    name: &str,
) -> OpenResult<(AttachGrant, Option<DataKey>)> {
    let mds = cluster.mds();
    let refused = |source| OpenError::Attach { volume: name.to_owned(), source };
    let attach = |data_key| mds.attach_volume(AttachVolumeRequest { data_key, ..request.clone() });
    let (mut data_key, mut key) = match choice {
        KeyChoice::Find(_) => (0, None),
        KeyChoice::Known(key) => (key.fingerprint(), Some(key.clone())),
        KeyChoice::Stored(data_key) => (data_key, None),
    };
    let mut answer = attach(data_key).await;
    if let KeyChoice::Find(keys) = choice
        && answer.as_ref().is_err_and(|error| error.kind == MdsErrorKind::NeedsKey)
    {
        let found = match request.volume {
            0 => mds.stat_volume(StatVolumeRequest { path: request.path.clone() }).await,
            volume => mds.find_volume(FindVolumeRequest { volume, even_if_deleted: true }).await,
        };
        if let Some(wrapped) = found.map_err(refused)?.key {
            let volume = name.to_owned();
            let locked = |source| OpenError::NeedsKey { volume, key: wrapped.to_string(), source };
            key = Some(keys.unlock(&wrapped).await.map_err(locked)?);
            data_key = wrapped.data_key;
        }
        answer = attach(data_key).await;
    }
    let grant = answer.map_err(refused)?;
    if grant.volume.as_ref().is_some_and(|volume| volume.data_key() != data_key) {
        return Err(OpenError::BadGrant { volume: name.to_owned(), field: "key" });
    }
    Ok((grant, key))
}

/// A granted attach whose background tasks run, and the session of its first handle.
pub(super) struct OpenedVolume {
    pub(super) at: Arc<Attachment>,
    pub(super) backup: Option<Arc<LazyBackup>>,
    pub(super) session: Arc<ClientSession>,
    pub(super) key: Option<DataKey>,
}

impl OpenedVolume {
    /// Attaches `disk`, or else the volume with this name.
    pub(super) fn open<'a>(
        cluster: &'a Cluster,
        disk: Option<DiskId>,
        volume: &'a VolumeRef,
        mode: OpenMode,
        options: &'a AttachOptions,
        key: KeyChoice<'a>,
    ) -> BoxFuture<'a, OpenResult<Self>> {
        Box::pin(async move {
            let name = volume.to_string();
            let disk = disk.or_else(|| DiskId::from_selector(volume));
            let refused = |source| OpenError::Attach { volume: name.clone(), source };
            let native = match disk {
                Some(disk) => Some(cluster.mds().native_disk(disk).await.map_err(refused)?),
                None => None,
            };
            let wanted = native.map_or_else(|| volume.clone(), DiskId::numbers);
            let number = parse_id(wanted.path.as_str()).map(VolumeId);
            if wanted.snapshot.is_some() && mode != OpenMode::ReadOnly {
                return Err(OpenError::SnapshotIsReadOnly { volume: name });
            }
            let opener = cluster.0.config.backups.as_ref();
            let request = AttachVolumeRequest {
                path: wanted.path.to_string(),
                snapshot: wanted.snapshot.clone().unwrap_or_default(),
                read_only: mode == OpenMode::ReadOnly,
                steal: mode == OpenMode::ReadWrite { steal: true },
                take_over: mode == OpenMode::TakeOver,
                cluster: native.map(|disk| disk.cluster),
                holder: options.holder.map_or(0, Into::into),
                owner: options.owner.clone().map(Into::into),
                boot_epoch: options.boot.map(|epoch| epoch.0),
                migrations: options.migrations,
                last_epoch: options.last_epoch.0,
                resume: mode == OpenMode::Resume,
                for_mirror: options.for_mirror,
                client: cluster.0.client,
                description: cluster.0.config.description.clone(),
                reads_backups: opener.is_some_and(|opener| opener.is_configured()),
                volume: number.map_or(0, |number| number.0),
                data_key: 0,
            };
            if mode != OpenMode::ReadOnly && request.reads_backups {
                backup_attach::check_before_attach(cluster, number, volume).await?;
            }
            let mut answer = ask(cluster, request.clone(), key, &name).await;
            // `InvalidArgument` may mean that the volume is being restored lazily, which the MDS
            // refuses to a client that has not said that it can read backups.
            let may_need_backup = matches!(&answer, Err(OpenError::Attach { source, .. })
                if source.kind == MdsErrorKind::InvalidArgument);
            if may_need_backup && opener.is_some() && !request.reads_backups {
                match backup_attach::check_before_attach(cluster, number, volume).await {
                    // Keep the first refusal, whose message tells the user what to do.
                    Err(OpenError::NoRepository { .. }) => {}
                    Err(error) => return Err(error),
                    Ok(()) => {
                        let request = AttachVolumeRequest { reads_backups: true, ..request };
                        answer = ask(cluster, request, key, &name).await;
                    }
                }
            }
            let (grant, key) = answer?;
            // Fetch access again, because a snapshot may have a different backing backup than its
            // volume.
            let fetched = backup_attach::fetch_access(cluster, grant.backup.as_ref(), &name).await;
            if let Err(error) = fetched {
                backup_attach::release_grant(cluster, &grant).await;
                return Err(error);
            }
            let name = &called_now(wanted, volume, &grant);
            let opened = Self::start(cluster, disk, name, mode, &grant, None);
            if matches!(opened, Err(OpenError::NoRepository { .. })) {
                backup_attach::release_grant(cluster, &grant).await;
            }
            Ok(Self { key, ..opened? })
        })
    }

    /// Opens the attach that replaces `earlier` after the volume has moved to another pool. The
    /// data key is not looked up again, because the volume's handles keep it.
    pub(super) fn after(earlier: &Attachment, grant: &AttachGrant) -> OpenResult<Self> {
        let mode = if earlier.is_read_only() { OpenMode::ReadOnly } else { OpenMode::Resume };
        let AttachInfo { disk, name, .. } = &earlier.info;
        Self::start(
            &Cluster(earlier.cluster.clone()),
            Some(*disk),
            name,
            mode,
            grant,
            Some(earlier),
        )
    }

    /// Checks the grant and starts the background tasks of one attach. The control task, which
    /// survives pool moves, is started in `follow.rs`.
    fn start(
        cluster: &Cluster,
        disk: Option<DiskId>,
        name: &VolumeRef,
        mode: OpenMode,
        grant: &AttachGrant,
        earlier: Option<&Attachment>,
    ) -> OpenResult<Self> {
        cluster.0.routes.remove_chunkservers(&grant.lost_chunkservers);
        let bad = |field| OpenError::BadGrant { volume: name.to_string(), field };
        let below = backup_attach::of(cluster, grant, &name.to_string())?;
        let mut volume =
            Self::with_grant(cluster, disk, name, mode, grant, earlier).map_err(bad)?;
        if let Some(below) = below {
            volume.backup = Some(below.lazy.clone());
            below.start(&volume.at, &volume.session);
        }
        if let Some(granted) = &grant.volume {
            volume.at.limit(granted.limits.as_ref(), granted.ceiling.as_ref());
        }
        // Load the whole layout now, so that a later MDS outage does not affect IO.
        let loading = watch::load_layout(Arc::downgrade(&volume.at));
        let is_bulk = cluster.0.config.workload == Workload::Bulk;
        volume.at.spawn(async move {
            if is_bulk {
                tokio::time::sleep(BULK_LAYOUT_DELAY).await;
            }
            loading.await;
        });
        Ok(volume)
    }

    /// Checks a grant; the error names the field that is wrong.
    fn with_grant(
        cluster: &Cluster,
        disk: Option<DiskId>,
        name: &VolumeRef,
        mode: OpenMode,
        grant: &AttachGrant,
        earlier: Option<&Attachment>,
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
        let native = DiskId {
            cluster: cluster_prefix(identity),
            volume: VolumeId(volume.id),
            snapshot: (grant.snapshot != 0).then_some(VolumeSnapshotId(grant.snapshot)),
        };
        let info = AttachInfo {
            disk: disk.or_else(|| grant.adopted_disk.parse().ok()).unwrap_or(native),
            native,
            boot: AttachEpoch(volume.boot_epoch),
            chunkservers: grant.chunkservers.iter().filter_map(ReplicaAddr::of).collect(),
            lineage: lineage_of(grant),
            pool: volume.pool,
            name: name.clone(),
            volume: VolumeId(volume.id),
            layer,
            epoch: AttachEpoch(grant.epoch),
            sector_bytes,
            data_key: volume.data_key(),
            detect_zeroes: volume.labels.get(DETECT_ZEROES_LABEL).map(|value| value == "on"),
            salvaged_at: grant.salvaged_at.iter().map(parent).map(position).collect(),
        };
        cluster.0.contact.granted(identity, &info.chunkservers);
        let chain = grant.ancestry.iter().map(parent).collect();
        let layout = match name.snapshot {
            Some(_) => LayoutCache::of_snapshot(layer, seq),
            None => LayoutCache::new(layer, live_reader.then_some(info.volume)),
        };
        let mut at = Attachment::new(cluster.0.clone(), info, chain, layout, seq, grant.size_bytes);
        if let Some(earlier) = earlier {
            Arc::get_mut(&mut at).expect("it is new").inherit(earlier);
        }
        at.ticket.set(grant.ticket.clone());
        at.start_reporting();
        let session = ClientSession::new(
            identity,
            cluster.0.config.network.clone(),
            cluster.0.config.workload,
        );
        Ok(Self { at, backup: None, session, key: None })
    }
}
