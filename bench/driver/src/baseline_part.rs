//! The part of `BENCHMARKS.md` that compares this build with an earlier one.
//!
//! Invariant: a ratio is taken within each pair of runs ([`crate::baseline`]), never between runs
//! that are minutes apart.

use crate::baseline::{BASELINE, CURRENT, PAIRS_PER_TURN, STAGES};
use crate::load::Load;
use crate::machine::Environment;
use crate::markdown::{fixed, grid, thousands, warnings};
use crate::row::{Row, find};
use crate::targets::Figure::{self, Cpu, Iops, Memory, P99, WriteAmplification};

const METHOD: &str = "\
Both clusters are up together, and their logs have their full size. Each load runs on one directly
after the other; a repetition has such a pair in each order. Reads come from a cache that was filled
just before. CPU and bytes are divided by the writes that the daemons counted. Memory is that of all
daemons at the end of the load.

Short runs of small writes are bursts: much of their write-back happens afterwards, and its time and
CPU are not counted. The *sustained* load runs at least 12 s, after 12 s of ramp.

`now` and `before` are medians. The ratio is the geometric mean over the pairs, with its 95 % range
over the repetitions. The target is to be at most 5 % worse than the baseline. A verdict is
*unsure* if the target is inside the range.

";

/// A figure may be worse than the baseline's by this share.
const TOLERANCE: f64 = 0.05;

/// Student's t for a two-sided 95 % range, by degrees of freedom from 1. Beyond the end, the last
/// makes a range at most 12 % too wide.
const STUDENT_T: [f64; 12] =
    [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18];

/// Each figure with its name, and how it is shown.
type Shown = (Figure, &'static str, fn(f64) -> String);
const FIGURES: [Shown; 5] = [
    (Iops, "IOPS", thousands),
    (Cpu, "CPU us/IO", |us| fixed(us, 1)),
    (P99, "p99 us", thousands),
    (WriteAmplification, "bytes/byte", |bytes| fixed(bytes, 2)),
    (Memory, "memory MiB", |bytes| thousands(bytes / f64::from(1 << 20))),
];

pub(crate) fn has(row: &Row) -> bool {
    [BASELINE, CURRENT].contains(&row.system.as_str())
}

/// This build's figure divided by the baseline's.
#[derive(Debug, Clone, Copy, PartialEq)]
struct PairedRatio {
    mean: f64,
    low: f64,
    high: f64,
    pairs: usize,
}

impl PairedRatio {
    /// From the ratio of each pair, `None` where it has none. The pairs of a repetition share their
    /// daemons, so they count as one sample. One sample says nothing about noise, and gives `None`.
    fn of(ratios: &[Option<f64>]) -> Option<Self> {
        let mean_log = |turn: &[Option<f64>]| -> Option<f64> {
            turn.iter().map(|ratio| Some(ratio.as_ref()?.ln() / turn.len() as f64)).sum()
        };
        let logs: Vec<f64> = ratios.chunks_exact(PAIRS_PER_TURN).filter_map(mean_log).collect();
        let t = STUDENT_T[logs.len().checked_sub(2)?.min(STUDENT_T.len() - 1)];
        let count = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / count;
        let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);
        let margin = t * (variance / count).sqrt();
        let low = (mean - margin).exp();
        let high = (mean + margin).exp();
        Some(Self { mean: mean.exp(), low, high, pairs: logs.len() * PAIRS_PER_TURN })
    }

    fn verdict(self, figure: Figure, target: f64) -> &'static str {
        let meets = |ratio| if figure.more_is_better() { ratio >= target } else { ratio <= target };
        match (meets(self.mean), meets(self.low) == meets(self.high)) {
            (true, true) => "met",
            (true, false) => "met, unsure",
            (false, false) => "**missed**, unsure",
            (false, true) => "**missed**",
        }
    }
}

fn line(rows: &[Row], load: &Load, (figure, name, show): Shown) -> Option<Vec<String>> {
    let now = find(rows, CURRENT, load)?;
    let before = find(rows, BASELINE, load)?;
    // `--keep` may have left one of them from another run.
    if now.date != before.date {
        return None;
    }
    let of = |run: &Row| figure.of(run).filter(|_| run.errors == 0);
    let pairs = now.each_run.iter().zip(&before.each_run);
    let ratio = PairedRatio::of(&pairs.map(|(a, b)| Some(of(a)? / of(b)?)).collect::<Vec<_>>())?;
    let target = if figure.more_is_better() { 1.0 - TOLERANCE } else { 1.0 + TOLERANCE };
    Some(vec![
        format!("{}, {name}", load.name),
        show(figure.of(now)?),
        show(figure.of(before)?),
        fixed(ratio.mean, 2),
        format!("{:.2} to {:.2}", ratio.low, ratio.high),
        ratio.pairs.to_string(),
        fixed(target, 2),
        ratio.verdict(figure, target).to_owned(),
    ])
}

/// Every figure with its target.
pub(crate) fn table(rows: &[Row]) -> String {
    let of_load = |load: Load| FIGURES.into_iter().filter_map(move |f| line(rows, &load, f));
    let lines: Vec<_> = STAGES.concat().into_iter().flat_map(of_load).collect();
    if lines.is_empty() {
        return "Nothing to compare: that takes two repetitions with both builds.\n".to_owned();
    }
    grid("what | now | before | ratio | range | pairs | target | verdict", &lines)
}

pub(crate) fn generated(environment: &Environment, rows: &[Row]) -> String {
    let is_ours = |fact: &str| !["Ceph", "qemu", "fio"].iter().any(|peer| fact.starts_with(peer));
    environment.heading("Beside the baseline", is_ours) + METHOD + &table(rows) + &warnings(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{RANDWRITE_D1, SEQREAD};
    use crate::row::{Run, row};
    use crate::system::Point;

    fn iops(system: &'static str, load: Load, all: &[f64], date: &str) -> Row {
        let runs: Vec<Run> = all.iter().map(|&iops| Run { iops, ..Run::default() }).collect();
        row(&Point { system, load }, &runs, date)
    }

    fn judged(load: Load, now: &[f64], before: &[f64]) -> String {
        let rows = [iops(CURRENT, load, now, ""), iops(BASELINE, load, before, "")];
        line(&rows, &load, FIGURES[0]).expect("a line")[3..].join(" | ")
    }

    #[test]
    fn a_drift_of_the_machine_cancels_within_each_pair() {
        assert_eq!(
            judged(RANDWRITE_D1, &[200.0, 800.0, 400.0, 600.0], &[100.0, 400.0, 200.0, 300.0]),
            "2.00 | 2.00 to 2.00 | 4 | 0.95 | met"
        );
    }

    #[test]
    fn a_verdict_is_unsure_if_noise_could_turn_it() {
        assert_eq!(
            judged(RANDWRITE_D1, &[100.0, 100.0, 100.0, 400.0, 400.0, 400.0], &[100.0; 6]),
            "2.00 | 0.36 to 11.18 | 6 | 0.95 | met, unsure"
        );
        let ratio = PairedRatio { mean: 0.6, low: 0.55, high: 0.65, pairs: 9 };
        let verdicts = [0.5, 0.58, 0.62, 0.7].map(|target| ratio.verdict(Cpu, target));
        assert_eq!(verdicts, ["**missed**", "**missed**, unsure", "met, unsure", "met"]);
    }

    #[test]
    fn a_figure_may_be_five_percent_worse() {
        assert!(judged(SEQREAD, &[96.0; 4], &[100.0; 4]).ends_with("| 0.95 | met"));
        assert!(judged(SEQREAD, &[94.0; 4], &[100.0; 4]).ends_with("| 0.95 | **missed**"));
    }

    #[test]
    fn unpaired_runs_are_not_compared() {
        let compared = |runs: &[f64], date| {
            let rows = [iops(CURRENT, SEQREAD, runs, "Mon"), iops(BASELINE, SEQREAD, runs, date)];
            line(&rows, &SEQREAD, FIGURES[0]).is_some()
        };
        assert!(compared(&[1.0; 4], "Mon"));
        assert!(!compared(&[1.0; 4], "Tue") && !compared(&[1.0; 3], "Mon"));
    }

    #[test]
    fn a_repetition_with_failed_io_does_not_count() {
        let mut rows = [CURRENT, BASELINE].map(|system| iops(system, SEQREAD, &[1.0; 6], ""));
        rows[1].each_run[3].errors = 1;
        assert_eq!(line(&rows, &SEQREAD, FIGURES[0]).expect("a line")[5], "4", "pairs");
    }
}
