//! Live state of a run: counters, the progress line, and the stop flag.
//!
//! Invariant: the load only increments relaxed atomics, so readers never block it.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ogee_common::clock::{Instant, now};
use ogee_common::size::ByteLen;
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Refresh interval of the progress line.
pub(crate) const TICK: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct LiveCounters {
    ios: AtomicU64,
    bytes: AtomicU64,
    errors: AtomicU64,
    stop: AtomicBool,
}

impl LiveCounters {
    pub(crate) fn done(&self, bytes: u64) {
        self.ios.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells all jobs to start no more IO.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// The progress line on stderr. It is hidden with `--json` or if stderr is not a terminal.
#[derive(Debug)]
pub(crate) struct ProgressLine {
    bar: ProgressBar,
    seen: (u64, u64, Instant),
}

impl ProgressLine {
    pub(crate) fn new(what: &str, quiet: bool) -> Self {
        let visible = !quiet && std::io::stderr().is_terminal();
        let target =
            if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(None, target);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix} {elapsed} {msg}") {
            bar.set_style(style);
        }
        bar.set_prefix(what.to_owned());
        Self { bar, seen: (0, 0, now()) }
    }

    /// Shows the rates since the last call.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // shown rounded
    pub(crate) fn show(&mut self, live: &LiveCounters) {
        let get = |a: &AtomicU64| a.load(Ordering::Relaxed);
        let ios = get(&live.ios);
        let bytes = get(&live.bytes);
        let at = now();
        let seconds = at.duration_since(self.seen.2).as_secs_f64().max(0.001);
        let rate = |new: u64, old: u64| (new.saturating_sub(old) as f64 / seconds) as u64;
        let iops = rate(ios, self.seen.0);
        let speed = ByteLen(rate(bytes, self.seen.1));
        let errors = match get(&live.errors) {
            0 => String::new(),
            n => format!(", {n} failed"),
        };
        self.bar.set_message(format!("{iops} IOPS, {speed}/s{errors}"));
        self.bar.tick();
        self.seen = (ios, bytes, at);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
