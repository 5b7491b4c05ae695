//! Single commands on one layer, for tests that look at one thing.

use super::replica::{Replica, status_of, tiny};
use super::world::COPYSET;
use bytes::Bytes;
use ogee_chunkserver::store::key::TABLE_ROW;
use ogee_chunkserver::store::row::Row;
use ogee_chunkserver::store::{
    ChunkKey, ChunkView, CopysetStore, ReadChain, ReadError, ReadOutcome, ReadRange, VersionKey,
    block_location,
};
use ogee_common::checksum::{crc32c, fragment_crcs};
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, Term, VolumeSeq};
use ogee_disk::{Batch, DiskOp, Durability, Fault, FaultRule, MetaStore, Table};
use ogee_proto::data::{
    Command, DropVersionHeader, LayerHeader, MergeHeader, OpenLayerHeader, ReadHeader, Status,
    WriteHeader, ZeroHeader,
};
use ogee_raft::api::{
    ApplyEntry, EntryKind, LogPos, SnapshotSource, StateMachine, StateMachineError,
};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

pub const LAYER: LayerId = LayerId(1);

pub fn at(seq: u64, offset: u32, len: u32) -> LayerHeader {
    LayerHeader {
        copyset: COPYSET,
        chunk: ChunkIndex(0),
        layer: LAYER,
        seq: VolumeSeq(seq),
        epoch: AttachEpoch(1),
        term: Term(1),
        offset,
        len,
    }
}

pub fn open() -> Command {
    Command::OpenLayer(OpenLayerHeader {
        copyset: COPYSET,
        layer: LAYER,
        epoch: AttachEpoch(1),
        seq: VolumeSeq(1),
        term: Term(1),
        chain: vec![],
    })
}

pub fn write(seq: u64, offset: u32, data: Vec<u8>) -> Command {
    let len = u32::try_from(data.len()).expect("small");
    let crcs = fragment_crcs(offset, &data).collect();
    Command::Write(WriteHeader { at: at(seq, offset, len), crcs }, data.into())
}

pub fn zero(seq: u64, offset: u32, len: u32) -> Command {
    Command::Zero(ZeroHeader { at: at(seq, offset, len), masks: false })
}

pub fn entry(index: usize, command: &Command) -> ApplyEntry {
    let pos = LogPos { term: Term(1), index: index as u64 };
    ApplyEntry { pos, kind: EntryKind::Command(command.encode()) }
}

impl Replica {
    /// Applies one command as the next entry.
    pub async fn try_apply(&mut self, command: &Command) -> Result<Bytes, StateMachineError> {
        self.try_apply_bytes(command.encode()).await
    }

    /// Applies whatever lies in a log as the next entry.
    pub async fn try_apply_bytes(&mut self, command: Bytes) -> Result<Bytes, StateMachineError> {
        let pos = LogPos { term: Term(1), index: self.next_index() as u64 };
        let entry = self.logged(ApplyEntry { pos, kind: EntryKind::Command(command) });
        self.parts().machine.apply(vec![entry]).await.map(|mut replies| replies.remove(0))
    }

    /// Applies one command, which must be admitted.
    pub async fn apply(&mut self, command: &Command) {
        let reply = self.try_apply(command).await.expect("apply");
        assert_eq!(status_of(&reply), Status::Ok);
    }

    pub async fn read_at(&self, seq: u64, offset: u32, len: u32) -> Result<Vec<u8>, ReadError> {
        let at = ChunkKey { layer: LAYER, chunk: ChunkIndex(0) };
        self.read(&ReadRange { at, seq: VolumeSeq(seq), chain: ReadChain::Known, offset, len })
            .await
    }

    /// Appends a command to the log as the next entry to apply. Returns its reference if its data
    /// bypasses the log.
    pub async fn append_next(&mut self, command: &Command) -> Option<Bytes> {
        let pos = LogPos { term: Term(1), index: self.next_index() as u64 };
        self.shadow_write(pos, &command.encode()).await
    }

    pub async fn append_and_apply(&mut self, command: &Command) -> Option<Bytes> {
        let reference = self.append_next(command).await;
        self.apply(command).await;
        reference
    }

    /// Flips a stored bit of a version of the chunk.
    pub async fn corruption(&self, seq: u64, offset: u32) {
        let block = block_of(&self.store(), seq, offset / 4096).await.expect("the page has data");
        self.corrupt_block(block, offset % 4096);
    }

    pub fn corrupt_block(&self, block: u64, offset: u32) {
        let offset = block_location(block).1 + u64::from(offset);
        let file = self.block_file();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).expect("read");
        file.write_all_at(&[byte[0] ^ 4], offset).expect("write");
    }

    /// The first block file. No test fills it.
    pub fn block_file(&self) -> File {
        let path = self.root().join(block_location(0).0);
        File::options().read(true).write(true).open(path).expect("block file")
    }

    /// Makes the next `times` operations of a kind fail on the block files and their folder.
    pub fn fail(&self, op: DiskOp, errno: i32, times: u64) {
        let fault = Fault::Errno(errno);
        self.faults.add(FaultRule { op, path_contains: "blocks".into(), skip: 0, times, fault });
    }

    /// Keeps the pool from growing, until the faults are cleared. Then writes new data from the
    /// second MiB on, until only the blocks for overwrites are free.
    pub async fn fill_pool(&mut self) {
        self.fail(DiskOp::Create, libc::ENOSPC, u64::MAX);
        let room = self.store().process().block_usage().free_bytes - tiny().headroom_bytes / 4;
        let data = vec![0xF1; usize::try_from(room).expect("small")];
        for (mib, part) in (1..).zip(data.chunks(1 << 20)) {
            self.apply(&write(1, mib << 20, part.to_vec())).await;
        }
    }

    /// Changes a stored record behind the store's back.
    pub fn edit_record(&self, table: Table, key: &[u8], edit: impl FnOnce(&mut Vec<u8>)) {
        let mut record = self.meta().get(table, key).expect("get").expect("a record");
        edit(&mut record);
        let mut batch = Batch::new();
        batch.put(table, key, &record);
        self.meta().write(batch, Durability::Synced).expect("write");
    }

    /// Changes the first stored row of the first version. The record's checksum stays valid.
    pub fn edit_first_row(&self, edit: impl FnOnce(&mut Row)) {
        let key = version(1).row(0).encode(COPYSET);
        self.edit_record(TABLE_ROW, &key, |record| {
            let mut row = Row::decode(&key, record).expect("sound");
            edit(&mut row);
            *record = row.encode(&key);
        });
    }
}

pub fn version(seq: u64) -> VersionKey {
    VersionKey::new(LAYER, ChunkIndex(0), VolumeSeq(seq))
}

/// The data block of a page in a version of the chunk.
pub async fn block_of(store: &Arc<CopysetStore>, seq: u64, page: u32) -> Option<u64> {
    let view = ChunkView::Version(version(seq));
    store.sources_of(&view, page..page + 1).await.expect("rows")[0].plain_block()
}

/// A replica with four pages of sevens, and no checkpoint.
pub async fn with_pages() -> Replica {
    let mut replica = Replica::new(tiny()).await;
    replica.apply(&open()).await;
    replica.apply(&write(1, 0, vec![7; 4 * 4096])).await;
    replica
}

/// Another page with the checksum of one that is full of sevens.
pub fn twin_of_sevens() -> Vec<u8> {
    const CRC32C_POLYNOMIAL: [u8; 5] = [0xF1, 0x76, 0xEC, 0x05, 0x01];
    let mut twin = vec![7; 4096];
    twin[..5].copy_from_slice(&CRC32C_POLYNOMIAL.map(|byte| byte ^ 7));
    assert_eq!(crc32c(&twin), crc32c(&[7; 4096]));
    twin
}

pub fn is_corrupt(result: &Result<Vec<u8>, ReadError>, page: u32) -> bool {
    matches!(result, Err(ReadError::Corrupt { page: p, .. }) if *p == page)
}

/// Another replica, or one that cannot be reached.
pub struct Other(pub Option<Arc<CopysetStore>>);

impl SnapshotSource for Other {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        let down = || StateMachineError {
            verb: "fetch",
            source: Box::new(std::io::Error::other("link down")),
        };
        let store = self.0.as_ref().ok_or_else(down)?;
        let answer = store.serve_fetch(&request).await;
        answer.map_err(|e| StateMachineError { verb: "serve", source: Box::new(e) })
    }
}

/// Reads as a client does, with repairs.
pub async fn read_with_repair(
    own: &Replica,
    others: &[Other],
    seq: u64,
    offset: u32,
    len: u32,
) -> Result<Vec<u8>, ReadError> {
    let header = ReadHeader { at: at(seq, offset, len), thin: None, chain: vec![] };
    match own.store().read_or_repair(&header, others).await?.outcome {
        ReadOutcome::AllZero => Ok(vec![0; len as usize]),
        ReadOutcome::Data { bytes, .. } => Ok(bytes.to_vec()),
    }
}

pub fn must_wait(result: &Result<Vec<u8>, ReadError>) -> bool {
    matches!(result, Err(ReadError::NotReady))
}

/// Merges chunk 0.
pub fn merge_chunk(order: DropVersionHeader) -> Command {
    Command::Merge(MergeHeader { order, chunk: ChunkIndex(0) })
}
