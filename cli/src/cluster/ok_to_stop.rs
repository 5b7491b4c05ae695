//! `ogee cluster ok-to-stop`: checks whether daemons can be stopped without stalling any guest.

use super::hosts::{Targets, named};
use crate::output::joined;
use crate::{Context, Result};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_common::clock::now;
use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
#[command(mut_arg("targets", |arg| arg.required_unless_present("mds_node")))]
pub(crate) struct OkToStopArgs {
    #[command(flatten)]
    targets: Targets,
    /// MDS nodes to stop, beside those on the hosts; see: ogee admin mds ls
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    mds_node: Vec<u32>,
    /// Retry for up to this long, such as 1h. The check fails at once if waiting cannot help
    #[arg(long = "timeout", value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    skip: SkippedChecks,
}

/// The option that overrides checks before a stop.
#[derive(Debug, Clone, Args)]
pub(crate) struct SkippedChecks {
    /// Override this check, although IO may then pause; all other checks still apply
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = stop_check())]
    skip: Vec<m::StopCheck>,
}

fn stop_check() -> impl TypedValueParser<Value = m::StopCheck> {
    PossibleValuesParser::new(m::StopCheck::ALL.iter().map(|check| check.as_str()))
        .map(|word| m::StopCheck::parse(&word).unwrap_or_default())
}

impl SkippedChecks {
    pub(super) fn to_wire(&self) -> Vec<i32> {
        self.skip.iter().copied().map(i32::from).collect()
    }
}

#[derive(Debug, Serialize)]
struct OkToStopView {
    ok: bool,
    chunkservers: BTreeSet<u32>,
    mds: BTreeSet<u32>,
    /// The objections that were skipped or accepted.
    warnings: Vec<String>,
}

impl OkToStopView {
    fn subject(&self) -> String {
        let named = [("chunkserver", &self.chunkservers), ("MDS node", &self.mds)];
        let parts = named.iter().filter(|(_, ids)| !ids.is_empty());
        joined(parts.map(|(what, ids)| format!("{what} {}", joined(*ids, ", "))), " and ")
    }
}

/// Fails with `Conflict` if stopping is unsafe.
pub(super) async fn run(context: &Context, args: OkToStopArgs) -> Result<()> {
    let mds = context.mds()?;
    let selection = args.targets.select(&mds, named).await?;
    let nodes = selection.hosts.iter().flat_map(|host| &host.mds_nodes).chain(&args.mds_node);
    let mut view = OkToStopView {
        ok: true,
        chunkservers: selection.chunkservers(),
        mds: nodes.copied().collect(),
        warnings: vec![],
    };
    let request = m::CheckStopRequest {
        chunkservers: selection.ids,
        mds_nodes: args.mds_node,
        hosts: selection.hosts.into_iter().map(|host| host.name).collect(),
        skip: args.skip.to_wire(),
    };
    let began = now();
    let may_wait = || args.wait.is_some_and(|limit| began.elapsed() < limit);
    let mut shown = vec![];
    view.warnings = loop {
        let reply = match mds.check_stop(request.clone()).await {
            // Retry, because the daemon that was restarted just before may have been the MDS
            // leader.
            Err(error) if error.kind.passes() && may_wait() => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            reply => reply.context("check the stop")?,
        };
        if reply.objections.is_empty() {
            break reply.warnings;
        }
        if reply.is_final() || !may_wait() {
            let text = format!("do not stop {} now: {}", view.subject(), reply.refusal());
            return Err(fail::conflict(text));
        }
        if shown != reply.failed {
            context.out.warn(&format!("waiting, because {}", reply.objections.join("; ")));
            shown = reply.failed;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    view.warnings.iter().for_each(|warning| context.out.warn(warning));
    context.out.result(&view, |view| match view.warnings.is_empty() {
        true => format!("ok: all guests are served without {}", view.subject()),
        false => format!("ok: {} may stop, but IO may pause", view.subject()),
    })
}
