//! The command `ogee export`.

use super::convert::{self, Conversion, convert};
use super::device_sink::{DeviceSink, open_device};
use super::diff_sink::DiffSink;
use super::image_sink::ImageSink;
use super::partial_file::{PartialFile, Replace};
use super::stream_sink::StreamSink;
use super::target::Target;
use crate::connect::{Context, open_for_reading};
use crate::copy_out::{copy_changes, copy_out};
use crate::error::{CliError, ErrorKind};
use crate::names;
use crate::open::close_volume;
use crate::output::{Progress, bytes_per_second, elapsed_ms};
use crate::rbd_diff::DiffHeader;
use crate::signals::StopSignals;
use crate::snapshot::{find_snapshot, moment_of};
use clap::{Args, ValueEnum};
use ogee_client::{BlockDevice, Cluster, Moment, Volume};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use serde::Serialize;
use std::fs::File;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee export golden@v1 golden.raw
  ogee export vm1@backup vm1.qcow2 --format qcow2 --compress
  ogee export vm1@backup - | zstd >vm1.raw.zst
  ogee export vm1@backup /dev/sdb --force
  ogee export vm1@tuesday - --since monday | ssh other ogee import-diff vm1 -

With - the disk goes to standard output, and what there is to say to standard error. A shell learns
that an export in a pipe failed only with `set -o pipefail`. A block device must not be in use; what
it holds is lost.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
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

/// Arguments of `ogee export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// What to export. A snapshot is consistent; a volume that is being written is not
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    /// A new file, which appears when it is complete; a block device; or - for standard output
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Format of the image; by default raw, with --since rbd-diff
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
    /// Compress the image: qcow2 and vmdk
    #[arg(long)]
    compress: bool,
    /// Write only what changed since this snapshot, for `ogee import-diff` and `rbd import-diff`
    #[arg(long, value_name = "SNAPSHOT", value_parser = names::plain)]
    since: Option<String>,
    /// Replace the file if it exists; overwrite the block device
    #[arg(long)]
    force: bool,
}

impl ExportArgs {
    fn format(&self) -> ExportFormat {
        let usual = if self.since.is_some() { ExportFormat::RbdDiff } else { ExportFormat::Raw };
        self.format.unwrap_or(usual)
    }

    fn replace(&self) -> Replace {
        if self.force { Replace::Yes } else { Replace::No }
    }

    /// The qemu-img settings, if the format needs qemu-img.
    fn conversion(&self) -> Option<Conversion> {
        let (format, options): (_, &[&str]) = match (self.format(), self.compress) {
            (ExportFormat::Qcow2, true) => ("qcow2", &["-c"]),
            (ExportFormat::Vmdk, true) => ("vmdk", &["-c", "-o", "subformat=streamOptimized"]),
            (ExportFormat::Vmdk, false) => ("vmdk", &[]),
            (ExportFormat::Vhdx, _) => ("vhdx", &[]),
            (ExportFormat::Raw | ExportFormat::Qcow2 | ExportFormat::RbdDiff, _) => return None,
        };
        Some(Conversion { format, options })
    }

    /// Rejects invalid combinations of arguments.
    fn check(&self) -> Result<(), CliError> {
        let is_diff = self.format() == ExportFormat::RbdDiff;
        let has_compression = matches!(self.format(), ExportFormat::Qcow2 | ExportFormat::Vmdk);
        let path = &self.source.path;
        let text = if self.compress && !has_compression {
            let text = "--compress is for --format qcow2 and vmdk; for others: ogee export VOLUME - | zstd";
            text.to_owned()
        } else if self.since.is_some() && !is_diff {
            "--since writes a difference; leave --format out".to_owned()
        } else if is_diff && self.source.snapshot.is_none() {
            format!(
                "a difference ends at a snapshot; make one: ogee snapshot create {path}@NAME, \
                and export {path}@NAME"
            )
        } else {
            return Ok(());
        };
        Err(CliError::new(ErrorKind::Usage, text))
    }
}

#[derive(Debug, Serialize)]
struct ExportView {
    source: String,
    file: String,
    size_bytes: u64,
    /// Bytes of data in the image; zeros are left out.
    data_bytes: u64,
    seconds: f64,
    bytes_per_second: u64,
}

/// Runs `ogee export`. A failed export never leaves a partial file under the target's name.
pub(crate) async fn run(context: &Context, args: ExportArgs) -> Result<(), CliError> {
    let doing = format!("export {} to {}", args.source, shown(&args.target));
    export(context, args).await.map_err(|e| e.within(doing))
}

/// The target's name in messages.
fn shown(target: &Path) -> String {
    let is_stdout = target == Path::new("-");
    if is_stdout { "standard output".to_owned() } else { target.display().to_string() }
}

async fn export(context: &Context, args: ExportArgs) -> Result<(), CliError> {
    args.check()?;
    if args.conversion().is_some() {
        convert::check().await?;
    }
    let mut signals = StopSignals::listen()?;
    let target = find_target(&args, &mut signals).await?;
    let (is_stdout, is_device) = (target.is_stdout(), matches!(target, Target::Device(_)));
    let (cluster, volume) = open_for_reading(context, &args.source).await?;
    let size_bytes = volume.info().size_bytes;
    let start = clock::now();
    let progress = Progress::new("export", size_bytes, context.out.is_json());
    let written = tokio::select! {
        written = write((&cluster, &volume), target, &args, &progress) => written,
        () = signals.wait() => {
            Err(interrupted().followed_by(if is_device { IN_PART } else { NOT_MADE }))
        }
    };
    progress.finish();
    if let Err(e) = close_volume(&volume).await {
        context.out.warn(&e.chain());
    }
    let data_bytes = written?;
    let seconds = elapsed_ms(start) / 1000.0;
    let report = ExportView {
        source: args.source.to_string(),
        file: args.target.display().to_string(),
        size_bytes,
        data_bytes,
        seconds,
        bytes_per_second: bytes_per_second(size_bytes, seconds),
    };
    let text = |r: &ExportView| {
        let (size, rate) = (ByteLen(r.size_bytes), ByteLen(r.bytes_per_second));
        let (data, target) = (ByteLen(r.data_bytes), shown(&args.target));
        let source = &r.source;
        let seconds = r.seconds;
        format!(
            "exported {source} to {target}: {size} in {seconds:.1} s ({rate}/s), {data} of data"
        )
    };
    match is_stdout {
        true => context.out.result_beside_data(&report, text),
        false => context.out.result(&report, text),
    }
}

/// Advice after a failed export to a block device.
const IN_PART: &str = "the device was overwritten in part; repeat the export";
/// Advice for all other targets.
const NOT_MADE: &str = "the export is not complete; repeat it";

fn interrupted() -> CliError {
    CliError::new(ErrorKind::Failure, "interrupted")
}

/// Resolves the target and checks that it suits the format. Waits until a FIFO has a reader.
async fn find_target(args: &ExportArgs, signals: &mut StopSignals) -> Result<Target, CliError> {
    let (path, replace) = (args.target.clone(), args.replace());
    let target = tokio::select! {
        found = blocking(move || Target::find(&path, replace)) => found?,
        () = signals.wait() => return Err(interrupted()),
    };
    let text = match (&target, args.format()) {
        (Target::File(_), _)
        | (_, ExportFormat::Raw)
        | (Target::Stream(_), ExportFormat::RbdDiff) => return Ok(target),
        (Target::Stream(_), _) => {
            "this format cannot go through a pipe: its tables are written after the data; \
            export to a file first"
        }
        (Target::Device(_), _) => "only --format raw can be written to a block device",
    };
    Err(CliError::new(ErrorKind::Usage, text))
}

/// Copies the volume and returns the bytes of data in the copy.
async fn write(
    (cluster, volume): (&Cluster, &Volume),
    target: Target,
    args: &ExportArgs,
    progress: &Progress,
) -> Result<u64, CliError> {
    match target {
        Target::File(path) => write_file((cluster, volume), &path, args, progress).await,
        Target::Device(path) => {
            let sink = DeviceSink::new(open_device(&path, volume.info().size_bytes)?, &path);
            let copied = copy_out(volume, sink, progress).await;
            blocking(move || copied?.finish()).await.map_err(|e| e.followed_by(IN_PART))
        }
        Target::Stream(file) if args.format() == ExportFormat::RbdDiff => {
            write_difference((cluster, volume), file, args, progress).await
        }
        Target::Stream(file) => {
            let sink = StreamSink::new(file, shown(&args.target))?;
            let sink = copy_out(volume, sink, progress).await?;
            blocking(move || sink.finish()).await
        }
    }
}

async fn write_file(
    (cluster, volume): (&Cluster, &Volume),
    path: &Path,
    args: &ExportArgs,
    progress: &Progress,
) -> Result<u64, CliError> {
    let mut partial = PartialFile::create(path, args.replace())?;
    let size_bytes = volume.info().size_bytes;
    let data_bytes = if let Some(conversion) = args.conversion() {
        let place = partial.workshop()?;
        let data_bytes = convert(volume, &place, conversion).await?;
        partial.take_over(&place)?;
        data_bytes
    } else if args.format() == ExportFormat::RbdDiff {
        write_difference((cluster, volume), partial.handle()?, args, progress).await?
    } else {
        let sink = match args.format() {
            ExportFormat::Qcow2 => ImageSink::qcow2(partial.handle()?, path, size_bytes),
            ExportFormat::Raw | ExportFormat::Vmdk | ExportFormat::Vhdx | ExportFormat::RbdDiff => {
                ImageSink::raw(partial.handle()?, path, size_bytes)?
            }
        };
        let sink = copy_out(volume, sink, progress).await?;
        blocking(move || sink.finish()).await?
    };
    blocking(move || partial.commit()).await?;
    Ok(data_bytes)
}

async fn write_difference(
    (cluster, volume): (&Cluster, &Volume),
    file: File,
    args: &ExportArgs,
    progress: &Progress,
) -> Result<u64, CliError> {
    let (since, header) = difference(cluster, volume, args).await?;
    let sink = DiffSink::new(file, shown(&args.target), &header)?;
    let sink = copy_changes(volume, since, sink, progress).await?;
    blocking(move || sink.finish()).await
}

/// Returns the diff's starting moment and its header.
async fn difference(
    cluster: &Cluster,
    volume: &Volume,
    args: &ExportArgs,
) -> Result<(Option<Moment>, DiffHeader), CliError> {
    let (path, to) = (&volume.attach_info().name.path, args.source.snapshot.clone());
    let header = DiffHeader { from: args.since.clone(), to, size_bytes: volume.info().size_bytes };
    let Some(name) = &args.since else { return Ok((None, header)) };
    let snapshot = find_snapshot(cluster, path, name).await?;
    let missing = || CliError::new(ErrorKind::NotFound, format!("there is no {path}@{name}"));
    let snapshot = snapshot.ok_or_else(missing)?;
    Ok((Some(moment_of(&snapshot)), header))
}

/// Runs blocking file work off the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CliError> + Send + 'static,
) -> Result<T, CliError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(e) => Err(CliError::caused(ErrorKind::Failure, "write the image", e)),
    }
}
