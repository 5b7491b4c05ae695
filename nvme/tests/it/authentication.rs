//! DH-HMAC-CHAP on whole connections: who knows a host's name, but not its secret, gets nothing.

use crate::rig::{HOST, OTHER_HOST, Rig, SUBSYSTEM, at_once, config, pass};
use ogee_common::nvme::{ChapSecret, ChapSecrets};
use ogee_nvme::SubsystemConfig;
use ogee_test_initiator::{
    Command, Controller, Digests, Error, HostConfig, Queue, Result, Status, authenticate,
};

/// [`HOST`], with new secrets.
fn new_host() -> HostConfig {
    let controller = Some(ChapSecret::generate());
    let chap = Some(ChapSecrets { host: ChapSecret::generate(), controller });
    HostConfig { chap, digests: Digests::BOTH, ..HostConfig::new(HOST) }
}

fn allowing(host: &HostConfig) -> SubsystemConfig {
    let mut config = config();
    config.hosts.get_mut(HOST).unwrap().secrets = host.chap.clone();
    config
}

async fn connect(rig: &Rig, host: &HostConfig) -> Result<Controller> {
    Controller::connect(&rig.portal, host, SUBSYSTEM).await
}

/// A queue that has sent Connect, and nothing since.
async fn unproved(rig: &Rig, host: &str, queue_id: u16, controller_id: u16) -> Result<Queue> {
    let queue = Queue::open(&rig.portal, Digests::NONE).await?;
    queue
        .call(Command::connect(&HostConfig::new(host), SUBSYSTEM, queue_id, controller_id))
        .await?;
    Ok(queue)
}

#[tokio::test(start_paused = true)]
async fn an_impostor_neither_joins_nor_ends_a_controller() {
    let host = new_host();
    let rig = Rig::serving(allowing(&host));
    let real = connect(&rig, &host).await.unwrap();
    let mut impostors = vec![];
    for _ in 0..6 {
        assert_eq!(connect(&rig, &new_host()).await.err(), Some(Error::Authentication));
        impostors.push(unproved(&rig, HOST, 0, u16::MAX).await.unwrap());
        impostors.push(unproved(&rig, HOST, 2, real.id()).await.unwrap());
    }
    assert!(unproved(&rig, OTHER_HOST, 2, real.id()).await.is_err(), "as a host without secrets");
    for queue in &impostors {
        for command in [
            Command::set_property(0x14, 0x46_0001),
            Command::identify(1, 0),
            Command::write(0, vec![0xee; 512], 512),
            Command::read(0, 1, 512),
        ] {
            let answer = queue.submit(command).await.unwrap();
            assert_eq!((answer.status, answer.data.len()), (Status::AUTHENTICATION_REQUIRED, 0));
        }
    }
    let stats = rig.target.stats();
    assert_eq!((stats.queues_open, stats.authentication_failures), (2, 6));
    pass(61).await;
    for queue in &impostors {
        at_once(queue.closed()).await;
    }
    assert!(real.read(0, 1).await.unwrap() == vec![0; 512]);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_secret_is_worthless_also_in_the_middle_of_a_handshake() {
    let [old, new] = [new_host(), new_host()];
    let rig = Rig::serving(config());
    let without_secret = rig.connect(HOST).await;
    rig.subsystem.update(allowing(&old));
    at_once(without_secret.closed()).await;

    let connected = connect(&rig, &old).await.unwrap();
    let connecting = unproved(&rig, HOST, 0, u16::MAX).await.unwrap();
    rig.subsystem.update(allowing(&new));
    let _ = authenticate(&connecting, &old, SUBSYSTEM).await;
    at_once(connected.closed()).await;
    at_once(connecting.closed()).await;
    assert!(rig.subsystem.hosts().is_empty());
    connect(&rig, &new).await.unwrap().write(0, vec![1; 512]).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_host_may_authenticate_again_while_it_writes() {
    let host = new_host();
    let rig = Rig::serving(allowing(&host));
    let controller = connect(&rig, &host).await.unwrap();
    rig.device.hold.send_replace(true);
    let write = controller.io(0).submit(Command::write(0, vec![1; 512], 512));
    for queue in [controller.admin(), controller.io(0)] {
        authenticate(queue, &host, SUBSYSTEM).await.unwrap();
    }
    rig.device.hold.send_replace(false);
    assert_eq!(write.await.unwrap().status, Status::SUCCESS);

    let again = authenticate(controller.io(0), &new_host(), SUBSYSTEM).await;
    assert_eq!(again, Err(Error::Authentication));
    at_once(controller.closed()).await;
}

#[tokio::test(start_paused = true)]
async fn an_outsider_cannot_order_a_large_answer() {
    let rig = Rig::serving(allowing(&new_host()));
    let queue = unproved(&rig, HOST, 0, u16::MAX).await.unwrap();
    let large = Command::authentication_receive().dword(11, 1 << 20).receiving(1 << 20);
    assert_eq!(queue.submit(large).await.unwrap().status, Status::INVALID_FIELD);
}
