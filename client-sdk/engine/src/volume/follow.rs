//! The control task of an open volume, which follows it into other pools
//! (`docs/internals/cutover.md`).
//!
//! Invariants: a writer that has confirmed its hold does no IO until the MDS has told it the
//! outcome. A reader follows only to the same lineage, so it never misses a rollback.

use crate::attachment::Attachment;
use crate::attachment::layout::LayoutCache;
use crate::attachment::types::{AttachInfo, lineage_of};
use crate::block_device::IoErrorKind;
use crate::cluster::config::Workload;
use crate::control::AbortOnDrop;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use crate::path::attempt::DataPath;
use crate::session::ClientSession;
use crate::volume::hold::HeldWrites;
use crate::volume::open::OpenedVolume;
use crate::volume::succession::{AttachedLayer, Succession};
use crate::volume::watch;
use bytes::Bytes;
use ogee_common::backoff::Backoff;
use ogee_common::id::{AttachEpoch, LayerId, VolumeSeq};
use ogee_common::limits::FORMER_POOL_WAIT;
use ogee_common::name::id_text;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{
    AttachGrant, AttachVolumeRequest, FindVolumeRequest, FinishHoldRequest, HoldOutcome,
};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often a reader polls the MDS for changes. The MDS does not track readers, so it cannot
/// notify them.
const READER_POLL: Duration = Duration::from_secs(5);
/// The poll interval after the MDS has refused a reader. It is longer because each refusal adds a
/// line to the audit log.
const READER_POLL_AFTER_REFUSAL: Duration = Duration::from_secs(30);
/// A reader of a live volume polls more often, because it must learn of a pool switch before the
/// writer stops waiting for the old pool.
const LIVE_READER_POLL: Duration = Duration::from_millis(750);
const _: () = assert!(2 * LIVE_READER_POLL.as_millis() <= FORMER_POOL_WAIT.as_millis());

pub(super) fn start(succession: &Arc<Succession>, session: &ClientSession) {
    let at = succession.now().at;
    let weak = Arc::downgrade(succession);
    let control = at.cluster.control();
    let task = match at.is_read_only() {
        true => control.spawn(follow_as_reader(weak)),
        false => control.spawn(follow_as_writer(weak, session.sibling())),
    };
    *succession.task.lock() = Some(AbortOnDrop(task));
}

async fn follow_as_writer(weak: Weak<Succession>, session: Arc<ClientSession>) {
    loop {
        let watching = weak.upgrade().map(|it| watch::until_switch(&it.now(), session.sibling()));
        let Some(watching) = watching else { return };
        let Some(held) = watching.await else { return };
        let Some(()) = weak.upgrade().map(|it| it.set_in_doubt(true)) else { return };
        let next = switch(&held).await;
        let Some(succession) = weak.upgrade() else { return };
        if let Some(next) = next {
            succession.advance(next);
        }
        succession.set_in_doubt(false);
        drop(held);
    }
}

/// Completes a confirmed write hold. Returns the attach in the new pool, or `None` if the old
/// attach continues or has been ended here.
async fn switch(held: &HeldWrites) -> Option<AttachedLayer> {
    let Some(HoldOutcome { grant, closing_ticket }) = outcome(held).await else {
        held.at.end(true);
        return None;
    };
    let Some(next) = successor(&held.at, &grant?) else {
        held.at.end(true);
        return None;
    };
    if !closing_ticket.is_empty() {
        close_old_head(held, closing_ticket).await;
    }
    Some(next)
}

/// Asks the MDS whether the volume has switched pools, retrying until it answers. Returns `None` if
/// the attach has ended.
async fn outcome(HeldWrites { at, token, .. }: &HeldWrites) -> Option<HoldOutcome> {
    let _keep_alives = at.cluster.contact.await_stream();
    let request = FinishHoldRequest {
        volume: at.info.volume.0,
        epoch: at.info.epoch.0,
        client: at.cluster.client,
        token: *token,
        ticket: at.ticket.get(),
    };
    let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
    let mut has_warned = false;
    loop {
        match at.cluster.mds.finish_hold(request.clone()).await {
            Ok(outcome) => return Some(outcome),
            Err(e) if matches!(e.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound) => {
                return None;
            }
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(target: "controlpath", volume = %at.info.name, %error,
                    "IO waits until the MDS says whether the volume has moved to its new pool");
            }
            Err(_) => {}
        }
        backoff.wait().await;
    }
}

/// After a pool move, makes the volume's layer in the old pool refuse readers of the live volume.
/// This runs before the first write to the new layer, so that those readers cannot get stale data.
/// The MDS tells the chunkservers the same, but only with their next heartbeat.
async fn close_old_head(HeldWrites { at, session, .. }: &HeldWrites, ticket: Bytes) {
    let info = AttachInfo { epoch: AttachEpoch::LAST, ..at.info.clone() };
    let layout = LayoutCache::new(info.layer, None);
    let copysets = at.layout.copysets();
    let closer =
        Attachment::new(at.cluster.clone(), info, at.chain.clone(), layout, VolumeSeq(1), 0);
    closer.ticket.set(ticket);
    let path = DataPath::new(&closer, session);
    if tokio::time::timeout(FORMER_POOL_WAIT, path.fence_in(copysets)).await.is_err() {
        tracing::debug!(target: "controlpath", volume = %at.info.name, "the old pool is slow");
    }
}

fn successor(at: &Attachment, grant: &AttachGrant) -> Option<AttachedLayer> {
    let volume = &at.info.name;
    match OpenedVolume::after(at, grant) {
        Ok(OpenedVolume { at, backup, .. }) => {
            tracing::info!(target: "controlpath", %volume, "the volume has moved to another pool");
            Some(AttachedLayer { at, backup })
        }
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::error!(target: "controlpath", %volume, error, "follow a pool move");
            None
        }
    }
}

/// Polls the MDS for a read-only attach, and applies changes of the volume's pool, limits and size.
async fn follow_as_reader(weak: Weak<Succession>) {
    let Some(at) = weak.upgrade().map(|it| it.now().at) else { return };
    let mds = at.cluster.mds.clone();
    let request = FindVolumeRequest { volume: at.info.volume.0, even_if_deleted: true };
    let poll = if at.layout.is_live() { LIVE_READER_POLL } else { READER_POLL };
    drop(at);
    let mut pause = poll;
    let mut looked_at = None;
    loop {
        tokio::time::sleep(pause).await;
        let found = mds.find_volume(request).await;
        let is_refused = found.as_ref().is_err_and(|error| !error.kind.passes());
        pause = if is_refused { READER_POLL_AFTER_REFUSAL } else { poll };
        let Ok(volume) = found else { continue };
        let Some(succession) = weak.upgrade() else { return };
        // Detect a pool move here instead of waiting for a refused read, which may never come:
        // clones keep old layers alive, and the old pool may be switched off.
        let at = succession.now().at;
        if volume.pool != at.info.pool && looked_at != Some(volume.layer) {
            looked_at = look_for_content(&succession, &at).await.then_some(volume.layer);
        }
        let at = succession.now().at;
        at.limit(volume.limits.as_ref(), volume.ceiling.as_ref());
        // Only a guest's reader follows a resize. Bulk work, such as an export or a checksum, must
        // end with the size that it began with.
        let follows = at.layout.is_live() && at.cluster.config.workload == Workload::Guest;
        if follows && volume.layer == at.info.layer.0 {
            at.grow(volume.size_bytes);
        }
    }
}

/// Whether the volume has moved away from `layer`, on which an IO has failed.
pub(super) async fn has_left(succession: &Succession, layer: LayerId) -> bool {
    succession.decided().await;
    let at = &succession.now().at;
    if at.admission.check() == Err(IoErrorKind::Gone) {
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        while !look_for_content(succession, at).await {
            backoff.wait().await;
        }
    }
    !succession.is_at(layer)
}

/// Asks the MDS whether the content of the read-only attach `at` has moved to another layer, and if
/// so replaces the attach. Returns `false` if the MDS does not answer.
async fn look_for_content(succession: &Succession, at: &Attachment) -> bool {
    let mut is_gone = succession.is_gone.lock().await;
    if *is_gone || succession.is_closed() || !succession.is_at(at.info.layer) {
        return true;
    }
    let was_refused = at.admission.check() == Err(IoErrorKind::Gone);
    let snapshot = match (&at.info.name.snapshot, at.info.native.snapshot) {
        // A hidden snapshot can be attached only by name, and any other is attached by id.
        (Some(name), Some(id)) if !name.starts_with('.') => id_text(id.0),
        (name, _) => name.clone().unwrap_or_default(),
    };
    let request = AttachVolumeRequest {
        volume: at.info.volume.0,
        snapshot,
        cluster: Some(at.info.native.cluster),
        read_only: true,
        client: at.cluster.client,
        description: at.cluster.config.description.clone(),
        reads_backups: at.cluster.config.backups.is_some(),
        data_key: at.info.data_key,
        ..AttachVolumeRequest::default()
    };
    let grant = match at.cluster.mds.attach_volume(request).await {
        Err(error) if error.kind.passes() => return false,
        answer => answer.ok(),
    };
    let moved = grant.filter(|it| lineage_of(it) == at.info.lineage && it.layer != at.info.layer.0);
    match moved.and_then(|grant| successor(at, &grant)) {
        Some(next) => succession.advance(next),
        None => *is_gone = was_refused,
    }
    true
}
