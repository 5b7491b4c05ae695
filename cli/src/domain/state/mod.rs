//! A VM's state volume, which holds its definition, UEFI variables and TPM state.
//!
//! libvirt keeps using its own local files. The hook loads them from the volume before a boot, and
//! the monitor stores them when they change. `docs/internals/vms.md` has the rules.
//!
//! | file | what |
//! | --- | --- |
//! | this one | finding, creating, reading and writing the volume |
//! | `local.rs` | this host's files, and its record of what they descend from |
//! | `sync.rs` | deciding whether the volume or the local files are newer |

pub(crate) mod local;
pub(crate) mod sync;

use super::tools::virsh;
use super::volumes::{all_volumes, claim, look_up, owner_of};
use super::xml::{Domain, STATE_NAMESPACE};
use crate::Result;
use crate::error::ErrorKind;
use crate::open::open_volume;
use crate::output::joined;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_client::{AttachOptions, Cluster, MdsClient, OpenMode};
use ogee_common::name::{Labels, STATE_IN_LABEL, STATE_OF_LABEL, VolumeRef, check_name};
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_host::open::{open_disk, release};
use ogee_host::vm::state::{
    STATE_VOLUME_BYTES, StateError, StateVersion, StoredState, VmState, read_state, write_state,
};
use ogee_proto::mds;
use ogee_sdk::{Client, CreateOptions, Selector, VolumeInfo};
use std::path::Path;

pub(super) const NAME_SUFFIX: &str = "-state";

pub(super) fn is_state_volume(volume: &mds::Volume) -> bool {
    volume.labels.contains_key(STATE_OF_LABEL)
}

/// Whether two volumes belong to one VM. The tenants must match too, because a tenant can name any
/// VM as the owner of its volumes.
pub(super) fn are_siblings(a: &mds::Volume, b: &mds::Volume) -> bool {
    a.tenant == b.tenant && owner_of(a).zip(owner_of(b)).is_some_and(|(a, b)| a.is(&b))
}

/// The VM of a state volume.
pub(super) fn vm_of(volume: &mds::Volume) -> Result<Owner> {
    let vm = owner_of(volume).filter(|owner| owner.kind == OwnerKind::Vm);
    vm.ok_or_else(|| fail::conflict(format!("{} belongs to no VM; see: ogee vm ls", volume.path)))
}

/// The state volume that a domain names. Fails if it is missing or belongs to another VM.
pub(crate) async fn volume_of(mds: &MdsClient, domain: &Domain) -> Result<Option<mds::Volume>> {
    let Some(disk) = domain.state else { return Ok(None) };
    let name = domain.quoted();
    let volume = look_up(mds, disk).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::Usage => fail::not_found(format!(
            "its state volume {disk} does not exist; if it is in the trash: ogee vm undelete \
             {name}; if it was restored: ogee vm start {name}; otherwise: ogee vm import {name}"
        )),
        _ => error.within("look up its state volume"),
    })?;
    if !owner_of(&volume).is_some_and(|owner| owner.is(&domain.owner())) {
        return Err(fail::conflict(format!(
            "its state volume {} belongs to another VM; to give it one of its own: \
             ogee vm import {name}",
            volume.path
        )));
    }
    Ok(Some(volume))
}

/// The state volume of the VM with this name or UUID, and all volumes of that VM. `name` may also
/// be the path of the state volume. No host needs to have a definition.
pub(super) async fn find(mds: &MdsClient, name: &str) -> Result<(mds::Volume, Vec<mds::Volume>)> {
    let all = all_volumes(mds, |volume| vm_of(volume).is_ok()).await?;
    let is_called =
        |volume: &mds::Volume| owner_of(volume).is_some_and(|vm| vm.name == name || vm.id == name);
    // Match the VM's name on any of its volumes. After a rename, the state volume gets the new name
    // at once, but the disks keep the old name until the next start.
    let called = Vec::from_iter(all.values().filter(|volume| is_called(volume)));
    let is_meant = |state: &&mds::Volume| {
        state.path == name || called.iter().any(|volume| are_siblings(volume, state))
    };
    match Vec::from_iter(all.values().filter(|it| is_state_volume(it)).filter(is_meant))[..] {
        [state] => {
            let own = all.values().filter(|volume| are_siblings(volume, state));
            Ok((state.clone(), own.cloned().collect()))
        }
        [] if called.is_empty() => Err(fail::not_found("there is no such VM; see: ogee vm ls")),
        [] => Err(fail::not_found(format!(
            "Ogee does not have its definition; on a host that has it, run: ogee vm import {name}"
        ))),
        ref several => Err(fail::usage(format!(
            "several VMs have this name; give the state volume instead: {}",
            joined(several.iter().map(|it| &it.path), " or ")
        ))),
    }
}

/// The folder of a volume, with its final slash. It decides the tenant.
pub(super) fn folder_of(path: &str) -> &str {
    path.trim_end_matches(|c| c != '/')
}

/// Turns a domain's name, which may contain almost anything, into the name of a volume.
pub(super) fn volume_name(domain: &str) -> String {
    let plain = domain.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
    if check_name(&plain).is_ok() { plain } else { format!("vm{plain}") }
}

/// Creates an empty state volume beside a VM's first disk, with the same pool and key.
pub(super) async fn create_volume(
    client: &Client,
    vm: &Owner,
    first: &mds::Volume,
) -> Result<VolumeInfo, ogee_sdk::Error> {
    let key = first.key.as_ref().map(|key| key.name.as_str());
    let options = CreateOptions::new().pool(&first.pool_name).encrypt(key);
    let options = options.labels([(STATE_OF_LABEL, first.disk().to_string())]);
    let path = format!("{}{}{NAME_SUFFIX}", folder_of(&first.path), volume_name(&vm.name));
    client.create_volume(&path, STATE_VOLUME_BYTES, &options).await
}

/// Labels the state volume and the VM's first disk with each other's ids, so that the policies that
/// select the disk select the state volume too.
pub(super) async fn link(client: &Client, state: &mds::Volume, first: &mds::Volume) -> Result<()> {
    for (volume, label, other) in [(first, STATE_IN_LABEL, state), (state, STATE_OF_LABEL, first)] {
        let value = other.disk().to_string();
        if volume.labels.get(label) != Some(&value) {
            let labels = Labels::from([(label.to_owned(), value)]);
            client.set_labels(Selector::volume_id(volume.id), &labels, &[]).await?;
        }
    }
    Ok(())
}

/// Returns the state volume of a domain whose first disk is `first`, and creates it if the VM has
/// none. Then stores the domain's present state. Safe to repeat after a failure.
pub(super) async fn ensure(
    host: &sync::StateHost<'_>,
    domain: &Domain,
    first: &mds::Volume,
) -> Result<mds::Volume> {
    let (mds, vm) = (host.cluster.mds(), domain.owner());
    let client = Client::from_engine(host.cluster.clone());
    let is_its = |volume: &mds::Volume| {
        let is_unfinished = volume.owner.is_none()
            && volume.tenant == first.tenant
            && volume.labels.get(STATE_OF_LABEL) == Some(&first.disk().to_string());
        is_state_volume(volume) && (are_siblings(volume, first) || is_unfinished)
    };
    let disk = match all_volumes(mds, is_its).await?.into_keys().next() {
        Some(disk) => disk,
        None => {
            let made = create_volume(&client, &vm, first).await?;
            made.disk_id.parse::<DiskId>().or_failure("the new volume's disk id")?
        }
    };
    claim(mds, disk, vm).await?;
    let state = look_up(mds, disk).await?;
    if state.hosts.is_empty() && !first.hosts.is_empty() {
        client.assign_volume(Selector::volume_id(state.id), &first.hosts, &[]).await?;
    }
    link(&client, &state, first).await?;
    enrol(host, domain, &state).await.map(|()| state)
}

/// Records the id of the state volume in the domain's metadata, and stores the domain's present
/// state in that volume.
pub(super) async fn enrol(
    host: &sync::StateHost<'_>,
    domain: &Domain,
    state: &mds::Volume,
) -> Result<()> {
    let set = format!("--set=<state disk='{}'/>", state.disk());
    let mut words = vec!["metadata", &domain.uuid, STATE_NAMESPACE, "--key=ogee-state", &set];
    words.extend(domain.is_active.then_some("--live"));
    words.extend(domain.definition(host.sockets)?.map(|_| "--config"));
    virsh(&words, "")?;
    let domain = Domain::load(&domain.uuid, host.sockets)?;
    host.begin_keeping(&domain, state.disk()).await?;
    host.store(&domain.uuid, sync::GuestPresence::of(&domain)).await.map(drop)
}

/// Reads a state volume, or a snapshot of one. Returns `None` if nothing has been stored.
pub(crate) async fn read(cluster: &Cluster, name: &VolumeRef) -> Result<Option<StoredState>> {
    let volume = open_volume(cluster, name, OpenMode::ReadOnly).await?;
    let stored = read_state(&volume).await;
    release(&volume).await;
    stored.map_err(state_failed).context("read the state volume")
}

/// Stores a state, provided that the volume still has the version `expected`. Returns the new
/// version, or `None` if somebody else has written or rolled back the volume.
pub(super) async fn write(
    cluster: &Cluster,
    disk: DiskId,
    expected: Option<StateVersion>,
    state: &VmState,
) -> Result<Option<StateVersion>> {
    let mode = OpenMode::ReadWrite { steal: false };
    // Attach with the VM as the owner, which updates the VM's name in the MDS after a rename.
    let owner = Domain::parse(&state.definition, Path::new("")).ok().map(|domain| domain.owner());
    let options = AttachOptions { owner, ..AttachOptions::default() };
    let volume = open_disk(cluster, disk, &disk.selector(), mode, &options).await?;
    let written = async {
        let present = read_state(&volume).await?;
        if present.as_ref().map(|it| it.version) != expected {
            return Ok(None);
        }
        write_state(&volume, present.as_ref(), state).await.map(Some)
    };
    let written = written.await;
    release(&volume).await;
    written.map_err(state_failed).context("write the state volume")
}

fn state_failed(error: StateError) -> crate::error::CliError {
    match error {
        StateError::Io(error) => crate::sdk_error::io_failed(error),
        other => fail::failure(other.to_string()),
    }
}
