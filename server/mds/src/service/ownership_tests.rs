//! The rules of `docs/internals/ownership.md`, on virtual time. A client that opens no stream is
//! silent from its attach on.

use super::subjects::Subjects;
use super::tests::service_on;
use crate::call::error::{CallError, Result};
use crate::memory::client_registry::{EventStream, LifeSign};
use crate::memory::liveness::Vitals;
use ogee_common::id::{AttachEpoch, ChunkserverId};
use ogee_disk::meta::{Durability, MetaStore};
use ogee_mds_machine::attach::rows::AttachRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::snapshots::clones::RollbackPart;
use ogee_mds_machine::snapshots::rows::{Consistency, SnapshotRow, SnapshotState};
use ogee_mds_machine::test_machine::{GIB, TestMachine};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_network::net::Network;
use ogee_proto::MdsErrorKind::{self, Attached, Fenced, InUse, NotFound, Unavailable};
use ogee_proto::mds::{self as m, AttachVolumeRequest as Request, MigrationState, OwnerKind};
use std::sync::Arc;
use std::time::Duration;

/// An MDS with the volume `a`, which has data and a snapshot `s`.
struct Mds(Arc<Subjects>);

fn tool(client: u64) -> Request {
    Request { path: "a".into(), client, description: format!("hv{client}"), ..Default::default() }
}

fn owned(client: u64, kind: OwnerKind, id: &str) -> Request {
    let owner = m::Owner { kind: kind.into(), id: id.into(), name: "web".into() };
    Request { owner: Some(owner), ..tool(client) }
}

fn vm(client: u64) -> Request {
    owned(client, OwnerKind::Vm, "ours")
}

#[track_caller]
fn refusal<T: std::fmt::Debug>(outcome: Result<T>) -> MdsErrorKind {
    outcome.expect_err("a refusal").kind()
}

impl Mds {
    async fn attached_by(first: Request) -> Self {
        let mut bench = TestMachine::with_pool(1);
        bench.create("a", GIB).unwrap();
        bench.snapshot("a", Some("s"), Consistency::Detached).unwrap();
        bench.attach("a", 99);
        bench.allocate("a", 0, 1).unwrap();
        let mds = Self::on(bench);
        mds.release(99).await;
        mds.attach(first).await.unwrap();
        mds
    }

    fn on(bench: TestMachine) -> Self {
        Self(service_on(bench, Network::new(None).unwrap()).0)
    }

    /// After a recovery that has found an attach with epoch 7. In its copy, `vm` is the owner.
    fn recovered() -> Self {
        let mut bench = TestMachine::with_pool(1);
        bench.create("a", GIB).unwrap();
        let (id, row) = bench.row("a");
        let owner = vm(1).owner.unwrap().parsed();
        let epoch = AttachEpoch(7);
        let attached = Some(AttachRow {
            epoch,
            client: 0,
            description: String::new(),
            holder: 0,
            owner: owner.clone(),
        });
        let mut tx = Tx::new(&*bench.store);
        tx.put(&id, &VolumeRow { epoch, boot: VolumeRow::UNKNOWN_BOOT, attached, owner, ..row });
        bench.store.write(tx.into_batch(), Durability::Synced).unwrap();
        Self::on(bench)
    }

    async fn watch(&self, client: u64, epoch: u64) -> EventStream {
        let request = m::WatchAttachRequest { volume: 1, epoch, client, build: None };
        self.0.attaches.watch_attach(request).await.unwrap()
    }

    async fn attach(&self, request: Request) -> Result<m::Volume> {
        Ok(self.0.attaches.attach_volume(None, request).await?.volume.unwrap())
    }

    async fn release(&self, holder: u64) {
        self.0.attaches.release_volume(m::HolderRequest { volume: 1, holder }).await.unwrap();
    }

    async fn begin(&self, to: Request) -> Result<m::Volume> {
        let Request { client, description, holder, owner, boot_epoch, migrations, .. } = to;
        let request = m::BeginMigrationRequest {
            volume: 1,
            client,
            description,
            holder,
            owner,
            boot_epoch,
            migrations: migrations + 1,
        };
        self.0.attaches.begin_migration(request).await
    }

    async fn check(&self, holder: u64) -> MigrationState {
        self.0
            .attaches
            .check_migration(m::HolderRequest { volume: 1, holder })
            .await
            .unwrap()
            .state()
    }

    async fn detach(&self, force: bool) -> Result<m::TakeVolumeReply> {
        let request = m::TakeVolumeRequest { path: "a".into(), force, ..Default::default() };
        self.0.takeovers.take_volume(None, request).await
    }

    async fn pass(&self, seconds: u64) {
        for _ in 0..seconds {
            tokio::time::advance(Duration::from_secs(1)).await;
            (1..=3).for_each(|id| self.0.live.heard(ChunkserverId(id), Vitals::default()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_vm_gets_the_volume_only_after_a_hand_over() {
    let mds = Mds::attached_by(vm(1)).await;
    let copy = Request { steal: true, ..owned(2, OwnerKind::Vm, "theirs") };
    let hand_over = || {
        let request = m::HandOverVolumeRequest { path: "a".into(), ..Default::default() };
        mds.0.attaches.hand_over_volume(None, request)
    };
    assert_eq!(refusal(mds.begin(copy.clone()).await), InUse);
    assert_eq!(refusal(hand_over().await), Attached);
    mds.release(1).await;
    assert_eq!(mds.attach(tool(3)).await.unwrap().owner, vm(1).owner, "a tool only borrows");
    mds.release(3).await;
    let why = mds.attach(copy.clone()).await.unwrap_err().to_string();
    assert!(why.contains("belongs to VM web (ours)"), "{why}");
    hand_over().await.unwrap();
    assert_eq!(mds.attach(copy.clone()).await.unwrap().owner, copy.owner);
}

#[tokio::test(start_paused = true)]
async fn a_mapping_owns_its_volume_until_it_is_unmapped_or_robbed() {
    let on = |client, host| owned(client, OwnerKind::Mapping, host);
    let mds = Mds::attached_by(on(1, "here")).await;
    mds.pass(5).await;
    assert_eq!(refusal(mds.attach(on(2, "there")).await), Attached);
    mds.attach(on(3, "here")).await.expect("after a reboot");
    mds.attach(Request { steal: true, ..on(2, "there") }).await.unwrap();
    mds.release(2).await;
    mds.attach(vm(4)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_vm_starts_elsewhere_when_nobody_has_heard_its_host_for_the_takeover_time() {
    let mds = Mds::attached_by(vm(1)).await;
    for _ in 0..3 {
        mds.0.takeovers.hear([LifeSign::KeepAlive(1)]);
        mds.pass(59).await;
        assert_eq!(refusal(mds.attach(vm(2)).await), Attached);
        assert_eq!(refusal(mds.detach(false).await), Attached);
    }
    tokio::time::advance(Duration::from_mins(1)).await;
    assert!(matches!(mds.attach(vm(2)).await, Err(CallError::MaybeHeard { .. })));
    mds.pass(6).await;
    assert_eq!(refusal(mds.attach(tool(3)).await), Attached);
    mds.attach(vm(2)).await.unwrap();
    mds.release(2).await;
    assert_eq!(refusal(mds.attach(Request { resume: true, ..vm(1) }).await), Fenced);
}

#[tokio::test(start_paused = true)]
async fn a_migration_holds_the_volume_after_its_source_has_left() {
    let mds = Mds::attached_by(vm(1)).await;
    let boot = mds.begin(vm(2)).await.unwrap().boot_epoch;
    assert_eq!(refusal(mds.begin(vm(3)).await), Attached);
    mds.attach(Request { resume: true, ..vm(1) }).await.expect("the source's daemon restarts");
    assert_eq!(refusal(mds.attach(Request { holder: 7, ..vm(1) }).await), Attached);
    mds.release(1).await;
    mds.pass(59).await;
    assert_eq!(mds.check(2).await, MigrationState::SourceDetached);
    mds.pass(59).await;
    assert_eq!(refusal(mds.attach(vm(1)).await), Attached);
    assert_eq!(refusal(mds.detach(false).await), Attached);
    let back = RollbackPart { path: "a".into(), snapshot: "s".into(), ends: None, keep_ms: None };
    for command in [
        Command::DeleteVolume { takes: true, path: "a".into() },
        Command::RollbackVolumes { parts: vec![back] },
        Command::ExtendVolume { path: "a".into(), size_bytes: 2 * GIB },
        Command::HandOverVolume { path: "a".into(), to: None, only_if_free: false },
    ] {
        assert_eq!(refusal(mds.0.core.propose(command).await), Attached);
    }
    assert_eq!(refusal(mds.attach(Request { take_over: true, ..vm(3) }).await), Fenced);
    for _answer_lost in 0..2 {
        let volume = mds.attach(Request { take_over: true, ..vm(2) }).await.unwrap();
        assert_eq!((volume.boot_epoch, volume.migration), (boot, None));
    }
    assert_eq!(mds.check(2).await, MigrationState::TakenOver);
}

#[tokio::test(start_paused = true)]
async fn a_destination_never_follows_a_third_client() {
    for way in ["cancel", "steal", "detach", "silence"] {
        let mds = Mds::attached_by(vm(1)).await;
        mds.begin(vm(2)).await.unwrap();
        mds.release(1).await;
        match way {
            "cancel" => mds.release(2).await,
            "detach" => drop(mds.detach(true).await.unwrap()),
            "silence" => mds.pass(60).await,
            _ => {}
        }
        mds.attach(Request { steal: way == "steal", ..vm(3) }).await.expect(way);
        mds.release(3).await;
        assert_eq!(mds.check(2).await, MigrationState::Over);
        assert_eq!(refusal(mds.attach(Request { take_over: true, ..vm(2) }).await), Fenced);
        assert_eq!(refusal(mds.begin(vm(2)).await), Fenced);
    }
}

#[tokio::test(start_paused = true)]
async fn a_guest_of_an_earlier_boot_is_neither_restored_nor_migrated() {
    let mds = Mds::attached_by(vm(1)).await;
    let boot_epoch = Some(mds.attach(vm(1)).await.unwrap().boot_epoch);
    let saved = |client| Request { boot_epoch, ..vm(client) };
    mds.release(1).await;
    for _answer_lost in 0..2 {
        mds.attach(saved(2)).await.unwrap();
    }
    assert_eq!(refusal(mds.begin(saved(3)).await), Fenced);
    mds.release(2).await;
    assert_eq!(refusal(mds.attach(saved(2)).await), Fenced);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_was_left_behind_is_neither_restored_nor_migrated() {
    let mds = Mds::attached_by(vm(1)).await;
    let boot_epoch = Some(mds.attach(vm(1)).await.unwrap().boot_epoch);
    let after = |migrations, client| Request { boot_epoch, migrations, ..vm(client) };
    mds.begin(after(0, 2)).await.unwrap();
    mds.attach(Request { take_over: true, ..after(1, 2) }).await.unwrap();
    assert_eq!(refusal(mds.begin(after(0, 3)).await), Fenced);

    // The true guest moves on, and is saved before its new host has taken over.
    mds.begin(after(1, 3)).await.unwrap();
    mds.release(2).await;
    mds.release(3).await;
    assert_eq!(refusal(mds.attach(after(0, 4)).await), Fenced);
    mds.attach(after(2, 4)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn copies_of_a_request_share_one_epoch() {
    let mds = Mds::attached_by(vm(1)).await;
    let resume = || mds.0.attaches.attach_volume(Some([7; 16]), Request { resume: true, ..vm(1) });
    let (first, second) = tokio::try_join!(resume(), resume()).unwrap();
    assert_eq!([second.epoch, resume().await.unwrap().epoch], [first.epoch; 2]);
    mds.release(1).await;
    assert_eq!(refusal(resume().await), Fenced);
}

#[tokio::test(start_paused = true)]
async fn a_disk_of_another_cluster_is_not_found() {
    let mds = Mds::attached_by(vm(1)).await;
    let cluster = mds.attach(vm(1)).await.unwrap().cluster;
    mds.attach(Request { cluster: Some(cluster), ..vm(1) }).await.unwrap();
    assert_eq!(refusal(mds.attach(Request { cluster: Some(!cluster), ..vm(1) }).await), NotFound);
}

#[tokio::test(start_paused = true)]
async fn an_mds_that_was_cut_off_gives_clients_time_to_be_heard() {
    let mds = Mds::attached_by(vm(1)).await;
    tokio::time::advance(Duration::from_mins(2)).await;
    mds.pass(1).await;
    assert_eq!(refusal(mds.attach(vm(2)).await), Unavailable);
}

#[tokio::test(start_paused = true)]
async fn an_mds_that_is_cut_off_cancels_no_migration() {
    let mds = Mds::attached_by(vm(1)).await;
    mds.begin(vm(2)).await.unwrap();
    tokio::time::advance(Duration::from_mins(2)).await;
    assert_eq!(refusal(mds.begin(vm(3)).await), Unavailable);
    mds.release(1).await;
    assert_eq!(refusal(mds.attach(vm(3)).await), Unavailable);
    assert_eq!(refusal(mds.detach(false).await), Unavailable);
    mds.attach(Request { take_over: true, ..vm(2) }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_mds_that_is_cut_off_gives_away_no_empty_volume_and_that_of_no_tool() {
    for client in [vm, tool] {
        let mut bench = TestMachine::with_pool(1);
        bench.create("a", GIB).unwrap();
        let mds = Mds::on(bench);
        mds.attach(client(1)).await.unwrap();
        tokio::time::advance(Duration::from_mins(2)).await;
        assert_eq!(refusal(mds.attach(client(2)).await), Unavailable);
        let reader =
            mds.0.attaches.attach_volume(None, Request { read_only: true, ..tool(3) }).await;
        assert_eq!(reader.unwrap().chunkservers.len(), 3, "a destination must check something");
        mds.pass(6).await;
        mds.attach(client(2)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_request_of_an_earlier_holder_robs_no_guest_of_the_same_host() {
    let mds = Mds::attached_by(Request { holder: 8, ..vm(1) }).await;
    let other = || mds.attach(Request { holder: 7, ..vm(1) });
    assert_eq!(refusal(other().await), Unavailable);
    let stream = mds.watch(1, 2).await;
    mds.pass(5).await;
    assert_eq!(refusal(other().await), Unavailable);
    drop(stream);
    mds.pass(5).await;
    other().await.expect("a host does not wait the takeover time for itself");
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_of_a_granted_request_does_not_fence_its_own_guest() {
    let open = Request { holder: 8, ..vm(1) };
    let mds = Mds::attached_by(open.clone()).await;
    let _first = mds.watch(1, 2).await;
    assert_eq!(refusal(mds.attach(open.clone()).await), Unavailable);
    let resume = Request { resume: true, last_epoch: 2, ..open };
    mds.attach(resume.clone()).await.expect("an upgrade waits for nothing");
    let second = mds.watch(1, 3).await;
    assert_eq!(refusal(mds.attach(resume.clone()).await), Unavailable);
    drop(second);
    mds.attach(resume).await.expect("the daemon died before it saved its epoch");
}

#[tokio::test(start_paused = true)]
async fn a_dead_destination_does_not_keep_a_running_guest_from_growing() {
    let mds = Mds::attached_by(vm(1)).await;
    let _stream = mds.watch(1, 2).await;
    mds.begin(vm(2)).await.unwrap();
    let request = m::ExtendVolumeRequest { path: "a".into(), size_bytes: 2 * GIB };
    let grow = || mds.0.volumes.extend_volume(None, request.clone());
    mds.pass(59).await;
    assert_eq!(refusal(grow().await), Attached);
    mds.pass(1).await;
    let volume = grow().await.unwrap();
    assert_eq!((volume.attached, volume.attach_epoch, volume.migration), (true, 2, None));
}

#[tokio::test(start_paused = true)]
async fn after_a_recovery_only_the_guest_that_has_the_volume_migrates() {
    let mds = Mds::recovered();
    let of_boot = |boot, client| Request { boot_epoch: Some(boot), ..vm(client) };
    for stale in [3, u64::MAX] {
        assert_eq!(refusal(mds.begin(of_boot(stale, 2)).await), Fenced);
    }
    mds.attach(Request { resume: true, last_epoch: 7, ..of_boot(5, 1) }).await.unwrap();
    assert_eq!(refusal(mds.begin(of_boot(3, 2)).await), Fenced);
    mds.begin(of_boot(5, 2)).await.unwrap();
    Mds::recovered().begin(of_boot(7, 2)).await.expect("it has booted with that attach");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_has_lost_a_hand_over_lets_the_new_owner_resume() {
    let mds = Mds::recovered();
    let resume = Request { resume: true, last_epoch: 7, ..owned(2, OwnerKind::Vm, "theirs") };
    mds.attach(Request { last_epoch: 6, ..resume.clone() }).await.unwrap_err();
    assert_eq!(mds.attach(resume.clone()).await.unwrap().owner, resume.owner);
}

#[tokio::test(start_paused = true)]
async fn keep_alives_count_for_an_attach_that_a_recovery_has_found() {
    let mds = Mds::recovered();
    drop(mds.watch(1, 7).await);
    mds.pass(60).await;
    mds.0.takeovers.hear([LifeSign::KeepAlive(1)]);
    assert_eq!(refusal(mds.attach(vm(2)).await), Attached);
}

#[test]
fn a_snapshot_after_a_takeover_is_sealed_but_does_not_blame_the_client() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("a", GIB).unwrap();
    bench.attach("a", 1);
    bench.allocate("a", 0, 1).unwrap();
    bench.attach("a", 2);
    let id = bench.snapshot("a", Some("s"), Consistency::Quiesced).unwrap().id;
    let row: SnapshotRow = bench.read(|tx| Ok(tx.expect(&id)?));
    assert!(matches!(row.state, SnapshotState::Sealing(_)));
    assert_eq!(row.consistency, Consistency::Quiesced);
}

#[tokio::test(start_paused = true)]
async fn a_rollback_that_could_not_fence_the_client_changes_nothing() {
    let mds = Mds::attached_by(vm(1)).await;
    let row = || mds.0.core.rows::<VolumeRow>().unwrap();
    tokio::time::advance(Duration::from_mins(1)).await;
    mds.0.live.heard(ChunkserverId(1), Vitals::default());
    for detach in [true, false] {
        let before = row();
        let request = m::RollbackVolumeRequest { path: "a".into(), snapshot: "s".into(), detach };
        let refused = mds.0.snapshots.rollback_volume(None, request).await;
        assert!(matches!(refused, Err(CallError::CannotFence { .. })), "{refused:?}");
        assert!(refused.unwrap_err().kind().passes(), "a heartbeat may just be late");
        assert_eq!(row(), before);
        assert!(mds.detach(true).await.unwrap().unfenced);
    }
    let [path, source, name] = ["a", "a", "restored"].map(String::from);
    let request = m::ReplaceContentRequest { path, source, name, size_bytes: GIB };
    let refused = mds.0.snapshots.replace_content(None, request).await;
    assert!(matches!(refused, Err(CallError::CannotFence { .. })), "a restore: {refused:?}");
    mds.attach(vm(2)).await.unwrap();
}
