//! Limits the calls that each identity has open (ADR 0047).
//!
//! A call counts from the arrival of its header until its reply has been sent, so that neither
//! incomplete requests nor unread replies can accumulate. Invariants:
//! - A refused call has not been read, so its client can safely retry it.
//! - Heartbeats and renewals each have a separate limit, so that a busy host is not considered dead
//!   and loses nothing that it holds.
//! - Storage hosts have no limit. Nor have callers without a certificate, as in a cluster without
//!   TLS.

use super::admission::Priority;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use ogee_network::net::{self, Network, Peer};
use ogee_network::per_identity::PerIdentity;
use ogee_proto::PRINCIPAL_METADATA;
use ogee_proto::access::Role;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

/// Open calls of one identity, for each [`Priority`] and for renewals.
const CALLS_MAX: usize = 256;
/// Open streams of one identity. Each attached volume has one.
const STREAMS_MAX: usize = 16_384;
/// The maximum size of a request from a role that is not trusted. Trusted roles may send up to
/// gRPC's limit of 4 MiB.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// How a method counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallClass {
    pub(crate) priority: Priority,
    pub(crate) is_stream: bool,
    pub(crate) is_renewal: bool,
}

/// A gRPC service with these limits.
#[derive(Clone)]
pub(crate) struct LimitedCalls<S> {
    inner: S,
    class_of_path: fn(&str) -> CallClass,
    open: Arc<PerIdentity>,
    network: Network,
}

impl<S> LimitedCalls<S> {
    pub(crate) fn new(inner: S, class_of_path: fn(&str) -> CallClass, network: Network) -> Self {
        Self { inner, class_of_path, open: Arc::default(), network }
    }

    /// The permits for the time before and after the reply begins.
    fn permits(&self, who: &str, path: &str) -> Result<[Arc<CallPermit>; 2], Status> {
        let CallClass { priority, is_stream, is_renewal } = (self.class_of_path)(path);
        let take = |key: String, max: usize, what: &str| {
            let text =
                || format!("{who} has {max} {what} open, the limit; stop some of its programs");
            let held = self.open.hold_within(&key, max);
            held.map(|_held| Arc::new(CallPermit { _held }))
                .ok_or_else(|| Status::resource_exhausted(text()))
        };
        let call = take(format!("{priority:?} {is_renewal} {who}"), CALLS_MAX, "calls")?;
        if is_stream {
            return Ok([call, take(format!("streams {who}"), STREAMS_MAX, "volumes")?]);
        }
        Ok([call.clone(), call])
    }
}

struct CallPermit {
    _held: Arc<()>,
}

/// Reply data that holds its call's permit. HTTP/2 buffers the data until the client has room for
/// it, which may be after the body has ended.
struct CountedBytes {
    bytes: Bytes,
    _permit: Arc<CallPermit>,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<S> Service<Request<Body>> for LimitedCalls<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_default();
        let role = peer.member().map(|member| member.role);
        if peer.certificate.is_none() || role == Some(Role::Storage) {
            return Box::pin(self.inner.call(request));
        }
        // The console calls on behalf of its users, so count the call against the user that it
        // names. Only trusted roles may do that.
        let is_trusted = role.is_some_and(Role::is_trusted);
        let token = request.headers().get(PRINCIPAL_METADATA).filter(|_| is_trusted);
        let who = token.and_then(|who| who.to_str().ok()).map_or(peer.to_string(), Into::into);
        let [call, reply] = match self.permits(&who, request.uri().path()) {
            Ok(permits) => permits,
            Err(refusal) => {
                self.network.note_limited(&who);
                if net::is_new_refusal(refusal.message().to_owned()) {
                    tracing::warn!(target: "audit", "{}", refusal.message());
                }
                return Box::pin(async { Ok(refusal.into_http()) });
            }
        };
        if !is_trusted {
            request = request.map(of_limited_length);
        }
        let answering = self.inner.call(request);
        Box::pin(async move {
            let response = answering.await?;
            drop(call);
            let count =
                move |bytes| Bytes::from_owner(CountedBytes { bytes, _permit: reply.clone() });
            // A refusal has no body, and must end with its header.
            if response.headers().contains_key(Status::GRPC_STATUS) {
                return Ok(response);
            }
            Ok(response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&count)))))
        })
    }
}

fn of_limited_length(body: Body) -> Body {
    Body::new(Limited::new(body, REQUEST_BYTES_MAX).map_err(|error| match error.downcast() {
        Ok(status) => *status,
        Err(_) => Status::out_of_range("the request is larger than 1 MiB"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::rpc::class_of_path;
    use ogee_proto::grpc::methods;

    #[test]
    fn a_client_whose_calls_wait_still_keeps_what_it_holds() {
        let calls = LimitedCalls::new((), class_of_path, Network::default());
        let begin = |path: &str| calls.permits("host:hv1", path).ok();
        let waiting: Vec<_> =
            (0..=CALLS_MAX).filter_map(|_| begin(methods::allocate_segment.path)).collect();
        assert_eq!(waiting.len(), CALLS_MAX);
        let watch = methods::ack_quiesce.path.replace("AckQuiesce", "WatchAttach");
        for path in [
            watch.as_str(),
            methods::ack_quiesce.path,
            methods::get_ticket.path,
            methods::renew_certificate.path,
            methods::renew_service_task.path,
            methods::renew_snapshots.path,
            methods::report_client.path,
        ] {
            assert!(begin(path).is_some(), "{path}");
        }
    }
}
