//! Runs one queue's DH-HMAC-CHAP away from the IO threads, because anybody can ask for its work.

use super::error::ConnectionEnd;
use super::transport::Transport;
use crate::admin::Reply;
use crate::chap::{Chap, ChapError, Verdict};
use crate::wire::{Sqe, Status, fabrics};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::sim;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Semaphore;

pub(super) struct Authentication {
    /// `None` for a host without secrets.
    chap: Option<Arc<Mutex<Chap>>>,
    turns: Arc<Semaphore>,
}

/// The outcome of an authentication command.
pub(super) struct AuthenticationStep {
    cid: u16,
    reply: Reply,
    has_passed: Result<bool, ChapError>,
}

impl Authentication {
    pub(super) fn new(chap: Option<Chap>, turns: Arc<Semaphore>) -> Self {
        Self { chap: chap.map(|chap| Arc::new(Mutex::new(chap))), turns }
    }

    /// Answers commands until the host has proved its secret.
    pub(super) async fn pass(&self, transport: &mut Transport) -> Result<(), ConnectionEnd> {
        loop {
            let (sqe, data) = transport.next_command().await?;
            let Ok(step) = self.step(&sqe, data) else {
                transport.complete(sqe.cid(), Status::AUTHENTICATION_REQUIRED, 0);
                continue;
            };
            if step.await.answer(transport)? {
                return Ok(());
            }
        }
    }

    /// Runs Authentication Send or Receive, and refuses any other command.
    pub(super) fn step(
        &self,
        sqe: &Sqe,
        data: Bytes,
    ) -> Result<BoxFuture<'static, AuthenticationStep>, Status> {
        let is_send = match sqe.fabrics_type() {
            Some(fabrics::AUTHENTICATION_SEND) => true,
            Some(fabrics::AUTHENTICATION_RECEIVE) => false,
            Some(fabrics::CONNECT) => return Err(Status::COMMAND_SEQUENCE_ERROR),
            _ => return Err(Status::INVALID_OPCODE),
        };
        let chap = self.chap.clone().ok_or(Status::COMMAND_SEQUENCE_ERROR)?;
        let sqe = *sqe;
        let work = move || {
            let mut chap = chap.lock();
            let reply = if is_send {
                Reply::with_status(chap.send(&sqe, &data))
            } else {
                chap.receive(&sqe)
            };
            let has_passed = match chap.verdict() {
                Verdict::Failed => Err(chap.error().expect("a failure has a reason")),
                verdict => Ok(verdict == Verdict::Passed),
            };
            AuthenticationStep { cid: sqe.cid(), reply, has_passed }
        };
        let turns = self.turns.clone();
        Ok(Box::pin(async move {
            if !is_send {
                return work();
            }
            let turn = turns.acquire_owned().await;
            let worked = sim::spawn_blocking(move || {
                let _turn = turn;
                work()
            });
            match worked.await.map_err(|error| error.try_into_panic()) {
                Ok(step) => step,
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                // The runtime is shutting down, and will drop this task too.
                Err(Err(_)) => std::future::pending().await,
            }
        }))
    }
}

impl AuthenticationStep {
    /// Queues the answer, and returns whether the host has passed.
    pub(super) fn answer(self, transport: &mut Transport) -> Result<bool, ConnectionEnd> {
        transport.reply(self.cid, self.reply);
        Ok(self.has_passed?)
    }
}
