//! Polls a future once, at the point where it is created.
//!
//! openraft receives requests through async sends to a bounded queue, and their order matters (a
//! follower's entries, a client's proposals). After one poll, the request is either queued or on
//! the queue's wait list. Invariant: that poll is exempt from tokio's cooperative budget, so a send
//! to a queue with room always completes.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Polls `future` once. Returns its result, or the future if it is still pending.
pub(crate) fn start<T: 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, Boxed<T>> {
    let mut future: Boxed<T> = Box::pin(tokio::task::unconstrained(future));
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Ok(result),
        Poll::Pending => Err(future),
    }
}

/// Polls `future` once and drops it if it is still pending.
pub(crate) fn ready<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = std::pin::pin!(tokio::task::unconstrained(future));
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}
