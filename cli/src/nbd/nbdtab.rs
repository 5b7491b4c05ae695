//! `/etc/ogee/nbdtab`: the volumes to map at boot.
//!
//! ```text
//! # volume[@snapshot]   device or -   options of `ogee volume map` without their dashes, or nothing
//! team/db               /dev/nbd0     connections=8,timeout=30
//! golden@v1             -             read-only
//! ```
//!
//! Invariants: all errors are reported at once, with line numbers. Nothing is mapped from a table
//! with an error. The table does not select the cluster; `OGEE_MDS` or `--mds` does.

use super::options::MapOptions;
use crate::Result;
use ogee_cli_support::fail::{self, OnFile};
use ogee_common::name::VolumeRef;
use std::path::Path;

pub(crate) const TABLE_DEFAULT: &str = "/etc/ogee/nbdtab";
/// The folder of the disk pins for that table. The systemd units use the same folder.
pub(crate) const PINS_DEFAULT: &str = "/var/lib/ogee-nbd";
const ENTRIES_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NbdtabEntry {
    pub volume: VolumeRef,
    /// The options, including the device.
    pub options: MapOptions,
}

/// Reads the table. Fails with `ErrorKind::NotFound` if it is missing, and with
/// `ErrorKind::Usage` if it is invalid.
pub(crate) fn read(path: &Path) -> Result<Vec<NbdtabEntry>> {
    let text = std::fs::read_to_string(path).on_file("read", path)?;
    parse(&text)
        .map_err(|mistakes| fail::usage(format!("{}: {}", path.display(), mistakes.join("; "))))
}

/// Returns the entries, or all errors with their line numbers.
fn parse(text: &str) -> Result<Vec<NbdtabEntry>, Vec<String>> {
    let mut entries = Vec::<NbdtabEntry>::new();
    let mut mistakes = vec![];
    for (number, line) in (1..).zip(text.lines()) {
        let words: Vec<&str> =
            line.split('#').next().unwrap_or_default().split_whitespace().collect();
        if words.is_empty() {
            continue;
        }
        let is_taken = |device: u32| entries.iter().any(|e| e.options.device == Some(device));
        match entry(&words) {
            Ok(entry) if entries.iter().any(|other| other.volume == entry.volume) => {
                mistakes.push(format!("line {number}: duplicate entry {}", entry.volume));
            }
            Ok(entry) if entry.options.device.is_some_and(is_taken) => {
                mistakes.push(format!("line {number}: duplicate entry {}", words[1]));
            }
            Ok(entry) => entries.push(entry),
            Err(mistake) => mistakes.push(format!("line {number}: {mistake}")),
        }
    }
    if entries.len() > ENTRIES_MAX {
        mistakes.push(format!("more than {ENTRIES_MAX} lines"));
    }
    if mistakes.is_empty() { Ok(entries) } else { Err(mistakes) }
}

fn entry(words: &[&str]) -> Result<NbdtabEntry, String> {
    let (volume, device, options) = match *words {
        [volume, device] => (volume, device, ""),
        [volume, device, options] => (volume, device, options),
        _ => return Err("expected VOLUME DEVICE [OPTIONS]".to_owned()),
    };
    let volume = VolumeRef::parse(volume).map_err(|e| format!("{volume}: {e}"))?;
    let device = (device != "-").then(|| format!("--device={device}"));
    let options = options.split(',').filter(|word| !word.is_empty() && *word != "-");
    let options = options.map(|word| format!("--{word}"));
    let options = MapOptions::parse(device.into_iter().chain(options)).map_err(|e| {
        let said = e.render().to_string();
        let first = said.lines().next().unwrap_or_default();
        first.strip_prefix("error: ").unwrap_or(first).to_owned()
    })?;
    Ok(NbdtabEntry { volume, options })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_mappings() {
        let text = "# mine\n\nteam/db /dev/nbd0 connections=8,timeout=30 # fast\n golden@v1\t-\tread-only\nplain -\nlast nbd3 -\n";
        let entries = parse(text).expect("good");
        let names: Vec<String> = entries.iter().map(|entry| entry.volume.to_string()).collect();
        assert_eq!(names, ["team/db", "golden@v1", "plain", "last"]);
        assert_eq!(
            (entries[0].options.device, entries[0].options.connections, entries[0].options.timeout),
            (Some(0), 8, 30)
        );
        assert!(entries[1].options.read_only && entries[1].options.device.is_none());
        assert_eq!(entries[2].options, MapOptions::parse(std::iter::empty()).expect("defaults"));
        assert_eq!(entries[3].options.device, Some(3));
    }

    #[test]
    fn every_mistake_is_named_with_its_line() {
        let text = "alone\na /dev/sda\nb - colour=red\nc$ -\nd nbd1\nd -\ne nbd1\nf - x y\n";
        let mistakes = parse(text).expect_err("mistakes");
        let lines: Vec<&str> =
            mistakes.iter().map(|mistake| mistake.split(':').next().unwrap_or_default()).collect();
        assert_eq!(
            lines,
            ["line 1", "line 2", "line 3", "line 4", "line 6", "line 7", "line 8"],
            "{mistakes:?}"
        );
        assert!(mistakes.iter().all(|mistake| !mistake.contains('\n')), "{mistakes:?}");
    }
}
