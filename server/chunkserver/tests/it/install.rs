//! Raft snapshots: onto an empty and onto a lagging replica, while the sender continues applying,
//! with failures and crashes in the middle, and with the cleaner and checkpoints from other
//! tasks; checked against the oracle.

use crate::support;
use bytes::Bytes;
use ogee_chunkserver::copyset::fetch::FetchRequest;
use ogee_chunkserver::store::{ChunkStoreErrorKind, CopysetStore, StoreTuning};
use ogee_common::id::ChunkIndex;
use ogee_raft::api::{RaftSnapshot, SnapshotSource, StateMachineError};
use proptest::prelude::*;
use std::sync::Arc;
use support::replica::{Replica, spawn_maintenance, tiny, varied};
use support::world::{Step, World};
use support::{Rng, run};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// The sending replica as the receiver sees it: it applies entries between answers and fails when
/// its budget is spent.
struct Sender {
    state: Mutex<(Replica, Rng, u64)>,
    log: Arc<Vec<Step>>,
    /// Entries applied between two answers, at most.
    entries_per_fetch: u64,
    /// The receiver, and the tasks that run beside its install.
    maintenance: Mutex<Option<ReceiverMaintenance>>,
}

struct ReceiverMaintenance {
    store: Arc<CopysetStore>,
    tasks: Vec<JoinHandle<()>>,
}

impl Sender {
    fn new(replica: Replica, log: &Arc<Vec<Step>>, seed: u64, entries_per_fetch: u64) -> Self {
        Self {
            state: Mutex::new((replica, Rng::new(seed), u64::MAX)),
            log: Arc::clone(log),
            entries_per_fetch,
            maintenance: Mutex::default(),
        }
    }

    async fn install_beside_maintenance(
        &self,
        receiver: &mut Replica,
        snapshot: RaftSnapshot,
    ) -> Result<(), StateMachineError> {
        *self.maintenance.lock().await =
            Some(ReceiverMaintenance { store: receiver.store(), tasks: vec![] });
        let result = receiver.install(snapshot, self).await;
        for task in self.maintenance.lock().await.take().expect("set above").tasks {
            task.await.expect("maintenance");
        }
        result
    }

    async fn advance(&self, to: usize) {
        self.state.lock().await.0.catch_up(&self.log, to).await;
    }

    async fn snapshot(&self, budget: u64) -> RaftSnapshot {
        let mut state = self.state.lock().await;
        state.2 = budget;
        state.0.snapshot().await
    }
}

impl SnapshotSource for Sender {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut state = self.state.lock().await;
        let (replica, rng, budget) = &mut *state;
        let broken = || StateMachineError {
            verb: "fetch",
            source: Box::new(std::io::Error::other("link down")),
        };
        *budget = budget.checked_sub(1).ok_or_else(broken)?;
        if self.entries_per_fetch > 0 && rng.chance(6) {
            // The receiver then follows the columns that it has copied.
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
        }
        let at = replica.next_index();
        let more = usize::try_from(rng.below(self.entries_per_fetch + 1)).expect("small");
        replica.catch_up(&self.log, (at + more).min(self.log.len())).await;
        if let Some(receiver) = self.maintenance.lock().await.as_mut().filter(|_| rng.chance(4)) {
            receiver.tasks.push(spawn_maintenance(Arc::clone(&receiver.store), rng));
        }
        let maintenance = rng.chance(8).then(|| spawn_maintenance(replica.store(), rng));
        let answer = replica.store().serve_fetch(&request).await;
        if let Some(maintenance) = maintenance {
            maintenance.await.expect("maintenance");
        }
        answer.map_err(|e| StateMachineError { verb: "serve", source: Box::new(e) })
    }
}

fn part(rng: &mut Rng, n: usize) -> usize {
    usize::try_from(rng.below(n as u64 + 1)).expect("small")
}

/// A replica that applied a part of the log, with a checkpoint somewhere, perhaps killed since.
async fn lagging(world: &World, upto: usize, rng: &mut Rng) -> Replica {
    let mut replica = Replica::new(varied(rng)).await;
    replica.catch_up(&world.log, part(rng, upto)).await;
    if rng.chance(2) {
        replica.checkpoint().await;
    }
    replica.catch_up(&world.log, upto).await;
    if rng.chance(3) {
        replica.crash(rng).await;
    }
    replica
}

/// Brings a replica to the end of the log by snapshots, giving up in the middle now and then.
async fn bring_up(receiver: &mut Replica, sender: &Sender, world: &World, rng: &mut Rng) {
    loop {
        let fails = rng.chance(2);
        let budget = if fails { rng.below(12) } else { u64::MAX };
        let snapshot = sender.snapshot(budget).await;
        let before = receiver.next_index();
        let position =
            usize::try_from(snapshot.applied.pos.expect("a position").index).expect("small") + 1;
        if position <= before {
            break;
        }
        match sender.install_beside_maintenance(receiver, snapshot.clone()).await {
            Ok(()) => {
                assert_eq!(receiver.next_index(), position);
                assert_eq!(receiver.store().applied(), snapshot.applied);
                if rng.chance(2) {
                    receiver.crash(rng).await;
                    assert_eq!(receiver.next_index(), position, "an install is durable");
                }
                break;
            }
            Err(e) => {
                assert!(fails, "{e}: {:?}", std::error::Error::source(&e));
                if rng.chance(2) {
                    receiver.crash(rng).await;
                }
                assert!(receiver.next_index() <= before, "a broken install moves nothing");
                // The log may still be there: it is as good as another install.
                if rng.chance(3) {
                    break;
                }
            }
        }
    }
    if rng.chance(3) {
        receiver
            .catch_up(
                &world.log,
                receiver.next_index() + part(rng, world.log.len() - receiver.next_index()),
            )
            .await;
        if rng.chance(2) {
            receiver.checkpoint().await;
        }
        receiver.crash(rng).await;
    }
    receiver.catch_up(&world.log, world.log.len()).await;
    assert!(receiver.store().servable(), "the log has overtaken every fetch");
    receiver.check(world).await;
    receiver.check_no_leaks().await;
    sender.advance(world.log.len()).await;
    assert_eq!(receiver.outlines().await, sender.state.lock().await.0.outlines().await);
}

async fn history(seed: u64, events: u32, mut world: World) {
    let mut rng = Rng::new(seed);
    (0..events).for_each(|_| world.event(&mut rng));
    let log = Arc::new(world.log.clone());
    let sent_at = part(&mut rng, log.len() - 1) + 1;
    let behind = if rng.chance(3) { 0 } else { part(&mut rng, sent_at) };
    let mut receiver = lagging(&world, behind, &mut rng).await;
    let sender =
        Sender::new(lagging(&world, sent_at, &mut rng).await, &log, seed ^ 1, rng.below(6));
    // A sender that was restarted has caught up with what it knew before it leads.
    sender.advance(sent_at).await;
    bring_up(&mut receiver, &sender, &world, &mut rng).await;
    // The receiver's rows must tell its own changes: it is the sender now.
    let third_at = part(&mut rng, log.len() - 1);
    let mut third = lagging(&world, third_at, &mut rng).await;
    let sender = Sender::new(receiver, &log, seed ^ 2, 0);
    bring_up(&mut third, &sender, &world, &mut rng).await;
}

/// The sender was restarted and has no majority without the receiver: it cannot replay its log.
async fn history_of_a_restart(seed: u64, events: u32, mut world: World) {
    let mut rng = Rng::new(seed);
    (0..events).for_each(|_| world.event(&mut rng));
    let log = Arc::new(world.log.clone());
    let sent_at = part(&mut rng, log.len() - 1) + 1;
    let behind = if rng.chance(3) { 0 } else { part(&mut rng, sent_at) };
    let mut receiver = lagging(&world, behind, &mut rng).await;
    let mut sender = Replica::new(tiny()).await;
    sender.catch_up(&world.log, part(&mut rng, sent_at - 1) + 1).await;
    sender.checkpoint().await;
    sender.catch_up(&world.log, sent_at).await;
    sender.crash(&mut rng).await;
    let sender = Sender::new(sender, &log, seed ^ 1, 0);
    bring_up(&mut receiver, &sender, &world, &mut rng).await;
}

proptest! {
    #![proptest_config(support::histories(64))]
    #[test]
    fn replicas_converge_from_a_sender_that_cannot_replay(seed in any::<u64>(), events in 1u32..100) {
        run(history_of_a_restart(seed, events, World::default()));
    }

    #[test]
    fn replicas_converge(seed in any::<u64>(), events in 1u32..100) {
        run(history(seed, events, World::default()));
    }

    #[test]
    fn compressed_replicas_converge(seed in any::<u64>(), events in 1u32..100) {
        run(history(seed, events, World::default().compressed()));
    }

    #[test]
    fn replicas_of_layers_on_a_backup_converge(seed in any::<u64>(), events in 1u32..100) {
        run(history(seed, events, World::lazy()));
    }
}

proptest! {
    /// Whatever arrives from another replica, decoding ends in an answer or an error.
    #[test]
    fn decoders_are_total(mut bytes in prop::collection::vec(any::<u8>(), 0..200), sealed in any::<bool>()) {
        if sealed && bytes.len() > 4 {
            // A right checksum lets the fields be seen by the decoder.
            bytes[0] = 1;
            let at = bytes.len() - 4;
            let crc = ogee_common::checksum::crc32c(&bytes[..at]);
            bytes[at..].copy_from_slice(&crc.to_le_bytes());
        }
        ogee_chunkserver::fuzzing::manifests(&bytes);
    }
}

/// A link that flips a bit in one answer.
struct Flipping {
    sender: support::ops::Other,
    answers_before: Mutex<i32>,
}

impl SnapshotSource for Flipping {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let mut answer = self.sender.fetch(request).await?.to_vec();
        let mut before = self.answers_before.lock().await;
        if *before == 0 {
            let middle = answer.len() / 2;
            answer[middle] ^= 1;
        }
        *before -= 1;
        Ok(answer.into())
    }
}

#[test]
fn a_damaged_answer_is_refused() {
    run(async {
        let mut sender = support::ops::with_pages().await;
        let mut receiver = Replica::new(tiny()).await;
        for nth in 0..3 {
            let other = support::ops::Other(Some(sender.store()));
            let link = Flipping { sender: other, answers_before: nth.into() };
            receiver.install(sender.snapshot().await, &link).await.expect_err("damaged");
            assert_eq!((receiver.store().fault(), receiver.store().versions()), (None, vec![]));
        }
        let error = sender.store().serve_fetch(b"nonsense").await.expect_err("no request");
        assert_eq!(error.kind(), ChunkStoreErrorKind::Fetch);
    });
}

/// Rows that the receiver has are not sent again.
#[test]
fn a_lagging_replica_fetches_only_what_changed() {
    run(async {
        let mut rng = Rng::new(11);
        let mut world = World::default();
        (0..60).for_each(|_| world.event(&mut rng));
        let mut sender = Replica::new(tiny()).await;
        sender.catch_up(&world.log, world.log.len()).await;
        let mut receiver = Replica::new(tiny()).await;
        let end = world.log.len();
        receiver.catch_up(&world.log, end - 1).await;
        let log = Arc::new(world.log.clone());
        let sender = Sender::new(sender, &log, 1, 0);
        let snapshot = sender.snapshot(u64::MAX).await;
        receiver.install(snapshot, &sender).await.expect("install");
        let used = u64::MAX - sender.state.lock().await.2;
        // The weight, one delta, its pages and its end.
        assert!(used <= 4, "{used} requests");
        receiver.check(&world).await;
    });
}

/// While an install is unfinished the replica answers no read, across a restart, until the log has
/// caught up.
#[test]
fn a_half_installed_replica_is_not_read() {
    run(async {
        let mut rng = Rng::new(3);
        let mut world = World::default();
        (0..60).for_each(|_| world.event(&mut rng));
        let log = Arc::new(world.log.clone());
        let mut sender = Replica::new(StoreTuning { delta_pages: 1, ..tiny() }).await;
        sender.catch_up(&world.log, world.log.len()).await;
        let sender = Sender::new(sender, &log, 1, 0);
        let mut receiver = Replica::new(tiny()).await;
        receiver.catch_up(&world.log, 10).await;
        // Enough for the first column.
        let snapshot = sender.snapshot(4).await;
        receiver.install(snapshot, &sender).await.expect_err("the link breaks");
        assert!(!receiver.store().servable());
        receiver.checkpoint().await;
        receiver.kill().await;
        assert!(!receiver.store().servable());
        let range = ogee_chunkserver::store::ReadRange {
            at: ogee_chunkserver::store::ChunkKey {
                layer: ogee_common::id::LayerId(1),
                chunk: ChunkIndex(0),
            },
            seq: ogee_common::id::VolumeSeq(1),
            chain: ogee_chunkserver::store::ReadChain::Known,
            offset: 0,
            len: 4096,
        };
        let error = receiver.read(&range).await.expect_err("not servable");
        assert_eq!(error.status(), ogee_proto::data::Status::NotReady);
        let digests = FetchRequest::Digests { after: None, to: None }.encode();
        let error = receiver.store().serve_fetch(&digests).await.expect_err("not servable");
        assert_eq!(error.kind(), ChunkStoreErrorKind::Busy);
        receiver.catch_up(&world.log, world.log.len()).await;
        receiver.check(&world).await;
        receiver.checkpoint().await;
        receiver.kill().await;
        assert!(receiver.store().servable(), "the checkpoint has ended the install");
    });
}

/// The install breaks with fetched pages in blocks that no row has gained.
#[test]
fn a_broken_install_is_followed_by_the_log_in_the_same_process() {
    run(async {
        use support::ops::{entry, open, write};
        let commands = [
            open(),
            write(1, 0, vec![7; 8192]),
            write(1, 1024, vec![8; 512]),
            write(1, 4096 + 512, vec![9; 1024]),
        ];
        let step =
            |(i, command)| Step { entry: entry(i, command), status: ogee_proto::data::Status::Ok };
        let log: Arc<Vec<Step>> = Arc::new(commands.iter().enumerate().map(step).collect());
        let mut sender = Replica::new(tiny()).await;
        sender.catch_up(&log, 4).await;
        let sender = Sender::new(sender, &log, 1, 0);
        let mut receiver = Replica::new(StoreTuning { fetch_pages: 1, ..tiny() }).await;
        receiver.catch_up(&log, 2).await;
        // The weight, the delta and the first of two pages.
        let snapshot = sender.snapshot(3).await;
        receiver.install(snapshot, &sender).await.expect_err("the link breaks");
        receiver.catch_up(&log, 4).await;
        let mut expected = vec![7; 8192];
        expected[1024..1536].fill(8);
        expected[4608..5632].fill(9);
        receiver.check_no_leaks().await;
        assert_eq!(receiver.read_at(1, 0, 8192).await.expect("read"), expected);
    });
}
