//! In a pool with compression, decides which pages are *cold* and may be compressed. The leader of
//! each copyset does so by periodically proposing a *cold mark* entry.
//!
//! Each mark records the current log index, and the next mark declares everything up to that index
//! cold. So a page becomes cold one to two intervals after its last write, and no replica needs to
//! store write times. A clock jump only makes one mark early, which is harmless.

use super::copying::proposed;
use crate::daemon::replicas::copysets::Copysets;
use ogee_common::clock;
use ogee_proto::data::{ColdMark, Command};
use ogee_proto::mds::CompressionOrder;

/// Proposes the marks that are due. A failed proposal is repeated after the next heartbeat.
pub(crate) fn follow(copysets: &Copysets, order: &CompressionOrder) {
    for hosted in copysets.all().into_iter().filter(|hosted| hosted.group.is_leader()) {
        let applied_index = hosted.store.state().applied_index();
        let due = next_mark(hosted.store.cold_mark(), applied_index, clock::unix_ms(), order);
        if let Some(mark) = due {
            tokio::spawn(async move { proposed(&hosted, Command::MarkCold(mark)).await });
        }
    }
}

fn next_mark(
    last: ColdMark,
    applied_index: u64,
    unix_ms: u64,
    order: &CompressionOrder,
) -> Option<ColdMark> {
    let all = ColdMark {
        cold_index: applied_index,
        next_index: applied_index,
        unix_ms,
        pass: order.pass,
    };
    // The copyset is idle if the only entry after `next_index` is the last mark itself.
    let is_idle = applied_index <= last.next_index + 1;
    if order.pass != last.pass {
        Some(all)
    } else if unix_ms.abs_diff(last.unix_ms) / 1000 < order.after_seconds {
        None
    } else if is_idle {
        Some(all).filter(|_| last.cold_index < last.next_index)
    } else {
        Some(ColdMark { cold_index: last.next_index, ..all })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDER: CompressionOrder = CompressionOrder { after_seconds: 10, pass: 0 };

    #[test]
    fn a_page_is_cold_only_after_a_whole_interval_and_an_idle_copyset_logs_nothing() {
        let first = next_mark(ColdMark::default(), 100, 50_000, &ORDER).unwrap();
        assert_eq!(first.cold_index, 0);
        assert_eq!(next_mark(first, 200, 59_999, &ORDER), None);
        let second = next_mark(first, 200, 60_000, &ORDER).unwrap();
        assert_eq!(second.cold_index, 100);
        let third = next_mark(second, 201, 70_000, &ORDER).unwrap();
        assert_eq!(third.cold_index, 201);
        assert_eq!(next_mark(third, 202, 990_000, &ORDER), None);
        assert_eq!(next_mark(third, 300, 990_000, &ORDER).unwrap().cold_index, 201);
    }

    #[test]
    fn a_requested_pass_covers_everything_once_and_a_clock_that_falls_back_stops_nothing() {
        let order = CompressionOrder { pass: 1, ..ORDER };
        let last = ColdMark { cold_index: 5, next_index: 9, unix_ms: 1_000_000, pass: 0 };
        let mark = next_mark(last, 100, 1_000_001, &order).unwrap();
        assert_eq!(mark.cold_index, 100);
        assert_eq!(next_mark(mark, 200, 1_000_002, &order), None);
        assert!(next_mark(mark, 200, 0, &order).is_some());
    }
}
