//! Command output: either human-readable text or JSON, never both.
//!
//! Invariants: with `--json` every command prints exactly one JSON document on one line (an array
//! for listings); text output has no stable format. A broken pipe (`ogee volume ls | head -1`) is
//! not an error, because the command has done its work. Progress goes to standard error, and only
//! if that is a terminal.

mod time;

pub(crate) use ogee_common::table::Table;
pub(crate) use ogee_host::progress::Progress;
pub(crate) use time::{bytes_per_second, date, elapsed_ms, milliseconds};

use crate::error::{CliError, ErrorKind};
use ogee_host::fail::OrError;
use serde::Serialize;
use std::io::Write;

/// Where results go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    pub(crate) const fn new(json: bool) -> Self {
        Self { json }
    }

    pub(crate) const fn is_json(self) -> bool {
        self.json
    }

    /// Prints a result as JSON, or formatted by `text`. Ignores a broken pipe.
    pub(crate) fn result<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        let line = if self.json { to_json(value)? } else { text(value) };
        print_line(&line)
    }

    /// Like [`Output::result`], but prints to standard error because standard output carries data.
    pub(crate) fn result_beside_data<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        let line = if self.json { to_json(value)? } else { text(value) };
        // A closed standard error affects neither the data nor the exit code.
        let _ = writeln!(std::io::stderr(), "{line}");
        Ok(())
    }

    /// Prints a line, except with `--json`.
    pub(crate) fn say(self, line: &str) -> Result<(), CliError> {
        if self.json { Ok(()) } else { print_line(line) }
    }

    /// Prints a warning on standard error, except with `--json`.
    pub(crate) fn warn(self, line: &str) {
        if !self.json {
            // Drop the warning if standard error is closed.
            let _ = writeln!(std::io::stderr(), "ogee: warning: {line}");
        }
    }
}

fn to_json<T: Serialize>(value: &T) -> Result<String, CliError> {
    serde_json::to_string(value).or_failure("write the result as JSON")
}

/// One write and one flush, so that a program that reads a pipe gets the whole line at once.
fn print_line(line: &str) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    let text = format!("{}\n", line.trim_end_matches('\n'));
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CliError::caused(ErrorKind::Failure, "write to standard output", e))
        }
        _ => Ok(()),
    }
}

/// `1 volume`, `2 volumes`.
pub(crate) fn counted(n: usize, noun: &str) -> String {
    if n == 1 { format!("1 {noun}") } else { format!("{n} {noun}s") }
}
