//! Prevents a download from reaching this host and its networks (server-side request forgery), for
//! URLs that an untrusted user has chosen.
//!
//! The check is part of name resolution, so it applies to the exact addresses that are then
//! connected to, including after a redirect and when a download resumes.

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use std::io;
use std::net::IpAddr;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// IANA's special-purpose ranges (RFC 6890) and multicast. The IPv6 ranges leave only global
/// unicast, without the ranges that embed an IPv4 address.
const SPECIAL_RANGES: &str = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 \
    172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 \
    198.51.100.0/24 203.0.113.0/24 224.0.0.0/3 \
    ::/3 2001::/23 2001:db8::/32 2002::/16 4000::/2 8000::/1";

#[derive(Debug)]
pub(super) struct PublicOnly;

impl Resolver for PublicOnly {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let found = DefaultResolver::default().resolve(uri, config, timeout)?;
        let own = own_networks()?;
        if found.iter().all(|addr| is_public(addr.ip(), &own)) {
            return Ok(found);
        }
        let why = "the address is not on the public internet; upload the file, or ask an admin";
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why).into())
    }
}

/// The networks of this host's interfaces, which are blocked too, because a site may use public
/// addresses internally.
fn own_networks() -> io::Result<Vec<IpNet>> {
    let ip_of = |addr: SockaddrStorage| {
        let v4 = addr.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or_else(|| addr.as_sockaddr_in6().map(|it| it.ip().into()))
    };
    let networks = getifaddrs()?
        .filter_map(|it| IpNet::with_netmask(ip_of(it.address?)?, ip_of(it.netmask?)?).ok());
    Ok(networks.collect())
}

fn is_public(ip: IpAddr, own: &[IpNet]) -> bool {
    let special = SPECIAL_RANGES.split(' ').map(|range| range.parse().expect("a valid range"));
    !special.chain(own.iter().copied()).any(|network: IpNet| network.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_global_addresses_outside_the_own_networks_are_public() {
        let own = ["9.9.9.1/24".parse().unwrap()];
        let is_public = |ip: &str| is_public(ip.parse().unwrap(), &own);
        assert!(["9.9.8.1", "2620:fe::fe"].into_iter().all(is_public));
        let internal = ["9.9.9.9", "127.0.0.1", "10.1.2.3", "169.254.1.1", "::1", "fd00::1"];
        assert!(!internal.into_iter().any(is_public));
        assert!(own_networks().unwrap().iter().any(|it| it.addr().is_loopback()));
    }
}
