//! Mutual TLS 1.3 for cluster connections.
//!
//! One directory holds a process's certificate chain, key and trusted authorities
//! (`certificates.rs`). Any peer with a certificate from such an authority may connect. If its
//! extended key usage lacks server authentication, it is a client and cannot act as a daemon
//! ([`Peer`]). Invariant: both certificates are verified, and the server's must match the address
//! or name that the client connected to. Revocation is not supported: replace the authority.

use super::certificates::{Identity, TlsError, Watched, verify_server};
use super::{Peer, Plane, Stream};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig, version};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// ALPN of the data protocol.
const ALPN_DATA: &[u8] = b"ogee/1";
/// ALPN of gRPC.
const ALPN_CONTROL: &[u8] = b"h2";
/// ALPN of probes and tunnels.
const ALPN_RELAY: &[u8] = b"ogee-relay/1";

/// Where certificates are, and for which peers they are used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// Directory with `ca.pem`, `cert.pem` and `key.pem`.
    pub dir: PathBuf,
    /// TLS also on loopback, where it is off by default. All processes of a cluster must agree.
    #[serde(default)]
    pub loopback: bool,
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

/// The rustls configurations built from the certificate files.
#[derive(Debug)]
struct LoadedConfigs {
    data: Arc<ClientConfig>,
    control: Arc<ClientConfig>,
    relay: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    roots: Arc<RootCertStore>,
    own: CertificateDer<'static>,
}

/// Certificates in use.
#[derive(Debug)]
pub(super) struct Tls {
    pub(super) loopback: bool,
    files: Watched<LoadedConfigs>,
}

impl Tls {
    pub(super) fn load(config: &TlsConfig) -> Result<Self, TlsError> {
        let files = Watched::load(&config.dir, LoadedConfigs::read)?;
        Ok(Self { loopback: config.loopback, files })
    }

    /// Whether this process's certificate names the host.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        let loaded = self.files.current();
        let Ok(own) = ParsedCertificate::try_from(&loaded.own) else { return false };
        ServerName::try_from(host).is_ok_and(|host| verify_server_name(&own, &host).is_ok())
    }

    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        server: Server,
        plane: Plane,
    ) -> io::Result<TlsStream<S>> {
        let loaded = self.files.current();
        let config = match plane {
            Plane::Data => &loaded.data,
            Plane::Control => &loaded.control,
            Plane::Relay => &loaded.relay,
        };
        let name = match server {
            Server::Address(ip) => ServerName::IpAddress(ip.to_canonical().into()),
            Server::Name(name) => ServerName::try_from(name).map_err(io::Error::other)?,
        };
        let stream =
            TlsConnector::from(config.clone()).connect(name, stream).await.map_err(explain)?;
        Ok(TlsStream::Client(stream))
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let loaded = self.files.current();
        let stream =
            TlsAcceptor::from(loaded.server.clone()).accept(stream).await.map_err(explain)?;
        let (_, session) = stream.get_ref();
        let plane = match session.alpn_protocol() {
            Some(ALPN_DATA) => Plane::Data,
            Some(ALPN_CONTROL) => Plane::Control,
            Some(ALPN_RELAY) => Plane::Relay,
            _ => {
                let why = "the client names no protocol (ALPN)";
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
        };
        let peer = loaded.peer(session.peer_certificates().unwrap_or_default());
        Ok(Stream::tls(TlsStream::Server(stream), plane, peer))
    }
}

/// Turns the most common TLS errors into clear messages.
pub(super) fn explain(error: io::Error) -> io::Error {
    let Some(inner) = error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) else {
        return error;
    };
    let text = match inner {
        rustls::Error::InvalidMessage(_) => {
            "the peer does not speak TLS; configure it there as well".to_owned()
        }
        rustls::Error::NoCertificatesPresented => {
            "TLS: the peer presented no certificate".to_owned()
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "TLS: the peer's certificate is not signed by an authority in ca.pem".to_owned(),
        rustls::Error::AlertReceived(alert) => {
            format!("TLS: the peer refused the connection: {alert:?}")
        }
        other => format!("TLS: {other}"),
    };
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl LoadedConfigs {
    fn read(dir: &Path) -> Result<Self, TlsError> {
        let Identity { roots, chain, key } = Identity::read(dir)?;
        let own = chain[0].clone();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let verifier = verifier.map_err(|e| TlsError::unusable(dir, e))?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&version::TLS13])
            .and_then(|b| {
                b.with_client_cert_verifier(verifier)
                    .with_single_cert(chain.clone(), key.clone_key())
            });
        let mut server = server.map_err(|e| TlsError::unusable(dir, e))?;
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
            client.alpn_protocols = vec![alpn.to_vec()];
            Arc::new(client)
        };
        let data = speaking(ALPN_DATA);
        let control = speaking(ALPN_CONTROL);
        let relay = speaking(ALPN_RELAY);
        Ok(Self { data, control, relay, server: Arc::new(server), roots, own })
    }

    /// Classifies a verified peer as a client or a daemon by its certificate.
    fn peer(&self, chain: &[CertificateDer<'_>]) -> Peer {
        let verified = verify_server(chain, &self.roots, self.server.crypto_provider());
        if verified.is_ok() { Peer::Daemon } else { Peer::Client }
    }
}
