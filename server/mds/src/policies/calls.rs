//! Calls about policies, and the leader job that begins the runs that are due.
//!
//! Invariant: successive leaders need no coordination. Each proposes runs by its own clock, and the
//! state machine begins only one run for each timer ([`ogee_mds_machine::policies::runs`]).

use super::losses::Losses;
use super::selection::{Candidate, Grouping, Selectors};
use super::spec::{self, Timetable};
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::memory::leases::Leases;
use crate::mirrors::views::MirrorViews;
use crate::repositories::Repositories;
use ogee_common::clock;
use ogee_common::id::{PolicyId, VolumeId};
use ogee_common::limits::API_PAGE_MAX;
use ogee_common::name::id_text;
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::policies;
use ogee_mds_machine::policies::commands::PolicyCommand;
use ogee_mds_machine::policies::rows::{
    PolicyNameRow, PolicyProgressRow, PolicyRow, Run, SiteTasksRow, Track,
};
use ogee_mds_machine::policies::runs::NewRun;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::service_tasks::rows::ServiceTaskRow;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::grpc::RpcMessage as _;
use ogee_proto::mds::{self, Empty, PolicySpec, PolicyState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A run becomes late when it is still open this long after the next run was due.
const GRACE_MS: u64 = 10_000;
/// A page of policies ends once it has this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// A policy with all its rows.
pub(super) struct LoadedPolicy {
    pub(super) id: PolicyId,
    pub(super) row: PolicyRow,
    /// The tracks that the policy uses, with the backup track first. Empty if it only mirrors.
    pub(super) tracks: Vec<(Track, PolicyProgressRow)>,
    site: SiteTasksRow,
}

impl LoadedPolicy {
    pub(super) fn new(tx: &Tx<'_>, (id, row): (PolicyId, PolicyRow)) -> Step<Self> {
        let site = tx.get(&row.spec.repository)?.unwrap_or_default();
        let used = Track::both(id).into_iter().rev().filter(|track| track.is_used_by(&row.spec));
        let tracks = used.map(|track| Ok((track, tx.expect(&track)?))).collect::<Step<_>>()?;
        Ok(Self { id, row, tracks, site })
    }

    fn progress(&self) -> impl Iterator<Item = &PolicyProgressRow> {
        self.tracks.iter().map(|(_, progress)| progress)
    }

    fn failure(&self) -> Option<String> {
        self.progress().find_map(|track| Some(track.failure.as_ref()?.text.clone()))
    }

    /// What the policy's oldest task is waiting for, or what a new task would have to wait for.
    fn waits_for(&self, tx: &Tx<'_>, leases: &Leases) -> Step<Option<String>> {
        if self.tracks.is_empty() {
            return Ok(None);
        }
        let site = self.site.open.filter(|_| Caller::current().limited().is_none());
        let oldest = self.progress().find_map(|track| track.tasks.keys().next());
        Ok(match oldest.or(site.as_ref()) {
            Some(task) => leases.task_waits_for(*task, &tx.expect::<ServiceTaskRow>(task)?),
            None => leases.waits_for(&self.row.spec.repository),
        })
    }

    /// Why the policy is failing or late, if the cause is known. The text is for admins only.
    pub(super) fn trouble(&self, tx: &Tx<'_>, leases: &Leases) -> Step<Option<String>> {
        let PolicySpec { name, repository, .. } = &self.row.spec;
        Ok(match self.state(clock::unix_ms()) {
            PolicyState::Failing => {
                let why = self.failure().or_else(|| self.site.failure.clone());
                let with = if repository.is_empty() { "" } else { " with repository " };
                why.map(|why| format!("{name} has failed{with}{repository}: {why}"))
            }
            PolicyState::Late => {
                self.waits_for(tx, leases)?.map(|what| format!("{name} waits for {what}"))
            }
            _ => None,
        })
    }

    fn find(tx: &Tx<'_>, name: &str) -> Step<Self> {
        Self::new(tx, policies::find(tx, name)?)
    }

    pub(super) fn state(&self, now_unix_ms: u64) -> PolicyState {
        if self.row.spec.paused {
            PolicyState::Paused
        } else if self.failure().is_some() || self.site.failure.is_some() {
            PolicyState::Failing
        } else if self.progress().any(|track| track.late_run(now_unix_ms).is_some()) {
            PolicyState::Late
        } else if self.progress().all(|track| track.open_runs.is_empty()) {
            PolicyState::Ok
        } else {
            PolicyState::Running
        }
    }

    /// Builds the command that begins a run: a scheduled run if `is_due`, and otherwise a manual
    /// one.
    fn begin_run(&self, grouping: &Grouping, is_due: bool) -> Result<PolicyCommand> {
        let timetable = Timetable::of(&self.row.spec)?;
        let timer = timetable.timer(clock::unix_ms())?;
        // A manual run may begin just before a scheduled one, so its deadline is the scheduled time
        // after that.
        let next = if is_due { timer.due_unix_ms } else { timetable.after(timer.due_unix_ms)? };
        let run = NewRun {
            timer: is_due.then_some(timer),
            deadline_unix_ms: next + GRACE_MS,
            groups: grouping.groups(),
            failure: grouping.failure(),
        };
        Ok(PolicyCommand::BeginRun { policy: self.id, revision: self.row.revision, run })
    }
}

fn run_message(run: &Run) -> mds::PolicyRun {
    let Run { number, began_unix_ms, ended_unix_ms, total, done, failed, .. } = *run;
    mds::PolicyRun { number, began_unix_ms, ended_unix_ms, total, done, failed }
}

fn lost_race(refusal: &CommandRefusal) -> bool {
    matches!(refusal, CommandRefusal::PolicyChanged | CommandRefusal::NoSuchPolicy { .. })
}

/// Keeps the policies, and begins their runs.
pub(crate) struct Policies {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) mirror_views: Arc<MirrorViews>,
    pub(crate) repositories: Arc<Repositories>,
}

impl Policies {
    fn shown(&self, tx: &Tx<'_>, name: &str) -> Step<mds::Policy> {
        let policy = LoadedPolicy::find(tx, name)?;
        let LoadedPolicy { id, row, site, .. } = &policy;
        let mut tracks = policy.progress();
        let idle = PolicyProgressRow::default();
        let progress = tracks.next().unwrap_or(&idle);
        let snapshot_run = tracks.next().and_then(|track| track.open_runs.values().next());
        let path = |id: &u64| match tx.get::<VolumeRow>(&VolumeId(*id))? {
            Some(volume) => namespace::selector_of(tx, VolumeId(*id), &volume),
            None => Ok(id_text(*id)),
        };
        let site_failure = site.failure.as_ref().map(|why| match Caller::current().limited() {
            // Hide the error from tenants, because it may name other tenants' volumes.
            Some(_) => "the site record was not written; ask an admin".to_owned(),
            None => format!("the site record: {why}"),
        });
        Ok(mds::Policy {
            id: id.0,
            revision: row.revision,
            spec: Some(row.spec.clone()),
            volume_paths: row.spec.volumes.iter().map(path).collect::<Step<_>>()?,
            created_unix_ms: row.created_unix_ms,
            next_due_unix_ms: progress.timer.map_or(0, |timer| timer.due_unix_ms),
            open_runs: progress.open_runs.values().map(run_message).collect(),
            ended_run: progress.ended_run.as_ref().map(run_message),
            state: policy.state(clock::unix_ms()).into(),
            snapshot_run: snapshot_run.map(run_message),
            failure: policy.failure().or(site_failure).unwrap_or_default(),
            waits_for: policy.waits_for(tx, &self.leases)?.unwrap_or_default(),
            succeeded_unix_ms: progress.succeeded_unix_ms,
            site_unix_ms: site.served_unix_ms,
            mirrored: 0,
        })
    }

    /// Fills in how many volumes each of these policies mirrors.
    async fn count_mirrors(&self, policies: &mut [mds::Policy]) -> Result<()> {
        if policies.iter().flat_map(|policy| &policy.spec).any(|spec| spec.mirror.is_some()) {
            let counts = self.mirror_views.counts_by_policy().await?;
            for mds::Policy { spec, mirrored, .. } in policies {
                *mirrored = spec.as_ref().and_then(|it| counts.get(&it.name).copied()).unwrap_or(0);
            }
        }
        Ok(())
    }

    async fn show(&self, name: &str) -> Result<mds::Policy> {
        let mut policy = self.core.read(|tx| self.shown(tx, name))?;
        self.count_mirrors(std::slice::from_mut(&mut policy)).await?;
        Ok(policy)
    }

    async fn change(&self, request: RequestId, command: PolicyCommand) -> Result<mds::Policy> {
        match self.core.propose_once(request, Command::Policy(command)).await? {
            CommandOutcome::Policy(id) => self.show(&id_text(id.0)).await,
            _ => Err(CallError::OTHER_OUTCOME),
        }
    }

    pub(crate) async fn create_policy(&self, id: RequestId, r: PolicySpec) -> Result<mds::Policy> {
        let spec = Box::new(spec::checked(r)?);
        self.check_repository(&spec, None).await?;
        self.core.lead().await?;
        self.mirror_views.check_policy(None, &spec).await?;
        self.create(id, spec).await
    }

    /// Recreates a policy from a lost cluster's site record, paused. The new cluster may not have
    /// all the old repositories yet, so the repository is checked only when the policy is resumed.
    /// The policy does not mirror, because the new cluster is not paired with the old peers.
    pub(crate) async fn restore_policy(&self, id: RequestId, r: PolicySpec) -> Result<mds::Policy> {
        self.create(id, Box::new(spec::checked(PolicySpec { paused: true, mirror: None, ..r })?))
            .await
    }

    /// Fails with `NotFound` if a policy gets an unknown repository, or is resumed with one.
    async fn check_repository(&self, new: &PolicySpec, old: Option<&PolicySpec>) -> Result<()> {
        let is_as_before =
            old.is_some_and(|old| old.repository == new.repository && (new.paused || !old.paused));
        if new.repository.is_empty() || is_as_before {
            return Ok(());
        }
        self.repositories.require_known(&new.repository).await
    }

    async fn create(&self, id: RequestId, spec: Box<PolicySpec>) -> Result<mds::Policy> {
        let timer = spec::first_timer(&spec, clock::unix_ms())?;
        self.change(id, PolicyCommand::Create { spec, timer }).await
    }

    pub(crate) async fn update_policy(
        &self,
        id: RequestId,
        r: mds::UpdatePolicyRequest,
    ) -> Result<mds::Policy> {
        let spec = Box::new(spec::checked(r.spec.unwrap_or_default())?);
        let timer = spec::first_timer(&spec, clock::unix_ms())?;
        let policy = PolicyId(r.id);
        self.core.lead().await?;
        // Skip the checks if the revision differs. The request is then either a retry that has
        // already taken effect, or the state machine will refuse it.
        let old = self.core.row::<PolicyRow>(&policy)?.filter(|old| old.revision == r.revision);
        if let Some(old) = &old {
            self.check_repository(&spec, Some(&old.spec)).await?;
            self.mirror_views.check_policy(Some(&old.spec.name), &spec).await?;
        }
        if let Some(old) = old.filter(|_| !r.confirm) {
            self.refuse_losses(policy, &old.spec, Some(&spec)).await?;
        }
        self.change(id, PolicyCommand::Update { policy, revision: r.revision, spec, timer }).await
    }

    pub(crate) async fn delete_policy(
        &self,
        id: RequestId,
        r: mds::DeletePolicyRequest,
    ) -> Result<Empty> {
        let name = names::path("policy name", &r.name)?;
        self.core.lead().await?;
        if self.core.answered(id)?.is_none() {
            let (policy, old) = self.core.read(|tx| policies::find(tx, &name))?;
            if !r.confirm {
                self.refuse_losses(policy, &old.spec, None).await?;
            }
            self.core.propose_once(id, Command::Policy(PolicyCommand::Delete { policy })).await?;
            if old.spec.mirror.is_some() {
                self.mirror_views.settle().await?;
            }
        }
        Ok(Empty {})
    }

    /// Fails with `NeedsConfirmation` if replacing a policy by `new`, or removing it, would delete
    /// copies, end mirrors, or leave a volume without any policy for its backups or its snapshots.
    async fn refuse_losses(
        &self,
        id: PolicyId,
        old: &PolicySpec,
        new: Option<&PolicySpec>,
    ) -> Result<()> {
        let mut losses = Losses::default();
        if let Some(new) = new {
            for track in Track::both(id).into_iter().rev() {
                let progress = self.core.row::<PolicyProgressRow>(&track)?.unwrap_or_default();
                losses.add_rules(track, &progress, old, new);
            }
        }
        let mut others = self.core.rows::<PolicyRow>()?;
        others.retain(|(other, row)| *other != id && !row.spec.paused);
        let remaining = Vec::from_iter(others.iter().map(|(_, row)| &row.spec).chain(new));
        let before = Selectors::new([old].into_iter());
        let after = Selectors::new(remaining.iter().copied());
        let mut dropped = Track::both(id).map(|track| (track, vec![]));
        // Removing a paused policy needs no confirmation, because it takes no snapshots or backups
        // anyway, and `ogee status` has reported that since it was paused.
        let takes_copies = old.has_schedule() && (new.is_some() || !old.paused);
        let mut cursor = takes_copies.then_some(VolumeId(0));
        while cursor.is_some() {
            let mut page = self.core.read(|tx| Candidate::page(tx, &mut cursor))?;
            page.retain(|volume| !before.coverage(volume).policies.is_empty());
            for volume in page {
                let covering = after.coverage(&volume).policies;
                for (track, paths) in dropped.iter_mut().filter(|(it, _)| it.is_used_by(old)) {
                    if !covering.iter().any(|at| track.is_used_by(remaining[*at])) {
                        paths.push(volume.path.clone());
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        let [(_, without_snapshots), (_, without_backups)] = dropped;
        losses.add_volumes(&without_backups, "be backed up");
        losses.add_volumes(&without_snapshots, "get snapshots");
        losses.add_volumes(&self.mirror_views.ending_mirrors(&old.name, new).await?, "be mirrored");
        losses.refuse()
    }

    pub(crate) async fn stat_policy(&self, r: mds::PolicyRequest) -> Result<mds::Policy> {
        let name = names::path("policy name", &r.name)?;
        self.core.lead().await?;
        self.show(&name).await
    }

    pub(crate) async fn list_policies(
        &self,
        r: mds::ListPoliciesRequest,
    ) -> Result<mds::PolicyList> {
        self.core.lead().await?;
        let mut list = mds::PolicyList::default();
        let prefix = match Caller::current().limited().map(|who| who.tenant()) {
            None => String::new(),
            Some(Some(tenant)) => format!("{tenant}/"),
            Some(None) => return Ok(list),
        };
        let after = r.start_after.max(prefix.clone());
        self.core.read(|tx| {
            let mut bytes = 0;
            for (name, _) in tx.scan::<PolicyNameRow>(&(), Some(&after), API_PAGE_MAX + 1)? {
                let is_full = list.policies.len() == API_PAGE_MAX || bytes >= PAGE_BYTES;
                if is_full || !name.starts_with(&prefix) {
                    list.more = name.starts_with(&prefix);
                    break;
                }
                let policy = self.shown(tx, &name)?;
                bytes += policy.to_bytes().len();
                list.policies.push(policy);
            }
            Ok(())
        })?;
        self.count_mirrors(&mut list.policies).await?;
        Ok(list)
    }

    pub(crate) async fn run_policy(
        &self,
        id: RequestId,
        r: mds::PolicyRequest,
    ) -> Result<mds::Policy> {
        let name = names::path("policy name", &r.name)?;
        self.core.lead().await?;
        let policy = self.core.read(|tx| LoadedPolicy::find(tx, &name))?;
        let wanted = "it only mirrors; to sync now, run: ogee mirror sync --policy NAME";
        names::require(policy.row.spec.has_schedule(), "policy", wanted)?;
        let groupings = self.select(std::slice::from_ref(&policy)).await?;
        self.change(id, policy.begin_run(&groupings[0], false)?).await
    }

    /// Selects the volumes of each of these policies, in a single scan of all volumes.
    async fn select(&self, policies: &[LoadedPolicy]) -> Result<Vec<Grouping>> {
        let selectors = Selectors::new(policies.iter().map(|policy| &policy.row.spec));
        let mut groupings = Vec::from_iter(policies.iter().map(|_| Grouping::default()));
        let mut cursor = (!policies.is_empty()).then_some(VolumeId(0));
        while cursor.is_some() {
            for volume in self.core.read(|tx| Candidate::page(tx, &mut cursor))? {
                for at in selectors.coverage(&volume).policies {
                    groupings[at].add(&policies[at].row.spec, &volume);
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(groupings)
    }

    pub(crate) async fn begin_due_runs(&self) -> Result<()> {
        let now = clock::unix_ms();
        let due: Vec<LoadedPolicy> = self.core.read(|tx| {
            let due = tx.all::<PolicyProgressRow>()?.into_iter().filter(|(_, row)| row.is_due(now));
            let due = BTreeSet::from_iter(due.map(|(track, _)| track.policy));
            due.into_iter().map(|id| LoadedPolicy::new(tx, (id, tx.expect(&id)?))).collect()
        })?;
        let mut result = Ok(());
        for (policy, grouping) in due.iter().zip(self.select(&due).await?) {
            let begun = async {
                self.core.propose(Command::Policy(policy.begin_run(&grouping, true)?)).await
            };
            match begun.await {
                Ok(_) => {
                    let policy = &policy.row.spec.name;
                    tracing::info!(target: "controlpath", policy, "a run begins");
                }
                Err(error) if error.is_refusal(lost_race) => {}
                // Continue, so that one failing policy does not hold up the others.
                Err(error) => result = Err(error),
            }
        }
        result
    }
}
