//! Passes requests to freeze a guest from a backup to the VM monitor on the guest's host.
//!
//! The requests are only in the leader's memory. A monitor thaws a guest as soon as its order
//! disappears, so the death of the backup or of the leader never leaves a guest frozen.

use super::monitors::Monitors;
use crate::call::caller::Caller;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::owner::OwnerKind;
use ogee_mds_machine::mirrors::selection::disk_of;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_proto::mds::{self, FreezeOrder, FreezeProgress, FreezeStatus};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A request is dropped if its caller has not asked about it for this long. The caller does not ask
/// while it takes its snapshots.
const REQUEST_LIFE: Duration = Duration::from_secs(20);
const REQUESTS_PER_VOLUME_MAX: usize = 16;

pub(crate) struct FreezeRequest {
    volume: VolumeId,
    /// The host daemon that has the volume attached.
    client: u64,
    asked: Instant,
    order: FreezeOrder,
    status: FreezeStatus,
}

impl FreezeRequest {
    fn is_open(&self) -> bool {
        matches!(self.status.progress(), FreezeProgress::Waiting | FreezeProgress::Frozen)
    }
}

pub(crate) struct Freezes {
    pub(crate) core: Arc<Core>,
    pub(crate) monitors: Arc<Monitors>,
    /// Oldest first.
    pub(crate) requests: Mutex<Vec<FreezeRequest>>,
}

impl Freezes {
    pub(crate) async fn freeze_vm(&self, r: mds::FreezeVmRequest) -> Result<FreezeStatus> {
        let token = names::id("token", r.token)?;
        let status = |progress: FreezeProgress, failure: &str| FreezeStatus {
            token,
            progress: progress.into(),
            failure: failure.to_owned(),
        };
        self.core.lead().await?;
        let (volume, row) =
            self.core.read(|tx| VolumeSelector::Number(VolumeId(r.volume)).find(tx))?;
        let disk = self.core.read(|tx| disk_of(tx, volume))?;
        let mut requests = self.requests.lock();
        requests.retain(|it| it.asked.elapsed() < REQUEST_LIFE);
        if let Some(known) =
            requests.iter_mut().find(|it| it.volume == volume && it.order.token == token)
        {
            known.asked = clock::now();
            known.order.thaw |= r.thaw;
            return Ok(known.status.clone());
        }
        if r.thaw {
            return Ok(status(FreezeProgress::Failed, "the guest was thawed too early"));
        }
        let guest = row.attached.and_then(|it| Some((it.client, it.owner?)));
        let Some((client, vm)) = guest.filter(|(_, owner)| owner.kind == OwnerKind::Vm) else {
            return Ok(status(FreezeProgress::Needless, ""));
        };
        if self.monitors.has_heard_all() && !self.monitors.watches(client) {
            return Ok(status(FreezeProgress::Failed, "ogee-vm is not running on its host"));
        }
        let open = requests.iter().filter(|it| it.volume == volume && it.is_open()).count();
        names::at_most(REQUESTS_PER_VOLUME_MAX, "freezes of one VM", open + 1)?;
        let order = FreezeOrder { token, uuid: vm.id, disk: disk.into(), thaw: false };
        let status = status(FreezeProgress::Waiting, "");
        let asked = clock::now();
        requests.push(FreezeRequest { volume, client, asked, order, status: status.clone() });
        Ok(status)
    }

    /// Takes a monitor's results, and returns its orders. Freezes of one VM take turns.
    pub(super) fn exchange(&self, client: u64, results: &[FreezeStatus]) -> Vec<FreezeOrder> {
        let caller = Caller::current();
        let may_answer = |volume| self.core.read(|tx| caller.sees(tx, volume)).unwrap_or(false);
        let mut requests = self.requests.lock();
        requests.retain(|it| it.asked.elapsed() < REQUEST_LIFE);
        let mut busy_vms = BTreeSet::new();
        let mut orders = vec![];
        for request in requests.iter_mut().filter(|it| it.client == client && it.is_open()) {
            if !may_answer(request.volume) {
                continue;
            }
            if let Some(result) = results.iter().find(|it| it.token == request.order.token) {
                request.status = result.clone();
                request.status.failure = names::excerpt(&result.failure);
            }
            if request.is_open() && busy_vms.insert(request.order.uuid.clone()) {
                orders.push(request.order.clone());
            }
        }
        orders
    }
}
