//! `ogee backup test`: lazily restores a backup into a temporary volume, verifies it by reading it
//! like a guest, optionally boots it, and removes it.
//!
//! Invariants: only `kill -9` skips the removal, and the name (`test-restore-...`) identifies a
//! leftover volume. All reads go through the cluster, and every block read is checked against the
//! backup's Merkle root. The report of a failed test restore goes only to the `--report` file.

use super::repo_args::{ReadArgs, is_url, repo_failed, transfer_failed};
use crate::open::{close_volume, open_stored};
use crate::output::{Progress, date, elapsed_ms, elapsed_seconds, milliseconds};
use crate::sdk_error::call_failed;
use crate::volume::sector_size;
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::lookup::open_to_write;
use ogee_cli_support::staging::{VolumeSpec, create_on, delete_temporary, volume_bytes_for};
use ogee_cli_support::work::unless_stopped;
use ogee_client::{BlockDevice, Cluster, IoErrorKind, OpenMode};
use ogee_common::name::{VolumePath, staging_path};
use ogee_common::size::ByteLen;
use ogee_common::{clock, rng};
use ogee_image::boot::BootArgs;
use ogee_os::signals::StopSignals;
use ogee_snapclone::{
    Index, RepoErrorKind, Repositories, Repository, TransferError, compare, parent_of,
};
use serde::Serialize;
use std::path::PathBuf;

/// The name registered in the cluster for a repository given by URL. Any name works, because no
/// other client reads the volume.
const UNNAMED: &str = "test_restore";

#[derive(Debug, Clone, Args)]
pub(crate) struct TestRestoreArgs {
    /// A prefix of the backup id, or VOLUME or VOLUME@SNAPSHOT for its newest backup
    backup: String,
    /// Check every Nth block only
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
    sample: u64,
    /// Write the report to this file as JSON; its result is "unfinished", then "passed" or "failed"
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// The pool of chunkservers for the temporary volume
    #[arg(long, value_parser = names::plain, default_value = "default")]
    pool: String,
    /// Logical sector size, 512 or 4096 [default: that of the backup]
    #[arg(long, value_name = "BYTES", value_parser = sector_size)]
    sector_size: Option<u32>,
    #[command(flatten)]
    boot: BootArgs,
    /// The repository's name or URL
    #[command(flatten)]
    pub(super) repo: ReadArgs,
}

/// The fields about the backup stay empty if the test restore fails before it finds one.
#[derive(Debug, Default, Serialize)]
struct TestRestoreReport {
    /// `passed` or `failed`; `unfinished` while the test restore runs, and after it was killed.
    result: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    began_unix_ms: u64,
    seconds: f64,
    repository: String,
    backup: String,
    volume: String,
    snapshot: String,
    snapshot_unix_ms: u64,
    root: String,
    size_bytes: u64,
    data_bytes: u64,
    /// Logical sector size of the temporary volume.
    sector_bytes: u32,
    /// Time until the volume was usable.
    restore_ms: f64,
    /// Bytes read through the cluster that match the backup.
    checked_bytes: u64,
    check_seconds: f64,
    /// Time until the guest printed the expected text; `None` if it was not booted.
    #[serde(skip_serializing_if = "Option::is_none")]
    boot_seconds: Option<f64>,
    /// The last lines on the console of a guest that did not boot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    console: Vec<String>,
}

impl TestRestoreReport {
    fn describe(&mut self, index: &Index) {
        self.backup = index.id.to_string();
        self.volume.clone_from(&index.volume);
        self.snapshot.clone_from(&index.snapshot);
        self.snapshot_unix_ms = index.snapshot_unix_ms;
        self.root.clone_from(&index.root);
        self.size_bytes = index.size_bytes;
        self.data_bytes = index.data_bytes;
    }

    fn text(&self, expected: &str) -> String {
        let [size, data, checked] =
            [self.size_bytes, self.data_bytes, self.checked_bytes].map(ByteLen);
        let Self { result, seconds, backup, volume, snapshot, repository, .. } = self;
        let Self { restore_ms, check_seconds, boot_seconds, .. } = self;
        let began = date(self.began_unix_ms);
        let taken = date(self.snapshot_unix_ms);
        let booted = |s| format!("booted    {expected:?} on its console after {s:.1} s\n");
        format!(
            "test restore of {began}: {result} in {seconds:.1} s\n\
             backup    {backup} of {volume}@{snapshot}, taken {taken}, in {repository}\n\
             restored  {size} with {data} of data, usable after {restore_ms:.0} ms\n\
             checked   {checked} read through the cluster in {check_seconds:.1} s: as backed up\n{}",
            boot_seconds.map(booted).unwrap_or_default(),
        )
    }
}

pub(crate) async fn run(context: &Context, args: TestRestoreArgs) -> Result<()> {
    test_restore_and_report(context, &args)
        .await
        .context(format!("test restore of {}", args.backup))
}

async fn test_restore_and_report(context: &Context, args: &TestRestoreArgs) -> Result<()> {
    let start = clock::now();
    let began_unix_ms = clock::unix_ms();
    let repository = args.repo.repo.clone();
    let mut report =
        TestRestoreReport { result: "unfinished", began_unix_ms, repository, ..Default::default() };
    // Overwrite the report first, so that a test restore which is killed does not leave the result
    // of an earlier one.
    write_report(args, &report)?;
    let done = test_restore(context, args, &mut report).await;
    report.seconds = elapsed_seconds(start);
    match &done {
        Ok(()) => report.result = "passed",
        Err(e) => {
            report.result = "failed";
            report.error = Some(e.chain());
        }
    }
    // The test restore's own error takes precedence.
    done.and(write_report(args, &report))?;
    context.out.result(&report, |r| r.text(&args.boot.expect))
}

fn write_report(args: &TestRestoreArgs, report: &TestRestoreReport) -> Result<()> {
    let Some(file) = &args.report else { return Ok(()) };
    let json = serde_json::to_string_pretty(report).or_failure("write the report as JSON")?;
    Ok(ogee_os::files::replace_file(file, &format!("{json}\n"), Some(0o600))?)
}

async fn test_restore(
    context: &Context,
    args: &TestRestoreArgs,
    report: &mut TestRestoreReport,
) -> Result<()> {
    let mut signals = StopSignals::listen()?;
    if args.boot.boot {
        args.boot.check().await?;
    }
    let (repo, index) = args.repo.find(context, &args.backup).await?;
    let name = if is_url(&args.repo.repo) { UNNAMED } else { &args.repo.repo }.to_owned();
    let repositories = Repositories::new([(name.clone(), args.repo.location(context).await?)]);
    report.describe(&index);
    let cluster = context.copying_cluster_with(repositories)?;
    // If the guest is to be booted, check its key now. The comparison before the boot needs no key,
    // and may take hours.
    if let Some(key) = index.wrapped_key().filter(|_| args.boot.boot) {
        cluster.keys().unlock(key).await.map_err(|e| crate::key::backup_locked(&index, e))?;
    }
    // Use a staging name, so that policies and site records leave the volume out.
    let path = staging_path(&format!("test-restore-{:016x}", rng::nonzero_u64()), None);
    let path = VolumePath::parse(&path).or_failure("name the volume")?;
    let trying = try_out(context, &cluster, (&path, &name), (&repo, &index), (args, report));
    let tried = unless_stopped(&mut signals, Box::pin(trying)).await;
    // Always remove: an interrupted create may have succeeded.
    let removed = tokio::select! {
        removed = remove(&cluster, &path) => removed,
        () = signals.wait() => Err(fail::failure(format!("second signal: the volume may be left; delete it: ogee volume rm {path} --force"))),
    };
    match (tried, removed) {
        (Err(e), Err(left)) => Err(e.with_advice(&left.chain())),
        (tried, removed) => tried.and(removed),
    }
}

/// Restores, checks and boots.
async fn try_out(
    context: &Context,
    cluster: &Cluster,
    (path, repository): (&VolumePath, &str),
    (repo, index): (&Repository, &Index),
    (args, report): (&TestRestoreArgs, &mut TestRestoreReport),
) -> Result<()> {
    let start = clock::now();
    let spec = VolumeSpec {
        path,
        suffix: "",
        size_bytes: volume_bytes_for(
            index.size_bytes,
            args.sector_size.unwrap_or(index.sector_bytes),
        ),
        pool: &args.pool,
        key: index.wrapped_key().cloned(),
        labels: Default::default(),
        sector_bytes: args.sector_size.unwrap_or(index.sector_bytes),
    };
    let backup = parent_of(index, repository, repo.as_of_unix_ms()).map_err(repo_failed)?;
    let created = create_on(cluster, &spec, backup).await?;
    // A concurrent `backup rm` may have checked for dependent volumes before ours existed. If so,
    // it left a record or a mark in the repository.
    repo.refuse_removed(index.id).await.map_err(repo_failed)?;
    let volume = open_stored(cluster, &created, OpenMode::ReadWrite { steal: false }).await?;
    report.restore_ms = elapsed_ms(start);
    report.sector_bytes = volume.info().sector_bytes;
    let start = clock::now();
    let progress = Progress::new("check", index.size_bytes, context.out.json);
    let advance = |bytes| progress.advance(bytes);
    let compared = Box::pin(compare(repo, index, &volume, args.sample, advance)).await;
    progress.finish();
    let compared = match compared {
        Err(error) if is_damage(&error) => {
            repo.mark_damaged(&index.key()).await;
            repo.report_loss(&index.key(), cluster.mds(), &args.repo.repo).await;
            return Err(transfer_failed(error).followed_by(&index.damage_advice()));
        }
        compared => compared.map_err(transfer_failed)?,
    };
    report.checked_bytes = compared.data_bytes;
    report.check_seconds = elapsed_seconds(start);
    if let Some(at) = compared.differs_at {
        let detail = format!("it differs in the block at byte {at}");
        return Err(fail::failure(format!("the volume does not match the backup: {detail}")));
    }
    close_volume(&volume).await?;
    if args.boot.boot {
        let disk = open_to_write(cluster, path).await?;
        let took = args.boot.run(&disk, &mut report.console).await?;
        report.boot_seconds = Some(milliseconds(took) / 1000.0);
        close_volume(&disk).await?;
    }
    Ok(())
}

/// Whether an error means that the backup is damaged. The volume is new, so any corruption that it
/// reports must come from the backup.
fn is_damage(error: &TransferError) -> bool {
    match error {
        TransferError::Repo(error) => error.kind == RepoErrorKind::Corrupt,
        TransferError::Volume(error) => error.kind == IoErrorKind::Corrupt,
        TransferError::Withdrawn => false,
    }
}

/// Deletes the volume if it exists, even if it is still attached.
async fn remove(cluster: &Cluster, path: &VolumePath) -> Result<()> {
    match delete_temporary(cluster, path.to_string()).await {
        Err(e) if e.kind != ogee_proto::MdsErrorKind::NotFound => {
            let error = call_failed(&format!("delete volume {path}"), &e);
            Err(error.with_advice(&format!(
                "the volume remains; delete it: ogee volume rm {path} --force"
            )))
        }
        _ => Ok(()),
    }
}
