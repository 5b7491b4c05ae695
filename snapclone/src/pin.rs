//! Pins tell other clusters that a lazily restored volume depends on a backup.
//!
//! A cluster's MDS knows its own dependent layers, so a cluster ignores its own pins. Invariant:
//! a pin is written after its layer exists, under a key that is never used again. So a pin may
//! be deleted if the MDS, asked after the pin was listed, has no layer on that backup.

use crate::error::Result;
use crate::index::BackupId;
use crate::layout::{PINS, parse_run};
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::rng;
use ogee_proto::mds::ListBackupParentsRequest;
use std::collections::HashMap;

/// A cluster's note in the repository that it needs a backup.
#[derive(Debug)]
pub(crate) struct BackupPin {
    pub key: String,
    backup: BackupId,
    cluster: String,
}

impl BackupPin {
    fn parse(key: &str) -> Option<Self> {
        let mut parts = key.strip_prefix(PINS)?.split('-');
        let backup = BackupId(parse_run(parts.next()?)?);
        Some(Self { key: key.to_owned(), backup, cluster: parts.next()?.to_owned() })
    }
}

/// The backups that one cluster's layers depend on. The default stands for no cluster.
#[derive(Debug, Default)]
pub struct BackupDependents {
    cluster: String,
    /// Describes the first volume, or layer without a volume, on each backup.
    first: HashMap<BackupId, String>,
}

impl BackupDependents {
    /// Asks the cluster. Fails if its MDS does not answer.
    pub async fn ask(mds: &MdsClient) -> Result<Self, MdsCallError> {
        let mut first = HashMap::new();
        let mut after = 0;
        loop {
            let list = mds.list_backup_parents(ListBackupParentsRequest { after }).await?;
            for parent in &list.parents {
                first.entry(BackupId(parent.backup)).or_insert(match parent.volume.as_str() {
                    "" => format!("layer {}", parent.layer),
                    path => format!("volume {path}"),
                });
            }
            match list.parents.last() {
                Some(last) if list.more => after = last.layer,
                _ => return Ok(Self { cluster: hex::encode(&list.cluster), first }),
            }
        }
    }

    /// Whether `pin`, listed before the cluster was asked, is this cluster's and has ended.
    pub(crate) fn has_ended(&self, pin: &BackupPin) -> bool {
        pin.cluster == self.cluster && !self.first.contains_key(&pin.backup)
    }
}

impl Repository {
    /// Keeps other clusters from removing a backup. Call this after creating a volume on it, and
    /// before [`Repository::refuse_removed`]. Fails if the repository cannot be written.
    pub async fn pin(&self, backup: BackupId, cluster: &[u8]) -> Result<()> {
        let key = format!("{PINS}{backup}-{}-{:016x}", hex::encode(cluster), rng::nonzero_u64());
        self.backend.create(&key, b"pinned".to_vec()).await?;
        self.backend.settle().await
    }

    pub(crate) async fn pins(&self) -> Result<Vec<BackupPin>> {
        self.backend.list(PINS, BackupPin::parse).await
    }

    /// Explains to the user why a backup must stay, if a volume of any cluster depends on it. `own`
    /// must have been asked after [`Repository::begin_removal`]. Fails if the listing fails.
    pub fn why_needed<'a>(
        &'a self,
        id: BackupId,
        own: &'a BackupDependents,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            if let Some(what) = own.first.get(&id) {
                return Ok(Some(format!(
                    "{what} depends on backup {id}; wait until its hydrate task is done: \
                     ogee task ls --open"
                )));
            }
            let is_foreign = |pin: &BackupPin| pin.backup == id && pin.cluster != own.cluster;
            Ok(self.pins().await?.into_iter().find(is_foreign).map(
                |BackupPin { cluster, .. }| {
                    format!(
                        "cluster {cluster} restored backup {id} lazily and may still need it; \
                     in that cluster, run: ogee backup rm {id}"
                    )
                },
            ))
        })
    }
}
