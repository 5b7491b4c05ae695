//! The service on a log without a network: what a leader finds half-made, and what a node does that
//! does not lead.

use super::leader_tasks;
use super::rpc::MdsService;
use super::subjects::{Settings, Subjects};
use crate::call::error::CallError;
use crate::core::log::{Lead, ReplicatedLog};
use crate::memory::liveness::Vitals;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_common::limits::RECOVERY_IDS_SKIPPED;
use ogee_disk::meta::MemStore;
use ogee_mds_machine::cluster::rows::{ClusterRow, MetadataVersion};
use ogee_mds_machine::cluster::version;
use ogee_mds_machine::command::{Command, Envelope};
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::row::Counter;
use ogee_mds_machine::snapshots::clones::RollbackPart;
use ogee_mds_machine::snapshots::rows::{Consistency, SnapshotRow, SnapshotState};
use ogee_mds_machine::test_machine::{GIB, TestMachine, create_policy, policy};
use ogee_mds_machine::volumes::namespace;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::trash::TrashCommand;
use ogee_mds_machine::{MdsMachine, SharedRows};
use ogee_mds_machine::{attach, service_tasks};
use ogee_network::net::Network;
use ogee_proto::MdsErrorKind;
use ogee_proto::grpc::services::*;
use ogee_proto::mds::{
    AttachVolumeRequest, CreateSnapshotGroupRequest, CreateSnapshotRequest, FinishRecoveryRequest,
    PolicySpec, RollbackVolumeRequest, StatVolumeRequest,
};
use ogee_raft::{ApplyEntry, EntryKind, LeaderHint, LogPos, RaftError, StateMachine as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex, watch};

/// A log of one node that applies at once.
pub(super) struct LocalLog {
    machine: Arc<Mutex<MdsMachine>>,
    next: AtomicU64,
    lead: watch::Sender<Lead>,
    /// Commands that contain one of these texts are never answered.
    swallowed: std::sync::OnceLock<&'static [&'static [u8]]>,
}

impl LocalLog {
    fn refusal(&self) -> Option<RaftError> {
        let lead = *self.lead.borrow();
        (!lead.here)
            .then_some(RaftError::NotLeader(LeaderHint { process: lead.node, term: lead.term }))
    }
}

impl ReplicatedLog for LocalLog {
    fn propose(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, RaftError>> {
        let contains = |bad: &&[u8]| command.windows(bad.len()).any(|w| w == *bad);
        if self.swallowed.get().is_some_and(|all| all.iter().any(contains)) {
            return std::future::pending().boxed();
        }
        let refusal = self.refusal();
        let index = self.next.fetch_add(1, Ordering::SeqCst);
        let machine = self.machine.clone();
        async move {
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
            let pos = LogPos { term: Term(1), index };
            let entry = ApplyEntry { pos, kind: EntryKind::Command(command) };
            let mut replies = machine.lock().await.apply(vec![entry]).await.expect("apply");
            // As in Raft, others can see the rows before the proposer has its answer.
            tokio::task::yield_now().await;
            Ok(replies.remove(0))
        }
        .boxed()
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<Term, RaftError>> {
        let result = self.refusal().map_or(Ok(self.lead.borrow().term), Err);
        async move { result }.boxed()
    }

    fn lead(&self) -> watch::Receiver<Lead> {
        self.lead.subscribe()
    }

    fn applied(&self) -> u64 {
        self.next.load(Ordering::SeqCst)
    }
}

fn leads() -> Lead {
    Lead { node: 1, term: Term(1), here: true, stopped: false }
}

/// A service over the rows of a bench.
fn service(bench: TestMachine) -> (Arc<Subjects>, Arc<LocalLog>) {
    service_on(bench, Network::default())
}

pub(super) fn service_on(bench: TestMachine, network: Network) -> (Arc<Subjects>, Arc<LocalLog>) {
    let next = AtomicU64::new(bench.log.len() as u64);
    let machine = Arc::new(Mutex::new(bench.machine));
    let log = Arc::new(LocalLog {
        machine,
        next,
        lead: watch::Sender::new(leads()),
        swallowed: Default::default(),
    });
    (node_on(bench.shared, log.clone(), network), log)
}

/// A process that leads over these rows.
fn node(shared: Arc<SharedRows>, log: Arc<LocalLog>) -> Arc<Subjects> {
    node_on(shared, log, Network::default())
}

fn node_on(shared: Arc<SharedRows>, log: Arc<LocalLog>, network: Network) -> Arc<Subjects> {
    let mut nodes = crate::nodes::roster_store::tests::roster_store(1, &[1, 2]);
    nodes.callers.network = network;
    let nodes = Arc::new(nodes);
    let settings = Settings {
        rebuild_after: std::time::Duration::from_secs(600),
        copysets_max: 50,
        trash_keep: std::time::Duration::ZERO,
        takeover_after: std::time::Duration::from_mins(1),
    };
    let subjects = Subjects::new(shared, log, nodes, settings);
    // The chunkservers of a bench report nothing.
    subjects.core.freshness.enter(Term(1));
    subjects.core.freshness.confirm();
    subjects
}

/// Lets the leader tasks run until they wait for the next round.
async fn round(subjects: &Arc<Subjects>) {
    let task = tokio::spawn(leader_tasks::run(subjects.clone()));
    tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    task.abort();
}

fn states(subjects: &Subjects) -> Vec<(String, SnapshotState)> {
    let rows = subjects.core.read(|tx| Ok(tx.scan::<SnapshotRow>(&(), None, 9)?)).expect("rows");
    rows.into_iter().map(|(_, row)| (row.name, row.state)).collect()
}

#[tokio::test(start_paused = true)]
async fn of_two_attaches_at_once_only_one_is_granted() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    let (subjects, _) = service(bench);
    subjects.core.lead().await.expect("leads");
    tokio::time::advance(crate::memory::client_registry::ATTACH_GRACE).await;
    let attach = |client| {
        subjects.attaches.attach_volume(
            None,
            AttachVolumeRequest { path: "a".into(), client, ..Default::default() },
        )
    };
    let (first, second) = tokio::join!(attach(1), attach(2));
    assert!(first.is_ok() && second.is_err(), "{first:?}, {second:?}");
    tokio::time::advance(crate::memory::client_registry::ATTACH_GRACE).await;
    (1..=3).for_each(|id| subjects.live.heard(ChunkserverId(id), Vitals::default()));
    attach(2).await.expect("the first client never opened its stream");
}

/// Nothing that the first recovery issues reaches a chunkserver, but an idle client or a backup may
/// hold it.
#[tokio::test(start_paused = true)]
async fn two_recoveries_from_one_copy_issue_no_number_twice() {
    ogee_test_network::use_memory_network();
    let recover = async |seen| {
        let mut bench = TestMachine::with_pool(1);
        bench.create("a", GIB).expect("create");
        bench.run(Command::NoteOutdated { chunkserver: ChunkserverId(1), seen }).expect("noted");
        let (subjects, _) = service(bench);
        let recovery =
            subjects.recovery.gather_recovery(Default::default()).await.expect("gather").recovery;
        let finish = FinishRecoveryRequest { recovery, ..Default::default() };
        subjects.recovery.finish_recovery(finish).await.expect("finish");
        let attach = AttachVolumeRequest { path: "a".into(), client: 7, ..Default::default() };
        let grant = subjects.attaches.attach_volume(None, attach).await.expect("attach");
        let next_id =
            |counter| subjects.core.read(|tx| Ok(tx.last_id(counter)? + 1)).expect("a counter");
        let numbers = [grant.epoch, grant.seq, next_id(Counter::Layer), next_id(Counter::Snapshot)];
        (numbers, subjects.core.read(version::current).expect("a version"))
    };
    let (first, seen) = recover(MetadataVersion { lead: 5, ..Default::default() }).await;
    let (second, _) = recover(seen).await;
    assert_eq!(second, first.map(|number| number + RECOVERY_IDS_SKIPPED));
}

#[tokio::test(start_paused = true)]
async fn a_leader_finishes_what_another_left_unfinished() {
    let mut bench = TestMachine::with_pool(2);
    bench.create("a", GIB).expect("create");
    bench.attach("a", 1);
    bench.allocate("a", 0, 1).expect("placed");
    let quiesced = bench.snapshot("a", Some("quiesced"), Consistency::Quiesced).expect("snapshot");
    assert!(quiesced.confirming);
    bench.create("b", GIB).expect("create");
    bench.snapshot("b", None, Consistency::Quiesced).expect("hidden, without a clone");
    let (subjects, _) = service(bench);
    {
        let _op_guard = subjects.trash.ops.wait(quiesced.volume).await;
        round(&subjects).await;
        let states = states(&subjects);
        assert_eq!(
            states,
            [("quiesced".to_owned(), SnapshotState::Confirming)],
            "somebody is at it; the hidden one is gone"
        );
    }
    round(&subjects).await;
    assert!(matches!(states(&subjects)[..], [(_, SnapshotState::Sealing(_))]));
    assert!(
        subjects.core.read(|tx| Ok(tasks::of_copyset(tx, CopysetId(1))?.len())).expect("tasks")
            == 1
    );
}

#[tokio::test(start_paused = true)]
async fn a_failing_job_shows_in_status_and_starves_no_other_job_or_item() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    // The runs of the first policy have a remark about its 65 volumes.
    for n in 0..64 {
        bench.create(&format!("v{n}"), GIB).expect("create");
    }
    bench.run(create_policy(PolicySpec { together: true, ..policy("bad") })).expect("a policy");
    bench.run(create_policy(PolicySpec { parallel: 1, ..policy("good") })).expect("a policy");
    let (subjects, log) = service(bench);
    // This hits the first policy, and the events about the bench's silent chunkservers.
    log.swallowed.set(&[b"different instants", b"chunkserver-silent"]).expect("once");
    let _tasks = tokio::spawn(leader_tasks::run(subjects.clone()));
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    let open = subjects.core.read(service_tasks::open).expect("tasks");
    assert_eq!(open.len(), 1, "the good policy has run");
    let failing_jobs = subjects.core.nodes.jobs.failing();
    assert_eq!(Vec::from_iter(failing_jobs.iter().map(|job| &job.name)), ["events", "policies"]);
    // This log has no members, so the node reports as snapclone would.
    let report =
        ogee_proto::mds::JobsReport { daemon: "x".into(), failing_jobs, ..Default::default() };
    subjects.health.report_jobs(report).await.expect("report");
    let problems = subjects.health.cluster_status().await.expect("status").problems;
    assert!(problems.iter().any(|p| p.text.contains("job events of x has been failing for")));
    log.lead.send_replace(Lead { here: false, ..leads() });
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    assert_eq!(subjects.core.nodes.jobs.failing(), [], "a follower has no such jobs");
}

#[tokio::test(start_paused = true)]
async fn snapclones_of_one_host_neither_hide_nor_repeat_each_others_failing_jobs() {
    use ogee_proto::mds::{FailingJob, JobsReport};
    let (subjects, _) = service(TestMachine::with_pool(1));
    for (instance, jobs) in [(1, ["both", "first"]), (2, ["both", "second"])] {
        let job = |name: &str| FailingJob { name: name.into(), ..Default::default() };
        let failing_jobs = jobs.map(job).into();
        let report =
            JobsReport { daemon: "x".into(), instance, failing_jobs, ..Default::default() };
        subjects.health.report_jobs(report).await.expect("report");
    }
    let problems = subjects.health.cluster_status().await.expect("status").problems;
    for job in ["both", "first", "second"] {
        let subject = format!("job {job} of x");
        assert_eq!(problems.iter().filter(|p| p.text.contains(&subject)).count(), 1, "{job}");
    }
}

#[tokio::test(start_paused = true)]
async fn io_waits_where_nobody_leads_though_all_are_up() {
    let (subjects, _) = service(TestMachine::with_pool(2));
    let stopped = || {
        subjects
            .health
            .known_status(&subjects.views.view().expect("rows"))
            .expect("status")
            .copysets_stopped
    };
    assert_eq!(stopped(), 0, "nobody was heard of yet");
    (1..=3).for_each(|id| subjects.live.heard(ChunkserverId(id), Vitals::default()));
    assert_eq!(stopped(), 0, "they are new, and hold no data");
    let used =
        |copyset| ogee_proto::mds::CopysetReport { copyset, applied: 5, ..Default::default() };
    subjects.live.note_replicas(ChunkserverId(1), &[used(1), used(2)], std::time::Duration::ZERO);
    assert_eq!(stopped(), 2);
    for member in &subjects.views.view().expect("rows").copysets[0].1.replicas {
        let report = ogee_proto::mds::CopysetReport {
            copyset: 1,
            replica: member.replica.0,
            has_quorum: true,
            ..Default::default()
        };
        subjects.live.note_replicas(member.chunkserver, &[report], std::time::Duration::ZERO);
    }
    assert_eq!(stopped(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_added_copyset_is_a_problem_only_if_it_does_not_start_soon() {
    use ogee_proto::mds::{CopysetReport, ProblemKind};
    use std::time::Duration;
    let (subjects, _) = service(TestMachine::with_pool(2));
    let view = || subjects.views.view().expect("rows");
    // The first copyset works, and the second has no replicas yet.
    let (old, row) = view().copysets.remove(0);
    let replicas = row.replicas.iter().map(|member| (old, member.replica)).collect();
    subjects.core.propose(Command::ReplicasCreated { replicas }).await.expect("created");
    let is_reported_after_heartbeats = || {
        for member in &row.replicas {
            let report = CopysetReport {
                copyset: old.0,
                replica: member.replica.0,
                applied: 5,
                has_quorum: true,
                ..Default::default()
            };
            subjects.live.heard(member.chunkserver, Vitals::default());
            subjects.live.note_replicas(member.chunkserver, &[report], Duration::ZERO);
        }
        let status = subjects.health.known_status(&view()).expect("status");
        assert_eq!((status.copysets, status.copysets_with_leader), (2, 1));
        status.problems.iter().any(|problem| problem.kind() == ProblemKind::CopysetsUnknown)
    };
    assert!(!is_reported_after_heartbeats());
    tokio::time::advance(Duration::from_secs(3)).await;
    assert!(!is_reported_after_heartbeats());
    tokio::time::advance(Duration::from_secs(8)).await;
    assert!(is_reported_after_heartbeats());
}

#[tokio::test(start_paused = true)]
async fn who_fell_silent_just_now_may_be_dead() {
    let (subjects, _) = service(TestMachine::with_pool(2));
    let hear = |ids: std::ops::RangeInclusive<u32>| {
        ids.for_each(|id| subjects.live.heard(ChunkserverId(id), Vitals::default()))
    };
    let may_have_died = || subjects.registrar.may_have_died().expect("rows");
    hear(1..=3);
    assert!(!may_have_died());
    tokio::time::advance(std::time::Duration::from_secs(3)).await;
    hear(1..=2);
    assert!(may_have_died(), "the third still counts as up");
    tokio::time::advance(std::time::Duration::from_secs(3)).await;
    hear(1..=2);
    assert!(!may_have_died(), "it is down");
}

#[tokio::test(start_paused = true)]
async fn a_group_that_another_leader_left_is_dropped_whole() {
    let unfinished = || {
        let mut bench = TestMachine::with_pool(2);
        for path in ["a", "b", "c"] {
            bench.create(path, GIB).expect("create");
        }
        bench.attach("a", 1);
        bench
            .group(&[("a", "s", Consistency::Quiesced), ("b", "s", Consistency::Quiesced)])
            .expect("group");
        let volume = bench.row("b").0;
        (service(bench).0, volume)
    };
    let (subjects, b) = unfinished();
    {
        let _turns = (
            subjects.trash.ops.wait(b).await,
            subjects.trash.ops.wait(subjects.core.volume_at("a").expect("volume")).await,
        );
        round(&subjects).await;
        assert_eq!(states(&subjects).len(), 2, "somebody is at it");
    }
    round(&subjects).await;
    assert!(states(&subjects).is_empty());
    // Who comes before the leader task is not told of a name that nobody has.
    let (subjects, _) = unfinished();
    let single = |path: &str| CreateSnapshotRequest { path: path.into(), name: "s".into() };
    let made = subjects.snapshots.create_snapshot(None, single("b")).await.expect("snapshot");
    assert_eq!((made.group, states(&subjects).len()), (0, 1));
    let (subjects, _) = unfinished();
    let request = CreateSnapshotGroupRequest { members: vec![single("c"), single("b")] };
    let made = subjects.groups.create_snapshot_group(None, request).await.expect("group");
    assert!(
        made.group > 1 && states(&subjects).iter().all(|(_, state)| *state == SnapshotState::Ready)
    );
}

#[tokio::test(start_paused = true)]
async fn the_first_leader_forms_the_cluster_once() {
    let store = Arc::new(MemStore::new());
    let shared = SharedRows::new(store.clone());
    let machine = MdsMachine::new(shared.clone());
    let (subjects, _) = service(TestMachine { store, shared, machine, log: vec![] });
    let cluster = || subjects.core.read(|tx| Ok(tx.get::<ClusterRow>(&())?)).expect("rows");
    assert_eq!(cluster(), None);
    round(&subjects).await;
    let formed = cluster().expect("formed");
    assert_ne!(formed.cluster, [0; 16]);
    round(&subjects).await;
    assert_eq!(cluster(), Some(formed));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_lead_refuses_and_ends_streams() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    let epoch = bench.attach("a", 1);
    let (subjects, log) = service(bench);
    let (volume, _) = subjects.core.read(|tx| namespace::volume(tx, "a")).expect("volume");
    let mut stream = subjects
        .attaches
        .watch_attach(ogee_proto::mds::WatchAttachRequest {
            build: None,
            volume: volume.0,
            epoch: epoch.0,
            client: 1,
        })
        .await
        .expect("watch");
    let leader_tasks = tokio::spawn(leader_tasks::run(subjects.clone()));
    log.lead.send_replace(Lead { node: 2, term: Term(2), here: false, stopped: false });
    use tokio_stream::StreamExt as _;
    assert!(stream.next().await.is_some());
    assert!(stream.next().await.is_none(), "the stream ends with the lead");
    let error = subjects
        .volumes
        .stat_volume(StatVolumeRequest { path: "a".into() })
        .await
        .expect_err("not the leader");
    assert!(matches!(&error, CallError::NotLeader { leader } if leader == "127.0.0.1:2"));
    assert_eq!(error.kind(), MdsErrorKind::NotLeader);
    let delete = Command::DeleteVolume { path: "a".into(), takes: false };
    assert!(matches!(subjects.core.propose(delete).await, Err(CallError::NotLeader { .. })));
    log.lead.send_replace(Lead { stopped: true, ..Lead::default() });
    leader_tasks.await.expect("the leader tasks end with the replica");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_starts_again_when_the_volume_changes_under_it() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    let (subjects, _) = service(bench);
    subjects.core.lead().await.expect("leads");
    let (volume, row) = subjects.core.read(|tx| namespace::volume(tx, "a")).expect("volume");
    let expected = subjects.core.read(|tx| attach::expected(tx, &row)).expect("expected");
    // Somebody attaches between the look and the command.
    let attached = ogee_mds_machine::test_machine::open(VolumeSelector::Path("a".into()), 9, None);
    assert!(matches!(subjects.core.propose(attached).await, Ok(CommandOutcome::Attached(_))));
    let stale = Command::CreateSnapshot {
        volume,
        name: Some("s".into()),
        expected,
        consistency: Consistency::Detached,
    };
    assert!(
        subjects
            .core
            .propose(stale)
            .await
            .expect_err("moved")
            .is_refusal(|r| r.kind() == MdsErrorKind::Unavailable)
    );
    let op_guard = subjects.trash.ops.wait(volume).await;
    let info = subjects
        .snapshots
        .quiescer
        .snapshot_head(None, &op_guard, Some("s"))
        .await
        .expect("snapshot");
    assert_eq!(info.consistency, Consistency::Bypassed, "the client never opened a stream");
}

#[tokio::test(start_paused = true)]
async fn new_segments_avoid_a_copyset_whose_majority_is_damaged_on_living_disks() {
    use ogee_common::id::{ChunkserverId, PoolId, ReplicaId};
    let (subjects, _) = service(TestMachine::with_pool(2));
    for n in [1_u32, 2] {
        let failed = vec![ReplicaId(n.into())];
        subjects.live.heard(
            ChunkserverId(n),
            crate::memory::liveness::Vitals { failed, ..Default::default() },
        );
    }
    let candidates = subjects.segments.candidates(PoolId(1)).expect("one is left");
    assert_eq!(candidates.iter().map(|c| c.id.0).collect::<Vec<_>>(), [2]);
}

#[tokio::test(start_paused = true)]
async fn a_resume_fails_if_another_writer_came_and_went_after_the_check() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    let own = bench.attach("a", 1);
    let volume = bench.row("a").0;
    let (subjects, log) = service(bench);
    let steal =
        ogee_mds_machine::test_machine::open(VolumeSelector::Path("a".into()), 2, Some(own));
    let detach = Command::DetachVolume {
        volume,
        epoch: ogee_common::id::AttachEpoch(own.0 + 1),
        unclean: false,
    };
    let resume = ogee_proto::mds::AttachVolumeRequest {
        path: "a".into(),
        client: 1,
        resume: true,
        ..Default::default()
    };
    // The log applies nothing until all three commands are proposed.
    let stalled = log.machine.lock().await;
    let (stolen, detached, resumed, ()) = tokio::join!(
        subjects.core.propose(steal),
        subjects.core.propose(detach),
        subjects.attaches.attach_volume(None, resume),
        async move { drop(stalled) },
    );
    assert!(stolen.is_ok() && detached.is_ok());
    assert_eq!(resumed.expect_err("refused").kind(), MdsErrorKind::Fenced);
    assert!(subjects.core.current(volume).is_none(), "a second resume must fail too");
}

pub(super) fn rpc(subjects: &Arc<Subjects>) -> MdsService {
    MdsService { subjects: Some(subjects.clone()), nodes: subjects.core.nodes.clone() }
}

/// An attempt of the call whose request id is `[call; 16]`.
fn attempt<T: Clone>(call: u8, message: &T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message.clone());
    let id = format!("{call:02x}").repeat(16).parse().expect("ASCII");
    request.metadata_mut().insert(ogee_proto::REQUEST_METADATA, id);
    request
}

#[tokio::test(start_paused = true)]
async fn only_a_retry_gets_a_snapshot_or_group_that_exists() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    bench.create("b", GIB).expect("create");
    let mds = rpc(&service(bench).0);
    let single = CreateSnapshotRequest { path: "a".into(), name: "s".into() };
    let first = mds.create_snapshot(attempt(1, &single)).await.expect("made");
    let retry = mds.create_snapshot(attempt(1, &single)).await.expect("recognised");
    assert_eq!(first.get_ref(), retry.get_ref());
    mds.create_snapshot(attempt(2, &single)).await.expect_err("the name is taken");

    let member = |path: &str| CreateSnapshotRequest { path: path.into(), name: "g".into() };
    let group = CreateSnapshotGroupRequest { members: vec![member("a"), member("b")] };
    let first = mds.create_snapshot_group(attempt(3, &group)).await.expect("made");
    let retry = mds.create_snapshot_group(attempt(3, &group)).await.expect("recognised");
    assert_eq!(first.get_ref(), retry.get_ref());
    mds.create_snapshot_group(attempt(4, &group)).await.expect_err("the names are taken");
}

#[tokio::test(start_paused = true)]
async fn the_quiesce_of_a_retry_does_not_confirm_an_earlier_commit() {
    use ogee_proto::mds::{WatchAttachRequest, attach_event::Event};
    use tokio_stream::StreamExt as _;
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    let epoch = bench.attach("a", 1);
    bench.allocate("a", 0, 1).expect("placed");
    let (volume, row) = bench.row("a");
    let expected = bench.read(|tx| attach::expected(tx, &row));
    let command = Command::CreateSnapshot {
        volume,
        name: Some("s".into()),
        expected,
        consistency: Consistency::Quiesced,
    };
    bench
        .apply(&Envelope { now_unix_ms: 1, request: Some([1; 16]), command, caller: None })
        .expect("committed");
    let (subjects, _) = service(bench);
    let watch = WatchAttachRequest { build: None, volume: volume.0, epoch: epoch.0, client: 1 };
    let mut events = subjects.attaches.watch_attach(watch).await.expect("watch");
    let clients = subjects.clients.clone();
    tokio::spawn(async move {
        while let Some(Ok(message)) = events.next().await {
            if let Some(Event::Quiesce(token)) = message.event {
                clients.acknowledge(volume, epoch, token);
            }
        }
    });
    let request = CreateSnapshotRequest { path: "a".into(), name: "s".into() };
    rpc(&subjects).create_snapshot(attempt(1, &request)).await.expect("recognised");
    assert!(matches!(states(&subjects)[..], [(_, SnapshotState::Sealing(_))]));
}

/// A service with a volume `a` that has a snapshot `s`, a placed segment and the client 1.
fn attached_with_snapshot() -> (Arc<Subjects>, Arc<LocalLog>) {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).expect("create");
    bench.snapshot("a", Some("s"), Consistency::Detached).expect("snapshot");
    bench.attach("a", 1);
    bench.allocate("a", 0, 1).expect("placed");
    service(bench)
}

#[tokio::test(start_paused = true)]
async fn a_retried_rollback_waits_for_the_fence_and_leaves_the_next_writer_alone() {
    let (subjects, _) = attached_with_snapshot();
    let mds = rpc(&subjects);
    let request = RollbackVolumeRequest { path: "a".into(), snapshot: "s".into(), detach: true };
    for _ in 0..2 {
        mds.rollback_volume(attempt(1, &request)).await.expect_err("the client can still write");
    }
    let tasks = subjects.core.read(|tx| tasks::of_copyset(tx, CopysetId(1))).expect("tasks");
    let done = tasks.iter().map(|(task, _)| (*task, CopysetId(1))).collect();
    subjects.core.propose(Command::TasksDone { done }).await.expect("fenced");
    let next =
        ogee_proto::mds::AttachVolumeRequest { path: "a".into(), client: 2, ..Default::default() };
    let grant = subjects.attaches.attach_volume(None, next).await.expect("attached");
    mds.rollback_volume(attempt(1, &request)).await.expect("done");
    let now =
        subjects.volumes.stat_volume(StatVolumeRequest { path: "a".into() }).await.expect("there");
    assert!(now.attached);
    assert_eq!(now.layer, grant.layer);
}

#[tokio::test(start_paused = true)]
async fn a_resume_that_races_with_a_rollback_is_never_granted() {
    let (subjects, log) = attached_with_snapshot();
    let row = || subjects.core.read(|tx| namespace::volume(tx, "a")).expect("volume");
    let (volume, before) = row();
    let detach = Command::DetachVolume { volume, epoch: before.epoch, unclean: false };
    let rollback = Command::RollbackVolumes {
        parts: vec![RollbackPart {
            path: "a".into(),
            snapshot: "s".into(),
            ends: None,
            keep_ms: None,
        }],
    };
    let resume = ogee_proto::mds::AttachVolumeRequest {
        path: "a".into(),
        client: 1,
        resume: true,
        ..Default::default()
    };
    // The log applies nothing until all three commands are proposed.
    let stalled = log.machine.lock().await;
    let (detached, rolled_back, resumed, ()) = tokio::join!(
        subjects.core.propose(detach),
        subjects.core.propose(rollback),
        subjects.attaches.attach_volume(None, resume),
        async move { drop(stalled) },
    );
    assert!(detached.is_ok() && rolled_back.is_ok());
    assert_eq!(resumed.expect_err("refused").kind(), MdsErrorKind::Fenced);
    // Only the rollback has raised the epoch.
    assert_eq!(row().1.epoch.0, before.epoch.0 + 1, "a retry could resume even a brief attach");
}

#[tokio::test(start_paused = true)]
async fn the_trash_keeps_its_times_and_its_order_whatever_the_clocks_and_leaders() {
    const HOUR_MS: u64 = 3_600_000;
    let today = ogee_common::clock::unix_ms();
    let mut bench = TestMachine::with_pool(1);
    for (path, now_unix_ms, hours) in [("ahead", 2 * today, 1), ("behind", 1, 30)] {
        bench.create(path, GIB).expect("create");
        let command = Command::Trash(TrashCommand::TrashVolume {
            path: path.into(),
            takes: false,
            keep_ms: hours * HOUR_MS,
        });
        bench
            .apply(&Envelope { now_unix_ms, request: None, command, caller: None })
            .expect("deleted");
    }
    let (first, log) = service(bench);
    let listed = first.trash.list_trash().await.expect("listed").items;
    let hours: Vec<_> = listed.iter().map(|item| (item.until_unix_ms - today) / HOUR_MS).collect();
    assert_eq!(hours, [1, 30]);
    // Each stage has a new leader, and the first one never learns that it was replaced.
    for (minutes, left) in [(60, 2), (5, 1), (30 * 60 - 65, 1), (5, 0)] {
        let subjects = node(first.core.shared.clone(), log.clone());
        for _ in 0..minutes {
            let (old, new) = tokio::join!(first.trash.empty_trash(), subjects.trash.empty_trash());
            old.and(new).expect("looked");
            tokio::time::advance(std::time::Duration::from_mins(1)).await;
        }
        assert_eq!(subjects.trash.list_trash().await.expect("listed").items.len(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_gone_client_is_shown_and_only_its_own_attach_is_taken() {
    use ogee_proto::mds as m;
    let (subjects, _) = attached_with_snapshot();
    let mds = rpc(&subjects);
    let is_gone = async || {
        let list =
            subjects.volumes.list_volumes(m::ListVolumesRequest::default()).await.expect("listed");
        list.volumes[0].client_gone
    };
    let take = m::TakeVolumeRequest { path: "a".into(), ..Default::default() };
    assert!(!is_gone().await, "a new leader gives it time");
    mds.take_volume(attempt(1, &take)).await.expect_err("it may come back");
    tokio::time::advance(crate::memory::client_registry::ATTACH_GRACE).await;
    assert!(is_gone().await);
    let back = RollbackVolumeRequest { path: "a".into(), snapshot: "s".into(), detach: false };
    let why =
        subjects.snapshots.rollback_volume(None, back).await.expect_err("attached").to_string();
    assert!(why.contains("is gone") && why.ends_with("ogee volume detach a"), "{why}");

    for call in [1, 2] {
        assert!(mds.take_volume(attempt(call, &take)).await.expect("taken").get_ref().unfenced);
    }
    let tasks = subjects.core.read(|tx| tasks::of_copyset(tx, CopysetId(1))).expect("tasks");
    let done = tasks.iter().map(|(task, _)| (*task, CopysetId(1))).collect();
    subjects.core.propose(Command::TasksDone { done }).await.expect("fenced");
    let next = m::AttachVolumeRequest { path: "a".into(), client: 2, ..Default::default() };
    subjects.attaches.attach_volume(None, next).await.expect("attached");
    let retry = mds.take_volume(attempt(1, &take)).await.expect("recognised").into_inner();
    assert_eq!(retry, m::TakeVolumeReply { client: Some("client 1".into()), unfenced: false });
    assert!(subjects.core.current(subjects.core.volume_at("a").expect("volume")).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_command_of_a_newer_level_stays_out_of_the_log_until_the_upgrade_is_finalised() {
    let mut bench = TestMachine::empty();
    bench.run(Command::FormCluster { cluster: [1; 16] }).expect("form");
    let (subjects, _) = service(bench);
    let newer = || Command::LimitRebalance { bytes_per_second: 1 };
    let applied = subjects.core.log.applied();
    assert!(matches!(subjects.core.propose(newer()).await, Err(CallError::NotFinalised)));
    assert_eq!(subjects.core.log.applied(), applied);
    subjects.upgrades.refuse_older_build(1).expect("a chunkserver may still go back");

    subjects.core.propose(Command::RaiseLevel { level: 2 }).await.expect("finalise");
    subjects.core.propose(newer()).await.expect("every node knows it");
    assert_eq!(subjects.core.log.applied(), applied + 2);
    assert!(matches!(subjects.upgrades.refuse_older_build(1), Err(CallError::OlderBuild)));
}

#[tokio::test(start_paused = true)]
async fn a_plain_rollback_succeeds_only_when_the_volume_can_be_attached() {
    let (subjects, _) = attached_with_snapshot();
    let volume = subjects.core.volume_at("a").expect("there");
    let ends = Some(ogee_common::id::AttachEpoch(1));
    subjects
        .core
        .propose(Command::TakeVolume { volume, ends, cancels: None })
        .await
        .expect("taken");
    let mds = rpc(&subjects);
    let request = RollbackVolumeRequest { path: "a".into(), snapshot: "s".into(), detach: false };
    mds.rollback_volume(attempt(1, &request)).await.expect_err("the client can still write");
    let tasks = || subjects.core.read(|tx| tasks::of_copyset(tx, CopysetId(1))).unwrap();
    while let Some((task, _)) = tasks().first() {
        subjects
            .core
            .propose(Command::TasksDone { done: vec![(*task, CopysetId(1))] })
            .await
            .expect("done");
    }
    mds.rollback_volume(attempt(1, &request)).await.expect("done");
    let next =
        ogee_proto::mds::AttachVolumeRequest { path: "a".into(), client: 2, ..Default::default() };
    subjects.attaches.attach_volume(None, next).await.expect("attached");
}
