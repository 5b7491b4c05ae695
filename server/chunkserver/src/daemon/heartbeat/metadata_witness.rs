//! Keeps the newest metadata version and a copy of the cluster's metadata on this disk.
//!
//! | file | content | written |
//! | --- | --- | --- |
//! | `metadata-version` | the MDS's newest version ([`encode_version`]) | before acting on a newer reply |
//! | `metadata-copy` | [`ogee_proto::metadata_copy`] | when the MDS asks, at most every 2 s |
//!
//! The version detects an MDS whose metadata was rolled back, and the copy restores it. Invariants:
//! a version is durable before the process acts on its reply, unless the disk is full. The version
//! of an MDS that reports itself outdated is never stored. The copy is replaced atomically. If its
//! file is lost, the [`Catalog`] is used instead.

use super::catalog::Catalog;
use crate::daemon::mds_channel::MdsChannel;
use crate::limits::LONG_STEP;
use bytes::Bytes;
use ogee_common::checksum::crc32c;
use ogee_disk::meta::MetaStore;
use ogee_disk::{DataDir, DiskError, DiskErrorKind};
use ogee_jobs::Jobs;
use ogee_proto::mds;
use ogee_proto::metadata_copy::MetadataCopy;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::Status;

const VERSION_FILE: &str = "metadata-version";
const COPY_FILE: &str = "metadata-copy";
const MAGIC: [u8; 8] = *b"OGEEMRK\x01";
const VERSION_BYTES: usize = 8 + 8 + 16 + 8 + 4;
/// Maximum size of a copy, more than any cluster needs.
const COPY_BYTES_MAX: u64 = 16 << 30;

/// Encodes the content of the `metadata-version` file: a magic number, the version's `lead`, `tag`
/// and `revision`, and a CRC32C. Integers are little-endian.
fn encode_version(version: &mds::MetadataVersion) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&version.lead.to_le_bytes());
    let mut tag = [0; 16];
    let len = version.tag.len().min(16);
    tag[..len].copy_from_slice(&version.tag[..len]);
    out.extend_from_slice(&tag);
    out.extend_from_slice(&version.revision.to_le_bytes());
    let crc = crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn decode_version(bytes: &[u8]) -> Option<mds::MetadataVersion> {
    let bytes: &[u8; VERSION_BYTES] = bytes.try_into().ok()?;
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let rest = body.strip_prefix(&MAGIC).filter(|_| crc32c(body) == u32::from_le_bytes(*crc))?;
    let (lead, rest) = rest.split_first_chunk::<8>()?;
    let (tag, revision) = rest.split_first_chunk::<16>()?;
    Some(mds::MetadataVersion {
        lead: u64::from_le_bytes(*lead),
        tag: Bytes::copy_from_slice(tag),
        revision: u64::from_le_bytes(revision.try_into().ok()?),
    })
}

#[derive(Debug, Default)]
struct MetadataVersions {
    seen: Option<mds::MetadataVersion>,
    copy: Option<mds::MetadataVersion>,
}

pub(crate) struct MetadataWitness {
    dir: DataDir,
    known: Mutex<MetadataVersions>,
    fetching: AtomicBool,
    /// The second copy of the metadata, kept in the metadata store. `None` until that store is
    /// open.
    catalog: Arc<Mutex<Option<Catalog>>>,
}

impl MetadataWitness {
    /// Loads both files. A damaged file counts as missing, and the next MDS reply replaces it.
    pub(crate) fn open(dir: DataDir) -> Result<Arc<Self>, DiskError> {
        let read = |file, bytes| match dir.read_small(file, bytes) {
            Err(error) if error.kind() == DiskErrorKind::Corrupt => Ok(None),
            other => other,
        };
        let version = read(VERSION_FILE, VERSION_BYTES as u64)?;
        let seen = version.as_deref().and_then(decode_version);
        if version.is_some() && seen.is_none() {
            tracing::warn!(
                file = VERSION_FILE,
                "the saved metadata version is damaged; the MDS will resend it"
            );
        }
        let copy = read(COPY_FILE, COPY_BYTES_MAX)?;
        let copy = copy
            .and_then(|bytes| MetadataCopy::decode(&bytes.into()).ok())
            .map(|copy| copy.version);
        let known = Mutex::new(MetadataVersions { seen, copy });
        Ok(Arc::new(Self { dir, known, fetching: AtomicBool::new(false), catalog: Arc::default() }))
    }

    /// Opens the catalog in `meta`. If its version differs from that of the `metadata-copy` file,
    /// the metadata is fetched from the MDS again.
    pub(crate) fn keep_catalog_in(&self, meta: Arc<dyn MetaStore>) {
        let mut catalog = Catalog::new(meta);
        let version = catalog
            .read()
            .and_then(|bytes| Some(MetadataCopy::decode_header(&bytes).ok()?.version));
        self.known.lock().copy.take_if(|copy| Some(&*copy) != version.as_ref());
        *self.catalog.lock() = Some(catalog);
    }

    /// The newest version that this disk has seen.
    pub(crate) fn seen(&self) -> Option<mds::MetadataVersion> {
        self.known.lock().seen.clone()
    }

    pub(crate) fn copy(&self) -> Option<mds::MetadataVersion> {
        self.known.lock().copy.clone()
    }

    /// Persists a version. Any write error except a full disk returns `Unavailable`, and the caller
    /// must then ignore the MDS reply.
    pub(crate) async fn remember(&self, version: &mds::MetadataVersion) -> Result<(), Status> {
        if self.known.lock().seen.as_ref() == Some(version) {
            return Ok(());
        }
        let dir = self.dir.clone();
        let bytes = encode_version(version);
        let written =
            ogee_common::sim::spawn_blocking(move || dir.write_small(VERSION_FILE, &bytes)).await;
        match written.map_err(|e| Status::unavailable(e.to_string()))? {
            Ok(()) => self.known.lock().seen = Some(version.clone()),
            // Act on the MDS's reply even though its version could not be saved, because the reply
            // may carry orders that free space. Other chunkservers still record the version.
            Err(error) if error.kind() == DiskErrorKind::NoSpace => {
                tracing::warn!(%error, "the disk has no room to save the metadata version; will retry with the next heartbeat");
            }
            Err(error) => {
                let why = format!("save the metadata version: {error}");
                return Err(Status::unavailable(why));
            }
        }
        Ok(())
    }

    /// Fetches a new copy of the metadata, unless a fetch is already running. After a failure, the
    /// MDS's next request triggers a retry.
    pub(crate) async fn fetch(self: Arc<Self>, mds: Arc<MdsChannel>, jobs: Jobs) {
        if self.fetching.swap(true, Ordering::AcqRel) {
            return;
        }
        match jobs.begin("metadata-copy").may_take(LONG_STEP).end(self.try_fetch(&mds).await) {
            Ok(version) => self.known.lock().copy = version,
            Err(error) => {
                tracing::info!(%error, "cannot fetch a copy of the metadata; will retry")
            }
        }
        self.fetching.store(false, Ordering::Release);
    }

    async fn try_fetch(&self, mds: &MdsChannel) -> Result<Option<mds::MetadataVersion>, Status> {
        let ask = |copy, page| async move {
            let request = mds::CopyMetadataRequest { copy, page };
            mds.call(&request, |mut mds, r| async move { mds.copy_metadata(r).await }).await
        };
        let first = ask(0, 0).await?;
        let mut pages = vec![first.page];
        for page in 1..first.pages {
            pages.push(ask(first.copy, page).await?.page);
        }
        let cluster = first.cluster[..]
            .try_into()
            .map_err(|_| Status::data_loss("a copy without cluster"))?;
        let version = first.version.clone().unwrap_or_default();
        let copy = MetadataCopy { cluster, version, taken_unix_ms: first.taken_unix_ms, pages };
        let dir = self.dir.clone();
        let catalog = self.catalog.clone();
        let write = move || -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
            let bytes = copy.encode();
            // Write the file first, so that a full disk fails before the store is touched.
            dir.write_small(COPY_FILE, &bytes)?;
            let mut catalog = catalog.lock();
            Ok(catalog.as_mut().map_or(Ok(()), |catalog| catalog.write(&bytes))?)
        };
        let written = ogee_common::sim::spawn_blocking(write).await;
        let written = written.map_err(|e| Status::unavailable(e.to_string()))?;
        written.map_err(|e| Status::unavailable(format!("save a copy of the metadata: {e}")))?;
        Ok(first.version)
    }

    /// Reads the copy, falling back to the catalog; `None` if neither is intact.
    pub(crate) async fn copy_bytes(&self) -> Option<Bytes> {
        let dir = self.dir.clone();
        let catalog = self.catalog.clone();
        let file = move || {
            let bytes = Bytes::from(dir.read_small(COPY_FILE, COPY_BYTES_MAX).ok()??);
            MetadataCopy::decode(&bytes).is_ok().then_some(bytes)
        };
        let catalog = move || catalog.lock().as_mut()?.read();
        ogee_common::sim::spawn_blocking(move || file().or_else(catalog)).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(revision: u64) -> mds::MetadataVersion {
        mds::MetadataVersion { lead: 3, tag: Bytes::from_static(&[7; 16]), revision }
    }

    #[test]
    fn versions_are_pinned_and_damage_is_noticed() {
        let bytes = encode_version(&version(0x0102));
        let golden = concat!(
            "4f4745454d524b01",
            "0300000000000000",
            "07070707070707070707070707070707",
            "0201000000000000"
        );
        let hex = hex::encode(&bytes);
        assert_eq!(hex[..golden.len()], *golden);
        assert_eq!(decode_version(&bytes), Some(version(0x0102)));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(decode_version(&damaged), None, "byte {at}");
        }
    }

    #[tokio::test]
    async fn what_was_seen_survives_a_restart() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        {
            let witness =
                MetadataWitness::open(DataDir::open(tmp.path()).expect("open")).expect("empty");
            assert_eq!(witness.seen(), None);
            witness.remember(&version(9)).await.expect("written");
        }
        let witness =
            MetadataWitness::open(DataDir::open(tmp.path()).expect("open")).expect("read");
        assert_eq!(witness.seen(), Some(version(9)));
    }
}
