//! What the MDS asks of a volume's client at the end of a move to another pool: to slow down, to
//! hold its writes, and to switch. `docs/internals/cutover.md` has the protocol.
//!
//! Invariants: the switch of an attached volume is proposed only after its client has confirmed
//! that the hold was unbroken. That client gets an answer only once the log has either committed
//! the switch or ruled it out permanently.

use crate::access::tickets::Tickets;
use crate::attach::Attaches;
use crate::call::error::{CallError, Result};
use crate::core::Core;
use crate::memory::client_registry::ClientRegistry;
use crate::memory::ops::VolumeOpGuard;
use ogee_common::id::{AttachEpoch, VolumeId};
use ogee_common::limits::{HOLD_MAX, HOLD_PREPARE_TIMEOUT};
use ogee_common::rng;
use ogee_mds_machine::attach;
use ogee_mds_machine::attach::holds;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::refusal::{CommandRefusal, HoldFailure};
use ogee_mds_machine::volumes::encryption;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::mds::{self, HoldAnswer, attach_event::Event};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The time allowed for an event to reach the client and for its answer to return.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

enum ClientAnswer {
    Held(HoldAnswer),
    /// The client has confirmed its hold, and does no IO until it knows whether the switch has
    /// happened. It is told when this sender is dropped.
    Confirmed(oneshot::Sender<()>),
}

/// Who waits for a client's answer, by volume and token.
#[derive(Default)]
pub(crate) struct OpenQuestions(Mutex<HashMap<(VolumeId, u64), oneshot::Sender<ClientAnswer>>>);

impl OpenQuestions {
    fn open(&self, volume: VolumeId, token: u64) -> oneshot::Receiver<ClientAnswer> {
        let (sender, receiver) = oneshot::channel();
        let mut all = self.0.lock();
        all.retain(|_, waiting| !waiting.is_closed());
        all.insert((volume, token), sender);
        receiver
    }

    /// Passes a client's answer to the task that asked for it. Returns `false` if that task is no
    /// longer waiting.
    fn answer(&self, volume: VolumeId, token: u64, answer: ClientAnswer) -> bool {
        self.0.lock().remove(&(volume, token)).is_some_and(|waiting| waiting.send(answer).is_ok())
    }
}

fn failed(why: HoldFailure) -> CallError {
    CommandRefusal::NotHeld(why).into()
}

/// Switches the clients of moving volumes over to their new layers.
pub(crate) struct Holds {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) attaches: Arc<Attaches>,
    pub(crate) tickets: Arc<Tickets>,
    pub(crate) questions: OpenQuestions,
}

impl Holds {
    /// Limits the writes of a volume's client for the next ten seconds. 0 ends the limit.
    pub(crate) fn slow(&self, volume: VolumeId, bytes_per_second: u64) {
        self.clients.tell(volume, Event::Slow(bytes_per_second));
    }

    /// Has the volume's client, if it has one, pause its writes for at most `limit`. Returns the
    /// token for [`Self::switch`]. Fails with `InUse`; a later hold may succeed.
    pub(crate) async fn hold(
        &self,
        volume: VolumeId,
        to_pool: &str,
        limit: Duration,
    ) -> Result<u64> {
        let token = rng::nonzero_u64();
        self.core.propose(Command::BeginHold { volume, token }).await?;
        if self.writer(volume, token)?.is_none() {
            return Ok(token);
        }
        let limit = limit.min(HOLD_MAX);
        let order = mds::HoldOrder {
            token,
            millis: u32::try_from(limit.as_millis()).expect("a hold is short"),
            chunkservers: self.attaches.some_chunkservers(to_pool)?,
        };
        match self.ask(volume, token, Event::Hold(order), HOLD_PREPARE_TIMEOUT + limit).await? {
            // Treat an expired hold like a valid one. A hold can expire at any later moment too, so
            // the worker has to handle a refused switch anyway.
            ClientAnswer::Held(HoldAnswer::Held | HoldAnswer::Expired) => Ok(token),
            ClientAnswer::Held(HoldAnswer::NoDataPath) => Err(failed(HoldFailure::NoDataPath)),
            _ => Err(failed(HoldFailure::Expired)),
        }
    }

    /// Lets the client write again before its hold expires.
    pub(crate) fn release(&self, volume: VolumeId, token: u64) {
        self.clients.tell(volume, Event::Release(token));
    }

    /// Proposes `command`, which calls [`holds::switch`], if nothing was written since the hold
    /// began. Fails with `InUse` otherwise, or as the command does. Cancellation-safe.
    pub(crate) async fn switch(
        &self,
        op_guard: &VolumeOpGuard,
        token: u64,
        command: Command,
    ) -> Result<CommandOutcome> {
        let volume = op_guard.volume();
        self.core.lead().await?;
        if self.writer(volume, token)?.is_none() {
            return self.core.propose(command).await;
        }
        let answer = self.ask(volume, token, Event::Switch(token), Duration::ZERO).await?;
        let ClientAnswer::Confirmed(_in_doubt) = answer else {
            return Err(failed(HoldFailure::Expired));
        };
        self.core.propose(command).await
    }

    /// The attach that the volume had when the hold began.
    fn writer(&self, volume: VolumeId, token: u64) -> Result<Option<AttachEpoch>> {
        let hold = self.core.read(|tx| holds::find(tx, volume, token))?;
        Ok(hold.ok_or_else(|| failed(HoldFailure::Changed))?.attached)
    }

    /// Sends an event that keeps the client busy for up to `work`, and waits for the answer.
    async fn ask(
        &self,
        volume: VolumeId,
        token: u64,
        event: Event,
        work: Duration,
    ) -> Result<ClientAnswer> {
        let answer = self.questions.open(volume, token);
        if self.clients.tell(volume, event)
            && let Ok(Ok(answer)) = tokio::time::timeout(work + ANSWER_TIMEOUT, answer).await
        {
            return Ok(answer);
        }
        self.release(volume, token);
        Err(failed(HoldFailure::Silent))
    }

    pub(crate) async fn answer_hold(&self, r: mds::AnswerHoldRequest) -> Result<mds::Empty> {
        self.core.lead_for_guest().await?;
        if self.questions.answer(VolumeId(r.volume), r.token, ClientAnswer::Held(r.answer())) {
            Ok(mds::Empty {})
        } else {
            Err(failed(HoldFailure::Expired))
        }
    }

    pub(crate) async fn finish_hold(&self, r: mds::FinishHoldRequest) -> Result<mds::HoldOutcome> {
        let volume = VolumeId(r.volume);
        let token = r.token;
        self.core.lead_for_guest().await?;
        self.attach_of(&r)?;
        let (in_doubt, proposed) = oneshot::channel();
        self.questions.answer(volume, token, ClientAnswer::Confirmed(in_doubt));
        // No value is ever sent. The sender is dropped when the attempt to switch has ended.
        let _ = proposed.await;
        if self.core.read(|tx| holds::find(tx, volume, token))?.is_some() {
            self.core.propose(Command::EndHold { volume, token }).await?;
        }
        let epoch = self.attach_of(&r)?;
        if epoch.0 == r.epoch {
            return Ok(mds::HoldOutcome::default());
        }
        self.clients.attached(volume, epoch);
        let grant = self.core.read(|tx| attach::commands::grant_again(tx, volume, epoch))?;
        let key = self.core.read(|tx| encryption::key_of(tx, volume))?;
        Ok(mds::HoldOutcome {
            closing_ticket: self.tickets.closing_ticket(&r.ticket, &grant)?.unwrap_or_default(),
            grant: Some(self.attaches.granted(grant, key.map_or(0, |key| key.data_key))?),
        })
    }

    /// The present epoch of the caller's attach. Fails with `NotFound` or `Fenced`.
    fn attach_of(&self, r: &mds::FinishHoldRequest) -> Result<AttachEpoch> {
        let row: VolumeRow =
            self.core.row(&VolumeId(r.volume))?.ok_or(CommandRefusal::VolumeGone)?;
        let given = AttachEpoch(r.epoch);
        // Client 0 marks an attach that a recovery has found.
        let own =
            row.attached.filter(|a| a.epoch.continues(given) && [0, r.client].contains(&a.client));
        Ok(own.ok_or(CommandRefusal::Fenced { given, current: row.epoch })?.epoch)
    }
}
