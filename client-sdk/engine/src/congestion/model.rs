//! A model of three hosts for testing windows: FIFO links, and disks with group commit.
//!
//! A write goes to its leader, then to both followers, and is answered after the leader and one
//! follower have flushed it. A large write takes two flushes. Times are microseconds.

use super::control::{Sent, Sharing};
use super::window::{Grant, PIECE_BYTES_MIN, StreamId, Window};
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) const SECOND: u64 = 1_000_000;
const STREAM: StreamId = StreamId { session: 1, copyset: 1 };

/// Rates are in MB/s.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hardware {
    pub(super) link_rate: u64,
    pub(super) one_way: u64,
    pub(super) disk_rate: u64,
    /// On average. One flush in a hundred takes ten times as long.
    pub(super) flush: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Writer {
    /// `None` means that the writer has no congestion control.
    pub(super) sharing: Option<Sharing>,
    pub(super) bytes: u32,
    pub(super) depth: u64,
    /// IOs in a row that go to one leader.
    pub(super) run: u64,
    pub(super) starts_at: u64,
    pub(super) clock_error: u64,
}

/// What a writer achieved.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Score {
    pub(super) bytes: u64,
    /// Highest latency of any request, excluding its wait for the window.
    pub(super) longest: u64,
}

struct Client {
    writer: Writer,
    windows: [Window; 3],
    /// The unanswered bytes of each IO.
    left: Vec<u64>,
    leader: usize,
    score: Score,
}

#[derive(Clone, Copy)]
struct Request {
    client: usize,
    io: usize,
    leader: usize,
    sent: Sent,
    /// One bit for each host that has stored the request.
    stored: u8,
}

/// Requests and hosts are indexes. Queue `host` is a log, and queue `3 + host` takes large data.
enum Event {
    Start { client: usize },
    Arrived { request: usize, host: usize },
    Flushed { queue: usize, requests: Vec<usize> },
    Stored { request: usize, host: usize },
    Answered { request: usize },
}

pub(super) struct Model {
    pub(super) hardware: Hardware,
    now: u64,
    random: u64,
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    clients: Vec<Client>,
    requests: Vec<Request>,
    link_free_at: [u64; 3],
    disk_free_at: [u64; 3],
    /// For each queue, the requests waiting behind the flush in progress; `None` if there is no
    /// flush.
    queues: [Option<Vec<usize>>; 6],
}

impl Model {
    /// All writers are on host 0.
    pub(super) fn new(hardware: Hardware, writers: &[Writer]) -> Self {
        let client = |writer: &Writer| {
            let unit = PIECE_BYTES_MIN / if writer.bytes < PIECE_BYTES_MIN { 2 } else { 1 };
            let mut windows = [unit; 3].map(Window::new);
            let sharing = writer.sharing.unwrap_or(Sharing::Alone);
            windows.iter_mut().for_each(|window| window.set_sharing(sharing));
            Client { writer: *writer, windows, left: vec![], leader: 0, score: Score::default() }
        };
        let mut model = Self {
            hardware,
            now: 0,
            random: 1,
            events: BTreeMap::new(),
            scheduled: 0,
            clients: writers.iter().map(client).collect(),
            requests: vec![],
            link_free_at: [0; 3],
            disk_free_at: [0; 3],
            queues: Default::default(),
        };
        for (client, writer) in writers.iter().enumerate() {
            (0..writer.depth).for_each(|_| model.at(writer.starts_at, Event::Start { client }));
        }
        model
    }

    /// Runs until the end of `seconds`, and returns what each writer achieved in them.
    pub(super) fn measure(&mut self, seconds: Range<u64>) -> Vec<Score> {
        self.run_until(seconds.start * SECOND);
        self.run_until(seconds.end * SECOND)
    }

    fn run_until(&mut self, end: u64) -> Vec<Score> {
        while let Some(first) = self.events.first_entry().filter(|first| first.key().0 < end) {
            self.now = first.key().0;
            let event = first.remove();
            self.handle(event);
        }
        self.clients.iter_mut().map(|client| std::mem::take(&mut client.score)).collect()
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random * 48_271 % 0x7fff_ffff;
        self.random % bound
    }

    fn at(&mut self, time: u64, event: Event) {
        self.scheduled += 1;
        self.events.insert((time, self.scheduled), event);
    }

    fn transmit(&mut self, from: usize, to: usize, bytes: u64, event: Event) {
        if from == to {
            return self.at(self.now + 20, event);
        }
        let left = self.link_free_at[from].max(self.now) + bytes / self.hardware.link_rate;
        self.link_free_at[from] = left;
        self.at(left + self.hardware.one_way, event);
    }

    fn store(&mut self, queue: usize, requests: Vec<usize>) {
        if let Some(waiting) = &mut self.queues[queue] {
            return waiting.extend(requests);
        }
        let Hardware { flush, disk_rate, .. } = self.hardware;
        let sizes = requests.iter().map(|request| self.requests[*request].sent.bytes);
        let bytes: u64 = sizes.filter(|size| queue >= 3 || *size < PIECE_BYTES_MIN.into()).sum();
        let written = self.disk_free_at[queue % 3].max(self.now) + bytes / disk_rate;
        self.disk_free_at[queue % 3] = written;
        let flush = if self.below(100) == 0 { 10 * flush } else { flush / 2 + self.below(flush) };
        self.queues[queue] = Some(vec![]);
        self.at(written + flush, Event::Flushed { queue, requests });
    }

    fn send(&mut self, client: usize, io: u64, leader: usize, sent: Sent) {
        let request = self.requests.len();
        let io = usize::try_from(io).expect("an index");
        self.requests.push(Request { client, io, leader, sent, stored: 0 });
        self.transmit(0, leader, sent.bytes, Event::Arrived { request, host: leader });
    }

    fn dispatch(&mut self, client: usize, leader: usize) {
        let now = self.now + self.clients[client].writer.clock_error;
        while let Some((io, Grant { sent, .. })) = self.clients[client].windows[leader].next(now) {
            self.send(client, io, leader, sent);
        }
    }

    fn start(&mut self, index: usize) {
        let step = 1 + usize::from(self.below(2) == 0);
        let client = &mut self.clients[index];
        let Writer { sharing, bytes, run, clock_error, .. } = client.writer;
        let io = client.left.len() as u64;
        client.left.push(bytes.into());
        if io.is_multiple_of(run) {
            client.leader = (client.leader + step) % 3;
        }
        let leader = client.leader;
        let at = self.now + clock_error;
        let sent = match sharing {
            Some(_) => client.windows[leader].enter(STREAM, io, 0..bytes, at).map(|g| g.sent),
            None => Some(Sent { at, bytes: bytes.into(), in_flight: 0, round: 0, is_probe: false }),
        };
        match sent {
            Some(sent) => self.send(index, io, leader, sent),
            None => self.dispatch(index, leader),
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start { client } => self.start(client),
            Event::Arrived { request, host } => {
                let Request { leader, sent, .. } = self.requests[request];
                for host in [1, 2].map(|i| (leader + i) % 3).into_iter().filter(|_| host == leader)
                {
                    self.transmit(leader, host, sent.bytes, Event::Arrived { request, host });
                }
                let is_large = sent.bytes >= PIECE_BYTES_MIN.into();
                self.store(if is_large { 3 + host } else { host }, vec![request]);
            }
            Event::Flushed { queue, requests } => {
                if queue >= 3 {
                    self.store(queue - 3, requests);
                } else {
                    for request in requests {
                        let leader = self.requests[request].leader;
                        self.transmit(queue, leader, 0, Event::Stored { request, host: queue });
                    }
                }
                if let Some(next) = self.queues[queue].take().filter(|next| !next.is_empty()) {
                    self.store(queue, next);
                }
            }
            Event::Stored { request, host } => {
                let Request { leader, stored, .. } = self.requests[request];
                let is_done = |stored: u8| stored & (1 << leader) != 0 && stored.count_ones() >= 2;
                self.requests[request].stored |= 1 << host;
                if !is_done(stored) && is_done(self.requests[request].stored) {
                    self.transmit(leader, 0, 0, Event::Answered { request });
                }
            }
            Event::Answered { request } => {
                let Request { client: index, io, leader, sent, .. } = self.requests[request];
                let client = &mut self.clients[index];
                let now = self.now + client.writer.clock_error;
                if client.writer.sharing.is_some() {
                    client.windows[leader].finish(STREAM, &sent, true, now);
                }
                client.score.bytes += sent.bytes;
                client.score.longest = client.score.longest.max(now - sent.at);
                client.left[io] -= sent.bytes;
                if client.left[io] == 0 {
                    self.start(index);
                }
                self.dispatch(index, leader);
            }
        }
    }
}
