//! `ogee backup` and `ogee backup restore`: copy volumes to and from a repository.
//!
//! | file | what |
//! | --- | --- |
//! | `repo_args.rs` | `--repo` and related options; conversion of repository errors |
//! | `find.rs` | the backup that a command names |
//! | `init.rs` | `backup init` |
//! | `create.rs` | `backup create` |
//! | `list.rs` | `backup ls`, `show`, `verify` |
//! | `maintenance.rs` | `backup rm`, `prune`, `gc`, `lock`, `rewind` |
//! | `restore.rs` | `restore` |
//! | `site.rs` | `backup restore --all`, `backup site` |
//! | `offline.rs` | `backup export`, `serve` |
//! | `test_restore.rs` | `backup test` |
//! | `profile.rs` | `backup profile` |

mod create;
mod find;
mod init;
mod list;
mod maintenance;
mod offline;
mod profile;
pub(crate) mod repo_args;
mod restore;
mod site;
mod test_restore;

pub(crate) use create::{back_up_vm, backup_failed};
pub(crate) use init::block_size;
pub(crate) use restore::{RestoreArgs, restore_eagerly, run as run_restore};

use crate::{Context, Result};
use clap::Subcommand;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BackupCommand {
    /// Create a repository without adding it to a cluster; see also: ogee repo add
    #[command(after_help = "Examples:\n  ogee backup init --repo file:///srv/backup\n  \
        ogee backup init --repo s3://backup/a --endpoint http://10.0.0.9:9000 --key-file k\n  \
        ogee backup init --repo main --background       # one of snapclone's configuration\n\n\
        A backup never creates a repository, so that a backup to an unmounted disk fails.")]
    Init(init::InitArgs),
    /// Back up a snapshot or a volume's current state; sends only data the repository lacks
    #[command(
        after_help = "Examples:\n  ogee backup create vm1@nightly --repo file:///srv/backup\n  \
        ogee backup create db/data db/log --repo file:///srv/backup\n  \
        ogee backup create vm1 --repo s3://backup/cluster-a --endpoint http://10.0.0.9:9000 --key-file /etc/ogee/backup.key\n\n\
        If you name no snapshot, the backup uses a temporary one. An interrupted backup is\n\
        resumed by the next backup of the same volume."
    )]
    Create(create::CreateArgs),
    /// Restore a volume from a backup, or a whole site
    #[command(
        after_help = "Examples:\n  ogee backup restore vm1@nightly vm1-old --repo file:///srv/backup\n  \
        ogee backup restore vm1@nightly vm1 --replace --repo file:///srv/backup       roll vm1 back to a backup\n  \
        ogee backup restore --all --dry-run --repo file:///srv/backup"
    )]
    Restore(Box<RestoreArgs>),
    /// Save the list of volumes, tenants and policies for ogee backup restore --all. This copies no
    /// volume data. Policies do it after each run
    #[command(after_help = "Example:\n  ogee backup site --repo file:///srv/backup")]
    Site(repo_args::RepoArgs),
    /// List the backups
    #[command(after_help = "Examples:\n  ogee backup ls --repo file:///srv/backup\n  \
        ogee backup ls vm1 --limit 7 --repo file:///srv/backup")]
    Ls(list::LsArgs),
    /// Show one backup
    #[command(after_help = "Example:\n  ogee backup show vm1@nightly --repo file:///srv/backup")]
    Show(list::OneArgs),
    /// Read a backup as a restore would and check every byte of it
    #[command(after_help = "Example:\n  ogee backup verify vm1@nightly --repo file:///srv/backup")]
    Verify(list::VerifyArgs),
    /// Write a backup to an image file, a block device or a pipe; needs no cluster
    #[command(
        after_help = "Examples:\n  ogee backup export vm1 vm1.qcow2 --repo file:///srv/backup\n  \
        ogee backup export vm1 - --repo file:///srv/backup | zstd >vm1.raw.zst"
    )]
    Export(offline::BackupExportArgs),
    /// Serve a backup read-only over NBD, for example to get one file out; needs no cluster
    #[command(
        after_help = "Example:\n  ogee backup serve vm1 --socket /run/vm1.nbd --repo file:///srv/backup"
    )]
    Serve(offline::BackupServeArgs),
    /// Test a backup: restore it to a temporary volume, verify the data, and optionally boot it
    #[command(
        after_help = "Examples:\n  ogee backup test vm1 --repo file:///srv/backup --report /var/log/test_restores/vm1.json\n  \
        ogee backup test vm1 --repo main --boot --expect 'login:'\n\n\
        The test restores the backup lazily, reads the whole volume through the cluster, and\n\
        compares it with what was backed up. The temporary volume is removed even if the test\n\
        fails. After kill -9, remove the test-restore-... volume yourself: ogee volume rm\n\
        --force."
    )]
    Test(Box<test_restore::TestRestoreArgs>),
    /// Remove a backup; the next gc frees its space
    #[command(after_help = "Example:\n  ogee backup rm 5f3a09c2 --repo file:///srv/backup")]
    Rm(maintenance::RmArgs),
    /// Remove the backups that have expired by the rules of their policies; needs no cluster
    #[command(after_help = "Examples:\n  ogee backup prune --repo s3://backup/a --dry-run\n  \
        ogee backup prune --repo s3://backup/a --retire-after 90d   # also deleted volumes\n\n\
        Policies do this themselves, unless their keys are append-only. Manual backups stay.")]
    Prune(maintenance::PruneArgs),
    /// Delete data that no backup refers to; safe at any time, even during backups
    #[command(after_help = "Example:\n  ogee backup gc --repo file:///srv/backup")]
    Gc(maintenance::GcArgs),
    /// Extend the Object Locks of all backups, and of the old blocks that they share; run it daily
    #[command(after_help = "Example:\n  ogee backup lock --repo s3://backup/a --for 30d")]
    Lock(maintenance::LockArgs),
    /// After an attack, put a versioned bucket back as it was; later backups are removed
    #[command(after_help = "Example:\n  \
        ogee backup rewind 2026-03-01T12:00Z --repo s3://backup/a --dry-run\n\n\
        First revoke the stolen keys, and stop backups and gc. A rewind destroys no data.\n\
        You can also restore without a rewind: ogee backup restore --as-of TIME.")]
    Rewind(maintenance::RewindArgs),
    /// Manage boot profiles: the order in which a boot reads a backup, used to hydrate volumes
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
}

impl BackupCommand {
    fn repo_args(&mut self) -> &mut repo_args::RepoArgs {
        match self {
            Self::Init(args) => &mut args.repo,
            Self::Create(args) => &mut args.repo,
            Self::Restore(args) => &mut args.repo.present,
            Self::Site(repo) | Self::Profile(profile::ProfileCommand::Record { repo, .. }) => repo,
            Self::Ls(args) => &mut args.repo.present,
            Self::Show(args) | Self::Profile(profile::ProfileCommand::Show(args)) => {
                &mut args.repo.present
            }
            Self::Verify(args) => &mut args.one.repo.present,
            Self::Export(args) => &mut args.repo.present,
            Self::Serve(args) => &mut args.repo.present,
            Self::Test(args) => &mut args.repo.present,
            Self::Rm(args) => &mut args.repo,
            Self::Prune(args) => &mut args.repo,
            Self::Gc(args) => &mut args.repo,
            Self::Lock(args) => &mut args.repo,
            Self::Rewind(args) => &mut args.repo,
        }
    }
}

pub(crate) async fn run(context: &Context, mut command: BackupCommand) -> Result<()> {
    command.repo_args().apply_default(context).await?;
    let options = command.repo_args().words(context);
    let done = match command {
        BackupCommand::Init(args) => init::run(context, &args).await,
        BackupCommand::Create(args) => create::run(context, args).await,
        BackupCommand::Restore(args) => Box::pin(run_restore(context, *args)).await,
        BackupCommand::Site(args) => site::record(context, &args).await,
        BackupCommand::Ls(args) => list::ls(context, &args).await,
        BackupCommand::Show(args) => list::show(context, &args).await,
        BackupCommand::Verify(args) => list::verify(context, &args).await,
        BackupCommand::Export(args) => offline::export(context, &args).await,
        BackupCommand::Serve(args) => offline::serve(context, args).await,
        BackupCommand::Test(args) => test_restore::run(context, *args).await,
        BackupCommand::Rm(args) => maintenance::rm(context, &args).await,
        BackupCommand::Gc(args) => maintenance::gc(context, &args).await,
        BackupCommand::Prune(args) => maintenance::prune(context, &args).await,
        BackupCommand::Lock(args) => maintenance::lock(context, &args).await,
        BackupCommand::Rewind(args) => maintenance::rewind(context, &args).await,
        BackupCommand::Profile(command) => profile::run(context, command).await,
    };
    done.map_err(|error| error.with_options_for(repo_args::LIST_COMMAND, &options))
}
