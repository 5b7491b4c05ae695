//! Clones that come and go leave nothing in the metadata but spans of deleted ids.
//! `OGEE_CLONE_CYCLES` sets their number (`make test-all ONLY=clone-cycles`).

use crate::command::Command;
use crate::layers;
use crate::layers::tasks;
use crate::snapshots::rows::Consistency;
use crate::test_machine::{GIB, TestMachine};
use ogee_common::id::{CopysetId, LayerId};

/// Clones that are made together, and then deleted in another order.
const BATCH: u64 = 10;

fn write_segment(bench: &mut TestMachine, path: &str, segment: u32, copyset: u32) {
    let epoch = bench.attach(path, 7);
    bench.allocate(path, segment, copyset).expect("placed");
    let volume = bench.row(path).0;
    bench.run(Command::DetachVolume { volume, epoch, unclean: false }).expect("detach");
}

fn do_tasks(bench: &mut TestMachine, copyset: CopysetId) {
    loop {
        let due = bench.read(|tx| tasks::of_copyset(tx, copyset));
        if due.is_empty() {
            return;
        }
        let done = due.into_iter().map(|(task, _)| (task, copyset)).collect();
        bench.run(Command::TasksDone { done }).expect("done");
    }
}

#[test]
fn clone_cycles_leave_the_metadata_as_it_was() {
    let cycles: u64 =
        std::env::var("OGEE_CLONE_CYCLES").map_or(300, |n| n.parse().expect("a number"));
    let mut bench = TestMachine::with_pool(2);
    bench.create("golden", 2 * GIB).expect("a volume");
    write_segment(&mut bench, "golden", 0, 1);
    let image = bench.snapshot("golden", Some("v1"), Consistency::Detached).expect("snapshot");
    let deleted = |bench: &TestMachine| bench.read(|tx| layers::deleted(tx, LayerId(0), 9));
    let mut first_rows = None;
    for batch in 1..=cycles / BATCH {
        let before = deleted(&bench);
        let path = |n: u64| format!("job-{batch}-{}", n % BATCH);
        for n in 0..BATCH {
            bench.clone_of(&image, &path(n)).expect("a clone");
            write_segment(&mut bench, &path(n), 1, 2);
        }
        for n in 0..BATCH {
            bench.delete(&path(3 * n)).expect("deleted");
        }
        do_tasks(&mut bench, CopysetId(1));
        assert_eq!(deleted(&bench), before, "a copyset still has them");
        do_tasks(&mut bench, CopysetId(2));
        assert_eq!(deleted(&bench), [LayerId(2)..=LayerId(1 + batch * BATCH)]);
        let rows = bench.rows().len();
        assert_eq!(rows, *first_rows.get_or_insert(rows));
        // As after a checkpoint. The bench numbers its entries by the length of its log.
        bench.log.clear();
        bench.machine.applied.pos = None;
        ogee_disk::MetaStore::sync(&*bench.store).expect("sync");
    }
}
