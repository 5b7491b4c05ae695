//! What becomes of backups when their server misbehaves: a proxy before a real one does it. What
//! passes is waited out, what does not is told, and either way no backup loses a block and no read
//! gives wrong bytes.

use super::support::faulty::{Fault, Faulty, Request};
use super::support::{BLOCK, back_up, device, open, patterned, restored, source};
use super::{Server, backend};
use futures_util::future::join_all;
use ogee_snapclone::{
    Index, RepoError, RepoErrorKind, Repository, Throttle, TransferError, collect, export, verify,
};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

/// The errors of a chain in one line.
fn chain(error: &dyn std::error::Error) -> String {
    let below = error.source().map(chain).unwrap_or_default();
    format!("{error}; {below}")
}

/// A repository behind a server that misbehaves.
struct Setting {
    server: Faulty,
    repo: Repository,
}

impl Setting {
    async fn new(real: &Server, folder: &Path, prefix: &str) -> Self {
        let server = Faulty::start(&real.addr).await;
        let repo = open(backend(folder, &server.addr, prefix), None).await.expect("opened");
        Self { server, repo }
    }

    /// A backup that is whole and of this content.
    async fn is_whole(&self, index: &Index, content: &[u8], when: &str) {
        let report = verify(&self.repo, index, 1, |_| ()).await.expect("read");
        assert_eq!(report.damaged, 0, "{when}: {report:?}");
        assert!(
            restored(&self.repo, index).await.expect("restored") == content,
            "{when}: wrong bytes"
        );
    }
}

fn reads_object(request: &Request) -> bool {
    request.line.starts_with("GET") && !request.line.contains("list-type")
}

#[tokio::test]
#[ignore = "needs moto"]
async fn what_passes_is_waited_out() {
    let real = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    let real = &real;
    let folder = folder.path();
    tokio::join!(
        Box::pin(single_faults(real, folder)),
        Box::pin(refusals_that_never_arrive(real, folder)),
        Box::pin(storms(real, folder)),
        Box::pin(lasting_failures(real, folder))
    );
}

#[tokio::test]
#[ignore = "needs moto"]
async fn what_does_not_pass_is_reported_and_costs_nothing() {
    let real = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    let real = &real;
    let folder = folder.path();
    tokio::join!(Box::pin(refusals(real, folder)), Box::pin(lies(real, folder)));
}

/// Which requests a fault is for.
type Meant = fn(&Request) -> bool;

/// Every third request fails at first, each life in another way.
async fn single_faults(real: &Server, folder: &Path) {
    let is_list = |r: &Request| r.line.contains("list-type");
    let cases: [(&str, Fault, Meant); 7] = [
        ("reset", Fault::Reset, |_| true),
        ("lost-answer", Fault::LostAnswer, |_| true),
        ("slow", Fault::Slow(Duration::from_millis(50)), |_| true),
        ("cut-body", Fault::CutBody, |r| r.line.starts_with("GET")),
        ("short-listing", Fault::ShortBody, is_list),
        ("short-object", Fault::ShortBody, reads_object),
        ("flipped", Fault::Flipped, reads_object),
    ];
    let lives = cases.map(|(name, fault, is_meant)| {
        Box::pin(async move {
            let at = Setting::new(real, folder, name).await;
            let rule = move |r: &Request| {
                if r.before.is_multiple_of(3) && r.same == 0 && is_meant(r) {
                    fault.clone()
                } else {
                    Fault::None
                }
            };
            at.server.does(rule);
            lived(&at, name).await;
        })
    });
    join_all(lives).await;
}

/// Each block is stored and the answer lost. Later attempts are reset before their body is read.
async fn refusals_that_never_arrive(real: &Server, folder: &Path) {
    let at = Setting::new(real, folder, "early-refusal").await;
    at.server.does(|r| match (r.line.starts_with("PUT") && r.line.contains("/blocks/"), r.same) {
        (false, _) => Fault::None,
        (true, 0) => Fault::LostAnswer,
        (true, _) => Fault::Reset,
    });
    lived(&at, "early-refusal").await;
}

/// A backup, one on it, the first removed, collected; what is left is whole.
async fn lived(at: &Setting, name: &str) {
    let mut content = patterned(5 * BLOCK, 1);
    let one = back_up(&at.repo, &device(&content), 1, "one").await.index;
    content[2 * BLOCK] ^= 1;
    let two = back_up(&at.repo, &device(&content), 1, "two").await.index;
    assert_eq!(at.repo.find("vms/1").await.expect("found"), two, "{name}");
    at.repo.remove(one.id).await.expect("removed");
    let report = collect(&at.repo, HOUR).await.expect("collected");
    assert_eq!(report.kept_blocks, 5 + 1, "{name}: {report:?}");
    at.is_whole(&two, &content, name).await;
}

/// Each operation meets a server that refuses everything for a while.
async fn storms(real: &Server, folder: &Path) {
    let at = Setting::new(real, folder, "storm").await;
    let storm = || {
        at.server.does(|request| {
            if request.before < 4 {
                Fault::refusal("503 Slow Down", "SlowDown")
            } else {
                Fault::None
            }
        });
    };
    storm();
    let content = patterned(40 * BLOCK, 1);
    let index = back_up(&at.repo, &device(&content), 1, "s").await.index;
    storm();
    assert_eq!(verify(&at.repo, &index, 1, |_| ()).await.expect("read").damaged, 0);
    storm();
    assert_eq!(collect(&at.repo, HOUR).await.expect("collected").kept_blocks, 40 + 1);
    storm();
    assert!(restored(&at.repo, &index).await.expect("restored") == content);
}

/// Calls that failed permanently take nothing from those that come later: retries have no common
/// budget.
async fn lasting_failures(real: &Server, folder: &Path) {
    let at = Setting::new(real, folder, "budget").await;
    at.server.does(|_| Fault::refusal("500 Internal Server Error", "InternalError"));
    let opens = (0..40).map(|_| Repository::open(backend(folder, &at.server.addr, "budget"), None));
    for opened in join_all(opens.map(Box::pin)).await {
        assert_eq!(opened.map(drop).expect_err("refused").kind, RepoErrorKind::Unavailable);
    }
    assert_eq!(at.server.requests(), 40 * 6, "each was tried as often as the others");
    at.server.does(|r| {
        if r.same == 0 { Fault::refusal("503 Slow Down", "SlowDown") } else { Fault::None }
    });
    back_up(&at.repo, &device(&patterned(2 * BLOCK, 1)), 1, "s").await;
}

/// What is done with a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    BackUp,
    Find,
    Verify,
    Collect,
    Restore,
}

async fn work(
    at: &Setting,
    what: Operation,
    (index, content): (&Index, &[u8]),
) -> Result<(), RepoError> {
    let of_transfer = |error| match error {
        TransferError::Repo(error) => error,
        other => panic!("{other:?}"),
    };
    match what {
        Operation::BackUp => {
            let device = device(&patterned(2 * BLOCK, 9));
            let throttle = Throttle::default();
            export(&at.repo, &device, source(2, "new"), &throttle, |_| ())
                .await
                .map(drop)
                .map_err(of_transfer)
        }
        Operation::Find => at.repo.find("vms/1").await.map(|found| assert_eq!(found, *index)),
        Operation::Verify => verify(&at.repo, index, 1, |_| ())
            .await
            .map(|report| assert_eq!(report.damaged, 0, "{report:?}")),
        Operation::Collect => collect(&at.repo, HOUR).await.map(drop),
        Operation::Restore => restored(&at.repo, index)
            .await
            .map(|found| assert!(found == content))
            .map_err(of_transfer),
    }
}

/// A server that works up to some request and then refuses permanently: that is said, at once, and
/// nothing is lost by it.
async fn refusals(real: &Server, folder: &Path) {
    let cases = [
        (
            "secret",
            "403 Forbidden",
            "SignatureDoesNotMatch",
            RepoErrorKind::Denied,
            "the secret key is wrong",
        ),
        ("bucket", "404 Not Found", "NoSuchBucket", RepoErrorKind::NoStorage, "no such bucket"),
        ("silent", "404 Not Found", "", RepoErrorKind::NoStorage, "neither it nor the bucket"),
        ("full", "507 Insufficient Storage", "", RepoErrorKind::NoSpace, "the bucket is full"),
        ("quota", "403 Forbidden", "QuotaExceeded", RepoErrorKind::NoSpace, "the bucket is full"),
    ];
    let matrix = cases.map(|(name, status, code, kind, words)| {
        Box::pin(async move {
            let at = Setting::new(real, folder, name).await;
            let content = patterned(2 * BLOCK, 1);
            let index = back_up(&at.repo, &device(&content), 1, "one").await.index;
            for what in [
                Operation::Find,
                Operation::Verify,
                Operation::Collect,
                Operation::Restore,
                Operation::BackUp,
            ] {
                // A collection could do most harm: each of its requests is the first that is
                // refused.
                let stride = if what == Operation::Collect && name == "bucket" { 1 } else { 4 };
                let mut refused = 0;
                for from in (0..).step_by(stride) {
                    let is_write_only = kind == RepoErrorKind::NoSpace;
                    let is_refused = move |r: &Request| {
                        r.before >= from && (!is_write_only || r.line.starts_with("PUT"))
                    };
                    at.server.does(move |r| {
                        if is_refused(r) { Fault::refusal(status, code) } else { Fault::None }
                    });
                    let done = Box::pin(work(&at, what, (&index, &content))).await;
                    at.server.does(|_| Fault::None);
                    let Err(error) = done else { break };
                    refused += 1;
                    let text = chain(&error);
                    assert!(
                        error.kind == kind && text.contains(words),
                        "{name}, {what:?}, request {from}: {error:?}"
                    );
                    assert!(!text.contains("{ code:"), "a debug dump: {text}");
                    if what == Operation::Collect {
                        assert_eq!(
                            verify(&at.repo, &index, 1, |_| ()).await.expect("read").damaged,
                            0,
                            "{name}, request {from}"
                        );
                    }
                }
                assert!(
                    refused > 0 || kind == RepoErrorKind::NoSpace && what != Operation::BackUp,
                    "{name}, {what:?}"
                );
            }
            at.is_whole(&index, &content, name).await;
        })
    });
    join_all(matrix).await;
}

/// One answer, whichever, is a lie: there is no such object, no bucket, or nothing in it.
/// Collection must not delete for that.
async fn lies(real: &Server, folder: &Path) {
    let nothing = "<?xml version=\"1.0\"?><ListBucketResult><Name>bucket</Name><KeyCount>0</KeyCount><IsTruncated>false</IsTruncated></ListBucketResult>";
    let is_list: Meant = |r| r.line.contains("list-type");
    let lies: [(&str, Fault, Meant); 4] = [
        ("once-gone", Fault::refusal("404 Not Found", "NoSuchKey"), reads_object),
        ("once-empty", Fault::Answer("200 OK", nothing.to_owned()), is_list),
        ("once-no-bucket", Fault::refusal("404 Not Found", "NoSuchBucket"), |_| true),
        ("once-silent", Fault::refusal("404 Not Found", ""), |_| true),
    ];
    let tries = lies.map(|(name, lie, is_meant)| {
        Box::pin(async move {
            let at = Setting::new(real, folder, name).await;
            let content = patterned(BLOCK, 1);
            let other = patterned(BLOCK, 2);
            let index = back_up(&at.repo, &device(&content), 1, "one").await.index;
            // One that was interrupted when everything but its index was stored: the next continues
            // with its blocks.
            at.server.does(|r| {
                if r.line.contains("/index/") && r.line.starts_with("PUT") {
                    Fault::refusal("403 Forbidden", "")
                } else {
                    Fault::None
                }
            });
            let device_ = device(&other);
            let throttle = Throttle::default();
            export(&at.repo, &device_, source(2, "s"), &throttle, |_| ())
                .await
                .expect_err("refused");
            let mut reported = 0;
            for lied_at in 0.. {
                let lie = lie.clone();
                let met = Arc::new(AtomicUsize::new(0));
                let counter = met.clone();
                let is_lie = move |r: &Request| {
                    r.line.starts_with("GET")
                        && is_meant(r)
                        && counter.fetch_add(1, Relaxed) == lied_at
                };
                at.server.does(move |r| if is_lie(r) { lie.clone() } else { Fault::None });
                reported += usize::from(collect(&at.repo, HOUR).await.is_err());
                at.server.does(|_| Fault::None);
                assert_eq!(
                    verify(&at.repo, &index, 1, |_| ()).await.expect("read").damaged,
                    0,
                    "{name}, answer {lied_at}"
                );
                if met.load(Relaxed) <= lied_at {
                    break;
                }
            }
            assert!(
                name == "once-empty" || reported > 0,
                "an object that is gone without a reason is told"
            );
            assert_eq!(
                back_up(&at.repo, &device_, 2, "s").await.new_blocks,
                0,
                "{name}: what was interrupted is there"
            );
        })
    });
    join_all(tries).await;
}
