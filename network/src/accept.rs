//! The accept loop that all listeners share, which pauses and retries after a failure.

use crate::net::is_new_refusal;
use std::io;
use std::time::Duration;

/// The pause after a failure. The usual cause, a lack of file descriptors, would otherwise make
/// the listener spin, because the waiting connection stays in the backlog.
const PAUSE: Duration = Duration::from_millis(100);

/// Repeats `accept` until it returns a connection. Each kind of failure is logged once a minute,
/// with `service` as the name of the listener. Cancel-safe if `accept` is.
pub async fn next_connection<T, F>(service: &str, mut accept: impl FnMut() -> F) -> T
where
    F: Future<Output = io::Result<T>>,
{
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) if is_new_refusal(format!("{service} {error}")) => {
                tracing::warn!(target: "controlpath", service, %error, "cannot accept a connection");
            }
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_are_retried_after_a_pause() {
        let began = tokio::time::Instant::now();
        let mut results = vec![Ok(7), Err(io::Error::other("b")), Err(io::Error::other("a"))];
        let accept = || std::future::ready(results.pop().expect("no further attempt"));
        assert_eq!(next_connection("test", accept).await, 7);
        assert_eq!(began.elapsed(), 2 * PAUSE);
    }
}
