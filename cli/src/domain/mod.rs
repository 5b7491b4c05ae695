//! `ogee vm`: commands for all disks of a libvirt domain. libvirt stays the manager.
//!
//! | file | what |
//! | --- | --- |
//! | `xml.rs`, `tools.rs` | a domain's XML; running `virsh` and its relatives |
//! | `volumes.rs` | which volumes are a domain's own; `rollback`, `rm` |
//! | `create.rs`, `clone.rs` | `create`, `clone` |
//! | `draft.rs`, `seed.rs` | undoing a VM that is half made; cloud-init's disk |
//! | `snapshot.rs`, `freeze.rs` | `snapshot`; the process that freezes a guest and always thaws it |
//! | `list.rs` | `ls` |

mod clone;
pub(crate) mod create;
mod draft;
pub(crate) mod freeze;
mod list;
mod seed;
mod snapshot;
pub(crate) mod tools;
pub(crate) mod volumes;
pub(crate) mod xml;

use crate::error::{CliError, ErrorKind};
use crate::host::ControlArgs;
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::access::{Holder, Principal, Role, Scope};

pub(crate) const HELP: &str = "\
Type these on a hypervisor, as root. A host's certificate may only attach, so let the host also join as an
operator, or add --tls-dir with an operator's.
They run virsh, which finds libvirt by LIBVIRT_DEFAULT_URI. Start, stop and migrate VMs with virsh.";

#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Clone an image, make a VM around it with virt-install, and start it
    #[command(after_help = create::EXAMPLES)]
    Create(create::CreateArgs),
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
    /// Undefine a stopped VM, and move its own volumes and their snapshots to the trash
    #[command(after_help = "Example:\n  ogee vm rm web1")]
    Rm(VmArgs),
    /// List the VMs of all hosts, where they run, and their volumes
    #[command(after_help = "Example:\n  ogee vm ls --json")]
    Ls(ControlArgs),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct VmArgs {
    /// The libvirt domain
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

/// The MDS would refuse too, but only after a guest was frozen, and without the way out.
fn refuse_host(context: &Context) -> Result<()> {
    let Some(host) = caller(context)?.filter(|it| it.role == Role::Host) else { return Ok(()) };
    let tenant = match &host.scope {
        Scope::Tenant(tenant) => format!(" --tenant {tenant}"),
        _ => String::new(),
    };
    let text = format!(
        "this host's certificate may only attach volumes; add --tls-dir with an operator's, or \
         let root here manage volumes: on a storage host, type `ogee access invite operator \
         {}-root{tenant}`, and type here what that prints",
        host.name
    );
    Err(CliError::new(ErrorKind::Denied, text))
}

pub(crate) async fn run(context: &Context, command: VmCommand) -> Result<()> {
    if !matches!(command, VmCommand::Ls(_)) {
        refuse_host(context)?;
    }
    match command {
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
