//! Extracts an image from gzip, xz, zstd, bzip2, tar (including OVA) or a pipe.
//!
//! A raw disk stays a stream. Anything else goes into an unnamed sparse file in `TMPDIR` or
//! `/var/tmp`, which the kernel removes however the command exits. All input is untrusted: nesting,
//! memory, size and disk usage are limited, and names from archives are only displayed.

use super::input::not_read;
use super::kind::{FileKind, HEAD_BYTES, Packing, recognise};
use crate::Result;
use crate::error::CliError;
use crate::sparse::nonzero_runs;
use liblzma::stream::{CONCATENATED, Stream};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_common::limits::VOLUME_BYTES_MAX;
use ogee_common::size::ByteLen;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Maximum nesting depth: `disk.vmdk.gz` in a `tar.xz` is three.
const LAYERS_MAX: u32 = 4;
/// Memory for unpacking; `xz -9` needs 65 MiB.
const XZ_MEMORY_BYTES: u64 = 512 << 20;
/// The maximum size of the headers between two files of a tar. The tar crate keeps long names, PAX
/// records and sparse maps in memory, whatever their size. This is enough for a sparse file with
/// 600,000 extents.
const TAR_HEADER_BYTES_MAX: usize = 16 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// Granularity of hole detection.
const CELL_BYTES: usize = 64 << 10;
/// Free space that unpacking must leave: this much, or 5 % of the file system if that is less.
const ROOM_KEPT_BYTES: u64 = 1 << 30;

/// A file of this size in a tar may be a disk, even if we do not recognise it. The other files of
/// an OVA are smaller.
const DISK_BYTES_MIN: u64 = 1 << 20;

/// The folder for temporary unpacked images.
fn folder() -> PathBuf {
    std::env::var_os("TMPDIR")
        .filter(|d| !d.is_empty())
        .map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

pub(super) enum UnpackedImage {
    /// A raw disk that can be streamed.
    Disk {
        /// Its first [`HEAD_BYTES`].
        head: Vec<u8>,
        /// The whole disk, including `head`.
        disk: Box<dyn Read + Send>,
        /// Whether it was compressed.
        was_packed: bool,
    },
    /// An image that was spooled to a temporary file.
    File(File),
}

/// Detects the content of `input`, and spools it unless it is a raw disk. Fails if it is damaged,
/// holds no image or several, or does not fit on disk.
pub(super) fn look_into(mut input: Box<dyn Read + Send>) -> Result<UnpackedImage> {
    for layers in (0..=LAYERS_MAX).rev() {
        let head = head_of(&mut input)?;
        let kind = recognise(&head, &[]);
        let mut whole: Box<dyn Read + Send> = Box::new(Cursor::new(head.clone()).chain(input));
        match kind {
            FileKind::Packed(packing) if layers > 0 => {
                input = Box::new(Decoder::new(packing, whole)?);
            }
            FileKind::Raw => {
                let was_packed = layers < LAYERS_MAX;
                return Ok(UnpackedImage::Disk { head, disk: whole, was_packed });
            }
            _ => return layer(&mut whole, layers).map(UnpackedImage::File),
        }
    }
    Err(too_deep())
}

/// Treats `input` as a raw disk.
pub(super) fn plain(mut input: Box<dyn Read + Send>) -> Result<UnpackedImage> {
    let head = head_of(&mut input)?;
    let disk = Box::new(Cursor::new(head.clone()).chain(input));
    Ok(UnpackedImage::Disk { head, disk, was_packed: false })
}

fn too_deep() -> CliError {
    fail::usage("too many nested archives; unpack them first")
}

fn layer(input: &mut dyn Read, layers: u32) -> Result<File> {
    let head = head_of(input)?;
    let mut whole = Cursor::new(&head).chain(input);
    match recognise(&head, &[]) {
        FileKind::Packed(_) | FileKind::Tar if layers == 0 => Err(too_deep()),
        FileKind::Packed(packing) => layer(&mut Decoder::new(packing, &mut whole)?, layers - 1),
        FileKind::Tar => only_disk(&mut whole, layers - 1),
        FileKind::NoDisk(what) => Err(fail::usage(format!("its content {what}"))),
        // Detection runs again on the whole file, where a VHD footer is visible.
        FileKind::Raw | FileKind::Qcow2 | FileKind::Foreign(_) | FileKind::Unknown => {
            spool(&mut whole)
        }
    }
}

fn head_of(input: &mut dyn Read) -> Result<Vec<u8>> {
    let mut head = vec![];
    input.take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(not_read)?;
    Ok(head)
}

/// Unpacks one compressed file while it is read.
enum Decoder<R: Read> {
    Gzip(flate2::bufread::MultiGzDecoder<BufReader<R>>),
    Xz(liblzma::bufread::XzDecoder<BufReader<R>>),
    Zstd(zstd::Decoder<'static, BufReader<R>>),
    Bzip2(bzip2::bufread::MultiBzDecoder<BufReader<R>>),
}

impl<R: Read> Decoder<R> {
    fn new(packing: Packing, input: R) -> Result<Self> {
        let input = BufReader::with_capacity(PIECE_BYTES, input);
        Ok(match packing {
            Packing::Gzip => Self::Gzip(flate2::bufread::MultiGzDecoder::new(input)),
            Packing::Bzip2 => Self::Bzip2(bzip2::bufread::MultiBzDecoder::new(input)),
            Packing::Zstd => Self::Zstd(zstd::Decoder::with_buffer(input).map_err(not_read)?),
            Packing::Xz => {
                let stream = Stream::new_stream_decoder(XZ_MEMORY_BYTES, CONCATENATED);
                let stream = stream.map_err(|e| not_read(e.into()))?;
                Self::Xz(liblzma::bufread::XzDecoder::new_stream(input, stream))
            }
        })
    }
}

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Gzip(input) => input.read(buffer),
            Self::Xz(input) => input.read(buffer),
            Self::Zstd(input) => input.read(buffer),
            Self::Bzip2(input) => input.read(buffer),
        }
    }
}

/// The input of the tar crate. It fails if the headers of one entry are too long.
struct TarInput<'a, R> {
    input: R,
    /// Bytes read in search of the next entry. `None` while we read an entry's content.
    header_bytes: &'a Cell<Option<usize>>,
}

impl<R: Read> Read for TarInput<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let before = self.header_bytes.get();
        if before.is_some_and(|bytes| bytes >= TAR_HEADER_BYTES_MAX) {
            return Err(io::Error::other("the headers of a tar entry are too long"));
        }
        let len = self.input.read(buffer)?;
        self.header_bytes.set(before.map(|bytes| bytes + len));
        Ok(len)
    }
}

/// Extracts the disk from a tar that contains exactly one.
fn only_disk(input: &mut dyn Read, layers: u32) -> Result<File> {
    let header_bytes = Cell::new(None);
    let mut archive = tar::Archive::new(TarInput { input, header_bytes: &header_bytes });
    let mut found: Option<(String, File)> = None;
    let mut entries = archive.entries().map_err(not_read)?;
    loop {
        header_bytes.set(Some(0));
        let Some(entry) = entries.next() else { break };
        header_bytes.set(None);
        let mut entry = entry.map_err(not_read)?;
        let kind = entry.header().entry_type();
        if !(kind.is_file() || kind.is_gnu_sparse() || kind.is_contiguous()) {
            continue;
        }
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if name.starts_with("Ref:") {
            // An XVA stores each piece of a disk as a separate file, and the first piece would be
            // mistaken for a whole disk.
            let text = "it is a Xen export (XVA); export the disk alone: \
                xe vdi-export uuid=UUID filename=NEW.vhd format=vhd";
            return Err(fail::usage(text));
        }
        // DSP0243, section 7.1: the chunks of a file are numbered with nine digits.
        if let Some(whole) = name.strip_suffix(".000000000") {
            return Err(fail::usage(format!(
                "its disk is divided into chunks; join them in order, and import the result: \
                 tar -xOf FILE --wildcards '{whole}.[0-9]*' | ogee image import - VOLUME"
            )));
        }
        // The tar crate does not expand PAX sparse files; it returns the sparse map as data.
        let extensions = entry.pax_extensions().map_err(not_read)?;
        if extensions.is_some_and(|mut all| {
            all.any(|e| e.is_ok_and(|e| e.key_bytes().starts_with(b"GNU.sparse")))
        }) {
            let text = format!("{name:?} is a sparse file in an unsupported tar format; {PIPE}");
            return Err(fail::usage(text));
        }
        let head = head_of(&mut entry)?;
        if matches!(recognise(&head, &[]), FileKind::NoDisk(_) | FileKind::Unknown) {
            if entry.size() < DISK_BYTES_MIN {
                continue;
            }
            let size = ByteLen(entry.size());
            let text =
                format!("{name:?} in it has {size} and may be a disk of unknown kind; {PIPE}");
            return Err(fail::usage(text));
        }
        if let Some((first, _)) = found {
            let text = format!("it has several disks, {first:?} and {name:?}; {PIPE}");
            return Err(fail::usage(text));
        }
        let disk = layer(&mut Cursor::new(&head).chain(&mut entry), layers);
        found = Some((name.clone(), disk.context(format!("{name:?}"))?));
    }
    // Read the rest of the input, because a decompressor verifies its checksum only at the end of
    // its stream, which is after the end of the tar.
    io::copy(archive.into_inner().input, &mut io::sink()).map_err(not_read)?;
    let none = || fail::usage(format!("it contains no recognised disk image; {PIPE}"));
    found.map(|(_, file)| file).ok_or_else(none)
}

/// Advice for an archive whose disk we cannot extract ourselves.
const PIPE: &str = "name the one you want: tar -xOf ARCHIVE NAME | ogee image import - VOLUME";

/// Copies the input to an unnamed temporary file; zeros become holes.
pub(super) fn spool(input: &mut dyn Read) -> Result<File> {
    let folder = folder();
    let failed = |verb, e| {
        CliError::file(verb, &folder, e)
            .with_advice("set TMPDIR to unpack images in another folder")
    };
    let file = tempfile::tempfile_in(&folder).map_err(|e| failed("create a file in", e))?;
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    let mut at = 0;
    loop {
        piece.clear();
        let len = input.take(PIECE_BYTES as u64).read_to_end(&mut piece).map_err(not_read)?;
        for run in nonzero_runs(&piece, CELL_BYTES) {
            check_room(&file).map_err(|e| failed("unpack into", e))?;
            let start = at + run.start as u64;
            file.write_all_at(&piece[run], start).map_err(|e| failed("unpack into", e))?;
        }
        at += len as u64;
        if at > VOLUME_BYTES_MAX {
            let most = ByteLen(VOLUME_BYTES_MAX);
            let text = format!("its content exceeds the maximum volume size ({most})");
            return Err(fail::usage(text));
        }
        if len < PIECE_BYTES {
            break;
        }
    }
    file.set_len(at).map_err(|e| failed("unpack into", e))?;
    Ok(file)
}

/// Fails before the file system fills up, which would harm the whole host.
fn check_room(file: &File) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let kept = ROOM_KEPT_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 20);
    if disk.f_bavail.saturating_mul(disk.f_frsize) < kept + PIECE_BYTES as u64 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tar::EntryType;

    const LONG: u64 = 2 * TAR_HEADER_BYTES_MAX as u64;

    /// A tar with one entry of [`LONG`] bytes, which looks like a disk.
    fn archive(kind: EntryType) -> impl Read {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(LONG);
        header.set_cksum();
        let mut start = header.as_bytes().to_vec();
        start.resize(512 + 510, 0);
        start.extend([0x55, 0xaa]);
        Cursor::new(start).chain(io::repeat(0).take(LONG - 512))
    }

    #[test]
    fn the_headers_in_a_tar_are_limited_but_its_disk_is_not() {
        for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
            let text = only_disk(&mut archive(kind), 0).unwrap_err().chain();
            assert!(text.contains("too long"), "{kind:?}: {text}");
        }
        let disk = only_disk(&mut archive(EntryType::Regular), 0).unwrap();
        assert_eq!(disk.metadata().unwrap().len(), LONG);
    }
}
