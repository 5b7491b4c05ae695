//! A device that makes writes wait, and hosts that are slow, silent or many.

use crate::rig::{HOST, OTHER_HOST, Rig, SUBSYSTEM, at_once, config, pass, portal, send};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use ogee_common::clock;
use ogee_common::nvme::DISCOVERY_NQN;
use ogee_test_initiator::pdu::Pdu;
use ogee_test_initiator::{Command, Controller, Digests, HostConfig, Queue, Status};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn write(bytes: usize) -> Command {
    Command::write(0, Bytes::from(vec![1; bytes]), 512)
}

#[tokio::test(start_paused = true)]
async fn writes_that_wait_for_space_let_others_pass_and_go_back_before_linux_times_out() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    rig.device.hold.send_replace(true);
    let start = clock::now();
    let writes = [write(1 << 20), write(4096)].into_iter().cycle().take(120);
    let writes = join_all(writes.map(|write| host.io(0).submit(write)).collect::<Vec<_>>());
    pass(1).await;
    assert_eq!(rig.device.hold.receiver_count(), 16 + 60);
    at_once(host.read(0, 2048)).await.unwrap();
    at_once(host.io(0).call(Command::discard(&[(4096, 8)]))).await.unwrap();
    for answer in writes.await {
        let answer = answer.unwrap();
        assert_eq!((answer.status, answer.do_not_retry), (Status(0x300), false));
    }
    assert!((20..=25).contains(&start.elapsed().as_secs()));
    assert_eq!((rig.device.hold.receiver_count(), rig.target.stats().commands_expired), (0, 120));
    rig.device.hold.send_replace(false);
    at_once(host.io(0).call(write(1 << 20))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_crowd_has_expired_only_prompt_successes_widen_the_window() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    let crowd = || join_all(Vec::from_iter((0..20).map(|_| host.io(0).submit(write(1 << 20)))));
    let running_of_a_stuck_crowd = async || {
        rig.device.hold.send_replace(true);
        let writes = crowd();
        pass(18).await;
        let running = rig.device.hold.receiver_count();
        writes.await;
        running
    };
    assert_eq!(running_of_a_stuck_crowd().await, 16);
    assert_eq!(running_of_a_stuck_crowd().await, 1);
    rig.device.hold.send_replace(false);
    at_once(crowd()).await;
    assert_eq!(running_of_a_stuck_crowd().await, 16);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_takes_no_answers_holds_bounded_memory_for_a_minute() {
    let rig = Rig::serving(config());
    let (_controller, mut socket) = rig.raw_queue(HOST).await;
    for cid in 0..100 {
        send(&mut socket, Pdu::capsule(&Command::read(0, 2048, 512), cid, true)).await;
    }
    let refused = Pdu::capsule(&Command::new(0x70), 100, true).encode(Digests::NONE);
    let flood = refused.repeat(200_000);
    assert!(tokio::time::timeout(Duration::from_secs(1), socket.write_all(&flood)).await.is_err());
    assert_eq!(rig.device.memory.counters().reads.load(Relaxed), 16);
    at_once(async { rig.connect(OTHER_HOST).await.read(0, 2048).await.unwrap() }).await;
    pass(70).await;
    assert_eq!((rig.target.stats().timeouts, rig.target.stats().queues_open), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_queue_works_on_while_others_hold_all_spare_memory() {
    let mut config = config();
    let names: Vec<_> = (0..36).map(|n| format!("{HOST}{n}")).collect();
    for name in &names {
        config.hosts.insert(name.parse().unwrap(), config.hosts[HOST].clone());
    }
    let rig = Rig::serving(config);
    let large = write(1 << 20);
    let mut greedy = vec![];
    for name in &names {
        let (controller, mut socket) = rig.raw_queue(name).await;
        for cid in 0..16 {
            send(&mut socket, Pdu::capsule(&large, cid, false)).await;
        }
        greedy.push((controller, socket));
    }
    let host = rig.connect(HOST).await;
    rig.device.hold.send_replace(true);
    let mix = [large, write(64 << 10), write(64 << 10), Command::read(0, 2048, 512)];
    let all: Vec<_> = mix.into_iter().cycle().take(60).map(|it| host.io(0).submit(it)).collect();
    pass(1).await;
    // The data of the first large write is stuck behind capsules that have no room.
    assert_eq!(rig.device.hold.receiver_count(), 16);
    rig.device.hold.send_replace(false);
    let answers = at_once(try_join_all(all)).await.unwrap();
    assert!(answers.iter().all(|answer| answer.status == Status::SUCCESS));
    pass(70).await;
    assert_eq!(rig.target.stats().timeouts, 36);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_outsiders_displaces_only_itself() {
    let rig = Rig::serving(config());
    let established = rig.connect(HOST).await;
    let connecting = Queue::open(&rig.portal, Digests::NONE).await.unwrap();
    let hostile = portal(&rig.target, 2, 8192);
    let other = HostConfig::new(OTHER_HOST);
    let mut flood = vec![];
    for _ in 0..300 {
        let discovery = Controller::connect(&hostile, &other, DISCOVERY_NQN).await.unwrap();
        flood.push((discovery, hostile.dial().await.unwrap()));
    }
    at_once(flood[0].0.closed()).await;
    assert_eq!(at_once(flood[0].1.read(&mut [0])).await.unwrap(), 0);
    connecting.call(Command::connect(&other, SUBSYSTEM, 0, u16::MAX)).await.unwrap();
    established.read(0, 1).await.unwrap();
    pass(60).await;
    assert_eq!(at_once(flood[299].1.read(&mut [0])).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_line_that_is_longer_than_the_expiry_keeps_moving() {
    let rig = Rig::serving(config());
    *rig.device.write_seconds.lock().await = 8;
    let mut hosts = vec![];
    for name in [HOST, OTHER_HOST] {
        let host = HostConfig { io_queues: 2, ..HostConfig::new(name) };
        hosts.push(Controller::connect(&rig.portal, &host, SUBSYSTEM).await.unwrap());
        pass(2).await;
    }
    let hosts = &hosts;
    let writers = (0..24_usize).map(|n| async move {
        pass(n as u64).await;
        // Each queue begins in another tick.
        let queue = hosts[n / 12].io(n / 6);
        while queue.submit(write(4096)).await.unwrap().status != Status::SUCCESS {}
    });
    let at_half_speed = Duration::from_secs(2 * 24 * 8);
    tokio::time::timeout(at_half_speed, join_all(writers)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_commands_that_share_a_slow_link_do_not_all_expire_for_ever() {
    let rig = Rig::serving(config());
    *rig.device.write_seconds.lock().await = 1;
    let host = rig.connect(HOST).await;
    let writers = (0..24).map(|_| async {
        while host.io(0).submit(write(1 << 20)).await.unwrap().status != Status::SUCCESS {}
    });
    let at_a_third_of_its_speed = Duration::from_secs(3 * 24 * 4);
    tokio::time::timeout(at_a_third_of_its_speed, join_all(writers)).await.unwrap();
}
