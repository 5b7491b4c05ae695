//! [`DiskRoom`]: how full a disk is, and would be after a move. [`CopysetRoom`]: whether a copyset
//! continues without a replica on a full disk (`docs/internals/full-disks.md`).

/// Above this, a disk gives replicas to emptier ones even if it holds no more than its share.
pub(crate) const NEARLY_FULL_PERCENT: u64 = 85;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskRoom {
    /// The disk's size in bytes, which is never 0.
    pub capacity_bytes: u64,
    /// Bytes that can still be allocated.
    pub free_bytes: u64,
    /// Bytes of all replicas on it.
    pub data_bytes: u64,
}

impl DiskRoom {
    pub(crate) fn used_percent(self) -> u64 {
        self.capacity_bytes.saturating_sub(self.free_bytes).saturating_mul(100)
            / self.capacity_bytes
    }

    /// Whether more than 2 % of the disk would be free after adding `bytes`.
    pub(crate) fn can_take(self, bytes: u64) -> bool {
        self.free_bytes.saturating_sub(bytes) > self.capacity_bytes / 50
    }

    pub fn is_nearly_full(self) -> bool {
        self.used_percent() >= NEARLY_FULL_PERCENT
    }

    pub(crate) fn with(self, bytes: u64) -> Self {
        let free_bytes = self.free_bytes.saturating_sub(bytes);
        Self { free_bytes, data_bytes: self.data_bytes + bytes, ..self }
    }

    pub(crate) fn without(self, bytes: u64) -> Self {
        let data_bytes = self.data_bytes.saturating_sub(bytes);
        Self { free_bytes: self.free_bytes + bytes, data_bytes, ..self }
    }
}

/// The state of a replica and its disk. All flags are false for a disk that is down, whatever it
/// last reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaRoom {
    /// The replica keeps up with its leader, or has not yet reported to a new MDS leader.
    pub is_current: bool,
    /// The disk is low on space. This is also set for a full disk.
    pub is_low: bool,
    pub is_full: bool,
    /// It has lost its vote in a failover.
    pub is_stale: bool,
}

/// The members of a copyset.
#[derive(Debug, Clone)]
pub struct CopysetRoom(pub Vec<ReplicaRoom>);

impl CopysetRoom {
    /// Whether the other members should continue without this member when its disk is full. Members
    /// that are low on space themselves do not count if this member is current, because the little
    /// room that they have is not worth losing a replica.
    pub fn can_spare(&self, member: usize) -> bool {
        if self.0[member].is_stale {
            // A stale member that keeps up is about to get its vote back, so it is needed.
            return !self.0[member].is_current;
        }
        let stands_in = |(at, other): &(usize, &ReplicaRoom)| {
            *at != member && other.is_current && !(other.is_low && self.0[member].is_current)
        };
        2 * self.0.iter().enumerate().filter(stands_in).count() > self.0.len()
    }

    /// Whether writes of new data must wait, because a member that cannot be spared is full.
    pub fn is_full(&self) -> bool {
        self.0.iter().enumerate().any(|(at, member)| member.is_full && !self.can_spare(at))
    }

    /// Whether bulk writes, such as imports, must wait. One low disk is enough, because bulk work
    /// never justifies losing a replica.
    pub fn is_low(&self) -> bool {
        self.0.iter().any(|member| member.is_low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_data_waits_only_for_a_full_replica_that_cannot_be_spared() {
        let dead = ReplicaRoom::default();
        let good = ReplicaRoom { is_current: true, ..dead };
        let low = ReplicaRoom { is_low: true, ..good };
        let full = ReplicaRoom { is_full: true, ..low };
        let behind = ReplicaRoom { is_current: false, ..full };
        for (members, spares_first, waits) in [
            (vec![full, good, good], true, false),
            (vec![full, full, good, good, good], true, false),
            (vec![behind, low, low], true, false),
            (vec![behind, full, good], true, true),
            (vec![full, low, good], false, true),
            (vec![full, full, good], false, true),
            (vec![behind, dead, good], false, true),
            (vec![full, good], false, true),
            (vec![ReplicaRoom { is_stale: true, ..behind }, good], true, false),
            (vec![full], false, true),
        ] {
            let room = CopysetRoom(members);
            assert_eq!((room.can_spare(0), room.is_full()), (spares_first, waits), "{room:?}");
        }
    }
}
