//! Waits until a dev cluster serves: the MDS has a leader, every chunkserver reports, a pool
//! exists, every copyset has a leader, and snapclone and the gateways report.
//!
//! The conditions are polled until a deadline. If a newly started daemon exits, the wait fails with
//! the last line of its log.

use super::layout::{DaemonSpec, Role};
use super::ports;
use super::process::{self, last_log_line};
use crate::{Result, UpRequest};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock::{Instant, now};
use ogee_common::limits::REPLICAS_DEFAULT;
use ogee_os::process::ProcessHandle;
use ogee_proto::{MdsErrorKind, mds as m};
use std::process::Child;
use std::time::Duration;

const POOL: &str = "default";
/// How long to wait for a daemon's port to become free. If it is still in use then, it belongs to
/// another process.
const PORT_LIMIT: Duration = Duration::from_secs(5);
const LEADER: &str = "a leader of the MDS";
const POLL: Duration = Duration::from_millis(50);

/// A daemon of the cluster.
#[derive(Debug)]
pub struct Member {
    /// Its name, address and folder.
    pub spec: DaemonSpec,
    /// Whether a chunkserver with an empty folder starts as a new one.
    pub on_new_disk: bool,
    pub(crate) process: Process,
}

/// How a daemon was started.
#[derive(Debug)]
pub(crate) enum Process {
    /// It was already running. It may just have been killed and be about to exit.
    Found(ProcessHandle),
    /// This command started it at the given time.
    Started(Child, Instant),
}

impl Member {
    /// Finds the daemon, or starts it.
    pub(crate) async fn ensure(spec: DaemonSpec, on_new_disk: bool) -> Result<Self> {
        if let Some(running) = process::find(&spec) {
            return Ok(Self { spec, on_new_disk, process: Process::Found(running) });
        }
        ports::wait_free(&spec.name, spec.addr, PORT_LIMIT).await?;
        let at = now();
        let child = process::start(&spec, on_new_disk)?;
        Ok(Self { spec, on_new_disk, process: Process::Started(child, at) })
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        match &self.process {
            Process::Found(running) => running.pid,
            Process::Started(child, _) => child.id(),
        }
    }

    /// When this command started it, if it did.
    pub const fn started(&self) -> Option<Instant> {
        match &self.process {
            Process::Found(_) => None,
            Process::Started(_, at) => Some(*at),
        }
    }
}

/// How far a cluster has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The MDS knows the chunkservers that were started so far.
    Registered,
    Serving,
}

/// Waits for the goal. Fails if a daemon exits, or with `Unavailable` at the deadline;
/// that message names the unmet condition.
pub(crate) async fn wait(
    mds: &MdsClient,
    members: &mut [Member],
    warn: &dyn Fn(&str),
    request: &UpRequest,
    goal: Goal,
) -> Result<()> {
    // With 0 copysets the MDS chooses.
    let copysets = request.copysets.unwrap_or(0);
    let limit = request.timeout;
    let deadline = now() + limit;
    let mut missing = "an answer from the MDS".to_owned();
    loop {
        let look = look_while_alive(mds, members, warn, copysets, goal);
        let Ok(found) = tokio::time::timeout_at(deadline, look).await else { break };
        let Some(still) = found? else { return Ok(()) };
        missing = still;
        tokio::time::sleep(POLL).await;
    }
    let root = members.first().and_then(|m| m.spec.dir.parent());
    let logs = root.map(|root| root.display().to_string()).unwrap_or_default();
    let late = format!("the cluster is not ready after {} s", limit.as_secs());
    let text = format!("{late}: still waiting for {missing}; see the logs {logs}/*/log");
    Err(fail::unavailable(text))
}

/// Checks once, but aborts if a daemon exits: a call to a dead MDS would take long to fail.
async fn look_while_alive(
    mds: &MdsClient,
    members: &mut [Member],
    warn: &dyn Fn(&str),
    copysets: u32,
    goal: Goal,
) -> Result<Option<String>> {
    // Check the daemons at least once, because `look` may always finish before the first poll.
    if let Some(again) = revive(members).await? {
        return Ok(Some(again));
    }
    // Copy what `look` needs, because `revive` borrows the members at the same time.
    let chunkservers: Vec<ExpectedChunkserver> =
        members.iter().filter_map(ExpectedChunkserver::of).collect();
    let has_snapclone = members.iter().any(|member| member.spec.role == Role::Snapclone);
    let specs = members.iter().map(|member| &member.spec);
    let gateways: Vec<_> = specs.filter(|spec| spec.role == Role::NvmeGateway).cloned().collect();
    let look = async {
        let mut missing = look(mds, &chunkservers, warn, copysets, goal).await?;
        if missing.is_none() && has_snapclone {
            missing = look_for_snapclone(mds).await?;
        }
        if missing.is_none() && !gateways.is_empty() {
            return look_for_gateways(mds, &gateways).await;
        }
        Ok(missing)
    };
    tokio::pin!(look);
    loop {
        tokio::select! {
            found = &mut look => return found,
            () = tokio::time::sleep(POLL) => {
                if let Some(again) = revive(members).await? {
                    return Ok(Some(again));
                }
            }
        }
    }
}

/// Restarts a daemon that was found running and has since exited, and returns what to wait for.
/// Fails if a daemon that this command started has exited.
async fn revive(members: &mut [Member]) -> Result<Option<String>> {
    for member in members {
        match &mut member.process {
            Process::Found(running) if running.has_ended() => {
                *member = Member::ensure(member.spec.clone(), member.on_new_disk).await?;
                return Ok(Some(format!("the start of {}", member.spec.name)));
            }
            Process::Found(_) => {}
            Process::Started(child, _) => {
                if let Ok(Some(status)) = child.try_wait() {
                    let name = &member.spec.name;
                    let line = last_log_line(&member.spec);
                    let log = member.spec.log();
                    let text =
                        format!("{name} exited with {status}: {line} (see {})", log.display());
                    return Err(fail::failure(text));
                }
            }
        }
    }
    Ok(None)
}

/// A chunkserver that must report.
#[derive(Debug, Clone)]
struct ExpectedChunkserver {
    name: String,
    addr: String,
    started: Option<Instant>,
}

impl ExpectedChunkserver {
    fn of(member: &Member) -> Option<Self> {
        let spec = &member.spec;
        let started = member.started();
        let name = spec.name.clone();
        let addr = spec.addr.to_string();
        (spec.role == Role::Chunkserver).then_some(Self { name, addr, started })
    }

    /// Whether the MDS has heard from this chunkserver since we started it, and not only from an
    /// earlier process at the same address.
    fn is_up(&self, known: &[m::Chunkserver]) -> bool {
        let heard = |c: &m::Chunkserver| {
            let silent = Duration::from_millis(c.silent_ms);
            c.state() == m::ChunkserverState::Up
                && self.started.is_none_or(|at| silent < now().duration_since(at))
        };
        known.iter().any(|c| c.addr == self.addr && heard(c))
    }
}

/// Returns the first unmet condition, or `None` if the cluster serves.
async fn look(
    mds: &MdsClient,
    chunkservers: &[ExpectedChunkserver],
    warn: &dyn Fn(&str),
    copysets: u32,
    goal: Goal,
) -> Result<Option<String>> {
    if mds.cluster_status().await.is_ok_and(|status| status.outdated_by != 0) {
        let text = "the metadata is older than the cluster; running guests continue, and everything else waits for: ogee admin mds recover";
        return Err(fail::unavailable(text));
    }
    let Some(known) = answer(mds.list_chunkservers().await, "list chunkservers")? else {
        return Ok(Some(LEADER.to_owned()));
    };
    if goal == Goal::Registered {
        let absent =
            chunkservers.iter().find(|c| known.chunkservers.iter().all(|k| k.addr != c.addr));
        return Ok(absent.map(|absent| format!("a report from {}", absent.name)));
    }
    if let Some(silent) = chunkservers.iter().find(|c| !c.is_up(&known.chunkservers)) {
        return Ok(Some(format!("a report from {}", silent.name)));
    }
    if let Some(missing) = ensure_pool(mds, chunkservers.len(), warn, copysets).await? {
        return Ok(Some(missing));
    }
    let Some(status) = answer(mds.cluster_status().await, "cluster status")? else {
        return Ok(Some(LEADER.to_owned()));
    };
    // Wait for the followers of a new cluster too. They report half a second after the leaders, and
    // `ogee status` would list them as a problem until then.
    if status.replicas_stuck > 0 && status.volumes == 0 {
        return Ok(Some("the followers of copysets".to_owned()));
    }
    let led = status.copysets_with_leader;
    let all = status.copysets;
    Ok((led < all || all == 0).then(|| format!("leaders of copysets ({led} of {all})")))
}

async fn look_for_snapclone(mds: &MdsClient) -> Result<Option<String>> {
    let known = answer(mds.list_peers().await, "list snapclones")?.unwrap_or_default();
    Ok(known.listeners.is_empty().then(|| "a report from snapclone".to_owned()))
}

async fn look_for_gateways(mds: &MdsClient, gateways: &[DaemonSpec]) -> Result<Option<String>> {
    let known = answer(mds.list_nvme_gateways().await, "list gateways")?.unwrap_or_default();
    // Also check that the gateway accepts connections, because the MDS may still list it as up from
    // before a restart.
    let is_up = |spec: &DaemonSpec| {
        known.gateways.iter().any(|gateway| gateway.up && gateway.name == spec.name)
            && std::net::TcpStream::connect_timeout(&spec.addr, POLL).is_ok()
    };
    Ok(gateways.iter().find(|spec| !is_up(spec)).map(|spec| format!("a report from {}", spec.name)))
}

async fn ensure_pool(
    mds: &MdsClient,
    chunkservers: usize,
    warn: &dyn Fn(&str),
    copysets: u32,
) -> Result<Option<String>> {
    let Some(list) = answer(mds.list_pools().await, "list pools")? else {
        return Ok(Some(LEADER.to_owned()));
    };
    if let Some(pool) = list.pools.iter().find(|p| p.name == POOL && p.copysets > 0) {
        if copysets != 0 && copysets != pool.copysets {
            return Err(fail::conflict(format!(
                "it has {} copysets; omit --copysets, and see: ogee pool set --help",
                pool.copysets
            )));
        }
        return Ok(None);
    }
    let replicas = u32::try_from(chunkservers).unwrap_or(u32::MAX).min(REPLICAS_DEFAULT);
    if replicas == 1 {
        warn("one chunkserver keeps one copy of the data, which survives no failure");
    }
    let request = m::CreatePoolRequest { name: POOL.to_owned(), replicas, copysets };
    match mds.create_pool(request).await {
        Ok(_) => Ok(None),
        Err(e) if e.kind == MdsErrorKind::AlreadyExists => Ok(None),
        Err(e) if e.kind == MdsErrorKind::Unavailable => Ok(Some("the pool".to_owned())),
        Err(e) => Err(e).context(format!("create pool {POOL}")),
    }
}

/// The reply to a call, or `None` while the MDS has no leader.
fn answer<T>(reply: Result<T, MdsCallError>, action: &str) -> Result<Option<T>> {
    match reply {
        Err(e) if e.kind == MdsErrorKind::Unavailable => Ok(None),
        reply => reply.map(Some).context(action),
    }
}
