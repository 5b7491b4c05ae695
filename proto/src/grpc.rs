//! Stubs for the gRPC services of the MDS: [`MdsStub`] calls them, and [`MdsServer`] serves the
//! traits in [`services`]. `build.rs` lists their methods from `protos/`.
//!
//! tonic's own stubs instantiate its whole stack for each of well over a hundred methods, in every
//! crate that uses them. These hand encoded messages to tonic, so all of it is compiled once, here.
//! On the wire it is ordinary gRPC.

use crate::mds;
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::{self, uri::PathAndQuery};
use tonic::transport::Channel;
use tonic::{IntoRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// A call's timeout grows by 1 ms for this many bytes of its request, which assumes 256 kbit/s.
const REQUEST_BYTES_PER_MS: u64 = 32;

/// A call in progress, whose reply is a `T`.
pub type Call<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;
/// The replies that a server sends to a streaming call.
pub type ReplyStream<T> = BoxStream<'static, Result<T, Status>>;

/// A request or reply. Unlike prost's methods, these are not generic.
pub trait RpcMessage: Sized {
    /// The message in protobuf's encoding.
    fn to_bytes(&self) -> Bytes;
    /// Decodes a message. Fails with `INTERNAL` if the bytes are malformed, as gRPC requires.
    fn from_bytes(bytes: Bytes) -> Result<Self, Status>;
}

/// What a method does to the cluster, which decides how it is retried. `protos/common.proto`
/// explains how an rpc declares it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// It changes nothing.
    ReadOnly,
    /// Repeating it is harmless, so the MDS may execute every attempt.
    Idempotent,
    /// All attempts share a request number, and a retry gets the reply of the attempt that ran.
    Once,
}

/// A method with one request `Q` and one reply `A`. They are all in [`methods`].
#[derive(Debug)]
pub struct Method<Q, A> {
    /// In snake case.
    pub name: &'static str,
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// How it is retried.
    pub effect: Effect,
    /// Whether its answer may take seconds.
    pub is_slow: bool,
    messages: PhantomData<fn(Q) -> A>,
}

/// Calls one MDS node, without retries. The caller must find the leader and retry.
#[derive(Debug, Clone)]
pub struct MdsStub {
    grpc: tonic::client::Grpc<Channel>,
    timeout: Duration,
}

impl MdsStub {
    /// A stub that accepts replies of up to 4 MiB.
    pub fn new(channel: Channel) -> Self {
        Self { grpc: tonic::client::Grpc::new(channel), timeout: Duration::MAX }
    }

    /// Accepts replies of any length.
    #[must_use]
    pub fn with_unlimited_replies(self) -> Self {
        Self { grpc: self.grpc.max_decoding_message_size(usize::MAX), ..self }
    }

    /// Fails a call with `DEADLINE_EXCEEDED` unless its reply *begins* within `timeout`. A large
    /// request gets longer. The reply may take any time; the channel's pings notice a dead peer.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Calls the method at [`Method::path`] with an encoded request.
    pub fn call_encoded(&mut self, path: &'static str, request: Request<Bytes>) -> Call<'_, Bytes> {
        Box::pin(async move {
            let sending = request.get_ref().len() as u64 / REQUEST_BYTES_PER_MS;
            let begun = self.begin(path, request, Verbatim, Duration::from_millis(sending));
            let (metadata, mut body, extensions) = begun.await?.into_parts();
            let reply = body.message().await?.ok_or_else(|| Status::internal("no reply"))?;
            body.trailers().await?;
            Ok(Response::from_parts(metadata, reply, extensions))
        })
    }

    /// Sends a request, and waits for the start of its reply.
    async fn begin<C: Codec<Encode: Sync, Decode: Sync>>(
        &mut self,
        path: &'static str,
        request: Request<C::Encode>,
        codec: C,
        extra_time: Duration,
    ) -> Result<Response<Streaming<C::Decode>>, Status> {
        let limit = self.timeout.saturating_add(extra_time);
        let call = async {
            let ready = self.grpc.ready().await;
            ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
            self.grpc.server_streaming(request, PathAndQuery::from_static(path), codec).await
        };
        let begun = tokio::time::timeout(limit, call).await;
        begun.map_err(|_| Status::deadline_exceeded("the MDS does not answer"))?
    }
}

/// Serves all services of the MDS. Give it to tonic's `Server`. Requests may have up to 4 MiB.
#[derive(Clone)]
pub struct MdsServer(Arc<dyn AllServices>);

impl MdsServer {
    /// Passes each call on to `services`.
    pub fn new(services: impl AllServices) -> Self {
        Self(Arc::new(services))
    }
}

impl tower::Service<http::Request<Body>> for MdsServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let services = self.0.clone();
        Box::pin(async move { Ok(route(&*services, request).await) })
    }
}

/// Decodes a request, runs its method and encodes the reply.
type Handler = fn(&dyn AllServices, Request<Bytes>) -> Call<'_, Bytes>;

/// The codec for messages that are encoded already.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}

fn unsupported<T>() -> Call<'static, T> {
    Box::pin(async { Err(Status::unimplemented("")) })
}

macro_rules! messages {
    ($($message:ident)+) => {$(
        impl RpcMessage for mds::$message {
            fn to_bytes(&self) -> Bytes {
                prost::Message::encode_to_vec(self).into()
            }

            fn from_bytes(bytes: Bytes) -> Result<Self, Status> {
                prost::Message::decode(bytes).map_err(|error| Status::internal(error.to_string()))
            }
        }
    )+};
}

macro_rules! services {
    ($($service:ident {
        unary { $($name:ident $path:literal $request:ident $reply:ident $effect:ident $slow:literal;)* }
        streaming { $($stream:ident $stream_path:literal $stream_request:ident $item:ident;)* }
    })+) => {
        /// One trait for each service; `protos/` describes the methods. A method that a server does
        /// not implement answers `UNIMPLEMENTED`.
        #[allow(missing_docs)]
        pub mod services {
            use super::{Call, ReplyStream, Request, mds, unsupported};

            $(pub trait $service {
                $(fn $name(&self, _: Request<mds::$request>) -> Call<'_, mds::$reply> {
                    unsupported()
                })*
                $(fn $stream(
                    &self,
                    _: Request<mds::$stream_request>,
                ) -> Call<'_, ReplyStream<mds::$item>> {
                    unsupported()
                })*
            })+
        }

        /// Whatever implements all [`services`].
        pub trait AllServices: $(services::$service +)+ Send + Sync + 'static {}
        impl<T: $(services::$service +)+ Send + Sync + 'static> AllServices for T {}

        /// The [`Method`]s, under the names of their functions.
        #[allow(missing_docs, non_upper_case_globals)]
        pub mod methods {
            use super::{Effect, Method, PhantomData, mds};

            $($(pub const $name: Method<mds::$request, mds::$reply> = Method {
                name: stringify!($name),
                path: $path,
                effect: Effect::$effect,
                is_slow: $slow,
                messages: PhantomData,
            };)*)+

            /// The name of the method at a [`Method::path`], also of one that streams.
            pub fn name_at(path: &str) -> Option<&'static str> {
                match path {
                    $($($path => Some(stringify!($name)),)*)+
                    $($($stream_path => Some(stringify!($stream)),)*)+
                    _ => None,
                }
            }

            /// The names of all methods, also of those that stream.
            pub const NAMES: &[&str] = &[$($(stringify!($name),)* $(stringify!($stream),)*)+];
        }

        #[allow(missing_docs)]
        impl MdsStub {$(
            $(pub async fn $name(
                &mut self,
                request: impl IntoRequest<mds::$request>,
            ) -> Result<Response<mds::$reply>, Status> {
                let request = request.into_request().map(|message| message.to_bytes());
                let (metadata, reply, extensions) =
                    self.call_encoded($path, request).await?.into_parts();
                Ok(Response::from_parts(metadata, RpcMessage::from_bytes(reply)?, extensions))
            })*
            $(pub async fn $stream(
                &mut self,
                request: impl IntoRequest<mds::$stream_request>,
            ) -> Result<Response<Streaming<mds::$item>>, Status> {
                let codec = ProstCodec::default();
                self.begin($stream_path, request.into_request(), codec, Duration::ZERO).await
            })*
        )+}

        async fn route(
            all: &dyn AllServices,
            request: http::Request<Body>,
        ) -> http::Response<Body> {
            let handler: Handler = match request.uri().path() {
                $($($path => |all, request| Box::pin(async move {
                    let (metadata, extensions, bytes) = request.into_parts();
                    let message = RpcMessage::from_bytes(bytes)?;
                    let request = Request::from_parts(metadata, extensions, message);
                    Ok(all.$name(request).await?.map(|message| message.to_bytes()))
                }),)*)+
                $($($stream_path => {
                    let mut grpc = tonic::server::Grpc::new(ProstCodec::default());
                    let method = service_fn(|request| all.$stream(request));
                    return grpc.server_streaming(method, request).await;
                })*)+
                _ => return Status::unimplemented("").into_http(),
            };
            let method = service_fn(|request| handler(all, request));
            tonic::server::Grpc::new(Verbatim).unary(method, request).await
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/services.rs"));
