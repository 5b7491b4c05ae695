//! The leader's background jobs. Each has a task of its own, so one that fails or hangs delays no
//! other. On losing leadership the node also closes all client streams.
//!
//! Invariant: each job's command is a no-op when it is not needed. So it is safe to repeat a job,
//! and safe if two nodes both assume that they lead.

use super::subjects::Subjects;
use crate::call::error::Result;
use crate::core::Core;
use crate::identity::random_id;
use futures_util::future::{BoxFuture, FutureExt as _};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_proto::feature_level;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Pause between two steps of a job.
const INTERVAL: Duration = Duration::from_secs(1);

type Work = fn(&Subjects) -> BoxFuture<'_, Result<()>>;

/// The job that prepares a term. All others wait for it.
const LEAD: &str = "lead";
const JOBS: &[(&str, Work)] = &[
    (LEAD, |s| begin_term(&s.core).boxed()),
    ("restore-revocations", |s| s.members.restore_revocations().boxed()),
    ("leaders", |s| place_leaders(s).boxed()),
    ("events", |s| async { s.health.record_events(&s.health.health_facts()?).await }.boxed()),
    ("high-water-marks", |s| s.registrar.save_high_water_marks().boxed()),
    ("maintenance", |s| s.hosts.expire_maintenance().boxed()),
    ("moves", |s| s.moves.manage_replicas().boxed()),
    ("failing-disks", |s| s.disks.drain_failing().boxed()),
    ("snapshots", |s| s.snapshots.settle_snapshots().boxed()),
    ("backup-snapshots", |s| s.backup_snapshots.expire_snapshots().boxed()),
    ("chains", |s| s.chains.shorten_long_chains().boxed()),
    ("trash", |s| s.trash.empty_trash().boxed()),
    ("trash-usage", |s| s.trash.measure_if_due().boxed()),
    ("policies", |s| s.policies.begin_due_runs().boxed()),
    ("protection", |s| s.protection.take_inventory().boxed()),
    ("mirrors", |s| s.mirror_views.take_inventory().boxed()),
    ("templates", |s| s.secondaries.tidy().boxed()),
    ("nvme", |s| s.nvme_owners.tend().boxed()),
    ("vms", |s| async { s.restarts.survey() }.boxed()),
    ("space", |s| async { s.usage.survey_space() }.boxed()),
];

/// Runs the jobs whenever this node leads, until its replica stops.
pub(crate) async fn run(subjects: Arc<Subjects>) {
    let mut tasks = JoinSet::new();
    for &(name, work) in JOBS {
        tasks.spawn(repeat(subjects.clone(), name, work));
    }
    let mut lead = subjects.core.log.lead();
    loop {
        let now = *lead.borrow_and_update();
        if !now.here {
            subjects.clients.leave();
        }
        if now.stopped || lead.changed().await.is_err() {
            return;
        }
    }
}

async fn repeat(subjects: Arc<Subjects>, name: &'static str, work: Work) {
    let core = &subjects.core;
    let jobs = &core.nodes.jobs;
    let mut lead = core.log.lead();
    loop {
        let leads = lead.borrow_and_update().here;
        let changed = if leads {
            if name == LEAD || is_prepared(core).await {
                let step = jobs.begin(name);
                match work(&subjects).await {
                    Err(error) if error.is_lack_of_lead() => {}
                    result => drop(step.end(result)),
                }
            }
            tokio::time::timeout(INTERVAL, lead.changed()).await.unwrap_or(Ok(()))
        } else {
            jobs.rest(name);
            lead.changed().await
        };
        if changed.is_err() {
            return;
        }
    }
}

async fn place_leaders(subjects: &Subjects) -> Result<()> {
    let facts = subjects.health.health_facts()?;
    subjects.moves.balance_leads(&facts);
    subjects.mds_nodes.yield_lead(&facts.mds).await;
    Ok(())
}

async fn begin_term(core: &Core) -> Result<()> {
    core.lead_even_if_outdated().await?;
    if core.row::<ClusterRow>(&())?.is_none() {
        let cluster = random_id();
        core.propose(Command::RaiseLevel { level: feature_level() }).await?;
        core.propose(Command::FormCluster { cluster }).await?;
        tracing::info!(target: "controlpath", "the cluster was given its identity");
    }
    core.begin_lead().await?;
    // No job may act on outdated metadata.
    core.lead().await
}

/// Whether the other jobs may run. Errors are ignored here, because only the job [`LEAD`] forms the
/// cluster and reports why a term cannot begin.
async fn is_prepared(core: &Core) -> bool {
    let is_formed = core.row::<ClusterRow>(&()).is_ok_and(|row| row.is_some());
    is_formed && begin_term(core).await.is_ok()
}
