//! Chooses free ports on 127.0.0.1 that the daemons keep permanently.
//!
//! The ports lie below the ephemeral range. Any outgoing connection could take an ephemeral port
//! while the daemon is down, even a connection to that very daemon (a TCP self-connect).

use crate::Result;
use ogee_cli_support::fail::{self, OrError};
use ogee_common::clock::now;
use ogee_common::rng;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

const LOWEST: u16 = 10_000;
/// Linux's default start of the ephemeral range, used if the setting cannot be read.
const OUTGOING_DEFAULT: u16 = 32_768;
/// Attempts per port. With half of all ports taken, all attempts fail once in 10^30.
const TRIES: usize = 100;

/// Poll interval while a port is in use.
const POLL: Duration = Duration::from_millis(20);

/// Chooses `count` different free ports.
pub(crate) fn choose(count: usize) -> Result<Vec<SocketAddr>> {
    let end = first_outgoing().max(LOWEST + 1000);
    // Keep the ports bound until the end, so that none is chosen twice.
    let mut bound = vec![];
    let mut addrs = vec![];
    let bind = |_| TcpListener::bind((Ipv4Addr::LOCALHOST, random_port(end))).ok();
    let none = || fail::failure(format!("no free port from {LOWEST} to {end} on 127.0.0.1"));
    for _ in 0..count {
        let listener = (0..TRIES).find_map(bind).ok_or_else(none)?;
        addrs.push(listener.local_addr().or_failure("read the address of a free port")?);
        bound.push(listener);
    }
    Ok(addrs)
}

/// Waits until a daemon's port is free. A killed daemon holds its port briefly after its process
/// disappears. Fails with `ErrorKind::Conflict` if the port is still in use after `limit`.
pub(crate) async fn wait_free(daemon: &str, addr: SocketAddr, limit: Duration) -> Result<()> {
    let deadline = now() + limit;
    let action = format!("{daemon} cannot listen on {addr}");
    while let Err(e) = TcpListener::bind(addr) {
        if e.kind() != std::io::ErrorKind::AddrInUse {
            return Err(e).or_failure(action);
        }
        if now() >= deadline {
            let why = "another process uses the port; stop that process";
            return Err(fail::conflict(format!("{action}: {why}")));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

fn random_port(end: u16) -> u16 {
    let offset = rng::nonzero_u64() % u64::from(end - LOWEST);
    LOWEST + u16::try_from(offset).expect("a remainder of a 16-bit number fits")
}

fn first_outgoing() -> u16 {
    let text =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    text.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(OUTGOING_DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use ogee_test_support::wait::WATCHDOG;
    use std::collections::BTreeSet;

    #[tokio::test]
    async fn chosen_ports_differ_are_free_and_not_for_outgoing_connections() {
        let addrs = choose(20).expect("free ports");
        assert_eq!(addrs.iter().collect::<BTreeSet<_>>().len(), 20);
        for addr in addrs {
            wait_free("cs-1", addr, WATCHDOG).await.expect("free");
            assert!(addr.port() >= LOWEST && addr.port() < first_outgoing().max(LOWEST + 1000));
        }
    }

    #[tokio::test]
    async fn a_taken_port_is_named_and_one_that_becomes_free_is_waited_for() {
        let foreign = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bound");
        let addr = foreign.local_addr().expect("an address");
        let error = wait_free("mds-1", addr, Duration::ZERO).await.expect_err("taken");
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(
            error.chain().contains("mds-1") && error.chain().contains(&addr.to_string()),
            "{}",
            error.chain()
        );
        let waiting = tokio::spawn(async move { wait_free("mds-1", addr, WATCHDOG).await });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(foreign);
        waiting.await.expect("no panic").expect("free in the end");
    }
}
