//! `ogee admin orphans`: replicas on disks that the metadata does not know.

use crate::output::table;
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use serde::Serialize;

#[derive(Debug, Serialize)]
struct OrphanView {
    chunkserver: u32,
    replica: u64,
    copyset: u32,
}

/// Reads `CHUNKSERVER:REPLICA`.
pub(crate) fn parse(text: &str) -> Result<(u32, u64), String> {
    let parts = text.split_once(':').and_then(|(c, r)| Some((c.parse().ok()?, r.parse().ok()?)));
    parts.ok_or_else(|| "expected CHUNKSERVER:REPLICA, for example 5:17".to_owned())
}

pub(crate) async fn run(context: &Context, delete: Option<(u32, u64)>) -> Result<()> {
    let mds = context.mds()?;
    let list = mds.list_orphans().await.context("list orphans")?.orphans;
    let view =
        |m::Orphan { chunkserver, replica, copyset }| OrphanView { chunkserver, replica, copyset };
    let Some((chunkserver, replica)) = delete else {
        let list: Vec<OrphanView> = list.into_iter().map(view).collect();
        return context.out.result(&list, |list| {
            table(list)
                .column("CHUNKSERVER", |o| o.chunkserver)
                .column("REPLICA", |o| o.replica)
                .column("COPYSET", |o| o.copyset)
                .counted("orphan")
        });
    };
    let action = format!("delete orphan {chunkserver}:{replica}");
    let orphan = list.into_iter().find(|o| (o.chunkserver, o.replica) == (chunkserver, replica));
    let none = || fail::not_found(format!("{action}: not found; see: ogee admin orphans"));
    let orphan = orphan.ok_or_else(none)?;
    mds.delete_orphan(orphan).await.context(&action)?;
    context.out.result(&view(orphan), |o| {
        format!("deleted replica {} from chunkserver {}", o.replica, o.chunkserver)
    })
}
