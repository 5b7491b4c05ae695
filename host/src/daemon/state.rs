//! The state file. It lists the attachments, so that a restarted daemon serves the same sockets.
//!
//! ```text
//! STATE        {"format": "ogee-host-state", "version": 1, "volumes": [...], "leftovers": [...]}
//! STATE.lock   locked by the daemon that uses it
//! ```
//!
//! Invariants: updates are atomic and durable before they are acknowledged (write, sync, rename,
//! sync the directory); an invalid file is never overwritten, and the daemon refuses to start on
//! it. Each entry has its disk id and its holder, so a guest never resumes on a different volume or
//! after another writer. Without `--state` nothing is saved.

use super::guests::Guest;
use super::holder::{Holder, Leftover};
use super::protocol::ControlRefusal;
use super::spec::Spec;
use super::table::AttachmentTable;
use crate::error::{HostError, OnFile, OrFailure, Result};
use crate::limits::{VHOST_STATE_BYTES_MAX, VHOST_VOLUMES_MAX};
use ogee_os::error::ErrorKind;
use ogee_os::files::{beside, replace_file, try_lock};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const FORMAT: &str = "ogee-host-state";
const VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StateFileContents {
    format: String,
    version: u32,
    volumes: Vec<SavedAttachment>,
    leftovers: Vec<Leftover>,
}

/// What a daemon leaves to the next one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub volumes: Vec<SavedAttachment>,
    pub leftovers: Vec<Leftover>,
}

impl SavedState {
    /// Reads a state file without locking it. A missing file counts as empty. Blocks.
    pub(super) fn read(path: &Path) -> Result<Self> {
        match File::open(path) {
            Ok(file) => read(file, path),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(e) => Err(HostError::file("open", path, e)),
        }
    }
}

/// One entry of the state file.
// serde does not guarantee `deny_unknown_fields` together with `flatten`, so a test checks it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedAttachment {
    /// The attachment's settings.
    #[serde(flatten)]
    pub spec: Spec,
    /// The disk's last known name.
    pub name: String,
    /// `None` for a read-only disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
    /// The VMs that the volume is attached for. If there are none, it stays until an explicit
    /// detach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guests: Vec<Guest>,
    /// The processes that use its socket (`users.rs`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
}

impl SavedAttachment {
    pub(super) fn new(spec: Spec) -> Self {
        Self { name: spec.volume.clone(), spec, holder: None, guests: vec![], users: vec![] }
    }

    /// The holder that must be released if this entry is not served again.
    pub(super) fn leftover(&self) -> Option<Leftover> {
        Some(Leftover { disk: self.spec.disk, holder: self.holder.as_ref()?.id })
    }

    /// Whether two entries share a socket or write the same volume. Volumes are compared by id,
    /// because names can move.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        let is_same_volume = self.spec.disk == other.spec.disk;
        self.spec.socket == other.spec.socket
            || (!self.spec.read_only && !other.spec.read_only && is_same_volume)
    }
}

/// A state file, locked by this process.
#[derive(Debug)]
pub(crate) struct StateFile {
    path: PathBuf,
    /// Holds the lock.
    lock: Option<File>,
}

impl StateFile {
    /// Locks and reads the file. A missing file counts as empty. Blocks. Fails if another daemon
    /// uses the file ([`ErrorKind::Conflict`]), or it is invalid ([`ErrorKind::Failure`]) or
    /// unreadable.
    pub(crate) fn open(path: &Path) -> Result<(Self, SavedState)> {
        let lock_path = beside(path, ".lock");
        let lock = File::options().create(true).append(true).mode(0o600).open(&lock_path);
        let lock = lock.on_file("open", &lock_path)?;
        if !try_lock(&lock, &lock_path)? {
            return Err(HostError::StateInUse { path: path.to_owned() });
        }
        let state = SavedState::read(path)?;
        check(&state.volumes)
            .map_err(|why| HostError::InvalidState { path: path.to_owned(), why })?;
        Ok((Self { path: path.to_owned(), lock: Some(lock) }, state))
    }

    /// A state file that needs no lock of its own, because a socket lock protects it.
    pub(super) fn unlocked(path: PathBuf) -> Self {
        Self { path, lock: None }
    }

    /// A file whose lock came from the last daemon.
    pub(super) fn handed_over(path: PathBuf, lock: Option<File>) -> Self {
        Self { path, lock }
    }

    /// Durably replaces the contents. Blocks. After an error, the file has either the old or the
    /// new contents.
    pub(crate) fn save(&self, state: SavedState) -> Result<()> {
        Ok(replace_file(&self.path, &text_of(state)?, Some(0o600))?)
    }
}

fn text_of(SavedState { volumes, leftovers }: SavedState) -> Result<String> {
    let contents =
        StateFileContents { format: FORMAT.to_owned(), version: VERSION, volumes, leftovers };
    Ok(serde_json::to_string_pretty(&contents).or_failure("write the state as JSON")? + "\n")
}

fn read(file: File, path: &Path) -> Result<SavedState> {
    let mut text = vec![];
    let limit = u64::try_from(VHOST_STATE_BYTES_MAX).unwrap_or(u64::MAX);
    file.take(limit + 1).read_to_end(&mut text).on_file("read", path)?;
    parse(&text).map_err(|why| HostError::InvalidState { path: path.to_owned(), why })
}

fn parse(text: &[u8]) -> Result<SavedState, String> {
    if text.len() > VHOST_STATE_BYTES_MAX {
        return Err(format!("longer than {VHOST_STATE_BYTES_MAX} bytes"));
    }
    let StateFileContents { format, version, volumes, leftovers } =
        serde_json::from_slice(text).map_err(|e| e.to_string())?;
    if format != FORMAT || version != VERSION {
        return Err(format!("format {format:?} version {version}, not {FORMAT} version {VERSION}"));
    }
    Ok(SavedState { volumes, leftovers })
}

/// Repeats the checks that attach requests must pass, for entries read from the file.
fn check(volumes: &[SavedAttachment]) -> Result<(), String> {
    let count = volumes.len();
    if count > VHOST_VOLUMES_MAX {
        return Err(format!("{count} volumes, at most {VHOST_VOLUMES_MAX} can be attached"));
    }
    for (i, kept) in volumes.iter().enumerate() {
        kept.spec.check().map_err(|refusal| refusal.message)?;
        if let Some(other) = volumes[..i].iter().find(|other| other.conflicts_with(kept)) {
            let at = |spec: &Spec| format!("{} on {}", spec.volume, spec.socket.display());
            let a = at(&other.spec);
            let b = at(&kept.spec);
            return Err(format!("{a} and {b} cannot both be attached"));
        }
    }
    Ok(())
}

/// Serializes and batches writes to the store.
struct TableWriter {
    file: StateFile,
    /// The number of saves requested so far.
    asked: AtomicU64,
    /// The value of `asked` that the last write has covered. The lock is held during a write.
    written: Mutex<u64>,
}

/// The table of attachments, and saving it for the next daemon.
///
/// The daemon and the attachment tasks share it. Invariants: writes are serialized and each uses
/// the current table, so the last write is never stale; a successful save includes the caller's
/// change; no lock is held while waiting for anything except the file.
pub(super) struct PersistentTable {
    table: Arc<Mutex<AttachmentTable>>,
    record: Option<Arc<TableWriter>>,
}

impl PersistentTable {
    pub(super) fn new(state: Option<StateFile>) -> Self {
        let record = state.map(|file| {
            Arc::new(TableWriter { file, asked: AtomicU64::new(0), written: Mutex::new(0) })
        });
        Self { table: Arc::default(), record }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, AttachmentTable> {
        self.table.lock()
    }

    /// The state file's lock, for a hand-over.
    pub(super) fn lock_file(&self) -> Option<&File> {
        self.record.as_ref()?.file.lock.as_ref()
    }

    /// Waits for a write in progress, and prevents all further writes.
    pub(super) fn stop_saving(&self) {
        if let Some(record) = &self.record {
            *record.written.lock() = u64::MAX;
        }
    }

    /// Retries the last save if it failed. Errors are ignored, because the original caller has
    /// already reported the failure.
    pub(super) async fn catch_up(&self) {
        let is_behind = |record: &TableWriter| {
            record
                .written
                .try_lock()
                .is_some_and(|last| *last < record.asked.load(Ordering::SeqCst))
        };
        if self.record.as_deref().is_some_and(is_behind) {
            drop(self.save().await);
        }
    }

    /// Saves the table. A failure is only logged.
    pub(super) async fn save_or_warn(&self) {
        if let Err(error) = self.save().await {
            tracing::warn!(target: "controlpath", error = error.message, "failed to write the state file");
        }
    }

    /// Saves the table, if there is a store. Calls that arrive during a write share the next write.
    pub(super) async fn save(&self) -> Result<(), ControlRefusal> {
        let Some(record) = self.record.clone() else { return Ok(()) };
        let table = Arc::clone(&self.table);
        let number = record.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let write = move || -> Result<()> {
            let mut written = record.written.lock();
            if *written >= number {
                return Ok(());
            }
            // Every request counted so far changed the table first, so this write covers it.
            let asked = record.asked.load(Ordering::SeqCst);
            let state = table.lock().kept();
            record.file.save(state)?;
            *written = asked;
            Ok(())
        };
        let why = "the state was not written; see the daemon's log";
        let written = tokio::task::spawn_blocking(write).await;
        Ok(written.map_err(|_| ControlRefusal::new(ErrorKind::Failure, why))??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::spec::tests::spec;
    use ogee_common::id::{AttachEpoch, VolumeId};
    use ogee_common::owner::{DiskId, Owner, OwnerKind};
    use std::os::unix::fs::PermissionsExt;

    const GOLDEN: &str = r#"{
  "format": "ogee-host-state",
  "version": 1,
  "volumes": [
    {
      "disk": "00000000000000ab-7",
      "volume": "team/a",
      "socket": "/run/ogee/a.sock",
      "read_only": false,
      "queues": 2,
      "name": "team/a",
      "holder": {
        "id": 11,
        "stamp": 10,
        "owner": null,
        "incoming": false,
        "epoch": 3,
        "boot": 2,
        "migrations": 1
      },
      "users": [
        "5 6 b"
      ]
    },
    {
      "disk": "00000000000000ab-8@2",
      "volume": "golden@v1",
      "socket": "/run/ogee/g.sock",
      "read_only": true,
      "queues": 2,
      "serial": "SN1",
      "socket_mode": 432,
      "socket_group": 64055,
      "name": "golden@v1",
      "guests": [
        {
          "owner": {
            "kind": "vm",
            "id": "u",
            "name": "web"
          },
          "host_boot": "b"
        }
      ]
    }
  ],
  "leftovers": [
    {
      "disk": "00000000000000ab-7",
      "holder": 9
    }
  ]
}
"#;

    fn both() -> SavedState {
        let mode = Some(0o660);
        let group = Some(64_055);
        let golden = spec("golden@v1", "/run/ogee/g.sock");
        let golden = Spec {
            read_only: true,
            serial: Some("SN1".to_owned()),
            socket_mode: mode,
            socket_group: group,
            ..golden
        };
        let mut writer = SavedAttachment::new(spec("team/a", "/run/ogee/a.sock"));
        writer.holder = Some(Holder {
            id: 11,
            stamp: 10,
            epoch: AttachEpoch(3),
            boot: Some(AttachEpoch(2)),
            migrations: 1,
            ..Holder::new(&crate::daemon::holder::OpenRequest::default(), false)
        });
        writer.users.push("5 6 b".into());
        let owner = Owner { kind: OwnerKind::Vm, id: "u".into(), name: "web".into() };
        let mut reader = SavedAttachment::new(golden);
        reader.guests.push(Guest { host_boot: "b".into(), ..Guest::now(owner, None) });
        let leftovers = vec![Leftover { disk: writer.spec.disk, holder: 9 }];
        SavedState { volumes: vec![writer, reader], leftovers }
    }

    #[test]
    fn a_socket_and_a_writer_are_there_once() {
        let writer = |volume, socket, id| {
            let disk = DiskId { cluster: 0xab, volume: VolumeId(id), snapshot: None };
            SavedAttachment::new(Spec { disk, ..spec(volume, socket) })
        };
        let reader = |volume, socket, id| SavedAttachment {
            spec: Spec { read_only: true, ..spec(volume, socket) },
            ..writer(volume, socket, id)
        };
        assert!(writer("a", "/s", 7).conflicts_with(&writer("b", "/s", 8)));
        assert!(writer("a", "/s", 7).conflicts_with(&writer("b", "/t", 7)), "it was renamed");
        assert!(
            !writer("a", "/s", 7).conflicts_with(&writer("a", "/t", 8)),
            "another one got its name"
        );
        assert!(!writer("a", "/s", 7).conflicts_with(&reader("a", "/t", 7)));
        assert!(!reader("a", "/s", 7).conflicts_with(&reader("a", "/t", 7)));
        assert!(reader("a", "/s", 7).conflicts_with(&reader("b", "/s", 8)));
    }

    #[test]
    fn the_file_is_this() {
        assert_eq!(text_of(both()).expect("text"), GOLDEN);
        assert_eq!(parse(GOLDEN.as_bytes()).expect("read again"), both());
    }

    #[test]
    fn what_was_saved_is_there_again_and_one_daemon_has_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("state");
        let (state, none) = StateFile::open(&path).expect("the first start");
        assert_eq!(none, SavedState::default());
        state.save(both()).expect("saved");
        assert_eq!(std::fs::metadata(&path).expect("the file").permissions().mode() & 0o777, 0o600);
        assert_eq!(StateFile::open(&path).expect_err("it is in use").kind(), ErrorKind::Conflict);
        drop(state); // as a kill does
        let (state, found) = StateFile::open(&path).expect("the next start");
        assert_eq!(found, both());
        state.save(SavedState::default()).expect("saved");
        drop(state);
        assert_eq!(StateFile::open(&path).expect("once more").1, SavedState::default());
        let missing = dir.path().join("none/state");
        assert_eq!(StateFile::open(&missing).expect_err("no folder").kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_damaged_file_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("state");
        let twice = GOLDEN.replace("/run/ogee/g.sock", "/run/ogee/a.sock");
        let writers =
            GOLDEN.replace("golden@v1", "team/a").replace("true", "false").replace("8@2", "7");
        for (damaged, word) in [
            (String::new(), "EOF"),
            (GOLDEN[..GOLDEN.len() / 2].to_owned(), "EOF"),
            ("\0".repeat(4096), "expected"),
            (GOLDEN.replace("\"version\": 1", "\"version\": 2"), "version 2"),
            (GOLDEN.replace("ogee-host", "other"), "format"),
            (GOLDEN.replace("\"queues\": 2", "\"queues\": 0"), "queues"),
            (GOLDEN.replace("\"queues\": 2", "\"colour\": 2"), "colour"),
            (GOLDEN.replace("\"epoch\": 3", "\"epoch\": 3, \"taste\": 1"), "taste"),
            (GOLDEN.replace("ab-7", "ab"), "disk id"),
            (GOLDEN.replace("/run/ogee/a", "run/ogee/a"), "absolute"),
            (twice, "cannot both be attached"),
            (writers, "cannot both be attached"),
        ] {
            std::fs::write(&path, &damaged).expect("written");
            let refused = StateFile::open(&path).expect_err(word);
            let said = refused.chain();
            assert_eq!(refused.kind(), ErrorKind::Failure, "{said}");
            assert!(said.contains(word) && said.contains("state"), "{word}: {said}");
            assert_eq!(std::fs::read(&path).expect("the file"), damaged.as_bytes());
        }
    }
}
