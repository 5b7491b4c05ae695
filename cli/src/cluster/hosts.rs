//! `ogee host`, and the arguments that name hosts or their chunkservers.

use super::{drain, maintenance};
use crate::output::{joined, or_dash, table};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_client::MdsClient;
use ogee_network::net::Address;
use ogee_proto::mds::StorageHost;
use ogee_reports::hosts::HostView;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HostCommand {
    /// List the storage hosts with their zones, daemons and maintenance
    #[command(after_help = "Example:\n  ogee host ls\n\nTo add a host, run this on it: ogee setup")]
    Ls,
    /// Show one storage host
    #[command(after_help = "Example:\n  ogee host show node2")]
    Show {
        /// Its name or address
        host: String,
    },
    /// Prepare a host for a reboot or a repair, and take it back afterwards
    #[command(subcommand, after_help = maintenance::EXAMPLES)]
    Maintenance(maintenance::MaintenanceCommand),
    /// Move all replicas off the disks of hosts, and give them no new ones
    #[command(
        alias = "out",
        after_help = "Example:\n  ogee host drain node2\n  ogee cluster moves --wait"
    )]
    Drain(HostNames),
    /// Return drained hosts to service
    #[command(alias = "in", after_help = "Example:\n  ogee host undrain node2")]
    Undrain(HostNames),
    /// Remove hosts that are drained and stopped
    #[command(after_help = "Example:\n  ogee host rm node2")]
    Rm(HostNames),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct HostNames {
    /// Names or addresses; see: ogee host ls
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
}

pub(crate) async fn run(context: &Context, command: HostCommand) -> Result<()> {
    let targets = |HostNames { hosts }| Targets { targets: vec![], host: hosts };
    match command {
        HostCommand::Ls => list(context, None).await,
        HostCommand::Show { host } => list(context, Some(&host)).await,
        HostCommand::Maintenance(command) => maintenance::run(context, command).await,
        HostCommand::Drain(names) => drain::set_out(context, targets(names), true).await,
        HostCommand::Undrain(names) => drain::set_out(context, targets(names), false).await,
        HostCommand::Rm(names) => drain::remove(context, targets(names)).await,
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Targets {
    /// Ids of chunkservers, or names or addresses of hosts; see: ogee host ls
    #[arg(value_name = "ID|HOST", required_unless_present = "host", value_delimiter = ',')]
    targets: Vec<String>,
    /// A host, even if its name is a number
    #[arg(long)]
    host: Vec<String>,
}

/// What [`Targets`] stand for.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The chunkservers that were named by id.
    pub(super) ids: Vec<u32>,
    pub(super) hosts: Vec<StorageHost>,
}

impl Selection {
    pub(super) fn chunkservers(&self) -> BTreeSet<u32> {
        self.hosts.iter().flat_map(|host| &host.chunkservers).chain(&self.ids).copied().collect()
    }
}

impl Targets {
    /// The chunkservers with these ids.
    pub(crate) fn disks(ids: &[u32]) -> Self {
        Self { targets: ids.iter().map(ToString::to_string).collect(), host: vec![] }
    }

    /// Resolves the targets. `of_name` looks a host up, and is [`named`] or [`only`].
    pub(super) async fn select<T: IntoIterator<Item = StorageHost>>(
        self,
        mds: &MdsClient,
        of_name: fn(&[StorageHost], &str) -> Result<T>,
    ) -> Result<Selection> {
        let mut selection = Selection::default();
        let mut names = self.host;
        for target in self.targets {
            match target.parse() {
                Ok(0) => return Err(fail::usage("ids begin at 1; see: ogee disk ls")),
                Ok(id) => selection.ids.push(id),
                Err(_) => names.push(target),
            }
        }
        if !names.is_empty() {
            let hosts = all(mds).await?;
            for name in names {
                selection.hosts.extend(of_name(&hosts, &name)?);
            }
        }
        Ok(selection)
    }
}

pub(super) async fn all(mds: &MdsClient) -> Result<Vec<StorageHost>> {
    Ok(mds.list_hosts().await.context("list hosts")?.hosts)
}

/// The host with this name, or else the hosts at the address that it stands for.
pub(super) fn named(hosts: &[StorageHost], name: &str) -> Result<Vec<StorageHost>> {
    if let Some(host) = hosts.iter().find(|host| host.name == name) {
        return Ok(vec![host.clone()]);
    }
    let addrs = Address::of_host(name, 0).and_then(|addr| addr.resolve()).unwrap_or_default();
    let is_there =
        |host: &&StorageHost| addrs.iter().any(|a| host.ips.contains(&a.ip().to_string()));
    let found: Vec<_> = hosts.iter().filter(is_there).cloned().collect();
    if found.is_empty() {
        let name = name.escape_debug();
        return Err(fail::not_found(format!("no chunkserver found on {name}; see: ogee host ls")));
    }
    Ok(found)
}

/// Like [`named`], for a command that changes something: it refuses an address of several hosts.
pub(super) fn only(hosts: &[StorageHost], name: &str) -> Result<[StorageHost; 1]> {
    named(hosts, name)?.try_into().map_err(|_| {
        fail::usage(format!("several hosts are at {name}; give a name from: ogee host ls"))
    })
}

/// `1h 30m`; with seconds only in the last minutes.
pub(super) fn time_left(seconds: u64) -> String {
    let rounded = if seconds < 120 { seconds } else { seconds.next_multiple_of(60) };
    humantime::format_duration(Duration::from_secs(rounded)).to_string()
}

async fn list(context: &Context, name: Option<&str>) -> Result<()> {
    let mut hosts = all(&*context.mds()?).await?;
    if let Some(name) = name {
        hosts = only(&hosts, name)?.into();
    }
    let hosts: Vec<_> = hosts.into_iter().map(HostView::from).collect();
    let mds_nodes = |host: &HostView| {
        let nodes = joined(&host.mds_nodes, ",") + if host.leads_mds { " (leader)" } else { "" };
        or_dash((!nodes.is_empty()).then_some(nodes))
    };
    context.out.one_or_all(&hosts, name.is_some(), |hosts| {
        table(hosts)
            .column("HOST", |h| &h.name)
            .column("ADDRESS", |h| h.ips.join(","))
            .column("ZONE", |h| h.zones.join(","))
            .column("DISKS", |h| h.chunkservers.len())
            .column("UP", |h| h.chunkservers_up)
            .column("OUT", |h| h.chunkservers_out)
            .column("LEADS", |h| h.leaders)
            .column("MDS NODE", mds_nodes)
            .column("ATTACHED", |h| h.attached_volumes)
            .column("MAINTENANCE", |h| {
                or_dash(h.maintenance_seconds_left.map(|s| time_left(s) + " left"))
            })
            .counted("host")
    })
}
