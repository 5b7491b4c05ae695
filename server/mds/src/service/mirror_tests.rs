//! Two sites on virtual time, and a worker that carries their messages but no data.

use super::access_tests::trash;
use super::subjects::Subjects;
use super::tests::service_on;
use crate::call::error::Result;
use ogee_common::id::{AttachEpoch, CopysetId, PeerId, SegmentIndex, VolumeId};
use ogee_common::{clock, sim};
use ogee_disk::meta::{Durability, MemStore, MetaStore as _};
use ogee_mds_machine::Step;
use ogee_mds_machine::access::pairing::PeerCommand;
use ogee_mds_machine::access::rows::{Pairing, PeerKeysRow, PeerRow};
use ogee_mds_machine::attach;
use ogee_mds_machine::attach::{Applicant, AttachWay};
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::{LayerRow, TaskTodoRow};
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::damage;
use ogee_mds_machine::mirrors::rows::{KeptSyncRow, MirrorRow, SecondarySettingsRow};
use ogee_mds_machine::placement::salvage::SalvageCommand;
use ogee_mds_machine::snapshots::rows::SnapshotRow;
use ogee_mds_machine::test_machine::{GIB, TestMachine, set_tenant};
use ogee_mds_machine::tx::ROWS_DECODED;
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::info;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_mds_machine::volumes::rows::{TrashClockRow, VolumeRow};
use ogee_mds_machine::volumes::trash::TrashCommand;
use ogee_proto::MdsErrorKind::{Denied, Fenced, InUse, InvalidArgument};
use ogee_proto::access::PeerKey;
use ogee_proto::mds::MirrorAction::{Demote, Promote, Rehearse, Resync, Stop, Verify};
use ogee_proto::mds::{self as m, MirrorRole, MirrorState};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

const PEER: u64 = 7;

macro_rules! message {
    ($type:ident { $($field:ident $(: $value:expr)?),* }) => {
        m::$type { $($field $(: $value)?,)* ..Default::default() }
    };
}

struct Site {
    mds: Arc<Subjects>,
    store: Arc<MemStore>,
    /// What every comparison of its volumes finds.
    is_written: Cell<bool>,
}

async fn pass(seconds: u64) {
    tokio::time::advance(Duration::from_secs(seconds)).await;
    sim::set_ns((clock::unix_ms() + seconds * 1000) * 1_000_000);
}

/// The first site mirrors its folder `vms`, which has these volumes.
async fn sites(paths: &[&str]) -> (Site, Site) {
    sim::set_ns(1_800_000_000_000_000_000);
    let [a, b] = [1, 2].map(Site::new);
    for path in paths {
        a.create(path).await;
    }
    a.select(false).await;
    (a, b)
}

fn paths(all: &[&str]) -> Option<m::MirrorSelection> {
    Some(message!(MirrorSelection { paths: all.iter().map(|path| (*path).into()).collect() }))
}

fn wrapping(fingerprint: u64) -> m::WrappedKey {
    m::WrappedKey { name: "k".into(), fingerprint, data_key: 9, wrapped: "ab".repeat(72) }
}

/// A policy that mirrors to the other site, and selects nothing yet.
fn mirroring(name: &str, flatten_clones: bool) -> m::PolicySpec {
    let mirror = m::MirrorSpec { peer: "other".into(), interval_seconds: 10, flatten_clones };
    message!(PolicySpec { name: name.into(), mirror: Some(mirror) })
}

impl Site {
    fn new(number: u8) -> Self {
        let bench = TestMachine::with_pool(1);
        let store = bench.store.clone();
        let site =
            Self { mds: service_on(bench, Default::default()).0, store, is_written: true.into() };
        let own = PeerKey::generate();
        let current = Some(Pairing { theirs: own.public(), introduced_by: own.public(), own });
        site.edit(|tx| {
            tx.put(&(), &ClusterRow { cluster: [number; 16], created_unix_ms: 0 });
            tx.put(&PeerId(PEER), &PeerRow { name: "other".into(), ..Default::default() });
            tx.put(&PeerId(PEER), &PeerKeysRow { current, next: None });
            tx.put(&PeerId(PEER), &SecondarySettingsRow::default());
            Ok(())
        });
        site
    }

    fn edit<T>(&self, change: impl FnOnce(&mut Tx<'_>) -> Step<T>) -> T {
        let mut tx = Tx::new(&*self.store);
        let result = change(&mut tx).unwrap();
        self.store.write(tx.into_batch(), Durability::Deferred).unwrap();
        self.mds.core.shared.load_resident().unwrap();
        result
    }

    async fn run(&self, command: Command) -> Result<()> {
        self.mds.core.propose(command).await.map(drop)
    }

    async fn select(&self, flatten_clones: bool) {
        let filter = Some(message!(VolumeFilter { folders: vec!["vms".into()] }));
        let spec = m::PolicySpec { filter, ..mirroring("dr", flatten_clones) };
        if flatten_clones {
            self.change_policy(spec, false).await.unwrap();
        } else {
            self.mds.policies.create_policy(None, spec).await.unwrap();
        }
    }

    async fn policies(&self) -> Vec<m::Policy> {
        self.mds.policies.list_policies(Default::default()).await.unwrap().policies
    }

    async fn change_policy(&self, spec: m::PolicySpec, confirm: bool) -> Result<m::Policy> {
        let name = m::PolicyRequest { name: spec.name.clone() };
        let m::Policy { id, revision, .. } = self.mds.policies.stat_policy(name).await?;
        let request = m::UpdatePolicyRequest { id, revision, spec: Some(spec), confirm };
        self.mds.policies.update_policy(None, request).await
    }

    async fn keep_last(&self, last: u32, confirm: bool) -> Result<()> {
        let keep = Some(message!(Keep { last }));
        let request = message!(SetSecondarySettingsRequest { peer: "other".into(), keep, confirm });
        self.mds.mirror_settings.set_secondary_settings(request).await.map(drop)
    }

    /// Runs the leader's job for mirrors until it has nothing left to do.
    async fn tidy(&self) {
        for _ in 0..4 {
            pass(31).await;
            self.mds.secondaries.tidy().await.unwrap();
        }
    }

    async fn create(&self, path: &str) {
        let key = path.ends_with("secret").then(|| wrapping(1));
        let usual = message!(CreateVolumeRequest { size_bytes: GIB, create_parents: true, key });
        let request = m::CreateVolumeRequest { path: path.into(), ..usual };
        self.mds.volumes.create_volume(None, request).await.unwrap();
    }

    async fn rename(&self, path: &str, new_path: &str) -> Result<()> {
        let [path, new_path] = [path, new_path].map(String::from);
        self.run(Command::RenameVolume { path, new_path, create_parents: true }).await
    }

    async fn give_to_vm(&self, paths: &[&str]) {
        for path in paths {
            let to =
                Some(m::Owner { kind: m::OwnerKind::Vm.into(), id: "1".into(), name: "vm".into() });
            let request = message!(HandOverVolumeRequest { path: (*path).into(), to });
            self.mds.attaches.hand_over_volume(None, request).await.unwrap();
        }
    }

    async fn snapshot(&self, path: &str, name: &str) -> m::Snapshot {
        let request = m::CreateSnapshotRequest { path: path.into(), name: name.into() };
        self.mds.snapshots.create_snapshot(None, request).await.unwrap()
    }

    async fn share(&self, path: &str, shared: bool) {
        let request = m::ShareSnapshotRequest { path: path.into(), name: "v1".into(), shared };
        self.mds.members.share_snapshot(request).await.unwrap();
    }

    async fn clone_to(&self, path: &str, snapshot: &str, new_path: &str) {
        let [path, source_snapshot, new_path] = [path, snapshot, new_path].map(String::from);
        let request = message!(CloneVolumeRequest { path, source_snapshot, new_path });
        self.mds.snapshots.clone_volume(None, request).await.unwrap();
    }

    async fn stat(&self, path: &str) -> m::Volume {
        self.mds.volumes.stat_volume(m::StatVolumeRequest { path: path.into() }).await.unwrap()
    }

    fn snapshots(&self, path: &str) -> Vec<String> {
        let all = self.mds.core.read(|tx| info::snapshots(tx, path)).unwrap();
        all.into_iter().map(|snapshot| snapshot.name).collect()
    }

    /// The layer and seq that a reader gets, and then their ancestors.
    fn chain(&self, path: &str, snapshot: Option<&str>) -> Result<Vec<(u64, u64)>> {
        let grant = self.mds.core.read(|tx| attach::commands::read_only(tx, path, snapshot))?;
        let all = [(grant.layer, grant.seq)].into_iter().chain(grant.ancestry);
        Ok(all.map(|(layer, seq)| (layer.0, seq.0)).collect())
    }

    async fn attach(&self, path: &str, holder: u64) -> Result<m::AttachGrant> {
        let request = message!(AttachVolumeRequest { path: path.into(), client: 1, holder });
        self.mds.attaches.attach_volume(None, request).await
    }

    async fn mirror(&self, path: &str) -> m::Mirror {
        let request = m::ListMirrorsRequest { selection: paths(&[path]), after: 0 };
        self.mds.mirror_views.list_mirrors(request).await.unwrap().mirrors.remove(0)
    }

    async fn act(
        &self,
        action: m::MirrorAction,
        path: &str,
        force: bool,
    ) -> Result<m::ChangeMirrorsReply> {
        let selection = paths(&[path]);
        let request = message!(ChangeMirrorsRequest { action: action.into(), selection, force });
        self.mds.mirror_changes.change_mirrors(None, request).await
    }

    /// A planned promotion, while the worker runs.
    async fn take_over(&self, source: &Self, path: &str) -> Result<m::ChangeMirrorsReply> {
        let mut reply = self.act(Promote, path, false).await?;
        assert_ne!(reply.waits_for, "", "it must ask the peer first");
        self.pull(source).await;
        let request = m::ChangeMirrorsRequest {
            since_unix_ms: reply.since_unix_ms,
            ..message!(ChangeMirrorsRequest { action: Promote.into(), selection: paths(&[path]) })
        };
        reply = self.mds.mirror_changes.change_mirrors(None, request).await?;
        assert_eq!(reply.waits_for, "");
        Ok(reply)
    }

    fn answers(&self, checks: Vec<m::MirrorCheck>) -> Vec<m::MirrorCheck> {
        checks
            .into_iter()
            .map(|it| m::MirrorCheck { differs: self.is_written.get(), ..it })
            .collect()
    }

    /// Lets an interval pass, exchanges the catalogs, and returns the syncs that are due.
    async fn plan(&self, source: &Self) -> Vec<m::MirrorSyncRequest> {
        pass(10).await;
        for site in [self, source] {
            site.mds.peers.report_peers(Default::default()).await.unwrap();
        }
        let mut plan = m::MirrorPlan::default();
        for room in [0, 1000] {
            let claim = m::ClaimMirrorPeerRequest { peer: PEER, worker: 1 };
            let claim = self.mds.secondaries.claim_mirror_peer(claim).await.unwrap();
            let ours = m::ExchangeMirrorCatalogsRequest { peer: PEER, catalog: claim.catalog };
            let theirs = source.mds.mirror_sources.exchange_mirror_catalogs(ours).await;
            let request = m::PlanMirrorSyncsRequest {
                claim_unix_ms: claim.unix_ms,
                failure: theirs.as_ref().err().map(ToString::to_string).unwrap_or_default(),
                catalog: theirs.ok(),
                checked: self.answers(plan.checks),
                ..message!(PlanMirrorSyncsRequest { peer: PEER, worker: 1, room })
            };
            plan = self.mds.secondaries.plan_mirror_syncs(request).await.unwrap();
        }
        plan.syncs
    }

    async fn offer(&self, request: &m::MirrorSyncRequest) -> m::MirrorOffer {
        let mut checked = vec![];
        loop {
            let call =
                m::OfferMirrorSyncRequest { peer: PEER, request: Some(request.clone()), checked };
            let reply = self.mds.mirror_sources.offer_mirror_sync(call).await.unwrap();
            match reply.offer {
                Some(offer) => return offer,
                None => checked = self.answers(reply.checks),
            }
        }
    }

    async fn begin(
        &self,
        request: &m::MirrorSyncRequest,
        offer: &m::MirrorOffer,
    ) -> Result<m::MirrorSync> {
        let request = Some(request.clone());
        let call = m::BeginMirrorSyncRequest {
            peer: PEER,
            worker: 1,
            request,
            offer: Some(offer.clone()),
        };
        self.mds.secondaries.begin_mirror_sync(None, call).await
    }

    /// Begins the first sync that is due.
    async fn begin_next(&self, source: &Self) -> m::MirrorSync {
        let request = self.plan(source).await.remove(0);
        self.begin(&request, &source.offer(&request).await).await.unwrap()
    }

    async fn commit(&self, sync: &m::MirrorSync) -> Result<()> {
        let request = m::CommitMirrorSyncRequest { holder: sync.holder, stats: None };
        self.mds.secondaries.commit_mirror_sync(None, request).await.map(drop)
    }

    async fn read(&self, read: m::MirrorRead) -> Result<()> {
        let request =
            m::OpenMirrorReadRequest { peer: PEER, read: Some(read), ..Default::default() };
        self.mds.mirror_sources.open_mirror_read(request).await.map(drop)
    }

    /// Runs the syncs that are due, and returns what they have read.
    async fn pull(&self, source: &Self) -> Vec<m::MirrorRead> {
        let mut reads = vec![];
        for request in self.plan(source).await {
            let offer = source.offer(&request).await;
            loop {
                let sync = self.begin(&request, &offer).await.unwrap();
                for read in sync.copies.iter().filter_map(|copy| copy.read) {
                    source.read(read).await.unwrap();
                    reads.push(read);
                }
                if !sync.copies.is_empty() {
                    self.commit(&sync).await.unwrap();
                }
                if !sync.is_template {
                    break;
                }
            }
        }
        reads
    }

    async fn problems(&self) -> (Vec<String>, Vec<String>) {
        self.mds.mirror_views.take_inventory().await.unwrap();
        let facts = self.mds.mirror_views.inventory().facts[0].clone();
        (facts.late, facts.conflicts)
    }
}

fn full_copies(reads: &[m::MirrorRead]) -> usize {
    reads.iter().filter(|read| read.base == 0).count()
}

#[tokio::test(start_paused = true)]
async fn nobody_sees_a_half_copied_sync_and_a_forced_promotion_drops_it() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    a.give_to_vm(&["vms/x", "vms/y"]).await;
    let first = b.begin_next(&a).await;
    assert_eq!(first.copies.len(), 2);
    assert_eq!(b.chain("vms/x", None).unwrap_err().kind(), InUse);
    assert_eq!(b.act(Promote, "vms/x", true).await.unwrap_err().kind(), InUse);
    b.commit(&first).await.unwrap();
    let whole = b.chain("vms/y", None).unwrap();

    let second = b.begin_next(&a).await;
    assert_eq!(b.attach("vms/y", first.holder).await.unwrap_err().kind(), InUse);
    b.attach("vms/y", second.holder).await.unwrap();
    b.snapshot("vms/y", "s").await;
    b.snapshot("vms/y", ".backup-1").await;
    assert_eq!(b.chain("vms/y", Some(".backup-1")).unwrap(), whole, "backups are incremental");
    b.clone_to("vms/y", "", "clone").await;
    b.act(Rehearse, "vms/x", false).await.unwrap();
    for (path, snapshot) in
        [("vms/y", None), ("vms/y", Some("s")), ("clone", None), ("rehearsal/vms/y", None)]
    {
        assert_eq!(b.chain(path, snapshot).unwrap().last(), whole.last(), "{path}");
    }
    assert!(b.rename("vms/x", "other").await.is_err() && b.run(trash("vms/x")).await.is_err());

    let reply = b.act(Promote, "vms/x", true).await.unwrap();
    assert_eq!(reply.changes[1].mirror.as_ref().unwrap().lag_ms, Some(10_000));
    assert_eq!(b.commit(&second).await.unwrap_err().kind(), Fenced);
    assert_eq!(b.chain("vms/y", None).unwrap()[1..], whole);
    let [old, new] = [a.stat("vms/y").await, b.stat("vms/y").await];
    assert_eq!((new.disk(), new.owner), (old.disk(), old.owner));
    assert_eq!(b.stat("rehearsal/vms/y").await.origin, None);
}

#[tokio::test(start_paused = true)]
async fn a_late_worker_cannot_attach_a_volume_that_has_become_writable() {
    for action in [Promote, Stop] {
        let (a, b) = sites(&["vms/x"]).await;
        b.pull(&a).await;
        let holder = b.begin_next(&a).await.holder;
        let request = message!(AttachVolumeRequest {
            path: "vms/x".into(),
            client: 1,
            holder,
            for_mirror: true
        });
        b.mds.attaches.attach_volume(None, request.clone()).await.unwrap();
        b.act(action, "vms/x", true).await.unwrap();
        let late = b.mds.attaches.attach_volume(None, request).await;
        assert_eq!(late.unwrap_err().kind(), Fenced);
        // The leader may also have checked the request just before the volume became writable.
        let volume = VolumeSelector::Path("vms/x".into());
        let applicant = Applicant { holder, ..ogee_mds_machine::test_machine::tool(1) };
        let late = b.run(Command::AttachVolume { volume, applicant, way: AttachWay::MirrorSync });
        assert_eq!(late.await.unwrap_err().kind(), Fenced);
        // Nothing else would have stopped the worker.
        b.attach("vms/x", holder).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_resumes_at_its_offset_and_a_late_offer_cannot_go_back() {
    let (a, b) = sites(&["vms/x"]).await;
    let request = b.plan(&a).await.remove(0);
    let offer = a.offer(&request).await;
    let mut first = b.begin(&request, &offer).await.unwrap();
    first.copies[0].offset = 4096;
    let note = m::NoteMirrorSyncRequest { holder: first.holder, copies: first.copies.clone() };
    b.mds.secondaries.note_mirror_sync(note).await.unwrap();
    pass(600).await;
    let again = b.begin_next(&a).await;
    assert_eq!(again.copies, first.copies);
    assert_eq!(b.commit(&first).await.unwrap_err().kind(), Fenced);
    b.commit(&again).await.unwrap();
    assert_eq!(b.mirror("vms/x").await.lag_ms, Some(610_000));
    b.pull(&a).await;
    assert_eq!(b.begin(&request, &offer).await.unwrap_err().kind(), Fenced);
}

#[tokio::test(start_paused = true)]
async fn a_planned_failover_and_its_way_back_need_the_other_admin_and_no_full_copy() {
    let (a, b) = sites(&["vms/x"]).await;
    let settings =
        message!(SetSecondarySettingsRequest { peer: "other".into(), folder: Some("a".into()) });
    b.mds.mirror_settings.set_secondary_settings(settings).await.unwrap();
    b.pull(&a).await;
    for (from, old, to, new) in [(&a, "vms/x", &b, "a/vms/x"), (&b, "a/vms/x", &a, "vms/x")] {
        assert!(to.take_over(from, new).await.unwrap_err().to_string().contains("still primary"));
        from.attach(old, 5).await.unwrap();
        assert!(from.act(Demote, old, false).await.is_err());
        from.act(Demote, old, true).await.unwrap();
        assert_eq!(from.attach(old, 5).await.unwrap_err().kind(), InUse);
        let reply = to.take_over(from, new).await.unwrap();
        assert_eq!(reply.changes[0].mirror.as_ref().unwrap().state(), MirrorState::HandedOver);
        let reads = from.pull(to).await;
        assert_eq!((reads.len(), full_copies(&reads)), (1, 0));
        assert_eq!(from.stat(old).await.mirror_role(), MirrorRole::Secondary);
    }
}

#[tokio::test(start_paused = true)]
async fn a_demotion_that_was_undone_does_not_count_as_a_hand_over() {
    let (a, b) = sites(&["vms/x"]).await;
    a.act(Demote, "vms/x", false).await.unwrap();
    b.pull(&a).await;
    assert_eq!(b.mirror("vms/x").await.state(), MirrorState::HandedOver);
    assert!(a.take_over(&b, "vms/x").await.is_err());
    a.act(Promote, "vms/x", true).await.unwrap();
    assert!(b.take_over(&a, "vms/x").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn only_real_writes_make_a_split_brain_and_they_stay_as_a_snapshot() {
    for is_written in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        b.pull(&a).await;
        b.begin_next(&a).await;
        b.act(Promote, "vms/x", true).await.unwrap();
        a.is_written.set(is_written);
        for _ in 0..2 {
            assert_eq!((a.pull(&b).await, b.pull(&a).await), (vec![], vec![]));
        }
        let state = if is_written { MirrorState::SplitBrain } else { MirrorState::TwoPrimaries };
        for site in [&a, &b] {
            assert_eq!(site.problems().await.1, [format!("vms/x ({state})")]);
        }
        let own = a.chain("vms/x", None).unwrap();
        a.act(Demote, "vms/x", false).await.unwrap();
        if is_written {
            assert_eq!(a.pull(&b).await, []);
            a.act(Resync, "vms/x", false).await.unwrap();
        }
        for _ in 0..10 {
            let reads = a.pull(&b).await;
            assert_eq!((reads.len(), full_copies(&reads)), (1, 0));
        }
        let kept = a.snapshots("vms/x").remove(0);
        assert_eq!(kept.starts_with("diverged-"), is_written);
        assert_eq!(a.chain("vms/x", Some(&kept)).unwrap(), own);
        assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Ok);
    }
}

#[tokio::test(start_paused = true)]
async fn a_returned_site_is_advised_to_demote_by_peer_only_if_all_its_primaries_conflict() {
    for (promoted, selection) in [("vms/db", "vms/db/x"), ("vms", "--peer other")] {
        let (a, b) = sites(&["vms/db/x", "vms/db/y", "vms/web"]).await;
        b.pull(&a).await;
        b.act(Promote, promoted, true).await.unwrap();
        a.is_written.set(true);
        b.is_written.set(true);
        for _ in 0..2 {
            a.pull(&b).await;
            b.pull(&a).await;
        }
        a.problems().await;
        let detail = a.mirror("vms/db/x").await.detail;
        let advice =
            format!("ogee mirror demote {selection}, then: ogee mirror resync {selection}");
        assert!(detail.contains(&advice), "{detail}");

        // The other site may have been destroyed, so this one must keep its volumes.
        pass(61).await;
        let detail = a.mirror("vms/db/x").await.detail;
        assert!(detail.contains("does not answer") && !detail.contains("demote"), "{detail}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_template_crosses_once_in_either_direction_and_goes_with_its_last_clone() {
    for golden in ["vms/golden", "images/golden"] {
        let (a, b) = sites(&["vms/first", golden]).await;
        b.pull(&a).await;
        let template = a.snapshot(golden, "v1").await;
        a.share(golden, golden == "images/golden").await;
        a.clone_to(golden, "v1", "vms/x").await;
        a.clone_to(golden, "v1", "vms/y").await;
        let reads = b.pull(&a).await;
        assert_eq!(reads.iter().filter(|read| read.base == template.id).count(), 2);
        assert_eq!(full_copies(&reads), 1);
        assert_eq!(b.stat("vms/x").await.parent == "vms/golden@v1", golden == "vms/golden");

        b.act(Promote, "vms/x", true).await.unwrap();
        b.clone_to("vms/x", "", "vms/z").await;
        assert_eq!(full_copies(&a.pull(&b).await), 0);
        assert_eq!(a.chain("vms/z", None).unwrap().last(), Some(&(template.layer, template.seq)));

        a.select(true).await;
        let read = m::MirrorRead { snapshot: template.id, base: 0 };
        assert_eq!(a.read(read).await.unwrap_err().kind(), Denied);

        let policy = m::DeletePolicyRequest { name: "dr.from-other".into(), confirm: true };
        b.mds.policies.delete_policy(None, policy).await.unwrap();
        b.act(Stop, "vms", true).await.unwrap();
        drop(b.run(Command::DeleteSnapshot { path: golden.into(), name: "v1".into() }).await);
        for (id, row) in b.mds.core.rows::<VolumeRow>().unwrap() {
            if !row.is_deleted() {
                b.run(Command::DeleteVolume { takes: false, path: format!("id:{}", id.0) })
                    .await
                    .unwrap();
            }
        }
        for _ in 0..2 {
            pass(2 * 86_400).await;
            b.mds.secondaries.tidy().await.unwrap();
            b.mds.snapshots.settle_snapshots().await.unwrap();
        }
        assert_eq!(b.mds.core.rows::<LayerRow>().unwrap(), []);
        b.run(Command::Peer(PeerCommand::Remove { name: "other".into() }.into())).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_and_its_template_share_their_data_and_one_group_copies_it() {
    let (a, b) = sites(&["vms/golden"]).await;
    a.snapshot("vms/golden", "v1").await;
    a.clone_to("vms/golden", "v1", "vms/x").await;
    let mut syncs = vec![];
    for request in b.plan(&a).await {
        syncs.push(b.begin(&request, &a.offer(&request).await).await.unwrap());
    }
    assert!(syncs[0].is_template && syncs[1].copies.is_empty());
    let copies = vec![m::MirrorCopy { offset: 4096, ..syncs[0].copies[0] }];
    let note = m::NoteMirrorSyncRequest { holder: syncs[0].holder, copies };
    b.mds.secondaries.note_mirror_sync(note).await.unwrap();
    let listed = b.mds.mirror_views.list_mirrors(Default::default()).await.unwrap().mirrors;
    assert_eq!((listed[0].state(), listed[0].done_bytes), (MirrorState::FirstCopy, 4096));
    b.commit(&syncs[0]).await.unwrap();
    assert_eq!(full_copies(&b.pull(&a).await), 0);
    assert_eq!(b.stat("vms/x").await.parent, "vms/golden@v1");
    assert_eq!(b.stat("vms/golden").await.parent, "");
    assert_eq!(b.mds.core.rows::<VolumeRow>().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_peer_reads_only_the_syncs_of_what_is_selected_now() {
    let (a, b) = sites(&["vms/x", "vms/y", "vms/z", "private"]).await;
    let mut reads = b.pull(&a).await;
    for path in ["vms/x", "private"] {
        let id = a.snapshot(path, "s").await.id;
        for read in
            [m::MirrorRead { snapshot: id, base: 0 }, m::MirrorRead { base: id, ..reads[0] }]
        {
            assert_eq!(a.read(read).await.unwrap_err().kind(), Denied);
        }
    }
    assert_eq!(a.snapshots("vms/x"), ["s"]);
    a.rename("vms/x", "elsewhere").await.unwrap();
    a.run(trash("vms/y")).await.unwrap();
    for read in reads.clone() {
        if a.read(read).await.is_err() {
            reads.retain(|other| *other != read);
        }
    }
    assert_eq!(reads.len(), 1);
    a.run(Command::Peer(PeerCommand::Revoke { name: "other".into() }.into())).await.unwrap();
    assert_eq!(a.read(reads[0]).await.unwrap_err().kind(), Denied);
    assert!(b.take_over(&a, "vms/z").await.unwrap_err().to_string().contains("does not answer"));
    assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Ok, "silence ends no mirror");
}

#[tokio::test(start_paused = true)]
async fn names_follow_but_never_displace_a_local_volume_and_a_deletion_deletes_nothing() {
    let (a, b) = sites(&["vms/x", "vms/taken"]).await;
    b.create("vms/taken").await;
    b.pull(&a).await;
    assert_eq!(b.stat("vms/taken").await.mirror_role(), MirrorRole::Unspecified);
    let old = b.stat("vms/x").await.id;
    a.run(Command::DeleteVolume { takes: false, path: "vms/x".into() }).await.unwrap();
    a.rename("vms/taken", "vms/x").await.unwrap();
    a.is_written.set(false);
    assert_eq!(b.pull(&a).await, []);
    assert_eq!(b.mirror("vms/x").await.disk, a.mirror("vms/x").await.disk);
    let aside = format!("vms/x.old-{old}");
    assert_eq!(
        (b.mirror(&aside).await.state(), b.snapshots(&aside).len()),
        (MirrorState::Ended, 1)
    );
    assert!(b.act(Stop, "vms", false).await.is_err());
    b.act(Stop, &aside, false).await.unwrap();
    assert_eq!(b.attach(&aside, 1).await.unwrap().adopted_disk, "");
}

#[tokio::test(start_paused = true)]
async fn an_ended_mirror_is_promoted_only_by_name_or_if_all_have_ended() {
    let (a, b) = sites(&["vms/live", "vms/gone", "vms/wiped/x"]).await;
    b.pull(&a).await;
    for path in ["vms/gone", "vms/wiped/x"] {
        a.run(Command::DeleteVolume { takes: false, path: path.into() }).await.unwrap();
    }
    b.pull(&a).await;
    for (action, selected, expected) in [
        (Rehearse, "vms", "vms/live"),
        (Promote, "vms", "vms/live"),
        (Promote, "vms", ""),
        (Promote, "vms/wiped", "vms/wiped/x"),
        (Promote, "vms/gone", "vms/gone"),
    ] {
        let changes = b.act(action, selected, true).await.unwrap().changes;
        let done = changes.into_iter().filter(|it| it.skipped.is_empty());
        assert_eq!(String::from_iter(done.map(|it| it.mirror.unwrap().path)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_names_the_disk_of_a_vm_that_has_not_arrived() {
    let (a, b) = sites(&["vms/root"]).await;
    a.give_to_vm(&["vms/root"]).await;
    b.pull(&a).await;
    a.create("vms/unrelated").await;
    a.create("vms/data").await;
    a.give_to_vm(&["vms/data"]).await;
    b.plan(&a).await;
    let changes = b.act(Promote, "vms/root", true).await.unwrap().changes;
    let skipped = changes.into_iter().filter(|it| !it.skipped.is_empty());
    let skipped = Vec::from_iter(skipped.map(|it| it.mirror.unwrap().disk));
    assert_eq!(skipped, [a.mirror("vms/data").await.disk]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_stops_frees_its_claim_and_fails_no_promotion() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    let claim =
        || b.mds.secondaries.claim_mirror_peer(m::ClaimMirrorPeerRequest { peer: PEER, worker: 2 });
    assert!(!claim().await.unwrap().granted);
    let last = message!(PlanMirrorSyncsRequest { peer: PEER, worker: 1, failure: "stop".into() });
    b.mds.secondaries.plan_mirror_syncs(last).await.unwrap();
    assert_ne!(b.act(Promote, "vms", false).await.unwrap().waits_for, "");
    assert!(claim().await.unwrap().granted);
}

#[tokio::test(start_paused = true)]
async fn a_peer_reads_the_parent_of_a_clone_only_if_that_is_selected_or_shared() {
    let (a, b) = sites(&["private", "vms/deleted"]).await;
    let private = m::MirrorRead { snapshot: a.snapshot("private", "v1").await.id, base: 0 };
    let selected = a.snapshot("vms/deleted", "v1").await.id;
    a.clone_to("private", "v1", "vms/x").await;
    a.clone_to("vms/deleted", "v1", "vms/y").await;
    a.run(Command::DeleteVolume { takes: false, path: "vms/deleted".into() }).await.unwrap();
    assert!(b.pull(&a).await.iter().any(|read| read.base == selected));
    assert_eq!(a.read(private).await.unwrap_err().kind(), Denied);
    assert_eq!(b.chain("vms/x", None).unwrap().len(), 1);

    a.share("private", true).await;
    a.clone_to("private", "v1", "vms/z").await;
    assert!(b.pull(&a).await.contains(&private));
    a.share("private", false).await;
    assert_eq!(a.read(private).await.unwrap_err().kind(), Denied);
}

#[tokio::test(start_paused = true)]
async fn a_new_policy_must_say_what_becomes_of_an_unselected_parent() {
    for flatten_clones in [false, true] {
        let (a, _) = sites(&["golden"]).await;
        a.snapshot("golden", "v1").await;
        a.clone_to("golden", "v1", "web").await;
        let [golden, web] = [a.stat("golden").await.id, a.stat("web").await.id];
        let create = |volumes, flatten_clones| {
            let spec = m::PolicySpec { volumes, ..mirroring("w", flatten_clones) };
            a.mds.policies.create_policy(None, spec)
        };
        let why = create(vec![web], false).await.unwrap_err();
        assert!(why.to_string().contains("add --volume golden"), "{why}");
        let volumes = if flatten_clones { vec![web] } else { vec![web, golden] };
        create(volumes, flatten_clones).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_secondary_sends_volumes_of_its_own_only_if_asked_or_after_a_demotion() {
    for demotes in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        a.edit(|tx| Ok(tx.clear::<SecondarySettingsRow>(&PeerId(PEER))?));
        b.create("vms/pushed").await;
        b.select(false).await;
        let request = a.plan(&b).await.remove(0);
        let why = a.begin(&request, &b.offer(&request).await).await.unwrap_err();
        assert!(why.to_string().ends_with("ogee peer set other --resume"), "{why}");
        assert_eq!(a.mds.core.rows::<VolumeRow>().unwrap().len(), 1);
        if demotes {
            a.act(Demote, "vms/x", false).await.unwrap();
        } else {
            let resume =
                message!(SetSecondarySettingsRequest { peer: "other".into(), paused: Some(false) });
            a.mds.mirror_settings.set_secondary_settings(resume).await.unwrap();
        }
        assert_eq!(a.pull(&b).await.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hostile_source_cannot_forge_a_sync_from_before_its_attack() {
    let (a, b) = sites(&["vms/x"]).await;
    let request = b.plan(&a).await.remove(0);
    let mut offer = m::MirrorOffer { age_ms: 86_400_000, ..a.offer(&request).await };
    let forged = a.snapshot("vms/x", "mirror-20270114-080000-1").await;
    let [id, disk] = [forged.disk(), forged.volume_disk()].map(String::from);
    let template = message!(OfferedTemplate { id, disk, name: forged.name, size_bytes: GIB });
    offer.volumes[0].templates.push(template);
    for _ in 0..2 {
        b.commit(&b.begin(&request, &offer).await.unwrap()).await.unwrap();
    }
    let names = b.snapshots("vms/x");
    assert!(names.len() == 1 && names[0].starts_with("mirror-20270115-"), "{names:?}");
}

#[tokio::test(start_paused = true)]
async fn a_hostile_source_reaches_no_other_volume_tenant_or_key() {
    let (a, b) = sites(&["vms/secret"]).await;
    b.run(Command::Access(set_tenant("acme", [None; 3]))).await.unwrap();
    b.create("own").await;
    b.create("vms/mirrored").await;
    b.select(false).await;
    let own = b.snapshot("own", "s").await;
    let request = b.plan(&a).await.remove(0);
    let offer = a.offer(&request).await;
    let forge = async |change: &dyn Fn(&mut m::OfferedVolume)| {
        let mut offer = offer.clone();
        change(&mut offer.volumes[0]);
        b.begin(&request, &offer).await.map_err(|error| error.kind())
    };
    for (volume, kind) in [(1, InUse), (2, Fenced), (99, InUse)] {
        assert_eq!(forge(&|v| v.disk = format!("0202020202020202-{volume}")).await, Err(kind));
    }
    assert_eq!(forge(&|v| v.path = "acme/x".into()).await, Err(InUse));
    assert_eq!(forge(&|v| v.path = "id:1".into()).await, Err(InvalidArgument));
    assert_eq!(forge(&|v| v.size_bytes = u64::MAX).await, Err(InvalidArgument));
    let [id, disk] = [own.disk(), own.volume_disk()].map(String::from);
    let template = message!(OfferedTemplate { id, disk, size_bytes: GIB });
    assert!(forge(&|v| v.templates = vec![template.clone()]).await.unwrap().is_template);

    b.pull(&a).await;
    for fingerprint in 2..20 {
        a.run(Command::Rekey { volume: VolumeId(1), key: wrapping(fingerprint), keep_ms: None })
            .await
            .unwrap();
        b.pull(&a).await;
    }
    assert_eq!(b.stat("vms/secret").await.former_keys[0], wrapping(1));
    assert!(b.mirror("vms/secret").await.detail.contains("too many former keys"));

    // No more syncs come, so the good ones stay for ever. They need their key.
    let from_ms = u64::MAX / 2;
    let tick = || Command::Trash(TrashCommand::Tick { from_ms, by_ms: 0 });
    b.edit(|tx| {
        tx.put(&(), &TrashClockRow(from_ms));
        Ok(())
    });
    b.run(tick()).await.unwrap();
    assert_eq!(b.stat("vms/secret").await.former_keys[0], wrapping(1));
    for (key, _) in b.mds.core.rows::<KeptSyncRow>().unwrap() {
        b.edit(|tx| Ok(tx.clear::<KeptSyncRow>(&key)?));
    }
    b.run(tick()).await.unwrap();
    assert_eq!(b.stat("vms/secret").await.former_keys, []);
}

#[tokio::test(start_paused = true)]
async fn snapshots_stay_few_on_both_sites_and_silence_is_a_problem_on_both() {
    let (a, b) = sites(&["vms/x"]).await;
    for site in [&a, &b] {
        site.run(Command::Access(set_tenant("vms", [None, None, Some(0)]))).await.unwrap();
    }
    let mut read = 0;
    for sync in 0..30 {
        a.is_written.set(sync < 15);
        assert_eq!(b.pull(&a).await.len(), usize::from(sync < 15));
        if sync == 2 {
            let request = message!(AttachVolumeRequest { path: "vms/x".into(), read_only: true });
            read = b.mds.attaches.attach_volume(None, request).await.unwrap().snapshot;
        }
    }
    assert_eq!(a.mds.core.rows::<SnapshotRow>().unwrap().len(), 1);
    assert_eq!(b.snapshots("vms/x").len(), 6 + 1);
    b.chain("vms/x", Some(&format!("id:{read}"))).expect("its reader keeps it");
    for (seconds, late) in [(0, 0), (100, 1)] {
        pass(seconds).await;
        assert_eq!([a.problems().await.0.len(), b.problems().await.0.len()], [late; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_salvaged_secondary_is_copied_anew_and_not_promoted_unawares() {
    let (a, b) = sites(&["vms/x"]).await;
    let sync = b.begin_next(&a).await;
    let epoch = AttachEpoch(b.attach("vms/x", sync.holder).await.unwrap().epoch);
    let volume = VolumeId(sync.copies[0].volume);
    let layer = b.mds.core.row::<VolumeRow>(&volume).unwrap().unwrap().layer;
    let copysets = vec![CopysetId(1); 64];
    b.run(Command::AllocateSegment { volume, epoch, layer, index: SegmentIndex(0), copysets })
        .await
        .unwrap();
    b.commit(&sync).await.unwrap();
    let todo = b.mds.core.rows::<TaskTodoRow>().unwrap();
    let done = todo.into_iter().map(|((copyset, task), _)| (task, copyset)).collect();
    b.run(Command::TasksDone { done }).await.unwrap();
    let sync = b.begin_next(&a).await;
    b.run(Command::Salvage(SalvageCommand::AcceptOlder { copysets: [CopysetId(1)].into() }))
        .await
        .unwrap();
    assert_eq!(b.commit(&sync).await.unwrap_err().kind(), Fenced);
    assert!(
        b.act(Promote, "vms/x", true).await.unwrap_err().to_string().contains("--accept-damage")
    );
    assert_eq!(full_copies(&b.pull(&a).await), 1);
    assert!(b.chain("vms/x", None).unwrap().iter().all(|(other, _)| *other != layer.0));
    b.act(Promote, "vms/x", true).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_has_forgotten_a_promotion_does_not_overwrite_the_guest() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    b.pull(&a).await;
    let id = VolumeId(b.stat("vms/x").await.id);
    let copy: (VolumeRow, MirrorRow) = b.edit(|tx| Ok((tx.expect(&id)?, tx.expect(&id)?)));
    b.act(Promote, "vms/x", true).await.unwrap();
    let guest = b.attach("vms/x", 5).await.unwrap();
    let promoted = b.edit(|tx| {
        tx.put(&id, &copy.0);
        tx.put(&id, &copy.1);
        let fence_of = |layer| AttachEpoch(if layer == copy.0.layer { guest.epoch } else { 1000 });
        damage::after_recovery(tx, |_| false, fence_of)
    });
    assert_eq!(promoted, [id]);
    let reads = b.pull(&a).await;
    assert_eq!((reads.len(), full_copies(&reads)), (1, 1));
    assert_eq!(b.stat("vms/x").await.layer, guest.layer);
}

#[tokio::test(start_paused = true)]
async fn a_policy_reaches_many_volumes_and_a_sync_reads_only_its_own_rows() {
    let names = Vec::from_iter((0..600).map(|n| format!("vms/{n}")));
    let (a, b) = sites(&Vec::from_iter(names.iter().map(String::as_str))).await;
    let policies = a.policies().await;
    assert_eq!(policies[0].mirrored, 600);
    let requests = b.plan(&a).await;
    assert_eq!(requests.len(), 4, "first copies leave room for other syncs");
    let before = ROWS_DECODED.get();
    a.offer(&requests[0]).await;
    assert!(ROWS_DECODED.get() - before < 300);
    let more = message!(PlanMirrorSyncsRequest { peer: PEER, worker: 1, room: 32 });
    assert_eq!(b.mds.secondaries.plan_mirror_syncs(more).await.unwrap().syncs.len(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_last_sync_from_before_a_loss_at_the_source_outlasts_the_retention() {
    for forgets_points in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        let mut good = String::new();
        for sync in 0..15 {
            b.pull(&a).await;
            if sync == 2 {
                good = b.mirror("vms/x").await.snapshot;
                a.edit(|tx| damage::after_recovery(tx, |_| forgets_points, |_| AttachEpoch(0)));
            }
        }
        assert!(b.snapshots("vms/x").contains(&good));
        assert!(b.mirror("vms/x").await.detail.contains(&good));
        pass(400 * 86_400).await;
        b.pull(&a).await;
        assert!(b.snapshots("vms/x").contains(&good), "the clock may have jumped");
        for _ in 0..8 {
            pass(86_400).await;
            b.pull(&a).await;
        }
        assert!(!b.snapshots("vms/x").contains(&good));
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_on_either_site_waits_for_a_sync_that_began_after_it() {
    let (a, b) = sites(&["vms/x"]).await;
    for site in [&b, &a, &b] {
        let mut request = message!(ChangeMirrorsRequest { action: m::MirrorAction::Sync.into() });
        let changes = &site.mds.mirror_changes;
        let reply = changes.change_mirrors(None, request.clone()).await.unwrap();
        assert_ne!(reply.waits_for, "");
        request.since_unix_ms = reply.since_unix_ms;
        b.pull(&a).await;
        b.plan(&a).await;
        assert_eq!(changes.change_mirrors(None, request).await.unwrap().waits_for, "");
    }
}

/// `site` gives up what it has written in `vms` since the other one was promoted.
async fn give_way(site: &Site) {
    for action in [Demote, Resync] {
        site.act(action, "vms", false).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_site_that_gives_way_takes_the_key_that_it_had_before_its_promotion() {
    let (a, b) = sites(&["vms/secret"]).await;
    b.pull(&a).await;
    b.act(Promote, "vms", true).await.unwrap();
    b.run(Command::Rekey { volume: VolumeId(1), key: wrapping(2), keep_ms: None }).await.unwrap();
    give_way(&b).await;
    b.pull(&a).await;
    let volume = b.stat("vms/secret").await;
    assert_eq!((volume.key, volume.former_keys), (Some(wrapping(1)), vec![wrapping(2)]));
}

#[tokio::test(start_paused = true)]
async fn a_failback_gives_no_name_to_a_deleted_volume_or_to_one_of_the_other_site() {
    for is_deleted in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        if is_deleted {
            b.pull(&a).await;
            a.run(Command::DeleteVolume { takes: false, path: "vms/x".into() }).await.unwrap();
            a.create("vms/x").await;
        } else {
            b.create("vms/x").await;
            b.select(false).await;
        }
        b.pull(&a).await;
        b.act(Promote, "vms", true).await.unwrap();
        if is_deleted {
            b.act(Promote, "vms/x.old-1", true).await.unwrap();
        }
        give_way(&a).await;
        for (from, to) in [(&b, &a), (&a, &b)] {
            let own = to.stat("vms/x").await.id;
            to.pull(from).await;
            for request in to.plan(from).await {
                let sync = to.begin(&request, &from.offer(&request).await).await.unwrap();
                to.commit(&sync).await.unwrap();
                assert_eq!(to.stat("vms/x").await.id, own);
            }
            from.act(Demote, "vms", false).await.unwrap();
            assert_eq!(to.take_over(from, "vms").await.unwrap().changes.len(), 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failback_that_is_not_whole_is_as_old_as_the_last_common_sync() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    b.act(Promote, "vms", true).await.unwrap();
    pass(86_400).await;
    give_way(&a).await;
    a.begin_next(&b).await;
    let reply = a.act(Promote, "vms", true).await.unwrap();
    assert_eq!(reply.changes[0].mirror.as_ref().unwrap().lag_ms, Some(86_410_000));
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_never_failed_over_does_not_hinder_a_planned_failback() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    a.create("vms/late").await;
    b.act(Promote, "vms", true).await.unwrap();
    give_way(&a).await;
    a.pull(&b).await;
    b.pull(&a).await;
    b.act(Demote, "vms", false).await.unwrap();
    a.take_over(&b, "vms").await.unwrap();
    assert_eq!(a.stat("vms/x").await.mirror_role(), MirrorRole::Primary);
    assert_eq!(a.stat("vms/late").await.mirror_role(), MirrorRole::Demoted);
}

#[tokio::test(start_paused = true)]
async fn a_failback_that_a_disk_in_the_trash_holds_up_says_what_to_type() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    a.give_to_vm(&["vms/x", "vms/y"]).await;
    b.pull(&a).await;
    a.run(trash("vms/y")).await.unwrap();
    b.act(Promote, "vms", true).await.unwrap();
    give_way(&a).await;
    let request = a.plan(&b).await.remove(0);
    let why = a.begin(&request, &b.offer(&request).await).await.unwrap_err().to_string();
    b.act(Stop, why.split_once("ogee mirror stop ").unwrap().1, false).await.unwrap();
    assert_eq!(a.pull(&b).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_secondary_shows_its_new_size_only_with_the_whole_sync() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    a.run(Command::ExtendVolume { path: "vms/x".into(), size_bytes: 2 * GIB }).await.unwrap();
    let sync = b.begin_next(&a).await;
    assert_eq!(b.attach("vms/x", sync.holder).await.unwrap().size_bytes, 2 * GIB);
    assert_eq!(b.stat("vms/x").await.size_bytes, GIB);
    b.commit(&sync).await.unwrap();
    assert_eq!(b.stat("vms/x").await.size_bytes, 2 * GIB);
}

#[tokio::test(start_paused = true)]
async fn no_clone_of_the_peer_is_built_on_a_salvaged_template() {
    let (a, b) = sites(&["vms/first", "golden"]).await;
    let template = ogee_common::id::LayerId(a.snapshot("golden", "v1").await.layer);
    a.share("golden", true).await;
    a.clone_to("golden", "v1", "vms/x").await;
    b.pull(&a).await;
    a.edit(|tx| {
        let layer: LayerRow = tx.expect(&template)?;
        tx.put(&template, &LayerRow { salvaged_at: layer.seq, ..layer });
        Ok(())
    });
    b.act(Promote, "vms/x", true).await.unwrap();
    b.select(false).await;
    b.clone_to("vms/x", "", "vms/z").await;
    a.pull(&b).await;
    assert!(a.chain("vms/z", None).unwrap().iter().all(|(layer, _)| *layer != template.0));
}

#[tokio::test(start_paused = true)]
async fn an_ended_mirror_gives_up_a_name_that_is_long_or_now_a_folder() {
    let long = format!("vms/{}", "n".repeat(ogee_common::limits::NAME_BYTES_MAX));
    for (old, new) in [("vms/x", "vms/x/root"), (&long, &long)] {
        let (a, b) = sites(&[old]).await;
        b.pull(&a).await;
        a.run(Command::DeleteVolume { takes: false, path: old.into() }).await.unwrap();
        a.create(new).await;
        b.pull(&a).await;
        assert_eq!(b.mirror(new).await.disk, a.mirror(new).await.disk);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_names_a_volume_whose_copy_is_in_the_trash() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    b.pull(&a).await;
    b.act(Promote, "vms/x", true).await.unwrap();
    b.run(trash("vms/x")).await.unwrap();
    let selection = Some(message!(MirrorSelection { peer: "other".into() }));
    let request = message!(ChangeMirrorsRequest { action: Promote.into(), selection, force: true });
    let changes = b.mds.mirror_changes.change_mirrors(None, request).await.unwrap().changes;
    let skipped = Vec::from_iter(changes.iter().map(|it| it.skipped.as_str()));
    assert_eq!(skipped, ["", "it is in the trash here; see: ogee trash ls"]);
}

/// Why each volume was skipped; empty for a volume that was not.
fn reasons(reply: m::ChangeMirrorsReply) -> Vec<String> {
    reply.changes.into_iter().map(|it| it.skipped).collect()
}

#[tokio::test(start_paused = true)]
async fn a_planned_promotion_names_a_copy_in_the_trash_but_no_unrelated_new_volume() {
    let (a, b) = sites(&["vms/db/x", "vms/db/y"]).await;
    b.pull(&a).await;
    a.act(Demote, "vms/db", false).await.unwrap();
    b.pull(&a).await;
    b.act(Promote, "vms/db/x", true).await.unwrap();
    b.run(trash("vms/db/x")).await.unwrap();
    a.create("vms/unrelated").await;
    let since_unix_ms = b.act(Promote, "vms/db", false).await.unwrap().since_unix_ms;
    b.plan(&a).await;
    let selection = paths(&["vms/db"]);
    let request =
        message!(ChangeMirrorsRequest { action: Promote.into(), selection, since_unix_ms });
    let reply = b.mds.mirror_changes.change_mirrors(None, request).await.unwrap();
    assert_eq!(reply.waits_for, "");
    assert_eq!(reasons(reply), ["", "it is in the trash here; see: ogee trash ls"]);
}

#[tokio::test(start_paused = true)]
async fn a_forced_promotion_of_a_folder_names_a_volume_whose_first_copy_has_not_begun() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    a.create("vms/late").await;
    b.plan(&a).await;
    let why = reasons(b.act(Promote, "vms", true).await.unwrap());
    assert!(why.len() == 2 && why[1].starts_with("its first copy has not begun"), "{why:?}");
}

#[tokio::test(start_paused = true)]
async fn a_sync_of_a_folder_names_its_volumes_whose_copies_are_in_the_trash() {
    let (a, b) = sites(&["vms/db/x", "vms/db/y", "vms/web/z"]).await;
    b.pull(&a).await;
    for path in ["vms/db/y", "vms/web/z"] {
        b.act(Promote, path, true).await.unwrap();
        b.run(trash(path)).await.unwrap();
    }
    let action = m::MirrorAction::Sync.into();
    let selection = paths(&["vms/db"]);
    let request = message!(ChangeMirrorsRequest { action, selection, dry_run: true });
    let reply = b.mds.mirror_changes.change_mirrors(None, request).await.unwrap();
    assert_eq!(reasons(reply), ["", "it is in the trash here; see: ogee trash ls"]);
}

const MIB: u64 = 1 << 20;

/// A worker's answer: it has compared `slice` up to `end`, and its last MiB `differs` or not.
fn compared(slice: &m::MirrorSlice, end: u64, differs: bool) -> m::MirrorSlice {
    let (differing_bytes, first_difference) = if differs { (MIB, end - MIB) } else { (0, 0) };
    m::MirrorSlice { end, differing_bytes, first_difference, ..slice.clone() }
}

impl Site {
    /// Reports a slice, and returns the next one.
    async fn next_slice(&self, verified: Option<m::MirrorSlice>) -> Option<m::MirrorSlice> {
        let request =
            message!(PlanMirrorSyncsRequest { peer: PEER, worker: 1, may_verify: true, verified });
        self.mds.secondaries.plan_mirror_syncs(request).await.unwrap().slice
    }

    async fn due_slice(&self, source: &Self) -> Option<m::MirrorSlice> {
        self.plan(source).await;
        self.next_slice(None).await
    }

    /// Does the pass that is due in one slice.
    async fn verify_once(&self, source: &Self, differs: bool) {
        let slice = self.due_slice(source).await.unwrap();
        self.next_slice(Some(compared(&slice, GIB, differs))).await;
    }

    async fn read_point(&self, disk: &str, point: u64) -> Result<()> {
        let request = message!(OpenMirrorReadRequest { peer: PEER, disk: disk.into(), point });
        self.mds.mirror_sources.open_mirror_read(request).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn a_periodic_pass_continues_across_syncs_and_only_reports_what_it_finds() {
    let (a, b) = sites(&["vms/x"]).await;
    assert_eq!(b.due_slice(&a).await, None);
    b.pull(&a).await;
    let first = b.due_slice(&a).await.unwrap();
    assert_eq!((first.offset, first.is_requested), (0, false));
    b.next_slice(Some(compared(&first, 8 * MIB, true))).await;
    // A repeated report must not count twice.
    b.next_slice(Some(compared(&first, 8 * MIB, true))).await;
    assert_eq!(full_copies(&b.pull(&a).await), 0);

    let second = b.due_slice(&a).await.unwrap();
    assert_eq!(second.offset, 8 * MIB);
    assert_ne!(second.point, first.point);
    assert_eq!(b.next_slice(Some(compared(&second, GIB, true))).await, None);
    b.pull(&a).await;
    for site in [&a, &b] {
        let mirror = site.mirror("vms/x").await;
        let found = mirror.verification.unwrap();
        assert_eq!(mirror.state(), MirrorState::Differs);
        assert_eq!((found.differing_bytes, found.first_difference), (2 * MIB, 7 * MIB));
        site.problems().await;
        assert_eq!(site.mds.mirror_views.inventory().facts[0].differing, ["vms/x"]);
    }

    pass(6 * 86_400).await;
    assert_eq!(b.due_slice(&a).await, None);
    pass(86_400).await;
    b.pull(&a).await;
    let again = b.due_slice(&a).await.unwrap();
    let rest = b.next_slice(Some(compared(&again, 8 * MIB, false))).await.unwrap();
    assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Differs);
    b.next_slice(Some(compared(&rest, GIB, false))).await;
    assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_requested_verification_starts_over_goes_first_and_outlasts_a_failure() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    b.pull(&a).await;
    assert_eq!(a.act(Verify, "vms/y", false).await.unwrap_err().kind(), InUse);
    b.verify_once(&a, false).await;
    let early = b.due_slice(&a).await.unwrap();
    let [x, y] = [b.stat("vms/x").await.id, b.stat("vms/y").await.id];
    let [done, running] = if early.volume == y { ["vms/x", "vms/y"] } else { ["vms/y", "vms/x"] };
    let since_unix_ms = b.act(Verify, running, false).await.unwrap().since_unix_ms;
    let waits_for = async |path| {
        let (action, selection) = (Verify.into(), paths(&[path]));
        let request = message!(ChangeMirrorsRequest { action, selection, since_unix_ms });
        b.mds.mirror_changes.change_mirrors(None, request).await.unwrap().waits_for
    };
    // This slice was read before the admin asked.
    let slice = b.next_slice(Some(compared(&early, GIB, false))).await.unwrap();
    assert_eq!((slice.volume, slice.offset, slice.is_requested), (early.volume, 0, true));
    let failed = m::MirrorSlice { failure: "no route".into(), ..slice };
    assert_eq!(b.next_slice(Some(failed)).await, None);
    assert!(waits_for(running).await.contains("no route"));
    b.verify_once(&a, false).await;
    assert_eq!(waits_for(running).await, "");

    // The periodic pass of the other volume is older, but no admin waits for it.
    pass(8 * 86_400).await;
    b.pull(&a).await;
    assert_eq!(b.due_slice(&a).await.unwrap().volume, x + y - early.volume, "{done}");
    assert_ne!(b.act(Verify, running, false).await.unwrap().waits_for, "");
    assert_eq!(b.due_slice(&a).await.unwrap().volume, early.volume);
}

#[tokio::test(start_paused = true)]
async fn a_slice_of_a_sync_that_has_expired_meanwhile_does_not_count() {
    let (a, b) = sites(&["vms/x"]).await;
    let keep = Some(message!(Keep { last: 1 }));
    let settings = message!(SetSecondarySettingsRequest { peer: "other".into(), keep });
    b.mds.mirror_settings.set_secondary_settings(settings).await.unwrap();
    b.pull(&a).await;
    let slice = b.due_slice(&a).await.unwrap();
    b.pull(&a).await;
    assert_eq!(b.next_slice(Some(compared(&slice, GIB, true))).await.unwrap().offset, 0);
    assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_peer_gets_digests_only_of_the_points_that_it_may_read() {
    let (a, b) = sites(&["vms/x", "private"]).await;
    b.pull(&a).await;
    let m::MirrorSlice { disk, point, .. } = b.due_slice(&a).await.unwrap();
    a.read_point(&disk, point).await.unwrap();
    let private = a.stat("private").await.disk().to_string();
    // The source must not learn the secondary's content in this way either.
    for (site, disk, point) in
        [(&a, &disk[..], point ^ 1), (&a, &private, point), (&a, "", 0), (&b, &disk, point)]
    {
        assert_eq!(site.read_point(disk, point).await.unwrap_err().kind(), Denied);
    }
    a.rename("vms/x", "elsewhere").await.unwrap();
    assert_eq!(a.read_point(&disk, point).await.unwrap_err().kind(), Denied);
}

#[tokio::test(start_paused = true)]
async fn a_resync_copies_a_differing_secondary_in_full_and_keeps_what_it_held() {
    for is_idle in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        b.pull(&a).await;
        assert_ne!(b.act(Resync, "vms/x", false).await.unwrap().changes[0].skipped, "");
        b.verify_once(&a, true).await;
        a.is_written.set(!is_idle);
        let before = b.chain("vms/x", None).unwrap();
        let begun = b.begin_next(&a).await;
        let copies = begun.copies.iter().map(|copy| m::MirrorCopy { offset: MIB, ..*copy });
        let note = m::NoteMirrorSyncRequest { holder: begun.holder, copies: copies.collect() };
        assert_eq!(b.mds.secondaries.note_mirror_sync(note).await.is_err(), is_idle);

        let kept = b.act(Resync, "vms/x", false).await.unwrap().changes.remove(0).made;
        assert_eq!(b.commit(&begun).await.unwrap_err().kind(), Fenced);
        assert_eq!(b.due_slice(&a).await, None);
        let repair = b.begin_next(&a).await;
        assert_eq!((repair.copies[0].is_full, repair.copies[0].offset), (true, 0));
        assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Differs);
        b.commit(&repair).await.unwrap();
        assert_eq!(b.mirror("vms/x").await.state(), MirrorState::Ok);
        assert_eq!(b.due_slice(&a).await.unwrap().offset, 0, "the repair is verified");

        a.is_written.set(true);
        for _ in 0..40 {
            pass(86_400).await;
            let sync = b.begin_next(&a).await;
            assert!(!sync.copies[0].is_full);
            b.commit(&sync).await.unwrap();
        }
        assert_eq!(b.chain("vms/x", Some(&kept)).unwrap()[1..], before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_primary_is_repaired_after_a_failover_whether_or_not_it_follows_already() {
    for follows in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        b.pull(&a).await;
        assert_eq!(a.act(Resync, "vms/x", true).await.unwrap_err().kind(), InUse);
        a.act(Demote, "vms/x", false).await.unwrap();
        b.take_over(&a, "vms/x").await.unwrap();
        if follows {
            a.pull(&b).await;
        }
        let kept = a.act(Resync, "vms/x", true).await.unwrap().changes.remove(0).made;
        assert!(a.begin_next(&b).await.copies[0].is_full);
        assert!(a.snapshots("vms/x").contains(&kept));
    }
}

#[tokio::test(start_paused = true)]
async fn a_planned_promotion_waits_for_a_repair() {
    let (a, b) = sites(&["vms/x"]).await;
    a.act(Demote, "vms/x", false).await.unwrap();
    b.pull(&a).await;
    b.act(Resync, "vms/x", true).await.unwrap();
    let since_unix_ms = b.act(Promote, "vms/x", false).await.unwrap().since_unix_ms;
    let repair = b.begin_next(&a).await;
    let (action, selection) = (Promote.into(), paths(&["vms/x"]));
    let request = message!(ChangeMirrorsRequest { action, selection, since_unix_ms });
    let promote = async || b.mds.mirror_changes.change_mirrors(None, request.clone()).await;
    assert_ne!(promote().await.unwrap().waits_for, "");
    b.commit(&repair).await.unwrap();
    assert_eq!(promote().await.unwrap().waits_for, "");
}

#[tokio::test(start_paused = true)]
async fn ending_a_mirror_or_keeping_fewer_snapshots_needs_confirmation() {
    let (a, b) = sites(&["vms/x", "vms/y"]).await;
    b.pull(&a).await;
    b.plan(&a).await;
    let volumes = vec![a.stat("vms/x").await.id];
    let spec = m::PolicySpec { volumes, ..mirroring("dr", false) };
    let narrow = |confirm| a.change_policy(spec.clone(), confirm);
    let refusal = narrow(false).await.unwrap_err().to_string();
    assert_eq!(refusal, "1 volume would no longer be mirrored: vms/y");
    assert_eq!(a.mirror("vms/y").await.state(), MirrorState::Ok);
    assert_eq!(narrow(true).await.unwrap().mirrored, 1);
    let remove = m::DeletePolicyRequest { name: "dr".into(), confirm: false };
    let refusal = a.mds.policies.delete_policy(None, remove).await.unwrap_err();
    assert_eq!(refusal.kind(), ogee_proto::MdsErrorKind::NeedsConfirmation);

    let refusal = b.keep_last(1, false).await.unwrap_err().to_string();
    assert!(refusal.contains("last from 6 to 1 and hourly from 24 to 0"), "{refusal}");
    b.keep_last(1, true).await.unwrap();
    b.keep_last(2, false).await.unwrap();
}

/// Lets two hours pass, and then sets the wall clock of both sites back to where it was.
async fn step_clock_back() {
    tokio::time::advance(Duration::from_secs(7200)).await;
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_steps_back_neither_hides_the_lag_nor_satisfies_a_sync() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    b.plan(&a).await;
    step_clock_back().await;
    for site in [&a, &b] {
        assert_eq!(site.mirror("vms/x").await.lag_ms, Some(7_210_000));
    }
    let reply = b.act(Promote, "vms/x", true).await.unwrap();
    assert_eq!(reply.changes[0].mirror.as_ref().unwrap().lag_ms, Some(7_210_000));
    let stored = b.mds.core.read(ogee_mds_machine::mirrors::clock::of).unwrap();
    assert_eq!(stored.ahead_ms, 7_200_000, "the next leader must know of the step");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_no_leader_has_seen_makes_the_lag_unknown_until_the_next_sync() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    for site in [&a, &b] {
        // This is what a leader whose clock was two hours ahead has left behind.
        let id = VolumeId(site.stat("vms/x").await.id);
        site.edit(|tx| {
            let mut row: MirrorRow = tx.expect(&id)?;
            row.points[0].unix_ms += 7_200_000;
            row.points[0].is_shared = true;
            row.received.offer_unix_ms += 7_200_000;
            let latest_ms = row.points[0].unix_ms;
            tx.put(&id, &row);
            tx.put(&(), &MirrorClockRow { latest_ms, ..Default::default() });
            Ok(())
        });
    }
    let shown = b.mirror("vms/x").await;
    assert!(shown.lag_ms.is_none() && shown.detail.contains("clock has gone back"), "{shown:?}");
    for site in [&a, &b] {
        let reply = site.act(m::MirrorAction::Sync, "vms/x", false).await.unwrap();
        assert_ne!(reply.waits_for, "");
    }
    assert_eq!(b.pull(&a).await.len(), 1);
    b.plan(&a).await;
    for site in [&a, &b] {
        assert_eq!(site.mirror("vms/x").await.lag_ms, Some(10_000));
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_a_lagging_secondary_has_the_date_of_its_data() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    let synced = clock::unix_ms();
    pass(3 * 86_400).await;
    assert_eq!(b.snapshot("vms/x", "lagging").await.created_unix_ms, synced);
    a.is_written.set(false);
    b.pull(&a).await;
    let synced = clock::unix_ms();
    assert_eq!(b.snapshot("vms/x", "idle").await.created_unix_ms, synced);

    a.is_written.set(true);
    let request = b.plan(&a).await.remove(0);
    let backdated = m::MirrorOffer { age_ms: 90 * 86_400_000, ..a.offer(&request).await };
    b.commit(&b.begin(&request, &backdated).await.unwrap()).await.unwrap();
    assert_eq!(b.snapshot("vms/x", "hostile").await.created_unix_ms, synced);
}

#[tokio::test(start_paused = true)]
async fn shorter_rules_apply_without_a_sync_but_time_alone_expires_nothing() {
    let (a, b) = sites(&["vms/x"]).await;
    for _ in 0..6 {
        b.pull(&a).await;
    }
    let all = b.snapshots("vms/x");
    pass(400 * 86_400).await;
    b.tidy().await;
    assert_eq!((b.snapshots("vms/x"), all.len()), (all.clone(), 6));
    b.keep_last(2, true).await.unwrap();
    b.tidy().await;
    assert_eq!(b.snapshots("vms/x"), all[4..]);
}

#[tokio::test(start_paused = true)]
async fn the_syncs_of_a_promoted_volume_expire_once_the_other_site_has_newer_data() {
    for has_lost_writes in [false, true] {
        let (a, b) = sites(&["vms/x"]).await;
        b.pull(&a).await;
        let first = b.snapshots("vms/x");
        if has_lost_writes {
            a.edit(|tx| damage::after_recovery(tx, |_| true, |_| AttachEpoch(0)));
        }
        b.pull(&a).await;
        a.act(Demote, "vms/x", false).await.unwrap();
        b.take_over(&a, "vms/x").await.unwrap();
        pass(30 * 86_400).await;
        b.tidy().await;
        assert_eq!(b.snapshots("vms/x").len(), 3, "the other site has nothing newer yet");
        for _ in 0..2 {
            assert_eq!(full_copies(&a.pull(&b).await), 0);
        }
        pass(3600).await;
        b.tidy().await;
        assert_eq!(b.snapshots("vms/x"), if has_lost_writes { first } else { vec![] });
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_follows_a_promotion_and_brings_new_volumes_home() {
    let (a, b) = sites(&["vms/root"]).await;
    let policies = async |site: &Site| {
        let all = site.policies().await;
        Vec::from_iter(all.into_iter().map(|policy| policy.spec.unwrap().name))
    };
    a.give_to_vm(&["vms/root"]).await;
    b.create("vms/local").await;
    b.pull(&a).await;
    a.act(Demote, "vms", false).await.unwrap();
    b.take_over(&a, "vms").await.unwrap();
    for path in ["vms/data", "elsewhere"] {
        b.create(path).await;
    }
    b.give_to_vm(&["vms/data"]).await;
    b.tidy().await;
    assert_eq!(policies(&b).await, ["dr.from-other"]);
    assert_eq!(b.mirror("vms/data").await.group, b.mirror("vms/root").await.group);

    a.pull(&b).await;
    b.act(Demote, "vms", false).await.unwrap();
    a.take_over(&b, "vms").await.unwrap();
    let arrived = ["vms/data", "vms/local", "elsewhere"].map(|path| a.mds.core.volume_at(path));
    assert_eq!(arrived.map(|found| found.is_ok()), [true, false, false]);
    assert_eq!(a.mirror("vms/data").await.role(), MirrorRole::Primary);
    b.pull(&a).await;
    b.tidy().await;
    assert_eq!((policies(&a).await, policies(&b).await), (vec!["dr".to_owned()], vec![]));
}

#[tokio::test(start_paused = true)]
async fn status_and_a_failover_name_the_disk_of_a_vm_that_is_not_mirrored() {
    let (a, b) = sites(&["vms/root", "data", "unrelated"]).await;
    let unmirrored = async |site: &Site| {
        site.problems().await;
        site.mds.mirror_views.inventory().facts[0].unmirrored.clone()
    };
    let skipped = |reply: m::ChangeMirrorsReply| {
        let skipped = reply.changes.into_iter().filter(|change| !change.skipped.is_empty());
        Vec::from_iter(skipped.map(|change| change.mirror.unwrap().path))
    };
    a.give_to_vm(&["vms/root"]).await;
    assert!(unmirrored(&a).await.is_empty());
    b.pull(&a).await;
    a.give_to_vm(&["data"]).await;
    assert_eq!(unmirrored(&a).await, ["data"]);
    b.pull(&a).await;
    assert_eq!(unmirrored(&b).await, ["data at other"]);
    assert!(b.mirror("vms/root").await.detail.contains("not mirrored: data"));
    assert_eq!(skipped(a.act(Demote, "vms/root", false).await.unwrap()), ["data"]);
    assert_eq!(skipped(b.take_over(&a, "vms/root").await.unwrap()), ["data"]);
}

#[tokio::test(start_paused = true)]
async fn one_policy_takes_snapshots_and_mirrors_and_each_part_ends_by_itself() {
    let (a, b) = sites(&["vms/x"]).await;
    b.pull(&a).await;
    let state = a.mirror("vms/x").await.state();
    let only_mirror = a.policies().await.remove(0).spec.unwrap();
    let pause = a.change_policy(m::PolicySpec { paused: true, ..only_mirror.clone() }, true).await;
    assert!(pause.unwrap_err().to_string().contains("paused at its peer"));

    let keep_snapshots = Some(message!(Keep { last: 1 }));
    let both = m::PolicySpec { keep_snapshots, cron: "0 2 * * *".into(), ..only_mirror };
    assert_ne!(a.change_policy(both.clone(), false).await.unwrap().next_due_unix_ms, 0);
    let paused = m::PolicySpec { paused: true, ..both.clone() };
    assert_eq!(a.change_policy(paused, false).await.unwrap().mirrored, 1);
    assert_eq!(a.mirror("vms/x").await.state(), state);
    let remove = m::DeletePolicyRequest { name: "dr".into(), confirm: false };
    let refusal = a.mds.policies.delete_policy(None, remove).await.unwrap_err();
    assert_eq!(refusal.to_string(), "1 volume would no longer be mirrored: vms/x");

    let only_snapshots = m::PolicySpec { mirror: None, ..both };
    let refusal = a.change_policy(only_snapshots.clone(), false).await.unwrap_err();
    assert_eq!(refusal.to_string(), "1 volume would no longer be mirrored: vms/x");
    assert_ne!(a.change_policy(only_snapshots, true).await.unwrap().next_due_unix_ms, 0);
    assert_eq!(a.stat("vms/x").await.mirror_role(), m::MirrorRole::Unspecified);
}
