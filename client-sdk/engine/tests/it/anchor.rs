//! Once its successor is anchored, an anchored writer completes no IO.

use crate::mds::{GIB, LAYER};
use crate::{Fixture, pattern, read, within, write};
use ogee_client::{BlockDevice, IoErrorKind, Volume};
use ogee_common::limits::CHUNK_BYTES;
use std::time::Duration;

async fn anchored(f: &Fixture) -> Volume {
    let volume = f.open_watched().await;
    within(volume.anchor()).await.expect("anchored");
    volume
}

#[tokio::test(start_paused = true)]
async fn a_deposed_writer_finds_out_without_the_mds() {
    let f = Fixture::new().await;
    f.mds.place(LAYER, 0);
    let old = anchored(&f).await;
    assert_eq!(read(&old, GIB, 512).await, [0; 512]);
    let new = anchored(&f).await;
    write(&new, GIB, pattern(1, 512)).await;
    f.mds.go_away();
    assert!(!old.is_fenced());
    let stale = within(old.read(GIB, 512)).await;
    assert_eq!(stale.map_err(|error| error.kind), Err(IoErrorKind::Fenced));
    within(old.ended()).await;
    within(new.confirm_attach()).await.expect("the owner needs no MDS");
}

#[tokio::test(start_paused = true)]
async fn an_empty_volume_needs_the_mds_until_its_first_write_anywhere() {
    let f = Fixture::new().await;
    let volume = anchored(&f).await;
    f.mds.go_away();
    let waiting = tokio::time::timeout(Duration::from_secs(60), volume.read(0, 512));
    waiting.await.expect_err("a successor may have written");
    f.mds.come_back();
    assert_eq!(read(&volume, 0, 512).await, [0; 512]);
    write(&volume, GIB, pattern(1, 512)).await;
    f.mds.go_away();
    within(volume.confirm_attach()).await.expect("it has an anchor now");
}

/// A host could repeat a write there, while its first copy is on the way to the successor.
#[tokio::test(start_paused = true)]
async fn a_deposed_writer_cannot_write_where_its_successor_has_not_been() {
    let f = Fixture::new().await;
    f.mds.place(LAYER, 0);
    let mut old = anchored(&f).await;
    for chunk in 0..4 {
        let new = anchored(&f).await;
        assert!(!old.is_fenced());
        let late = within(old.write(chunk * u64::from(CHUNK_BYTES), pattern(1, 512))).await;
        assert_eq!(late.map_err(|error| error.kind), Err(IoErrorKind::Fenced), "chunk {chunk}");
        old = new;
    }
}
