//! The leader's background work: it assigns the cluster id, settles snapshots that a previous
//! leader left unfinished, flattens long layer chains, empties the trash, and runs due schedules.
//! On losing leadership it closes all client streams. One task per node, owned by [`crate::run()`].
//!
//! Invariant: each task's command is a no-op when it is not needed. So it is safe to repeat a task,
//! and safe if two nodes both believe that they lead.

use super::subjects::Subjects;
use crate::call::error::CallError;
use crate::core::log::Lead;
use crate::identity::random_id;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::row::ClusterRow;
use ogee_proto::feature_level;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::yield_now;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs the leader tasks whenever this node leads, until its replica stops.
pub(crate) async fn run(subjects: Arc<Subjects>) {
    let mut lead = subjects.core.log.lead();
    loop {
        let Lead { here, stopped, .. } = *lead.borrow_and_update();
        if !here {
            subjects.clients.leave();
        }
        if stopped {
            return;
        }
        let changed = if here {
            if let Err(error) = run_once(&subjects).await {
                tracing::debug!(target: "controlpath", error = &error as &dyn std::error::Error, "a leader task is left for later");
            }
            tokio::time::timeout(INTERVAL, lead.changed()).await
        } else {
            Ok(lead.changed().await)
        };
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

async fn run_once(subjects: &Subjects) -> Result<(), CallError> {
    subjects.core.lead_even_if_outdated().await?;
    if subjects.core.row::<ClusterRow>(&())?.is_none() {
        let cluster = random_id();
        subjects.core.propose(Command::RaiseLevel { level: feature_level() }).await?;
        subjects.core.propose(Command::FormCluster { cluster }).await?;
        tracing::info!(target: "controlpath", "the cluster was given its identity");
    }
    subjects.core.begin_lead().await?;
    // The remaining tasks must not act on outdated metadata.
    subjects.core.lead().await?;
    subjects.members.restore_revocations().await?;
    let health = subjects.health.health_facts()?;
    // In a large cluster each of these takes milliseconds, and Raft shares the loop.
    yield_now().await;
    subjects.moves.balance_leads(&health);
    yield_now().await;
    subjects.health.record_events(&health).await?;
    subjects.registrar.save_high_water_marks().await?;
    yield_now().await;
    subjects.moves.manage_replicas().await?;
    subjects.snapshots.settle_snapshots().await?;
    subjects.chains.shorten_long_chains().await?;
    subjects.trash.empty_trash().await?;
    subjects.schedules.run_schedules().await?;
    subjects.usage.survey_space()
}
