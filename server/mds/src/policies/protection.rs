//! How well each volume is protected: listings, and the inventory that status and metrics show.
//!
//! Invariants: a volume is OK only if it has a good backup and a policy that will make the next
//! one. A status call reads no volume rows. It uses an inventory that a background job builds in a
//! small share of the leader's time.

use super::calls::LoadedPolicy;
use super::selection::{Candidate, Coverage, Selectors};
use crate::call::caller::Caller;
use crate::call::convert::count_of;
use crate::call::error::Result;
use crate::call::names;
use crate::core::Core;
use crate::memory::leases::Leases;
use crate::volumes::taking::Takeovers;
use ogee_common::clock::{self, Instant};
use ogee_common::id::VolumeId;
use ogee_common::limits::NAME_BYTES_MAX;
use ogee_common::name::is_staging;
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::policies;
use ogee_mds_machine::policies::commands::PolicyCommand;
use ogee_mds_machine::policies::rows::{
    PolicyProgressRow, PolicyRow, ProtectionRow, Track, TrackKind,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::namespace;
use ogee_mds_planners::health::BackupFacts;
use ogee_proto::access::top_folder;
use ogee_proto::mds::{self, Empty, PolicyState, ProtectionState as State};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most volumes in one page of a listing. `SEARCHED_MAX` limits how many the MDS reads to fill
/// that page.
const LISTED_MAX: usize = 512;
const SEARCHED_MAX: usize = 8192;
/// Building the inventory takes at most 1/N of the leader's time, unless that would require a
/// longer pause than `INVENTORY_PAUSE_MAX`.
const INVENTORY_SHARE: u32 = 50;
/// The longest pause between two inventories, so that a leader that was stalled during one does not
/// pause for long.
const INVENTORY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// This many volumes have a metric: those with the oldest backups.
const AGES_MAX: usize = 10_000;
const STAGING: &str = "policies skip this name; if no restore is filling it, rename or delete it";

/// A volume that a policy backs up.
pub(crate) struct BackupAge {
    pub(crate) path: String,
    /// The time of its last good backup, or else of its creation.
    pub(crate) since_unix_ms: u64,
    pub(crate) is_overdue: bool,
}

/// The result of one pass over all policies and volumes. Empty if there is no policy.
#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) facts: Arc<BackupFacts>,
    /// Overdue ones first, and then the oldest.
    pub(crate) ages: Vec<BackupAge>,
    all: mds::ProtectionSummary,
    by_tenant: BTreeMap<String, mds::ProtectionSummary>,
}

impl Inventory {
    fn count(&mut self, tenant: Option<&str>, add: impl Fn(&mut mds::ProtectionSummary)) {
        add(&mut self.all);
        if let Some(tenant) = tenant {
            add(self.by_tenant.entry(tenant.to_owned()).or_default());
        }
    }

    fn add_policy(&mut self, policy: &LoadedPolicy) {
        let name = &policy.row.spec.name;
        let fails =
            [PolicyState::Failing, PolicyState::Late].contains(&policy.state(clock::unix_ms()));
        Arc::make_mut(&mut self.facts).failing_policies.extend(fails.then(|| name.clone()));
        self.count(top_folder(name), |summary| {
            summary.policies += 1;
            summary.policies_failing += u32::from(fails);
        });
    }

    fn add_volume(&mut self, volume: Candidate, verdict: &Verdict, expects_copies: bool) {
        let &Verdict { ref protection, is_backed_up, is_overdue } = verdict;
        let state = protection.state();
        let last = protection.last_backup.as_ref().filter(|_| is_backed_up);
        let last = last.map(|backup| backup.snapshot_unix_ms);
        self.count(volume.tenant.as_deref(), |summary| {
            *summary.volumes_by_state.entry(state.into()).or_default() += 1;
            summary.oldest_backup_unix_ms =
                summary.oldest_backup_unix_ms.into_iter().chain(last).min();
        });
        if is_backed_up {
            let since_unix_ms = last.unwrap_or(volume.created_unix_ms);
            self.ages.push(BackupAge { path: volume.path, since_unix_ms, is_overdue });
        } else if expects_copies
            && [State::Uncovered, State::Paused, State::MirrorOnly].contains(&state)
        {
            Arc::make_mut(&mut self.facts).uncovered_volumes.push(volume.path);
        }
    }
}

fn load_policies(tx: &Tx<'_>) -> Step<Vec<LoadedPolicy>> {
    tx.all::<PolicyRow>()?.into_iter().map(|found| LoadedPolicy::new(tx, found)).collect()
}

struct Verdict {
    protection: mds::Protection,
    /// An active policy makes backups of the volume.
    is_backed_up: bool,
    /// A backup has failed or is late. Snapshots do not count.
    is_overdue: bool,
}

fn judge(
    volume: &Candidate,
    row: ProtectionRow,
    coverage: &Coverage,
    policies: &[LoadedPolicy],
) -> Verdict {
    let covering = || coverage.policies.iter().map(|at| &policies[*at]);
    let scheduled = || covering().filter(|policy| policy.row.spec.has_schedule());
    let active = || scheduled().filter(|policy| !policy.row.spec.paused);
    let backs_up = |policy: &LoadedPolicy| policy.row.spec.keep_backups.is_some();
    let tracks = || active().flat_map(|policy| &policy.tracks);
    let is_late = |(track, progress): &(Track, PolicyProgressRow)| {
        let last_turn = row.turns.get(track).map_or(0, |turn| turn.run);
        // While groups of the latest run have not started, the next run cannot begin. That delays
        // every volume, even those that the latest run has already covered.
        let is_held_up = !progress.waiting.is_empty();
        progress.late_run(clock::unix_ms()).is_some_and(|run| {
            last_turn < run.number || (is_held_up && run.number == progress.latest)
        })
    };
    let failure_in = |(track, _): &(Track, _)| row.turns.get(track)?.failure.clone();
    let mut backups = tracks().filter(|(track, _)| track.kind == TrackKind::Backups);
    let is_overdue = backups.any(|track| is_late(track) || failure_in(track).is_some());
    let is_backed_up = active().any(backs_up);
    let failure = tracks().find_map(failure_in);
    let state = if coverage.policies.is_empty() {
        if coverage.is_excluded { State::Excluded } else { State::Uncovered }
    } else if scheduled().next().is_none() {
        State::MirrorOnly
    } else if failure.is_some() {
        State::Failed
    } else if tracks().any(is_late) {
        State::Late
    } else if is_backed_up {
        if row.last_backup.is_some() { State::Ok } else { State::Pending }
    } else if active().next().is_none() || covering().any(backs_up) {
        State::Paused
    } else {
        State::SnapshotsOnly
    };
    let skipped = is_staging(&volume.path).then(|| STAGING.to_owned());
    let protection = mds::Protection {
        volume: volume.id.0,
        path: volume.path.clone(),
        state: state.into(),
        policies: covering().map(|policy| policy.row.spec.name.clone()).collect(),
        last_backup: row.last_backup,
        failure: failure.or(skipped).unwrap_or_default(),
    };
    Verdict { protection, is_backed_up, is_overdue }
}

#[derive(Default)]
pub(crate) struct ProtectionMemory {
    inventory: Mutex<Arc<Inventory>>,
    next_inventory: Mutex<Option<Instant>>,
}

/// Knows each volume's policies and its last good backup.
pub(crate) struct Protection {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) takeovers: Arc<Takeovers>,
    pub(crate) memory: ProtectionMemory,
}

impl Protection {
    pub(crate) fn inventory(&self) -> Arc<Inventory> {
        self.memory.inventory.lock().clone()
    }

    /// The part of the inventory that the caller may see.
    pub(crate) fn summary(&self) -> mds::ProtectionSummary {
        let inventory = self.inventory();
        if let Some(who) = Caller::current().limited() {
            let own = who.tenant().and_then(|tenant| inventory.by_tenant.get(tenant));
            return own.cloned().unwrap_or_default();
        }
        let mut summary = inventory.all.clone();
        if summary.policies == 0 {
            let volumes = count_of(self.core.shared.volume_totals(|totals| totals.count));
            summary.volumes_by_state.insert(State::Uncovered.into(), volumes);
        }
        summary
    }

    pub(crate) async fn take_inventory(&self) -> Result<()> {
        let began = clock::now();
        if self.memory.next_inventory.lock().is_some_and(|next| began < next) {
            return Ok(());
        }
        let mut inventory = Inventory::default();
        let policies = self.core.read(|tx| {
            let policies = load_policies(tx)?;
            let mut own = policies.iter().filter(|it| top_folder(&it.row.spec.name).is_none());
            let cause = own.find_map(|policy| policy.trouble(tx, &self.leases).transpose());
            Arc::make_mut(&mut inventory.facts).cause = cause.transpose()?;
            Ok(policies)
        })?;
        let selectors = Selectors::new(policies.iter().map(|policy| &policy.row.spec));
        policies.iter().for_each(|policy| inventory.add_policy(policy));
        let mut cursor = (!policies.is_empty()).then_some(VolumeId(0));
        // A cluster whose policies only mirror gets no warning about volumes without backups.
        let expects_copies = policies.iter().any(|policy| policy.row.spec.has_schedule());
        let mut worked = began.elapsed();
        while cursor.is_some() {
            let page_began = clock::now();
            for volume in self.core.read(|tx| Candidate::page(tx, &mut cursor))? {
                // Leave out a volume that a restore is filling. One that a dead restore has left
                // behind, or that a guest uses, is reported like any other.
                if is_staging(&volume.path) && self.takeovers.is_held_by_tool(volume.id)? {
                    continue;
                }
                let row = self.core.row(&volume.id)?.unwrap_or_default();
                let verdict = judge(&volume, row, &selectors.coverage(&volume), &policies);
                inventory.add_volume(volume, &verdict, expects_copies);
            }
            worked += page_began.elapsed();
            tokio::task::yield_now().await;
        }
        inventory.ages.sort_by_key(|age| (!age.is_overdue, age.since_unix_ms));
        inventory.ages.truncate(AGES_MAX);
        *self.memory.inventory.lock() = Arc::new(inventory);
        *self.memory.next_inventory.lock() =
            Some(began + (worked * INVENTORY_SHARE).min(INVENTORY_PAUSE_MAX));
        Ok(())
    }

    pub(crate) async fn list_protection(
        &self,
        r: mds::ListProtectionRequest,
    ) -> Result<mds::ProtectionList> {
        let optional = |what, text: &str| (!text.is_empty()).then(|| names::path(what, text));
        let path = optional("path", &r.path).transpose()?;
        let policy = optional("policy name", &r.policy).transpose()?;
        let limit = if r.limit == 0 { LISTED_MAX } else { LISTED_MAX.min(r.limit as usize) };
        self.core.lead().await?;
        let caller = Caller::current();
        let policy =
            policy.map(|name| self.core.read(|tx| policies::find(tx, &name))).transpose()?;
        let is_wanted = |found: &mds::Protection| {
            (r.states.is_empty() || r.states.contains(&found.state))
                && policy.as_ref().is_none_or(|(_, row)| found.policies.contains(&row.spec.name))
        };
        let policies = self.core.read(load_policies)?;
        let selectors = Selectors::new(policies.iter().map(|policy| &policy.row.spec));
        let mut volumes = vec![];
        let mut cursor = Some(VolumeId(r.after));
        let mut searched = 0;
        while cursor.is_some() && volumes.len() < limit && searched < SEARCHED_MAX {
            self.core.read(|tx| {
                for volume in candidates(tx, path.as_deref(), &mut cursor)? {
                    searched += 1;
                    if caller.sees(tx, volume.id)? {
                        let row = tx.get(&volume.id)?.unwrap_or_default();
                        let found = judge(&volume, row, &selectors.coverage(&volume), &policies);
                        volumes.extend(Some(found.protection).filter(is_wanted));
                    }
                }
                Ok(())
            })?;
            tokio::task::yield_now().await;
        }
        if volumes.len() > limit {
            volumes.truncate(limit);
            cursor = volumes.last().map(|last| VolumeId(last.volume));
        }
        Ok(mds::ProtectionList { volumes, next_after: cursor.map(|id| id.0) })
    }

    pub(crate) async fn note_backup(&self, r: mds::NoteBackupRequest) -> Result<Empty> {
        let mut backup = r.backup.unwrap_or_default();
        // Truncate the repository's name instead of refusing it. It is only for display, and a long
        // URL must not fail a backup.
        let shown = &backup.repository[..backup.repository.floor_char_boundary(NAME_BYTES_MAX)];
        backup.repository = shown.replace(char::is_control, " ");
        let volume = VolumeId(r.volume);
        let command = PolicyCommand::NoteBackup { volume, backup, is_lost: r.is_lost };
        self.core.propose(Command::Policy(command)).await?;
        Ok(Empty {})
    }
}

/// The volume at `path`, or else the next page of all volumes.
fn candidates(
    tx: &Tx<'_>,
    path: Option<&str>,
    cursor: &mut Option<VolumeId>,
) -> Step<Vec<Candidate>> {
    let Some(path) = path else { return Candidate::page(tx, cursor) };
    *cursor = None;
    let (id, row) = namespace::volume(tx, path)?;
    Ok(Vec::from_iter(Candidate::of(tx, id, row)?))
}
