//! What a repository knows about one cluster: its newest site record, and its backups.
//!
//! The catalog is listed once. An index is read only when a plan asks for it, and only once.

use super::record::{RecordedVolume, SiteEntry, SiteRecord};
use crate::catalog::{CatalogEntry, Linked, Scope, Start, credible_unix_ms};
use crate::error::{RepoErrorKind, Result};
use crate::index::{BackupId, Index};
use crate::layout::{BackupKey, DAMAGED};
use crate::repository::Repository;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// The catalog of a whole repository.
#[derive(Debug)]
pub struct Sites {
    repo: Repository,
    /// Newest first.
    entries: Vec<CatalogEntry>,
    records: Vec<SiteEntry>,
}

/// A cluster that has backups in a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiteSummary {
    /// The cluster's id, shortened as in a disk id.
    pub cluster: u64,
    /// Volumes with a backup, also deleted ones.
    pub volumes: usize,
    /// The time of its newest backup's snapshot, in milliseconds since 1970.
    pub newest_unix_ms: u64,
}

impl Sites {
    /// Lists the site records and the catalog, which takes one request per 1,000 backups.
    pub async fn list(repo: &Repository) -> Result<Self> {
        // List the records first, so that no record refers to a backup that was made after the
        // catalog was listed.
        let mut records = repo.site_records().await?;
        records.sort_by_key(|entry| Reverse(entry.credible_unix_ms()));
        let mut entries = repo.entries(&Scope::All, Start::Newest, usize::MAX).await?;
        entries.sort_by_key(|entry| Reverse(entry.credible_unix_ms()));
        Ok(Self { repo: repo.clone(), entries, records })
    }

    /// The clusters, in the order of their ids.
    pub fn summaries(&self) -> Vec<SiteSummary> {
        let mut seen = BTreeSet::new();
        let mut sites = BTreeMap::new();
        for entry in self.entries.iter().filter(|entry| seen.insert(entry.key.disk)) {
            let cluster = entry.key.disk.cluster;
            let new = SiteSummary { cluster, volumes: 0, newest_unix_ms: entry.credible_unix_ms() };
            sites.entry(cluster).or_insert(new).volumes += 1;
        }
        sites.into_values().collect()
    }

    /// Reads the newest intact record of one cluster, and the damage marks.
    pub async fn survey(self, cluster: u64) -> Result<Survey> {
        let marks = self.repo.entries_in(DAMAGED, "", usize::MAX).await?;
        let mut survey = Survey {
            repo: self.repo,
            cluster,
            record: SiteRecord::default(),
            recorded: BTreeMap::new(),
            damaged_records: 0,
            backups: BTreeMap::new(),
            keys: HashMap::new(),
            marked: marks.iter().map(|mark| mark.key.id).collect(),
            read: Mutex::default(),
        };
        for entry in self.entries.into_iter().filter(|entry| entry.key.disk.cluster == cluster) {
            survey.backups.entry(entry.key.disk.volume.0).or_default().push(entry);
            survey.keys.insert(entry.key.id, entry.key);
        }
        for entry in self.records.iter().filter(|entry| entry.cluster == cluster) {
            match survey.repo.site_record(entry).await {
                Ok(mut record) => {
                    survey.recorded = record.volumes.drain(..).map(|v| (v.id, v)).collect();
                    survey.record =
                        SiteRecord { taken_unix_ms: entry.credible_unix_ms(), ..record };
                    break;
                }
                Err(e) if e.kind == RepoErrorKind::Corrupt => survey.damaged_records += 1,
                Err(e) => return Err(e),
            }
        }
        Ok(survey)
    }
}

impl SiteEntry {
    fn credible_unix_ms(&self) -> u64 {
        credible_unix_ms(self.taken_unix_ms, self.stored_unix_ms)
    }
}

/// The backups and the record of one cluster.
#[derive(Debug)]
pub struct Survey {
    pub(super) repo: Repository,
    pub(super) cluster: u64,
    /// The site record, without its volumes. If there is none, an empty record with time 0.
    pub(super) record: SiteRecord,
    /// The record's volumes, by id.
    pub(super) recorded: BTreeMap<u64, RecordedVolume>,
    /// Records that are newer, but unreadable.
    pub(super) damaged_records: usize,
    /// By volume, newest first.
    pub(super) backups: BTreeMap<u64, Vec<CatalogEntry>>,
    pub(super) keys: HashMap<BackupId, BackupKey>,
    marked: HashSet<BackupId>,
    read: Mutex<HashMap<BackupKey, BackupState>>,
}

/// The condition of a backup that the catalog lists.
#[derive(Debug, Clone)]
pub(super) enum BackupState {
    Good(Arc<Index>),
    /// The backup has a damage mark. It is tried only if there is no other.
    Marked(Arc<Index>),
    /// This process has seen the damage.
    Damaged,
    Removed,
}

impl Survey {
    /// A volume's backups, newest first.
    pub(super) fn of(&self, volume: u64) -> &[CatalogEntry] {
        self.backups.get(&volume).map_or(&[], Vec::as_slice)
    }

    pub(super) async fn state(&self, key: &BackupKey) -> Result<BackupState> {
        if let Some(known) = self.read.lock().get(key) {
            return Ok(known.clone());
        }
        let state = match self.repo.follow(key).await? {
            Linked::Index(index) if self.marked.contains(&key.id) => {
                BackupState::Marked(index.into())
            }
            Linked::Index(index) => BackupState::Good(index.into()),
            Linked::Unreadable(_) => BackupState::Damaged,
            Linked::Nothing => BackupState::Removed,
        };
        self.read.lock().insert(*key, state.clone());
        Ok(state)
    }

    /// A volume's newest good backup among those that are `wanted`.
    pub(super) async fn good(
        &self,
        volume: u64,
        wanted: impl Fn(&BackupKey) -> bool,
    ) -> Result<Option<Arc<Index>>> {
        for entry in self.of(volume).iter().filter(|entry| wanted(&entry.key)) {
            if let BackupState::Good(index) = self.state(&entry.key).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Records that a backup has turned out to be damaged, so that later plans do not choose it.
    pub(super) fn found_damaged(&self, key: BackupKey) {
        self.read.lock().insert(key, BackupState::Damaged);
    }
}
