//! Measures the cluster at intervals. The MDS answers these calls from memory.

use super::{History, SAMPLE_SECONDS, Sample, Series};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock;
use ogee_proto::mds as m;
use ogee_reports::usage::Usage;
use ogee_sdk::{Client, PoolInfo};
use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

struct Measurement {
    pools: Vec<PoolInfo>,
    disks: Vec<m::Chunkserver>,
    usage: Usage,
}

impl Measurement {
    async fn take(client: &Client, mds: &MdsClient) -> Result<Self, ogee_sdk::Error> {
        let failed = |error: MdsCallError| ogee_sdk::Error::of_call("measure the load", &error);
        let mut usage = Usage::default();
        usage.refresh_loads(mds).await.map_err(failed)?;
        let disks = mds.list_chunkservers().await.map_err(failed)?.chunkservers;
        Ok(Self { pools: client.pools().await?, disks, usage })
    }

    fn samples(&self) -> Vec<(Series<'_>, Sample)> {
        let mut samples = vec![];
        let mut cluster = Sample::default();
        for (id, load) in &self.usage.loads {
            let sample = Sample::of_volume(load);
            cluster.add_io(&sample);
            samples.push((Series::Volume(*id), sample));
        }
        let mut pools = BTreeMap::<&str, Sample>::new();
        for pool in &self.pools {
            for sum in [&mut cluster, pools.entry(&pool.name).or_default()] {
                sum.add_capacity(pool.available_bytes, pool.usable_capacity_bytes);
            }
        }
        let mut hosts = BTreeMap::<&str, Sample>::new();
        for disk in self.disks.iter().filter(|disk| disk.state() == m::ChunkserverState::Up) {
            let mut sample = disk.load.as_ref().map(Sample::of_disk).unwrap_or_default();
            let host = hosts.entry(&disk.host).or_default();
            host.add_io(&sample);
            pools.entry(&disk.pool).or_default().add_io(&sample);
            if let Some(free_bytes) = disk.free_bytes {
                host.add_capacity(free_bytes, disk.capacity_bytes);
                sample.add_capacity(free_bytes, disk.capacity_bytes);
            }
            samples.push((Series::Disk(disk.id), sample));
        }
        samples.push((Series::Cluster, cluster));
        samples.extend(pools.into_iter().map(|(name, sum)| (Series::Pool(name), sum)));
        samples.extend(hosts.into_iter().map(|(name, sum)| (Series::Host(name), sum)));
        samples
    }
}

/// Records measurements until the history is dropped. While the MDS does not answer, the history
/// gets a gap.
pub(crate) async fn record_until_dropped(history: Weak<History>, client: Client, mds: MdsClient) {
    const STEP_MS: u64 = 1000 * SAMPLE_SECONDS;
    let mut has_failed = false;
    while let Some(history) = history.upgrade() {
        if let Ok(measured) = Measurement::take(&client, &mds).await {
            let record = move || history.record(clock::unix_ms() / 1000, &measured.samples());
            let recorded = tokio::task::spawn_blocking(record).await;
            let error = recorded.ok().and_then(Result::err);
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                tracing::warn!(target: "controlpath", %error, "the history cannot be written");
            }
            has_failed = error.is_some();
        }
        // Wake just after the start of the next interval, so that each interval gets one
        // measurement.
        let pause_ms = STEP_MS - clock::unix_ms() % STEP_MS + 100;
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
}
