//! Server-side TLS 1.3 for external protocols (NBD).
//!
//! Uses the same files as `tls.rs` and needs a server certificate. There is no ALPN, because these
//! clients do not support it. Invariants: a stream exists only after the handshake. With
//! [`ClientProof::Certificate`], the client needs a certificate from an authority in `ca.pem`.
//! Session resumption is off, so every connection presents its certificate.

use super::certificates::{Identity, TlsError, Watched, verify_server};
use super::tls::explain;
use ogee_proto::access::{Certificate, Holder};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{CertificateError, Error, ServerConfig, version};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

/// The server side of a TLS connection. Writes may be buffered until they are flushed.
pub use tokio_rustls::server::TlsStream as ServerTlsStream;

/// How a client must authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientProof {
    /// With a client certificate from an authority in `ca.pem`.
    Certificate,
    /// Not at all. Only the server is authenticated.
    Nothing,
}

/// A handshake that failed.
#[derive(Debug)]
pub struct TlsRefused<IO> {
    /// A human-readable cause.
    pub error: io::Error,
    /// The underlying stream. The client has already been notified.
    pub io: IO,
}

/// A server's certificates, reloaded when their files change.
#[derive(Debug)]
pub struct ServerTls(Watched<ServerConfig>);

impl ServerTls {
    /// Reads and checks `ca.pem`, `cert.pem` and `key.pem` in `dir`.
    pub fn load(dir: &Path, proof: ClientProof) -> Result<Self, TlsError> {
        let read: fn(&Path) -> Result<ServerConfig, TlsError> = match proof {
            ClientProof::Certificate => |dir| server(dir, ClientProof::Certificate),
            ClientProof::Nothing => |dir| server(dir, ClientProof::Nothing),
        };
        Watched::load(dir, read).map(Self)
    }

    /// Performs the handshake with a client. There is no timeout.
    ///
    /// # Errors
    /// The client does not support TLS 1.3, presents no trusted certificate, or rejects ours.
    pub async fn accept<IO>(&self, io: IO) -> Result<ServerTlsStream<IO>, TlsRefused<IO>>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let accepted = TlsAcceptor::from(self.0.current()).accept(io).into_fallible().await;
        let stream = accepted.map_err(|(error, io)| TlsRefused { error: explain(error), io })?;
        // Refuse cluster certificates. These servers check neither roles nor revocations, so they
        // would admit any tenant.
        let client = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if client
            .and_then(|der| Certificate::parse(der))
            .is_some_and(|c| c.holder != Holder::Outsider)
        {
            let why = "this certificate is only for the cluster; make one: ogee access tls client";
            let error = super::tls_refusal(why);
            return Err(TlsRefused { error, io: stream.into_inner().0 });
        }
        Ok(stream)
    }
}

fn server(dir: &Path, proof: ClientProof) -> Result<ServerConfig, TlsError> {
    let own = Identity::read(dir)?;
    if is_for_clients_alone(&own) {
        return Err(TlsError::ForClients { dir: dir.to_owned() });
    }
    let provider = super::crypto_provider();
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&version::TLS13]);
    let builder = builder.map_err(|e| TlsError::unusable(dir, e))?;
    let builder = match proof {
        ClientProof::Certificate => {
            let verifier = WebPkiClientVerifier::builder_with_provider(own.roots, provider).build();
            builder.with_client_cert_verifier(verifier.map_err(|e| TlsError::unusable(dir, e))?)
        }
        ClientProof::Nothing => builder.with_no_client_auth(),
    };
    let mut config =
        builder.with_single_cert(own.chain, own.key).map_err(|e| TlsError::unusable(dir, e))?;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(config)
}

/// Whether verifying the certificate against our own authorities shows that its key usage excludes
/// servers.
fn is_for_clients_alone(own: &Identity) -> bool {
    use CertificateError::{InvalidPurpose, InvalidPurposeContext};
    let verified = verify_server(&own.chain, &own.roots, &super::crypto_provider());
    matches!(
        verified,
        Err(Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }))
    )
}
