//! Limits the proposals in flight in one group. Used by [`crate::propose`].
//!
//! Invariant: a permit is released exactly once, when its proposal is answered or given up.

use crate::limits::RAFT_PROPOSAL_BYTES_MAX;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The most proposals of one group that may be waiting to be applied. Further ones are refused as
/// overloaded.
const RAFT_PROPOSALS_MAX: usize = 4096;

/// Number and total size of the proposals in flight.
#[derive(Debug, Default)]
pub(crate) struct ProposalBudget {
    requests: AtomicUsize,
    bytes: AtomicUsize,
}

impl ProposalBudget {
    /// Reserves room for one proposal. Returns `None` if the budget is exhausted.
    pub(crate) fn take(self: &Arc<Self>, bytes: usize) -> Option<ProposalPermit> {
        let spent = ProposalPermit { budget: self.clone(), bytes };
        let requests = self.requests.fetch_add(1, Ordering::AcqRel) + 1;
        let bytes = self.bytes.fetch_add(bytes, Ordering::AcqRel) + bytes;
        (requests <= RAFT_PROPOSALS_MAX && bytes <= RAFT_PROPOSAL_BYTES_MAX).then_some(spent)
    }
}

/// A share of a [`ProposalBudget`], released on drop.
pub(crate) struct ProposalPermit {
    budget: Arc<ProposalBudget>,
    bytes: usize,
}

impl Drop for ProposalPermit {
    fn drop(&mut self) {
        let requests = self.budget.requests.fetch_sub(1, Ordering::AcqRel);
        let bytes = self.budget.bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        assert!(requests > 0 && bytes >= self.bytes, "a permit returns only what it took");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_bounded_by_number_and_by_bytes_and_comes_back() {
        let budget = Arc::new(ProposalBudget::default());
        let many: Vec<ProposalPermit> =
            (0..RAFT_PROPOSALS_MAX).map(|_| budget.take(0).expect("room")).collect();
        assert!(budget.take(0).is_none());
        drop(many);
        let large = budget.take(RAFT_PROPOSAL_BYTES_MAX).expect("room");
        assert!(budget.take(1).is_none());
        drop(large);
        assert!(budget.take(1).is_some());
    }
}
