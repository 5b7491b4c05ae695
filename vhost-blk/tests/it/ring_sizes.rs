//! Rings of every legal size, with in-flight memory that was made for another one. QEMU asks for
//! that memory by the device's `queue-size`; the ring is the driver's choice, and QEMU 10.0.13
//! offers it 1,024 entries whatever `queue-size` says.

use crate::support;
use ogee_client::MemoryDevice;
use ogee_test_driver::{
    EVENT_IDX, Guest, Inflight, QUEUE_SIZE, Ring, SLOTS, VERSION_1, WRITE, connect, connect_with,
};
use ogee_test_support::wait;
use std::time::Duration;
use support::TestServer;
use support::fault::FaultDevice;
use vhost::VhostBackend;
use vhost::vhost_user::Frontend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;

const IN: u32 = 0;
const OUT: u32 = 1;
const OK: u8 = 0;
const MIB: usize = 1 << 20;
const FEATURES: u64 = VERSION_1 | EVENT_IDX;
const SHMFD: VhostUserProtocolFeatures = VhostUserProtocolFeatures::INFLIGHT_SHMFD;

fn start(device: &FaultDevice) -> TestServer {
    TestServer::start_with(device.clone(), |config| {
        config.num_queues = 1;
        config.drain_timeout = Duration::from_millis(1);
    })
}

/// Writes and reads back through every slot, some of them twice.
fn works(guest: &Guest, ring: &mut Ring<'_>) {
    let data = ring.data();
    for i in 0..SLOTS + 3 {
        let sector = u64::from(i) * 8;
        let fill = u8::try_from(i + 1).unwrap();
        guest.put_bytes(data, &[fill; 512]);
        assert_eq!(ring.call(OUT, sector, &[(data, 512, 0)], i % 2 == 0), (OK, 1));
        assert_eq!(ring.call(IN, sector, &[(data + 4096, 512, WRITE)], i % 3 == 0), (OK, 513));
        assert_eq!(guest.bytes(data + 4096, 512), [fill; 512]);
    }
}

#[test]
fn a_ring_of_any_size_is_served_whatever_in_flight_memory_was_made_for() {
    let device = FaultDevice::new(MemoryDevice::new(MIB));
    let server = start(&device);
    let guest = Guest::new();
    for size in [64, 128, 256, 1024, 2048, 32_768] {
        for queue_size in [1, QUEUE_SIZE, 1024] {
            let mut front = connect_with(server.path(), &guest, FEATURES, SHMFD);
            let _inflight = Inflight::get_for(&mut front, 1, queue_size);
            works(&guest, &mut Ring::start_sized(&mut front, &guest, 0, FEATURES, size));
        }
        let mut front = connect(server.path(), &guest, FEATURES);
        works(&guest, &mut Ring::start_sized(&mut front, &guest, 0, FEATURES, size));
    }
}

/// SeaBIOS and then Linux on one connection: a reset, new in-flight memory, and a ring of another
/// size.
#[test]
fn each_driver_of_a_guest_has_a_ring_of_its_own_size() {
    let device = FaultDevice::new(MemoryDevice::new(MIB));
    let server = start(&device);
    let guest = Guest::new();
    let mut front = connect_with(server.path(), &guest, FEATURES, SHMFD);
    for size in [256, 1024, 128, 1024] {
        let inflight = Inflight::get(&mut front, 1);
        works(&guest, &mut Ring::start_sized(&mut front, &guest, 0, FEATURES, size));
        front.get_vring_base(0).unwrap();
        // A front end that keeps the memory over a reset does no harm.
        inflight.set(&mut front).unwrap();
        works(&guest, &mut Ring::start_sized(&mut front, &guest, 0, FEATURES, 1024));
        front.get_vring_base(0).unwrap();
    }
}

/// Deaths in a row with a full ring. Of a ring that is longer than the record only as much is in
/// flight as can be noted.
#[test]
fn requests_of_rings_longer_than_in_flight_memory_outlive_deaths() {
    for (size, queue_size) in [(1024, QUEUE_SIZE), (256, 8), (32_768, 1)] {
        let mut device = FaultDevice::new(MemoryDevice::new(MIB));
        let guest = Guest::new();
        let mut server = start(&device);
        let mut front = connect_with(server.path(), &guest, FEATURES, SHMFD);
        let inflight = Inflight::get_for(&mut front, 1, queue_size);
        let mut ring = Ring::start_sized(&mut front, &guest, 0, FEATURES, size);
        for round in 0..12_u64 {
            device.hold(true);
            let before = device.started();
            let statuses = submit_all(&guest, &mut ring, round);
            let room = u64::from(queue_size.min(SLOTS));
            let at_device = round % (room + 1);
            wait::until("requests at the device", || device.started() >= before + at_device);
            assert!(device.started() - before <= room, "no more than can be noted");
            server.end();
            device = FaultDevice::new(device.memory.clone());
            server = start(&device);
            front = connect_with(server.path(), &guest, FEATURES, SHMFD);
            inflight.set(&mut front).unwrap();
            restart(&mut ring, &mut front);
            let mut heads: Vec<u32> = (0..SLOTS).map(|_| ring.wait_used().0).collect();
            heads.sort_unstable();
            assert_eq!(
                heads,
                (0..SLOTS).map(|slot| u32::from(ring.head(slot))).collect::<Vec<_>>()
            );
            assert!(statuses.iter().all(|status| guest.get::<u8>(*status) == OK));
            let mut offsets = device.offsets();
            offsets.sort_unstable();
            assert_eq!(
                offsets,
                (0..u64::from(SLOTS)).map(|i| i * 4096).collect::<Vec<_>>(),
                "each once"
            );
        }
    }
}

fn submit_all(guest: &Guest, ring: &mut Ring<'_>, round: u64) -> Vec<u64> {
    let data = ring.data();
    let submit = |i: u64| {
        let at = data + i * 4096;
        guest.put_bytes(at, &(round * 16 + i).to_le_bytes());
        ring.submit(OUT, i * 8, &[(at, 4096, 0)], round.is_multiple_of(2)).0
    };
    let statuses = (0..u64::from(SLOTS)).map(submit).collect();
    ring.kick();
    statuses
}

fn restart(ring: &mut Ring<'_>, front: &mut Frontend) {
    let base = ring.used_idx();
    ring.restart(front, base);
}
