//! The output of a process, as text that a test can wait for. A thread collects the stream and
//! immediately writes it to a log file, so that it survives a crash.
//!
//! Invariants: no text is lost between two waits. The end of the stream ends every wait. A stream
//! that exceeds [`CONSOLE_BYTES_MAX`] counts as ended, which bounds memory.

use anyhow::{Context, Result, bail};
use ogee_common::clock;
use ogee_test_support::wait::WATCHDOG;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum bytes kept per stream. A test guest prints far less.
pub const CONSOLE_BYTES_MAX: usize = 16 << 20;
/// Bytes shown of a stream in an error.
const TAIL_BYTES: usize = 3000;

/// The collected text of one stream.
#[derive(Debug)]
pub struct Console {
    name: String,
    shared: Arc<ConsoleBuffer>,
    consumed: usize,
}

#[derive(Debug, Default)]
struct ConsoleBuffer {
    output: Mutex<ConsoleOutput>,
    more: Condvar,
}

#[derive(Debug, Default)]
struct ConsoleOutput {
    bytes: Vec<u8>,
    ended: bool,
}

impl ConsoleBuffer {
    fn lock(&self) -> MutexGuard<'_, ConsoleOutput> {
        self.output.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Console {
    /// Collects `stream` until it ends and copies it to the file `log`. `name` appears in errors.
    pub fn collect(name: &str, mut stream: impl Read + Send + 'static, log: &Path) -> Result<Self> {
        let mut log = File::create(log).with_context(|| format!("create {}", log.display()))?;
        let shared = Arc::new(ConsoleBuffer::default());
        let ours = Arc::clone(&shared);
        std::thread::spawn(move || {
            let mut buffer = [0; 16 << 10];
            // The thread exits when the writing process does.
            while let Ok(length @ 1..) = stream.read(&mut buffer) {
                // A full disk must not stop the test from reading the output.
                drop(log.write_all(&buffer[..length]));
                let mut output = ours.lock();
                output.bytes.extend_from_slice(&buffer[..length]);
                ours.more.notify_all();
                if output.bytes.len() > CONSOLE_BYTES_MAX {
                    break;
                }
            }
            ours.lock().ended = true;
            ours.more.notify_all();
        });
        Ok(Self { name: name.to_owned(), shared, consumed: 0 })
    }

    /// Waits for `text` in the unconsumed output, consumes it, and returns the output before it.
    ///
    /// # Errors
    /// The stream ends or [`WATCHDOG`] passes first. The error includes the tail of the output.
    pub fn expect(&mut self, text: &str) -> Result<String> {
        self.expect_within(text, WATCHDOG)
    }

    /// Like [`Console::expect`], for a probe whose timeout is an answer and not a failure.
    pub fn expect_within(&mut self, text: &str, limit: Duration) -> Result<String> {
        let began = clock::now();
        let mut searched = self.consumed;
        let mut output = self.shared.lock();
        loop {
            if let Some(at) = find(&output.bytes[searched..], text.as_bytes()) {
                let before = String::from_utf8_lossy(&output.bytes[self.consumed..searched + at])
                    .into_owned();
                self.consumed = searched + at + text.len();
                return Ok(before);
            }
            // A match may start in the last bytes received so far.
            searched = self.consumed.max((output.bytes.len() + 1).saturating_sub(text.len()));
            let left = limit.saturating_sub(began.elapsed());
            if output.ended || left.is_zero() {
                let why = if output.ended {
                    "the stream ended".to_owned()
                } else {
                    format!("nothing within {limit:?}")
                };
                drop(output);
                bail!(
                    "{}: waiting for {text:?}: {why}; its last output:\n{}",
                    self.name,
                    self.tail()
                );
            }
            output = self
                .shared
                .more
                .wait_timeout(output, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Whether `text` appears anywhere in the output, consumed or not.
    #[must_use]
    pub fn contains(&self, text: &str) -> bool {
        find(&self.shared.lock().bytes, text.as_bytes()).is_some()
    }

    /// All output so far.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.shared.lock().bytes).into_owned()
    }

    /// The last few thousand bytes of output, for error messages.
    #[must_use]
    pub fn tail(&self) -> String {
        let output = self.shared.lock();
        let from = output.bytes.len().saturating_sub(TAIL_BYTES);
        String::from_utf8_lossy(&output.bytes[from..]).into_owned()
    }
}

fn find(bytes: &[u8], text: &[u8]) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    fn console() -> (Console, UnixStream, tempfile::TempDir) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let console = Console::collect("test", theirs, &dir.path().join("log")).unwrap();
        (console, ours, dir)
    }

    #[test]
    fn text_split_over_reads_is_found_once_and_in_order() {
        let (mut console, mut stream, dir) = console();
        stream.write_all(b"one MAR").unwrap();
        assert!(console.expect_within("MARK", Duration::ZERO).is_err());
        stream.write_all(b"K two MARK").unwrap();
        assert_eq!(console.expect("MARK").unwrap(), "one ");
        assert_eq!(console.expect("MARK").unwrap(), " two ");
        assert!(console.expect_within("MARK", Duration::ZERO).is_err());
        assert!(console.contains("one MARK"));
        assert_eq!(std::fs::read(dir.path().join("log")).unwrap(), b"one MARK two MARK");
    }

    #[test]
    fn the_end_of_the_stream_ends_a_wait() {
        let (mut console, mut stream, _dir) = console();
        stream.write_all(b"last words").unwrap();
        drop(stream);
        let error = console.expect("never").unwrap_err().to_string();
        assert!(error.contains("ended") && error.contains("last words"), "{error}");
    }

    #[test]
    fn a_stream_without_end_is_cut() {
        let dir = tempfile::tempdir().unwrap();
        let mut console =
            Console::collect("zeros", std::io::repeat(0), &dir.path().join("log")).unwrap();
        assert!(console.expect("never").unwrap_err().to_string().contains("ended"));
        assert!(console.shared.lock().bytes.len() <= CONSOLE_BYTES_MAX + (16 << 10));
    }
}
