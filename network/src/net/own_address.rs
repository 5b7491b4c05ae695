//! Tells whether an address belongs to this host, which here means this network namespace.
//!
//! Invariant: the answer is only used to choose the shortest path, never to authenticate a peer.

use super::wire;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

/// Whether packets to `ip` stay on this host. Takes a few system calls, and sends nothing.
pub fn is_own_address(ip: IpAddr) -> bool {
    if let Some(wire) = wire::current() {
        return wire.is_own_address(ip);
    }
    let ip = ip.to_canonical();
    // Binding alone proves nothing, because with `ip_nonlocal_bind` any address can be bound. So
    // also connect: IPv4 finds no route from a foreign address, and IPv6 chooses the destination as
    // the source only if it is ours.
    let from = if ip.is_ipv4() { ip } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = UdpSocket::bind((from, 0)).and_then(|socket| {
        socket.connect((ip, 9))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == ip)
}

/// The address from which this host would send to `ip`; `None` without a route. Sends nothing.
pub fn own_address_towards(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_ours_and_an_address_for_documentation_is_not() {
        let is_own = |ip: &str| is_own_address(ip.parse().unwrap());
        assert!(is_own("127.0.0.1") && is_own("127.3.2.1") && is_own("::ffff:127.0.0.1"));
        assert!(!is_own("203.0.113.77") && !is_own("2001:db8::77"));
    }
}
