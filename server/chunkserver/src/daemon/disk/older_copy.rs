//! Detects a disk that was restored from an older copy.
//!
//! The log's batch count, the *high-water mark*, grows with every acknowledged entry and vote. The
//! MDS remembers the highest count that it has seen. A disk that starts with less is an older copy.
//! Its replicas may have forgotten what they acknowledged, so they must neither reply nor vote.
//! They are *quarantined*, reported as failed and rebuilt as new ones. Their data is kept until
//! then.
//!
//! Invariants: the quarantined rows are durable before any replica of such a disk opens. The same
//! batch raises the count above all earlier ones, so the MDS never has to lower its value. A disk
//! that starts without the MDS persists its starting count. The MDS later checks that count,
//! however much the disk has written since.

use super::replica_tables::{TABLE_QUARANTINED, TABLE_REPLICA, TABLE_SALVAGING};
use ogee_common::id::CopysetId;
use ogee_disk::{Batch, Durability, MetaStore, StoreError, Table};
use ogee_raft::Wal;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Stores the keys `RAISED` and `UNSEEN`. Each value is a little-endian u64.
const TABLE_HIGH_WATER_MARK: Table = Table::new(41, "high_water_mark");
/// Key of the offset that is added to the log's batch count to give the high-water mark.
const RAISED: &[u8] = b"raised";
/// Key of the high-water mark at a start that the MDS has not checked yet, because it was
/// unreachable.
const UNSEEN: &[u8] = b"unseen";
/// When a disk is found to be an older copy, its high-water mark is raised this far above the value
/// that the MDS knows. The original disk may have counted further after its last heartbeat, and
/// must still look older than this disk if it ever returns.
const LEAP: u64 = 1 << 32;
/// Limit for scans of the replica tables. It exceeds the number of replicas that a chunkserver can
/// have, so no scan is cut short.
const ROWS_MAX: usize = 65_536;

/// The disk's high-water mark: a count of the log batches ever written. It only grows, so a lower
/// value than the MDS remembers reveals a disk restored from an older copy.
pub(crate) struct HighWaterMark {
    meta: Arc<dyn MetaStore>,
    wal: Wal,
    raised: AtomicU64,
}

fn number(meta: &dyn MetaStore, key: &[u8]) -> Result<Option<u64>, StoreError> {
    let bytes = meta.get(TABLE_HIGH_WATER_MARK, key)?;
    Ok(bytes.and_then(|b| b[..].try_into().ok()).map(u64::from_le_bytes))
}

impl HighWaterMark {
    pub(crate) fn load(meta: Arc<dyn MetaStore>, wal: Wal) -> Result<Self, StoreError> {
        let raised = AtomicU64::new(number(&*meta, RAISED)?.unwrap_or(0));
        Ok(Self { meta, wal, raised })
    }

    /// The current count, which never decreases.
    pub(crate) fn now(&self) -> u64 {
        self.raised.load(Ordering::Relaxed) + self.wal.durable_batches()
    }

    /// The high-water mark for the MDS to check: the value at the earliest start that it has not
    /// checked yet. Call this before any replica opens.
    pub(crate) fn at_start(&self) -> Result<u64, StoreError> {
        Ok(number(&*self.meta, UNSEEN)?.unwrap_or(u64::MAX).min(self.now()))
    }

    /// Records that the disk starts at count `started` without validation by the MDS.
    pub(crate) fn note_unseen(&self, started: u64) -> Result<(), StoreError> {
        let mut batch = Batch::new();
        batch.put(TABLE_HIGH_WATER_MARK, UNSEEN, &started.to_le_bytes());
        self.meta.write(batch, Durability::Synced)
    }

    /// Records that the MDS has validated the disk.
    pub(crate) fn note_seen(&self) -> Result<(), StoreError> {
        if number(&*self.meta, UNSEEN)?.is_none() {
            return Ok(());
        }
        let mut batch = Batch::new();
        batch.delete(TABLE_HIGH_WATER_MARK, UNSEEN);
        self.meta.write(batch, Durability::Synced)
    }

    /// Handles an older copy of a disk whose count had reached `known`. Quarantines all replicas
    /// except those of `accepted` copysets, and returns how many are quarantined.
    pub(crate) fn quarantine(&self, known: u64, accepted: &[u32]) -> Result<usize, StoreError> {
        let mut batch = Batch::new();
        let mut quarantined = 0;
        for (key, value) in self.meta.scan_prefix(TABLE_REPLICA, &[], ROWS_MAX)? {
            if accepted.iter().any(|copyset| copyset.to_be_bytes()[..] == key[..]) {
                self.accept_replica(&mut batch, &key)?;
            } else {
                quarantined += 1;
                batch.put(TABLE_QUARANTINED, &key, &value);
            }
        }
        let raised = known.saturating_add(LEAP).saturating_sub(self.wal.durable_batches());
        batch.put(TABLE_HIGH_WATER_MARK, RAISED, &raised.to_le_bytes());
        batch.delete(TABLE_HIGH_WATER_MARK, UNSEEN);
        self.meta.write(batch, Durability::Synced)?;
        self.raised.store(raised, Ordering::Relaxed);
        Ok(quarantined)
    }

    /// Takes a replica out of quarantine. It has lost recent entries, so it is marked as needing a
    /// salvage before it serves clients.
    fn accept_replica(&self, batch: &mut Batch, key: &[u8]) -> Result<(), StoreError> {
        batch.delete(TABLE_QUARANTINED, key);
        let is_here = self.meta.get(TABLE_REPLICA, key)?.is_some();
        if is_here && self.meta.get(TABLE_SALVAGING, key)?.is_none() {
            batch.put(TABLE_SALVAGING, key, &[]);
        }
        Ok(())
    }

    /// Returns the replicas of `accepted` copysets to service. Returns how many stay quarantined.
    pub(crate) fn accept(&self, accepted: &[u32]) -> Result<usize, StoreError> {
        let mut batch = Batch::new();
        for copyset in accepted {
            self.accept_replica(&mut batch, &copyset.to_be_bytes())?;
        }
        self.meta.write(batch, Durability::Synced)?;
        Ok(self.meta.scan_prefix(TABLE_QUARANTINED, &[], ROWS_MAX)?.len())
    }
}

/// The rows of quarantined replicas, by copyset.
pub(crate) fn quarantined(meta: &dyn MetaStore) -> Result<HashMap<CopysetId, Vec<u8>>, StoreError> {
    let rows = meta.scan_prefix(TABLE_QUARANTINED, &[], ROWS_MAX)?;
    let copyset = |key: &[u8]| key.try_into().ok().map(|key| CopysetId(u32::from_be_bytes(key)));
    Ok(rows.into_iter().filter_map(|(key, value)| Some((copyset(&key)?, value.to_vec()))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_disk::{DataDir, MemStore};
    use ogee_raft::WalOptions;

    #[tokio::test]
    async fn an_older_copy_goes_on_above_its_high_water_mark() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(tmp.path()).expect("open");
        let wal = Wal::open(&dir, "wal", WalOptions::default()).await.expect("log");
        let meta: Arc<dyn MetaStore> = Arc::new(MemStore::new());
        let mut batch = Batch::new();
        for copyset in [1u32, 2, 3] {
            batch.put(TABLE_REPLICA, &copyset.to_be_bytes(), &[1; 9]);
        }
        meta.write(batch, Durability::Synced).expect("rows");
        let high_water_mark = HighWaterMark::load(meta.clone(), wal.clone()).expect("load");
        assert_eq!((high_water_mark.now(), high_water_mark.at_start().expect("read")), (0, 0));
        high_water_mark.note_unseen(0).expect("noted");
        assert_eq!(high_water_mark.quarantine(500, &[2]).expect("written"), 2);
        assert!(high_water_mark.now() > 500);
        let again = HighWaterMark::load(meta.clone(), wal).expect("load");
        assert_eq!(
            (again.now(), again.at_start().expect("read")),
            (high_water_mark.now(), high_water_mark.now())
        );
        let mut known: Vec<CopysetId> = quarantined(&*meta).expect("read").into_keys().collect();
        known.sort_unstable();
        assert_eq!(known, [CopysetId(1), CopysetId(3)]);
        assert_eq!(again.accept(&[3, 9]).expect("written"), 1);
    }

    #[tokio::test]
    async fn a_disk_is_judged_by_what_it_was_when_the_mds_did_not_see_it() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(tmp.path()).expect("open");
        let wal = Wal::open(&dir, "wal", WalOptions::default()).await.expect("log");
        let high_water_mark = HighWaterMark::load(Arc::new(MemStore::new()), wal).expect("load");
        high_water_mark.quarantine(500, &[]).expect("written");
        high_water_mark.note_unseen(3).expect("noted");
        assert_eq!(high_water_mark.at_start().expect("read"), 3, "whatever it has written since");
        high_water_mark.note_seen().expect("noted");
        assert_eq!(high_water_mark.at_start().expect("read"), high_water_mark.now());
    }
}
