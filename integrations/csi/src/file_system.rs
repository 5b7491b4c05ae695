//! Makes, recognises and grows file systems.
//!
//! What an interrupted mkfs leaves behind cannot be told from a user's damaged file system. So mkfs
//! writes to a sparse local file, and we copy that to the volume in these steps:
//!
//! ```text
//! all zeros ──> the first page is our marker ──> the rest is copied ──> the first page is copied
//! ```
//!
//! The first page holds the superblock of both ext4 and XFS, and a write of one page is atomic.
//! Invariant: we format only a volume that has the marker or reads as zeros from end to end, and we
//! are its only writer from that check to the last write.

use crate::call::{OrInternal, Result, blocking, execute, status};
use ogee_sdk::{Access, Client, Volume, VolumeInfo};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use tokio::process::Command;
use tonic::Status;

pub(crate) const PAGE: usize = 4096;
const PIECE: usize = 256 << 10;
/// The start of the marker page, which shows that formatting has begun. The rest of the page is
/// zeros.
const MARKER: &[u8] = b"ogee csi: this volume is being formatted, and holds no data\n";
/// The largest image that is formatted, because a local file cannot be as large as the largest
/// volume. The file system is grown to the volume's size when it is mounted.
const IMAGE_BYTES_MAX: u64 = 8 << 40;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FileSystem {
    #[default]
    Ext4,
    Xfs,
}

impl FileSystem {
    pub(crate) fn named(name: &str) -> Result<Option<Self>> {
        match name {
            "" => Ok(None),
            "ext4" => Ok(Some(Self::Ext4)),
            "xfs" => Ok(Some(Self::Xfs)),
            _ => {
                Err(Status::invalid_argument(format!("{name:?} is not supported; use ext4 or xfs")))
            }
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    /// Below this, ext4 has no room for a journal, and mkfs.xfs refuses.
    pub(crate) fn bytes_min(self) -> u64 {
        match self {
            Self::Ext4 => 16 << 20,
            Self::Xfs => 300 << 20,
        }
    }

    /// Identifies a file system by its magic number only. The kernel checks the rest when it
    /// mounts.
    pub(crate) fn recognise(first_page: &[u8]) -> Option<Self> {
        if first_page.starts_with(b"XFSB") {
            return Some(Self::Xfs);
        }
        (first_page.get(1080..1082) == Some(&[0x53, 0xef])).then_some(Self::Ext4)
    }

    /// Grows a mounted file system to the size of its device, if it is smaller.
    pub(crate) async fn grow(self, device: &Path, mounted_on: &Path) -> Result<()> {
        let (program, argument) = match self {
            Self::Ext4 => ("resize2fs", device),
            Self::Xfs => ("xfs_growfs", mounted_on),
        };
        execute(Command::new(program).arg(argument)).await.map(drop)
    }

    /// Formats a volume that holds no data, and leaves any other as it is.
    pub(crate) async fn format_if_blank(self, client: &Client, info: &VolumeInfo) -> Result<()> {
        // After a crash of this node the volume is still attached, and only a mapping for its claim
        // can take it over. Opening it for writing would fail, so look for a file system read-only.
        if info.attached {
            let reader = client.open(info, Access::Read).await.map_err(status)?;
            let mut page = vec![0; PAGE];
            let read = reader.read_at(&mut page, 0).await;
            read.and(reader.close().await).map_err(status)?;
            if Self::recognise(&page).is_some() {
                return Ok(());
            }
        }
        let volume = client.open(info, Access::Write).await.map_err(status)?;
        let done = match is_blank(&volume).await {
            Ok(true) => self.format(&volume).await,
            other => other.map(drop).map_err(status),
        };
        done.and(volume.close().await.map_err(status))
    }

    async fn format(self, volume: &Volume) -> Result<()> {
        let size = volume.size_bytes();
        let image = Arc::new(self.image(size.min(IMAGE_BYTES_MAX)).await?);
        let mut page = MARKER.to_vec();
        page.resize(PAGE, 0);
        volume.write_at(&page, 0).await.map_err(status)?;
        let mut position = PAGE as u64;
        // Discard the rest, because an earlier attempt may have written where this image has holes.
        volume.discard(position, size - position).await.map_err(status)?;
        loop {
            let image = Arc::clone(&image);
            let next = blocking(move || next_piece(&image, position)).await;
            let Some((offset, piece)) = next.or_internal("read the new file system")? else {
                break;
            };
            volume.write_at(&piece, offset).await.map_err(status)?;
            position = offset + piece.len() as u64;
        }
        image.read_exact_at(&mut page, 0).or_internal("read the new file system")?;
        volume.write_at(&page, 0).await.map_err(status)
    }

    /// An empty file system, in a file without a name.
    async fn image(self, size: u64) -> Result<File> {
        let image = tempfile::tempfile().or_internal("create a temporary file")?;
        image.set_len(size).or_internal("grow a temporary file")?;
        // Fix the layout options. By default they would depend on the local disk and on the initial
        // size, which may be small.
        let options: &[&str] = match self {
            Self::Ext4 => &["-F", "-T", "default", "-b", "4096", "-m", "0"],
            Self::Xfs => &["-s", "size=4096"],
        };
        let mut mkfs = Command::new(format!("mkfs.{}", self.name()));
        mkfs.stdin(image.try_clone().or_internal("share a temporary file")?);
        execute(mkfs.arg("-q").args(options).arg("/proc/self/fd/0")).await?;
        Ok(image)
    }
}

/// Whether this is the marker page, which means that formatting has begun and not finished.
pub(crate) fn is_marker(first_page: &[u8]) -> bool {
    first_page.strip_prefix(MARKER).is_some_and(is_zero)
}

fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; PAGE] = [0; PAGE];
    bytes.chunks(PAGE).all(|page| *page == ZEROS[..page.len()])
}

fn piece_buffer(bytes_left: u64) -> Vec<u8> {
    vec![0; usize::try_from(bytes_left).map_or(PIECE, |left| left.min(PIECE))]
}

async fn is_blank(volume: &Volume) -> ogee_sdk::Result<bool> {
    let mut page = vec![0; PAGE];
    volume.read_at(&mut page, 0).await?;
    if !is_zero(&page) {
        return Ok(is_marker(&page));
    }
    let mut extents = volume.allocated();
    while let Some(extent) = extents.next().await? {
        let end = extent.offset + extent.len;
        for offset in (extent.offset..end).step_by(PIECE) {
            let mut piece = piece_buffer(end - offset);
            volume.read_at(&mut piece, offset).await?;
            if !is_zero(&piece) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// The next piece of a sparse file that is not all zeros, and its offset.
fn next_piece(image: &File, mut position: u64) -> std::io::Result<Option<(u64, Vec<u8>)>> {
    let size = image.metadata()?.len();
    loop {
        let offset = match seek(image, SeekFrom::Data(position)) {
            Err(Errno::NXIO) => return Ok(None),
            found => found? / PAGE as u64 * PAGE as u64,
        };
        let mut piece = piece_buffer(size - offset);
        image.read_exact_at(&mut piece, offset)?;
        if let Some(last) = piece.chunks(PAGE).rposition(|page| !is_zero(page)) {
            piece.truncate((last + 1) * PAGE);
            return Ok(Some((offset, piece)));
        }
        position = offset + piece.len() as u64;
    }
}
