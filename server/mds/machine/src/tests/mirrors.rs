//! Rules of mirrors that one site can show. The tests of `ogee-mds` run two sites together.

use crate::access::rows::{Pairing, PeerKeysRow, PeerRow};
use crate::command::{Command, Envelope};
use crate::layers::rows::LayerRow;
use crate::mirrors;
use crate::mirrors::commands::MirrorCommand;
use crate::mirrors::damage;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::roles::{ChangedGroup, ChangedMirror, RoleChange};
use crate::mirrors::rows::{
    MirrorRow, MirrorTerms, PointHealth, SecondaryHead, SourceTemplate, SourceVolume, SyncHeader,
    TemplateRow,
};
use crate::mirrors::syncs::NewSync;
use crate::mirrors::templates;
use crate::mirrors::{by_disk, last_sync};
use crate::outcome::{BegunSync, CommandOutcome, SyncCopy};
use crate::placement::salvage::SalvageCommand;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::SnapshotRow;
use crate::test_machine::{GIB, TestMachine, tool};
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::replacement::StagedContent;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::{Step, test_machine};
use ogee_common::id::{AttachEpoch, CopysetId, PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::name::{REHEARSAL_LABEL, staging_path};
use ogee_common::owner::DiskId;
use ogee_disk::meta::{Durability, MetaStore};
use ogee_proto::access::PeerKey;
use ogee_proto::mds::VolumeFilter;

const PEER: PeerId = PeerId(7);
const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;

fn edit<T>(b: &TestMachine, change: impl FnOnce(&mut Tx<'_>) -> Step<T>) -> T {
    let mut tx = Tx::new(&*b.store);
    let result = change(&mut tx).unwrap();
    b.store.write(tx.into_batch(), Durability::Deferred).unwrap();
    b.shared.load_resident().unwrap();
    result
}

/// A site with two copysets that is paired with [`PEER`].
fn site() -> TestMachine {
    let b = TestMachine::with_pool(2);
    let own = PeerKey::generate();
    let current = Some(Pairing { theirs: own.public(), introduced_by: own.public(), own });
    edit(&b, |tx| {
        tx.put(&PEER, &PeerRow::default());
        tx.put(&PEER, &PeerKeysRow { current, next: None });
        Ok(())
    });
    b
}

fn run(b: &mut TestMachine, command: MirrorCommand) -> CommandOutcome {
    let command = Command::Mirror(command.into());
    b.apply(&Envelope { now_unix_ms: NOW_MS, request: None, caller: None, command }).unwrap()
}

fn disk(number: u64) -> DiskId {
    DiskId { cluster: 2, volume: VolumeId(number), snapshot: None }
}

/// The peer's volume with this number, offered as a full copy.
fn source(number: u64, path: &str) -> SourceVolume {
    SourceVolume {
        disk: disk(number),
        path: path.into(),
        tenant: None,
        pool: "p".into(),
        size_bytes: GIB,
        options: VolumeOptionsRow::default(),
        labels: [].into(),
        owner: None,
        hosts: vec![],
        terms: MirrorTerms::default(),
        generation: 0,
        snapshot: 100,
        base: 0,
        base_snapshot: 0,
        went_back: false,
        templates: vec![],
    }
}

/// The peer's volume with this number, as a clone of a snapshot of its volume 9.
fn clone_of_template(number: u64) -> SourceVolume {
    let id = DiskId { snapshot: Some(VolumeSnapshotId(50)), ..disk(9) };
    let template = SourceTemplate { id, disk: disk(9), name: None, size_bytes: GIB, snapshot: 50 };
    SourceVolume { templates: vec![template], ..source(number, &format!("clone-{number}")) }
}

/// Begins a sync of one volume, whose number is also its group. The `point` is also the holder.
fn begin(b: &mut TestMachine, point: u64, source: &SourceVolume, running: &[u64]) -> BegunSync {
    let known = b.read(|tx| by_disk(tx, PEER, source.disk));
    let header = SyncHeader {
        peer: PEER,
        group: source.disk.volume.0,
        point,
        unix_ms: NOW_MS,
        offer_unix_ms: NOW_MS,
        date: "today".into(),
    };
    let sync = NewSync {
        holder: point,
        header,
        volumes: vec![source.clone()],
        expected: known.iter().map(|(_, row)| (source.disk, row.current())).collect(),
        following: known.iter().map(|(id, _)| *id).collect(),
        running: running.iter().copied().collect(),
    };
    match run(b, MirrorCommand::Begin(sync.into())) {
        CommandOutcome::MirrorSync(begun) => begun,
        other => panic!("{other:?}"),
    }
}

fn begin_copy(b: &mut TestMachine, point: u64, source: &SourceVolume) -> SyncCopy {
    match begin(b, point, source, &[]) {
        BegunSync::Copy { copies, .. } => copies[0],
        other => panic!("{other:?}"),
    }
}

fn commit(b: &mut TestMachine, holder: u64) {
    run(b, MirrorCommand::Commit { holder, stats: Default::default() });
}

fn sync(b: &mut TestMachine, point: u64, source: &SourceVolume) -> VolumeId {
    let copy = begin_copy(b, point, source);
    commit(b, point);
    copy.volume
}

fn mirror(b: &TestMachine, id: VolumeId) -> MirrorRow {
    b.read(|tx| mirrors::of(tx, id))
}

fn change(b: &mut TestMachine, volume: VolumeId, change: RoleChange) {
    let members = vec![ChangedMirror { volume, role: mirror(b, volume).role, point: None }];
    let groups = vec![ChangedGroup { point: 77, members }];
    run(b, MirrorCommand::Change { change, groups });
}

fn points(b: &TestMachine, id: VolumeId) -> Vec<(u64, PointHealth)> {
    mirror(b, id).points.iter().map(|point| (point.id, point.health)).collect()
}

#[test]
fn a_salvage_damages_only_the_secondaries_with_data_in_its_copysets() {
    let mut b = site();
    let [hit, spared] = [1, 2].map(|n: u32| {
        let source = source(n.into(), &n.to_string());
        let volume = begin_copy(&mut b, n.into(), &source).volume;
        b.run(test_machine::open(VolumeSelector::Number(volume), n.into(), None)).unwrap();
        b.allocate(&source.path, 0, n).unwrap();
        commit(&mut b, n.into());
        volume
    });
    let copysets = [CopysetId(1)].into();
    b.run(Command::Salvage(SalvageCommand::AcceptOlder { copysets })).unwrap();
    let state = |id| (mirror(&b, id).head, points(&b, id));
    assert_eq!(state(hit), (SecondaryHead::Dirty, vec![(1, PointHealth::Damaged)]));
    assert_eq!(state(spared), (SecondaryHead::Clean, vec![(2, PointHealth::Good)]));
}

#[test]
fn after_a_recovery_a_secondary_falls_back_only_if_its_last_sync_is_gone() {
    for (is_gone, left) in [(false, (2, PointHealth::Doubtful)), (true, (1, PointHealth::Damaged))]
    {
        let mut b = site();
        let id = sync(&mut b, 1, &source(1, "x"));
        sync(&mut b, 2, &SourceVolume { base: 1, ..source(1, "x") });
        let (_, last) = b.read(|tx| last_sync(tx, id)).unwrap();
        let is_deleted = |row: &SnapshotRow| is_gone && *row == last;
        edit(&b, |tx| damage::after_recovery(tx, is_deleted, |_| AttachEpoch(0)));
        assert_eq!(points(&b, id), [left]);
    }
}

#[test]
fn a_secondary_refuses_migrations_adoptions_and_restores() {
    let mut b = site();
    let volume = sync(&mut b, 1, &source(1, "x"));
    let staged = StagedContent {
        volume,
        path: staging_path("x", None),
        base: None,
        size_bytes: GIB,
        backup: None,
        placements: vec![],
    };
    for command in [
        Command::BeginMigration { volume, to: tool(9), boot: None, replaces: None },
        Command::AdoptDisk { volume, disk: disk(5) },
        Command::StageContent(staged),
    ] {
        let refusal = MirrorRefusal::IsSecondary { path: "x".into() };
        assert_eq!(b.run(command), Err(CommandRefusal::Mirror(refusal)));
    }
}

#[test]
fn stopping_a_mirror_drops_a_partial_sync_but_never_disturbs_a_guest() {
    let stop = || RoleChange::Stop { accept_damage: false };
    let mut b = site();
    let secondary = sync(&mut b, 1, &source(1, "secondary"));
    let (_, whole) = b.read(|tx| last_sync(tx, secondary)).unwrap();
    begin_copy(&mut b, 2, &SourceVolume { base: 1, ..source(1, "secondary") });
    change(&mut b, secondary, stop());
    let head = b.row("secondary").1.layer;
    assert_eq!(b.read(|tx| Ok(tx.expect::<LayerRow>(&head)?.parent)), Some(whole.as_parent()));

    let primary = sync(&mut b, 3, &source(2, "primary"));
    change(&mut b, primary, RoleChange::Promote { accept_damage: false });
    b.attach("primary", 5);
    let before = b.row("primary");
    change(&mut b, primary, stop());
    assert_eq!(b.row("primary"), before);
    assert_eq!(b.read(|tx| Ok(tx.all::<MirrorRow>()?)), []);
}

#[test]
fn a_demoted_volume_that_follows_its_own_last_point_shares_it_and_uses_up_the_consent() {
    let mut b = site();
    let id = sync(&mut b, 1, &source(1, "x"));
    change(&mut b, id, RoleChange::Promote { accept_damage: false });
    change(&mut b, id, RoleChange::Demote { takes: false });
    let demoted = MirrorRow { may_be_replaced: true, ..mirror(&b, id) };
    edit(&b, |tx| {
        tx.put(&id, &demoted);
        Ok(())
    });
    let last = *demoted.points.last().unwrap();
    assert!(!last.is_shared);
    let unchanged = SourceVolume { base: last.id, ..source(1, "x") };
    assert_eq!(begin(&mut b, last.id, &unchanged, &[]), BegunSync::Unchanged(vec![id]));
    let row = mirror(&b, id);
    assert!(row.is_secondary() && row.points[0].is_shared && !row.may_be_replaced, "{row:?}");
}

#[test]
fn a_secondary_follows_the_labels_of_its_source_and_takes_a_spare_name() {
    let mut b = site();
    b.create("x", GIB).unwrap();
    let labels: ogee_common::name::Labels = [("team".into(), "db".into())].into();
    let id = sync(&mut b, 1, &SourceVolume { labels: labels.clone(), ..source(1, "x") });
    assert_eq!(b.row(&format!("x.mirror-{}", id.0)).1.labels, labels);
}

#[test]
fn no_policy_selects_a_staging_volume_or_a_rehearsal() {
    let mut b = site();
    let ordinary = b.create("x", GIB).unwrap().id;
    b.create(&staging_path("x", None), GIB).unwrap();
    b.create("rehearsed", GIB).unwrap();
    let set = [(REHEARSAL_LABEL.into(), "r".into())].into();
    b.run(Command::SetLabels { path: "rehearsed".into(), snapshot: None, set, remove: vec![] })
        .unwrap();
    let filter = Some(VolumeFilter::default());
    let peer = b.read(|tx| Ok(tx.expect::<PeerRow>(&PEER)?)).name;
    let spec = crate::test_machine::mirror_policy("all", &peer, &[]);
    b.run(crate::test_machine::create_policy(ogee_proto::mds::PolicySpec { filter, ..spec }))
        .unwrap();
    let mirrored = b.read(|tx| Ok(tx.all::<MirrorRow>()?));
    assert_eq!(Vec::from_iter(mirrored.into_iter().map(|(id, _)| id)), [ordinary]);
}

#[test]
fn a_state_volume_is_mirrored_with_the_first_disk_of_its_vm() {
    let mut b = site();
    let [disk, state] = ["disk", "state"].map(|path| b.create(path, GIB).unwrap().id);
    let peer = b.read(|tx| Ok(tx.expect::<PeerRow>(&PEER)?)).name;
    let spec = crate::test_machine::mirror_policy("one", &peer, &[disk]);
    b.run(crate::test_machine::create_policy(spec)).unwrap();
    let mirrored = |b: &TestMachine| {
        Vec::from_iter(b.read(|tx| Ok(tx.all::<MirrorRow>()?)).into_iter().map(|(id, _)| id))
    };
    assert_eq!(mirrored(&b), [disk]);
    super::vms::link(&mut b, "disk", "state");
    assert_eq!(mirrored(&b), [disk, state]);
}

#[test]
fn an_interrupted_first_sync_of_a_clone_still_builds_on_its_template() {
    let mut b = site();
    sync(&mut b, 1, &clone_of_template(1));
    for point in [2, 3] {
        assert_eq!(begin_copy(&mut b, point, &clone_of_template(1)).base, 50);
    }
}

#[test]
fn a_template_belongs_to_the_group_that_has_resumed_its_copy() {
    let mut b = site();
    let carrier = begin_copy(&mut b, 1, &clone_of_template(1)).volume;
    assert_eq!(begin_copy(&mut b, 2, &clone_of_template(2)).volume, carrier);
    assert_eq!(begin(&mut b, 3, &clone_of_template(1), &[2]), BegunSync::Waits);
}

#[test]
fn a_partial_or_unused_template_is_kept_for_a_day() {
    let mut b = site();
    let times = [NOW_MS + DAY_MS - 1, NOW_MS + DAY_MS + 1];
    let carrier = begin_copy(&mut b, 1, &clone_of_template(1)).volume;
    assert_eq!(
        times.map(|now| b.read(|tx| templates::abandoned(tx, now))),
        [vec![], vec![carrier]]
    );
    commit(&mut b, 1);
    let ((snapshot, _), _) = b.read(|tx| Ok(tx.all::<TemplateRow>()?)).remove(0);
    let is_unused = |now| b.read(|tx| templates::is_unused(tx, snapshot, PEER, now));
    assert_eq!(times.map(is_unused), [false, true]);
}

#[test]
fn a_template_joins_the_volume_that_it_came_from_only_while_that_is_a_secondary() {
    for is_promoted in [false, true] {
        let mut b = site();
        let home = sync(&mut b, 1, &source(9, "golden"));
        if is_promoted {
            change(&mut b, home, RoleChange::Promote { accept_damage: false });
        }
        let carrier = sync(&mut b, 2, &clone_of_template(1));
        assert_eq!(b.read(|tx| Ok(tx.has::<VolumeRow>(&carrier)?)), is_promoted);
    }
}
