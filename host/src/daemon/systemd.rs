//! Messages to systemd (sd_notify(3)).

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Whether systemd listens to this process.
pub(super) fn is_in_unit() -> bool {
    std::env::var_os(SOCKET_VARIABLE).is_some()
}

/// Does nothing unless the daemon runs in a unit of type `notify`.
pub(super) fn notify(message: &str) {
    let Ok(name) = std::env::var(SOCKET_VARIABLE) else { return };
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&name),
    };
    let sent =
        address.and_then(|to| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &to));
    if let Err(error) = sent {
        tracing::warn!(target: "controlpath", %error, "failed to tell systemd {message}");
    }
}
