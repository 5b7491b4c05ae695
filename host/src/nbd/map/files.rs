//! The files of a mapping, by default in `/run/ogee/nbd`, and the status that `ogee volume mapped`
//! derives from them.
//!
//! ```text
//! DIR/NAME.sock          the server's socket
//! DIR/NAME.sock.client   the client that the server attached as (socket_lock.rs)
//! DIR/NAME.sock.state    its disk id and its holder (daemon/dedicated.rs)
//! DIR/NAME.sock.served   the state of the volume that the device knows (served.rs)
//! DIR/NAME.sock.changed  exists once a server was fenced, or has found the device outdated
//! DIR/NAME.lock          locked by the supervisor
//! DIR/NAME.json          the record, for `ls` and `unmap`
//! DIR/NAME.log           log of supervisor and server
//! ```
//!
//! NAME is up to 32 characters of the volume's name, and 16 hex digits of the whole name's SHA-256.
//! Invariants: a record is replaced atomically. It may be stale, so callers check the process or
//! device before they act on it. Only root may access the folder, because its sockets give write
//! access to the volumes.

use super::child;
use super::device::{System, device_path};
use super::supervisor::backend;
use crate::error::{HostError, OnFile, OrFailure, Result};
use crate::served::ServedRecord;
use ogee_common::owner::DiskId;
use ogee_os::files::{open_to_append, replace_file, try_lock};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Where sockets, records and logs of mappings are.
pub const DIR_DEFAULT: &str = "/run/ogee/nbd";
/// How much of a volume's name goes into a file name. A socket path is limited to 107 bytes.
const READABLE_BYTES_MAX: usize = 32;
/// A longer log is truncated when a supervisor or server starts.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// The file paths of one mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappingFiles {
    dir: PathBuf,
    name: String,
}

/// The state of a mapping, as saved by its supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MappingRecord {
    /// The volume's name when it was mapped.
    pub volume: String,
    /// The mapped disk; `None` until a server has reported it.
    pub disk: Option<DiskId>,
    /// The `N` of `/dev/nbdN`.
    pub index: u32,
    /// The device size.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Configured number of connections.
    pub connections: u16,
    /// Number of live connections.
    pub live: u16,
    /// Process id of the supervisor.
    pub supervisor_pid: u32,
    /// Process id of the server; `None` while it is down.
    pub server_pid: Option<u32>,
}

impl MappingRecord {
    /// Whether the device still belongs to this mapping.
    pub(super) fn is_attached(&self) -> bool {
        System::default().is_attached_to(self.index, &backend(&self.volume))
    }
}

impl MappingFiles {
    /// The files of a volume's mapping.
    #[must_use]
    pub fn of(dir: &Path, volume: &str) -> Self {
        let hex = hex::encode(&Sha256::digest(volume.as_bytes())[..8]);
        let readable: String = volume.replace('/', "-").chars().take(READABLE_BYTES_MAX).collect();
        // Use an absolute path, which does not depend on the caller's working directory.
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        Self { dir, name: format!("{readable}.{hex}") }
    }

    /// The server's socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.file("sock")
    }

    /// The shared log of supervisor and server.
    pub(crate) fn log(&self) -> PathBuf {
        self.file("log")
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.name))
    }

    pub(crate) fn make_dir(&self) -> Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).on_file("create", &self.dir)
    }

    /// Opens the log for appending.
    pub(crate) fn open_log(&self) -> Result<File> {
        let path = self.log();
        let file = open_to_append(&path)?;
        if file.metadata().is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
            file.set_len(0).on_file("shorten", &path)?;
        }
        Ok(file)
    }

    /// Makes this process the only supervisor while the returned file is open. Fails with
    /// `ErrorKind::Conflict` if there is another one.
    pub(crate) fn lock(&self) -> Result<File> {
        let path = self.file("lock");
        let file = open_to_append(&path)?;
        try_lock(&file, &path)?.then_some(file).ok_or(HostError::Supervised)
    }

    /// The record, if there is a readable one.
    pub fn record(&self) -> Option<MappingRecord> {
        read(&self.file("json"))
    }

    /// Writes the record atomically.
    pub(crate) fn save(&self, record: &MappingRecord) -> Result<()> {
        let text = serde_json::to_string(record).or_failure("write the record of a mapping")?;
        Ok(replace_file(&self.file("json"), &text, None)?)
    }

    /// Removes the record: nothing is mapped any more.
    pub(crate) fn forget(&self) {
        // A leftover record is listed as "gone", and the next mapping replaces it.
        let _ = std::fs::remove_file(self.file("json"));
    }
}

fn read(path: &Path) -> Option<MappingRecord> {
    serde_json::from_str(&std::fs::read_to_string(path).ok()?).ok()
}

/// Reads all records in `dir`, sorted by device. A missing folder is not an error.
pub fn records(dir: &Path) -> Result<Vec<MappingRecord>> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(vec![]),
        Err(e) => return Err(HostError::file("read", dir, e)),
    };
    let files = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let json = files.filter(|path| path.extension().is_some_and(|e| e == "json"));
    let mut records: Vec<MappingRecord> = json.filter_map(|path| read(&path)).collect();
    records.sort_by(|a, b| (a.index, &a.volume).cmp(&(b.index, &b.volume)));
    Ok(records)
}

/// The state of a mapping.
///
/// ```text
/// Mapped <── a connection dies, is replaced ──> Reconnecting
///    ├── the volume is taken ──> Fenced ── the server exits ──> Outdated
///    └── the supervisor dies ──> Unattended ── map ──> Mapped        any ── the device is detached ──> Gone ── map or unmap ──> (nothing)
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MappingState {
    /// All connections are up.
    Mapped,
    /// Some connections are down. IO uses the others, or waits.
    Reconnecting,
    /// The supervisor is gone, so dead connections are not replaced. Run `map` again.
    Unattended,
    /// The volume was taken from the running server, so all IO fails.
    Fenced,
    /// The volume was taken or rolled back, so no server starts. IO waits for `unmap --force`.
    Outdated,
    /// The device is no longer attached to the volume.
    Gone,
}

impl MappingState {
    /// `is_marked` says whether a server has set the change marker.
    fn of(record: &MappingRecord, is_attached: bool, is_kept: bool, is_marked: bool) -> Self {
        match (is_attached, is_kept) {
            (false, _) => Self::Gone,
            (true, _) if is_marked && record.server_pid.is_none() => Self::Outdated,
            // This comes before `Fenced`, because only a supervisor records that the server has
            // exited, and the CSI plugin starts one only for an unattended mapping.
            (true, false) => Self::Unattended,
            (true, true) if is_marked => Self::Fenced,
            (true, true) if record.live < record.connections => Self::Reconnecting,
            (true, true) => Self::Mapped,
        }
    }

    /// The name used in tables and JSON.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Mapped => "mapped",
            Self::Reconnecting => "reconnecting",
            Self::Unattended => "unattended",
            Self::Fenced => "fenced",
            Self::Outdated => "outdated",
            Self::Gone => "gone",
        }
    }
}

/// A mapping as it is now.
#[derive(Debug, Serialize)]
pub struct MappingRow {
    /// `/dev/nbdN`.
    pub device: PathBuf,
    /// The volume or snapshot.
    pub disk: Option<DiskId>,
    /// The volume's name when it was mapped.
    pub volume: String,
    /// The device size.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Its state.
    pub state: MappingState,
    /// Configured number of connections.
    pub connections: u16,
    /// Number of live connections.
    pub live_connections: u16,
    /// Process id of the server, as last recorded.
    pub server_pid: Option<u32>,
    /// Process id of the supervisor, if it runs.
    pub supervisor_pid: Option<u32>,
}

/// The mappings recorded in `dir`, sorted by device.
pub fn list(dir: &Path) -> Result<Vec<MappingRow>> {
    Ok(records(dir)?.into_iter().map(|record| line(dir, record)).collect())
}

fn line(dir: &Path, record: MappingRecord) -> MappingRow {
    let is_attached = record.is_attached();
    let supervisor = child::find_supervisor(record.supervisor_pid, &record.volume);
    let served = ServedRecord::beside(&MappingFiles::of(dir, &record.volume).socket());
    let state =
        MappingState::of(&record, is_attached, supervisor.is_some(), served.marker.exists());
    MappingRow {
        device: device_path(record.index),
        disk: record.disk,
        size_bytes: record.size_bytes,
        read_only: record.read_only,
        state,
        connections: record.connections,
        live_connections: if state == MappingState::Gone { 0 } else { record.live },
        server_pid: record.server_pid,
        supervisor_pid: supervisor.map(|supervisor| supervisor.pid),
        volume: record.volume,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_os::error::ErrorKind;

    fn record(volume: &str, index: u32) -> MappingRecord {
        MappingRecord {
            volume: volume.to_owned(),
            disk: None,
            index,
            size_bytes: 1 << 30,
            read_only: false,
            connections: 4,
            live: 3,
            supervisor_pid: 7,
            server_pid: None,
        }
    }

    #[test]
    fn names_are_apart_and_short() {
        let dir = Path::new(DIR_DEFAULT);
        let names: std::collections::BTreeSet<PathBuf> = ["a/b", "a-b", "a/b@c"]
            .iter()
            .map(|volume| MappingFiles::of(dir, volume).socket())
            .collect();
        assert_eq!(names.len(), 3);
        let long = MappingFiles::of(dir, &"x/".repeat(400)).socket();
        assert!(long.as_os_str().len() <= 80, "{long:?}");
        assert!(long.starts_with(dir));
    }

    #[test]
    fn records_are_listed_by_device_and_damaged_ones_are_left_out() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(records(&dir.path().join("none")).expect("none"), []);
        let first = record("b", 0);
        let second = record("a", 1);
        for written in [&second, &first] {
            MappingFiles::of(dir.path(), &written.volume).save(written).expect("saved");
        }
        std::fs::write(dir.path().join("x.json"), "{").expect("written");
        assert_eq!(records(dir.path()).expect("listed"), [first, second]);
        MappingFiles::of(dir.path(), "a").forget();
        assert_eq!(MappingFiles::of(dir.path(), "a").record(), None);
    }

    #[test]
    fn there_is_one_supervisor() {
        let dir = tempfile::tempdir().expect("a folder");
        let files = MappingFiles::of(dir.path(), "vm1");
        let held = files.lock().expect("nobody else");
        assert_eq!(files.lock().expect_err("held").kind(), ErrorKind::Conflict);
        drop(held);
        files.lock().expect("free again");
    }

    #[test]
    fn every_state_has_its_cause() {
        let record = |live| MappingRecord {
            volume: "vm1".to_owned(),
            disk: None,
            index: 0,
            size_bytes: 1 << 30,
            read_only: false,
            connections: 4,
            live,
            supervisor_pid: 1,
            server_pid: Some(2),
        };
        assert_eq!(MappingState::of(&record(4), true, true, false), MappingState::Mapped);
        assert_eq!(MappingState::of(&record(3), true, true, false), MappingState::Reconnecting);
        assert_eq!(MappingState::of(&record(4), true, true, true), MappingState::Fenced);
        let no_server = MappingRecord { server_pid: None, ..record(0) };
        assert_eq!(MappingState::of(&no_server, true, true, true), MappingState::Outdated);
        for is_marked in [false, true] {
            assert_eq!(
                MappingState::of(&record(4), true, false, is_marked),
                MappingState::Unattended
            );
            assert_eq!(MappingState::of(&record(4), false, true, is_marked), MappingState::Gone);
        }
        let states = [
            MappingState::Mapped,
            MappingState::Reconnecting,
            MappingState::Unattended,
            MappingState::Fenced,
            MappingState::Outdated,
            MappingState::Gone,
        ];
        let words = states.map(MappingState::word);
        let json = states.map(|s| serde_json::json!(s));
        assert_eq!(
            json.map(|word| word.as_str().unwrap_or_default().to_owned()),
            words.map(str::to_owned)
        );
    }
}
