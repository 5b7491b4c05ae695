//! Retries for `s3.rs`, with a separate budget for each call.
//!
//! The S3 library's retries share one budget per process. A burst of errors drains it, and then
//! calls fail at once that would have succeeded a second later. This loop replaces those retries.
//!
//! Invariants: each call has bounded attempts and time, independent of other calls. Backoff is
//! exponential, with jitter. Permanent errors are not retried. Retries outlast an outage of 30 s if
//! the server has answered before, and take only a few seconds if it never has.

use crate::error::{RepoError, RepoErrorKind};
use ogee_common::clock;
use ogee_common::limits::{
    S3_ATTEMPTS, S3_CALL_TIMEOUT, S3_FIRST_ATTEMPTS, S3_RETRY_MAX, S3_RETRY_MIN,
};
use ogee_common::rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Retry state of one server. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Patience {
    has_answered: Arc<AtomicBool>,
}

impl Patience {
    /// Retries `attempt` while it fails with [`RepoErrorKind::Unavailable`], within the budget.
    /// `verb` and `key` are for error messages.
    ///
    /// # Errors
    /// The last attempt's error, or [`RepoErrorKind::Unavailable`] on timeout.
    pub(crate) async fn call<T, F: Future<Output = Result<T, RepoError>>>(
        &self,
        verb: &'static str,
        key: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T, RepoError> {
        let until = clock::now() + S3_CALL_TIMEOUT;
        let mut attempts = 0;
        let mut before = None;
        loop {
            // Boxed because the future is large and many calls run concurrently.
            let error = match tokio::time::timeout_at(until, Box::pin(attempt())).await {
                Ok(Err(error)) if error.kind == RepoErrorKind::Unavailable => error,
                Ok(done) => {
                    self.has_answered.store(true, Relaxed);
                    return done;
                }
                Err(_) => {
                    let why = "the server takes too long, after all retries";
                    let error = RepoError::new(RepoErrorKind::Unavailable, verb, key, why);
                    return Err(match before {
                        Some(before) => error.because(before),
                        None => error,
                    });
                }
            };
            attempts += 1;
            let most =
                if self.has_answered.load(Relaxed) { S3_ATTEMPTS } else { S3_FIRST_ATTEMPTS };
            let pause = rng::jitter(pause(attempts));
            if attempts >= most || clock::now() + pause >= until {
                return Err(error);
            }
            if attempts == S3_FIRST_ATTEMPTS {
                let why: &dyn std::error::Error = &error;
                tracing::warn!(target: "controlpath", error = why, "the storage of backups does not answer as it should; it is asked again");
            }
            before = Some(error);
            tokio::time::sleep(pause).await;
        }
    }
}

/// The maximum backoff after `attempts` attempts. Jitter shortens it by up to half.
fn pause(attempts: u32) -> Duration {
    let doubled = 1u32.checked_shl(attempts.saturating_sub(1)).unwrap_or(u32::MAX);
    S3_RETRY_MIN.saturating_mul(doubled).min(S3_RETRY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn refused() -> RepoError {
        RepoError::new(RepoErrorKind::Unavailable, "read", "x", "it is overloaded")
    }

    /// Calls a server that fails for `storm`. Returns success, attempt count and elapsed time.
    async fn in_storm(patience: &Patience, storm: Duration) -> (bool, u32, Duration) {
        let (start, attempts) = (clock::now(), Cell::new(0));
        let attempt = || async {
            attempts.set(attempts.get() + 1);
            if start.elapsed() < storm { Err(refused()) } else { Ok(()) }
        };
        let done = patience.call("read", "x", attempt).await;
        (done.is_ok(), attempts.get(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_storm_is_waited_out_by_each_call_and_a_server_that_never_answered_is_not() {
        let patience = Patience::default();
        let (is_done, attempts, took) = in_storm(&patience, Duration::from_secs(30)).await;
        assert!(
            !is_done && attempts == S3_FIRST_ATTEMPTS && took < Duration::from_secs(4),
            "{attempts} attempts in {took:?}"
        );
        assert!(in_storm(&patience, Duration::ZERO).await.0, "it answers");
        // Enough calls to drain any shared budget.
        for _ in 0..200 {
            let (is_done, _, took) = in_storm(&patience, Duration::from_secs(35)).await;
            assert!(is_done && took <= Duration::from_secs(35) + S3_RETRY_MAX, "{took:?}");
        }
        let (is_done, attempts, took) = in_storm(&patience, Duration::from_secs(3600)).await;
        assert!(
            !is_done && attempts == S3_ATTEMPTS && took < S3_CALL_TIMEOUT,
            "{attempts} attempts in {took:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn what_cannot_pass_is_not_repeated_and_what_hangs_ends() {
        let (patience, attempts) = (Patience::default(), Cell::new(0));
        let denied = || async {
            attempts.set(attempts.get() + 1);
            Err::<(), _>(RepoError::new(RepoErrorKind::Denied, "read", "x", "no"))
        };
        assert_eq!(
            patience.call("read", "x", denied).await.expect_err("refused").kind,
            RepoErrorKind::Denied
        );
        assert_eq!(attempts.get(), 1);
        let start = clock::now();
        let error = patience
            .call("read", "x", std::future::pending::<Result<(), RepoError>>)
            .await
            .expect_err("it hangs");
        assert!(
            error.kind == RepoErrorKind::Unavailable
                && start.elapsed() < S3_CALL_TIMEOUT + S3_RETRY_MIN,
            "{:?}",
            start.elapsed()
        );
    }
}
