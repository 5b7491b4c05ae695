//! Reads the Prometheus metrics of a daemon.

use anyhow::{Result, ensure};

/// The page served at `ip:port`. Fails unless the status is 200.
pub fn scrape(addr: &str) -> Result<String> {
    let response = crate::http::request("GET", &format!("http://{addr}/metrics"), &[], b"")?;
    ensure!(response.status == 200, "{response:?}");
    Ok(response.body)
}

/// The value of one line of a page. `name` includes the labels.
#[must_use]
pub fn value(page: &str, name: &str) -> Option<u64> {
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
