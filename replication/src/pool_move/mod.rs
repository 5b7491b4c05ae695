//! The worker that moves volumes to another pool. See `docs/internals/pool-moves.md`.
//!
//! The worker takes service tasks of kind `move`, and executes the steps that the MDS assigns.
//! Invariant: it may stop at any moment, because the MDS has all the state that the next worker
//! needs, and can undo a move without a worker.

mod copier;
mod pacer;

use self::copier::{Copier, MoveError, MoveTask};
use futures_util::future::BoxFuture;
use ogee_client::Cluster;
use ogee_common::rng;
use ogee_proto::mds::{self as m, TaskEnd, TaskKind};
use ogee_proto::{MdsErrorKind, Work};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A worker takes no further move while this many are actively copying.
const WORKING_MAX: usize = 4;
/// The most moves that a worker holds, including those that are waiting.
const TAKEN_MAX: usize = 64;
/// The pause between requests for a new task, and between renewals of a task's lease.
const INTERVAL: Duration = Duration::from_secs(1);
/// Limits the call that ends a task, so that an unreachable MDS does not delay a shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Carries out moves until `stop` turns true or is dropped, and then releases them. `cluster`
/// needs [`ogee_client::Workload::Bulk`] and an IO timeout.
pub fn serve(cluster: Cluster, mut stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let owner = rng::nonzero_u64();
        let mut running = JoinSet::new();
        let mut taken: Vec<Weak<MoveTask>> = vec![];
        loop {
            let task = tokio::select! {
                biased;
                () = stopped(&mut stop) => break,
                task = take(&cluster, owner, &taken) => Arc::new(task),
            };
            while running.try_join_next().is_some() {}
            taken.retain(|task| task.strong_count() > 0);
            taken.push(Arc::downgrade(&task));
            running.spawn(attend(task, stop.clone()));
        }
        running.join_all().await;
    })
}

async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the sender is gone.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Waits until this worker has room, and the MDS has a move for it.
async fn take(cluster: &Cluster, owner: u64, taken: &[Weak<MoveTask>]) -> MoveTask {
    loop {
        let own = || taken.iter().filter_map(Weak::upgrade);
        let working = own().filter(|task| task.status.lock().waits_for.is_empty()).count();
        let request = m::TakeServiceTaskRequest {
            owner,
            kinds: vec![TaskKind::Move.into()],
            running: own().map(|task| task.holder.id).collect(),
            ..Default::default()
        };
        if working < WORKING_MAX && request.running.len() < TAKEN_MAX {
            match cluster.mds().take_service_task(request).await.map(|reply| reply.task) {
                Ok(Some(task)) => match Work::from_wire(task.work.clone()) {
                    Some(Work::Move(work)) => return MoveTask::new(cluster.clone(), &task, work),
                    _ => {
                        tracing::warn!(target: "controlpath", task = task.id, "this move needs a newer snapclone")
                    }
                },
                Ok(None) => {}
                Err(error) => tracing::debug!(target: "controlpath", %error, "take a move"),
            }
        }
        sleep(rng::jitter(INTERVAL)).await;
    }
}

async fn attend(task: Arc<MoveTask>, mut stop: watch::Receiver<bool>) {
    let id = task.holder.id;
    tracing::info!(target: "controlpath", task = id, fence = task.holder.fence, "move taken");
    let (end, result) = tokio::select! {
        biased;
        () = stopped(&mut stop) => (TaskEnd::Released, String::new()),
        () = renew_until_lost(&task) => {
            return tracing::info!(target: "controlpath", task = id, "the move has ended, or is another's");
        }
        error = pace_until_full(&task) => (TaskEnd::Failed, error.line()),
        done = Box::pin(Copier::new(&task).run()) => match done {
            Ok(()) => return tracing::info!(target: "controlpath", task = id, "move done"),
            Err(error) => (TaskEnd::Failed, error.line()),
        },
    };
    tracing::info!(target: "controlpath", task = id, end = end.as_str(), result, "move ends");
    let request = m::EndServiceTaskRequest { holder: Some(task.holder), end: end.into(), result };
    let ending = async {
        if end == TaskEnd::Released {
            task.save().await;
        }
        task.cluster.mds().end_service_task(request).await
    };
    if !matches!(timeout(RELEASE_TIMEOUT, ending).await, Ok(Ok(_))) {
        tracing::warn!(target: "controlpath", task = id, "failed to end a move; its next owner will");
    }
}

/// Renews the task's lease, and returns once the MDS says that we have lost the task. The move
/// continues while the MDS is unreachable, because its safety depends on fences, not on the lease.
async fn renew_until_lost(task: &MoveTask) {
    loop {
        sleep(INTERVAL).await;
        let status = task.status.lock().clone();
        let request = m::RenewServiceTaskRequest {
            holder: Some(task.holder),
            done: status.done_bytes,
            total: status.total_bytes,
            waits_for: status.shown_wait(),
        };
        let renewed = task.cluster.mds().renew_service_task(request).await;
        if renewed.is_err_and(|e| matches!(e.kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound)) {
            return;
        }
    }
}

/// Periodically renews the limit on the guest's write rate and saves the progress. Returns an error
/// when the new pool runs out of space.
async fn pace_until_full(task: &MoveTask) -> MoveError {
    const SAVE_EVERY: u64 = 5;
    let mut saved = task.status.lock().resume;
    loop {
        for _ in 0..SAVE_EVERY {
            sleep(INTERVAL).await;
            if let Some(error) = task.pace().await.err().filter(MoveError::is_final) {
                return error;
            }
        }
        let resume = task.status.lock().resume;
        if std::mem::replace(&mut saved, resume) != resume {
            task.save().await;
        }
    }
}
