//! Logs are evidence: on a healthy cluster, no daemon logs a warning or an error.
//!
//! A test names the complaints that it provokes. From its first injected fault on, any complaint is
//! allowed. A panic never is.
//!
//! `testing/harness/logs.py` reads the lists named `ABOUT_*` from this file.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// True complaints about the machine: it is overloaded, lacks io_uring, or starts the daemons of a
/// cluster one after the other.
const ABOUT_THE_MACHINE: [&str; 11] = [
    "the disk hangs",
    "IO has waited for",
    "a chunkserver is slow",
    "no TLS handshake in time",
    "no heartbeat reached the MDS",
    "the quiesce broke; sealing instead",
    "task lost",
    "io_uring refused",
    "a new MDS node waits",
    "not registered with the MDS now",
    "most chunkservers are silent",
];

/// openraft 0.10.0-alpha.37 logs these errors for a message to a replica that was closed in order,
/// as after a move. If the replica had failed, there would be other errors too.
const ABOUT_CLOSED_REPLICAS: [&str; 2] = ["error: raft stopped", "from RaftCore: None"];

const TAIL_LINES: usize = 8;

/// Checks the logs of one cluster.
#[derive(Debug, Default)]
pub struct LogCheck(Mutex<LogCheckState>);

#[derive(Debug, Default)]
struct LogCheckState {
    files: Vec<PathBuf>,
    expected: Vec<&'static str>,
    has_faults: bool,
}

impl LogCheck {
    fn state(&self) -> MutexGuard<'_, LogCheckState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a log file to the check.
    pub fn watch(&self, file: impl AsRef<Path>) {
        let files = &mut self.state().files;
        if !files.iter().any(|known| known == file.as_ref()) {
            files.push(file.as_ref().to_owned());
        }
    }

    /// The last lines of each log, for the output of a failed test.
    pub(crate) fn tails(&self) -> String {
        let tail = |file: &PathBuf| {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
            format!("---- end of {}\n{tail}\n", file.display())
        };
        self.state().files.iter().map(tail).collect()
    }

    /// Allows complaints that contain `text`.
    pub fn expect(&self, text: &'static str) {
        self.state().expected.push(text);
    }

    /// Checks the logs so far, and allows any complaint from now on.
    pub fn begin_faults(&self) -> Result<()> {
        if !self.state().has_faults {
            self.check()?;
        }
        self.state().has_faults = true;
        Ok(())
    }

    /// Fails with the first unexpected lines of each file, or if a file cannot be read.
    pub fn check(&self) -> Result<()> {
        let state = self.state();
        let mut found = vec![];
        for file in &state.files {
            let text = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
            let text = String::from_utf8_lossy(&text);
            // A line that is still being written may lack the expected words.
            let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let unexpected = lines.filter(|line| state.is_unexpected(line));
            found.extend(unexpected.take(5).map(|line| format!("{}: {line}", file.display())));
        }
        ensure!(found.is_empty(), "unexpected complaints in the logs:\n{}", found.concat());
        Ok(())
    }
}

impl LogCheckState {
    fn is_unexpected(&self, line: &str) -> bool {
        let is_complaint = matches!(line.split_whitespace().nth(1), Some("WARN" | "ERROR"));
        let mut allowed =
            ABOUT_THE_MACHINE.iter().chain(&ABOUT_CLOSED_REPLICAS).chain(&self.expected);
        let is_suspect = line.contains(" panicked at ") || (is_complaint && !self.has_faults);
        is_suspect && !allowed.any(|text| line.contains(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_complaint_fails_the_check_unless_the_test_provoked_it() -> Result<()> {
        let mut file = tempfile::NamedTempFile::new()?;
        let logs = LogCheck::default();
        logs.watch(&file);
        writeln!(file, "2026-12-28T00:00:00Z  INFO scrub: no WARN here")?;
        logs.check()?;
        writeln!(file, "2026-12-28T00:00:01Z  WARN controlpath: cannot serve a fetch")?;
        assert!(logs.begin_faults().unwrap_err().to_string().contains("cannot serve a fetch"));
        logs.expect("cannot serve");
        logs.begin_faults()?;
        writeln!(file, "2026-12-28T00:00:02Z ERROR a replica has failed")?;
        logs.check()?;
        writeln!(file, "thread 'main' panicked at src/lib.rs:1:1:")?;
        assert!(logs.check().is_err());
        Ok(())
    }
}
