//! The command `ogee export`.

use crate::connect::{Context, end_reading, open_for_reading};
use crate::output::{Progress, bytes_per_second, elapsed_seconds};
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::BlockDevice;
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_common::size::ByteLen;
use ogee_image::export::{self, ExportFormat, ExportRequest, Replace, shown};
use ogee_os::signals::StopSignals;
use serde::Serialize;
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee export golden@v1 golden.raw
  ogee export vm1@backup vm1.qcow2 --format qcow2 --compress
  ogee export vm1@backup - | zstd >vm1.raw.zst
  ogee export vm1@backup /dev/sdb --force
  ogee export vm1@tuesday - --since monday | ssh other ogee import-diff vm1 -

With - the disk goes to standard output, and messages to standard error. A shell learns
that an export in a pipe failed only with `set -o pipefail`. A block device must not be in use; what
it holds is lost.";

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// What to export. A snapshot is consistent; a volume that is being written is not
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    /// A new file, which appears when it is complete; a block device; or - for standard output
    #[arg(value_name = "TARGET")]
    target: PathBuf,
    /// Format of the image; by default as the file's name says, else raw; with --since rbd-diff
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
    /// Compress the image: qcow2 and vmdk
    #[arg(long)]
    compress: bool,
    /// Write only what changed since this snapshot, for `ogee import-diff` and `rbd import-diff`
    #[arg(long, value_name = "SNAPSHOT", value_parser = names::name_or_id)]
    since: Option<String>,
    /// Replace the file if it exists; overwrite the block device
    #[arg(long)]
    force: bool,
}

impl ExportArgs {
    fn format(&self) -> Result<ExportFormat> {
        if let Some(format) = self.format.or(self.since.as_ref().map(|_| ExportFormat::RbdDiff)) {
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
    let action = format!("export {} to {}", args.source, shown(&args.target));
    export(context, args).await.context(action)
}

async fn export(context: &Context, args: ExportArgs) -> Result<()> {
    let format = args.format()?;
    let base = VolumeRef { path: args.source.path.clone(), snapshot: args.since };
    let since = match base.snapshot {
        Some(_) => context.by_name(base).await?.snapshot,
        None => None,
    };
    // It may be an id, and the name may pass on while a pipe waits for its reader.
    let given = args.source.clone();
    let args = ExportRequest {
        source: context.by_name(args.source).await?,
        target: args.target,
        format,
        compress: args.compress,
        since,
        replace: if args.force { Replace::Yes } else { Replace::No },
    };
    args.check().await?;
    let mut signals = StopSignals::listen()?;
    let target = export::find_target(&args, &mut signals).await?;
    let is_stdout = target.is_stdout();
    let (cluster, volume) = open_for_reading(context, &given).await?;
    let size_bytes = volume.info().size_bytes;
    let start = clock::now();
    let progress = Progress::new("export", size_bytes, context.out.json);
    let written =
        export::write_until((&cluster, &volume), target, &args, &progress, &mut signals).await;
    end_reading(context, &volume, &progress).await;
    let data_bytes = written?;
    let seconds = elapsed_seconds(start);
    let report = ExportView {
        source: args.source.to_string(),
        file: args.target.display().to_string(),
        size_bytes,
        data_bytes,
        seconds,
        bytes_per_second: bytes_per_second(size_bytes, seconds),
    };
    let text = |r: &ExportView| {
        let size = ByteLen(r.size_bytes);
        let rate = ByteLen(r.bytes_per_second);
        let data = ByteLen(r.data_bytes);
        let target = shown(&args.target);
        let what = format!("{size} in {seconds:.1} s ({rate}/s), {data} of data");
        format!("exported {} to {target}: {what}", r.source)
    };
    match is_stdout {
        true => context.out.result_beside_data(&report, text),
        false => context.out.result(&report, text),
    }
}
