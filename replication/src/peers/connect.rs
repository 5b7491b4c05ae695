//! The client side of a connection to a peer, and the periodic probes, which complete pairings and
//! exchange addresses.
//!
//! Invariant: a single address that is dead, hung or answered by another cluster neither prevents a
//! connection nor makes an error permanent.

use super::keyring::{Keyring, Pairing, REFRESH_INTERVAL};
use super::{HANDSHAKE_TIMEOUT, PeerError, stream};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_common::rng;
use ogee_network::net::{PinnedStream, connect_pinned};
use ogee_proto::mds::{PeerGreeting, PeerState};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::time::Duration;

/// After this time the next address is tried, in parallel with the attempts that are still pending
/// (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(500);
const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// The maximum length of a peer's refusal that is shown.
const REFUSAL_CHARS_MAX: usize = 200;

pub(super) async fn connect(
    keyring: &Keyring,
    pairing: &Pairing,
    is_probe: bool,
) -> Result<PinnedStream, PeerError> {
    let connected = async {
        let ours = PeerGreeting { is_probe, ..pairing.greeting.clone() };
        let (stream, theirs) = race(pairing, &ours).await?;
        keyring.judge(pairing, pairing.theirs, theirs).await?;
        Ok(stream)
    };
    let result = connected.await;
    if result.is_err() && keyring.has_just_ended(pairing).await {
        return Err(PeerError::Unpaired);
    }
    keyring.note_contact(pairing, result.as_ref().err());
    result
}

type Greeted = (PinnedStream, PeerGreeting);

async fn race(pairing: &Pairing, ours: &PeerGreeting) -> Result<Greeted, PeerError> {
    let mut untried: Vec<_> = pairing.addresses.iter().collect();
    // A random order spreads the load, and lets a retry avoid a server that accepts connections but
    // cannot read volumes.
    rng::shuffle(&mut untried);
    let mut attempts = FuturesUnordered::new();
    let mut errors = vec![];
    loop {
        attempts.extend(untried.pop().map(|address| attempt(pairing, address, ours)));
        match tokio::time::timeout(HEAD_START, attempts.next()).await {
            Ok(Some(Ok(greeted))) => return Ok(greeted),
            Ok(Some(Err(error @ PeerError::Refused { is_final: true, .. }))) => return Err(error),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    let is_final = errors.iter().all(|error| matches!(error, PeerError::Unknown { .. }));
    errors.sort_by_cached_key(|it| (matches!(it, PeerError::Unreachable { .. }), it.to_string()));
    Err(match errors.into_iter().next() {
        Some(PeerError::Unknown { name, address }) if !is_final => {
            let why = io::Error::other("the server there does not know this pairing");
            PeerError::Unreachable { name, address, why }
        }
        Some(most_telling) => most_telling,
        None => PeerError::NoAddress { name: pairing.name.clone() },
    })
}

async fn attempt(
    pairing: &Pairing,
    address: &str,
    ours: &PeerGreeting,
) -> Result<Greeted, PeerError> {
    let greet = async {
        let own = pairing.token_key.as_ref().unwrap_or(&pairing.own);
        let mut connection = connect_pinned(address, own, pairing.theirs).await?;
        stream::send(&mut connection, ours).await?;
        let theirs = stream::receive(&mut connection).await?;
        io::Result::Ok((connection, theirs))
    };
    let greeted = tokio::time::timeout(HANDSHAKE_TIMEOUT, greet).await;
    let name = pairing.name.clone();
    let address = address.to_owned();
    match greeted.unwrap_or_else(|late| Err(late.into())) {
        Ok((_, PeerGreeting { refusal, is_final, .. })) if !refusal.is_empty() => {
            let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
            let text = refusal.chars().take(REFUSAL_CHARS_MAX).map(printable).collect();
            Err(PeerError::Refused { name, text, is_final })
        }
        Ok(greeted) => Ok(greeted),
        // This kind of error means that TLS has rejected the key, unless it has an OS error code.
        // In that case it comes from a local firewall.
        Err(why) if why.kind() == ErrorKind::PermissionDenied && why.raw_os_error().is_none() => {
            Err(PeerError::Unknown { name, address })
        }
        Err(why) => Err(PeerError::Unreachable { name, address, why }),
    }
}

/// Probes each peer periodically, and at once when its keys or addresses change.
pub(super) async fn probe_all(keyring: &Keyring) -> Infallible {
    let mut pairings = keyring.pairings.subscribe();
    let mut probes = FuturesUnordered::new();
    let mut probed = BTreeSet::new();
    loop {
        for pairing in pairings.borrow_and_update().iter().cloned() {
            let addresses = [pairing.addresses.clone(), pairing.greeting.addresses.clone()];
            let subject = (pairing.own_public, addresses);
            if pairing.state != PeerState::Invited && probed.insert(subject.clone()) {
                probes.push(async move {
                    let error = connect(keyring, &pairing, true).await.err();
                    let is_urgent = pairing.state == PeerState::Joining
                        && error.is_some_and(|error| !error.is_final());
                    let pause = if is_urgent { REFRESH_INTERVAL } else { PROBE_INTERVAL };
                    tokio::time::sleep(rng::jitter(pause)).await;
                    subject
                });
            }
        }
        tokio::select! {
            biased;
            Some(subject) = probes.next() => drop(probed.take(&subject)),
            _ = pairings.changed() => {}
        }
    }
}
