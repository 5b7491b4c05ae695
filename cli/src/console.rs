//! `ogee daemon console`: serves [`ogee_rest_api`] until it is told to stop.

use crate::Result;
use crate::connect::Context;
use clap::Args;
use ogee_cli_support::fail::{self, OrError};
use ogee_network::net::Address;
use ogee_os::signals::StopSignals;
use ogee_proto::access::random_secret;
use ogee_rest_api::{HttpListener, Tokens, rest_api, with_page};
use ogee_snapclone::service::ListenAddr;
use std::path::PathBuf;
use tokio::sync::watch;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee daemon console        # for you alone: prints an address that signs you in
  ogee daemon console --listen 10.0.0.1:7080 --tokens /etc/ogee/tokens --https-dir /etc/ogee/api-tls";

#[derive(Debug, Clone, Args)]
pub(crate) struct ConsoleArgs {
    /// Address to listen on. Any but loopback needs --tokens
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080")]
    listen: Address,
    /// File with a line for each user: NAME viewer|operator|admin TOKEN, and perhaps a tenant
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Serve HTTPS with ca.pem, cert.pem and key.pem from this folder
    #[arg(long, value_name = "DIR")]
    https_dir: Option<PathBuf>,
}

pub(crate) async fn run(context: &Context, args: ConsoleArgs) -> Result<()> {
    // A cluster must be named, but it need not answer: that is when people want to look.
    let cluster = context.cluster()?;
    let repositories = context.repositories()?;
    let listen = ListenAddr::Tcp(args.listen);
    let scheme = if args.https_dir.is_some() { "https" } else { "http" };
    let mut url = format!("{scheme}://{listen}/");
    let tokens = match &args.tokens {
        Some(path) => Tokens::load(path),
        None if listen.is_local() => {
            let token = format!("{:032x}", u128::from_le_bytes(random_secret()));
            url = format!("{url}#token={token}");
            Tokens::parse(&own_line(&cluster, &token))
        }
        None => {
            return Err(fail::usage(format!("other hosts can reach {listen}; add --tokens FILE")));
        }
    };
    let path = args.tokens.unwrap_or_default().display().to_string();
    let tokens = tokens.or_usage(path)?;
    ogee_os::logging::start_for_daemon();
    let mut signals = StopSignals::listen()?;
    let listener =
        HttpListener::open(&listen, args.https_dir.as_deref()).or_failure("serve the console")?;
    if args.https_dir.is_none() && !listen.is_local() {
        context.out.warn("tokens are sent unencrypted; add --https-dir");
    }
    context.out.result(&serde_json::json!({"url": url}), |_| format!("open {url}"))?;
    let (stop, stopped) = watch::channel(false);
    let router = with_page(rest_api(cluster, repositories, tokens));
    tokio::join!(listener.serve(router, stopped), async {
        signals.wait().await;
        stop.send_replace(true);
    });
    Ok(())
}

/// The line of a tokens file for whoever runs this command.
fn own_line(cluster: &ogee_client::Cluster, token: &str) -> String {
    match cluster.principal() {
        Some(own) if !own.role.is_trusted() => {
            format!("{} {} {token} {}", own.name, own.role.as_str(), own.tenant().unwrap_or(""))
        }
        own => format!("{} admin {token}", own.map_or("local".to_owned(), |own| own.name)),
    }
}
