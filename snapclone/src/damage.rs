//! Damage marks: any reader that finds a backup damaged records that in the repository.
//!
//! Listings show the mark. Backups share blocks, so the damage may also affect the volume's other
//! backups and those of its clones. Each index therefore records the marks that existed when it was
//! made. If the marks have changed since the backup on which an incremental backup would build, the
//! new backup reuses no block without reading it.
//!
//! Invariant: a mark never hides or removes a backup, and never blocks one that is named by its id,
//! because anybody with the credentials for backups can forge a mark.

use crate::catalog::PAGE_KEYS;
use crate::error::Result;
use crate::index::Index;
use crate::layout::{BackupKey, DAMAGED};
use crate::limits::BACKUP_BLOCKS_PARALLEL;
use crate::repository::Repository;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_common::owner::DiskId;
use std::collections::BTreeSet;

impl Index {
    /// What to tell a user who has found this backup damaged.
    pub fn damage_advice(&self) -> String {
        format!(
            "backup {} is damaged; if its volume is still intact, back it up again with --full; \
             otherwise choose another: ogee backup ls {}",
            self.id, self.disk
        )
    }
}

impl Repository {
    /// Marks a backup as damaged. A failure is only logged: readers may have read-only keys.
    pub async fn mark_damaged(&self, key: &BackupKey) {
        if let Err(error) = self.try_mark_damaged(key).await {
            let backup = key.id;
            tracing::warn!(target: "controlpath", %backup, %error, "cannot mark it as damaged");
        }
    }

    /// Durably marks a backup as damaged.
    pub(crate) async fn try_mark_damaged(&self, key: &BackupKey) -> Result<()> {
        self.backend.create(&key.damage_mark(), Vec::new()).await?;
        self.backend.settle().await
    }

    /// Removes the mark from a backup that was verified as intact. A failure to delete is only
    /// logged.
    pub(crate) async fn mark_whole(&self, key: &BackupKey) -> Result<()> {
        if self.is_damaged(key).await?
            && let Err(error) = self.backend.delete(&key.damage_mark()).await
        {
            let backup = key.id;
            tracing::warn!(target: "controlpath", %backup, %error, "it stays marked as damaged");
        }
        Ok(())
    }

    /// Whether somebody has marked the backup as damaged. Takes one request.
    pub async fn is_damaged(&self, key: &BackupKey) -> Result<bool> {
        self.backend.exists(&key.damage_mark()).await
    }

    /// Tells for each backup whether it is marked. Takes one request unless marks are many.
    pub(crate) async fn are_damaged(&self, keys: Vec<BackupKey>) -> Result<Vec<bool>> {
        let marks = self.entries_in(DAMAGED, "", PAGE_KEYS).await?;
        if marks.len() < PAGE_KEYS {
            return Ok(keys.iter().map(|key| marks.iter().any(|mark| mark.key == *key)).collect());
        }
        let ask = |key: BackupKey| async move { self.is_damaged(&key).await };
        stream::iter(keys).map(ask).buffered(BACKUP_BLOCKS_PARALLEL).try_collect().await
    }

    /// A digest of the newest marks of these volumes; empty if they have none.
    pub(crate) async fn damage_digest(&self, disks: BTreeSet<DiskId>) -> Result<String> {
        let mut ids = Vec::new();
        for disk in disks {
            let marks = self.entries_in(&format!("{DAMAGED}{disk}/"), "", PAGE_KEYS).await?;
            ids.extend(marks.iter().flat_map(|mark| mark.key.id.0.to_le_bytes()));
        }
        if ids.is_empty() {
            return Ok(String::new());
        }
        Ok(hex::encode(self.codec.address(&[b"damage", &ids])))
    }
}
