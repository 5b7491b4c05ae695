//! `ogee tls`: creates a certificate authority, and certificates for daemons and clients.

use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_proto::net::{Address, CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use ogee_setup::tls::{CA_KEY_FILE, Holder, authority, issue};
use std::path::PathBuf;

/// Default validity period of a certificate.
const DAYS: u32 = 730;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a certificate authority: its certificate and key, in a new folder
    #[command(
        after_help = "Example:\n  ogee tls authority /root/ogee-ca\n\nKeep the folder off the hosts of the cluster: anyone with ca-key.pem can issue certificates."
    )]
    Authority {
        /// The folder to create
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Create a certificate for a host's daemons; list all of the host's addresses and names
    #[command(
        after_help = "Example:\n  ogee tls daemon 10.0.0.11 node-11.example --authority /root/ogee-ca --out node-11\n\n\
        Copy the folder to the host and name it in the daemons' configuration:\n  [tls]\n  dir = \"/etc/ogee/tls\""
    )]
    Daemon {
        /// Addresses and names by which others connect to the host. If you give only names, their
        /// current addresses are added
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
        #[command(flatten)]
        issued: IssueArgs,
    },
    /// Create a certificate for a client: vhost-blk, commands, an NBD client
    #[command(
        after_help = "Example:\n  ogee tls client hypervisor-7 --authority /root/ogee-ca --out hypervisor-7\n\n\
        Use it with --tls-dir DIR or OGEE_TLS_DIR=DIR. NBD clients that are not ours find their names in it as well:\n  \
        nbdinfo 'nbds://10.0.0.5:10809/vm1?tls-certificates=/etc/ogee/tls'"
    )]
    Client {
        /// A descriptive name for the client
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        issued: IssueArgs,
    },
}

/// Options common to all certificates.
#[derive(Debug, Clone, Args)]
pub(crate) struct IssueArgs {
    /// Folder of the authority
    #[arg(long, value_name = "DIR")]
    authority: PathBuf,
    /// The folder to create, with ca.pem, cert.pem and key.pem
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Days until the certificate expires, or a duration such as 52w
    #[arg(long, value_name = "N", default_value_t = DAYS)]
    #[arg(value_parser = duration::DAYS.parser::<u32>(1..=36500))]
    days: u32,
}

/// Adds the IP addresses to a list of names: the hosts of a cluster connect to each other by those.
fn with_ips(context: &Context, mut hosts: Vec<String>) -> Vec<String> {
    let given: Vec<_> = hosts.iter().filter_map(|host| Address::of_host(host, 0).ok()).collect();
    if given.iter().all(Address::is_name) {
        for name in given {
            match name.resolve() {
                Ok(found) => hosts.extend(found.iter().map(|addr| addr.ip().to_string())),
                Err(why) => {
                    context.out.warn(&format!("the certificate lacks an IP address: {why}"))
                }
            }
        }
    }
    hosts
}

pub(crate) fn run(context: &Context, command: TlsCommand) -> Result<()> {
    let certify = |args: IssueArgs, holder: Holder<'_>| {
        issue(&args.authority, &args.out, holder, args.days)
            .map(|()| (args.out, vec![CA_FILE, CERTIFICATE_FILE, KEY_FILE]))
    };
    let (dir, files) = match command {
        TlsCommand::Authority { folder } => {
            authority(&folder)?;
            (folder, vec![CA_FILE, CA_KEY_FILE])
        }
        TlsCommand::Daemon { addresses, issued } => {
            certify(issued, Holder::Daemon(&with_ips(context, addresses)))?
        }
        TlsCommand::Client { name, issued } => certify(issued, Holder::Client(&name))?,
    };
    let dir = dir.display().to_string();
    let view = serde_json::json!({"dir": dir, "files": files});
    context.out.result(&view, |_| format!("made {} in {dir}", files.join(", ")))
}
