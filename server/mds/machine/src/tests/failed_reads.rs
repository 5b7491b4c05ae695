//! A replica whose store fails one read must stop. It must not take the row for missing.

use crate::command::{Command, Envelope};
use crate::test_machine::{GIB, TestMachine};
use crate::volumes::trash::TrashCommand;
use crate::{MdsMachine, SharedRows};
use ogee_common::id::Term;
use ogee_disk::meta::{
    Batch, Durability, KeyValue, MemStore, MetaStore, RowSink, StoreError, StoreErrorKind, Table,
};
use ogee_raft::{ApplyEntry, EntryKind, LogPos};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Fails the read with the number `fails`, and only that one.
struct FlakyStore {
    rows: MemStore,
    reads: AtomicUsize,
    fails: usize,
}

impl FlakyStore {
    fn read(&self) -> Result<(), StoreError> {
        if self.reads.fetch_add(1, Relaxed) == self.fails {
            return Err(StoreError::new(StoreErrorKind::Io, "read", "planted".into()));
        }
        Ok(())
    }
}

impl MetaStore for FlakyStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.read().and_then(|()| self.rows.get(table, key))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeyValue>, StoreError> {
        self.read().and_then(|()| self.rows.scan(table, from, to, limit))
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        self.rows.write(batch, durability)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.rows.sync()
    }

    fn dump(&self, tables: &[Table], row: &mut RowSink<'_>) -> Result<(), StoreError> {
        self.rows.dump(tables, row)
    }
}

#[test]
fn no_deletion_goes_on_after_a_failed_read() {
    let mut bench = TestMachine::with_pool(1);
    bench.create("team/db", GIB).expect("create");
    let path = || "team/db".to_owned();
    let to_trash = TrashCommand::TrashVolume { path: path(), takes: true, keep_ms: 9 };
    for command in [
        Command::Trash(to_trash),
        Command::DeleteVolume { takes: true, path: path() },
        Command::DeleteVolume { path: path(), takes: false },
    ] {
        let envelope = Envelope { now_unix_ms: 1, request: None, command, caller: None };
        let pos = LogPos { term: Term(1), index: bench.log.len() as u64 };
        let entry = ApplyEntry { pos, kind: EntryKind::Command(envelope.encode().into()) };
        for fails in 0.. {
            let store = Arc::new(FlakyStore { rows: bench.store.copy(), reads: 0.into(), fails });
            // The checker's reads are not the command's, and it ignores their failures.
            let machine = MdsMachine::new(SharedRows::new(store.clone()));
            let applied = MdsMachine { checker: None, ..machine }.apply_entry(&entry);
            let has_failed = store.reads.load(Relaxed) > fails;
            assert_eq!(applied.is_err(), has_failed, "read {fails} of {:?}", envelope.command);
            if !has_failed {
                break;
            }
        }
    }
}
