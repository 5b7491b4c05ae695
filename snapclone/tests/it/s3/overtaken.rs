//! A slow collection, whose every listing misses the one backup that holds some blocks.

use super::support::faulty::{Fault, Faulty};
use super::support::{back_up, device, open, restored, source};
use super::{Server, backend};
use ogee_snapclone::{
    BackupId, BackupKey, Repository, RunGuard, Throttle, TransferError, collect, export_guarded,
};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};

const HOUR: Duration = Duration::from_secs(3600);
const CONTENT: [u8; 4096] = [7; 4096];

/// A listing that waits in the proxy until this is dropped.
struct HeldListing {
    is_of_indexes: bool,
    _release: oneshot::Sender<()>,
}

/// Lets the listings of the slow collection pass, one by one.
struct Gate {
    arrivals: mpsc::Receiver<HeldListing>,
    held: Option<HeldListing>,
}

impl Gate {
    #[expect(clippy::disallowed_methods, reason = "the proxy's rule cannot await")]
    fn in_front_of(proxy: &Faulty) -> Self {
        let (arrive, arrivals) = mpsc::channel(1);
        proxy.does(move |request| {
            let mut query = request.line.split(['?', '&']);
            if let Some(folder) = query.find(|p| p.starts_with("prefix=") && p.ends_with("%2F")) {
                let (release, released) = oneshot::channel();
                let is_of_indexes = folder.ends_with("index%2F");
                arrive
                    .try_send(HeldListing { is_of_indexes, _release: release })
                    .expect("one at a time");
                tokio::task::block_in_place(|| released.blocking_recv().ok());
            }
            Fault::None
        });
        Self { arrivals, held: None }
    }

    /// Holds the next listing of this kind. Returns `false` if the collection ends before it.
    async fn hold_next(&mut self, of_indexes: bool) -> bool {
        self.held = None;
        while let Some(listing) = self.arrivals.recv().await {
            if listing.is_of_indexes == of_indexes {
                self.held = Some(listing);
                return true;
            }
        }
        false
    }
}

/// Lets the indexes be listed after a run's base is removed, and before the run publishes.
struct ShowsNoIndex<'a> {
    repo: &'a Repository,
    base: BackupId,
    gate: Mutex<&'a mut Gate>,
}

impl RunGuard for ShowsNoIndex<'_> {
    async fn opened(&self, _run: &BackupKey) -> Result<(), TransferError> {
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        self.repo.remove(self.base).await?;
        self.gate.lock().await.hold_next(false).await;
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs moto"]
async fn a_collection_that_others_overtake_at_every_listing_deletes_nothing() {
    let server = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    let proxy = Faulty::start(&server.addr).await;
    let through = |addr| open(backend(folder.path(), addr, "overtaken"), None);
    let repo = through(&server.addr).await.expect("opened");
    let slow_repo = through(&proxy.addr).await.expect("opened");
    let (device, throttle) = (device(&CONTENT), Throttle::default());
    let mut holder = back_up(&repo, &device, 1, "s").await.index;

    let mut gate = Gate::in_front_of(&proxy);
    let slow = tokio::spawn(async move {
        let outcome = collect(&slow_repo, HOUR).await;
        proxy.does(|_| Fault::None);
        outcome
    });
    while gate.hold_next(true).await {
        let guard = ShowsNoIndex { repo: &repo, base: holder.id, gate: Mutex::new(&mut gate) };
        let run = export_guarded(&repo, &device, source(1, "t"), (&throttle, &guard), |_| ());
        let made = Box::pin(run).await.expect("backed up");
        assert_eq!(made.new_blocks, 0, "the shared blocks are still there");
        holder = made.index;
        assert_eq!(collect(&repo, HOUR).await.expect("collected").backups, 1);
    }
    assert!(restored(&repo, &holder).await.expect("restored") == CONTENT);
    let error = slow.await.expect("no panic").expect_err("it was overtaken");
    assert!(error.why.contains("try again"), "{error:?}");
}
