//! A clone and a rollback of a 64 GiB volume, written in every segment, touch no data file.
//! `make bench-scale` measures how long they take.

use crate::space::DataFiles;
use anyhow::{Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::limits::SEGMENT_BYTES;
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::Cluster;

const SEGMENTS: u64 = 64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn clones_and_rollbacks_copy_no_data() -> Result<()> {
    let cluster = Cluster::start("clone-cost", 3, 1)?;
    cluster.ok(&["volume", "create", "big", "--size", "64G"])?;
    let sdk = cluster.connect().await?;
    let volume = cluster.attach("big").await?;
    for segment in 0..SEGMENTS {
        volume.write(segment * SEGMENT_BYTES, Bytes::from(vec![7; 4096])).await?;
    }
    volume.detach().await?;
    cluster.ok(&["snapshot", "create", "big@s"])?;
    // Followers apply the last write a moment later.
    let before = DataFiles::wait_for(&cluster, SEGMENTS * 4096)?;
    for number in 0..5 {
        cluster.ok(&["clone", "big@s", &format!("copy-{number}")])?;
        cluster.ok(&["rollback", "big@s"])?;
    }
    crate::flatten::no_tasks(&cluster)?;
    let after = DataFiles::of(&cluster)?;
    ensure!(after == before, "the data files have changed from {before:?} to {after:?}");
    let copy = Volume::open(&sdk, &VolumeRef::parse("copy-4")?, OpenMode::ReadOnly).await?;
    for segment in [0, 31, SEGMENTS - 1] {
        let data = copy.read(segment * SEGMENT_BYTES, 8192).await?.to_vec();
        ensure!(
            data[..4096] == [7; 4096] && data[4096..] == [0; 4096],
            "segment {segment} of the clone is wrong"
        );
    }
    cluster.shut_down()
}
