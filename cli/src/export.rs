//! The command `ogee image export`.

use crate::connect::{Context, end_reading, open_for_reading};
use crate::output::{Progress, bytes_per_second, elapsed_seconds};
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::{by_id, find_snapshot, position_of};
use ogee_client::{AnyDevice, BlockDevice, Cluster, SnapshotPosition, Volume};
use ogee_common::clock::{self, Instant};
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use ogee_image::export::{self, ExportFormat, ExportRequest, ExportSource, Replace, shown};
use ogee_os::signals::StopSignals;
use serde::Serialize;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee image export golden@v1 golden.raw
  ogee image export vm1@backup vm1.qcow2 --format qcow2 --compress
  ogee image export vm1@backup - | zstd >vm1.raw.zst
  ogee image export vm1@backup /dev/sdb --force
  ogee image export vm1@tuesday - --since monday | ssh other ogee image import-diff vm1 -

With - the disk goes to standard output, and messages to standard error. A shell learns
that an export in a pipe failed only with `set -o pipefail`. A block device must not be in use; what
it holds is lost.";

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// What to export. A snapshot is consistent; a volume that is being written is not
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    #[command(flatten)]
    image: ImageArgs,
    /// Write only what changed since this snapshot, as an rbd-diff for `ogee image import-diff`
    #[arg(long, value_name = "SNAPSHOT", value_parser = names::name_or_id)]
    since: Option<String>,
}

/// The image that a command writes.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImageArgs {
    /// A new file, which appears when it is complete; a block device; or - for standard output
    #[arg(value_name = "TARGET")]
    pub target: PathBuf,
    /// Format of the image; by default as the file's name says, else raw
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
    /// Compress the image: qcow2 and vmdk
    #[arg(long)]
    compress: bool,
    /// Replace the file if it exists; overwrite the block device
    #[arg(long)]
    force: bool,
}

impl ImageArgs {
    /// With `since`, the image is a diff from that snapshot.
    pub(crate) fn request(&self, since: Option<String>) -> Result<ExportRequest> {
        Ok(ExportRequest {
            target: self.target.clone(),
            format: self.format(since.as_deref())?,
            compress: self.compress,
            since,
            snapshot: None,
            replace: if self.force { Replace::Yes } else { Replace::No },
        })
    }

    fn format(&self, since: Option<&str>) -> Result<ExportFormat> {
        if let Some(format) = self.format.or(since.map(|_| ExportFormat::RbdDiff)) {
            return Ok(format);
        }
        let ending = self.target.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        match &ending[..] {
            "qcow2" => Ok(ExportFormat::Qcow2),
            "vmdk" => Ok(ExportFormat::Vmdk),
            "vhdx" => Ok(ExportFormat::Vhdx),
            "vhd" | "vdi" | "qcow" | "qed" | "ova" | "gz" | "xz" | "bz2" | "zst" => {
                Err(fail::usage(format!(
                    "ogee does not write .{ending}; name it .raw, .qcow2, .vmdk or .vhdx"
                )))
            }
            _ => Ok(ExportFormat::Raw),
        }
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

/// A failed export never leaves a partial file under the target's name.
pub(crate) async fn run(context: &Context, args: ExportArgs) -> Result<()> {
    let action = format!("export {} to {}", args.source, shown(&args.image.target));
    export(context, args).await.context(action)
}

async fn export(context: &Context, args: ExportArgs) -> Result<()> {
    let base = VolumeRef { path: args.source.path.clone(), snapshot: args.since };
    let mut request = args.image.request(match base.snapshot {
        Some(_) => context.by_name(base).await?.snapshot,
        None => None,
    })?;
    let name = context.by_name(args.source.clone()).await?;
    request.snapshot = name.snapshot.clone();
    request.check().await?;
    if request.format == ExportFormat::RbdDiff && name.snapshot.is_none() {
        return Err(fail::usage(format!(
            "a diff must end at a snapshot; create one: ogee snapshot create {name}@NAME, \
            and export {name}@NAME"
        )));
    }
    let mut signals = StopSignals::listen()?;
    let target = export::find_target(&request, &mut signals).await?;
    // Open the source as the user gave it, and not by `name`. It may be an id, whose name could
    // pass to another volume while a pipe waits for its reader.
    let (cluster, volume) = open_for_reading(context, &args.source).await?;
    let exported = Exported {
        source: name.to_string(),
        target: &request.target,
        is_stdout: target.is_stdout(),
        size_bytes: volume.info().size_bytes,
        start: clock::now(),
    };
    let progress = Progress::new("export", exported.size_bytes, context.out.json);
    let write = async {
        let since = start_of_diff(&cluster, &volume, &request).await?;
        let source = ExportSource { device: AnyDevice::new(volume.clone()), since };
        export::write_until(&source, target, &request, &progress, &mut signals).await
    };
    let written = write.await;
    end_reading(context, &volume, &progress).await;
    exported.report(context, written?)
}

/// Writes a new qcow2 file with a progress bar, for a command that exports several disks.
pub(crate) async fn to_qcow2(context: &Context, source: &VolumeRef, file: &Path) -> Result<()> {
    let format = Some(ExportFormat::Qcow2);
    let request = ImageArgs { target: file.to_owned(), format, compress: false, force: false };
    let request = request.request(None)?;
    request.check().await?;
    let mut signals = StopSignals::listen()?;
    let target = export::find_target(&request, &mut signals).await?;
    let (_cluster, volume) = open_for_reading(context, source).await?;
    let progress = Progress::new("export", volume.info().size_bytes, context.out.json);
    let source = ExportSource { device: AnyDevice::new(volume.clone()), since: None };
    let written = export::write_until(&source, target, &request, &progress, &mut signals).await;
    end_reading(context, &volume, &progress).await;
    written.map(drop)
}

async fn start_of_diff(
    cluster: &Cluster,
    volume: &Volume,
    request: &ExportRequest,
) -> Result<Option<SnapshotPosition>> {
    let Some(name) = &request.since else { return Ok(None) };
    let attach = volume.attach_info();
    let missing = || fail::not_found(format!("snapshot {}@{name} not found", attach.name.path));
    let found = find_snapshot(cluster, &by_id(attach.volume.0), name).await?;
    Ok(Some(position_of(&found.ok_or_else(missing)?)))
}

/// What the report of an export says, as far as it is known at the start.
pub(crate) struct Exported<'a> {
    pub source: String,
    pub target: &'a Path,
    pub is_stdout: bool,
    pub size_bytes: u64,
    pub start: Instant,
}

impl Exported<'_> {
    pub(crate) fn report(self, context: &Context, data_bytes: u64) -> Result<()> {
        let Self { source, target, is_stdout, size_bytes, start } = self;
        let seconds = elapsed_seconds(start);
        let report = ExportView {
            source,
            file: target.display().to_string(),
            size_bytes,
            data_bytes,
            seconds,
            bytes_per_second: bytes_per_second(size_bytes, seconds),
        };
        let text = |r: &ExportView| {
            let size = ByteLen(r.size_bytes);
            let rate = ByteLen(r.bytes_per_second);
            let data = ByteLen(r.data_bytes);
            let what = format!("{size} in {seconds:.1} s ({rate}/s), {data} of data");
            format!("exported {} to {}: {what}", r.source, shown(target))
        };
        match is_stdout {
            true => context.out.result_beside_data(&report, text),
            false => context.out.result(&report, text),
        }
    }
}
