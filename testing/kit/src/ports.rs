//! TCP ports that no other test takes, not even while the daemon that owns one is dead.
//!
//! A UDP socket with the same number is the reservation, so the kernel releases it with the test.
//! It is never closed earlier: a client may outlive its cluster, and would call on the next owner.

use anyhow::{Context, Result};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// Below the ports that `ogee dev up` chooses, and below those of outgoing connections.
const RANGE: Range<u16> = 2_000..10_000;

/// A port on 127.0.0.1, reserved until this process ends.
#[derive(Debug)]
pub struct Port {
    /// The address to listen on.
    pub addr: SocketAddr,
}

impl Port {
    /// Reserves a free port at random.
    pub fn reserve() -> Result<Self> {
        let attempt = |_| {
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, rand::random_range(RANGE)));
            let reservation = UdpSocket::bind(addr).ok()?;
            TcpListener::bind(addr).ok()?;
            std::mem::forget(reservation);
            Some(Self { addr })
        };
        (0..RANGE.len()).find_map(attempt).with_context(|| format!("no free port in {RANGE:?}"))
    }
}
