//! [`Resident`]: each node's in-memory cache of the rows that the service reads most often.
//!
//! Handling a heartbeat reads about a hundred rows, and a large cluster sends thousands of
//! heartbeats a second. Invariants: the cache is derived from the store, and changes under the same
//! lock. Commands never read it, so a bug here cannot make the nodes' rows diverge.

use crate::access::rows::WithdrawalRow;
use crate::chunkservers::rows::{ChunkserverRow, DiskRow, IdentityRow, ScrubOrderRow};
use crate::cluster::rows::{ClusterRow, LeadRow, LevelRow, OutdatedRow, RecoveryRow, VersionRow};
use crate::layers::rows::{TaskRow, TaskTodoRow};
use crate::nvme::rows::{NvmeRows, NvmeRowsUpdate};
use crate::placement::rows::{
    CopysetRow, FailoverRow, FallbackRow, HostedRow, LostChunkserverRow, MoveRow, OutRow,
    PoolNameRow, PoolRow, SalvageRow,
};
use crate::row::{CounterRow, Row as _};
use crate::service_tasks::rows::{OpenServiceTaskRow, QueuedTaskRow};
use crate::tx::{EncodedTables, RowError, Tx};
use crate::volumes::rows::VolumeRow;
use ogee_common::id::{ChunkserverId, PoolId, VolumeId};
use ogee_disk::meta::{MetaStore, Table};
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, OnceLock};

/// The tables that heartbeats and workers read. They grow with disks and pending work, not with
/// volumes. In the store, a scan of a queue would pass the tombstone of every ended task.
const TABLES: &[Table] = &[
    ChunkserverRow::TABLE,
    LostChunkserverRow::TABLE,
    WithdrawalRow::TABLE,
    ScrubOrderRow::TABLE,
    DiskRow::TABLE,
    FailoverRow::TABLE,
    ClusterRow::TABLE,
    CopysetRow::TABLE,
    CounterRow::TABLE,
    FallbackRow::TABLE,
    HostedRow::TABLE,
    IdentityRow::TABLE,
    LeadRow::TABLE,
    LevelRow::TABLE,
    MoveRow::TABLE,
    OpenServiceTaskRow::TABLE,
    OutRow::TABLE,
    OutdatedRow::TABLE,
    PoolNameRow::TABLE,
    PoolRow::TABLE,
    QueuedTaskRow::TABLE,
    RecoveryRow::TABLE,
    SalvageRow::TABLE,
    TaskRow::TABLE,
    TaskTodoRow::TABLE,
    VersionRow::TABLE,
];

/// Sums over all volumes that are not deleted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VolumeTotals {
    pub count: usize,
    pub bytes: BTreeMap<PoolId, u128>,
    /// The description of each attach for writing, by its client and volume.
    pub attaches: BTreeMap<(u64, VolumeId), String>,
}

impl VolumeTotals {
    fn add(&mut self, id: VolumeId, row: VolumeRow) {
        if row.is_deleted() {
            return;
        }
        self.count += 1;
        *self.bytes.entry(row.pool).or_default() += u128::from(row.size_bytes);
        // Recovered metadata does not know the clients of its attaches.
        if let Some(attach) = row.attached.filter(|attach| attach.client != 0) {
            self.attaches.insert((attach.client, id), attach.description);
        }
    }

    fn subtract(&mut self, id: VolumeId, row: &VolumeRow) {
        if row.is_deleted() {
            return;
        }
        self.count = self.count.saturating_sub(1);
        let bytes = self.bytes.entry(row.pool).or_default();
        *bytes = bytes.saturating_sub(row.size_bytes.into());
        self.bytes.retain(|_, bytes| *bytes > 0);
        if let Some(attach) = &row.attached {
            self.attaches.remove(&(attach.client, id));
        }
    }
}

/// The chunkservers of a pool that others may connect and relay to: all that are not lost.
#[derive(Debug, Default)]
pub struct PoolPeers {
    /// Sorted by id.
    pub list: Vec<(ChunkserverId, String)>,
    /// A hash of `list`, so that a new leader need not send it to everybody again.
    pub digest: u64,
}

/// Where the chunkservers listen.
#[derive(Debug, Default)]
pub struct ChunkserverAddresses {
    pub all: HashMap<ChunkserverId, String>,
    pub by_pool: HashMap<String, PoolPeers>,
}

/// What one command changes in a [`Resident`].
#[derive(Default)]
pub(crate) struct ResidentUpdate {
    rows: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>,
    old_volumes: Vec<(VolumeId, VolumeRow)>,
    new_volumes: Vec<(VolumeId, VolumeRow)>,
    pub(crate) nvme: Option<NvmeRowsUpdate>,
}

impl ResidentUpdate {
    /// Call this before the changes of `tx` reach the store.
    pub(crate) fn of(tx: &Tx<'_>) -> Result<Self, RowError> {
        let mut update = Self { nvme: NvmeRowsUpdate::of(tx)?, ..Self::default() };
        for (table, key, value) in tx.changes().filter(|(table, ..)| TABLES.contains(table)) {
            update.rows.push((table, key.to_vec(), value.map(<[u8]>::to_vec)));
        }
        for id in tx.changed_keys::<VolumeRow>() {
            update.old_volumes.extend(tx.before().get::<VolumeRow>(&id)?.map(|row| (id, row)));
            update.new_volumes.extend(tx.get::<VolumeRow>(&id)?.map(|row| (id, row)));
        }
        Ok(update)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Resident {
    /// By table number. Empty until the store is loaded.
    pub(crate) tables: EncodedTables,
    pub(crate) volumes: VolumeTotals,
    pub(crate) nvme: Arc<NvmeRows>,
    addresses: OnceLock<Arc<ChunkserverAddresses>>,
}

impl Resident {
    /// Reads every volume. No command may run meanwhile.
    pub(crate) fn load(store: &dyn MetaStore) -> Result<Self, RowError> {
        let mut resident = Self::default();
        for table in TABLES {
            let rows = store.scan_prefix(*table, &[], usize::MAX)?;
            resident.tables.insert(table.number, rows.into_iter().collect());
        }
        for (id, row) in Tx::new(store).all::<VolumeRow>()? {
            resident.volumes.add(id, row);
        }
        resident.nvme = Arc::new(NvmeRows::load(&Tx::new(store))?);
        Ok(resident)
    }

    pub(crate) fn update(&mut self, update: ResidentUpdate) {
        for (table, key, value) in update.rows {
            if [ChunkserverRow::TABLE, LostChunkserverRow::TABLE].contains(&table) {
                self.addresses.take();
            }
            let Some(rows) = self.tables.get_mut(&table.number) else { continue };
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        if let Some(nvme) = update.nvme {
            Arc::make_mut(&mut self.nvme).update(nvme);
        }
        update.old_volumes.iter().for_each(|(id, row)| self.volumes.subtract(*id, row));
        update.new_volumes.into_iter().for_each(|(id, row)| self.volumes.add(id, row));
    }

    /// Reads the chunkservers' rows only if they have changed since the last call.
    pub(crate) fn addresses(&self, tx: &Tx<'_>) -> Result<Arc<ChunkserverAddresses>, RowError> {
        if let Some(known) = self.addresses.get() {
            return Ok(known.clone());
        }
        let mut addresses = ChunkserverAddresses::default();
        for (id, row) in tx.all::<ChunkserverRow>()? {
            if !tx.has::<LostChunkserverRow>(&id)? {
                addresses.by_pool.entry(row.pool).or_default().list.push((id, row.addr.clone()));
            }
            addresses.all.insert(id, row.addr);
        }
        for peers in addresses.by_pool.values_mut() {
            peers.digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(&peers.list);
        }
        Ok(self.addresses.get_or_init(|| Arc::new(addresses)).clone())
    }
}
