//! Command output: either human-readable text or JSON, never both.
//!
//! Invariants: with `--json` every command prints exactly one JSON document on one line (an array
//! for listings); text output has no stable format. A broken pipe (`ogee volume ls | head -1`) is
//! not an error, because the command has done its work. Progress goes to standard error, and only
//! if that is a terminal.

mod columns;
mod time;

pub(crate) use columns::table;
pub(crate) use ogee_cli_support::progress::Progress;
pub(crate) use ogee_common::table::Table;
pub(crate) use time::{bytes_per_second, date, elapsed_ms, elapsed_seconds, milliseconds, span};

use crate::Result;
use crate::error::{CliError, ErrorKind};
use ogee_cli_support::fail::OrError;
use serde::Serialize;
use std::fmt::Display;
use std::io::Write;

/// Where results go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub json: bool,
}

impl Output {
    /// Prints a result as JSON, or formatted by `text`. Ignores a broken pipe.
    pub(crate) fn result<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        print_line(&if self.json { to_json(value)? } else { printable(&text(value)) })
    }

    /// Prints a listing. With `is_one`, for `show`, its JSON is the only item instead of a list.
    pub(crate) fn one_or_all<T: Serialize>(
        self,
        items: &[T],
        is_one: bool,
        text: impl FnOnce(&[T]) -> String,
    ) -> Result<()> {
        match items {
            [item] if is_one => self.result(item, |_| text(items)),
            _ => self.result(&items, |_| text(items)),
        }
    }

    /// Like [`Output::result`], but prints to standard error because standard output carries data.
    pub(crate) fn result_beside_data<T: Serialize>(
        self,
        value: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<()> {
        let line = if self.json { to_json(value)? } else { printable(&text(value)) };
        // A closed standard error affects neither the data nor the exit code.
        let _ = writeln!(std::io::stderr(), "{line}");
        Ok(())
    }

    /// Reports a step of a long command on standard error, except with `--json`.
    pub(crate) fn note(self, line: &str) {
        if !self.json {
            // Drop the note if standard error is closed.
            let _ = writeln!(std::io::stderr(), "{}", printable(line));
        }
    }

    /// Prints a warning that scripts must not miss either. With `--json`, it is an object with the
    /// field `warning`, on standard error.
    pub(crate) fn warn_of_loss(self, line: &str) {
        if self.json {
            // Drop the warning if standard error is closed.
            let _ = writeln!(std::io::stderr(), "{}", serde_json::json!({"warning": line}));
        }
        self.warn(line);
    }

    /// Prints a warning on standard error, except with `--json`.
    pub(crate) fn warn(self, line: &str) {
        if !self.json {
            // Drop the warning if standard error is closed.
            let _ = writeln!(std::io::stderr(), "ogee: warning: {}", printable(line));
        }
    }
}

/// Replaces control characters, because text may quote tenants and remote servers, which must not
/// be able to control the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), " ")
}

fn to_json<T: Serialize>(value: &T) -> Result<String> {
    serde_json::to_string(value).or_failure("write the result as JSON")
}

/// One write and one flush, so that a program that reads a pipe gets the whole line at once.
pub(crate) fn print_line(line: &str) -> Result<()> {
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
pub(crate) fn counted(n: impl Display, noun: &str) -> String {
    format!("{n} {noun}{}", if n.to_string() == "1" { "" } else { "s" })
}

pub(crate) fn joined(items: impl IntoIterator<Item: Display>, between: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(between)
}

/// At most `most` characters. It drops the middle, because names often differ only at their end.
pub(crate) fn shortened(text: &str, most: usize) -> String {
    let len = text.chars().count();
    if len <= most {
        return text.to_owned();
    }
    let half = most.saturating_sub(2) / 2;
    text.chars().take(half).chain("..".chars()).chain(text.chars().skip(len - half)).collect()
}

pub(crate) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// One line for each name and its value, with the values aligned.
pub(crate) fn fields(lines: &[(&str, String)]) -> String {
    joined(lines.iter().map(|(name, value)| format!("{name:<13} {value}")), "\n")
}

#[cfg(test)]
mod tests {
    #[test]
    fn quoted_text_cannot_move_the_cursor() {
        assert_eq!(super::printable("a\u{1b}[2J\r\u{9b}b\n\té"), "a [2J  b\n\té");
    }
}
