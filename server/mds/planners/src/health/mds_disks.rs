//! The file systems that hold the data folders of the MDS nodes. They are usually system disks,
//! which logs tend to fill on all hosts at about the same time.

use super::{HealthFacts, Problem, ProblemKind};
use ogee_common::size::ByteLen;
use ogee_proto::mds::MdsDisk;

/// A file system is low on space when less than a tenth of it is free. That threshold is clamped to
/// these bounds: below the minimum a node cannot allocate its ballast, and the maximum is plenty on
/// a disk of any size.
const LOW_BYTES_MIN: u64 = 64 << 20;
const LOW_BYTES_MAX: u64 = 2 << 30;
const LOW_INODES: u64 = 1000;

fn problem_of(node: u32, disk: &MdsDisk) -> Option<Problem> {
    let low_bytes = (disk.capacity_bytes / 10).clamp(LOW_BYTES_MIN, LOW_BYTES_MAX);
    let few_inodes = disk.free_inodes.filter(|free| *free < LOW_INODES);
    let (kind, state) = if disk.is_full {
        (ProblemKind::MdsDiskFull, "full")
    } else if disk.free_bytes < low_bytes || few_inodes.is_some() {
        (ProblemKind::MdsDiskLow, "nearly full")
    } else {
        return None;
    };
    let MdsDisk { host, folder, mount_point, .. } = disk;
    let [free, capacity, reserve] =
        [disk.free_bytes, disk.capacity_bytes, disk.reserve_bytes].map(ByteLen);
    let (inodes, option) = match few_inodes {
        Some(free) => (format!(" and {free} inodes"), "--inodes "),
        None => (String::new(), ""),
    };
    let text = format!(
        "the file system of MDS node {node} on {host} is {state}: {folder} has {free} of \
         {capacity}{inodes} free, and the node has a reserve of {reserve} (on {host}: du \
         {option}-xh -d 3 {mount_point} | sort -h)"
    );
    Some(kind.about(node, text))
}

impl HealthFacts {
    pub(super) fn check_mds_disks(&self, found: &mut Vec<Problem>) {
        found.extend(self.mds.disks.iter().filter_map(|(node, disk)| problem_of(*node, disk)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_size_of_the_file_system() {
        let kind = |capacity_mib: u64, free_mib: u64, free_inodes| {
            let [capacity_bytes, free_bytes] = [capacity_mib << 20, free_mib << 20];
            let disk = MdsDisk { capacity_bytes, free_bytes, free_inodes, ..MdsDisk::default() };
            problem_of(1, &disk).map(|problem| problem.kind)
        };
        for (capacity_mib, limit_mib) in [(400, 64), (10_000, 1000), (4_000_000, 2048)] {
            assert_eq!(kind(capacity_mib, limit_mib, None), None);
            assert_eq!(kind(capacity_mib, limit_mib - 1, None), Some(ProblemKind::MdsDiskLow));
        }
        assert_eq!(kind(10_000, 9000, Some(1000)), None);
        assert_eq!(kind(10_000, 9000, Some(999)), Some(ProblemKind::MdsDiskLow));
    }
}
