//! `ogee vm`: commands for all disks of a libvirt domain. libvirt stays the manager.
//!
//! | file | what |
//! | --- | --- |
//! | `xml.rs`, `edit.rs`, `tools.rs` | reading and changing a domain's XML; running `virsh` |
//! | `system.rs`, `launch.rs` | libvirt's own files; starting a domain |
//! | `state/` | the volume with a VM's definition, UEFI variables and TPM state |
//! | `define.rs`, `allow_list.rs` | `start`; which stored definitions are safe |
//! | `volumes.rs`, `undelete.rs` | which volumes are a domain's own; `rollback`, `rm`, `undelete` |
//! | `create.rs`, `clone.rs` | `create`, `clone` |
//! | `draft.rs`, `seed.rs` | undoing a VM that is half made; cloud-init's disk |
//! | `snapshot.rs`, `freeze.rs` | `snapshot`; the process that freezes a guest and always thaws it |
//! | `import.rs`, `export.rs`, `restore.rs` | `import`, `export`, `backup`, `restore` |
//! | `restart.rs`, `list.rs` | `set`, `drain`, `undrain`; `ls` |

mod allow_list;
mod clone;
pub(crate) mod create;
pub(crate) mod define;
mod draft;
mod edit;
mod export;
pub(crate) mod freeze;
mod import;
pub(crate) mod launch;
mod list;
pub(crate) mod restart;
mod restore;
mod seed;
mod snapshot;
pub(crate) mod state;
pub(crate) mod system;
pub(crate) mod tools;
mod undelete;
pub(crate) mod volumes;
pub(crate) mod xml;

use crate::error::{CliError, ErrorKind};
use crate::host::ControlArgs;
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::access::{Holder, Principal, Role, Scope};

pub(crate) const HELP: &str = "\
Run these commands as root on a hypervisor. A host certificate only allows attaching volumes, so
also join the host as an operator, or pass an operator's certificate with --tls-dir.
They run virsh, which finds libvirt by LIBVIRT_DEFAULT_URI. Start, stop and migrate VMs with virsh.";

#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Clone an image, make a VM around it with virt-install, and start it
    #[command(after_help = create::EXAMPLES)]
    Create(create::CreateArgs),
    /// Move the disks of a libvirt domain into Ogee while it runs, and keep its definition there
    #[command(after_help = import::EXAMPLES)]
    Import(import::ImportArgs),
    /// Write a VM as qcow2 files and a definition that boot without Ogee
    #[command(after_help = export::EXAMPLES)]
    Export(export::ExportArgs),
    /// Start a VM on this host from its stored definition
    #[command(after_help = define::START_EXAMPLES)]
    Start(define::StartArgs),
    /// Switch the automatic restart of a VM on or off
    #[command(after_help = restart::SET_EXAMPLES)]
    Set(restart::SetArgs),
    /// Copy a VM with virt-clone, and give the copy clones of its volumes
    #[command(after_help = "Example:\n  ogee vm clone web1 web2 && virsh start web2")]
    Clone {
        #[command(flatten)]
        vm: VmArgs,
        /// The name of the new VM and of its first volume
        #[arg(value_parser = names::plain)]
        new: String,
    },
    /// Snapshot all volumes of a VM, while its guest agent freezes the file systems
    #[command(after_help = snapshot::EXAMPLES)]
    Snapshot(snapshot::VmSnapshotArgs),
    /// Roll all volumes of a stopped VM back, together
    #[command(after_help = "Example:\n  ogee vm rollback web1 before-upgrade")]
    Rollback {
        #[command(flatten)]
        vm: VmArgs,
        /// The name of the snapshot on each volume
        #[arg(value_parser = names::plain)]
        snapshot: String,
    },
    /// Back up a whole VM, with its guest frozen
    #[command(after_help = restore::BACKUP_EXAMPLES)]
    Backup(restore::BackupArgs),
    /// Restore a whole VM from a backup, in place or as a copy
    #[command(after_help = restore::RESTORE_EXAMPLES)]
    Restore(Box<restore::RestoreArgs>),
    /// Undefine a stopped VM, and move its own volumes and their snapshots to the trash
    #[command(after_help = "Example:\n  ogee vm rm web1")]
    Rm(VmArgs),
    /// Bring a removed VM back from the trash, and define it on this host
    #[command(after_help = "Example:\n  ogee vm undelete web1 && virsh start web1")]
    Undelete(undelete::UndeleteArgs),
    /// Migrate all VMs away from this host, for maintenance
    #[command(after_help = restart::DRAIN_EXAMPLES)]
    Drain(restart::DrainArgs),
    /// Let VMs be restarted on this host again
    #[command(after_help = "Example:\n  ogee vm undrain")]
    Undrain,
    /// List the VMs of all hosts, where they run, and their volumes
    #[command(after_help = "Example:\n  ogee vm ls --json")]
    Ls(ControlArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VmArgs {
    /// The name of the VM, as libvirt knows it
    pub name: String,
    #[command(flatten)]
    pub control: ControlArgs,
}

impl VmArgs {
    pub(crate) fn domain(&self) -> Result<xml::Domain> {
        xml::Domain::load(&self.name, &self.control.folder()?)
    }
}

/// Whose certificate the command uses. `None` without TLS.
fn caller(context: &Context) -> Result<Option<Principal>> {
    Ok(match context.discovery().network()?.certificate().map(|own| own.holder.clone()) {
        Some(Holder::Member(principal)) => Some(principal),
        _ => None,
    })
}

/// Fills in where new volumes go and who may attach them, if the user has not said so.
fn apply_placement_defaults(
    context: &Context,
    folder: &mut String,
    assign: &mut Vec<String>,
) -> Result<()> {
    if let Some(Scope::Tenant(tenant)) = caller(context)?.map(|it| it.scope) {
        if folder.is_empty() {
            *folder = tenant;
        }
    } else if assign.is_empty() {
        assign.push("group:all".to_owned());
    }
    Ok(())
}

/// Fails if the command uses a host certificate, which may not manage volumes. The MDS would refuse
/// too, but only after the guest was frozen, and without saying how to get the right certificate.
fn refuse_host(context: &Context) -> Result<()> {
    let Some(host) = caller(context)?.filter(|it| it.role == Role::Host) else { return Ok(()) };
    let tenant = match &host.scope {
        Scope::Tenant(tenant) => format!(" --tenant {tenant}"),
        _ => String::new(),
    };
    let text = format!(
        "this host's certificate may only attach volumes; add --tls-dir with an operator's, or let \
         root here manage volumes: on a storage host, run `ogee access invite operator \
         {}-root{tenant}`, then run the command that it prints on this host",
        host.name
    );
    Err(CliError::new(ErrorKind::Denied, text))
}

pub(crate) async fn run(context: &Context, command: VmCommand) -> Result<()> {
    use VmCommand::{Drain, Ls, Start, Undrain};
    if !matches!(command, Ls(_) | Start(_) | Drain(_) | Undrain) {
        refuse_host(context)?;
    }
    match command {
        VmCommand::Import(args) => {
            let action = format!("import VM {}", args.vm.name);
            Box::pin(import::run(context, args)).await.context(action)
        }
        VmCommand::Export(args) => Box::pin(export::run(context, &args))
            .await
            .context(format!("export VM {}", args.vm.name)),
        VmCommand::Start(args) => Box::pin(define::start(context, &args))
            .await
            .context(format!("start VM {}", args.vm.name)),
        VmCommand::Set(args) => Box::pin(restart::set(context, &args))
            .await
            .context(format!("change VM {}", args.vm.name)),
        VmCommand::Backup(args) => {
            let action = format!("back up VM {}", args.vm.name);
            Box::pin(restore::back_up(context, args)).await.context(action)
        }
        VmCommand::Restore(args) => {
            let action = format!("restore VM {}", args.vm.name);
            Box::pin(restore::restore(context, *args)).await.context(action)
        }
        VmCommand::Undelete(args) => Box::pin(undelete::run(context, &args))
            .await
            .context(format!("undelete VM {}", args.vm.name)),
        VmCommand::Drain(args) => restart::drain(context, &args).await.context("drain this host"),
        VmCommand::Undrain => restart::undrain(context),
        VmCommand::Create(args) => {
            let action = format!("create VM {}", args.name);
            create::run(context, args).await.context(action)
        }
        VmCommand::Clone { vm, new } => {
            clone::run(context, &vm, &new).await.context(format!("clone VM {}", vm.name))
        }
        VmCommand::Snapshot(args) => snapshot::run(context, &args).await,
        VmCommand::Rollback { vm, snapshot } => {
            let done = volumes::roll_back(context, &vm, &snapshot).await;
            done.context(format!("roll VM {} back", vm.name))
        }
        VmCommand::Rm(vm) => {
            volumes::remove(context, &vm).await.context(format!("remove VM {}", vm.name))
        }
        VmCommand::Ls(control) => list::run(context, &control).await.context("list VMs"),
    }
}
