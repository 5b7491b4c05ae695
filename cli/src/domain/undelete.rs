//! `ogee vm undelete`: takes a VM's volumes and their snapshots out of the trash, and defines it.
//!
//! Invariant: the command can be repeated after a failure, because it skips what is already back.

use super::VmArgs;
use super::define::{DefineOptions, VmHost, require_system_libvirt};
use super::state::{self, are_siblings, is_state_volume};
use super::volumes::{look_up, owner_of};
use super::xml::Domain;
use crate::error::{CliError, ErrorKind};
use crate::output::joined;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_proto::mds as m;
use ogee_sdk::{Client, TrashItem, TrashKind};
use std::collections::BTreeMap;

#[derive(Debug, Clone, Args)]
pub(crate) struct UndeleteArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    #[command(flatten)]
    options: DefineOptions,
}

struct DeletedVolume {
    item: TrashItem,
    volume: m::Volume,
}

async fn deleted_volumes(mds: &MdsClient, client: &Client) -> Result<Vec<DeletedVolume>> {
    let mut all = vec![];
    for item in client.trash().await?.into_iter().filter(|it| it.kind == TrashKind::Volume) {
        let request = m::FindVolumeRequest { volume: item.id, even_if_deleted: true };
        all.push(DeletedVolume {
            volume: mds.find_volume(request).await.context(item.name())?,
            item,
        });
    }
    Ok(all)
}

/// Restores a volume, and the snapshots that were deleted with it.
async fn restore(client: &Client, deleted: &DeletedVolume) -> Result<String> {
    let DeletedVolume { item, .. } = deleted;
    let back = client.restore_from_trash(item.kind, item.id, None).await.map_err(CliError::from);
    let path = back.map_err(|error| match error.kind() {
        ErrorKind::Conflict => error.with_advice("rename that volume first: ogee volume rename"),
        _ => error,
    })?;
    let went_with_it = |other: &TrashItem| {
        other.kind == TrashKind::Snapshot
            && other.volume == path
            && other.deleted_unix_ms >= item.deleted_unix_ms
    };
    for snapshot in client.trash().await?.into_iter().filter(went_with_it) {
        client.restore_from_trash(snapshot.kind, snapshot.id, None).await?;
    }
    Ok(path)
}

pub(super) async fn run(context: &Context, args: &UndeleteArgs) -> Result<()> {
    require_system_libvirt()?;
    let host = VmHost::new(context, &args.vm.control)?;
    let (mds, client, name) = (host.cluster.mds(), host.client(), &args.vm.name);
    let deleted = deleted_volumes(mds, &client).await?;
    let is_called = |it: &&DeletedVolume| {
        owner_of(&it.volume).is_some_and(|vm| vm.name == *name || vm.id == *name)
    };
    let newest = deleted.iter().rfind(is_called);
    let is_its_state = |it: &&DeletedVolume| {
        is_state_volume(&it.volume)
            && newest.is_some_and(|disk| are_siblings(&disk.volume, &it.volume))
    };
    let mut restored = vec![];
    let volume = match deleted.iter().rfind(is_its_state) {
        Some(state) => {
            restored.push(restore(&client, state).await?);
            look_up(mds, state.volume.disk()).await?
        }
        None => match state::find(mds, name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(fail::not_found("the trash has no such VM; see: ogee trash ls"));
            }
            found => found?.0,
        },
    };
    let stored = Domain::parse(&host.stored(&volume).await?.state.definition, &host.rules.sockets)?;
    for disk in deleted.iter().filter(|it| are_siblings(&it.volume, &volume)) {
        if stored.writable().any(|(_, spec)| spec.disk == disk.volume.disk()) {
            restored.push(restore(&client, disk).await?);
        }
    }
    let defined = host.define_for_command(&volume, &BTreeMap::new(), &args.options).await;
    let domain = defined.context("its volumes are back, but it is not defined")?;
    let result =
        serde_json::json!({"name": domain.name, "uuid": domain.uuid, "restored": restored});
    context.out.result(&result, |_| {
        let with = if restored.is_empty() { "" } else { " with " };
        let volumes = joined(&restored, ", ");
        format!(
            "VM {} is back{with}{volumes}\nit is off: virsh start {}",
            domain.name,
            domain.quoted()
        )
    })
}
