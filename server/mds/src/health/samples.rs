//! Collects the facts for `ogee volume why`: what a volume's client and all chunkservers did during
//! the same few seconds. It changes nothing, and draws no conclusions.

use super::status::ClusterHealth;
use super::topology::Topology;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::liveness::Liveness;
use crate::volumes::namespace::Volumes;
use ogee_common::id::{ChunkserverId, VolumeId};
use ogee_common::limits::IO_SAMPLE_MAX;
use ogee_proto::mds;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// How long after the end of a sample the client's report may arrive.
const REPORT_GRACE: Duration = Duration::from_secs(2);

/// Whether a few seconds of IO could produce these numbers. A client can send any values, and huge
/// ones would overflow in the process that analyses them, which may be a console that all tenants
/// share.
fn is_plausible(sample: &mds::ClientSample) -> bool {
    let requests = || sample.requests.iter();
    let counts = requests().flat_map(|r| [r.reads, r.writes]).chain([sample.ios, sample.in_flight]);
    let sums = requests()
        .flat_map(|r| [r.read_micros, r.write_micros, r.transit_micros, r.retry_micros])
        .chain([sample.io_micros, sample.limit_micros, sample.queue_micros, sample.bytes]);
    counts.fold(0, u64::saturating_add) < 1 << 26
        && sums.fold(0, u64::saturating_add) < 1 << 50
        && sample.lag.is_none_or(|lag| lag.late_micros < 1 << 28)
}

/// Samples the IO of a volume.
pub(crate) struct IoSamples {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) live: Arc<Liveness>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) health: Arc<ClusterHealth>,
    pub(crate) topology: Arc<Topology>,
}

impl IoSamples {
    pub(crate) async fn sample_io(&self, r: mds::SampleIoRequest) -> Result<mds::IoSample> {
        let time = Duration::from_millis(r.millis.into());
        let is_valid = (Duration::from_secs(1)..=IO_SAMPLE_MAX).contains(&time);
        names::require(is_valid, "time", "1 to 5 seconds")?;
        let volume = self.volumes.stat_volume(mds::StatVolumeRequest { path: r.path }).await?;
        let total = |id: u32| self.live.load(ChunkserverId(id)).map(|load| load.total);
        let mut chunkservers = self.topology.list_chunkservers().await?.chunkservers;
        let before: HashMap<u32, _> = chunkservers.iter().map(|c| (c.id, total(c.id))).collect();
        let client = match self.clients.sample(VolumeId(volume.id), r.millis) {
            Some(report) => {
                tokio::time::timeout(time + REPORT_GRACE, report).await.ok().and_then(Result::ok)
            }
            None => None,
        };
        for chunkserver in &mut chunkservers {
            let both = total(chunkserver.id).zip(before[&chunkserver.id].as_ref());
            let during = both.and_then(|(now, before)| now.since(before));
            chunkserver.load = during.filter(|load| load.micros > 0).or(chunkserver.load.take());
        }
        let copysets = self.topology.list_copysets().await?.copysets;
        let problems = self.health.cluster_status().await?.problems;
        let behind_lossy_links = self.health.health_facts()?.behind_lossy_links();
        Ok(mds::IoSample {
            volume: Some(volume),
            client,
            chunkservers,
            copysets,
            problems,
            behind_lossy_links,
        })
    }

    pub(crate) async fn report_io(&self, sample: mds::ClientSample) -> Result<mds::Empty> {
        self.core.lead_even_if_outdated().await?;
        names::require(is_plausible(&sample), "sample", "the numbers of a few seconds")?;
        self.clients.sampled(sample);
        Ok(mds::Empty {})
    }
}
