//! `ogee backup` and `ogee restore`: copy volumes to and from a repository.
//!
//! | file | what |
//! | --- | --- |
//! | `repo_args.rs` | `--repo` and related options; conversion of repository errors |
//! | `init.rs` | `backup init` |
//! | `create.rs` | `backup create` |
//! | `list.rs` | `backup ls`, `show`, `verify`, `rm`, `gc` |
//! | `restore.rs` | `restore` |
//! | `drill.rs` | `backup drill` |
//! | `profile.rs` | `backup profile` |
//! | `schedule.rs` | `backup schedule` |

mod create;
mod drill;
mod init;
mod list;
mod profile;
mod repo_args;
mod restore;
mod schedule;

pub(crate) use restore::{RestoreArgs, run as run_restore};

use crate::{Context, Result};
use clap::Subcommand;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a repository; needed once before the first backup
    #[command(after_help = "Examples:\n  ogee backup init --repo file:///srv/backup\n  \
        ogee backup init --repo s3://backup/a --endpoint http://10.0.0.9:9000 --key-file k\n  \
        ogee backup init --repo main --detach       # one of snapclone's configuration\n\n\
        No other command makes one: a backup to a disk that is not mounted fails.")]
    Init(init::InitArgs),
    /// Back up a snapshot or a volume's current state; sends only data the repository lacks
    #[command(
        after_help = "Examples:\n  ogee backup create vm1@nightly --repo file:///srv/backup\n  \
        ogee backup create db/data db/log --repo file:///srv/backup\n  \
        ogee backup create vm1 --repo s3://backup/cluster-a --endpoint http://10.0.0.9:9000 --key-file /etc/ogee/backup.key\n\n\
        A volume without a snapshot is backed up from a snapshot that is taken for it and deleted again. A backup that was\n\
        interrupted is resumed by the next one of the same volume."
    )]
    Create(create::CreateArgs),
    /// List the backups
    #[command(after_help = "Example:\n  ogee backup ls --repo file:///srv/backup")]
    Ls(repo_args::RepoArgs),
    /// Show one backup
    #[command(after_help = "Example:\n  ogee backup show vm1@nightly --repo file:///srv/backup")]
    Show(list::OneArgs),
    /// Read a backup as a restore would and check every byte of it
    #[command(after_help = "Example:\n  ogee backup verify vm1@nightly --repo file:///srv/backup")]
    Verify(list::VerifyArgs),
    /// Restore a backup into a temporary volume, verify it by reading it like a guest, optionally
    /// boot it, and remove the volume
    #[command(
        after_help = "Examples:\n  ogee backup drill vm1 --repo file:///srv/backup --report /var/log/drills/vm1.json\n  \
        ogee backup drill vm1 --repo main --repo-config /etc/ogee/snapclone.toml --boot --expect 'login:'\n\n\
        The volume is there at once and depends on the backup; all of it is read through the cluster and compared with what was\n\
        backed up. It is removed whatever happens; only kill -9 leaves it, as drill-...: ogee volume rm --force."
    )]
    Drill(Box<drill::DrillArgs>),
    /// Remove a backup; the next gc frees its space
    #[command(after_help = "Example:\n  ogee backup rm 5f3a09c2 --repo file:///srv/backup")]
    Rm(list::RmArgs),
    /// Delete data that no backup refers to; safe at any time, even during backups
    #[command(after_help = "Example:\n  ogee backup gc --repo file:///srv/backup")]
    Gc(list::GcArgs),
    /// Manage boot profiles: the order in which a boot reads a backup, used to hydrate volumes
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    /// Manage snapclone's periodic backups and their retention
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
}

pub(crate) async fn run(context: &Context, command: BackupCommand) -> Result<()> {
    match command {
        BackupCommand::Init(args) => init::run(context, &args).await,
        BackupCommand::Create(args) => create::run(context, args).await,
        BackupCommand::Ls(args) => list::ls(context, &args).await,
        BackupCommand::Show(args) => list::show(context, &args).await,
        BackupCommand::Verify(args) => list::verify(context, &args).await,
        BackupCommand::Drill(args) => drill::run(context, *args).await,
        BackupCommand::Rm(args) => list::rm(context, &args).await,
        BackupCommand::Gc(args) => list::gc(context, &args).await,
        BackupCommand::Profile(command) => profile::run(context, command).await,
        BackupCommand::Schedule(command) => schedule::run(context, command).await,
    }
}
