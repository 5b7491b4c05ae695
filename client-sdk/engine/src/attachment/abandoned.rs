//! Settles *abandoned* writes: writes that were cancelled, timed out or failed while one of their
//! attempts could still be applied.
//!
//! Invariant: once a write is abandoned, every later read or write of its copyset and every later
//! flush first *settles* it. Afterwards the write has been applied or never will be. The later IO
//! does this itself, because the handle and the runtime of the abandoned write may be gone.
//!
//! Let A be the abandoned attempt. Settling takes two steps, which rest on the proof in
//! `session.rs`:
//! 1. Revoke the connection of A's session to the present leader, whose term is at least term(A).
//!    If the terms are equal, that leader has now proposed A or never will. A's own session
//!    skips this step, which would make all its volumes resend: its requests follow A anyway.
//! 2. Open the layer again (`path/attempt.rs`). This entry is proposed after step 1, in the same
//!    term or a later one. So A precedes it in the log or is never committed.

use crate::session::ClientSession;
use ogee_common::id::{CopysetId, SessionId, VolumeSeq};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The abandoned attempts of one session on one copyset.
#[derive(Debug)]
pub(crate) struct AbandonedAttempts {
    pub(crate) session: Arc<ClientSession>,
    /// The highest seq that any of the attempts carried.
    seq: VolumeSeq,
}

/// The unsettled writes of all handles of a volume: at most one entry per copyset and session.
#[derive(Debug, Default)]
pub(crate) struct AbandonedWrites(Mutex<BTreeMap<(CopysetId, SessionId), Arc<AbandonedAttempts>>>);

impl AbandonedWrites {
    /// Records that an abandoned write attempt, which `session` sent with `seq`, may still be
    /// applied by `copyset`.
    pub(crate) fn add(&self, copyset: CopysetId, session: &Arc<ClientSession>, seq: VolumeSeq) {
        let mut all = self.0.lock();
        let key = (copyset, session.id());
        let seq = all.get(&key).map_or(seq, |earlier| earlier.seq.max(seq));
        all.insert(key, Arc::new(AbandonedAttempts { session: session.clone(), seq }));
    }

    /// Returns the abandoned attempts that must be settled before `copyset` is used.
    pub(crate) fn of(&self, copyset: CopysetId) -> Vec<Arc<AbandonedAttempts>> {
        let keys = (copyset, SessionId(0))..=(copyset, SessionId(u64::MAX));
        self.0.lock().range(keys).map(|(_, attempts)| attempts.clone()).collect()
    }

    /// The copysets that may still apply an abandoned write.
    pub(crate) fn copysets(&self) -> BTreeSet<CopysetId> {
        self.0.lock().keys().map(|(copyset, _)| *copyset).collect()
    }

    /// Whether an abandoned write that carries `seq` or a higher seq may still be applied.
    pub(crate) fn may_land_with(&self, seq: VolumeSeq) -> bool {
        self.0.lock().values().any(|attempts| attempts.seq >= seq)
    }

    /// Removes entries that [`Self::of`] returned and that are now settled. Writes that were
    /// abandoned after that call remain.
    pub(crate) fn forget(&self, settled: &[Arc<AbandonedAttempts>]) {
        self.0.lock().retain(|_, attempts| !settled.iter().any(|s| Arc::ptr_eq(s, attempts)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_abandoned_while_others_are_settled_stays() {
        let session = ClientSession::new([0; 16], Default::default(), Default::default());
        let writes = AbandonedWrites::default();
        writes.add(CopysetId(1), &session, VolumeSeq(3));
        writes.add(CopysetId(2), &session, VolumeSeq(2));
        let settled = writes.of(CopysetId(1));
        writes.add(CopysetId(1), &session, VolumeSeq(2));
        writes.forget(&settled);
        assert!(writes.may_land_with(VolumeSeq(3)));
        writes.forget(&writes.of(CopysetId(1)));
        assert!(!writes.may_land_with(VolumeSeq(3)));
        assert_eq!(writes.copysets(), [CopysetId(2)].into());
    }
}
