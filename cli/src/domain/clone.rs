//! `ogee vm clone`: virt-clone, with clones in the place of the volumes.
//!
//! Invariants: the clones show one instant, also of a running guest. The new domain never names a
//! writable socket of the old one, not even for a moment.

use super::draft::DraftVm;
use super::edit::XmlEdit;
use super::tools::{random_uuid, virsh};
use super::xml::Domain;
use super::{VmArgs, seed, volumes};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_proto::mds;
use ogee_sdk::{CloneOptions, DeleteOptions, Selector};
use roxmltree::Document;

pub(super) async fn run(context: &Context, vm: &VmArgs, new: &str) -> Result<()> {
    let folder = vm.control.folder()?;
    let xml = virsh(&["dumpxml", "--inactive", "--security-info", "--domain", &vm.name], "")?;
    let domain = Domain::parse(&xml, &folder)?;
    let mds = context.mds()?;
    let sources = volumes::of(&mds, &domain).await?;
    let unlisted = volumes::unlisted(&mds, &domain).await?;
    let runs = sources.iter().any(|it| volumes::user_of(it).is_some()) || vm.domain()?.is_active;
    if let Some(disk) = domain.other_disks().find(|disk| runs || disk.socket.is_some()) {
        let advice = if disk.socket.is_some() { "detach it first" } else { "stop the VM first" };
        return Err(fail::conflict(format!("{} is not a disk of Ogee; {advice}", disk.target)));
    }

    let mut draft = DraftVm::new(context, new, random_uuid()?, &vm.control)?;
    let name = format!("clone-{}", draft.owner.id);
    let wanted = sources.iter().map(|volume| Selector::from(format!("id:{}@{name}", volume.id)));
    let wanted = Vec::from_iter(wanted);
    let snapshots = draft.client.create_snapshot_group(&wanted).await?;
    let made = make(&mut draft, &domain, xml, sources.iter().zip(&wanted)).await;
    for snapshot in &snapshots {
        // Delete the temporary snapshot permanently. The operator role may not do that, so fall
        // back to moving it to the trash.
        let permanently = DeleteOptions::new().permanently(true);
        if draft.client.delete_snapshot(snapshot, &permanently).await.is_err()
            && draft.client.delete_snapshot(snapshot, &DeleteOptions::new()).await.is_err()
        {
            let volume = &snapshot.volume;
            context.out.warn(&format!("a snapshot is left: ogee snapshot rm {volume}@{name}"));
        }
    }
    for volume in unlisted.iter().filter(|_| made.is_ok()) {
        context.out.warn(&format!("{} {}, and has no clone", volume.path, volumes::UNLISTED));
    }
    if runs && made.is_ok() {
        context.out.warn("the VM runs, so the copy has what a power cut would leave");
    }
    draft.finish(made.map(|()| false)).await
}

async fn make(
    draft: &mut DraftVm,
    domain: &Domain,
    mut xml: String,
    sources: impl Iterator<Item = (&mds::Volume, &Selector)>,
) -> Result<()> {
    let document = Document::parse(&xml).or_failure("the domain's XML")?;
    let mut edit = XmlEdit::new(document.root_element());
    edit.remove_ogee_metadata();
    edit.set_generation(&random_uuid()?);
    xml = edit.finish();
    let mut first = None;
    for (index, ((target, spec), (source, snapshot))) in domain.writable().zip(sources).enumerate()
    {
        // Put the clone in its source's folder, so that it belongs to the same tenant.
        let folder = source.path.trim_end_matches(|c| c != '/');
        let new = &draft.owner.name;
        let path = match (index, target) {
            (0, _) => format!("{folder}{new}"),
            (_, seed::TARGET) => format!("{folder}{new}-seed"),
            _ => format!("{folder}{new}-{target}"),
        };
        let made = draft.client.clone_volume(snapshot, &path, &CloneOptions::new()).await;
        let clone = draft.add(made, &source.hosts).await?;
        xml = xml.replace(&format!("/{}.", spec.disk), &format!("/{}.", clone.disk()));
        first.get_or_insert((clone, &source.hosts));
    }
    let file = tempfile::NamedTempFile::new().or_failure("create a temporary file")?;
    std::fs::write(&file, seed::with_serial(&xml, &draft.owner)).on_file("write", file.path())?;
    let path = file.path().to_string_lossy();
    let mut options = vec!["--original-xml", &path, "--auto-clone"];
    options.extend(domain.specs().flat_map(|(target, _)| ["--skip-copy", target]));
    let copy = draft.define("virt-clone", &options).await?;
    match first {
        Some((first, hosts)) => draft.add_state(&copy, &first, hosts).await,
        None => Ok(()),
    }
}
