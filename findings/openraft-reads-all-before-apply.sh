#!/bin/bash
# openraft 0.10.2 reads all newly committed entries into memory before it applies the first.
#
# `RaftLogReader::entries_stream` and `RaftStateMachine::apply` both deal in streams, and
# 0.10.0-alpha.37 connects one to the other. 0.10.2 collects the whole stream first. So a replica
# that learns of a long committed log at once, as after a restart, needs memory for all of it.
#
# Builds a small program in a temporary folder (cargo) and fails if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
cat >src/main.rs <<'END'
use futures_util::{Stream, StreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf};
use openraft::type_config::alias::{StoredMembershipOf, VoteOf};
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2, network::RPCOption};
use openraft::{raft::*, storage::*};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::{io, ops::RangeBounds, time::Duration};

openraft::declare_raft_types!(C);
type Rpc<T> = Result<T, RPCError<C>>;
#[cfg(feature = "alpha")]
type AppendResult<C> = AppendEntriesResponse<C>;

const LAST: u64 = 4999;
static READ: AtomicU64 = AtomicU64::new(0);

fn id(index: u64) -> LogIdOf<C> { openraft::testing::log_id::<C>(1, 1, index) }
fn leader() -> VoteOf<C> { openraft::Vote::new_committed(1, 1) }
fn entries(range: impl RangeBounds<u64>) -> impl Iterator<Item = EntryOf<C>> {
    (0..=LAST).filter(move |i| range.contains(i)).map(|i| RaftEntry::new_blank(id(i)))
}

/// A replica that has logged 5,000 entries, and applied none.
struct Replica;

impl RaftLogReader<C> for Replica {
    async fn entries_stream<R: RangeBounds<u64> + Send>(&mut self, range: R)
    -> impl Stream<Item = io::Result<EntryOf<C>>> + Send {
        stream::iter(entries(range).inspect(|_| _ = READ.fetch_add(1, SeqCst)).map(Ok))
    }
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R)
    -> io::Result<Vec<EntryOf<C>>> { Ok(entries(range).collect()) }
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> { Ok(Some(leader())) }
}

impl RaftLogStorage<C> for Replica {
    type LogReader = Self;
    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        Ok(LogState { last_purged_log_id: None, last_log_id: Some(id(LAST)) })
    }
    async fn get_log_reader(&mut self) -> Self { Self }
    async fn save_vote(&mut self, _: &VoteOf<C>) -> io::Result<()> { Ok(()) }
    async fn append<I>(&mut self, _: I, _: IOFlushed<C>) -> io::Result<()> { panic!() }
    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> { panic!() }
    async fn purge(&mut self, _: LogIdOf<C>) -> io::Result<()> { panic!() }
}

impl RaftStateMachine<C> for Replica {
    type SnapshotData = ();
    type SnapshotBuilder = Self;
    async fn apply<S: Stream + Unpin>(&mut self, mut entries: S) -> io::Result<()> {
        entries.next().await.unwrap();
        println!("{}", READ.load(SeqCst));
        std::process::exit(0)
    }
    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok(Default::default())
    }
    async fn get_snapshot_builder(&mut self) -> Self { Self }
    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, _: ()) -> io::Result<()> { Ok(()) }
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, ()>>> { Ok(None) }
}

impl RaftSnapshotBuilder<C> for Replica {
    type SnapshotData = ();
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, ()>> { panic!() }
}

impl RaftNetworkFactory<C> for Replica {
    type Network = Self;
    async fn new_client(&mut self, _: u64, _: &BasicNode) -> Self { Self }
}

impl RaftNetworkV2<C> for Replica {
    type SnapshotData = ();
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption)
    -> Rpc<AppendResult<C>> { panic!() }
    async fn vote(&mut self, _: VoteRequest<C>, _: RPCOption) -> Rpc<VoteResponse<C>> { panic!() }
    async fn full_snapshot(
        &mut self, _: VoteOf<C>, _: SnapshotOf<C, ()>,
        _: impl Future<Output = ReplicationClosed>, _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> { panic!() }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let raft = Raft::new(2, Default::default(), Replica, Replica, Replica).await.unwrap();
    READ.store(0, SeqCst);
    let end = Some(id(LAST));
    let heartbeat = AppendEntriesRequest {
        vote: leader(), prev_log_id: end, entries: vec![], leader_commit: end,
    };
    let reply = raft.append_entries(heartbeat).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    panic!("nothing was applied: {reply:?}");
}
END

# Takes a version and arguments for cargo. Prints how many entries were read at the first apply.
measure() {
    cat >Cargo.toml <<END
[package]
name = "read-ahead"
version = "0.0.0"
edition = "2024"

[features]
alpha = []

[dependencies]
futures-util = "0.3"
openraft = { version = "=$1", default-features = false, features = ["tokio-rt"] }
openraft-macros = "=$1"
openraft-rt = "=$1"
openraft-rt-tokio = "=$1"
tokio = { version = "1", features = ["macros", "rt", "time"] }

[profile.dev]
debug = false
incremental = false
END
    CARGO_TARGET_DIR=$dir/target cargo run --quiet "${@:2}"
}

old=$(measure 0.10.0-alpha.37 --features alpha)
new=$(measure 0.10.2)
echo "entries read when the first of 5000 is applied: $old in 0.10.0-alpha.37, $new in 0.10.2"
[ "$old" = 1 ] && [ "$new" = 5000 ] || { echo 'openraft has changed'; exit 1; }
