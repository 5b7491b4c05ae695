//! Names the bottleneck of a table, from the CPU usage and the rate of log flushes.
//!
//! Invariant: it names the CPU only if the system and its load generator use nearly all of it.

use crate::markdown::thousands;
use crate::row::Row;

/// The CPU is saturated at this share. Kernel threads, which are not counted, need the rest.
const FULL: f64 = 0.85;

/// Describes the bottleneck of the fastest row; `None` if there is no row.
pub(super) fn of_fastest(rows: &[(String, &Row)], cores: f64) -> Option<String> {
    let measured = rows.iter().filter(|(_, row)| row.iops > 0.0);
    let (name, row) = measured.max_by(|a, b| a.1.iops.total_cmp(&b.1.iops))?;
    let busy = row.iops * row.cpu_us_per_io? / 1e6;
    let flushes = row.flushes_per_1000.map(|per_1000| row.iops * per_1000 / 1000.0);
    let limit = match flushes.filter(|per_second| *per_second > 0.0) {
        _ if busy >= FULL * cores => ": the processor".to_owned(),
        Some(flushes) => {
            let us = thousands(1e6 / flushes);
            format!(" and each log is flushed every {us} us, one flush after the other: the flush")
        }
        None => ": the round trip to the chunkserver".to_owned(),
    };
    let iops = thousands(row.iops);
    let cpu = format!("{busy:.1} of {cores:.0} cores are busy");
    Some(format!("{iops} a second at {name}, where {cpu}{limit} is the limit"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_is_the_bottleneck_only_when_saturated() {
        let row = |iops, cpu, flushes| Row {
            iops,
            cpu_us_per_io: Some(cpu),
            flushes_per_1000: flushes,
            ..Row::default()
        };
        let slow = row(1000.0, 100.0, None);
        let full = row(10_000.0, 190.0, Some(100.0));
        let idle = row(10_000.0, 100.0, Some(100.0));
        let output = |last: &Row| {
            of_fastest(&[("4".to_owned(), &slow), ("64".to_owned(), last)], 2.0).expect("rows")
        };
        assert!(
            output(&full)
                .starts_with("10,000 a second at 64, where 1.9 of 2 cores are busy: the processor"),
            "{}",
            output(&full)
        );
        assert!(
            output(&idle).contains("every 1,000 us") && !output(&idle).contains("processor"),
            "{}",
            output(&idle)
        );
        assert!(
            of_fastest(&[("1".to_owned(), &slow)], 2.0)
                .expect("a row")
                .ends_with("the round trip to the chunkserver is the limit")
        );
        assert_eq!(of_fastest(&[("1".to_owned(), &Row::default())], 2.0), None);
    }
}
