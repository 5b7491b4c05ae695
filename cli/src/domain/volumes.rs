//! Which volumes are a domain's own, and the commands that rest on that: `vm rollback`, `vm rm`.
//!
//! Invariant: a socket in a domain's XML proves nothing. The XML may be a copy, and the guest may
//! run on another host. Only the MDS knows whose a volume is, and whether it is in use.

use super::VmArgs;
use super::define::{DefineOptions, VmHost};
use super::state::sync::GuestPresence;
use super::state::{self, is_state_volume};
use super::system::is_system_libvirt;
use super::tools::virsh;
use super::xml::Domain;
use crate::error::ErrorKind;
use crate::names::SnapshotRef;
use crate::output::{date, joined};
use crate::trash::how_to_restore;
use crate::{Context, Result, snapshot};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::{by_id, stat};
use ogee_client::MdsClient;
use ogee_common::owner::{DiskId, Owner};
use ogee_proto::{MdsErrorKind, mds};
use ogee_sdk::{DeleteOptions, RollbackOptions, Selector};
use std::collections::BTreeMap;
use std::path::Path;

/// The text that follows the name of each volume from [`unlisted`] in messages.
pub(super) const UNLISTED: &str = "belongs to the VM, but is not in this host's definition";

/// Looks up the volume of a disk. Fails for a disk of another cluster, because its volume number
/// would refer to an unrelated volume here.
pub(crate) async fn look_up(mds: &MdsClient, disk: DiskId) -> Result<mds::Volume> {
    match mds.native_disk(disk).await {
        // Do not report a disk of another cluster as `NotFound`, which callers take to mean that
        // the volume was deleted.
        Err(error) if error.kind == MdsErrorKind::NotFound => Err(fail::usage(error.message)),
        native => stat(mds, &native.context(format!("look up {disk}"))?.numbers().path).await,
    }
}

pub(super) fn owner_of(volume: &mds::Volume) -> Option<Owner> {
    volume.owner.as_ref().and_then(mds::Owner::parsed)
}

pub(crate) fn refuse_foreign(volume: &mds::Volume, domain: &Domain) -> Result<()> {
    match owner_of(volume).filter(|owner| !owner.is(&domain.owner())) {
        Some(owner) => {
            Err(fail::conflict(format!("{} belongs to {owner}; see: ogee vm ls", volume.path)))
        }
        None => Ok(()),
    }
}

/// Makes `owner` the owner of a volume that has none yet.
pub(crate) async fn claim(mds: &MdsClient, disk: DiskId, owner: Owner) -> Result<()> {
    let path = disk.selector().to_string();
    let request = mds::HandOverVolumeRequest { path, to: Some(owner.into()), only_if_free: true };
    mds.hand_over_volume(request).await.map(drop).context("record the volume's owner")
}

/// Removes the volume's owner if that is `owner`. The MDS refuses this while the volume is in use.
pub(crate) async fn release(mds: &MdsClient, disk: DiskId, owner: &Owner) -> Result<()> {
    if owner_of(&look_up(mds, disk).await?).is_some_and(|present| present.is(owner)) {
        let path = disk.selector().to_string();
        let request = mds::HandOverVolumeRequest { path, to: None, only_if_free: false };
        mds.hand_over_volume(request).await.context("free the volume")?;
    }
    Ok(())
}

/// The volumes of [`Domain::writable`], in its order. Fails if one has another owner.
pub(super) async fn of(mds: &MdsClient, domain: &Domain) -> Result<Vec<mds::Volume>> {
    let mut volumes = vec![];
    for (target, spec) in domain.writable() {
        let volume = look_up(mds, spec.disk).await.context(target)?;
        refuse_foreign(&volume, domain)?;
        volumes.push(volume);
    }
    if volumes.is_empty() {
        return Err(fail::not_found("it has no writable disk of Ogee; see: ogee vm ls"));
    }
    Ok(volumes)
}

pub(crate) async fn all_volumes(
    mds: &MdsClient,
    is_wanted: impl Fn(&mds::Volume) -> bool,
) -> Result<BTreeMap<DiskId, mds::Volume>> {
    let mut volumes = BTreeMap::new();
    let mut request =
        mds::ListVolumesRequest { recursive: true, limit: 1000, ..Default::default() };
    loop {
        let page = mds.list_volumes(request.clone()).await.context("list volumes")?;
        for entry in page.volumes {
            request.start_after.clone_from(&entry.path);
            volumes.extend((!entry.directory && is_wanted(&entry)).then(|| (entry.disk(), entry)));
        }
        if !page.more {
            return Ok(volumes);
        }
    }
}

/// The VM's volumes that this XML lacks. They were unplugged, or plugged in on another host.
pub(super) async fn unlisted(mds: &MdsClient, domain: &Domain) -> Result<Vec<mds::Volume>> {
    let is_unlisted = |volume: &mds::Volume| {
        owner_of(volume).is_some_and(|owner| owner.is(&domain.owner()))
            && !is_state_volume(volume)
            && domain
                .specs()
                .all(|(_, spec)| ![volume.disk(), volume.native_disk()].contains(&spec.disk))
    };
    Ok(all_volumes(mds, is_unlisted).await?.into_values().collect())
}

/// The client that has the volume, or that is about to get it.
pub(super) fn user_of(volume: &mds::Volume) -> Option<&str> {
    let destination = volume.migration.as_ref().map(|migration| migration.to.as_str());
    volume.attached.then_some(volume.attached_by.as_str()).or(destination)
}

pub(super) fn refuse_in_use(volume: &mds::Volume) -> Result<()> {
    let Some(user) = user_of(volume) else { return Ok(()) };
    Err(fail::conflict(format!(
        "{0} is in use by {user}; stop the VM there, or if that host is dead: \
         ogee volume detach {0}",
        volume.path
    )))
}

fn stopped(vm: &VmArgs) -> Result<Domain> {
    let domain = vm.domain()?;
    if domain.is_active {
        return Err(fail::conflict(format!("stop it first: virsh shutdown {}", domain.quoted())));
    }
    Ok(domain)
}

pub(super) async fn roll_back(context: &Context, vm: &VmArgs, name: &str) -> Result<()> {
    let domain = stopped(vm)?;
    let mds = context.mds()?;
    let volumes = of(&mds, &domain).await?;
    let client = context.client()?;
    let has_snapshot = async |volume: &mds::Volume| {
        let all = client.snapshots(Selector::volume_id(volume.id)).await;
        all.map(|all| all.iter().any(|snapshot| snapshot.name == name))
    };
    let mut snapshots = vec![];
    for volume in &volumes {
        refuse_in_use(volume)?;
        // Refuse a volume without an owner. Any number of domains may name it in their XML, so we
        // cannot tell that it is this VM's.
        if volume.owner.is_none() {
            return Err(fail::conflict(format!(
                "{0} has no owner; if it is this VM's: \
                 ogee volume hand-over {0} --to-vm {1} --name {2}",
                volume.path,
                domain.uuid,
                domain.quoted()
            )));
        }
        if !has_snapshot(volume).await? {
            return Err(fail::not_found(format!(
                "{0}@{name} does not exist; see: ogee snapshot ls {0}; to roll back only some \
                 disks: ogee snapshot rollback VOLUME@{name} ...",
                volume.path
            )));
        }
        snapshots
            .push(SnapshotRef { volume: volume.native_disk().numbers().path, name: name.into() });
    }
    if virsh(&["list", "--all", "--with-managed-save", "--uuid"], "")?.contains(&domain.uuid) {
        return Err(fail::conflict(format!(
            "its saved memory would not fit the older disks; to discard that memory: \
             virsh managedsave-remove {}",
            domain.quoted()
        )));
    }
    for volume in unlisted(&mds, &domain).await? {
        if has_snapshot(&volume).await? {
            return Err(fail::conflict(format!(
                "{0} {UNLISTED}; if it is still its disk: ogee volume attach {0} --vm {1}; to roll \
                 back only the others: ogee snapshot rollback {2}",
                volume.path,
                domain.quoted(),
                joined(volumes.iter().map(|it| format!("{}@{name}", it.path)), " ")
            )));
        }
    }
    let mut state = state::volume_of(&mds, &domain).await?;
    if let Some(volume) = &state
        && !has_snapshot(volume).await?
    {
        context.out.warn(&format!(
            "{}@{name} does not exist, so the definition, UEFI variables and TPM stay as they are",
            volume.path
        ));
        state = None;
    }
    let of_state = |it: &mds::Volume| SnapshotRef { volume: by_id(it.id), name: name.into() };
    snapshots.extend(state.as_ref().map(of_state));
    snapshot::roll_back_together(context, &snapshots, &RollbackOptions::new(), true).await?;
    if let Some(volume) = state {
        let host = VmHost::new(context, &vm.control)?;
        let (restored, options) = (BTreeMap::new(), DefineOptions::default());
        let defined = host.define_for_command(&volume, &restored, &options).await;
        defined.context("its volumes are rolled back, but its definition is not")?;
    }
    for disk in domain.other_disks() {
        context.out.warn(&format!("{} is not a disk of Ogee, and stays as it is", disk.target));
    }
    Ok(())
}

/// The domain goes last, so that the command can be repeated after a failure.
pub(super) async fn remove(context: &Context, vm: &VmArgs) -> Result<()> {
    let domain = stopped(vm)?;
    if domain.specs().next().is_none() {
        return Err(fail::not_found("it has no disk of Ogee; remove it with virsh undefine"));
    }
    let mds = context.mds()?;
    let mut own = vec![];
    let mut kept = vec![];
    for (target, spec) in domain.writable() {
        let volume = match look_up(&mds, spec.disk).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                context.out.warn(&format!("this cluster has no volume for {target}"));
                continue;
            }
            found => found?,
        };
        match owner_of(&volume) {
            Some(owner) if owner.is(&domain.owner()) => {
                refuse_in_use(&volume)?;
                own.push(volume);
            }
            Some(owner) => kept.push((volume.path, format!("belongs to {owner}"))),
            None => kept.push((volume.path, "has no owner".to_owned())),
        }
    }
    for volume in unlisted(&mds, &domain).await? {
        kept.push((volume.path, UNLISTED.to_owned()));
    }
    for disk in domain.other_disks() {
        let name = disk.file.as_ref().map_or(disk.target.clone(), |it| it.display().to_string());
        kept.push((name, "is not a disk of Ogee".to_owned()));
    }

    let client = context.client()?;
    for volume in &own {
        for snapshot in client.snapshots(Selector::volume_id(volume.id)).await? {
            snapshot.check_not_exported()?;
        }
    }
    let state = last_state(context, vm, &domain, own.first()).await?;
    let can_undelete = state.is_some();
    own.extend(state);
    let options = DeleteOptions::new().with_snapshots(true);
    let mut lines = vec![format!("removed VM {} from this host", domain.name)];
    let mut ends = vec![];
    for mds::Volume { id, path, .. } in &own {
        let deleted = client.delete_volume(Selector::volume_id(*id), &options).await?;
        ends.push(deleted.until_unix_ms);
        lines.push(how_to_restore(path, if can_undelete { 0 } else { deleted.until_unix_ms }));
    }
    if let Some(end) = ends.into_iter().min().filter(|end| can_undelete && *end > 0) {
        lines.push(format!(
            "to undo this before {}: ogee vm undelete {}",
            date(end),
            domain.quoted()
        ));
    }
    undefine(&domain, &vm.control.folder()?)
        .context("its volumes are deleted, but the domain is left")?;
    lines.extend(kept.iter().map(|(name, why)| format!("kept {name}, which {why}")));
    let result = serde_json::json!({
        "name": domain.name,
        "uuid": domain.uuid,
        "deleted": Vec::from_iter(own.iter().map(|volume| &volume.path)),
        "kept": Vec::from_iter(kept.iter().map(|(name, _)| name)),
    });
    context.out.result(&result, |_| lines.join("\n"))
}

/// Stores the state of a VM that is about to be removed, and returns its state volume. libvirt is
/// about to delete the VM's firmware files, so a VM without a state volume gets one.
async fn last_state(
    context: &Context,
    vm: &VmArgs,
    domain: &Domain,
    first: Option<&mds::Volume>,
) -> Result<Option<mds::Volume>> {
    if !is_system_libvirt()? {
        return Ok(None);
    }
    let host = VmHost::new(context, &vm.control)?;
    match (state::volume_of(host.cluster.mds(), domain).await, first) {
        (Ok(Some(volume)), _) => {
            host.keeper().store(&domain.uuid, GuestPresence::Absent).await?;
            // Refuse if any disk of the VM is in use. This host's domain may be an outdated one
            // that lists none of them, while the VM runs on another host.
            let own =
                all_volumes(host.cluster.mds(), |it| state::are_siblings(it, &volume)).await?;
            own.values().filter(|it| !is_state_volume(it)).try_for_each(refuse_in_use)?;
            Ok(Some(volume))
        }
        (Err(e), _) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Conflict) => Err(e),
        (_, Some(first)) => state::ensure(&host.keeper(), domain, first).await.map(Some),
        (_, None) => Ok(None),
    }
}

pub(super) fn undefine(domain: &Domain, folder: &Path) -> Result<()> {
    // Keep the file of UEFI variables if another domain uses it too, as a copy made with
    // `virsh dumpxml` does.
    let shares = |other: &Domain| other.uuid != domain.uuid && other.nvram == domain.nvram;
    let is_shared = domain.nvram.is_some() && Domain::load_all(folder)?.iter().any(shares);
    let nvram = if is_shared { "--keep-nvram" } else { "--nvram" };
    let with = [nvram, "--managed-save", "--snapshots-metadata", "--checkpoints-metadata"];
    virsh(&[&["undefine", &domain.uuid], &with[..]].concat(), "").map(drop)
}
