//! TLS options of `ogee nbd serve`.
//!
//! These are server certificates (`ogee tls daemon`), separate from the client certificates for the
//! cluster (`--tls-dir`). With them, every client must by default use TLS and present a
//! certificate. Without them traffic is unencrypted, and the log warns if other hosts can connect.

use crate::error::{CliError, ErrorKind};
use clap::{Args, ValueEnum};
use ogee_nbd::{NbdTls, TlsMode};
use ogee_proto::net::{ClientProof, ServerTls};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

/// Options of `ogee nbd serve`.
#[derive(Debug, Clone, Args)]
pub(crate) struct NbdTlsArgs {
    /// Serve with TLS: a folder with ca.pem, cert.pem and key.pem from `ogee tls daemon`. Clients
    /// must present a certificate issued by an authority in ca.pem
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Which clients must use TLS [default: required]
    #[arg(long, value_name = "MODE", value_enum, requires = "tls")]
    tls_mode: Option<TlsModeArg>,
    /// Accept clients without a certificate; they can still verify the server
    #[arg(long, requires = "tls")]
    tls_anonymous: bool,
}

/// Which clients must use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TlsModeArg {
    /// All clients
    Required,
    /// TCP clients; the UNIX socket relies on its permissions
    Tcp,
    /// None: TLS is optional and provides no access control
    Allowed,
}

/// URI schemes of an export.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schemes {
    /// On the UNIX socket.
    pub(crate) unix: &'static str,
    /// On TCP.
    pub(crate) tcp: &'static str,
}

impl NbdTlsArgs {
    fn mode(&self) -> Option<TlsModeArg> {
        self.tls.as_ref().map(|_| self.tls_mode.unwrap_or(TlsModeArg::Required))
    }

    /// Loads and validates the certificates.
    pub(crate) fn load(&self) -> Result<Option<NbdTls>, CliError> {
        let (Some(dir), Some(mode)) = (&self.tls, self.mode()) else { return Ok(None) };
        let proof =
            if self.tls_anonymous { ClientProof::Nothing } else { ClientProof::Certificate };
        let certificates = ServerTls::load(dir, proof).map_err(|e| {
            CliError::caused(ErrorKind::Usage, "set TLS up", e)
                .with_advice("ogee tls daemon makes a certificate")
        })?;
        let mode = match mode {
            TlsModeArg::Required => TlsMode::Required,
            TlsModeArg::Tcp => TlsMode::RequiredOnTcp,
            TlsModeArg::Allowed => TlsMode::Allowed,
        };
        Ok(Some(NbdTls { certificates: Arc::new(certificates), mode }))
    }

    /// The URI schemes that clients must use.
    pub(crate) fn schemes(&self) -> Schemes {
        let mode = self.mode();
        Schemes {
            unix: if mode == Some(TlsModeArg::Required) { "nbds+unix" } else { "nbd+unix" },
            tcp: if matches!(mode, Some(TlsModeArg::Required | TlsModeArg::Tcp)) {
                "nbds"
            } else {
                "nbd"
            },
        }
    }

    /// Logs a warning for each address that gives other hosts unauthenticated access.
    pub(crate) fn warn_of_open_addresses(&self, listen: &[SocketAddr]) {
        let what = match self.mode() {
            None => "there is no TLS",
            Some(TlsModeArg::Allowed) => "TLS is not required",
            Some(TlsModeArg::Required | TlsModeArg::Tcp) if self.tls_anonymous => {
                "no certificate is asked for"
            }
            Some(TlsModeArg::Required | TlsModeArg::Tcp) => return,
        };
        for addr in listen.iter().filter(|addr| !addr.ip().to_canonical().is_loopback()) {
            tracing::warn!(target: "controlpath", %addr, "whoever reaches this address can read and write: {what}");
        }
    }
}
