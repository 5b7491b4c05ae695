//! `ogee mirror`: volumes at a second site. The MDS decides what is allowed, and words the advice.

mod change;
pub(crate) mod peer;
mod secondary;
mod status;

pub(crate) use status::summary;

use self::change::{ChangeArgs, Damage};
use crate::output::counted;
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_sdk::{MirrorAction, MirrorOptions, MirrorSelection};

pub(crate) const EXAMPLES: &str = "\
Examples:
  east$ ogee peer invite west                    # prints a token
  west$ ogee peer add east TOKEN
  east$ ogee policy create dr --mirror-to west --folder prod --mirror-every 1m
  west$ ogee mirror status

A planned failover, once the guests are off:
  east$ ogee mirror demote prod
  west$ ogee mirror promote prod

To fail back, do the same in the other direction.";

#[derive(Debug, Subcommand)]
pub(crate) enum MirrorCommand {
    /// List the mirrored volumes with their roles and their lag
    #[command(
        name = "ls",
        visible_alias = "status",
        after_help = "Example:\n  ogee mirror status prod"
    )]
    Status(Conditions),
    /// Sync now, and wait until the secondary has all writes so far; works at either site
    #[command(after_help = "Example:\n  ogee mirror sync prod --timeout 10m")]
    Sync(ChangeArgs),
    /// At the secondary: compare its data with the source's, and report differences
    #[command(after_help = "Example:\n  ogee mirror verify prod

It reads all data at both sites and changes nothing. If you interrupt it, the comparison
continues, and `ogee mirror status` shows the result.
Exit code: 1 if the sites differ or a secondary could not be verified.

Either site may be the wrong one, so check the data before you repair it. Both repairs keep the
overwritten content as a snapshot. If the secondary is wrong:
  west$ ogee mirror resync prod/db
  west$ ogee mirror sync prod/db
If the primary is wrong, stop every guest that uses a volume of its group, and fail over first:
  east$ ogee mirror demote prod/db
  west$ ogee mirror promote prod/db
  east$ ogee mirror resync prod/db --force
  east$ ogee mirror sync prod/db")]
    Verify(ChangeArgs),
    /// Make primaries read-only, so that the other site can take over
    #[command(after_help = "Example:\n  ogee mirror demote prod

They become secondaries once the other site is primary. The rest of each group is demoted too.")]
    Demote {
        #[command(flatten)]
        args: ChangeArgs,
        /// Detach the volumes from their clients; a running guest loses its disk
        #[arg(long)]
        force: bool,
    },
    /// Make secondaries writable, and give them the disk ids of their sources
    #[command(after_help = "Examples:
  ogee mirror promote prod                            # after a demotion there; loses nothing
  ogee mirror promote --peer east --force --dry-run   # east is lost: how old is the last sync?

The rest of each group is promoted too.")]
    Promote {
        #[command(flatten)]
        args: ChangeArgs,
        /// Promote from the last complete sync without the other site, whose guests must be stopped
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        damage: Damage,
    },
    /// Overwrite demoted or diverged volumes from the other site; a snapshot keeps the old data
    #[command(after_help = "Example:\n  ogee mirror resync prod")]
    Resync {
        #[command(flatten)]
        args: ChangeArgs,
        /// Copy all data, even if no verification has found a difference
        #[arg(long)]
        force: bool,
    },
    /// Test a failover on clones of the last complete sync, while mirroring continues
    #[command(after_help = "Example:\n  ogee mirror rehearse prod --name trial")]
    Rehearse {
        #[command(flatten)]
        args: ChangeArgs,
        /// The rehearsal, and the folder of its clones
        #[arg(long, default_value = "rehearsal", value_parser = names::plain)]
        name: String,
        #[command(flatten)]
        damage: Damage,
    },
    /// Move the clones of a rehearsal to the trash
    #[command(after_help = "Example:\n  ogee mirror end-rehearsal trial")]
    EndRehearsal {
        /// The rehearsal
        #[arg(default_value = "rehearsal", value_parser = names::plain)]
        name: String,
        /// Detach the clones even from running guests
        #[arg(long)]
        force: bool,
    },
    /// Stop mirroring volumes; a secondary keeps the data of its last complete sync
    #[command(after_help = "Example:\n  ogee mirror stop prod/old")]
    Stop {
        #[command(flatten)]
        args: ChangeArgs,
        /// Stop even if the other site still mirrors the volumes
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        damage: Damage,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Conditions {
    /// Volumes or folders
    #[arg(value_name = "PATH")]
    paths: Vec<String>,
    /// Only what is mirrored to or from this peer
    #[arg(long, value_parser = names::plain)]
    peer: Option<String>,
    /// Only what this policy of the source mirrors
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
}

impl Conditions {
    const fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.peer.is_none() && self.policy.is_none()
    }

    fn selection(&self) -> MirrorSelection {
        let selection = MirrorSelection::new().all(true).paths(&self.paths);
        selection.peer(self.peer.as_deref()).policy(self.policy.as_deref())
    }
}

pub(crate) async fn run(context: &Context, command: MirrorCommand) -> Result<()> {
    let plain = MirrorOptions::new();
    let change = async |action, args, options, force| {
        change::run(context, action, &args, options, force).await
    };
    match command {
        MirrorCommand::Status(conditions) => status::run(context, &conditions).await,
        MirrorCommand::EndRehearsal { name, force } => {
            let clones = context.client()?.end_rehearsal(&name, force).await?;
            let text = format!("deleted {} of {name}", counted(clones.len(), "clone"));
            context.out.result(&clones, |_| text)
        }
        MirrorCommand::Sync(args) => change(MirrorAction::Sync, args, plain, false).await,
        MirrorCommand::Verify(args) => change(MirrorAction::Verify, args, plain, false).await,
        MirrorCommand::Resync { args, force } => {
            change(MirrorAction::Resync, args, plain, force).await
        }
        MirrorCommand::Demote { args, force } => {
            change(MirrorAction::Demote, args, plain, force).await
        }
        MirrorCommand::Promote { args, force, damage } => {
            change(MirrorAction::Promote, args, damage.options(), force).await
        }
        MirrorCommand::Rehearse { args, name, damage } => {
            change(MirrorAction::Rehearse, args, damage.options().name(name), false).await
        }
        MirrorCommand::Stop { args, force, damage } => {
            change(MirrorAction::Stop, args, damage.options(), force).await
        }
    }
}
