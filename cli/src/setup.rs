//! `ogee setup`: writes a cluster host's configuration to `/etc/ogee`.

use crate::Result;
use crate::access::{how_to_join, invitation};
use crate::connect::Context;
use clap::Args;
use ogee_client::discovery::host_name;
use ogee_proto::net::Address;
use ogee_setup::{HostOptions, SetupReport, mds_on, set_up, start_command};
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee setup 10.0.0.1 --one-host --start             # a cluster on one host, in three folders
  ogee setup 10.0.0.1 --disk /srv/disk1 --start      # the first of several hosts
  ogee setup 10.0.0.2 --disk /srv/disk1 --token ogee1.AQ4xMC4w --start
  ogee setup 10.0.0.2 --disk /srv/disk2 --start      # one more disk in a host

It writes mds.toml, client.conf and a file for each disk in /etc/ogee. They are yours to edit; a
second run keeps them. Certificates go to /etc/ogee/tls. Each new host prints a token for the next;
so does ogee access invite storage.
Then make the pool, once: ogee pool create default

A reinstalled host joins again with a token, its old host name and its old disks. If it has made a
cluster of its own by mistake, first stop its units, and move /etc/ogee and /var/lib/ogee/mds away.
The guide has all steps: lost-hosts.md";

#[derive(Debug, Clone, Args)]
pub(crate) struct SetupArgs {
    /// The name or IP address at which other hosts reach this one
    #[arg(value_name = "ADDRESS", value_parser = mds_on)]
    address: Address,
    /// Mount point of a disk for Ogee, which gets its own chunkserver; may be repeated. If no disk
    /// is ever given, data is stored in folders under /var/lib/ogee
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,
    /// Join the cluster that made this token; - reads it from standard input. By default a new
    /// cluster is created
    #[arg(long, conflicts_with_all = ["one_host", "insecure"])]
    token: Option<String>,
    /// Most MDS nodes are lost for good: give this host a new, empty MDS for ogee mds recover
    #[arg(long, conflicts_with_all = ["token", "join"])]
    new_mds: bool,
    /// No TLS: whoever can connect may read and delete everything
    #[arg(long)]
    insecure: bool,
    /// Other hosts of the cluster, beyond those that a token names
    #[arg(long, value_name = "ADDRESS", value_parser = mds_on, value_delimiter = ',')]
    join: Vec<Address>,
    /// Keep all three replicas on this host: each disk is a separate zone
    #[arg(long, conflicts_with_all = ["join", "zone"])]
    one_host: bool,
    /// This host's fault domain, for example its rack; by default the host name
    #[arg(long, value_name = "NAME", value_parser = crate::names::plain)]
    zone: Option<String>,
    /// Start the daemons now and at each boot
    #[arg(long)]
    start: bool,
    /// Use this folder as the system root
    #[arg(long, value_name = "DIR", default_value = "/", hide = true, conflicts_with = "start")]
    root: PathBuf,
}

fn text(report: &SetupReport) -> String {
    let mut lines: Vec<String> =
        report.written.iter().map(|path| format!("wrote {path}")).collect();
    if lines.is_empty() {
        lines.push("the configuration is complete".to_owned());
    }
    if let Some(token) = &report.token {
        lines.push("one more host can join within an hour; keep this line secret:".to_owned());
        lines.push(how_to_join(ogee_proto::access::Role::Storage, token));
    }
    if !report.for_other_hosts.is_empty() {
        lines.push("tell the other hosts of this one; type on each its own line:".to_owned());
        lines.extend(report.for_other_hosts.iter().map(|command| format!("  {command}")));
    }
    let units = report.units.join(" ");
    lines.push(match (report.started, report.new_units) {
        (true, _) => format!("running: {units}"),
        (false, true) => format!("next: {}", start_command(&units)),
        (false, false) => format!("the units stay as they are: {units}"),
    });
    if report.new_mds {
        lines.push("let all hosts with old disks join; then type: ogee mds recover".to_owned());
    }
    lines.join("\n")
}

pub(crate) async fn run(context: &Context, args: SetupArgs) -> Result<()> {
    let invitation = args.token.as_deref().map(invitation).transpose()?;
    let report = set_up(HostOptions {
        address: args.address,
        host: host_name(),
        disks: &args.disks,
        join: &args.join,
        invitation: invitation.as_ref(),
        new_mds: args.new_mds,
        insecure: args.insecure,
        one_host: args.one_host,
        zone: args.zone,
        start: args.start,
        root: &args.root,
    })
    .await?;
    if !report.secure {
        context
            .out
            .warn("this cluster has no TLS: whoever can connect may read and delete everything");
    }
    context.out.result(&report, text)
}
