//! [`ListenAddr`]: where an API listens, as the configuration spells it.

use ogee_network::net::Address;
use serde::Deserialize;
use std::fmt;
use std::path::{Path, PathBuf};

/// An address: `host:port` or `unix:/path`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum ListenAddr {
    /// TCP.
    Tcp(Address),
    /// A UNIX socket.
    Unix(PathBuf),
}

impl TryFrom<String> for ListenAddr {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.strip_prefix("unix:") {
            Some(path) if Path::new(path).is_absolute() => Ok(Self::Unix(path.into())),
            _ => text
                .parse()
                .map(Self::Tcp)
                .map_err(|_| format!("invalid address {text:?}; expected host:port or unix:/path")),
        }
    }
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addr) => addr.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl ListenAddr {
    /// Whether only this host can connect.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(addr) => addr.is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_sockets_are_local() {
        let read = |text: &str| ListenAddr::try_from(text.to_owned());
        for local in ["127.0.0.1:5555", "[::1]:80", "unix:/run/x.sock", "[::ffff:127.0.0.1]:1"] {
            let addr = read(local).expect(local);
            assert!(addr.is_local(), "{local}");
        }
        for open in ["0.0.0.0:5555", "10.0.0.1:80", "[::]:80"] {
            assert!(!read(open).expect(open).is_local(), "{open}");
        }
        for bad in ["", "5555", "localhost", "unix:relative", "unix:"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        assert_eq!(read("unix:/a").expect("a socket").to_string(), "unix:/a");
    }
}
