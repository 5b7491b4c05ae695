//! IO commands: their data, their statuses, and the size of the namespace.

use crate::rig::{HOST, Rig, SIZE_BYTES, SUBSYSTEM, at_once, config, pass, portal, send};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use ogee_client::{BlockDevice, IoErrorKind, IoThreads};
use ogee_nvme::{SizeCheck, SubsystemConfig};
use ogee_test_initiator::pdu::{self, Pdu};
use ogee_test_initiator::{
    Command, Controller, Digests, Event, HostConfig, Portal, Status, u16_at,
};
use std::sync::Arc;
use tokio::sync::watch;

const SECTORS: u64 = SIZE_BYTES as u64 / 512;

fn pattern(seed: u64, sectors: u32) -> Bytes {
    (0..sectors)
        .map(|n| (seed << 32 | u64::from(n)).to_le_bytes().repeat(64))
        .collect::<Vec<_>>()
        .concat()
        .into()
}

/// Writes and reads all `sizes`, in sectors, at the same time.
async fn round_trip(rig: &Rig, portal: &Portal, digests: Digests, sizes: &[u32]) {
    let host = HostConfig { digests, io_queues: 2, ..HostConfig::new(HOST) };
    let controller = &Controller::connect(portal, &host, SUBSYSTEM).await.unwrap();
    let each = sizes.iter().enumerate().map(|(n, &sectors)| async move {
        let lba = u64::from(sizes[..n].iter().sum::<u32>());
        let data = pattern(lba + 1, sectors);
        controller.io(n).call(Command::write(lba, data.clone(), 512)).await.unwrap();
        assert!(rig.device.read(lba * 512, sectors * 512).await.unwrap().to_vec() == data);
        assert!(controller.read(lba, sectors).await.unwrap() == data);
    });
    join_all(each).await;
}

#[tokio::test(start_paused = true)]
async fn data_arrives_whole_with_all_digests_however_the_stream_is_cut() {
    let sizes = [1, 8, 3, 128, 129, 2048, 1, 600, 64, 2048, 8];
    for (header, data) in [(false, false), (true, false), (false, true), (true, true)] {
        for (pipe_bytes, count) in [(1, 3), (4099, 11), (8 << 20, 11)] {
            let rig = Rig::serving(config());
            let portal = portal(&rig.target, 1, pipe_bytes);
            at_once(round_trip(&rig, &portal, Digests { header, data }, &sizes[..count])).await;
        }
    }
}

#[tokio::test]
async fn threads_serve_sockets_until_the_server_is_dropped() {
    let rig = Rig::serving(config());
    let threads = IoThreads::start("nvme", 2).unwrap();
    let listener = ogee_network::net::listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let portal = Portal::tcp(listener.local_addr().unwrap());
    let host = async {
        round_trip(&rig, &portal, Digests::BOTH, &[8, 130, 1, 128].repeat(25)).await;
        Controller::connect(&portal, &HostConfig::new(HOST), SUBSYSTEM).await.unwrap()
    };
    let controller = tokio::select! {
        () = rig.target.serve(&listener, Some(&threads)) => panic!("it serves for ever"),
        controller = host => controller,
    };
    controller.closed().await;
}

#[tokio::test(start_paused = true)]
async fn the_data_of_two_writes_may_come_in_alternating_parts() {
    let rig = Rig::serving(config());
    let (_controller, mut socket) = rig.raw_queue(HOST).await;
    let data = [pattern(1, 2), pattern(2, 2)];
    let mut tags = vec![];
    for (cid, data) in (0..).zip(&data) {
        let write = Command::write(2 * u64::from(cid), data.clone(), 512);
        send(&mut socket, Pdu::capsule(&write, cid, false)).await;
        tags.push(u16_at(&Pdu::read(&mut socket).await.unwrap().header, 2));
    }
    for (from, to) in [(0, 4), (4, 600), (600, 1024)] {
        for (cid, (data, tag)) in (0..).zip(data.iter().zip(&tags)) {
            let part = data.slice(from as usize..to);
            send(&mut socket, Pdu::h2c_data(cid, *tag, from, part, to == 1024)).await;
        }
    }
    for _ in &data {
        let answer = Pdu::read(&mut socket).await.unwrap();
        assert_eq!((answer.kind, u16_at(&answer.header, 14)), (pdu::RESPONSE, 0));
    }
    assert_eq!(rig.device.read(0, 2048).await.unwrap().to_vec(), data.concat());
}

#[tokio::test(start_paused = true)]
async fn zeroes_and_discards_hit_exactly_their_sectors_or_none() {
    for sector_bytes in [512, 4096] {
        let rig = Rig::serving(SubsystemConfig { sector_bytes, ..config() });
        let host = rig.connect(HOST).await;
        host.write(0, vec![1; 8 * sector_bytes as usize]).await.unwrap();
        host.io(0).call(Command::write_zeroes(1, 2)).await.unwrap();
        host.io(0).call(Command::discard(&[(6, 1), (0, 0), (4, 1)])).await.unwrap();
        let mere_hint = Command::discard(&[(0, 8)]).dword(11, 0b11);
        host.io(0).call(mere_hint).await.unwrap();
        for beyond in [SECTORS, 1 << 55, u64::MAX] {
            let answer = host.io(0).submit(Command::discard(&[(0, 8), (beyond, 1)])).await.unwrap();
            assert_eq!(answer.status, Status::LBA_OUT_OF_RANGE);
        }
        let expected = [1, 0, 0, 1, 0, 1, 0, 1].map(|byte| vec![byte; sector_bytes as usize]);
        assert!(host.read(0, 8).await.unwrap() == expected.concat());
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_only_namespace_refuses_every_change() {
    let rig = Rig::serving(SubsystemConfig { read_only: true, ..config() });
    let host = rig.connect(HOST).await;
    let write = Command::write(0, pattern(1, 256), 512);
    for change in [write, Command::write_zeroes(0, 1), Command::discard(&[(0, 1)])] {
        assert_eq!(host.io(0).submit(change).await.unwrap().status, Status::WRITE_PROTECTED);
    }
    host.io(0).call(Command::flush()).await.unwrap();
    assert_eq!(host.read(0, 1).await.unwrap(), vec![0; 512]);
}

#[tokio::test(start_paused = true)]
async fn only_an_error_that_no_path_can_avoid_reaches_the_application() {
    for (kind, status, is_serving) in [
        (IoErrorKind::Lost, 0x280, true),
        (IoErrorKind::TimedOut, 0x300, true),
        (IoErrorKind::Fenced, 0x302, false),
        (IoErrorKind::Closed, 0x302, false),
        (IoErrorKind::Gone, 0x302, false),
    ] {
        let rig = Rig::serving(config());
        let (_controller, mut socket) = rig.raw_queue(HOST).await;
        rig.target.changed().await;
        *rig.device.write_error.lock() = Some(kind);
        send(&mut socket, Pdu::capsule(&Command::write(0, pattern(1, 1), 512), 0, true)).await;
        assert_eq!(u16_at(&Pdu::read(&mut socket).await.unwrap().header, 14) >> 1, status);
        assert_eq!(rig.subsystem.is_serving(), is_serving);
        assert_eq!(rig.target.changed().now_or_never().is_none(), is_serving);
    }
}

#[tokio::test(start_paused = true)]
async fn a_passive_tells_no_size_until_it_is_sure_and_answers_all_else() {
    let (size, sizes) = watch::channel(0);
    let check: SizeCheck = Arc::new(move || {
        let mut sizes = sizes.clone();
        Box::pin(async move { *sizes.wait_for(|size| *size > 0).await.unwrap() })
    });
    let rig = Rig::passive(config(), Some(check));
    let host = rig.connect(HOST).await;
    let (namespace, ()) = tokio::join!(host.namespace(), async {
        pass(50).await;
        at_once(host.ana_state()).await.unwrap();
        size.send_replace(1 << 30);
    });
    assert_eq!(namespace.unwrap().size_bytes, 1 << 30);
    rig.subsystem.update(config());
    size.send_replace(512);
    assert_eq!(host.namespace().await.unwrap().size_bytes, 1 << 30);
}

#[tokio::test(start_paused = true)]
async fn io_within_the_announced_size_waits_for_the_device_to_grow() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    rig.subsystem.update(SubsystemConfig { size_bytes: 2 * SIZE_BYTES as u64, ..config() });
    assert_eq!(at_once(host.next_event()).await, Ok(Event::NamespaceChanged));
    let write = host.io(0).submit(Command::write(SECTORS, pattern(1, 1), 512));
    pass(3).await;
    rig.device.memory.resize(2 * SIZE_BYTES);
    assert_eq!(at_once(write).await.unwrap().status, Status::SUCCESS);
}

#[tokio::test(start_paused = true)]
async fn a_discard_may_have_more_ranges_than_the_target_advises() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    host.write(0, vec![1; 512 * 512]).await.unwrap();
    let ranges: Vec<_> = (0..256).map(|n| (2 * n, 1)).collect();
    host.io(0).call(Command::discard(&ranges)).await.unwrap();
    assert!(host.read(0, 512).await.unwrap() == [[0_u8; 512], [1; 512]].concat().repeat(256));
}
