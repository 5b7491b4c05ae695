//! The part of `BENCHMARKS.md` about the control plane.

use crate::lists::Timed;
use crate::machine::{Environment, MACHINE_FACTS};
use crate::markdown::{Column, fixed, table};
use std::time::Duration;

/// The target for the 99th percentile of a call's latency.
const TARGET: Duration = Duration::from_millis(50);

const METHOD: &str = "\
One client makes one call at a time. It shares one disk and the CPUs with three MDS nodes and three
chunkservers. Every second volume is a clone of one image. Each volume has one allocated segment,
and each folder has 100 volumes. A list takes one call per page of at most 1,000 entries. The target
is 50 ms per call at the 99th percentile.

";

/// The nearest-rank percentile; zero if `took` is empty.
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
        true if p99 <= TARGET => "met".to_owned(),
        true => {
            format!("**missed by a factor of {:.1}**", p99.as_secs_f64() / TARGET.as_secs_f64())
        }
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
    environment.heading(&title, |name| MACHINE_FACTS.contains(&name))
        + METHOD
        + &table(all, columns)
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
            ("met".to_owned(), "**missed by a factor of 2.0**".to_owned())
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
        assert!(text.contains("| x | 200 | 5.0 | 5.0 | 100.0 | met |"), "{text}");
    }
}
