//! Decides which entries a follower accepts when its disk is nearly full
//! (`docs/internals/full-disks.md`).
//!
//! Invariants:
//!
//! - Entries that add no data are never refused.
//!
//! - A replica that its copyset can do without does not use the disk's reserve.
//!
//! - An entry is accepted without enough blocks to apply it only if it could not commit otherwise
//!   and the leader has stopped accepting new data. Refusing it would block all later deletions.

use super::copyset_store::CopysetStore;
use super::pages::PageSet;
use super::process::SpaceState;
use super::write::partial_pages;
use bytes::Bytes;
use ogee_common::checksum::PAGE;
use ogee_proto::data::Command;
use ogee_raft::api::RoomCheck;
use std::collections::BTreeMap;

/// What a replica does while its disk is full. The MDS decides.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FullDiskRole {
    /// The copyset can do without this replica, so it refuses new data and falls behind.
    #[default]
    Spared,
    /// Like `Spared`, but the replica still accepts a Raft snapshot, because installing it will not
    /// increase its size on disk.
    Fitting,
    /// The copyset needs this replica, so it accepts new data for as long as that fits into the
    /// reserve.
    Needed,
}

#[derive(Debug, Default)]
pub(super) struct FollowerRoom {
    role: FullDiskRole,
    /// For each accepted log entry that is not applied yet, by index: the most data blocks that
    /// applying it may take.
    promised: BTreeMap<u64, u64>,
    /// The last index of the latest append request if its data did not fit, otherwise 0. Until that
    /// entry is applied, the measured free space does not show that the disk is full.
    overdrawn_until: u64,
}

/// The most blocks that a command's data takes.
fn blocks_of(command: &Command) -> u64 {
    (match command {
        Command::Write(header, _) => header.crcs.len(),
        Command::Zero(header) => partial_pages(&header.at).count(),
        Command::CopyUp(_, data) => data.len().div_ceil(PAGE),
        Command::Flatten(header) => PageSet::decode(&header.pages).iter().count(),
        _ => 0,
    }) as u64
}

impl CopysetStore {
    /// Sets the role that the MDS has assigned to this replica.
    pub fn set_full_disk_role(&self, role: FullDiskRole) {
        self.room.lock().role = role;
    }

    fn promised_blocks(&self) -> u64 {
        let applied = self.state().applied_index();
        let promised = &mut self.room.lock().promised;
        promised.retain(|index, _| *index > applied);
        promised.values().sum()
    }

    /// Whether applying a command may take more disk space. This may block on a metadata read.
    fn adds_data(&self, command: &Command) -> bool {
        match command {
            Command::Write(header, _) => self.needs_space(&header.at),
            Command::Zero(header) => self.zero_needs_space(&header.at),
            other => blocks_of(other) > 0,
        }
    }
}

impl RoomCheck for CopysetStore {
    fn takes_entries(
        &self,
        commands: &mut dyn Iterator<Item = (u64, &Bytes)>,
        committed: u64,
        is_needed: bool,
    ) -> bool {
        let process = &self.process;
        if process.space_state() == SpaceState::Available {
            return true;
        }
        // Accept the entries if the free space cannot be measured. The heartbeat reports that
        // failure.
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
        let last = commands.last().map_or(0, |(index, _)| *index);
        self.room.lock().overdrawn_until = if fits { 0 } else { last };
        let may_use_reserve = is_needed || self.room.lock().role == FullDiskRole::Needed;
        let has_room = fits && (space != SpaceState::Full || may_use_reserve);
        let may_grow = |index: u64| has_room || (is_needed && index > committed);
        if commands.iter().any(|(index, command)| !may_grow(*index) && self.adds_data(command)) {
            return false;
        }
        self.room.lock().promised.extend(blocks);
        true
    }

    fn is_full(&self) -> bool {
        match self.process.space_state() {
            SpaceState::Available => false,
            SpaceState::Low => {
                let applied = self.state().applied_index();
                applied < self.room.lock().overdrawn_until
            }
            SpaceState::Full => true,
        }
    }

    fn takes_snapshot(&self) -> bool {
        self.process.space_state() != SpaceState::Full
            || self.room.lock().role != FullDiskRole::Spared
    }
}
