//! The catalog finds backups by volume, name, tenant and layer, at a cost that does not grow with
//! the repository. It consists of *links*: empty objects whose keys end in a [`BackupKey`], so each
//! of its folders lists newest first.
//!
//! Invariants: a link is written only after its index, and can be recreated from that index. A link
//! without an index is therefore stale: readers skip it, and anybody may delete it.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::{BackupId, Index};
use crate::layout::{BackupKey, CATALOG, descending};
use crate::repository::{IndexSlot, Repository};
use futures_util::future::{BoxFuture, try_join_all};
use ogee_client::SnapshotPosition;
use ogee_common::id::LayerId;
use ogee_common::owner::DiskId;

/// Keys that S3 lists in one request.
pub(crate) const PAGE_KEYS: usize = 1000;
/// How many catalog links a search for one backup lists at once, in case the first ones belong to
/// backups that are gone.
const SEARCH_KEYS: usize = 4;
/// How far a cluster's clock may be ahead of the storage's, in milliseconds. S3 allows as much.
const CLOCK_SKEW_MS: u64 = 15 * 60_000;

/// A set of backups that can be listed by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// The backups of all clusters.
    All,
    /// The backups of one volume.
    Volume(DiskId),
    /// The backups of the volumes that were in a tenant's folder.
    Tenant {
        /// The cluster's id, shortened as in a disk id.
        cluster: u64,
        /// The tenant.
        name: String,
    },
}

/// Where a listing begins. From there it goes back in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// With the newest snapshot.
    Newest,
    /// With the last snapshot taken at or before this time, milliseconds since 1970.
    At(u64),
    /// With the entry after this one.
    After(BackupKey),
}

impl Start {
    /// The name within the folder after which the listing begins.
    pub(crate) fn text(self) -> String {
        match self {
            Self::Newest => String::new(),
            Self::At(unix_ms) => descending(unix_ms),
            Self::After(key) => key.to_string(),
        }
    }
}

/// One link from a listing of the catalog. The backup that it refers to may no longer exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogEntry {
    /// The backup's key, as claimed by the link's writer.
    pub key: BackupKey,
    /// When the link was written, milliseconds since 1970 by the storage's clock.
    pub stored_unix_ms: u64,
}

impl CatalogEntry {
    /// The time of the backup's snapshot. If that is implausibly far after the link was stored, the
    /// cluster's clock was wrong, and the time of storing is returned instead.
    pub(crate) fn credible_unix_ms(&self) -> u64 {
        credible_unix_ms(self.key.snapshot_unix_ms, self.stored_unix_ms)
    }
}

/// Returns the time that an object claims, or the time when it was stored if the claim is later
/// than that by more than the allowed clock skew. All times are milliseconds since 1970.
pub(crate) fn credible_unix_ms(claimed: u64, stored: u64) -> u64 {
    if claimed <= stored.saturating_add(CLOCK_SKEW_MS) { claimed } else { stored }
}

/// What a link leads to.
#[derive(Debug)]
pub(crate) enum Linked {
    Index(Box<Index>),
    Unreadable(RepoError),
    Nothing,
}

impl Repository {
    /// Lists up to `limit` links, newest first: one request per 1,000, and no index is read.
    pub fn entries<'a>(
        &'a self,
        scope: &'a Scope,
        start: Start,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<CatalogEntry>>> {
        Box::pin(async move {
            let folder = self.folder(scope);
            // Accept only objects whose name is exactly their key, because callers use an entry's
            // key to continue the listing.
            let parse = |object: &str| {
                BackupKey::parse(object).filter(|key| object == format!("{folder}{key}"))
            };
            self.parsed_entries(&folder, &start.text(), limit, parse).await
        })
    }

    /// Lists up to `limit` objects of `folder` behind the name `after`, whose keys end in a
    /// [`BackupKey`].
    pub(crate) async fn entries_in(
        &self,
        folder: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<CatalogEntry>> {
        self.parsed_entries(folder, after, limit, BackupKey::parse).await
    }

    async fn parsed_entries(
        &self,
        folder: &str,
        after: &str,
        limit: usize,
        parse: impl Fn(&str) -> Option<BackupKey>,
    ) -> Result<Vec<CatalogEntry>> {
        let mut after = (!after.is_empty()).then(|| format!("{folder}{after}"));
        let mut wanted = limit;
        let mut entries = Vec::new();
        while entries.len() < limit {
            let mut page = self.backend.page(folder, after.as_deref(), wanted).await?;
            entries.extend(page.iter().filter_map(|object| {
                let key = parse(&object.key)?;
                Some(CatalogEntry { key, stored_unix_ms: object.stored_unix_ms })
            }));
            if page.len() < wanted {
                break;
            }
            // If we still have too few entries, unrelated objects filled the page. There may be
            // many of them, so use full pages from now on.
            wanted = PAGE_KEYS;
            after = page.pop().map(|object| object.key);
        }
        entries.truncate(limit);
        Ok(entries)
    }

    /// Reads the index behind a link.
    pub(crate) async fn follow(&self, key: &BackupKey) -> Result<Linked> {
        match self.index(key.id).await {
            Ok(Some(index)) if index.key() == *key => Ok(Linked::Index(Box::new(index))),
            Ok(_) => Ok(Linked::Nothing),
            Err(e) if e.kind == RepoErrorKind::Corrupt => Ok(Linked::Unreadable(e)),
            Err(e) => Err(e),
        }
    }

    /// Finds the latest backup of exactly this snapshot, unless that is known to be damaged.
    /// `cluster` is as in a disk id.
    pub fn backup_at(
        &self,
        cluster: u64,
        position: SnapshotPosition,
    ) -> BoxFuture<'_, Result<Option<Index>>> {
        Box::pin(async move {
            for CatalogEntry { key, .. } in self.last_in_layer(cluster, position).await? {
                let index = match self.follow(&key).await? {
                    Linked::Index(index) => index,
                    Linked::Unreadable(_) => break,
                    Linked::Nothing => continue,
                };
                let is_it = index.disk.cluster == cluster && index.position() == Some(position);
                return Ok((is_it && !self.is_damaged(&key).await?).then_some(*index));
            }
            Ok(None)
        })
    }

    /// Lists the last few links of a layer that are not newer than `position`.
    pub(crate) async fn last_in_layer(
        &self,
        cluster: u64,
        position: SnapshotPosition,
    ) -> Result<Vec<CatalogEntry>> {
        let folder = layer_folder(cluster, position.layer);
        self.entries_in(&folder, &descending(position.seq.0), SEARCH_KEYS).await
    }

    /// Finds a volume's last backup of a snapshot that is not newer than `unix_ms`.
    pub(crate) async fn last_of_volume(
        &self,
        disk: DiskId,
        unix_ms: u64,
    ) -> Result<Option<BackupKey>> {
        let folder = self.folder(&Scope::Volume(disk));
        // Try only a few links, in case their backups are gone. Missing an older backup is safe,
        // because it only costs the caller more work.
        for entry in self.entries_in(&folder, &descending(unix_ms), SEARCH_KEYS).await? {
            if self.has_index(entry.key.id).await? {
                return Ok(Some(entry.key));
            }
        }
        Ok(None)
    }

    /// Whether a run has an index, intact or not, or a tombstone. This reads the object instead of
    /// listing it, because MinIO scans the whole folder to list one key.
    pub(crate) async fn has_index(&self, id: BackupId) -> Result<bool> {
        match self.published(id).await {
            Err(e) if e.kind == RepoErrorKind::Corrupt => Ok(true),
            slot => Ok(!matches!(slot?, IndexSlot::Gone)),
        }
    }

    /// For up to `limit` volumes that were backed up as `name`, the newest such backup.
    pub(crate) async fn named(&self, name: &str, limit: usize) -> Result<Vec<BackupKey>> {
        let folder = self.name_folder(name);
        let mut found = Vec::new();
        let mut after = None;
        while found.len() < limit {
            let page = self.backend.page(&folder, after.as_deref(), 1).await?;
            let Some(object) = page.into_iter().next() else { break };
            let link = BackupKey::parse(&object.key)
                .filter(|key| object.key == format!("{folder}{}.{key}", key.disk));
            after = match link {
                Some(key) if self.has_index(key.id).await? => {
                    found.push(key);
                    // Skips the volume's other links: `z` sorts behind all hexadecimal digits.
                    Some(format!("{folder}{}.z", key.disk))
                }
                _ => Some(object.key),
            };
        }
        Ok(found)
    }

    /// The keys of all links to a backup.
    pub(crate) fn links(&self, index: &Index) -> Vec<String> {
        let key = index.key();
        let cluster = index.disk.cluster;
        let mut scopes = vec![Scope::All, Scope::Volume(index.disk)];
        scopes.extend(index.tenant().map(|name| Scope::Tenant { cluster, name: name.to_owned() }));
        let mut links: Vec<_> = scopes.iter().map(|scope| self.link_in(scope, &key)).collect();
        links.push(format!("{}{}.{key}", self.name_folder(&index.volume), index.disk));
        if let Some(SnapshotPosition { layer, seq }) = index.position() {
            links.push(format!("{}{}.{key}", layer_folder(cluster, layer), descending(seq.0)));
        }
        links.extend(index.parent.map(|parent| format!("{}{key}", children_folder(parent))));
        links
    }

    /// Durably writes the missing links to a published backup.
    pub(crate) async fn link(&self, index: &Index) -> Result<()> {
        let links = self.links(index);
        try_join_all(links.iter().map(|link| self.backend.create(link, Vec::new()))).await?;
        self.backend.settle().await
    }

    /// Deletes the links to a backup whose index is gone.
    pub(crate) async fn unlink(&self, index: &Index) -> Result<()> {
        let links = self.links(index);
        try_join_all(links.iter().map(|link| self.backend.delete(link))).await.map(drop)
    }

    pub(crate) fn link_in(&self, scope: &Scope, key: &BackupKey) -> String {
        format!("{}{key}", self.folder(scope))
    }

    pub(crate) fn folder(&self, scope: &Scope) -> String {
        match scope {
            Scope::All => format!("{CATALOG}all/"),
            Scope::Volume(disk) => format!("{CATALOG}volume/{disk}/"),
            Scope::Tenant { cluster, name } => {
                format!("{CATALOG}tenant/{cluster:016x}-{}/", self.hashed(name))
            }
        }
    }

    fn name_folder(&self, name: &str) -> String {
        format!("{CATALOG}name/{}/", self.hashed(name))
    }

    /// The hash that replaces a name in keys, so that an encrypted repository does not reveal it.
    fn hashed(&self, name: &str) -> String {
        hex::encode(&self.codec.address(&[b"name", name.as_bytes()])[..16])
    }
}

/// The folder of the backups that name `parent` as theirs.
pub(crate) fn children_folder(parent: BackupId) -> String {
    format!("{CATALOG}children/{parent}/")
}

fn layer_folder(cluster: u64, layer: LayerId) -> String {
    format!("{CATALOG}layer/{cluster:016x}-{}/", layer.0)
}
