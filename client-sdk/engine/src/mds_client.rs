//! Calls the MDS group: finds the leader, follows redirects, and retries until a deadline.
//!
//! Invariants: no attempt starts after [`MDS_CALL_TIMEOUT`]. A refusal by the leader is returned
//! immediately and never retried. A call with an unknown outcome is retried: MDS operations are
//! idempotent, or the MDS recognises the retry by its number (see [`Effect`]). All calls run on
//! the control thread, so any runtime can await them.

use crate::control::AbortOnDrop;
use crate::limits::{RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::backoff::Backoff;
use ogee_common::limits::{MDS_ATTEMPT_TIMEOUT, MDS_CALL_TIMEOUT, MDS_NODES_MAX, QUIESCE_TIMEOUT};
use ogee_common::{clock, rng};
use ogee_network::net::{Network, channel, is_tls_failure};
use ogee_proto::access::Principal;
use ogee_proto::grpc::{Call, Effect, MdsStub, Method, RpcMessage};
use ogee_proto::mds::{AttachEvent, WatchAttachRequest};
use ogee_proto::{
    ERROR_METADATA, LEADER_METADATA, MdsErrorKind, PRINCIPAL_METADATA, REQUEST_METADATA,
};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Status, Streaming};

/// Timeout for one attempt of an MDS call that may quiesce a client or build a pool.
const MDS_SLOW_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const _: () = assert!(MDS_SLOW_ATTEMPT_TIMEOUT.as_millis() > QUIESCE_TIMEOUT.as_millis());
const _: () = assert!(MDS_CALL_TIMEOUT.as_millis() > MDS_SLOW_ATTEMPT_TIMEOUT.as_millis());

/// Redirects followed without a pause; more means that the group is electing.
const REDIRECTS_MAX: u32 = 3;
/// If a caller cancels an attempt that has run for this long, the MDS node may be hung, so the next
/// call tries another node. On a slow network path, the path's slack is added.
const ABANDONED_AFTER: Duration = Duration::from_millis(500);

/// A call to the MDS that failed.
#[derive(Debug, thiserror::Error)]
#[error("{rpc}: {} ({message})", kind.as_str())]
pub struct MdsCallError {
    /// The machine-readable category.
    pub kind: MdsErrorKind,
    /// The rpc, in snake case.
    pub rpc: &'static str,
    /// A human-readable message from the MDS.
    pub message: String,
    /// Whether the call may have changed something although it failed.
    pub outcome_unknown: bool,
    /// Whether nodes were reached, but every TLS handshake failed. The message says why.
    pub is_tls_failure: bool,
}

impl MdsCallError {
    /// The error of a call that may have been carried out.
    fn unknown(rpc: Rpc, message: &str) -> Self {
        let outcome_unknown = rpc.effect != Effect::ReadOnly;
        Self { outcome_unknown, ..Self::new(MdsErrorKind::Unavailable, rpc.name, message.into()) }
    }

    /// The error of a call that was not carried out.
    pub fn new(kind: MdsErrorKind, rpc: &'static str, message: String) -> Self {
        Self { kind, rpc, message, outcome_unknown: false, is_tls_failure: false }
    }
}

pub(crate) type MdsResult<T> = Result<T, MdsCallError>;

tokio::task_local! {
    static PRINCIPAL: Principal;
}

/// Makes the MDS authorise and log the calls in `work` as if `principal` had made them. Only a
/// service or an admin may do this. It does not extend to tasks that `work` spawns, or to volume
/// IO.
pub async fn on_behalf_of<T>(principal: Principal, work: impl Future<Output = T>) -> T {
    PRINCIPAL.scope(principal, work).await
}

/// The properties of a [`Method`] that the retry loop needs, without its request and reply types.
#[derive(Debug, Clone, Copy)]
struct Rpc {
    name: &'static str,
    effect: Effect,
    is_slow: bool,
}

#[derive(Debug)]
struct Node {
    addr: String,
    channel: Option<Channel>,
}

#[derive(Debug)]
struct Nodes {
    list: Vec<Node>,
    /// Position of the node to ask first.
    current: usize,
}

#[derive(Debug)]
struct MdsClientInner {
    /// The configured addresses. They are kept even if the MDS reports others.
    configured: Vec<String>,
    control: Handle,
    network: Network,
    nodes: Mutex<Nodes>,
}

/// The control plane client. Clones share connections and the leader's address.
#[derive(Debug, Clone)]
pub struct MdsClient(Arc<MdsClientInner>);

/// The error message when no node supports an rpc.
const OLDER_MDS: &str =
    "the MDS is of an older version, which does not know this: upgrade it first";

/// What the nodes have said to the attempts of one call.
#[derive(Default)]
struct NodeAnswers {
    tried: BTreeSet<String>,
    /// The nodes with which the TLS handshake failed, because of their certificate or ours.
    untrusted: BTreeSet<String>,
    /// Whether any node has accepted our certificate.
    is_admitted: bool,
    /// The latest error from a node that responded. If the call fails, it is reported in preference
    /// to the connection error in `silence`, because it is more informative.
    said: Option<String>,
    silence: Option<String>,
}

impl NodeAnswers {
    fn note(&mut self, addr: &str, status: &Status) {
        self.tried.insert(addr.to_owned());
        if is_timeout(status) {
            return;
        }
        if is_answer(status) {
            self.is_admitted = true;
            self.said = Some(status.message().to_owned());
            return;
        }
        let io_errors = || causes(status).filter_map(|cause| cause.downcast_ref::<io::Error>());
        // In TLS 1.3, a server's refusal of our certificate shows up only on the first read after
        // the handshake. h2 0.4.21 keeps only the kind and the text of a read error, not its type
        // (findings/h2-*.sh). So recognise it as `InvalidData` with a text: sockets never fail with
        // this kind, and a relay's refusal has no text.
        let is_from_read =
            |e: &io::Error| e.kind() == io::ErrorKind::InvalidData && e.get_ref().is_some();
        if let Some(why) = io_errors().find(|error| is_tls_failure(error) || is_from_read(error)) {
            self.untrusted.insert(addr.to_owned());
            self.said.get_or_insert(format!("{addr}: {why}"));
        } else if let Some(why) = io_errors().find(|e| e.kind() == io::ErrorKind::QuotaExceeded) {
            self.is_admitted = true;
            self.said = Some(format!("{addr}: {why}"));
        } else {
            self.silence = Some(status.message().to_owned());
        }
    }

    /// Whether to stop retrying because all nodes were tried, none accepted us, and a majority
    /// failed the TLS handshake. One failure is not enough: that node may have a wrong clock while
    /// the others restart.
    fn refuse_certificate(&self, nodes: usize) -> bool {
        !self.is_admitted && self.tried.len() >= nodes && 2 * self.untrusted.len() > nodes
    }

    fn into_message(self, configured: &[String]) -> String {
        let why = self.silence.map(|why| format!(": {why}")).unwrap_or_default();
        self.said.unwrap_or(format!("no MDS node answered at {}{why}", configured.join(", ")))
    }
}

/// What to do after one attempt.
enum MdsVerdict {
    /// Return the error.
    Refused(MdsErrorKind),
    /// The node is too old to support the rpc.
    Older,
    /// Ask the named node, or the next one if there is no name.
    Redirect(Option<String>),
    /// We have too many calls open on this node. Retry the same node.
    Busy,
    /// Ask the next node; the attempt may have been carried out.
    Unknown,
}

/// Moves on to the next node if a slow attempt is cancelled. Some callers give up before an attempt
/// times out and then call again, and would otherwise ask a hung node forever.
struct OpenAttempt<'a> {
    client: &'a MdsClient,
    addr: &'a str,
    /// When the attempt began; `None` once it has completed.
    since: Option<clock::Instant>,
}

impl Drop for OpenAttempt<'_> {
    fn drop(&mut self) {
        let Some(since) = self.since else { return };
        if since.elapsed() >= ABANDONED_AFTER + self.client.slack()
            && self.client.addrs().first().is_some_and(|asked| asked == self.addr)
        {
            self.client.advance();
        }
    }
}

impl MdsClient {
    /// A client of the nodes at `addrs` (`host:port`); connects when first used.
    pub(crate) fn new(control: Handle, addrs: &[String], network: Network) -> Self {
        network.add_relays(addrs);
        let list = addrs.iter().map(|a| Node { addr: a.clone(), channel: None }).collect();
        Self(Arc::new(MdsClientInner {
            configured: addrs.to_vec(),
            control,
            network,
            nodes: Mutex::new(Nodes { list, current: 0 }),
        }))
    }

    /// The addresses known now, the presumed leader first.
    pub fn addrs(&self) -> Vec<String> {
        let nodes = self.0.nodes.lock();
        let (tail, head) = nodes.list.split_at(nodes.current.min(nodes.list.len()));
        head.iter().chain(tail).map(|n| n.addr.clone()).collect()
    }

    /// What to add to a timeout, because the path to the presumed leader is slow.
    pub(crate) fn slack(&self) -> Duration {
        let nodes = self.0.nodes.lock();
        nodes
            .list
            .get(nodes.current)
            .map_or(Duration::ZERO, |node| self.0.network.slack(&node.addr))
    }

    /// Calls a method until it gets a reply or the deadline passes. `request` makes the message of
    /// each attempt.
    pub(crate) async fn call<Q: RpcMessage, A: RpcMessage>(
        &self,
        method: Method<Q, A>,
        request: impl Fn() -> Q + Send + 'static,
    ) -> MdsResult<A> {
        let encoded = Box::new(move || request().to_bytes());
        let rpc = Rpc { name: method.name, effect: method.effect, is_slow: method.is_slow };
        let reply = self.call_encoded(rpc, method.path, encoded).await?;
        A::from_bytes(reply).map_err(|status| MdsCallError::unknown(rpc, status.message()))
    }

    /// This is boxed and not generic, so that the retry code is compiled once for all calls and
    /// crates.
    fn call_encoded(
        &self,
        rpc: Rpc,
        path: &'static str,
        encoded: Box<dyn Fn() -> Bytes + Send>,
    ) -> BoxFuture<'_, MdsResult<Bytes>> {
        Box::pin(self.on_control_thread(rpc, move |mut stub, empty| {
            let request = empty.map(|()| encoded());
            Box::pin(async move { stub.call_encoded(path, request).await })
        }))
    }

    /// The event stream of an attach.
    pub(crate) async fn watch_attach(
        &self,
        message: WatchAttachRequest,
    ) -> MdsResult<Streaming<AttachEvent>> {
        let rpc = Rpc { name: "watch_attach", effect: Effect::ReadOnly, is_slow: false };
        self.on_control_thread(rpc, move |mut stub, empty| {
            let request = empty.map(|()| message.clone());
            Box::pin(async move { stub.watch_attach(request).await })
        })
        .await
    }

    /// Runs all attempts of a call on the control thread. `ask` makes one attempt, given a request
    /// that contains only metadata.
    async fn on_control_thread<T: Send + 'static>(
        &self,
        rpc: Rpc,
        ask: impl Fn(MdsStub, Request<()>) -> Call<'static, T> + Send + 'static,
    ) -> MdsResult<T> {
        let mut metadata = MetadataMap::new();
        if let Ok(principal) = PRINCIPAL.try_with(ToString::to_string) {
            let bad = |_| {
                MdsCallError::new(MdsErrorKind::InvalidArgument, rpc.name, "bad principal".into())
            };
            metadata.insert(PRINCIPAL_METADATA, principal.parse().map_err(bad)?);
        }
        if rpc.effect == Effect::Once {
            let digits = format!("{:016x}{:016x}", rng::nonzero_u64(), rng::nonzero_u64());
            metadata.insert(REQUEST_METADATA, digits.parse().expect("hex digits are ASCII"));
        }
        let ask = move |channel, limit| {
            // Do not limit the size of replies, because some grow with the cluster, such as the
            // list of the trash or the findings of a recovery.
            let stub = MdsStub::new(channel).with_unlimited_replies().with_timeout(limit);
            ask(stub, Request::from_parts(metadata.clone(), Extensions::new(), ()))
        };
        let this = self.clone();
        // The call ends when its caller is dropped. Otherwise a retry could acknowledge a quiesce
        // that has already ended.
        let mut task = AbortOnDrop(self.0.control.spawn(async move { this.run(rpc, ask).await }));
        (&mut task.0)
            .await
            .unwrap_or_else(|_| Err(MdsCallError::unknown(rpc, "the control thread has exited")))
    }

    async fn run<T>(
        &self,
        rpc: Rpc,
        ask: impl Fn(Channel, Duration) -> Call<'static, T>,
    ) -> MdsResult<T> {
        let attempt = if rpc.is_slow { MDS_SLOW_ATTEMPT_TIMEOUT } else { MDS_ATTEMPT_TIMEOUT };
        let deadline = clock::now() + MDS_CALL_TIMEOUT;
        let mut unknown = false;
        let mut redirects = 0;
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        let mut answers = NodeAnswers::default();
        let mut older = 0;
        let mut late_nodes: Vec<String> = vec![];
        let kind = loop {
            // Report a refused certificate as `Unavailable`, because `Denied` would make a running
            // client give up its volume.
            let nodes = self.0.nodes.lock().list.len();
            if clock::now() >= deadline || answers.refuse_certificate(nodes) {
                break MdsErrorKind::Unavailable;
            }
            let node = self.current();
            // Allow more time for a node that has already timed out, because the same timeout would
            // fail again on a slow path. A dead connection is detected separately.
            let limit = if node.as_ref().is_some_and(|(addr, _)| late_nodes.contains(addr)) {
                (deadline - clock::now()).min(MDS_SLOW_ATTEMPT_TIMEOUT).max(attempt)
            } else {
                attempt
            };
            let limit = limit + self.slack();
            let verdict = match node {
                None => MdsVerdict::Redirect(None),
                Some((addr, channel)) => match self.answer_of(&addr, ask(channel, limit)).await {
                    Ok(reply) => return Ok(reply.into_inner()),
                    Err(status) => {
                        answers.note(&addr, &status);
                        if is_timeout(&status) || !is_answer(&status) {
                            self.0.network.suspect(&addr);
                        }
                        late_nodes.extend(is_timeout(&status).then_some(addr));
                        classify(&status)
                    }
                },
            };
            match verdict {
                MdsVerdict::Refused(kind) => break kind,
                // This node does not support the call, but during a rolling upgrade another node
                // may.
                MdsVerdict::Older if older + 1 < self.0.nodes.lock().list.len() => {
                    older += 1;
                    self.advance();
                }
                MdsVerdict::Older => {
                    answers.said = Some(OLDER_MDS.to_owned());
                    break MdsErrorKind::InvalidArgument;
                }
                MdsVerdict::Redirect(Some(leader)) if redirects < REDIRECTS_MAX => {
                    redirects += 1;
                    self.point_to(&leader);
                    self.0.network.add_relays(&self.addrs());
                    continue;
                }
                MdsVerdict::Redirect(_) => self.advance(),
                MdsVerdict::Busy => {}
                MdsVerdict::Unknown => {
                    unknown = true;
                    self.advance();
                }
            }
            redirects = 0;
            backoff.wait().await;
        };
        let is_tls_failure = !answers.is_admitted && !answers.untrusted.is_empty();
        let message = answers.into_message(&self.0.configured);
        let outcome_unknown = unknown && rpc.effect != Effect::ReadOnly;
        Err(MdsCallError { kind, rpc: rpc.name, message, outcome_unknown, is_tls_failure })
    }

    async fn answer_of<T>(&self, addr: &str, call: impl Future<Output = T>) -> T {
        let mut attempt = OpenAttempt { client: self, addr, since: Some(clock::now()) };
        let answer = call.await;
        attempt.since = None;
        answer
    }

    /// The address and channel of the node to ask next; `None` if its address is not a valid URI.
    fn current(&self) -> Option<(String, Channel)> {
        let mut nodes = self.0.nodes.lock();
        let at = nodes.current;
        let node = nodes.list.get_mut(at)?;
        if node.channel.is_none() {
            node.channel = channel(&self.0.network, &node.addr, MDS_ATTEMPT_TIMEOUT);
        }
        Some((node.addr.clone(), node.channel.clone()?))
    }

    fn advance(&self) {
        let mut nodes = self.0.nodes.lock();
        nodes.current = (nodes.current + 1) % nodes.list.len().max(1);
    }

    /// Adopts the node addresses that the MDS reports, so that the client can still reach it after
    /// all configured nodes have been replaced.
    pub(crate) fn learn(&self, reported: &[String]) {
        if reported.is_empty() {
            return;
        }
        self.0.network.add_relays(reported);
        let mut nodes = self.0.nodes.lock();
        let asked = nodes.list.get(nodes.current).map(|n| n.addr.clone());
        let mut old = std::mem::take(&mut nodes.list);
        for addr in reported.iter().chain(&self.0.configured) {
            if nodes.list.len() < MDS_NODES_MAX && nodes.list.iter().all(|n| n.addr != *addr) {
                let channel =
                    old.iter_mut().find(|n| n.addr == *addr).and_then(|n| n.channel.take());
                nodes.list.push(Node { addr: addr.clone(), channel });
            }
        }
        nodes.current =
            nodes.list.iter().position(|n| Some(&n.addr) == asked.as_ref()).unwrap_or(0);
    }

    fn point_to(&self, addr: &str) {
        let mut nodes = self.0.nodes.lock();
        if let Some(at) = nodes.list.iter().position(|n| n.addr == addr) {
            nodes.current = at;
        } else if nodes.list.len() < MDS_NODES_MAX {
            nodes.current = nodes.list.len();
            nodes.list.push(Node { addr: addr.to_owned(), channel: None });
        } else {
            nodes.current = (nodes.current + 1) % nodes.list.len();
        }
    }
}

/// Returns the error kind if the MDS has refused the call, or `None` if a retry may help.
pub(crate) fn refusal(status: &Status) -> Option<MdsErrorKind> {
    match classify(status) {
        MdsVerdict::Refused(kind) => Some(kind),
        MdsVerdict::Older => Some(MdsErrorKind::InvalidArgument),
        _ => None,
    }
}

/// Whether the status is a local timeout rather than an error from the MDS.
fn is_timeout(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded && !status.metadata().contains_key(ERROR_METADATA)
}

/// Whether a node sent this status. Otherwise the connection failed.
fn is_answer(status: &Status) -> bool {
    std::error::Error::source(status).is_none()
}

/// Whether the attempt failed while connecting, so that the MDS cannot have carried it out.
fn was_not_sent(status: &Status) -> bool {
    causes(status).any(|e| e.is::<tonic::ConnectError>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&e| e.source())
}

/// Decides from an attempt's error status whether the call fails or is retried, and on which node.
fn classify(status: &Status) -> MdsVerdict {
    let text = |key| status.metadata().get(key).and_then(|v| v.to_str().ok());
    let kind = text(ERROR_METADATA).and_then(MdsErrorKind::parse);
    let leader = text(LEADER_METADATA);
    match (kind, leader) {
        (Some(MdsErrorKind::NotLeader), leader) => {
            MdsVerdict::Redirect(leader.filter(|l| !l.is_empty()).map(Into::into))
        }
        (None, Some(leader)) if status.code() == Code::FailedPrecondition => {
            MdsVerdict::Redirect((!leader.is_empty()).then(|| leader.to_owned()))
        }
        (Some(MdsErrorKind::Unavailable), _) => MdsVerdict::Unknown,
        (Some(kind), _) => MdsVerdict::Refused(kind),
        (None, _) if was_not_sent(status) => MdsVerdict::Redirect(None),
        (None, _) => match status.code() {
            Code::NotFound => MdsVerdict::Refused(MdsErrorKind::NotFound),
            Code::AlreadyExists => MdsVerdict::Refused(MdsErrorKind::AlreadyExists),
            Code::ResourceExhausted if is_answer(status) => MdsVerdict::Busy,
            Code::Unimplemented => MdsVerdict::Older,
            Code::InvalidArgument | Code::OutOfRange => {
                MdsVerdict::Refused(MdsErrorKind::InvalidArgument)
            }
            _ => MdsVerdict::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code, error: Option<&'static str>, leader: Option<&'static str>) -> Status {
        let mut s = Status::new(code, "x");
        for (key, value) in [(ERROR_METADATA, error), (LEADER_METADATA, leader)] {
            if let Some(value) = value {
                s.metadata_mut().insert(key, tonic::metadata::MetadataValue::from_static(value));
            }
        }
        s
    }

    #[tokio::test]
    async fn reported_addresses_precede_configured_ones() {
        let text = |addrs: &[&str]| addrs.iter().map(|a| (*a).to_owned()).collect::<Vec<_>>();
        let client = MdsClient::new(Handle::current(), &text(&["a:1", "b:1"]), Network::default());
        client.advance();
        client.learn(&[]);
        assert_eq!(client.addrs(), ["b:1", "a:1"]);
        client.learn(&text(&["c:1", "b:1", "c:1"]));
        assert_eq!(
            client.addrs(),
            ["b:1", "a:1", "c:1"],
            "it continues with the node that it asks"
        );
        client.learn(&text(&["d:1"]));
        assert_eq!(client.addrs(), ["b:1", "d:1", "a:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_call_that_changes_something_has_an_unknown_outcome() {
        let client = MdsClient::new(Handle::current(), &["a:1".to_owned()], Network::default());
        let lost = |_, _| -> Call<'static, ()> { Box::pin(async { Err(Status::unavailable("")) }) };
        for (name, effect, is_unknown) in [
            ("find_volume", ogee_proto::grpc::methods::find_volume.effect, false),
            ("set_tenant", ogee_proto::grpc::methods::set_tenant.effect, true),
        ] {
            let error = client.run(Rpc { name, effect, is_slow: false }, lost).await.unwrap_err();
            assert_eq!(error.outcome_unknown, is_unknown, "{name}");
        }
    }

    #[tokio::test]
    async fn impatient_callers_do_not_stay_with_a_hung_node() {
        let addrs = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let client = MdsClient::new(Handle::current(), &addrs, Network::default());
        let rpc = Rpc { name: "any", effect: Effect::ReadOnly, is_slow: false };
        let give_up = || {
            let hung = |_, _| -> Call<'static, ()> { Box::pin(std::future::pending()) };
            tokio::time::timeout(2 * ABANDONED_AFTER, client.run(rpc, hung))
        };
        let (first, second) = tokio::join!(give_up(), give_up());
        assert!(first.is_err() && second.is_err());
        assert_eq!(client.addrs(), ["b:1", "c:1", "a:1"]);
    }

    #[test]
    fn a_call_ends_once_most_nodes_refuse_its_certificate_and_none_accepts_it() {
        // Each node refuses, is down, or is electing.
        for (nodes, ends) in
            [("rrr", true), ("rdr", true), ("rr", false), ("rdd", false), ("rre", false)]
        {
            let mut answers = NodeAnswers::default();
            for (addr, node) in nodes.char_indices() {
                let status = match node {
                    'r' => Status::from_error(
                        ogee_network::net::tls_refusal("our name is revoked").into(),
                    ),
                    'd' => Status::from_error(io::Error::other("connection refused").into()),
                    _ => status(Code::FailedPrecondition, Some("not-leader"), None),
                };
                answers.note(&addr.to_string(), &status);
            }
            assert_eq!(answers.refuse_certificate(3), ends, "{nodes}");
            assert_eq!(answers.into_message(&[]).contains("revoked"), !nodes.contains('e'));
        }
    }

    #[test]
    fn every_verdict_follows_from_the_status() {
        let redirect = |s: &Status| match classify(s) {
            MdsVerdict::Redirect(to) => to,
            _ => panic!("not a redirect: {s:?}"),
        };
        let named = status(Code::FailedPrecondition, Some("not-leader"), Some("a:1"));
        assert_eq!(redirect(&named).as_deref(), Some("a:1"));
        assert_eq!(
            redirect(&status(Code::FailedPrecondition, None, Some("a:1"))).as_deref(),
            Some("a:1")
        );
        assert_eq!(redirect(&status(Code::FailedPrecondition, None, Some(""))), None);
        let refused = status(Code::FailedPrecondition, Some("attached"), None);
        assert!(matches!(classify(&refused), MdsVerdict::Refused(MdsErrorKind::Attached)));
        assert!(matches!(classify(&status(Code::Unavailable, None, None)), MdsVerdict::Unknown));
        assert!(matches!(
            classify(&status(Code::Internal, Some("unavailable"), None)),
            MdsVerdict::Unknown
        ));
    }

    #[tokio::test]
    async fn a_refused_connection_is_no_unknown_outcome() {
        // Nobody can listen on port 0.
        let dead = channel(&Network::default(), "127.0.0.1:0", MDS_ATTEMPT_TIMEOUT);
        let mut client = MdsStub::new(dead.expect("an address"));
        let status = client.list_pools(ogee_proto::mds::Empty {}).await.expect_err("refused");
        assert!(matches!(classify(&status), MdsVerdict::Redirect(None)), "{status:?}");
    }
}
