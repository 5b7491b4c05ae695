//! Recovers from corruption in the metadata store that its parity cannot repair
//! (`docs/internals/index-damage.md`).
//!
//! Once a compaction has hit the damage, RocksDB refuses all writes. The process then creates the
//! text file `damaged` and exits. The next start *rescues* the store: it copies all that is
//! readable into a new one. Invariant: the old store stays as it is until the new one is durable.

use super::replica_tables::TABLE_REPLICA;
use crate::daemon::error::{Cause, DaemonError, DaemonErrorKind, DaemonErrorReason};
use crate::store::error::Result;
use crate::store::index::{self, unless_unreadable};
use crate::store::key::{TABLE_COPYSET, TABLE_ROW, TABLE_SLAB, TABLE_VERSION};
use crate::store::record::VersionRecord;
use crate::store::rescue::{copy_index, copy_records};
use ogee_common::id::CopysetId;
use ogee_disk::{DataDir, MetaStore, Table};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

/// File name in the data directory.
const FILE: &str = "damaged";
/// Tables that a rescue may lose, because they are rebuilt automatically: slabs, address book,
/// scrub progress and catalog.
const EXPENDABLE_TABLES: [u8; 4] = [TABLE_SLAB.number, 33, 35, 42];

/// Who has requested a rescue of the metadata store. If a replica's whole index is unreadable, only
/// an operator's rescue may discard that replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rescuer {
    Daemon,
    Operator,
}

/// All possible tables from `first` on. It enumerates table numbers instead of listing the known
/// tables, so that a table added later cannot be forgotten.
fn tables_from(first: Table) -> impl Iterator<Item = Table> {
    (first.number..=u8::MAX).map(|number| Table::new(number, "any"))
}

/// Whether the metadata store must be rescued, because it is marked as damaged or because a table
/// that startup reads is corrupt. Does blocking IO.
pub(crate) fn needs_rescue(dir: &DataDir, meta: &dyn MetaStore) -> Result<bool> {
    let mut tables = tables_from(TABLE_COPYSET).filter(|table| table.number != TABLE_ROW.number);
    let read = tables.try_for_each(|table| {
        index::scan(meta, table, &[], |(key, record)| {
            let is_version = table.number == TABLE_VERSION.number;
            if is_version { VersionRecord::decode(&key, &record).map(drop) } else { Ok(()) }
        })
    });
    Ok(unless_unreadable(read)?.is_none() || dir.holds(FILE))
}

/// Opens the metadata store, after a rescue if it needs one. Blocks.
pub(crate) fn open_meta(dir: &DataDir) -> Result<Arc<dyn MetaStore>, Cause> {
    let meta = ogee_disk::open_meta(&dir.path("meta"))?;
    if !needs_rescue(dir, &*meta)? {
        return Ok(meta);
    }
    drop(meta);
    rescue(dir, Rescuer::Daemon)?;
    Ok(ogee_disk::open_meta(&dir.path("meta"))?)
}

/// Replaces the metadata store, which must be closed, with what is readable of it. Blocks.
pub(crate) fn rescue(dir: &DataDir, rescuer: Rescuer) -> Result<(), Cause> {
    tracing::warn!(target: "scrub", finding = "metadata", "rescuing the metadata of this disk");
    ogee_disk::rewrite_meta(&dir.path("meta"), |from, to| -> Result<(), Cause> {
        for table in std::iter::once(TABLE_SLAB).chain(tables_from(TABLE_REPLICA)) {
            let copied = copy_records(from, to, table, &[]);
            if EXPENDABLE_TABLES.contains(&table.number) {
                unless_unreadable(copied)?;
            } else {
                copied?;
            }
        }
        let replicas = to.scan_prefix(TABLE_REPLICA, &[], usize::MAX)?;
        let ids = replicas.iter().filter_map(|(key, _)| key.first_chunk());
        let copysets: Vec<_> = ids.map(|id| CopysetId(u32::from_be_bytes(*id))).collect();
        match copy_index(from, to, &copysets)?.first() {
            Some(&CopysetId(copyset)) if rescuer == Rescuer::Daemon => {
                Err(DaemonErrorReason::ReplicaUnreadable { copyset }.into())
            }
            _ => Ok(()),
        }
    })?;
    if dir.holds(FILE) {
        dir.unlink(FILE)?;
    }
    Ok(())
}

/// Waits until the store reports metadata damage or a disk failure, and returns the message.
pub(crate) async fn found(mut damaged: watch::Receiver<Option<Arc<str>>>) -> Arc<str> {
    // Drop the channel's guard before the next await.
    let why = damaged.wait_for(Option::is_some).await.map(|why| why.clone().unwrap_or_default());
    match why {
        Ok(why) => why,
        // The store was dropped, so no report can arrive.
        Err(_) => std::future::pending().await,
    }
}

/// Marks the disk as damaged and returns the error to exit with.
pub(crate) fn mark_damaged(dir: &DataDir, path: &Path, why: &str) -> DaemonError {
    if let Err(error) = dir.write_small(FILE, format!("{why}\n").as_bytes()) {
        tracing::error!(error = &error as &dyn std::error::Error, "mark the damaged disk");
    }
    tracing::error!(target: "scrub", finding = "metadata", why, "the metadata of this disk is damaged");
    DaemonErrorKind::Disk.error("use the metadata of", path, DaemonErrorReason::NeedsRescue)
}
