//! The secondary site's side of mirroring. For each peer, a worker claims the peer at the MDS,
//! exchanges catalogs with it, and starts the syncs and checks that the MDS plans.
//!
//! The claim only avoids duplicate work; safety comes from the MDS fencing each sync. Invariant: a
//! check for divergence that fails is left unanswered, so that an error neither hides a split brain
//! nor reports a false one.

use super::error::{MirrorError, Result};
use super::local;
use super::remote::RemoteSite;
use super::sync::{Puller, Sync};
use super::verify::{PERIODIC_RATE, verify};
use super::wire::Pace;
use crate::Throttle;
use crate::peers::Peers;
use ogee_client::{AbortOnDrop, Cluster};
use ogee_common::id::PeerId;
use ogee_common::{clock, rng};
use ogee_proto::mds as m;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, sleep_until, timeout_at};

/// The interval at which to list the peers, and to request or renew a claim.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A catalog exchange fails after this many poll intervals, even if the source says that it is
/// busy.
const EXCHANGE_POLLS_MAX: u32 = 60;
/// The longest pause before the next exchange with the peer, if the MDS has asked us to check
/// volumes for changes.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// How long a worker pauses after a volume IO has timed out. It may be the only worker that cannot
/// reach the chunkservers, so it lets its claim on the peer expire and another worker take over. It
/// does so at most once per [`REST_INTERVAL_MIN`], because there may be no other worker.
const REST: Duration = Duration::from_secs(20);
const REST_INTERVAL_MIN: Duration = Duration::from_mins(5);

/// The most concurrent syncs, volume copies and checks for each peer. Syncs and copies together
/// stay below the number of connections that the peer accepts.
const SYNCS_MAX: usize = 32;
const COPIES_MAX: usize = 24;
const CHECKS_MAX: usize = 64;

pub(super) async fn pull(cluster: &Cluster, peers: &Peers, worker: u64) -> Infallible {
    let mut workers = BTreeMap::new();
    loop {
        match cluster.mds().list_peers().await {
            Ok(mut list) => {
                // Select peers by fingerprint, not by state, because the old keys still work while
                // a new pairing token is outstanding.
                list.peers.retain(|peer| !peer.fingerprint.is_empty());
                workers.retain(|id, _| list.peers.iter().any(|peer| peer.id == *id));
                for peer in list.peers {
                    workers.entry(peer.id).or_insert_with(|| {
                        let worker = PeerWorker::new(cluster, peers, PeerId(peer.id), worker);
                        AbortOnDrop(tokio::spawn(Box::pin(worker.run())))
                    });
                }
            }
            Err(error) => tracing::debug!(target: "controlpath", %error, "list the peers"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Releases this worker's claims by reporting a failed exchange, after which any worker may take
/// the claim. The report has no timestamp, so that a waiting promotion does not mistake it for
/// fresh information about the peer.
pub(super) async fn release(cluster: &Cluster, worker: u64) -> Result<()> {
    for peer in cluster.mds().list_peers().await?.peers {
        let failure = "the snapclone that pulled it has stopped".to_owned();
        let request =
            m::PlanMirrorSyncsRequest { peer: peer.id, worker, failure, ..Default::default() };
        // The MDS refuses this if another worker has the claim.
        let _ = cluster.mds().plan_mirror_syncs(request).await;
    }
    Ok(())
}

enum Finished {
    Sync { group: u64, result: Result<()> },
    Check { check: m::MirrorCheck, differs: Result<bool> },
    Slice(m::MirrorSlice),
}

struct PeerWorker {
    puller: Arc<Puller>,
    /// Catalogs use a separate connection, so that each is compressed against the previous one.
    catalogs: RemoteSite,
    pace: Pace,
    tasks: JoinSet<Finished>,
    stop_syncs: watch::Sender<()>,
    running_groups: BTreeSet<u64>,
    checking_volumes: BTreeSet<u64>,
    is_verifying: bool,
    verify_throttle: Arc<Throttle>,
    has_timed_out: bool,
    rested: Option<clock::Instant>,
    /// Results to report to the MDS with the next request for a plan.
    failures: Vec<m::MirrorFailure>,
    checked: Vec<m::MirrorCheck>,
    verified: Option<m::MirrorSlice>,
}

impl PeerWorker {
    fn new(cluster: &Cluster, peers: &Peers, peer: PeerId, worker: u64) -> Self {
        let puller = Puller {
            cluster: cluster.clone(),
            peer,
            worker,
            source: RemoteSite::new(peers, peer),
            copies: Semaphore::new(COPIES_MAX),
        };
        Self {
            puller: Arc::new(puller),
            catalogs: RemoteSite::new(peers, peer),
            pace: Pace::default(),
            tasks: JoinSet::new(),
            stop_syncs: watch::Sender::new(()),
            running_groups: BTreeSet::new(),
            checking_volumes: BTreeSet::new(),
            is_verifying: false,
            verify_throttle: Arc::new(Throttle::new(PERIODIC_RATE)),
            has_timed_out: false,
            rested: None,
            failures: vec![],
            checked: vec![],
            verified: None,
        }
    }

    async fn run(mut self) -> Infallible {
        loop {
            if let Err(error) = Box::pin(self.turn()).await {
                tracing::info!(target: "controlpath", peer = self.puller.peer.0, why = error.line(), "cannot plan mirror syncs");
                sleep(rng::jitter(POLL_INTERVAL)).await;
            }
            let may_rest = self.rested.is_none_or(|then| then.elapsed() > REST_INTERVAL_MIN);
            if std::mem::take(&mut self.has_timed_out) && may_rest {
                self.rested = Some(clock::now());
                sleep(REST).await;
            }
        }
    }

    async fn claim(&self) -> Result<m::MirrorClaim> {
        let Puller { cluster, peer, worker, .. } = &*self.puller;
        let request = m::ClaimMirrorPeerRequest { peer: peer.0, worker: *worker };
        Ok(cluster.mds().claim_mirror_peer(request).await?)
    }

    async fn turn(&mut self) -> Result<()> {
        let claim = self.claim().await?;
        if !claim.granted {
            self.stop_syncs.send_replace(());
            sleep(rng::jitter(POLL_INTERVAL)).await;
            // Discard the results, because they would be stale by the time we have the claim again.
            self.collect();
            self.failures.clear();
            self.checked.clear();
            self.verified = None;
            return Ok(());
        }
        let theirs = self.exchange(&claim.catalog.unwrap_or_default()).await;
        let exchanged = m::PlanMirrorSyncsRequest {
            claim_unix_ms: claim.unix_ms,
            failure: theirs.as_ref().err().map(MirrorError::line).unwrap_or_default(),
            catalog: theirs.ok(),
            ..Default::default()
        };
        let mut plan = self.plan(exchanged).await?;
        let mut pause = Duration::from_millis(plan.wait_ms.into());
        if !plan.checks.is_empty() {
            // Shorten the pause, because a failback is waiting for the results, and further checks
            // are planned only after the next exchange.
            pause = pause.min(CHECK_PAUSE);
        }
        let next_turn = clock::now() + pause;
        while plan.more && clock::now() < next_turn {
            let Ok(Some(finished)) = timeout_at(next_turn, self.tasks.join_next()).await else {
                break;
            };
            self.record(finished);
            plan = self.plan(Default::default()).await?;
        }
        sleep_until(next_turn).await;
        Ok(())
    }

    /// Reports to the MDS, and starts what it plans. If `exchanged` has no result of a catalog
    /// exchange, the MDS uses the previous one.
    async fn plan(&mut self, exchanged: m::PlanMirrorSyncsRequest) -> Result<m::MirrorPlan> {
        self.collect();
        let request = m::PlanMirrorSyncsRequest {
            peer: self.puller.peer.0,
            worker: self.puller.worker,
            running: self.running_groups.iter().copied().collect(),
            room: u32::try_from(SYNCS_MAX.saturating_sub(self.running_groups.len())).unwrap_or(0),
            failures: std::mem::take(&mut self.failures),
            checked: std::mem::take(&mut self.checked),
            may_verify: !self.is_verifying,
            verified: self.verified.take(),
            ..exchanged
        };
        let plan = self.puller.cluster.mds().plan_mirror_syncs(request).await?;
        self.start(plan.clone());
        Ok(plan)
    }

    /// Exchanges catalogs with the peer. Renews the claim meanwhile, because the link may be slow.
    async fn exchange(&self, ours: &m::MirrorCatalog) -> Result<m::MirrorCatalog> {
        let renewals = async {
            for _ in 0..EXCHANGE_POLLS_MAX {
                sleep(POLL_INTERVAL).await;
                // Ignore errors: the next plan shows whether the claim was lost.
                let _ = self.claim().await;
            }
        };
        tokio::select! {
            answer = self.catalogs.call(ours) => Ok(answer?.0),
            () = renewals => Err(MirrorError::Silent),
        }
    }

    fn start(&mut self, plan: m::MirrorPlan) {
        // The source learns the bandwidth limit when a read begins, so restart the syncs when the
        // limit changes.
        if plan.paused || plan.bandwidth != self.pace.rate() {
            self.stop_syncs.send_replace(());
            self.pace.set_rate(plan.bandwidth);
        }
        for request in plan.syncs {
            let group = request.group;
            if self.running_groups.insert(group) {
                let sync = Sync::new(self.puller.clone(), self.pace.clone());
                let running = sync.run(request, self.stop_syncs.subscribe());
                self.tasks.spawn(async move { Finished::Sync { group, result: running.await } });
            }
        }
        if let Some(slice) = plan.slice {
            self.is_verifying = true;
            let (puller, throttle) = (self.puller.clone(), self.verify_throttle.clone());
            self.tasks
                .spawn(async move { Finished::Slice(verify(&puller, slice, &throttle).await) });
        }
        for check in plan.checks {
            if self.checking_volumes.len() < CHECKS_MAX
                && self.checking_volumes.insert(check.volume)
            {
                let cluster = self.puller.cluster.clone();
                self.tasks.spawn(async move {
                    let differs = local::differs(&cluster, &check).await;
                    Finished::Check { check, differs }
                });
            }
        }
    }

    fn collect(&mut self) {
        while let Some(finished) = self.tasks.try_join_next() {
            self.record(finished);
        }
    }

    fn record(&mut self, joined: Result<Finished, JoinError>) {
        // A panic stops the daemon, so a join error only means that the runtime is shutting down.
        let Ok(finished) = joined else { return };
        let peer = self.puller.peer.0;
        match finished {
            Finished::Sync { group, result } => {
                self.running_groups.remove(&group);
                if let Err(error) = result {
                    self.has_timed_out |= error.is_io_timeout();
                    let text = error.line();
                    tracing::info!(target: "controlpath", peer, group, why = text, "a mirror sync has failed");
                    self.failures.push(m::MirrorFailure { group, text });
                }
            }
            Finished::Slice(slice) => {
                self.is_verifying = false;
                if !slice.failure.is_empty() {
                    tracing::info!(target: "controlpath", volume = slice.volume, why = slice.failure,
                        "cannot verify a secondary");
                }
                self.verified = Some(slice);
            }
            Finished::Check { check, differs } => {
                self.checking_volumes.remove(&check.volume);
                match differs {
                    Ok(differs) => self.checked.push(m::MirrorCheck { differs, ..check }),
                    Err(error) => {
                        tracing::info!(target: "controlpath", volume = check.volume, why = error.line(), "cannot compare a volume with its last sync");
                    }
                }
            }
        }
    }
}
