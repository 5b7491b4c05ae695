//! The lives of controllers: ownership periods, successors, removed hosts and keep-alives.

use crate::rig::{HOST, OTHER_HOST, Rig, SUBSYSTEM, at_once, config, pass, portal, send};
use futures_util::FutureExt;
use ogee_common::nvme::DISCOVERY_NQN;
use ogee_nvme::SubsystemConfig;
use ogee_test_initiator::pdu::{C2H_TERMINATE, Pdu, R2T, RESPONSE};
use ogee_test_initiator::{
    AnaState, Command, Controller, Digests, Error, Event, HostConfig, Portal, Queue, Status,
    discover, u16_at,
};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::watch;

fn write(byte: u8) -> Command {
    Command::write(0, vec![byte; 512], 512)
}

fn without_host() -> SubsystemConfig {
    let mut config = config();
    config.hosts.remove(HOST);
    config
}

#[tokio::test(start_paused = true)]
async fn no_write_outlives_its_controller() {
    for end in ["successor", "holder", "removal", "replacement", "reset", "shutdown", "admin queue"]
    {
        let rig = Rig::serving(config());
        let (old, mut socket) = rig.raw_queue(HOST).await;
        rig.device.hold.send_replace(true);
        send(&mut socket, Pdu::capsule(&write(1), 1, true)).await;
        pass(1).await;
        assert_eq!(rig.device.hold.receiver_count(), 1);
        let configure = |value| old.admin().call(Command::set_property(0x14, value));
        match end {
            "successor" => drop(rig.connect(HOST).await),
            "holder" => rig.begin_holding(),
            "removal" => rig.subsystem.update(without_host()),
            "replacement" => drop(rig.target.add(config(), None)),
            "reset" => drop(configure(0).await.unwrap()),
            "shutdown" => drop(configure(0x4001).await.unwrap()),
            _ => {
                rig.target.changed().await;
                old.close(Error::Closed);
                at_once(rig.target.changed()).await;
            }
        }
        at_once(rig.subsystem.drained()).await;
        assert_eq!(rig.device.hold.receiver_count(), 0, "{end}");
        rig.device.hold.send_replace(false);
        // The network has delayed this one.
        send(&mut socket, Pdu::capsule(&write(2), 2, true)).await;
        assert!(at_once(Pdu::read(&mut socket)).await.is_err(), "{end}");
        assert_eq!(rig.device.memory.counters().writes.load(Relaxed), 0, "{end}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_waits_for_a_queue_whose_thread_is_stuck() {
    let rig = Rig::serving(config());
    let (freeze, frozen) = watch::channel(false);
    let target = rig.target.clone();
    let slow = Portal::new(move || {
        let (ours, theirs) = tokio::io::duplex(4096);
        let mut connection = target.connection(theirs, [10, 0, 0, 1].into());
        let mut frozen = frozen.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = &mut connection => return,
                _ = frozen.changed() => {}
            }
            frozen.changed().await.unwrap();
            connection.await;
        });
        async { Ok(ours) }
    });
    let _old = Controller::connect(&slow, &HostConfig::new(HOST), SUBSYSTEM).await.unwrap();
    freeze.send_replace(true);
    pass(1).await;
    let mut successor = pin!(async { rig.connect(HOST).await.write(0, vec![1; 512]).await });
    tokio::select! {
        _ = &mut successor => panic!("it has overtaken the old controller"),
        () = pass(10) => assert!(rig.subsystem.drained().now_or_never().is_none()),
    }
    freeze.send_replace(false);
    at_once(successor).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn neither_another_host_nor_a_bare_connect_ends_a_controller() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    let other = rig.connect(OTHER_HOST).await;
    let bare = HostConfig { io_queues: 0, ..HostConfig::new(HOST) };
    let mut all = vec![];
    for _ in 0..300 {
        let controller = Controller::connect(&rig.portal, &bare, SUBSYSTEM).await.unwrap();
        let id = controller.id();
        assert!(config().controller_ids.contains(&id) && id != host.id() && id != other.id());
        all.push(controller);
    }
    host.io(0).call(write(1)).await.unwrap();
    rig.subsystem.update(without_host());
    assert_eq!(other.read(0, 1).await.unwrap(), vec![1; 512]);
    assert_eq!(rig.subsystem.hosts(), [OTHER_HOST.parse().unwrap()]);
}

#[tokio::test(start_paused = true)]
async fn a_passive_runs_only_what_its_host_sent_after_hearing_of_the_takeover() {
    let rig = Rig::passive(config(), None);
    let host = rig.connect(HOST).await;
    assert_eq!(host.ana_state().await, Ok(AnaState::Inaccessible));
    let in_the_socket = host.io(0).submit(write(1));
    rig.begin_holding();
    let answer = in_the_socket.await.unwrap();
    assert_eq!((answer.status, answer.do_not_retry), (Status::ANA_INACCESSIBLE, false));
    assert_eq!(at_once(host.next_event()).await, Ok(Event::AnaChanged));
    assert_eq!(host.ana_state().await, Ok(AnaState::Optimized));
    assert_eq!(host.read(0, 1).await.unwrap(), vec![0; 512]);
    rig.subsystem.end_holding();
    at_once(host.closed()).await;
}

/// A frozen owner wakes up to its host's reconnect, and only then hears of the takeover.
#[tokio::test(start_paused = true)]
async fn a_connecting_host_outlasts_a_holder_unless_it_has_heard_of_it() {
    let rig = Rig::serving(config());
    let bare = HostConfig { io_queues: 0, ..HostConfig::new(HOST) };
    let unaware = Controller::connect(&rig.portal, &bare, SUBSYSTEM).await.unwrap();
    let aware = Controller::connect(&rig.portal, &bare, SUBSYSTEM).await.unwrap();
    assert_eq!(aware.ana_state().await, Ok(AnaState::Optimized));
    rig.subsystem.end_holding();
    at_once(aware.closed()).await;
    assert_eq!(unaware.ana_state().await, Ok(AnaState::Inaccessible));
}

#[tokio::test(start_paused = true)]
async fn no_refusal_of_a_well_formed_connect_is_final() {
    let rig = Rig::serving(config());
    let controller = rig.connect(HOST).await;
    let id = controller.id();
    for (host, subsystem, queue, id, status) in [
        (HOST, "nqn.2026-01.test:unknown", 0, u16::MAX, Status::INVALID_PARAMETERS),
        ("nqn.2026-01.test:outsider", SUBSYSTEM, 0, u16::MAX, Status::INVALID_HOST),
        (HOST, SUBSYSTEM, 1, id + 1, Status::INVALID_PARAMETERS),
        (OTHER_HOST, SUBSYSTEM, 1, id, Status::INVALID_PARAMETERS),
        (HOST, SUBSYSTEM, 3, id, Status::INVALID_PARAMETERS),
        (HOST, SUBSYSTEM, 1, id, Status::SEQUENCE_ERROR),
    ] {
        let connect = Command::connect(&HostConfig::new(host), subsystem, queue, id);
        let answer = Queue::open(&rig.portal, Digests::NONE).await.unwrap().call(connect).await;
        assert_eq!(answer.unwrap_err(), Error::Refused { status, do_not_retry: false });
    }
    controller.shut_down().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn io_keeps_a_controller_alive_and_silence_ends_it() {
    let rig = Rig::serving(config());
    let host = rig.connect(HOST).await;
    // The initiator's own keep-alive comes only after 30 s.
    host.admin().call(Command::set_feature(0x0f, 5000)).await.unwrap();
    for _ in 0..3 {
        pass(6).await;
        host.io(0).call(write(1)).await.unwrap();
    }
    pass(8).await;
    assert!(rig.subsystem.hosts().is_empty());
    assert_eq!((rig.target.stats().timeouts, rig.target.stats().queues_open), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn discovery_follows_the_hosts_and_the_subsystems() {
    let Rig { target, subsystem, portal, .. } = Rig::serving(config());
    let count = async |host| discover(&portal, &HostConfig::new(host)).await.unwrap().len();
    assert_eq!(count(HOST).await, 1);
    subsystem.update(without_host());
    assert_eq!((count(HOST).await, count(OTHER_HOST).await), (0, 1));
    let mut hidden = config();
    hidden.hosts.get_mut(OTHER_HOST).unwrap().discoverable = false;
    let replacement = target.add(hidden, None);
    drop(subsystem);
    assert_eq!((count(HOST).await, count(OTHER_HOST).await), (1, 0));
    drop(replacement);
    assert_eq!(count(HOST).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_discovery_controller_hears_only_of_its_own_changes() {
    let rig = Rig::serving(config());
    let [removed, other] = [HOST, OTHER_HOST].map(HostConfig::new);
    let removed = Controller::connect(&rig.portal, &removed, DISCOVERY_NQN).await.unwrap();
    let other = Controller::connect(&rig.portal, &other, DISCOVERY_NQN).await.unwrap();
    rig.subsystem.update(without_host());
    assert_eq!(at_once(removed.next_event()).await, Ok(Event::DiscoveryChanged));
    assert!(removed.discovery_log().await.unwrap().is_empty());
    tokio::select! {
        event = other.next_event() => panic!("{event:?}"),
        () = pass(1) => {}
    }
    rig.subsystem.update(SubsystemConfig { paths: vec![], ..without_host() });
    assert_eq!(at_once(other.next_event()).await, Ok(Event::DiscoveryChanged));
}

#[tokio::test(start_paused = true)]
async fn a_second_machine_with_the_same_nqn_stays_out_while_the_first_is_alive() {
    for rig in [Rig::serving(config()), Rig::passive(config(), None)] {
        let elsewhere = portal(&rig.target, 2, 8192);
        let host = HostConfig::new(HOST);
        let bare = HostConfig { io_queues: 0, ..host.clone() };
        let busy = Some(Error::Refused { status: Status::CONTROLLER_BUSY, do_not_retry: false });
        // Both boot at the same time.
        let first = Controller::connect(&rig.portal, &bare, SUBSYSTEM).await.unwrap();
        let second = Controller::connect(&elsewhere, &bare, SUBSYSTEM).await.unwrap();
        let queue = Queue::open(&rig.portal, Digests::NONE).await.unwrap();
        queue.call(Command::connect(&host, SUBSYSTEM, 1, first.id())).await.unwrap();
        let late = Queue::open(&elsewhere, Digests::NONE).await.unwrap();
        assert_eq!(late.call(Command::connect(&host, SUBSYSTEM, 1, second.id())).await.err(), busy);
        for _ in 0..3 {
            first.admin().call(Command::keep_alive()).await.unwrap();
            pass(5).await;
            assert_eq!(Controller::connect(&elsewhere, &bare, SUBSYSTEM).await.err(), busy);
        }
        // Or else the host has got another address.
        pass(6).await;
        Controller::connect(&elsewhere, &host, SUBSYSTEM).await.unwrap();
        at_once(queue.closed()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_never_reads_the_ana_log_gets_in_after_a_takeover() {
    let rig = Rig::passive(config(), None);
    let early = rig.connect(HOST).await;
    let bare = HostConfig { io_queues: 0, ..HostConfig::new(OTHER_HOST) };
    let connecting = Controller::connect(&rig.portal, &bare, SUBSYSTEM).await.unwrap();
    rig.begin_holding();
    assert_eq!(early.io(0).submit(write(1)).await.unwrap().status, Status::ANA_INACCESSIBLE);
    pass(3).await;
    assert!(early.io(0).call(write(1)).await.is_err());
    at_once(early.closed()).await;
    assert_eq!(rig.device.memory.counters().writes.load(Relaxed), 0);

    let queue = Queue::open(&rig.portal, Digests::NONE).await.unwrap();
    queue.call(Command::connect(&bare, SUBSYSTEM, 1, connecting.id())).await.unwrap();
    queue.call(write(2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_data_of_connect_may_come_by_r2t() {
    let rig = Rig::serving(config());
    let connect = Command::connect(&HostConfig::new(HOST), SUBSYSTEM, 0, u16::MAX);
    for (second_offset, kind) in [(300, RESPONSE), (304, C2H_TERMINATE)] {
        let mut socket = rig.portal.dial().await.unwrap();
        send(&mut socket, Pdu::ic_request(Digests::NONE)).await;
        Pdu::read(&mut socket).await.unwrap();
        send(&mut socket, Pdu::capsule(&connect, 7, false)).await;
        let request = at_once(Pdu::read(&mut socket)).await.unwrap();
        assert_eq!(request.kind, R2T);
        let tag = u16_at(&request.header, 2);
        let last = Pdu::h2c_data(7, tag, second_offset, connect.data.slice(300..), true);
        send(&mut socket, Pdu::h2c_data(7, tag, 0, connect.data.slice(..300), false)).await;
        send(&mut socket, last.clone()).await;
        let answer = at_once(Pdu::read(&mut socket)).await.unwrap();
        assert_eq!((answer.kind, u16_at(&answer.header, 14)), (kind, 0));
        if kind == RESPONSE {
            send(&mut socket, last).await;
            assert_eq!(at_once(Pdu::read(&mut socket)).await.unwrap().kind, C2H_TERMINATE);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_with_a_new_namespace_id_cannot_send_its_old_writes() {
    let mut config = config();
    config.hosts.get_mut(HOST).unwrap().namespace_id = 2;
    let rig = Rig::serving(config);
    let host = rig.connect(HOST).await;
    let listed = host.admin().call(Command::identify(2, 0)).await.unwrap();
    assert_eq!(listed.data[..8], [2, 0, 0, 0, 0, 0, 0, 0]);
    host.io(0).call(write(2).nsid(2)).await.unwrap();
    assert_eq!(host.io(0).submit(write(1)).await.unwrap().status, Status::INVALID_NAMESPACE);
    assert_eq!(rig.connect(OTHER_HOST).await.read(0, 1).await.unwrap(), vec![2; 512]);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_gets_no_io_queue_is_not_connected() {
    let rig = Rig::serving(config());
    let host = HostConfig { io_queues: 0, ..HostConfig::new(HOST) };
    let _controller = Controller::connect(&rig.portal, &host, SUBSYSTEM).await.unwrap();
    assert!(rig.subsystem.hosts().is_empty());
}
