//! `ogee access tls`: certificates made by hand, for HTTPS, for NBD, or for a cluster without the
//! package.

use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{OnFile, OrError};
use ogee_network::net::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use ogee_proto::access::{Authority, CERTIFICATE_LIFE, Holder, Principal};
use ogee_proto::mds::CertificateLife;
use ogee_setup::tls::OUTSIDER_LIFE;
use std::path::PathBuf;
use std::time::Duration;

const LIFE_SECONDS_MAX: u32 = 30 * 365 * 86_400;
/// File names that other NBD clients (libnbd, QEMU) expect, created as symlinks to ours.
const NBD_NAMES: [(&str, &str); 3] =
    [(CA_FILE, "ca-cert.pem"), (CERTIFICATE_FILE, "client-cert.pem"), (KEY_FILE, "client-key.pem")];

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a certificate authority: its certificate and key, in a new folder
    #[command(after_help = "Example:\n  ogee access tls authority /root/ogee-ca\n\n\
        Anyone with its ca-key.pem can issue certificates.")]
    Authority {
        /// The folder to create
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Create a certificate for an HTTPS or NBD server; it grants no access to the cluster
    #[command(
        after_help = "Example:\n  ogee access tls server 10.0.0.11 node-11.example --authority \
         /root/ogee-ca --out https"
    )]
    Server {
        /// Addresses and names by which clients connect
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
        #[command(flatten)]
        issued: IssueArgs,
    },
    /// Create a certificate for an NBD client; it grants no access to the cluster
    #[command(
        after_help = "Example:\n  ogee access tls client --authority /root/ogee-ca --out backup-host\n\n\
        The folder also has the file names that other NBD clients expect:\n  \
        nbdinfo 'nbds://10.0.0.5:10809/vm1?tls-certificates=backup-host'"
    )]
    Client(IssueArgs),
    /// Create the first certificates of a cluster that is made without ogee setup
    #[command(
        after_help = "Examples:\n  ogee access tls member storage:node1 --authority /root/ogee-ca --out \
         node1\n  \
        ogee access tls member admin:ann --authority /root/ogee-ca --out ann\n\n\
        The folder of a storage host gets the authority's key too. For all others: ogee access invite"
    )]
    Member {
        /// Who it is for
        #[arg(value_name = "ROLE:NAME")]
        principal: Principal,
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
    /// Validity period, such as 52w; by default 90 days for a cluster member, otherwise two years
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = duration::SECONDS.parser::<u64>(60..=LIFE_SECONDS_MAX))]
    life: Option<u64>,
}

fn issue(args: IssueArgs, holder: Holder, hosts: &[String]) -> Result<PathBuf> {
    let action = "create a certificate";
    let authority = Authority::load(&args.authority)
        .or_usage(action)
        .map_err(|e| e.with_advice("create an authority first: ogee access tls authority DIR"))?;
    let usual = if holder == Holder::Outsider { OUTSIDER_LIFE } else { CERTIFICATE_LIFE };
    let life = CertificateLife::from_now(args.life.map_or(usual, Duration::from_secs));
    let new = authority.issue(holder, hosts, life).or_usage(action)?;
    std::fs::create_dir(&args.out).on_file("create", &args.out)?;
    new.store(&args.out).or_failure(action)?;
    Ok(args.out)
}

pub(crate) fn run(context: &Context, command: TlsCommand) -> Result<()> {
    let dir = match command {
        TlsCommand::Authority { folder } => {
            std::fs::create_dir(&folder).on_file("create", &folder)?;
            let made = Authority::generate().and_then(|new| new.store(&folder));
            made.or_failure("create a certificate authority")?;
            folder
        }
        TlsCommand::Server { addresses, issued } => issue(issued, Holder::Outsider, &addresses)?,
        TlsCommand::Member { principal, issued } => issue(issued, Holder::Member(principal), &[])?,
        TlsCommand::Client(issued) => {
            let dir = issue(issued, Holder::Outsider, &[])?;
            for (file, other) in NBD_NAMES {
                let link = dir.join(other);
                std::os::unix::fs::symlink(file, &link).on_file("create", &link)?;
            }
            dir
        }
    };
    let dir = dir.display().to_string();
    context.out.result(&serde_json::json!({"dir": dir}), |_| format!("made {dir}"))
}
