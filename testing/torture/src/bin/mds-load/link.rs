//! A connection to the MDS leader that retries as real callers do, and records every call.

use crate::World;
use anyhow::{Result, bail};
use ogee_common::limits::{MDS_ATTEMPT_TIMEOUT, MDS_CALL_TIMEOUT};
use ogee_common::{clock, rng};
use ogee_network::net::{Network, channel};
use ogee_proto::grpc::MdsStub;
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, REQUEST_METADATA};
use ogee_test_support::wait::WATCHDOG;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

const RETRY_PAUSE: Duration = Duration::from_millis(400);

/// `call!(link.heartbeat(request))` makes that call through a [`Link`].
macro_rules! call {
    ($link:ident.$name:ident($request:expr)) => {
        $link.call(stringify!($name), $request, |mut mds, r| async move { mds.$name(r).await })
    };
}
pub(crate) use call;

pub(crate) struct Link {
    pub(crate) world: Arc<World>,
    attempt_timeout: Duration,
    /// How often it has moved on to the next node, and its connection there.
    current: Mutex<(usize, MdsStub)>,
}

fn connect(world: &World, turn: usize) -> (usize, MdsStub) {
    let addr = world.ports[turn % world.ports.len()].addr.to_string();
    let channel = channel(&Network::default(), &addr, MDS_ATTEMPT_TIMEOUT).expect("an address");
    (turn, MdsStub::new(channel))
}

fn is_final(status: &Status) -> bool {
    status.metadata().contains_key(ERROR_METADATA)
        && !status.metadata().contains_key(LEADER_METADATA)
        && status.code() != Code::Unavailable
}

impl Link {
    pub(crate) fn new(world: &Arc<World>, attempt_timeout: Duration) -> Arc<Self> {
        Arc::new(Self { world: world.clone(), attempt_timeout, current: connect(world, 0).into() })
    }

    /// Fails if the leader refuses the call, or once the SDK would give up.
    pub(crate) async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        name: &'static str,
        message: R,
        attempt: impl Fn(MdsStub, Request<R>) -> F,
    ) -> Result<T> {
        let began = clock::now();
        let limit = if self.world.args.outcomes_only { WATCHDOG } else { MDS_CALL_TIMEOUT };
        let id = format!("{:032x}", rand::random::<u128>());
        loop {
            let (turn, client) = self.current.lock().clone();
            let mut request = Request::new(message.clone());
            request.metadata_mut().insert(REQUEST_METADATA, id.parse()?);
            let reply = tokio::time::timeout(self.attempt_timeout, attempt(client, request)).await;
            match reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
                Ok(reply) => {
                    self.world.latencies.lock().entry(name).or_default().push(began.elapsed());
                    return Ok(reply.into_inner());
                }
                Err(status) if is_final(&status) || began.elapsed() > limit => {
                    bail!("{name} failed after {:.1?}: {}", began.elapsed(), status.message());
                }
                Err(_) => {
                    let mut current = self.current.lock();
                    if current.0 == turn {
                        *current = connect(&self.world, turn + 1);
                    }
                }
            }
            tokio::time::sleep(rng::jitter(RETRY_PAUSE)).await;
        }
    }
}
