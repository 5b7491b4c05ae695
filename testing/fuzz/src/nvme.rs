//! Fuzzes the NVMe/TCP target: its decoder, a whole connection, and DH-HMAC-CHAP.

use ogee_client::{AnyDevice, BlockDevice, MemoryDevice};
use ogee_common::nvme::{ChapSecret, ChapSecrets, DISCOVERY_NQN};
use ogee_nvme::limits::{CAPSULE_DATA_BYTES_MAX, TRANSFER_BYTES_MAX};
use ogee_nvme::pdu::{Decoded, Framing, Header, decode};
use ogee_nvme::{AllowedHost, Subsystem, SubsystemConfig, Target, TargetConfig};
use ogee_test_initiator::pdu::Pdu;
use ogee_test_initiator::{Command, Controller, Digests, Error, HostConfig, Portal, Queue, Result};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const SUBSYSTEM: &str = "nqn.disk";
const HOST: &str = "nqn.host";
const BYSTANDER: &str = "nqn.bystander";
const SIZE_BYTES: u32 = 16 << 10;

/// The first byte chooses what was agreed. The rest are PDUs.
pub(super) fn pdus(bytes: &[u8]) {
    let Some((choice, mut input)) = bytes.split_first() else { return };
    let mut framing = (choice & 4 != 0).then_some(Framing {
        header_digest: choice & 1 != 0,
        data_digest: choice & 2 != 0,
        alignment: 4,
        capsule_bytes_max: CAPSULE_DATA_BYTES_MAX,
        h2c_bytes_max: TRANSFER_BYTES_MAX,
    });
    loop {
        // The outcome is the same if only the bytes arrive that the decoder asks for.
        let mut arrived = 0;
        let mut outcome = decode(&[], framing.as_ref());
        while let Ok(Decoded::Incomplete(wanted)) = outcome {
            assert!(arrived < wanted && wanted <= TRANSFER_BYTES_MAX as usize + 512);
            let Some(part) = input.get(..wanted) else { break };
            arrived = wanted;
            outcome = decode(part, framing.as_ref());
        }
        assert_eq!(outcome, decode(input, framing.as_ref()));
        let Ok(Decoded::Pdu { header, data, len, .. }) = outcome else { return };
        assert!(len == arrived && data.start <= data.end && data.end <= len);
        if let Header::Initialize(requested) = header {
            assert_eq!(framing.replace(requested), None);
        }
        input = &input[len..];
    }
}

/// How far a connection has come when the fuzzer takes it over.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Accepted,
    Initialized,
    Discovery,
    Admin,
    Io,
    ReadOnlyIo,
    Unauthenticated,
}

struct Rig {
    target: Target,
    subsystem: Subsystem,
    device: MemoryDevice,
}

impl Rig {
    fn new(stage: Stage) -> Self {
        let secrets = (stage == Stage::Unauthenticated).then(|| ChapSecrets {
            host: ChapSecret::generate(),
            controller: Some(ChapSecret::generate()),
        });
        let hosts = [(HOST, secrets), (BYSTANDER, None)].map(|(host, secrets)| {
            (
                host.parse().expect("an NQN"),
                AllowedHost { secrets, discoverable: true, namespace_id: 1 },
            )
        });
        let config = SubsystemConfig {
            nqn: SUBSYSTEM.parse().expect("an NQN"),
            uuid: [7; 16],
            size_bytes: SIZE_BYTES.into(),
            sector_bytes: 512,
            read_only: stage == Stage::ReadOnlyIo,
            controller_ids: 1..=4,
            hosts: hosts.into(),
            paths: vec![(([192, 0, 2, 1], 4420).into(), 1)],
        };
        let target = Target::new(TargetConfig { io_queues: 1, connections_max: 64 });
        let device = MemoryDevice::with_sectors(SIZE_BYTES as usize, 512);
        let subsystem = target.add(config, None);
        subsystem.begin_holding(AnyDevice::new(device.clone()));
        target.enable_discovery();
        Self { target, subsystem, device }
    }
}

/// Connects through pipes. Unlike a runtime, it passes on the panic of a connection.
fn run(rig: &Rig, host: impl AsyncFnOnce(&Portal) -> Result<()>) {
    let (started, connections) = std::sync::mpsc::channel();
    let target = rig.target.clone();
    let portal = Portal::new(move || {
        let (ours, theirs) = tokio::io::duplex(8 << 10);
        let connection = tokio::spawn(target.connection(theirs, [192, 0, 2, 2].into()));
        started.send(connection).expect("the receiver lives longer");
        async { Ok(ours) }
    });
    let whole = async {
        host(&portal).await.expect("the target serves well-behaved hosts");
        for connection in connections.try_iter() {
            connection.await.expect("no connection panics");
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let in_time = async { tokio::time::timeout(Duration::from_secs(120), whole).await };
    runtime.expect("a runtime").block_on(in_time).expect("every connection ends");
    assert!(rig.target.stats().queues_open == 0 && rig.subsystem.hosts().is_empty());
}

/// The first byte chooses the [`Stage`]. The second chooses the digests, and the size of the pieces
/// in which the rest arrives.
pub(super) fn connection(bytes: &[u8]) {
    use Stage::{Accepted, Admin, Discovery, Initialized, Io, ReadOnlyIo, Unauthenticated};
    let [stage, choice, input @ ..] = bytes else { return };
    let stages = [Accepted, Initialized, Discovery, Admin, Io, ReadOnlyIo, Unauthenticated];
    let stage = stages[usize::from(*stage) % stages.len()];
    let digests = Digests { header: choice & 1 != 0, data: choice & 2 != 0 };
    let piece_bytes = [24, 71, 600, usize::MAX][usize::from(choice >> 2 & 3)];
    let rig = Rig::new(stage);
    run(&rig, async |portal| {
        let content = vec![0xb5; SIZE_BYTES as usize];
        rig.device.write(0, content.clone().into()).await.expect("it is in memory");
        let bystander = Controller::connect(portal, &HostConfig::new(BYSTANDER), SUBSYSTEM).await?;
        let (_controller, opening) = opening(portal, stage, digests).await?;
        let (mut receiver, mut sender) = tokio::io::split(portal.dial().await?);
        let send = async {
            for piece in [&opening[..]].into_iter().chain(input.chunks(piece_bytes)) {
                sender.write_all(piece).await?;
                tokio::task::yield_now().await;
            }
            sender.shutdown().await
        };
        let mut answers = vec![];
        let _ = tokio::join!(send, receiver.read_to_end(&mut answers));
        // The initiator does not know the padding that the fuzzer's own ICReq may ask for.
        if stage != Accepted {
            check_answers(&answers).await;
        }
        let afterwards = bystander.io(0).call(Command::read(0, SIZE_BYTES / 512, 512)).await?;
        assert!(stage == Io || afterwards.data == content);
        Ok(())
    });
}

/// The controller that an IO queue needs, and the bytes that bring a connection to `stage`.
async fn opening(
    portal: &Portal,
    stage: Stage,
    digests: Digests,
) -> Result<(Option<Controller>, Vec<u8>)> {
    let host = HostConfig { io_queues: 0, ..HostConfig::new(HOST) };
    let enable = Command::set_property(0x14, 0x46_0001);
    let mut controller = None;
    let commands = match stage {
        Stage::Accepted => return Ok((None, vec![])),
        Stage::Initialized => vec![],
        Stage::Discovery => vec![Command::connect(&host, DISCOVERY_NQN, 0, u16::MAX), enable],
        Stage::Admin | Stage::Unauthenticated => {
            vec![Command::connect(&host, SUBSYSTEM, 0, u16::MAX), enable]
        }
        Stage::Io | Stage::ReadOnlyIo => {
            let id = controller.insert(Controller::connect(portal, &host, SUBSYSTEM).await?).id();
            vec![Command::connect(&host, SUBSYSTEM, 1, id)]
        }
    };
    let mut bytes = Pdu::ic_request(digests).encode(digests);
    for command in commands {
        bytes.extend(Pdu::capsule(&command, 0, true).encode(digests));
    }
    Ok((controller, bytes))
}

async fn check_answers(mut answers: &[u8]) {
    loop {
        if let Err(error) = Pdu::read(&mut answers).await {
            return assert_eq!(error, Error::Closed, "the target sends only valid PDUs");
        }
    }
}

/// The input is a list of messages from a host without the secret, each after a length of two
/// bytes. An empty one fetches the target's message.
pub(super) fn chap(mut input: &[u8]) {
    let _ = String::from_utf8_lossy(input).parse::<ChapSecret>();
    let rig = Rig::new(Stage::Unauthenticated);
    run(&rig, async |portal| {
        let queue = Queue::open(portal, Digests::NONE).await?;
        queue.call(Command::connect(&HostConfig::new(HOST), SUBSYSTEM, 0, u16::MAX)).await?;
        while let Some((len, rest)) = input.split_first_chunk() {
            let message;
            (message, input) = rest.split_at(rest.len().min(u16::from_le_bytes(*len).into()));
            let command = match message {
                [] => Command::authentication_receive(),
                _ => Command::authentication_send(message.to_vec()),
            };
            let Ok(answer) = queue.submit(command).await else { break };
            assert!(!answer.data.starts_with(&[1, 3]), "Success1 without the secret");
            assert!(rig.subsystem.hosts().is_empty());
        }
        assert!(queue.call(Command::get_property(0)).await.is_err());
        Ok(())
    });
}
