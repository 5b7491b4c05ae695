//! Pairing and connections between sites, with a real MDS at each and real TLS, on virtual time.

use ogee_client::{Cluster, ClusterConfig, MdsClient};
use ogee_common::id::PeerId;
use ogee_common::{clock, sim};
use ogee_mds::MdsConfig;
use ogee_network::net::{self, Network, Plane};
use ogee_proto::access::{PeerKey, PeerToken};
use ogee_proto::mds::{self as m, PeerState};
use ogee_replication::peers::{Listen, PEER_STREAMS_MAX, PeerError, PeerStream, Peers};
use ogee_test_network::{new_address, use_memory_network};
use ogee_test_support::wait;
use prost::Message;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Makes the wall clock and the MDS's disk follow tokio's paused clock.
pub(crate) fn use_virtual_time() {
    use_memory_network();
    let began = clock::now();
    let tick = move || {
        let now = Duration::from_secs(1_800_000_000) + began.elapsed();
        sim::set_ns(now.as_nanos().try_into().expect("it fits"));
        drop(sim::take_events());
    };
    tick();
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(5)).await;
            tick();
        }
    });
}

/// An MDS and one worker. It calls its only peer `other`.
struct Site {
    mds: MdsClient,
    peers: Peers,
    address: SocketAddr,
    worker: JoinHandle<Infallible>,
    /// Dropping it stops the MDS.
    mds_life: Option<oneshot::Sender<()>>,
    _cluster: Cluster,
    _folder: tempfile::TempDir,
}

impl Site {
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let listen = new_address();
        let text = format!(
            "node = 1\ncluster = 'test'\nbootstrap = true\nlisten = '{listen}'\ndata_dir = {:?}",
            folder.path().join("mds")
        );
        let file = folder.path().join("mds.toml");
        std::fs::write(&file, text).expect("written");
        let (mds_life, ended) = oneshot::channel();
        let config = MdsConfig::load(&file).expect("valid");
        tokio::spawn(ogee_mds::run(config, async { ended.await.unwrap_or_default() }));
        let config = ClusterConfig { mds: vec![listen.to_string()], ..Default::default() };
        let cluster = Cluster::connect(config).await.expect("an MDS");
        let mds = cluster.mds().clone();
        let peers = Peers::new(mds.clone());
        let address = new_address();
        let worker = tokio::spawn(peers.run(Listen::At(address.into())));
        let mds_life = Some(mds_life);
        Self { mds, peers, address, worker, mds_life, _cluster: cluster, _folder: folder }
    }

    async fn invite(&self) -> m::PeerSecret {
        let request = m::InvitePeerRequest { name: "other".into(), advertised: vec![] };
        self.mds.invite_peer(request).await.expect("invited").token.expect("a token")
    }

    /// Waits until it is paired or refused.
    async fn add(&self, token: m::PeerSecret) -> m::MirrorPeer {
        let request =
            m::AddPeerRequest { name: "other".into(), token: Some(token), ..Default::default() };
        self.mds.add_peer(request).await.expect("recorded");
        wait::for_value_async("the end of the pairing", || async {
            sleep(SECOND / 4).await;
            Some(self.other().await).filter(|it| it.state() == PeerState::Paired || it.is_refused)
        })
        .await
    }

    async fn other(&self) -> m::MirrorPeer {
        self.mds.list_peers().await.expect("a list").peers.remove(0)
    }

    async fn connect(&self) -> Result<PeerStream, PeerError> {
        self.peers.connect(PeerId(self.other().await.id)).await
    }

    /// Both ends of a connection that has carried a byte.
    async fn call(&self, server: &Self) -> (PeerStream, PeerStream) {
        let mut near = self.connect().await.expect("connected");
        near.write_u8(7).await.and(near.flush().await).expect("sent");
        let mut far = wait::watched("the connection", server.peers.accept()).await;
        assert_eq!(far.read_u8().await.expect("received"), 7);
        assert_eq!(far.peer().0, server.other().await.id);
        (near, far)
    }

    async fn set_addresses(&self, all: &[SocketAddr]) {
        let addresses =
            Some(m::PeerAddresses { list: all.iter().map(|a| a.to_string()).collect() });
        let request = m::SetPeerRequest { name: "other".into(), addresses, ..Default::default() };
        self.mds.set_peer(request).await.expect("set");
        sleep(3 * SECOND).await;
    }
}

/// The inviting site, the other one, and the used token.
async fn pair() -> (Site, Site, m::PeerSecret) {
    use_virtual_time();
    let a = Site::start().await;
    let b = Site::start().await;
    let token = a.invite().await;
    assert_eq!(b.add(token.clone()).await.state(), PeerState::Paired);
    (a, b, token)
}

#[tokio::test(start_paused = true)]
async fn one_token_pairs_both_directions_and_works_once() {
    let (a, b, token) = pair().await;
    assert_eq!(a.other().await.fingerprint, b.other().await.fingerprint);
    let intruder = Site::start().await.add(token).await;
    assert!(intruder.is_refused && intruder.error.contains("the token was used"), "{intruder:?}");
    a.call(&b).await;
    b.call(&a).await;
}

#[tokio::test(start_paused = true)]
async fn neither_a_used_token_nor_a_peers_public_key_gives_a_stream() {
    let (a, _b, token) = pair().await;
    let token = PeerToken::parse(&token.text).expect("a token");
    let keyring = a.mds.report_peers(m::PeersReport::default()).await.expect("keys");
    let address = a.address.to_string();
    for held in [token.key, PeerKey::generate()] {
        for key in [held.public().to_wire(), keyring.keys[0].their_key.clone()] {
            let mut tls = net::connect_pinned(&address, &held, token.server).await.expect("TLS");
            let said = m::PeerGreeting { key, cluster: vec![9; 16].into(), ..Default::default() };
            tls.write_u16(said.encoded_len().try_into().expect("short")).await.expect("sent");
            tls.write_all(&said.encode_to_vec()).await.and(tls.flush().await).expect("sent");
            tls.read_u16().await.expect("an answer");
            assert!(timeout(SECOND, a.peers.accept()).await.is_err());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_revocation_ends_streams_and_a_new_pairing_keeps_the_id() {
    let (a, b, _) = pair().await;
    let before = a.other().await;
    let (_near, mut far) = b.call(&a).await;
    a.mds.revoke_peer(m::PeerRequest { name: "other".into() }).await.expect("revoked");
    assert!(b.connect().await.expect_err("at once").is_final());
    sleep(3 * SECOND).await;
    assert!(far.write_u8(1).await.is_err());
    assert!(matches!(b.connect().await, Err(PeerError::Unknown { .. })));
    assert!(matches!(a.connect().await, Err(PeerError::Unpaired)));
    let after = a.add(b.invite().await).await;
    assert!(after.id == before.id && after.fingerprint != before.fingerprint, "{after:?}");
    b.call(&a).await;
}

#[tokio::test(start_paused = true)]
async fn our_own_revocation_is_no_failure_of_the_peer() {
    let (a, b, _) = pair().await;
    a.call(&b).await;
    a.mds.revoke_peer(m::PeerRequest { name: "other".into() }).await.expect("revoked");
    assert!(matches!(a.connect().await, Err(PeerError::Unpaired)));
}

#[tokio::test(start_paused = true)]
async fn old_keys_work_until_the_new_ones_do() {
    let (a, b, _) = pair().await;
    let token = a.invite().await;
    sleep(3 * SECOND).await;
    let (_near, mut far) = b.call(&a).await;
    b.add(token).await;
    assert!(far.write_u8(1).await.is_err());
    sleep(SECOND).await;
    b.call(&a).await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_without_its_mds_admits_nobody_and_ends_its_streams() {
    let (mut a, b, _) = pair().await;
    let (_near, mut far) = b.call(&a).await;
    a.mds_life = None;
    sleep(5 * SECOND).await;
    far.write_u8(1).await.expect("it outlasts an election");
    let (refused, ()) = tokio::join!(b.connect(), sleep(30 * SECOND));
    assert!(!refused.expect_err("no MDS").is_final());
    assert!(far.write_u8(1).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn dead_hung_and_foreign_addresses_cost_under_a_second() {
    let (a, b, _) = pair().await;
    let [dead, hung] = [new_address(), new_address()];
    let _never_accepts = net::listen(hung).await.expect("a port");
    b.set_addresses(&[dead, hung, b.address, a.address]).await;
    for _ in 0..8 {
        timeout(SECOND, b.call(&a)).await.expect("in time");
    }
    b.set_addresses(&[dead, b.address]).await;
    assert!(!b.connect().await.expect_err("nobody").is_final());
}

#[tokio::test(start_paused = true)]
async fn a_peer_follows_a_worker_to_another_host() {
    let (mut a, b, _) = pair().await;
    a.worker.abort();
    sleep(20 * SECOND).await;
    assert!(!a.other().await.error.contains("no snapclone runs"), "it may only be starved");
    sleep(11 * SECOND).await;
    assert!(a.other().await.error.contains("no snapclone runs"));
    assert!(matches!(b.connect().await, Err(PeerError::Unreachable { .. })));
    a.peers = Peers::new(a.mds.clone());
    tokio::spawn(a.peers.run(Listen::At(new_address().into())));
    sleep(6 * SECOND).await;
    b.call(&a).await;
}

#[tokio::test(start_paused = true)]
async fn silent_outsiders_keep_no_peer_out_and_a_peer_has_a_limit() {
    let (a, b, _) = pair().await;
    let mut silent = vec![];
    for _ in 0..600 {
        silent.push(Network::default().connect(a.address, Plane::Data).await.expect("TCP"));
    }
    let mut streams = vec![];
    for _ in 0..PEER_STREAMS_MAX {
        streams.push(b.call(&a).await);
    }
    assert!(matches!(b.connect().await, Err(PeerError::Refused { is_final: false, .. })));
    streams.pop();
    b.call(&a).await;
    for mut outsider in silent {
        assert!(timeout(16 * SECOND, outsider.read_u8()).await.expect("closed").is_err());
    }
}
