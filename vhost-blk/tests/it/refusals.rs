//! Front ends that lose their memory or are refused: nothing wrong is written or acknowledged, and
//! the server says why.

use crate::support::TestServer;
use crate::support::fault::FaultDevice;
use ogee_client::MemoryDevice;
use ogee_test_driver::{
    Guest, Inflight, MEMORY_BYTES, Ring, VERSION_1, WRITE, config, connect, negotiate, region,
    share_memory,
};
use ogee_test_support::wait;
use rustix::fs::SealFlags;
use vhost::VhostBackend;
use vhost::vhost_user::Frontend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;

const IN: u32 = 0;
const OUT: u32 = 1;
const OK: u8 = 0;
/// Where the second region begins. The rings are in the first.
const HALF: u64 = MEMORY_BYTES / 2;

fn start() -> (FaultDevice, TestServer, Guest) {
    let device = FaultDevice::new(MemoryDevice::new(1 << 20));
    (device.clone(), TestServer::start(device, 2), Guest::sealed(SealFlags::empty()))
}

/// With two regions, the server can still reach the ring after it has lost the data.
fn connect_in_halves(server: &TestServer, guest: &Guest) -> Frontend {
    let front = negotiate(server.path(), VERSION_1, VhostUserProtocolFeatures::INFLIGHT_SHMFD);
    front.set_mem_table(&[region(guest, 0, HALF), region(guest, HALF, HALF)]).unwrap();
    front
}

fn wait_for_refusal(server: &TestServer, words: &str) {
    wait::until(words, || server.stats.refusal().is_some_and(|line| line.contains(words)));
}

#[test]
fn a_write_from_lost_memory_is_neither_run_nor_answered() {
    let (device, server, guest) = start();
    let mut front = connect_in_halves(&server, &guest);
    let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    assert_eq!(ring.call(OUT, 0, &[(HALF, 4096, 0)], false).0, OK);
    guest.resize(HALF);
    ring.submit(OUT, 0, &[(HALF, 4096, 0)], false);
    ring.kick();
    wait_for_refusal(&server, "guest memory is lost");
    front.get_vring_base(0).expect_err("the ring's position is void");
    assert_eq!((device.started(), ring.used_idx()), (1, 1));

    let mut front = negotiate(server.path(), VERSION_1, VhostUserProtocolFeatures::empty());
    share_memory(&mut front, &guest).unwrap_err();
    wait_for_refusal(&server, "nothing truncates the file");
}

#[test]
fn a_request_whose_answer_met_lost_memory_stays_in_flight() {
    // First the read's buffer is lost, then the ring.
    for ring_is_lost in [false, true] {
        let (device, server, guest) = start();
        let mut front = connect_in_halves(&server, &guest);
        let inflight = Inflight::get(&mut front, 1);
        // A long ring lies in the second region.
        let size = if ring_is_lost { 256 } else { 128 };
        let mut ring = Ring::start_sized(&mut front, &guest, 0, VERSION_1, size);
        let buffer = if ring_is_lost { ring.data() } else { HALF };
        guest.put_bytes(buffer, &[7; 4096]);
        assert_eq!(ring.call(OUT, 0, &[(buffer, 4096, 0)], false).0, OK);
        guest.put_bytes(buffer, &[0; 4096]);
        device.hold(true);
        let (status, _) = ring.submit(IN, 0, &[(buffer, 4096, WRITE)], false);
        ring.kick();
        wait::until("the read", || device.started() == 2);
        let saved = guest.bytes(HALF, 1 << 20);
        guest.resize(HALF);
        device.hold(false);
        wait_for_refusal(&server, "guest memory is lost");
        wait::until("the server hangs up", || !server.stats.is_connected());
        front.get_features().expect_err("closed");

        // The memory is back, as when a full file system has room again.
        guest.resize(MEMORY_BYTES);
        guest.put_bytes(HALF, &saved);
        let mut front = connect_in_halves(&server, &guest);
        assert_eq!(ring.used_idx(), 1);
        inflight.set(&mut front).unwrap();
        ring.restart(&mut front, 1);
        ring.wait_used();
        assert_eq!((guest.get::<u8>(status), guest.bytes(buffer, 4096)), (OK, vec![7; 4096]));
        assert_eq!((server.stats.resubmitted(), server.stats.refusal()), (1, None));
    }
}

/// Lost rings read as zeros, and so do those of a guest that boots.
#[test]
fn a_guest_with_lost_rings_does_not_count_as_booting() {
    let (device, server, guest) = start();
    let mut front = connect(server.path(), &guest, VERSION_1);
    config(&mut front, 0, 60).unwrap();
    let mut ring = Ring::new(&guest, 0, VERSION_1, 128);
    guest.resize(0);
    ring.restart(&mut front, 0);
    wait_for_refusal(&server, "guest memory is lost");
    assert!(device.arrivals().is_empty());
}

#[test]
fn each_refusal_is_explained_until_a_front_end_is_served() {
    type Mistake = fn(&mut Frontend, &Guest);
    let mistakes: [(&str, Mistake); 5] = [
        ("--queues", |front, _| assert!(front.set_vring_num(2, 128).is_err())),
        ("SET_VRING_NUM", |front, _| assert!(front.set_vring_num(0, 3).is_err())),
        ("does not offer (0x20)", |front, _| assert!(front.set_features(1 << 5).is_err())),
        ("share=on", |front, guest| {
            Ring::start(front, guest, 0, VERSION_1).call(OUT, 0, &[(MEMORY_BYTES, 512, 0)], false);
        }),
        ("broken virtqueue", |front, guest| {
            let mut ring = Ring::new(guest, 0, VERSION_1, 128);
            ring.set_avail_idx(1000);
            ring.restart(front, 0);
        }),
    ];
    let (_, server, guest) = start();
    for (words, mistake) in mistakes {
        let mut front = connect(server.path(), &guest, VERSION_1);
        assert_eq!(server.stats.refusal(), None, "a front end that leaves is not refused");
        mistake(&mut front, &guest);
        wait_for_refusal(&server, words);
        drop(front);
        let mut front = connect(server.path(), &guest, VERSION_1);
        assert!(server.stats.refusal().is_some(), "a connection alone proves nothing");
        let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
        assert_eq!(ring.call(OUT, 0, &[(HALF, 512, 0)], false).0, OK);
    }
}

#[test]
fn one_process_cannot_take_all_connections_of_a_read_only_socket() {
    let server = TestServer::start(MemoryDevice::with_data(vec![5; 1 << 20], true), 1);
    let served = || Frontend::connect(server.path(), 1).ok().filter(|it| it.get_features().is_ok());
    let mut held: Vec<_> = std::iter::from_fn(served).take(40).collect();
    assert_eq!(held.len(), 32);
    held.pop();
    wait::until("room for another", || served().is_some());
}
