//! How metadata notices that it is older than the cluster.

use crate::cluster::rows::{MetadataVersion, OutdatedRow};
use crate::cluster::version::{current, knows};
use crate::command::Command;
use crate::placement::moves::{ReplicaStatus, replica_status};
use crate::refusal::CommandRefusal;
use crate::test_machine::{GIB, TestMachine, register, registration};
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};
use proptest::prelude::*;

/// What happens to the metadata.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// Another node, or the same one again, comes to lead.
    Lead,
    /// A command changes something.
    Change,
    /// A chunkserver is told a version.
    Tell,
}

fn events(max: usize) -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(
        prop_oneof![Just(Event::Lead), Just(Event::Change), Just(Event::Tell)],
        0..max,
    )
}

/// Carries events out; the tags say which branch of history it is. Returns the versions that were
/// told.
fn live(bench: &mut TestMachine, events: &[Event], branch: u8) -> Vec<MetadataVersion> {
    let mut issued = vec![];
    for event in events {
        match event {
            Event::Lead => {
                let mut tag = [branch; 16];
                tag[0] = u8::try_from(bench.log.len()).expect("few");
                bench.run(Command::BeginLead { tag }).expect("begins");
            }
            Event::Change => {
                let path = format!("v{}", bench.log.len());
                bench.create(&path, GIB).expect("a volume");
            }
            Event::Tell => issued.push(bench.read(current)),
        }
    }
    issued
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn metadata_knows_its_own_history_and_nothing_behind_its_end(
        before in events(12), lost in events(12), after in events(12),
    ) {
        // Two copies of the same metadata: one continues, the other is put back in its place later.
        let mut original = TestMachine::with_pool(1);
        let mut restored = TestMachine::with_pool(1);
        for bench in [&mut original, &mut restored] {
            bench.run(Command::BeginLead { tag: [9; 16] }).expect("begins");
        }
        let old = live(&mut original, &before, 1);
        prop_assert_eq!(&old, &live(&mut restored, &before, 1));
        let end = original.read(current);
        let new = live(&mut original, &lost, 1);
        for issued in old.iter().chain(&new) {
            prop_assert!(original.read(|tx| knows(tx, issued)), "{:?}", issued);
        }
        // A node that starts with the copy leads anew before anybody asks it.
        restored.run(Command::BeginLead { tag: [2; 16] }).expect("begins");
        live(&mut restored, &after, 2);
        for issued in &old {
            prop_assert!(restored.read(|tx| knows(tx, issued)), "{:?}", issued);
        }
        for issued in new.iter().filter(|issued| **issued != end) {
            prop_assert!(!restored.read(|tx| knows(tx, issued)), "{:?}", issued);
        }
    }
}

#[test]
fn outdated_metadata_gives_no_numbers_out() {
    let mut bench = TestMachine::with_pool(1);
    bench.run(Command::BeginLead { tag: [1; 16] }).expect("begins");
    bench.create("a", GIB).expect("a volume");
    let epoch = bench.attach("a", 7);
    let chunkserver = ChunkserverId(2);
    let known = bench.read(current);
    bench.run(Command::NoteOutdated { chunkserver, seen: known }).expect("done");
    bench.create("b", GIB).expect("a version of its own history changes nothing");
    let seen = MetadataVersion { revision: known.revision + 100, ..known };
    bench.run(Command::NoteOutdated { chunkserver, seen }).expect("noted");
    let refused = CommandRefusal::Outdated { chunkserver };
    assert_eq!(bench.create("c", GIB).expect_err("refused"), refused);
    assert_eq!(bench.delete("b").expect_err("refused"), refused);
    assert_eq!(bench.try_attach("b", 8).expect_err("refused"), refused);
    assert_eq!(bench.run(register(registration(9))).expect_err("refused"), refused);
    let volume = bench.row("a").0;
    bench.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("a guest may end");
    assert_eq!(bench.read(|tx| Ok(tx.get::<OutdatedRow>(&())?)).expect("a row").seen, seen);
}

#[test]
fn only_what_was_seen_to_be_replaced_is_retired() {
    let mut bench = TestMachine::with_pool(1);
    let chunkserver = ChunkserverId(3);
    let copyset = CopysetId(1);
    let of = |bench: &TestMachine, replica| {
        bench.read(|tx| replica_status(tx, copyset, ReplicaId(replica)))
    };
    assert_eq!((of(&bench, 3), of(&bench, 77)), (ReplicaStatus::Needed, ReplicaStatus::Unknown));
    let delete =
        |replica| Command::DeleteOrphan { chunkserver, copyset, replica: ReplicaId(replica) };
    let needed = CommandRefusal::ReplicaNeeded { copyset, replica: ReplicaId(3) };
    assert_eq!(bench.run(delete(3)).expect_err("refused"), needed);
    bench.run(delete(77)).expect("an operator may");
    assert_eq!(of(&bench, 77), ReplicaStatus::Retired);
}
