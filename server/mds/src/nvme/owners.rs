//! The leader's background job for NVMe exports. It appoints the owners that
//! [`ogee_mds_planners::nvme`] chooses, and reports the exports' problems for the status.
//!
//! Invariant: an appointment carries the revision that it was planned on, so a delayed appointment
//! has no effect.

use super::reports::{ExportView, NvmeReports, NvmeView};
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::core::Core;
use crate::memory::client_registry::{ClientRegistry, LifeSign};
use crate::volumes::taking::Takeovers;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, NvmeExportId, NvmeGatewayId};
use ogee_common::rng;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::nvme;
use ogee_mds_machine::nvme::commands::{Appointment, NvmeCommand};
use ogee_mds_machine::nvme::rows::{NvmeExportRow, NvmeGatewayRow, NvmeOwner};
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_planners::health::{Problem, ProblemKind};
use ogee_mds_planners::nvme::{
    Awaited, HandOverReason, HolderState, OwnerFacts, PathFacts, REPORT_GAP, SILENCE, hand_over,
};
use ogee_proto::mds::NvmeServing;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most appointments in one command. Each orders a fence in all copysets of its volume.
const APPOINTMENTS_PER_COMMAND: usize = 32;
/// Exports that nobody waits for get an owner only while fewer than this many are attaching.
const ATTACHING_MAX: usize = 128;
/// Even above `ATTACHING_MAX`, each run of the job appoints owners for this many exports that
/// nobody waits for, because the pending attaches may be stuck.
const IDLE_PER_ROUND_MIN: usize = 8;
/// The least time between two hand-overs for balance.
const BALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// An export's problem is shown in the status only after this long, so that a normal change of
/// owner or a gateway restart raises no alarm.
const TROUBLE_AFTER: Duration = Duration::from_secs(10);
/// How often a call looks again at what it waits for.
const WAIT_STEP: Duration = Duration::from_millis(50);

/// A reason to give an export a new owner, which has not yet persisted for its time limit.
struct PendingHandOver {
    from: Option<NvmeOwner>,
    reason: HandOverReason,
    /// The number of earlier attaches that the owner has yet to finish. Each one that finishes
    /// resets `since`. Otherwise the exports at the end of a long queue would move from gateway to
    /// gateway.
    ahead: usize,
    since: Instant,
}

/// For each gateway, the sorted revisions of the exports that it is attaching. A gateway attaches
/// its exports in that order.
struct AttachLines(BTreeMap<NvmeGatewayId, Vec<u64>>);

impl AttachLines {
    fn of(view: &NvmeView<'_>) -> Self {
        let mut lines: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for export in view.exports() {
            if let Some(owner) = export.row.owner
                && view.is_up(owner.gateway)
                && export.holder_state() == Some(HolderState::Attaching)
            {
                lines.entry(owner.gateway).or_default().push(export.row.revision);
            }
        }
        for line in lines.values_mut() {
            line.sort_unstable();
        }
        Self(lines)
    }

    fn ahead_of(&self, export: &NvmeExportRow) -> usize {
        let line = export.owner.and_then(|owner| self.0.get(&owner.gateway));
        line.map_or(0, |line| line.partition_point(|revision| *revision < export.revision))
    }

    fn total(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }
}

struct Trouble {
    problem: Problem,
    /// The tenant that may have caused the problem, if any. The problem is then shown only in that
    /// tenant's status.
    tenant: Option<String>,
    since: Instant,
}

#[derive(Default)]
pub(crate) struct OwnersMemory {
    /// When the job last ran. After a long gap the timers start again, because a condition may not
    /// have persisted during the gap.
    looked: Option<Instant>,
    awaited: BTreeMap<NvmeExportId, (Option<NvmeOwner>, Awaited)>,
    pending: BTreeMap<NvmeExportId, PendingHandOver>,
    balanced: Option<Instant>,
    troubles: BTreeMap<(ProblemKind, String), Trouble>,
}

impl OwnersMemory {
    fn is_fresh(&self) -> bool {
        self.looked.is_some_and(|at| at.elapsed() < TROUBLE_AFTER)
    }
}

/// Keeps each export with a gateway that serves it.
pub(crate) struct NvmeOwners {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) nvme_reports: Arc<NvmeReports>,
    pub(crate) memory: Mutex<OwnersMemory>,
}

impl NvmeOwners {
    /// Call [`Core::lead`] first. `read` may read rows, but they may be newer than the view.
    pub(crate) fn view<T>(&self, read: impl FnOnce(&NvmeView<'_>) -> T) -> T {
        self.nvme_reports.view(&self.core.shared.nvme(), read)
    }

    /// Repeats `check` until it returns a value. Fails with `Unavailable` after `limit`.
    pub(crate) async fn wait<T>(
        &self,
        what: &'static str,
        limit: Duration,
        check: impl Fn(&NvmeView<'_>) -> Result<Option<T>>,
    ) -> Result<T> {
        let began = clock::now();
        loop {
            self.core.lead_for_guest().await?;
            if let Some(value) = self.view(&check)? {
                return Ok(value);
            }
            if began.elapsed() >= limit {
                return Err(CallError::TimedOut { what, limit });
            }
            tokio::time::sleep(WAIT_STEP).await;
        }
    }

    /// Whether the owner has confirmed `what`. If it does not do so soon, it loses the export.
    pub(crate) fn demand(&self, export: &ExportView<'_>, what: Awaited) -> bool {
        if export.has_confirmed(what) {
            return true;
        }
        let owner = export.row.owner;
        let awaited = &mut self.memory.lock().awaited;
        if awaited.get(&export.id) != Some(&(owner, Awaited::Drain)) {
            awaited.insert(export.id, (owner, what));
        }
        false
    }

    /// One run of the background job.
    pub(crate) async fn tend(&self) -> Result<()> {
        for command in
            self.view(|view| Vec::from_iter(view.exports().filter_map(|it| self.confirm(&it))))
        {
            self.core.propose(Command::Nvme(command.into())).await?;
        }
        self.appoint(None).await?;
        self.view(|view| self.note_troubles(view));
        Ok(())
    }

    /// Begins the ownership periods that are due: for one export, or for all.
    pub(crate) async fn appoint(&self, only: Option<NvmeExportId>) -> Result<()> {
        let rows = self.core.shared.nvme();
        let due = self.nvme_reports.view(&rows, |view| self.plan(view, only));
        for part in due.chunks(APPOINTMENTS_PER_COMMAND) {
            let command = NvmeCommand::Appoint(part.iter().map(|(one, _)| *one).collect());
            self.core.propose(Command::Nvme(command.into())).await?;
            let after = self.core.shared.nvme();
            for (Appointment { export, to, .. }, reason) in part {
                if after.exports.get(export).is_none_or(|row| row.owner != *to) {
                    continue;
                }
                let NvmeExportRow { volume, owner, .. } = *rows.exports[export];
                let to = to.map_or("nobody", |to| &rows.gateways[&to.gateway].name);
                tracing::info!(target: "controlpath", %export, %volume, to, ?reason, "NVMe owner");
                if let (Some(old), HandOverReason::Failing | HandOverReason::NotAttaching) =
                    (owner, reason)
                {
                    self.nvme_reports.note_failure(old.gateway, *export);
                }
                let attached = self.core.row::<VolumeRow>(&volume)?.and_then(|row| row.attached);
                if let Some(reserved) = attached.filter(|attached| attached.is_reserved()) {
                    self.clients.ended(volume, AttachEpoch(reserved.epoch.0 - 1));
                }
            }
        }
        Ok(())
    }

    fn plan(
        &self,
        view: &NvmeView<'_>,
        only: Option<NvmeExportId>,
    ) -> Vec<(Appointment, HandOverReason)> {
        let memory = &mut *self.memory.lock();
        if !memory.is_fresh() {
            memory.pending.clear();
            memory.troubles.clear();
        }
        memory.looked = Some(clock::now());
        memory.pending.retain(|id, _| view.rows.exports.contains_key(id));
        memory.awaited.retain(|id, (owner, what)| {
            view.export(*id).is_some_and(|it| it.row.owner == *owner && !it.has_confirmed(*what))
        });
        let mut owned: BTreeMap<_, usize> = view.rows.gateways.keys().map(|id| (*id, 0)).collect();
        for owner in view.exports().filter_map(|export| export.row.owner) {
            *owned.entry(owner.gateway).or_default() += 1;
        }
        let lines = AttachLines::of(view);
        let mut due = vec![];
        let mut idle = vec![];
        for export in view.exports().filter(|export| only.is_none_or(|id| id == export.id)) {
            let from = export.row.owner;
            let earlier = memory.pending.remove(&export.id);
            let awaited = memory.awaited.get(&export.id).map(|(_, what)| *what);
            let Some((reason, to)) = self.decide(&export, &owned, awaited) else { continue };
            let is_in_line = reason == HandOverReason::NotAttaching;
            let ahead = if is_in_line { lines.ahead_of(export.row) } else { 0 };
            let earlier =
                earlier.filter(|it| it.from == from && it.reason == reason && it.ahead <= ahead);
            let since = earlier.map_or_else(clock::now, |it| it.since);
            memory.pending.insert(export.id, PendingHandOver { from, reason, ahead, since });
            if since.elapsed() < reason.time_limit() {
                continue;
            }
            if reason == HandOverReason::Balance {
                if memory.balanced.is_some_and(|at| at.elapsed() < BALANCE_INTERVAL) {
                    continue;
                }
                memory.balanced = Some(clock::now());
            }
            if self.may_stay(&export, reason, awaited) && !self.can_fence(export.row) {
                continue;
            }
            if let Some(old) = from {
                *owned.entry(old.gateway).or_default() -= 1;
            }
            let to = to.map(|gateway| {
                *owned.entry(gateway).or_default() += 1;
                let incarnation = view.rows.gateways[&gateway].incarnation;
                NvmeOwner { gateway, incarnation, holder: rng::nonzero_u64() }
            });
            let revision = export.row.revision;
            let has_hosts = export.gateways().any(|it| !export.path_facts(it).hosts.is_empty());
            let list = if has_hosts || awaited.is_some() { &mut due } else { &mut idle };
            list.push((Appointment { export: export.id, revision, to }, reason));
        }
        idle.sort_by_key(|(appointment, _)| appointment.revision);
        let room = ATTACHING_MAX.saturating_sub(lines.total() + due.len());
        due.extend(idle.into_iter().take(room.max(IDLE_PER_ROUND_MIN)));
        due
    }

    fn decide(
        &self,
        export: &ExportView<'_>,
        owned: &BTreeMap<NvmeGatewayId, usize>,
        awaited: Option<Awaited>,
    ) -> Option<(HandOverReason, Option<NvmeGatewayId>)> {
        if export.row.snapshot.is_some() || export.row.is_in_doubt {
            return None;
        }
        let facts = |gateway| PathFacts { owned: owned[&gateway], ..export.path_facts(gateway) };
        let owner = export.row.owner.zip(export.holder_state()).map(|(owner, state)| OwnerFacts {
            path: facts(owner.gateway),
            state,
            is_heard_elsewhere: self.is_owner_cut_off(export),
            awaited,
        });
        hand_over(owner.as_ref(), &Vec::from_iter(export.gateways().map(facts)))
    }

    /// Whether to keep the current owner when a successor could not fence all copysets of the
    /// volume, and so could not serve. The owner stays if replacing it would gain nothing, unless a
    /// caller is waiting for a removed host to be fenced.
    fn may_stay(
        &self,
        export: &ExportView<'_>,
        reason: HandOverReason,
        awaited: Option<Awaited>,
    ) -> bool {
        awaited != Some(Awaited::Drain)
            && match reason {
                HandOverReason::Balance
                | HandOverReason::Lagging
                | HandOverReason::Failing
                | HandOverReason::NotAttaching => true,
                HandOverReason::Down | HandOverReason::Unheard => self.is_owner_cut_off(export),
                HandOverReason::HostsElsewhere => {
                    export.active_state().is_some_and(|state| !state.connected.is_empty())
                }
                _ => false,
            }
    }

    /// Whether a successor could fence all copysets of the volume now. It serves nothing until it
    /// has.
    fn can_fence(&self, export: &NvmeExportRow) -> bool {
        let volume = self.core.row::<VolumeRow>(&export.volume).ok().flatten();
        volume.is_some_and(|row| self.takeovers.require_fencing(&row.name, &row).is_ok())
    }

    /// Whether the owner's keep-alives reach the chunkservers although its reports do not reach the
    /// MDS.
    fn is_owner_cut_off(&self, export: &ExportView<'_>) -> bool {
        export.row.owner.is_some_and(|NvmeOwner { gateway, .. }| {
            !export.all.is_up(gateway) && self.runs(export.all, gateway)
        })
    }

    /// Whether this leader or a chunkserver hears a gateway.
    pub(crate) fn runs(&self, view: &NvmeView<'_>, gateway: NvmeGatewayId) -> bool {
        view.rows.gateways.get(&gateway).is_some_and(|row| {
            view.is_up(gateway) || self.clients.unheard(LifeSign::KeepAlive(row.client)) < SILENCE
        })
    }

    fn note_troubles(&self, view: &NvmeView<'_>) {
        let mut found = vec![];
        for (id, gateway) in view.rows.gateways.iter().filter(|(id, _)| !view.is_up(**id)) {
            if view.rows.exports_at(*id).next().is_some() {
                let NvmeGatewayRow { name, addr, .. } = gateway;
                let text =
                    format!("NVMe gateway {name} at {addr} does not report (ogee nvme gateway ls)");
                let problem = ProblemKind::NvmePathDown.about(id, text);
                found.push((problem, gateway.tenant().map(str::to_owned)));
            }
        }
        let used = view.exports().filter(|export| !export.row.hosts.is_empty());
        found.extend(used.filter_map(|export| self.trouble_of(&export)));
        let troubles = &mut self.memory.lock().troubles;
        let dated = found.into_iter().map(|(problem, tenant)| {
            let key = (problem.kind, problem.subject.clone());
            let since = troubles.get(&key).map_or_else(clock::now, |known| known.since);
            (key, Trouble { problem, tenant, since })
        });
        *troubles = dated.collect();
    }

    fn trouble_of(&self, export: &ExportView<'_>) -> Option<(Problem, Option<String>)> {
        let row = export.row;
        let (kind, why) = match export.obstacle() {
            _ if row.is_in_doubt => {
                (ProblemKind::NvmeUnserved, "it must be confirmed after the recovery".to_owned())
            }
            _ if self.is_owner_cut_off(export) => return None,
            Some(why) => (ProblemKind::NvmeUnserved, why),
            None if export.active_state().is_none() => {
                (ProblemKind::NvmeUnserved, "no gateway has attached it".to_owned())
            }
            None => (ProblemKind::NvmePathDown, export.complaint()?),
        };
        let name = self.core.read(|tx| nvme::name_of(tx, row.volume, row.snapshot)).ok()?;
        let text = format!("NVMe export of {name}: {why} (ogee nvme show {name})");
        let is_our_outage = !row.is_pinned
            && !row.paths.is_empty()
            && export.gateways().all(|gateway| {
                !export.all.is_up(gateway) && export.all.rows.gateways[&gateway].tenant().is_none()
            });
        let tenant = row.tenant.clone().filter(|_| !row.is_in_doubt && !is_our_outage);
        Some((Problem { volumes: vec![row.volume.0], ..kind.about(export.id, text) }, tenant))
    }

    /// The problems of exports that the current caller's status should show.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let caller = Caller::current();
        let memory = self.memory.lock();
        let shown = memory.troubles.values().filter(|trouble| {
            memory.is_fresh()
                && trouble.since.elapsed() >= TROUBLE_AFTER
                && caller.trusts(trouble.tenant.as_deref())
        });
        shown.map(|trouble| trouble.problem.clone()).collect()
    }

    /// Why the gateways that pass `stops` must not stop.
    pub(crate) fn objection(&self, stops: impl Fn(&NvmeGatewayRow) -> bool) -> Option<String> {
        let is_stranded = |export: &ExportView<'_>| {
            let stops = |gateway| {
                let row = &export.all.rows.gateways[&gateway];
                row.tenant().is_none() && stops(row)
            };
            let stays = |gateway| !stops(gateway) && export.path_facts(gateway).is_sound();
            // Skip a tenant's export that is pinned or has another sound gateway. A tenant must not
            // be able to block a stop by using only one path.
            if export.row.tenant.is_some() && (export.row.is_pinned || export.gateways().any(stays))
            {
                return false;
            }
            export.row.hosts.values().any(|host| {
                export.paths_of(host.id).any(stops) && !export.paths_of(host.id).any(stays)
            })
        };
        let count = self.view(|view| view.exports().filter(is_stranded).count());
        (count > 0).then(|| {
            format!("for {count} of the NVMe exports, a host has no other path (ogee nvme ls)")
        })
    }

    /// The command that confirms an export whose state is in doubt after a metadata recovery, if
    /// its gateways' reports allow that.
    fn confirm(&self, export: &ExportView<'_>) -> Option<NvmeCommand> {
        let row = export.row;
        if !row.is_in_doubt || !export.is_freshly_reported() {
            return None;
        }
        let state = if row.is_unclaimed {
            let active = || export.states().filter(|(_, it)| it.serving() == NvmeServing::Active);
            let has_told_all = |gateway| export.path_facts(gateway).heard_for >= Some(REPORT_GAP);
            if active().next().is_none() && export.gateways().all(has_told_all) {
                return Some(NvmeCommand::Confirm(export.id, [].into()));
            }
            // A former owner may still report "active". Identify the present one by its attach
            // stream.
            let epoch = self.core.row::<VolumeRow>(&row.volume).ok()??.attached?.epoch;
            let is_watched = self.clients.is_connected(row.volume, epoch);
            let writer = self.clients.client(row.volume).filter(|_| is_watched)?;
            active().find(|(id, _)| export.all.rows.gateways[id].client == writer)?.1
        } else {
            export.active_state()?
        };
        // Do not confirm if the recovery has lost a resize or an allowed host. The recovered spec
        // would shrink the disk, or take it from that host.
        let is_known = |id: &u64| row.hosts.values().any(|host| host.id == *id);
        (state.size_bytes <= row.size_bytes && state.allowed.iter().all(is_known))
            .then(|| NvmeCommand::Confirm(export.id, state.allowed.iter().copied().collect()))
    }
}
