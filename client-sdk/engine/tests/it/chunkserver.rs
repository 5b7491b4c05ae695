//! Fake chunkservers: one in-memory state machine for all of them, and scripted
//! misbehaviour.
//!
//! The rules of the state machine are those of the real one: fence, minimum seq, term, ancestry,
//! checksums. What a connection has not executed is dropped when its session says hello again with
//! a newer generation.

use bytes::Bytes;
use ogee_common::checksum::{PAGE, fragment_crcs};
use ogee_common::geometry::page_fragments;
use ogee_common::id::Term;
use ogee_network::link::{Handler, Responder, serve};
use ogee_network::net;
use ogee_proto::data::{
    Ancestor, ChunkPages, Command, FollowerReadHeader, FollowerReadReply, Frame, HelloHeader,
    LayerHeader, Opcode, OpenLayerHeader, PageMapHeader, PageMapReply, ReadHeader, ReadIndexReply,
    ReadReply, Redirect, Status, StatusHeader, StatusReply, ThinReply, WriteHeader, ZeroHeader,
};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet};

/// What a rule does to a request.
#[derive(Clone)]
pub(crate) enum Reaction {
    /// Refuses it.
    Reply(Status, Bytes),
    /// Closes the connection without executing it.
    Close,
    /// Executes it and closes the connection.
    CloseAfter,
    /// Executes it, and the connection falls silent.
    SilentAfter,
    /// The connection is silent and executes nothing more until `release_stalls`.
    Stall,
    /// Executes it when notified.
    Wait(Arc<Notify>),
    /// Executes it after a delay.
    Delay(Duration),
    /// Executes it and damages the payload of the reply.
    Damage,
    /// Executes it when it has passed a bottleneck.
    Queue(Arc<Bottleneck>),
}

/// Serves one request at a time, in order. Each takes at least a millisecond.
pub(crate) struct Bottleneck {
    bytes_per_ms: u32,
    turn: tokio::sync::Mutex<()>,
}

impl Bottleneck {
    pub(crate) fn new(bytes_per_ms: u32) -> Arc<Self> {
        Arc::new(Self { bytes_per_ms, turn: Default::default() })
    }

    async fn pass(&self, frame: &Frame) {
        let read = match frame.header.opcode {
            Opcode::FollowerRead => FollowerReadHeader::decode(frame.op_header()).map(|h| h.read),
            _ => ReadHeader::decode(frame.op_header()),
        };
        let bytes = read.map_or(frame.header.payload_len, |read| read.at.len);
        let _turn = self.turn.lock().await;
        tokio::time::sleep(Duration::from_millis((bytes / self.bytes_per_ms).max(1).into())).await;
    }
}

struct Rule {
    opcode: Opcode,
    times: usize,
    reaction: Reaction,
}

/// Something a chunkserver saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Observed {
    Hello {
        chunkserver: u32,
        session: u64,
        generation: u64,
    },
    /// A request arrived, whatever became of it.
    Arrived {
        chunkserver: u32,
        opcode: Opcode,
        copyset: u32,
        seq: u64,
        term: u64,
    },
    /// A request was executed.
    Executed {
        chunkserver: u32,
        opcode: Opcode,
        status: Status,
        seq: u64,
    },
    Mark(&'static str),
}

type Page = Option<Box<[u8; PAGE]>>;

#[derive(Default)]
struct Layer {
    fence: u64,
    min_seq: u64,
    chain: Vec<Ancestor>,
    gone: bool,
    /// (chunk, page) -> seq -> content; `None` is a zero page.
    pages: HashMap<(u32, u32), BTreeMap<u64, Page>>,
}

pub(crate) struct Copyset {
    pub(crate) leader: u32,
    pub(crate) term: u64,
    layers: HashMap<u64, Layer>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) copysets: HashMap<u32, Copyset>,
    rules: Vec<Rule>,
    pub(crate) log: Vec<Observed>,
    generations: HashMap<(u64, u32), u64>,
    /// A fault: what older connections hold back is not dropped.
    pub(crate) ignores_generations: bool,
    /// What replies say.
    pub(crate) has_neighbours: bool,
    pub(crate) keep_alives: usize,
    /// Dropping one would answer it.
    unanswered: Vec<Responder>,
    /// The index of the last change, in any copyset.
    pub(crate) applied: u64,
    /// The index that followers claim to have, if it is another.
    pub(crate) followers_applied: Option<u64>,
    /// Never forgotten, so that what a connection holds back outlives its socket.
    connections: Vec<Arc<Conn>>,
    /// By chunkserver. Each task owns the sockets that it has accepted.
    listeners: HashMap<u32, JoinHandle<()>>,
}

/// All chunkservers.
pub(crate) struct Chunkservers {
    state: Mutex<State>,
    addrs: Mutex<BTreeMap<u32, SocketAddr>>,
}

struct Conn {
    all: Arc<Chunkservers>,
    chunkserver: u32,
    session: u64,
    generation: u64,
    socket: Arc<Socket>,
    stalled: Mutex<Option<VecDeque<(Frame, Responder)>>>,
}

#[derive(Default)]
struct Socket {
    close: Notify,
    /// Nothing is read, not even pings.
    is_silent: watch::Sender<bool>,
}

impl Socket {
    async fn drive(&self, serving: impl Future) {
        let mut serving = std::pin::pin!(serving);
        let mut is_silent = self.is_silent.subscribe();
        loop {
            let reads = !*is_silent.borrow_and_update();
            tokio::select! {
                biased;
                () = self.close.notified() => return,
                _ = is_silent.changed() => {}
                _ = &mut serving, if reads => return,
            }
        }
    }
}

struct ConnHandler(Arc<Conn>);

impl Handler for ConnHandler {
    fn handle(&self, frame: Frame, responder: Responder) {
        Conn::handle(&self.0, frame, responder);
    }
}

impl Chunkservers {
    /// Starts `count` chunkservers and makes copysets 1 to 4, all of them on each.
    pub(crate) async fn start(count: u32) -> Arc<Self> {
        let this = Arc::new(Self { state: Mutex::default(), addrs: Mutex::default() });
        for id in 1..=count {
            this.listen(id).await;
        }
        let copyset = |id: u32| Copyset { leader: id % count + 1, term: 5, layers: HashMap::new() };
        this.state().copysets = (1..=4).map(|id| (id, copyset(id))).collect();
        this
    }

    /// Listens for chunkserver `id` on a new address. Closes its old listener and connections.
    pub(crate) async fn listen(self: &Arc<Self>, id: u32) {
        self.serve(id, crate::listen().await);
    }

    /// Moves a chunkserver to the client's host.
    pub(crate) async fn make_local(self: &Arc<Self>, id: u32) {
        let addr = (ogee_test_network::OWN_IP, ogee_test_network::new_address().port());
        self.serve(id, net::listen(addr.into()).await.expect("listen"));
    }

    /// The chunkserver's address takes connections, but nothing answers there.
    pub(crate) async fn hang(&self, id: u32) -> net::Listener {
        let task = self.state().listeners.remove(&id).expect("it listens");
        task.abort();
        task.await.expect_err("it was aborted");
        net::listen(self.addrs()[&id]).await.expect("listen")
    }

    pub(crate) fn serve(self: &Arc<Self>, id: u32, listener: net::Listener) {
        self.addrs
            .lock()
            .expect("no test panics under the lock")
            .insert(id, listener.local_addr().expect("an address"));
        let all = self.clone();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok(accepted) = net::accept(&listener).await {
                let all = all.clone();
                connections.spawn(async move {
                    let socket = Arc::<Socket>::default();
                    let stream =
                        net::Network::default().admit(accepted).await.expect("a plain connection");
                    let serving = serve(stream, id, |hello| all.accept(id, hello, socket.clone()));
                    socket.drive(serving).await;
                });
            }
        });
        if let Some(old) = self.state().listeners.insert(id, task) {
            old.abort();
        }
    }

    fn accept(
        self: &Arc<Self>,
        id: u32,
        hello: &HelloHeader,
        socket: Arc<Socket>,
    ) -> Result<ConnHandler, Status> {
        let mut state = self.state();
        let session = hello.session.0;
        let generation = hello.generation.0;
        state.log.push(Observed::Hello { chunkserver: id, session, generation });
        if hello.target != id {
            return Err(Status::WrongTarget);
        }
        let newest = state.generations.entry((session, id)).or_default();
        if generation <= *newest {
            return Err(Status::OldGeneration);
        }
        *newest = generation;
        let keep = state.ignores_generations;
        let older = state.connections.iter().filter(|_| !keep);
        for conn in older.filter(|c| (c.session, c.chunkserver) == (session, id)) {
            if let Some(queue) =
                conn.stalled.lock().expect("no test panics under the lock").as_mut()
            {
                queue.clear();
            }
        }
        let stalled = Mutex::new(None);
        let conn = Arc::new(Conn {
            all: self.clone(),
            chunkserver: id,
            session,
            generation,
            socket,
            stalled,
        });
        state.connections.push(conn.clone());
        Ok(ConnHandler(conn))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no test panics under the lock")
    }

    pub(crate) fn addrs(&self) -> BTreeMap<u32, SocketAddr> {
        self.addrs.lock().expect("no test panics under the lock").clone()
    }

    /// The next `times` requests of a kind get `reaction`.
    pub(crate) fn script(&self, opcode: Opcode, times: usize, reaction: Reaction) {
        self.state().rules.push(Rule { opcode, times, reaction });
    }

    pub(crate) fn clear_rules(&self) {
        self.state().rules.clear();
    }

    pub(crate) fn mark(&self, text: &'static str) {
        self.state().log.push(Observed::Mark(text));
    }

    pub(crate) fn log(&self) -> Vec<Observed> {
        self.state().log.clone()
    }

    /// How many connections are stalled.
    pub(crate) fn stalls(&self) -> usize {
        let is_stalled = |c: &&Arc<Conn>| c.stalled.lock().is_ok_and(|queue| queue.is_some());
        self.state().connections.iter().filter(is_stalled).count()
    }

    /// How many requests of a kind arrived.
    pub(crate) fn arrived(&self, wanted: Opcode) -> usize {
        let is = |s: &&Observed| matches!(s, Observed::Arrived { opcode, .. } if *opcode == wanted);
        self.state().log.iter().filter(is).count()
    }

    /// Another chunkserver leads all copysets, in a new term.
    pub(crate) fn move_leaders(&self) {
        for copyset in self.state().copysets.values_mut() {
            copyset.leader = copyset.leader % 3 + 1;
            copyset.term += 1;
        }
    }

    /// Nobody leads any copyset.
    pub(crate) fn depose_leaders(&self) {
        self.state().copysets.values_mut().for_each(|c| c.leader = 0);
    }

    /// What stalled connections held back is executed now, unless it was dropped.
    pub(crate) fn release_stalls(&self) {
        let conns: Vec<_> = self.state().connections.clone();
        for conn in conns {
            conn.socket.is_silent.send_replace(false);
            for (frame, responder) in conn
                .stalled
                .lock()
                .expect("no test panics under the lock")
                .take()
                .unwrap_or_default()
            {
                conn.execute_and_reply(&frame, Some(responder), false);
            }
        }
    }

    /// The MDS's seal: refuse seqs below `seq` in every copyset.
    pub(crate) fn seal(&self, layer: u64, seq: u64) {
        for copyset in self.state().copysets.values_mut() {
            let layer = copyset.layers.entry(layer).or_default();
            layer.min_seq = layer.min_seq.max(seq);
        }
    }

    /// Another client opened the layer with this epoch.
    pub(crate) fn fence(&self, layer: u64, epoch: u64) {
        for copyset in self.state().copysets.values_mut() {
            copyset.layers.entry(layer).or_default().fence = epoch;
        }
    }

    /// The copysets forget that the layer was opened.
    pub(crate) fn forget_fences(&self) {
        self.state()
            .copysets
            .values_mut()
            .flat_map(|c| c.layers.values_mut())
            .for_each(|l| l.fence = 0);
    }

    pub(crate) fn drop_layer(&self, layer: u64) {
        for copyset in self.state().copysets.values_mut() {
            copyset.layers.entry(layer).or_default().gone = true;
        }
    }
}

impl Conn {
    fn handle(self: &Arc<Self>, frame: Frame, responder: Responder) {
        let reaction = {
            let mut state = self.all.state();
            if frame.header.opcode == Opcode::KeepAlive {
                state.keep_alives += 1;
                return responder.status(Status::Ok);
            }
            let (copyset, seq, term) = summary(&frame);
            let chunkserver = self.chunkserver;
            let opcode = frame.header.opcode;
            state.log.push(Observed::Arrived { chunkserver, opcode, copyset, seq, term });
            let newest = state.generations[&(self.session, chunkserver)];
            if self.generation < newest && !state.ignores_generations {
                return responder.status(Status::OldGeneration);
            }
            if let Some(queue) =
                self.stalled.lock().expect("no test panics under the lock").as_mut()
            {
                queue.push_back((frame, responder));
                return;
            }
            let matches = |r: &Rule| r.opcode == opcode && r.times > 0;
            state.rules.iter_mut().find(|r| matches(r)).map(|rule| {
                rule.times -= 1;
                rule.reaction.clone()
            })
        };
        match reaction {
            None => self.execute_and_reply(&frame, Some(responder), false),
            Some(Reaction::Damage) => self.execute_and_reply(&frame, Some(responder), true),
            Some(Reaction::Reply(status, header)) => responder.send(status, &header, Bytes::new()),
            Some(Reaction::Close) => {
                self.all.state().unanswered.push(responder);
                self.close();
            }
            Some(Reaction::CloseAfter) => {
                self.all.state().unanswered.push(responder);
                self.execute_and_reply(&frame, None, false);
                self.close();
            }
            Some(Reaction::SilentAfter) => {
                self.all.state().unanswered.push(responder);
                self.execute_and_reply(&frame, None, false);
                self.socket.is_silent.send_replace(true);
            }
            Some(Reaction::Stall) => {
                self.socket.is_silent.send_replace(true);
                *self.stalled.lock().expect("no test panics under the lock") =
                    Some(VecDeque::from([(frame, responder)]));
            }
            Some(Reaction::Delay(delay)) => {
                let this = self.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    this.execute_and_reply(&frame, Some(responder), false);
                });
            }
            Some(Reaction::Queue(bottleneck)) => {
                let this = self.clone();
                tokio::spawn(async move {
                    bottleneck.pass(&frame).await;
                    this.execute_and_reply(&frame, Some(responder), false);
                });
            }
            Some(Reaction::Wait(notify)) => {
                let this = self.clone();
                tokio::spawn(async move {
                    notify.notified().await;
                    this.execute_and_reply(&frame, Some(responder), false);
                });
            }
        }
    }

    fn close(&self) {
        self.socket.close.notify_one();
    }

    fn execute_and_reply(&self, frame: &Frame, responder: Option<Responder>, damage: bool) {
        let (status, header, mut payload) = {
            let mut state = self.all.state();
            let reply = execute_with_index(&mut state, self.chunkserver, frame);
            let (_, seq, _) = summary(frame);
            let chunkserver = self.chunkserver;
            let opcode = frame.header.opcode;
            let status = reply.0;
            state.log.push(Observed::Executed { chunkserver, opcode, status, seq });
            reply
        };
        if damage {
            payload[0] ^= 1;
        }
        if let Some(responder) = responder {
            let responder = responder.with_backpressure(self.all.state().has_neighbours);
            responder.send(status, &header, Bytes::from(payload));
        }
    }
}

fn summary(frame: &Frame) -> (u32, u64, u64) {
    let of = |at: LayerHeader| (at.copyset.0, at.seq.0, at.term.0);
    match frame.header.opcode {
        Opcode::Write => of(WriteHeader::decode(frame.op_header()).expect("a write header").at),
        Opcode::Zero => of(ZeroHeader::decode(frame.op_header()).expect("a zero header").at),
        Opcode::Read => of(ReadHeader::decode(frame.op_header()).expect("a read header").at),
        Opcode::PageMap => {
            of(PageMapHeader::decode(frame.op_header()).expect("a page map header").at)
        }
        Opcode::CopyUp => match Command::decode(&frame.body) {
            Ok(Command::CopyUp(header, _)) => (header.copyset.0, 0, 0),
            other => panic!("{other:?}"),
        },
        Opcode::OpenLayer => {
            let h = OpenLayerHeader::decode(frame.op_header()).expect("an open header");
            (h.copyset.0, h.seq.0, h.term.0)
        }
        _ => (0, 0, 0),
    }
}

type Reply = (Status, Bytes, Vec<u8>);

fn bare(status: Status) -> Reply {
    (status, Bytes::new(), Vec::new())
}

fn execute_with_index(state: &mut State, me: u32, frame: &Frame) -> Reply {
    let applied = state.applied;
    match frame.header.opcode {
        Opcode::ReadIndex => {
            let header = StatusHeader::decode(frame.op_header()).expect("a status header");
            let term = Term(state.copysets[&header.copyset.0].term);
            (Status::Ok, ReadIndexReply { term, applied, visible: applied }.encode(), vec![])
        }
        Opcode::FollowerRead => {
            let header = FollowerReadHeader::decode(frame.op_header()).expect("a read header");
            let visible = state.followers_applied.unwrap_or(applied);
            let c = &state.copysets[&header.read.at.copyset.0];
            let hint = Redirect { leader: c.leader, term: Term(c.term) };
            match read(c, &header.read) {
                _ if header.read.at.term != hint.term => (Status::NotLeader, hint.encode(), vec![]),
                _ if visible < header.min_applied => bare(Status::NotReady),
                (Status::Ok, head, data) => {
                    let read = ReadReply::decode(&head).expect("a read reply");
                    (
                        Status::Ok,
                        FollowerReadReply { visible, waited_micros: 0, read }.encode(),
                        data,
                    )
                }
                refusal => refusal,
            }
        }
        Opcode::Write | Opcode::Zero | Opcode::OpenLayer | Opcode::CopyUp => {
            match execute(state, me, frame) {
                (Status::Ok, ..) => {
                    state.applied += 1;
                    (Status::Ok, Bytes::copy_from_slice(&state.applied.to_le_bytes()), vec![])
                }
                refusal => refusal,
            }
        }
        _ => execute(state, me, frame),
    }
}

fn execute(state: &mut State, me: u32, frame: &Frame) -> Reply {
    if frame.header.opcode == Opcode::Status {
        let header = StatusHeader::decode(frame.op_header()).expect("a status header");
        let Some(c) = state.copysets.get(&header.copyset.0) else {
            return bare(Status::UnknownCopyset);
        };
        let at = Redirect { leader: c.leader, term: Term(c.term) };
        return (Status::Ok, StatusReply { at, applied: 0 }.encode(), Vec::new());
    }
    let (copyset, seq, term) = summary(frame);
    let Some(c) = state.copysets.get_mut(&copyset) else { return bare(Status::UnknownCopyset) };
    let is_write = !matches!(frame.header.opcode, Opcode::Read | Opcode::PageMap | Opcode::CopyUp);
    if c.leader != me || (is_write && c.term != term) {
        let redirect = Redirect { leader: c.leader, term: Term(c.term) };
        return (Status::NotLeader, redirect.encode(), Vec::new());
    }
    match frame.header.opcode {
        Opcode::OpenLayer => {
            let header = OpenLayerHeader::decode(frame.op_header()).expect("an open header");
            let layer = c.layers.entry(header.layer.0).or_default();
            if layer.gone {
                return bare(Status::LayerGone);
            }
            if header.epoch.0 < layer.fence {
                return bare(Status::Fenced);
            }
            layer.fence = header.epoch.0;
            layer.min_seq = layer.min_seq.max(seq);
            layer.chain = header.chain;
            bare(Status::Ok)
        }
        Opcode::Read => {
            let header = ReadHeader::decode(frame.op_header()).expect("a read header");
            read(c, &header)
        }
        Opcode::PageMap => {
            page_map(c, &PageMapHeader::decode(frame.op_header()).expect("a page map header"))
        }
        Opcode::CopyUp => copy_up(c, frame),
        _ => change(c, frame),
    }
}

fn check(c: &Copyset, at: &LayerHeader) -> Result<(), Reply> {
    match c.layers.get(&at.layer.0) {
        Some(l) if l.gone => Err(bare(Status::LayerGone)),
        Some(l) if at.epoch.0 < l.fence => Err(bare(Status::Fenced)),
        Some(l) if at.epoch.0 == l.fence => Ok(()),
        _ => Err(bare(Status::LayerNotOpen)),
    }
}

/// Fills what no version with seq 0 has.
fn copy_up(c: &mut Copyset, frame: &Frame) -> Reply {
    let Ok(Command::CopyUp(header, data)) = Command::decode(&frame.body) else {
        return bare(Status::BadRequest);
    };
    if !header.pages.matches(&data) {
        return bare(Status::PayloadChecksum);
    }
    let layer = c.layers.entry(header.layer.0).or_default();
    if layer.gone {
        return bare(Status::LayerGone);
    }
    let mut carried = data.chunks_exact(PAGE);
    for page in 0..256u32 {
        let is_in = |set: &[u8; 32]| set[page as usize / 8] >> (page % 8) & 1 == 1;
        let key = (header.chunk.0, u32::from(header.pages.row) * 256 + page);
        if is_in(&header.pages.data) {
            let content =
                carried.next().expect("a page for each").try_into().expect("a whole page");
            layer.pages.entry(key).or_default().entry(0).or_insert(Some(Box::new(content)));
        } else if is_in(&header.pages.zero) {
            layer.pages.entry(key).or_default().entry(0).or_insert(None);
        }
    }
    bare(Status::Ok)
}

/// Whether no version has a page.
fn is_missing(c: &Copyset, layer: u64, seq: u64, chain: &[Ancestor], at: (u32, u32)) -> bool {
    let mut own = std::iter::once((layer, seq)).chain(chain.iter().map(|a| (a.layer.0, a.seq.0)));
    !own.any(|(layer, seq)| {
        c.layers
            .get(&layer)
            .and_then(|l| l.pages.get(&at))
            .is_some_and(|p| p.range(..=seq).next().is_some())
    })
}

fn page_at(
    c: &Copyset,
    layer: u64,
    seq: u64,
    chain: &[Ancestor],
    at: (u32, u32),
) -> Option<[u8; PAGE]> {
    let own = std::iter::once((layer, seq)).chain(chain.iter().map(|a| (a.layer.0, a.seq.0)));
    own.filter_map(|(layer, seq)| c.layers.get(&layer)?.pages.get(&at)?.range(..=seq).next_back())
        .next()
        .and_then(|(_, page)| page.as_ref().map(|p| **p))
}

fn read(c: &Copyset, header: &ReadHeader) -> Reply {
    let at = &header.at;
    let mut chain = header.chain.clone();
    if at.epoch.0 != 0 {
        if let Err(reply) = check(c, at) {
            return reply;
        }
        chain.clone_from(&c.layers[&at.layer.0].chain);
    } else if c.layers.get(&at.layer.0).is_some_and(|layer| layer.gone) {
        return bare(Status::LayerGone);
    }
    let mut data = vec![0; at.len as usize];
    let mut found = false;
    for f in page_fragments(at.offset, data.len()) {
        if let Some(page) = page_at(c, at.layer.0, at.seq.0, &chain, (at.chunk.0, f.page)) {
            found = true;
            let len = f.range.len();
            data[f.range].copy_from_slice(&page[f.offset..f.offset + len]);
        }
    }
    if !found {
        data.clear();
    }
    let read = ReadReply { crcs: fragment_crcs(at.offset, &data).collect() };
    if header.thin.is_none() {
        return (Status::Ok, read.encode(), data);
    }
    let pages = page_fragments(at.offset, at.len as usize).map(|f| (at.chunk.0, f.page));
    let missing = pages.map(|page| is_missing(c, at.layer.0, at.seq.0, &chain, page)).collect();
    (Status::Ok, ThinReply { read, missing }.encode(), data)
}

/// Page by page: the first version from above says what it is; a version of the moment's layer
/// above it, or of a layer in front of that one, says that it changed.
fn page_map(c: &Copyset, header: &PageMapHeader) -> Reply {
    let at = &header.at;
    let mut chain = header.chain.clone();
    if at.epoch.0 != 0 {
        if let Err(reply) = check(c, at) {
            return reply;
        }
        chain.clone_from(&c.layers[&at.layer.0].chain);
    } else if c.layers.get(&at.layer.0).is_some_and(|layer| layer.gone) {
        return bare(Status::LayerGone);
    }
    let levels: Vec<(u64, u64)> = std::iter::once((at.layer.0, at.seq.0))
        .chain(chain.iter().map(|a| (a.layer.0, a.seq.0)))
        .collect();
    let mut rows = [[[0u8; 32]; 3]; 16];
    let keys = c.layers.values().flat_map(|layer| layer.pages.keys());
    let pages: BTreeSet<u32> = keys.filter(|key| key.0 == at.chunk.0).map(|key| key.1).collect();
    for page in pages {
        let held = levels.iter().enumerate().flat_map(|(depth, (layer, seq))| {
            let pages = c.layers.get(layer).and_then(|l| l.pages.get(&(at.chunk.0, page)));
            pages.into_iter().flat_map(move |p| {
                p.range(..=*seq).rev().map(move |(s, page)| (depth, *s, page.is_some()))
            })
        });
        let held: Vec<_> = held.collect();
        let moment = header
            .since
            .and_then(|m| Some((levels.iter().position(|(l, _)| *l == m.layer.0)?, m.seq.0)));
        let is_newer = |(depth, seq, _): &(usize, u64, bool)| {
            moment.is_none_or(|(d, s)| *depth < d || (*depth == d && *seq > s))
        };
        let bits = [
            held.first().is_some_and(|(_, _, data)| *data),
            held.first().is_some_and(|(_, _, data)| !*data),
            held.iter().any(is_newer),
        ];
        for (set, bit) in rows[page as usize / 256].iter_mut().zip(bits) {
            set[page as usize % 256 / 8] |= u8::from(bit) << (page % 8);
        }
    }
    let mut sets = [ChunkPages::none(), ChunkPages::none(), ChunkPages::none()];
    for (row, of_row) in (0..16u8).zip(&rows) {
        sets.iter_mut().zip(of_row).for_each(|(set, pages)| set.set_row(row, pages));
    }
    let [data, zero, changed] = sets;
    (
        Status::Ok,
        PageMapReply { data, zero, changed: header.since.map(|_| changed) }.encode(),
        Vec::new(),
    )
}

fn change(c: &mut Copyset, frame: &Frame) -> Reply {
    let (at, data, masks) = match frame.header.opcode {
        Opcode::Write => {
            let header = WriteHeader::decode(frame.op_header()).expect("a write header");
            let data = frame.payload();
            if !fragment_crcs(header.at.offset, &data).eq(header.crcs.iter().copied()) {
                return bare(Status::PayloadChecksum);
            }
            (header.at, Some(data), true)
        }
        _ => {
            let header = ZeroHeader::decode(frame.op_header()).expect("a zero header");
            (header.at, None, header.masks)
        }
    };
    if let Err(reply) = check(c, &at) {
        return reply;
    }
    let min_seq = c.layers[&at.layer.0].min_seq;
    if at.seq.0 < min_seq {
        return (Status::StaleSeq, Bytes::copy_from_slice(&min_seq.to_le_bytes()), Vec::new());
    }
    let chain = c.layers[&at.layer.0].chain.clone();
    let masks = masks
        || !chain.is_empty()
        || c.layers[&at.layer.0].pages.keys().any(|(chunk, _)| *chunk == at.chunk.0);
    for f in page_fragments(at.offset, at.len as usize).filter(|_| masks) {
        let key = (at.chunk.0, f.page);
        let page = if f.is_whole_page() && data.is_none() {
            None
        } else {
            let mut page = page_at(c, at.layer.0, at.seq.0, &chain, key).unwrap_or([0; PAGE]);
            let part = &mut page[f.offset..f.offset + f.range.len()];
            match &data {
                Some(data) => part.copy_from_slice(&data[f.range.clone()]),
                None => part.fill(0),
            }
            Some(Box::new(page))
        };
        let layer = c.layers.get_mut(&at.layer.0).expect("checked above");
        layer.pages.entry(key).or_default().insert(at.seq.0, page);
    }
    let layer = c.layers.get_mut(&at.layer.0).expect("checked above");
    layer.min_seq = layer.min_seq.max(at.seq.0);
    bare(Status::Ok)
}
