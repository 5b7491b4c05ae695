//! Decides where a VM should run, and which host restarts it. `docs/internals/vms.md` explains why
//! a VM never runs twice; that does not depend on the choices made here.

use ogee_common::id::VolumeId;
use ogee_mds_machine::vms::rows::{
    RestartAttempt, VmDestination, VmPhase, VmPlacement, VmRestartRow,
};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A VM that crashes its host would crash the next one too, so it gets only so many attempts.
pub const ATTEMPTS_PER_HOUR: usize = 3;
const HOUR_MS: u64 = 3_600_000;
/// A host that has failed to start a VM waits this long, so that a brief fault does not use up all
/// attempts.
const RETRY_MS: u64 = 30_000;

/// What a host says about one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    Absent,
    /// Its guest has these disks attached for writing.
    Running {
        disks: Vec<VolumeId>,
        memory_bytes: u64,
        /// Whether they are being migrated to a host daemon that is still alive.
        is_migrating: bool,
    },
    /// It has a QEMU to which the guest is migrating.
    Destination,
    /// It has a QEMU that does not hold its disks, such as a guest that has lost its lease.
    Bystander,
    Failed {
        attempt: u64,
        failure: String,
    },
}

/// A host whose monitor is reporting.
#[derive(Debug, Clone, Default)]
pub struct HostFacts {
    /// Without the memory of the VMs that the host has been told to start.
    pub free_memory_bytes: u64,
    pub is_drained: bool,
    /// For each VM that the host has examined: the bytes of memory in its definition, or why the
    /// host could not run it.
    pub examined: BTreeMap<VolumeId, Result<u64, String>>,
}

impl HostFacts {
    /// Why the host cannot take a VM now, whose last guest had `memory_bytes`.
    pub fn obstacle(&self, vm: VolumeId, memory_bytes: u64) -> Option<&str> {
        match self.examined.get(&vm) {
            _ if self.is_drained => Some("it is drained"),
            None => Some("it has not examined the VM, or the state volume is not assigned to it"),
            Some(Err(text)) => Some(text),
            _ if self.free_memory_bytes < self.memory_of(vm, memory_bytes) => {
                Some("it has too little free memory")
            }
            _ => None,
        }
    }

    /// Subtracts the memory of a VM that the host is going to start.
    pub fn reserve(&mut self, vm: VolumeId, memory_bytes: u64) {
        let needed = self.memory_of(vm, memory_bytes);
        self.free_memory_bytes = self.free_memory_bytes.saturating_sub(needed);
    }

    /// The memory that a restart of the VM needs: the larger of its definition's and its last
    /// guest's. A restart boots from the definition, which may have been enlarged since that guest
    /// booted. The guest's size still counts, because the host may have read the definition before
    /// that guest booted.
    fn memory_of(&self, vm: VolumeId, memory_bytes: u64) -> u64 {
        match self.examined.get(&vm) {
            Some(Ok(defined)) => memory_bytes.max(*defined),
            _ => memory_bytes,
        }
    }
}

pub type Hosts = BTreeMap<String, HostFacts>;

/// The row after `host`, in its boot `boot`, has reported on the VM.
pub fn observe(row: &VmRestartRow, host: &str, boot: &str, seen: Observation) -> VmRestartRow {
    let mut row = row.clone();
    if let Observation::Running { disks, memory_bytes, is_migrating } = seen {
        row.destination.take_if(|to| to.host == host || !is_migrating);
        let (host, boot) = (host.to_owned(), boot.to_owned());
        row.placement =
            Some(VmPlacement { host, boot, phase: VmPhase::Running, disks, memory_bytes });
        return row;
    }
    if seen == Observation::Destination && row.placement.is_some() {
        row.destination = Some(VmDestination { host: host.to_owned(), boot: boot.to_owned() });
    } else if seen == Observation::Absent {
        // Forget the destination only if it has not rebooted. After a reboot, the guest may have
        // arrived there and died with the host, and must then be restarted.
        row.destination.take_if(|to| to.host == host && to.boot == boot);
    }
    let Some(placement) = row.placement.as_mut().filter(|it| it.host == host) else { return row };
    let failure =
        match (placement.phase, seen) {
            (VmPhase::Starting { .. }, _) if placement.boot != boot => {
                Some("the host has rebooted".to_owned())
            }
            (VmPhase::Starting { attempt }, Observation::Failed { attempt: failed, failure })
                if failed == attempt =>
            {
                Some(failure)
            }
            (VmPhase::Running, _) if placement.boot != boot => None,
            (VmPhase::Running, Observation::Failed { .. }) => None,
            (VmPhase::Running, Observation::Absent) => {
                // The guest has migrated or was shut down. In the second case, a destination will soon
                // report it as absent too.
                let moved = row.destination.take().map(|VmDestination { host, boot }| {
                    VmPlacement { host, boot, ..placement.clone() }
                });
                return VmRestartRow { placement: moved, ..row };
            }
            _ => return row,
        };
    placement.phase = VmPhase::Lost;
    if let Some(attempt) = row.attempts.last_mut().filter(|_| failure.is_some()) {
        attempt.failure = failure;
    }
    row
}

/// The attempts that count against the limit. One that seems to lie far in the future does not,
/// because the clock has been set back since.
pub fn recent_attempts(row: &VmRestartRow, now_unix_ms: u64) -> Vec<&RestartAttempt> {
    row.attempts.iter().filter(|it| it.unix_ms.abs_diff(now_unix_ms) < HOUR_MS).collect()
}

/// The host that should restart a VM, or the reason why none should. Hosts that have not tried
/// recently come first, and among them the one with the most free memory.
pub fn choose<'h>(
    vm: VolumeId,
    row: &VmRestartRow,
    hosts: &'h Hosts,
    now_unix_ms: u64,
) -> Result<&'h str, String> {
    let recent = recent_attempts(row, now_unix_ms);
    if recent.len() >= ATTEMPTS_PER_HOUR {
        let last = recent.iter().rev().find_map(|it| Some((&it.host, it.failure.as_ref()?)));
        let why = last.map(|(host, why)| format!("; on {host}: {why}")).unwrap_or_default();
        return Err(format!("it has had {ATTEMPTS_PER_HOUR} restarts within an hour{why}"));
    }
    let memory_bytes = row.placement.as_ref().map_or(0, |it| it.memory_bytes);
    let able = hosts.iter().filter(|(_, host)| host.obstacle(vm, memory_bytes).is_none());
    let just_failed = |name: &str| {
        let is_fresh =
            |it: &&&RestartAttempt| it.host == name && it.unix_ms.abs_diff(now_unix_ms) < RETRY_MS;
        recent.iter().filter(is_fresh).find_map(|it| it.failure.as_ref())
    };
    let waiting = able.clone().find_map(|(name, _)| {
        Some(format!("{name} will try again shortly, after: {}", just_failed(name)?))
    });
    let best = able.filter(|(name, _)| just_failed(name).is_none()).min_by_key(|(name, host)| {
        (recent.iter().filter(|it| it.host == **name).count(), Reverse(host.free_memory_bytes))
    });
    let why_not = || waiting.unwrap_or_else(|| no_host(vm, memory_bytes, hosts));
    best.map(|(name, _)| name.as_str()).ok_or_else(why_not)
}

fn no_host(vm: VolumeId, memory_bytes: u64, hosts: &Hosts) -> String {
    const HOSTS_NAMED: usize = 3;
    let reasons = hosts
        .iter()
        .take(HOSTS_NAMED)
        .filter_map(|(name, host)| Some(format!("{name}: {}", host.obstacle(vm, memory_bytes)?)));
    match Vec::from_iter(reasons).join("; ") {
        none if none.is_empty() => "no other host runs ogee-vm".to_owned(),
        reasons => format!("no host can take it ({reasons})"),
    }
}

/// The row after `host` has been told to start the VM.
pub fn grant(
    row: &VmRestartRow,
    host: &str,
    boot: &str,
    attempt: u64,
    unix_ms: u64,
) -> VmRestartRow {
    let mut attempts = Vec::from_iter(recent_attempts(row, unix_ms).into_iter().cloned());
    attempts.push(RestartAttempt { host: host.to_owned(), unix_ms, failure: None });
    let placement = row.placement.clone().map(|old| VmPlacement {
        host: host.to_owned(),
        boot: boot.to_owned(),
        phase: VmPhase::Starting { attempt },
        ..old
    });
    VmRestartRow { placement, destination: None, attempts }
}

/// The VMs that would not be restarted if their host died now, each with the reason. The VMs of one
/// host are placed in the order of their ids, as a real failover would place them.
pub fn unprotected(
    vms: &BTreeMap<VolumeId, VmRestartRow>,
    hosts: &Hosts,
    now_unix_ms: u64,
) -> BTreeMap<VolumeId, String> {
    let mut found = BTreeMap::new();
    for dead in hosts.keys() {
        let mut others = None;
        for (vm, row) in vms {
            let runs_there = |it: &&VmPlacement| it.host == *dead && it.phase == VmPhase::Running;
            let Some(placement) = row.placement.as_ref().filter(runs_there) else { continue };
            let others: &mut Hosts = others.get_or_insert_with(|| {
                let alive = hosts.iter().filter(|(name, _)| *name != dead);
                alive.map(|(name, host)| (name.clone(), host.clone())).collect()
            });
            match choose(*vm, row, others, now_unix_ms).map(str::to_owned) {
                Ok(name) => others.entry(name).or_default().reserve(*vm, placement.memory_bytes),
                Err(why) => drop(found.insert(*vm, why)),
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const VM: VolumeId = VolumeId(1);
    const NOW: u64 = 10 * HOUR_MS;

    fn running_on(host: &str) -> VmRestartRow {
        observe(&VmRestartRow::default(), host, "boot", running(false))
    }

    fn running(is_migrating: bool) -> Observation {
        Observation::Running { disks: vec![VolumeId(9)], memory_bytes: 4, is_migrating }
    }

    fn hosts(free: &[(&str, u64)]) -> Hosts {
        let examined = BTreeMap::from([1, 2].map(|vm| (VolumeId(vm), Ok(1))));
        let host = |free_memory_bytes| HostFacts {
            free_memory_bytes,
            is_drained: false,
            examined: examined.clone(),
        };
        free.iter().map(|(name, free)| ((*name).to_owned(), host(*free))).collect()
    }

    fn phase(row: &VmRestartRow) -> Option<VmPhase> {
        row.placement.as_ref().map(|it| it.phase)
    }

    fn failed(attempt: u64) -> Observation {
        Observation::Failed { attempt, failure: "no bridge".to_owned() }
    }

    #[test]
    fn a_vm_that_disappears_was_shut_down_unless_its_host_has_rebooted() {
        let row = running_on("a");
        assert_eq!(phase(&observe(&row, "a", "boot", Observation::Absent)), None);
        assert_eq!(phase(&observe(&row, "a", "next", Observation::Absent)), Some(VmPhase::Lost));
        assert_eq!(phase(&observe(&row, "a", "boot", failed(0))), Some(VmPhase::Lost));
        assert_eq!(observe(&row, "a", "boot", Observation::Bystander), row);
        assert_eq!(observe(&row, "b", "boot", Observation::Absent), row);
        assert_eq!(observe(&row, "b", "boot", failed(0)), row);
    }

    #[test]
    fn a_guest_that_leaves_its_source_is_at_the_destination_unless_the_migration_has_failed() {
        let migrating = observe(&running_on("a"), "b", "boot", Observation::Destination);
        let after_source_is_empty = |host, boot, seen| {
            observe(&observe(&migrating, host, boot, seen), "a", "boot", Observation::Absent)
        };
        assert_eq!(after_source_is_empty("a", "boot", running(true)), running_on("b"));
        assert_eq!(after_source_is_empty("b", "boot", running(false)), running_on("b"));
        assert_eq!(after_source_is_empty("b", "next", Observation::Absent), running_on("b"));
        let off = VmRestartRow::default();
        assert_eq!(after_source_is_empty("a", "boot", running(false)), off);
        assert_eq!(after_source_is_empty("b", "boot", Observation::Absent), off);
    }

    #[test]
    fn only_the_failure_of_the_present_attempt_ends_it() {
        let row = grant(&running_on("a"), "b", "boot", 7, NOW);
        assert_eq!(observe(&row, "b", "boot", Observation::Absent), row);
        assert_eq!(observe(&row, "b", "boot", failed(6)), row);
        let after = observe(&row, "b", "boot", failed(7));
        assert_eq!(phase(&after), Some(VmPhase::Lost));
        assert_eq!(after.attempts[0].failure.as_deref(), Some("no bridge"));
        assert_eq!(phase(&observe(&row, "b", "next", Observation::Absent)), Some(VmPhase::Lost));
    }

    #[test]
    fn attempts_go_to_different_hosts_and_stop_at_the_limit() {
        let hosts = hosts(&[("b", 5), ("c", 9), ("small", 3)]);
        let mut row = running_on("a");
        for (expected, pause) in [("c", 0), ("b", 0), ("c", RETRY_MS)] {
            assert_eq!(choose(VM, &row, &hosts, NOW).is_ok(), pause == 0);
            assert_eq!(choose(VM, &row, &hosts, NOW + pause), Ok(expected));
            row = observe(&grant(&row, expected, "boot", 1, NOW), expected, "boot", failed(1));
        }
        assert!(choose(VM, &row, &hosts, NOW).unwrap_err().contains("on c: no bridge"));
        assert_eq!(choose(VM, &row, &hosts, NOW + HOUR_MS), Ok("c"));
        assert_eq!(choose(VM, &row, &hosts, NOW - HOUR_MS), Ok("c"), "the clock was set back");
    }

    #[test]
    fn a_host_must_have_examined_the_vm_and_must_not_be_drained() {
        let row = running_on("a");
        let mut hosts = hosts(&[("b", 9), ("c", 9), ("d", 9)]);
        hosts.get_mut("b").unwrap().is_drained = true;
        hosts.get_mut("c").unwrap().examined.clear();
        assert_eq!(choose(VM, &row, &hosts, NOW), Ok("d"));
        hosts.get_mut("d").unwrap().examined.insert(VM, Err("no bridge".to_owned()));
        assert!(choose(VM, &row, &hosts, NOW).unwrap_err().contains("d: no bridge"));
    }

    #[test]
    fn a_vm_needs_the_memory_of_its_definition_if_that_has_grown() {
        let row = running_on("a");
        let mut hosts = hosts(&[("b", 9)]);
        assert_eq!(choose(VM, &row, &hosts, NOW), Ok("b"));
        hosts.get_mut("b").unwrap().examined.insert(VM, Ok(10));
        assert!(choose(VM, &row, &hosts, NOW).unwrap_err().contains("too little free memory"));
    }

    #[test]
    fn the_vms_of_one_host_must_fit_elsewhere_together() {
        let together = BTreeMap::from([(VM, running_on("a")), (VolumeId(2), running_on("a"))]);
        let tight = hosts(&[("a", 100), ("b", 100), ("c", 0)]);
        assert!(unprotected(&together, &tight, NOW).is_empty());
        let tight = hosts(&[("a", 100), ("b", 0), ("c", 7)]);
        assert_eq!(Vec::from_iter(unprotected(&together, &tight, NOW).keys()), [&VolumeId(2)]);
        let apart = BTreeMap::from([(VM, running_on("a")), (VolumeId(2), running_on("b"))]);
        let tight = hosts(&[("a", 0), ("b", 0), ("c", 7)]);
        assert!(unprotected(&apart, &tight, NOW).is_empty());
    }
}
