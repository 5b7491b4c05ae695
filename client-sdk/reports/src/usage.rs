//! How busy and how large each volume is. The MDS answers from memory, and asks no other daemon.

use futures_util::future::BoxFuture;
use ogee_client::{MdsCallError, MdsClient};
use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::HashMap;
use utoipa::ToSchema;

/// The load and the space of a volume, with those of its snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct UsageView {
    /// The space that the volume takes on all disks, including replicas. A clone does not count
    /// what it shares with its parent. Null until a disk has been counted.
    pub stored_bytes: Option<u64>,
    /// This and the other rates are averages over about three seconds.
    pub read_iops: u64,
    pub write_iops: u64,
    pub read_bytes_per_second: u64,
    pub write_bytes_per_second: u64,
    /// The average latency of an IO.
    pub mean_micros: u64,
    /// The part of that latency which the volume's IO limits cause.
    pub limit_micros: u64,
    /// IOs that have begun and not ended.
    pub in_flight: u64,
}

impl UsageView {
    /// Reads and writes together.
    pub fn iops(&self) -> u64 {
        self.read_iops.saturating_add(self.write_iops)
    }

    /// Reads and writes together.
    pub fn bytes_per_second(&self) -> u64 {
        self.read_bytes_per_second.saturating_add(self.write_bytes_per_second)
    }
}

/// The usage of all volumes that the caller may see, by id.
#[derive(Debug, Clone, Default)]
pub struct Usage {
    /// Idle volumes are left out.
    pub loads: HashMap<u64, m::VolumeLoad>,
    /// `None` until a disk has been counted.
    pub stored_bytes: Option<HashMap<u64, u64>>,
    /// Disks that `stored_bytes` lacks, because they have not reported to this MDS leader.
    pub disks_uncounted: u32,
}

impl Usage {
    /// Takes about one call for every 1,000 volumes.
    pub fn ask(mds: &MdsClient) -> BoxFuture<'_, Result<Self, MdsCallError>> {
        Box::pin(async move {
            let mut usage = Self::default();
            let mut stored = HashMap::new();
            let mut is_counted = true;
            let mut next = Some(0);
            while let Some(after) = next {
                let page = mds.list_volume_space(m::UsagePageRequest { after }).await?;
                for (volume, bytes) in page.stored_bytes {
                    *stored.entry(volume).or_default() += bytes;
                }
                is_counted &= page.counted > 0;
                let uncounted = page.chunkservers.saturating_sub(page.counted);
                usage.disks_uncounted = usage.disks_uncounted.max(uncounted);
                next = page.next_after;
            }
            usage.stored_bytes = is_counted.then_some(stored);
            usage.refresh_loads(mds).await?;
            Ok(usage)
        })
    }

    /// Refreshes the IO loads, but not the space figures. The reply leaves out idle volumes.
    pub async fn refresh_loads(&mut self, mds: &MdsClient) -> Result<(), MdsCallError> {
        let mut loads = HashMap::new();
        let mut next = Some(0);
        while let Some(after) = next {
            let page = mds.list_volume_loads(m::UsagePageRequest { after }).await?;
            loads.extend(page.loads.into_iter().map(|load| (load.volume, load)));
            next = page.next_after;
        }
        self.loads = loads;
        Ok(())
    }

    /// The usage of one volume. All figures are zero for an unknown volume.
    pub fn of(&self, volume: u64) -> UsageView {
        self.of_all(&[volume])
    }

    /// Several volumes together, such as those of a tenant.
    pub fn of_all(&self, volumes: &[u64]) -> UsageView {
        let loads = volumes.iter().filter_map(|id| self.loads.get(id));
        let load = loads.fold(m::VolumeLoad::default(), |sum, load| sum.plus(load));
        let stored = self.stored_bytes.as_ref();
        UsageView {
            stored_bytes: stored.map(|all| volumes.iter().filter_map(|id| all.get(id)).sum()),
            read_iops: load.reads,
            write_iops: load.writes,
            read_bytes_per_second: load.read_bytes,
            write_bytes_per_second: load.write_bytes,
            mean_micros: load.mean_micros,
            limit_micros: load.limit_micros,
            in_flight: load.in_flight,
        }
    }
}
