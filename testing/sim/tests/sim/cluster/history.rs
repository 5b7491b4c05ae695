//! The history of all client requests in a simulation, which `testing/history` checks at the end.
//!
//! The checker requires that every sector is linearizable, that no write of an earlier attach takes
//! effect after one of a later attach, that acknowledged writes survive power cuts, and that
//! snapshots, clones and rollbacks are exact.

use anyhow::{Context, Result, anyhow};
use ogee_history::{Event, History, Recorder};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Default)]
struct Recordings {
    clients: u32,
    recorders: Vec<Recorder>,
    files: Vec<PathBuf>,
    backdated: Vec<Event>,
    /// Requests and snapshots that a profile has compared with a model of its own.
    modelled: Coverage,
}

/// How much a simulation has checked.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Coverage {
    pub(crate) operations: usize,
    pub(crate) snapshots: usize,
}

/// Clones share all state.
#[derive(Debug, Clone)]
pub(crate) struct Histories {
    root: PathBuf,
    recordings: Arc<Mutex<Recordings>>,
}

impl Histories {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), recordings: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Recordings> {
        self.recordings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A recorder for a new client.
    pub(crate) fn recorder(&self) -> Recorder {
        let mut recordings = self.lock();
        recordings.clients += 1;
        let recorder = Recorder::in_memory(recordings.clients);
        recordings.recorders.push(recorder.clone());
        recorder
    }

    /// The number and the history file of a new client of the torture test, which records to a
    /// file because it also runs as a real process. Such clients must use volumes of their own.
    pub(crate) fn file(&self) -> (u32, PathBuf) {
        let mut recordings = self.lock();
        recordings.clients += 1;
        let path = self.root.join(format!("history-{}", recordings.clients));
        recordings.files.push(path.clone());
        (recordings.clients, path)
    }

    /// Adds an event that began in the past, which a [`Recorder`] cannot express. `event` receives
    /// an operation id that no recorder uses, and that id is also returned.
    pub(crate) fn backdate(&self, event: impl FnOnce(u64) -> Event) -> u64 {
        let backdated = &mut self.lock().backdated;
        let id = backdated.len() as u64 + 1;
        backdated.push(event(id));
        id
    }

    /// Counts checks that a profile has made against a model of its own.
    pub(crate) fn count(&self, operations: usize, snapshots: usize) {
        let modelled = &mut self.lock().modelled;
        modelled.operations += operations;
        modelled.snapshots += snapshots;
    }

    /// Checks everything that was recorded, and fails with the first violation.
    pub(crate) fn check(&self) -> Result<Coverage> {
        const VIOLATED: &str = "the history violates the consistency model";
        let recordings = self.lock();
        let events = recordings.recorders.iter().flat_map(Recorder::events);
        let history = History::new(events.chain(recordings.backdated.clone()))?;
        let in_memory = ogee_history::check(&history)
            .map_err(|violations| anyhow!("{}", violations[0]))
            .context(VIOLATED)?;
        let in_files = ogee_torture::check_files(&recordings.files).context(VIOLATED)?;
        Ok(Coverage {
            operations: in_memory.operations + in_files.operations + recordings.modelled.operations,
            snapshots: in_memory.snapshots + in_files.snapshots + recordings.modelled.snapshots,
        })
    }
}
