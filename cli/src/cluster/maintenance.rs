//! `ogee host maintenance`: prepares a host for being stopped, and returns it to service.

use super::hosts::{self, time_left};
use super::ok_to_stop::{RETRY_INTERVAL, SkippedChecks};
use crate::output::counted;
use crate::{Context, Result};
use clap::Subcommand;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::Poller;
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::clock::now;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_reports::hosts::HostView;
use std::time::Duration;

/// If no leader has moved for this long, the remaining ones have nowhere to go. The MDS retries a
/// failed transfer after 20 s.
const TIME_LIMIT: Duration = Duration::from_secs(45);
/// How long a refused start is repeated. The MDS relies on a client only after 6 s of reports, and
/// on a chunkserver after 10 s, so even a healthy cluster refuses just after one has appeared.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee host maintenance start node2 --for 2h     # then reboot or repair it
  ogee host maintenance end node2
  ogee host maintenance start --all              # then shut all hosts down
  ogee host ls                                # shows who is in maintenance";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Check that a host can stop safely, move its Raft leaders away, and postpone its rebuilds
    Start {
        /// Its name or address; see: ogee host ls
        #[arg(required_unless_present = "all")]
        host: Option<String>,
        /// Prepare a shutdown of the whole cluster, after which either of two hosts can start
        /// alone. Each host's maintenance ends when it starts again
        #[arg(long, conflicts_with = "host")]
        all: bool,
        /// When the maintenance ends by itself, at most 7d. Repeat the command for more time
        #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = seconds)]
        seconds: u64,
        #[command(flatten)]
        skip: SkippedChecks,
    },
    /// End a host's maintenance, so that it can hold Raft leaders again
    End {
        /// Its name or address
        #[arg(required_unless_present = "all")]
        host: Option<String>,
        /// End the maintenance of all hosts, which cancels a shutdown
        #[arg(long, conflicts_with = "host")]
        all: bool,
    },
}

/// Parses a duration, which must have a unit, because a bare number would mean hours to some users
/// and seconds to others.
fn seconds(text: &str) -> Result<u64, &'static str> {
    humantime::parse_duration(text)
        .map(|time| time.as_secs())
        .map_err(|_| "expected a time such as 30m or 2h")
}

pub(crate) async fn run(context: &Context, command: MaintenanceCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        MaintenanceCommand::Start { host: None, seconds, skip, .. } => {
            let request = m::BeginShutdownRequest { seconds, skip: skip.to_wire() };
            let hosts = mds.begin_shutdown(request).await.context("prepare the shutdown")?.hosts;
            context.out.result(&Vec::from_iter(hosts.into_iter().map(HostView::from)), |_| {
                format!(
                    "shut all hosts down within {}, in any order; each is in service again when it \
                     starts\nto cancel: ogee host maintenance end --all",
                    time_left(seconds)
                )
            })
        }
        MaintenanceCommand::Start { host: Some(host), seconds, skip, .. } => {
            let host = find(&mds, &host).await?.name;
            let request = m::BeginMaintenanceRequest { host, seconds, skip: skip.to_wire() };
            start(context, &mds, request).await
        }
        MaintenanceCommand::End { host: None, .. } => {
            let mut hosts = vec![];
            for host in hosts::all(&mds).await? {
                hosts.push(end(context, &mds, host).await?);
            }
            context.out.result(&hosts, |_| "all hosts are in service".to_owned())
        }
        MaintenanceCommand::End { host: Some(host), .. } => {
            let host = end(context, &mds, find(&mds, &host).await?).await?;
            context.out.result(&host, |host| format!("{} is in service", host.name))
        }
    }
}

async fn end(context: &Context, mds: &MdsClient, host: m::StorageHost) -> Result<HostView> {
    let request = m::EndMaintenanceRequest { host: host.name };
    let host = mds.end_maintenance(request).await.context("end the maintenance")?;
    if (host.chunkservers_up as usize) < host.chunkservers.len() {
        let name = &host.name;
        context
            .out
            .warn(&format!("not all disks of {name} are up, so a rebuild may begin: ogee status"));
    }
    Ok(host.into())
}

async fn find(mds: &MdsClient, name: &str) -> Result<m::StorageHost> {
    hosts::only(&hosts::all(mds).await?, name).map(|[host]| host)
}

async fn start(
    context: &Context,
    mds: &MdsClient,
    request: m::BeginMaintenanceRequest,
) -> Result<()> {
    let stop = m::CheckStopRequest {
        hosts: vec![request.host.clone()],
        skip: request.skip.clone(),
        ..Default::default()
    };
    let mut host = begin(context, mds, request, &stop).await.context("start the maintenance")?;
    let mut verdict = "";
    if host.chunkservers_up > 0 {
        host = wait_until_idle(context, mds, host, stop).await?;
        verdict = ", and may stop now";
    }
    if host.attached_volumes > 0 {
        let volumes = counted(host.attached_volumes, "volume");
        context.out.warn(&format!(
            "it has {volumes} attached; migrate or stop their guests first: ogee volume ls"
        ));
    }
    context.out.result(
        &HostView::from(host),
        |HostView { name, maintenance_seconds_left, .. }| {
            let left = time_left(maintenance_seconds_left.unwrap_or(0));
            format!(
                "{name} is in maintenance for {left}{verdict}\n\
             afterwards: ogee host maintenance end {name}"
            )
        },
    )
}

/// Begins the maintenance. After a refusal, tries again for [`SETTLE_LIMIT`] unless waiting cannot
/// help. The MDS makes all of its checks at each attempt.
async fn begin(
    context: &Context,
    mds: &MdsClient,
    request: m::BeginMaintenanceRequest,
    stop: &m::CheckStopRequest,
) -> Result<m::StorageHost, MdsCallError> {
    let refusal = match mds.begin_maintenance(request.clone()).await {
        Err(error) if error.kind == MdsErrorKind::InUse => error,
        result => return result,
    };
    // The refusal is only text, so ask which checks fail.
    let reply = mds.check_stop(stop.clone()).await?;
    if reply.is_final() {
        return Err(refusal);
    }
    if !reply.objections.is_empty() {
        context.out.warn(&format!("waiting, because {}", reply.objections.join("; ")));
    }
    let deadline = now() + SETTLE_LIMIT;
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        match mds.begin_maintenance(request.clone()).await {
            Err(error) if error.kind == MdsErrorKind::InUse && now() < deadline => {}
            result => return result,
        }
    }
}

/// Waits until the leaders have left the host, and checks again that it may stop. The check is
/// repeated, because a new MDS leader needs time before it can agree.
async fn wait_until_idle(
    context: &Context,
    mds: &MdsClient,
    mut host: m::StorageHost,
    stop: m::CheckStopRequest,
) -> Result<m::StorageHost> {
    let name = host.name.clone();
    let nodes = mds.list_mds_nodes().await.context("list the MDS nodes")?.nodes;
    let mds_can_move = nodes
        .iter()
        .any(|node| node.role() == m::MdsRole::Voter && !host.mds_nodes.contains(&node.id));
    let leads = |host: &m::StorageHost| host.leaders + u32::from(host.leads_mds && mds_can_move);
    let mut deadline = now() + TIME_LIMIT;
    let mut poller = Poller::default();
    loop {
        let is_late = now() >= deadline;
        // This becomes `Some`, with the MDS's warnings, once the MDS agrees that the host may stop.
        let mut warnings = None;
        if leads(&host) == 0 || is_late {
            let reply = mds.check_stop(stop.clone()).await.context("check the stop")?;
            if reply.objections.is_empty() {
                warnings = Some(reply.warnings);
            } else if is_late || reply.is_final() {
                return Err(fail::conflict(format!(
                    "{name} is in maintenance, but do not stop it now: {}",
                    reply.refusal()
                )));
            }
        }
        let before = std::mem::replace(&mut host, find(mds, &name).await?);
        if host.maintenance_seconds_left.is_none() {
            return Err(fail::conflict(format!(
                "the maintenance of {name} has ended already; start it with a longer --for"
            )));
        }
        if let Some(warnings) = warnings.filter(|_| leads(&host) == 0 || is_late) {
            warnings.iter().for_each(|warning| context.out.warn(warning));
            if leads(&host) > 0 {
                context.out.warn("some leaders could not move, so its stop causes a short pause");
            }
            return Ok(host);
        }
        if leads(&host) < leads(&before) {
            deadline = now() + TIME_LIMIT;
        }
        poller.pause().await;
    }
}
