//! What the benchmarks share: a process with groups of three replicas that store nothing.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::ReplicaId;
use ogee_disk::DataDir;
use ogee_proto::data::Role;
use ogee_proto::link::{self, Handler};
use ogee_proto::net::{self, Network};
use ogee_raft::{
    AddressBook, Applied, ApplyEntry, EntryKind, FetchHandler, Identity, PeerConnection, RaftGroup,
    RaftProcess, RaftSnapshot, RaftTuning, SnapshotSource, StateMachine, StateMachineError, Wal,
    WalOptions,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

const CLUSTER: [u8; 16] = *b"raft benchmarks!";

/// A state machine that tracks only its position.
#[derive(Default)]
struct Counter(Applied);

impl StateMachine for Counter {
    async fn load(&mut self) -> Result<Applied, StateMachineError> {
        Ok(Applied::default())
    }

    async fn apply(&mut self, entries: Vec<ApplyEntry>) -> Result<Vec<Bytes>, StateMachineError> {
        let replies = vec![Bytes::new(); entries.len()];
        for entry in entries {
            self.0.pos = Some(entry.pos);
            if let EntryKind::Membership(m) = entry.kind {
                self.0.membership = m;
            }
        }
        Ok(replies)
    }

    async fn checkpoint(&mut self) -> Result<Applied, StateMachineError> {
        Ok(self.0.clone())
    }

    async fn snapshot(&mut self) -> Result<RaftSnapshot, StateMachineError> {
        Ok(RaftSnapshot { applied: self.0.clone(), manifest: Bytes::new() })
    }

    async fn install(
        &mut self,
        snapshot: RaftSnapshot,
        _source: &(impl SnapshotSource + 'static),
    ) -> Result<(), StateMachineError> {
        self.0 = snapshot.applied;
        Ok(())
    }
}

struct Nothing;

impl FetchHandler for Nothing {
    fn fetch(&self, _request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        Box::pin(async { Ok(Bytes::new()) })
    }
}

/// The addresses of the processes that have started.
#[derive(Default)]
pub(crate) struct Book(Mutex<HashMap<u32, SocketAddr>>);

impl AddressBook for Book {
    fn addr(&self, process: u32) -> Option<SocketAddr> {
        self.0.lock().get(&process).copied()
    }
}

/// A runtime on the calling thread.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime")
}

fn replica(group: u64, process: u32) -> ReplicaId {
    ReplicaId(group * 10 + u64::from(process))
}

/// Starts a process with replicas of `groups` groups. `wrap` makes each connection's handler.
pub(crate) async fn start<H: Handler>(
    process: u32,
    dir: &Path,
    groups: u64,
    options: WalOptions,
    book: Arc<Book>,
    wrap: impl Fn(PeerConnection) -> H + Clone + Send + Sync + 'static,
) -> (Wal, Vec<RaftGroup>) {
    let data = DataDir::open(&dir.join(format!("process-{process}"))).expect("data directory");
    let wal = Wal::open(&data, "wal", options).await.expect("log");
    let identity = Identity {
        process,
        role: Role::Chunkserver,
        cluster: CLUSTER,
        network: Network::default(),
    };
    let raft = RaftProcess::new(identity, wal.clone(), book.clone(), RaftTuning::default());
    let mut opened = Vec::new();
    for group in 1..=groups {
        let open =
            raft.open_group(group, replica(group, process), Counter::default(), Arc::new(Nothing));
        opened.push(open.await.expect("open group"));
    }
    let listener = net::listen(([127, 0, 0, 1], 0).into()).await.expect("listen");
    book.0.lock().insert(process, listener.local_addr().expect("address"));
    tokio::spawn(async move {
        loop {
            let accepted = net::accept(&listener).await.expect("accept");
            let stream = Network::default().admit(accepted).await.expect("a plain connection");
            let raft = raft.clone();
            let wrap = wrap.clone();
            tokio::spawn(link::serve(stream, process, move |hello| {
                Ok(wrap(PeerConnection::new(raft, hello.process)))
            }));
        }
    });
    (wal, opened)
}

/// Makes the replicas on processes 1 to 3 the members of `group`.
pub(crate) async fn initialize(group: &RaftGroup) {
    let members = (1..=3).map(|process| (replica(group.group(), process), process)).collect();
    group.initialize(members).await.expect("initialize");
}
