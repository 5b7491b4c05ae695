//! A *pin* is an object in the repository which says that a lazily restored volume still reads from
//! a backup. It keeps other clusters, and hosts outside any cluster, from removing that backup.
//!
//! Invariant: a pin is written after its layer exists, under a key that is never reused. A pin may
//! therefore be released if we list it first, and the MDS afterwards reports no layer on that
//! backup. Credentials that may not delete release a pin by writing a note beside it. Anybody with
//! those credentials can write such a note, so garbage collection trusts it only after the grace
//! period.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::BackupId;
use crate::layout::{PINS, RELEASED};
use crate::limits::BACKUP_BLOCKS_PARALLEL;
use crate::repository::Repository;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::MdsClient;
use ogee_common::rng;
use ogee_proto::mds::ListBackupParentsRequest;
use std::collections::{HashMap, HashSet};

/// An object in the repository by which a cluster protects a backup that one of its volumes still
/// reads from.
#[derive(Debug)]
pub(crate) struct BackupPin {
    key: String,
    pub backup: BackupId,
    cluster: String,
}

impl BackupPin {
    pub(crate) fn parse(key: &str) -> Option<Self> {
        let (backup, rest) = key.strip_prefix(PINS)?.split_once('/')?;
        let (cluster, _) = rest.split_once('-').filter(|_| !key.ends_with(RELEASED))?;
        Some(Self { key: key.to_owned(), backup: backup.parse().ok()?, cluster: cluster.into() })
    }
}

/// The backups that one cluster's layers depend on. The default value means that no cluster could
/// be asked, so it releases no pin.
#[derive(Debug, Default)]
pub(crate) struct BackupDependents {
    cluster: String,
    /// For each backup, the name of one volume (or layer without a volume) that depends on it, for
    /// messages.
    pub first: HashMap<BackupId, String>,
}

impl BackupDependents {
    /// Asks the cluster, if there is one. Fails if its MDS does not answer.
    pub(crate) async fn ask(mds: Option<&MdsClient>) -> Result<Self> {
        let Some(mds) = mds else { return Ok(Self::default()) };
        let mut first = HashMap::new();
        let mut after = 0;
        loop {
            let list = mds.list_backup_parents(ListBackupParentsRequest { after, limit: 0 }).await;
            let list = list.map_err(|e| {
                let passes = e.kind.passes();
                let kind = if passes { RepoErrorKind::Unavailable } else { RepoErrorKind::Failure };
                let why = "cannot tell whether a volume depends on the backup";
                RepoError::new(kind, "ask", "the cluster", why).because(e)
            })?;
            // The MDS hides the backup ids from a tenant. We then cannot tell which pins are
            // obsolete, so answer as if there were no cluster, which keeps them all.
            if list.parents.iter().any(|parent| parent.backup == 0) {
                return Ok(Self::default());
            }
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
}

/// Serialises the release of pins among the tasks of one process. The hydrations of many volumes
/// often end together, and each would otherwise release the pins of all the others.
#[derive(Debug, Default)]
pub(crate) struct PinReleaser(tokio::sync::Mutex<()>);

impl PinReleaser {
    /// Releases the pins that a cluster no longer needs. The pins are listed before `ask` queries
    /// the MDS. Otherwise the pin of a volume that was created in between would look obsolete.
    pub(crate) async fn release(
        &self,
        repo: &Repository,
        ask: impl Future<Output = Result<BackupDependents>>,
    ) -> Result<()> {
        let _in_turn = self.0.lock().await;
        let pins = repo.pins(PINS).await?;
        if pins.is_empty() {
            return Ok(());
        }
        repo.release_ended(&pins, &ask.await?).await
    }
}

impl Repository {
    /// Keeps others from removing a backup. Call this after creating a volume on it, and before
    /// [`Repository::refuse_removed`]. Fails if the repository cannot be written.
    pub async fn pin(&self, backup: BackupId, cluster: &[u8]) -> Result<()> {
        let key = format!("{PINS}{backup}/{}-{:016x}", hex::encode(cluster), rng::nonzero_u64());
        let backend = self.backend.present();
        backend.create(&key, Vec::new()).await?;
        backend.settle().await
    }

    /// The pins below `prefix` that have no `.released` object beside them.
    async fn pins(&self, prefix: &str) -> Result<Vec<BackupPin>> {
        let keys = self.backend.present().list(prefix, |key| Some(key.to_owned())).await?;
        let released: HashSet<_> = keys.iter().filter_map(|k| k.strip_suffix(RELEASED)).collect();
        let held = keys.iter().filter(|key| !released.contains(key.as_str()));
        Ok(held.filter_map(|key| BackupPin::parse(key)).collect())
    }

    async fn release_ended(&self, pins: &[BackupPin], own: &BackupDependents) -> Result<()> {
        let has_ended =
            |pin: &&BackupPin| pin.cluster == own.cluster && !own.first.contains_key(&pin.backup);
        let keys: Vec<_> = pins.iter().filter(has_ended).map(|pin| pin.key.clone()).collect();
        let releases = stream::iter(keys).map(|key: String| self.release_pin(key));
        releases.buffer_unordered(BACKUP_BLOCKS_PARALLEL).try_collect().await
    }

    async fn release_pin(&self, key: String) -> Result<()> {
        let backend = self.backend.present();
        match backend.delete(&key).await {
            Err(e) if e.kind == RepoErrorKind::Denied => {
                backend.create(&format!("{key}{RELEASED}"), Vec::new()).await.map(drop)
            }
            deleted => deleted,
        }
    }

    /// Deletes all pins on a backup. Volumes that depend on it lose their protection.
    pub async fn break_pins(&self, backup: BackupId) -> Result<()> {
        for pin in self.pins(&format!("{PINS}{backup}/")).await? {
            self.backend.delete(&pin.key).await?;
        }
        Ok(())
    }

    /// Explains to the user why a backup must stay, if a volume of any cluster depends on it.
    /// Releases the pins on it that the cluster of `mds` no longer needs.
    pub fn why_needed<'a>(
        &'a self,
        id: BackupId,
        mds: Option<&'a MdsClient>,
    ) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let pins = self.pins(&format!("{PINS}{id}/")).await?;
            let own = BackupDependents::ask(mds).await?;
            if let Some(what) = own.first.get(&id) {
                return Ok(Some(format!(
                    "{what} depends on backup {id}; wait until its hydrate task is done: \
                     ogee task ls --open"
                )));
            }
            self.release_ended(&pins, &own).await?;
            let foreign = pins.into_iter().find(|pin| pin.cluster != own.cluster);
            Ok(foreign.map(|BackupPin { cluster, .. }| {
                format!(
                    "cluster {cluster} restored backup {id} lazily and may still need it; \
                     in that cluster, run: ogee backup rm {id}"
                )
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backend;
    use crate::repository::NewRepository;
    use futures_util::future::try_join_all;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn hydrations_that_end_together_release_each_pin_once() {
        let folder = tempfile::tempdir().unwrap();
        let backend = Backend::directory(folder.path());
        let repo = Repository::create(backend, NewRepository::default()).await.unwrap();
        for backup in 1..=5 {
            repo.pin(BackupId(backup), &[1]).await.unwrap();
        }
        repo.pin(BackupId(1), &[2]).await.unwrap();
        let ask = || async {
            // The paused clock moves only when every task that can list the pins has done so.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let first = [(BackupId(5), "volume lazy".into())].into();
            Ok(BackupDependents { cluster: "01".into(), first })
        };
        let releaser = PinReleaser::default();
        let before = repo.backend.traffic();
        try_join_all((0..4).map(|_| releaser.release(&repo, ask()))).await.unwrap();
        assert_eq!(repo.backend.traffic().since(&before).deletes, 4);
        let left = repo.pins(PINS).await.unwrap();
        let left: HashSet<_> = left.iter().map(|pin| (pin.backup.0, &*pin.cluster)).collect();
        assert_eq!(left, [(1, "02"), (5, "01")].into());
    }
}
