//! A clone and a rollback of a 64 GiB volume, written in every segment, write no data block.

use crate::space::wait_stored;
use anyhow::{Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::limits::SEGMENT_BYTES;
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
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
    let written = || -> Result<u64> {
        (1..=3).map(|number| cluster.disk_metric(number, "ogee_data_written_bytes_total")).sum()
    };
    wait::for_count("the write-back", 3 * SEGMENTS * 4096, written)?;
    for number in 0..5 {
        cluster.ok(&["volume", "clone", "big@s", &format!("copy-{number}")])?;
        cluster.ok(&["snapshot", "rollback", "big@s"])?;
    }
    crate::flatten::no_tasks(&cluster)?;
    wait_stored(&cluster, SEGMENTS * 4096)?;
    ensure!(written()? == 3 * SEGMENTS * 4096, "data was copied");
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
