//! `ogee setup`: writes a cluster host's configuration to `/etc/ogee`.

use crate::Result;
use crate::access::{how_to_join, invitation};
use crate::connect::Context;
use clap::Args;
use ogee_cli_support::fail;
use ogee_client::discovery::host_name;
use ogee_network::net::Address;
use ogee_setup::{
    HostOptions, SetupReport, change_client, mds_on, nvme_address, nvme_start_command, remove_disk,
    set_nvme_gateway, set_up, start_command,
};
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee setup 10.0.0.1 --one-host --start             # a cluster on one host, in three folders
  ogee setup 10.0.0.1 --disk /dev/sdb --start        # the first of several hosts
  ogee setup 10.0.0.2 --disk /dev/sdb --token ogee1.AQ4xMC4w --start
  ogee setup 10.0.0.3 --arbiter --token ogee1.AQ4xMC4w --start   # beside only two storage hosts

Later, on a host that is set up (the guide has all steps: hosts.md):
  ogee disk add /dev/sdc                             # one more disk; see: ogee disk --help
  ogee setup --disk /srv/hdd1 --pool slow --start    # give a disk to another pool
  ogee setup --remove-disk /srv/disk2                # before you move it to another host
  ogee setup --nvme-gateway 10.0.0.1 --start         # serve NVMe/TCP; see: ogee nvme --help
  ogee setup --zone rack1 --start
  ogee setup 10.1.0.2 --change-address --start

It writes mds.toml, client.conf and a file for each disk in /etc/ogee. They are yours to edit; a
second run keeps them. Certificates go to /etc/ogee/tls. Each new host prints a token for the next;
so does ogee access invite storage.
Then make the pool, once: ogee pool create default
With two storage hosts and an arbiter, add --replicas 2. The guide has all steps: two-hosts.md

A reinstalled host joins again with a token, its old host name and its old disks. If it has made a
cluster of its own by mistake, first stop its units, and move /etc/ogee and /var/lib/ogee/mds away.
The guide has all steps: lost-hosts.md";

const FOR_SERVERS: [&str; 9] = [
    "disks",
    "pool",
    "token",
    "new_mds",
    "insecure",
    "one_host",
    "arbiter",
    "zone",
    "change_address",
];
const FOR_CLIENTS: [&str; 4] = ["join", "metrics", "no_metrics", "client"];
/// These units read `client.conf` only when they start. Guests continue during a reload.
const RELOAD_CLIENTS: &str = "once `ogee status` answers: systemctl try-reload-or-restart \
    ogee-host ogee-snapclone ogee-console";

#[derive(Debug, Clone, Args)]
pub(crate) struct SetupArgs {
    /// The name or IP address at which other hosts reach this one; needed only the first time
    #[arg(value_name = "ADDRESS", value_parser = mds_on)]
    address: Option<Address>,
    /// A disk for Ogee, which gets its own chunkservers: an empty block device to format and mount,
    /// or a mount point; may be repeated. If no disk is ever given, data is stored in folders under
    /// /var/lib/ogee
    #[arg(long = "disk", value_name = "DEVICE|FOLDER")]
    disks: Vec<PathBuf>,
    /// Erase what is on these devices, unless one is in use or a cluster still needs it
    #[arg(long, requires = "disks")]
    wipe: bool,
    /// Divide a drive among this many chunkservers, because each uses only one core. By default an
    /// NVMe drive gets up to 4, depending on the host's cores and memory, and any other drive gets
    /// 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    #[arg(requires = "disks", conflicts_with = "one_host")]
    chunkservers: Option<u16>,
    /// The pool of these disks; by default the one that they were in, or `default`
    #[arg(long, value_name = "POOL", value_parser = crate::names::plain, requires = "disks")]
    pool: Option<String>,
    /// Stop this disk's chunkserver permanently and remove its configuration file. The data is kept
    #[arg(long, value_name = "DIR", conflicts_with_all = FOR_SERVERS)]
    #[arg(conflicts_with_all = FOR_CLIENTS, conflicts_with = "start")]
    remove_disk: Option<PathBuf>,
    /// Let ogee-host serve NVMe/TCP at this address, on a host that is set up or has joined; the
    /// default port is 4420. That traffic is not encrypted
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = nvme_address)]
    #[arg(conflicts_with_all = FOR_SERVERS, conflicts_with_all = FOR_CLIENTS)]
    #[arg(conflicts_with_all = ["address", "remove_disk"])]
    nvme_gateway: Option<SocketAddr>,
    /// Undo --nvme-gateway
    #[arg(long, conflicts_with_all = FOR_SERVERS, conflicts_with_all = FOR_CLIENTS)]
    #[arg(conflicts_with_all = ["address", "remove_disk", "nvme_gateway"])]
    no_nvme_gateway: bool,
    /// Let ogee-host and ogee-snapclone serve Prometheus metrics at ADDRESS. For the storage
    /// daemons, see: ogee cluster metrics
    #[arg(long, conflicts_with = "no_metrics")]
    metrics: bool,
    /// Undo --metrics
    #[arg(long)]
    no_metrics: bool,
    /// Move this host's daemons to ADDRESS. If all hosts move at once, name the others with --join
    #[arg(long, requires = "address", conflicts_with = "token")]
    change_address: bool,
    /// Change only client.conf: the metrics, or with --join the cluster's addresses
    #[arg(long, conflicts_with_all = FOR_SERVERS, conflicts_with = "start")]
    client: bool,
    /// Join the cluster that made this token; - reads it from standard input. By default a new
    /// cluster is created
    #[arg(long, conflicts_with_all = ["one_host", "insecure"])]
    token: Option<String>,
    /// Give this host a new, empty MDS node for ogee admin mds recover, after most MDS nodes have
    /// been lost permanently
    #[arg(long, conflicts_with_all = ["token", "join"])]
    new_mds: bool,
    /// Disable TLS, so that anyone who can connect can read and delete everything
    #[arg(long)]
    insecure: bool,
    /// Other hosts of the cluster, beyond those that a token names
    #[arg(long, value_name = "ADDRESS", value_parser = mds_on, value_delimiter = ',')]
    join: Vec<Address>,
    /// Keep all three replicas on this host: each disk is a separate zone
    #[arg(long, conflicts_with_all = ["join", "zone"])]
    one_host: bool,
    /// Make this the small third machine beside two storage hosts: it stores only metadata, and
    /// lets either of them continue alone
    #[arg(long, conflicts_with_all = ["disks", "one_host", "zone", "new_mds"])]
    arbiter: bool,
    /// Run the web console on this host too, or renew its certificate. The first host has one anyway
    #[arg(long, conflicts_with_all = ["client", "remove_disk", "nvme_gateway", "no_nvme_gateway"])]
    console: bool,
    /// This host's fault domain, for example its rack; by default the host name
    #[arg(long, value_name = "ZONE", value_parser = crate::names::plain)]
    zone: Option<String>,
    /// Start the daemons now and at each boot. Daemons whose settings changed are restarted if that
    /// does not stall guest IO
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
    let restarts = report.restarts.join(" ");
    if !restarts.is_empty() {
        lines.push(match report.started {
            true => format!("restarted: {restarts}"),
            false => format!(
                "next, if `ogee cluster ok-to-stop HOST` agrees: systemctl restart {restarts}"
            ),
        });
    }
    let units = crate::output::joined(
        report.units.iter().filter(|unit| !report.failed.contains(unit)),
        " ",
    );
    if report.started {
        lines.push(format!("running: {units}"));
    } else if report.new_units {
        lines.push(format!("next: {}", start_command(&units)));
    } else if restarts.is_empty() {
        lines.push(format!("the units stay as they are: {units}"));
    }
    if !restarts.is_empty() && report.written.iter().any(|path| path.ends_with("/client.conf")) {
        lines.push(RELOAD_CLIENTS.to_owned());
    }
    if report.console {
        lines.push("for a link that signs you in to the web console: ogee access login".to_owned());
    }
    if report.new_mds {
        lines
            .push("let all hosts with old disks join; then run: ogee admin mds recover".to_owned());
    }
    lines.join("\n")
}

fn nvme_gateway(context: &Context, args: &SetupArgs) -> Result<()> {
    let listen = args.nvme_gateway;
    let file = set_nvme_gateway(&args.root, listen, args.start)?.display().to_string();
    let mut lines = vec![format!("wrote {file}")];
    if !args.start {
        lines.push(format!("next: {}", nvme_start_command(listen.is_some())));
    }
    lines.push(match listen {
        Some(listen) => format!("{listen} then appears in: ogee nvme gateway ls"),
        None => "once `ogee nvme gateway ls` shows it as down: ogee nvme gateway rm NAME".into(),
    });
    let view = json!({"written": [file], "nvme_gateway": listen, "started": args.start});
    context.out.result(&view, |_| lines.join("\n"))
}

pub(crate) async fn run(context: &Context, args: SetupArgs) -> Result<()> {
    if args.nvme_gateway.is_some() || args.no_nvme_gateway {
        return nvme_gateway(context, &args);
    }
    if let Some(dir) = &args.remove_disk {
        let file = remove_disk(&args.root, dir).await?.display().to_string();
        let kept = dir.display();
        let text = format!("removed {file}; the data in {kept} stays");
        return context.out.result(&json!({"removed": file}), |_| text);
    }
    let metrics = (args.metrics || args.no_metrics).then_some(args.metrics);
    if args.client {
        let file = change_client(&args.root, &args.join, args.address.as_ref(), metrics)?
            .display()
            .to_string();
        return context
            .out
            .result(&json!({"written": [file]}), |_| format!("wrote {file}\n{RELOAD_CLIENTS}"));
    }
    if metrics.is_some() {
        return Err(fail::usage(
            "for the storage daemons, run: ogee cluster metrics on (or off); for ogee-host and \
             ogee-snapclone, add --client",
        ));
    }
    let invitation = args.token.as_deref().map(invitation).transpose()?;
    let report = set_up(HostOptions {
        address: args.address,
        host: host_name(),
        disks: &args.disks,
        wipe: args.wipe,
        chunkservers: args.chunkservers,
        join: &args.join,
        invitation: invitation.as_ref(),
        new_mds: args.new_mds,
        insecure: args.insecure,
        one_host: args.one_host,
        arbiter: args.arbiter,
        console: args.console,
        zone: args.zone,
        pool: args.pool,
        changes_address: args.change_address,
        start: args.start,
        root: &args.root,
    })
    .await?;
    for at in report.disks.iter().filter(|at| !args.disks.contains(at)) {
        if let Some(device) = ogee_setup::device_mounted_at(&args.root, at) {
            context.out.note(&format!("{} is mounted at {}", device.display(), at.display()));
        }
    }
    report.warnings.iter().for_each(|warning| context.out.warn(warning));
    for unit in &report.failed {
        context.out.warn(&format!("another disk did not start; see: journalctl -n 5 -u {unit}"));
    }
    if !report.secure {
        context
            .out
            .warn("this cluster has no TLS: whoever can connect may read and delete everything");
    }
    let next = match args.arbiter && report.new_units {
        true => "\nif the cluster has no pool yet: ogee pool create default --replicas 2",
        false => "",
    };
    context.out.result(&report, |report| text(report) + next)
}
