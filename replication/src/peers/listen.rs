//! The port for peers, which may face the internet.
//!
//! Invariants: it stays closed until there is a pairing or a token. Outsiders hold a bounded number
//! of connections for a bounded time, and cause a bounded number of MDS calls.

use super::keyring::{Keyring, REFRESH_INTERVAL};
use super::{HANDSHAKE_TIMEOUT, PEER_STREAMS_MAX, PeerStream, stream};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_network::accept::next_connection;
use ogee_network::net::{self, Accepted, Address, HandshakeSource, Handshakes, PinnedHello};
use ogee_proto::access::{PEER_PORT, PeerKey};
use ogee_proto::mds::PeerGreeting;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, watch};

const HANDSHAKES_MAX: usize = 256;
/// How often this host's address is looked up again.
const LOCATE_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before each MDS call for a client with an unexpected key, which limits their rate.
const PAUSE: Duration = Duration::from_millis(50);

/// Where a snapclone listens for peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    /// On port 7400 of all interfaces, or only of loopback if the MDS is reached through loopback.
    Default,
    /// At this address.
    At(Address),
}

impl Listen {
    /// Where to bind, and the address to tell peers. If we bind to all interfaces, peers are told
    /// the address from which this host reaches the MDS. This call blocks.
    fn locate(&self, mds: &[String]) -> io::Result<(SocketAddr, String)> {
        let own_ip = || {
            let nodes = mds.iter().filter_map(|node| node.parse::<Address>().ok()?.resolve().ok());
            let ip = nodes.flatten().find_map(|node| net::own_address_towards(node.ip()));
            ip.ok_or_else(|| io::Error::other("no route to the MDS"))
        };
        let bound = match self {
            Self::At(address) if address.is_specific() => {
                return Ok((address.local().map_err(io::Error::other)?, address.to_string()));
            }
            Self::At(wildcard) => wildcard.local().map_err(io::Error::other)?,
            Self::Default => match own_ip()? {
                ip if ip.is_loopback() => (ip, PEER_PORT).into(),
                ip if ip.is_ipv4() => (Ipv4Addr::UNSPECIFIED, PEER_PORT).into(),
                _ => (Ipv6Addr::UNSPECIFIED, PEER_PORT).into(),
            },
        };
        Ok((bound, SocketAddr::new(own_ip()?, bound.port()).to_string()))
    }
}

/// Accepts connections from peers, and periodically looks up this host's address again in case it
/// has changed.
pub(super) async fn serve(
    keyring: &Keyring,
    listen: &Listen,
    arrivals: &mpsc::Sender<PeerStream>,
) -> Infallible {
    let (place, mut moved) = watch::channel(None);
    let locating = async {
        loop {
            let listen = listen.clone();
            let mds = keyring.mds.addrs();
            let found = ogee_common::sim::spawn_blocking(move || listen.locate(&mds)).await;
            match found.unwrap_or_else(|_| Err(ErrorKind::Interrupted.into())) {
                Ok((bound, told)) => {
                    keyring.listener.lock().address = told;
                    place.send_if_modified(|old| old.replace(bound) != Some(bound));
                }
                Err(error) if place.borrow().is_none() => note_error(keyring, &error),
                // Keep the last address, so that a DNS outage does not close the port.
                Err(_) => {}
            }
            tokio::time::sleep(LOCATE_INTERVAL).await;
        }
    };
    let mut locating = std::pin::pin!(locating);
    loop {
        let bound = *moved.borrow_and_update();
        let accepting = async { Some(accept_all(keyring, bound?, arrivals).await) };
        tokio::select! {
            biased;
            never = &mut locating => return never,
            _ = moved.changed() => keyring.listener.lock().error.clear(),
            Some(never) = accepting => return never,
        }
    }
}

fn note_error(keyring: &Keyring, error: &io::Error) {
    let text = format!("{error}; see mirror_listen in snapclone.toml");
    if std::mem::replace(&mut keyring.listener.lock().error, text.clone()) != text {
        tracing::warn!(target: "controlpath", error = text, "listen for peers");
    }
}

async fn accept_all(
    keyring: &Keyring,
    bound: SocketAddr,
    arrivals: &mpsc::Sender<PeerStream>,
) -> Infallible {
    drop(keyring.pairings.subscribe().wait_for(|all| !all.is_empty()).await);
    let listener = loop {
        match net::listen(bound).await {
            Ok(listener) => break listener,
            Err(error) => note_error(keyring, &error),
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    };
    keyring.listener.lock().error.clear();
    tracing::info!(target: "controlpath", %bound, "listening for peers");
    let handshakes = Handshakes::new(HANDSHAKES_MAX);
    let outsiders = &Mutex::new(());
    let mut running = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            biased;
            Some(()) = running.next() => continue,
            accepted = next_connection("peers", || net::accept(&listener)) => accepted,
        };
        let from = accepted.addr();
        let slot = handshakes.begin(HandshakeSource::Address(from.ip()));
        running.push(async move {
            let admitting = Box::pin(admit(keyring, accepted, outsiders));
            match slot.run(tokio::time::timeout(HANDSHAKE_TIMEOUT, admitting)).await {
                Some(Ok(Ok(Some(stream)))) => drop(arrivals.send(stream).await),
                Some(Ok(Err(error))) => net::log_refusal(from, &error),
                _ => {}
            }
        });
    }
}

/// Authenticates a connection. Returns no stream for a probe, or for a client that presents a
/// pairing token.
async fn admit(
    keyring: &Keyring,
    accepted: Accepted,
    outsiders: &Mutex<()>,
) -> io::Result<Option<PeerStream>> {
    let hello = PinnedHello::read(accepted).await?;
    let found = keyring.find(|pairing| hello.expects(pairing.own_public)).await;
    let Some(pairing) = found.map_err(io::Error::other)? else {
        // Answer with a random key, so that the client learns that the pairing is gone, rather than
        // assuming that the server is down.
        drop(hello.accept(&PeerKey::generate()).await);
        return Err(io::Error::other("it asks for a pairing that this cluster does not have"));
    };
    let (mut connection, proved) = hello.accept(&pairing.own).await?;
    let theirs = stream::receive(&mut connection).await?;
    if proved != pairing.theirs {
        let _turn = outsiders.lock().await;
        tokio::time::sleep(PAUSE).await;
    }
    let wants_stream = !theirs.is_probe && theirs.key == proved.to_wire();
    let judged = keyring.judge(&pairing, proved, theirs).await;
    let (refusal, is_final) = match judged.map(|()| pairing.streams.clone().try_acquire_owned()) {
        Ok(Ok(permit)) => {
            stream::send(&mut connection, &pairing.greeting).await?;
            return Ok(wants_stream.then(|| PeerStream::new(connection, &pairing, Some(permit))));
        }
        Ok(Err(_)) => (format!("at most {PEER_STREAMS_MAX} connections are allowed"), false),
        // Omit the details, which would tell an outsider about our network.
        Err(error) if error.kind.passes() => ("the MDS does not answer".to_owned(), false),
        Err(error) => (error.message, true),
    };
    let answer = PeerGreeting { refusal, is_final, ..Default::default() };
    stream::send(&mut connection, &answer).await?;
    Err(io::Error::other(answer.refusal))
}
