//! TLS 1.3 between two clusters, with raw public keys (RFC 7250) instead of certificates.
//!
//! No authority, host name or clock is involved. The client's server name (SNI) says which key it
//! expects, because a cluster has a separate key for each peer. Invariants: a client accepts only
//! that key. A server accepts any key that the client proves to hold, so the caller must check
//! whether that key is authorised.

use super::tls::crypto_provider;
use super::{Accepted, AcceptedStream, Network, Plane, Stream};
use futures_util::future::BoxFuture;
use ogee_proto::access::{PeerKey, PeerPublicKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Acceptor, AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, SignatureScheme, version,
};
use std::io;
use std::sync::Arc;
use tokio::io::BufReader;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsConnector, TlsStream};

const ALPN: &[u8] = b"ogee-peer/1";
/// What precedes an Ed25519 key in DER (RFC 8410, sections 4 and 7).
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
const PRIVATE_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// Size of the read buffer. Without one, rustls would read only 4 KiB per system call.
const READ_BYTES: usize = 64 << 10;

/// A connection to another cluster. Writes may be buffered until they are flushed.
pub type PinnedStream = TlsStream<BufReader<Stream>>;

fn server_name(key: PeerPublicKey) -> String {
    format!("{}.ogee.invalid", key.fingerprint(key))
}

fn key_in(der: &[u8]) -> Option<PeerPublicKey> {
    PeerPublicKey::parse(der.strip_prefix(PUBLIC_PREFIX)?)
}

fn certified(key: &PeerKey) -> io::Result<Arc<CertifiedKey>> {
    let private = [PRIVATE_PREFIX, &key.0].concat().into();
    let signer = rustls::crypto::ring::sign::any_eddsa_type(&private).map_err(io::Error::other)?;
    let public = [PUBLIC_PREFIX, &key.public().0].concat().into();
    Ok(Arc::new(CertifiedKey::new(vec![public], signer)))
}

/// Connects to `host:port`, without a timeout.
///
/// # Errors
/// That of the socket; `PermissionDenied` if the server has another key than `theirs`;
/// `InvalidData` if it speaks another protocol.
pub fn connect_pinned<'a>(
    host: &'a str,
    own: &'a PeerKey,
    theirs: PeerPublicKey,
) -> BoxFuture<'a, io::Result<PinnedStream>> {
    Box::pin(async move {
        let own = AlwaysResolvesClientRawPublicKeys::new(certified(own)?);
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(OnlyKey(theirs)))
            .with_client_cert_resolver(Arc::new(own));
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![ALPN.to_vec()];
        let name = ServerName::try_from(server_name(theirs)).map_err(io::Error::other)?;
        // Use a separate `Network`, so that packet loss on the way to another site is not reported
        // as a problem of this cluster.
        let stream = Network::default().connect_directly(host, Plane::Data).await?;
        stream.socket().map(super::keep_alive).transpose()?;
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        connected.map(TlsStream::Client).map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(Error::InvalidCertificate(_)) => io::ErrorKind::PermissionDenied.into(),
                _ => error,
            }
        })
    })
}

/// A client that has said which key it expects.
pub struct PinnedHello(StartHandshake<BufReader<Stream>>);

impl PinnedHello {
    /// Waits for the client's first message, without a timeout.
    pub fn read(accepted: Accepted) -> BoxFuture<'static, io::Result<Self>> {
        let stream = match accepted.stream {
            AcceptedStream::Socket(socket) => Stream::plain(socket),
            AcceptedStream::Wire(pipe) => Stream::wire(pipe),
        };
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        Box::pin(async { LazyConfigAcceptor::new(Acceptor::default(), stream).await.map(Self) })
    }

    /// Whether the client expects this key.
    pub fn expects(&self, key: PeerPublicKey) -> bool {
        self.0.client_hello().server_name() == Some(&server_name(key))
    }

    /// Completes the handshake. Also returns the client's public key, which the caller must check.
    pub fn accept(self, own: &PeerKey) -> BoxFuture<'_, io::Result<(PinnedStream, PeerPublicKey)>> {
        Box::pin(async move {
            let own = AlwaysResolvesServerRawPublicKeys::new(certified(own)?);
            let mut config = ServerConfig::builder_with_provider(crypto_provider())
                .with_protocol_versions(&[&version::TLS13])
                .map_err(io::Error::other)?
                .with_client_cert_verifier(Arc::new(AnyKey))
                .with_cert_resolver(Arc::new(own));
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.alpn_protocols = vec![ALPN.to_vec()];
            let stream = self.0.into_stream(Arc::new(config)).await?;
            let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let key = shown.and_then(|der| key_in(der)).ok_or(io::ErrorKind::InvalidData)?;
            Ok((TlsStream::Server(stream), key))
        })
    }
}

/// The methods by which both verifiers check that the other end holds the key that it shows.
macro_rules! verify_possession {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = crypto_provider().signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(message, &key[..].into(), signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

#[derive(Debug)]
struct OnlyKey(PeerPublicKey);

impl ServerCertVerifier for OnlyKey {
    verify_possession!();

    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if key_in(shown) == Some(self.0) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }
}

#[derive(Debug)]
struct AnyKey;

impl ClientCertVerifier for AnyKey {
    verify_possession!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}
