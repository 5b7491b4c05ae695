//! A restore onto a device that already has data.

use crate::support::{BLOCK, back_up, device, open, patterned};
use ogee_client::{BlockDevice, MemoryDevice};
use ogee_snapclone::{Backend, RestoreReport, Throttle, restore};

/// Restores `good` onto `target`, which must then have it, followed by zeros.
async fn restore_onto(target: &MemoryDevice, good: &[u8]) -> RestoreReport {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = open(Backend::directory(folder.path()), None).await.expect("made");
    let index = back_up(&repo, &device(good), 1, "s").await.index;
    let report = restore(&repo, &index, target, &Throttle::default(), |_| ()).await;
    let len = u32::try_from(target.info().size_bytes).expect("small");
    let mut wanted = good.to_vec();
    wanted.resize(len as usize, 0);
    assert!(target.read(0, len).await.expect("read").to_vec() == wanted);
    report.expect("restored")
}

#[tokio::test]
async fn only_blocks_that_differ_are_fetched_and_only_pages_that_differ_are_written() {
    let mut good = patterned(8 * BLOCK, 1);
    good[5 * BLOCK - 4096..6 * BLOCK].fill(0);
    let mut damaged = good.clone();
    // Two pages of data in one block, a page of zeros in a second, and a block of zeros.
    for at in [BLOCK, BLOCK + 8192, 5 * BLOCK - 1, 5 * BLOCK] {
        damaged[at] ^= 1;
    }
    let report = restore_onto(&MemoryDevice::with_data(damaged, false), &good).await;
    assert_eq!((report.read_bytes, report.written_bytes), (2 * BLOCK as u64, 2 * 4096));
}

#[tokio::test]
async fn no_data_stays_behind_the_end_of_the_backup() {
    let grown = patterned(3 * BLOCK, 1);
    for sector_bytes in [512, 4096] {
        let target = MemoryDevice::with_sectors(grown.len(), sector_bytes);
        target.write(0, grown.clone().into()).await.expect("written");
        restore_onto(&target, &grown[..BLOCK + 512]).await;
    }
}
