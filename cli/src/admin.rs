//! `ogee admin`: internals and recovery tools, which everyday operation does not need.

use crate::cluster::{self, lost, orphans};
use crate::daemon::check;
use crate::{Context, Result, manual, mds};
use clap::Subcommand;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum AdminCommand {
    /// List and remove MDS nodes; back up and recover the metadata
    #[command(subcommand, after_help = mds::EXAMPLES)]
    Mds(mds::MdsCommand),
    /// Copysets: replicas and leaders, as last reported
    Copysets,
    /// Replicas on disk that are unknown to the metadata; they are kept until you delete them
    #[command(
        after_help = "Examples:\n  ogee admin orphans\n  ogee admin orphans --delete 5:17   # replica 17 on chunkserver 5"
    )]
    Orphans {
        /// Delete this orphan, identified as in the list
        #[arg(long, value_name = "CHUNKSERVER:REPLICA", value_parser = orphans::parse)]
        delete: Option<(u32, u64)>,
    },
    /// Declare chunkservers permanently lost, so that copysets without a majority resume; may lose
    /// data
    #[command(
        after_help = "Examples:\n  ogee admin declare-lost 2 3 --dry-run   # which volumes would lose data\n  \
        ogee admin declare-lost 2 3\n\n\
        This cannot be undone. Power the lost hosts off first. If one of the disks can be brought\n\
        back, do that instead: then nothing is lost."
    )]
    DeclareLost(lost::DeclareLostArgs),
    /// Check the disk of a stopped chunkserver for leaked, doubly used and damaged blocks
    #[command(after_help = "Example:\n  \
        ogee admin check-disk --config /etc/ogee/chunkserver/disk1.toml --data\n\n\
        It needs no cluster. If it finds something, it says what to do and exits with 1.")]
    CheckDisk(check::CheckArgs),
    /// Write the man pages and the shell completion into a folder, for packages
    #[command(hide = true, after_help = "Example:\n  ogee admin manual /tmp/manual")]
    Manual(manual::ManualArgs),
}

pub(crate) fn run(context: &Context, command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::Mds(command) => context.as_client(mds::run(context, command)),
        AdminCommand::Copysets => context.as_client(cluster::copysets(context)),
        AdminCommand::Orphans { delete } => context.as_client(orphans::run(context, delete)),
        AdminCommand::DeclareLost(args) => context.as_client(lost::run(context, args)),
        AdminCommand::CheckDisk(args) => {
            crate::daemon::keep_files_private();
            check::run(context, &args)
        }
        AdminCommand::Manual(args) => manual::run(context, &args),
    }
}
