//! The task of one export. It attaches the volume while the MDS names this process as its owner.
//!
//! ```text
//!            appointed                anchored            fenced
//!  passive ───────────► attaching ──────────────► active ────────► ended
//!     ▲                     │                       │                │
//!     └─────────────────────┴───────────────────────┴────────────────┘  the holder changes
//! ```
//!
//! Invariants: each ownership period uses one attach, and is never resumed once it has ended. A
//! snapshot has no owner, so every gateway serves it. A problem is reported for as long as it
//! lasts, even by a passive gateway, because otherwise the MDS would move the volume back and
//! forth.

use super::context::RETRY_PAUSE_MIN;
use super::export::Export;
use super::stalls::serve_unless_stalled;
use ogee_client::{AttachOptions, BlockDevice, OpenError, OpenMode, Volume};
use ogee_common::backoff::Backoff;
use ogee_common::id::CopysetId;
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::NvmeServing;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The longest pause between attach attempts. It is short because hosts are waiting.
const ATTACH_PAUSE_MAX: Duration = Duration::from_secs(3);
/// The longest pause between a passive gateway's attempts to open a volume.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(20);

/// Serves the export until it is removed.
pub(super) async fn serve(export: Arc<Export>) {
    let mut task = ExportTask { export: &export, attached: None, cut: BTreeSet::new() };
    tokio::select! {
        biased;
        () = export.removed.notified() => {}
        // Poll this branch first, so that no ownership period begins with the hosts of an older
        // spec.
        never = export.follow_specs() => match never {},
        never = Box::pin(task.follow_holders()) => match never {},
    }
    let last = task.end_holding();
    drop(export);
    // The MDS has usually ended the attach already. Detach anyway, because recovered metadata may
    // contain the attach without its export.
    if let Some(volume) = last
        && let Err(error) = volume.detach().await
    {
        tracing::warn!(target: "controlpath", volume = %volume.attach_info().name,
            error = ogee_os::error::chain(&error), "the volume may stay attached");
    }
}

struct ExportTask<'a> {
    export: &'a Export,
    attached: Option<Volume>,
    /// The copysets of the volume that this gateway does not reach.
    cut: BTreeSet<CopysetId>,
}

impl ExportTask<'_> {
    async fn follow_holders(&mut self) -> Infallible {
        let export = self.export;
        loop {
            let spec = export.spec();
            export.note(|state| {
                state.holder = spec.holder;
                state.serving = NvmeServing::Unspecified;
            });
            let replaced = || export.until(|now| now.holder != spec.holder);
            tokio::select! {
                biased;
                () = replaced() => {}
                () = self.take_role(spec.holder) => {}
            }
            if let Some(volume) = self.end_holding() {
                tracing::info!(target: "controlpath", volume = %export.spec().name,
                    "this NVMe gateway no longer serves the volume");
                volume.leave();
            }
            export.note(|state| {
                state.serving = NvmeServing::Ended;
                state.stall = None;
            });
            match spec.disk.snapshot {
                Some(_) => tokio::time::sleep(ATTACH_PAUSE_MAX).await,
                None => replaced().await,
            }
        }
    }

    /// Serves the volume as its owner, or monitors it as a passive gateway. Returns when the attach
    /// ends or is refused permanently.
    async fn take_role(&mut self, holder: Option<NonZeroU64>) {
        let export = self.export;
        let spec = export.spec();
        if holder.is_none() && spec.disk.snapshot.is_none() {
            tokio::select! {
                biased;
                never = check_as_passive(export) => match never {},
                never = self.follow_cuts() => match never {},
            }
        }
        let turns = match spec.key_name.is_empty() {
            true => &export.context.plain_attaches,
            false => &export.context.encrypted_attaches,
        };
        let Some(volume) = open(export, holder, turns, ATTACH_PAUSE_MAX).await else { return };
        // Share this thread's session. A separate handle would open its own chunkserver
        // connections.
        let volume = volume.for_thread();
        self.attached = Some(volume.clone());
        tokio::select! {
            biased;
            () = volume.ended() => {}
            () = serve_volume(export, &volume) => {}
            never = self.follow_cuts() => match never {},
        }
    }

    /// Closes the connections of the ownership period, and returns its volume.
    fn end_holding(&mut self) -> Option<Volume> {
        if self.export.served.send_replace(None).is_some() {
            self.export.subsystem.end_holding();
        }
        self.attached.take()
    }

    async fn follow_cuts(&mut self) -> Infallible {
        let mut all_cut = self.export.context.cut.subscribe();
        loop {
            {
                let all_cut = all_cut.borrow_and_update();
                if let Some(volume) = self.attached.as_ref().filter(|_| !all_cut.is_empty()) {
                    self.cut = volume.copysets().into_iter().collect();
                }
                self.cut.retain(|copyset| all_cut.contains(copyset));
            }
            self.export.note(|state| state.is_cut_off = !self.cut.is_empty());
            all_cut.changed().await.expect("the context has the sender");
        }
    }
}

/// Returns when the attach is over.
async fn serve_volume(export: &Export, volume: &Volume) {
    if volume.anchor().await.is_err() {
        return;
    }
    let mut size = volume.resized();
    export.grow(*size.borrow_and_update());
    export.served.send_replace(Some(volume.clone()));
    export.note(|state| state.serving = NvmeServing::Active);
    export.context.takeovers.fetch_add((!volume.info().read_only).into(), Ordering::Relaxed);
    let attach = volume.attach_info();
    tracing::info!(target: "controlpath", volume = %attach.name, epoch = attach.epoch.0,
        "this NVMe gateway serves the volume");
    let mut serving = pin!(serve_unless_stalled(export, volume));
    loop {
        tokio::select! {
            biased;
            Ok(()) = size.changed() => export.grow(*size.borrow_and_update()),
            () = &mut serving => return,
        }
    }
}

/// Test-opens the volume on a passive gateway, to detect a missing encryption key before a failover
/// needs it, and to notice when an earlier error has cleared.
async fn check_as_passive(export: &Export) -> Infallible {
    loop {
        let spec = export.spec();
        // Watch the spec's revision rather than the key's name, because a rekey to a new version of
        // the same key leaves the name unchanged.
        let changed = || export.until(|now| now.revision != spec.revision);
        if !spec.key_name.is_empty() || export.holder().open_error.is_some() {
            tokio::select! {
                biased;
                () = changed() => {}
                _ = open(export, None, &export.context.passive_checks, CHECK_PAUSE_MAX) => {}
            }
        }
        changed().await;
    }
}

/// Attaches the volume as `holder`, or read-only if there is none. Retries until it succeeds, but
/// returns `None` if the MDS says that `holder` no longer has the volume.
async fn open(
    export: &Export,
    holder: Option<NonZeroU64>,
    turns: &Semaphore,
    pause_max: Duration,
) -> Option<Volume> {
    let mode = if holder.is_some() { OpenMode::Resume } else { OpenMode::ReadOnly };
    let options = AttachOptions { holder, ..AttachOptions::default() };
    let mut backoff = Backoff::new(RETRY_PAUSE_MIN, pause_max);
    loop {
        let spec = export.spec();
        let turn = turns.acquire().await;
        let cluster = &export.context.cluster;
        let problem = match Volume::open_disk(cluster, spec.disk, &spec.name, mode, &options).await
        {
            Ok(volume) => {
                export.note(|state| state.open_error = None);
                return Some(volume);
            }
            Err(OpenError::Attach { source, .. }) => match source.kind {
                MdsErrorKind::Fenced | MdsErrorKind::Attached if holder.is_some() => return None,
                kind if kind.passes() => None,
                _ => Some(source.message),
            },
            Err(error) => Some(ogee_os::error::chain(&error)),
        };
        drop(turn);
        if problem.is_some() {
            export.note(|state| state.open_error = problem);
        }
        backoff.wait().await;
    }
}
