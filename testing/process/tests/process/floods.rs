//! A tenant takes all that the daemons give it. Others still work.

use anyhow::{Context, Result, bail};
use ogee_client::{BlockDevice, ClusterConfig};
use ogee_network::net::{IDENTITY_CONNECTIONS_MAX, Network, Plane, Stream, TlsConfig, channel};
use ogee_proto::grpc::{MdsStub, methods};
use ogee_proto::mds::{ClientReport, Empty};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

/// RFC 9113, section 6.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const NO_INITIAL_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];

const CALLS_MAX: u32 = 256;

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).expect("short").to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

/// The numbers of replies that have begun, and of refusals.
type Replies = (u32, u32);

/// Makes calls whose replies it never takes. Without `is_whole` it does not even finish them. The
/// last one follows when the others are as far as they get.
async fn leave_calls_open(
    mut mds: Stream,
    is_whole: bool,
    seen: watch::Sender<Replies>,
) -> Result<()> {
    let path = methods::list_pools.path.as_bytes();
    // POST, http and the path: RFC 7541, appendix A.
    let headers = [&[0x83, 0x86, 0x04, u8::try_from(path.len())?], path].concat();
    mds.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
    mds.write_all(&frame(SETTINGS, 0, 0, &NO_INITIAL_WINDOW)).await?;
    let mut sent = 0;
    loop {
        while sent < CALLS_MAX + u32::from(!is_whole || seen.borrow().0 == CALLS_MAX) {
            mds.write_all(&frame(HEADERS, END_HEADERS, 2 * sent + 1, &headers)).await?;
            if is_whole {
                mds.write_all(&frame(DATA, END_STREAM, 2 * sent + 1, &[0; 5])).await?;
            }
            sent += 1;
        }
        mds.flush().await?;
        let mut head = [0; 9];
        mds.read_exact(&mut head).await?;
        let mut body = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        mds.read_exact(&mut body).await?;
        match (head[3], head[4] & END_STREAM) {
            (PING, _) => mds.write_all(&frame(PING, ACK, 0, &body)).await?,
            (HEADERS, 0) => seen.send_modify(|(begun, _)| *begun += 1),
            (HEADERS, _) => seen.send_modify(|(_, refused)| *refused += 1),
            _ => {}
        }
    }
}

async fn all_connections(network: &Network, addr: &str) -> Result<Vec<Stream>> {
    let mut held = vec![];
    while held.len() <= IDENTITY_CONNECTIONS_MAX {
        match network.connect_host(addr, Plane::Data).await {
            Err(error) if error.kind() == ErrorKind::QuotaExceeded => return Ok(held),
            stream => held.push(stream?),
        }
    }
    bail!("{addr} takes any number of connections")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system test"]
async fn a_tenant_at_its_limits_keeps_nobody_else_out() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?;
    let cluster = Cluster::start_with("floods", 3, 1, &["--copysets", "1"])?;
    cluster.logs().expect("calls open, the limit");
    cluster.logs().expect("too many connections");
    cluster.ok(&["tenant", "create", "acme"])?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let join = |name| {
        let dir = cluster.join(&format!("host {name} --tenant acme"))?;
        anyhow::Ok(Network::new(Some(&TlsConfig { dir }))?)
    };
    let admin = cluster.connect().await?;

    for (name, is_whole, expected) in [("unread", true, (CALLS_MAX, 1)), ("unsent", false, (0, 1))]
    {
        let network = join(name)?;
        let mds = network.connect_host(&cluster.mds()[0], Plane::Control).await?;
        let (seen, mut replies) = watch::channel((0, 0));
        let flood = tokio::spawn(leave_calls_open(mds, is_whole, seen));
        let answered = replies.wait_for(|(begun, refused)| *refused > 0 || *begun > CALLS_MAX);
        assert_eq!(*wait::watched("the last reply", answered).await?, expected);
        let second = channel(&network, &cluster.mds()[0], wait::WATCHDOG).context("an address")?;
        let mut stub = MdsStub::new(second);
        let refused = stub.list_pools(Empty {}).await.expect_err("its connections count together");
        assert!(refused.message().contains("has 256 calls open"), "{refused}");
        let report = ClientReport { client: 1, ..Default::default() };
        stub.report_client(report).await.context("a heartbeat")?;
        let config = ClusterConfig { network, ..cluster.client_config()? };
        let own = ogee_client::Cluster::connect_lazy(config)?;
        let (waited, other) = tokio::join!(own.mds().list_pools(), async {
            admin.mds().list_pools().await.map(|_| flood.abort())
        });
        other.and(waited)?;
    }

    let disks = admin.mds().list_chunkservers().await?.chunkservers;
    let greedy = join("greedy")?;
    let held = all_connections(&greedy, &disks[0].addr).await?;
    join("modest")?.connect_host(&disks[0].addr, Plane::Data).await?;
    let disk = cluster.attach("disk").await?;
    disk.write(0, vec![7; 1 << 20].into()).await?;
    assert_eq!(disk.read(0, 1 << 20).await?.to_vec(), vec![7; 1 << 20]);
    disk.detach().await?;
    wait::for_value_async("its name in status", async || {
        drop(greedy.connect_host(&disks[0].addr, Plane::Data).await);
        let problems = admin.mds().cluster_status().await.ok()?.problems;
        problems.into_iter().find(|it| it.text.starts_with("host:greedy@acme is at its limit"))
    })
    .await;
    drop(held);
    let again = async { while greedy.connect_host(&disks[0].addr, Plane::Data).await.is_err() {} };
    wait::watched("room for a connection", again).await;
    // Closing the connections is the remedy that status prints.
    wait::for_value("the end of the problem", || {
        Ok((!cluster.ok(&["status"])?.contains("is at its limit")).then_some(()))
    })?;
    cluster.shut_down()
}
