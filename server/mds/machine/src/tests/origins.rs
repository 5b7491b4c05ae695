//! Restored volumes adopt disk ids.

use crate::attach::AttachWay;
use crate::command::{Command, Envelope};
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::Consistency::Detached;
use crate::test_machine::{GIB, TestMachine, tool};
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::origins;
use crate::volumes::origins::LIVE;
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSnapshotId};
use ogee_common::owner::{DiskId, Origin};
use ogee_proto::MdsErrorKind::{self, Attached, InUse};

const OLD: DiskId = DiskId { cluster: 0xdead, volume: VolumeId(9), snapshot: None };

fn origin(disk: DiskId) -> Origin {
    Origin { disk, backup: 1, earlier: vec![], known_as: disk }
}

fn restore(b: &mut TestMachine, path: &str, from: DiskId) -> VolumeId {
    let volume = b.create(path, GIB).unwrap().id;
    b.run(Command::SetOrigin { volume, snapshot: LIVE, origin: origin(from) }).unwrap();
    volume
}

fn adopt(b: &mut TestMachine, volume: VolumeId, disk: DiskId) -> Result<(), MdsErrorKind> {
    b.run(Command::AdoptDisk { volume, disk }).map(drop).map_err(|refusal| refusal.kind())
}

fn native(b: &TestMachine, disk: DiskId) -> Option<DiskId> {
    b.read(|tx| origins::native(tx, disk))
}

#[test]
fn a_disk_id_passes_only_to_a_copy_and_only_when_its_holder_is_gone() {
    let b = &mut TestMachine::with_pool(1);
    let outsider = b.create("outsider", GIB).unwrap();
    let [first, second] = ["first", "second"].map(|path| restore(b, path, OLD));
    assert_eq!((native(b, OLD), adopt(b, outsider.id, OLD)), (None, Err(InUse)));
    assert_eq!(adopt(b, first, DiskId { cluster: 1, ..OLD }), Err(InUse));
    assert_eq!([first, first, second].map(|id| adopt(b, id, OLD)), [Ok(()), Ok(()), Err(InUse)]);
    b.delete("first").unwrap();
    assert_eq!(native(b, OLD).unwrap().volume, first, "deleted, and not foreign");
    adopt(b, second, OLD).unwrap();
    assert_eq!(b.row(OLD.selector().path.as_str()).0, second);

    let own = DiskId { cluster: outsider.cluster, volume: outsider.id, snapshot: None };
    let copy = restore(b, "copy", own);
    assert_eq!(adopt(b, copy, own), Err(InUse));
    b.delete("outsider").unwrap();
    adopt(b, copy, own).unwrap();
    assert_eq!(native(b, own).unwrap().volume, copy);
}

#[test]
fn the_id_of_a_lost_snapshot_never_means_a_new_one() {
    let b = &mut TestMachine::with_pool(1);
    let volume = restore(b, "a", OLD);
    let old = |id| DiskId { snapshot: Some(id), ..OLD };
    let [snapshot, new] =
        ["s", "new"].map(|name| b.snapshot("a", Some(name), Detached).unwrap().id);
    let had = old(VolumeSnapshotId(7));
    b.run(Command::SetOrigin { volume, snapshot, origin: origin(had) }).unwrap();
    adopt(b, volume, OLD).unwrap();
    assert_eq!(native(b, had).unwrap().snapshot, Some(snapshot));
    assert_eq!(native(b, old(new)), None);
}

#[test]
fn no_guest_from_before_an_adoption_gets_the_volume() {
    let b = &mut TestMachine::with_pool(1);
    let volume = restore(b, "a", OLD);
    let epoch = b.attach("a", 1);
    assert_eq!(adopt(b, volume, OLD), Err(Attached));
    b.run(Command::DetachVolume { volume, epoch, unclean: false }).unwrap();
    let command = Command::AdoptDisk { volume, disk: OLD };
    b.apply(&Envelope { request: None, caller: None, now_unix_ms: 1 << 40, command }).unwrap();
    for saved in 0..10 {
        let way = AttachWay::Open { ends: None, cancels: None, boot: Some(AttachEpoch(saved)) };
        let volume = VolumeSelector::Number(volume);
        let restored = b.run(Command::AttachVolume { volume, applicant: tool(2), way });
        assert_eq!(restored, Err(CommandRefusal::StaleGuest));
    }
}
