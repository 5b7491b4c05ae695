//! Boot profiles: the pages that a boot reads, in order, stored with the backup so that a lazy
//! restore can fetch those pages first.
//!
//! A profile is only a hint: a wrong or missing one costs time, never data. Invariants: its size is
//! bounded (`BACKUP_PROFILE_BYTES_MAX`), an invalid one is rejected, and it is collected with its
//! backup. The format is in `docs/internals/formats/backup.md`.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::BackupId;
use crate::layout::profile_key;
use crate::limits::BACKUP_OBJECT_OVERHEAD;
use crate::repository::Repository;
use ogee_client::PageRun;
use ogee_common::limits::{BOOT_PROFILE_RECORD_BYTES, PAGE_BYTES, VOLUME_BYTES_MAX};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;

/// The maximum size of a boot profile in bytes, enough for 65,536 runs of pages as JSON.
const BACKUP_PROFILE_BYTES_MAX: usize = 2 << 20;

const FORMAT: u32 = 1;

/// Pages in the order in which a boot reads them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootProfile {
    format: u32,
    /// First page and number of pages.
    runs: Vec<(u64, u32)>,
}

impl BootProfile {
    /// Builds a profile from recorded reads.
    pub fn new(runs: &[PageRun]) -> Self {
        Self { format: FORMAT, runs: runs.iter().map(|run| (run.first, run.pages)).collect() }
    }

    /// Parses and validates the output of [`BootProfile::json`].
    pub fn parse(name: &str, json: &[u8]) -> Result<Self> {
        let profile: Self = serde_json::from_slice(json)
            .map_err(|e| RepoError::corrupt(name, "invalid boot profile").because(e))?;
        let pages = VOLUME_BYTES_MAX / u64::from(PAGE_BYTES);
        let fits = |(first, count): &(u64, u32)| {
            *count > 0 && first.checked_add(u64::from(*count)).is_some_and(|end| end <= pages)
        };
        let is_short =
            json.len() <= BACKUP_PROFILE_BYTES_MAX && profile.bytes() <= BOOT_PROFILE_RECORD_BYTES;
        let is_sound = profile.format == FORMAT && is_short && profile.runs.iter().all(fits);
        let why = "the index is inconsistent or from a newer version";
        if is_sound { Ok(profile) } else { Err(RepoError::corrupt(name, why)) }
    }

    /// Serializes the profile.
    pub fn json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a profile is numbers")
    }

    /// Total size of its pages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(|(_, pages)| u64::from(*pages) * u64::from(PAGE_BYTES)).sum()
    }

    /// Number of page runs.
    pub fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Returns the blocks that hold the pages, in order and without duplicates. The backup has
    /// `blocks` blocks of `block_bytes` each.
    #[must_use]
    pub fn blocks(&self, block_bytes: u32, blocks: u64) -> Vec<u64> {
        let pages_per_block = u64::from(block_bytes / PAGE_BYTES).max(1);
        let mut seen = HashSet::new();
        let of_run = |(first, pages): &(u64, u32)| {
            let last = first + u64::from(*pages).saturating_sub(1);
            first / pages_per_block..(last / pages_per_block + 1).min(blocks)
        };
        self.runs.iter().flat_map(of_run).filter(|block| seen.insert(*block)).collect()
    }
}

impl Repository {
    /// Reads a backup's profile, if it has one.
    pub async fn profile(&self, backup: BackupId) -> Result<Option<BootProfile>> {
        let name = profile_key(backup.0);
        let max = BACKUP_PROFILE_BYTES_MAX + BACKUP_OBJECT_OVERHEAD;
        let Some(object) = self.backend.find(&name, max).await? else { return Ok(None) };
        let json = self.codec.decode(&name, &object, BACKUP_PROFILE_BYTES_MAX)?;
        BootProfile::parse(&name, &json).map(Some)
    }

    /// Stores or replaces a backup's profile. Fails with [`RepoErrorKind::Limit`] if too large.
    pub async fn set_profile(&self, backup: BackupId, profile: &BootProfile) -> Result<()> {
        let name = profile_key(backup.0);
        let json = profile.json();
        if json.len() > BACKUP_PROFILE_BYTES_MAX {
            let why = "the profile is too large; record less";
            return Err(RepoError::new(RepoErrorKind::Limit, "write", name, why));
        }
        self.backend.replace(&name, self.codec.encode(&name, &json)).await?;
        self.backend.settle().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_comes_back_and_names_each_block_once() {
        let runs =
            [(70, 3), (0, 1), (63, 2), (1000, 1)].map(|(first, pages)| PageRun { first, pages });
        let profile = BootProfile::new(&runs);
        assert_eq!(BootProfile::parse("p", &profile.json()).expect("it comes back"), profile);
        assert_eq!(profile.blocks(256 << 10, 100), [1, 0, 15]);
        assert_eq!(profile.blocks(256 << 10, 2), [1, 0], "none behind the end");
        assert_eq!((profile.bytes(), profile.runs()), (7 * 4096, 4));
    }

    #[test]
    fn nonsense_is_refused() {
        for text in [
            r#"{"format":2,"runs":[]}"#,
            r#"{"format":1,"runs":[[0,0]]}"#,
            r#"{"format":1,"runs":[[18446744073709551615,2]]}"#,
            r#"{"format":1,"runs":[[0,65537]]}"#,
            "[]",
        ] {
            assert!(BootProfile::parse("p", text.as_bytes()).is_err(), "{text}");
        }
    }
}
