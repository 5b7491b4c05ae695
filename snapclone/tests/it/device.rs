//! A backup as a read-only disk.

use crate::support::{BLOCK, back_up, device, files, open, patterned};
use bytes::Bytes;
use futures_util::future::try_join_all;
use ogee_client::{BlockDevice, ExtentKind, ExtentWalk, IoErrorKind};
use ogee_snapclone::{Backend, BackupDevice, RepoErrorKind};

async fn backed_up(backend: &Backend, content: &[u8]) -> BackupDevice {
    let repo = open(backend.clone(), None).await.expect("made");
    let index = back_up(&repo, &device(content), 1, "s").await.index;
    BackupDevice::open(repo, index, &Default::default()).await.expect("it needs no key")
}

#[tokio::test]
async fn reads_and_extents_cross_blocks_and_leaves() {
    let folder = tempfile::tempdir().expect("a folder");
    let leaf = 1024 * BLOCK;
    let mut content = vec![0; leaf + 2 * BLOCK + 512];
    content[leaf..leaf + BLOCK].copy_from_slice(&patterned(BLOCK, 1));
    content[leaf + 2 * BLOCK..].fill(7);
    let disk = backed_up(&Backend::directory(folder.path()), &content).await;
    let borders = [leaf - 512, leaf, leaf + 1024, leaf + BLOCK, leaf + BLOCK + 512, content.len()];
    for (i, start) in borders.into_iter().enumerate() {
        for end in &borders[i..] {
            let len = u32::try_from(end - start).expect("small");
            let read = disk.read(start as u64, len).await.expect("read");
            assert!(read.to_vec() == content[start..*end], "{start}..{end}");
        }
    }
    let mut walk = ExtentWalk::new(&disk, None);
    let mut extents = vec![];
    while let Some(extent) = walk.next(u64::MAX).await.expect("mapped") {
        extents
            .push((usize::try_from(extent.len).expect("small"), extent.kind == ExtentKind::Data));
    }
    assert_eq!(extents, [(leaf, false), (BLOCK, true), (BLOCK, false), (512, true)]);
    for offset in [1, content.len() as u64, u64::MAX - 511] {
        let refused = disk.read(offset, 512).await.expect_err("outside");
        assert_eq!(refused.kind, IoErrorKind::InvalidInput);
    }
    let refused = disk.write(0, Bytes::from(vec![1; 512])).await.expect_err("read-only");
    assert_eq!(refused.kind, IoErrorKind::ReadOnly);
}

#[tokio::test]
async fn small_reads_share_one_request() {
    let folder = tempfile::tempdir().expect("a folder");
    let backend = Backend::directory(folder.path());
    let disk = backed_up(&backend, &patterned(2 * BLOCK, 1)).await;
    let before = backend.traffic();
    let pages = (0..BLOCK as u64).step_by(4096).map(|offset| disk.read(offset, 4096));
    try_join_all(pages).await.expect("read");
    assert_eq!(backend.traffic().since(&before).requests(), 2, "a leaf and a block");
}

#[tokio::test]
async fn a_missing_block_fails_only_its_reads_and_only_until_it_is_back() {
    let folder = tempfile::tempdir().expect("a folder");
    let content = patterned(BLOCK + 4096, 1);
    let disk = backed_up(&Backend::directory(folder.path()), &content).await;
    let largest = files(folder.path()).into_iter().max_by_key(|(_, object)| object.len());
    let (path, object) = largest.expect("the first block");
    std::fs::remove_file(&path).expect("removed");
    assert_eq!(disk.read(0, 512).await.expect_err("missing").kind, IoErrorKind::Corrupt);
    assert_eq!(disk.take_failure().expect("a reason").kind, RepoErrorKind::Corrupt);
    assert!(disk.read(BLOCK as u64, 4096).await.expect("read").to_vec() == content[BLOCK..]);
    std::fs::write(path, object).expect("written");
    assert!(disk.read(0, 512).await.expect("read").to_vec() == content[..512]);
}
