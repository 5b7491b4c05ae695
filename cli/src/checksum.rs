//! `ogee volume verify --sha256`: SHA-256 of a volume or snapshot, equal to `sha256sum` of its raw
//! export.

use crate::Result;
use crate::connect::{Context, end_reading, open_for_reading};
use crate::output::{Progress, elapsed_seconds};
use ogee_cli_support::fail::ErrorContext;
use ogee_client::BlockDevice;
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use serde::Serialize;

#[derive(Debug, Serialize)]
struct Checksum {
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256_tree: Option<String>,
    bytes: u64,
    seconds: f64,
}

pub(crate) async fn run(context: &Context, name: VolumeRef, tree: bool) -> Result<()> {
    let (_cluster, volume) = open_for_reading(context, &name).await?;
    let bytes = volume.info().size_bytes;
    let start = clock::now();
    let progress = Progress::new("checksum", bytes, context.out.json);
    let hashed = ogee_image::content_hash::sha256(&volume, tree, &progress).await;
    end_reading(context, &volume, &progress).await;
    let sum = hashed.context(format!("checksum {name}"))?;
    let (sha256, sha256_tree) =
        if tree { (None, Some(sum.clone())) } else { (Some(sum.clone()), None) };
    let result = Checksum { sha256, sha256_tree, bytes, seconds: elapsed_seconds(start) };
    context.out.result(&result, |_| format!("{sum}  {name}"))
}
