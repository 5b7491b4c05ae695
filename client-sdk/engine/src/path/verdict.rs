//! Maps a chunkserver's status to the next step, and decides which write attempts can still land.
//!
//! Pure; `attempt.rs` acts on the result. Invariant: an attempt counts as refused only if the reply
//! shows that it was never proposed or that the state machine refused it. `NotLeader` and
//! `NotReady` show neither, because a leader can lose its leadership or quorum after proposing.

use crate::attachment::admission::UnsettledAttempts;
use crate::block_device::IoErrorKind;
use ogee_common::id::VolumeSeq;
use ogee_proto::data::{Redirect, Status};

/// The retry loop's next step after a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptVerdict {
    Done,
    /// The leader or the term has changed. The request may have been proposed.
    Moved(Option<Redirect>),
    /// Try another chunkserver. The request may have been proposed.
    Lost,
    /// Try another chunkserver. The request was not proposed.
    Misplaced,
    /// Retry. The request was not proposed.
    Again,
    /// Retry with at least this seq.
    Stale(Option<VolumeSeq>),
    /// Raise the fence first.
    Reopen,
    /// Present the attach's ticket to the chunkserver, and then retry.
    ShowTicket,
    NoSpace,
    /// Data and checksums differ.
    Mismatch,
    /// A permanent failure.
    Never(IoErrorKind),
}

pub(crate) fn classify(status: Status, header: &[u8]) -> AttemptVerdict {
    match status {
        Status::Ok => AttemptVerdict::Done,
        Status::NotLeader => {
            AttemptVerdict::Moved(Redirect::decode(header).ok().filter(|r| r.leader != 0))
        }
        Status::NotReady | Status::DiskFailed | Status::Unknown => AttemptVerdict::Lost,
        Status::UnknownCopyset | Status::WrongTarget | Status::Version => AttemptVerdict::Misplaced,
        Status::Overloaded | Status::OldGeneration => AttemptVerdict::Again,
        Status::StaleSeq => {
            AttemptVerdict::Stale(header.first_chunk().map(|b| VolumeSeq(u64::from_le_bytes(*b))))
        }
        Status::LayerNotOpen => AttemptVerdict::Reopen,
        Status::NoTicket => AttemptVerdict::ShowTicket,
        Status::NoSpace => AttemptVerdict::NoSpace,
        Status::PayloadChecksum | Status::Corrupt => AttemptVerdict::Mismatch,
        Status::Fenced => AttemptVerdict::Never(IoErrorKind::Fenced),
        Status::LayerGone => AttemptVerdict::Never(IoErrorKind::Closed),
        Status::BadRequest | Status::Forbidden => AttemptVerdict::Never(IoErrorKind::InvalidInput),
    }
}

/// Records in `account` which attempts can still land after this reply.
pub(crate) fn settle(account: &mut UnsettledAttempts<'_>, before: VolumeSeq, next: AttemptVerdict) {
    match next {
        AttemptVerdict::Done | AttemptVerdict::Never(IoErrorKind::Fenced | IoErrorKind::Closed) => {
            account.settled()
        }
        AttemptVerdict::Stale(Some(minimum)) => account.settled_below(minimum, before),
        AttemptVerdict::Moved(_) | AttemptVerdict::Lost => {}
        AttemptVerdict::Misplaced
        | AttemptVerdict::Again
        | AttemptVerdict::Stale(None)
        | AttemptVerdict::Reopen
        | AttemptVerdict::ShowTicket
        | AttemptVerdict::NoSpace
        | AttemptVerdict::Mismatch
        | AttemptVerdict::Never(_) => account.refused(before),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_has_a_verdict_and_hints_are_read() {
        for status in Status::ALL {
            assert_eq!(classify(*status, &[]) == AttemptVerdict::Done, *status == Status::Ok);
        }
        let hint = Redirect { leader: 3, term: ogee_common::id::Term(9) };
        assert_eq!(classify(Status::NotLeader, &hint.encode()), AttemptVerdict::Moved(Some(hint)));
        assert_eq!(classify(Status::NotLeader, &[1]), AttemptVerdict::Moved(None));
        assert_eq!(
            classify(Status::StaleSeq, &7u64.to_le_bytes()),
            AttemptVerdict::Stale(Some(VolumeSeq(7)))
        );
        assert_eq!(classify(Status::StaleSeq, &[7]), AttemptVerdict::Stale(None));
    }

    #[test]
    fn only_a_sure_refusal_takes_an_attempt_back() {
        use futures_util::FutureExt;
        let seq = VolumeSeq(3);
        let session =
            crate::session::ClientSession::new([0; 16], Default::default(), Default::default());
        // Whether a write whose only attempt got this answer may still land.
        let may_land = |next: AttemptVerdict| {
            let admission = crate::attachment::admission::Admission::new(seq);
            let permit = admission.enter_write().now_or_never().expect("open").expect("running");
            let mut part = permit.part(&session, ogee_common::id::CopysetId(1));
            let before = part.sending(seq);
            settle(&mut part, before, next);
            drop(part);
            drop(permit);
            admission.quiesce(1);
            admission.drained(1).now_or_never()
                == Some(crate::attachment::admission::DrainOutcome::Never)
        };
        for status in Status::ALL {
            let unsure = matches!(
                status,
                Status::NotLeader | Status::NotReady | Status::DiskFailed | Status::Unknown
            );
            assert_eq!(may_land(classify(*status, &4u64.to_le_bytes())), unsure, "{status:?}");
        }
        assert!(may_land(AttemptVerdict::Lost), "no answer at all");
    }
}
