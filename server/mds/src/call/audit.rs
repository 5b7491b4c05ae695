//! The audit log: lines with the target `audit` in the daemon's log.
//!
//! The leader writes a line for each change, attach and refusal, with the caller's address. Every
//! node also writes a line for each committed command that a member requested. Invariants: a caller
//! cannot avoid its line by disconnecting, and cannot forge a line by sending a line break.

use super::caller::Caller;
use super::error::CallError;
use ogee_mds_machine::audit::brief;
use ogee_proto::MdsErrorKind;
use std::fmt::Debug;
use std::sync::Arc;

/// The line of one call. It is written when this is dropped.
pub(crate) struct AuditLine {
    caller: Arc<Caller>,
    call: &'static str,
    object: String,
    /// `None` if the call was only redirected to the leader.
    result: Option<&'static str>,
}

impl AuditLine {
    pub(crate) fn begin(caller: &Arc<Caller>, call: &'static str, request: &impl Debug) -> Self {
        Self { caller: caller.clone(), call, object: brief(request), result: Some("unknown") }
    }

    pub(crate) fn end(mut self, error: Option<&CallError>) {
        self.result = match error.map(CallError::kind) {
            None => Some("ok"),
            Some(MdsErrorKind::NotLeader) => None,
            Some(kind) => Some(kind.as_str()),
        };
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let Self { caller, call, object, result: Some(result) } = self else { return };
        let from = caller.peer.addr.map(tracing::field::display);
        let via = caller.on_behalf_of.as_ref().map(|_| tracing::field::display(&caller.peer));
        tracing::info!(target: "audit", who = %caller, via, from, %call, %result, %object);
    }
}
