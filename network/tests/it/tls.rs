//! TLS on real sockets: what goes through, who is refused, and that nothing readable passes the
//! wire.

use bytes::Bytes;
use ogee_common::id::{ConnectionGeneration, SessionId};
use ogee_network::link::{Handler, Link, LinkError, Responder, serve};
use ogee_network::net::{self, CA_FILE, CERTIFICATE_FILE, KEY_FILE, Network, Plane, TlsConfig};
use ogee_proto::access::{self, Holder, NewKey};
use ogee_proto::data::{Frame, HelloHeader, Opcode, Role, Status};
use ogee_proto::mds::CertificateLife;
use smallvec::smallvec;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const DAEMON: &str = "storage:node";
const CLIENT: &str = "admin:ann";
/// As for HTTPS.
const OUTSIDER: &str = "";
const DAY: u64 = 86_400;

struct Authority(access::Authority);

impl Authority {
    fn new() -> Self {
        Self(access::Authority::generate().expect("an authority"))
    }

    fn write(&self, dir: &Path, names: &[&str], who: &str) {
        self.write_aged(dir, names, who, 0);
    }

    /// A certificate for 90 days that was issued `days` ago.
    fn write_aged(&self, dir: &Path, names: &[&str], who: &str, days: u64) {
        let names: Vec<String> = names.iter().map(|n| (*n).to_owned()).collect();
        let issued_unix_s = ogee_common::clock::unix_ms() / 1000 - days * DAY;
        let life = CertificateLife { issued_unix_s, expires_unix_s: issued_unix_s + 90 * DAY };
        let holder = who.parse().map_or(Holder::Outsider, Holder::Member);
        self.0.issue(holder, &names, life).expect("a certificate").store(dir).expect("written");
    }

    fn network(&self, names: &[&str], who: &str) -> Network {
        let dir = tempfile::tempdir().expect("a folder");
        self.write(dir.path(), names, who);
        load(dir.path())
    }
}

fn load(dir: &Path) -> Network {
    Network::new(Some(&TlsConfig { dir: dir.to_owned() })).expect("certificates")
}

struct Echo;

impl Handler for Echo {
    fn handle(&self, frame: Frame, responder: Responder) {
        responder.send(Status::Ok, frame.op_header(), frame.payload());
    }
}

/// Serves frames to whoever is admitted.
async fn start(network: Network) -> SocketAddr {
    let listener = net::listen(([127, 0, 0, 1], 0).into()).await.expect("listen");
    let addr = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok(accepted) = net::accept(&listener).await {
            let network = network.clone();
            tokio::spawn(async move {
                if let Ok(stream) = network.admit(accepted).await {
                    // Its end is the client's business.
                    let _ = serve(stream, 9, |_| Ok(Echo)).await;
                }
            });
        }
    });
    addr
}

fn hello(role: Role) -> HelloHeader {
    HelloHeader {
        version_min: 1,
        version_max: 1,
        role,
        process: 0,
        target: 9,
        session: SessionId(1),
        generation: ConnectionGeneration(1),
        cluster: [0; 16],
    }
}

async fn connect(network: &Network, addr: SocketAddr) -> Result<Link, LinkError> {
    Link::connect(network, addr, &hello(Role::Client)).await
}

fn text(error: &LinkError) -> String {
    use std::error::Error;
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

#[tokio::test]
async fn many_and_large_frames_pass_both_ways() {
    crate::freeze_clock();
    let authority = Authority::new();
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    // Over a UNIX socket, and over TLS.
    for addr in [addr, tap(addr).await.0] {
        echo_many(&connect(&authority.network(&[], CLIENT), addr).await.expect("connect")).await;
    }
}

async fn echo_many(link: &Link) {
    let big = Bytes::from((0..1u32 << 20).map(|i| (i % 251).to_le_bytes()[0]).collect::<Vec<_>>());
    let payload = |i: u32| {
        if i.is_multiple_of(50) { big.clone() } else { Bytes::copy_from_slice(&i.to_le_bytes()) }
    };
    let calls: Vec<_> = (0..500u32)
        .map(|i| link.call(Opcode::Status, &i.to_le_bytes(), smallvec![payload(i)]))
        .collect();
    for (i, call) in (0..500u32).zip(calls) {
        let reply = ogee_test_support::wait::watched("a reply", call).await.expect("a reply");
        assert_eq!(reply.op_header(), i.to_le_bytes());
        assert!(reply.payload() == payload(i), "frame {i}");
    }
}

#[tokio::test]
async fn a_peer_without_a_certificate_of_the_authority_is_refused() {
    crate::freeze_clock();
    let authority = Authority::new();
    let other = Authority::new();
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    let plain = connect(&Network::default(), addr).await.expect_err("plain");
    assert!(
        !matches!(plain, LinkError::Refused { .. }),
        "the server understood a plain frame: {plain}"
    );
    let outsider = connect(&other.network(&[], CLIENT), addr).await.expect_err("another authority");
    assert!(text(&outsider).contains("is not signed by an authority"), "{}", text(&outsider));
    let friend = authority.network(&[], CLIENT);
    let elsewhere = start(authority.network(&["10.1.2.3"], DAEMON)).await;
    let error = connect(&friend, elsewhere).await.expect_err("a certificate for another address");
    assert!(text(&error).contains("127.0.0.1"), "{}", text(&error));
    let impostor = start(authority.network(&["127.0.0.1"], CLIENT)).await;
    let error = connect(&friend, impostor).await.expect_err("a client poses as a server");
    assert!(text(&error).contains("not that of a storage host"), "{}", text(&error));
    let unencrypted = start(Network::default()).await;
    let error = connect(&friend, unencrypted).await.expect_err("a server without TLS");
    assert!(!matches!(error, LinkError::Refused { .. }), "{error}");
    connect(&friend, addr).await.expect("and the right one is not");
}

#[tokio::test]
async fn a_server_without_certificates_from_the_client_learns_of_it() {
    crate::freeze_clock();
    let authority = Authority::new();
    let other = Authority::new();
    // The client trusts the server, but the server does not trust the client.
    let dir = tempfile::tempdir().expect("a folder");
    other.write(dir.path(), &[], CLIENT);
    std::fs::write(dir.path().join(CA_FILE), authority.0.certificate_pem()).expect("written");
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    connect(&load(dir.path()), addr).await.expect_err("an unknown client");
}

#[tokio::test]
async fn a_clients_certificate_is_not_good_for_a_daemon() {
    crate::freeze_clock();
    let authority = Authority::new();
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    let client = authority.network(&[], CLIENT);
    for role in [Role::Chunkserver, Role::Mds] {
        let refused =
            Link::connect(&client, addr, &hello(role)).await.expect_err("a client as a daemon");
        assert!(
            matches!(refused, LinkError::Refused { status: Status::Forbidden, .. }),
            "{refused}"
        );
        let daemon = authority.network(&["10.0.0.1"], DAEMON);
        Link::connect(&daemon, addr, &hello(role)).await.expect("a daemon as a daemon");
    }
}

#[tokio::test]
async fn the_plane_and_the_peer_are_known_before_a_byte_is_sent() {
    crate::freeze_clock();
    let authority = Authority::new();
    let listener = net::listen(([127, 0, 0, 1], 0).into()).await.expect("listen");
    let addr = listener.local_addr().expect("bound");
    let server = authority.network(&["127.0.0.1", "localhost"], DAEMON);
    let client = authority.network(&[], CLIENT);
    for plane in [Plane::Data, Plane::Control] {
        let admitted = async { server.admit(net::accept(&listener).await.expect("accept")).await };
        let (stream, other) = tokio::join!(admitted, client.connect(addr, plane));
        let mut stream = stream.expect("admitted");
        let other = other.expect("connected");
        assert_eq!(
            (stream.plane().await.expect("known"), stream.peer().to_string()),
            (Some(plane), CLIENT.to_owned())
        );
        assert_eq!(other.peer().to_string(), DAEMON);
        assert_eq!([stream.is_local(), other.is_local()], [plane == Plane::Data; 2]);
    }
    let name = format!("localhost:{}", addr.port());
    let admitted = async { server.admit(net::accept(&listener).await.expect("accept")).await };
    let (stream, other) = tokio::join!(admitted, client.connect_host(&name, Plane::Control));
    assert!(stream.is_ok() && other.is_ok(), "by name: {stream:?} {other:?}");
}

/// A relay that keeps what passes.
async fn tap(to: SocketAddr) -> (SocketAddr, Arc<Mutex<Vec<u8>>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let addr = listener.local_addr().expect("bound");
    let seen = Arc::new(Mutex::new(vec![]));
    let kept = seen.clone();
    tokio::spawn(async move {
        let (client, _) = listener.accept().await.expect("accept");
        let server = tokio::net::TcpStream::connect(to).await.expect("connect");
        let (mut cr, mut cw) = client.into_split();
        let (mut sr, mut sw) = server.into_split();
        let up = async {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(n @ 1..) = cr.read(&mut buffer).await {
                kept.lock().expect("no panics").extend_from_slice(&buffer[..n]);
                sw.write_all(&buffer[..n]).await.expect("sent on");
            }
        };
        tokio::select! { () = up => {}, _ = tokio::io::copy(&mut sr, &mut cw) => {} }
    });
    (addr, seen)
}

#[tokio::test]
async fn nothing_readable_passes_the_wire() {
    const SECRET: &[u8] = b"the quick brown fox jumps over the lazy dog";
    crate::freeze_clock();
    let authority = Authority::new();
    for (server, client, readable) in [
        (Network::default(), Network::default(), true),
        (authority.network(&["127.0.0.1"], DAEMON), authority.network(&[], CLIENT), false),
    ] {
        let (addr, seen) = tap(start(server).await).await;
        let link = connect(&client, addr).await.expect("connect");
        link.call(Opcode::Status, b"header", smallvec![Bytes::from_static(SECRET)])
            .await
            .expect("a reply");
        let found = seen.lock().expect("no panics").windows(SECRET.len()).any(|w| w == SECRET);
        assert_eq!(found, readable);
    }
}

#[tokio::test]
async fn a_connection_through_a_proxy_on_this_host_stays_there_and_prefers_aes_128() {
    crate::freeze_clock();
    let authority = Authority::new();
    let (addr, seen) = tap(start(authority.network(&["127.0.0.1"], DAEMON)).await).await;
    let link = connect(&authority.network(&[], CLIENT), addr).await.expect("connect");
    link.call(Opcode::Status, b"", smallvec![vec![7; 1 << 16].into()]).await.expect("a reply");
    let seen = seen.lock().expect("no panics");
    assert!(seen.len() > 1 << 16);
    // The ClientHello's first cipher suite follows its session id (RFC 8446, 4.1.2 and B.4).
    assert_eq!(seen[46 + usize::from(seen[43])..][..2], [0x13, 0x01]);
}

#[tokio::test]
async fn changed_certificates_are_used_and_bad_ones_are_not() {
    crate::freeze_clock();
    let old = Authority::new();
    let new = Authority::new();
    let dir = tempfile::tempdir().expect("a folder");
    old.write(dir.path(), &["127.0.0.1"], DAEMON);
    let server = load(dir.path());
    let addr = start(server).await;
    let before = old.network(&[], CLIENT);
    let after = new.network(&[], CLIENT);
    connect(&before, addr).await.expect("the old authority");
    std::fs::write(dir.path().join(CERTIFICATE_FILE), "rubbish").expect("written");
    later().await;
    connect(&before, addr).await.expect("rubbish leaves the old certificate in use");
    new.write(dir.path(), &["127.0.0.1"], DAEMON);
    later().await;
    connect(&after, addr).await.expect("the new authority");
    connect(&before, addr).await.expect_err("the old authority is gone");
}

async fn echo(link: &Link) -> Result<Frame, LinkError> {
    link.call(Opcode::Status, b"", smallvec![]).await
}

#[tokio::test]
async fn a_connection_outlives_a_renewal_but_not_its_authority() {
    crate::freeze_clock();
    let old = Authority::new();
    let dir = tempfile::tempdir().expect("a folder");
    old.write(dir.path(), &["127.0.0.1"], DAEMON);
    let server = load(dir.path());
    let link =
        connect(&old.network(&[], CLIENT), start(server.clone()).await).await.expect("connect");
    let renewed = old.0.sign(&server.certificate().expect("TLS").renewed()).expect("signed");
    access::store_certificate(dir.path(), &renewed).expect("written");
    server.tend().await.expect("reloaded");
    echo(&link).await.expect("it is still open");
    std::fs::write(dir.path().join(CA_FILE), Authority::new().0.certificate_pem())
        .expect("written");
    access::store_certificate(dir.path(), &renewed).expect("written");
    server.tend().await.expect("reloaded");
    echo(&link).await.expect_err("it is closed");
}

#[tokio::test]
async fn a_revoked_name_loses_its_connections_and_stays_out_after_a_restart() {
    crate::freeze_clock();
    let authority = Authority::new();
    let dir = tempfile::tempdir().expect("a folder");
    authority.write(dir.path(), &["127.0.0.1"], DAEMON);
    let server = load(dir.path());
    let addr = start(server.clone()).await;
    let revoked = authority.network(&[], "host:hv1");
    let lost = connect(&revoked, addr).await.expect("connect");
    let remote = connect(&revoked, tap(addr).await.0).await.expect("connect");
    let kept = connect(&authority.network(&[], "host:hv2"), addr).await.expect("connect");
    server.revoke(vec!["hv1".to_owned()]).await.expect("stored");
    echo(&lost).await.expect_err("it is closed");
    echo(&remote).await.expect_err("also under TLS");
    echo(&kept).await.expect("others continue");
    for addr in [addr, start(load(dir.path())).await] {
        let error = connect(&revoked, addr).await.expect_err("revoked");
        assert!(text(&error).contains("is revoked"), "{}", text(&error));
    }
}

#[tokio::test]
async fn an_expired_certificate_is_refused_although_it_has_connected_before() {
    crate::freeze_clock();
    let authority = Authority::new();
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    let dir = tempfile::tempdir().expect("a folder");
    let life = CertificateLife::from_now(Duration::from_secs(2));
    let own = authority.0.issue(Holder::Member(CLIENT.parse().unwrap()), &[], life);
    own.expect("a certificate").store(dir.path()).expect("written");
    let client = load(dir.path());
    // With resumed sessions this would continue for ever.
    let error = loop {
        let is_over = ogee_common::clock::unix_ms() / 1000 > life.expires_unix_s;
        match connect(&client, addr).await {
            Ok(_) => assert!(!is_over, "it has expired"),
            Err(error) => break error,
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    assert!(text(&error).contains("our certificate has expired"), "{}", text(&error));
}

#[test]
fn a_storage_host_renews_what_its_authority_has_signed_and_nothing_else() {
    let authority = Authority::new();
    let root = tempfile::tempdir().expect("a folder");
    for (folder, signer, who, days, is_renewed) in [
        ("storage", &authority, DAEMON, 400, true),
        ("admin", &authority, CLIENT, 31, true),
        ("service", &authority, "service:node", 29, false),
        ("host", &Authority::new(), CLIENT, 31, false),
    ] {
        let dir = root.path().join(folder);
        signer.write_aged(&dir, &[], who, days);
        let now = load(&dir).certificate().expect("TLS");
        assert_eq!(now.life.left().as_secs() > 89 * DAY, is_renewed, "{folder}");
        assert_eq!(now.holder, Holder::Member(who.parse().unwrap()));
    }
}

#[tokio::test]
async fn neither_an_https_certificate_nor_an_invitation_opens_the_data_plane() {
    crate::freeze_clock();
    let authority = Authority::new();
    let addr = start(authority.network(&["127.0.0.1"], DAEMON)).await;
    let https = authority.network(&["127.0.0.1"], OUTSIDER);
    let invitation =
        access::Invitation::new(&authority.0, DAEMON.parse().unwrap(), vec![]).unwrap();
    for client in [&https, &Network::invited(&invitation).unwrap()] {
        let error = connect(client, addr).await.expect_err("no role");
        assert!(text(&error).contains("has no role"), "{}", text(&error));
    }
    connect(&authority.network(&[], CLIENT), start(https).await).await.expect_err("no daemon");
}

/// Advances the clock past the interval at which certificates are reloaded.
async fn later() {
    tokio::time::advance(Duration::from_secs(11)).await;
}

#[test]
fn errors_name_the_invalid_file() {
    let authority = Authority::new();
    let dir = tempfile::tempdir().expect("a folder");
    let why = || {
        use std::error::Error;
        let config = TlsConfig { dir: dir.path().to_owned() };
        let error = Network::new(Some(&config)).expect_err("of no use");
        let below = error.source().map(ToString::to_string).unwrap_or_default();
        format!("{error}: {below}")
    };
    assert!(why().contains(CA_FILE), "{}", why());
    authority.write(dir.path(), &["127.0.0.1"], DAEMON);
    let other = NewKey::generate().expect("a key").to_pem();
    for (file, text) in [
        (CERTIFICATE_FILE, ""),
        (CERTIFICATE_FILE, "-----BEGIN"),
        (KEY_FILE, ""),
        (KEY_FILE, &other),
    ] {
        authority.write(dir.path(), &["127.0.0.1"], DAEMON);
        std::fs::write(dir.path().join(file), text).expect("written");
        let named = if text == other { dir.path().display().to_string() } else { file.to_owned() };
        assert!(why().contains(&named), "{}", why());
    }
}

/// Like [`start`], with the relay plane. It drops each connection unless `admits` agrees.
async fn start_relaying(
    network: Network,
    admits: impl Fn() -> bool + Send + 'static,
    is_peer: impl Fn(&str) -> bool + Clone + Send + Sync + 'static,
) -> SocketAddr {
    let listener = net::listen(([127, 0, 0, 1], 0).into()).await.expect("listen");
    let addr = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok(accepted) = net::accept(&listener).await {
            if !admits() {
                continue;
            }
            let network = network.clone();
            let is_peer = is_peer.clone();
            tokio::spawn(async move {
                let mut stream = network.admit(accepted).await?;
                match stream.plane().await? {
                    Some(Plane::Relay) => network.serve_relay(stream, is_peer).await,
                    _ => serve(stream, 9, |_| Ok(Echo)).await,
                }
            });
        }
    });
    addr
}

#[tokio::test]
async fn a_relay_leads_only_to_its_peers_and_lends_nobody_its_certificate() {
    crate::freeze_clock();
    let authority = Authority::new();
    let daemon = authority.network(&["127.0.0.1"], DAEMON);
    for is_peer in [true, false] {
        // The target takes only the connection that follows a request to the relay.
        let announced = Arc::new(AtomicBool::new(false));
        let expected = announced.clone();
        let admits = move || expected.swap(false, Ordering::SeqCst);
        let target = start_relaying(daemon.clone(), admits, |_| false).await;
        let announce = move |_: &str| {
            announced.store(is_peer, Ordering::SeqCst);
            is_peer
        };
        let relay = start_relaying(daemon.clone(), || true, announce).await;
        if !is_peer {
            let mut stream = daemon.connect(relay, Plane::Relay).await.expect("connect");
            let to = target.to_string();
            let request = [&[b'T', u8::try_from(to.len()).unwrap(), 0], to.as_bytes()].concat();
            stream.write_all(&request).await.expect("send");
            stream.flush().await.expect("send");
            stream.read_u8().await.expect_err("the relay does not agree");
            continue;
        }
        let client = authority.network(&[], CLIENT).with_probes(tokio::runtime::Handle::current());
        client.add_relays(&[target.to_string(), relay.to_string()]);
        connect(&client, target).await.expect_err("the direct link is broken");
        client.suspect(&target.to_string());
        while client.broken_links().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(!client.connect(target, Plane::Data).await.expect("a tunnel").is_local());
        let link = connect(&client, target).await.expect("connect through the relay");
        let big = Bytes::from(vec![7; 1 << 20]);
        let reply = link.call(Opcode::Status, b"", smallvec![big.clone()]).await;
        assert_eq!(reply.expect("a reply").payload(), big);
        let as_daemon = Link::connect(&client, target, &hello(Role::Chunkserver)).await;
        assert!(matches!(as_daemon, Err(LinkError::Refused { status: Status::Forbidden, .. })));
    }
}

#[tokio::test]
async fn silent_connections_replace_each_other_and_keep_nobody_out() {
    crate::freeze_clock();
    let authority = Authority::new();
    let secure = [authority.network(&["127.0.0.1"], DAEMON), authority.network(&[], CLIENT)];
    for [server, client] in [secure, Default::default()] {
        let began = tokio::time::Instant::now();
        let addr = start(server.with_open_files(64)).await;
        let early = connect(&client, addr).await.expect("connect");
        let mut silent = vec![];
        for _ in 0..40 {
            silent.push(tokio::net::TcpStream::connect(addr).await.expect("connect"));
        }
        for mut oldest in silent.drain(..32) {
            oldest.read_u8().await.expect_err("it is closed");
        }
        for link in [early, connect(&client, addr).await.expect("connect")] {
            link.call(Opcode::Status, &[], smallvec![]).await.expect("a reply");
        }
        assert_eq!(began.elapsed(), Duration::ZERO, "no timeout has helped");
    }
}
