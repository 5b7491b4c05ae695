//! A volume gets the content of another one, and stays itself.

use crate::access::commands::AccessCommand;
use crate::access::rows::{TenantRow, TenantUsage};
use crate::attach;
use crate::attach::taking;
use crate::command::Command;
use crate::layers::rows::LayerRow;
use crate::limits::FLATTEN_DEPTH;
use crate::outcome::VolumeInfo;
use crate::placement::topology::Registration;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::{Consistency, SnapshotRow};
use crate::test_machine::{
    GIB, TestMachine, create_pool, register, registration, set_tenant, tool, volume,
};
use crate::volumes::info;
use crate::volumes::replacement::{Replacement, StagedContent, is_fit_base, parent_base};
use crate::volumes::rows::{DeletedSnapshotRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::trash::TrashCommand;
use ogee_common::id::{ChunkserverId, VolumeSnapshotId};
use ogee_common::owner::{Owner, OwnerKind};
use ogee_proto::MdsErrorKind as Kind;

pub(super) fn replace(
    b: &mut TestMachine,
    path: &str,
    source: &str,
) -> Result<VolumeInfo, CommandRefusal> {
    let wanted = Replacement {
        volume: b.row(path).0,
        source: b.row(source).0,
        name: "backup".into(),
        size_bytes: b.row(source).1.size_bytes,
        keep_ms: Some(1000),
    };
    volume(b.run(Command::ReplaceContent(wanted)))
}

/// Stages `PATH.new`.
pub(super) fn stage(
    b: &mut TestMachine,
    path: &str,
    base: Option<VolumeSnapshotId>,
    size_bytes: u64,
) -> Result<VolumeInfo, CommandRefusal> {
    let wanted = StagedContent {
        volume: b.row(path).0,
        path: format!("{path}.new"),
        base,
        size_bytes,
        backup: None,
        placements: vec![],
    };
    volume(b.run(Command::StageContent(wanted)))
}

fn detach(b: &mut TestMachine, path: &str) {
    let (volume, row) = b.row(path);
    b.run(Command::DetachVolume { volume, epoch: row.epoch, unclean: false }).unwrap();
}

fn assign(b: &mut TestMachine, path: &str) {
    let assign = AccessCommand::Assign { path: path.into(), add: vec!["h".into()], remove: vec![] };
    b.run(Command::Access(assign)).unwrap();
}

fn own(b: &mut TestMachine, path: &str) -> VolumeInfo {
    let to = Some(Owner { kind: OwnerKind::Vm, id: "1".into(), name: "web".into() });
    volume(b.run(Command::HandOverVolume { path: path.into(), to, only_if_free: true })).unwrap()
}

fn with_tenant() -> TestMachine {
    let mut b = TestMachine::with_pool(1);
    b.run(Command::Access(set_tenant("t", [None; 3]))).unwrap();
    b
}

#[test]
fn only_the_content_changes_and_the_trash_can_undo_that() {
    let mut b = with_tenant();
    b.create("t/a", 2 * GIB).unwrap();
    assign(&mut b, "t/a");
    let before = own(&mut b, "t/a");
    let source = b.create("t/new", GIB).unwrap();
    b.attach("t/new", 1);
    let filler = b.attach("t/new", 1);
    b.allocate("t/new", 0, 1).unwrap();
    detach(&mut b, "t/new");

    let after = replace(&mut b, "t/a", "t/new").unwrap();
    assert_eq!((after.id, after.owner, after.hosts), (before.id, before.owner, before.hosts));
    assert_eq!((after.layer, after.size_bytes), (source.layer, GIB));
    assert!(after.boot > before.boot && after.epoch > filler);
    assert!(b.read(|tx| taking::is_unfenced(tx, after.id)), "the filler is being fenced");
    assert!(!b.read(|tx| Ok(tx.has::<VolumeRow>(&source.id)?)));
    assert_eq!(b.read(|tx| Ok(tx.expect::<LayerRow>(&after.layer)?.volume)), after.id);
    assert_eq!(
        b.read(|tx| Ok(tx.expect::<TenantRow>(&"t".to_owned())?.used)),
        TenantUsage { bytes: GIB, volumes: 1, snapshots: 0, folders: 1 }
    );

    let (snapshot, kept) = b.read(|tx| Ok(tx.all::<DeletedSnapshotRow>()?)).remove(0);
    b.run(Command::Trash(TrashCommand::RecoverSnapshot { snapshot, name: String::new() })).unwrap();
    assert_eq!(b.rollback("t/a", &kept.name).unwrap().size_bytes, 2 * GIB);
    let grant = b.read(|tx| attach::commands::read_only(tx, "t/a", None));
    assert_eq!(grant.ancestry, [(before.layer, before.seq)]);
}

#[test]
fn a_volume_in_use_and_a_source_that_does_not_fit_are_refused() {
    let mut b = with_tenant();
    for path in ["a", "good", "attached", "owned", "assigned", "parent", "t/foreign"] {
        b.create(path, GIB).unwrap();
    }
    b.attach("attached", 1);
    own(&mut b, "owned");
    assign(&mut b, "assigned");
    let hidden = b.snapshot("parent", None, Consistency::Detached).unwrap();
    b.clone_of(&hidden, "clone").unwrap();
    for n in 4..=6 {
        b.run(register(Registration { pool: "q".into(), ..registration(n) })).unwrap();
    }
    b.run(create_pool("q", vec![(4..=6).map(ChunkserverId).collect()])).unwrap();
    for (path, pool, sector_bytes) in [("far", "q", 512), ("wide", "p", 4096)] {
        b.run(Command::CreateVolume {
            path: path.into(),
            size_bytes: GIB,
            create_parents: false,
            pool: pool.into(),
            options: VolumeOptionsRow { sector_bytes, ..Default::default() },
            labels: Default::default(),
        })
        .unwrap();
    }
    let refusal = |b: &mut TestMachine, source| replace(b, "a", source).unwrap_err().kind();
    for bad in ["a", "attached", "owned", "assigned", "parent", "t/foreign", "far", "wide"] {
        assert_eq!(refusal(&mut b, bad), Kind::InvalidArgument, "{bad}");
    }
    b.attach("a", 1);
    assert_eq!(refusal(&mut b, "good"), Kind::Attached);
    let volume = b.row("a").0;
    b.run(Command::BeginMigration { volume, to: tool(2), boot: None, replaces: None }).unwrap();
    detach(&mut b, "a");
    assert_eq!(refusal(&mut b, "good"), Kind::Attached);
}

#[test]
fn a_clone_stays_a_clone_however_often_it_is_restored() {
    let mut b = TestMachine::with_pool(1);
    b.create("template", GIB).unwrap();
    let template = b.snapshot("template", Some("v1"), Consistency::Detached).unwrap();
    b.clone_of(&template, "vm").unwrap();
    for _ in 0..2 * FLATTEN_DEPTH {
        let row = b.row("vm").1;
        let base = if b.read(|tx| is_fit_base(tx, row.layer)) {
            Some(b.snapshot("vm", None, Consistency::Detached).unwrap().id)
        } else {
            b.read(|tx| parent_base(tx, &row, GIB))
        };
        stage(&mut b, "vm", base, GIB).unwrap();
        let after = replace(&mut b, "vm", "vm.new").unwrap();
        assert_eq!(after.parent, "template@v1");
        assert!(after.depth < FLATTEN_DEPTH);
        for (snapshot, _) in b.read(|tx| Ok(tx.all::<DeletedSnapshotRow>()?)) {
            b.run(Command::Trash(TrashCommand::PurgeSnapshot { snapshot })).unwrap();
        }
    }
    b.run(Command::DeleteVolume { path: "vm".into(), takes: false }).unwrap();
    let left = b.read(|tx| Ok(tx.all::<SnapshotRow>()?));
    assert_eq!(left.iter().map(|(_, row)| row.clones).collect::<Vec<_>>(), [0]);
}

#[test]
fn a_clone_counts_once_however_many_layers_it_has_on_the_template() {
    let mut b = TestMachine::with_pool(1);
    b.create("template", GIB).unwrap();
    let template = b.snapshot("template", Some("v1"), Consistency::Detached).unwrap();
    b.clone_of(&template, "vm").unwrap();
    b.clone_of(&template, "other").unwrap();
    for path in ["vm", "vm", "template"] {
        stage(&mut b, path, Some(template.id), GIB).unwrap();
        replace(&mut b, path, &format!("{path}.new")).unwrap();
    }
    assert_eq!(b.read(|tx| Ok(tx.expect::<SnapshotRow>(&template.id)?.clones)), 4);
    assert_eq!(b.read(|tx| info::snapshots(tx, "template"))[0].clones, 2);
}

#[test]
fn a_flatten_covers_every_layer_that_a_restore_has_put_on_the_template() {
    let mut b = TestMachine::with_pool(1);
    b.create("template", GIB).unwrap();
    let template = b.snapshot("template", Some("v1"), Consistency::Detached).unwrap();
    b.clone_of(&template, "vm").unwrap();
    for _ in 0..2 {
        stage(&mut b, "vm", Some(template.id), GIB).unwrap();
        replace(&mut b, "vm", "vm.new").unwrap();
    }
    // Without data, a flatten ends at once.
    b.run(Command::FlattenVolume { path: "vm".into(), cancels: false }).unwrap();
    assert_eq!(b.read(|tx| Ok(tx.expect::<SnapshotRow>(&template.id)?.clones)), 0);
}

#[test]
fn a_tenant_at_its_quota_is_restored_but_does_not_grow() {
    let mut b = with_tenant();
    let quota = [Some(2 * GIB), Some(2), None];
    b.run(Command::Access(set_tenant("t", quota))).unwrap();
    b.create("t/a", GIB).unwrap();
    b.create("t/b", GIB).unwrap();
    assert_eq!(stage(&mut b, "t/a", None, 2 * GIB).unwrap_err().kind(), Kind::Limit);
    stage(&mut b, "t/a", None, GIB).unwrap();
    stage(&mut b, "t/b", None, GIB).unwrap();
    assert_eq!(stage(&mut b, "t/a.new", None, GIB).unwrap_err().kind(), Kind::Limit);
    replace(&mut b, "t/a", "t/a.new").unwrap();
    replace(&mut b, "t/b", "t/b.new").unwrap();
    assert_eq!(
        b.read(|tx| Ok(tx.expect::<TenantRow>(&"t".to_owned())?.used)),
        TenantUsage { bytes: 2 * GIB, volumes: 2, snapshots: 0, folders: 1 }
    );
}
