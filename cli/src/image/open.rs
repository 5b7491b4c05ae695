//! From what the user named to a disk that can be copied: a file, a block device, standard input or
//! an address on the web.
//!
//! Opening is quick and refuses what is no image. What came packed or as a stream is looked into in
//! a second step, after the cluster was asked whether the volume can be made. Invariant: an image
//! gets no other file of this host into the volume unless the user allowed it.

use super::checksum::{Algorithm, Checksum, WantedChecksum, find_in_list};
use super::in_use::Unchanged;
use super::input::Input;
use super::kind::{Driver, FileKind, HEAD_BYTES, TAIL_BYTES, gpt_disk_bytes, recognise};
use super::qemu::{Allowed, QemuImage, refers_to};
use super::source::{ImageSource, raw_size};
use super::stream::{StreamedDisk, refuse_cut};
use super::unpack::{self, Unpacked};
use super::upload::{Copied, upload};
use super::web::{self, Client, Download};
use crate::error::{CliError, ErrorKind};
use crate::output::Progress;
use crate::qcow2::{Feature, Qcow2Error, Reader};
use clap::ValueEnum;
use ogee_client::BlockDevice;
use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How an image file is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ImageFormat {
    /// By its bytes; what is compressed or in a tar is unpacked, and what nobody knows is refused.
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

/// What the user named, and how to take it.
#[derive(Debug, Clone)]
pub(super) struct Wanted {
    /// A path, an address on the web, or `-` for standard input.
    pub path: PathBuf,
    /// The format, if it is not to be found out.
    pub format: ImageFormat,
    /// What is allowed.
    pub allowed: Allowed,
    /// What the file must have.
    pub checksum: Option<WantedChecksum>,
}

/// An image that was looked at.
pub(super) enum Opened {
    /// It can be copied.
    Ready(Image),
    /// It must be unpacked, or comes as a stream.
    Packed(Packed),
}

/// A stream with an image in it.
pub(super) struct Packed {
    input: Input,
    wanted: Wanted,
}

impl Opened {
    /// Opens what the user named.
    ///
    /// # Errors
    /// It cannot be read, somebody writes to it, or it is no image ([`ErrorKind::Usage`]).
    pub(super) async fn open(wanted: Wanted) -> Result<Self, CliError> {
        let checksum = expected_checksum(&wanted).await?;
        let path = &wanted.path;
        if path == Path::new("-") {
            let input = stdin()?;
            if !input.metadata().is_ok_and(|m| m.is_file())
                || (&input).stream_position().is_ok_and(|at| at != 0)
            {
                let input = Input::file(input, None, checksum);
                return Ok(Self::Packed(Packed { input, wanted }));
            }
            return Self::of_file(input, wanted, checksum).await;
        }
        if let Some(address) = path.to_str().filter(|p| web::is_address(p)).map(str::to_owned) {
            return Self::of_web(address, wanted, checksum).await;
        }
        // A pipe without a writer must not hold us up; it is refused below.
        let nonblock = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        let file = File::options().read(true).custom_flags(nonblock).open(path);
        Self::of_file(file.map_err(|e| CliError::file("open", path, e))?, wanted, checksum).await
    }

    async fn of_web(
        address: String,
        wanted: Wanted,
        checksum: Option<Checksum>,
    ) -> Result<Self, CliError> {
        if wanted.allowed.references {
            let text = "an image from the web gets no other files of this host; download all its \
                files first, or leave out --allow-references";
            return Err(CliError::new(ErrorKind::Usage, text));
        }
        let algorithm = checksum.as_ref().map_or(Algorithm::Sha256, Checksum::algorithm);
        let needs_length = checksum.is_none();
        // A checksum protects the file wherever it comes from.
        let stays_secure = needs_length && address.starts_with("https:");
        let asked = blocking(move || {
            let client = Client::of_host(stays_secure);
            Ok(Download::open(client, &address, algorithm, needs_length)?)
        });
        let input = Input::web(asked.await?, checksum);
        Ok(Self::Packed(Packed { input, wanted }))
    }

    async fn of_file(
        mut file: File,
        wanted: Wanted,
        checksum: Option<Checksum>,
    ) -> Result<Self, CliError> {
        raw_size(&file, &wanted.path)?;
        let force = wanted.allowed.force_share;
        let unchanged = Unchanged::since_now(&file, &wanted.path, force)?;
        let (head, tail) = ends(&file, &wanted.path)?;
        let kind = recognise(&head, &tail);
        let watched = (wanted.path.clone(), unchanged);
        if wanted.format == ImageFormat::Auto && matches!(kind, FileKind::Packed(_) | FileKind::Tar)
        {
            let input = Input::file(file, Some(watched), checksum);
            return Ok(Self::Packed(Packed { input, wanted }));
        }
        if checksum.is_some() {
            let again = file.try_clone().map_err(|e| CliError::file("open", &wanted.path, e))?;
            blocking(move || Input::file(again, Some(watched), checksum).finish()).await?;
            file.rewind().map_err(|e| CliError::file("read", &wanted.path, e))?;
        }
        Image::of_file(file, &wanted, (!force).then_some(unchanged)).await.map(Self::Ready)
    }
}

/// Runs work that blocks.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CliError> + Send + 'static,
) -> Result<T, CliError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|e| CliError::caused(ErrorKind::Failure, "read the image", e))?
}

/// Finds out which checksum the image must have.
async fn expected_checksum(wanted: &Wanted) -> Result<Option<Checksum>, CliError> {
    let place = match &wanted.checksum {
        None => return Ok(None),
        Some(WantedChecksum::Known(checksum)) => return Ok(Some(checksum.clone())),
        Some(WantedChecksum::Listed(place)) => place.clone(),
    };
    let path = wanted.path.to_string_lossy();
    if path == "-" {
        let text = "a list of checksums has none of standard input; give the checksum itself: \
            --checksum sha256:HEX";
        return Err(CliError::new(ErrorKind::Usage, text));
    }
    let name = web::file_name(&path).to_owned();
    let doing = format!("read the checksums in {place}");
    let list = blocking(move || {
        if web::is_address(&place) {
            return Ok(Client::of_host(place.starts_with("https:")).text(&place)?);
        }
        let list = std::fs::read(&place).map_err(|e| CliError::file("open", Path::new(&place), e));
        list.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    });
    let found = list.await.and_then(|list| find_in_list(&list, &name));
    found.map(Some).map_err(|e| e.within(doing))
}

impl Packed {
    /// Bytes that will be read, if that is known.
    pub(super) fn input_bytes(&self) -> Option<u64> {
        self.input.total_bytes()
    }

    /// Looks into the stream. A raw disk is read later, anything else now, into a temporary file;
    /// SIGINT ends the process, and the file with it. `progress` counts what is read.
    ///
    /// # Errors
    /// It is damaged, or there is no image in it, or no room for it.
    pub(super) async fn unpack(self, progress: &Progress) -> Result<Image, CliError> {
        let Self { input, wanted } = self;
        input.show(progress);
        let (path, format, stream) = (shown(&wanted.path), wanted.format, input.clone());
        let unpacked = blocking(move || {
            let unpacked = match format {
                ImageFormat::Auto => unpack::look_into(Box::new(stream.clone()))?,
                ImageFormat::Raw => unpack::plain(Box::new(stream.clone()))?,
                ImageFormat::Qcow2
                | ImageFormat::Vmdk
                | ImageFormat::Vhd
                | ImageFormat::Vhdx
                | ImageFormat::Vdi => Unpacked::File(unpack::spool(&mut stream.clone())?),
            };
            if let Unpacked::File(_) = &unpacked {
                stream.finish()?;
            }
            Ok(unpacked)
        });
        let doing = format!("unpack {}", path.display());
        match unpacked.await.map_err(|e| e.within(doing))? {
            Unpacked::File(file) => Image::of_file(file, &wanted, None).await,
            Unpacked::Disk { head, disk, was_packed } => {
                let known = if was_packed { None } else { input.total_bytes() };
                let is_plain = format == ImageFormat::Raw;
                let disk = StreamedDisk::new(&path, (head, disk), (input, known), is_plain)?;
                Ok(Image { path, watched: None, disk: Disk::Stream(Box::new(disk)) })
            }
        }
    }
}

/// A disk that can be copied.
pub(super) struct Image {
    path: PathBuf,
    /// To see whether it was written to meanwhile; `None` for what only we can see.
    watched: Option<(File, Unchanged)>,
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
        wanted: &Wanted,
        unchanged: Option<Unchanged>,
    ) -> Result<Self, CliError> {
        let path = shown(&wanted.path);
        let watched = match unchanged {
            Some(unchanged) => {
                Some((file.try_clone().map_err(|e| CliError::file("open", &path, e))?, unchanged))
            }
            None => None,
        };
        let (head, tail) = ends(&file, &path)?;
        let disk = match wanted.format {
            ImageFormat::Auto => match recognise(&head, &tail) {
                FileKind::Raw => {
                    refuse_cut(gpt_disk_bytes(&head), raw_size(&file, &path)?, &path)?;
                    raw(file, &path)?
                }
                FileKind::Qcow2 => qcow2(file, &path, wanted.allowed).await?,
                FileKind::Foreign(driver) => {
                    foreign(file, &path, (driver, &head, &tail), wanted.allowed).await?
                }
                FileKind::NoDisk(_)
                    if wanted.allowed.references && head.starts_with(b"# Disk Descriptor") =>
                {
                    foreign(file, &path, (Driver::Vmdk, &head, &tail), wanted.allowed).await?
                }
                FileKind::NoDisk(what) => {
                    return Err(CliError::new(
                        ErrorKind::Usage,
                        format!("{} {what}", path.display()),
                    ));
                }
                FileKind::Packed(_) | FileKind::Tar | FileKind::Unknown => {
                    return Err(unknown(&path));
                }
            },
            ImageFormat::Raw => raw(file, &path)?,
            ImageFormat::Qcow2 => qcow2(file, &path, wanted.allowed).await?,
            ImageFormat::Vmdk => {
                foreign(file, &path, (Driver::Vmdk, &head, &tail), wanted.allowed).await?
            }
            ImageFormat::Vhd => {
                foreign(file, &path, (Driver::Vhd, &head, &tail), wanted.allowed).await?
            }
            ImageFormat::Vhdx => {
                foreign(file, &path, (Driver::Vhdx, &head, &tail), wanted.allowed).await?
            }
            ImageFormat::Vdi => {
                foreign(file, &path, (Driver::Vdi, &head, &tail), wanted.allowed).await?
            }
        };
        Ok(Self { path, watched, disk })
    }

    /// Whether it comes as a stream, of which the size is not known before its end.
    pub(super) const fn is_stream(&self) -> bool {
        matches!(self.disk, Disk::Stream(_))
    }

    /// Bytes of the disk; of a stream, at least so many.
    pub(super) fn size_bytes(&self) -> u64 {
        match &self.disk {
            Disk::Own(source) => source.size_bytes(),
            Disk::Stream(disk) => disk.size_bytes,
            Disk::Qemu(image) => image.size_bytes,
        }
    }

    /// The format, as people write it.
    pub(super) fn format_name(&self) -> &'static str {
        match &self.disk {
            Disk::Own(source) => source.format_name(),
            Disk::Stream(_) => "raw",
            Disk::Qemu(image) => image.format_name(),
        }
    }

    /// Names of the internal snapshots, which are not imported.
    ///
    /// # Errors
    /// Their table is damaged.
    pub(super) fn snapshot_names(&self) -> Result<Vec<String>, CliError> {
        match &self.disk {
            Disk::Own(source) => source.snapshot_names(),
            Disk::Stream(_) => Ok(vec![]),
            Disk::Qemu(image) => Ok(image.snapshots.clone()),
        }
    }

    /// The disk's first bytes.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn head(&self) -> Result<Vec<u8>, CliError> {
        match &self.disk {
            Disk::Own(source) => source.read(0, HEAD_BYTES),
            Disk::Stream(disk) => Ok(disk.head.clone()),
            Disk::Qemu(image) => Ok(image.head.clone()),
        }
    }

    /// Copies the disk to the start of `device`, which reads as zeros, and flushes. `grow` makes
    /// the device large enough for so many bytes, which only a stream needs.
    ///
    /// # Errors
    /// The image cannot be read or was changed meanwhile, or the device not written. The device is
    /// then written in part.
    pub(super) async fn upload<D: BlockDevice>(
        self,
        device: &D,
        progress: &Progress,
        grow: impl AsyncFn(u64) -> Result<(), CliError>,
    ) -> Result<Copied, CliError> {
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

fn raw(file: File, path: &Path) -> Result<Disk, CliError> {
    Ok(Disk::Own(Arc::new(ImageSource::raw(file, path)?)))
}

async fn qcow2(file: File, path: &Path, allowed: Allowed) -> Result<Disk, CliError> {
    let again = file.try_clone().map_err(|e| CliError::file("open", path, e))?;
    match Reader::open(file) {
        Ok(reader) => Ok(Disk::Own(Arc::new(ImageSource::qcow2(reader, path)))),
        Err(Qcow2Error::Unsupported(Feature::ExtendedL2 | Feature::Zstd)) => {
            Ok(Disk::Qemu(Box::new(QemuImage::open(again, path, Driver::Qcow2, allowed).await?)))
        }
        Err(Qcow2Error::BackingFile { .. } | Qcow2Error::DataFile) if allowed.references => {
            Ok(Disk::Qemu(Box::new(QemuImage::open(again, path, Driver::Qcow2, allowed).await?)))
        }
        Err(Qcow2Error::BackingFile { name }) => {
            Err(refers_to(path, &format!("its backing file {name:?}")))
        }
        Err(Qcow2Error::DataFile) => Err(refers_to(path, "its external data file")),
        Err(e) => Err(CliError::caused(
            ErrorKind::Usage,
            format!("read qcow2 image {}", path.display()),
            e,
        )),
    }
}

async fn foreign(
    file: File,
    path: &Path,
    (driver, head, tail): (Driver, &[u8], &[u8]),
    allowed: Allowed,
) -> Result<Disk, CliError> {
    // These would make qemu-img open other files before it is asked whether there are any.
    if driver == Driver::Vmdk && !allowed.references && !is_whole_vmdk(head) {
        return Err(refers_to(path, "it is only the description of a VMDK"));
    }
    if driver == Driver::Vhd
        && is_vhd_difference(if head.starts_with(b"conectix") { head } else { tail })
    {
        let text =
            format!("{} has only the differences to another VHD; merge them first", path.display());
        return Err(CliError::new(ErrorKind::Usage, text));
    }
    Ok(Disk::Qemu(Box::new(QemuImage::open(file, path, driver, allowed).await?)))
}

/// Whether the file has the data of the disk. With a capacity of 0 (byte 12) a sparse file has only
/// a description.
fn is_whole_vmdk(head: &[u8]) -> bool {
    let has_capacity = head.get(12..20).is_some_and(|capacity| capacity.iter().any(|b| *b != 0));
    head.starts_with(b"COWD") || (head.starts_with(b"KDMV") && has_capacity)
}

/// Byte 60 of a VHD's footer is the type; QEMU would read zeros where a difference (4) has nothing.
fn is_vhd_difference(footer: &[u8]) -> bool {
    footer.get(60..64) == Some(&[0, 0, 0, 4])
}

fn unknown(path: &Path) -> CliError {
    let text = format!(
        "{} is not known as a disk image: it has no partition table and no file system; if it is \
         the plain bytes of a disk, unpack it first if it is compressed, and say so: --format raw",
        path.display()
    );
    CliError::new(ErrorKind::Usage, text)
}

/// The first and the last bytes of a file.
fn ends(file: &File, path: &Path) -> Result<(Vec<u8>, Vec<u8>), CliError> {
    let size = raw_size(file, path)?;
    let read = |at: u64, len: usize| {
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(usize::MAX).min(len)];
        file.read_exact_at(&mut bytes, at)
            .map_err(|e| CliError::file("read", path, e))
            .map(|()| bytes)
    };
    Ok((read(0, HEAD_BYTES)?, read(size.saturating_sub(TAIL_BYTES as u64), TAIL_BYTES)?))
}

fn stdin() -> Result<File, CliError> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        let text = "- is standard input, and that is a terminal; give a file, or pipe an image in";
        return Err(CliError::new(ErrorKind::Usage, text));
    }
    let file = stdin.as_fd().try_clone_to_owned();
    file.map(File::from).map_err(|e| CliError::file("open", Path::new("standard input"), e))
}

/// What messages call it.
fn shown(path: &Path) -> PathBuf {
    if path == Path::new("-") { "standard input".into() } else { path.to_owned() }
}
