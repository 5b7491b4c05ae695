//! The part of `BENCHMARKS.md` about the control plane (`lists.rs`). It has marks of its own, so
//! that it can be measured without the rest.

use crate::lists::Timed;
use crate::machine::{Environment, MACHINE_FACTS};
use crate::markdown::{Column, fixed, table};
use std::time::Duration;

/// What a single call may take.
const BAR: Duration = Duration::from_millis(50);

const HOW: &str = "\
One client makes one call after the other, of three MDS nodes that share one disk and the CPUs with it and with three chunkservers. Every second volume is a clone of one
image, each has a segment placed, and the volumes lie in folders of 100. A list comes in pages of at most 1,000 entries, each of which is a call. The bar is 50 ms for
a call; it is judged by the 99th percentile, and the longest is beside it.

";

/// Time within which so many per cent of the calls were answered; of none, zero.
fn percentile(took: &[Duration], percent: usize) -> Duration {
    let mut sorted = took.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

fn verdict(timed: &Timed) -> String {
    let p99 = percentile(&timed.took, 99);
    match timed.is_one_call {
        false => String::new(),
        true if p99 <= BAR => "holds".to_owned(),
        true => format!("**misses by a factor of {:.1}**", p99.as_secs_f64() / BAR.as_secs_f64()),
    }
}

pub(crate) fn generated(environment: &Environment, recorded: (u32, u32), all: &[Timed]) -> String {
    let (volumes, snapshots) = recorded;
    let title =
        format!("Calls of the control plane, {volumes} volumes and {snapshots} snapshots recorded");
    let ms = |timed: &Timed, at| fixed(percentile(&timed.took, at).as_secs_f64() * 1e3, 1);
    let columns: &[Column<'_, Timed>] = &[
        ("call", &|timed| timed.what.clone()),
        ("calls", &|timed| timed.took.len().to_string()),
        ("p50 ms", &|timed| ms(timed, 50)),
        ("p99 ms", &|timed| ms(timed, 99)),
        ("longest", &|timed| ms(timed, 100)),
        ("", &verdict),
    ];
    environment.heading(&title, |name| MACHINE_FACTS.contains(&name)) + HOW + &table(all, columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_judged_by_its_99th_percentile() {
        let timed = |slow: usize, is_one_call| {
            let took =
                (0..200).map(|n| Duration::from_millis(if n < slow { 100 } else { 5 })).collect();
            Timed { what: "x".to_owned(), took, is_one_call }
        };
        assert_eq!(percentile(&timed(2, true).took, 99), Duration::from_millis(5));
        assert_eq!(
            (verdict(&timed(2, true)), verdict(&timed(3, true))),
            ("holds".to_owned(), "**misses by a factor of 2.0**".to_owned())
        );
        assert_eq!(verdict(&timed(3, false)), "");
        assert_eq!(percentile(&[], 50), Duration::ZERO);
        let facts = vec![("kernel".to_owned(), "K".to_owned()), ("fio".to_owned(), "F".to_owned())];
        let text = generated(&Environment { facts }, (7, 70), &[timed(2, true)]);
        assert!(
            text.contains("7 volumes and 70 snapshots")
                && text.contains("- kernel: K\n")
                && !text.contains("- fio"),
            "{text}"
        );
        assert!(text.contains("| x | 200 | 5.0 | 5.0 | 100.0 | holds |"), "{text}");
    }
}
