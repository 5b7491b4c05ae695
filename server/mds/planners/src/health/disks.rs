//! The problems of disks: the cause, the drive, and what to do (`docs/guide/disks.md`).
//!
//! Invariant: only the problem `disk-drained` says that a drive may be pulled, and only when
//! all chunkservers of that drive are drained.

use super::problems::listed;
use super::{
    CopysetFacts, DiskFacts, HealthFacts, Presence, Problem, ProblemKind, ReplicaState, is_majority,
};
use crate::failing::DrainObstacle;
use ogee_common::id::ChunkserverId;
use ogee_common::size::ByteLen;
use ogee_mds_machine::chunkservers::rows::{BAD_PAGES_MAX, FAILURES_MAX};
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_proto::mds::{CheckEraseReply, DiskFaultKind};
use std::collections::{BTreeMap, BTreeSet};

/// A drive is worn when it has used this much of its rated endurance.
const WORN_PERCENT: u32 = 90;

impl DiskFacts {
    /// Whether the chunkserver has reported a fault, other than a clean stop, that keeps it from
    /// serving.
    pub fn has_cause(&self) -> bool {
        self.record.fault.is_some() && !self.was_stopped()
    }

    /// Whether the chunkserver's last process was stopped on request.
    pub fn was_stopped(&self) -> bool {
        self.record.fault_kind() == Some(DiskFaultKind::Stopped)
    }

    /// Whether the disk hangs, has failed, or is likely to fail.
    pub fn is_unhealthy(&self) -> bool {
        self.has_cause() || self.record.is_failing() || self.is_flapping
    }

    /// Describes the disk's worst known problem.
    pub fn trouble(&self) -> Option<String> {
        let damaged = self.damaged.len();
        let rebuilt = || format!("{damaged} damaged or missing replicas are being rebuilt");
        self.fault()
            .map(|(kind, text)| format!("{}: {text}", headline(kind)))
            .or_else(|| self.why_failing())
            .or_else(|| self.why_flapping())
            .or_else(|| (damaged > 0).then(rebuilt))
            .or_else(|| self.why_worn())
    }

    fn fault(&self) -> Option<(DiskFaultKind, &str)> {
        let reported = self.record.fault.as_ref().filter(|_| self.has_cause());
        let of_heartbeat = (DiskFaultKind::IoErrors, &self.error[..]);
        let of_heartbeat = (!self.error.is_empty()).then_some(of_heartbeat);
        reported.map(|fault| (fault.kind(), &fault.text[..])).or(of_heartbeat)
    }

    fn why_failing(&self) -> Option<String> {
        let row = &self.record;
        if row.bad_pages.count >= BAD_PAGES_MAX {
            Some(format!("{} pages had read errors or wrong checksums", row.bad_pages.count))
        } else if row.failures.count >= FAILURES_MAX {
            Some(format!("it has failed {} times, last: {}", row.failures.count, row.last_failure))
        } else {
            row.failed_drive().map(|drive| format!("SMART says that {} fails", drive.device))
        }
    }

    fn why_flapping(&self) -> Option<String> {
        let count = self.record.interruptions.count;
        let what = "its process has crashed or stood still, or its disk has hung";
        self.is_flapping.then(|| format!("{what}, {count} times"))
    }

    fn why_worn(&self) -> Option<String> {
        self.record.location.drives.iter().find_map(|drive| {
            let percent = drive.smart?.wear_percent.filter(|used| *used >= WORN_PERCENT)?;
            Some(format!("{} has used {percent} % of its rated writes", drive.device))
        })
    }

    /// Advice on replacing the disk, with the reason why it has not been drained yet.
    fn replacement(&self, id: u32) -> String {
        let outlook = match self.drain_obstacle {
            _ if self.is_out => "it is out; keep it until status says that it is drained; ".into(),
            Some(DrainObstacle::NoRoom) => "no other disk can take its replicas; ".into(),
            Some(DrainObstacle::MostDisksUnwell) => {
                "it is not drained, because most disks of its pool are unhealthy: look for a \
                 common cause; "
                    .into()
            }
            Some(DrainObstacle::OtherDrain(other)) => {
                format!("it is drained after chunkserver {}; ", other.0)
            }
            Some(DrainObstacle::Maintenance) => "it is drained after the maintenance; ".into(),
            None => String::new(),
        };
        format!("{outlook}to replace it, run on {}: ogee disk replace {id} DEVICE", self.host)
    }

    fn log(&self) -> String {
        match &self.record.location.unit[..] {
            "" => "read its log".into(),
            unit => format!("there: journalctl -u {unit}"),
        }
    }

    /// The chunkserver's worst problem, apart from space and speed. `others` are the other
    /// chunkservers of its drive, and `is_drained` says that the cluster no longer needs any
    /// chunkserver of that drive.
    fn health_problem(&self, id: u32, others: &[u32], is_drained: bool) -> Option<Problem> {
        let location = &self.record.location;
        let mut name = location.name(id, &self.host);
        if !location.drives.is_empty() {
            name += &format!(", drive {}", listed(&location.drives));
        }
        if !others.is_empty() {
            name += &format!(", shared with chunkserver {}", listed(others));
        }
        let problem = |kind: ProblemKind, what: &str, why: &str, next: &str| {
            Some(kind.about(id, format!("{what}: {name}: {why} ({next})")))
        };
        let undo = format!("if you have repaired another cause: ogee disk undrain {id}");
        let fault = self.fault();
        if is_drained {
            let of_drive = fault.filter(|(kind, _)| kind.is_of_drive());
            let why = self.why_failing().or_else(|| Some(of_drive?.1.to_owned()));
            let why = why.or_else(|| self.is_out_as_failing.then(|| "it was stuck".into()));
            let why = why.or_else(|| self.why_worn())?;
            let next = format!(
                "before you pull the drive, run on {}: ogee disk rm {id}, or with a new drive: ogee \
                 disk replace {id} DEVICE; {undo}",
                self.host
            );
            return problem(ProblemKind::DiskDrained, "a failed disk is drained", &why, &next);
        }
        let replace = self.replacement(id);
        if let Some((kind, why)) = fault {
            let (problem_kind, repair) = match kind {
                DiskFaultKind::Hung => (ProblemKind::DiskHung, "there: dmesg"),
                DiskFaultKind::IoErrors => (ProblemKind::DiskFailed, "there: dmesg"),
                DiskFaultKind::ReadOnly => {
                    let repair = "there: dmesg, check and mount it again, start its chunkserver";
                    (ProblemKind::DiskFailed, repair)
                }
                DiskFaultKind::Missing => {
                    (ProblemKind::DiskMissing, "mount it, and start its chunkserver")
                }
                // For the remaining kinds, the chunkserver's own error message already contains
                // advice.
                DiskFaultKind::Damaged => {
                    let next = format!("{}; {replace}", self.log());
                    return problem(ProblemKind::DiskFailed, headline(kind), why, &next);
                }
                _ => {
                    let what = headline(kind);
                    return problem(ProblemKind::ChunkserverFailed, what, why, &self.log());
                }
            };
            problem(problem_kind, headline(kind), why, &format!("{repair}; {replace}"))
        } else if let Some(why) = self.why_failing() {
            let can_undo = self.record.failed_drive().is_none();
            let next = if can_undo { format!("{replace}; {undo}") } else { replace };
            problem(ProblemKind::DiskFailing, "failing disk", &why, &next)
        } else if let Some(why) = self.why_flapping() {
            let next = format!("{}; once that is repaired: ogee disk undrain {id}", self.log());
            problem(ProblemKind::DiskFlapping, "flapping", &why, &next)
        } else {
            problem(ProblemKind::DiskWorn, "worn drive", &self.why_worn()?, &replace)
        }
    }

    /// Explains what is using the disk's space, as a phrase to append to its name.
    fn space_details(&self) -> String {
        let used = self.file_system;
        let others = format!("other files take {}", ByteLen(used.other_bytes));
        let details = [
            (used.other_bytes > 0, &others[..]),
            (used.lacks_inodes, "no inodes are left"),
            (used.is_ballast_spent, "its emergency space reserve (ballast) is used up"),
        ];
        let details: Vec<_> = details.into_iter().filter_map(|(is, s)| is.then_some(s)).collect();
        if details.is_empty() {
            String::new()
        } else {
            format!(", where {}", details.join(" and "))
        }
    }
}

const fn headline(kind: DiskFaultKind) -> &'static str {
    match kind {
        DiskFaultKind::IoErrors => "IO errors",
        DiskFaultKind::Hung => "hung disk",
        DiskFaultKind::ReadOnly => "read-only file system",
        DiskFaultKind::Missing => "not mounted, or wiped",
        DiskFaultKind::Damaged => "damaged files",
        DiskFaultKind::Full => "too full to run",
        DiskFaultKind::Refused => "refused by the MDS",
        DiskFaultKind::Stopped | DiskFaultKind::Other | DiskFaultKind::Unspecified => {
            "cannot serve"
        }
    }
}

impl HealthFacts {
    /// For example "chunkserver 5 on node2:/srv/disk1".
    pub fn disk_name(&self, id: ChunkserverId) -> String {
        match self.disks.get(&id) {
            Some(disk) => disk.record.location.name(id.0, &disk.host),
            None => format!("chunkserver {}", id.0),
        }
    }

    /// Whether some pages are unreadable on all replicas that respond, so that any other disk may
    /// hold their last good copy.
    fn lacks_pages(&self) -> bool {
        !self.unreadable.lost.is_empty() || !self.unreadable.waiting.is_empty()
    }

    /// Why a disk that is a member of no copyset may still hold the last good copy of a page.
    fn reason_to_keep(&self, disk: &DiskFacts) -> Option<&'static str> {
        let serves = disk.daemon.reports() && !disk.has_cause();
        if disk.daemon.presence == Presence::Awaited {
            Some("it has not reported to the new leader of the MDS yet")
        } else if serves && disk.keeps_replicas {
            Some("it holds orphans, or old replicas whose replacements are incomplete")
        } else if !serves && self.lacks_pages() {
            Some("it may have pages that are unreadable on all other disks")
        } else {
            None
        }
    }

    /// Whether the other members of a copyset can rebuild the replica on chunkserver `id`.
    fn can_rebuild_without(&self, copyset: &CopysetFacts, id: ChunkserverId) -> bool {
        let works = |member: &ReplicaRow| {
            let state = self.replica_state(copyset, member);
            member.chunkserver != id
                && matches!(state, ReplicaState::Current | ReplicaState::Stuck)
                && self
                    .disk_of(member)
                    .is_some_and(|disk| disk.daemon.reports() && !disk.has_cause())
        };
        let working = copyset.members.iter().filter(|member| works(member)).count();
        match copyset.sole() {
            Some(sole) => works(sole),
            None if copyset.can_fail_over() => working > 0,
            None => is_majority(working, copyset.members.len()),
        }
    }

    /// Whether the cluster needs the data of a chunkserver. `hosted` is the number of copysets that
    /// have a replica on it or are moving one there. A disk that was removed or declared lost is
    /// not needed, because the cluster does not use its data again.
    pub fn check_erase(&self, id: ChunkserverId, hosted: usize) -> CheckEraseReply {
        let Some(disk) = self.disks.get(&id).filter(|disk| !disk.is_lost) else {
            return CheckEraseReply::default();
        };
        let own = self.copysets.iter().filter(|c| c.members.iter().any(|m| m.chunkserver == id));
        let irreplaceable = own.filter(|copyset| !self.can_rebuild_without(copyset, id)).count();
        let objection = match (irreplaceable, hosted) {
            (0, 0) => self.reason_to_keep(disk).unwrap_or_default().to_owned(),
            (0, _) => format!("{hosted} copysets have a replica on it"),
            _ => format!("{irreplaceable} copysets cannot be rebuilt without it"),
        };
        CheckEraseReply {
            objection,
            irreplaceable_copysets: u32::try_from(irreplaceable).unwrap_or(u32::MAX),
            may_have_last_pages: self.lacks_pages(),
            is_provisional: self.disks.values().any(|d| d.daemon.presence == Presence::Awaited),
        }
    }

    /// The problems of the chunkservers of one drive, each kind once. `used` has the chunkservers
    /// that are members of a copyset.
    fn drive_problems(
        &self,
        ids: &[ChunkserverId],
        used: &BTreeSet<ChunkserverId>,
    ) -> Vec<Problem> {
        let all = ids.iter().filter_map(|id| Some((*id, self.disks.get(id)?)));
        let mut disks = Vec::from_iter(all.filter(|(_, disk)| !disk.is_lost));
        let is_drained = disks.iter().all(|(id, disk)| {
            disk.is_out && !used.contains(id) && self.reason_to_keep(disk).is_none()
        });
        // Put first the chunkservers that have a problem of their own. The others are out only
        // because they share the drive, and cannot supply a reason.
        disks.sort_by_key(|(_, disk)| disk.trouble().is_none());
        let mut found: Vec<Problem> = vec![];
        for (id, disk) in disks {
            let others = Vec::from_iter(ids.iter().filter(|other| **other != id).map(|it| it.0));
            let problem = disk.health_problem(id.0, &others, is_drained);
            let is_new = |new: &Problem| found.iter().all(|known| known.kind != new.kind);
            let problem = problem.filter(is_new);
            found.extend(problem);
        }
        found
    }

    /// Reports the problems of each unhealthy drive. Problems of space and speed are combined into
    /// one per kind and host.
    pub(super) fn check_drives(&self, found: &mut Vec<Problem>) {
        let members = self.copysets.iter().flat_map(|copyset| &copyset.members);
        let used: BTreeSet<ChunkserverId> = members.map(|member| member.chunkserver).collect();
        let waiting = self.copysets.iter().filter(|copyset| self.is_full(copyset));
        let blocking: BTreeSet<ChunkserverId> =
            waiting.flat_map(|copyset| &copyset.members).map(|member| member.chunkserver).collect();
        let mut by_host: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for (id, disk) in &self.disks {
            let drive = self.drives.of(*id);
            if drive[0] == *id {
                found.extend(self.drive_problems(&drive, &used));
            }
            if disk.is_lost && used.contains(id) {
                let text = format!(
                    "declared lost and not replaced yet: {} (run on {}: ogee disk replace {} DEVICE)",
                    self.disk_name(*id),
                    disk.host,
                    id.0
                );
                found.push(ProblemKind::DiskLost.about(id.0, text));
            }
            let mut add = |applies: bool, kind, what, details: &dyn Fn() -> String, next| {
                // Report a nearly full disk even if it holds no replica, because the lack of room
                // may be the reason for that.
                if applies && (used.contains(id) || kind == ProblemKind::DiskNearlyFull) {
                    let names = by_host.entry((kind, &disk.host, what, next)).or_default();
                    names.push(self.disk_name(*id) + &details());
                }
            };
            let space = || disk.space_details();
            let next = "run ogee disk add DEVICE there, move away files that are not Ogee's, or delete volumes or snapshots with --now";
            let (kind, what) = match blocking.contains(id) {
                true => (ProblemKind::DiskFull, "FULL, writes of new data wait"),
                false => (
                    ProblemKind::DiskFullDegraded,
                    "FULL, guest writes continue on other replicas, but imports and restores fail",
                ),
            };
            add(disk.is_full, kind, what, &space, next);
            let next = "run ogee disk add DEVICE there, move away files that are not Ogee's, or see what the trash holds: ogee trash ls";
            let what = "low on space, imports and restores fail, flattens and lazy restores pause";
            add(disk.is_low && !disk.is_full, ProblemKind::DiskLow, what, &space, next);
            let is_tight = disk.is_nearly_full || disk.file_system.lacks_inodes;
            let is_tight = !disk.is_out && if disk.is_full { !used.contains(id) } else { is_tight };
            add(is_tight, ProblemKind::DiskNearlyFull, "nearly full", &space, next);
            let is_slow = disk.slow.is_some() && !disk.has_cause();
            let how = || format!(": {}", disk.slow.as_deref().unwrap_or_default());
            add(is_slow, ProblemKind::DiskSlow, "slower than peers", &how, "ogee disk ls --drives");
        }
        for ((kind, host, what, next), names) in by_host {
            found.push(kind.about(host, format!("{what}: {} ({next})", listed(names))));
        }
    }
}
