//! What the tests of repositories share: devices with content, backups of them, and a whole life of
//! a repository.

#![allow(dead_code)] // each test uses a part of it

pub(crate) mod faulty;
pub(crate) mod locked;

use ogee_client::{BlockDevice, MemoryDevice};
use ogee_snapclone::{
    Asker, Backend, BackupReason, ExportReport, Index, KeyFile, ListedBackup, NewRepository,
    RepoError, RepoErrorKind, Repository, S3Options, Source, Start, Throttle, TransferError,
    collect, export, restore, verify,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

/// Bytes of a block of the repositories here.
pub(crate) const BLOCK: usize = 256 << 10;

/// Runs a test whose file operations all go through one thread, so that [`finish_io`] works.
pub(crate) fn with_ordered_io(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().max_blocking_threads(1).build().expect("a runtime").block_on(test);
}

/// Waits for the file operations that a dropped future has left queued. Needs [`with_ordered_io`].
pub(crate) async fn finish_io() {
    tokio::task::spawn_blocking(|| ()).await.expect("ran");
}

/// Polls `work` at most `polls` times, and returns its result if it has completed by then.
///
/// The IO thread is held during each poll. Otherwise a fast file operation could complete within the
/// poll that started it, and a test could never interrupt the work there. Needs [`with_ordered_io`].
pub(crate) async fn for_polls<T>(polls: usize, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut left = polls;
    std::future::poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        let (_hold, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        work.as_mut().poll(cx).map(Some)
    })
    .await
}

/// Opens or makes.
pub(crate) async fn open(backend: Backend, key: Option<[u8; 32]>) -> Result<Repository, RepoError> {
    let key = key.map(|k| KeyFile::new(&k));
    match Repository::create(
        backend.clone(),
        NewRepository { key: key.clone(), block_bytes: u32::try_from(BLOCK).ok() },
    )
    .await
    {
        Err(e) if e.kind == RepoErrorKind::RepositoryExists => Repository::open(backend, key).await,
        made => made,
    }
}

/// Bytes made one by one.
pub(crate) fn content(len: usize, byte: impl Fn(usize) -> u8) -> Vec<u8> {
    (0..len).map(byte).collect()
}

/// Bytes without a zero page that no block repeats.
pub(crate) fn patterned(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Changes so many pages, chosen by the seed.
pub(crate) fn random_page_changes(bytes: &mut [u8], pages: usize, seed: u64) {
    let noise = patterned(pages * 8, seed);
    for (i, word) in noise.chunks(8).enumerate() {
        let word = u64::from_le_bytes(word.try_into().expect("8 bytes"));
        let page = usize::try_from(word % (bytes.len() as u64 / 4096)).expect("small");
        bytes[page * 4096 + i % 4096] ^= 0x55;
    }
}

/// A device with this content.
pub(crate) fn device(bytes: &[u8]) -> MemoryDevice {
    MemoryDevice::with_data(bytes.to_vec(), true)
}

/// A snapshot of volume `vms/VOLUME`.
pub(crate) fn source(volume: u64, snapshot: &str) -> Source {
    Source {
        disk: format!("abababababababab-{volume}").parse().expect("a disk id"),
        volume: format!("vms/{volume}"),
        snapshot: snapshot.to_owned(),
        snapshot_unix_ms: 1,
        positions: vec![],
        full: false,
        reason: BackupReason::Manual,
        retention: None,
        group: None,
        parent: None,
        settings: Default::default(),
        related: None,
        backing: None,
    }
}

/// All backups, newest first.
pub(crate) async fn listed(repo: &Repository) -> Vec<ListedBackup> {
    repo.list(None, Start::Newest, usize::MAX, &Asker::default()).await.expect("listed").backups
}

/// Makes a backup.
pub(crate) async fn back_up(
    repo: &Repository,
    device: &MemoryDevice,
    volume: u64,
    snapshot: &str,
) -> ExportReport {
    export(repo, device, source(volume, snapshot), &Throttle::default(), |_| ())
        .await
        .expect("backed up")
}

/// The content of a backup.
pub(crate) async fn restored(repo: &Repository, index: &Index) -> Result<Vec<u8>, TransferError> {
    let size = usize::try_from(index.size_bytes).expect("small");
    let device = MemoryDevice::new(size);
    restore(repo, index, &device, &Throttle::default(), |_| ()).await?;
    let mut bytes = Vec::with_capacity(size);
    while bytes.len() < size {
        let len = u32::try_from((size - bytes.len()).min(16 << 20)).expect("small");
        bytes.extend(device.read(bytes.len() as u64, len).await.expect("read").to_vec());
    }
    Ok(bytes)
}

/// The files below a folder, in order, except a repository's reserve, which holds nothing.
pub(crate) fn files(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = vec![];
    for entry in std::fs::read_dir(folder).into_iter().flatten() {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.ends_with("reserve")
            && let Ok(bytes) = std::fs::read(&path)
        {
            found.push((path, bytes));
        }
    }
    found.sort();
    found
}

/// Checks that only the description and the receipts of collections are left.
pub(crate) fn assert_emptied(folder: &Path) {
    let mut left: Vec<_> = files(folder).into_iter().map(|(path, _)| path).collect();
    left.retain(|path| !path.starts_with(folder.join("collected")));
    assert_eq!(left, [folder.join("repository.json")]);
}

/// Backs up, changes, backs up again, from another volume too, removes, collects.
pub(crate) async fn whole_life(repo: &Repository) {
    let mut first = patterned(60 * BLOCK + 4096, 1);
    first[10 * BLOCK..30 * BLOCK].fill(0);
    let one = back_up(repo, &device(&first), 1, "one").await;
    assert_eq!(one.index.data_bytes, 40 * BLOCK as u64 + 4096, "zeros are left out");
    assert_eq!(one.new_blocks, 41 + 1, "the blocks and a leaf");
    let mut second = first.clone();
    let pages = second.len() / 4096 / 100;
    random_page_changes(&mut second[..8 * BLOCK], pages, 7);
    let changed = first.chunks(BLOCK).zip(second.chunks(BLOCK)).filter(|(a, b)| a != b).count();
    let two = back_up(repo, &device(&second), 1, "two").await;
    assert_eq!(two.new_blocks, changed as u64 + 1, "only what changed");
    assert!(two.index.new_bytes <= changed as u64 * BLOCK as u64 * 13 / 10);
    assert_eq!(two.index.generation, one.index.generation + 1);
    let clone = back_up(repo, &device(&second), 2, "clone").await;
    assert_eq!(clone.new_blocks, 0, "equal content of another volume is stored once");
    assert_eq!((clone.index.root.as_str(), clone.index.stored_bytes), (two.index.root.as_str(), 0));
    assert_eq!(listed(repo).await.len(), 3);
    for (report, content) in [(&one, &first), (&two, &second), (&clone, &second)] {
        let index = repo.find(&report.index.id.to_string()).await.expect("found");
        assert_eq!(index, report.index);
        assert!(restored(repo, &index).await.expect("restored") == *content);
        let checked = verify(repo, &index, 1, |_| ()).await.expect("read");
        assert_eq!((checked.damaged, checked.bytes), (0, index.data_bytes));
    }
    assert_eq!(repo.find("vms/1").await.expect("the newest").id, two.index.id);
    assert_eq!(repo.find("vms/1@one").await.expect("by name").id, one.index.id);
    assert!(repo.find("vms/3").await.is_err());
    repo.remove(one.index.id).await.expect("removed");
    assert!(repo.remove(one.index.id).await.is_err(), "it shows no more");
    let freed = collect(repo, Duration::from_secs(3600)).await.expect("collected");
    assert_eq!((freed.backups, freed.blocks), (1, changed as u64 + 1));
    assert!(restored(repo, &two.index).await.expect("restored") == second);
    repo.remove(two.index.id).await.expect("removed");
    collect(repo, Duration::ZERO).await.expect("collected");
    assert!(
        restored(repo, &clone.index).await.expect("restored") == second,
        "what it shares stays"
    );
    repo.remove(clone.index.id).await.expect("removed");
    let freed = collect(repo, Duration::ZERO).await.expect("collected");
    assert_eq!((freed.backups, freed.kept_blocks), (1, 0));
}
