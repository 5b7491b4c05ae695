//! The rows of VMs, and how a state volume follows its VM's first disk.

use crate::command::Command;
use crate::test_machine::{GIB, TestMachine};
use crate::vms::rows::{RestartAttempt, VmDestination, VmPhase, VmPlacement, VmRestartRow};
use crate::vms::{self, VmCommand};
use ogee_common::id::VolumeId;
use ogee_common::name::{Labels, STATE_IN_LABEL, STATE_OF_LABEL};
use ogee_common::owner::{Owner, OwnerKind};

pub(super) fn golden_row() -> VmRestartRow {
    let placement = VmPlacement {
        host: "h".into(),
        boot: "b".into(),
        phase: VmPhase::Starting { attempt: 7 },
        disks: vec![VolumeId(3)],
        memory_bytes: 1000,
    };
    let attempt = RestartAttempt { host: "h".into(), unix_ms: 1000, failure: Some("f".into()) };
    let destination = Some(VmDestination { host: "d".into(), boot: "c".into() });
    VmRestartRow { placement: Some(placement), destination, attempts: vec![attempt] }
}

pub(super) fn golden_commands() -> [Command; 2] {
    [set_restart(VolumeId(2), true), update(VolumeId(2), VmRestartRow::default(), golden_row())]
}

fn set_restart(volume: VolumeId, is_on: bool) -> Command {
    Command::Vm(VmCommand::SetRestart { volume, is_on }.into())
}

fn update(volume: VolumeId, old: VmRestartRow, new: VmRestartRow) -> Command {
    Command::Vm(VmCommand::Update { volume, old: old.into(), new: new.into() }.into())
}

fn hand_over(bench: &mut TestMachine, path: &str, vm: &str) {
    let to = Some(Owner { kind: OwnerKind::Vm, id: vm.into(), name: vm.into() });
    bench.run(Command::HandOverVolume { path: path.into(), to, only_if_free: false }).unwrap();
}

/// Makes `state` the state volume of a VM whose first disk is `disk`.
pub(super) fn link(bench: &mut TestMachine, disk: &str, state: &str) {
    for (path, label, other) in [(disk, STATE_IN_LABEL, state), (state, STATE_OF_LABEL, disk)] {
        hand_over(bench, path, "vm");
        let other = bench.row(other).0;
        let id = bench.read(|tx| crate::mirrors::selection::disk_of(tx, other));
        let set = Labels::from([(label.to_owned(), id.to_string())]);
        let command = Command::SetLabels { path: path.into(), snapshot: None, set, remove: vec![] };
        bench.run(command).unwrap();
    }
}

#[test]
fn an_update_that_was_planned_on_another_row_is_ignored() {
    let mut bench = TestMachine::with_pool(1);
    let id = bench.create("state", GIB).unwrap().id;
    let row = |bench: &TestMachine| bench.read(|tx| Ok(tx.get::<VmRestartRow>(&id)?));
    let grant = || update(id, VmRestartRow::default(), golden_row());
    bench.run(grant()).unwrap();
    assert_eq!(row(&bench), None, "the restart is off");
    bench.run(set_restart(id, true)).unwrap();
    bench.run(grant()).unwrap();
    bench.run(update(id, VmRestartRow::default(), VmRestartRow::default())).unwrap();
    assert_eq!(row(&bench), Some(golden_row()));
    bench.run(set_restart(id, true)).unwrap();
    assert_eq!(row(&bench), Some(VmRestartRow { attempts: vec![], ..golden_row() }));
    bench.delete("state").unwrap();
    assert_eq!(row(&bench), None);
}

#[test]
fn a_state_volume_follows_only_a_disk_of_its_own_vm() {
    let mut bench = TestMachine::with_pool(1);
    let disk = bench.create("disk", GIB).unwrap().id;
    bench.create("state", GIB).unwrap();
    link(&mut bench, "disk", "state");
    let followed = |bench: &TestMachine| {
        let (_, state) = bench.row("state");
        bench.read(|tx| vms::first_disk(tx, &state)).map(|(id, _)| id)
    };
    assert_eq!(followed(&bench), Some(disk));
    hand_over(&mut bench, "disk", "another");
    assert_eq!(followed(&bench), None);
}
