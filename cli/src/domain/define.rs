//! Defines a domain on this host from a VM's state volume, and `ogee vm start`.
//!
//! Restores, rollbacks, the trash, failovers and automatic restarts all end here. Invariants:
//! libvirt gets a stored definition only if it passes the allow-list or an admin trusts it, and the
//! new domain names only volumes that belong to its VM, or that its hosts could read anyway.

use super::allow_list::{HostRules, Objection, objections};
use super::edit::XmlEdit;
use super::state::sync::{GuestPresence, StateHost, check_firmware};
use super::state::{self, are_siblings, vm_of};
use super::system::{self, Definition, NVRAM_FOLDER, definition_of};
use super::tools::{random_uuid, virsh};
use super::volumes::{all_volumes, look_up};
use super::xml::{self, Domain, child};
use super::{VmArgs, launch, seed};
use crate::error::ErrorKind;
use crate::host::ControlArgs;
use crate::output::joined;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::{self, OrError};
use ogee_cli_support::lookup::{by_id, snapshots};
use ogee_cli_support::work::blocking;
use ogee_client::{Cluster, MdsClient};
use ogee_common::owner::{DiskId, Owner};
use ogee_common::rng;
use ogee_host::vm::state::{StoredState, VmState};
use ogee_os::signals::StopSignals;
use ogee_proto::mds;
use ogee_sdk::Client;
use roxmltree::{Document, Node};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(super) const START_EXAMPLES: &str = "\
Examples:
  ogee vm start web1                  # after its host has died, or at the second site
  ogee vm start web1 --define-only

The domain is defined from the copy that Ogee has stored, and boots with its UEFI variables and TPM.
A VM that is defined here and has not run elsewhere also starts with virsh start.";

/// The maximum number of objections to a definition that an error message lists.
const OBJECTIONS_SHOWN: usize = 4;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct DefineOptions {
    /// Accept a stored definition that uses host files or devices. Such a definition amounts to
    /// root access, and any host that could run the VM may have changed it, so read it first
    #[arg(long = "trust-definition")]
    pub trust: bool,
    /// Leave out the disks whose volumes do not exist in this cluster
    #[arg(long)]
    pub skip_missing_disks: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    /// Define the domain, but do not start it
    #[arg(long)]
    define_only: bool,
    /// Print the stored definition, and change nothing
    #[arg(long, conflicts_with_all = ["define_only", "local_definition"])]
    show_definition: bool,
    /// Use this host's definition, which then replaces the stored one
    #[arg(long, conflicts_with_all = ["trust", "skip_missing_disks"])]
    local_definition: bool,
    #[command(flatten)]
    options: DefineOptions,
}

/// This host, with its connection to the cluster and what it allows VMs to use.
#[derive(Debug)]
pub(crate) struct VmHost {
    pub cluster: Cluster,
    pub control: PathBuf,
    pub rules: HostRules,
}

/// A stored definition, adapted to this host and this cluster.
pub(crate) struct PreparedDefinition {
    pub xml: String,
    pub domain: Domain,
    stored: StoredState,
    /// The adapted definition without this host's paths, if it differs from the stored one. It must
    /// then be written to the state volume, so that other hosts get it too.
    replacement: Option<String>,
    /// The state volume was copied from another VM.
    is_copy: bool,
}

impl VmHost {
    pub(crate) fn new(context: &Context, control: &ControlArgs) -> Result<Self> {
        let list = |name| -> Result<Option<Vec<String>>> {
            let text = context.discovery().setting(name)?;
            Ok(text.map(|it| it.split(',').map(|word| word.trim().to_owned()).collect()))
        };
        let shared = list("OGEE_VM_SHARED_FOLDERS")?.unwrap_or_default().into_iter();
        let rules = HostRules {
            sockets: control.folder()?,
            shared_folders: shared.map(PathBuf::from).filter(|it| it.is_absolute()).collect(),
            networks: list("OGEE_VM_NETWORKS")?,
        };
        Ok(Self { cluster: context.cluster()?, control: control.control.clone(), rules })
    }

    pub(crate) fn keeper(&self) -> StateHost<'_> {
        StateHost { cluster: &self.cluster, control: &self.control, sockets: &self.rules.sockets }
    }

    pub(super) fn client(&self) -> Client {
        Client::from_engine(self.cluster.clone())
    }

    pub(super) async fn stored(&self, volume: &mds::Volume) -> Result<StoredState> {
        let stored = state::read(&self.cluster, &volume.disk().selector()).await?;
        stored.filter(|it| !it.state.definition.is_empty()).ok_or_else(|| {
            let text = "holds no definition; on a host that has one, run: ogee vm import NAME";
            fail::not_found(format!("{} {text}", volume.path))
        })
    }

    /// Adapts the definition in a state volume to this host and checks it, without changing
    /// anything. `restored` maps the old ids of restored disks to their new ids. `local` is this
    /// host's present definition of the VM; an element that it already contains raises no
    /// objection.
    pub(crate) async fn prepare(
        &self,
        volume: &mds::Volume,
        restored: &BTreeMap<DiskId, DiskId>,
        local: Option<&Definition>,
        options: &DefineOptions,
    ) -> Result<PreparedDefinition> {
        let (vm, sockets) = (vm_of(volume)?, &self.rules.sockets);
        let stored = self.stored(volume).await?;
        let document = Document::parse(&stored.state.definition).or_failure("the stored XML")?;
        let old = Domain::of(document.root_element(), sockets)?;
        let mut edit = XmlEdit::new(document.root_element());
        let mut doubts = vec![];
        let is_copy = old.uuid != vm.id;
        if is_copy {
            edit.set_identity(&vm);
        }
        if stored.is_rewound {
            edit.set_generation(&random_uuid()?);
        }
        edit.set_state_volume(volume.disk());
        for node in edit.devices("disk") {
            let disk = xml::disk(node, 1, sockets);
            let Some(spec) = disk.spec else { continue };
            let id = restored.get(&spec.disk).copied().unwrap_or(spec.disk);
            match find_disk(self.cluster.mds(), volume, id, spec.read_only).await? {
                FoundDisk::Own(id) => {
                    set_socket(&mut edit, node, &spec.protocol.socket(sockets, id))
                }
                FoundDisk::Foreign(path) => doubts.push(Objection {
                    reason: format!("{} is {path}, which does not belong to the VM", disk.target),
                    xml: stored.state.definition[node.range()].to_owned(),
                }),
                FoundDisk::Missing if options.skip_missing_disks => edit.remove([node]),
                FoundDisk::Missing => {
                    return Err(fail::not_found(format!(
                        "the volume of {} ({id}) does not exist here, or is not assigned to this \
                         host; to do without it: ogee vm start {} --skip-missing-disks",
                        disk.target, vm.name
                    )));
                }
            }
        }
        let mut portable = edit.finish();
        if is_copy {
            portable = seed::with_serial(&portable, &vm);
        }
        let xml = self.with_local_paths(&portable, &vm, local)?;
        let document = Document::parse(&xml).or_failure("the stored XML")?;
        doubts.extend(objections(document.root_element(), &self.rules));
        doubts.retain(|doubt| local.is_none_or(|local| !local.xml.contains(&doubt.xml)));
        if !options.trust {
            refuse(&doubts, &vm)?;
        }
        let domain = Domain::of(document.root_element(), sockets)?;
        if domain.uuid != vm.id || domain.state != Some(volume.disk()) {
            return Err(fail::conflict(format!(
                "{} holds the definition of another VM",
                volume.path
            )));
        }
        check_firmware(&domain, &stored.state)?;
        let replacement = Some(portable).filter(|it| *it != stored.state.definition);
        Ok(PreparedDefinition { xml, domain, stored, replacement, is_copy })
    }

    /// Replaces the paths of the UEFI variables and TPM state with paths that this host chooses.
    /// The libvirt hook overwrites those files, so an untrusted definition must not be able to name
    /// them.
    fn with_local_paths(
        &self,
        xml: &str,
        vm: &Owner,
        local: Option<&Definition>,
    ) -> Result<String> {
        let document = Document::parse(xml).or_failure("the stored XML")?;
        let mut edit = XmlEdit::new(document.root_element());
        let os = child(edit.root, "os");
        let has_variables = Domain::of(edit.root, &self.rules.sockets)?.nvram.is_some()
            || os.and_then(|os| child(os, "nvram")).is_some();
        if has_variables {
            let by_uuid = Path::new(NVRAM_FOLDER).join(format!("{}_VARS.fd", vm.id));
            edit.set_nvram(&local.and_then(|it| it.domain.nvram.clone()).unwrap_or(by_uuid));
        }
        let backends = edit.devices("tpm").into_iter().filter_map(|tpm| child(tpm, "backend"));
        let sources = backends.filter_map(|backend| child(backend, "source"));
        edit.remove(Vec::from_iter(sources.filter(|it| it.attribute("type") == Some("dir"))));
        Ok(edit.finish())
    }

    /// Defines the domain of a state volume, in place of any older definition on this host.
    pub(crate) async fn define(
        &self,
        volume: &mds::Volume,
        restored: &BTreeMap<DiskId, DiskId>,
        options: &DefineOptions,
    ) -> Result<Domain> {
        let (vm, keeper) = (vm_of(volume)?, self.keeper());
        let local = definition_of(&vm.id, &vm.name, &self.rules.sockets);
        if let Some(local) = local.as_ref().filter(|_| !options.trust) {
            self.require_same_vm(&local.domain, volume).await?;
        }
        if local.as_ref().is_some_and(|it| it.domain.state == Some(volume.disk())) {
            // Store the local definition first, because the VM monitor polls only once a second and
            // may not have stored a recent edit yet.
            keeper.store(&vm.id, GuestPresence::Absent).await?;
        }
        let PreparedDefinition { xml, domain, stored, replacement, is_copy } =
            self.prepare(volume, restored, local.as_deref(), options).await?;
        let mut stored_id = stored.state.definition_id;
        if let Some(definition) = replacement {
            stored_id = rng::nonzero_u64();
            let new = VmState { definition, definition_id: stored_id, ..stored.state };
            let written = state::write(&self.cluster, volume.disk(), Some(stored.version), &new);
            written.await?.ok_or(fail::conflict("its state has just changed; try again"))?;
        }
        let is_renamed = local.is_some_and(|local| local.domain.name != domain.name);
        let define = move || {
            // libvirt refuses a known UUID under another name.
            if is_renamed {
                virsh(&["undefine", "--keep-nvram", "--keep-tpm", &vm.id], "")?;
            }
            virsh(&["define", "/dev/stdin"], &xml)
        };
        blocking("run virsh", define).await?;
        // For a copy, treat the new local definition as an edit, so that it gets stored. libvirt
        // has filled in defaults, such as new MAC addresses, which the copy must keep.
        keeper.accept_definition(&domain, volume.disk(), stored_id, is_copy).await?;
        Ok(domain)
    }

    /// Fails unless the local domain with this UUID uses the same state volume or one of the VM's
    /// disks. Otherwise a tenant could replace another VM's definition by reusing its UUID.
    async fn require_same_vm(&self, local: &Domain, volume: &mds::Volume) -> Result<()> {
        if local.state == Some(volume.disk()) {
            return Ok(());
        }
        for (_, spec) in local.writable() {
            let found = find_disk(self.cluster.mds(), volume, spec.disk, false).await?;
            if matches!(found, FoundDisk::Own(_)) {
                return Ok(());
            }
        }
        Err(fail::conflict(format!(
            "this host has a domain with the same UUID but other disks; if you no longer need it: \
             virsh undefine --keep-nvram {}",
            local.quoted()
        )))
    }

    /// Like [`VmHost::define`], but refuses a VM that is running here, and updates the labels that
    /// link the state volume to the VM's first disk.
    pub(super) async fn define_for_command(
        &self,
        volume: &mds::Volume,
        restored: &BTreeMap<DiskId, DiskId>,
        options: &DefineOptions,
    ) -> Result<Domain> {
        require_system_libvirt()?;
        let vm = vm_of(volume)?;
        if Domain::load(&vm.id, &self.rules.sockets).is_ok_and(|domain| domain.is_active) {
            return Err(fail::conflict("it is already running on this host"));
        }
        let domain = self.define(volume, restored, options).await?;
        if let Some((_, first)) = domain.writable().next() {
            let first = look_up(self.cluster.mds(), first.disk).await?;
            match state::link(&self.client(), volume, &first).await {
                // A host's own certificate may start a VM, but may not change labels.
                Err(error) if error.kind() != ErrorKind::Denied => return Err(error),
                _ => {}
            }
        }
        Ok(domain)
    }
}

pub(super) fn require_system_libvirt() -> Result<()> {
    if system::is_system_libvirt()? {
        return Ok(());
    }
    Err(fail::usage(
        "this needs this host's own libvirt; run it as root, without LIBVIRT_DEFAULT_URI",
    ))
}

fn refuse(doubts: &[Objection], vm: &Owner) -> Result<()> {
    if doubts.is_empty() {
        return Ok(());
    }
    let reasons = BTreeSet::from_iter(doubts.iter().map(|it| &it.reason));
    let shown = joined(reasons.iter().take(OBJECTIONS_SHOWN), ", ");
    let more = if reasons.len() > OBJECTIONS_SHOWN { ", and more" } else { "" };
    Err(fail::conflict(format!(
        "its stored definition depends on its host or could harm this one: {shown}{more}; read it \
         with `ogee vm start {0} --show-definition`, and if it is safe: ogee vm start {0} \
         --trust-definition",
        vm.name
    )))
}

fn set_socket(edit: &mut XmlEdit<'_, '_>, disk: Node<'_, '_>, socket: &Path) {
    for node in disk.descendants() {
        match node.tag_name().name() {
            "source" => edit.set_attribute(node, "path", socket.display()),
            "host" => edit.set_attribute(node, "socket", socket.display()),
            _ => {}
        }
    }
}

pub(super) enum FoundDisk {
    /// The VM may use the disk, which now has this id.
    Own(DiskId),
    /// The id refers to the volume with this path, which does not belong to the VM.
    Foreign(String),
    Missing,
}

/// Finds the disk that an id in a stored definition refers to now, and whether the VM may use it.
/// `state` is the VM's state volume. If the VM has a restored copy of the disk, that is accepted.
pub(super) async fn find_disk(
    mds: &MdsClient,
    state: &mds::Volume,
    disk: DiskId,
    is_read_only: bool,
) -> Result<FoundDisk> {
    let found = match look_up(mds, disk).await {
        Err(e)
            if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::Usage | ErrorKind::Denied) =>
        {
            None
        }
        found => Some(found?),
    };
    if let Some(volume) = &found
        && (are_siblings(volume, state)
            || is_read_only && is_public(mds, state, volume, disk).await?)
    {
        return Ok(FoundDisk::Own(disk));
    }
    let is_its_copy = |volume: &mds::Volume| {
        are_siblings(volume, state) && volume.origin.iter().any(|it| it.disks().contains(&disk))
    };
    let copy = all_volumes(mds, is_its_copy).await?.into_keys().next();
    Ok(match (copy, found) {
        (Some(copy), _) => FoundDisk::Own(copy),
        (None, Some(volume)) => FoundDisk::Foreign(volume.path),
        (None, None) => FoundDisk::Missing,
    })
}

/// Whether everybody who can write the state volume can read this disk anyway, so that naming it in
/// a definition gives them no new access.
async fn is_public(
    mds: &MdsClient,
    state: &mds::Volume,
    volume: &mds::Volume,
    disk: DiskId,
) -> Result<bool> {
    let is_assigned =
        |host| volume.hosts.contains(host) || volume.hosts.iter().any(|it| it == "group:all");
    if volume.tenant == state.tenant && state.hosts.iter().all(is_assigned) {
        return Ok(true);
    }
    Ok(snapshots(mds, &by_id(volume.id)).await?.iter().any(|it| it.shared && it.disk() == disk))
}

/// `ogee vm start`.
pub(super) async fn start(context: &Context, args: &StartArgs) -> Result<()> {
    let host = VmHost::new(context, &args.vm.control)?;
    let (volume, own) = state::find(host.cluster.mds(), &args.vm.name).await?;
    if args.show_definition {
        let definition = host.stored(&volume).await?.state.definition;
        return context
            .out
            .result(&serde_json::json!({"definition": definition}), |_| definition.clone());
    }
    let vm = vm_of(&volume)?;
    let was_defined = definition_of(&vm.id, &vm.name, &host.rules.sockets).is_some();
    let mut domain = if args.local_definition {
        keep_local_definition(&host, &volume).await?
    } else {
        host.define_for_command(&volume, &BTreeMap::new(), &args.options).await?
    };
    if !args.define_only
        && let Err(error) = Box::pin(boot(context, &host, &volume, args, &mut domain)).await
    {
        // If another host has the VM, leave this host as it was. After other failures the
        // definition stays, so that the user can correct it with `virsh edit`.
        if !was_defined && own.iter().any(|disk| disk.attached && disk.id != volume.id) {
            drop(virsh(&["undefine", "--keep-nvram", "--keep-tpm", &vm.id], ""));
        }
        return Err(error);
    }
    let result = serde_json::json!({
        "name": domain.name, "uuid": domain.uuid, "started": !args.define_only,
    });
    context.out.result(&result, |_| match args.define_only {
        true => format!("defined VM {}; to start it: virsh start {}", domain.name, domain.quoted()),
        false => format!("started VM {} on this host", domain.name),
    })
}

/// Starts a domain that has just been defined from `volume`. If another host has stored a newer
/// definition meanwhile, as it does shortly after a migration, the hook refuses the start. The
/// domain is then defined and started once more. Ctrl-C destroys the domain.
async fn boot(
    context: &Context,
    host: &VmHost,
    volume: &mds::Volume,
    args: &StartArgs,
    domain: &mut Domain,
) -> Result<()> {
    launch::start_default_network(&context.out, domain);
    let mut signals = StopSignals::listen()?;
    let mut is_interrupted = false;
    let stop = async {
        signals.wait().await;
        is_interrupted = true;
    };
    let Err(error) = launch::start_until(domain, &host.control, &[], stop).await else {
        return Ok(());
    };
    let is_outdated = !args.local_definition
        && !is_interrupted
        && host.keeper().check_boot(domain).await.is_err_and(|it| it.kind() == ErrorKind::Conflict);
    if !is_outdated {
        return Err(error);
    }
    *domain = host.define_for_command(volume, &BTreeMap::new(), &args.options).await?;
    launch::start_until(domain, &host.control, &[], signals.wait()).await
}

async fn keep_local_definition(host: &VmHost, volume: &mds::Volume) -> Result<Domain> {
    require_system_libvirt()?;
    let domain = Domain::load(&vm_of(volume)?.id, &host.rules.sockets)?;
    if domain.state != Some(volume.disk()) {
        return Err(fail::conflict(format!(
            "this host's definition does not name the state volume; first run: ogee vm import {}",
            domain.quoted()
        )));
    }
    let stored_id = host.stored(volume).await?.state.definition_id;
    host.keeper().accept_definition(&domain, volume.disk(), stored_id, true).await.map(|()| domain)
}
