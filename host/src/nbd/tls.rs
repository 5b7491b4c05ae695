//! TLS options of `ogee nbd serve`.
//!
//! These are server certificates (`ogee tls daemon`), separate from the client certificates for the
//! cluster (`--tls-dir`). With them, every client must by default use TLS and present a
//! certificate. Without them traffic is unencrypted, and the log warns if other hosts can connect.

use crate::error::{CliError, ErrorKind};
use ogee_nbd::{NbdTls, TlsMode};
use ogee_proto::net::{ClientProof, ServerTls};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// How the server uses TLS.
#[derive(Debug, Clone)]
pub struct TlsOptions {
    /// The folder with ca.pem, cert.pem and key.pem.
    pub dir: PathBuf,
    /// Which clients must use TLS.
    pub mode: TlsMode,
    /// Whether clients without a certificate are accepted.
    pub anonymous: bool,
}

/// URI schemes of an export.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schemes {
    /// On the UNIX socket.
    pub(crate) unix: &'static str,
    /// On TCP.
    pub(crate) tcp: &'static str,
}

impl TlsOptions {
    /// Loads and validates the certificates.
    pub(crate) fn load(&self) -> Result<NbdTls, CliError> {
        let proof = if self.anonymous { ClientProof::Nothing } else { ClientProof::Certificate };
        let certificates = ServerTls::load(&self.dir, proof).map_err(|e| {
            CliError::caused(ErrorKind::Usage, "set TLS up", e)
                .with_advice("ogee tls daemon makes a certificate")
        })?;
        Ok(NbdTls { certificates: Arc::new(certificates), mode: self.mode })
    }
}

/// The URI schemes that clients must use.
pub(crate) fn schemes(tls: Option<&TlsOptions>) -> Schemes {
    match tls.map(|tls| tls.mode) {
        Some(TlsMode::Required) => Schemes { unix: "nbds+unix", tcp: "nbds" },
        Some(TlsMode::RequiredOnTcp) => Schemes { unix: "nbd+unix", tcp: "nbds" },
        Some(TlsMode::Allowed) | None => Schemes { unix: "nbd+unix", tcp: "nbd" },
    }
}

/// Logs a warning for each address that gives other hosts unauthenticated access.
pub(crate) fn warn_of_open_addresses(tls: Option<&TlsOptions>, listen: &[SocketAddr]) {
    let what = match tls {
        None => "there is no TLS",
        Some(TlsOptions { mode: TlsMode::Allowed, .. }) => "TLS is not required",
        Some(TlsOptions { anonymous: true, .. }) => "no certificate is asked for",
        Some(_) => return,
    };
    for addr in listen.iter().filter(|addr| !addr.ip().to_canonical().is_loopback()) {
        tracing::warn!(target: "controlpath", %addr, "whoever reaches this address can read and write: {what}");
    }
}
