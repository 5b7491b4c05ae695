//! Mutual TLS 1.3 for cluster connections.
//!
//! One directory holds a process's certificate, key and trusted authority (`certificates.rs`).
//! Invariants: both certificates are verified for every connection, because sessions are never
//! resumed. Each must name a principal that is not revoked. The server's must be for the role
//! `storage`, and for the address or name that the client connected to.
//!
//! In TLS 1.3, a client's handshake completes before the server has checked its certificate. The
//! server therefore sends one more byte, its [`Verdict`], so that a refused client can report why.

use super::certificates::{Identity, TlsError, Watched};
use super::quotas::Quotas;
use super::same_host::{self, Place};
use super::sessions::Sessions;
use super::{Peer, Plane, Stream};
use ogee_proto::access::{Authority, Certificate, Holder, Invitation, Principal, Role};
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, CipherSuite, ClientConfig, CommonState, RootCertStore,
    ServerConfig, version,
};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// ALPN of the data protocol.
const ALPN_DATA: &[u8] = b"ogee/1";
/// ALPN of gRPC.
const ALPN_CONTROL: &[u8] = b"h2";
/// ALPN of probes and tunnels.
const ALPN_RELAY: &[u8] = b"ogee-relay/1";

/// Where certificates are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub dir: PathBuf,
}

/// The name or address that a server's certificate must match.
#[derive(Debug, Clone)]
pub(super) enum Server {
    Address(IpAddr),
    Name(String),
}

impl Server {
    /// The host of `host:port`.
    pub(super) fn of(addr: &str) -> Self {
        match addr.parse::<std::net::SocketAddr>() {
            Ok(addr) => Self::Address(addr.ip()),
            Err(_) => Self::Name(addr.rsplit_once(':').map_or(addr, |(name, _)| name).to_owned()),
        }
    }
}

/// What a server says about a client whose certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Admitted = 0,
    Revoked = 1,
    Outsider = 2,
    TooManyConnections = 3,
}

/// rustls 0.23 reads 4 KiB at a time, which would cost a system call for each page.
pub(super) fn buffered(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(64 << 10, stream)
}

/// The algorithms of all TLS in Ogee. They prefer AES-128-GCM, which is the cheapest, and as strong
/// as our keys and key exchange.
#[allow(deprecated, reason = "ring has no post-quantum key exchange, as SECURITY.md says")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|s| s.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// The TLS handshake has failed because of the peer's certificate or ours.
#[derive(Debug, thiserror::Error)]
#[error("TLS: {0}")]
struct HandshakeError(String);

/// The error of a TLS handshake that has failed for this reason.
pub fn tls_refusal(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, HandshakeError(why.to_owned()))
}

/// Whether a connection reached its peer, but failed in the TLS handshake.
pub fn is_tls_failure(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<HandshakeError>() || inner.is::<DateError>())
}

/// The rustls configurations built from the certificate files.
#[derive(Debug)]
pub(super) struct LoadedConfigs {
    data: Arc<ClientConfig>,
    control: Arc<ClientConfig>,
    relay: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) own: Presented,
    /// The cluster's certificate authority. Set only for the role `storage`.
    pub(super) authority: Option<Arc<Authority>>,
}

/// A certificate as it was signed, and what it says.
#[derive(Debug)]
pub(super) struct Presented {
    der: CertificateDer<'static>,
    pub(super) content: Arc<Certificate>,
}

impl Presented {
    fn new(der: &CertificateDer<'static>) -> Option<Self> {
        Some(Self { der: der.clone(), content: Arc::new(Certificate::parse(der)?) })
    }

    fn of_peer(session: &CommonState) -> io::Result<Self> {
        let first = session.peer_certificates().and_then(<[_]>::first);
        first.and_then(Self::new).ok_or_else(|| tls_refusal("the peer's certificate is malformed"))
    }

    fn is_storage(&self) -> bool {
        matches!(self.content.holder, Holder::Member(Principal { role: Role::Storage, .. }))
    }

    /// Whether one of these authorities signed it. It may have expired since.
    pub(super) fn is_from(&self, roots: &Arc<RootCertStore>) -> bool {
        let then = UnixTime::since_unix_epoch(Duration::from_secs(self.content.life.issued_unix_s));
        verifier(roots).is_ok_and(|check| check.verify_client_cert(&self.der, &[], then).is_ok())
    }
}

fn verifier(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider()).build()
}

#[derive(Debug)]
pub(super) enum Source {
    Folder(PathBuf, Watched<LoadedConfigs>),
    Invitation(Arc<LoadedConfigs>),
}

/// Certificates in use. `renewal.rs` keeps them valid.
#[derive(Debug)]
pub(super) struct Tls {
    pub(super) source: Source,
    pub(super) sessions: Sessions,
    /// The names and addresses at which this daemon serves.
    pub(super) hosts: Mutex<Vec<String>>,
}

impl Tls {
    pub(super) fn load(config: &TlsConfig) -> Result<Self, TlsError> {
        let files =
            Watched::load(&config.dir, |dir| LoadedConfigs::new(Identity::read(dir)?, dir))?;
        Ok(Self::new(Source::Folder(config.dir.clone(), files)))
    }

    pub(super) fn invited(invitation: &Invitation) -> Result<Self, TlsError> {
        let origin = Path::new("the token");
        let mut roots = RootCertStore::empty();
        roots
            .add(invitation.authority.clone().into())
            .map_err(|e| TlsError::unusable(origin, e))?;
        let identity = Identity {
            roots: Arc::new(roots),
            chain: vec![invitation.certificate.clone().into()],
            key: PrivatePkcs8KeyDer::from(invitation.key.clone()).into(),
        };
        Ok(Self::new(Source::Invitation(Arc::new(LoadedConfigs::new(identity, origin)?))))
    }

    fn new(source: Source) -> Self {
        Self { source, sessions: Sessions::default(), hosts: Mutex::default() }
    }

    pub(super) fn current(&self) -> Arc<LoadedConfigs> {
        match &self.source {
            Source::Folder(_, files) => files.current(),
            Source::Invitation(loaded) => loaded.clone(),
        }
    }

    /// Performs the client's handshake. `wrap` turns the encrypted connection into a [`Stream`].
    /// `place` is `None` if the connection cannot move to a UNIX socket, as for a tunnel.
    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        server: Server,
        plane: Plane,
        place: Option<Place>,
        wrap: impl FnOnce(TlsStream<S>) -> Stream,
    ) -> io::Result<Stream> {
        let loaded = self.current();
        let config = match plane {
            Plane::Data => &loaded.data,
            Plane::Control => &loaded.control,
            Plane::Relay => &loaded.relay,
        };
        let name = match server {
            Server::Address(ip) => ServerName::IpAddress(ip.to_canonical().into()),
            Server::Name(name) => ServerName::try_from(name).map_err(io::Error::other)?,
        };
        let mut stream =
            TlsConnector::from(config.clone()).connect(name, stream).await.map_err(explain)?;
        let peer = Presented::of_peer(stream.get_ref().1)?;
        if !peer.is_storage() {
            return Err(tls_refusal("the server's certificate is not that of a storage host"));
        }
        let certificate = Some(peer.content.clone());
        let session = self
            .sessions
            .open(peer, &loaded)
            .ok_or_else(|| tls_refusal("the server is revoked"))?;
        match stream.read_u8().await.map_err(explain)? {
            verdict if verdict == Verdict::Admitted as u8 => {
                let mut stream = wrap(TlsStream::Client(stream))
                    .with_peer(Peer { addr: None, certificate }, Some(session));
                if plane == Plane::Data {
                    let socket = same_host::answer(&mut stream, place).await?;
                    stream.move_to(socket);
                }
                Ok(stream)
            }
            verdict if verdict == Verdict::Revoked as u8 => Err(tls_refusal(
                "our name is revoked; join under another one: ogee access invite --help",
            )),
            verdict if verdict == Verdict::TooManyConnections as u8 => Err(io::Error::new(
                io::ErrorKind::QuotaExceeded,
                "our name or tenant has too many connections there; end some of its programs",
            )),
            _ => Err(tls_refusal(
                "our certificate has no role in the cluster; get one: ogee access invite --help",
            )),
        }
    }

    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        addr: SocketAddr,
        quotas: &Quotas,
    ) -> io::Result<Stream> {
        let loaded = self.current();
        let own_addr = stream.local_addr()?;
        let mut stream = TlsAcceptor::from(loaded.server.clone())
            .accept(buffered(stream))
            .await
            .map_err(explain)?;
        let plane = match stream.get_ref().1.alpn_protocol() {
            Some(ALPN_DATA) => Plane::Data,
            Some(ALPN_CONTROL) => Plane::Control,
            Some(ALPN_RELAY) => Plane::Relay,
            _ => return Err(tls_refusal("the client names no protocol (ALPN)")),
        };
        let peer = Presented::of_peer(stream.get_ref().1)?;
        let certificate = peer.content.clone();
        let session = self.sessions.open(peer, &loaded);
        let permit = quotas.admit(&certificate.holder, plane);
        let verdict = match (&certificate.holder, plane) {
            _ if session.is_none() => Verdict::Revoked,
            (Holder::Member(_), _) | (Holder::Invited(_), Plane::Control) => {
                if permit.is_ok() {
                    Verdict::Admitted
                } else {
                    Verdict::TooManyConnections
                }
            }
            _ => Verdict::Outsider,
        };
        stream.write_u8(verdict as u8).await?;
        stream.flush().await?;
        let peer = Peer { addr: Some(addr), certificate: Some(certificate) };
        match verdict {
            Verdict::Admitted => {
                let mut stream =
                    Stream::tls(TlsStream::Server(stream), plane).with_peer(peer, session);
                stream.permit = permit.unwrap_or_default();
                if plane == Plane::Data {
                    let socket = same_host::offer(&mut stream, Place::of(addr, own_addr)).await?;
                    stream.move_to(socket);
                }
                Ok(stream)
            }
            Verdict::TooManyConnections => {
                let why = format!("{peer} or its tenant has too many connections");
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, why))
            }
            Verdict::Revoked => Err(tls_refusal(&format!("{peer} is revoked"))),
            Verdict::Outsider => {
                Err(tls_refusal("the peer's certificate has no role in the cluster"))
            }
        }
    }
}

/// A certificate was refused for its dates. Storage hosts renew their certificates by their own
/// clocks, so between two of them this means that a clock is wrong by weeks or more.
#[derive(Debug, thiserror::Error)]
pub(super) enum DateError {
    #[error(
        "TLS: this host's clock is behind the peer's by more than {days} days, so the peer's \
         certificate is not valid yet; check both clocks: timedatectl"
    )]
    PeerNotYetValid { days: u64 },
    #[error(
        "TLS: by this host's clock, the peer's certificate expired {days} days ago; check both \
         clocks: timedatectl"
    )]
    PeerExpired { days: u64 },
    #[error(
        "TLS: our certificate has expired, or a clock is wrong; check both clocks with \
         timedatectl, then see: ogee access renew --help"
    )]
    OwnRefused,
}

impl DateError {
    fn of(error: &rustls::Error) -> Option<Self> {
        let days =
            |from: &UnixTime, to: &UnixTime| to.as_secs().saturating_sub(from.as_secs()) / 86_400;
        match error {
            rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
                time,
                not_before,
            }) => Some(Self::PeerNotYetValid { days: days(time, not_before) }),
            rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                time,
                not_after,
            }) => Some(Self::PeerExpired { days: days(not_after, time) }),
            // The peer sends this alert also for a certificate that is not valid yet.
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
                Some(Self::OwnRefused)
            }
            _ => None,
        }
    }

    /// Whether a connection has failed for this reason.
    pub(super) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// Turns the most common TLS errors into clear messages.
pub(super) fn explain(error: io::Error) -> io::Error {
    let Some(inner) = error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) else {
        return error;
    };
    if let Some(error) = DateError::of(inner) {
        return io::Error::new(io::ErrorKind::InvalidData, error);
    }
    let text = match inner {
        rustls::Error::InvalidMessage(_) => {
            "the peer does not speak TLS; configure it there as well".to_owned()
        }
        rustls::Error::NoCertificatesPresented => "the peer presented no certificate".to_owned(),
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "the peer's certificate is not signed by an authority in ca.pem".to_owned(),
        rustls::Error::AlertReceived(alert) => {
            format!("the peer refused the connection: {alert:?}")
        }
        other => other.to_string(),
    };
    tls_refusal(&text)
}

impl LoadedConfigs {
    fn new(Identity { roots, chain, key }: Identity, dir: &Path) -> Result<Self, TlsError> {
        let own =
            Presented::new(&chain[0]).ok_or_else(|| TlsError::unusable(dir, "it is malformed"))?;
        let authority = own.is_storage().then(|| Authority::load(dir).map(Arc::new)).transpose()?;
        let provider = crypto_provider();
        let verifier = verifier(&roots).map_err(|e| TlsError::unusable(dir, e))?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&version::TLS13])
            .and_then(|b| {
                b.with_client_cert_verifier(verifier)
                    .with_single_cert(chain.clone(), key.clone_key())
            });
        let mut server = server.map_err(|e| TlsError::unusable(dir, e))?;
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols =
            vec![ALPN_DATA.to_vec(), ALPN_CONTROL.to_vec(), ALPN_RELAY.to_vec()];
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])
            .and_then(|b| {
                b.with_root_certificates(roots.clone()).with_client_auth_cert(chain, key)
            });
        let client = client.map_err(|e| TlsError::unusable(dir, e))?;
        let speaking = |alpn: &[u8]| {
            let mut client = client.clone();
            client.resumption = Resumption::disabled();
            client.alpn_protocols = vec![alpn.to_vec()];
            Arc::new(client)
        };
        let data = speaking(ALPN_DATA);
        let control = speaking(ALPN_CONTROL);
        let relay = speaking(ALPN_RELAY);
        Ok(Self { data, control, relay, server: Arc::new(server), roots, own, authority })
    }
}
