//! One connection: the handshake, then `transmission.rs`, then a close that loses no reply.
//!
//! Runs as a task on one worker thread. Invariants: an error ends only this connection and logs one
//! line. The handshake has a timeout. Each option is answered before the next is parsed, which
//! bounds the output buffer.

use crate::admission::Applicant;
use crate::execute::OpenExport;
use crate::freeze::{FreezeReceiver, FrozenClient};
use crate::handshake::{ExportInfo, Handshake, HandshakeError, Progress};
use crate::protection::TlsOffer;
use crate::request::RequestError;
use crate::server::{ClientObserver, NbdTls};
use crate::stats::{Counters, Stage};
use crate::stream::Stream;
use crate::transmission::{Transmission, TransmissionStart};
use bytes::BytesMut;
use ogee_client::{AnyDevice, BlockDevice, LostDisk};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};

/// After its last reply a stopping NBD server waits this long for the client to close, so that the
/// reply is not lost.
const NBD_LINGER: Duration = Duration::from_secs(1);

/// Before a client is rejected, the server checks this many times whether the previous client has
/// left.
const RIVAL_POLLS: u32 = 50;
const RIVAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A live upgrade pauses guests until every handshake has ended. A handshake that delays it for
/// this many polls is therefore closed.
const FREEZE_POLLS: u32 = 5;
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Minimum read size, so that one read gets the first options and reveals plaintext after STARTTLS.
/// Plaintext that arrives later breaks the TLS handshake.
const HANDSHAKE_READ_BYTES: usize = 1024;

/// Why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("handshake")]
    Handshake(#[from] HandshakeError),
    /// The client left after learning that TLS is required.
    #[error("TLS is required, but the client did not start it")]
    NoTls,
    #[error("TLS handshake")]
    Tls(#[source] io::Error),
    #[error("handshake timed out after {} s", limit.as_secs())]
    HandshakeTimeout { limit: Duration },
    #[error("all connections are in use")]
    Full,
    #[error("its handshake held up an upgrade")]
    HeldUpFreeze,
    #[error("transmission")]
    Request(#[from] RequestError),
    #[error("the client closed the connection in the middle of a message")]
    Truncated,
    /// The client hung up with requests pending, and may have retried them elsewhere.
    #[error("the client closed the connection; dropped {requests} unanswered requests")]
    Cut { requests: usize },
    #[error("{verb}")]
    Io { verb: &'static str, source: io::Error },
}

pub(crate) fn io_error(verb: &'static str) -> impl FnOnce(io::Error) -> ConnectionError {
    move |source| ConnectionError::Io { verb, source }
}

/// State shared by the connections of one thread.
#[derive(Debug)]
pub(crate) struct WorkerContext {
    /// Indexed by [`crate::Agreement::export`].
    pub(crate) exports: Vec<OpenExport>,
    /// Each export's name and description, and its size at startup.
    pub(crate) infos: Vec<ExportInfo>,
    pub(crate) handshake_timeout: Duration,
    pub(crate) tls: Option<NbdTls>,
    pub(crate) close_on_growth: bool,
    pub(crate) observer: Option<Arc<dyn ClientObserver>>,
    pub(crate) counters: Arc<Counters>,
    /// Shared by all threads; see `flow.rs`.
    pub(crate) spare_shares: Arc<Semaphore>,
    /// True when the server stops.
    pub(crate) stop: watch::Receiver<bool>,
}

impl WorkerContext {
    /// Returns fresh handles for exports whose device was replaced since the server started.
    async fn renewed(&self) -> Vec<Option<OpenExport>> {
        let renewed = self.exports.iter().map(|export| async {
            let device = export.device.renewed().await?;
            let sector_bytes = device.info().sector_bytes;
            Some(OpenExport { device, sector_bytes, ..export.clone() })
        });
        futures_util::future::join_all(renewed).await
    }

    /// Returns always-failing replacements for the exports whose device is not the `generation`
    /// that an inherited client was using.
    fn lost_since(&self, generation: u64) -> Vec<Option<OpenExport>> {
        let lost = |export: &OpenExport| OpenExport {
            device: AnyDevice::new(LostDisk(export.device.info())),
            ..export.clone()
        };
        self.exports
            .iter()
            .map(|it| (it.device.generation() != generation).then(|| lost(it)))
            .collect()
    }

    /// Returns the current export details, because volumes can grow.
    fn infos_now(&self, renewed: &[Option<OpenExport>]) -> Vec<ExportInfo> {
        let mut infos = self.infos.clone();
        for ((info, export), renewed) in infos.iter_mut().zip(&self.exports).zip(renewed) {
            let now = renewed.as_ref().unwrap_or(export).device.info();
            info.size_bytes = now.size_bytes;
            info.sector_bytes = now.sector_bytes;
        }
        infos
    }
}

/// Serves one client until it disconnects, an error occurs, or the server stops.
pub(crate) async fn serve(
    mut stream: Stream,
    thread: &WorkerContext,
    peer: &str,
    resumed: Option<TransmissionStart>,
    freezes: FreezeReceiver<FrozenClient>,
    mut applicant: Applicant,
) {
    tracing::debug!(target: "controlpath", peer, "NBD client connected");
    thread.counters.connected();
    let replaced = applicant.replaced();
    let served = async {
        log_end(peer, run(&mut stream, thread, peer, resumed, freezes, &mut applicant).await);
        linger(&mut stream).await;
    };
    tokio::select! {
        () = served => {}
        () = replaced => thread.counters.failed(Stage::Handshake),
    }
    thread.counters.disconnected();
}

fn log_end(peer: &str, ended: Result<(), ConnectionError>) {
    match ended {
        Ok(()) => tracing::debug!(target: "controlpath", peer, "NBD client disconnected"),
        Err(error) => {
            let cause = std::error::Error::source(&error)
                .map(|cause| format!(": {cause}"))
                .unwrap_or_default();
            tracing::warn!(target: "controlpath", peer, "NBD connection closed: {error}{cause}");
        }
    }
}

/// Completes once a pending freeze has waited too long for this connection's handshake.
async fn freeze_is_overdue(freezes: &FreezeReceiver<FrozenClient>) {
    let mut polls = 0;
    while polls < FREEZE_POLLS {
        tokio::time::sleep(FREEZE_POLL_INTERVAL).await;
        polls += u32::from(!freezes.is_empty());
    }
}

async fn run(
    stream: &mut Stream,
    thread: &WorkerContext,
    peer: &str,
    resumed: Option<TransmissionStart>,
    freezes: FreezeReceiver<FrozenClient>,
    applicant: &mut Applicant,
) -> Result<(), ConnectionError> {
    let mut renewed = match resumed.as_ref().and_then(|start| start.generation) {
        Some(generation) => thread.lost_since(generation),
        None => thread.renewed().await,
    };
    let infos = thread.infos_now(&renewed);
    let mut stop = thread.stop.clone();
    let limit = thread.handshake_timeout;
    let start = async {
        if resumed.is_some() {
            Ok(resumed)
        } else {
            shake_hands(stream, &infos, thread, applicant).await
        }
    };
    let shaken = tokio::select! {
        shaken = tokio::time::timeout(limit, start) => {
            shaken.map_err(|_| ConnectionError::HandshakeTimeout { limit }).flatten()
        }
        () = freeze_is_overdue(&freezes) => Err(ConnectionError::HeldUpFreeze),
        // Ignore the result, because an error means that the server has dropped the sender, and so
        // has stopped too.
        _ = stop.wait_for(|stop| *stop) => return Ok(()),
    };
    let shaken = shaken.inspect_err(|error| {
        let is_tls = matches!(error, ConnectionError::Tls(_));
        thread.counters.failed(if is_tls { Stage::Tls } else { Stage::Handshake });
    })?;
    let Some(start) = shaken else { return Ok(()) };
    let agreed = start.agreed;
    let name = &infos[agreed.export].name;
    let tls = stream.is_tls();
    tracing::info!(target: "controlpath", peer, export = name, framing = ?agreed.framing, tls, "NBD client attached");
    let pid = stream.peer_pid();
    if let Some(observer) = &thread.observer
        && !observer.connected(pid)
    {
        observer.turned_away(pid);
        return Ok(());
    }
    let renewed = renewed.swap_remove(agreed.export);
    let export = renewed.as_ref().unwrap_or(&thread.exports[agreed.export]);
    let backlogs = &export.succession.backlogs;
    let transmission =
        Transmission::new(stream, start, freezes, &thread.counters, &thread.spare_shares, backlogs);
    let mut sizes = export.device.resized();
    let mut is_closed_by_us = false;
    let close = async {
        let grown = sizes.wait_for(|size| *size > agreed.size_bytes);
        tokio::select! {
            // Ignore the result, because an error means that the server has dropped the sender, and
            // so has stopped too.
            _ = stop.wait_for(|stop| *stop) => {}
            Ok(_) = grown, if thread.close_on_growth => {}
        }
        is_closed_by_us = true;
    };
    let ended = transmission.run(export, close).await;
    thread.observer.iter().for_each(|observer| observer.disconnected(pid, is_closed_by_us));
    ended.inspect_err(|_| thread.counters.failed(Stage::Transmission))
}

async fn is_turned_away(observer: &dyn ClientObserver, pid: Option<u32>) -> bool {
    for _ in 0..RIVAL_POLLS {
        if !observer.is_taken(pid) {
            return false;
        }
        tokio::time::sleep(RIVAL_POLL_INTERVAL).await;
    }
    observer.turned_away(pid);
    true
}

/// Runs the handshake. Returns `None` if the client left.
async fn shake_hands(
    stream: &mut Stream,
    infos: &[ExportInfo],
    thread: &WorkerContext,
    applicant: &mut Applicant,
) -> Result<Option<TransmissionStart>, ConnectionError> {
    let tls = thread.tls.as_ref();
    let offer = tls.map_or(TlsOffer::Absent, |tls| tls.mode.offer(stream.is_clear_tcp()));
    let mut handshake = Handshake::new(offer);
    if let Some(observer) = &thread.observer {
        handshake.is_taken = is_turned_away(&**observer, stream.peer_pid()).await;
    }
    let mut input = BytesMut::new();
    let mut output = BytesMut::new();
    Handshake::greet(&mut output);
    loop {
        send(stream, &mut output).await?;
        match handshake.advance(infos, &mut input, &mut output)? {
            Progress::Replied => {}
            Progress::NeedBytes(more) => {
                input.reserve(more.max(HANDSHAKE_READ_BYTES));
                let received =
                    stream.read_buf(&mut input).await.map_err(io_error("receive handshake"))?;
                if received == 0 {
                    return match (handshake.lacks_tls(), input.is_empty()) {
                        (true, _) => Err(ConnectionError::NoTls),
                        (false, true) => Ok(None),
                        (false, false) => Err(ConnectionError::Truncated),
                    };
                }
            }
            Progress::StartTls => {
                send(stream, &mut output).await?;
                // Discard the plaintext buffer.
                input = BytesMut::new();
                let certificates = &tls.expect("it was offered").certificates;
                stream.start_tls(certificates).await.map_err(ConnectionError::Tls)?;
                thread.counters.tls_begun();
            }
            Progress::Aborted => {
                // Ignore a failed send, because some clients close the connection without reading
                // this last reply.
                let _ = send(stream, &mut output).await;
                return if handshake.lacks_tls() { Err(ConnectionError::NoTls) } else { Ok(None) };
            }
            Progress::Transmission(agreed) => {
                if !applicant.take_slot() {
                    return Err(ConnectionError::Full);
                }
                send(stream, &mut output).await?;
                return Ok(Some(TransmissionStart {
                    agreed,
                    input,
                    output: vec![],
                    generation: None,
                }));
            }
        }
    }
}

async fn send(stream: &mut Stream, output: &mut BytesMut) -> Result<(), ConnectionError> {
    if output.is_empty() {
        return Ok(());
    }
    stream.write_all_buf(output).await.map_err(io_error("send handshake"))?;
    stream.flush().await.map_err(io_error("send handshake"))
}

/// Shuts down the write side and waits briefly for the client to close. Closing a socket with
/// unread input sends a reset, which could discard the last replies.
async fn linger(stream: &mut Stream) {
    let until_closed = async {
        stream.shutdown().await?;
        let mut rest = [0; 4096];
        while stream.read(&mut rest).await? > 0 {}
        Ok::<(), io::Error>(())
    };
    // Ignore the result, because the connection is closed after a timeout or an error too.
    let _ = tokio::time::timeout(NBD_LINGER, until_closed).await;
}
