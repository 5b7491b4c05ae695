//! Single commands on one layer, for tests that look at one thing.

use super::replica::{Replica, status_of};
use super::world::COPYSET;
use bytes::Bytes;
use ogee_chunkserver::store::{
    ChunkKey, CopysetStore, ReadChain, ReadError, ReadOutcome, ReadRange,
};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, Term, VolumeSeq};
use ogee_proto::data::{
    Command, DropVersionHeader, LayerHeader, MergeHeader, OpenLayerHeader, ReadHeader, Status,
    WriteHeader, ZeroHeader,
};
use ogee_raft::api::{
    ApplyEntry, EntryKind, LogPos, SnapshotSource, StateMachine, StateMachineError,
};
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
        let entry = ApplyEntry { pos, kind: EntryKind::Command(command) };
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

    /// Ends a replay as the only replica of its copyset, which takes unverified pages as they are.
    pub async fn confirm_alone(&self) {
        let store = self.store();
        store.caught_up();
        while store.repair_queued(&[] as &[Other]).await.expect("no fault") > 0 {}
    }

    /// Flips a bit of the data file of a version of the chunk.
    pub fn rot(&self, seq: u64, offset: u64) {
        let path =
            self.root().join(format!("chunks/00000007/00000000.0000000000000001.{seq:016x}"));
        let file =
            std::fs::OpenOptions::new().read(true).write(true).open(path).expect("data file");
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).expect("read");
        file.write_all_at(&[byte[0] ^ 4], offset).expect("write");
    }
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
    let header = ReadHeader { at: at(seq, offset, len), reports_missing: false, chain: vec![] };
    match own.store().read_or_repair(&header, others).await?.outcome {
        ReadOutcome::AllZero => Ok(vec![0; len as usize]),
        ReadOutcome::Data { bytes, .. } => Ok(bytes.to_vec()),
    }
}

pub fn must_wait(result: &Result<Vec<u8>, ReadError>) -> bool {
    matches!(result, Err(ReadError::NotReady))
}

/// Merges the whole of chunk 0 in one entry.
pub fn merge_chunk(order: DropVersionHeader) -> Command {
    Command::Merge(MergeHeader { order, chunk: ChunkIndex(0), row: None })
}
