//! `drain`, `undrain` and `rm` of `ogee disk` and `ogee host`. Each command checks all its
//! chunkservers before it changes any.

use super::disks::with_whole_drives;
use super::hosts::{Targets, only};
use super::moves;
use crate::output::joined;
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_proto::mds as m;
use serde_json::json;

async fn chunkservers(mds: &MdsClient) -> Result<Vec<m::Chunkserver>> {
    Ok(mds.list_chunkservers().await.context("list chunkservers")?.chunkservers)
}

pub(crate) async fn set_out(context: &Context, targets: Targets, out: bool) -> Result<()> {
    let mds = context.mds()?;
    let mut selection = targets.select(&mds, only).await?;
    let known = chunkservers(&mds).await?;
    selection.ids = Vec::from_iter(with_whole_drives(&selection.ids, &known));
    if let Some(id) = selection.ids.iter().find(|id| known.iter().all(|c| c.id != **id)) {
        return Err(fail::not_found(format!("there is no chunkserver {id}: ogee disk ls")));
    }
    let now = match out {
        true => "out; its replicas move elsewhere: ogee cluster moves --wait",
        false => "in use again",
    };
    let mut lines = vec![];
    for &chunkserver in &selection.ids {
        let name = format!("chunkserver {chunkserver}");
        mds.set_out(m::SetOutRequest { chunkserver, out }).await.context(&name)?;
        lines.push(format!("{name} is {now}"));
    }
    for m::StorageHost { name, .. } in &selection.hosts {
        let request = m::SetHostOutRequest { host: name.clone(), out };
        let host = mds.set_host_out(request).await.context(name)?;
        if !out && host.chunkservers_out > 0 {
            context
                .out
                .warn(&format!("the lost and failing disks of {name} stay out: ogee disk ls"));
        }
        lines.push(format!("{name} (chunkserver {}) is {now}", joined(&host.chunkservers, ", ")));
    }
    if out && let Ok(list) = mds.list_moves().await {
        moves::warn_of_stranded(context, list.stranded);
    }
    let view = json!({"chunkservers": selection.chunkservers(), "out": out});
    context.out.result(&view, |_| lines.join("\n"))
}

pub(crate) async fn remove(context: &Context, targets: Targets) -> Result<()> {
    let mds = context.mds()?;
    let mut selection = targets.select(&mds, only).await?;
    let known = chunkservers(&mds).await?;
    selection.ids = Vec::from_iter(with_whole_drives(&selection.ids, &known));
    let find = |id: u32| known.iter().find(|c| c.id == id);
    // The MDS checks each removal separately, so begin with the chunkservers that it is likely to
    // refuse. A refusal then changes nothing.
    let mut ids = Vec::from_iter(selection.chunkservers());
    ids.sort_by_key(|id| find(*id).map(|c| (c.out.is_some() && c.copysets == 0, c.silent_ms)));
    let mut lines = vec![];
    for chunkserver in ids {
        let removed = mds.remove_chunkserver(m::RemoveChunkserverRequest { chunkserver }).await;
        removed.context(format!("remove chunkserver {chunkserver}"))?;
        lines.push(match find(chunkserver) {
            Some(_) => format!("removed chunkserver {chunkserver}"),
            None => format!("chunkserver {chunkserver} was already removed"),
        });
    }
    for host in &selection.hosts {
        if let [node] = host.mds_nodes[..] {
            lines.push(format!(
                "to retire the MDS node of {} too: ogee admin mds rm {node}",
                host.name
            ));
        }
    }
    context.out.result(&json!({"removed": selection.chunkservers()}), |_| lines.join("\n"))
}
