//! One path to a subsystem: an admin queue and its IO queues, which end together.
//!
//! The commands that set it up are those of Linux, in the same order. Only keep-alives have a
//! timeout here.

use crate::{Command, Completion, Error, HostConfig, Portal, Queue, Result, chap};
use crate::{field, narrow, require, u16_at, u32_at, u64_at, within};
use bytes::Bytes;
use futures_util::future::{BoxFuture, select_all};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinHandle;
use tokio::time::sleep;

const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
const CAP: u32 = 0x00;
const CC: u32 = 0x14;
const CSTS: u32 = 0x1c;
/// Entries of 64 and 16 bytes.
const CC_DISABLED: u32 = 0x46_0000;
const CC_ENABLED: u32 = CC_DISABLED | 1;
const CC_SHUTDOWN: u32 = CC_ENABLED | 1 << 14;
/// In the result of Connect.
const MUST_AUTHENTICATE: u64 = 1 << 17;
const FEATURE_QUEUES: u8 = 0x07;
const FEATURE_EVENTS: u8 = 0x0b;
/// Changes of namespaces, of ANA states and of the discovery log.
const EVENTS: u32 = 1 << 8 | 1 << 11 | 1 << 31;
const LOG_CHANGED_NAMESPACES: u8 = 0x04;
const LOG_ANA: u8 = 0x0c;
const LOG_DISCOVERY: u8 = 0x70;

/// Whether a path takes IO.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnaState {
    /// It does.
    Optimized,
    /// It does not.
    Inaccessible,
    /// A state that a gateway has no use for.
    Other(u8),
}

/// An asynchronous event. The next of its kind comes only after its log page was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// See [`Controller::changed_namespaces`].
    NamespaceChanged,
    /// See [`Controller::ana_state`].
    AnaChanged,
    /// See [`Controller::discovery_log`].
    DiscoveryChanged,
    /// Any other result of the request.
    Other(u64),
}

/// What Identify says about namespace 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Namespace {
    /// The size; 0 if the namespace is not active.
    pub size_bytes: u64,
    /// The size of a logical block.
    pub block_bytes: u32,
    /// Whether it is write protected.
    pub read_only: bool,
    /// Its UUID; zeros if it has none.
    pub uuid: [u8; 16],
}

/// An entry of the discovery log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveryEntry {
    /// SUBTYPE: 2 for a subsystem with namespaces.
    pub subtype: u8,
    /// The subsystem's NQN.
    pub nqn: String,
    /// The IP address.
    pub address: String,
    /// The TCP port.
    pub port: String,
}

/// An enabled controller. Dropping it closes its connections without a shutdown.
pub struct Controller {
    /// The admin queue comes first.
    queues: Arc<[Queue]>,
    supervisor: JoinHandle<()>,
    identity: Bytes,
    /// The commands that fit into an IO queue.
    pub(crate) depth: u16,
    /// As read before events were enabled.
    pub(crate) first_ana_state: AnaState,
    block_bytes: OnceCell<u32>,
    event_request: Mutex<Option<BoxFuture<'static, Result<Completion>>>>,
}

/// What `nvme discover` shows to this host.
pub async fn discover(portal: &Portal, host: &HostConfig) -> Result<Vec<DiscoveryEntry>> {
    let host = HostConfig { keep_alive: Duration::ZERO, ..host.clone() };
    Controller::connect(portal, &host, DISCOVERY_NQN).await?.discovery_log().await
}

/// Writes CC, and waits until CSTS has these bits.
async fn configure(admin: &Queue, configuration: u32, status: u64) -> Result<()> {
    admin.call(Command::set_property(CC, configuration)).await?;
    while admin.call(Command::get_property(CSTS)).await?.result & status != status {
        sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

async fn ana_state(admin: &Queue) -> Result<AnaState> {
    // The header, and one group with one namespace.
    let log = admin.call(Command::log_page(LOG_ANA, 0, 16 + 32 + 4)).await?.data;
    require(u16_at(&log, 8) == 1 && u32_at(&log, 48) != 0, "no ANA group of a namespace")?;
    Ok(match log[32] {
        1 => AnaState::Optimized,
        3 => AnaState::Inaccessible,
        other => AnaState::Other(other),
    })
}

async fn keep_alive(admin: &Queue, timeout: Duration) -> Result<Infallible> {
    loop {
        sleep(timeout / 2).await;
        within(timeout, admin.call(Command::keep_alive())).await?;
    }
}

/// Ends all queues when one ends, or when a keep-alive fails.
async fn supervise(queues: Arc<[Queue]>, timeout: Duration) {
    let cause = tokio::select! {
        biased;
        (cause, ..) = select_all(queues.iter().map(|queue| Box::pin(queue.closed()))) => cause,
        Err(cause) = keep_alive(&queues[0], timeout), if !timeout.is_zero() => cause,
    };
    queues.iter().for_each(|queue| queue.close(cause));
}

impl Controller {
    /// Connects to a subsystem, or to the discovery controller. It does not look at the namespace.
    pub fn connect<'a>(
        portal: &'a Portal,
        host: &'a HostConfig,
        subsystem: &'a str,
    ) -> BoxFuture<'a, Result<Self>> {
        let join = move |connect| async move {
            let queue = Queue::open(portal, host.digests).await?;
            if queue.call(connect).await?.result & MUST_AUTHENTICATE != 0 {
                chap::authenticate(&queue, host, subsystem).await?;
            }
            Ok::<_, Error>(queue)
        };
        Box::pin(async move {
            let admin = join(Command::connect(host, subsystem, 0, u16::MAX)).await?;
            let capabilities = admin.call(Command::get_property(CAP)).await?.result;
            let depth: u16 = narrow((capabilities & 0xffff).min(127));
            admin.call(Command::set_property(CC, CC_DISABLED)).await?;
            configure(&admin, CC_ENABLED, 1).await?;
            let identity = admin.call(Command::identify(1, 0)).await?.data;
            let mut first_ana_state = AnaState::Inaccessible;
            let mut io_queues = 0;
            if subsystem != DISCOVERY_NQN && host.io_queues > 0 {
                first_ana_state = ana_state(&admin).await?;
                let wanted = u32::from(host.io_queues - 1) * 0x1_0001;
                let granted = admin.call(Command::set_feature(FEATURE_QUEUES, wanted)).await?;
                io_queues = host.io_queues.min(narrow((granted.result & 0xffff) + 1));
            }
            let mut queues = vec![admin];
            for number in 1..=io_queues {
                let connect = Command::connect(host, subsystem, number, u16_at(&identity, 78));
                let mut queue = join(connect.dword(11, depth.into())).await?;
                let capsule_bytes = u32_at(&identity, 1792) as usize * 16;
                queue.inline_bytes = host.inline_bytes_max.min(capsule_bytes - 64);
                queues.push(queue);
            }
            let events = u32_at(&identity, 92) & EVENTS;
            if events != 0 {
                queues[0].call(Command::set_feature(FEATURE_EVENTS, events)).await?;
            }
            let queues: Arc<[Queue]> = queues.into();
            Ok(Self {
                supervisor: tokio::spawn(supervise(queues.clone(), host.keep_alive)),
                queues,
                identity,
                depth,
                first_ana_state,
                block_bytes: OnceCell::new(),
                event_request: Mutex::default(),
            })
        })
    }

    /// The controller id.
    pub fn id(&self) -> u16 {
        u16_at(&self.identity, 78)
    }

    /// The 4,096 bytes of Identify Controller.
    pub fn identity(&self) -> &[u8] {
        &self.identity
    }

    /// The admin queue.
    pub fn admin(&self) -> &Queue {
        &self.queues[0]
    }

    /// An IO queue, counted from 0. After the last comes the first again.
    pub fn io(&self, index: usize) -> &Queue {
        &self.queues[1 + index % (self.queues.len() - 1)]
    }

    /// Asks for the namespace as it is now.
    pub async fn namespace(&self) -> Result<Namespace> {
        const UUID: u8 = 3;
        let mut descriptors = self.admin().call(Command::identify(3, 1)).await?.data;
        while ![0, UUID].contains(&descriptors[0]) {
            descriptors = descriptors.slice(4 + usize::from(descriptors[1])..);
        }
        let data = self.admin().call(Command::identify(0, 1)).await?.data;
        let block_shift = data[130 + 4 * usize::from(data[26] & 0xf)];
        Ok(Namespace {
            size_bytes: u64_at(&data, 0) << block_shift,
            block_bytes: 1 << block_shift,
            read_only: data[99] & 1 == 1,
            uuid: field(&descriptors, 4),
        })
    }

    /// Reads the ANA log.
    pub async fn ana_state(&self) -> Result<AnaState> {
        ana_state(self.admin()).await
    }

    /// Reads the log of changed namespaces.
    pub async fn changed_namespaces(&self) -> Result<Vec<u32>> {
        let log = self.admin().call(Command::log_page(LOG_CHANGED_NAMESPACES, 0, 4096)).await?.data;
        Ok(log.chunks(4).map(|nsid| u32_at(nsid, 0)).take_while(|nsid| *nsid != 0).collect())
    }

    /// Reads the log of a discovery controller, until it gets all of one generation.
    pub async fn discovery_log(&self) -> Result<Vec<DiscoveryEntry>> {
        let read = |at, len| self.admin().call(Command::log_page(LOG_DISCOVERY, at, len).nsid(0));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(['\0', ' '], "");
        loop {
            let header = read(0, 20).await?.data;
            let mut entries = vec![];
            for number in 1..=u64_at(&header, 8) {
                let entry = read(number * 1024, 1024).await?.data;
                entries.push(DiscoveryEntry {
                    subtype: entry[2],
                    nqn: text(&entry[256..512]),
                    address: text(&entry[512..768]),
                    port: text(&entry[32..64]),
                });
            }
            if read(0, 20).await?.data == header {
                return Ok(entries);
            }
        }
    }

    /// Requests an event and waits for it. If the future is dropped, the next call gets the event.
    pub async fn next_event(&self) -> Result<Event> {
        let mut request = self.event_request.lock().await;
        let submit = || self.admin().submit(Command::event_request());
        let answer = request.get_or_insert_with(submit).await;
        *request = None;
        let result = answer?.success()?.result;
        Ok(match result.to_le_bytes() {
            [2, 0x00, LOG_CHANGED_NAMESPACES, ..] => Event::NamespaceChanged,
            [2, 0x03, LOG_ANA, ..] => Event::AnaChanged,
            [2, 0xf0, LOG_DISCOVERY, ..] => Event::DiscoveryChanged,
            _ => Event::Other(result),
        })
    }

    async fn block_bytes(&self) -> Result<u32> {
        let ask = || async { Ok(self.namespace().await?.block_bytes) };
        self.block_bytes.get_or_try_init(ask).await.copied()
    }

    /// Reads with one command on the first IO queue.
    pub async fn read(&self, lba: u64, blocks: u32) -> Result<Bytes> {
        Ok(self.io(0).call(Command::read(lba, blocks, self.block_bytes().await?)).await?.data)
    }

    /// Writes with one command on the first IO queue.
    pub async fn write(&self, lba: u64, data: impl Into<Bytes>) -> Result<()> {
        self.io(0).call(Command::write(lba, data, self.block_bytes().await?)).await.map(drop)
    }

    /// Waits for the end of the controller, and returns its cause.
    pub async fn closed(&self) -> Error {
        self.admin().closed().await
    }

    /// Closes all connections, as Linux does when it gives a path up. It sends no Abort.
    pub fn close(&self, cause: Error) {
        self.queues.iter().for_each(|queue| queue.close(cause));
    }

    /// Shuts the controller down, and disconnects.
    pub async fn shut_down(self) -> Result<()> {
        const SHUTDOWN_COMPLETE: u64 = 2 << 2;
        self.supervisor.abort();
        self.queues[1..].iter().for_each(|queue| queue.close(Error::Closed));
        configure(self.admin(), CC_SHUTDOWN, SHUTDOWN_COMPLETE).await
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.close(Error::Closed);
    }
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "controller {}", self.id())
    }
}
