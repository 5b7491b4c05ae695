//! `ogee peer`: pairs this cluster with another one.

use crate::output::{or_dash, table};
use crate::{Context, Result, names};
use clap::{Args, Subcommand};
use ogee_cli_support::duration;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::work::Poller;
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_proto::mds::{self as m, PeerState};
use ogee_sdk::PeerInfo;
use serde_json::json;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PeerCommand {
    /// Create a token that lets another cluster pair with this one
    #[command(after_help = "Examples:\n  ogee peer invite paris\n  \
        ogee peer invite paris --advertise gateway.example:17400\n\n\
        Then run the printed command on the other cluster. It must reach TCP port 7400 here.\n\
        A peer sees no volume until a policy mirrors it.\n\
        To replace a peer's keys, or to restore them after `revoke` or `ogee admin mds recover`, pair\n\
        again under the same names. The mirrors continue.")]
    Invite {
        /// What you call the other cluster
        #[arg(value_parser = names::plain)]
        name: String,
        /// The address at which the peer reaches this cluster; by default the hosts that run
        /// snapclone
        #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
        advertise: Vec<String>,
    },
    /// Pair with the cluster that has made a token
    #[command(after_help = "Example:\n  ogee peer add berlin TOKEN")]
    Add(AddArgs),
    /// List the peers, and whether they answer
    #[command(after_help = "Example:\n  ogee peer ls --json")]
    Ls,
    /// Show a peer, and what this site does with its volumes
    #[command(after_help = "Example:\n  ogee peer show east")]
    Show {
        /// The peer
        #[arg(value_parser = names::plain)]
        name: String,
    },
    /// Change a peer's addresses and mirror settings, or pause and resume mirroring from it
    #[command(after_help = "Examples:\n  ogee peer set berlin --address gateway.example\n  \
        ogee peer set berlin --address auto")]
    Set(SetArgs),
    /// Revoke a peer's access now; its mirrors pause until you pair again
    #[command(after_help = "Example:\n  ogee peer revoke paris")]
    Revoke {
        /// The peer
        #[arg(value_parser = names::plain)]
        name: String,
    },
    /// Remove a peer that has no mirrors and no policies
    #[command(after_help = "Example:\n  ogee peer rm paris")]
    Rm {
        /// The peer
        #[arg(value_parser = names::plain)]
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct AddArgs {
    /// What you call the other cluster
    #[arg(value_parser = names::plain)]
    name: String,
    /// From `ogee peer invite` there; - reads it from standard input
    token: String,
    /// The peer's address; by default the one that the peer advertises
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    address: Vec<String>,
    /// The address at which the peer reaches this cluster; by default the hosts that run snapclone
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    advertise: Vec<String>,
    /// Wait this long for its answer
    #[arg(long, value_name = "DURATION", default_value_t = 30)]
    #[arg(value_parser = duration::timeout_seconds)]
    timeout: u64,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The peer
    #[arg(value_parser = names::plain)]
    name: String,
    /// The peer's address, or auto
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    address: Vec<String>,
    /// The address at which the peer reaches this cluster, or auto
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    advertise: Vec<String>,
    /// Cancel the pending pairing token, and keep the current keys
    #[arg(long)]
    cancel_token: bool,
    #[command(flatten)]
    incoming: super::secondary::SecondaryArgs,
}

/// `None` leaves the addresses as they are.
fn change_of(given: Vec<String>) -> Option<m::PeerAddresses> {
    match &given[..] {
        [] => None,
        [word] if word == "auto" => Some(m::PeerAddresses::default()),
        _ => Some(m::PeerAddresses { list: given }),
    }
}

pub(crate) async fn run(context: &Context, command: PeerCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        PeerCommand::Invite { name, advertise } => {
            let request = m::InvitePeerRequest { name: name.clone(), advertised: advertise };
            let made = mds.invite_peer(request).await.context(format!("invite {name}"))?;
            let token = made.token.unwrap_or_default().text;
            let text = format!(
                "{name} must reach one of: {}\n\
                 run this there within an hour, with your NAME for this cluster; keep it secret:\n\
                 ogee peer add NAME {token}",
                made.addresses.join(", ")
            );
            let peer = PeerInfo::from(made.peer.unwrap_or_default());
            let view = json!({"peer": peer, "token": token, "addresses": made.addresses});
            context.out.result(&view, |_| text)
        }
        PeerCommand::Add(args) => {
            let action = format!("pair with {}", args.name);
            let peer = add(&mds, args).await.context(action)?;
            let text = format!(
                "paired with {}, which is cluster {}\n\
                 next, where the volumes are: ogee policy --help",
                peer.name, peer.cluster
            );
            context.out.result(&PeerInfo::from(peer), |_| text)
        }
        PeerCommand::Ls => {
            let m::PeerList { peers, listeners } = mds.list_peers().await.context("list peers")?;
            for m::PeerListener { address, error } in listeners {
                if !error.is_empty() {
                    context.out.warn(&format!("a snapclone cannot listen at {address}: {error}"));
                }
            }
            let text = listing(&peers);
            context.out.result(&Vec::from_iter(peers.into_iter().map(PeerInfo::from)), |_| text)
        }
        PeerCommand::Show { name } => show(context, &name).await,
        PeerCommand::Set(SetArgs { name, address, advertise, cancel_token, incoming }) => {
            let changes_pairing = cancel_token || !address.is_empty() || !advertise.is_empty();
            if !incoming.is_empty() {
                // Apply these settings before the pairing changes. They may need a confirmation,
                // and if the user declines, nothing must have changed.
                incoming.apply(&context.client()?, &name).await?;
            } else if !changes_pairing {
                return Err(fail::usage("name what to change; see: ogee peer set --help"));
            }
            if changes_pairing {
                let request = m::SetPeerRequest {
                    name: name.clone(),
                    addresses: change_of(address),
                    advertised: change_of(advertise),
                    cancels_token: cancel_token,
                };
                mds.set_peer(request).await.context(format!("change peer {name}"))?;
            }
            show(context, &name).await
        }
        PeerCommand::Revoke { name } => {
            let request = m::PeerRequest { name: name.clone() };
            let peer = mds.revoke_peer(request).await.context(format!("revoke peer {name}"))?;
            let text = format!(
                "revoked {name}; its mirrors wait until you pair again: ogee peer invite {name}"
            );
            context.out.result(&PeerInfo::from(peer), |_| text)
        }
        PeerCommand::Rm { name } => {
            let request = m::PeerRequest { name: name.clone() };
            mds.remove_peer(request).await.context(format!("remove peer {name}"))?;
            let text = format!("removed {name}; remove this cluster there too");
            context.out.result(&json!({"removed": name}), |_| text)
        }
    }
}

/// Completes a pairing. If the peer refuses, the attempt is undone. If it does not answer, the
/// attempt stays open, because the peer may have accepted the new keys.
async fn add(mds: &MdsClient, args: AddArgs) -> Result<m::MirrorPeer> {
    let AddArgs { name, mut token, address: addresses, advertise: advertised, timeout } = args;
    if token == "-" {
        token.clear();
        std::io::stdin().read_line(&mut token).or_failure("read the token")?;
    }
    let before = find(mds, &name).await?;
    let token = Some(m::PeerSecret { text: token });
    let request = m::AddPeerRequest { name: name.clone(), token, addresses, advertised };
    let mut peer = mds.add_peer(request).await.context("add it")?;
    let began = clock::now();
    let mut poller = Poller::default();
    while peer.state() == PeerState::Joining {
        if peer.is_refused {
            undo(mds, name, before).await?;
            return Err(fail::failure(peer.error));
        }
        if began.elapsed().as_secs() >= timeout {
            let why = if peer.error.is_empty() { "no answer yet" } else { &peer.error };
            let text = format!(
                "{why}; the cluster keeps trying for an hour; if the address is wrong: \
                 ogee peer set {name} --address HOST"
            );
            return Err(fail::unavailable(text));
        }
        poller.pause().await;
        peer = find(mds, &name).await?.unwrap_or_default();
    }
    match peer.state() {
        PeerState::Paired => Ok(peer),
        _ => Err(fail::conflict("the token was cancelled or has expired: ogee peer ls")),
    }
}

async fn find(mds: &MdsClient, name: &str) -> Result<Option<m::MirrorPeer>> {
    Ok(mds
        .list_peers()
        .await
        .context("list peers")?
        .peers
        .into_iter()
        .find(|peer| peer.name == name))
}

async fn undo(mds: &MdsClient, name: String, before: Option<m::MirrorPeer>) -> Result<()> {
    let Some(before) = before else {
        return mds.remove_peer(m::PeerRequest { name }).await.map(drop).context("remove it again");
    };
    let list = if before.has_fixed_addresses { before.addresses } else { vec![] };
    let request = m::SetPeerRequest {
        name,
        addresses: Some(m::PeerAddresses { list }),
        advertised: Some(m::PeerAddresses { list: before.advertised }),
        cancels_token: true,
    };
    mds.set_peer(request).await.map(drop).context("cancel the token")
}

async fn show(context: &Context, name: &str) -> Result<()> {
    #[derive(serde::Serialize)]
    struct PeerView {
        #[serde(flatten)]
        peer: PeerInfo,
        #[serde(flatten)]
        settings: ogee_sdk::SecondarySettings,
    }
    let settings = super::secondary::settings_of(&context.client()?, name).await?;
    let mut peers = context.mds()?.list_peers().await.context("list peers")?.peers;
    peers.retain(|peer| peer.name == name);
    let text = format!("{}\n\n", listing(&peers))
        + &super::secondary::listing(std::slice::from_ref(&settings));
    let peer = peers.pop().unwrap_or_default().into();
    context.out.result(&PeerView { peer, settings }, |_| text)
}

fn listing(peers: &[m::MirrorPeer]) -> String {
    let mut text = table(peers)
        .column("NAME", |it| &it.name)
        .column("STATE", |it| match it.state() {
            PeerState::Invited | PeerState::Joining if !it.fingerprint.is_empty() => {
                format!("paired, {}", it.state())
            }
            state => state.to_string(),
        })
        .column("ANSWERS", |it| match it.is_reachable {
            true => "yes",
            false if it.error.is_empty() => "-",
            false => "no",
        })
        .column("FINGERPRINT", |it| or_dash(Some(&it.fingerprint).filter(|text| !text.is_empty())))
        .column("ADDRESS", |it| match &it.addresses[..] {
            [first, _, ..] => format!("{first} and {} more", it.addresses.len() - 1),
            few => or_dash(few.first()),
        })
        .counted("peer");
    for peer in peers {
        if peer.state() == PeerState::Unpaired {
            text += &format!("\nto pair {0} again: ogee peer invite {0}", peer.name);
        } else if !peer.error.is_empty() {
            text += &format!("\n{}", peer.error);
        }
    }
    text
}
