//! A target with one subsystem, whose device can hold and fail writes.

use bytes::Bytes;
use ogee_client::{
    AnyDevice, BlockDevice, DeviceInfo, IoError, IoErrorKind, IoFuture, MemoryDevice, ReadData,
};
use ogee_nvme::{AllowedHost, SizeCheck, Subsystem, SubsystemConfig, Target, TargetConfig};
use ogee_test_initiator::pdu::Pdu;
use ogee_test_initiator::{Command, Controller, Digests, HostConfig, Portal, Socket, u16_at};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

pub(crate) const SUBSYSTEM: &str = "nqn.2026-01.test:disk";
pub(crate) const HOST: &str = "nqn.2026-01.test:host";
pub(crate) const OTHER_HOST: &str = "nqn.2026-01.test:other";
pub(crate) const SIZE_BYTES: usize = 4 << 20;

#[derive(Clone)]
pub(crate) struct TestDevice {
    pub(crate) memory: MemoryDevice,
    /// Each write has a receiver, and waits while this is true.
    pub(crate) hold: watch::Sender<bool>,
    pub(crate) write_error: Arc<Mutex<Option<IoErrorKind>>>,
    /// Writes take a turn for each 256 KiB, and each turn needs this long.
    pub(crate) write_seconds: Arc<tokio::sync::Mutex<u64>>,
}

impl BlockDevice for TestDevice {
    fn info(&self) -> DeviceInfo {
        self.memory.info()
    }

    fn for_thread(&self) -> Self {
        self.clone()
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        self.memory.read(offset, len)
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.hold.subscribe().wait_for(|is_held| !is_held).await.unwrap();
            if let Some(kind) = *self.write_error.lock() {
                return Err(IoError { kind, verb: "write", offset, len: 0, source: None });
            }
            for _ in data.chunks(256 << 10) {
                let turn = self.write_seconds.lock().await;
                if *turn > 0 {
                    pass(*turn).await;
                }
            }
            self.memory.write(offset, data).await
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        self.memory.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.memory.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        self.memory.write_zeroes(offset, len)
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.memory.resized()
    }
}

/// Allows [`HOST`] and [`OTHER_HOST`].
pub(crate) fn config() -> SubsystemConfig {
    let allowed = AllowedHost { secrets: None, discoverable: true, namespace_id: 1 };
    SubsystemConfig {
        nqn: SUBSYSTEM.parse().unwrap(),
        uuid: [7; 16],
        size_bytes: SIZE_BYTES as u64,
        sector_bytes: 512,
        read_only: false,
        controller_ids: 256..=511,
        hosts: [HOST, OTHER_HOST].map(|host| (host.parse().unwrap(), allowed.clone())).into(),
        paths: vec![(([192, 0, 2, 1], 4420).into(), 1)],
    }
}

pub(crate) struct Rig {
    pub(crate) target: Target,
    pub(crate) subsystem: Subsystem,
    pub(crate) device: TestDevice,
    pub(crate) portal: Portal,
}

impl Rig {
    pub(crate) fn passive(config: SubsystemConfig, size_check: Option<SizeCheck>) -> Self {
        let target = Target::new(TargetConfig { io_queues: 2, connections_max: 256 });
        target.enable_discovery();
        let memory = MemoryDevice::with_sectors(SIZE_BYTES, config.sector_bytes);
        Self {
            device: TestDevice {
                memory,
                hold: watch::Sender::new(false),
                write_error: Arc::default(),
                write_seconds: Arc::default(),
            },
            subsystem: target.add(config, size_check),
            portal: portal(&target, 1, 256 << 10),
            target,
        }
    }

    pub(crate) fn serving(config: SubsystemConfig) -> Self {
        let rig = Self::passive(config, None);
        rig.begin_holding();
        rig
    }

    pub(crate) fn begin_holding(&self) {
        self.subsystem.begin_holding(AnyDevice::new(self.device.clone()));
    }

    pub(crate) async fn connect(&self, host: &str) -> Controller {
        Controller::connect(&self.portal, &HostConfig::new(host), SUBSYSTEM).await.unwrap()
    }

    /// A controller, and its IO queue as a bare socket.
    pub(crate) async fn raw_queue(&self, host: &str) -> (Controller, Box<dyn Socket>) {
        let host = HostConfig { io_queues: 0, ..HostConfig::new(host) };
        let controller = Controller::connect(&self.portal, &host, SUBSYSTEM).await.unwrap();
        let mut socket = self.portal.dial().await.unwrap();
        send(&mut socket, Pdu::ic_request(Digests::NONE)).await;
        Pdu::read(&mut socket).await.unwrap();
        let connect = Command::connect(&host, SUBSYSTEM, 1, controller.id()).dword(11, 127);
        send(&mut socket, Pdu::capsule(&connect, 0, true)).await;
        assert_eq!(u16_at(&Pdu::read(&mut socket).await.unwrap().header, 14), 0);
        (controller, socket)
    }
}

/// Connects from 10.0.0.`address`, through pipes that hold `pipe_bytes`.
pub(crate) fn portal(target: &Target, address: u8, pipe_bytes: usize) -> Portal {
    let target = target.clone();
    Portal::new(move || {
        let (ours, theirs) = tokio::io::duplex(pipe_bytes);
        tokio::spawn(target.connection(theirs, [10, 0, 0, address].into()));
        async { Ok(ours) }
    })
}

pub(crate) async fn send(socket: &mut Box<dyn Socket>, pdu: Pdu) {
    socket.write_all(&pdu.encode(Digests::NONE)).await.unwrap();
}

/// On virtual time, this returns only after every task has done what it can.
pub(crate) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Fails unless `work` ends within a second. Only for virtual time.
pub(crate) async fn at_once<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(1), work).await.expect("it should not wait")
}
