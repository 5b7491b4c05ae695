//! Full disks and bounded memory.

use crate::support;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::store::row::Row;
use ogee_chunkserver::store::{ChunkStore, ReadOutcome, SpaceState, StoreTuning};
use ogee_disk::meta::{KeyValue, RowSink};
use ogee_disk::{
    Batch, DataDir, DiskOp, Durability, MemStore, MetaStore, StoreError, StoreErrorKind, Table,
};
use ogee_proto::data::{Command, ReadHeader};
use ogee_raft::api::StateMachine;
use ogee_test_support::wait;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use support::neighbour::Neighbour;
use support::ops::{at, entry, open, with_pages, write, zero};
use support::replica::{Replica, tiny};
use support::run;
use support::world::COPYSET;

/// A file system that copies on write may refuse a write to reserved space.
#[test]
fn a_committed_entry_waits_for_space() {
    run(async {
        let mut replica = with_pages().await;
        replica.fail(DiskOp::Write, libc::ENOSPC, 3);
        replica.apply(&write(2, 4096, vec![8; 4096])).await;
        assert_eq!(replica.parts().process.counters.no_space_pauses.load(Ordering::Relaxed), 3);
        let read = replica.read_at(2, 0, 8192).await.expect("read");
        assert_eq!(read, [[7; 4096], [8; 4096]].concat());
        replica.check_no_leaks().await;
    });
}

#[test]
fn overwrites_go_on_when_the_pool_cannot_grow() {
    run(async {
        let mut replica = with_pages().await;
        replica.fill_pool().await;
        // Each process writes five times as many blocks as are free.
        for byte in 0..40 {
            if byte == 20 {
                replica.checkpoint().await;
                replica.kill().await;
            }
            let offset = (1 << 20) + u32::from(byte) * 13 * 512;
            let data = vec![byte; 64 << 10];
            let command = write(1, offset, data.clone());
            let reference = wait::watched("an overwrite", replica.append_and_apply(&command)).await;
            assert_eq!(reference, None, "a shadow write leaves the headroom alone");
            assert!(replica.read_at(1, offset, 64 << 10).await.expect("read") == data);
            assert_eq!(replica.parts().process.counters.no_space_pauses.load(Ordering::Relaxed), 0);
        }
        replica.faults.clear();
        replica.check_no_leaks().await;
    });
}

/// What ends the wait of an entry that has found no blocks.
#[derive(Clone, Copy, PartialEq)]
enum Relief {
    PoolGrows,
    NeighbourDiscards,
    ReplicaCloses,
}

#[test]
fn a_stalled_entry_holds_up_neither_reads_nor_other_copysets_nor_its_own_closing() {
    for relief in [Relief::PoolGrows, Relief::NeighbourDiscards, Relief::ReplicaCloses] {
        run(async {
            let mut replica = with_pages().await;
            let mut neighbour = Neighbour::of(&replica).await;
            neighbour.write_durably(vec![1; 128 << 10]).await;
            replica.fill_pool().await;
            let store = replica.store();
            let faults = Arc::clone(&replica.faults);
            let before = store.applied();
            let meanwhile = async move {
                wait::until_async("the entry to stall", || store.is_stalled()).await;
                let header = ReadHeader { at: at(1, 0, 4096), thin: None, chain: vec![] };
                let read = store.read(&header).await.expect("read").outcome;
                assert!(matches!(read, ReadOutcome::Data { bytes, .. } if bytes[..] == [7; 4096]));
                for byte in 0..6 {
                    neighbour.apply(write(1, 0, vec![byte; 128 << 10])).await;
                }
                assert_eq!(store.checkpoint().await.expect("checkpoint"), before);
                assert!(store.is_stalled());
                match relief {
                    Relief::PoolGrows => faults.clear(),
                    Relief::NeighbourDiscards => neighbour.apply(zero(1, 0, 4096)).await,
                    Relief::ReplicaCloses => store.stop_waiting(),
                }
                neighbour
            };
            let new_data = write(2, 0, vec![8; 4096]);
            let both = Box::pin(async { tokio::join!(replica.try_apply(&new_data), meanwhile) });
            let (reply, neighbour) = wait::watched("the entry to end", both).await;
            drop(neighbour);
            assert_eq!(reply.is_err(), relief == Relief::ReplicaCloses);
            assert!(!replica.store().is_stalled() && replica.store().fault().is_none());
            replica.faults.clear();
            if reply.is_err() {
                replica.reopen().await;
                replica.apply(&new_data).await;
            }
            assert_eq!(replica.read_at(2, 0, 4096).await.expect("read"), [8; 4096]);
            replica.check_no_leaks().await;
        });
    }
}

/// A metadata store that is full for a while.
struct FullMeta(MemStore, AtomicU64);

impl MetaStore for FullMeta {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>, StoreError> {
        self.0.scan(table, from, to, limit)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        if self.1.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok() {
            let source = Box::new(std::io::Error::from_raw_os_error(libc::ENOSPC));
            return Err(StoreError::new(StoreErrorKind::NoSpace, "write", source));
        }
        self.0.write(batch, durability)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.0.sync()
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<(), StoreError> {
        self.0.dump(tables, row)
    }
}

#[test]
fn a_checkpoint_waits_for_space() {
    run(async {
        let temp = tempfile::tempdir().expect("temp dir");
        let meta = Arc::new(FullMeta(MemStore::new(), AtomicU64::new(0)));
        let dir = DataDir::open(temp.path()).expect("dir");
        let process = ChunkStore::open(dir, meta.clone(), tiny(), &[].into()).expect("open");
        let mut machine = CopysetMachine::new(process.copyset(COPYSET));
        machine.load().await.expect("load");
        machine
            .apply(vec![entry(1, &open()), entry(2, &write(1, 0, vec![7; 4096]))])
            .await
            .expect("apply");
        meta.1.store(4, Ordering::Relaxed);
        let applied = machine.checkpoint().await.expect("checkpoint at last");
        assert_eq!(applied.pos.expect("a position").index, 2);
        assert_eq!(process.counters.no_space_pauses.load(Ordering::Relaxed), 4);
        assert_eq!(process.counters.checkpoints.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn a_disk_is_low_before_it_is_full_and_does_not_flap() {
    use SpaceState::{Available, Full, Low};
    let filling = [(400, Available), (399, Low), (100, Low), (99, Full)];
    let emptying = [(124, Full), (125, Low), (424, Low), (425, Available)];
    let mut state = Available;
    for (free, expected) in filling.into_iter().chain(emptying) {
        state = state.next(free, 100);
        assert_eq!(state, expected, "{free} bytes free");
    }
}

#[test]
fn a_flatten_pauses_while_any_replica_is_low_on_space() {
    run(async {
        let replica = Replica::new(tiny()).await;
        for (space, may) in [(SpaceState::Low, false), (SpaceState::Available, true)] {
            assert!(replica.store().note_copyset_space(space));
            assert_eq!(replica.store().may_flatten(false), may);
            assert!(replica.store().may_flatten(true), "a salvage continues");
        }
        assert!(replica.store().note_copyset_space(SpaceState::Full));
        assert!(!replica.store().may_flatten(true));
    });
}

#[test]
fn a_full_disk_takes_only_overwrites() {
    run(async {
        let tuning = StoreTuning { space_reserve_bytes: u64::MAX, ..tiny() };
        let mut replica = Replica::new(tuning).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![7; 8192])).await;
        let process = Arc::clone(&replica.parts().process);
        assert_eq!(process.refresh_space().expect("usage"), SpaceState::Full);
        let store = replica.store();
        assert!(!store.needs_space(&at(1, 0, 8192)), "an overwrite");
        assert!(!store.needs_space(&at(1, 512, 512)), "a part of a page");
        assert!(store.needs_space(&at(1, 4096, 8192)), "one new page");
        assert!(store.needs_space(&at(2, 0, 4096)), "a new version");
        assert!(store.needs_space(&at(1, 255 * 4096, 8192)), "other rows");
        replica.apply(&zero(1, 0, 4096)).await;
        assert!(store.needs_space(&at(1, 0, 4096)), "its block was freed");
        replica.checkpoint().await;
        drop((store, process));
        replica.kill().await;
        assert!(!replica.store().needs_space(&at(1, 4096, 4096)), "also when the row must be read");
        let mut roomy = Replica::new(tiny()).await;
        assert_eq!(roomy.parts().process.refresh_space().expect("usage"), SpaceState::Available);
    });
}

#[test]
fn a_discard_needs_space_exactly_if_it_takes_a_block() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![7; 8 * 4096])).await;
        replica.apply(&zero(1, 4096, 4096)).await;
        replica.apply(&zero(2, 2 * 4096, 4096)).await;
        for (offset, len, needs_space, case) in [
            (512, 512, true, "a part of a page that only a snapshot holds"),
            (1024, 512, false, "the same page, which now has its own block"),
            (4096 + 512, 512, false, "the snapshot has zeros there"),
            (2 * 4096 + 512, 512, false, "a newer snapshot hides the data"),
            (3 * 4096, 4096, false, "a whole page"),
            (3 * 4096, 4096 + 512, true, "the end of a range"),
            (5 * 4096 + 512, 2 * 4096 - 512, true, "the start of a range"),
            (9 * 4096 + 512, 512, false, "no version holds the page"),
        ] {
            // The restart empties the cache, so that the rows must be read.
            replica.checkpoint().await;
            replica.kill().await;
            let before = replica.allocated();
            let predicted = replica.store().zero_needs_space(&at(3, offset, len));
            replica.apply(&zero(3, offset, len)).await;
            replica.checkpoint().await;
            assert_eq!(
                (predicted, replica.allocated() > before),
                (needs_space, needs_space),
                "{case}"
            );
        }
    });
}

#[test]
fn a_full_follower_refuses_new_data_unless_its_copyset_needs_it() {
    use ogee_chunkserver::store::FullDiskRole::{Fitting, Needed, Spared};
    use ogee_raft::api::RoomCheck as _;
    run(async {
        let tuning = StoreTuning { space_reserve_bytes: u64::MAX, ..tiny() };
        let mut replica = Replica::new(tuning).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![7; 4096])).await;
        replica.parts().process.refresh_space().expect("usage");
        let store = replica.store();
        let takes = |command: Command, is_needed| {
            store.takes_entries(&mut [(9, &command.encode())].into_iter(), 8, is_needed)
        };
        assert!(store.is_full());
        for role in [Spared, Fitting, Needed] {
            store.set_full_disk_role(role);
            assert!(takes(write(1, 0, vec![8; 4096]), false) && takes(zero(1, 0, 4096), false));
            assert_eq!(takes(write(1, 4096, vec![8; 4096]), false), role == Needed);
            assert_eq!(
                takes(zero(2, 0, 512), false),
                role == Needed,
                "it copies a snapshot's page"
            );
            assert!(takes(write(1, 4096, vec![8; 4096]), true), "the leader needs no MDS to ask");
            assert_eq!(store.takes_snapshot(), role != Spared);
        }
    });
}

/// An entry beyond the reserve cannot be applied, and neither can the deletions behind it.
#[test]
fn a_follower_takes_more_than_fits_only_from_a_leader_that_has_stopped() {
    use ogee_raft::api::RoomCheck as _;
    run(async {
        let mut replica =
            Replica::new(StoreTuning { space_reserve_bytes: 1 << 20, ..tiny() }).await;
        replica.apply(&open()).await;
        replica.apply(&write(1, 0, vec![7; 4096])).await;
        replica.fill_pool().await;
        // A large write tries to grow the pool, which thereby learns that it cannot.
        replica.append_and_apply(&write(1, 0, vec![7; 4096])).await;
        replica.apply(&zero(1, 1 << 20, 2 << 20)).await;
        assert_eq!(replica.parts().process.refresh_space().expect("usage"), SpaceState::Low);
        let store = replica.store();
        store.set_full_disk_role(ogee_chunkserver::store::FullDiskRole::Needed);
        let first = replica.next_index() as u64;
        let new_data = write(9, 0, vec![8; 1 << 20]).encode();
        let takes = |committed, is_needed| {
            let mut entries = (first..first + 3).map(|index| (index, &new_data));
            store.takes_entries(&mut entries, committed, is_needed)
        };

        assert!(!store.is_full());
        assert!(!takes(first - 1, false), "the leader may still accept new data");
        assert!(store.is_full(), "the leader must hear of it, although the disk is only low");
        assert!(!takes(first + 2, true), "the entries have committed without this replica");
        assert!(takes(first - 1, true) && store.is_full());

        for _ in 0..3 {
            replica.apply(&write(1, 0, vec![8; 4096])).await;
        }
        assert_eq!(store.space_state(), SpaceState::Low);
        assert!(!store.is_full(), "the free space now accounts for those entries");
    });
}

#[test]
fn a_disk_notices_as_it_writes_that_it_is_full() {
    run(async {
        for bypass_bytes_min in [Some(0), None] {
            let (space_reserve_bytes, writeback_bytes) = (u64::MAX, 4096);
            let tuning =
                StoreTuning { space_reserve_bytes, writeback_bytes, bypass_bytes_min, ..tiny() };
            let mut replica = Replica::new(tuning).await;
            replica.apply(&open()).await;
            let store = replica.store();
            assert_eq!(store.space_state(), SpaceState::Available, "nobody has looked yet");
            let command = write(1, 0, vec![7; 8192]);
            assert_eq!(replica.append_next(&command).await.is_some(), bypass_bytes_min.is_some());
            replica.apply(&command).await;
            wait::until_async("a full disk", || store.space_state() == SpaceState::Full).await;
        }
    });
}

/// Rows in memory never exceed the tuning, however much is touched.
#[test]
fn memory_is_bounded() {
    run(async {
        let row_bytes = Row::default().memory_bytes();
        let tuning = StoreTuning {
            row_cache_bytes: 10 * row_bytes,
            dirty_row_bytes: 30 * row_bytes as u64,
            ..StoreTuning::default()
        };
        let mut replica = Replica::new(tuning).await;
        replica.apply(&open()).await;
        for i in 0..400u32 {
            let mut command = write(1 + u64::from(i / 40), (i % 16) * (1 << 20), vec![1; 4096]);
            if let Command::Write(header, _) = &mut command {
                header.at.chunk.0 = i / 16 % 5;
            }
            replica.apply(&command).await;
            let process = &replica.parts().process;
            assert!(process.cached_rows() <= 10);
        }
        let checkpoints = replica.parts().process.counters.checkpoints.load(Ordering::Relaxed);
        assert!(checkpoints >= 400 / 32, "the store checkpoints by itself: {checkpoints}");
        // Everything is still there, and reading it keeps the bounds.
        let loads = replica.parts().process.counters.row_loads.load(Ordering::Relaxed);
        for row in 0..16u32 {
            replica.read_at(99, row << 20, 4096).await.expect("read");
            let process = &replica.parts().process;
            assert!(process.cached_rows() <= 10);
        }
        assert!(
            replica.parts().process.counters.row_loads.load(Ordering::Relaxed) > loads,
            "evicted rows are loaded"
        );
        let due = replica.store().checkpoint_due();
        replica.checkpoint().await;
        assert!(!replica.store().checkpoint_due(), "was {due}");
    });
}

/// A removed replica leaves nothing, and a new one of the same copyset starts empty.
#[test]
fn a_removed_copyset_is_gone() {
    run(async {
        let mut replica = with_pages().await;
        replica.checkpoint().await;
        let overwrite = write(1, 0, vec![8; 4096]);
        replica.append_and_apply(&overwrite).await.expect("bypasses the log");
        replica.append_next(&overwrite).await.expect("bypasses the log");
        for _ in 0..2 {
            replica.remove().await;
            assert_eq!(replica.allocated(), 0);
        }
        replica.kill().await;
        assert_eq!(replica.next_index(), 0);
        assert!(replica.store().versions().is_empty());
        assert_eq!(replica.checked_blocks(), 0);
    });
}

/// Zeros over nothing allocate nothing and leave no version; over something they free it.
#[test]
fn zeros_take_no_space() {
    run(async {
        let mut replica = Replica::new(tiny()).await;
        replica.apply(&open()).await;
        replica.apply(&zero(1, 0, 16 << 20)).await;
        assert!(replica.store().versions().is_empty());
        replica.apply(&write(1, 0, vec![7; 1 << 20])).await;
        replica.apply(&zero(1, 0, 16 << 20)).await;
        replica.checkpoint().await;
        assert_eq!(replica.allocated(), 0);
    });
}
