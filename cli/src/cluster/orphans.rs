//! `ogee cluster orphans`: replicas on disks that the metadata does not know.

use super::OrphansArgs;
use crate::connect::Context;
use crate::error::CliError;
use crate::output::{Table, counted};
use ogee_host::fail::{self, Doing};
use ogee_proto::mds as m;
use serde::Serialize;

#[derive(Debug, Serialize)]
struct OrphanView {
    chunkserver: u32,
    replica: u64,
    copyset: u32,
}

/// Reads `CHUNKSERVER:REPLICA`.
pub(super) fn parse(text: &str) -> Result<(u32, u64), String> {
    let parts = text.split_once(':').and_then(|(c, r)| Some((c.parse().ok()?, r.parse().ok()?)));
    parts.ok_or_else(|| "name a chunkserver and a replica, as in 5:17".to_owned())
}

pub(super) async fn run(context: &Context, args: &OrphansArgs) -> Result<(), CliError> {
    let mds = context.mds()?;
    let list = mds.list_orphans().await.doing("list orphans")?.orphans;
    let Some((chunkserver, replica)) = args.delete else {
        let view = |o: &m::Orphan| OrphanView {
            chunkserver: o.chunkserver,
            replica: o.replica,
            copyset: o.copyset,
        };
        let list: Vec<OrphanView> = list.iter().map(view).collect();
        return context.out.result(&list, |list| {
            let mut table = Table::new(&["CHUNKSERVER", "REPLICA", "COPYSET"]);
            for o in list {
                table.row([
                    o.chunkserver.to_string(),
                    o.replica.to_string(),
                    o.copyset.to_string(),
                ]);
            }
            format!("{table}{}", counted(list.len(), "orphan"))
        });
    };
    let doing = format!("delete orphan {chunkserver}:{replica}");
    let Some(orphan) =
        list.into_iter().find(|o| (o.chunkserver, o.replica) == (chunkserver, replica))
    else {
        return Err(fail::not_found(format!("{doing}: there is none; see: ogee cluster orphans")));
    };
    mds.delete_orphan(orphan).await.doing(&doing)?;
    context.out.result(&OrphanView { chunkserver, replica, copyset: orphan.copyset }, |o| {
        format!("replica {} is deleted from chunkserver {}", o.replica, o.chunkserver)
    })
}
