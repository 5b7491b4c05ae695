//! `ogee nvme`: exports over NVMe/TCP, and their gateways.
//!
//! Invariant: only `create`, `allow` and `connect-command` print secrets.

use crate::output::{counted, date, fields, joined, or_dash, table};
use crate::{Context, Result, names};
use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args, Subcommand};
use ogee_cli_support::fail;
use ogee_common::name::VolumeRef;
use ogee_common::nvme::{Nqn, NqnError};
use ogee_common::size::ByteLen;
use ogee_sdk::{
    Client, ErrorKind, NvmeConnection, NvmeExportChanges, NvmeExportInfo, NvmeExportOptions,
    NvmeGatewayInfo,
};
use serde::Serialize;
use serde_json::json;
use std::time::Duration;

/// A command waits for the gateways silently for `QUIET_WAIT`. It then says what it is waiting for,
/// and waits for `LONG_WAIT` more.
const QUIET_WAIT: Duration = Duration::from_secs(5);
const LONG_WAIT: Duration = Duration::from_secs(55);

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee setup --nvme-gateway 10.0.0.1 --start         # once, on two or more hosts of the cluster
  ogee nvme create db --nqn nqn.2014-08.org.example:web1
  ogee nvme ls
  ogee nvme rm db

`nvme show-hostnqn` prints a host's NQN. The traffic between host and gateway is not encrypted.
The guide has all steps: nvme.md";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum NvmeCommand {
    /// Export a volume, or a snapshot read-only, and print the connect command for the host
    #[command(after_help = "Example:\n  \
        ogee nvme create db --nqn nqn.2014-08.org.example:web1 --chap\n\n\
        Until you remove the export, nobody else can write, roll back or delete the volume.")]
    Create(ExportArgs),
    /// Remove an export permanently; the volume's data is kept
    #[command(after_help = "Example:\n  ogee nvme rm db")]
    Rm {
        #[command(flatten)]
        export: ExportName,
        /// Remove the export even if hosts are connected; they lose the disk and any unwritten data
        #[arg(long)]
        force: bool,
    },
    /// Allow more hosts to connect, and print their connect commands
    #[command(after_help = "Example:\n  ogee nvme allow db --nqn nqn.2014-08.org.example:web2")]
    #[command(mut_arg("hosts", |hosts| hosts.required(true)))]
    Allow {
        #[command(flatten)]
        export: ExportName,
        #[command(flatten)]
        new: NewHosts,
    },
    /// Revoke hosts' access to an export, even while in use, and fence off their writes
    #[command(after_help = "Example:\n  ogee nvme disallow db --nqn nqn.2014-08.org.example:web1")]
    Disallow {
        #[command(flatten)]
        export: ExportName,
        /// The host's NQN; may be repeated
        #[arg(long = "nqn", value_name = "NQN", value_parser = host_nqn, required = true)]
        hosts: Vec<String>,
    },
    /// Change an export's gateways, or whether it is shared
    #[command(after_help = "Example:\n  ogee nvme set db --gateway node1 --gateway node3")]
    #[command(group(ArgGroup::new("change").required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        export: ExportName,
        /// Whether several hosts may write; ext4 or XFS mounted twice is destroyed
        #[arg(long, group = "change", value_name = "yes|no", hide_possible_values = true)]
        #[arg(value_parser = BoolishValueParser::new())]
        #[arg(num_args = 0..=1, default_missing_value = "yes")]
        shared: Option<bool>,
        /// Use exactly these gateways; may be repeated. Keep one that the hosts are connected to
        #[arg(long = "gateway", group = "change", value_name = "NAME")]
        #[arg(value_parser = names::plain)]
        gateways: Vec<String>,
    },
    /// List the exports
    #[command(after_help = "Example:\n  ogee nvme ls --json")]
    Ls,
    /// Show an export with its paths and hosts
    #[command(after_help = "Example:\n  ogee nvme show db")]
    Show(ExportName),
    /// Print the connect command for a host, including its secrets
    #[command(after_help = "Example:\n  ogee nvme connect-command db | ssh root@web1 sh")]
    ConnectCommand {
        #[command(flatten)]
        export: ExportName,
        /// The host's NQN; needed if the export has several
        #[arg(long = "nqn", value_name = "NQN", value_parser = host_nqn)]
        host: Option<String>,
    },
    /// The host daemons that serve exports
    #[command(subcommand)]
    Gateway(GatewayCommand),
}

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum GatewayCommand {
    /// List the gateways
    #[command(after_help = "Example:\n  ogee nvme gateway ls")]
    Ls,
    /// Remove a permanently lost gateway from all exports
    #[command(after_help = "Example:\n  ogee nvme gateway rm node3")]
    Rm {
        /// Its name; see: ogee nvme gateway ls
        #[arg(value_parser = names::plain)]
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportName {
    /// The exported volume or snapshot, or export:ID
    #[arg(value_name = "VOLUME[@SNAPSHOT]")]
    name: String,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct NewHosts {
    /// Allow the host on which `nvme show-hostnqn` prints this; may be repeated
    #[arg(long = "nqn", value_name = "NQN", value_parser = host_nqn)]
    hosts: Vec<String>,
    /// Generate secrets for mutual authentication of these hosts and the gateways (DH-HMAC-CHAP)
    #[arg(long, requires = "hosts")]
    chap: bool,
    /// Do not wait until the gateways are ready
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// The volume or snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    what: VolumeRef,
    #[command(flatten)]
    new: NewHosts,
    /// Let several hosts write. They must coordinate: ext4 or XFS mounted twice is destroyed
    #[arg(long)]
    shared: bool,
    /// Use only this gateway; may be repeated. By default the MDS chooses up to four
    #[arg(long = "gateway", value_name = "NAME", value_parser = names::plain)]
    gateways: Vec<String>,
    /// If it is exported already, add these hosts and options
    #[arg(long)]
    exist_ok: bool,
}

fn host_nqn(text: &str) -> Result<String, NqnError> {
    text.parse::<Nqn>().map(|nqn| nqn.to_string())
}

pub(crate) async fn run(context: &Context, command: NvmeCommand) -> Result<()> {
    let client = context.client()?;
    let out = context.out;
    match command {
        NvmeCommand::Create(ExportArgs { what, new, shared, gateways, exist_ok }) => {
            let hosts = new.hosts.clone();
            let options = NvmeExportOptions { hosts, chap: new.chap, shared, gateways, exist_ok };
            let export = client.nvme_export(what.to_string(), &options).await?;
            if client.volume(&export.volume).await.is_ok_and(|volume| volume.key.is_some()) {
                out.warn(&format!(
                    "{what} is encrypted, but its data crosses NVMe/TCP as plain text"
                ));
            }
            show_connections(context, &client, export, &new).await
        }
        NvmeCommand::Allow { export, new } => {
            let allow = new.hosts.clone();
            let changes = NvmeExportChanges { allow, chap: new.chap, ..Default::default() };
            let export = client.nvme_change(export.name, &changes).await?;
            show_connections(context, &client, export, &new).await
        }
        NvmeCommand::Disallow { export, hosts } => disallow(context, &client, export, hosts).await,
        NvmeCommand::Set { export, shared, gateways } => {
            let changes = NvmeExportChanges { shared, gateways, ..Default::default() };
            out.result(&client.nvme_change(export.name, &changes).await?, describe)
        }
        NvmeCommand::Rm { export, force } => {
            let export = match client.nvme_export_info(export.name.clone()).await {
                // Send the request even if the export is gone, because an interrupted attempt may
                // have removed it without yet fencing the gateway that served it.
                Err(gone) if gone.kind() == ErrorKind::NotFound => {
                    return Ok(client.nvme_unexport(export.name, false).await?);
                }
                found => found?,
            };
            client.nvme_unexport(&export, force).await?;
            let name = export.name();
            let NvmeExportInfo { id, nqn, .. } = export;
            out.result(&json!({"unexported": name, "id": id, "nqn": nqn}), |_| {
                format!(
                    "unexported {name}; a host that still has it waits until:\n  {}",
                    disconnect_command(&nqn)
                )
            })
        }
        NvmeCommand::Ls => {
            let mut all = client.nvme_exports(0, usize::MAX).await?;
            all.sort_by_cached_key(NvmeExportInfo::name);
            out.result(&all, |all| listing(all))
        }
        NvmeCommand::Show(export) => {
            out.result(&client.nvme_export_info(export.name).await?, describe)
        }
        NvmeCommand::ConnectCommand { export, host } => {
            let export = client.nvme_export_info(export.name).await?;
            let host = host.map_or_else(|| only_host(&export), Ok)?;
            out.result(&client.nvme_connection(&export, &host).await?, |it| it.command.clone())
        }
        NvmeCommand::Gateway(GatewayCommand::Ls) => {
            out.result(&client.nvme_gateways().await?, |all| gateways(all))
        }
        NvmeCommand::Gateway(GatewayCommand::Rm { name }) => {
            client.forget_nvme_gateway(&name).await?;
            out.result(&json!({"forgotten": name}), |_| format!("forgot gateway {name}"))
        }
    }
}

fn disconnect_command(nqn: &str) -> String {
    format!("nvme disconnect -n {nqn}")
}

fn device(export: &NvmeExportInfo) -> String {
    format!("/dev/disk/by-id/nvme-uuid.{}", export.uuid)
}

fn no_host(name: &str) -> String {
    format!("no host may connect yet; run: ogee nvme allow {name} --nqn NQN")
}

fn only_host(export: &NvmeExportInfo) -> Result<String> {
    let name = export.name();
    match &export.hosts[..] {
        [only] => Ok(only.nqn.clone()),
        [] => Err(fail::not_found(no_host(&name))),
        _ => Err(fail::usage(format!(
            "{name} has several hosts; add --nqn NQN, from: ogee nvme show {name}"
        ))),
    }
}

async fn disallow(
    context: &Context,
    client: &Client,
    export: ExportName,
    hosts: Vec<String>,
) -> Result<()> {
    let before = client.nvme_export_info(export.name).await?;
    let name = before.name();
    let changes = NvmeExportChanges { disallow: hosts, ..Default::default() };
    let after = client.nvme_change(&before, &changes).await?;
    // The MDS does not refuse a host that was already disallowed, so that the command can be
    // repeated. Compare with the old list to say which hosts were removed now.
    let outcome = |nqn: &String| match before.hosts.iter().any(|host| host.nqn == *nqn) {
        true => {
            format!(
                "disallowed {nqn}\nit keeps its waiting writes; before you allow it again, run \
                 there:\n  {}",
                disconnect_command(&after.nqn)
            )
        }
        false => format!("{nqn} was not among the hosts; see: ogee nvme show {name}"),
    };
    let lines = joined(changes.disallow.iter().map(outcome), "\n");
    let left = counted(after.hosts.len(), "host");
    context.out.result(&after, |_| format!("{lines}\n{name} now allows {left}"))
}

async fn wait(
    context: &Context,
    client: &Client,
    export: &NvmeExportInfo,
) -> Result<NvmeExportInfo> {
    match client.wait_for_nvme_export(export, QUIET_WAIT).await {
        Err(late) if late.kind() == ErrorKind::TimedOut => context.out.warn(&late.to_string()),
        done => return Ok(done?),
    }
    client.wait_for_nvme_export(export, LONG_WAIT).await.map_err(|error| match error.kind() {
        ErrorKind::TimedOut => {
            fail::unavailable(format!("{error}; then: ogee nvme connect-command {}", export.name()))
        }
        _ => error.into(),
    })
}

async fn show_connections(
    context: &Context,
    client: &Client,
    export: NvmeExportInfo,
    new: &NewHosts,
) -> Result<()> {
    #[derive(Serialize)]
    struct View {
        #[serde(flatten)]
        export: NvmeExportInfo,
        connect: Vec<NvmeConnection>,
    }
    let export = if new.no_wait { export } else { wait(context, client, &export).await? };
    let name = export.name();
    let access = if export.read_only { " read-only" } else { "" };
    let paths = joined(export.paths.iter().map(|path| &path.gateway), ", ");
    let mut lines = vec![format!("{name} is exported{access} through {paths}")];
    let mut connect = vec![];
    for host in &new.hosts {
        let connection = client.nvme_connection(&export, host).await?;
        let secret = if connection.secret.is_some() { " secret" } else { "" };
        lines.push(format!("run this{secret} line as root on {host}:\n  {}", connection.command));
        connect.push(connection);
    }
    lines.push(match export.hosts.len() {
        0 => no_host(&name),
        _ => format!("the disk is then {}", device(&export)),
    });
    risks(&export).iter().for_each(|line| context.out.warn(line));
    context.out.result(&View { export, connect }, |_| lines.join("\n"))
}

/// Warnings about an export that works now, but is less safe than the user may think.
fn risks(export: &NvmeExportInfo) -> Vec<String> {
    let mut lines = vec![];
    if let [only] = &export.paths[..] {
        lines.push(format!("with one path, IO waits whenever gateway {} is down", only.gateway));
    }
    for path in &export.paths {
        let gateway = &path.gateway;
        let lacking =
            export.hosts.iter().filter(|it| it.connected && !it.connected_to.contains(gateway));
        match lacking.count() {
            _ if !path.up => lines.push(format!(
                "{gateway} is down; a host that connects now must repeat its line when that is back"
            )),
            0 => {}
            hosts => lines.push(format!(
                "the path through {gateway} is missing on {}; see: ogee nvme connect-command {}",
                counted(hosts, "host"),
                export.name()
            )),
        }
    }
    if export.hosts.iter().any(|host| host.chap) {
        for host in export.hosts.iter().filter(|host| !host.chap) {
            lines.push(format!("whoever claims to be {} needs no secret", host.nqn));
        }
    }
    lines
}

fn access(export: &NvmeExportInfo) -> &'static str {
    match (export.read_only, export.shared) {
        (true, _) => "read-only",
        (false, true) => "shared",
        (false, false) => "one host",
    }
}

fn state(export: &NvmeExportInfo) -> &'static str {
    match (export.serving, export.problem.is_empty()) {
        (true, true) if export.paths.iter().all(|path| path.up) => "serving",
        (true, _) => "at risk",
        (false, true) => "changing",
        (false, false) => "not served",
    }
}

fn share<T>(all: &[T], is_counted: impl Fn(&T) -> bool) -> String {
    format!("{} of {}", all.iter().filter(|item| is_counted(item)).count(), all.len())
}

fn endpoint(address: &str, port: u16) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

fn listing(exports: &[NvmeExportInfo]) -> String {
    let text = table(exports)
        .column("NAME", NvmeExportInfo::name)
        .column("SIZE", |it| ByteLen(it.size_bytes))
        .column("ACCESS", access)
        .column("STATE", state)
        .column("OWNER", |it| or_dash(it.owner.as_ref()))
        .column("PATHS UP", |it| share(&it.paths, |path| path.up))
        .column("HOSTS CONNECTED", |it| share(&it.hosts, |host| host.connected))
        .counted("export");
    match exports.iter().find(|export| !export.problem.is_empty()) {
        Some(first) => {
            format!("{text}; for the reason of a state: ogee nvme show {}", first.name())
        }
        None => text,
    }
}

fn describe(export: &NvmeExportInfo) -> String {
    let colon = if export.problem.is_empty() { "" } else { ": " };
    let facts = fields(&[
        ("name", export.name()),
        ("id", format!("export:{}", export.id)),
        ("state", format!("{}{colon}{}", state(export), export.problem)),
        ("size", ByteLen(export.size_bytes).to_string()),
        ("access", access(export).to_owned()),
        ("subsystem", export.nqn.clone()),
        ("device", device(export)),
        ("created", date(export.created_unix_ms)),
    ]);
    let paths = table(&export.paths)
        .column("GATEWAY", |path| &path.gateway)
        .column("ADDRESS", |path| endpoint(&path.address, path.port))
        .column("STATE", |path| match (path.up, path.owner) {
            (false, _) => "down",
            (true, true) => "owner",
            _ if export.read_only => "up",
            _ => "passive",
        });
    let hosts = table(&export.hosts)
        .column("HOST", |host| &host.nqn)
        .column("CHAP", |host| if host.chap { "yes" } else { "no" })
        .column("CONNECTED TO", |it| or_dash(it.connected.then(|| it.connected_to.join(", "))));
    let hosts = match export.hosts.len() {
        0 => no_host(&export.name()) + "\n",
        _ => hosts.to_string(),
    };
    format!("{facts}\n\n{paths}\n{hosts}\n{}", risks(export).join("\n"))
}

fn gateways(all: &[NvmeGatewayInfo]) -> String {
    if all.is_empty() {
        return "no gateways; on a host of the cluster: ogee setup --nvme-gateway ADDRESS --start"
            .to_owned();
    }
    table(all)
        .column("NAME", |it| &it.name)
        .column("ADDRESS", |it| endpoint(&it.address, it.port))
        .column("STATE", |it| if it.up { "up" } else { "down" })
        .column("EXPORTS", |it| it.exports)
        .column("OWNED", |it| it.owned)
        .counted("gateway")
}
