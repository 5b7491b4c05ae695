//! The server over real sockets and a device in memory: one client of our own that speaks all three
//! framings.

use crate::certificates;
use bytes::{BufMut, Bytes, BytesMut};
use certificates::Authority;
use futures_util::future::BoxFuture;
use ogee_client::{BlockDevice, DeviceInfo, IoFuture, MemoryDevice, ReadData, SnapshotPosition};
use ogee_common::id::{LayerId, VolumeSeq};
use ogee_nbd::client::ClientError;
use ogee_nbd::limits::NBD_CONNECTION_REQUESTS_MAX;
use ogee_nbd::wire::transmission_flag;
use ogee_nbd::{
    CommandKind, CommandTotals, Export, ListenError, ListenOn, NbdConfig, NbdListening, NbdServer,
    NbdStats, NbdTls, ServeError, Stage, TlsMode,
};
use ogee_network::net::ClientProof;
use ogee_test_support::wait;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinHandle;

const SIZE: usize = 4 << 20;

/// A device whose writes of sector 8 wait for a permit, and that counts how many run at
/// once.
#[derive(Debug, Clone)]
struct HeldDevice {
    inner: MemoryDevice,
    permits: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
    /// The runtime of the server's thread that got the first client.
    runtime: Arc<OnceLock<tokio::runtime::Handle>>,
    /// A step of the clock outlives a caller that is cancelled, and must not meet the next one.
    clock: Arc<tokio::sync::Mutex<()>>,
}

impl HeldDevice {
    fn new(inner: MemoryDevice) -> Self {
        Self {
            inner,
            permits: Arc::new(Semaphore::new(0)),
            waiting: Arc::default(),
            runtime: Arc::default(),
            clock: Arc::default(),
        }
    }

    async fn until_waiting(&self, count: usize) {
        let arrived = || self.waiting.load(Ordering::SeqCst) >= count;
        wait::until_async("writes at the device", arrived).await;
    }

    /// Waits for `work` while the server's clock runs fast.
    async fn fast_forward<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(wait::watched("the server", work));
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = self.advance_server_clock(Duration::from_secs(1)) => {}
            }
        }
    }

    /// Moves the clock of a server with one thread forward.
    async fn advance_server_clock(&self, time: Duration) {
        let clock = Arc::clone(&self.clock);
        let advance = async move {
            let _turn = clock.lock().await;
            tokio::time::pause();
            tokio::time::advance(time).await;
            tokio::time::resume();
        };
        self.runtime.get().expect("a client has connected").spawn(advance).await.unwrap();
    }
}

impl BlockDevice for HeldDevice {
    fn renewed(&self) -> BoxFuture<'_, Option<Self>> {
        Box::pin(async move {
            self.runtime.get_or_init(tokio::runtime::Handle::current);
            None
        })
    }

    fn info(&self) -> DeviceInfo {
        self.inner.info()
    }
    fn for_thread(&self) -> Self {
        self.clone()
    }
    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        Box::pin(async move { self.inner.read(offset, len).await })
    }
    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            if offset == 4096 {
                self.waiting.fetch_add(1, Ordering::SeqCst);
                self.permits.acquire().await.expect("never closed").forget();
            }
            self.inner.write(offset, data).await
        })
    }
    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move { self.inner.flush().await })
    }
    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move { self.inner.discard(offset, len).await })
    }
    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        Box::pin(async move { self.inner.write_zeroes(offset, len).await })
    }
    fn resized(&self) -> watch::Receiver<u64> {
        self.inner.resized()
    }
}

struct Running {
    socket: PathBuf,
    tcp: Vec<std::net::SocketAddr>,
    _dir: tempfile::TempDir,
    stats: NbdStats,
    stop: oneshot::Sender<()>,
    server: JoinHandle<Result<(), ServeError>>,
}

fn start<D: BlockDevice>(devices: Vec<(&str, D)>, change: impl FnOnce(&mut NbdConfig)) -> Running {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let export = |(name, device): (&str, D)| Export {
        name: name.to_owned(),
        description: String::new(),
        device,
        changed_since: vec![],
    };
    let mut config = NbdConfig::new(vec![ListenOn::Unix {
        path: socket.clone(),
        mode: Some(0o600),
        group: None,
    }]);
    config.threads = 2;
    config.handshake_timeout = wait::WATCHDOG;
    config.drain_timeout = wait::WATCHDOG;
    change(&mut config);
    let server = NbdServer::bind(devices.into_iter().map(export).collect(), config).unwrap();
    let stats = server.stats();
    let tcp = server.tcp_addrs();
    let (stop, stopped) = oneshot::channel();
    let server = tokio::spawn(server.run(async {
        let _ = stopped.await;
    }));
    Running { socket, tcp, _dir: dir, stats, stop, server }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Simple,
    Structured,
    Extended,
}

/// What a client speaks over.
trait Wire: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Wire for T {}

struct Client {
    stream: Box<dyn Wire>,
    form: Form,
}

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISC: u16 = 2;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const CACHE: u16 = 5;
const ZEROES: u16 = 6;
const STATUS: u16 = 7;

impl Client {
    async fn connect(running: &Running, name: &str, form: Form) -> Self {
        let client = Self::greeted(running, form).await;
        client.go(name).await
    }

    /// After the flags.
    async fn greeted(running: &Running, form: Form) -> Self {
        Self::greeted_on(Box::new(UnixStream::connect(&running.socket).await.unwrap()), form).await
    }

    async fn greeted_on(mut stream: Box<dyn Wire>, form: Form) -> Self {
        let mut greeting = [0; 18];
        stream.read_exact(&mut greeting).await.unwrap();
        stream.write_u32(3).await.unwrap();
        Self { stream, form }
    }

    /// Chooses an export.
    async fn go(self, name: &str) -> Self {
        let form = self.form;
        let mut client = self;
        if form != Form::Simple {
            client.option(if form == Form::Extended { 11 } else { 8 }, &[]).await;
            let mut data = BytesMut::new();
            data.put_u32(u32::try_from(name.len()).unwrap());
            data.put_slice(name.as_bytes());
            data.put_u32(1);
            data.put_u32(15);
            data.put_slice(b"base:allocation");
            client.option(10, &data).await;
        }
        let mut data = BytesMut::new();
        data.put_u32(u32::try_from(name.len()).unwrap());
        data.put_slice(name.as_bytes());
        data.put_u16(0);
        client.option(7, &data).await;
        client
    }

    /// Sends an option and reads its replies up to the acknowledgement.
    async fn option(&mut self, code: u32, data: &[u8]) {
        let mut out = BytesMut::from(&b"IHAVEOPT"[..]);
        out.put_u32(code);
        out.put_u32(u32::try_from(data.len()).unwrap());
        out.put_slice(data);
        self.stream.write_all(&out).await.unwrap();
        self.stream.flush().await.unwrap();
        loop {
            let mut head = [0; 20];
            self.stream.read_exact(&mut head).await.unwrap();
            let word = |at: usize| u32::from_be_bytes(head[at..at + 4].try_into().unwrap());
            let mut body = vec![0; word(16) as usize];
            self.stream.read_exact(&mut body).await.unwrap();
            assert!(word(12) < 1 << 31, "option {code} refused with {:#x}", word(12));
            if word(12) == 1 {
                return;
            }
        }
    }

    async fn send(
        &mut self,
        cookie: u64,
        kind: u16,
        flags: u16,
        (offset, len): (u64, u64),
        payload: &[u8],
    ) {
        let mut out = BytesMut::new();
        let extended = self.form == Form::Extended;
        out.put_u32(if extended { 0x21e4_1c71 } else { 0x2560_9513 });
        out.put_u16(if extended && kind == WRITE { flags | 0x20 } else { flags });
        out.put_u16(kind);
        out.put_u64(cookie);
        out.put_u64(offset);
        if extended {
            out.put_u64(len);
        } else {
            out.put_u32(u32::try_from(len).unwrap());
        }
        out.put_slice(payload);
        self.stream.write_all(&out).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    /// One whole reply: cookie, errno, body. `read_len`: bytes that a simple reply to a read
    /// carries.
    async fn reply(&mut self, read_len: usize) -> (u64, u32, Vec<u8>) {
        let mut body = vec![];
        loop {
            match self.stream.read_u32().await.unwrap() {
                0x6744_6698 => {
                    let errno = self.stream.read_u32().await.unwrap();
                    let cookie = self.stream.read_u64().await.unwrap();
                    body.resize(if errno == 0 { read_len } else { 0 }, 0);
                    self.stream.read_exact(&mut body).await.unwrap();
                    return (cookie, errno, body);
                }
                magic => {
                    let extended = magic == 0x6e8a_278c;
                    assert_eq!(extended, self.form == Form::Extended);
                    let flags = self.stream.read_u16().await.unwrap();
                    let kind = self.stream.read_u16().await.unwrap();
                    let cookie = self.stream.read_u64().await.unwrap();
                    if extended {
                        self.stream.read_u64().await.unwrap();
                    }
                    let len = if extended {
                        self.stream.read_u64().await.unwrap()
                    } else {
                        u64::from(self.stream.read_u32().await.unwrap())
                    };
                    let mut chunk = vec![0; usize::try_from(len).unwrap()];
                    self.stream.read_exact(&mut chunk).await.unwrap();
                    match kind {
                        0 => {}
                        1 => body.extend_from_slice(&chunk[8..]),
                        2 => body.resize(
                            body.len()
                                + u32::from_be_bytes(chunk[8..12].try_into().unwrap()) as usize,
                            0,
                        ),
                        5 | 6 => body = chunk,
                        0x8001 => {
                            return (
                                cookie,
                                u32::from_be_bytes(chunk[..4].try_into().unwrap()),
                                vec![],
                            );
                        }
                        other => panic!("chunk of type {other}"),
                    }
                    if flags & 1 == 1 {
                        return (cookie, 0, body);
                    }
                }
            }
        }
    }

    async fn ask(
        &mut self,
        kind: u16,
        flags: u16,
        offset: u64,
        len: u64,
        payload: &[u8],
    ) -> (u32, Vec<u8>) {
        self.send(0x77, kind, flags, (offset, len), payload).await;
        let read_len = if kind == READ { usize::try_from(len).unwrap() } else { 0 };
        let (cookie, errno, body) = self.reply(read_len).await;
        assert_eq!(cookie, 0x77);
        (errno, body)
    }

    async fn closes_after_the_greeting(mut self) -> bool {
        self.stream.read_exact(&mut [0; 18]).await.is_ok() && self.closes().await
    }

    /// Whether the server closes the connection.
    async fn closes(mut self) -> bool {
        let mut byte = [0];
        matches!(self.stream.read(&mut byte).await, Ok(0) | Err(_))
    }
}

impl Running {
    async fn end(self) {
        self.stop.send(()).unwrap();
        self.server.await.unwrap().unwrap();
        assert!(!self.socket.exists(), "the socket is removed");
    }
}

#[tokio::test]
async fn every_command_in_every_framing() {
    for form in [Form::Simple, Form::Structured, Form::Extended] {
        let device = MemoryDevice::new(SIZE);
        let running = start(vec![("disk", device.clone())], |_| {});
        let mut client = Client::connect(&running, "disk", form).await;
        let data: Vec<u8> = (0..1 << 20).map(|i: u32| (i % 251) as u8).collect();
        assert_eq!(client.ask(WRITE, 1, 512, 1 << 20, &data).await.0, 0);
        assert_eq!(client.ask(READ, 0, 512, 1 << 20, &[]).await, (0, data.clone()), "{form:?}");
        assert_eq!(device.read(512, 1 << 20).await.unwrap().to_vec(), data);
        assert_eq!(client.ask(TRIM, 1, 512, 4096, &[]).await.0, 0);
        assert_eq!(client.ask(ZEROES, 0, 8192, 4096, &[]).await.0, 0);
        assert_eq!(client.ask(ZEROES, 2, 16384, 4096, &[]).await.0, 0);
        for (offset, len) in [(512, 4096), (8192, 4096), (16384, 4096)] {
            assert_eq!(client.ask(READ, 0, offset, len, &[]).await.1, vec![0; 4096]);
        }
        assert_eq!(client.ask(FLUSH, 0, 0, 0, &[]).await.0, 0);
        assert_eq!(client.ask(CACHE, 0, 0, SIZE as u64, &[]).await.0, 0);
        let counters = device.counters();
        let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        assert_eq!((count(&counters.writes), count(&counters.flushes)), (2, 1));
        assert_eq!((count(&counters.discards), count(&counters.write_zeroes)), (1, 1));
        let status = client.ask(STATUS, 0, 0, SIZE as u64, &[]).await;
        match form {
            Form::Simple => assert_eq!(status.0, 22),
            Form::Structured => {
                assert_eq!(status.1, [&[0, 0, 0, 1, 0, 0x40, 0, 0][..], &[0; 4]].concat())
            }
            Form::Extended => assert_eq!(
                status.1,
                [&[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0x40, 0, 0][..], &[0; 8]].concat()
            ),
        }
        // Refused, and the connection continues.
        assert_eq!(client.ask(READ, 0, SIZE as u64, 512, &[]).await.0, 22);
        assert_eq!(client.ask(WRITE, 0, SIZE as u64, 512, &[1; 512]).await.0, 28);
        assert_eq!(client.ask(99, 0, 0, 512, &[]).await.0, 22);
        assert_eq!(client.ask(READ, 0, 0, 512, &[]).await.0, 0);
        client.send(1, DISC, 0, (0, 0), &[]).await;
        assert!(client.closes().await);
        running.end().await;
    }
}

#[tokio::test]
async fn read_only_exports_refuse_and_others_are_apart() {
    let locked = MemoryDevice::with_data(vec![9; SIZE], true);
    let running = start(vec![("a", MemoryDevice::new(SIZE)), ("b", locked)], |_| {});
    let mut a = Client::connect(&running, "a", Form::Structured).await;
    let mut b = Client::connect(&running, "b", Form::Structured).await;
    for (kind, payload) in [(WRITE, &[1; 512][..]), (TRIM, &[]), (ZEROES, &[])] {
        assert_eq!(a.ask(kind, 0, 0, 512, payload).await.0, 0);
        assert_eq!(b.ask(kind, 0, 0, 512, payload).await.0, 1, "EPERM");
    }
    assert_eq!(b.ask(READ, 0, 0, 512, &[]).await.1, vec![9; 512]);
    assert_eq!(a.ask(READ, 0, 0, 512, &[]).await.1, vec![0; 512]);
    running.end().await;
}

#[tokio::test]
async fn requests_run_concurrently_and_are_answered_as_they_end() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |_| {});
    let mut client = Client::connect(&running, "disk", Form::Simple).await;
    client.send(1, WRITE, 0, (4096, 512), &[5; 512]).await;
    device.until_waiting(1).await;
    for cookie in 2..200 {
        client.send(cookie, WRITE, 0, (8192 + cookie * 512, 512), &[6; 512]).await;
    }
    let mut cookies: Vec<u64> = vec![];
    for _ in 2..200 {
        cookies.push(client.reply(0).await.0);
    }
    cookies.sort_unstable();
    assert_eq!(cookies, (2..200).collect::<Vec<_>>(), "all but the one that waits");
    device.permits.add_permits(1);
    assert_eq!(client.reply(0).await, (1, 0, vec![]));
    running.end().await;
}

#[tokio::test]
async fn a_repeated_write_waits_for_the_first_one_on_another_connection() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |_| {});
    let mut first = Client::connect(&running, "disk", Form::Simple).await;
    first.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
    device.until_waiting(1).await;
    let mut second = Client::connect(&running, "disk", Form::Simple).await;
    second.send(2, WRITE, 0, (4096, 512), &[1; 512]).await;
    second.send(3, WRITE, 0, (0, 512), &[3; 512]).await;
    assert_eq!(second.reply(0).await.0, 3, "the other sector does not wait");
    assert_eq!(device.waiting.load(Ordering::SeqCst), 1, "the repeated write has not begun");
    device.permits.add_permits(2);
    assert_eq!(second.reply(0).await, (2, 0, vec![]));
    device.permits.add_permits(1);
    assert_eq!(second.ask(WRITE, 0, 4096, 512, &[4; 512]).await.0, 0);
    assert_eq!(device.inner.read(4096, 512).await.unwrap().to_vec(), vec![4; 512]);
    running.end().await;
}

#[tokio::test]
async fn a_dead_tcp_clients_write_never_changes_what_its_successor_has_read() {
    for sends_fin in [true, false] {
        let device = HeldDevice::new(MemoryDevice::new(SIZE));
        let tcp = ListenOn::Tcp("127.0.0.1:0".parse().unwrap());
        let running = start(vec![("disk", device.clone())], |c| c.listen.push(tcp));
        let stream = Box::new(tokio::net::TcpStream::connect(running.tcp[0]).await.unwrap());
        let mut dead = Client::greeted_on(stream, Form::Simple).await.go("disk").await;
        dead.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
        device.until_waiting(1).await;
        let mut successor = Client::connect(&running, "disk", Form::Simple).await;
        successor.send(2, READ, 0, (4096, 512), &[]).await;
        successor.send(3, READ, 0, (0, 512), &[]).await;
        assert_eq!(successor.reply(512).await.0, 3, "only the overlapping read waits");
        if sends_fin {
            drop(dead);
            wait::until_async("the hang-up", || running.stats.now().connections_open == 1).await;
        }
        device.permits.add_permits(1);
        let content = vec![u8::from(!sends_fin); 512];
        assert_eq!(successor.reply(512).await, (2, 0, content.clone()));
        running.end().await;
        assert_eq!(device.inner.read(4096, 512).await.unwrap().to_vec(), content);
    }
}

/// A server with one thread, so that a test can move its clock, and a client of it over TCP.
async fn start_with_tcp_client(device: &HeldDevice) -> (Running, Client) {
    let running = start(vec![("disk", device.clone())], |config| {
        config.threads = 1;
        config.listen.push(ListenOn::Tcp("127.0.0.1:0".parse().unwrap()));
    });
    let stream = Box::new(tokio::net::TcpStream::connect(running.tcp[0]).await.unwrap());
    stream.set_nodelay(true).unwrap();
    (running, Client::greeted_on(stream, Form::Structured).await.go("disk").await)
}

/// The client stays silent, as if its host had died. Nine shares are all that it can get.
#[tokio::test]
async fn a_dead_tcp_clients_unread_write_runs_before_its_successors() {
    for shares in [1, 9] {
        let device = HeldDevice::new(MemoryDevice::new(SIZE));
        let (running, mut dead) = start_with_tcp_client(&device).await;
        let count = shares * NBD_CONNECTION_REQUESTS_MAX;
        let taken = async |count: usize| {
            wait::until_async("the requests", || running.stats.now().in_flight >= count as u64)
                .await;
        };
        dead.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
        let fill = async {
            for _ in 2..count {
                dead.send(1, READ, 0, (4096, 512), &[]).await;
            }
            taken(count - 1).await;
        };
        device.fast_forward(fill).await;
        // One packet holds the last request that fits, and the write.
        let (near, mut far) = tokio::io::duplex(4096);
        let mut encoder = Client { stream: Box::new(near), form: dead.form };
        encoder.send(1, READ, 0, (4096, 512), &[]).await;
        encoder.send(2, WRITE, 0, (8192, 512), &[2; 512]).await;
        drop(encoder);
        tokio::io::copy(&mut far, &mut dead.stream).await.unwrap();
        taken(count).await;
        let mut successor = Client::connect(&running, "disk", Form::Simple).await;
        successor.send(3, WRITE, 0, (8192, 512), &[3; 512]).await;
        for _ in 0..30 {
            device.advance_server_clock(Duration::from_secs(1)).await;
        }
        device.permits.add_permits(1);
        let replies = async {
            for _ in 0..=count {
                assert_eq!(dead.reply(0).await.1, 0, "it may be alive, so it gets no error");
            }
            successor.reply(0).await
        };
        assert_eq!(device.fast_forward(replies).await, (3, 0, vec![]));
        assert_eq!(device.inner.read(8192, 512).await.unwrap().to_vec(), [3; 512]);
    }
}

/// The hang-up arrives only after the server has read the write, as if it was stuck behind it.
#[tokio::test]
async fn an_unread_write_undoes_nothing_of_an_open_connection_unless_its_client_lives() {
    for lives in [false, true] {
        let device = HeldDevice::new(MemoryDevice::new(SIZE));
        let (running, mut first) = start_with_tcp_client(&device).await;
        let mut other = Client::connect(&running, "disk", Form::Simple).await;
        other.ask(READ, 0, 0, 512, &[]).await;
        let count = NBD_CONNECTION_REQUESTS_MAX as u64;
        first.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
        for _ in 1..count {
            first.send(1, READ, 0, (4096, 512), &[]).await;
        }
        first.send(2, WRITE, 0, (8192, 512), &[2; 512]).await;
        let in_flight = || running.stats.now().in_flight;
        wait::until_async("a full connection", || in_flight() >= count).await;
        assert_eq!(other.ask(WRITE, 0, 8192, 512, &[3; 512]).await.0, 0);
        let content = async || device.inner.read(8192, 512).await.unwrap().to_vec()[0];
        while in_flight() == count && content().await == 3 {
            device.advance_server_clock(Duration::from_millis(100)).await;
        }
        if lives {
            assert_eq!(device.fast_forward(first.reply(0)).await, (2, 0, vec![]));
        }
        drop(first);
        device.permits.add_permits(1);
        wait::until_async("its end", || in_flight() == 0).await;
        assert_eq!(content().await, if lives { 2 } else { 3 });
    }
}

#[tokio::test]
async fn a_hang_up_cancels_waiting_writes_before_a_successor_reads() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |_| {});
    let mut dead = Client::connect(&running, "disk", Form::Simple).await;
    for _ in 0..NBD_CONNECTION_REQUESTS_MAX {
        dead.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
    }
    device.until_waiting(1).await;
    // By the end of this, the server has seen the full connection alive.
    Client::connect(&running, "disk", Form::Simple).await.ask(FLUSH, 0, 0, 0, &[]).await;
    drop(dead);
    let mut successor = Client::connect(&running, "disk", Form::Simple).await;
    assert_eq!(successor.ask(READ, 0, 4096, 512, &[]).await, (0, vec![0; 512]));
    device.permits.add_permits(NBD_CONNECTION_REQUESTS_MAX);
    drop(successor);
    running.end().await;
    assert_eq!(device.inner.read(4096, 512).await.unwrap().to_vec(), [0; 512]);
}

#[tokio::test]
async fn a_client_that_takes_no_replies_does_not_keep_new_ones_out() {
    let device = HeldDevice::new(MemoryDevice::with_data(vec![7; SIZE], false));
    let (running, mut frozen) = start_with_tcp_client(&device).await;
    for _ in 0..40 {
        frozen.send(1, READ, 0, (0, SIZE as u64), &[]).await;
    }
    frozen.reply(SIZE).await;
    let mut next = Client::connect(&running, "disk", Form::Simple).await;
    assert_eq!(device.fast_forward(next.ask(READ, 0, 0, 512, &[])).await, (0, vec![7; 512]));
}

#[tokio::test]
async fn no_reply_follows_one_that_was_cut_short() {
    let device = HeldDevice::new(MemoryDevice::with_data(vec![7; SIZE], false));
    let (running, mut frozen) = start_with_tcp_client(&device).await;
    let cookie = u64::from_be_bytes(*b"LATEWRIT");
    frozen.send(cookie, WRITE, 0, (4096, 512), &[7; 512]).await;
    let len = SIZE - 8192;
    for _ in 0..40 {
        frozen.send(1, READ, 0, (8192, len as u64), &[]).await;
    }
    frozen.reply(len).await;
    let mut next = Client::connect(&running, "disk", Form::Simple).await;
    device.fast_forward(next.ask(READ, 0, 0, 512, &[])).await;
    device.permits.add_permits(1);
    let mut rest = vec![];
    // The connection may end with a reset.
    let _ = device.fast_forward(frozen.stream.read_to_end(&mut rest)).await;
    assert!(!rest.windows(8).any(|bytes| bytes == cookie.to_be_bytes()));
}

#[tokio::test]
async fn a_write_that_waits_after_disc_does_not_keep_new_clients_out() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let (running, mut left) = start_with_tcp_client(&device).await;
    left.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
    device.until_waiting(1).await;
    left.send(2, DISC, 0, (0, 0), &[]).await;
    drop(left);
    let mut next = Client::connect(&running, "disk", Form::Simple).await;
    assert_eq!(device.fast_forward(next.ask(TRIM, 0, 0, 512, &[])).await.0, 0);
    device.permits.add_permits(1);
    assert_eq!(next.ask(READ, 0, 4096, 512, &[]).await, (0, vec![1; 512]));
}

#[tokio::test]
async fn reads_and_discards_pass_more_waiting_writes_than_a_connections_own_limit() {
    for (count, len) in [(600, 512), (70, 1 << 20)] {
        let device = HeldDevice::new(MemoryDevice::new(SIZE));
        let running = start(vec![("disk", device.clone())], |c| c.threads = 1);
        let mut client = Client::connect(&running, "disk", Form::Simple).await;
        let io = async {
            for _ in 0..count {
                client.send(1, WRITE, 0, (4096, len as u64), &vec![1; len]).await;
            }
            assert_eq!(client.ask(READ, 0, 0, 512, &[]).await, (0, vec![0; 512]));
            assert_eq!(client.ask(TRIM, 0, 0, 512, &[]).await.0, 0);
        };
        device.fast_forward(io).await;
    }
}

/// The kernel's client reconnects after every timeout for as long as the pool is full.
#[tokio::test]
async fn the_waiting_writes_of_clients_that_hung_up_do_not_pile_up() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |_| {});
    for round in 1..=5 {
        let mut client = Client::connect(&running, "disk", Form::Simple).await;
        client.send(1, WRITE, 0, (4096, 512), &[1; 512]).await;
        // It overlaps the write of the round before, so it starts only when that has ended.
        device.until_waiting(round).await;
    }
    running.end().await;
}

/// The kernel's client does this when an answer takes too long: it shuts the socket in both
/// directions, which looks the same as a close, repeats on another one, and then writes something
/// newer to the same place. The server has not read the old request yet: as many as it takes are in
/// flight.
#[tokio::test]
async fn what_a_cut_connection_left_unread_is_never_carried_out() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |c| c.connections_max = 2);
    let mut first = Client::connect(&running, "disk", Form::Simple).await;
    for cookie in 0..NBD_CONNECTION_REQUESTS_MAX as u64 {
        first.send(cookie, WRITE, 0, (4096, 512), &[1; 512]).await;
    }
    first.send(1000, WRITE, 0, (8192, 512), &[0xbb; 512]).await;
    device.until_waiting(1).await;
    drop(first);
    let mut second = Client::connect(&running, "disk", Form::Simple).await;
    assert_eq!(second.ask(WRITE, 0, 8192, 512, &[0xbb; 512]).await.0, 0);
    assert_eq!(second.ask(WRITE, 0, 8192, 512, &[0xcc; 512]).await.0, 0);
    // The device still holds the old requests. The server cancels them and lets a third client in.
    loop {
        let mut third = UnixStream::connect(&running.socket).await.unwrap();
        if third.read_exact(&mut [0; 18]).await.is_ok() {
            break;
        }
    }
    running.end().await;
    assert_eq!(device.inner.read(8192, 512).await.unwrap().to_vec(), vec![0xcc; 512]);
    assert_eq!(
        device.inner.read(4096, 512).await.unwrap().to_vec(),
        vec![0; 512],
        "what was taken is cancelled"
    );
}

/// What the kernel gets: our own handshake with our own server, and a socket that is as it was.
#[tokio::test(flavor = "multi_thread")]
async fn the_kernels_connections_are_negotiated() {
    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |_| {});
    let socket = running.socket.clone();
    let talk = tokio::task::spawn_blocking(move || {
        use std::io::{Read, Write};
        let limit = wait::WATCHDOG;
        let refused = ogee_nbd::client::connect(&socket, "other", limit).unwrap_err();
        assert!(matches!(refused, ClientError::Refused { reply: 0x8000_0006, .. }), "{refused:?}");
        let (mut stream, negotiated) = ogee_nbd::client::connect(&socket, "disk", limit).unwrap();
        assert_eq!(negotiated.size_bytes, SIZE as u64);
        let wanted = transmission_flag::CAN_MULTI_CONN
            | transmission_flag::SEND_FLUSH
            | transmission_flag::SEND_TRIM;
        assert_eq!(negotiated.flags & wanted, wanted);
        assert_eq!(
            (stream.read_timeout().unwrap(), ogee_nbd::kernel::is_taken(&stream).unwrap()),
            (None, false)
        );
        let request = [
            &0x2560_9513_u32.to_be_bytes()[..],
            &[0; 4],
            &7_u64.to_be_bytes(),
            &[0; 8],
            &512_u32.to_be_bytes(),
        ];
        stream.write_all(&request.concat()).unwrap();
        let mut reply = [0xff; 16 + 512];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(
            reply[..16],
            [&0x6744_6698_u32.to_be_bytes()[..], &[0; 4], &7_u64.to_be_bytes()].concat()
        );
        assert_eq!(reply[16..], [0; 512]);
    });
    talk.await.unwrap();
    running.end().await;
}

#[tokio::test]
async fn half_a_close_and_a_goodbye_lose_nothing() {
    let device = MemoryDevice::new(SIZE);
    let running = start(vec![("disk", device.clone())], |_| {});
    let mut half = Client::connect(&running, "disk", Form::Simple).await;
    half.send(7, WRITE, 0, (512, 512), &[7; 512]).await;
    half.stream.shutdown().await.unwrap();
    assert_eq!(half.reply(0).await, (7, 0, vec![]));
    let mut polite = Client::connect(&running, "disk", Form::Simple).await;
    polite.send(8, WRITE, 0, (1024, 512), &[8; 512]).await;
    polite.send(9, DISC, 0, (0, 0), &[]).await;
    drop(polite);
    let watchdog = wait::Watchdog::new("the write");
    while device.read(1024, 512).await.unwrap().to_vec() != vec![8; 512] {
        watchdog.check().unwrap();
        tokio::task::yield_now().await;
    }
    running.end().await;
}

#[tokio::test]
async fn a_stop_answers_what_was_taken() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |_| {});
    let mut client = Client::connect(&running, "disk", Form::Simple).await;
    client.send(1, WRITE, 0, (4096, 512), &[5; 512]).await;
    device.until_waiting(1).await;
    running.stop.send(()).unwrap();
    let watchdog = wait::Watchdog::new("the listener to close");
    while UnixStream::connect(&running.socket).await.is_ok() {
        watchdog.check().unwrap();
        tokio::task::yield_now().await;
    }
    device.permits.add_permits(1);
    assert_eq!(client.reply(0).await, (1, 0, vec![]));
    assert!(client.closes().await);
    running.server.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_stop_has_an_end() {
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running =
        start(vec![("disk", device.clone())], |c| c.drain_timeout = Duration::from_millis(50));
    let mut client = Client::connect(&running, "disk", Form::Simple).await;
    client.send(1, WRITE, 0, (4096, 512), &[5; 512]).await;
    device.until_waiting(1).await;
    running.stop.send(()).unwrap();
    let ended = running.server.await.unwrap();
    assert!(matches!(ended, Err(ServeError::NotDrained { connections: 1, .. })), "{ended:?}");
}

#[tokio::test]
async fn broken_clients_end_alone() {
    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |_| ());
    let mut good = Client::connect(&running, "disk", Form::Structured).await;
    // Wrong magic, a payload that is too long, half a message.
    let mut wrong = Client::connect(&running, "disk", Form::Simple).await;
    wrong.stream.write_all(&[0xee; 64]).await.unwrap();
    assert!(wrong.closes().await);
    let mut long = Client::connect(&running, "disk", Form::Simple).await;
    long.send(1, WRITE, 0, (0, 1 << 31), &[]).await;
    assert!(long.closes().await);
    let mut half = Client::connect(&running, "disk", Form::Simple).await;
    half.send(1, WRITE, 0, (0, 512), &[1; 100]).await;
    drop(half);
    assert_eq!(good.ask(READ, 0, 0, 512, &[]).await, (0, vec![0; 512]));
    running.end().await;
}

#[tokio::test]
async fn a_reset_is_a_failure_only_in_the_middle_of_a_request() {
    for is_mid_request in [false, true] {
        let running = start(vec![("disk", MemoryDevice::new(SIZE))], |_| {});
        let mut client = Client::connect(&running, "disk", Form::Simple).await;
        // The rest of this reply stays unread, so the close resets the connection.
        client.send(1, FLUSH, 0, (0, 0), &[]).await;
        client.stream.read_u8().await.unwrap();
        if is_mid_request {
            client.send(2, WRITE, 0, (0, 512), &[1; 100]).await;
        }
        drop(client);
        let watchdog = wait::Watchdog::new("the connection to close");
        while running.stats.now().connections_open > 0 {
            watchdog.check().unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(running.stats.now().failed(Stage::Transmission), u64::from(is_mid_request));
        running.end().await;
    }
}

#[tokio::test]
async fn connections_are_bounded() {
    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |c| c.connections_max = 1);
    let mut good = Client::connect(&running, "disk", Form::Simple).await;
    let refused = UnixStream::connect(&running.socket).await.unwrap();
    assert!(Client { stream: Box::new(refused), form: Form::Simple }.closes().await);
    good.send(1, DISC, 0, (0, 0), &[]).await;
    assert!(good.closes().await);
    // The place is free as soon as the first has ended.
    loop {
        let mut again = UnixStream::connect(&running.socket).await.unwrap();
        if again.read_exact(&mut [0; 18]).await.is_ok() {
            break;
        }
    }
    running.end().await;
}

#[tokio::test]
async fn silent_clients_take_no_connection_and_replace_only_each_other() {
    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |c| {
        c.connections_max = 3;
        c.listen.push(ListenOn::Tcp("127.0.0.1:0".parse().unwrap()));
    });
    let early = Client::connect(&running, "disk", Form::Simple).await;
    let elsewhere = tokio::net::TcpStream::connect(running.tcp[0]).await.unwrap();
    let slow = Client::greeted_on(Box::new(elsewhere), Form::Simple).await;
    let mut silent = vec![];
    for _ in 0..300 {
        silent.push(Client::greeted(&running, Form::Simple).await);
    }
    assert!(wait::watched("the end of the oldest", silent.remove(0).closes()).await);
    let late = Client::connect(&running, "disk", Form::Simple).await;
    let mut served = [early, slow.go("disk").await, late];
    for client in &mut served {
        assert_eq!(client.ask(READ, 0, 0, 512, &[]).await.0, 0);
    }
    let mut fourth = silent.pop().unwrap();
    fourth.stream.write_all(b"IHAVEOPT\0\0\0\x01\0\0\0\x04disk").await.unwrap();
    assert!(fourth.stream.read_u8().await.is_err(), "the limit holds");
    drop(served);
    running.end().await;
}

#[tokio::test]
async fn a_silent_client_cannot_prevent_a_freeze() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let listen = vec![ListenOn::Unix { path: path.clone(), mode: None, group: None }];
    let config =
        NbdConfig { threads: 1, handshake_timeout: Duration::MAX, ..NbdConfig::new(listen) };
    let listening = NbdListening::open(&[""], config).unwrap();
    let freezer = listening.freezer();
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let (name, description, changed_since) = Default::default();
    let export = Export { name, description, device: device.clone(), changed_since };
    tokio::spawn(listening.serve(vec![export]).unwrap().run(std::future::pending()));
    let mut silent = UnixStream::connect(&path).await.unwrap();
    silent.read_u8().await.unwrap();
    let (frozen, _thaw) = device.fast_forward(freezer.freeze()).await.unwrap().unwrap();
    assert!(frozen.clients.is_empty());
}

#[tokio::test]
async fn bad_configurations_are_named() {
    let device = || Export {
        name: "x".to_owned(),
        description: String::new(),
        device: MemoryDevice::new(SIZE),
        changed_since: vec![],
    };
    let bind =
        |exports: Vec<Export<MemoryDevice>>, config| NbdServer::bind(exports, config).map(drop);
    let tcp = || NbdConfig::new(vec![ListenOn::Tcp("127.0.0.1:0".parse().unwrap())]);
    assert!(matches!(bind(vec![], tcp()), Err(ServeError::ExportCount { count: 0 })));
    assert!(matches!(bind(vec![device(), device()], tcp()), Err(ServeError::ExportTwice { .. })));
    let long = Export { name: "x".repeat(4097), ..device() };
    assert!(matches!(bind(vec![long], tcp()), Err(ServeError::ExportName { len: 4097 })));
    assert!(matches!(
        bind(vec![device()], NbdConfig { threads: 0, ..tcp() }),
        Err(ServeError::Threads { .. })
    ));
    let position = SnapshotPosition { layer: LayerId(1), seq: VolumeSeq(1) };
    let of = |names: &[String]| Export {
        changed_since: names.iter().map(|n| (n.clone(), position)).collect(),
        ..device()
    };
    let many: Vec<String> = (0..64).map(|i| format!("qemu:dirty-bitmap:{i}")).collect();
    let twice = vec![many[0].clone(), many[0].clone()];
    for bad in [
        many.clone(),
        twice,
        vec!["base:allocation".to_owned()],
        vec![format!("qemu:{}", "x".repeat(4092))],
    ] {
        assert!(
            matches!(bind(vec![of(&bad)], tcp()), Err(ServeError::Contexts { .. })),
            "{}",
            bad.len()
        );
    }
    assert!(bind(vec![of(&many[..63])], tcp()).is_ok());
    let none = NbdConfig { connections_max: 0, ..tcp() };
    assert!(matches!(bind(vec![device()], none), Err(ServeError::Connections { .. })));
    let inherited = bind(vec![device()], NbdConfig::new(vec![ListenOn::Inherited]));
    assert!(
        matches!(inherited, Err(ServeError::Listen(ListenError::NothingInherited))),
        "{inherited:?}"
    );
    let taken = NbdServer::bind(vec![device()], tcp()).unwrap();
    let again = NbdConfig::new(vec![ListenOn::Tcp(taken.tcp_addrs()[0])]);
    assert!(matches!(
        bind(vec![device()], again),
        Err(ServeError::Listen(ListenError::Tcp { .. }))
    ));
}

#[tokio::test]
async fn tcp_clients_are_served_with_keepalive() {
    let export = Export {
        name: "x".to_owned(),
        description: String::new(),
        device: MemoryDevice::new(SIZE),
        changed_since: vec![],
    };
    let config = NbdConfig::new(vec![ListenOn::Tcp("127.0.0.1:0".parse().unwrap())]);
    let server = NbdServer::bind(vec![export], config).unwrap();
    let addr = server.tcp_addrs()[0];
    let (stop, stopped) = oneshot::channel::<()>();
    let server = tokio::spawn(server.run(async {
        let _ = stopped.await;
    }));
    let mut client = tokio::net::TcpStream::connect(addr).await.unwrap();
    let mut greeting = [0; 18];
    client.read_exact(&mut greeting).await.unwrap();
    assert_eq!(&greeting[..16], b"NBDMAGICIHAVEOPT");
    // The kernel shows the timer of the server's side: 02 is keepalive (proc_net_tcp).
    // The crate procfs leaves that column out.
    let ports =
        format!(":{:04X} 0100007F:{:04X} 01 ", addr.port(), client.local_addr().unwrap().port());
    // Until the greeting is acknowledged, it shows the retransmission timer instead.
    wait::until_async("the keepalive timer", || {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let line = table.lines().find(|line| line.contains(&ports));
        line.and_then(|line| line.split_whitespace().nth(5)).is_some_and(|t| t.starts_with("02:"))
    })
    .await;
    stop.send(()).unwrap();
    server.await.unwrap().unwrap();
}

impl Client {
    /// Begins TLS; `Err` if the server does not let the client in, which it sees when it reads.
    async fn start_tls(mut self, client: &Arc<rustls::ClientConfig>) -> std::io::Result<Self> {
        self.option(5, &[]).await;
        let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
        let stream =
            tokio_rustls::TlsConnector::from(client.clone()).connect(name, self.stream).await?;
        Ok(Self { stream: Box::new(stream), form: self.form })
    }
}

/// A server that wants TLS with a certificate.
fn start_tls_server<D: BlockDevice>(device: D, authority: &Authority, mode: TlsMode) -> Running {
    let certificates = Arc::new(authority.server(ClientProof::Certificate));
    start(vec![("disk", device)], |c| c.tls = Some(NbdTls { certificates, mode }))
}

#[tokio::test]
async fn under_tls_every_framing_works_and_long_requests_are_whole() {
    let authority = Authority::new();
    let tls = authority.client();
    for form in [Form::Simple, Form::Structured, Form::Extended] {
        let device = MemoryDevice::new(64 << 20);
        let running = start_tls_server(device.clone(), &authority, TlsMode::Required);
        let client = Client::greeted(&running, form).await.start_tls(&tls).await.unwrap();
        let mut client = client.go("disk").await;
        let long = 32 << 20;
        let data: Vec<u8> = (0..long).map(|i: u32| (i % 249) as u8).collect();
        assert_eq!(client.ask(WRITE, 1, 4096, u64::from(long), &data).await.0, 0);
        assert_eq!(
            client.ask(READ, 0, 4096, u64::from(long), &[]).await,
            (0, data.clone()),
            "{form:?}"
        );
        assert_eq!(device.read(4096, long).await.unwrap().to_vec(), data);
        // Many at once, in both directions.
        for cookie in 0..100 {
            client
                .send(
                    cookie,
                    WRITE,
                    0,
                    (4096 * cookie, 4096),
                    &[u8::try_from(cookie).unwrap(); 4096],
                )
                .await;
        }
        for _ in 0..100 {
            assert_eq!(client.reply(0).await.1, 0);
        }
        assert_eq!(client.ask(READ, 0, 99 * 4096, 4096, &[]).await.1, vec![99; 4096]);
        assert_eq!(client.ask(FLUSH, 0, 0, 0, &[]).await.0, 0);
        client.send(1, DISC, 0, (0, 0), &[]).await;
        let mut rest = vec![];
        assert_eq!(
            client.stream.read_to_end(&mut rest).await.unwrap(),
            0,
            "closed with the alert that says so"
        );
        running.end().await;
    }
}

#[tokio::test]
async fn who_has_no_certificate_of_the_authority_is_refused_alone() {
    let authority = Authority::new();
    let running = start_tls_server(MemoryDevice::new(SIZE), &authority, TlsMode::Required);
    let good = Client::greeted(&running, Form::Structured)
        .await
        .start_tls(&authority.client())
        .await
        .unwrap();
    let mut good = good.go("disk").await;
    for outsider in [authority.client_without_certificate(), Authority::new().client_of(&authority)]
    {
        // TLS 1.3: the client is done before the server has looked at its certificate.
        let refused = match Client::greeted(&running, Form::Simple).await.start_tls(&outsider).await
        {
            Ok(mut client) => client.stream.read_u8().await.unwrap_err(),
            Err(error) => error,
        };
        let text = refused.to_string();
        assert!(
            text.contains("CertificateRequired")
                || text.contains("UnknownCA")
                || text.contains("DecryptError"),
            "{text}"
        );
        assert_eq!(good.ask(READ, 0, 0, 512, &[]).await, (0, vec![0; 512]));
    }
    // In the clear instead of TLS, and in the clear behind STARTTLS.
    let mut clear = Client::greeted(&running, Form::Simple).await;
    clear.option(5, &[]).await;
    clear.stream.write_all(b"IHAVEOPT\0\0\0\x03\0\0\0\0").await.unwrap();
    let mut rest = vec![];
    // Either an alert or a reset; nothing of NBD.
    let _ = clear.stream.read_to_end(&mut rest).await;
    assert!(!rest.windows(4).any(|window| window == b"disk"), "{rest:02x?}");
    let mut injected = Client::greeted(&running, Form::Simple).await;
    injected
        .stream
        .write_all(b"IHAVEOPT\0\0\0\x05\0\0\0\0IHAVEOPT\0\0\0\x03\0\0\0\0")
        .await
        .unwrap();
    let mut rest = vec![];
    // The option behind STARTTLS breaks the protocol or, if it was read later, the TLS handshake;
    // it is never answered.
    let _ = injected.stream.read_to_end(&mut rest).await;
    assert!(!rest.windows(4).any(|window| window == b"disk"), "{rest:02x?}");
    assert_eq!(good.ask(READ, 0, 0, 512, &[]).await, (0, vec![0; 512]));
    running.end().await;
}

#[tokio::test]
async fn tls_is_demanded_where_the_mode_says_so() {
    let authority = Authority::new();
    let tls = authority.client();
    // The socket is a UNIX socket.
    for (mode, is_demanded) in
        [(TlsMode::Required, true), (TlsMode::RequiredOnTcp, false), (TlsMode::Allowed, false)]
    {
        let running = start_tls_server(MemoryDevice::new(SIZE), &authority, mode);
        let mut client = Client::greeted(&running, Form::Simple).await;
        client.stream.write_all(b"IHAVEOPT\0\0\0\x03\0\0\0\0").await.unwrap();
        let mut head = [0; 16];
        client.stream.read_exact(&mut head).await.unwrap();
        let kind = u32::from_be_bytes(head[12..].try_into().unwrap());
        assert_eq!(kind, if is_demanded { 0x8000_0005 } else { 2 }, "{mode:?}");
        let client = Client::greeted(&running, Form::Simple).await.start_tls(&tls).await.unwrap();
        assert_eq!(client.go("disk").await.ask(READ, 0, 0, 512, &[]).await.0, 0);
        running.end().await;
    }
    let certificates = Arc::new(authority.server(ClientProof::Nothing));
    let anonymous = NbdTls { certificates, mode: TlsMode::Required };
    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |c| c.tls = Some(anonymous));
    let outsider = authority.client_without_certificate();
    let client = Client::greeted(&running, Form::Simple).await.start_tls(&outsider).await.unwrap();
    assert_eq!(client.go("disk").await.ask(READ, 0, 0, 512, &[]).await.0, 0);
    running.end().await;
}

#[tokio::test]
async fn the_handshake_timeout_closes_silent_clients_at_every_stage_and_no_others() {
    const TIMEOUT: Duration = Duration::from_secs(3600);
    let authority = Authority::new();
    let tls = authority.client();
    let certificates = Arc::new(authority.server(ClientProof::Certificate));
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start(vec![("disk", device.clone())], |c| {
        c.tls = Some(NbdTls { certificates, mode: TlsMode::Required });
        c.threads = 1;
        c.handshake_timeout = TIMEOUT;
    });
    let greeted = || Client::greeted(&running, Form::Simple);
    let in_the_clear = greeted().await;
    let mut before_tls = greeted().await;
    before_tls.option(5, &[]).await;
    let under_tls = greeted().await.start_tls(&tls).await.unwrap();
    let mut good = greeted().await.start_tls(&tls).await.unwrap().go("disk").await;
    device.advance_server_clock(TIMEOUT).await;
    for silent in [in_the_clear, before_tls, under_tls] {
        assert!(wait::watched("the end of a silent client", silent.closes()).await);
    }
    assert_eq!(good.ask(READ, 0, 0, 512, &[]).await, (0, vec![0; 512]));
    drop(good);
    running.end().await;
}

#[tokio::test]
async fn a_stop_under_tls_answers_what_was_taken() {
    let authority = Authority::new();
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start_tls_server(device.clone(), &authority, TlsMode::Required);
    let client =
        Client::greeted(&running, Form::Simple).await.start_tls(&authority.client()).await.unwrap();
    let mut client = client.go("disk").await;
    client.send(1, WRITE, 0, (4096, 512), &[5; 512]).await;
    device.until_waiting(1).await;
    running.stop.send(()).unwrap();
    let watchdog = wait::Watchdog::new("the listener to close");
    while UnixStream::connect(&running.socket).await.is_ok() {
        watchdog.check().unwrap();
        tokio::task::yield_now().await;
    }
    device.permits.add_permits(1);
    assert_eq!(client.reply(0).await, (1, 0, vec![]));
    assert!(client.closes().await);
    running.server.await.unwrap().unwrap();
}

#[tokio::test]
async fn what_is_done_is_counted() {
    let authority = Authority::new();
    let device = HeldDevice::new(MemoryDevice::new(SIZE));
    let running = start_tls_server(device.clone(), &authority, TlsMode::Allowed);
    let stats = running.stats.clone();
    let mut client = Client::connect(&running, "disk", Form::Structured).await;
    for (kind, len, payload) in [
        (READ, 4096, vec![]),
        (WRITE, 8192, vec![1; 8192]),
        (FLUSH, 0, vec![]),
        (TRIM, 512, vec![]),
        (ZEROES, 1024, vec![]),
    ] {
        assert_eq!(client.ask(kind, 0, 0, len, &payload).await.0, 0);
    }
    assert_eq!(client.ask(CACHE, 0, 0, 2048, &[]).await.0, 0);
    assert_eq!(client.ask(STATUS, 0, 0, 4096, &[]).await.0, 0);
    // Refused.
    assert_eq!(client.ask(READ, 0, SIZE as u64, 512, &[]).await.0, 22);
    assert_eq!(client.ask(99, 0, 0, 512, &[]).await.0, 22);
    client.send(1, WRITE, 0, (4096, 512), &[5; 512]).await;
    device.until_waiting(1).await;
    assert_eq!(stats.now().in_flight, 1);
    device.permits.add_permits(1);
    assert_eq!(client.reply(0).await, (1, 0, vec![]));
    let now = stats.now();
    assert_eq!(now.in_flight, 0);
    for (kind, requests, errors, bytes) in [
        (CommandKind::Read, 2, 1, 4096),
        (CommandKind::Write, 2, 0, 8192 + 512),
        (CommandKind::Flush, 1, 0, 0),
        (CommandKind::Trim, 1, 0, 512),
        (CommandKind::WriteZeroes, 1, 0, 1024),
        (CommandKind::Cache, 1, 0, 2048),
        (CommandKind::BlockStatus, 1, 0, 4096),
        (CommandKind::Other, 1, 1, 0),
    ] {
        let figures = now.of(kind);
        assert_eq!(
            figures,
            CommandTotals { requests, errors, bytes, microseconds: figures.microseconds },
            "{kind:?}"
        );
    }
    assert!(now.of(CommandKind::Write).microseconds > 0, "one has waited");

    // Failed, each at another stage; the first is still there.
    let mut flags = UnixStream::connect(&running.socket).await.unwrap();
    flags.write_u32(4).await.unwrap();
    assert!(
        Client { stream: Box::new(flags), form: Form::Simple }.closes_after_the_greeting().await
    );
    let mut clear = Client::greeted(&running, Form::Simple).await;
    clear.option(5, &[]).await;
    clear.stream.write_all(&[0x77; 64]).await.unwrap();
    let _ = clear.stream.read_to_end(&mut vec![]).await;
    let mut wrong = Client::connect(&running, "disk", Form::Simple).await;
    wrong.stream.write_all(&[0xee; 64]).await.unwrap();
    assert!(wrong.closes().await);
    let tls =
        Client::greeted(&running, Form::Simple).await.start_tls(&authority.client()).await.unwrap();
    drop(tls.go("disk").await);
    wait::until_async("the other connections end", || stats.now().connections_open == 1).await;
    let now = stats.now();
    assert_eq!(
        (now.connections, now.connections_open, now.connections_refused, now.tls_connections),
        (5, 1, 0, 1)
    );
    for stage in Stage::ALL {
        assert_eq!(now.failed(stage), 1, "{}", stage.name());
    }
    running.end().await;

    let running = start(vec![("disk", MemoryDevice::new(SIZE))], |c| c.connections_max = 1);
    let _only = Client::connect(&running, "disk", Form::Simple).await;
    let refused = UnixStream::connect(&running.socket).await.unwrap();
    assert!(Client { stream: Box::new(refused), form: Form::Simple }.closes().await);
    assert_eq!(running.stats.now().connections_refused, 1);
    running.end().await;
}

/// At the freeze, a write hangs, a reply is half sent and a request is half received.
#[tokio::test]
async fn a_frozen_connection_goes_on_after_a_thaw_or_in_another_server() {
    fn run(
        listening: NbdListening,
        device: impl BlockDevice,
    ) -> JoinHandle<Result<(), ServeError>> {
        let export = Export {
            name: String::new(),
            description: String::new(),
            device,
            changed_since: vec![],
        };
        tokio::spawn(listening.serve(vec![export]).unwrap().run(std::future::pending()))
    }
    for (form, thaws) in [(Form::Simple, false), (Form::Extended, false), (Form::Simple, true)] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let config =
            NbdConfig::new(vec![ListenOn::Unix { path: path.clone(), mode: None, group: None }]);
        let memory = MemoryDevice::with_data(vec![7; SIZE], false);
        let held = HeldDevice::new(memory.clone());
        let listening = NbdListening::open(&[""], config.clone()).unwrap();
        let freezer = listening.freezer();
        let old = run(listening, held.clone());
        let stream = Box::new(UnixStream::connect(&path).await.unwrap());
        let mut client = Client::greeted_on(stream, form).await.go("").await;
        client.send(1, READ, 0, (1 << 20, 3 << 20), &[]).await;
        client.send(2, WRITE, 0, (4096, 1024), &[2; 1024]).await;
        client.send(3, WRITE, 0, (4608, 512), &[3; 100]).await;
        held.until_waiting(1).await;
        let (frozen, guard) = freezer.freeze().await.unwrap().unwrap();
        assert!(!frozen.clients[0].output.is_empty());
        client.stream.write_all(&[3; 412]).await.unwrap();
        if thaws {
            held.permits.add_permits(1);
        } else {
            old.abort();
            assert!(old.await.is_err());
            run(NbdListening::inherit(config, frozen).unwrap(), memory);
        }
        drop(guard);
        let replies = async {
            assert!(client.reply(3 << 20).await == (1, 0, vec![7; 3 << 20]));
            assert_eq!(client.reply(0).await, (2, 0, vec![]));
            assert_eq!(client.reply(0).await, (3, 0, vec![]));
            client.send(4, READ, 0, (4096, 1024), &[]).await;
            assert_eq!(client.reply(1024).await, (4, 0, [[2; 512], [3; 512]].concat()));
        };
        wait::watched("the replies", replies).await;
    }
}
