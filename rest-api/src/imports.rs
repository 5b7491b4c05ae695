//! [`Imports`]: the images that the console imports for its users.
//!
//! Each import is a child process that runs `ogee image import`, so that an untrusted image is
//! never parsed in the console. That command leaves no volume under the final name unless it
//! succeeds. Invariant: neither an upload nor an unpacked image takes the last [`RESERVE_BYTES`] of
//! the file system, which an MDS node may share.

use ogee_common::clock;
use ogee_proto::access::Principal;
use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use utoipa::ToSchema;

/// Imports that run at once. A tenant may have only one of them.
const RUNNING_MAX: usize = 2;
/// This many finished imports stay in the list.
const ENDED_MAX: usize = 100;
const RESERVE_BYTES: u64 = 4 << 30;

/// An import that this console runs, or has run since it started.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub(crate) struct ImportView {
    id: u64,
    /// The new volume.
    volume: String,
    /// `running`, `done` or `failed`.
    state: &'static str,
    /// While it runs: `upload`, `read` or `import`.
    step: String,
    /// The progress of that step.
    done_bytes: u64,
    /// 0 if it is unknown.
    total_bytes: u64,
    /// Why it has failed.
    error: Option<String>,
    created_unix_ms: u64,
}

#[derive(Debug)]
struct Import {
    view: Mutex<ImportView>,
    /// The tenant that has started it.
    tenant: Option<String>,
    cancel: Notify,
}

impl Import {
    fn is_running(&self) -> bool {
        self.view.lock().state == "running"
    }
}

#[derive(Debug)]
pub(crate) struct Imports {
    folder: PathBuf,
    command: Vec<OsString>,
    all: Mutex<BTreeMap<u64, Arc<Import>>>,
}

/// A line that the command writes to standard error.
#[derive(Deserialize)]
#[serde(untagged)]
enum Report {
    Progress { step: String, done: u64, total: u64 },
    Failure { error: Failure },
}

#[derive(Deserialize)]
struct Failure {
    message: String,
}

impl Imports {
    pub(crate) fn new(folder: &Path, command: Vec<OsString>) -> Self {
        Self { folder: folder.to_owned(), command, all: Mutex::default() }
    }

    /// The imports into volumes that `who` may see, oldest first.
    pub(crate) fn list(&self, who: &Principal) -> Vec<ImportView> {
        let views = Vec::from_iter(self.all.lock().values().map(|it| it.view.lock().clone()));
        views.into_iter().filter(|view| who.covers(&view.volume)).collect()
    }

    /// Cancels an import. Returns false if there is none with this id that `who` may see.
    pub(crate) fn cancel(&self, who: &Principal, id: u64) -> bool {
        let all = self.all.lock();
        let found = all.get(&id).filter(|it| who.covers(&it.view.lock().volume));
        found.inspect(|it| it.cancel.notify_one()).is_some()
    }

    /// Reserves a slot for an import. Returns `None` if too many are running.
    pub(crate) fn begin(&self, who: &Principal, volume: &str) -> Option<RunningImport> {
        let tenant = who.tenant().map(str::to_owned);
        let mut all = self.all.lock();
        let running = Vec::from_iter(all.values().filter(|it| it.is_running()));
        let has_one = tenant.is_some() && running.iter().any(|it| it.tenant == tenant);
        if has_one || running.len() >= RUNNING_MAX {
            return None;
        }
        let id = all.last_key_value().map_or(1, |(id, _)| id + 1);
        all.retain(|other, it| other + ENDED_MAX as u64 > id || it.is_running());
        let view = ImportView {
            id,
            volume: volume.to_owned(),
            state: "running",
            created_unix_ms: clock::unix_ms(),
            ..ImportView::default()
        };
        let import = Arc::new(Import { view: Mutex::new(view), tenant, cancel: Notify::new() });
        all.insert(id, import.clone());
        Some(RunningImport(import))
    }

    /// The largest temporary file that an import may create now. Each import may have two: an
    /// upload, and the image that is unpacked from it.
    pub(crate) fn file_bytes_max(&self) -> io::Result<u64> {
        let found = rustix::fs::statvfs(&self.folder)?;
        let free_bytes = found.f_bavail.saturating_mul(found.f_frsize);
        Ok(free_bytes.saturating_sub(RESERVE_BYTES) / (2 * RUNNING_MAX as u64))
    }

    pub(crate) fn temporary_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.folder)
    }

    /// Starts the command with `arguments`, and with an uploaded file as its standard input.
    pub(crate) fn start(
        &self,
        import: RunningImport,
        arguments: &[String],
        upload: Option<File>,
    ) -> io::Result<ImportView> {
        let limit = Some(self.file_bytes_max()?);
        let child = Command::new(&self.command[0])
            .args(&self.command[1..])
            .args(arguments)
            .env("TMPDIR", &self.folder)
            .env("OGEE_REPORT_PROGRESS", "1")
            .stdin(upload.map_or_else(Stdio::null, Stdio::from))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        prlimit(pid_of(&child), Resource::Fsize, Rlimit { current: limit, maximum: limit })?;
        let view = import.0.view.lock().clone();
        tokio::spawn(import.follow(child));
        Ok(view)
    }
}

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.try_into().ok()?)
}

/// A running import. It counts as failed if it is dropped early, as when a browser disconnects
/// during its upload.
pub(crate) struct RunningImport(Arc<Import>);

impl RunningImport {
    pub(crate) fn report(&self, step: &str, done_bytes: u64, total_bytes: u64) {
        let mut view = self.0.view.lock();
        *view = ImportView { step: step.to_owned(), done_bytes, total_bytes, ..view.clone() };
    }

    pub(crate) async fn cancelled(&self) {
        self.0.cancel.notified().await;
    }

    async fn follow(self, mut child: Child) {
        let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines();
        let mut error = None;
        loop {
            let line = tokio::select! {
                line = lines.next_line() => line,
                () = self.cancelled() => {
                    // On SIGINT the command deletes its unfinished volume. Ignore errors, because
                    // it may have exited already.
                    let _ = pid_of(&child).map(|pid| kill_process(pid, Signal::INT));
                    error = Some("it was cancelled".to_owned());
                    continue;
                }
            };
            let Ok(Some(line)) = line else { break };
            match serde_json::from_str(&line) {
                Ok(Report::Progress { step, done, total }) => self.report(&step, done, total),
                Ok(Report::Failure { error: failure }) => error = error.or(Some(failure.message)),
                Err(_) => {}
            }
        }
        let status = child.wait().await.ok();
        let signal = status.and_then(|it| std::os::unix::process::ExitStatusExt::signal(&it));
        let mut view = self.0.view.lock();
        if status.is_some_and(|status| status.success()) {
            view.state = "done";
        } else if signal == Some(Signal::XFSZ.as_raw()) {
            let why = "the console's host has no room to unpack it; use: ogee image import";
            view.error = Some(why.to_owned());
        } else {
            view.error = error;
        }
    }
}

impl Drop for RunningImport {
    fn drop(&mut self) {
        let mut view = self.0.view.lock();
        if view.state == "running" {
            view.state = "failed";
            view.error.get_or_insert_with(|| "it was interrupted".to_owned());
        }
    }
}
