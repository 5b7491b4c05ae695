//! Calls the MDS leader. Tries the known addresses in turn and follows redirects.
//!
//! Invariant: the node addresses that the MDS reports are saved in the file `mds-nodes`, one per
//! line. So all configured nodes can be replaced, even while this process is down.

use ogee_common::{rng, sim};
use ogee_disk::DataDir;
use ogee_network::net::{Address, Network, channel};
use ogee_proto::grpc::MdsStub;
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tonic::{Code, Response, Status};

/// Name and maximum size of the address file.
const FILE: &str = "mds-nodes";
const FILE_BYTES_MAX: u64 = 4096;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the next address.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The addresses that were saved in a data directory. Does not lock it.
pub(crate) fn peek_addresses(data_dir: &Path) -> Vec<Address> {
    parse(&std::fs::read(data_dir.join(FILE)).unwrap_or_default())
}

fn parse(file: &[u8]) -> Vec<Address> {
    String::from_utf8_lossy(file).lines().filter_map(|line| line.parse().ok()).collect()
}

/// The MDS group as seen from a chunkserver.
#[derive(Debug)]
pub(crate) struct MdsChannel {
    configured: Vec<Address>,
    /// The addresses that the MDS last reported.
    learned: Arc<Mutex<Vec<Address>>>,
    /// The data directory, once it is open.
    dir: OnceLock<DataDir>,
    pub(crate) network: Network,
    /// The client that worked last, with its address.
    current: Mutex<Option<(Address, MdsStub)>>,
}

impl MdsChannel {
    pub(crate) fn new(configured: Vec<Address>, network: Network) -> Self {
        let (learned, dir, current) = Default::default();
        Self { configured, learned, dir, network, current }
    }

    /// Creates a channel with its own connection, for use on another tokio runtime. It shares the
    /// list of learned MDS addresses with this channel.
    pub(crate) fn with_own_connection(&self) -> Self {
        let own = Self::new(self.configured.clone(), self.network.clone());
        Self { learned: self.learned.clone(), ..own }
    }

    /// Loads the addresses that an earlier process saved in `dir`, and saves future ones there.
    pub(crate) fn keep_in(&self, dir: DataDir) {
        // Fall back to the configuration if the file is missing or damaged.
        let kept = dir.read_small(FILE, FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
        *self.learned.lock() = parse(&kept);
        // This cannot fail, because `keep_in` is called only once.
        let _ = self.dir.set(dir);
    }

    /// Saves and adopts the node addresses that the MDS reports.
    pub(crate) async fn learn(&self, addrs: &[String]) {
        let new: Vec<Address> = addrs.iter().filter_map(|addr| addr.parse().ok()).collect();
        if new.is_empty() || *self.learned.lock() == new {
            return;
        }
        let text: String = new.iter().map(|addr| format!("{addr}\n")).collect();
        let Some(dir) = self.dir.get().cloned() else { return };
        match sim::spawn_blocking(move || dir.write_small(FILE, text.as_bytes())).await {
            Ok(Ok(())) => *self.learned.lock() = new,
            Ok(Err(error)) => {
                tracing::warn!(%error, "save the addresses of the MDS; will retry with the next heartbeat")
            }
            Err(error) => tracing::warn!(%error, "save the addresses of the MDS"),
        }
    }

    /// All known addresses, without duplicates.
    fn addresses(&self) -> Vec<Address> {
        let mut all = self.learned.lock().clone();
        all.extend(
            self.configured.iter().filter(|addr| !all.contains(addr)).cloned().collect::<Vec<_>>(),
        );
        all
    }

    fn client(&self, addr: &Address) -> Result<MdsStub, Status> {
        let channel = channel(&self.network, &addr.to_string(), CALL_TIMEOUT);
        channel
            // Do not limit the reply size. Replies list the pending tasks, so if one were refused
            // as too long, no task would ever finish and shorten the list.
            .map(|channel| MdsStub::new(channel).with_unlimited_replies())
            .ok_or_else(|| Status::invalid_argument(format!("invalid address {addr}")))
    }

    /// Calls the leader, trying each address once and following redirects. Returns the leader's
    /// error immediately, or the last error if no leader was reached. If an MDS says that this disk
    /// belongs to another cluster, the other addresses are still tried, because that one address
    /// may have been reused by a different cluster.
    pub(crate) async fn call<R: Clone, T, F>(
        &self,
        request: &R,
        op: impl Fn(MdsStub, R) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = Status::unavailable("no MDS address");
        let mut foreign = None;
        let mut next = self.current.lock().clone();
        let mut others = self.addresses();
        self.network.add_relays(&others.iter().map(ToString::to_string).collect::<Vec<_>>());
        rng::shuffle(&mut others);
        // Addresses are popped from the end, so this tries IP addresses before host names. A dead
        // DNS server then does not delay heartbeats.
        others.sort_by_key(|addr| !addr.is_name());
        for _ in 0..others.len() * 2 + 1 {
            let (addr, client) = match next.take() {
                Some(known) => known,
                None => match others.pop() {
                    Some(addr) => (addr.clone(), self.client(&addr)?),
                    None => break,
                },
            };
            let limit = CALL_TIMEOUT + self.network.slack(&addr.to_string());
            match op(client.clone().with_timeout(limit), request.clone()).await {
                Ok(reply) => {
                    *self.current.lock() = Some((addr, client));
                    return Ok(reply.into_inner());
                }
                Err(status) if is_redirect(&status) => {
                    *self.current.lock() = None;
                    next = match leader_of(&status) {
                        Some(leader) if leader != addr => {
                            Some((leader.clone(), self.client(&leader)?))
                        }
                        _ => None,
                    };
                    last = status;
                }
                Err(status) if is_unreachable(status.code()) => {
                    self.network.suspect(&addr.to_string());
                    *self.current.lock() = None;
                    last = status;
                    tokio::time::sleep(rng::jitter(RETRY_PAUSE)).await;
                }
                Err(status) if is_foreign(&status) => {
                    *self.current.lock() = None;
                    foreign = Some(status);
                }
                Err(status) => return Err(status),
            }
        }
        Err(foreign.unwrap_or(last))
    }
}

/// Whether the MDS says that this disk is not one of its own.
pub(crate) fn is_foreign(status: &Status) -> bool {
    let kind = status.metadata().get(ERROR_METADATA);
    kind.is_some_and(|kind| kind == MdsErrorKind::WrongCluster.as_str())
}

fn is_unreachable(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled)
}

fn is_redirect(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.metadata().contains_key(LEADER_METADATA)
}

fn leader_of(status: &Status) -> Option<Address> {
    status.metadata().get(LEADER_METADATA)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn learned_addresses_survive_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = DataDir::open(folder.path()).expect("open");
        let addr = |port| Address::of_host("127.0.0.1", port).expect("an address");
        let open = || {
            let channel = MdsChannel::new(vec![addr(1)], Network::default());
            channel.keep_in(dir.clone());
            channel
        };
        let first = open();
        first.learn(&[]).await;
        assert_eq!(first.addresses(), [addr(1)]);
        first.learn(&["127.0.0.1:2".to_owned(), "127.0.0.1:1".to_owned()]).await;
        assert_eq!(first.addresses(), [addr(2), addr(1)]);
        assert_eq!(open().addresses(), [addr(2), addr(1)]);
        first.learn(&["127.0.0.1:3".to_owned()]).await;
        assert_eq!(open().addresses(), [addr(3), addr(1)]);
    }
}
