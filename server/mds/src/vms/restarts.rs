//! The automatic restart of VMs: gives running guests their leases, and tells a host to start a VM
//! whose host is gone. [`ogee_mds_planners::restarts`] makes the choices.
//!
//! Invariants:
//! - A guest's lease expires before the takeover time of its disks has passed. The MDS therefore
//!   need not remember leases, because a host that has opened the disks knows that all earlier
//!   leases on them have expired.
//! - Only a monitor's own report places a VM on its host, so a guest is replaced only if its
//!   monitor knows that it must enforce the lease.

use super::freezes::Freezes;
use super::monitors::{Monitors, REPORT_LIFE};
use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::memory::client_registry::LifeSign;
use crate::volumes::taking::Takeovers;
use ogee_common::id::VolumeId;
use ogee_common::name::STATE_OF_LABEL;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_common::sim::{self, InjectedBug};
use ogee_common::{clock, rng};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::mirrors::selection::disk_of;
use ogee_mds_machine::vms::rows::{VmPhase, VmPlacement, VmRestartRow};
use ogee_mds_machine::vms::{self, VmCommand};
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::origins;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::{mirrors, unless_refused};
use ogee_mds_planners::health::{Problem, ProblemKind};
use ogee_mds_planners::restarts::{self, HostFacts, Hosts, Observation};
use ogee_proto::mds::{self, VmActivity};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const VMS_PER_REPORT_MAX: usize = 20_000;
/// A guest with more disks gets no lease from the MDS, and is not restarted.
const DISKS_PER_VM_MAX: usize = 1024;
/// The destination of a migration calls the MDS every second. After this much silence, a guest that
/// disappears from the source counts as shut down rather than as migrated.
const DESTINATION_LIFE: Duration = Duration::from_secs(3);
/// The largest number of VMs that one problem names.
const VMS_NAMED: usize = 5;

/// A VM whose restart is switched on, and whose state volume is writable at this site.
struct ProtectedVm {
    owner: Owner,
    row: VmRestartRow,
    /// The VM's first disk, which the state volume names in its `STATE_OF_LABEL`. `None` if that
    /// disk has been deleted or no longer belongs to the VM.
    first_disk: Option<(VolumeId, VolumeRow)>,
}

/// What the MDS knows of the disks that a guest says it has.
struct GuestDisks {
    /// The disks' volume ids if the reporting host's daemon has all of them attached, and otherwise
    /// `None`.
    attached: Option<Vec<VolumeId>>,
    lease: Duration,
    is_lost: bool,
    /// Whether a live destination is waiting for any of them.
    is_migrating: bool,
}

/// Why a VM is down, or would not be restarted.
#[derive(Clone)]
pub(crate) struct Trouble {
    kind: ProblemKind,
    name: String,
    why: String,
}

pub(crate) struct Restarts {
    pub(crate) core: Arc<Core>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) monitors: Arc<Monitors>,
    pub(crate) freezes: Arc<Freezes>,
    /// The result of the last [`Restarts::survey`].
    pub(crate) troubles: Mutex<BTreeMap<VolumeId, Trouble>>,
}

fn vm_of(state: &VolumeRow) -> Option<&Owner> {
    let owner = state.owner.as_ref().filter(|owner| owner.kind == OwnerKind::Vm);
    owner.filter(|_| state.labels.contains_key(STATE_OF_LABEL))
}

impl Restarts {
    pub(crate) async fn set_vm_restart(&self, r: mds::SetVmRestartRequest) -> Result<mds::Empty> {
        self.core.lead().await?;
        let (volume, state) =
            self.core.read(|tx| VolumeSelector::Number(VolumeId(r.volume)).find(tx))?;
        names::require(!r.is_on || vm_of(&state).is_some(), "volume", "the state volume of a VM")?;
        let command = VmCommand::SetRestart { volume, is_on: r.is_on };
        self.core.propose(Command::Vm(command.into())).await.map(|_| mds::Empty {})
    }

    pub(crate) async fn list_vm_restarts(&self) -> Result<mds::VmRestartList> {
        self.core.lead().await?;
        let all = self.protected()?;
        let hosts = self.hosts(&all);
        let caller = Caller::current();
        let mut vms = vec![];
        for (id, ProtectedVm { row, .. }) in &all {
            if !self.core.read(|tx| caller.sees(tx, *id))? {
                continue;
            }
            let (host, memory_bytes) =
                row.placement.as_ref().map_or(("", 0), |it| (&it.host, it.memory_bytes));
            let able = hosts.iter().filter(|(name, facts)| {
                *name != host && facts.obstacle(*id, memory_bytes).is_none()
            });
            vms.push(mds::VmRestart {
                volume: id.0,
                host: host.to_owned(),
                fallbacks: able.map(|(name, _)| name.clone()).collect(),
                trouble: self.troubles.lock().get(id).map(|it| it.why.clone()).unwrap_or_default(),
                recent_attempts: count_of(restarts::recent_attempts(row, clock::unix_ms()).len()),
            });
        }
        Ok(mds::VmRestartList { vms })
    }

    pub(crate) async fn report_vms(&self, r: mds::VmHostReport) -> Result<mds::VmHostOrders> {
        names::at_most(VMS_PER_REPORT_MAX, "VMs", r.vms.len())?;
        let caller = Caller::current();
        let host = match caller.principal() {
            Some(who) => who.name.clone(),
            None => names::description(&r.host)?,
        };
        let boot = names::description(&r.boot)?;
        self.core.lead_for_guest().await?;
        let sees = |id| self.core.read(|tx| caller.sees(tx, id)).unwrap_or(false);
        let mut reports = BTreeMap::new();
        for report in &r.vms {
            let Ok(disk) = report.state_disk.parse::<DiskId>() else { continue };
            let id = self.core.read(|tx| origins::native(tx, disk))?.map(|native| native.volume);
            reports.extend(id.filter(|id| sees(*id)).map(|id| (id, report)));
        }
        let examined = reports.iter().filter_map(|(id, report)| {
            Some(match report.obstacle.as_deref()? {
                "" => (*id, Ok(report.defined_memory_bytes)),
                obstacle => (*id, Err(names::excerpt(obstacle))),
            })
        });
        let facts = HostFacts {
            free_memory_bytes: r.free_memory_bytes,
            is_drained: r.is_drained,
            examined: examined.collect(),
        };
        self.monitors.note(&host, r.client, facts);

        let mut orders = BTreeMap::new();
        for (id, report) in &reports {
            orders.extend(
                self.take_report(&host, &boot, r.client, *id, report).await?.map(|it| (*id, it)),
            );
        }
        self.start_vms_on(&host, &boot).await?;
        for (id, vm) in self.protected()?.into_iter().filter(|(id, _)| sees(*id)) {
            let order = match orders.remove(&id) {
                Some(order) => order,
                None => self.order_for(id, &vm.owner)?,
            };
            let here = vm.row.placement.filter(|it| it.host == host && it.boot == boot);
            let phase = here.map_or(VmPhase::Lost, |placement| placement.phase);
            let start_attempt = if let VmPhase::Starting { attempt } = phase { attempt } else { 0 };
            let is_placed_here = phase != VmPhase::Lost;
            orders.insert(
                id,
                mds::VmOrder { is_protected: true, start_attempt, is_placed_here, ..order },
            );
        }
        let freezes = self.freezes.exchange(r.client, &r.freezes);
        Ok(mds::VmHostOrders { vms: orders.into_values().collect(), freezes })
    }

    fn order_for(&self, state: VolumeId, vm: &Owner) -> Result<mds::VmOrder> {
        let state_disk = self.core.read(|tx| disk_of(tx, state))?.into();
        Ok(mds::VmOrder { state_disk, uuid: vm.id.clone(), ..Default::default() })
    }

    /// Records what a host says about a VM. Returns the verdict on its guest, if it has one.
    async fn take_report(
        &self,
        host: &str,
        boot: &str,
        client: u64,
        id: VolumeId,
        report: &mds::VmReport,
    ) -> Result<Option<mds::VmOrder>> {
        let Some(state) = self.core.row::<VolumeRow>(&id)? else { return Ok(None) };
        let Some(owner) = &state.owner else { return Ok(None) };
        let mut verdict = None;
        let seen = match report.activity() {
            VmActivity::Unspecified => return Ok(None),
            VmActivity::Absent => Observation::Absent,
            VmActivity::Failed => Observation::Failed {
                attempt: report.attempt,
                failure: names::excerpt(&report.failure),
            },
            VmActivity::Running => {
                let GuestDisks { attached, lease, is_lost, is_migrating } =
                    self.guest_disks(&state, client, &report.disks)?;
                let lease_millis = clock::micros(lease) / 1000;
                let order = self.order_for(id, owner)?;
                verdict = Some(mds::VmOrder { lease_millis, has_lost_disks: is_lost, ..order });
                // Without a lease the guest is suspended, and must not take back the placement from
                // the host that is about to replace it.
                match attached {
                    _ if lease.is_zero() => Observation::Bystander,
                    Some(disks) => Observation::Running {
                        disks,
                        memory_bytes: report.memory_bytes,
                        is_migrating,
                    },
                    None if sim::injected(InjectedBug::ForgetDestination) => Observation::Bystander,
                    None => Observation::Destination,
                }
            }
        };
        if let Some(old) = self.core.row::<VmRestartRow>(&id)? {
            self.update(id, &old, restarts::observe(&old, host, boot, seen)).await?;
        }
        Ok(verdict)
    }

    fn guest_disks(&self, state: &VolumeRow, client: u64, disks: &[String]) -> Result<GuestDisks> {
        let unknown = GuestDisks {
            attached: None,
            lease: Duration::ZERO,
            is_lost: false,
            is_migrating: false,
        };
        // Give this guest no lease instead of returning an error, which would also fail the reports
        // about the host's other VMs.
        if client == 0 || !(1..=DISKS_PER_VM_MAX).contains(&disks.len()) {
            return Ok(unknown);
        }
        let mut attached = Some(vec![]);
        let mut shortest = Duration::MAX;
        let mut is_migrating = false;
        for disk in disks {
            let Some((id, row)) = self.core.read(|tx| vms::sibling(tx, state, disk))? else {
                return Ok(unknown);
            };
            let writer = row.attached.as_ref().map(|attached| attached.client);
            // A disk that this host does not hold is lost to the guest, unless its attach has
            // client id 0. A metadata recovery has reconstructed such an attach, and it may turn
            // out to be this host's.
            let Some(hold) = self.takeovers.hold_of(client, id, &row) else {
                return Ok(GuestDisks { is_lost: writer != Some(0), ..unknown });
            };
            shortest = shortest.min(hold);
            is_migrating |= row.migration.is_some_and(|to| {
                self.takeovers.clients.unheard(LifeSign::Destination(to.holder)) < DESTINATION_LIFE
            });
            attached = attached.filter(|_| writer == Some(client));
            attached.iter_mut().for_each(|ids| ids.push(id));
        }
        // The margin covers clock drift, and the time that the monitor needs to stop the guest.
        let lease = shortest.saturating_sub(self.takeovers.takeover_after / 4);
        Ok(GuestDisks { attached, lease, is_lost: false, is_migrating })
    }

    async fn update(&self, volume: VolumeId, old: &VmRestartRow, new: VmRestartRow) -> Result<()> {
        if new != *old {
            let command = VmCommand::Update { volume, old: old.clone().into(), new: new.into() };
            self.core.propose(Command::Vm(command.into())).await?;
        }
        Ok(())
    }

    /// Gives `host` the abandoned VMs for which it is the best choice. Only the host that is just
    /// reporting gets any, so that an attempt is never spent on a host that has died too.
    async fn start_vms_on(&self, host: &str, boot: &str) -> Result<()> {
        let all = self.protected()?;
        let mut hosts = None;
        for (id, vm) in &all {
            let Some(placement) = &vm.row.placement else { continue };
            if !self.is_abandoned(placement)? || !self.monitors.has_heard_all() {
                continue;
            }
            let hosts: &mut Hosts = hosts.get_or_insert_with(|| self.hosts(&all));
            let now = clock::unix_ms();
            let Ok(best) = self.choose(*id, vm, hosts) else { continue };
            hosts.entry(best.clone()).or_default().reserve(*id, placement.memory_bytes);
            if best == host {
                tracing::warn!(target: "controlpath", vm = %vm.owner, from = placement.host, to = host, "restarting a VM");
                let new = restarts::grant(&vm.row, host, boot, rng::nonzero_u64(), now);
                self.update(*id, &vm.row, new).await?;
            }
        }
        Ok(())
    }

    fn choose(&self, id: VolumeId, vm: &ProtectedVm, hosts: &Hosts) -> Result<String, String> {
        // Exclude the VM's current host unless it is known to have lost the guest. Its daemon may
        // hang while the old guest still exists, and it could then not start the VM again.
        let stuck = vm.row.placement.as_ref().filter(|it| it.phase != VmPhase::Lost);
        let mut others = hosts.clone();
        others.retain(|name, _| stuck.is_none_or(|placement| placement.host != *name));
        restarts::choose(id, &vm.row, &others, clock::unix_ms()).map(str::to_owned)
    }

    /// Whether a VM's host has failed, and another host could open its disks now.
    fn is_abandoned(&self, placement: &VmPlacement) -> Result<bool> {
        let takeovers = &self.takeovers;
        let mut has_failed = placement.phase == VmPhase::Lost
            || self.monitors.silence(&placement.host) >= takeovers.takeover_after;
        for id in &placement.disks {
            let Some(row) = self.core.row::<VolumeRow>(id)? else { continue };
            let is_migrating =
                row.migration.is_some() && takeovers.may_cancel(&row, false).is_none();
            if is_migrating
                || takeovers.may_end(*id, &row, false).is_err()
                || takeovers.require_hearing(&row).is_err()
            {
                return Ok(false);
            }
            // The checks above have shown that any attached client is gone, so the host's daemon
            // has failed even if its monitor still reports. This holds only for a running VM:
            // during a start, the attach may still be that of the previous host.
            has_failed |= row.attached.is_some() && placement.phase == VmPhase::Running;
        }
        Ok(has_failed)
    }

    fn protected(&self) -> Result<BTreeMap<VolumeId, ProtectedVm>> {
        self.core.read(|tx| {
            let mut all = BTreeMap::new();
            for (id, row) in tx.all::<VmRestartRow>()? {
                let state: VolumeRow = tx.expect(&id)?;
                let is_writable =
                    unless_refused(mirrors::require_writable(tx, id, None))?.is_some();
                if let Some(owner) = vm_of(&state).cloned()
                    && is_writable
                    && !state.is_deleted()
                {
                    let first_disk = vms::first_disk(tx, &state)?;
                    all.insert(id, ProtectedVm { owner, row, first_disk });
                }
            }
            Ok(all)
        })
    }

    /// Why a VM that has no placement needs attention: its disk is attached on a host whose monitor
    /// does not report. Nothing there would suspend the guest, so it must not be restarted.
    fn unwatched(&self, vm: &ProtectedVm) -> Option<(ProblemKind, String)> {
        let (id, disk) = vm.first_disk.as_ref()?;
        let attached = disk.attached.as_ref().filter(|it| it.owner.is_some())?;
        if self.monitors.watches(attached.client) {
            return None;
        }
        let (by, name) = (&attached.description, &vm.owner.name);
        Some(if self.takeovers.may_end(*id, disk, false).is_ok() {
            let why = format!(
                "{by} has its disks and has fallen silent, but ogee-vm there never reported a \
                 guest, so one may still be running; if not, run on another host: ogee vm start \
                 {name}"
            );
            (ProblemKind::VmDown, why)
        } else {
            (ProblemKind::VmUnprotected, format!("{by} has its disks, but ogee-vm there is silent"))
        })
    }

    /// The hosts that are reporting, less the memory of the VMs that they are about to start.
    fn hosts(&self, vms: &BTreeMap<VolumeId, ProtectedVm>) -> Hosts {
        let mut hosts = self.monitors.alive();
        for (id, vm) in vms {
            if let Some(placement) = &vm.row.placement
                && let VmPhase::Starting { .. } = placement.phase
                && let Some(host) = hosts.get_mut(&placement.host)
            {
                host.reserve(*id, placement.memory_bytes);
            }
        }
        hosts
    }

    /// Finds the VMs that are down or would not be restarted. The leader does this every second.
    pub(crate) fn survey(&self) -> Result<()> {
        let all = if self.monitors.has_heard_all() { self.protected()? } else { BTreeMap::new() };
        let hosts = self.hosts(&all);
        let rows = all.iter().map(|(id, vm)| (*id, vm.row.clone())).collect();
        let mut unprotected = restarts::unprotected(&rows, &hosts, clock::unix_ms());
        let mut troubles = BTreeMap::new();
        for (id, vm) in &all {
            let trouble = match &vm.row.placement {
                None => self.unwatched(vm),
                Some(placement) if self.is_abandoned(placement)? => {
                    self.choose(*id, vm, &hosts).err().map(|why| (ProblemKind::VmDown, why))
                }
                Some(placement) if self.monitors.silence(&placement.host) >= REPORT_LIFE => {
                    let why = format!("ogee-vm on {} is silent", placement.host);
                    Some((ProblemKind::VmUnprotected, why))
                }
                Some(_) => unprotected.remove(id).map(|why| (ProblemKind::VmUnprotected, why)),
            };
            let name = vm.owner.name.clone();
            troubles.extend(trouble.map(|(kind, why)| (*id, Trouble { kind, name, why })));
        }
        *self.troubles.lock() = troubles;
        Ok(())
    }

    /// At most one problem of each kind, which explains the first of its VMs.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let troubles = self.troubles.lock();
        let kinds = [
            (ProblemKind::VmDown, "down and not being restarted"),
            (ProblemKind::VmUnprotected, "not safe from a host failure"),
        ];
        let problems = kinds.into_iter().filter_map(|(kind, what)| {
            let hit = Vec::from_iter(troubles.values().filter(|it| it.kind == kind));
            let Trouble { name, why, .. } = hit.first()?;
            let text = match hit.len() {
                1 => format!("VM {name} is {what}: {why}"),
                count => {
                    let names = Vec::from_iter(hit.iter().take(VMS_NAMED).map(|it| &it.name[..]));
                    let names = names.join(", ");
                    format!("{count} VMs are {what}, among them {names}; {name}: {why}")
                }
            };
            Some(kind.about("", text))
        });
        problems.collect()
    }
}
