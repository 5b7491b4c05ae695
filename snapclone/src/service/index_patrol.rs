//! Reads a repository's indexes in rotation, so that a damaged one is found before a restore needs
//! it. It also reads the damage marks, because a command on another host may have written them
//! without telling this cluster.
//!
//! Invariants: each step costs a bounded number of requests and bytes, and writes nothing. A backup
//! is reported as damaged until its index is gone or readable, or until its mark is gone.

use crate::error::{RepoErrorKind, Result};
use crate::index::BackupId;
use crate::layout::{BackupKey, DAMAGED, INDEXES, index_key, parse_index_key};
use crate::repository::{BACKUP_INDEX_BYTES_MAX, Repository};
use ogee_common::rng;
use std::collections::BTreeSet;

const INDEXES_PER_ROUND: usize = 32;
/// The average number of bytes that one step may read. The index of a large volume has megabytes,
/// and cloud storage charges for downloads.
const BYTES_PER_ROUND: u64 = 256 << 10;
/// The maximum number of damaged backups that are reported. Further ones are found once these have
/// been removed.
const DAMAGED_MAX: usize = 16;

pub(super) struct IndexPatrol {
    /// The key that was read last.
    after: String,
    /// The bytes that count against the budget of this step and later ones.
    spent_bytes: u64,
    /// An index that the storage has failed to deliver. Every step retries it, so that the job
    /// keeps being reported as failing.
    unreadable: Option<BackupId>,
    /// The backups whose indexes are damaged.
    damaged: BTreeSet<BackupId>,
    /// The key of the damage mark that was read last; `None` to begin with the first.
    after_mark: Option<String>,
    /// Existing backups that somebody has marked as damaged.
    marked: BTreeSet<BackupKey>,
}

impl IndexPatrol {
    /// Starts at a random index, so that a daemon which restarts often still reads all of them
    /// eventually.
    pub(super) fn new() -> Self {
        let after = index_key(BackupId(rng::nonzero_u64()));
        Self {
            after,
            spent_bytes: 0,
            unreadable: None,
            damaged: BTreeSet::new(),
            after_mark: None,
            marked: BTreeSet::new(),
        }
    }

    /// The backups that are known to be damaged, up to a limit.
    pub(super) fn findings(&self) -> BTreeSet<BackupId> {
        self.marked.iter().map(|key| key.id).chain(self.damaged.iter().copied()).collect()
    }

    /// Reads the next page of damage marks, and returns those whose backups still exist.
    pub(super) async fn read_marks(&mut self, repo: &Repository) -> Result<Vec<BackupKey>> {
        for key in self.marked.clone() {
            if !repo.is_damaged(&key).await? || !repo.backend.exists(&index_key(key.id)).await? {
                self.marked.remove(&key);
            }
        }
        let after = self.after_mark.as_deref();
        let page = repo.backend.page(DAMAGED, after, INDEXES_PER_ROUND).await?;
        let mut found = vec![];
        // Check that the backup still exists, because a mark is not deleted with its backup.
        for key in page.iter().filter_map(|object| BackupKey::parse(&object.key)) {
            if repo.backend.exists(&index_key(key.id)).await? {
                self.marked.extend((self.marked.len() < DAMAGED_MAX).then_some(key));
                found.push(key);
            }
        }
        self.after_mark = page.get(INDEXES_PER_ROUND - 1).map(|object| object.key.clone());
        Ok(found)
    }

    pub(super) async fn round(&mut self, repo: &Repository) -> Result<()> {
        let mut result = Ok(());
        for id in self.damaged.clone().into_iter().chain(self.unreadable) {
            result = result.and(self.check(repo, id).await);
        }
        result.and(self.advance(repo).await)
    }

    async fn advance(&mut self, repo: &Repository) -> Result<()> {
        self.spent_bytes = self.spent_bytes.saturating_sub(BYTES_PER_ROUND);
        let mut page = repo.backend.page(INDEXES, Some(&self.after), INDEXES_PER_ROUND).await?;
        if page.len() < INDEXES_PER_ROUND {
            let first = repo.backend.page(INDEXES, None, INDEXES_PER_ROUND - page.len()).await?;
            page.extend(first.into_iter().filter(|object| object.key <= self.after));
        }
        for object in page {
            if self.spent_bytes >= BYTES_PER_ROUND {
                break;
            }
            self.after = object.key;
            if let Some(id) = parse_index_key(&self.after) {
                self.spent_bytes += object.bytes.min(BACKUP_INDEX_BYTES_MAX as u64);
                self.check(repo, id).await?;
            }
        }
        Ok(())
    }

    async fn check(&mut self, repo: &Repository, id: BackupId) -> Result<()> {
        match repo.published(id).await {
            Ok(_) => drop(self.damaged.remove(&id)),
            Err(error) if error.kind != RepoErrorKind::Corrupt => {
                self.unreadable.get_or_insert(id);
                return Err(error);
            }
            Err(_) => self.damaged.extend((self.damaged.len() < DAMAGED_MAX).then_some(id)),
        }
        self.unreadable.take_if(|unreadable| *unreadable == id);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::RepoLocation;
    use crate::index::encode_index;

    async fn empty() -> (tempfile::TempDir, Repository) {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("file://{}/repo", folder.path().display());
        (folder, RepoLocation { url, ..RepoLocation::default() }.create(None).await.unwrap())
    }

    #[tokio::test]
    async fn a_marked_backup_is_found_among_old_marks_and_stands_until_it_is_removed() {
        let (_folder, repo) = empty().await;
        let key = |id| BackupKey {
            snapshot_unix_ms: 1000 - id,
            generation: 1,
            disk: "00000000000000ab-1".parse().unwrap(),
            reason: crate::index::BackupReason::Manual,
            point: 0,
            id: BackupId(id),
        };
        for id in 1..=40 {
            repo.try_mark_damaged(&key(id)).await.unwrap();
        }
        let index = index_key(BackupId(40));
        repo.backend.create(&index, "an index".into()).await.unwrap();
        let mut patrol = IndexPatrol::new();
        for expected in [vec![], vec![key(40)], vec![]] {
            assert_eq!(patrol.read_marks(&repo).await.unwrap(), expected);
        }
        assert_eq!(patrol.findings(), BTreeSet::from([BackupId(40)]));
        repo.backend.delete(&index).await.unwrap();
        patrol.read_marks(&repo).await.unwrap();
        assert!(patrol.findings().is_empty());
    }

    #[tokio::test]
    async fn a_large_index_uses_up_the_next_rounds() {
        let (_folder, repo) = empty().await;
        for id in [1, 2] {
            let object = vec![7; usize::try_from(2 * BYTES_PER_ROUND).unwrap()];
            repo.backend.create(&index_key(BackupId(id)), object).await.unwrap();
        }
        let mut patrol = IndexPatrol::new();
        for expected in [1, 1, 2] {
            patrol.round(&repo).await.unwrap();
            assert_eq!(patrol.damaged.len(), expected);
        }
    }

    #[tokio::test]
    async fn a_read_error_fails_every_round_and_is_no_damage_and_hides_none() {
        let (folder, repo) = empty().await;
        repo.backend.create(&index_key(BackupId(2)), "rubbish".into()).await.unwrap();
        // A socket cannot be opened, not even by root.
        let socket = folder.path().join("socket");
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let path = folder.path().join("repo").join(index_key(BackupId(1)));
        std::fs::rename(socket, &path).unwrap();
        let mut patrol = IndexPatrol::new();
        patrol.check(&repo, BackupId(1)).await.unwrap_err();
        for _ in 0..3 {
            patrol.round(&repo).await.unwrap_err();
        }
        assert_eq!(patrol.damaged, BTreeSet::from([BackupId(2)]));
        std::fs::remove_file(path).unwrap();
        patrol.round(&repo).await.unwrap();
    }

    #[tokio::test]
    async fn a_damaged_index_is_found_among_many_and_stands_until_it_is_removed() {
        let (_folder, repo) = empty().await;
        for key in (1..70).map(|id| index_key(BackupId(id))) {
            repo.backend.create(&key, encode_index(&repo.codec, &key, None)).await.unwrap();
        }
        let bad = BackupId(70);
        repo.backend.create(&index_key(bad), "rubbish".into()).await.unwrap();
        let mut patrol = IndexPatrol::new();
        for expected in [0, 0, 1, 1] {
            patrol.round(&repo).await.unwrap();
            assert_eq!(patrol.damaged.len(), expected);
        }
        repo.remove(bad).await.unwrap();
        patrol.round(&repo).await.unwrap();
        assert!(patrol.damaged.is_empty());
    }
}
