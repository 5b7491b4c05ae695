//! `ogee nbd ls`: lists the mappings of this host and their current state.

use super::child;
use super::device::{System, device_path};
use super::keeper::backend;
use super::place::{MappingRecord, records};
use crate::error::CliError;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The state of a mapping.
///
/// ```text
/// Mapped <── a connection dies, is replaced ──> Reconnecting
///    └── the keeper dies ──> Unattended ── map ──> Mapped        any ── the device is detached ──> Gone ── map or unmap ──> (nothing)
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MappingState {
    /// All connections are up.
    Mapped,
    /// Some connections are down. IO uses the others, or waits.
    Reconnecting,
    /// The keeper is gone, so dead connections are not replaced. Run `map` again.
    Unattended,
    /// The device is no longer attached to the volume.
    Gone,
}

impl MappingState {
    fn of(record: &MappingRecord, is_attached: bool, is_kept: bool) -> Self {
        match (is_attached, is_kept) {
            (false, _) => Self::Gone,
            (true, false) => Self::Unattended,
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
            Self::Gone => "gone",
        }
    }
}

/// A mapping as it is now.
#[derive(Debug, Serialize)]
pub struct MappingRow {
    /// `/dev/nbdN`.
    pub device: PathBuf,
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
    /// Process id of the keeper, if it runs.
    pub keeper_pid: Option<u32>,
}

/// The mappings recorded in `dir`, sorted by device.
pub fn list(dir: &Path) -> Result<Vec<MappingRow>, CliError> {
    let system = System::default();
    Ok(records(dir)?.into_iter().map(|record| line(&system, record)).collect())
}

fn line(system: &System, record: MappingRecord) -> MappingRow {
    let is_attached = system.is_attached_to(record.index, &backend(&record.volume));
    let keeper = child::find_keeper(record.keeper_pid, &record.volume);
    let state = MappingState::of(&record, is_attached, keeper.is_some());
    MappingRow {
        device: device_path(record.index),
        size_bytes: record.size_bytes,
        read_only: record.read_only,
        state,
        connections: record.connections,
        live_connections: if state == MappingState::Gone { 0 } else { record.live },
        server_pid: record.server_pid,
        keeper_pid: keeper.map(|keeper| keeper.pid),
        volume: record.volume,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_has_its_cause() {
        let record = |live| MappingRecord {
            volume: "vm1".to_owned(),
            volume_id: None,
            index: 0,
            size_bytes: 1 << 30,
            read_only: false,
            connections: 4,
            live,
            keeper_pid: 1,
            server_pid: Some(2),
        };
        assert_eq!(MappingState::of(&record(4), true, true), MappingState::Mapped);
        assert_eq!(MappingState::of(&record(3), true, true), MappingState::Reconnecting);
        assert_eq!(MappingState::of(&record(4), true, false), MappingState::Unattended);
        assert_eq!(MappingState::of(&record(4), false, true), MappingState::Gone);
        let words = [
            MappingState::Mapped,
            MappingState::Reconnecting,
            MappingState::Unattended,
            MappingState::Gone,
        ]
        .map(MappingState::word);
        let json = [
            MappingState::Mapped,
            MappingState::Reconnecting,
            MappingState::Unattended,
            MappingState::Gone,
        ]
        .map(|s| serde_json::json!(s));
        assert_eq!(
            json.map(|word| word.as_str().unwrap_or_default().to_owned()),
            words.map(str::to_owned)
        );
    }
}
