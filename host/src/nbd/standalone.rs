//! Serves a read-only disk that belongs to no cluster, such as a backup.

use super::serve::{TlsOptions, schemes, uris, warn_of_open_addresses};
use crate::error::Result;
use ogee_nbd::{Export, ListenOn, NbdConfig, NbdServer};
use ogee_os::logging;
use ogee_os::signals::StopSignals;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Where to serve the disk.
#[derive(Debug, Clone)]
pub struct StandaloneServer {
    /// A UNIX socket.
    pub socket: Option<PathBuf>,
    /// Its permission bits.
    pub socket_mode: u32,
    /// Its group id.
    pub socket_group: Option<u32>,
    /// A TCP address.
    pub listen: Option<SocketAddr>,
    /// Without this, traffic is unencrypted.
    pub tls: Option<TlsOptions>,
}

impl StandaloneServer {
    /// Listens, passes the export's URIs to `ready`, and serves until SIGINT or SIGTERM.
    ///
    /// # Errors
    /// An address is in use, the certificates are invalid, or `ready` fails.
    pub async fn run(
        self,
        export: Export,
        ready: impl FnOnce(Vec<String>) -> Result<()>,
    ) -> Result<()> {
        let mut signals = StopSignals::listen()?;
        let mode = Some(self.socket_mode);
        let group = self.socket_group;
        let unix = self.socket.clone().map(|path| ListenOn::Unix { path, mode, group });
        let mut config =
            NbdConfig::new(unix.into_iter().chain(self.listen.map(ListenOn::Tcp)).collect());
        let tls = self.tls.as_ref();
        config.tls = tls.map(TlsOptions::load).transpose()?;
        let name = export.name.clone();
        let server = NbdServer::bind(vec![export], config)?;
        // Clients may have a different working directory.
        let socket = self.socket.map(|path| std::path::absolute(&path).unwrap_or(path));
        ready(uris(&name, schemes(tls), socket.as_deref(), &server.tcp_addrs()))?;
        logging::start_for_daemon();
        warn_of_open_addresses(tls, &server.tcp_addrs());
        Ok(server.run(signals.wait()).await?)
    }
}
