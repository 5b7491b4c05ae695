//! The simulated network: connections between hosts, with delays, one-way holds, cuts, and hosts
//! that go away with or without a word.
//!
//! Invariants, those of TCP: bytes of one direction arrive in order, once, or the connection ends;
//! nothing is promised between connections. A held link delays what is on it until it is let go, as
//! retransmission does; a cut loses what is in flight. Time passes only by [`Net::step`].
//!
//! At first each write arrives as a whole, after a random delay. [`Net::set_bandwidth`] only slows
//! that down. After [`Net::set_links`], bytes wait in bounded socket buffers, and arrive bit by bit
//! as the links carry them.

use super::links::{Flow, Links};
use bytes::{Buf, Bytes};
use ogee_network::net::{Connecting, Pipe, Port, Wire};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Number of a host: the last byte of its address.
pub(crate) type Host = u8;

/// Bytes in flight in one direction before a writer waits.
const WINDOW: usize = 1 << 20;
/// With [`Links`]: the size of a socket's send buffer, and of its receive buffer. Bytes on the
/// way count for neither, because Linux grows its buffers by as much.
const SOCKET_BYTES: usize = 128 << 10;
/// A write of more bytes needs a large packet.
const SMALL_BYTES_MAX: usize = 1360;
/// A connection attempt through a held link looks again after so long.
const RETRY: Duration = Duration::from_millis(20);

/// The address of a host.
pub(crate) fn addr(host: Host) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7000))
}

fn host_of(addr: SocketAddr) -> Host {
    match addr.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    }
}

#[derive(Debug, Default)]
struct Direction {
    /// With [`Links`]: what they have yet to take; `None` is the end.
    unsent: VecDeque<Option<Bytes>>,
    unsent_bytes: usize,
    /// With the time of arrival; `None` is the end.
    flying: VecDeque<(u64, Option<Bytes>)>,
    arrived: VecDeque<Bytes>,
    /// Bytes of `flying` and `arrived`.
    bytes: usize,
    /// Bytes that arrived so far.
    carried: u64,
    /// Bytes at the front of `flying` that the link has already sent.
    sent: usize,
    /// Nothing arrives, although the link may work.
    is_held: bool,
    ended: bool,
    reset: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Debug)]
struct Connection {
    ends: [Host; 2],
    /// From the first end, and from the second.
    ways: [Direction; 2],
    open: [bool; 2],
}

#[derive(Debug, Default)]
struct Listening {
    waiting: VecDeque<(End, SocketAddr)>,
    waker: Option<Waker>,
}

#[derive(Debug)]
struct State {
    now: u64,
    rng: StdRng,
    connections: BTreeMap<u64, Connection>,
    ports: BTreeMap<SocketAddr, Listening>,
    held: BTreeSet<(Host, Host)>,
    /// Links on which a large write, and all that follows it, waits.
    narrow: BTreeSet<(Host, Host)>,
    /// Hosts whose data arrives, but not the end of their connections.
    held_ends: BTreeSet<Host>,
    /// Hosts that get nothing on their listening port.
    closed: BTreeSet<Host>,
    /// Hosts without power: they say nothing, not even that they went.
    dark: BTreeSet<Host>,
    next: u64,
    trace: u64,
    spikes: f64,
    has_local_clients: bool,
    /// Bytes that each link carries in a step, in each direction.
    step_bytes: Option<usize>,
    links: Option<Links>,
    /// Bytes that the links have taken, by sender and receiver.
    traffic: BTreeMap<(Host, Host), u64>,
}

impl State {
    fn arrival(&mut self) -> u64 {
        let spike = self.spikes;
        let us = if self.rng.random_bool(spike) {
            self.rng.random_range(2_000..60_000)
        } else {
            self.rng.random_range(50..1_500)
        };
        self.now + us * 1_000
    }

    fn send(&mut self, id: u64, side: usize, bytes: Option<Bytes>) {
        let at = self.arrival();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let way = &mut connection.ways[side];
        if self.links.is_some() {
            way.unsent_bytes += bytes.as_ref().map_or(0, Bytes::len);
            way.unsent.push_back(bytes);
        } else {
            way.launch(at, bytes);
        }
    }

    /// Moves bytes from the send buffers to the links.
    fn feed_links(&mut self) {
        let Some(links) = &mut self.links else { return };
        let mut flows = vec![];
        let mut senders = vec![];
        for Connection { ends, ways, open } in self.connections.values_mut() {
            // A closed socket answers data with a reset.
            let resets = |side: usize| {
                !open[side]
                    && !ways[1 - side].arrived.is_empty()
                    && !self.dark.contains(&ends[side])
            };
            if resets(0) || resets(1) {
                ways.iter_mut().for_each(Direction::break_off);
            }
            for (side, way) in ways.iter_mut().enumerate() {
                let [from, to] = [ends[side], ends[1 - side]];
                if way.unsent.is_empty()
                    || self.held.contains(&(from, to))
                    || ends.iter().any(|host| self.dark.contains(host))
                {
                    continue;
                }
                let unread: usize = way.arrived.iter().map(Bytes::len).sum();
                let wanted = way.unsent_bytes.min(SOCKET_BYTES.saturating_sub(unread)) as u64;
                flows.push(Flow { from, to, wanted });
                senders.push(way);
            }
        }
        if flows.is_empty() {
            return;
        }
        let sent = links.send(self.now, &flows);
        for ((Flow { from, to, .. }, way), bytes) in flows.into_iter().zip(senders).zip(sent) {
            *self.traffic.entry((from, to)).or_default() += bytes;
            let at = self.now + links.delay_ns(self.now, from, to);
            way.launch_unsent(at, usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }

    /// The connections of each link share its bandwidth evenly.
    fn transmit(&mut self, step_bytes: usize) {
        let mut senders = vec![];
        for Connection { ends, ways, .. } in self.connections.values_mut() {
            for (side, way) in ways.iter_mut().enumerate().filter(|(_, way)| !way.flying.is_empty())
            {
                let link = (ends[side], ends[1 - side]);
                if !self.held.contains(&link) && !self.dark.contains(&link.1) {
                    let flying = way.flying.iter().flat_map(|(_, bytes)| bytes).map(Bytes::len);
                    senders.push((link, flying.sum::<usize>() - way.sent, way));
                }
            }
        }
        // Those that need less than their share come first, and leave the rest to the others.
        senders.sort_by_key(|(link, unsent, _)| (*link, *unsent));
        for sharing in senders.chunk_by_mut(|a, b| a.0 == b.0) {
            let mut left = step_bytes;
            for (shares, (_, unsent, way)) in (1..=sharing.len()).rev().zip(sharing) {
                let share = (left / shares).min(*unsent);
                way.sent += share;
                left -= share;
            }
        }
    }

    fn note(&mut self, parts: [u64; 4]) {
        for part in parts {
            self.trace = (self.trace ^ part).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
        }
    }
}

/// The network. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Net(Arc<Mutex<State>>);

impl Net {
    /// A network whose delays follow from a seed.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let spikes = if rng.random_bool(0.5) { 0.0 } else { 0.02 };
        Self(Arc::new(Mutex::new(State {
            now: 0,
            rng,
            connections: BTreeMap::new(),
            ports: BTreeMap::new(),
            held: BTreeSet::new(),
            narrow: BTreeSet::new(),
            held_ends: BTreeSet::new(),
            closed: BTreeSet::new(),
            dark: BTreeSet::new(),
            next: 1,
            trace: 0xcbf2_9ce4_8422_2325,
            spikes,
            has_local_clients: false,
            step_bytes: None,
            links: None,
            traffic: BTreeMap::new(),
        })))
    }

    /// Each client takes one of the first three chunkservers to be on its own host, and reads from
    /// it. Their link can still fail like any other.
    pub(crate) fn enable_local_reads(&self) {
        self.lock().has_local_clients = true;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What makes connections from and to a host.
    pub(crate) fn wire(&self, host: Host) -> Arc<dyn Wire> {
        Arc::new(HostWire { net: self.clone(), host })
    }

    /// A hash of everything that was delivered, and when.
    pub(crate) fn trace(&self) -> u64 {
        self.lock().trace
    }

    /// Puts something else into the trace.
    pub(crate) fn note(&self, parts: [u64; 4]) {
        self.lock().note(parts);
    }

    /// Time passes: what is due arrives.
    pub(super) fn step(&self, now: u64) {
        let mut state = self.lock();
        state.now = now;
        let state = &mut *state;
        if let Some(step_bytes) = state.step_bytes {
            state.transmit(step_bytes);
        }
        state.feed_links();
        let mut notes = vec![];
        for (id, connection) in &mut state.connections {
            for side in 0..2 {
                let link = (connection.ends[side], connection.ends[1 - side]);
                let way = &mut connection.ways[side];
                if way.flying.is_empty()
                    || way.is_held
                    || state.held.contains(&link)
                    || state.dark.contains(&link.1)
                    || (side == 0 && state.closed.contains(&link.1))
                {
                    continue;
                }
                let mut has_arrived = false;
                let bytes_max = if state.narrow.contains(&link) { SMALL_BYTES_MAX } else { WINDOW };
                while let Some((at, bytes)) = way.flying.front() {
                    let len = bytes.as_ref().map_or(0, Bytes::len);
                    let is_sent = state.step_bytes.is_none() || len <= way.sent;
                    let is_held_end = bytes.is_none() && state.held_ends.contains(&link.0);
                    if *at > now || len > bytes_max || !is_sent || is_held_end {
                        break;
                    }
                    way.sent = way.sent.saturating_sub(len);
                    let Some((_, bytes)) = way.flying.pop_front() else { break };
                    has_arrived = true;
                    notes.push([
                        now,
                        *id,
                        side as u64,
                        bytes.as_ref().map_or(u64::MAX, |b| b.len() as u64),
                    ]);
                    match bytes {
                        Some(bytes) => {
                            way.carried += bytes.len() as u64;
                            way.arrived.push_back(bytes);
                        }
                        None => way.ended = true,
                    }
                }
                if has_arrived && let Some(reader) = way.reader.take() {
                    reader.wake();
                }
            }
        }
        state.connections.retain(|_, c| c.open != [false; 2]);
        notes.into_iter().for_each(|n| state.note(n));
    }

    /// Limits what gets from each host to each other one.
    pub(crate) fn set_bandwidth(&self, bytes_per_second: usize) {
        self.lock().step_bytes = Some(bytes_per_second / 1000);
    }

    /// Replaces all links. Do not combine it with [`Net::set_bandwidth`] or [`Net::hold_large`].
    pub(crate) fn set_links(&self, links: Links) {
        self.lock().links = Some(links);
    }

    /// Bytes that some hosts have sent to some others since the first [`Net::set_links`].
    pub(crate) fn sent(&self, from: &[Host], to: &[Host]) -> u64 {
        let state = self.lock();
        let meant = state.traffic.iter().filter(|((a, b), _)| from.contains(a) && to.contains(b));
        meant.map(|(_, bytes)| bytes).sum()
    }

    /// Cuts a host off from everybody, or lets it back.
    pub(crate) fn isolate(&self, host: Host, off: bool) {
        for other in (1..Host::MAX).filter(|other| *other != host) {
            for (from, to) in [(host, other), (other, host)] {
                if off { self.hold(from, to) } else { self.release(from, to) }
            }
        }
    }

    /// Nothing gets from one host to another until [`Net::release`].
    pub(crate) fn hold(&self, from: Host, to: Host) {
        self.lock().held.insert((from, to));
    }

    /// Holds what some hosts send to others on the open connections that `choose` picks, until
    /// [`Net::restore_links`]. Other connections work, as when one of several routes fails.
    pub(crate) fn hold_connections(
        &self,
        from: &[Host],
        to: &[Host],
        mut choose: impl FnMut() -> bool,
    ) {
        for Connection { ends, ways, .. } in self.lock().connections.values_mut() {
            for (side, way) in ways.iter_mut().enumerate() {
                let is_meant = from.contains(&ends[side]) && to.contains(&ends[1 - side]);
                way.is_held |= is_meant && choose();
            }
        }
    }

    /// Nobody learns that these hosts have closed a connection, until [`Net::restore_links`].
    pub(crate) fn hold_ends(&self, hosts: &[Host]) {
        self.lock().held_ends.extend(hosts);
    }

    /// Only small packets get from one host to another, as with a wrong MTU.
    pub(crate) fn hold_large(&self, from: Host, to: Host) {
        self.lock().narrow.insert((from, to));
    }

    /// A firewall drops all packets to a host's port. The host's own connections work.
    pub(crate) fn close_port(&self, host: Host) {
        self.lock().closed.insert(host);
    }

    /// Ends every fault of a link or a connection, and opens all ports.
    pub(crate) fn restore_links(&self) {
        let mut state = self.lock();
        state.held.clear();
        state.narrow.clear();
        state.held_ends.clear();
        state.closed.clear();
        for way in state.connections.values_mut().flat_map(|connection| &mut connection.ways) {
            way.is_held = false;
        }
    }

    /// Whether a connection from one host to another would carry anything, both ways.
    pub(crate) fn works(&self, from: Host, to: Host) -> bool {
        let state = self.lock();
        let is_bad = |link| state.held.contains(&link) || state.narrow.contains(&link);
        !is_bad((from, to)) && !is_bad((to, from)) && !state.closed.contains(&to)
    }

    /// Bytes that got from one host to another on the connections that are open.
    pub(crate) fn carried(&self, from: Host, to: Host) -> u64 {
        let state = self.lock();
        let ways = state
            .connections
            .values()
            .flat_map(|c| [(c.ends, &c.ways[0]), ([c.ends[1], c.ends[0]], &c.ways[1])]);
        ways.filter(|(ends, _)| *ends == [from, to]).map(|(_, way)| way.carried).sum()
    }

    /// Lets one link go.
    pub(crate) fn release(&self, from: Host, to: Host) {
        self.lock().held.remove(&(from, to));
    }

    /// Breaks the connections between two hosts; what is in flight is lost.
    pub(crate) fn cut(&self, a: Host, b: Host) {
        let mut state = self.lock();
        for connection in
            state.connections.values_mut().filter(|c| c.ends == [a, b] || c.ends == [b, a])
        {
            connection.ways.iter_mut().for_each(Direction::break_off);
        }
    }

    /// The host loses power, or has it again; then whoever still speaks to it learns that it had
    /// gone.
    pub(crate) fn power(&self, host: Host, on: bool) {
        let mut state = self.lock();
        if !on {
            state.dark.insert(host);
        } else if state.dark.remove(&host) {
            for connection in state.connections.values_mut().filter(|c| c.ends.contains(&host)) {
                connection.ways.iter_mut().for_each(Direction::break_off);
            }
        }
    }
}

impl Direction {
    fn launch(&mut self, at: u64, bytes: Option<Bytes>) {
        let at = self.flying.back().map_or(at, |(before, _)| at.max(*before));
        self.bytes += bytes.as_ref().map_or(0, Bytes::len);
        self.flying.push_back((at, bytes));
    }

    /// Launches `len` bytes of the send buffer, and the end if that comes next.
    fn launch_unsent(&mut self, at: u64, len: usize) {
        let mut packet = Vec::with_capacity(len);
        while let Some(Some(front)) = self.unsent.front_mut() {
            packet.extend_from_slice(&front.split_to(front.len().min(len - packet.len())));
            if !front.is_empty() {
                break;
            }
            self.unsent.pop_front();
        }
        self.unsent_bytes -= packet.len();
        if !packet.is_empty() {
            self.launch(at, Some(packet.into()));
        }
        if self.unsent.front() == Some(&None) {
            self.unsent.pop_front();
            self.launch(at, None);
        }
        // As on Linux, a writer sleeps until a third of the buffer is free.
        if self.unsent_bytes <= SOCKET_BYTES * 2 / 3
            && let Some(writer) = self.writer.take()
        {
            writer.wake();
        }
    }

    fn break_off(&mut self) {
        self.unsent.clear();
        self.unsent_bytes = 0;
        self.reset = true;
        self.bytes = 0;
        self.sent = 0;
        self.flying.clear();
        self.arrived.clear();
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

#[derive(Debug)]
struct HostWire {
    net: Net,
    host: Host,
}

impl Wire for HostWire {
    fn is_own_address(&self, ip: IpAddr) -> bool {
        self.net.lock().has_local_clients && ip == addr(11 + self.host % 3).ip()
    }

    fn connect(&self, to: SocketAddr) -> Connecting {
        let net = self.net.clone();
        let from = self.host;
        Box::pin(async move {
            let other = host_of(to);
            let delay = loop {
                {
                    let mut state = net.lock();
                    let blocked =
                        state.held.contains(&(from, other)) || state.held.contains(&(other, from));
                    if !blocked && !state.dark.contains(&other) && !state.closed.contains(&other) {
                        let Some(links) = &state.links else { break state.arrival() - state.now };
                        let there = links.delay_ns(state.now, from, other);
                        break there.midpoint(links.delay_ns(state.now, other, from)).max(1);
                    }
                }
                tokio::time::sleep(RETRY).await;
            };
            tokio::time::sleep(Duration::from_nanos(2 * delay)).await;
            let mut state = net.lock();
            let id = state.next;
            let Some(port) = state.ports.get_mut(&to) else {
                return Err(io::ErrorKind::ConnectionRefused.into());
            };
            port.waiting.push_back((End { net: net.clone(), id, side: 1 }, addr(from)));
            if let Some(waker) = port.waker.take() {
                waker.wake();
            }
            state.next += 1;
            state.connections.insert(
                id,
                Connection { ends: [from, other], ways: Default::default(), open: [true; 2] },
            );
            Ok(Box::new(End { net: net.clone(), id, side: 0 }) as Box<dyn Pipe>)
        })
    }

    fn listen(&self, at: SocketAddr) -> io::Result<Box<dyn Port>> {
        if self.net.lock().ports.insert(at, Listening::default()).is_some() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(Box::new(HostPort { net: self.net.clone(), at }))
    }
}

#[derive(Debug)]
struct HostPort {
    net: Net,
    at: SocketAddr,
}

impl Port for HostPort {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Pipe>, SocketAddr)>> {
        let mut state = self.net.lock();
        let Some(port) = state.ports.get_mut(&self.at) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        if let Some((end, from)) = port.waiting.pop_front() {
            return Poll::Ready(Ok((Box::new(end), from)));
        }
        port.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for HostPort {
    fn drop(&mut self) {
        let gone = self.net.lock().ports.remove(&self.at);
        // Its waiting connections lock the network when they end.
        drop(gone);
    }
}

/// One end of a connection.
#[derive(Debug)]
struct End {
    net: Net,
    id: u64,
    side: usize,
}

impl Drop for End {
    fn drop(&mut self) {
        let mut state = self.net.lock();
        let Some(connection) = state.connections.get_mut(&self.id) else { return };
        connection.open[self.side] = false;
        let host = connection.ends[self.side];
        if !state.dark.contains(&host) {
            state.send(self.id, self.side, None);
        }
    }
}

impl Pipe for End {
    fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        let mut state = self.net.lock();
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Ok(None));
        };
        let way = &mut connection.ways[1 - self.side];
        match way.arrived.front() {
            Some(bytes) => Poll::Ready(Ok(bytes.first().copied())),
            None if way.reset => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            None if way.ended => Poll::Ready(Ok(None)),
            None => {
                way.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.net.lock();
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Ok(()));
        };
        let way = &mut connection.ways[1 - self.side];
        let Some(bytes) = way.arrived.front_mut() else {
            if way.reset {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            if way.ended {
                return Poll::Ready(Ok(()));
            }
            way.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let len = bytes.len().min(buf.remaining());
        buf.put_slice(&bytes[..len]);
        bytes.advance(len);
        if bytes.is_empty() {
            way.arrived.pop_front();
        }
        way.bytes = way.bytes.saturating_sub(len);
        if way.unsent.is_empty()
            && let Some(writer) = way.writer.take()
        {
            writer.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.net.lock();
        let has_links = state.links.is_some();
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let way = &mut connection.ways[self.side];
        if way.reset {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let room = match has_links {
            true => SOCKET_BYTES - way.unsent_bytes,
            false if way.bytes < WINDOW => WINDOW,
            false => 0,
        };
        if room == 0 {
            way.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let len = buf.len().min(room);
        state.send(self.id, self.side, Some(Bytes::copy_from_slice(&buf[..len])));
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.net.lock().send(self.id, self.side, None);
        Poll::Ready(Ok(()))
    }
}
