//! The output of a process, as text that a test can wait for. A thread collects the stream and
//! immediately writes it to a log file, so that it survives a crash.
//!
//! Invariants: no text is lost between two waits. The end of the stream ends every wait. A stream
//! that exceeds [`CONSOLE_BYTES_MAX`] counts as ended, which bounds memory.

use crate::deadline::Deadline;
use anyhow::{Context, Result, bail};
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
    taken: usize,
}

#[derive(Debug, Default)]
struct ConsoleBuffer {
    heard: Mutex<ConsoleOutput>,
    more: Condvar,
}

#[derive(Debug, Default)]
struct ConsoleOutput {
    bytes: Vec<u8>,
    ended: bool,
}

impl ConsoleBuffer {
    fn lock(&self) -> MutexGuard<'_, ConsoleOutput> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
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
                let mut heard = ours.lock();
                heard.bytes.extend_from_slice(&buffer[..length]);
                ours.more.notify_all();
                if heard.bytes.len() > CONSOLE_BYTES_MAX {
                    break;
                }
            }
            ours.lock().ended = true;
            ours.more.notify_all();
        });
        Ok(Self { name: name.to_owned(), shared, taken: 0 })
    }

    /// Waits for `text` in the unconsumed output, consumes it, and returns the output before it.
    ///
    /// # Errors
    /// The stream ends or `limit` passes first. The error includes the tail of the output.
    pub fn expect(&mut self, text: &str, limit: Duration) -> Result<String> {
        let deadline = Deadline::after(limit);
        let mut searched = self.taken;
        let mut heard = self.shared.lock();
        loop {
            if let Some(at) = find(&heard.bytes[searched..], text.as_bytes()) {
                let before =
                    String::from_utf8_lossy(&heard.bytes[self.taken..searched + at]).into_owned();
                self.taken = searched + at + text.len();
                return Ok(before);
            }
            // A match may start in the last bytes received so far.
            searched = self.taken.max((heard.bytes.len() + 1).saturating_sub(text.len()));
            if heard.ended || deadline.passed() {
                let why = if heard.ended {
                    "the stream ended".to_owned()
                } else {
                    format!("nothing within {limit:?}")
                };
                drop(heard);
                bail!(
                    "{}: waiting for {text:?}: {why}; the last it said:\n{}",
                    self.name,
                    self.tail()
                );
            }
            heard = self
                .shared
                .more
                .wait_timeout(heard, deadline.left())
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Whether `text` appears anywhere in the output, consumed or not.
    #[must_use]
    pub fn has_heard(&self, text: &str) -> bool {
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
        let heard = self.shared.lock();
        let from = heard.bytes.len().saturating_sub(TAIL_BYTES);
        String::from_utf8_lossy(&heard.bytes[from..]).into_owned()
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
        assert!(console.expect("MARK", Duration::from_millis(50)).is_err());
        stream.write_all(b"K two MARK").unwrap();
        assert_eq!(console.expect("MARK", Duration::from_secs(5)).unwrap(), "one ");
        assert_eq!(console.expect("MARK", Duration::from_secs(5)).unwrap(), " two ");
        assert!(console.expect("MARK", Duration::from_millis(50)).is_err());
        assert!(console.has_heard("one MARK"));
        assert_eq!(std::fs::read(dir.path().join("log")).unwrap(), b"one MARK two MARK");
    }

    #[test]
    fn the_end_of_the_stream_ends_a_wait() {
        let (mut console, mut stream, _dir) = console();
        stream.write_all(b"last words").unwrap();
        drop(stream);
        let error = console.expect("never", Duration::from_secs(60)).unwrap_err().to_string();
        assert!(error.contains("ended") && error.contains("last words"), "{error}");
    }

    #[test]
    fn a_stream_without_end_is_cut() {
        let dir = tempfile::tempdir().unwrap();
        let mut console =
            Console::collect("zeros", std::io::repeat(0), &dir.path().join("log")).unwrap();
        assert!(
            console
                .expect("never", Duration::from_secs(60))
                .unwrap_err()
                .to_string()
                .contains("ended")
        );
        assert!(console.shared.lock().bytes.len() <= CONSOLE_BYTES_MAX + (16 << 10));
    }
}
