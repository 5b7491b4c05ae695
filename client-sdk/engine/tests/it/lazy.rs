//! Volumes that have a backing backup: missing pages, partial writes, zeroings, copy-ups, and
//! repositories that fail.

use crate::chunkserver::{Observed, Reaction};
use crate::extents::map;
use crate::mds::{GIB, LAYER, SIZE};
use crate::{Fixture, pattern, read, within, write};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ogee_client::{
    BackupError, BackupErrorKind, BackupLayer, BackupOpener, BackupParent, BackupSource,
    BlockDevice, BlockDigest, Cluster, ClusterConfig, ExtentKind, IoErrorKind, OpenError, OpenMode,
    UnknownRepository, Urgency, Volume, Workload,
};
use ogee_common::id::LayerId;
use ogee_common::name::VolumeRef;
use ogee_proto::MdsErrorKind;
use ogee_proto::data::{Opcode, Status};
use ogee_proto::mds as m;
use ogee_test_support::wait::until_async;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PAGE: u64 = 4096;
const BLOCK: u64 = 256 << 10;
/// Bytes of the backup: no multiple of a block, and less than the volume.
const HELD: u64 = 2 * BLOCK + 5 * PAGE;

/// Fetches of a block's digest are counted under this offset plus the block's number.
const LEAF: u64 = 1000;

/// A backup in memory: block 0 and 2 hold data, block 1 is zeros.
#[derive(Debug, Default)]
struct Store {
    fetched: BTreeMap<u64, usize>,
    /// Blocks whose digests were fetched.
    reported: BTreeSet<u64>,
    profile: Vec<u64>,
    /// The next so many attempts of anything find no repository.
    away: usize,
    damaged: bool,
    /// All requests hang.
    hangs: bool,
    /// A block arrives bit by bit over this many seconds.
    block_seconds: u64,
    received_bytes: u64,
    urgencies: BTreeMap<u64, Urgency>,
}

#[derive(Debug, Clone, Default)]
struct Repo(Arc<Mutex<Store>>);

/// What the backup holds of its bytes.
fn held() -> Vec<u8> {
    let mut all = pattern(3, usize::try_from(HELD).expect("small")).to_vec();
    all[usize::try_from(BLOCK).expect("small")..usize::try_from(2 * BLOCK).expect("small")].fill(0);
    // A page of zeros in a block with data.
    all[4 * 4096..5 * 4096].fill(0);
    all
}

impl Repo {
    fn store(&self) -> std::sync::MutexGuard<'_, Store> {
        self.0.lock().expect("no test panics under the lock")
    }

    async fn attempt(&self, block: u64) -> Result<(), BackupError> {
        while self.store().hangs {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let mut store = self.store();
        *store.fetched.entry(block).or_default() += 1;
        if store.away > 0 {
            store.away -= 1;
            return Err(BackupError {
                kind: BackupErrorKind::Unavailable,
                source: "nobody answers".into(),
            });
        }
        if store.damaged {
            return Err(BackupError {
                kind: BackupErrorKind::Damaged,
                source: "another content".into(),
            });
        }
        Ok(())
    }

    fn fetched(&self) -> usize {
        self.store().fetched.values().sum()
    }
}

impl BackupSource for Repo {
    fn known_digest(&self, block: u64) -> Option<BlockDigest> {
        self.store().reported.contains(&block).then(|| digest(block))
    }

    fn digest(&self, block: u64) -> BoxFuture<'_, Result<BlockDigest, BackupError>> {
        async move {
            self.attempt(LEAF + block).await?;
            self.store().reported.insert(block);
            Ok(digest(block))
        }
        .boxed()
    }

    fn digest_of(&self, _: &[u8]) -> Option<[u8; 32]> {
        None
    }

    fn received_bytes(&self) -> u64 {
        self.store().received_bytes
    }

    fn block(
        &self,
        block: u64,
        urgency: Urgency,
    ) -> BoxFuture<'_, Result<Option<Bytes>, BackupError>> {
        async move {
            self.attempt(block).await?;
            self.store().urgencies.insert(block, urgency);
            let seconds = self.store().block_seconds;
            for _ in 0..seconds {
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.store().received_bytes += BLOCK / seconds;
            }
            let from = block * BLOCK;
            let to = ((block + 1) * BLOCK).min(HELD);
            let range = usize::try_from(from).expect("small")..usize::try_from(to).expect("small");
            Ok((block != 1).then(|| Bytes::copy_from_slice(&held()[range])))
        }
        .boxed()
    }

    fn profile(&self) -> BoxFuture<'_, Result<Vec<u64>, BackupError>> {
        async move { Ok(self.store().profile.clone()) }.boxed()
    }
}

fn digest(block: u64) -> BlockDigest {
    (block != 1).then(|| [u8::try_from(block).expect("few blocks"); 32])
}

impl BackupOpener for Repo {
    fn open(&self, parent: &BackupParent) -> Result<Arc<dyn BackupSource>, UnknownRepository> {
        assert_eq!((parent.size_bytes, parent.layer.0), (HELD, LAYER));
        if parent.repository == "main" {
            Ok(Arc::new(self.clone()))
        } else {
            Err(UnknownRepository(parent.repository.clone()))
        }
    }
}

fn parent() -> m::BackupParent {
    m::BackupParent {
        layer: LAYER,
        repository: "main".into(),
        backup: 9,
        root: vec![1; 32].into(),
        leaves: vec![2; 32].into(),
        size_bytes: HELD,
        block_bytes: 256 << 10,
        ..Default::default()
    }
}

/// The fixture's volume depends on the backup, and its first segment is placed, as the MDS does it.
async fn lazy(change: impl FnOnce(&mut ClusterConfig)) -> (Fixture, Repo) {
    let repo = Repo::default();
    let opener: Arc<dyn BackupOpener> = Arc::new(repo.clone());
    let f = Fixture::with(|config| {
        config.backups = Some(opener);
        change(config);
    })
    .await;
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup = Some(parent());
    f.mds.place(LAYER, 0);
    (f, repo)
}

fn expected(offset: u64, len: usize) -> Vec<u8> {
    let mut all = held();
    all.resize(usize::try_from(4 * BLOCK).expect("small"), 0);
    let offset = usize::try_from(offset).expect("small");
    all[offset..offset + len].to_vec()
}

async fn is_read(v: &Volume, offset: u64, len: u32) {
    assert!(
        read(v, offset, len).await == expected(offset, len as usize),
        "{len} bytes at {offset}"
    );
}

#[tokio::test(start_paused = true)]
async fn beside_neighbours_reads_and_copy_ups_work_in_pieces() {
    let (f, repo) = lazy(|_| ()).await;
    f.data.state().has_neighbours = true;
    let v = f.open().await;
    write(&v, 40 * PAGE, pattern(9, 4096)).await;
    let mut all = expected(0, 1 << 20);
    all[40 * 4096..41 * 4096].copy_from_slice(&pattern(9, 4096));
    assert!(read(&v, 512, (1 << 20) - 512).await == all[512..]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(repo.fetched() > 0 && copied_up(&f) > 2);
    let (v, repo, _cluster) = other(&f).await;
    assert!(read(&v, 0, 256 << 10).await == all[..256 << 10]);
    assert_eq!(repo.fetched(), 0);
}

/// Requests of a kind that were carried out.
fn executed(f: &Fixture, wanted: Opcode) -> usize {
    f.data
        .log()
        .iter()
        .filter(|seen| matches!(seen, Observed::Executed { opcode, .. } if *opcode == wanted))
        .count()
}

/// Copy-ups that were carried out.
fn copied_up(f: &Fixture) -> usize {
    executed(f, Opcode::CopyUp)
}

/// Another open of the volume, as by a process with nothing in memory.
async fn other(f: &Fixture) -> (Volume, Repo, Cluster) {
    let repo = Repo::default();
    let config = ClusterConfig { backups: Some(Arc::new(repo.clone())), ..f.mds.config() };
    let cluster = Cluster::connect(config).await.expect("the MDS answers");
    let name = VolumeRef::parse("vol").expect("a valid name");
    let v =
        Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: true }).await.expect("opens");
    (v, repo, cluster)
}

#[tokio::test(start_paused = true)]
async fn missing_pages_are_read_from_the_backup_once_and_copied_up() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    let reads: Vec<_> = (0..8).map(|i| is_read(&v, i * 8192, 8192)).collect();
    futures_util::future::join_all(reads).await;
    assert_eq!(repo.store().fetched.get(&0), Some(&1), "one fetch for all who wait");
    is_read(&v, 512, 1024).await;
    is_read(&v, BLOCK - 4096, 3 * 8192).await;
    is_read(&v, HELD - 4096, 16384).await;
    is_read(&v, 3 * BLOCK, 4096).await;
    assert_eq!(read(&v, GIB, 4096).await, [0; 4096], "behind the backup, without a placement");
    until_async("two copy-ups", || copied_up(&f) == 2).await;
    let (v, repo, _cluster) = other(&f).await;
    is_read(&v, 0, 65536).await;
    is_read(&v, HELD - 4096, 4096).await;
    assert_eq!(repo.fetched(), 0, "what was copied up is not missing any more");
}

#[tokio::test(start_paused = true)]
async fn volumes_of_a_process_share_what_was_fetched() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    let name = VolumeRef::parse("vol").expect("a valid name");
    let second = Volume::open(&f.cluster, &name, OpenMode::ReadOnly).await.expect("opens");
    // Nothing is copied up, so the copyset lacks all of it each time.
    f.data.script(Opcode::CopyUp, 100, Reaction::Reply(Status::LayerGone, Bytes::new()));
    Box::pin(async { tokio::join!(is_read(&v, 0, 4096), is_read(&second, 8192, 4096)) }).await;
    assert_eq!(repo.store().fetched.get(&0), Some(&1), "one fetch for two volumes that wait");
    is_read(&v, 2 * BLOCK, 4096).await;
    is_read(&second, 2 * BLOCK, 8192).await;
    drop(v);
    is_read(&second, 65536, 65536).await;
    assert_eq!(
        [0, 2].map(|block| repo.store().fetched[&block]),
        [1, 1],
        "the second volume reads what the first one fetched"
    );
}

#[tokio::test(start_paused = true)]
async fn a_profile_is_fetched_and_copied_up_before_the_guest_asks() {
    let repo = Repo::default();
    repo.store().profile = vec![2, 0, 1, 77];
    let (f, _) = lazy(|config| config.backups = Some(Arc::new(repo.clone()))).await;
    let v = f.open().await;
    until_async("two copy-ups", || copied_up(&f) == 2).await;
    is_read(&v, 0, u32::try_from(HELD - PAGE).expect("small")).await;
    let fetched = [(0, 1), (2, 1), (LEAF, 1), (LEAF + 1, 1), (LEAF + 2, 1)];
    assert_eq!(repo.store().fetched, fetched.into(), "each once, and nothing behind the end");
    // A read-only client does not prefetch the boot profile.
    let (f, _) = lazy(|config| config.backups = Some(Arc::new(repo.clone()))).await;
    let name = VolumeRef::parse("vol").expect("a valid name");
    let reader = Volume::open(&f.cluster, &name, OpenMode::ReadOnly).await.expect("opens");
    is_read(&reader, 0, 4096).await;
    until_async("a copy-up", || copied_up(&f) == 1).await;
    assert_eq!(repo.store().fetched.get(&2), Some(&1));
}

#[tokio::test(start_paused = true)]
async fn a_slow_prefetch_is_not_repeated_and_becomes_urgent_when_the_guest_needs_it() {
    let (f, repo) = lazy(|_| ()).await;
    repo.store().profile = vec![0, 2];
    repo.store().block_seconds = 45;
    let v = f.open().await;
    tokio::time::sleep(Duration::from_secs(40)).await;
    v.read(0, 4096).await.expect("read");
    let store = repo.store();
    assert_eq!(store.fetched[&0], 1);
    assert!(store.urgencies[&0].is_raised() && !store.urgencies[&2].is_raised());
}

#[tokio::test(start_paused = true)]
async fn bulk_work_waits_for_a_slow_repository_but_not_for_a_hung_one() {
    let (f, repo) = lazy(|config| {
        config.workload = Workload::Bulk;
        config.io_timeout = Some(Duration::from_secs(5));
    })
    .await;
    repo.store().block_seconds = 20;
    let v = f.open().await;
    v.read(0, 4096).await.expect("slow");
    repo.store().hangs = true;
    assert_eq!(v.read(2 * BLOCK, 4096).await.expect_err("hung").kind, IoErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn what_a_guest_wrote_wins_and_the_rest_of_its_pages_is_the_backups() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    let mut model = expected(0, usize::try_from(3 * BLOCK).expect("small"));
    let mut put =
        |offset: usize, data: &[u8]| model[offset..offset + data.len()].copy_from_slice(data);
    // A whole page needs no fetch; parts of pages, of a page of zeros, of two pages at once, of a
    // block of zeros.
    write(&v, 8192, pattern(7, 4096)).await;
    put(8192, &pattern(7, 4096));
    assert_eq!(repo.fetched(), 0);
    for (tag, offset, len) in [
        (8u8, 512usize, 512usize),
        (9, 4 * 4096 + 1024, 512),
        (10, 6 * 4096 + 3584, 1024),
        (11, 300 << 10, 1536),
    ] {
        write(&v, offset as u64, pattern(tag, len)).await;
        put(offset, &pattern(tag, len));
    }
    within(v.write_zeroes(9 * PAGE + 512, 2 * PAGE)).await.expect("zeroed");
    put(9 * 4096 + 512, &[0; 8192]);
    within(v.discard(20 * PAGE, 4 * PAGE)).await.expect("discarded");
    put(20 * 4096, &[0; 16384]);
    let len = u32::try_from(3 * BLOCK).expect("small");
    let before = copied_up(&f);
    assert!(read(&v, 0, len).await == model);
    until_async("the two blocks that were read to be copied up", || copied_up(&f) == before + 2)
        .await;
    let (v, repo, _cluster) = other(&f).await;
    assert!(read(&v, 0, len).await == model, "and when it was copied up");
    assert_eq!(
        repo.store().fetched,
        [(LEAF + 1, 1)].into(),
        "a block of zeros is neither fetched nor copied up by readers"
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_repeated_keeps_the_rest_of_its_page() {
    let (f, _repo) = lazy(|_| ()).await;
    let v = f.open().await;
    f.data.script(Opcode::CopyUp, 1, Reaction::CloseAfter);
    f.data.script(Opcode::Write, 1, Reaction::SilentAfter);
    write(&v, 3 * PAGE + 512, pattern(7, 512)).await;
    let mut page = expected(3 * PAGE, 4096);
    page[512..1024].copy_from_slice(&pattern(7, 512));
    assert_eq!(read(&v, 3 * PAGE, 4096).await, page);
}

#[tokio::test(start_paused = true)]
async fn io_waits_for_a_repository_that_does_not_answer() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    // What the backup holds is known.
    map(&v, None).await;
    repo.store().away = 3;
    is_read(&v, 0, 4096).await;
    assert_eq!(repo.store().fetched.get(&0), Some(&4));
    // The read that fetches is cancelled, and the next waiter takes over.
    repo.store().hangs = true;
    let first = tokio::time::timeout(Duration::from_millis(50), v.read(2 * BLOCK, 4096));
    let second = is_read(&v, 2 * BLOCK, 4096);
    let release = async {
        tokio::time::sleep(Duration::from_millis(80)).await;
        assert!(v.misses_backup(Duration::from_millis(10)));
        repo.store().hangs = false;
    };
    let (first, ..) = Box::pin(within(async { tokio::join!(first, second, release) })).await;
    assert!(first.is_err(), "it was given up");
    assert!(!v.misses_backup(Duration::from_millis(10)));
}

#[tokio::test(start_paused = true)]
async fn a_repository_that_hangs_in_the_middle_of_an_answer_is_noticed() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    map(&v, None).await;
    repo.store().hangs = true;
    let stall = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        repo.store().received_bytes += 1;
        tokio::time::sleep(Duration::from_secs(10)).await;
    };
    tokio::select! {
        _ = v.read(2 * BLOCK, 4096) => panic!("the read has not waited"),
        () = stall => assert!(v.misses_backup(Duration::from_secs(5))),
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_block_is_an_error_of_its_read_and_never_data() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    write(&v, 8192, pattern(7, 4096)).await;
    repo.store().damaged = true;
    assert_eq!(within(v.read(0, 4096)).await.expect_err("damaged").kind, IoErrorKind::Corrupt);
    assert_eq!(f.mds.inner().failed_reads[0].ranges[0].length, 4096, "the MDS knows at once");
    assert_eq!(
        within(v.write(512, pattern(1, 512))).await.expect_err("the rest of the page").kind,
        IoErrorKind::Corrupt
    );
    assert_eq!(read(&v, 8192, 4096).await, pattern(7, 4096), "what was written is there");
    repo.store().damaged = false;
    is_read(&v, 0, 4096).await;
    assert_eq!(f.data.arrived(Opcode::Write), 1, "the partial write was not sent");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(f.mds.inner().failed_reads, []);
}

#[tokio::test(start_paused = true)]
async fn opening_needs_access_to_the_repository() {
    let (f, _repo) = lazy(|config| config.backups = None).await;
    let name = VolumeRef::parse("vol").expect("a valid name");
    let mode = OpenMode::ReadWrite { steal: false };
    let refused = Volume::open(&f.cluster, &name, mode).await.expect_err("no access at all");
    assert!(matches!(refused, OpenError::Attach { .. }), "{refused}");
    let (f, _repo) = lazy(|_| ()).await;
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup =
        Some(m::BackupParent { repository: "other".into(), ..parent() });
    for hides in [false, true] {
        f.mds.inner().stat_hides_backups = hides;
        let refused = Volume::open(&f.cluster, &name, mode).await.expect_err("another repository");
        assert!(
            matches!(&refused, OpenError::NoRepository { source, .. } if source.0 == "other"),
            "{refused}"
        );
        assert_eq!(
            f.mds.calls("attach_volume"),
            usize::from(hides),
            "nobody is fenced if it is known before"
        );
    }
    assert_eq!(f.mds.inner().detaches, [false], "the attach was given back");
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup =
        Some(m::BackupParent { layer: LAYER + 1, ..parent() });
    let refused = Volume::open(&f.cluster, &name, mode).await.expect_err("not the layer below");
    assert!(matches!(refused, OpenError::BadGrant { field: "backup layer", .. }), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn a_client_without_the_repository_cannot_steal_the_volume() {
    let (f, _repo) = lazy(|_| ()).await;
    let writer = f.open().await;
    write(&writer, 0, pattern(1, 4096)).await;
    // A host with repositories, but not this one.
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup =
        Some(m::BackupParent { repository: "other".into(), ..parent() });
    let config = ClusterConfig { backups: Some(Arc::new(Repo::default())), ..f.mds.config() };
    let cluster = Cluster::connect(config).await.expect("the MDS answers");
    let name = VolumeRef::parse("vol").expect("a valid name");
    let refused = Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: true })
        .await
        .expect_err("no access");
    assert!(matches!(&refused, OpenError::NoRepository { .. }), "{refused}");
    assert_eq!(f.mds.calls("attach_volume"), 1, "the writer's own");
    write(&writer, 4096, pattern(2, 4096)).await;
}

#[tokio::test(start_paused = true)]
async fn extents_tell_what_the_backup_holds() {
    use ExtentKind::{Data, Hole, Zero};
    let (f, _repo) = lazy(|_| ()).await;
    let v = f.open().await;
    within(v.discard(0, PAGE)).await.expect("discarded");
    let rest = HELD - 2 * BLOCK;
    let all =
        [(PAGE, Zero), (BLOCK - PAGE, Data), (BLOCK, Hole), (rest, Data), (SIZE - HELD, Hole)];
    let all: Vec<_> = all.iter().map(|(len, kind)| (*len, *kind, true)).collect();
    assert_eq!(map(&v, None).await, all);
}

#[tokio::test(start_paused = true)]
async fn a_copy_up_that_is_refused_ends_nothing() {
    let (f, _repo) = lazy(|_| ()).await;
    let v = f.open().await;
    f.data.script(Opcode::CopyUp, 1, Reaction::Reply(Status::LayerGone, Bytes::new()));
    is_read(&v, 0, 4096).await;
    until_async("a copy-up", || f.data.arrived(Opcode::CopyUp) == 1).await;
    write(&v, 8192, pattern(7, 4096)).await;
    is_read(&v, 0, 4096).await;
}

async fn hydrator(cluster: &Cluster) -> BackupLayer {
    let layer = BackupLayer::next(cluster, LayerId(LAYER), &Arc::default()).await;
    layer.expect("the MDS answers").expect("a lazy layer")
}

/// What a hydrator does: all blocks with data are copied up, and the MDS drops the row. Clients are
/// not notified.
async fn fill(f: &Fixture) {
    let layer = hydrator(&f.cluster).await;
    for block in [0, 2] {
        let repo = Repo::default();
        let content = repo.block(block, Urgency::default()).await.expect("read");
        let different = layer.compare(block, digest(block), &repo).await.expect("compared");
        within(layer.copy_up(&different.expect("no parent"), content)).await.expect("copied up");
    }
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup = None;
}

/// Once the first snapshot is deleted nobody may read at its seq: the hydrator looks below
/// everything that was written.
#[tokio::test(start_paused = true)]
async fn a_hydrator_goes_on_when_the_first_snapshot_is_deleted_and_ends_with_the_layer() {
    let (f, _repo) = lazy(|_| ()).await;
    write(&f.open().await, 0, pattern(7, 4096)).await;
    let layer = hydrator(&f.cluster).await;
    f.data.script(Opcode::PageMap, 1, Reaction::Reply(Status::LayerGone, Bytes::new()));
    let lacking = within(layer.missing_blocks(0, &|_| true)).await.expect("the layer is there");
    assert!(lacking.contains(&0), "what a guest wrote is not what was copied up: {lacking:?}");
    f.data.drop_layer(LAYER);
    assert_eq!(
        within(layer.missing_blocks(0, &|_| true)).await.expect_err("it is gone").kind,
        IoErrorKind::Gone
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_from_before_the_layer_was_complete_needs_no_backup() {
    // Objects that are gone are damage, a backup whose index is gone does not answer; a server may
    // also just hang.
    let ways: [fn(&mut Store); 3] =
        [|s| s.damaged = true, |s| s.away = usize::MAX, |s| s.hangs = true];
    for how in ways {
        let (f, repo) = lazy(|_| ()).await;
        // The client gets its state before the layer is complete, and no update afterwards.
        let v = f.open_watched().await;
        fill(&f).await;
        how(&mut repo.store());
        // Pages that neither has: of a block of zeros, and a part of one.
        is_read(&v, BLOCK, 8192).await;
        write(&v, BLOCK + 4 * PAGE + 512, pattern(7, 512)).await;
        let mut page = vec![0; 4096];
        page[512..1024].copy_from_slice(&pattern(7, 512));
        assert_eq!(read(&v, BLOCK + 4 * PAGE, 4096).await, page);
        within(v.write_zeroes(BLOCK + 4 * PAGE + 512, PAGE)).await.expect("zeroed");
        is_read(&v, BLOCK, 65536).await;
        is_read(&v, 0, 65536).await;
        assert_eq!(
            f.mds.calls("list_backup_parents"),
            2,
            "by the hydrator, and once by the client"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_missing_before_the_layer_was_complete_is_read_again() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    repo.store().hangs = true;
    // The copyset says that the pages are missing; then they are filled, and the backup goes before
    // it has answered.
    let filled = async {
        until_async("the copyset's answer", || executed(&f, Opcode::Read) == 1).await;
        fill(&f).await;
        let mut store = repo.store();
        store.damaged = true;
        store.hangs = false;
    };
    Box::pin(async { tokio::join!(is_read(&v, 0, 65536), filled) }).await;
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    repo.store().hangs = true;
    let filled = async {
        until_async("the look at the page", || executed(&f, Opcode::Read) == 1).await;
        fill(&f).await;
        let mut store = repo.store();
        store.damaged = true;
        store.hangs = false;
    };
    let mut page = expected(3 * PAGE, 4096);
    page[512..1024].copy_from_slice(&pattern(7, 512));
    Box::pin(async { tokio::join!(write(&v, 3 * PAGE + 512, pattern(7, 512)), filled) }).await;
    assert_eq!(read(&v, 3 * PAGE, 4096).await, page, "the rest of the page is what was filled in");
}

#[tokio::test(start_paused = true)]
async fn extents_need_no_backup_when_the_layer_is_complete() {
    use ExtentKind::{Data, Hole, Zero};
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open().await;
    fill(&f).await;
    repo.store().damaged = true;
    let all = [
        (4 * PAGE, Data),
        (PAGE, Zero),
        (BLOCK - 5 * PAGE, Data),
        (BLOCK, Hole),
        (HELD - 2 * BLOCK, Data),
        (SIZE - HELD, Hole),
    ];
    let all: Vec<_> = all.iter().map(|(len, kind)| (*len, *kind, true)).collect();
    assert_eq!(map(&v, None).await, all, "what was copied up");
}

#[tokio::test(start_paused = true)]
async fn the_state_of_the_attach_tells_that_the_layer_is_complete() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open_watched().await;
    fill(&f).await;
    // The new size shows when the client has received the state.
    f.mds.inner().volumes.get_mut("vol").expect("the volume").volume.size_bytes += PAGE;
    f.mds.send_state();
    until_async("the state", || v.info().size_bytes == SIZE + PAGE).await;
    is_read(&v, BLOCK, 65536).await;
    assert_eq!((repo.fetched(), f.mds.calls("list_backup_parents")), (0, 1), "only the hydrator");
}

#[tokio::test(start_paused = true)]
async fn a_follower_serves_a_restored_volume_only_with_all_copy_ups() {
    let (f, _repo) = lazy(|_| ()).await;
    f.data.make_local(1).await;
    let v = f.open_watched().await;
    // Behind the backup's end. The index of such a read would not cover later copy-ups.
    for _ in 0..2 {
        read(&v, 8 * BLOCK, 4096).await;
    }
    let applied = f.data.state().applied;
    f.data.state().followers_applied = Some(applied);
    fill(&f).await;
    f.mds.send_state();
    for local_bytes in [0, 4096] {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let before = v.stats().local_read_bytes;
        is_read(&v, 0, 4096).await;
        assert_eq!(v.stats().local_read_bytes - before, local_bytes);
        f.data.state().followers_applied = None;
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_made_up_while_the_mds_says_nothing_or_the_volume_is_gone() {
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open_watched().await;
    // So that the layout is known.
    write(&v, 8192, pattern(7, 4096)).await;
    fill(&f).await;
    repo.store().damaged = true;
    f.mds.go_away();
    let back = async {
        until_async("an attempt", || repo.fetched() > 0).await;
        f.mds.come_back();
    };
    Box::pin(async { tokio::join!(is_read(&v, BLOCK, 4096), back) }).await;
    // The row goes with the layer, too.
    let (f, repo) = lazy(|_| ()).await;
    let v = f.open_watched().await;
    write(&v, 8192, pattern(7, 4096)).await;
    repo.store().away = usize::MAX;
    f.mds.inner().volumes.get_mut("vol").expect("the volume").backup = None;
    f.mds.inner().fail.insert("get_layout", MdsErrorKind::NotFound);
    assert_eq!(within(v.read(0, 4096)).await.expect_err("never zeros").kind, IoErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_over_a_backup_does_not_undo_a_later_one() {
    let (f, _repo) = lazy(|_| ()).await;
    let v = f.open().await;
    crate::abandoned::cancel_write(&f.data, &v, 512, 512).await;
    crate::abandoned::overwrite_stays(&f, &v.for_thread(), 1024).await;
    is_read(&v, 1024, 3072).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_client_never_gets_the_old_content_of_a_volume_that_is_known_to_be_replaced() {
    let f = Fixture::new().await;
    write(&f.open().await, 0, pattern(1, 4096)).await;
    let served = f.open_as("vol", OpenMode::ReadOnly).await;
    // Loads the layout.
    read(&served, 0, 4096).await;
    {
        // A lazy restore replaces its content, and this client has no repositories.
        let mut inner = f.mds.inner();
        let new = inner.volumes.get_mut("vol").expect("the volume");
        new.volume.layer += 1;
        new.backup = Some(parent());
    }
    for _ in 0..2 {
        let device = served.renewed().await.expect("not the old device");
        assert_eq!(device.read(0, 4096).await.expect_err("unreadable").kind, IoErrorKind::Gone);
        f.mds.go_away();
    }
    assert_eq!(read(&served, 0, 4096).await, pattern(1, 4096), "earlier clients continue");
}
