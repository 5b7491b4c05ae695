//! `ogee image import-diff`: advances a copy of a volume from one snapshot to the next.

use crate::output::elapsed_seconds;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::clock;
use ogee_common::name::VolumePath;
use ogee_common::size::ByteLen;
use ogee_image::DiffHeader;
use ogee_image::apply_diff::Difference;
use ogee_os::signals::StopSignals;
use serde::Serialize;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee volume create copy --size 64G
  ogee image export vm1@monday - --format rbd-diff | ssh other ogee image import-diff copy -
  ogee image export vm1@tuesday - --since monday | ssh other ogee image import-diff copy -

The volume must be as it was at the snapshot that the diff starts from, and nobody may use it.
Afterwards it has the snapshot that the diff ends at. If the command was killed half way,
repeat it with --rollback.";

#[derive(Debug, Clone, Args)]
pub(crate) struct ImportDiffArgs {
    /// The volume to update
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// The diff file, or - for standard input
    file: PathBuf,
    /// First roll back to the diff's start snapshot; later writes are lost
    #[arg(long)]
    rollback: bool,
}

#[derive(Debug, Serialize)]
struct ImportDiffView {
    volume: String,
    from: Option<String>,
    to: Option<String>,
    /// Bytes of data that were written.
    data_bytes: u64,
    seconds: f64,
}

pub(crate) async fn run(context: &Context, args: ImportDiffArgs) -> Result<()> {
    let from = match args.file == Path::new("-") {
        true => "standard input".to_owned(),
        false => args.file.display().to_string(),
    };
    let action = format!("bring {} up to date from {from}", args.volume);
    import(context, args).await.context(action)
}

async fn import(context: &Context, args: ImportDiffArgs) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    let difference = Difference::open(args.file, &mut signals).await?;
    let header = difference.header.clone();
    let volume = &args.volume;
    let start = clock::now();
    let cluster = context.copying_cluster()?;
    let quiet = context.out.json;
    let data_bytes = difference.apply(&cluster, volume, args.rollback, &mut signals, quiet).await?;
    let DiffHeader { from, to, .. } = header;
    let seconds = elapsed_seconds(start);
    let result = ImportDiffView { volume: volume.to_string(), from, to, data_bytes, seconds };
    context.out.result(&result, |r| {
        let now = r.to.as_ref().map_or_else(|| "up to date".to_owned(), |to| format!("at {to}"));
        format!("{} is {now}: {} written in {:.1} s", r.volume, ByteLen(r.data_bytes), r.seconds)
    })
}
