//! `ogee vm ls`: the VMs that own a volume, and this host's domains that name one.

use super::volumes::{all_volumes, owner_of, user_of};
use super::xml::Domain;
use crate::host::ControlArgs;
use crate::output::{counted, or_dash, table};
use crate::{Context, Result};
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
}

#[derive(Debug, Serialize)]
struct VmDiskView {
    disk: DiskId,
    /// Its name in this host's domain.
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

/// A client's description begins with its host.
fn host(description: &str) -> String {
    description.split(' ').next().unwrap_or_default().to_owned()
}

pub(super) async fn run(context: &Context, control: &ControlArgs) -> Result<()> {
    let volumes = all_volumes(&*context.mds()?, |_| true).await?;
    let domains = Domain::load_all(&control.folder()?).unwrap_or_else(|error| {
        context.out.warn(&format!("this host's domains are unknown: {}", error.chain()));
        vec![]
    });
    context.out.result(&combine(&domains, &volumes), |vms| listing(vms))
}

fn combine(domains: &[Domain], volumes: &BTreeMap<DiskId, mds::Volume>) -> Vec<VmView> {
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
        if vm.disks.iter().all(|listed| listed.disk != *disk) {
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
        .column("DISK", |(_, disk)| or_dash(disk.target.as_ref()))
        .column("VOLUME", |(_, disk)| or_dash(disk.volume.as_ref()))
        .column("SIZE", |(_, disk)| or_dash(disk.size_bytes.map(ByteLen)))
        .column("ID", |(_, disk)| disk.disk)
        .column("NOTE", |(_, disk)| disk.note.as_deref().unwrap_or_default());
    format!("{table}{}", counted(vms.len(), "VM"))
}
