//! The leader's in-memory state of attached clients: their event streams and pending quiesces. Each
//! node has one [`ClientRegistry`], which is used only while the node leads and is reset in each
//! term.
//!
//! Invariants:
//! - A volume has at most one session and one stream, the newest.
//! - A state is read and sent under one lock, so a client never sees the seq go backwards.
//! - An acknowledgement counts only for the pending quiesce on the same stream. A new stream or a
//!   state event breaks the quiesce, because the client then resumes its writes.
//! - A stream buffers [`EVENTS_MAX`] events. A client that falls further behind must reconnect.

use ogee_common::clock::{self, Instant};
use ogee_common::id::{AttachEpoch, Term, VolumeId};
use ogee_common::qos::VolumeLimits;
use ogee_common::rng;
use ogee_proto::access::SealedExtension;
use ogee_proto::mds::attach_event::Event;
use ogee_proto::mds::{AttachEvent, AttachState, Build, ClientSample, Empty, SampleOrder};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_stream::Stream;
use tonic::Status;

/// Maximum events buffered per stream for a slow client.
const EVENTS_MAX: usize = 16;
/// A client counts as alive for this long after its stream ends, and after a leader change.
pub(crate) const ATTACH_GRACE: Duration = Duration::from_secs(5);

pub(crate) type Item = Result<AttachEvent, Status>;

struct PendingQuiesce {
    token: u64,
    acknowledged: Option<oneshot::Sender<()>>,
}

struct AttachSession {
    epoch: AttachEpoch,
    /// The stream and its number.
    stream: Option<(u64, mpsc::Sender<Item>)>,
    /// When the client was last known to be alive.
    seen: Instant,
    quiesce: Option<PendingQuiesce>,
    /// The client's id. This and `build` are `None` until the client has opened an event stream.
    client: Option<u64>,
    build: Option<Build>,
}

impl AttachSession {
    fn new(epoch: AttachEpoch) -> Self {
        Self { epoch, stream: None, seen: clock::now(), quiesce: None, client: None, build: None }
    }

    fn is_open(&self) -> bool {
        self.stream.as_ref().is_some_and(|(_, s)| !s.is_closed())
    }

    /// Sends an event unless the stream is half full. That leaves room for quiesces.
    fn offer(&self, event: Event) -> bool {
        self.stream.as_ref().is_some_and(|(_, stream)| {
            stream.capacity() > EVENTS_MAX / 2
                && stream.try_send(Ok(AttachEvent { event: Some(event) })).is_ok()
        })
    }

    /// Sends an event. Drops the stream if it is full or closed.
    fn send(&mut self, event: Event) -> bool {
        let event = Ok(AttachEvent { event: Some(event) });
        let sent = self.stream.as_ref().is_some_and(|(_, stream)| stream.try_send(event).is_ok());
        if !sent {
            if self.stream.take().is_some() {
                self.seen = clock::now();
            }
            self.quiesce = None;
        }
        sent
    }
}

/// The ways in which the MDS learns that a client is alive, other than its event stream.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum LifeSign {
    /// This client has sent a keep-alive to a chunkserver.
    KeepAlive(u64),
    /// The destination with this holder has asked about its migration.
    Destination(u64),
}

#[derive(Default)]
struct RegistryState {
    term: Term,
    since: Option<Instant>,
    sessions: HashMap<VolumeId, AttachSession>,
    streams: u64,
    heard: HashMap<LifeSign, Instant>,
    heard_pruned: Option<Instant>,
    /// Callers that wait for a sample, by token.
    samples: HashMap<u64, oneshot::Sender<ClientSample>>,
}

#[derive(Default)]
pub(crate) struct ClientRegistry {
    state: Mutex<RegistryState>,
    /// Notified when a stream opens.
    opened: Notify,
    /// Addresses of the MDS nodes, included in every state event.
    nodes: Mutex<Vec<String>>,
    /// The holder of each [`PendingAttach`].
    attaching: Mutex<Vec<u64>>,
}

/// A guard for the time in which the rows may already show an attach that has no session yet.
pub(crate) struct PendingAttach<'r> {
    registry: &'r ClientRegistry,
    holder: u64,
}

impl Drop for PendingAttach<'_> {
    fn drop(&mut self) {
        let mut attaching = self.registry.attaching.lock();
        if let Some(at) = attaching.iter().position(|holder| *holder == self.holder) {
            attaching.swap_remove(at);
        }
    }
}

/// The state of an attach, as sent to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CurrentAttach {
    pub(crate) epoch: AttachEpoch,
    /// The seq to write with.
    pub(crate) seq: u64,
    pub(crate) size_bytes: u64,
    /// The client's rate limits.
    pub(crate) limits: VolumeLimits,
    /// The limits that an admin has set for the volume's tenant.
    pub(crate) ceiling: VolumeLimits,
    /// The head layer does not depend on a backup.
    pub(crate) complete: bool,
    /// The chain of layers has at most one lazy layer.
    pub(crate) parent_complete: bool,
    /// The sealed extension of the client's ticket that allows it to use `seq` and `size_bytes`.
    pub(crate) extension: Option<SealedExtension>,
}

impl ClientRegistry {
    /// Sets the MDS addresses sent to clients. Returns whether they changed.
    pub(crate) fn name_nodes(&self, addrs: Vec<String>) -> bool {
        let mut nodes = self.nodes.lock();
        let is_news = *nodes != addrs;
        *nodes = addrs;
        is_news
    }

    fn state_event(&self, current: CurrentAttach) -> Event {
        let mds = self.nodes.lock().clone();
        let CurrentAttach { seq, size_bytes, limits, complete, parent_complete, .. } = current;
        let ticket_extension = current.extension.map(Vec::from).unwrap_or_default().into();
        Event::State(AttachState {
            seq,
            size_bytes,
            limits: Some(limits.into()),
            ceiling: (!current.ceiling.is_none()).then(|| current.ceiling.into()),
            complete,
            parent_complete,
            mds,
            ticket_extension,
        })
    }

    /// Notes that this node leads in `term`. Discards state from earlier terms. A term that the
    /// node has left cannot be entered again.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.state.lock();
        if term > state.term {
            let streams = state.streams;
            *state = RegistryState {
                term,
                since: Some(clock::now()),
                streams,
                ..RegistryState::default()
            };
        }
    }

    /// Closes all streams, because this node no longer leads.
    pub(crate) fn leave(&self) {
        let mut state = self.state.lock();
        state.sessions.clear();
        state.since = None;
    }

    /// Closes all streams after a metadata recovery. Clients reconnect and get the new state.
    pub(crate) fn begin_again(&self) {
        let mut state = self.state.lock();
        state.sessions.clear();
        state.since = state.since.map(|_| clock::now());
    }

    /// Marks an attach as pending. Keep the guard from before the attach is proposed until
    /// [`Self::attached`] has been called.
    pub(crate) fn begin_attach(&self, holder: u64) -> PendingAttach<'_> {
        self.attaching.lock().push(holder);
        PendingAttach { registry: self, holder }
    }

    pub(crate) fn is_attaching(&self, holder: u64) -> bool {
        self.attaching.lock().contains(&holder)
    }

    /// Records a new attach and tells the volume's previous client that it is detached.
    pub(crate) fn attached(&self, volume: VolumeId, epoch: AttachEpoch) {
        self.replace_session(volume, epoch, Event::Detached(Empty {}));
    }

    /// Like [`Self::attached`], for the destination of a migration.
    pub(crate) fn taken_over(&self, volume: VolumeId, epoch: AttachEpoch) {
        self.replace_session(volume, epoch, Event::Migrated(Empty {}));
    }

    fn replace_session(&self, volume: VolumeId, epoch: AttachEpoch, farewell: Event) {
        let mut state = self.state.lock();
        if state.sessions.get(&volume).is_some_and(|s| s.epoch >= epoch) {
            return;
        }
        if let Some(mut old) = state.sessions.insert(volume, AttachSession::new(epoch)) {
            old.send(farewell);
        }
    }

    /// Tells a client that its attach was ended by force. Ignores newer attaches.
    pub(crate) fn ended(&self, volume: VolumeId, epoch: AttachEpoch) {
        let mut state = self.state.lock();
        if state.sessions.get(&volume).is_some_and(|s| s.epoch <= epoch)
            && let Some(mut old) = state.sessions.remove(&volume)
        {
            old.send(Event::Detached(Empty {}));
        }
    }

    /// Forgets an attach that its own client ended. Sends no event.
    pub(crate) fn detached(&self, volume: VolumeId, epoch: AttachEpoch) {
        let mut state = self.state.lock();
        if state.sessions.get(&volume).is_some_and(|s| s.epoch <= epoch) {
            state.sessions.remove(&volume);
        }
    }

    /// Whether the client is connected or still within its grace period.
    pub(crate) fn is_alive(&self, volume: VolumeId, epoch: AttachEpoch) -> bool {
        self.without_stream(volume, epoch) < ATTACH_GRACE
    }

    /// For how long an attach has had no stream to this leader.
    pub(crate) fn without_stream(&self, volume: VolumeId, epoch: AttachEpoch) -> Duration {
        let state = self.state.lock();
        let seen = match state.sessions.get(&volume).filter(|it| epoch.continues(it.epoch)) {
            Some(session) => session.stream.is_none().then_some(session.seen),
            None => state.since,
        };
        seen.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Records that these clients are alive. The records may be discarded after `keep`.
    pub(crate) fn hear(&self, signs: impl IntoIterator<Item = LifeSign>, keep: Duration) {
        let mut state = self.state.lock();
        state.heard.extend(signs.into_iter().map(|sign| (sign, clock::now())));
        if state.heard_pruned.is_none_or(|at| at.elapsed() >= keep) {
            state.heard.retain(|_, at| at.elapsed() < keep);
            state.heard_pruned = Some(clock::now());
        }
    }

    /// How long this leader has not received `sign`.
    pub(crate) fn unheard(&self, sign: LifeSign) -> Duration {
        let state = self.state.lock();
        let last =
            state.since.map(|since| state.heard.get(&sign).map_or(since, |at| since.max(*at)));
        last.map_or(Duration::ZERO, |at| at.elapsed())
    }

    pub(crate) fn is_connected(&self, volume: VolumeId, epoch: AttachEpoch) -> bool {
        self.state.lock().sessions.get(&volume).is_some_and(|s| s.epoch == epoch && s.is_open())
    }

    /// Opens the event stream of an attach, with the state from `read` as its first event. Returns
    /// `None` if the attach has ended or this node no longer leads, so that no client waits on a
    /// dead stream.
    pub(crate) fn watch(
        self: &Arc<Self>,
        volume: VolumeId,
        epoch: AttachEpoch,
        read: impl FnOnce() -> Option<CurrentAttach>,
    ) -> Option<EventStream> {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let mut state = self.state.lock();
        state.since?;
        let current = read().filter(|c| c.epoch == epoch)?;
        state.streams += 1;
        let number = state.streams;
        let session =
            state.sessions.entry(volume).or_insert_with(|| AttachSession::new(current.epoch));
        if session.epoch < current.epoch {
            *session = AttachSession::new(current.epoch);
        }
        session.stream = Some((number, sender));
        session.quiesce = None;
        session.send(self.state_event(current));
        drop(state);
        self.opened.notify_waiters();
        Some(EventStream { events, registry: Arc::downgrade(self), volume, number })
    }

    pub(crate) async fn stream_open(&self, volume: VolumeId, epoch: AttachEpoch) {
        loop {
            let mut opened = std::pin::pin!(self.opened.notified());
            opened.as_mut().enable();
            if self.is_connected(volume, epoch) {
                return;
            }
            opened.await;
        }
    }

    /// Asks the client to quiesce. `None` when it has no stream.
    pub(crate) fn quiesce(
        &self,
        volume: VolumeId,
        epoch: AttachEpoch,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        let mut state = self.state.lock();
        let session = state.sessions.get_mut(&volume).filter(|s| s.epoch == epoch)?;
        let token = rng::nonzero_u64();
        let (sender, receiver) = oneshot::channel();
        session.quiesce = Some(PendingQuiesce { token, acknowledged: Some(sender) });
        session.send(Event::Quiesce(token)).then_some((token, receiver))
    }

    /// Records the client's acknowledgement. Returns `false` if this quiesce is not pending.
    pub(crate) fn acknowledge(&self, volume: VolumeId, epoch: AttachEpoch, token: u64) -> bool {
        let mut state = self.state.lock();
        let session = state.sessions.get_mut(&volume).filter(|s| s.epoch == epoch);
        let Some(quiesce) = session.and_then(|s| s.quiesce.as_mut()).filter(|h| h.token == token)
        else {
            return false;
        };
        if let Some(sender) = quiesce.acknowledged.take() {
            // The send fails only if the snapshot operation has stopped waiting. The next state
            // event then releases the client's writes.
            let _ = sender.send(());
        }
        true
    }

    /// Whether a quiesce is still unbroken.
    pub(crate) fn is_quiesced(&self, volume: VolumeId, token: u64) -> bool {
        let state = self.state.lock();
        let session = state.sessions.get(&volume);
        session.is_some_and(|s| s.is_open() && s.quiesce.as_ref().is_some_and(|h| h.token == token))
    }

    /// Sends the client the current state, which releases any quiesce.
    pub(crate) fn release(&self, volume: VolumeId, read: impl FnOnce() -> Option<CurrentAttach>) {
        let mut state = self.state.lock();
        let Some(current) = read() else { return };
        if let Some(session) = state.sessions.get_mut(&volume).filter(|s| s.epoch == current.epoch)
        {
            session.quiesce = None;
            session.send(self.state_event(current));
        }
    }

    /// Sends the client the current state. Does nothing during a quiesce, whose release will send
    /// it.
    pub(crate) fn refresh(&self, volume: VolumeId, read: impl FnOnce() -> Option<CurrentAttach>) {
        let mut state = self.state.lock();
        let Some(current) = read() else { return };
        let session = state.sessions.get_mut(&volume);
        if let Some(session) = session.filter(|s| s.epoch == current.epoch && s.quiesce.is_none()) {
            session.send(self.state_event(current));
        }
    }

    /// Volumes whose clients have a stream.
    pub(crate) fn watched(&self) -> Vec<VolumeId> {
        let state = self.state.lock();
        state.sessions.iter().filter(|(_, s)| s.is_open()).map(|(volume, _)| *volume).collect()
    }

    pub(crate) fn note_client(&self, volume: VolumeId, client: u64, build: Option<Build>) {
        if let Some(session) = self.state.lock().sessions.get_mut(&volume) {
            session.client = Some(client);
            session.build = build;
        }
    }

    /// The client that has last watched the volume.
    pub(crate) fn client(&self, volume: VolumeId) -> Option<u64> {
        self.state.lock().sessions.get(&volume)?.client
    }

    pub(crate) fn build(&self, volume: VolumeId) -> Option<Build> {
        self.state.lock().sessions.get(&volume)?.build.clone()
    }

    /// Sends an event to a volume's client, if it has one that keeps up. Returns whether it did.
    pub(crate) fn tell(&self, volume: VolumeId, event: Event) -> bool {
        self.state.lock().sessions.get(&volume).is_some_and(|session| session.offer(event))
    }

    /// Asks a volume's client to measure its IO for `millis` milliseconds. Returns `None` if no
    /// client could be asked.
    pub(crate) fn sample(
        &self,
        volume: VolumeId,
        millis: u32,
    ) -> Option<oneshot::Receiver<ClientSample>> {
        let mut state = self.state.lock();
        let session = state.sessions.get(&volume)?;
        let token = rng::nonzero_u64();
        if !session.offer(Event::Sample(SampleOrder { token, millis })) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        state.samples.retain(|_, waiting| !waiting.is_closed());
        state.samples.insert(token, sender);
        Some(receiver)
    }

    pub(crate) fn sampled(&self, sample: ClientSample) {
        if let Some(waiting) = self.state.lock().samples.remove(&sample.token) {
            // The caller may have given up.
            let _ = waiting.send(sample);
        }
    }

    /// A stream was dropped by its client or the network.
    fn stream_ended(&self, volume: VolumeId, number: u64) {
        let mut state = self.state.lock();
        if let Some(session) = state.sessions.get_mut(&volume)
            && session.stream.as_ref().is_some_and(|(n, _)| *n == number)
        {
            session.stream = None;
            session.quiesce = None;
            session.seen = clock::now();
        }
    }
}

/// The events of one attach, as gRPC sends them.
pub(crate) struct EventStream {
    events: mpsc::Receiver<Item>,
    registry: Weak<ClientRegistry>,
    volume: VolumeId,
    number: u64,
}

impl std::fmt::Debug for EventStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventStream").finish_non_exhaustive()
    }
}

impl Stream for EventStream {
    type Item = Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        self.events.poll_recv(cx)
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        if let Some(registry) = self.registry.upgrade() {
            registry.stream_ended(self.volume, self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt as _;

    const V: VolumeId = VolumeId(7);

    fn current(epoch: u64, seq: u64) -> CurrentAttach {
        CurrentAttach {
            epoch: AttachEpoch(epoch),
            seq,
            size_bytes: 1 << 20,
            limits: VolumeLimits::NONE,
            ceiling: VolumeLimits::NONE,
            complete: true,
            parent_complete: true,
            extension: None,
        }
    }

    fn event_of(current: CurrentAttach) -> Event {
        ClientRegistry::default().state_event(current)
    }

    async fn next(stream: &mut EventStream) -> Option<Event> {
        stream.next().await.and_then(|item| item.expect("an event").event)
    }

    fn registry() -> Arc<ClientRegistry> {
        let registry = Arc::new(ClientRegistry::default());
        registry.enter(Term(1));
        registry
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiesce_is_acknowledged_on_its_own_stream_only() {
        let registry = registry();
        registry.attached(V, AttachEpoch(1));
        assert!(registry.quiesce(V, AttachEpoch(1)).is_none(), "no stream");
        let mut stream =
            registry.watch(V, AttachEpoch(1), || Some(current(1, 5))).expect("current");
        assert_eq!(next(&mut stream).await, Some(event_of(current(1, 5))));
        let (token, acknowledged) = registry.quiesce(V, AttachEpoch(1)).expect("a stream");
        assert_eq!(next(&mut stream).await, Some(Event::Quiesce(token)));
        assert!(!registry.acknowledge(V, AttachEpoch(1), token ^ 1));
        assert!(!registry.acknowledge(V, AttachEpoch(2), token));
        assert!(registry.acknowledge(V, AttachEpoch(1), token));
        acknowledged.await.expect("acknowledged");
        assert!(registry.is_quiesced(V, token));
        registry.refresh(V, || Some(current(1, 5)));
        assert!(registry.is_quiesced(V, token), "a change of size does not break a quiesce");
        let again = registry.watch(V, AttachEpoch(1), || Some(current(1, 5))).expect("current");
        assert!(!registry.is_quiesced(V, token), "a new stream does");
        assert!(!registry.acknowledge(V, AttachEpoch(1), token));
        drop((stream, again));
    }

    #[tokio::test(start_paused = true)]
    async fn clients_are_alive_while_their_stream_is_open_and_a_little_longer() {
        let registry = registry();
        registry.attached(V, AttachEpoch(1));
        let stream = registry.watch(V, AttachEpoch(1), || Some(current(1, 1))).expect("current");
        tokio::time::advance(ATTACH_GRACE * 3).await;
        assert!(registry.is_alive(V, AttachEpoch(1)));
        drop(stream);
        assert!(registry.is_alive(V, AttachEpoch(1)));
        tokio::time::advance(ATTACH_GRACE).await;
        assert!(!registry.is_alive(V, AttachEpoch(1)));
        registry.enter(Term(2));
        assert!(
            registry.is_alive(V, AttachEpoch(1)),
            "a new leader gives clients time to come back"
        );
        tokio::time::advance(ATTACH_GRACE).await;
        assert!(!registry.is_alive(V, AttachEpoch(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_taken_attach_is_told_and_loses_its_stream() {
        let registry = registry();
        registry.attached(V, AttachEpoch(1));
        let mut old = registry.watch(V, AttachEpoch(1), || Some(current(1, 1))).expect("current");
        registry.attached(V, AttachEpoch(2));
        assert!(matches!(next(&mut old).await, Some(Event::State(_))));
        assert_eq!(next(&mut old).await, Some(Event::Detached(Empty {})));
        assert_eq!(next(&mut old).await, None);
        drop(old);
        let mut new = registry.watch(V, AttachEpoch(2), || Some(current(2, 1))).expect("current");
        registry.release(V, || Some(current(1, 9)));
        registry.leave();
        assert_eq!(next(&mut new).await, Some(event_of(current(2, 1))));
        assert_eq!(
            next(&mut new).await,
            None,
            "another epoch's state is not sent, and the lead is over"
        );
        registry.enter(Term(1));
        assert!(
            registry.watch(V, AttachEpoch(2), || Some(current(2, 1))).is_none(),
            "a call that was slow to notice"
        );
        registry.enter(Term(2));
        assert!(registry.watch(V, AttachEpoch(2), || Some(current(2, 1))).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_attach_that_is_meant_ends() {
        let registry = registry();
        registry.attached(V, AttachEpoch(3));
        let mut stream =
            registry.watch(V, AttachEpoch(3), || Some(current(3, 1))).expect("current");
        assert!(
            registry.watch(V, AttachEpoch(2), || Some(current(3, 1))).is_none(),
            "another epoch"
        );
        registry.ended(V, AttachEpoch(2));
        registry.detached(V, AttachEpoch(2));
        assert!(matches!(next(&mut stream).await, Some(Event::State(_))));
        registry.ended(V, AttachEpoch(3));
        assert_eq!(next(&mut stream).await, Some(Event::Detached(Empty {})));
        registry.attached(V, AttachEpoch(4));
        let mut stream =
            registry.watch(V, AttachEpoch(4), || Some(current(4, 1))).expect("current");
        registry.detached(V, AttachEpoch(4));
        assert!(matches!(next(&mut stream).await, Some(Event::State(_))));
        assert_eq!(next(&mut stream).await, None, "who detaches is not told");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_stream() {
        let registry = registry();
        registry.attached(V, AttachEpoch(1));
        let mut stream =
            registry.watch(V, AttachEpoch(1), || Some(current(1, 1))).expect("current");
        for seq in 0..2 * EVENTS_MAX as u64 {
            registry.refresh(V, || Some(current(1, seq)));
        }
        let mut events = 0;
        while next(&mut stream).await.is_some() {
            events += 1;
        }
        assert_eq!(events, EVENTS_MAX);
    }
}
