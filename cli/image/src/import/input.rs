//! Input that is read once, sequentially: a pipe, a compressed file or a download.
//!
//! Invariant: [`Input::finish`] succeeds only if the input was complete and has the expected
//! checksum. The volume must not be published before that.

use super::checksum::{Checksum, Hasher};
use super::in_use::FileStamp;
use super::web::Download;
use crate::Result;
use crate::error::{CliError, ErrorKind};
use ogee_cli_support::progress::Progress;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

enum InputSource {
    File {
        file: File,
        /// Path and initial state of a file that other processes could modify.
        watched: Option<(PathBuf, FileStamp)>,
        /// Set only if a checksum is expected.
        hasher: Option<Box<Hasher>>,
    },
    Web(Box<Download>),
}

/// An input stream. Clones share it, so one can verify it after a decoder has consumed another.
#[derive(Clone)]
pub(super) struct Input(Arc<Mutex<InputState>>);

struct InputState {
    source: InputSource,
    expected: Option<Checksum>,
    progress: Progress,
}

impl Input {
    /// Reads a pipe, or a file from its current position.
    pub(super) fn file(
        file: File,
        watched: Option<(PathBuf, FileStamp)>,
        expected: Option<Checksum>,
    ) -> Self {
        let hasher = expected.as_ref().map(|e| Box::new(Hasher::new(e.algorithm())));
        Self::new(InputSource::File { file, watched, hasher }, expected)
    }

    pub(super) fn web(download: Download, expected: Option<Checksum>) -> Self {
        Self::new(InputSource::Web(Box::new(download)), expected)
    }

    fn new(source: InputSource, expected: Option<Checksum>) -> Self {
        let progress = Progress::new("read", 0, true);
        Self(Arc::new(Mutex::new(InputState { source, expected, progress })))
    }

    fn shared(&self) -> MutexGuard<'_, InputState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn total_bytes(&self) -> Option<u64> {
        match &self.shared().source {
            InputSource::File { file, watched, .. } => {
                watched.as_ref().and_then(|_| file.metadata().ok()).map(|m| m.len())
            }
            InputSource::Web(download) => download.total_bytes,
        }
    }

    /// Reports further reads to `progress`.
    pub(super) fn show(&self, progress: &Progress) {
        self.shared().progress = progress.clone();
    }

    /// Reads any remaining input and verifies it. Blocks. Fails if the input is truncated, the
    /// checksum is wrong, or the file changed during the read.
    pub(super) fn finish(&self) -> Result<()> {
        let mut shared = self.shared();
        let is_checked = shared.expected.is_some() || matches!(shared.source, InputSource::Web(_));
        if is_checked {
            io::copy(&mut *shared, &mut io::sink()).map_err(not_read)?;
        }
        let found = match &shared.source {
            InputSource::File { file, watched, hasher } => {
                if let Some((path, unchanged)) = watched {
                    unchanged.check(file, path)?;
                }
                hasher.as_deref().map(Hasher::checksum)
            }
            InputSource::Web(download) => Some(download.checksum()),
        };
        match (&shared.expected, found) {
            (Some(expected), Some(found)) => expected.expect(&found),
            (Some(_) | None, _) => Ok(()),
        }
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.shared().read(buffer)
    }
}

impl Read for InputState {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = match &mut self.source {
            InputSource::File { file, hasher, .. } => {
                let len = file.read(buffer)?;
                if let Some(hasher) = hasher {
                    hasher.update(&buffer[..len]);
                }
                len
            }
            InputSource::Web(download) => download.read(buffer)?,
        };
        self.progress.advance(len as u64);
        Ok(len)
    }
}

/// Converts a read error, caused by either the network or a damaged file.
pub(super) fn not_read(source: io::Error) -> CliError {
    match source.downcast::<super::web::WebError>() {
        Ok(error) => error.into(),
        Err(source) => CliError::caused(
            ErrorKind::Failure,
            "cannot read it to the end (damaged or truncated?)",
            source,
        ),
    }
}
