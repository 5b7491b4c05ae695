//! A bad PDU ends its connection with the protocol's error. A bad command only fails. Neither
//! changes the disk or disturbs another host.

use crate::rig::{HOST, OTHER_HOST, Rig, SIZE_BYTES, SUBSYSTEM, at_once, config, pass, send};
use ogee_common::nvme::DISCOVERY_NQN;
use ogee_test_initiator::pdu::{C2H_TERMINATE, Pdu, R2T};
use ogee_test_initiator::{
    Command, Controller, Digests, Error, HostConfig, Queue, Socket, Status, u16_at, u32_at,
};
use tokio::io::AsyncWriteExt;

// The fatal error statuses of NVMe/TCP.
const INVALID_FIELD: u16 = 1;
const SEQUENCE: u16 = 2;
const HEADER_DIGEST: u16 = 3;
const OUT_OF_RANGE: u16 = 4;
const LIMIT_EXCEEDED: u16 = 5;
const UNSUPPORTED: u16 = 6;

/// Runs `misbehave` while another host is connected, and then checks that host and its data.
async fn beside_another_host(misbehave: impl AsyncFnOnce(&Rig)) {
    let rig = Rig::serving(config());
    let other = rig.connect(OTHER_HOST).await;
    other.write(0, vec![1; 4096]).await.unwrap();
    misbehave(&rig).await;
    pass(2).await;
    assert!(at_once(other.read(0, 8)).await.unwrap() == vec![1; 4096]);
    assert_eq!(rig.target.stats().queues_open, 2);
}

fn write() -> Command {
    Command::write(0, vec![0xee; 1024], 512)
}

fn corrupt(pdu: &Pdu, at: usize, value: &[u8]) -> Vec<u8> {
    let mut bytes = pdu.encode(Digests::NONE);
    bytes[at..at + value.len()].copy_from_slice(value);
    bytes
}

/// Sends `bytes`, and returns the status and the information of the C2HTermReq that they cause.
async fn termination(mut socket: Box<dyn Socket>, bytes: &[u8]) -> (u16, u32) {
    socket.write_all(bytes).await.unwrap();
    let answer = at_once(Pdu::read(&mut socket)).await.unwrap();
    assert_eq!(answer.kind, C2H_TERMINATE);
    assert!(answer.data.len() >= 8 && bytes.starts_with(&answer.data), "it quotes the header");
    assert_eq!(at_once(Pdu::read(&mut socket)).await, Err(Error::Closed));
    (u16_at(&answer.header, 0), u32_at(&answer.header, 2))
}

#[tokio::test(start_paused = true)]
async fn a_connection_must_begin_with_a_valid_request() {
    let request = &Pdu::ic_request(Digests::NONE);
    let cases = [
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), (INVALID_FIELD, 0)),
        (vec![0; 4096], (INVALID_FIELD, 2)),
        (corrupt(request, 4, &[0xff; 4]), (INVALID_FIELD, 4)),
        (corrupt(request, 8, &[1]), (UNSUPPORTED, 8)),
        (corrupt(request, 10, &[32]), (INVALID_FIELD, 10)),
        (Pdu::capsule(&write(), 1, true).encode(Digests::NONE), (SEQUENCE, 0)),
    ];
    beside_another_host(async |rig| {
        for (bytes, expected) in &cases {
            assert_eq!(termination(rig.portal.dial().await.unwrap(), bytes).await, *expected);
        }
        assert_eq!(rig.target.stats().protocol_errors, cases.len() as u64);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_pdu_ends_an_io_queue_with_its_error() {
    let capsule = &Pdu::capsule(&write(), 2, true);
    let data = |offset, len, is_last| Pdu::h2c_data(1, 1, offset, vec![0xee; len].into(), is_last);
    let whole = &data(0, 1024, true);
    let cases = [
        (Pdu::ic_request(Digests::NONE).encode(Digests::NONE), (SEQUENCE, 0)),
        (corrupt(capsule, 0, &[R2T]), (INVALID_FIELD, 0)),
        (capsule.encode(Digests::BOTH), (INVALID_FIELD, 1)),
        (corrupt(capsule, 2, &[24]), (INVALID_FIELD, 2)),
        (corrupt(capsule, 3, &[8]), (INVALID_FIELD, 3)),
        (corrupt(capsule, 4, &[0; 4]), (INVALID_FIELD, 4)),
        (corrupt(capsule, 4, &[0xff; 4]), (LIMIT_EXCEEDED, 0)),
        (corrupt(capsule, 10, &[1]), (INVALID_FIELD, 10)), // a command id that is in use
        (corrupt(whole, 4, &[0xff; 4]), (LIMIT_EXCEEDED, 0)),
        (corrupt(whole, 8, &[9]), (INVALID_FIELD, 8)),
        (corrupt(whole, 10, &[9]), (INVALID_FIELD, 10)),
        (corrupt(whole, 16, &[0xff; 4]), (INVALID_FIELD, 16)),
        (data(0, 0, true).encode(Digests::NONE), (INVALID_FIELD, 16)),
        (data(0, 512, true).encode(Digests::NONE), (INVALID_FIELD, 1)),
        (data(0, 1536, true).encode(Digests::NONE), (OUT_OF_RANGE, 0)),
        (data(512, 512, true).encode(Digests::NONE), (OUT_OF_RANGE, 0)),
        (data(u32::MAX - 511, 1024, false).encode(Digests::NONE), (OUT_OF_RANGE, 0)),
    ];
    beside_another_host(async |rig| {
        for (n, (bytes, expected)) in cases.iter().enumerate() {
            let (_controller, mut socket) = rig.raw_queue(HOST).await;
            send(&mut socket, Pdu::capsule(&write(), 1, false)).await;
            assert_eq!(Pdu::read(&mut socket).await.unwrap().kind, R2T);
            assert_eq!(termination(socket, bytes).await, *expected, "case {n}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn more_commands_than_fit_end_the_queue() {
    beside_another_host(async |rig| {
        rig.device.hold.send_replace(true);
        let host = rig.connect(HOST).await;
        (0..129).for_each(|_| drop(host.io(0).submit(write())));
        assert_eq!(at_once(host.io(0).closed()).await, Error::Terminated { fes: SEQUENCE, fei: 0 });
        rig.device.hold.send_replace(false);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_cut_off_changes_nothing() {
    let bytes = Pdu::capsule(&write(), 1, true).encode(Digests::NONE);
    beside_another_host(async |rig| {
        for len in [1, 8, 71, 72, 72 + 512, bytes.len() - 1] {
            let (_controller, mut socket) = rig.raw_queue(HOST).await;
            socket.write_all(&bytes[..len]).await.unwrap();
            socket.shutdown().await.unwrap();
            assert_eq!(at_once(Pdu::read(&mut socket)).await, Err(Error::Closed));
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_data_fails_its_command_and_a_damaged_header_its_connection() {
    const TRANSIENT_TRANSPORT_ERROR: u16 = 0x22 << 1;
    let intact = |pdu: Pdu| pdu.encode(Digests::BOTH);
    let damaged = |pdu: Pdu, at: usize| {
        let mut bytes = intact(pdu);
        bytes[at] ^= 1;
        bytes
    };
    let half = |n: u32| Pdu::h2c_data(1, 1, n * 512, vec![0xee; 512].into(), n == 1);
    beside_another_host(async |rig| {
        let host = HostConfig { io_queues: 0, ..HostConfig::new(HOST) };
        let controller = Controller::connect(&rig.portal, &host, SUBSYSTEM).await.unwrap();
        let connect = Command::connect(&host, SUBSYSTEM, 1, controller.id());
        let mut socket = rig.portal.dial().await.unwrap();
        let mut status = async |bytes: Vec<u8>| {
            socket.write_all(&bytes).await.unwrap();
            u16_at(&at_once(Pdu::read(&mut socket)).await.unwrap().header, 14)
        };
        status(intact(Pdu::ic_request(Digests::BOTH))).await;
        let capsule = |command: &Command| Pdu::capsule(command, 1, true);
        assert_eq!(status(damaged(capsule(&connect), 100)).await, TRANSIENT_TRANSPORT_ERROR);
        assert_eq!(status(intact(capsule(&connect))).await, 0);
        assert_eq!(status(damaged(capsule(&write()), 100)).await, TRANSIENT_TRANSPORT_ERROR);
        status(intact(Pdu::capsule(&write(), 1, false))).await;
        let halves = [damaged(half(0), 100), intact(half(1))].concat();
        assert_eq!(status(halves).await, TRANSIENT_TRANSPORT_ERROR);

        let other_sector = damaged(capsule(&write()), 48);
        assert_eq!(termination(socket, &other_sector).await.0, HEADER_DIGEST);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_connect_is_refused_with_its_field() {
    const IN_DATA: u64 = 1 << 16;
    let host = &HostConfig::new(HOST);
    let connect = || Command::connect(host, SUBSYSTEM, 0, u16::MAX);
    let from = |nqn: &str| Command::connect(&HostConfig::new(nqn), SUBSYSTEM, 0, u16::MAX);
    let invalid = Status::INVALID_PARAMETERS;
    let cases = [
        (write(), Status::SEQUENCE_ERROR, 0),
        (connect().bytes(40, &[1]), Status(0x180), 0),
        (connect().sending(vec![0; 512]), Status(0x00f), 0),
        (connect().dword(11, 0), invalid, 44),
        (connect().dword(11, 0xffff), invalid, 44),
        (connect().sending(vec![0xff; 1024]), invalid, IN_DATA | 256),
        (from(&format!("{HOST:x<256}")), invalid, IN_DATA | 512),
        (from(&format!("{HOST}\na forged line of the log")), invalid, IN_DATA | 512),
        (from(&HOST[..HOST.len() - 1]), Status::INVALID_HOST, 0),
        (Command::connect(host, SUBSYSTEM, 0, 256), invalid, IN_DATA | 16),
        (Command::connect(host, DISCOVERY_NQN, 1, 1), invalid, 42),
    ];
    beside_another_host(async |rig| {
        for (n, (command, status, result)) in cases.into_iter().enumerate() {
            let queue = Queue::open(&rig.portal, Digests::NONE).await.unwrap();
            let answer = queue.submit(command).await.unwrap();
            assert_eq!((answer.status, answer.result), (status, result), "case {n}");
            assert_eq!(at_once(queue.closed()).await, Error::Closed);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_bad_command_fails_and_its_queue_goes_on() {
    let at = |sector: u64| write().bytes(40, &sector.to_le_bytes());
    let pointer = |offset, len, kind| write().dword(6, offset).dword(8, len).bytes(39, &[kind]);
    let connect = Command::connect(&HostConfig::new(OTHER_HOST), SUBSYSTEM, 0, u16::MAX);
    let io = [
        (Command::new(0x05).nsid(1), Status::INVALID_OPCODE), // Compare
        (write().bytes(1, &[0x42]), Status::INVALID_FIELD),   // fused
        (write().nsid(0), Status::INVALID_NAMESPACE),
        (write().nsid(u32::MAX), Status::INVALID_NAMESPACE),
        (write().dword(12, 0), Status(0x00f)),
        (write().dword(12, 7), Status(0x00f)),
        (pointer(0, 2048, 0x01).dword(12, 3), Status(0x00f)),
        (pointer(0, 1024, 0x40), Status(0x011)),
        (pointer(u32::MAX, 1024, 0x01), Status(0x016)),
        (at(SIZE_BYTES as u64 / 512 - 1), Status::LBA_OUT_OF_RANGE),
        (at(1 << 55), Status::LBA_OUT_OF_RANGE), // in bytes, it would wrap to 0
        (at(u64::MAX), Status::LBA_OUT_OF_RANGE),
        (Command::read(0, 4096, 512), Status::INVALID_FIELD),
        (Command::discard(&[(0, 8), (1 << 55, 8)]), Status::LBA_OUT_OF_RANGE),
        (Command::discard(&[(0, 8); 2]).sending(vec![0; 16]), Status(0x00f)),
        (Command::set_property(0x14, 0), Status::INVALID_OPCODE),
        (connect.clone(), Status::SEQUENCE_ERROR),
    ];
    let admin = [
        (write(), Status::INVALID_OPCODE),
        (Command::identify(0, 2), Status::INVALID_NAMESPACE),
        (Command::log_page(2, 0, 1 << 31), Status::INVALID_FIELD),
        (Command::get_property(0xffff), Status::INVALID_FIELD),
        (Command::authentication_receive(), Status::SEQUENCE_ERROR),
        (connect, Status::SEQUENCE_ERROR),
    ];
    beside_another_host(async |rig| {
        let host = rig.connect(HOST).await;
        for (queue, cases) in [(host.io(0), &io[..]), (host.admin(), &admin[..])] {
            for (n, (command, status)) in cases.iter().enumerate() {
                let answer = at_once(queue.submit(command.clone())).await.unwrap();
                assert_eq!(answer.status, *status, "case {n} of {}", cases.len());
            }
        }
        host.read(0, 1).await.unwrap();
    })
    .await;
}
