//! `ogee vm ls`: the VMs that own a volume, and this host's domains that name one.

use super::state::is_state_volume;
use super::volumes::{all_volumes, owner_of, user_of};
use super::xml::Domain;
use crate::host::ControlArgs;
use crate::output::{counted, or_dash, table};
use crate::{Context, Result};
use ogee_cli_support::fail::ErrorContext;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_common::size::ByteLen;
use ogee_proto::mds;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Debug, Default, Serialize)]
struct VmView {
    name: String,
    uuid: String,
    /// The host that has its volumes attached.
    host: Option<String>,
    defined_here: bool,
    active_here: bool,
    disks: Vec<VmDiskView>,
    /// The volume with its definition, UEFI variables and TPM state.
    state_volume: Option<String>,
    /// `None` unless automatic restart is switched on for the VM.
    restart: Option<RestartView>,
}

#[derive(Debug, Serialize)]
struct RestartView {
    /// The other hosts on which the VM could be restarted now.
    hosts: Vec<String>,
    /// Why the VM is not being restarted, or would not be if its host failed.
    trouble: Option<String>,
    /// The number of restart attempts within the last hour.
    recent_attempts: u32,
}

#[derive(Debug, Serialize)]
struct VmDiskView {
    disk: DiskId,
    /// The disk's name in this host's domain, such as `vda`.
    target: Option<String>,
    volume: Option<String>,
    size_bytes: Option<u64>,
    note: Option<String>,
}

impl VmView {
    fn add(&mut self, disk: DiskId, target: Option<&str>, volume: Option<&mds::Volume>) {
        let note = match (volume, disk.snapshot) {
            (_, Some(_)) => Some("a snapshot".to_owned()),
            (None, _) => Some("no such volume".to_owned()),
            (Some(volume), _) => match owner_of(volume) {
                Some(owner) if owner.id != self.uuid => Some(format!("belongs to {owner}")),
                _ => {
                    self.host = self.host.take().or(user_of(volume).map(host));
                    let to = volume.migration.as_ref().map(|migration| host(&migration.to));
                    let silent = volume.client_gone.then(|| "its host is silent".to_owned());
                    to.map(|to| format!("migrating to {to}")).or(silent)
                }
            },
        };
        self.disks.push(VmDiskView {
            disk,
            target: target.map(str::to_owned),
            volume: volume.map(|volume| volume.path.clone()),
            size_bytes: volume.filter(|_| disk.snapshot.is_none()).map(|it| it.size_bytes),
            note,
        });
    }
}

/// Extracts the host name, which is the first word of a client's description.
fn host(description: &str) -> String {
    description.split(' ').next().unwrap_or_default().to_owned()
}

pub(super) async fn run(context: &Context, control: &ControlArgs) -> Result<()> {
    let mds = context.mds()?;
    let volumes = all_volumes(&mds, |_| true).await?;
    let restarts = mds.list_vm_restarts().await.context("list the restarts")?.vms;
    let domains = Domain::load_all(&control.folder()?).unwrap_or_else(|error| {
        context.out.warn(&format!("this host's domains are unknown: {}", error.chain()));
        vec![]
    });
    context.out.result(&combine(&domains, &volumes, &restarts), |vms| listing(vms))
}

fn combine(
    domains: &[Domain],
    volumes: &BTreeMap<DiskId, mds::Volume>,
    restarts: &[mds::VmRestart],
) -> Vec<VmView> {
    let new = |Owner { id, name, .. }| VmView { name, uuid: id, ..VmView::default() };
    let mut vms = BTreeMap::new();
    for domain in domains {
        let mut vm =
            VmView { defined_here: true, active_here: domain.is_active, ..new(domain.owner()) };
        for (target, spec) in domain.specs() {
            vm.add(spec.disk, Some(target), volumes.get(&DiskId { snapshot: None, ..spec.disk }));
        }
        vms.insert(domain.uuid.clone(), vm);
    }
    for (disk, volume) in volumes {
        let Some(owner) = owner_of(volume).filter(|it| it.kind == OwnerKind::Vm) else { continue };
        let vm = vms.entry(owner.id.clone()).or_insert_with(|| new(owner));
        if is_state_volume(volume) {
            vm.state_volume = Some(volume.path.clone());
            vm.restart = restarts.iter().find(|it| it.volume == volume.id).map(|it| RestartView {
                hosts: it.fallbacks.clone(),
                trouble: Some(it.trouble.clone()).filter(|text| !text.is_empty()),
                recent_attempts: it.recent_attempts,
            });
        } else if vm.disks.iter().all(|listed| listed.disk != *disk) {
            vm.add(*disk, None, Some(volume));
        }
    }
    let mut vms = Vec::from_iter(vms.into_values().filter(|vm| !vm.disks.is_empty()));
    vms.sort_by(|a, b| a.name.cmp(&b.name));
    vms
}

fn listing(vms: &[VmView]) -> String {
    let rows = Vec::from_iter(vms.iter().flat_map(|vm| vm.disks.iter().map(move |it| (vm, it))));
    let table = table(&rows)
        .column("VM", |(vm, _)| &vm.name)
        .column("HOST", |(vm, _)| or_dash(vm.host.as_ref()))
        .column("HERE", |(vm, _)| match (vm.defined_here, vm.active_here) {
            (false, _) => "-",
            (true, false) => "off",
            (true, true) => "active",
        })
        .column("RESTART", |(vm, _)| match &vm.restart {
            Some(restart) if restart.hosts.is_empty() => "nowhere".to_owned(),
            Some(restart) => restart.hosts.join(","),
            None => "-".to_owned(),
        })
        .column("DISK", |(_, disk)| or_dash(disk.target.as_ref()))
        .column("VOLUME", |(_, disk)| or_dash(disk.volume.as_ref()))
        .column("SIZE", |(_, disk)| or_dash(disk.size_bytes.map(ByteLen)))
        .column("ID", |(_, disk)| disk.disk)
        .column("NOTE", |(_, disk)| disk.note.as_deref().unwrap_or_default());
    let notes = vms.iter().filter_map(|vm| match (&vm.state_volume, &vm.restart) {
        (None, _) if vm.defined_here => Some(format!(
            "\n{0}: Ogee has only its disks; to keep the rest too: ogee vm import {0}",
            vm.name
        )),
        (_, restart) => Some(format!("\n{}: {}", vm.name, restart.as_ref()?.trouble.as_ref()?)),
    });
    format!("{table}{}{}", counted(vms.len(), "VM"), notes.collect::<String>())
}
