//! The load of each volume, as its clients report it every second. In memory only.
//!
//! Invariant: only volumes that the sender may access are accepted from a report, and each only
//! once. A tenant therefore cannot forge the load of other tenants' volumes, or fill memory and
//! listings with invented volumes.

use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::core::Core;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_proto::mds::{UsagePageRequest, VolumeLoad, VolumeLoadPage};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a report is kept. It must expire, because a client that closes its last volume sends no
/// final report.
const FORGET_AFTER: Duration = Duration::from_secs(4);
/// Volumes in a page, and in one client's report.
const VOLUMES_MAX: usize = 2000;

struct LoadReport {
    at: Instant,
    loads: BTreeMap<u64, VolumeLoad>,
}

#[derive(Default)]
pub(crate) struct LoadReports {
    /// By the name in the certificate, and by client.
    last: BTreeMap<(Option<String>, u64), LoadReport>,
    pruned: Option<Instant>,
}

impl LoadReports {
    fn prune(&mut self) {
        self.last.retain(|_, report| report.at.elapsed() < FORGET_AFTER);
        self.pruned = Some(clock::now());
    }

    /// One page of volumes, each with the load of all its clients.
    fn sums_after(&mut self, after: u64) -> BTreeMap<u64, VolumeLoad> {
        self.prune();
        let mut page = BTreeMap::<u64, VolumeLoad>::new();
        let all = self.last.values().flat_map(|report| report.loads.values());
        for load in all.filter(|load| load.volume > after) {
            let sum = page.entry(load.volume).or_default();
            *sum = load.plus(sum);
            if page.len() > VOLUMES_MAX {
                page.pop_last();
            }
        }
        page
    }
}

/// Collects and lists the loads.
pub(crate) struct VolumeLoads {
    pub(crate) core: Arc<Core>,
    pub(crate) reports: Mutex<LoadReports>,
}

impl VolumeLoads {
    /// Replaces what this client of the current caller has reported.
    pub(crate) fn note(&self, client: u64, loads: &[VolumeLoad]) {
        let sender = Caller::current();
        let key = (sender.principal().map(|who| who.name.clone()), client);
        let is_own = |id| self.core.read(|tx| sender.sees(tx, VolumeId(id))).unwrap_or(false);
        let own = loads.iter().take(VOLUMES_MAX).filter(|load| is_own(load.volume));
        // Adding an empty load truncates a histogram that has too many buckets, which bounds the
        // memory that a client can use.
        let loads = own.map(|load| (load.volume, load.plus(&VolumeLoad::default()))).collect();
        let mut reports = self.reports.lock();
        reports.last.insert(key, LoadReport { at: clock::now(), loads });
        if reports.pruned.is_none_or(|at| at.elapsed() >= FORGET_AFTER) {
            reports.prune();
        }
    }

    pub(crate) async fn list_volume_loads(&self, r: UsagePageRequest) -> Result<VolumeLoadPage> {
        self.core.lead().await?;
        let page = self.reports.lock().sums_after(r.after);
        let next_after = page.keys().nth(VOLUMES_MAX - 1).copied();
        let caller = Caller::current();
        self.core.read(|tx| {
            let mut loads = vec![];
            for (volume, load) in page {
                loads.extend(caller.sees(tx, VolumeId(volume))?.then_some(load));
            }
            Ok(VolumeLoadPage { loads, next_after })
        })
    }
}
