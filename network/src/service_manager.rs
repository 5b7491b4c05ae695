//! Tells systemd that a daemon is ready (sd_notify(3)), so that `systemctl start` waits for that.
//!
//! Does nothing unless a unit with `Type=notify` started the daemon.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The environment variable in which systemd names its socket.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Reports that the daemon is ready. Idempotent.
pub fn notify_ready() {
    notify("READY=1");
}

/// Tells systemd's watchdog that the daemon is still working.
pub fn notify_alive() {
    notify("WATCHDOG=1");
}

fn notify(message: &str) {
    let Some(socket) = std::env::var_os(SOCKET_VARIABLE) else { return };
    if let Err(error) = send(&socket, message.as_bytes()) {
        tracing::warn!(%error, ?socket, "send {message} to systemd");
    }
}

/// `socket` is a path, or an abstract name if it starts with `@`.
fn send(socket: &OsStr, message: &[u8]) -> io::Result<()> {
    let to = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &to).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_hears_it_on_a_path_and_on_an_abstract_name() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("notify");
        let name = format!("ogee-notify-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(&name).expect("a name");
        let sockets = [
            (path.clone().into_os_string(), UnixDatagram::bind(&path).expect("bound")),
            (format!("@{name}").into(), UnixDatagram::bind_addr(&abstract_name).expect("bound")),
        ];
        for (name, socket) in sockets {
            send(&name, b"READY=1").expect("sent");
            let mut heard = [0; 16];
            let bytes = socket.recv(&mut heard).expect("heard");
            assert_eq!(&heard[..bytes], b"READY=1");
        }
        assert!(send(OsStr::new("/nobody/listens"), b"READY=1").is_err());
    }
}
