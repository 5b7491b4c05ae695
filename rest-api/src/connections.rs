//! [`Connections`]: shares the connections of an HTTP listener among its clients' addresses.
//!
//! There is no limit for an address, because all clients of a reverse proxy have the same one. An
//! address may use every connection that nobody else wants, but must give some up to an address
//! that has fewer. Invariants:
//!
//! - At most [`SERVED_MAX`] connections are served, and at most [`WAITING_MAX`] wait for a turn.
//!   They wait here because the kernel's backlog would make a new address queue behind a flood.
//! - A connection is never closed to make room while the router handles one of its requests. The
//!   router limits the requests in progress of each address and each token.

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

pub(crate) const SERVED_MAX: usize = 256;
/// The most connections that may wait to be served. Together with [`SERVED_MAX`], this stays within
/// the usual limit of 1,024 open files.
const WAITING_MAX: usize = 512;
/// A connection that has been idle for this long may be closed to make room even for another
/// connection from the same address.
pub(crate) const IDLE_GRACE: Duration = Duration::from_secs(1);

/// Since when a connection has had no request. `None` while the router handles one.
pub(crate) type IdleSince = Arc<Mutex<Option<Instant>>>;

/// The address under which a client is counted. One IPv6 client usually has a whole /64, and all
/// clients of a UNIX socket count as one.
pub(crate) fn origin(peer: Option<SocketAddr>) -> IpAddr {
    match peer.map(|peer| peer.ip().to_canonical()) {
        Some(IpAddr::V6(ip)) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        other => other.unwrap_or(Ipv6Addr::UNSPECIFIED.into()),
    }
}

fn count_by_origin(origins: impl Iterator<Item = IpAddr>) -> BTreeMap<IpAddr, usize> {
    let mut counts = BTreeMap::new();
    origins.for_each(|origin| *counts.entry(origin).or_default() += 1);
    counts
}

struct ServedConnection {
    origin: IpAddr,
    task: AbortHandle,
    idle_since: IdleSince,
}

/// The open connections of a listener. `S` is the stream of a connection that is not served yet.
pub(crate) struct Connections<S> {
    tasks: JoinSet<()>,
    served: Vec<ServedConnection>,
    /// In the order of their arrival.
    waiting: Vec<(IpAddr, S)>,
}

impl<S> Connections<S> {
    pub(crate) fn new() -> Self {
        Self { tasks: JoinSet::new(), served: vec![], waiting: vec![] }
    }

    /// Queues a new connection. If too many wait, closes the newest one of the address that has
    /// the most waiting.
    pub(crate) fn push(&mut self, origin: IpAddr, stream: S) {
        self.waiting.push((origin, stream));
        if self.waiting.len() > WAITING_MAX {
            let counts = count_by_origin(self.waiting.iter().map(|(origin, _)| *origin));
            let newest = (0..self.waiting.len()).max_by_key(|at| counts[&self.waiting[*at].0]);
            self.waiting.remove(newest.expect("some are waiting"));
        }
    }

    /// Starts to serve as many waiting connections as there is room for, beginning with the
    /// addresses that have the fewest.
    pub(crate) fn admit<F>(&mut self, serve: impl Fn(S, IdleSince) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.served.retain(|connection| !connection.task.is_finished());
        while self.tasks.try_join_next().is_some() {}
        loop {
            let counts = count_by_origin(self.served.iter().map(|connection| connection.origin));
            let held = self.waiting.iter().map(|(origin, _)| *counts.get(origin).unwrap_or(&0));
            let Some((next, held)) = held.enumerate().min_by_key(|(_, held)| *held) else { return };
            if self.served.len() >= SERVED_MAX {
                let Some(victim) = self.victim(&counts, held) else { return };
                self.served.remove(victim).task.abort();
            }
            let (origin, stream) = self.waiting.remove(next);
            let idle_since = Arc::new(Mutex::new(Some(clock::now())));
            let task = self.tasks.spawn(serve(stream, idle_since.clone()));
            self.served.push(ServedConnection { origin, task, idle_since });
        }
    }

    /// Chooses a connection to close in favour of a new one from an address that has `held`
    /// connections. Among those that may be closed, it picks the address with the most connections,
    /// and then the connection that has been idle longest. Returns its index in `served`.
    fn victim(&self, counts: &BTreeMap<IpAddr, usize>, held: usize) -> Option<usize> {
        let candidates = self.served.iter().enumerate().filter_map(|(at, connection)| {
            let since = (*connection.idle_since.lock())?;
            let count = counts[&connection.origin];
            let gives_way = count > held + 1 || (count >= held && since.elapsed() >= IDLE_GRACE);
            gives_way.then_some((Reverse(count), since, at))
        });
        candidates.min().map(|(.., at)| at)
    }

    /// Waits until [`Self::admit`] may find room for a waiting connection. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        if self.waiting.is_empty() {
            return std::future::pending().await;
        }
        // After a timeout, a connection may have become idle.
        let _ = tokio::time::timeout(IDLE_GRACE, self.tasks.join_next()).await;
    }

    /// Closes the waiting connections, and waits for the others to end.
    pub(crate) async fn drain(mut self) {
        self.waiting.clear();
        while self.tasks.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot::{self, error::TryRecvError};

    /// The client's end of a connection, which receives a message when it is served.
    type Client = oneshot::Receiver<IdleSince>;
    type Listener = Connections<oneshot::Sender<IdleSince>>;

    fn admit(listener: &mut Listener) {
        listener.admit(|stream, idle_since| {
            stream.send(idle_since).expect("its client is there");
            std::future::pending()
        });
    }

    fn connect(listener: &mut Listener, host: u8, count: usize) -> Vec<Client> {
        let connect = |_| {
            let (stream, client) = oneshot::channel();
            listener.push(IpAddr::from([10, 0, 0, host]), stream);
            admit(listener);
            client
        };
        (0..count).map(connect).collect()
    }

    fn newly_served(clients: &mut [Client]) -> Vec<IdleSince> {
        clients.iter_mut().filter_map(|client| client.try_recv().ok()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_may_use_all_connections_but_gives_half_to_another() {
        let mut listener = Listener::new();
        let mut flood = connect(&mut listener, 1, SERVED_MAX + WAITING_MAX + 1);
        assert_eq!(newly_served(&mut flood).len(), SERVED_MAX);
        let [.., queued, surplus] = &mut flood[..] else { unreachable!() };
        assert_eq!(queued.try_recv().err(), Some(TryRecvError::Empty));
        assert_eq!(surplus.try_recv().err(), Some(TryRecvError::Closed));

        let mut other = connect(&mut listener, 2, SERVED_MAX);
        assert_eq!(newly_served(&mut other).len(), SERVED_MAX / 2, "without any delay");
        assert_eq!((listener.served.len(), listener.waiting.len()), (SERVED_MAX, WAITING_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_closes_neither_a_request_nor_the_idle_connection_of_another_address() {
        let mut listener = Listener::new();
        let _browser = connect(&mut listener, 1, 1);
        let mut flood = connect(&mut listener, 2, SERVED_MAX);
        let busy = newly_served(&mut flood);
        busy.iter().for_each(|idle_since| *idle_since.lock() = None);
        listener.changed().await;
        admit(&mut listener);
        assert!(newly_served(&mut flood).is_empty());

        *busy[0].lock() = Some(clock::now());
        listener.changed().await;
        admit(&mut listener);
        assert_eq!(newly_served(&mut flood).len(), 1, "it replaces its own idle connection");
    }
}
