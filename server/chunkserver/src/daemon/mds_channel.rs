//! Calls to the MDS leader: tries the known addresses in turn and follows the leader named by a
//! refusal.
//!
//! Invariant: where the MDS said that its nodes listen is kept in the file `mds-nodes` (one address
//! a line), so that all nodes of the configuration may be replaced, also while this process is
//! away.

use ogee_common::rng;
use ogee_disk::DataDir;
use ogee_proto::LEADER_METADATA;
use ogee_proto::mds::mds_client::MdsClient;
use ogee_proto::net::{Network, channel};
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Where the addresses are kept, and its longest length.
const FILE: &str = "mds-nodes";
const FILE_BYTES_MAX: u64 = 4096;
/// One call may take this long.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the next address.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The MDS group as seen from a chunkserver.
#[derive(Debug)]
pub(super) struct MdsChannel {
    configured: Vec<SocketAddr>,
    /// As the MDS said last.
    told: Mutex<Vec<SocketAddr>>,
    /// Where they are kept, once it is open.
    dir: OnceLock<DataDir>,
    network: Network,
    /// The client that worked last, with its address.
    current: Mutex<Option<(SocketAddr, MdsClient<Channel>)>>,
}

impl MdsChannel {
    /// Knows the configured addresses.
    pub(super) fn new(configured: Vec<SocketAddr>, network: Network) -> Self {
        Self {
            configured,
            told: Mutex::default(),
            dir: OnceLock::new(),
            network,
            current: Mutex::new(None),
        }
    }

    /// The data directory is open: from now on it also knows what the MDS told an earlier process,
    /// and keeps what it is told.
    pub(super) fn keep_in(&self, dir: DataDir) {
        // Without the file, or with a damaged one, the configuration has to do.
        let kept = dir.read_small(FILE, FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
        let told =
            String::from_utf8_lossy(&kept).lines().filter_map(|line| line.parse().ok()).collect();
        *self.told.lock().unwrap_or_else(PoisonError::into_inner) = told;
        // Called once.
        let _ = self.dir.set(dir);
    }

    /// Takes over where the MDS says that its nodes listen, and keeps it.
    pub(super) async fn learn(&self, addrs: &[String]) {
        let new: Vec<SocketAddr> = addrs.iter().filter_map(|addr| addr.parse().ok()).collect();
        if new.is_empty() || *self.told.lock().unwrap_or_else(PoisonError::into_inner) == new {
            return;
        }
        let text: String = new.iter().map(|addr| format!("{addr}\n")).collect();
        let Some(dir) = self.dir.get().cloned() else { return };
        match ogee_common::sim::spawn_blocking(move || dir.write_small(FILE, text.as_bytes())).await
        {
            Ok(Ok(())) => *self.told.lock().unwrap_or_else(PoisonError::into_inner) = new,
            Ok(Err(error)) => {
                tracing::warn!(%error, "keep the addresses of the MDS; tried again with the next heartbeat")
            }
            Err(error) => tracing::warn!(%error, "keep the addresses of the MDS"),
        }
    }

    /// Every address that is known, each once.
    fn addresses(&self) -> Vec<SocketAddr> {
        let mut all = self.told.lock().unwrap_or_else(PoisonError::into_inner).clone();
        all.extend(
            self.configured.iter().filter(|addr| !all.contains(addr)).copied().collect::<Vec<_>>(),
        );
        all
    }

    fn client(&self, addr: SocketAddr) -> Result<MdsClient<Channel>, Status> {
        let channel = channel(&self.network, &addr.to_string(), CALL_TIMEOUT);
        channel
            .map(MdsClient::new)
            .ok_or_else(|| Status::invalid_argument(format!("{addr} makes no URI")))
    }

    fn cached(&self) -> Option<(SocketAddr, MdsClient<Channel>)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn remember(&self, current: Option<(SocketAddr, MdsClient<Channel>)>) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = current;
    }

    /// Calls the leader; goes once through every address and every leader named on the way.
    ///
    /// # Errors
    /// The last status, when no node could answer as the leader; any other status of the leader at
    /// once.
    pub(super) async fn call<T, F>(&self, op: impl Fn(MdsClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = Status::unavailable("no MDS address");
        let mut next = self.cached();
        let mut others = self.addresses();
        rng::shuffle(&mut others);
        for _ in 0..others.len() * 2 + 1 {
            let (addr, client) = match next.take() {
                Some(known) => known,
                None => match others.pop() {
                    Some(addr) => (addr, self.client(addr)?),
                    None => break,
                },
            };
            let attempt = tokio::time::timeout(CALL_TIMEOUT, op(client.clone())).await;
            match attempt
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("the MDS does not answer")))
            {
                Ok(reply) => {
                    self.remember(Some((addr, client)));
                    return Ok(reply.into_inner());
                }
                Err(status) if is_redirect(&status) => {
                    self.remember(None);
                    next = match leader_of(&status) {
                        Some(leader) if leader != addr => Some((leader, self.client(leader)?)),
                        _ => None,
                    };
                    last = status;
                }
                Err(status)
                    if matches!(
                        status.code(),
                        Code::Unavailable
                            | Code::DeadlineExceeded
                            | Code::Unknown
                            | Code::Cancelled
                    ) =>
                {
                    self.remember(None);
                    last = status;
                    tokio::time::sleep(rng::jitter(RETRY_PAUSE)).await;
                }
                Err(status) => return Err(status),
            }
        }
        Err(last)
    }
}

fn is_redirect(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.metadata().contains_key(LEADER_METADATA)
}

fn leader_of(status: &Status) -> Option<SocketAddr> {
    status.metadata().get(LEADER_METADATA)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_the_mds_told_survives_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = DataDir::open(folder.path()).expect("open");
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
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
