//! `ogee access`: who may use the cluster.

use crate::output::{Output, joined, or_dash, table};
use crate::{Context, Result, console, names};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_client::RenewalError;
use ogee_client::discovery::DiscoveryError;
use ogee_network::net::KEY_FILE;
use ogee_proto::access::{Invitation, Principal, Role, Scope, TLS_ROOT};
use ogee_proto::mds as m;
use ogee_setup::tls::{folder_of, new_storage_host};
use serde::Serialize;
use serde_json::json;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DAY_SECONDS: u64 = 86_400;
/// The most time that renewing the certificate may add to a command.
const RENEWAL_LIMIT: Duration = Duration::from_secs(3);
/// The file that holds the MDS addresses of the certificate's cluster, in a folder that
/// `join --out` has written.
const MDS_FILE: &str = "mds";

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee access invite host hv1        # prints the command to type on hv1
  ogee access ls
  ogee access revoke hv1

Roles:
  storage   a host with disks; it is trusted with everything
  admin     runs the cluster, and decides who may use it
  service   snapclone and the console
  operator  manages, reads and writes volumes; what it deletes goes to the trash
  host      a hypervisor; attaches volumes
  viewer    sees metadata";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum AccessCommand {
    /// Print a token with which one machine or person can join within an hour
    #[command(after_help = "Examples:\n  ogee access invite storage\n  \
        ogee access invite host hv1                  # for the volumes that are assigned to it\n  \
        ogee access invite host hv2 --all-volumes\n  \
        ogee access invite operator ann --tenant acme")]
    Invite(InviteArgs),
    /// Print a one-time link with which a user signs in to the console
    #[command(after_help = console::LOGIN_EXAMPLES)]
    Login(console::LoginArgs),
    /// List the invitations that can still be used
    #[command(after_help = "Example:\n  ogee access invitations")]
    Invitations,
    /// Cancel an invitation, so that its token no longer works
    #[command(
        after_help = "Examples:\n  ogee access cancel 5d0c6f1e9a2b7c34\n  ogee access cancel --all"
    )]
    Cancel {
        /// The invitation's id; see: ogee access invitations
        #[arg(required_unless_present = "all")]
        id: Option<String>,
        /// Cancel all invitations, including the tokens that ogee setup has printed
        #[arg(long, conflicts_with = "id")]
        all: bool,
    },
    /// Join a cluster with an invitation token, and store the certificate
    #[command(
        after_help = "Examples:\n  ogee access join ogee1.AQ4xMC4w\n  ogee access join - --out \
         ~/.ogee"
    )]
    Join {
        /// From ogee access invite; - reads it from standard input
        token: String,
        /// Store the certificate in this folder, without changing /etc/ogee
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Use this folder as the system root
        #[arg(long, value_name = "DIR", default_value = "/", hide = true)]
        root: PathBuf,
    },
    /// List the hosts and users that have joined, and when their certificates expire
    #[command(after_help = "Example:\n  ogee access ls --json")]
    Ls,
    /// Manage groups of hypervisors, to which volumes can be assigned
    #[command(subcommand, after_help = GROUP_EXAMPLES)]
    Group(GroupCommand),
    /// Revoke a host's or user's access permanently and disconnect it; its guests lose their disks
    #[command(after_help = "Example:\n  ogee access revoke hv1")]
    Revoke {
        /// The name, without its role
        #[arg(value_parser = names::plain)]
        name: String,
        /// Revoke the name even if it is not listed, such as the name of a REST token
        #[arg(long)]
        unlisted: bool,
        /// Also revoke everyone whom this name invited, directly or indirectly. To list them, first
        /// run the command without this option
        #[arg(long)]
        with_invited: bool,
    },
    /// Renew this host's certificates if they are due; daemons and ogee-renew.timer do so anyway
    #[command(after_help = "Example:\n  ogee access renew\n\n\
        It covers every folder in /etc/ogee/tls, also those of other clusters from `join --out`.\n\
        A storage host can also renew what has expired. Any other machine then needs a new token:\n\
        ogee access invite, with the same name as before.")]
    Renew,
    /// Create certificates by hand, for HTTPS and NBD
    #[command(subcommand)]
    Tls(crate::tls::TlsCommand),
}

const GROUP_EXAMPLES: &str = "\
Examples:
  ogee access group add kvm hv1 hv2
  ogee volume assign vm1 group:kvm

The group `all` is built in. It has every host that has joined without --tenant or --all-volumes,
but no node that Kubernetes has enrolled.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum GroupCommand {
    /// Let hosts attach all volumes of a group; the first host creates the group
    #[command(after_help = "Example:\n  ogee access group add kvm hv1 hv2")]
    Add(GroupArgs),
    /// Remove hosts from a group; they must not be using any of its volumes
    #[command(after_help = "Example:\n  ogee access group rm kvm hv1")]
    Rm(GroupArgs),
    /// List the groups and their hosts
    #[command(after_help = "Example:\n  ogee access group ls")]
    Ls,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct GroupArgs {
    /// The group
    #[arg(value_parser = names::group)]
    group: String,
    /// Host names as given when joining; see: ogee access ls
    #[arg(value_name = "HOST", required = true, value_parser = names::plain)]
    hosts: Vec<String>,
}

#[derive(Debug, Serialize)]
struct GroupView {
    name: String,
    hosts: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct InviteArgs {
    /// storage, admin, service, operator, host or viewer
    role: Role,
    /// The name in the audit log, in assignments and for revoking. A storage host needs none
    #[arg(value_parser = names::plain)]
    name: Option<String>,
    /// Limit an operator, host or viewer to this tenant's volumes
    #[arg(long, value_parser = names::plain)]
    tenant: Option<String>,
    /// Let a host attach every volume, not only those that are assigned to it
    #[arg(long, conflicts_with = "tenant")]
    all_volumes: bool,
    /// Add a host to this group; may be repeated
    #[arg(long, value_parser = names::group, conflicts_with_all = ["tenant", "all_volumes"])]
    group: Vec<String>,
}

#[derive(Debug, Serialize)]
struct MemberView {
    name: String,
    role: Option<&'static str>,
    /// `all`, `assigned`, or a tenant's folder.
    volumes: Option<String>,
    /// `running`, `idle`, `expired` or `revoked`.
    state: &'static str,
    days_left: Option<u64>,
    invited_by: Vec<String>,
}

/// Reads a token. Errors do not repeat it, because it is a secret.
pub(crate) fn invitation(token: &str) -> Result<Invitation> {
    let mut token = token.to_owned();
    if token == "-" {
        token.clear();
        std::io::stdin().read_line(&mut token).or_failure("read the token")?;
    }
    let why = "this is not a whole token; copy all that follows `ogee1.` too, as one word";
    Invitation::parse(&token).ok_or_else(|| fail::usage(why))
}

/// What to type on the machine that is invited.
pub(crate) fn how_to_join(role: Role, token: &str) -> String {
    match role {
        Role::Storage => format!("ogee setup ADDRESS --disk DIR --start --token {token}"),
        _ => format!("ogee access join {token}"),
    }
}

pub(crate) fn warn_unconfirmed(out: Output, chunkservers: &[u32]) {
    if !chunkservers.is_empty() {
        let list = joined(chunkservers, ", ");
        out.warn(&format!(
            "not confirmed by chunkserver {list}, until it reaches the MDS; see: ogee status"
        ));
    }
}

/// The line of `ogee status`.
pub(crate) fn describe(seconds_left: Option<u64>) -> String {
    match seconds_left {
        Some(left) => {
            format!("TLS; every certificate in use has {} days or more left", left / DAY_SECONDS)
        }
        None => "no TLS: whoever can connect may do everything".to_owned(),
    }
}

pub(crate) async fn run(context: &Context, command: AccessCommand) -> Result<()> {
    match command {
        AccessCommand::Invite(args) => invite(context, args).await,
        AccessCommand::Join { token, out, root } => {
            join(context, &invitation(&token)?, out, &root).await
        }
        AccessCommand::Login(args) => console::login(context, args).await,
        AccessCommand::Invitations => list_invitations(context).await,
        AccessCommand::Cancel { id, all } => {
            let request = m::CancelInvitationsRequest { id: id.clone().unwrap_or_default(), all };
            context.mds()?.cancel_invitations(request).await.context("cancel")?;
            let which = id.as_deref().unwrap_or("all");
            context.out.result(&json!({"cancelled": which}), |_| format!("cancelled {which}"))
        }
        AccessCommand::Ls => list(context).await,
        AccessCommand::Group(GroupCommand::Add(to)) => {
            change_group(context, &to.group, to.hosts, vec![]).await
        }
        AccessCommand::Group(GroupCommand::Rm(from)) => {
            change_group(context, &from.group, vec![], from.hosts).await
        }
        AccessCommand::Group(GroupCommand::Ls) => list_groups(context).await,
        AccessCommand::Revoke { name, unlisted, with_invited } => {
            revoke(context, m::RevokeRequest { name, even_if_unknown: unlisted, with_invited })
                .await
        }
        AccessCommand::Tls(command) => crate::tls::run(context, command),
        AccessCommand::Renew => renew_all(context).await,
    }
}

async fn list_invitations(context: &Context) -> Result<()> {
    let now_ms = ogee_common::clock::unix_ms();
    context.out.result(&context.client()?.invitations().await?, |all| {
        table(all)
            .column("ID", |it| it.id.clone())
            .column("FOR", |it| it.principal.clone())
            .column("INVITED BY", |it| it.invited_by.clone())
            .column("MINUTES LEFT", |it| it.expires_unix_ms.saturating_sub(now_ms) / 60_000)
            .counted("invitation")
    })
}

async fn revoke(context: &Context, request: m::RevokeRequest) -> Result<()> {
    let m::RevokeRequest { name, with_invited, .. } = request.clone();
    let done = context.mds()?.revoke(request).await.context(format!("revoke {name}"))?;
    warn_unconfirmed(context.out, &done.unconfirmed);
    let is_storage =
        |who: &&String| who.parse().is_ok_and(|who: Principal| who.role == Role::Storage);
    let (storage, others): (Vec<_>, Vec<_>) = done.invited_remaining.iter().partition(is_storage);
    let replace = "replace the authority: see security.md in the guide";
    if !others.is_empty() {
        let next = match with_invited {
            false => format!("if you trust none of them: ogee access revoke {name} --with-invited"),
            true => {
                format!("they have your name or a storage host's; if that is a fraud, {replace}")
            }
        };
        let others = joined(others, ", ");
        context.out.warn(&format!("these joined through {name}, and stay in: {others}; {next}"));
    }
    if !storage.is_empty() {
        context
            .out
            .warn(&format!("a storage host joined through {name}; if it is not yours, {replace}"));
    }
    let view = json!({
        "revoked": name,
        "unconfirmed": done.unconfirmed,
        "invited_revoked": done.invited_revoked,
        "invited_remaining": done.invited_remaining,
    });
    context.out.result(&view, |_| match &done.invited_revoked[..] {
        [] => format!("{name} is locked out"),
        more => format!("{name} is locked out, and so are: {}", more.join(", ")),
    })
}

async fn change_group(
    context: &Context,
    group: &str,
    add: Vec<String>,
    remove: Vec<String>,
) -> Result<()> {
    let text = match &remove[..] {
        [] => format!("added {} to group {group}", add.join(", ")),
        hosts => format!("removed {} from group {group}", hosts.join(", ")),
    };
    let request =
        m::ChangeHostGroupRequest { group: group.to_owned(), add, remove, even_if_unknown: false };
    let done = context.mds()?.change_host_group(request).await;
    let unconfirmed = done.context(format!("change group {group}"))?.unconfirmed;
    warn_unconfirmed(context.out, &unconfirmed);
    context.out.result(&json!({"group": group, "unconfirmed": unconfirmed}), |_| text)
}

async fn list_groups(context: &Context) -> Result<()> {
    let groups = context.mds()?.list_host_groups().await.context("list the groups")?.groups;
    let view = |m::HostGroup { name, hosts }| GroupView { name, hosts };
    context.out.result(&Vec::from_iter(groups.into_iter().map(view)), |all| {
        table(all)
            .column("NAME", |it| it.name.clone())
            .column("HOSTS", |it| it.hosts.join(", "))
            .counted("group")
    })
}

async fn invite(context: &Context, args: InviteArgs) -> Result<()> {
    let scope = match args.tenant {
        Some(tenant) => Scope::Tenant(tenant),
        None if args.role == Role::Host && !args.all_volumes => Scope::Assigned,
        None => Scope::All,
    };
    let name = args.name.or_else(|| (args.role == Role::Storage).then(|| new_storage_host().name));
    let name = name.ok_or_else(|| fail::usage("give it a name: ogee access invite ROLE NAME"))?;
    let principal = Principal::new(args.role, &name, scope).or_usage("invite")?.to_string();
    let action = format!("invite {principal}");
    let m::InviteReply { token, id } = context
        .mds()?
        .invite(m::InviteRequest { principal, groups: args.group })
        .await
        .context(action)?;
    let text =
        format!("run this there, once and within an hour:\n{}", how_to_join(args.role, &token));
    context.out.result(&json!({"token": token, "id": id}), |_| text)
}

async fn join(
    context: &Context,
    invitation: &Invitation,
    out: Option<PathBuf>,
    root: &Path,
) -> Result<()> {
    let who = &invitation.principal;
    if who.role == Role::Storage {
        return Err(fail::usage(format!("this token is for: {}", how_to_join(who.role, "TOKEN"))));
    }
    let (dir, next) = match out {
        Some(dir) => {
            let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            let dir = made.and_then(|()| dir.canonicalize()).on_file("create", &dir)?;
            ogee_setup::tls::join_into(&dir, invitation).await?;
            let file = dir.join(MDS_FILE);
            std::fs::write(&file, invitation.mds.join(",") + "\n").on_file("write", &file)?;
            let next = format!(
                "export OGEE_MDS={} OGEE_TLS_DIR={}",
                invitation.mds.join(","),
                dir.display()
            );
            (dir, next)
        }
        None => (
            ogee_setup::set_up_client(root, invitation).await?,
            ogee_setup::start_command(ogee_setup::RENEWAL_TIMER),
        ),
    };
    let view = json!({"principal": who.to_string(), "dir": dir, "mds": invitation.mds});
    context.out.result(&view, |_| format!("joined as {who}, in {}\nnext: {next}", dir.display()))
}

async fn list(context: &Context) -> Result<()> {
    let list = context.mds()?.list_members().await.context("list the members")?;
    let members = list.members.iter().filter_map(|member| {
        let Principal { role, name, scope } = member.principal.parse().ok()?;
        let left = member.life?.left().as_secs();
        let volumes = match scope {
            Scope::All => "all".to_owned(),
            Scope::Assigned => "assigned".to_owned(),
            Scope::Tenant(tenant) => format!("{tenant}/"),
        };
        let state = match (left, member.running) {
            (0, _) => "expired",
            (_, true) => "running",
            (_, false) => "idle",
        };
        Some(MemberView {
            name,
            role: Some(role.as_str()),
            volumes: Some(volumes),
            state,
            days_left: Some(left / DAY_SECONDS),
            invited_by: member.invited_by.clone(),
        })
    });
    let revoked = |name| MemberView {
        name,
        role: None,
        volumes: None,
        state: "revoked",
        days_left: None,
        invited_by: vec![],
    };
    let all: Vec<_> = members.chain(list.revoked.into_iter().map(revoked)).collect();
    context.out.result(&all, |all| {
        table(all)
            .column("NAME", |it| it.name.clone())
            .column("ROLE", |it| or_dash(it.role))
            .column("VOLUMES", |it| or_dash(it.volumes.as_ref()))
            .column("STATE", |it| it.state)
            .column("DAYS LEFT", |it| or_dash(it.days_left))
            .column("INVITED BY", |it| {
                or_dash((!it.invited_by.is_empty()).then(|| it.invited_by.join(", ")))
            })
            .counted("member")
    })
}

/// Renews the certificate that `context` selects, if that is due. Returns its seconds left.
async fn renew(context: &Context) -> Result<Option<u64>> {
    let network = context.discovery().network()?;
    if network.certificate().is_some_and(|own| own.life.is_due()) {
        let action = "renew the certificate";
        match context.cluster()?.renew_certificate().await {
            Err(RenewalError::Mds(error)) => Err(error).context(action)?,
            other => other.or_failure(action)?,
        }
        network.tend().await.or_failure(action)?;
    }
    Ok(network.certificate().map(|own| own.life.left().as_secs()))
}

/// Renews the certificate after a command if that is due, so that it never expires for a person who
/// uses `ogee` now and then.
pub(crate) async fn renew_in_passing(context: &Context) {
    // Ignore a failure: the command has succeeded, and may not have needed a cluster at all. The
    // next command tries again.
    let _ = tokio::time::timeout(RENEWAL_LIMIT, renew(context)).await;
}

/// The MDS addresses that `join --out` has recorded in a folder, if it has.
fn recorded_addresses(dir: &Path) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(dir.join(MDS_FILE)).ok()?;
    Some(text.trim().split(',').map(str::to_owned).collect())
}

/// The folders with a key directly below `/etc/ogee/tls`, without those that are unreadable.
fn folders_of_host() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(TLS_ROOT).into_iter().flatten().flatten();
    let mut folders = Vec::from_iter(entries.map(|entry| entry.path()));
    folders.retain(|dir| dir.join(KEY_FILE).exists());
    folders.sort();
    folders
}

async fn renew_all(context: &Context) -> Result<()> {
    let of_roles = Role::ALL.map(folder_of);
    let own = context.discovery().network().map(|network| network.tls_dir().map(PathBuf::from));
    let is_of_host = matches!(&own, Ok(Some(own)) if of_roles.contains(own));
    let folders = match own {
        Ok(Some(own)) if !is_of_host => vec![own],
        Ok(Some(_)) => folders_of_host(),
        // A host may have no cluster of its own, and only certificates from `join --out`.
        Ok(None) | Err(DiscoveryError::Unspecified) if !context.names_cluster() => {
            folders_of_host()
        }
        other => other.map(|_| vec![])?,
    };
    if folders.is_empty() {
        return Err(fail::usage("no certificate is in use; name one: --tls-dir DIR"));
    }
    // With a single folder, --mds and OGEE_MDS can override addresses that are out of date.
    let has_addresses = !context.global.mds.is_empty() || std::env::var_os("OGEE_MDS").is_some();
    let mut results = vec![];
    for dir in folders {
        let mut context = context.clone();
        match recorded_addresses(&dir) {
            Some(addresses) if is_of_host || !has_addresses => context.global.mds = addresses,
            None if is_of_host && !of_roles.contains(&dir) => {
                let dir = dir.display();
                context.out.warn(&format!(
                    "{dir} is not renewed, because its cluster is unknown; write that cluster's \
                     MDS addresses into {dir}/{MDS_FILE}"
                ));
                continue;
            }
            _ => {}
        }
        context.global.tls_dir = Some(dir.clone());
        let dir = dir.display().to_string();
        let left = renew(&context).await.context(&dir);
        results.push(left.map(|left| (dir, left.unwrap_or(0) / DAY_SECONDS)));
    }
    let days: std::collections::BTreeMap<_, _> = results.into_iter().collect::<Result<_>>()?;
    if is_of_host && let Err(error) = ogee_setup::refresh_client().await {
        context.out.warn(&error.chain());
    }
    let lines = joined(days.iter().map(|(dir, days)| format!("{dir}: {days} days left")), "\n");
    context.out.result(&json!({"days_left": days}), |_| lines)
}
