//! Progress of a long copy: a bar with rate and time left, on a terminal only.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use std::io::{IsTerminal, Write};
use std::time::Duration;

/// A progress bar, hidden if standard error is not a terminal or output is JSON. Clones share it.
#[derive(Debug, Clone)]
pub struct Progress(ProgressBar);

/// If this variable is set, each bar is also reported on standard error, as the console needs it.
const REPORT_VARIABLE: &str = "OGEE_REPORT_PROGRESS";
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Prints a line of JSON at intervals, until the bar is finished or dropped.
fn report_as_json(step: &'static str, bar: &ProgressBar) {
    let weak = bar.downgrade();
    std::thread::spawn(move || {
        while let Some(bar) = weak.upgrade().filter(|bar| !bar.is_finished()) {
            let (done, total) = (bar.position(), bar.length().unwrap_or(0));
            drop(bar);
            let line = serde_json::json!({"step": step, "done": done, "total": total});
            // The work continues if nobody listens any more.
            let _ = writeln!(std::io::stderr(), "{line}");
            std::thread::sleep(REPORT_INTERVAL);
        }
    });
}

impl Progress {
    /// A bar that counts items, with a label such as `rebuild`.
    #[must_use]
    pub fn items(name: &'static str, total: u64, quiet: bool) -> Self {
        Self::with_template(name, total, quiet, "{msg} [{bar:32}] {pos}/{len} ETA {eta}")
    }

    /// A bar that counts bytes, with a label such as `import`.
    pub fn new(name: &'static str, total_bytes: u64, quiet: bool) -> Self {
        let template = "{msg} [{bar:32}] {bytes}/{total_bytes} {binary_bytes_per_sec} ETA {eta}";
        Self::with_template(name, total_bytes, quiet, template)
    }

    /// A byte counter with an unknown total.
    #[must_use]
    pub fn open_ended(name: &'static str, quiet: bool) -> Self {
        Self::with_template(name, 0, quiet, "{msg} {bytes} {binary_bytes_per_sec}")
    }

    /// A counter of items with an unknown total.
    #[must_use]
    pub fn counter(name: &'static str, quiet: bool) -> Self {
        Self::with_template(name, 0, quiet, "{human_pos} {msg} {elapsed}")
    }

    /// For work whose total is an estimate that changes.
    pub fn set_left(&self, left: u64) {
        let total = self.0.length().unwrap_or(0).max(self.0.position() + left);
        self.0.set_length(total);
        self.0.set_position(total - left);
    }

    fn with_template(name: &'static str, total: u64, quiet: bool, template: &str) -> Self {
        let visible = !quiet && std::io::stderr().is_terminal();
        let target =
            if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(Some(total), target);
        // Clear the bar on drop, so that an error starts on an empty line.
        let bar = bar.with_finish(ProgressFinish::AndClear);
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_message(name);
        if std::env::var_os(REPORT_VARIABLE).is_some() {
            report_as_json(name, &bar);
        }
        Self(bar)
    }

    /// Changes the total, and keeps what is done.
    pub fn set_total(&self, total: u64) {
        self.0.set_length(total);
    }

    /// Counts more bytes or items as done.
    pub fn advance(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    /// Moves the bar to `done`, but never back.
    pub fn reach(&self, done: u64) {
        self.advance(done.saturating_sub(self.0.position()));
    }

    /// Removes the bar, before a result or an error is printed.
    pub fn finish(&self) {
        self.0.finish_and_clear();
    }
}
