//! Tracks which attach currently serves an open volume. When the volume moves to another pool,
//! `follow.rs` replaces the attach with one for the new layer, which has its own layout, fences and
//! ticket.
//!
//! Invariants: until the first switch, this costs an IO only an atomic load. A replaced attach has
//! ended, so its IO soon fails and `volume.rs` repeats it on the new attach. No IO starts while a
//! switch is in doubt.

use crate::attachment::Attachment;
use crate::backed::fetch::LazyBackup;
use crate::block_device::IoErrorKind;
use crate::control::AbortOnDrop;
use ogee_common::id::LayerId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// An attach, and the backup below its layer.
#[derive(Debug, Clone)]
pub(super) struct AttachedLayer {
    pub(super) at: Arc<Attachment>,
    pub(super) backup: Option<Arc<LazyBackup>>,
}

#[derive(Debug)]
struct SuccessionState {
    now: AttachedLayer,
    /// Whether the MDS may have switched the volume to the new pool. If so, a refusal by the old
    /// layer does not mean that the volume is fenced or gone.
    is_in_doubt: bool,
    is_closed: bool,
}

#[derive(Debug)]
pub(super) struct Succession {
    is_untouched: AtomicBool,
    state: watch::Sender<SuccessionState>,
    /// Locked while a reader asks the MDS where its content has moved. True once the content is
    /// known to be gone.
    pub(super) is_gone: tokio::sync::Mutex<bool>,
    /// The control task, which outlives each attach.
    pub(super) task: Mutex<Option<AbortOnDrop<()>>>,
}

impl Succession {
    pub(super) fn new(now: AttachedLayer) -> Arc<Self> {
        Arc::new(Self {
            is_untouched: AtomicBool::new(true),
            state: watch::Sender::new(SuccessionState {
                now,
                is_in_doubt: false,
                is_closed: false,
            }),
            is_gone: Default::default(),
            task: Mutex::default(),
        })
    }

    /// Whether the volume is still served by its first attach, and no pool move has ever begun to
    /// switch it. IO then needs no lock to find its attach.
    pub(super) fn is_untouched(&self) -> bool {
        self.is_untouched.load(Ordering::SeqCst)
    }

    pub(super) fn now(&self) -> AttachedLayer {
        self.state.borrow().now.clone()
    }

    pub(super) fn is_at(&self, layer: LayerId) -> bool {
        self.state.borrow().now.at.info.layer == layer
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        !self.is_untouched() && self.state.borrow().is_in_doubt
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.borrow().is_closed
    }

    pub(super) fn is_fenced(&self) -> bool {
        let state = self.state.borrow();
        !state.is_in_doubt && state.now.at.admission.check() == Err(IoErrorKind::Fenced)
    }

    /// Waits until the MDS has said whether a pending pool move has switched the volume to the new
    /// pool, or until the volume is closed.
    pub(super) async fn decided(&self) {
        // This cannot fail, because `self` owns the channel's sender.
        let _ = self.state.subscribe().wait_for(|it| !it.is_in_doubt || it.is_closed).await;
    }

    pub(super) fn set_in_doubt(&self, is_in_doubt: bool) {
        self.is_untouched.store(false, Ordering::SeqCst);
        self.state.send_modify(|state| state.is_in_doubt = is_in_doubt);
    }

    /// Ends the present attach in favour of `next`.
    pub(super) fn advance(&self, next: AttachedLayer) {
        self.is_untouched.store(false, Ordering::SeqCst);
        self.state.send_modify(|state| {
            if state.is_closed {
                next.at.end(false);
            }
            let old = std::mem::replace(&mut state.now, next).at;
            old.end(false);
            old.stop_tasks();
        });
    }

    /// Refuses new IO, both on the current attach and on any attach that replaces it after a pool
    /// move.
    pub(super) fn close(&self) {
        self.state.send_modify(|state| {
            state.is_closed = true;
            // Close admission before the throttle. Closing the throttle releases the IOs that wait
            // in it, and admission must refuse them.
            state.now.at.admission.refuse_new();
            state.now.at.throttle.close();
            state.now.at.slowdown.throttle.close();
        });
    }

    /// Fails all IO, and stops all tasks.
    pub(super) fn end(&self) {
        self.close();
        let at = self.now().at;
        at.end(false);
        at.stop_tasks();
        *self.task.lock() = None;
    }
}
