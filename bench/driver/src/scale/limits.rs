//! What bounds the loads of a table, told from what was counted: the cores that are busy, and the
//! flushes of the log.
//!
//! Pure. Invariant: it names the processor only where nearly all of it is used, by the system and
//! its load generator.

use crate::markdown::thousands;
use crate::row::Row;

/// From this share of the cores on it is they that bound a load: the kernel's own threads, which
/// are not counted, need the rest.
const FULL: f64 = 0.85;

/// What bounds the fastest of these rows; `None` if there is none.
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
        None => ": the way to the chunkserver and back".to_owned(),
    };
    let iops = thousands(row.iops);
    let cpu = format!("{busy:.1} of {cores:.0} cores are busy");
    Some(format!("{iops} a second at {name}, where {cpu}{limit} is the limit"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_is_blamed_only_when_it_is_full() {
        let row = |iops, cpu, flushes| Row {
            iops,
            cpu_us_per_io: Some(cpu),
            flushes_per_1000: flushes,
            ..Row::default()
        };
        let slow = row(1000.0, 100.0, None);
        let full = row(10_000.0, 190.0, Some(100.0));
        let idle = row(10_000.0, 100.0, Some(100.0));
        let said = |last: &Row| {
            of_fastest(&[("4".to_owned(), &slow), ("64".to_owned(), last)], 2.0).expect("rows")
        };
        assert!(
            said(&full)
                .starts_with("10,000 a second at 64, where 1.9 of 2 cores are busy: the processor"),
            "{}",
            said(&full)
        );
        assert!(
            said(&idle).contains("every 1,000 us") && !said(&idle).contains("processor"),
            "{}",
            said(&idle)
        );
        assert!(
            of_fastest(&[("1".to_owned(), &slow)], 2.0)
                .expect("a row")
                .ends_with("the way to the chunkserver and back is the limit")
        );
        assert_eq!(of_fastest(&[("1".to_owned(), &Row::default())], 2.0), None);
    }
}
