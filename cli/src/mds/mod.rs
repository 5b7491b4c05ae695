//! `ogee admin mds`: manages the MDS nodes and their metadata.

mod metadata;

use self::metadata::RecoverArgs;
use crate::output::{counted, or_dash, span, table};
use crate::{Context, Result};
use clap::Subcommand;
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::mds as m;
use ogee_reports::status::MdsNodeView;
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee admin mds ls
  ogee admin mds rm 3                            # its machine is dead, or to be retired
  ogee admin mds backup /srv/backup/metadata
  ogee admin mds recover                         # when `ogee status` says so";

/// Commands about the nodes of the MDS.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MdsCommand {
    /// List the MDS nodes with their address, role and state
    #[command(after_help = "Example:\n  ogee admin mds ls --json\n\n\
        The leader and the voters form the Raft quorum. A learner has all metadata, and becomes\n\
        a voter when another voter is removed or lost.")]
    Ls,
    /// Remove a node permanently; its id is never reused
    #[command(after_help = "Example:\n  ogee admin mds rm 3\n\n\
        The command is refused if the remaining nodes would have no majority. The removed node's\n\
        process exits by itself.")]
    Rm {
        /// Node id; see: ogee admin mds ls
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        node: u32,
    },
    /// Write a copy of the metadata to a file while the cluster runs
    #[command(after_help = "Example:\n  ogee admin mds backup /srv/backup/ogee-metadata\n\n\
        Every chunkserver keeps a copy as well, at most seconds old; `ogee admin mds recover` finds them by itself.")]
    Backup {
        /// The file; an older copy of the same cluster is replaced
        file: PathBuf,
    },
    /// Rebuild the metadata from its newest copy and the chunkservers' state
    #[command(
        after_help = "Examples:\n  ogee admin mds recover --dry-run    # what would be recovered, and what not\n  ogee admin mds recover\n\n\
        Use this when `ogee status` reports that the metadata is lost or outdated. Guests keep\n\
        running during the recovery.\n\
        \nIf most MDS nodes are lost permanently, first stop the others. Then, on one of their hosts:\n  \
        mv -T /var/lib/ogee/mds /var/lib/ogee/mds.old\n  \
        ogee setup ADDRESS --new-mds --start\n\
        The guide has all steps: lost-hosts.md"
    )]
    Recover(RecoverArgs),
}

/// The STATE column of `admin mds ls`.
fn state(view: &MdsNodeView) -> String {
    match (view.role, view.up) {
        (m::MdsRole::Removed, _) => "-".to_owned(),
        (m::MdsRole::OlderCopy, _) => format!(
            "its disk is an older copy: ogee admin mds rm {}, then start it with an empty data_dir",
            view.id
        ),
        (_, true) => "up".to_owned(),
        (_, false) => format!("down for {}", span(view.silent_ms)),
    }
}

/// The short form for `ogee status`.
pub(crate) fn brief(view: &MdsNodeView) -> String {
    let notes = match (view.role, view.leader, view.up) {
        (_, true, _) => " (leader)".to_owned(),
        (role @ (m::MdsRole::Learner | m::MdsRole::Joining), _, true) => format!(" ({role})"),
        (_, _, true) => String::new(),
        (_, _, false) => format!(" (DOWN for {})", span(view.silent_ms)),
    };
    format!("{}{notes}", view.addr)
}

pub(crate) fn margin(may_fail: u32) -> String {
    match may_fail {
        0 => "no more may fail".to_owned(),
        n => format!("{n} more may fail"),
    }
}

pub(crate) async fn run(context: &Context, command: MdsCommand) -> Result<()> {
    match command {
        MdsCommand::Ls => list(context).await,
        MdsCommand::Backup { file } => metadata::backup(context, &file).await,
        MdsCommand::Recover(args) => metadata::recover(context, args).await,
        MdsCommand::Rm { node } => {
            let removed =
                context.mds()?.remove_mds_node(m::RemoveMdsNodeRequest { id: node }).await;
            removed.context(format!("remove MDS node {node}"))?;
            context.out.result(&serde_json::json!({"removed": node}), |_| {
                format!("removed MDS node {node}; its process exits by itself")
            })
        }
    }
}

async fn list(context: &Context) -> Result<()> {
    let reply = context.mds()?.list_mds_nodes().await.context("list MDS nodes")?;
    let margin = margin(reply.may_fail);
    let nodes: Vec<MdsNodeView> = reply.nodes.into_iter().map(MdsNodeView::from).collect();
    context.out.result(&nodes, |nodes| {
        let table = table(nodes)
            .column("NODE", |n| n.id)
            .column("ADDRESS", |n| &n.addr)
            .column("ROLE", |n| &n.role)
            .column("STATE", state)
            .column("BEHIND", |n| or_dash((n.role != m::MdsRole::Removed).then_some(n.behind)))
            .column("ENCRYPTED", |n| crate::cluster::encrypted_cell(n.encrypted));
        let present = nodes.iter().filter(|n| n.role != m::MdsRole::Removed).count();
        format!("{table}{}; {margin}", counted(present, "node"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_says_so() {
        let peer = |role: m::MdsRole, up, silent_ms| m::MdsPeer {
            id: 2,
            addr: "a:1".into(),
            leader: role == m::MdsRole::Leader,
            role: role.into(),
            up,
            silent_ms,
            behind: 0,
            encrypted: None,
        };
        let brief = |peer| brief(&MdsNodeView::from(peer));
        assert_eq!(brief(peer(m::MdsRole::Leader, true, 0)), "a:1 (leader)");
        assert_eq!(brief(peer(m::MdsRole::Voter, true, 10)), "a:1");
        assert_eq!(brief(peer(m::MdsRole::Learner, true, 10)), "a:1 (learner)");
        assert_eq!(brief(peer(m::MdsRole::Voter, false, 7000)), "a:1 (DOWN for 7s)");
    }
}
