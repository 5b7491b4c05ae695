//! Opens a file, a block device, a pipe or a URL as a disk that can be copied.
//!
//! Opening is quick and rejects input that is not an image. Packed or streamed input is examined in
//! a second step, after the caller has checked that the volume name is free. Invariant: an image
//! cannot pull other files of this host into the volume unless the user allows it.

use super::checksum::{Algorithm, Checksum, WantedChecksum, find_in_list};
use super::in_use::{FileStamp, open_exclusively};
use super::input::Input;
use super::kind::{
    Driver, ESXI_DELTA, FileKind, HEAD_BYTES, TAIL_BYTES, declared_bytes, recognise,
};
use super::qemu::{QemuImage, SafetyOverrides, refers_to};
use super::source::{ImageSource, raw_size};
use super::stream::{StreamedDisk, refuse_cut};
use super::unpack::{self, UnpackedImage};
use super::upload::{READING, UploadStats, upload};
use super::web::{self, Client, Download};
use crate::Result;
use crate::error::CliError;
use crate::qcow2::{Feature, Qcow2Error, Reader};
use clap::ValueEnum;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::progress::Progress;
use ogee_cli_support::work::blocking;
use ogee_client::BlockDevice;
use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The format of an image to import.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImageFormat {
    /// Detect from the content; unpacks compressed files and tars, and rejects unknown formats.
    Auto,
    /// The bytes of the disk.
    Raw,
    /// QEMU copy-on-write, version 2 or 3.
    Qcow2,
    /// VMware.
    Vmdk,
    /// Virtual PC, Hyper-V, Azure.
    Vhd,
    /// Hyper-V.
    Vhdx,
    /// VirtualBox.
    Vdi,
}

/// The image to open and the user's options for it.
#[derive(Debug, Clone)]
pub struct ImageRequest {
    /// A path, a URL, or `-` for standard input.
    pub path: PathBuf,
    /// The format, or `Auto` to detect it.
    pub format: ImageFormat,
    /// Safety checks that the user has waived.
    pub allowed: SafetyOverrides,
    /// The expected checksum.
    pub checksum: Option<WantedChecksum>,
    /// Download only from the public internet, because an untrusted user has chosen the URL.
    pub public_only: bool,
}

/// An image after the first step of opening it.
pub enum OpenedImage {
    /// Ready to copy.
    Ready(Image),
    /// Packed or streamed; needs the second step.
    Packed(PackedImage),
}

/// A stream with an image in it.
pub struct PackedImage {
    input: Input,
    wanted: ImageRequest,
}

impl OpenedImage {
    /// Fails if the input is unreadable, is being written, or is no image (`ErrorKind::Usage`).
    pub async fn open(wanted: ImageRequest) -> Result<Self> {
        let checksum = expected_checksum(&wanted).await?;
        let path = &wanted.path;
        if is_stdin(path) {
            let input = stdin()?;
            if !input.metadata().is_ok_and(|m| m.is_file() || m.file_type().is_block_device())
                || (&input).stream_position().is_ok_and(|at| at != 0)
            {
                let input = Input::file(input, None, checksum);
                return Ok(Self::Packed(PackedImage { input, wanted }));
            }
            return Self::of_file(input, wanted, checksum).await;
        }
        if let Some(address) = path.to_str().filter(|p| web::is_address(p)).map(str::to_owned) {
            return Self::of_web(address, wanted, checksum).await;
        }
        if path.metadata().is_ok_and(|m| m.file_type().is_fifo()) {
            let path = path.clone();
            // Open the FIFO on a blocking thread, because the open waits for a writer.
            let pipe = blocking(READING, move || File::open(&path).on_file("open", &path));
            let input = Input::file(pipe.await?, None, checksum);
            return Ok(Self::Packed(PackedImage { input, wanted }));
        }
        // Do not block on a character device; it is rejected below.
        let nonblock = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        let file = File::options().read(true).custom_flags(nonblock).open(path);
        Self::of_file(file.on_file("open", path)?, wanted, checksum).await
    }

    async fn of_web(
        address: String,
        wanted: ImageRequest,
        checksum: Option<Checksum>,
    ) -> Result<Self> {
        if wanted.allowed.references {
            let text = "a downloaded image must not refer to local files; download all its \
                files first, or omit --allow-references";
            return Err(fail::usage(text));
        }
        let algorithm = checksum.as_ref().map_or(Algorithm::Sha256, Checksum::algorithm);
        let needs_length = checksum.is_none();
        // Refuse a redirect to plain HTTP only if there is no checksum, which protects the file
        // wherever it comes from.
        let stays_secure = needs_length && address.starts_with("https:");
        let public_only = wanted.public_only;
        let asked = blocking(READING, move || {
            let client = Client::of_host(stays_secure);
            let client = if public_only { client.public_only() } else { client };
            Ok(Download::open(client, &address, algorithm, needs_length)?)
        });
        let input = Input::web(asked.await?, checksum);
        Ok(Self::Packed(PackedImage { input, wanted }))
    }

    async fn of_file(
        mut file: File,
        wanted: ImageRequest,
        checksum: Option<Checksum>,
    ) -> Result<Self> {
        raw_size(&file, &wanted.path)?;
        let force = wanted.allowed.force_share;
        if !force && file.metadata().is_ok_and(|m| m.file_type().is_block_device()) {
            // Standard input has no path of its own.
            let device = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
            let device = device.on_file("find", &wanted.path)?;
            file = open_exclusively(&device, false)?;
        }
        let unchanged = FileStamp::since_now(&file, &wanted.path, force)?;
        let (head, tail) = ends(&file, &wanted.path)?;
        // Measuring a block device has moved the position to its end.
        file.rewind().on_file("read", &wanted.path)?;
        let kind = recognise(&head, &tail);
        let watched = (wanted.path.clone(), unchanged);
        if wanted.format == ImageFormat::Auto && matches!(kind, FileKind::Packed(_) | FileKind::Tar)
        {
            let input = Input::file(file, Some(watched), checksum);
            return Ok(Self::Packed(PackedImage { input, wanted }));
        }
        if checksum.is_some() {
            let again = file.try_clone().on_file("open", &wanted.path)?;
            blocking(READING, move || Input::file(again, Some(watched), checksum).finish()).await?;
            file.rewind().on_file("read", &wanted.path)?;
        }
        Image::of_file(file, &wanted, (!force).then_some(unchanged)).await.map(Self::Ready)
    }
}

/// Resolves `--checksum`, reading the list if it names one.
async fn expected_checksum(wanted: &ImageRequest) -> Result<Option<Checksum>> {
    let location = match &wanted.checksum {
        None => return Ok(None),
        Some(WantedChecksum::Known(checksum)) => return Ok(Some(checksum.clone())),
        Some(WantedChecksum::Listed(location)) => location.clone(),
    };
    let path = wanted.path.to_string_lossy();
    if is_stdin(&wanted.path) {
        let text = "a checksum list cannot be used with standard input; use --checksum sha256:HEX";
        return Err(fail::usage(text));
    }
    let name = web::file_name(&path).to_owned();
    let action = format!("read the checksums in {location}");
    let list = blocking(READING, move || {
        if web::is_address(&location) {
            return Ok(Client::of_host(location.starts_with("https:")).text(&location)?);
        }
        let list = std::fs::read(&location).on_file("open", Path::new(&location));
        list.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    });
    list.await.and_then(|list| find_in_list(&list, &name)).map(Some).context(action)
}

impl PackedImage {
    /// Bytes that will be read, if that is known.
    pub fn input_bytes(&self) -> Option<u64> {
        self.input.total_bytes()
    }

    /// Examines the stream. A raw disk is streamed later. Anything else is read now into a
    /// temporary file, which disappears if SIGINT kills the process. `progress` counts input bytes.
    pub async fn unpack(self, progress: &Progress) -> Result<Image> {
        let Self { input, wanted } = self;
        input.show(progress);
        let path = shown(&wanted.path);
        let format = wanted.format;
        let stream = input.clone();
        let unpacked = blocking(READING, move || {
            let unpacked = match format {
                ImageFormat::Auto => unpack::look_into(Box::new(stream.clone()))?,
                ImageFormat::Raw => unpack::plain(Box::new(stream.clone()))?,
                _ => UnpackedImage::File(unpack::spool(&mut stream.clone())?),
            };
            if let UnpackedImage::File(_) = &unpacked {
                stream.finish()?;
            }
            Ok(unpacked)
        });
        let action = format!("unpack {}", path.display());
        match unpacked.await.context(action)? {
            UnpackedImage::File(file) => Image::of_file(file, &wanted, None).await,
            UnpackedImage::Disk { head, disk, was_packed } => {
                let known = if was_packed { None } else { input.total_bytes() };
                let is_plain = format == ImageFormat::Raw;
                let disk = StreamedDisk::new(&path, (head, disk), (input, known), is_plain)?;
                Ok(Image { path, watched: None, disk: Disk::Stream(Box::new(disk)) })
            }
        }
    }
}

/// A disk that can be copied.
pub struct Image {
    path: PathBuf,
    /// Detects concurrent writes. `None` for streams, temporary files and `--force-share`.
    watched: Option<(File, FileStamp)>,
    disk: Disk,
}

enum Disk {
    Own(Arc<ImageSource>),
    Stream(Box<StreamedDisk>),
    Qemu(Box<QemuImage>),
}

impl Image {
    async fn of_file(
        file: File,
        wanted: &ImageRequest,
        unchanged: Option<FileStamp>,
    ) -> Result<Self> {
        let path = shown(&wanted.path);
        let watched = unchanged.map(|stamp| file.try_clone().map(|file| (file, stamp))).transpose();
        let watched = watched.on_file("open", &path)?;
        let (head, tail) = ends(&file, &path)?;
        let kind = match wanted.format {
            ImageFormat::Auto => recognise(&head, &tail),
            ImageFormat::Raw => FileKind::Raw,
            ImageFormat::Qcow2 => FileKind::Qcow2,
            ImageFormat::Vmdk => FileKind::Foreign(Driver::Vmdk),
            ImageFormat::Vhd => FileKind::Foreign(Driver::Vhd),
            ImageFormat::Vhdx => FileKind::Foreign(Driver::Vhdx),
            ImageFormat::Vdi => FileKind::Foreign(Driver::Vdi),
        };
        let allowed = wanted.allowed;
        let disk = match kind {
            FileKind::Raw => Disk::Own(Arc::new(ImageSource::raw(file, &path)?)),
            FileKind::Qcow2 => qcow2(file, &path, allowed).await?,
            FileKind::Foreign(driver) => {
                foreign(file, &path, (driver, &head, &tail), allowed).await?
            }
            FileKind::NoDisk(_) if allowed.references && head.starts_with(b"# Disk Descriptor") => {
                foreign(file, &path, (Driver::Vmdk, &head, &tail), allowed).await?
            }
            FileKind::NoDisk(what) => {
                return Err(fail::usage(format!("{} {what}", path.display())));
            }
            FileKind::Packed(_) | FileKind::Tar | FileKind::Unknown => {
                return Err(unknown(&file, &path));
            }
        };
        let image = Self { path, watched, disk };
        if wanted.format == ImageFormat::Auto {
            let whole_bytes = declared_bytes(&image.head()?);
            refuse_cut(whole_bytes, image.size_bytes(), &image.path, image.format_name())?;
        }
        Ok(image)
    }

    /// Whether the disk is streamed, so that its size is known only at the end.
    pub const fn is_stream(&self) -> bool {
        matches!(self.disk, Disk::Stream(_))
    }

    /// The disk's size; a lower bound for a stream.
    pub fn size_bytes(&self) -> u64 {
        match &self.disk {
            Disk::Own(source) => source.size_bytes,
            Disk::Stream(disk) => disk.size_bytes,
            Disk::Qemu(image) => image.size_bytes,
        }
    }

    /// The format's common name.
    pub fn format_name(&self) -> &'static str {
        match &self.disk {
            Disk::Own(source) => source.format_name(),
            Disk::Stream(_) => "raw",
            Disk::Qemu(image) => image.format_name(),
        }
    }

    /// Names of the internal snapshots, which are not imported.
    pub(super) fn snapshot_names(&self) -> Result<Vec<String>> {
        match &self.disk {
            Disk::Own(source) => source.snapshot_names(),
            Disk::Stream(_) => Ok(vec![]),
            Disk::Qemu(image) => Ok(image.snapshots.clone()),
        }
    }

    /// The disk's first bytes.
    pub(super) fn head(&self) -> Result<Vec<u8>> {
        match &self.disk {
            Disk::Own(source) => source.read(0, HEAD_BYTES),
            Disk::Stream(disk) => Ok(disk.head.clone()),
            Disk::Qemu(image) => Ok(image.head.clone()),
        }
    }

    /// Copies the disk to the start of `device`, which must read as zeros, and flushes. Only a
    /// stream calls `grow`, which must extend the device to at least the given size. Fails if the
    /// image changes during the copy. A failure leaves the device partially written.
    pub async fn upload<D: BlockDevice>(
        self,
        device: &D,
        progress: &Progress,
        grow: impl AsyncFn(u64) -> Result<()>,
    ) -> Result<UploadStats> {
        let copied = match self.disk {
            Disk::Own(source) => upload(&source, device, progress).await?,
            Disk::Stream(disk) => disk.upload(device, grow).await?,
            Disk::Qemu(image) => image.upload(device, progress).await?,
        };
        if let Some((file, unchanged)) = &self.watched {
            unchanged.check(file, &self.path)?;
        }
        Ok(copied)
    }
}

async fn qcow2(file: File, path: &Path, allowed: SafetyOverrides) -> Result<Disk> {
    let again = file.try_clone().on_file("open", path)?;
    match Reader::open(file) {
        Ok(reader) => return Ok(Disk::Own(Arc::new(ImageSource::qcow2(reader, path)))),
        Err(Qcow2Error::Unsupported(Feature::ExtendedL2 | Feature::Zstd)) => {}
        Err(Qcow2Error::BackingFile { .. } | Qcow2Error::DataFile) if allowed.references => {}
        Err(Qcow2Error::BackingFile { name }) => {
            return Err(refers_to(path, &format!("its backing file {name:?}")));
        }
        Err(Qcow2Error::DataFile) => return Err(refers_to(path, "its external data file")),
        Err(e) => return Err(e).or_usage(format!("read qcow2 image {}", path.display())),
    }
    Ok(Disk::Qemu(Box::new(QemuImage::open(again, path, Driver::Qcow2, allowed).await?)))
}

async fn foreign(
    file: File,
    path: &Path,
    (driver, head, tail): (Driver, &[u8], &[u8]),
    allowed: SafetyOverrides,
) -> Result<Disk> {
    // Check this even with an explicit format, because the file's name ends in .vmdk, so people try
    // --format vmdk.
    if recognise(head, tail) == FileKind::NoDisk(ESXI_DELTA) {
        return Err(fail::usage(format!("{} {ESXI_DELTA}", path.display())));
    }
    // Check this here: qemu-img would open the referenced files before it reports them.
    if driver == Driver::Vmdk && !allowed.references && !is_whole_vmdk(head) {
        return Err(refers_to(path, "it is only a VMDK descriptor"));
    }
    if driver == Driver::Vhd
        && is_vhd_difference(if head.starts_with(b"conectix") { head } else { tail })
    {
        let text =
            format!("{} is a differencing VHD; merge it with its parent first", path.display());
        return Err(fail::usage(text));
    }
    Ok(Disk::Qemu(Box::new(QemuImage::open(file, path, driver, allowed).await?)))
}

/// Whether the file contains the disk's data. A sparse VMDK with capacity 0 (byte 12) is only a
/// descriptor.
fn is_whole_vmdk(head: &[u8]) -> bool {
    let has_capacity = head.get(12..20).is_some_and(|capacity| capacity.iter().any(|b| *b != 0));
    head.starts_with(b"KDMV") && has_capacity
}

/// Checks the footer's type (byte 60) for a differencing VHD (4). QEMU would read zeros in place of
/// the parent's data.
fn is_vhd_difference(footer: &[u8]) -> bool {
    footer.get(60..64) == Some(&[0, 0, 0, 4])
}

/// The error for a file of unknown type. `--format raw` accepts anything, so it is suggested only
/// if the file's size is a whole number of sectors.
fn unknown(file: &File, path: &Path) -> CliError {
    let advice = if raw_size(file, path).is_ok_and(|size| size.is_multiple_of(512)) {
        "it may be an archive or a backup, so ask file(1); only if you know that it is a \
         byte-for-byte copy of a disk, decompress it if needed and use --format raw"
    } else {
        "nor is it made of whole sectors; convert it with the program that made it"
    };
    fail::usage(format!(
        "{} is not a recognised disk image: it has no partition table and no file system; {advice}",
        path.display()
    ))
}

/// The first and the last bytes of a file.
fn ends(file: &File, path: &Path) -> Result<(Vec<u8>, Vec<u8>)> {
    let size = raw_size(file, path)?;
    let read = |at: u64, len: usize| {
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(usize::MAX).min(len)];
        file.read_exact_at(&mut bytes, at).on_file("read", path).map(|()| bytes)
    };
    Ok((read(0, HEAD_BYTES)?, read(size.saturating_sub(TAIL_BYTES as u64), TAIL_BYTES)?))
}

/// `/dev/stdin` cannot be opened by name if it is a socket, as under some SSH servers.
fn is_stdin(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new("/dev/stdin")
}

fn stdin() -> Result<File> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        let text = "standard input is a terminal; specify a file, or pipe an image in";
        return Err(fail::usage(text));
    }
    let file = stdin.as_fd().try_clone_to_owned();
    file.map(File::from).on_file("open", Path::new("standard input"))
}

/// The input's name in messages.
fn shown(path: &Path) -> PathBuf {
    if is_stdin(path) { "standard input".into() } else { path.to_owned() }
}
