//! The expected volumes and snapshots, page by page. Each page is represented by the number that
//! was written to it; 0 means zeros.

use super::client::Client;
use super::mirrors::SYNC_PREFIX;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, OpenMode, ReadPiece, Volume};
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use std::collections::BTreeMap;

pub(super) const PAGE: u64 = 4096;
/// The page that clients write continuously. It is not compared.
pub(super) const NOISE: u32 = 300;
const ZEROS: [u8; 4096] = [0; 4096];
/// Bytes read at once.
const PIECE: u64 = 1 << 20;

/// The page content that `number` represents.
pub(super) fn page_bytes(number: u32) -> Bytes {
    let bytes = if number == 0 { vec![0; 4096] } else { number.to_le_bytes().repeat(1024) };
    Bytes::from(bytes)
}

/// What a disk holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Content {
    /// Only a move changes it.
    pub(super) pool: &'static str,
    /// If it is encrypted, a number for its family's key.
    pub(super) data_key: Option<usize>,
    pub(super) size_bytes: u64,
    pub(super) pages: BTreeMap<u32, u32>,
}

/// A volume.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk {
    pub(super) path: String,
    /// The cluster's id, once the operator has looked it up.
    pub(super) id: u64,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) now: Content,
    pub(super) snapshots: BTreeMap<String, Content>,
}

#[derive(Debug, Clone)]
pub(super) struct Backup {
    pub(super) id: String,
    /// The model's id of its volume.
    pub(super) volume: u64,
    pub(super) content: Content,
}

/// The expected state of the cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    /// Keyed by the model's own id, which survives a rename.
    pub(super) volumes: BTreeMap<u64, Disk>,
    /// The newest last. Their ids do not follow from the seed.
    pub(super) backups: Vec<Backup>,
    /// For each volume that a restore has created, the volume of its backup.
    pub(super) origins: BTreeMap<u64, u64>,
    /// Volumes in the trash, the newest last.
    pub(super) deleted: Vec<(u64, Disk)>,
    /// Snapshots in the trash with the number of their volume, the newest last.
    pub(super) deleted_snapshots: Vec<(u64, String, Content)>,
    /// Volumes that are deleted permanently. Their snapshots live on.
    pub(super) purged: Vec<Disk>,
    pub(super) next: u64,
}

impl Content {
    /// Compares every page and returns the page count.
    pub(super) async fn compare(&self, device: &impl BlockDevice, name: &str) -> Result<u64> {
        let size_bytes = device.info().size_bytes;
        ensure!(
            size_bytes == self.size_bytes,
            "{name} has {size_bytes} bytes, not {}",
            self.size_bytes
        );
        let mut at = 0;
        while at < size_bytes {
            let len = PIECE.min(size_bytes - at);
            let data = device
                .read(at, u32::try_from(len)?)
                .await
                .with_context(|| format!("read {name}"))?;
            let first = u32::try_from(at / PAGE)?;
            let end = u32::try_from((at + len).div_ceil(PAGE))?;
            at += len;
            let is_zero = data.pieces.iter().all(|piece| matches!(piece, ReadPiece::Zeros(_)));
            if is_zero && self.pages.range(first..end).all(|(_, number)| *number == 0) {
                continue;
            }
            for (page, bytes) in (first..).zip(data.to_vec().chunks(4096)) {
                let number = self.pages.get(&page).copied().unwrap_or(0);
                let is_right = page == NOISE
                    || if number == 0 {
                        bytes == &ZEROS[..bytes.len()]
                    } else {
                        bytes == page_bytes(number)
                    };
                ensure!(
                    is_right,
                    "{name}, page {page}: not {number:#x} but {:02x?}...",
                    &bytes[..16]
                );
            }
        }
        Ok(size_bytes / PAGE)
    }
}

impl Model {
    /// Adds a volume.
    pub(super) fn add(&mut self, path: &str, now: Content) {
        self.next += 1;
        self.volumes.insert(self.next, Disk { path: path.to_owned(), now, ..Disk::default() });
    }

    /// For error messages: each volume, its snapshots, and whether it is attached.
    pub(super) fn outline(
        &self,
        clients: &BTreeMap<u64, Client>,
    ) -> Vec<(String, Vec<String>, bool)> {
        let one = |(number, disk): (&u64, &Disk)| {
            (
                disk.path.clone(),
                disk.snapshots.keys().cloned().collect(),
                clients.contains_key(number),
            )
        };
        self.volumes.iter().map(one).collect()
    }

    /// The id of the volume at `path`.
    pub(super) fn named(&self, path: &str) -> Option<u64> {
        self.volumes.iter().find(|(_, disk)| disk.path == path).map(|(number, _)| *number)
    }

    /// Compares names, sizes, snapshots and every page. Returns the page count.
    pub(super) async fn compare(&self, sdk: &Sdk, clients: &BTreeMap<u64, Client>) -> Result<u64> {
        self.compare_names(sdk).await?;
        let mut pages = 0;
        for (number, disk) in &self.volumes {
            pages += match clients.get(number) {
                Some(client) => disk.now.compare(&client.device, &disk.path).await?,
                None => read_only(sdk, &disk.path, &disk.now).await?,
            };
            for (name, content) in &disk.snapshots {
                pages += read_only(sdk, &format!("{}@{name}", disk.path), content).await?;
            }
        }
        for (name, content) in self.outliving() {
            pages += read_only(sdk, &name, &content).await?;
        }
        Ok(pages)
    }

    /// The snapshots of deleted volumes, as `id:N@name`.
    pub(super) fn outliving(&self) -> BTreeMap<String, Content> {
        let disks = self.deleted.iter().map(|(_, disk)| disk).chain(&self.purged);
        disks
            .flat_map(|disk| {
                disk.snapshots
                    .iter()
                    .map(|(name, content)| (format!("id:{}@{name}", disk.id), content.clone()))
            })
            .collect()
    }

    /// Compares the lists of volumes and snapshots.
    pub(super) async fn compare_names(&self, sdk: &Sdk) -> Result<()> {
        let request = m::ListVolumesRequest { recursive: true, limit: 1000, ..Default::default() };
        let list = sdk.mds().list_volumes(request).await.context("list volumes")?;
        let found = list
            .volumes
            .into_iter()
            .filter(|v| !v.directory)
            .map(|v| (v.path, v.size_bytes, v.labels));
        let mut found: Vec<_> = found.collect();
        let mut wanted: Vec<_> = self
            .volumes
            .values()
            .map(|d| (d.path.clone(), d.now.size_bytes, d.labels.clone()))
            .collect();
        found.sort();
        wanted.sort();
        ensure!(found == wanted, "there are {found:?}, not {wanted:?}");
        let client = ogee_sdk::Client::from_engine(sdk.clone());
        let all = client.list_snapshots(&BTreeMap::new(), 0, usize::MAX).await?;
        let mut found: Vec<_> = all
            .iter()
            .filter(|s| s.deleted_volume.is_some() && !s.name.starts_with(SYNC_PREFIX))
            .map(|s| format!("{}@{}", s.volume, s.name))
            .collect();
        let wanted: Vec<_> = self.outliving().into_keys().collect();
        found.sort();
        ensure!(found == wanted, "{found:?} have outlived their volumes, not {wanted:?}");
        for disk in self.volumes.values() {
            let list = sdk
                .mds()
                .list_snapshots(m::ListSnapshotsRequest { path: disk.path.clone() })
                .await
                .context("list snapshots")?;
            let mut found: Vec<_> =
                list.snapshots.into_iter().map(|s| (s.name, s.size_bytes)).collect();
            found.retain(|(name, _)| !name.starts_with(SYNC_PREFIX));
            let wanted: Vec<_> = disk
                .snapshots
                .iter()
                .map(|(name, content)| (name.clone(), content.size_bytes))
                .collect();
            found.sort();
            ensure!(found == wanted, "{} has snapshots {found:?}, not {wanted:?}", disk.path);
        }
        Ok(())
    }
}

/// Fails while the MDS does not answer, or still works on a snapshot.
pub(super) async fn check_snapshots_ready(sdk: &Sdk) -> Result<()> {
    let request = m::ListVolumesRequest { recursive: true, limit: 1000, ..Default::default() };
    let list = sdk.mds().list_volumes(request).await?;
    for path in list.volumes.into_iter().filter(|v| !v.directory).map(|v| v.path) {
        let list = sdk.mds().list_snapshots(m::ListSnapshotsRequest { path }).await?;
        ensure!(list.snapshots.iter().all(|s| s.ready), "not all are ready: {list:?}");
    }
    Ok(())
}

pub(super) async fn read_only(sdk: &Sdk, name: &str, content: &Content) -> Result<u64> {
    let device = Volume::open(sdk, &VolumeRef::parse(name)?, OpenMode::ReadOnly)
        .await
        .with_context(|| format!("open {name}"))?;
    let pages = content.compare(&device, name).await?;
    device.detach().await?;
    Ok(pages)
}
