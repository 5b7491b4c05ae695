//! [`Address`]: a host and a port as people write them, with a name or an IP address.
//!
//! Invariant: daemons tell each other and their clients only IP addresses, so guests' IO never
//! waits for a name server. A daemon resolves its own name when it starts. The name of another
//! host is resolved for each new connection.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

/// How often a daemon looks for its own name while the host does not have that address.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `host:port`. IP addresses sort before names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Address {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name in lower case, and a port.
    Name(String, u16),
}

/// Why an address cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// It is not `host:port`.
    #[error("expected HOST:PORT, such as node1:7000, 10.0.0.1:7000 or [fd00::1]:7000")]
    Syntax,
    /// The host is malformed.
    #[error("expected a host name or an IP address")]
    Host,
    /// The resolver failed.
    #[error("{} does not resolve ({}); add it to DNS or /etc/hosts", .0.host(), .1)]
    Unknown(Address, io::Error),
    /// The name resolves only to addresses that other hosts cannot use. For example, Debian maps a
    /// host's own name to 127.0.1.1.
    #[error(
        "{} resolves only to loopback or link-local addresses; give it its address on the network \
         in /etc/hosts, or use that address", .0.host()
    )]
    Unreachable(Address),
    /// The name resolves to an address that this host does not have, so a daemon cannot listen on
    /// it.
    #[error("{} resolves to {}, which is not an address of this host; see: ip address", .0.host(), .1)]
    Foreign(Address, IpAddr),
    /// The host got another address while a daemon was listening.
    #[error("{0} has moved to {1}; start the daemon again")]
    Moved(Address, SocketAddr),
}

type Result<T> = std::result::Result<T, AddressError>;

/// Whether this host has the IP address.
fn is_local(mut addr: SocketAddr) -> bool {
    addr.set_port(0);
    UdpSocket::bind(addr).is_ok()
}

impl Address {
    /// The address of a port on `host`, which is a name or an IP address.
    pub fn of_host(host: &str, port: u16) -> Result<Self> {
        if let Ok(ip) = host.parse() {
            return Ok(Self::Ip(SocketAddr::new(ip, port)));
        }
        // This refuses a mistyped IP address too: the last label must not be a number.
        rustls::pki_types::DnsName::try_from(host).map_err(|_| AddressError::Host)?;
        Ok(Self::Name(host.to_ascii_lowercase(), port))
    }

    /// The name or IP address, without the port.
    pub fn host(&self) -> String {
        match self {
            Self::Ip(addr) => addr.ip().to_string(),
            Self::Name(name, _) => name.clone(),
        }
    }

    /// The port.
    pub const fn port(&self) -> u16 {
        match self {
            Self::Ip(addr) => addr.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// Another port of the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        let mut other = self.clone();
        match &mut other {
            Self::Ip(addr) => addr.set_port(port),
            Self::Name(_, old) => *old = port,
        }
        other
    }

    /// Whether the host is given by name.
    pub const fn is_name(&self) -> bool {
        matches!(self, Self::Name(..))
    }

    /// Whether a client can connect to this address: the host is not a wildcard, and the port is
    /// not 0.
    pub const fn is_specific(&self) -> bool {
        self.port() != 0 && !matches!(self, Self::Ip(addr) if addr.ip().is_unspecified())
    }

    /// Whether only this host can connect to a listener at [`Address::local`].
    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Ip(addr) => addr.ip().to_canonical().is_loopback(),
            Self::Name(name, _) => name == "localhost",
        }
    }

    /// Its IP addresses: at least one, sorted, IPv4 first. Blocks if it is a name.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>> {
        match self {
            Self::Ip(addr) => Ok(vec![*addr]),
            Self::Name(name, port) => match (name.as_str(), *port).to_socket_addrs() {
                Ok(found) => self.usable(found.collect()),
                Err(why) => Err(AddressError::Unknown(self.clone(), why)),
            },
        }
    }

    /// Keeps the addresses that are meaningful to other hosts. For `localhost`, keeps only loopback
    /// addresses.
    fn usable(&self, mut found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>> {
        found.retain(|addr| match addr.ip().to_canonical() {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => !ip.is_unspecified() && ip.is_loopback() == self.is_loopback(),
        });
        found.sort_unstable();
        found.dedup();
        if found.is_empty() { Err(AddressError::Unreachable(self.clone())) } else { Ok(found) }
    }

    /// The address to listen on. For a name, this is the first of its addresses that this host has.
    /// Blocks while resolving a name.
    pub fn local(&self) -> Result<SocketAddr> {
        let found = self.resolve()?;
        let own = found.iter().copied().find(|addr| !self.is_name() || is_local(*addr));
        own.ok_or_else(|| AddressError::Foreign(self.clone(), found[0].ip()))
    }

    /// Parses `host:port` and returns [`Address::local`]. For command lines.
    pub fn parse_local(text: &str) -> Result<SocketAddr> {
        text.parse::<Self>()?.local()
    }

    async fn local_async(&self) -> Result<SocketAddr> {
        if let Self::Ip(addr) = self {
            return Ok(*addr);
        }
        let name = self.clone();
        let found = ogee_common::sim::spawn_blocking(move || name.local()).await;
        found.map_err(|_| AddressError::Unknown(self.clone(), io::ErrorKind::Interrupted.into()))?
    }

    /// Like [`Address::local`], for an optional endpoint. A failure is logged and returns `None`.
    pub async fn local_if_any(addr: Option<&Self>) -> Option<SocketAddr> {
        let addr = addr?;
        let found = addr.local_async().await;
        found.inspect_err(|why| tracing::error!(%addr, %why, "nothing is served there")).ok()
    }

    /// Waits until [`Address::local`] succeeds. At boot, the daemon may start before its name
    /// resolves.
    pub async fn wait_until_local(&self) -> SocketAddr {
        let mut logged = String::new();
        loop {
            match self.local_async().await.map_err(|why| why.to_string()) {
                Ok(addr) => return addr,
                Err(why) if why == logged => {}
                Err(why) => {
                    tracing::warn!(%why, "waiting for the address to listen on");
                    logged = why;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this host has lost the address `old` and the name resolves to another local
    /// address. Both are required, so that a wrong answer from a name server cannot stop a daemon.
    pub async fn moved_from(&self, old: SocketAddr) -> AddressError {
        while self.is_name() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !is_local(old)
                && let Ok(new) = self.local_async().await
                && new != old
            {
                return AddressError::Moved(self.clone(), new);
            }
        }
        std::future::pending().await
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self> {
        let named = || {
            let (host, port) = text.rsplit_once(':')?;
            Self::of_host(host, port.parse().ok()?).ok().filter(Self::is_name)
        };
        text.parse().ok().map(Self::Ip).or_else(named).ok_or(AddressError::Syntax)
    }
}

impl TryFrom<String> for Address {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(addr: Address) -> Self {
        addr.to_string()
    }
}

impl From<SocketAddr> for Address {
    fn from(addr: SocketAddr) -> Self {
        Self::Ip(addr)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(addr) => write!(f, "{addr}"),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ip_addresses_are_parsed_and_slips_are_refused() {
        for good in ["node-1.example:7000", "10.0.0.1:7000", "[fd00::1]:7000"] {
            assert_eq!(good.parse::<Address>().unwrap().to_string(), good);
        }
        for bad in ["node1", ":7", "10.0.0:7", "10.0.0.256:7", "fd00::1:7", "http://a:7", "a:70000"]
        {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
    }

    #[test]
    fn only_localhost_stands_for_loopback() {
        let found: [SocketAddr; 4] =
            ["127.0.1.1:7", "[fe80::1]:7", "[fd00::1]:7", "10.0.0.1:7"].map(|a| a.parse().unwrap());
        let usable = |name, n| Address::of_host(name, 7).unwrap().usable(found[..n].to_vec());
        assert_eq!(usable("node1", 4).unwrap(), [found[3], found[2]]);
        assert_eq!(usable("LocalHost", 4).unwrap(), [found[0]]);
        assert!(matches!(usable("node1", 2), Err(AddressError::Unreachable(_))));
    }
}
