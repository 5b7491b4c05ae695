//! The site record: a cluster's volumes, tenants and policies at one time, as one object.
//!
//! Invariants: a record is written once, under a key of its own. It has every volume that existed
//! at its time, unless that was deleted while it was taken.

use super::inventory::{Inventory, last_backups};
use super::settings::{SnapshotSettings, TenantSettings, VolumeSettings};
use crate::codec::ObjectCodec;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::{descending, parse_run};
use crate::limits::BACKUP_OBJECT_OVERHEAD;
use crate::repository::{Repository, twice};
use futures_util::future::BoxFuture;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::name::is_staging;
use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Prefix of site records, followed by the cluster and the time, newest first.
pub(crate) const SITES: &str = "site/";
/// The maximum size of a site record in bytes, before compression. Each volume takes a few hundred
/// bytes.
const RECORD_BYTES_MAX: usize = 256 << 20;
/// The built-in host group, which has all hosts automatically.
const ALL_HOSTS: &str = "all";

/// What a cluster has besides data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    /// The cluster's id, shortened as in a disk id.
    pub cluster: u64,
    /// When the listing began, milliseconds since 1970 by the clock that dates snapshots.
    pub taken_unix_ms: u64,
    pub(crate) volumes: Vec<RecordedVolume>,
    pub(crate) folders: BTreeSet<String>,
    pub(crate) tenants: Vec<TenantSettings>,
    pub(crate) host_groups: BTreeMap<String, Vec<String>>,
    pub(crate) policies: Vec<RecordedPolicy>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedVolume {
    pub id: u64,
    /// The volume's path, or `id:N` if the volume is deleted.
    pub path: String,
    pub settings: VolumeSettings,
    /// The snapshot time of its last backup in this repository, if the MDS knew one. This lets a
    /// restore notice that backups have vanished.
    pub backup_unix_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedPolicy {
    pub id: u64,
    pub spec: m::PolicySpec,
}

/// A site record, as listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SiteEntry {
    pub cluster: u64,
    pub taken_unix_ms: u64,
    /// When the record was stored, in milliseconds since 1970 by the storage's clock.
    pub stored_unix_ms: u64,
}

impl SiteEntry {
    pub(crate) fn key(&self) -> String {
        site_key(self.cluster, self.taken_unix_ms)
    }
}

fn site_key(cluster: u64, taken_unix_ms: u64) -> String {
    format!("{SITES}{cluster:016x}/{}", descending(taken_unix_ms))
}

/// Parses the key of a site record into the cluster's id and the time at which the record was
/// taken.
pub(crate) fn parse_site_key(key: &str) -> Option<(u64, u64)> {
    let (cluster, time) = key.strip_prefix(SITES)?.split_once('/')?;
    Some((parse_run(cluster)?, !parse_run(time)?))
}

impl SiteRecord {
    /// Builds a site record from what the MDS lists now. The MDS refuses a caller that may not see
    /// all volumes. `repository` is the name or URL by which backups were made.
    pub fn take<'a>(
        mds: &'a MdsClient,
        repository: &'a str,
    ) -> BoxFuture<'a, Result<Self, MdsCallError>> {
        Box::pin(async {
            Ok(Self::of(Inventory::take(mds).await?, &last_backups(mds, repository).await?))
        })
    }

    fn of(mut site: Inventory, last_backups: &BTreeMap<u64, u64>) -> Self {
        let mut volumes = vec![];
        for volume in site.volumes.iter().filter(|volume| !is_staging(&volume.path)) {
            let templates = site.snapshots.remove(&volume.id).unwrap_or_default();
            let snapshots = templates.into_iter().map(SnapshotSettings::from).collect();
            let settings = VolumeSettings::new(volume, &site.tenants, snapshots);
            volumes.push(RecordedVolume {
                id: volume.id,
                path: volume.path.clone(),
                settings,
                backup_unix_ms: last_backups.get(&volume.id).copied(),
            });
        }
        let groups = site.host_groups.into_iter().filter(|group| group.name != ALL_HOSTS);
        // A restored cluster has no peers, so a policy that only mirrors would have nothing to do.
        let policy = |m::Policy { id, spec, .. }| {
            Some(RecordedPolicy { id, spec: spec.filter(m::PolicySpec::has_schedule)? })
        };
        Self {
            cluster: site.cluster,
            taken_unix_ms: site.unix_ms,
            volumes,
            folders: site.folders,
            tenants: site.tenants.iter().map(Into::into).collect(),
            host_groups: groups.map(|group| (group.name, group.hosts)).collect(),
            policies: site.policies.into_iter().filter_map(policy).collect(),
        }
    }

    /// Checks and parses the decoded object `key`: a hash of the rest of the content, followed by
    /// JSON.
    pub(crate) fn parse(codec: &ObjectCodec, key: &str, content: &[u8]) -> Result<Self> {
        let bad = |why| RepoError::corrupt(key, why);
        let (address, json) = content.split_first_chunk().ok_or_else(|| bad("it is truncated"))?;
        if codec.address(&[json]) != *address {
            return Err(bad("checksum mismatch"));
        }
        let record: Self =
            serde_json::from_slice(json).map_err(|e| bad("invalid site record").because(e))?;
        if site_key(record.cluster, record.taken_unix_ms) != key {
            return Err(bad("it is another site record"));
        }
        Ok(record)
    }

    /// The number of its volumes, without deleted ones.
    pub fn volume_count(&self) -> usize {
        self.volumes.iter().filter(|volume| !volume.settings.is_deleted).count()
    }
}

impl Repository {
    /// Durably stores a record, in one request.
    pub fn store_site_record(&self, record: SiteRecord) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let key = site_key(record.cluster, record.taken_unix_ms);
            let json = serde_json::to_vec(&record).expect("a record is text and numbers");
            let content = [&self.codec.address(&[&json])[..], &json].concat();
            if content.len() > RECORD_BYTES_MAX {
                let why = "the site record is too large";
                return Err(RepoError::new(RepoErrorKind::Limit, "write", key, why));
            }
            // If the key exists, that record was taken in the same millisecond, and is just as
            // good.
            self.backend.create(&key, self.codec.encode(&key, &content)).await?;
            self.backend.settle().await
        })
    }

    /// Lists the records of all clusters.
    pub(crate) async fn site_records(&self) -> Result<Vec<SiteEntry>> {
        let listed = self.backend.page(SITES, None, usize::MAX).await?;
        let entries = listed.into_iter().filter_map(|object| {
            let (cluster, taken_unix_ms) = parse_site_key(&object.key)?;
            Some(SiteEntry { cluster, taken_unix_ms, stored_unix_ms: object.stored_unix_ms })
        });
        Ok(entries.collect())
    }

    /// Reads a site record. Fails with `NotFound` if it is gone, or `Corrupt` if it is damaged.
    pub(crate) async fn site_record(&self, entry: &SiteEntry) -> Result<SiteRecord> {
        let key = entry.key();
        let read = || async {
            let object = self.backend.get(&key, RECORD_BYTES_MAX + BACKUP_OBJECT_OVERHEAD).await?;
            let content = self.codec.decode(&key, &object, RECORD_BYTES_MAX)?;
            SiteRecord::parse(&self.codec, &key, &content)
        };
        twice(read).await
    }
}
