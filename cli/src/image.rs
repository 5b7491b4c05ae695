//! `ogee image import`.
//!
//! The volume is named `VOLUME.importing` until all data is flushed, so it never looks complete too
//! early, even after `kill -9`. After an error or SIGINT the command deletes it. An update of an
//! existing volume first takes a snapshot, to which it rolls back after an error.

use crate::key;
use crate::open::{close_volume, grow_volume};
use crate::output::{Progress, bytes_per_second, elapsed_seconds};
use crate::volume::{sector_size, volume_size};
use crate::{Context, Result, names};
use crate::{export, import_diff};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::{by_id, open_to_write, stat};
use ogee_cli_support::staging::{
    VolumeSpec, create, delete_on_error, fill_with, refuse_taken, rename,
};
use ogee_cli_support::work::unless_stopped;
use ogee_client::{BlockDevice, Volume};
use ogee_common::clock;
use ogee_common::name::VolumePath;
use ogee_common::size::ByteLen;
use ogee_host::open::release;
use ogee_image::import::{
    Image, ImageFormat, ImageRequest, OpenedImage, SafetyOverrides, UpdatedDevice, WantedChecksum,
    has_gpt, rounded_up, sector_bytes, target_size, warnings,
};
use ogee_os::signals::StopSignals;
use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Suffix of the volume's name until the import is complete.
const SUFFIX: &str = ".importing";

const IMPORT_EXAMPLES: &str = "\
Examples:
  ogee image import debian-12.qcow2 golden
  ogee image import appliance.ova appliance
  ogee image import disk.raw tenant-a/web/disk0 --size 64G
  ogee image import web1.qcow2 web1 --update      # web1 is a clone of its template
  ssh old-host 'zstd -c /dev/vg0/web' | ogee image import - web
  ogee image import https://HOST/noble.img noble --checksum https://HOST/SHA256SUMS

It reads raw, qcow2, VMDK, VHD, VHDX and VDI images, also compressed (gzip, xz, zstd, bzip2) or in a
tar or OVA. A packed or piped image that is not raw is unpacked into TMPDIR (/var/tmp) first.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ImageCommand {
    /// Create a volume from a disk image; holes and zeros take no space
    #[command(after_help = IMPORT_EXAMPLES)]
    Import(ImportArgs),
    /// Write a volume or a snapshot to an image file, a block device or a pipe
    #[command(after_help = export::EXAMPLES)]
    Export(export::ExportArgs),
    /// Apply a diff from `ogee image export --since` or `rbd export-diff`
    #[command(after_help = import_diff::EXAMPLES)]
    ImportDiff(import_diff::ImportDiffArgs),
    /// List the imported volumes, and those whose snapshots are shared or have clones
    #[command(
        after_help = "Example:\n  ogee image ls\n\nAn image is an ordinary volume; see: ogee volume --help"
    )]
    Ls,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    /// The image: a file, a block device, a pipe, a URL (https://...), or - for standard input
    file: PathBuf,
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Make an existing, detached volume equal to the image, and write only the pages that differ.
    /// A clone keeps sharing the others. The trash keeps the former content
    #[arg(long, conflicts_with_all = ["pool", "sector_size", "encrypt"])]
    update: bool,
    /// Size of the volume; default: that of the image. With --update, the size that the image must
    /// have
    #[arg(long, value_parser = volume_size)]
    size: Option<u64>,
    /// Format of the image; auto detects it from the content and rejects unknown formats
    #[arg(long, value_enum, default_value_t = ImageFormat::Auto)]
    format: ImageFormat,
    /// The file's checksum as sha256:HEX or sha512:HEX, or the URL or path of the publisher's list,
    /// such as SHA256SUMS. On a mismatch no volume is created
    #[arg(long, value_name = "SUM|LIST", value_parser = WantedChecksum::parse)]
    checksum: Option<WantedChecksum>,
    /// The pool of chunkservers that holds it
    #[arg(long, value_parser = names::plain, default_value = "default")]
    pool: String,
    /// Logical sector size, 512 or 4096; cannot be changed later. Default: taken from the image's
    /// partition table (GPT), otherwise 512
    #[arg(long, value_name = "BYTES", value_parser = sector_size)]
    sector_size: Option<u32>,
    /// Encrypt it, with the key of this name; see: ogee key --help
    #[arg(long, value_name = "KEY", value_parser = key::name)]
    encrypt: Option<String>,
    /// Also read files that the image refers to (backing file, extents). Use only with your own
    /// images: an image can refer to any file on this host
    #[arg(long)]
    allow_references: bool,
    /// Read a mounted device, or an image that a running VM writes to; the copy may be damaged
    #[arg(long)]
    force_share: bool,
    /// For the console: download only from the public internet
    #[arg(long, hide = true)]
    public_only: bool,
}

#[derive(Debug, Serialize)]
struct ImportView {
    volume: String,
    format: &'static str,
    size_bytes: u64,
    image_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
    seconds: f64,
    /// Image bytes per second, including holes.
    bytes_per_second: u64,
}

pub(crate) async fn run(context: &Context, command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Import(args) => {
            let action = format!("import {} as {}", args.file.display(), args.volume);
            match args.update {
                true => Box::pin(update(context, args)).await.context(action),
                false => import(context, args).await.context(action),
            }
        }
        ImageCommand::Export(args) => export::run(context, args).await,
        ImageCommand::ImportDiff(args) => Box::pin(import_diff::run(context, args)).await,
        ImageCommand::Ls => list(context).await,
    }
}

/// Marks a volume that was imported from an image file.
const IMAGE_LABEL: &str = "ogee-image";

#[derive(Debug, Serialize)]
struct ImageView {
    image: String,
    size_bytes: u64,
    /// The snapshots that are shared or have clones. For an imported volume, all its snapshots.
    snapshots: Vec<String>,
    clones: u32,
    shared: bool,
}

async fn list(context: &Context) -> Result<()> {
    let client = context.client()?;
    let imported = ogee_sdk::ListOptions::new().labels([(IMAGE_LABEL, "imported")]);
    let new = |image: &String, size_bytes| ImageView {
        image: image.clone(),
        size_bytes,
        snapshots: vec![],
        clones: 0,
        shared: false,
    };
    let mut images = BTreeMap::new();
    for volume in client.list_volumes(&imported).await?.volumes {
        images.insert(volume.path.clone(), new(&volume.path, volume.size_bytes));
    }
    let imported = BTreeSet::from_iter(images.keys().cloned());
    for snapshot in client.list_snapshots(&Default::default(), 0, usize::MAX).await? {
        if snapshot.shared || snapshot.clones > 0 || imported.contains(&snapshot.volume) {
            let empty = new(&snapshot.volume, snapshot.size_bytes);
            let image = images.entry(snapshot.volume).or_insert(empty);
            image.snapshots.push(snapshot.name);
            image.clones += snapshot.clones;
            image.shared |= snapshot.shared;
        }
    }
    context.out.result(&Vec::from_iter(images.into_values()), |images| {
        crate::output::table(images)
            .column("IMAGE", |it| &it.image)
            .column("SIZE", |it| ogee_common::size::ByteLen(it.size_bytes))
            .column("SNAPSHOTS", |it| it.snapshots.join(", "))
            .column("CLONES", |it| it.clones)
            .column("SHARED", |it| if it.shared { "yes" } else { "no" })
            .counted("image")
    })
}

async fn import(context: &Context, args: ImportArgs) -> Result<()> {
    // Ask for the key before unpacking gigabytes.
    let key = match &args.encrypt {
        Some(name) => context.client()?.new_data_key(Some(name)).await?,
        None => None,
    };
    let (image, progress) = open_image(context, &args).await?;
    let sector_bytes = sector_bytes(&image, args.sector_size)?;
    let size_bytes = target_size(image.size_bytes(), args.size, sector_bytes)?;
    let mut signals = StopSignals::listen()?;
    let cluster = context.copying_cluster()?;
    refuse_taken(&cluster, &args.volume).await?;
    let spec = VolumeSpec {
        path: &args.volume,
        suffix: SUFFIX,
        size_bytes,
        pool: &args.pool,
        key,
        labels: [(IMAGE_LABEL.to_owned(), "imported".to_owned())].into(),
        sector_bytes,
    };
    for warning in warnings(&image)? {
        context.out.warn(&warning);
    }
    let has_gpt = has_gpt(&image)?;
    let temporary = create(&cluster, &spec).await?;
    let start = clock::now();
    let format = image.format_name();
    let copy = async |volume: &Volume| {
        let grow = async |bytes| {
            grow_volume(&cluster, volume, target_size(bytes, args.size, sector_bytes)?).await
        };
        image.upload(volume, &progress, grow).await
    };
    let filled = unless_stopped(&mut signals, fill_with(&cluster, &temporary, copy)).await;
    progress.finish();
    let copied = delete_on_error(&cluster, &temporary, filled).await?;
    delete_on_error(&cluster, &temporary, rename(&cluster, &temporary, &args.volume).await).await?;
    let seconds = elapsed_seconds(start);
    let report = ImportView {
        volume: args.volume.to_string(),
        format,
        size_bytes: size_bytes.max(target_size(copied.image_bytes, args.size, sector_bytes)?),
        image_bytes: copied.image_bytes,
        read_bytes: copied.read_bytes,
        written_bytes: copied.written_bytes,
        seconds,
        bytes_per_second: bytes_per_second(copied.image_bytes, seconds),
    };
    // The size of a stream is known only now.
    let rounded = rounded_up(report.image_bytes, report.size_bytes, has_gpt);
    if let Some(warning) = rounded.filter(|_| args.size.is_none()) {
        context.out.warn(&warning);
    }
    context.out.result(&report, |r| {
        let [size, rate, written] =
            [r.image_bytes, r.bytes_per_second, r.written_bytes].map(ByteLen);
        let what = format!("{format} image of {size} in {seconds:.1} s ({rate}/s)");
        format!("imported {}: {what}, {written} written", r.volume)
    })
}

async fn update(context: &Context, args: ImportArgs) -> Result<()> {
    let cluster = context.copying_cluster()?;
    let id = by_id(stat(cluster.mds(), &args.volume).await?.id);
    let (image, progress) = open_image(context, &args).await?;
    for warning in warnings(&image)? {
        context.out.warn(&warning);
    }
    let mut signals = StopSignals::listen()?;
    let (start, format) = (clock::now(), image.format_name());
    let may_be_cut = image.is_stream() && args.checksum.is_none();
    let volume = open_to_write(&cluster, &id).await?;
    // Take a snapshot to roll back to, because a bad checksum or a broken stream may be found only
    // after most of the volume has been overwritten.
    let (path, name) = (id.to_string(), format!("before-update-{}", clock::unix_ms()));
    let request = m::CreateSnapshotRequest { path: path.clone(), name: name.clone() };
    if let Err(error) = cluster.mds().create_snapshot(request).await {
        release(&volume).await;
        return Err(error).context("take a snapshot of the former content");
    }
    let copy = async {
        let sector_bytes = sector_bytes(&image, Some(volume.info().sector_bytes))?;
        let grow = async |bytes| match target_size(bytes, None, sector_bytes)? {
            size if size > volume.info().size_bytes => grow_volume(&cluster, &volume, size).await,
            _ => Ok(()),
        };
        let old_bytes = volume.info().size_bytes;
        grow(image.size_bytes()).await?;
        let device = UpdatedDevice::new(volume.clone());
        let copied = image.upload(&device, &progress, grow).await?;
        // Refuse an image that is shorter than expected. A pipe whose writer has failed looks like
        // a normal end of file, and the rest of the volume would become zeros.
        let bytes = copied.image_bytes;
        let is_short =
            bytes == 0 || (may_be_cut && bytes.next_multiple_of(sector_bytes.into()) < old_bytes);
        if args.size.map_or(is_short, |size| size != bytes) {
            return Err(fail::conflict(format!(
                "the image has {bytes} bytes instead of {}; if it is complete, add: --size {bytes}B",
                args.size.unwrap_or(old_bytes)
            )));
        }
        Ok((copied, device.finish().await?))
    };
    let copied = unless_stopped(&mut signals, copy).await;
    progress.finish();
    let size_bytes = volume.info().size_bytes;
    let closed = close_volume(&volume).await;
    let (copied, written_bytes) = match copied {
        Ok(done) => closed.map(|()| done).map_err(|error| {
            error.followed_by(&format!(
                "the update is complete; the snapshot {name} has the former content"
            ))
        })?,
        Err(error) => {
            let undo = m::RollbackVolumeRequest { path, snapshot: name.clone(), detach: false };
            let volume = &args.volume;
            if cluster.mds().rollback_volume(undo).await.is_err() {
                let advice = format!("to undo the rest: ogee snapshot rollback {volume}@{name}");
                return Err(error.followed_by(&advice));
            }
            delete_snapshot(context, &args.volume, &name).await;
            return Err(error.followed_by(&format!("{volume} has its former content")));
        }
    };
    delete_snapshot(context, &args.volume, &name).await;
    let seconds = elapsed_seconds(start);
    let report = ImportView {
        volume: args.volume.to_string(),
        format,
        size_bytes,
        image_bytes: copied.image_bytes,
        read_bytes: copied.read_bytes,
        written_bytes,
        seconds,
        bytes_per_second: bytes_per_second(copied.image_bytes, seconds),
    };
    context.out.result(&report, |r| {
        let [size, changed] = [r.image_bytes, r.written_bytes].map(ByteLen);
        format!(
            "updated {}: {format} image of {size} in {seconds:.1} s, {changed} changed",
            r.volume
        )
    })
}

/// Moves the snapshot that was taken before an update to the trash. A failure does not fail the
/// update.
async fn delete_snapshot(context: &Context, volume: &VolumePath, name: &str) {
    let snapshot = format!("{volume}@{name}");
    let deleted: Result<_> = async {
        Ok(context.client()?.delete_snapshot(snapshot.as_str(), &Default::default()).await?)
    }
    .await;
    if let Err(error) = deleted {
        context.out.warn(&format!("{}; later, run: ogee snapshot rm {snapshot}", error.chain()));
    }
}

async fn open_image(context: &Context, args: &ImportArgs) -> Result<(Image, Progress)> {
    let allowed =
        SafetyOverrides { references: args.allow_references, force_share: args.force_share };
    let path = args.file.clone();
    let checksum = args.checksum.clone();
    let is_open = path.to_str().is_some_and(|p| p.starts_with("http://")) && checksum.is_none();
    let quiet = context.out.json;
    let wanted = ImageRequest {
        path,
        format: args.format,
        allowed,
        checksum,
        public_only: args.public_only,
    };
    let packed = match OpenedImage::open(wanted).await? {
        OpenedImage::Ready(image) => {
            let progress = Progress::new("import", image.size_bytes(), quiet);
            return Ok((image, progress));
        }
        OpenedImage::Packed(packed) => packed,
    };
    // Check the name before unpacking gigabytes.
    if !args.update {
        refuse_taken(&context.copying_cluster()?, &args.volume).await?;
    }
    if is_open {
        context
            .out
            .warn("without --checksum, an image that comes over http can be modified in transit");
    }
    let reading = match packed.input_bytes() {
        Some(bytes) => Progress::new("read", bytes, quiet),
        None => Progress::open_ended("read", quiet),
    };
    let image = packed.unpack(&reading).await?;
    if image.is_stream() {
        return Ok((image, reading));
    }
    reading.finish();
    let progress = Progress::new("import", image.size_bytes(), quiet);
    Ok((image, progress))
}
