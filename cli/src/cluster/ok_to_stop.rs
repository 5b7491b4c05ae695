//! `ogee cluster ok-to-stop`: checks whether daemons can be stopped without stalling any guest.

use super::hosts::{Targets, named};
use crate::output::joined;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Args)]
#[command(mut_arg("targets", |arg| arg.required_unless_present("mds_node")))]
pub(crate) struct OkToStopArgs {
    #[command(flatten)]
    targets: Targets,
    /// MDS nodes to stop, beside those on the hosts; see: ogee mds ls
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u32).range(1..))]
    mds_node: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct OkToStopView {
    ok: bool,
    chunkservers: BTreeSet<u32>,
    mds: BTreeSet<u32>,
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
    let view = OkToStopView {
        ok: true,
        chunkservers: selection.chunkservers(),
        mds: nodes.copied().collect(),
    };
    let request = m::CheckStopRequest {
        chunkservers: selection.ids,
        mds_nodes: args.mds_node,
        hosts: selection.hosts.into_iter().map(|host| host.name).collect(),
    };
    let objections = mds.check_stop(request).await.context("check the stop")?.objections;
    if !objections.is_empty() {
        let text = format!(
            "do not stop {} now: {}; see: ogee status",
            view.subject(),
            objections.join("; ")
        );
        return Err(fail::conflict(text));
    }
    context.out.result(&view, |v| format!("ok: all guests are served without {}", v.subject()))
}
