//! The rows of the metadata store, one type per table. `docs/internals/formats/mds.md` has the byte
//! formats.
//!
//! The state machine accesses rows through [`crate::tx::Tx`]. Invariants: a value is one version
//! byte followed by postcard; a new field needs a new version; table numbers are never reused;
//! golden bytes in `tests/golden/rows.txt` pin every row. Invariants that span rows are documented
//! in the modules that change them.

use crate::key::KeyPart;
use ogee_disk::meta::Table;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A row of a table.
pub trait Row: Serialize + DeserializeOwned {
    type Key: KeyPart;
    const TABLE: Table;
    /// First byte of the value.
    const VERSION: u8 = 1;
}

/// How far the log is applied. Written in the batch of every entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRow {
    /// Term and index of the last entry; `None` before the first.
    pub pos: Option<(u64, u64)>,
    /// The membership last applied, opaque.
    pub membership: Vec<u8>,
}

/// Kinds of counters; the number is the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Counter {
    /// [`ogee_common::id::DirectoryId`]; the root took 1.
    Directory = 1,
    Volume = 2,
    Layer = 3,
    Snapshot = 4,
    /// Layer tasks.
    Task = 5,
    Chunkserver = 6,
    Pool = 7,
    Copyset = 8,
    /// [`ogee_common::id::ReplicaId`]: never reused (INV).
    Replica = 9,
    /// Position in the order of deduplicated requests.
    Request = 10,
    SnapshotGroup = 11,
    ServiceTask = 16,
    Policy = 100,
    /// Position in the order in which items entered the trash.
    Trashed = 80,
    /// Numbers of MDS nodes: never reused (INV).
    MdsNode = 44,
    /// The revision of the last withdrawal.
    Withdrawal = 90,
    /// Tokens of `ogee setup` whose expiry is at or before this time, in Unix milliseconds, are
    /// cancelled.
    SetupTokensVoid = 170,
    /// Raised whenever a salvage begins or ends.
    Salvage = 77,
    NvmeExport = 220,
    /// Revisions of NVMe exports, and the ids of their hosts.
    NvmeRevision = 221,
    NvmeGateway = 222,
}

/// The last id given out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterRow {
    /// 0: none yet.
    pub last: u64,
}

/// The cached answer to a request, returned on a retry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRow {
    pub reply: Vec<u8>,
}

/// Request ids in arrival order, used to evict the oldest answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestOrderRow(pub [u8; 16]);
