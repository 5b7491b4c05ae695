//! Deleted clones leave one tombstone in each copyset, and it still refuses their readers.

use crate::flatten::{no_tasks, open};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, IoErrorKind, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::metrics;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn tombstones_merge_across_layers_that_a_copyset_never_saw() -> Result<()> {
    let cluster = Cluster::start("tombstones", 3, 1)?;
    let sdk = cluster.connect().await?;
    let page = Bytes::from(vec![7; 4096]);
    cluster.ok(&["volume", "create", "golden", "--size", "1G"])?;
    let golden = open(&sdk, "golden").await?;
    golden.write(0, page.clone()).await?;
    cluster.ok(&["snapshot", "create", "golden@v1"])?;
    let mut stale = vec![];
    for _ in 0..5 {
        cluster.ok(&["volume", "clone", "golden@v1", "job"])?;
        let job = open(&sdk, "job").await?;
        job.write(4096, page.clone()).await?;
        job.detach().await?;
        let reader = Volume::open(&sdk, &VolumeRef::parse("job")?, OpenMode::ReadOnly).await?;
        ensure!(reader.read(4096, 4096).await?.to_vec() == page);
        stale.push(reader);
        cluster.ok(&["volume", "rm", "job", "--now"])?;
        // No copyset hears of this layer.
        cluster.ok(&["volume", "create", "empty", "--size", "1G"])?;
        cluster.ok(&["volume", "rm", "empty", "--now"])?;
    }
    no_tasks(&cluster)?;
    for daemon in ["cs-1", "cs-2", "cs-3"] {
        wait::for_value("at most the golden image and one tombstone in each replica", || {
            let page = cluster.metrics(daemon)?;
            let value = |name: &'static str| metrics::value(&page, name).context(name);
            let records = value("ogee_store_layer_records")?;
            Ok((records <= 2 * value("ogee_raft_groups")?).then_some(()))
        })?;
    }
    for reader in stale {
        ensure!(reader.read(4096, 4096).await.is_err_and(|e| e.kind == IoErrorKind::Gone));
    }
    ensure!(golden.read(0, 4096).await?.to_vec() == page);
    golden.detach().await?;
    cluster.shut_down()
}
