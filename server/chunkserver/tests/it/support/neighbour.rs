//! A second copyset in a replica's process, which competes for its data blocks.

use super::ops::{LAYER, entry, open, write};
use super::replica::{Replica, status_of};
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::store::{ChunkKey, CopysetStore, ReadChain, ReadOutcome, ReadRange};
use ogee_common::id::{ChunkIndex, CopysetId, VolumeSeq};
use ogee_proto::data::{Command, Status};
use ogee_raft::api::StateMachine;
use std::sync::Arc;

const NEIGHBOUR: CopysetId = CopysetId(8);

/// It has no log, so it keeps only what it has checkpointed. Drop it before the replica stops.
pub struct Neighbour {
    machine: CopysetMachine,
    pub store: Arc<CopysetStore>,
}

impl Neighbour {
    pub async fn of(replica: &Replica) -> Self {
        let store = replica.store().process().copyset(NEIGHBOUR);
        let mut neighbour = Self { machine: CopysetMachine::new(Arc::clone(&store)), store };
        neighbour.machine.load().await.expect("load");
        neighbour.apply(open()).await;
        neighbour
    }

    pub async fn apply(&mut self, mut command: Command) {
        match &mut command {
            Command::OpenLayer(header) => header.copyset = NEIGHBOUR,
            Command::Write(header, _) => header.at.copyset = NEIGHBOUR,
            Command::Zero(header) => header.at.copyset = NEIGHBOUR,
            _ => {}
        }
        let index = self.store.applied().pos.map_or(0, |pos| pos.index + 1);
        let entry = entry(usize::try_from(index).expect("small"), &command);
        let replies = self.machine.apply(vec![entry]).await.expect("apply");
        assert_eq!(status_of(&replies[0]), Status::Ok);
    }

    /// Writes the start of its chunk, into the first free blocks, and checkpoints.
    pub async fn write_durably(&mut self, data: Vec<u8>) {
        self.apply(write(1, 0, data)).await;
        self.machine.checkpoint().await.expect("checkpoint");
    }

    /// Reads the start of its chunk.
    pub async fn read(&self, len: u32) -> Vec<u8> {
        let at = ChunkKey { layer: LAYER, chunk: ChunkIndex(0) };
        let range = ReadRange { at, seq: VolumeSeq(1), chain: ReadChain::Known, offset: 0, len };
        match self.store.read_range(&range).await.expect("read") {
            ReadOutcome::AllZero => vec![0; len as usize],
            ReadOutcome::Data { bytes, .. } => bytes.to_vec(),
        }
    }
}
