//! Removals and retention in a folder, beside lazy restores, backups and collections.

use crate::support;
use ogee_proto::mds::Keep;
use ogee_snapclone::{
    Backend, BackupGroup, BackupId, BackupKey, BackupReason, Index, Maintenance, MaintenanceRules,
    RepoErrorKind, Repository, Retention, RunGuard, Source, Throttle, TransferError, collect,
    export, export_guarded,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::slice;
use std::time::{Duration, UNIX_EPOCH};
use support::{device, for_polls, listed, open, restored, source};
use tokio::sync::Barrier;

const HOUR: Duration = Duration::from_secs(3600);
const CONTENT: [u8; 4096] = [7; 4096];

async fn repository(folder: &Path) -> Repository {
    open(Backend::directory(folder), None).await.expect("opened")
}

async fn back_up(repo: &Repository, source: Source) -> Index {
    let made = export(repo, &device(&CONTENT), source, &Throttle::default(), |_| ()).await;
    made.expect("backed up").index
}

/// A snapshot by a policy that keeps the last two.
fn by_policy(volume: u64, snapshot_unix_ms: u64) -> Source {
    let retention = Some(Retention::new(&Keep { last: 2, ..Keep::default() }, ""));
    Source { reason: BackupReason::Policy(1), retention, snapshot_unix_ms, ..source(volume, "s") }
}

fn without_grace(repo: &Repository) -> Maintenance<'_> {
    Maintenance::new(repo, MaintenanceRules::new(Duration::ZERO))
}

async fn assert_whole(repo: &Repository, id: BackupId) {
    let index = repo.backing_index(id).await.expect("found");
    assert!(restored(repo, &index).await.expect("restored") == CONTENT);
}

async fn leaves_nothing(repo: &Repository, folder: &Path) {
    collect(repo, Duration::ZERO).await.expect("collected");
    support::assert_emptied(folder);
}

#[test]
fn a_lazy_restore_is_refused_or_keeps_its_data_wherever_a_removal_stalls_or_dies() {
    support::with_ordered_io(async {
        let folder = tempfile::tempdir().expect("a folder");
        let repo = repository(folder.path()).await;
        for step in 0.. {
            let id = back_up(&repo, source(1, "s")).await.id;
            let mut remove = pin!(repo.remove(id));
            let is_over = for_polls(step / 2, remove.as_mut()).await.is_some();
            support::finish_io().await;
            collect(&repo, HOUR).await.expect("collected");
            repo.pin(id, &[1; 16]).await.expect("pinned");
            let is_restored = repo.refuse_removed(id).await.is_ok();
            assert!(if is_restored { !is_over } else { step > 1 });
            if !is_over && step % 2 == 0 {
                remove.await.expect("removed");
            }
            collect(&repo, Duration::ZERO).await.expect("collected");
            if is_restored {
                assert_whole(&repo, id).await;
            }
            repo.break_pins(id).await.expect("deleted");
            if let Err(error) = repo.remove(id).await {
                assert_eq!(error.kind, RepoErrorKind::NotFound);
            }
            leaves_nothing(&repo, folder.path()).await;
            if is_over {
                break;
            }
        }
    });
}

/// Removes and collects a backup just before a run publishes.
struct RemovesBase<'a>(&'a Repository, BackupId);

impl RunGuard for RemovesBase<'_> {
    async fn opened(&self, _run: &BackupKey) -> Result<(), TransferError> {
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        self.0.remove(self.1).await?;
        assert_eq!(collect(self.0, HOUR).await?.backups_waiting, 1);
        Ok(())
    }
}

#[tokio::test]
async fn a_run_keeps_the_blocks_of_a_base_that_is_removed_under_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    let guard = RemovesBase(&repo, back_up(&repo, source(1, "s")).await.id);
    let (device, throttle) = (device(&CONTENT), Throttle::default());
    let made = export_guarded(&repo, &device, source(1, "t"), (&throttle, &guard), |_| ()).await;
    let made = made.expect("backed up");
    assert_eq!(made.new_blocks, 0);
    assert_eq!(collect(&repo, HOUR).await.expect("collected").backups, 1);
    assert_whole(&repo, made.index.id).await;
}

/// Meets the test twice before its run publishes.
struct Waits(Barrier);

impl RunGuard for Waits {
    async fn opened(&self, _run: &BackupKey) -> Result<(), TransferError> {
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        self.0.wait().await;
        self.0.wait().await;
        Ok(())
    }
}

/// A collection stalls after `polls`. Meanwhile a run publishes, and another collection takes its
/// base. Returns whether the first was over by then.
async fn overtake_a_collection(polls: usize, is_removed_first: bool) -> bool {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    let mut content = vec![7; support::BLOCK + 4096];
    let base = support::back_up(&repo, &device(&content), 1, "s").await.index.id;
    content[0] = 8;
    let (device, throttle) = (device(&content), Throttle::default());
    let guard = Waits(Barrier::new(2));
    let run = export_guarded(&repo, &device, source(1, "t"), (&throttle, &guard), |_| ());
    let mut slow = pin!(collect(&repo, HOUR));
    let (made, is_over) = tokio::join!(Box::pin(run), async {
        guard.0.wait().await;
        if is_removed_first {
            repo.remove(base).await.expect("removed");
        }
        let is_over = for_polls(polls, slow.as_mut()).await.is_some();
        guard.0.wait().await;
        is_over
    });
    if !is_removed_first {
        repo.remove(base).await.expect("removed");
    }
    collect(&repo, HOUR).await.expect("collected");
    if !is_over && let Err(error) = slow.await {
        assert!(error.why.contains("try again"), "{error:?}");
    }
    assert!(restored(&repo, &made.expect("backed up").index).await.expect("restored") == content);
    is_over
}

#[test]
fn a_collection_that_another_overtakes_deletes_no_shared_block_and_blames_no_backup() {
    support::with_ordered_io(async {
        for is_removed_first in [true, false] {
            let mut polls = 0;
            while !Box::pin(overtake_a_collection(polls, is_removed_first)).await {
                polls += 1;
            }
        }
    });
}

#[tokio::test]
async fn forged_copies_records_and_releases_cost_no_backup() {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    let write = |key: String, content: &[u8]| {
        let path = folder.path().join(key);
        fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        fs::write(path, content).expect("written");
    };
    let key = back_up(&repo, source(1, "s")).await.key();
    write(format!("removed/{}", key.id), b"removed");
    for id in [key.id, BackupId(9)] {
        write(format!("runs/{}/{}", key.disk, BackupKey { id, ..key }), b"junk");
    }
    assert_eq!(without_grace(&repo).collect(HOUR).await.expect("collected").blocks, 0);
    assert_eq!(listed(&repo).await.len(), 1);
    write(format!("pins/{}/01-1", key.id), b"");
    assert!(repo.why_needed(key.id, None).await.expect("asked").is_some());
    write(format!("pins/{}/01-1.released", key.id), b"");
    assert_eq!(repo.why_needed(key.id, None).await.expect("asked"), None);
    repo.remove(key.id).await.expect("removed");
    collect(&repo, HOUR).await.expect("collected");
    assert_whole(&repo, key.id).await;
    assert_eq!(without_grace(&repo).collect(HOUR).await.expect("collected").kept_blocks, 0);
    let blocks = folder.path().join(format!("blocks/{}", key.id));
    fs::File::open(&blocks).and_then(|empty| empty.set_modified(UNIX_EPOCH)).expect("dated");
    collect(&repo, HOUR).await.expect("collected");
    assert!(!blocks.exists(), "empty folders would pile up");
}

/// Writes an object that is older than any grace period.
fn plant(folder: &Path, key: &str) -> PathBuf {
    let path = folder.join(key);
    fs::create_dir_all(path.parent().expect("a folder")).expect("made");
    fs::File::create(&path).and_then(|file| file.set_modified(UNIX_EPOCH)).expect("written");
    path
}

#[tokio::test]
async fn a_collection_deletes_stray_links_and_files_but_no_tombstone_or_damage_mark() {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    let key = back_up(&repo, source(1, "s")).await.key();
    repo.mark_damaged(&key).await;
    let (mark, _) = support::files(&folder.path().join("damaged")).remove(0);
    fs::File::open(&mark).and_then(|file| file.set_modified(UNIX_EPOCH)).expect("dated");
    // The tombstone of an abandoned run is all that keeps the run from publishing.
    let abandoned = BackupKey { id: BackupId(9), ..key };
    plant(folder.path(), &format!("runs/{}/{abandoned}", key.disk));
    assert_eq!(collect(&repo, HOUR).await.expect("collected").runs_given_up, 1);
    let tombstone = folder.path().join(format!("index/{}", abandoned.id));

    let misdated = BackupKey { snapshot_unix_ms: 5, ..key };
    let strays = [format!("catalog/all/{misdated}"), format!("catalog/all/{abandoned}")];
    let strays = strays.map(|link| plant(folder.path(), &link));
    plant(folder.path(), "tmp/0123456789abcdef");
    assert_eq!(collect(&repo, HOUR).await.expect("collected").temporary, 1);
    assert_eq!(strays.map(|link| link.exists()), [false, false]);

    plant(folder.path(), &format!("removed/{}", abandoned.id));
    collect(&repo, HOUR).await.expect("collected");
    assert!(tombstone.exists() && mark.exists());
}

/// Deletes a backup's index, or the copy of a removed and pinned one, after each step of a
/// collection in turn. Returns how often the collection has noticed that.
async fn collections_that_miss_an_object(is_copy: bool) -> usize {
    let mut noticed = 0;
    for steps in 0.. {
        let folder = tempfile::tempdir().expect("a folder");
        let repo = repository(folder.path()).await;
        let id = back_up(&repo, source(1, "s")).await.id;
        if is_copy {
            repo.pin(id, &[1; 16]).await.expect("pinned");
            repo.remove(id).await.expect("removed");
        }
        let mut collection = pin!(collect(&repo, HOUR));
        if for_polls(steps, collection.as_mut()).await.is_some() {
            return noticed;
        }
        support::finish_io().await;
        let prefix = if is_copy { "removed" } else { "index" };
        fs::remove_file(folder.path().join(format!("{prefix}/{id}"))).expect("deleted");
        if let Err(error) = collection.await {
            assert_eq!(error.kind, RepoErrorKind::Unavailable, "{error:?}");
            assert_ne!(support::files(&folder.path().join("blocks")), []);
            noticed += 1;
        }
    }
    unreachable!("a collection ends")
}

#[test]
fn a_collection_stops_if_an_object_that_it_has_listed_disappears() {
    support::with_ordered_io(async {
        for is_copy in [false, true] {
            assert_ne!(Box::pin(collections_that_miss_an_object(is_copy)).await, 0, "{is_copy}");
        }
    });
}

#[tokio::test]
async fn a_collection_of_a_healthy_repository_reads_each_index_and_leaf_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let backend = Backend::directory(folder.path());
    let repo = open(backend.clone(), None).await.expect("opened");
    let mut reads = vec![];
    for volume in 1..=2 {
        support::back_up(&repo, &device(&[volume; 4096]), volume.into(), "s").await;
        let before = backend.traffic();
        collect(&repo, HOUR).await.expect("collected");
        reads.push(backend.traffic().since(&before).reads);
    }
    assert_eq!(reads[1] - reads[0], 2);
}

#[tokio::test]
async fn a_new_backup_and_a_prune_agree_on_what_has_expired() {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    back_up(&repo, source(1, "manual")).await;
    back_up(&repo, Source { reason: BackupReason::Policy(2), ..by_policy(1, 2) }).await;
    let mut made = Vec::new();
    for time in [3, 4, 5, 6, 7, u64::MAX / 2, 8] {
        made.push(back_up(&repo, by_policy(1, time)).await);
    }
    let [parent, expired, _kept, marked, corrupt, _future, new] = &made[..] else { panic!() };
    back_up(&repo, Source { parent: Some(parent.id), ..source(2, "clone") }).await;
    repo.mark_damaged(&marked.key()).await;
    fs::write(folder.path().join(format!("index/{}", corrupt.id)), "corruption").expect("written");
    assert_eq!(repo.displaced_by(slice::from_ref(new)).await.expect("read"), [expired.key()]);
    for (is_dry_run, left) in [(true, 10), (false, 9)] {
        let report = without_grace(&repo).prune(is_dry_run).await.expect("pruned");
        assert_eq!((report.removed, listed(&repo).await.len()), (vec![expired.id], left));
    }
}

#[tokio::test]
async fn a_volume_that_failed_twice_does_not_cost_its_group_a_point_in_time() {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = repository(folder.path()).await;
    let mut made = Vec::new();
    for (point, volume) in [(1, 1), (1, 2), (2, 1), (2, 2), (3, 1), (4, 1), (5, 1), (5, 2)] {
        let members = vec![source(1, "s").disk, source(2, "s").disk];
        let group = Some(BackupGroup { point, members });
        made.push(back_up(&repo, Source { group, ..by_policy(volume, point) }).await);
    }
    let mut expired = [4, 0, 1].map(|i| made[i].key());
    assert_eq!(repo.displaced_by(&made[6..]).await.expect("read"), expired);
    expired.sort_by_key(|key| key.id);
    let report = without_grace(&repo).prune(true).await.expect("judged");
    assert_eq!(report.removed, expired.map(|key| key.id));
}

#[tokio::test]
async fn retention_after_a_backup_takes_as_many_requests_with_10_backups_as_with_10_000() {
    let folder = tempfile::tempdir().expect("a folder");
    let backend = Backend::directory(folder.path());
    let repo = open(backend.clone(), None).await.expect("opened");
    let mut made = Vec::new();
    for time in 20_000..20_010 {
        made.push(back_up(&repo, by_policy(1, time)).await);
    }
    let requests = async || {
        let before = backend.traffic();
        assert_eq!(repo.displaced_by(&made[9..]).await.expect("read").len(), 8);
        backend.traffic().since(&before).requests()
    };
    let with_few = requests().await;
    for time in 10..10_000 {
        let key = BackupKey { snapshot_unix_ms: time, id: BackupId(time), ..made[0].key() };
        let link = folder.path().join(format!("catalog/volume/{}/{key}", key.disk));
        fs::write(link, "").expect("written");
    }
    assert_eq!(requests().await, with_few);
}
