//! What a follower takes from its leader when its disk runs out (`docs/internals/full-disks.md`).
//!
//! Invariants: entries that add no data are never refused. A replica that its copyset can spare
//! leaves the reserve alone. Only an entry that cannot commit otherwise is taken without the blocks
//! to apply it, because all deletions would wait behind it. The reserve is not opened before the
//! leader has stopped accepting new data, or a fast writer would use it up.

use super::copyset_store::CopysetStore;
use super::pages::PageSet;
use super::process::SpaceState;
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_common::clock::{self, Instant};
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_proto::data::Command;
use ogee_raft::api::RoomCheck;
use std::collections::BTreeMap;
use std::time::Duration;

/// A group that commits nothing for this long after a refusal needs this replica. The MDS may be
/// away, and cannot say so.
const NEEDED_AFTER: Duration = Duration::from_secs(2);
/// What the MDS has told this replica, it has told the leader within this time.
const LEADER_HEARS_WITHIN: Duration = HEARTBEAT_INTERVAL.saturating_mul(4);

/// What a replica does while its disk is full. The MDS decides.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FullDiskRole {
    /// It refuses new data, and falls behind.
    #[default]
    Spared,
    /// Like `Spared`, but it takes a Raft snapshot, which will not make it larger.
    Fitting,
    /// Its leader will accept no more new data. Then the reserve takes what it has accepted.
    Needed,
}

#[derive(Debug, Default)]
pub(super) struct FollowerRoom {
    role: FullDiskRole,
    /// The blocks that entries in the log may still take, by index.
    promised: BTreeMap<u64, u64>,
    /// The commit index at the last refusal of an uncommitted entry, and when it was first seen.
    blocked: Option<(u64, Instant)>,
    /// Since when the MDS says that the copyset takes no new data.
    pub(super) full_since: Option<Instant>,
}

/// The most blocks that a command's data takes.
fn blocks_of(command: &Command) -> u64 {
    (match command {
        Command::Write(header, _) => header.crcs.len(),
        Command::CopyUp(_, data) => data.len().div_ceil(PAGE),
        Command::Flatten(header) => PageSet::decode(&header.pages).iter().count(),
        _ => 0,
    }) as u64
}

impl CopysetStore {
    /// Records what the MDS said.
    pub fn set_full_disk_role(&self, role: FullDiskRole) {
        self.room.lock().role = role;
    }

    fn promised_blocks(&self) -> u64 {
        let applied = self.state().applied_index();
        let promised = &mut self.room.lock().promised;
        promised.retain(|index, _| *index > applied);
        promised.values().sum()
    }

    /// This may block on a metadata read.
    fn adds_data(&self, command: &Command) -> bool {
        match command {
            Command::Write(header, _) => self.needs_space(&header.at),
            other => blocks_of(other) > 0,
        }
    }
}

impl RoomCheck for CopysetStore {
    fn takes_entries(
        &self,
        commands: &mut dyn Iterator<Item = (u64, &Bytes)>,
        committed: u64,
    ) -> bool {
        let process = &self.process;
        if process.space_state() == SpaceState::Available {
            return true;
        }
        // The heartbeat reports a disk that cannot be measured.
        let (Ok(space), Ok(room)) = (process.refresh_space(), process.pool.growth_blocks()) else {
            return true;
        };
        let applied = self.state().applied_index();
        let commands: Vec<_> = commands
            .filter(|(index, _)| *index > applied)
            .filter_map(|(index, bytes)| Some((index, Command::decode(bytes).ok()?)))
            .collect();
        let blocks = commands.iter().map(|(index, command)| (*index, blocks_of(command)));
        let promised: u64 = process.open_copysets().iter().map(|c| c.promised_blocks()).sum();
        let fits = promised + blocks.clone().map(|(_, count)| count).sum::<u64>() <= room;
        let is_needed = self.room.lock().role == FullDiskRole::Needed;
        let blocked = self.room.lock().blocked.filter(|(index, _)| *index == committed);
        let holds_up = blocked.is_some_and(|(_, since)| since.elapsed() >= NEEDED_AFTER);
        let full_since = self.room.lock().full_since;
        let leader_knows = full_since.is_some_and(|since| since.elapsed() >= LEADER_HEARS_WITHIN);
        let is_full = space == SpaceState::Full;
        let may_grow = |index: u64| match (is_needed, index > committed, is_full) {
            (false, ..) => fits && (holds_up || !is_full),
            (true, false, _) => fits,
            // No order comes for a disk that is only low, however small its reserve is.
            (true, true, false) => leader_knows || fits || holds_up,
            (true, true, true) => leader_knows || (fits && holds_up),
        };
        if commands.iter().any(|(index, command)| !may_grow(*index) && self.adds_data(command)) {
            if blocked.is_none() && commands.iter().any(|(index, _)| *index > committed) {
                self.room.lock().blocked = Some((committed, clock::now()));
            }
            return false;
        }
        self.room.lock().promised.extend(blocks);
        true
    }

    fn takes_snapshot(&self) -> bool {
        self.process.space_state() != SpaceState::Full
            || self.room.lock().role != FullDiskRole::Spared
    }
}
