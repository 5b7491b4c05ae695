//! `ogee daemon console`, which serves [`ogee_rest_api`] until it is told to stop, and
//! `ogee access login`, which asks it for a sign-in link.

use crate::connect::{Context, cluster_arguments};
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, OrError};
use ogee_network::net::Address;
use ogee_os::signals::StopSignals;
use ogee_proto::access::random_secret;
use ogee_rest_api::{
    ConsoleState, HttpListener, NewLink, Tokens, request_link, rest_api, with_page,
};
use ogee_snapclone::service::ListenAddr;
use std::ffi::OsString;
use std::path::PathBuf;
use tokio::sync::watch;

/// The folder that the package's unit gives to the console.
const STATE_DIR: &str = "/var/lib/ogee-console";

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee daemon console        # for you alone: prints an address that signs you in
  ogee daemon console --listen 10.0.0.1:7080 --https-dir web-tls --state-dir /var/lib/ogee-console

ogee setup runs it as a service on the first host. To sign in there: ogee access login --help";

#[derive(Debug, Clone, Args)]
pub(crate) struct ConsoleArgs {
    /// Address to listen on. Any but loopback needs --state-dir or --tokens
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080")]
    listen: Address,
    /// Keep the users and the history in this folder. Without it, they last until the console stops
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// File with a line for each script: NAME viewer|operator|admin TOKEN, and perhaps a tenant
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Serve HTTPS with ca.pem, cert.pem and key.pem from this folder
    #[arg(long, value_name = "DIR")]
    https_dir: Option<PathBuf>,
}

pub(crate) async fn run(context: &Context, args: ConsoleArgs) -> Result<()> {
    // A cluster must be configured, but it need not answer, because an outage is when people most
    // want the console.
    let cluster = context.cluster()?;
    let repositories = context.repositories()?;
    let listen = ListenAddr::Tcp(args.listen);
    let scheme = if args.https_dir.is_some() { "https" } else { "http" };
    let address = format!("{scheme}://{listen}/");
    let mut url = address.clone();
    let tokens = match &args.tokens {
        Some(path) => Tokens::load(path),
        None if args.state_dir.is_some() => Ok(Tokens::default()),
        None if listen.is_local() => {
            let token = format!("{:032x}", u128::from_le_bytes(random_secret()));
            url = format!("{url}#token={token}");
            Tokens::parse(&own_line(&cluster, &token))
        }
        None => {
            return Err(fail::usage(format!(
                "other hosts can reach {listen}; add --state-dir DIR for users, or --tokens FILE"
            )));
        }
    };
    let path = args.tokens.unwrap_or_default().display().to_string();
    let tokens = tokens.or_usage(path)?;
    ogee_os::logging::start_for_daemon();
    let mut signals = StopSignals::listen()?;
    let listener =
        HttpListener::open(&listen, args.https_dir.as_deref()).or_failure("serve the console")?;
    let temporary;
    let folder = match &args.state_dir {
        Some(folder) => folder,
        None => {
            temporary = tempfile::tempdir().or_failure("create a temporary folder")?;
            temporary.path()
        }
    };
    let state = ConsoleState::open(folder, address, import_command(context));
    let state = state.or_failure(format!("open {}", folder.display()))?;
    if args.https_dir.is_none() && !listen.is_local() {
        context.out.warn("passwords and tokens are sent unencrypted; add --https-dir");
    }
    context.out.result(&serde_json::json!({"url": url}), |_| format!("open {url}"))?;
    let (stop, stopped) = watch::channel(false);
    let router = with_page(rest_api(cluster, repositories, tokens, state));
    tokio::join!(listener.serve(router, stopped), async {
        signals.wait().await;
        stop.send_replace(true);
    });
    Ok(())
}

/// The command with which the console imports images. It uses the path in `/proc`, which still
/// leads to this program after a package upgrade has replaced its file.
fn import_command(context: &Context) -> Vec<OsString> {
    let words = ["/proc/self/exe", "image", "import", "--json"].map(OsString::from);
    words.into_iter().chain(cluster_arguments(&context.global)).collect()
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

pub(crate) const LOGIN_EXAMPLES: &str = "\
Examples:
  ogee access login                  # for the user admin
  ogee access login ann --role operator --tenant acme

Run it as root on the host that runs the console. Whoever opens the link chooses the user's
password, so it also helps if a password is forgotten. Admins can manage users in the console too.";

#[derive(Debug, Clone, Args)]
pub(crate) struct LoginArgs {
    /// The user, who is added if necessary [default: admin, with the role admin]
    #[arg(value_parser = names::plain)]
    name: Option<String>,
    /// The role of a new user, or the new role of an existing one
    #[arg(long, value_parser = ["viewer", "operator", "admin"], requires = "name")]
    role: Option<String>,
    /// Limit an operator or a viewer to this tenant's volumes
    #[arg(long, value_parser = names::plain, requires = "role")]
    tenant: Option<String>,
    /// The console's folder
    #[arg(long, value_name = "DIR", default_value = STATE_DIR)]
    state_dir: PathBuf,
}

pub(crate) async fn login(context: &Context, args: LoginArgs) -> Result<()> {
    let LoginArgs { name, role, tenant, state_dir } = args;
    let new = match name {
        Some(name) => NewLink { name, role, tenant },
        None => NewLink { name: "admin".into(), role: Some("admin".into()), tenant: None },
    };
    let answer = request_link(&state_dir, &new).await.map_err(|error| {
        fail::unavailable(format!(
            "no console answers in {} ({error}); run this as root on the console's host, or start \
             one here: ogee setup --console --start",
            state_dir.display()
        ))
    })?;
    let url = answer.map_err(|why| fail::usage(format!("{why}; see: ogee access login --help")))?;
    context.out.result(&serde_json::json!({"user": new.name, "url": url}), |_| {
        format!("open this within 24 hours, to choose a password for {}:\n{url}", new.name)
    })
}
