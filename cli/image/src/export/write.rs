//! Chooses the sink for a target and a format, and copies the volume into it.

use super::convert::{self, convert};
use super::device_sink::{DeviceSink, open_device};
use super::diff_sink::DiffSink;
use super::image_sink::ImageSink;
use super::partial_file::{PartialFile, Replace};
use super::stream_sink::StreamSink;
use super::target::Target;
use crate::Result;
use crate::copy_out::{copy_changes, copy_out};
use crate::rbd_diff::DiffHeader;
use clap::ValueEnum;
use ogee_cli_support::fail;
use ogee_cli_support::progress::Progress;
use ogee_cli_support::work::{blocking, unless_stopped};
use ogee_client::{AnyDevice, BlockDevice, SnapshotPosition};
use ogee_os::signals::StopSignals;
use std::fs::File;
use std::path::{Path, PathBuf};

/// The format of an exported image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// The bytes of the disk, with holes
    Raw,
    /// QEMU copy-on-write, version 3
    Qcow2,
    /// VMware; needs qemu-img
    Vmdk,
    /// Hyper-V; needs qemu-img
    Vhdx,
    /// A diff in `rbd export-diff` format; without --since, against an empty disk
    RbdDiff,
}

/// What to export.
#[derive(Debug, Clone)]
pub struct ExportSource {
    /// A volume, a snapshot or a backup.
    pub device: AnyDevice,
    /// The position of [`ExportRequest::since`].
    pub since: Option<SnapshotPosition>,
}

/// Where to export to, and how.
#[derive(Debug, Clone)]
pub struct ExportRequest {
    /// A file, a block device, or `-` for standard output.
    pub target: PathBuf,
    /// The format of the image.
    pub format: ExportFormat,
    /// Compress a qcow2 or VMDK image.
    pub compress: bool,
    /// The snapshot that a diff starts from.
    pub since: Option<String>,
    /// The snapshot that a diff ends at.
    pub snapshot: Option<String>,
    /// Whether an existing target may be overwritten.
    pub replace: Replace,
}

impl ExportRequest {
    /// The output arguments of qemu-img, if the format needs qemu-img.
    fn conversion(&self) -> Option<&'static [&'static str]> {
        match (self.format, self.compress) {
            (ExportFormat::Qcow2, true) => Some(&["-O", "qcow2", "-c"]),
            (ExportFormat::Vmdk, true) => {
                Some(&["-O", "vmdk", "-c", "-o", "subformat=streamOptimized"])
            }
            (ExportFormat::Vmdk, false) => Some(&["-O", "vmdk"]),
            (ExportFormat::Vhdx, _) => Some(&["-O", "vhdx"]),
            (ExportFormat::Raw | ExportFormat::Qcow2 | ExportFormat::RbdDiff, _) => None,
        }
    }

    /// Rejects invalid combinations, and a format that needs qemu-img if that is missing.
    pub async fn check(&self) -> Result<()> {
        let is_diff = self.format == ExportFormat::RbdDiff;
        let has_compression = matches!(self.format, ExportFormat::Qcow2 | ExportFormat::Vmdk);
        let text = if self.compress && !has_compression {
            let text = "--compress is for --format qcow2 and vmdk; for others: ogee image export VOLUME - | zstd";
            text.to_owned()
        } else if self.since.is_some() && !is_diff {
            "--since writes a diff; omit --format".to_owned()
        } else if self.conversion().is_some() {
            return convert::check().await;
        } else {
            return Ok(());
        };
        Err(fail::usage(text))
    }
}

/// The target's name in messages.
pub fn shown(target: &Path) -> String {
    let is_stdout = target == Path::new("-");
    if is_stdout { "standard output".to_owned() } else { target.display().to_string() }
}

const WRITING: &str = "write the image";
/// Advice after a failed export to a block device.
const IN_PART: &str = "the device was partly overwritten; repeat the export";

/// Advice for all other targets.
const NOT_MADE: &str = "the export is not complete; repeat it";

/// Resolves the target and checks that it suits the format. Waits until a FIFO has a reader.
pub async fn find_target(args: &ExportRequest, signals: &mut StopSignals) -> Result<Target> {
    let path = args.target.clone();
    let replace = args.replace;
    let finding = blocking(WRITING, move || Target::find(&path, replace));
    let target = unless_stopped(signals, finding).await?;
    let text = match (&target, args.format) {
        (Target::File(_), _)
        | (_, ExportFormat::Raw)
        | (Target::Stream(_), ExportFormat::RbdDiff) => return Ok(target),
        (Target::Stream(_), _) => {
            "this format cannot go through a pipe: its tables are written after the data; \
            export to a file first"
        }
        (Target::Device(_), _) => "only --format raw can be written to a block device",
    };
    Err(fail::usage(text))
}

/// Copies the volume and returns the bytes of data in the copy.
async fn write(
    source: &ExportSource,
    target: Target,
    args: &ExportRequest,
    progress: &Progress,
) -> Result<u64> {
    match target {
        Target::File(path) => write_file(source, &path, args, progress).await,
        Target::Device(path) => {
            let sink = DeviceSink::new(open_device(&path, source.device.info().size_bytes)?, &path);
            let copied = copy_out(&source.device, sink, progress).await;
            blocking(WRITING, move || copied?.finish()).await.map_err(|e| e.followed_by(IN_PART))
        }
        Target::Stream(file) if args.format == ExportFormat::RbdDiff => {
            write_difference(source, file, args, progress).await
        }
        Target::Stream(file) => {
            let sink = StreamSink::new(file, shown(&args.target))?;
            let sink = copy_out(&source.device, sink, progress).await?;
            blocking(WRITING, move || sink.finish()).await
        }
    }
}

async fn write_file(
    source: &ExportSource,
    path: &Path,
    args: &ExportRequest,
    progress: &Progress,
) -> Result<u64> {
    let mut partial = PartialFile::create(path, args.replace)?;
    let size_bytes = source.device.info().size_bytes;
    let data_bytes = if let Some(conversion) = args.conversion() {
        let scratch = partial.scratch_path()?;
        let data_bytes = convert(&source.device, &scratch, conversion, progress).await?;
        partial.take_over(&scratch)?;
        data_bytes
    } else if args.format == ExportFormat::RbdDiff {
        write_difference(source, partial.handle()?, args, progress).await?
    } else {
        let sink = match args.format {
            ExportFormat::Qcow2 => ImageSink::qcow2(partial.handle()?, path, size_bytes),
            _ => ImageSink::raw(partial.handle()?, path, size_bytes)?,
        };
        let sink = copy_out(&source.device, sink, progress).await?;
        blocking(WRITING, move || sink.finish()).await?
    };
    blocking(WRITING, move || partial.commit()).await?;
    Ok(data_bytes)
}

async fn write_difference(
    source: &ExportSource,
    file: File,
    args: &ExportRequest,
    progress: &Progress,
) -> Result<u64> {
    let to = args.snapshot.clone();
    let header =
        DiffHeader { from: args.since.clone(), to, size_bytes: source.device.info().size_bytes };
    let sink = DiffSink::new(file, shown(&args.target), &header)?;
    let sink = copy_changes(&source.device, source.since, sink, progress).await?;
    blocking(WRITING, move || sink.finish()).await
}

/// Copies the volume unless a signal comes first, and returns the bytes of data in the copy.
pub async fn write_until(
    source: &ExportSource,
    target: Target,
    args: &ExportRequest,
    progress: &Progress,
    signals: &mut StopSignals,
) -> Result<u64> {
    let advice = if matches!(target, Target::Device(_)) { IN_PART } else { NOT_MADE };
    tokio::select! {
        written = write(source, target, args, progress) => written,
        () = signals.wait() => Err(fail::interrupted().followed_by(advice)),
    }
}
