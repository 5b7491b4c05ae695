//! A server continues the connections of a frozen one, or that one thaws. Real processes and a real
//! attach: `testing/process/tests/process/vhost_killed.rs`.

use crate::support;
use ogee_client::MemoryDevice;
use ogee_test_driver::{
    EVENT_IDX, Guest, Inflight, MEMORY_BYTES, QUEUE_SIZE, Ring, VERSION_1, WRITE, config, connect,
    connect_with, negotiate, region,
};
use ogee_test_support::wait;
use ogee_vhost_blk::{
    FreezeError, Freezer, Frozen, Identity, ServeError, StopHandle, VhostBlkConfig, VhostBlkServer,
    VhostBlkSocket, VhostBlkStats,
};
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use support::fault::FaultDevice;
use tempfile::TempDir;
use vhost::VhostBackend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;
use vhost::vhost_user::{Frontend, VhostUserFrontend};

const IN: u32 = 0;
const OUT: u32 = 1;
const MIB: usize = 1 << 20;
const FEATURES: u64 = VERSION_1 | EVENT_IDX;
const SHMFD: VhostUserProtocolFeatures = VhostUserProtocolFeatures::INFLIGHT_SHMFD;

/// A server of one "process".
struct Daemon {
    stats: Arc<VhostBlkStats>,
    stop: StopHandle,
    freezer: Freezer,
    thread: Option<JoinHandle<Result<(), ServeError>>>,
}

impl Daemon {
    fn run(server: VhostBlkServer, stop: StopHandle) -> Self {
        let stats = server.stats();
        Self {
            stats,
            stop,
            freezer: server.freezer(),
            thread: Some(std::thread::spawn(move || server.run())),
        }
    }

    fn first(config: VhostBlkConfig, device: &FaultDevice) -> Self {
        let stop = StopHandle::new().unwrap();
        Self::run(VhostBlkServer::bind(device.clone(), config, stop.clone()).unwrap(), stop)
    }

    fn freeze(&self, limit: Duration) -> Result<Frozen, FreezeError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(self.freezer.freeze(limit)).map(Option::unwrap)
    }

    /// It stays frozen, which is as good as dead.
    fn die(mut self, dir: &TempDir) -> VhostBlkSocket {
        let Frozen { state, files, guard } = self.freeze(wait::WATCHDOG).unwrap();
        std::mem::forget(guard);
        self.thread = None;
        VhostBlkSocket::inherit(shape(dir), state, files)
    }

    fn on(socket: VhostBlkSocket, device: &FaultDevice) -> Self {
        let stop = StopHandle::new().unwrap();
        let server = VhostBlkServer::on(socket, device.clone(), Identity::default(), stop.clone());
        Self::run(server.unwrap(), stop)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.stop.stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn shape(dir: &TempDir) -> VhostBlkConfig {
    VhostBlkConfig { num_queues: 2, ..VhostBlkConfig::new(socket(dir)) }
}

fn socket(dir: &TempDir) -> PathBuf {
    dir.path().join("s")
}

fn device() -> FaultDevice {
    FaultDevice::new(MemoryDevice::new(MIB))
}

fn write(guest: &Guest, ring: &mut Ring<'_>, sector: u64, fill: u8) {
    let data = ring.data();
    guest.put_bytes(data, &[fill; 512]);
    assert_eq!(ring.call(OUT, sector, &[(data, 512, 0)], false), (0, 1));
}

fn read(guest: &Guest, ring: &mut Ring<'_>, sector: u64) -> u8 {
    let data = ring.data();
    assert_eq!(ring.call(IN, sector, &[(data, 512, WRITE)], true), (0, 513));
    let got = guest.bytes(data, 512);
    assert!(got.iter().all(|byte| *byte == got[0]));
    got[0]
}

/// Everything that the protocol allows only if it was negotiated is still allowed.
fn still_negotiated(front: &mut Frontend, guest: &Guest) {
    assert_eq!(config(front, 34, 2).unwrap(), [2, 0], "CONFIG");
    assert_eq!(front.get_queue_num().unwrap(), 2, "MQ");
    assert_eq!(front.get_max_mem_slots().unwrap(), 509, "CONFIGURE_MEM_SLOTS");
    front.set_vring_enable(1, true).unwrap();
    let ring = Ring::start(front, guest, 1, FEATURES);
    front.set_vring_call(1, &ring.call).unwrap();
}

#[test]
fn a_front_end_does_not_notice_hand_overs() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let mut daemon = Daemon::first(shape(&dir), &device);
    let mut front = connect_with(&socket(&dir), &guest, FEATURES, SHMFD);
    let _inflight = Inflight::get(&mut front, 2);
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    front.set_config(32, vhost::vhost_user::message::VhostUserConfigFlags::WRITABLE, &[1]).unwrap();
    for round in 1..=5 {
        write(&guest, &mut ring, 8, round);
        daemon = Daemon::on(daemon.die(&dir), &device);
        assert_eq!(read(&guest, &mut ring, 8), round);
        write(&guest, &mut ring, 16, round);
        assert_eq!(config(&mut front, 32, 1).unwrap(), [1], "the write cache mode is kept");
    }
    still_negotiated(&mut front, &guest);
    assert_eq!(daemon.stats.connections(), 1);
    assert_eq!(daemon.stats.resubmitted(), 0);
    // A reconnection comes to the last one, and its end removes the socket.
    drop((ring, front));
    let mut front = connect(&socket(&dir), &guest, FEATURES);
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    assert_eq!(read(&guest, &mut ring, 16), 5);
    drop((ring, front));
    drop(daemon);
    assert!(!socket(&dir).exists());
}

/// Memory that was plugged in below what was there before.
#[test]
fn memory_plugged_in_at_falling_addresses_is_handed_over() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let old = Daemon::first(shape(&dir), &device);
    let mut front = negotiate(&socket(&dir), FEATURES, SHMFD);
    let quarter = MEMORY_BYTES / 4;
    front.set_mem_table(&[region(&guest, 0, quarter)]).unwrap();
    for part in [3, 2, 1] {
        front.add_mem_region(&region(&guest, part * quarter, quarter)).unwrap();
    }
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    write(&guest, &mut ring, 8, 7);
    let _new = Daemon::on(old.die(&dir), &device);
    assert_eq!(read(&guest, &mut ring, 8), 7);
    for part in 1..4 {
        assert_eq!(ring.call(IN, 8, &[(part * quarter - 256, 512, WRITE)], false), (0, 513));
    }
}

#[test]
fn a_daemon_without_a_front_end_hands_its_socket_over() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let old = Daemon::first(shape(&dir), &device);
    let new = Daemon::on(old.die(&dir), &device);
    let mut front = connect(&socket(&dir), &guest, FEATURES);
    write(&guest, &mut Ring::start(&mut front, &guest, 0, FEATURES), 0, 1);
    drop(front);
    drop(new);
}

/// Requests in flight that do not end are run by the new daemon, and only its answer counts.
#[test]
fn requests_in_flight_are_run_by_the_new_daemon() {
    run_by_the_new_daemon(QUEUE_SIZE);
}

#[test]
fn requests_in_flight_of_a_ring_longer_than_in_flight_memory_are_run_by_the_new_daemon() {
    run_by_the_new_daemon(1024);
}

fn run_by_the_new_daemon(ring_size: u16) {
    let dir = tempfile::tempdir().unwrap();
    let guest = Guest::new();
    let memory = MemoryDevice::new(MIB);
    let stuck = FaultDevice::new(memory.clone());
    let healthy = FaultDevice::new(memory);
    let old = Daemon::first(shape(&dir), &stuck);
    let mut front = connect_with(&socket(&dir), &guest, FEATURES, SHMFD);
    let _inflight = Inflight::get(&mut front, 2);
    let mut ring = Ring::start_sized(&mut front, &guest, 0, FEATURES, ring_size);
    stuck.hold(true);
    let data = ring.data();
    let mut open = Vec::new();
    for slot in 0..4_u8 {
        let at = data + u64::from(slot) * 4096;
        guest.put_bytes(at, &[slot + 1; 512]);
        open.push(ring.submit(OUT, u64::from(slot) * 8, &[(at, 512, 0)], slot % 2 == 1));
    }
    ring.kick_if_wanted();
    wait::until("all at the device", || stuck.started() == 4);
    let new = Daemon::on(old.die(&dir), &healthy);
    for _ in 0..4 {
        let (head, _) = ring.wait_used();
        let (status, _) = open.iter().find(|(_, of)| u32::from(*of) == head).unwrap();
        assert_eq!(guest.get::<u8>(*status), 0);
    }
    assert_eq!(ring.used_idx(), 4, "each once");
    assert_eq!(new.stats.resubmitted(), 4);
    assert_eq!(healthy.started(), 4);
    for slot in 0..4_u8 {
        assert_eq!(read(&guest, &mut ring, u64::from(slot) * 8), slot + 1);
    }
}

#[test]
fn without_in_flight_memory_requests_are_answered_first_or_the_old_daemon_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let old = Daemon::first(shape(&dir), &device);
    let mut front = connect(&socket(&dir), &guest, FEATURES);
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    device.hold(true);
    let data = ring.data();
    guest.put_bytes(data, &[9; 512]);
    let (status, _) = ring.submit(OUT, 8, &[(data, 512, 0)], false);
    ring.kick_if_wanted();
    wait::until("at the device", || device.started() == 1);
    wait::until("a refusal for that reason", || {
        matches!(old.freeze(Duration::ZERO).map(drop).unwrap_err(), FreezeError::InFlight)
    });
    device.hold(false);
    ring.wait_used();
    assert_eq!(guest.get::<u8>(status), 0);
    let _new = Daemon::on(old.die(&dir), &device);
    assert_eq!(read(&guest, &mut ring, 8), 9);
}

#[test]
fn a_thawed_server_answers_what_ended_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let old = Daemon::first(shape(&dir), &device);
    let mut front = connect_with(&socket(&dir), &guest, FEATURES, SHMFD);
    let _inflight = Inflight::get(&mut front, 2);
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    device.hold(true);
    let data = ring.data();
    guest.put_bytes(data, &[4; 512]);
    let (status, _) = ring.submit(OUT, 8, &[(data, 512, 0)], false);
    ring.kick_if_wanted();
    wait::until("at the device", || device.started() == 1);
    let frozen = old.freeze(wait::WATCHDOG).unwrap();
    device.hold(false);
    wait::until("its end", || old.stats.get(ogee_vhost_blk::RequestKind::Write).requests == 1);
    assert_eq!(guest.get::<u8>(status), ogee_test_driver::UNANSWERED);
    drop(frozen);
    ring.wait_used();
    assert_eq!(guest.get::<u8>(status), 0);
    assert_eq!(read(&guest, &mut ring, 8), 4);
    still_negotiated(&mut front, &guest);
    assert_eq!(old.stats.resubmitted(), 0);
}

#[test]
fn a_read_only_socket_serves_several_front_ends_also_across_a_hand_over() {
    let dir = tempfile::tempdir().unwrap();
    let device = FaultDevice::new(MemoryDevice::with_data(vec![7; MIB], true));
    let old = Daemon::first(shape(&dir), &device);
    let guests = [Guest::new(), Guest::new(), Guest::new()];
    let mut users = vec![];
    for guest in &guests {
        let mut front = connect(&socket(&dir), guest, FEATURES);
        let mut ring = Ring::start(&mut front, guest, 0, FEATURES);
        assert_eq!(read(guest, &mut ring, 8), 7);
        users.push((guest, ring, front));
    }
    let new = Daemon::on(old.die(&dir), &device);
    while let Some((guest, mut ring, _front)) = users.pop() {
        wait::until("the count", || new.stats.connections_open() == users.len() as u64 + 1);
        assert_eq!(read(guest, &mut ring, 8), 7);
    }
}

#[test]
fn a_writable_socket_turns_a_second_front_end_away_but_none_that_follows_a_close() {
    let dir = tempfile::tempdir().unwrap();
    let device = device();
    let guest = Guest::new();
    let old = Daemon::first(shape(&dir), &device);
    let probe = || drop(UnixStream::connect(socket(&dir)).unwrap());
    for _ in 0..20 {
        probe();
        drop(connect(&socket(&dir), &guest, FEATURES));
    }
    let mut front = connect(&socket(&dir), &guest, FEATURES);
    let mut ring = Ring::start(&mut front, &guest, 0, FEATURES);
    probe();
    let new = Daemon::on(old.die(&dir), &device);
    write(&guest, &mut ring, 8, 1);
    assert_eq!(new.stats.turned_away(), None);
    let mut second = UnixStream::connect(socket(&dir)).unwrap();
    second.set_read_timeout(Some(wait::WATCHDOG)).unwrap();
    assert_eq!(second.read(&mut [0]).unwrap(), 0);
    assert!(new.stats.turned_away().unwrap().contains("second hypervisor"));
    assert_eq!(read(&guest, &mut ring, 8), 1);
    drop((ring, front));
    wait::until("the end of the notice", || new.stats.turned_away().is_none());
}

/// The channel for changes of the configuration goes along, and a size that changed meanwhile is
/// told.
#[test]
fn a_resize_between_the_two_is_reported_by_the_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let guest = Guest::new();
    let memory = MemoryDevice::new(MIB);
    let device = FaultDevice::new(memory.clone());
    let old = Daemon::first(shape(&dir), &device);
    let mut front = connect_with(
        &socket(&dir),
        &guest,
        FEATURES,
        SHMFD | VhostUserProtocolFeatures::BACKEND_REQ,
    );
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    front.set_backend_request_fd(&theirs).unwrap();
    drop(theirs);
    config(&mut front, 0, 60).unwrap();
    let _ring = Ring::start(&mut front, &guest, 0, FEATURES);
    let socket = old.die(&dir);
    // Between the old one's last look and the new one's first.
    memory.resize(2 * MIB);
    let _new = Daemon::on(socket, &device);
    ours.set_read_timeout(Some(wait::WATCHDOG)).unwrap();
    let mut message = [0; 12];
    ours.read_exact(&mut message).unwrap();
    assert_eq!(message[..4], 2_u32.to_ne_bytes(), "CONFIG_CHANGE_MSG");
    assert_eq!(config(&mut front, 0, 8).unwrap(), (2 * MIB as u64 / 512).to_le_bytes());
}
