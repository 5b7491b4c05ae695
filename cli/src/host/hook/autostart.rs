//! Starts the VMs of a host that has booted before its storage.
//!
//! libvirt tries each autostart domain once, one after the other, and serves nobody meanwhile. So
//! the hook gives up early, and leaves `ogee daemon start-later` behind. That process lives as long
//! as its marker, a file beside the sockets.
//!
//! Invariant: it waits only for a daemon or a cluster that is unavailable. Any other answer is
//! final, so it never outwaits another host's hold on a volume.

use super::{Hook, remove};
use crate::Result;
use crate::domain::tools::{uuid, virsh};
use crate::error::ErrorKind;
use crate::host::ControlArgs;
use clap::Args;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_common::owner::DiskId;
use ogee_host::HostError;
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::Request;
use ogee_os::files::try_lock;
use rustix::fs::{FlockOperation, Mode, OFlags};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a domain waits for the storage. That outlasts an election.
const TIME_LIMIT: Duration = Duration::from_secs(5);
/// Replaces `TIME_LIMIT` while another domain is already waiting, so that an outage does not block
/// libvirt for that long for every domain.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const MARKER_EXTENSION: &str = "start-later";
const PROMISE: &str = "the VM starts by itself when the storage is back";
/// While libvirt-guests.service starts the domains that it has stopped, they are in this file.
const RESUMED_GUESTS: &str = "/var/lib/libvirt/libvirt-guests";

#[derive(Debug, Clone, Args)]
pub(crate) struct StartLaterArgs {
    /// The domain's UUID
    #[arg(value_parser = uuid)]
    uuid: String,
    /// One of its disks
    disk: DiskId,
    /// Give up if the domain is no longer marked for autostart
    #[arg(long)]
    if_autostart: bool,
    #[command(flatten)]
    control: ControlArgs,
}

pub(super) fn is_outage(error: &HostError) -> bool {
    error.kind() == ErrorKind::Unavailable || matches!(error, HostError::AskDaemon { .. })
}

fn marker(folder: &Path, uuid: &str) -> PathBuf {
    folder.join(format!("{uuid}.{MARKER_EXTENSION}"))
}

pub(super) fn cancel(hook: &Hook<'_>) -> Result<()> {
    remove(&marker(hook.folder, &hook.domain.uuid)).map(drop)
}

/// Runs `attach`. If the storage is unavailable and the domain is being started at the host's boot,
/// this fails, but leaves a background process that starts the domain later.
pub(super) async fn now_or_later(
    hook: &Hook<'_>,
    attach: impl Future<Output = Result<()>>,
) -> Result<()> {
    let Hook { domain, folder, .. } = *hook;
    let Some((_, spec)) = domain.specs().next() else { return cancel(hook) };
    let marker = marker(folder, &domain.uuid);
    let is_waiting = marker.exists();
    let is_autostart = hook.args.domains.join(format!("autostart/{}.xml", domain.name)).exists();
    let is_resumed =
        std::fs::read_to_string(RESUMED_GUESTS).is_ok_and(|it| it.contains(&domain.uuid));
    if !(is_waiting || is_autostart || is_resumed) {
        return attach.await;
    }
    let mut files = std::fs::read_dir(folder).on_file("read", folder)?.flatten();
    let others_wait = files.any(|file| file.path().extension() == Some(MARKER_EXTENSION.as_ref()));
    let time_limit = if others_wait && !is_waiting { SHORT_TIMEOUT } else { TIME_LIMIT };
    let attached = async {
        probe(&hook.args.control, spec.disk, time_limit).await?;
        attach.await
    };
    match attached.await {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            if !is_waiting {
                File::create_new(&marker).on_file("create", &marker)?;
            }
            let disk = spec.disk.to_string();
            let mut words = vec!["start-later", &domain.uuid, &disk];
            words.extend(is_autostart.then_some("--if-autostart"));
            hook.in_background(&words)?;
            Err(error.followed_by(PROMISE))
        }
        done => cancel(hook).and(done),
    }
}

/// Succeeds if the MDS answers the daemon, whatever it says. Changes nothing.
async fn probe(control: &ControlArgs, disk: DiskId, time_limit: Duration) -> Result<()> {
    let request = Request::Resolve(disk.selector().to_string());
    match tokio::time::timeout(time_limit, ask(&control.control, request)).await {
        Err(_) => Err(fail::unavailable("the cluster does not answer; see: ogee status")),
        Ok(Err(error)) if is_outage(&error) => Err(fail::unavailable(error.chain())),
        Ok(_) => Ok(()),
    }
}

/// Starts the domain once the storage is available. Nobody reads this process's result, but libvirt
/// logs why a start has failed.
pub(crate) async fn start_later(args: &StartLaterArgs) -> Result<()> {
    let path = marker(&args.control.folder()?, &args.uuid);
    let marker = File::open(&path).on_file("open", &path)?;
    if !try_lock(&marker, &path)? {
        return Ok(());
    }
    let is_wanted = || marker.metadata().is_ok_and(|file| file.nlink() > 0);
    let queue_path = path.with_file_name("start-later.lock");
    let flags = OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    while is_wanted() {
        tokio::time::sleep(RETRY_PAUSE).await;
        // Start one domain at a time, as libvirt does, because the host daemon serves only a few
        // control connections at once.
        let turn = rustix::fs::open(&queue_path, flags, Mode::RUSR).or_failure("open the lock")?;
        rustix::fs::flock(&turn, FlockOperation::LockExclusive).or_failure("take the lock")?;
        // Set no time limit of our own. The daemon keeps working on a request that we abandon, so
        // retries would pile up there.
        if probe(&args.control, args.disk, Duration::MAX).await.is_err() {
            continue;
        }
        let mut list = vec!["list", "--all", "--uuid"];
        list.extend(args.if_autostart.then_some("--autostart"));
        let Ok(domains) = virsh(&list, "") else { continue };
        let must_wait = is_wanted()
            && domains.contains(&args.uuid)
            && virsh(&["start", &args.uuid], "").is_err_and(|e| e.chain().contains(PROMISE));
        if !must_wait && is_wanted() {
            remove(&path)?;
        }
    }
    Ok(())
}
