//! Gives each new client of a read-only live volume the volume's current content.
//!
//! The NBD server uses this through [`crate::BlockDevice::renewed`]. A read-only attach is bound to
//! a layer, but a rollback replaces the layer.
//! Copysets refuse live reads of the old layer, but only up to a heartbeat later. So we ask the MDS
//! for every new client: one that connects after `ogee snapshot rollback` has returned sees the
//! result. If the MDS does not reply, readers keep the current attach, unless it is known to be
//! replaced. Snapshots are never renewed, because a reconnecting client must find the same content.

use crate::attachment::Attachment;
use crate::attachment::types::{AttachOptions, OpenMode, lineage_of};
use crate::block_device::IoErrorKind;
use crate::cluster::Cluster;
use crate::volume::open::{KeyChoice, OpenedVolume};
use ogee_proto::mds::AttachVolumeRequest;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a new client waits for the MDS.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// What new clients get in place of an outdated attach.
pub(super) enum Renewal {
    Reopened(OpenedVolume),
    /// The new content cannot be opened, so the new clients' IO must fail.
    Gone,
}

/// Reopens a read-only volume. Returns `None` if it is not known to have changed.
pub(super) async fn renewed(at: &Attachment, key: KeyChoice<'_>) -> Option<Renewal> {
    let now = tokio::time::timeout(CHECK_TIMEOUT, reopen_if_replaced(at, key)).await;
    let name = &at.info.name;
    let now = now.unwrap_or_else(|_| {
        tracing::warn!(target: "controlpath", volume = %name, "the MDS does not say whether a volume was rolled back");
        None
    });
    now.map(Renewal::Reopened)
        .or_else(|| at.is_replaced.load(Ordering::Relaxed).then_some(Renewal::Gone))
}

async fn reopen_if_replaced(at: &Attachment, key: KeyChoice<'_>) -> Option<OpenedVolume> {
    let cluster = Cluster(at.cluster.clone());
    let info = &at.info;
    let request = AttachVolumeRequest {
        volume: info.volume.0,
        read_only: true,
        client: cluster.0.client,
        description: cluster.0.config.description.clone(),
        // Tell the MDS that we can read backups, which is harmless because no IO uses this grant.
        // Otherwise the MDS would refuse the request if a lazy restore has replaced the content,
        // and we would not learn of the replacement.
        reads_backups: true,
        data_key: info.data_key,
        ..AttachVolumeRequest::default()
    };
    let failed = |error: &(dyn std::error::Error + 'static)| {
        tracing::warn!(target: "controlpath", volume = %info.name, error, "check whether a volume was rolled back");
    };
    let grant = cluster.mds().attach_volume(request).await.inspect_err(|e| failed(e)).ok()?;
    let is_replaced = lineage_of(&grant) != info.lineage;
    at.is_replaced.store(is_replaced, Ordering::Relaxed);
    if !is_replaced && at.admission.check() != Err(IoErrorKind::Gone) {
        at.grow(grant.size_bytes);
        return None;
    }
    let options = AttachOptions::default();
    let opened = OpenedVolume::open(
        &cluster,
        Some(info.disk),
        &info.name,
        OpenMode::ReadOnly,
        &options,
        key,
    )
    .await;
    let opened = opened.inspect_err(|e| failed(e)).ok()?;
    tracing::info!(target: "controlpath", volume = %info.name, "the volume was rolled back or replaced; new clients see the new content");
    Some(opened)
}
