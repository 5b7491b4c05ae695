//! Each test breaks one thing in a healthy cluster of three hosts.

use super::*;
use ogee_mds_machine::cluster::events::Severity;
use ogee_mds_machine::placement::rows::FailoverRow;
use ogee_proto::mds::StopCheck;

fn daemon(addr: String) -> DaemonFacts {
    DaemonFacts { addr, presence: Presence::Reporting, is_steady: true, ..Default::default() }
}

fn member(n: u32) -> ReplicaRow {
    ReplicaRow { replica: ReplicaId(n.into()), chunkserver: ChunkserverId(n), created: true }
}

fn link_to(host: u32) -> BrokenLink {
    BrokenLink { addr: format!("h{host}:7100"), seconds: 5, ..Default::default() }
}

/// One copyset that chunkserver 1 leads, and one client with the volume vm1.
fn healthy() -> HealthFacts {
    let mut facts = HealthFacts::default();
    for n in 1..=3 {
        let replica = ReplicaFacts { has_quorum: true, ..Default::default() };
        let disk = DiskFacts {
            daemon: daemon(format!("h{n}:7100")),
            host: format!("h{n}"),
            zone: format!("z{n}"),
            replicas: [(member(n).replica, replica)].into(),
            ..Default::default()
        };
        facts.disks.insert(ChunkserverId(n), disk);
        facts.mds.nodes.insert(n, daemon(format!("h{n}:7000")));
    }
    facts.replica(1).followers = vec![ReplicaId(2), ReplicaId(3)];
    facts.mds.caught_up = [1, 2, 3].into();
    facts.mds.quorums = vec![[1, 2, 3].into()];
    facts.copysets.push(CopysetFacts {
        pool: "default".into(),
        wanted: 3,
        members: (1..=3).map(member).collect(),
        leader: ChunkserverId(1),
        ..Default::default()
    });
    facts.clients.push(ClientFacts {
        description: "hv".into(),
        presence: Presence::Reporting,
        is_steady: true,
        volumes: vec![7],
        ..Default::default()
    });
    facts.paths.insert(7, "vm1".into());
    facts
}

impl HealthFacts {
    fn disk(&mut self, n: u32) -> &mut DiskFacts {
        self.disks.get_mut(&ChunkserverId(n)).unwrap()
    }

    fn replica(&mut self, n: u32) -> &mut ReplicaFacts {
        self.disk(n).replicas.values_mut().next().unwrap()
    }

    fn silence(&mut self, n: u32) {
        self.disk(n).daemon.presence = Presence::Silent;
        self.disk(n).daemon.is_steady = false;
    }

    #[track_caller]
    fn assert_says(&self, severity: Severity, words: &str) {
        let problems = self.problems(&self.copyset_health());
        assert_eq!(worst_severity(&problems), severity, "{problems:?}");
        assert!(problems.iter().any(|problem| problem.text.contains(words)), "{problems:?}");
    }

    /// The chunkservers that may stop, one at a time.
    fn may_stop(&self) -> Vec<u32> {
        let may = |id: &&ChunkserverId| self.objections(&[**id].into(), &[].into()).is_empty();
        self.disks.keys().filter(may).map(|id| id.0).collect()
    }

    /// Whether the leader must leave, and its heirs.
    fn heirs(&self) -> (bool, Vec<u32>) {
        let led = self.succession(&self.copysets[0]).unwrap();
        (led.must_leave, led.heirs.iter().map(|heir| heir.chunkserver.0).collect())
    }
}

#[test]
fn a_healthy_cluster_has_no_problem_and_can_spare_any_host() {
    let facts = healthy();
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    assert_eq!(facts.may_stop(), [1, 2, 3]);
    assert_eq!(facts.heirs(), (false, vec![2, 3]));
}

#[test]
fn a_catch_up_shows_at_once_with_its_time_left() {
    let mut facts = healthy();
    facts.replica(3).copy.left_bytes = 3 << 30;
    facts.replica(3).copy.left_seconds = 600;
    facts.assert_says(Severity::AtRisk, "3 is catching up: 0 B copied, 3 GiB left, about 10 min");
    assert_eq!(facts.may_stop(), [3]);
}

#[test]
fn a_shared_drive_is_reported_once_and_is_drained_only_when_all_its_chunkservers_are() {
    let mut facts = healthy();
    let spare = DiskFacts { replicas: [].into(), is_out: true, ..facts.disk(3).clone() };
    facts.disks.insert(ChunkserverId(4), spare);
    for n in [3, 4] {
        facts.disk(n).record.bad_pages.count = 100;
    }
    let of_disks = |facts: &HealthFacts| {
        let mut found = vec![];
        facts.check_drives(&mut found);
        Vec::from_iter(found.iter().map(|problem| problem.kind))
    };
    assert_eq!(of_disks(&facts), [ProblemKind::DiskFailing, ProblemKind::DiskDrained]);
    facts.drives = crate::drives::SharedDrives::new([3, 4].map(|n| (ChunkserverId(n), Some("a"))));
    assert_eq!(of_disks(&facts), [ProblemKind::DiskFailing]);
    facts.disk(3).is_out = true;
    facts.copysets.clear();
    assert_eq!(of_disks(&facts), [ProblemKind::DiskDrained]);
}

#[test]
fn many_bad_sectors_are_a_problem_and_a_few_are_not() {
    let mut facts = healthy();
    facts.disk(2).record.bad_pages.count = 3;
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    facts.disk(2).record.bad_pages.count = 300;
    facts.assert_says(Severity::AtRisk, "chunkserver 2 on h2: 300 pages had read errors");
    facts.disk(1).record.bad_pages.count = 300;
    assert_eq!(facts.heirs(), (true, vec![3]));
}

#[test]
fn a_silent_disk_is_named_with_its_cause_and_may_be_pulled_only_when_it_is_drained() {
    use ogee_proto::mds::{DiskFault, DiskFaultKind, Drive};
    let mut facts = healthy();
    facts.silence(3);
    let record = &mut facts.disk(3).record;
    record.location.data_dir = "/srv/disk1".into();
    let drive = Drive { device: "/dev/sdb".into(), serial: "ZA1".into(), ..Default::default() };
    record.location.drives = vec![drive];
    let kinds = |facts: &HealthFacts| {
        Vec::from_iter(facts.problems(&facts.copyset_health()).iter().map(|p| p.kind.as_str()))
    };
    for (kind, problem) in [
        (DiskFaultKind::Stopped, "chunkserver-silent"),
        (DiskFaultKind::Refused, "chunkserver-failed"),
        (DiskFaultKind::Hung, "disk-hung"),
        (DiskFaultKind::Missing, "disk-missing"),
        (DiskFaultKind::IoErrors, "disk-failed"),
    ] {
        facts.disk(3).record.fault = Some(DiskFault { kind: kind.into(), text: "why".into() });
        assert_eq!(kinds(&facts), [problem]);
    }
    facts.disk(3).is_out = true;
    facts.assert_says(Severity::AtRisk, "3 on h3:/srv/disk1, drive /dev/sdb serial ZA1: why");
    facts.copysets[0].members.pop();
    assert!(kinds(&facts).contains(&"disk-drained"));
    facts.unreadable.waiting.push(Default::default());
    assert!(!kinds(&facts).contains(&"disk-drained"), "it may have those pages");
}

#[test]
fn a_worn_drive_is_drained_only_when_it_has_said_that_it_keeps_no_replica() {
    use ogee_proto::mds::{Drive, DriveHealth};
    let mut facts = healthy();
    let smart = Some(DriveHealth { wear_percent: Some(95), ..Default::default() });
    facts.disk(3).record.location.drives = vec![Drive { smart, ..Default::default() }];
    facts.disk(3).is_out = true;
    facts.copysets[0].members.pop();
    for (presence, keeps_replicas, kind) in [
        (Presence::Reporting, true, "disk-worn"),
        (Presence::Awaited, false, "disk-worn"),
        (Presence::Reporting, false, "disk-drained"),
    ] {
        facts.disk(3).daemon.presence = presence;
        facts.disk(3).keeps_replicas = keeps_replicas;
        let mut found = vec![];
        facts.check_drives(&mut found);
        assert_eq!(found[0].kind.as_str(), kind);
    }
}

#[test]
fn a_disk_is_irreplaceable_if_the_others_cannot_rebuild_its_replica() {
    let irreplaceable =
        |facts: &HealthFacts| facts.check_erase(ChunkserverId(3), 1).irreplaceable_copysets;
    let mut facts = healthy();
    facts.silence(3);
    assert_eq!(irreplaceable(&facts), 0);
    assert!(!facts.check_erase(ChunkserverId(3), 1).objection.is_empty(), "it is still a member");
    facts.silence(2);
    assert_eq!(irreplaceable(&facts), 1, "one of three is no majority");

    facts.copysets[0].members.remove(1);
    facts.copysets[0].wanted = 2;
    assert_eq!(irreplaceable(&facts), 0, "one of two has all acknowledged writes");
    let sole = Some(member(3).replica);
    facts.copysets[0].failover = Some(FailoverRow { sole, term: 1024, since_unix_ms: 0 });
    assert_eq!(irreplaceable(&facts), 1, "unless the other has continued alone");

    facts.copysets[0] = CopysetFacts { wanted: 1, members: vec![member(3)], ..Default::default() };
    assert_eq!(irreplaceable(&facts), 1);
    facts.disk(3).is_lost = true;
    assert_eq!(facts.check_erase(ChunkserverId(3), 1), Default::default());
}

#[test]
fn a_hung_leader_hands_over_even_to_disks_that_flap() {
    use ogee_proto::mds::{DiskFault, DiskFaultKind};
    let mut facts = healthy();
    (1..=3).for_each(|n| facts.disk(n).is_flapping = true);
    assert!(facts.heirs().1.is_empty());
    let hung = DiskFault { kind: DiskFaultKind::Hung.into(), text: String::new() };
    facts.disk(1).record.fault = Some(hung.clone());
    facts.disk(2).record.fault = Some(hung);
    assert_eq!(facts.heirs(), (true, vec![3]));
}

#[test]
fn a_slow_or_partly_hung_leader_hands_over_even_while_a_replica_is_down() {
    let mut facts = healthy();
    facts.disk(1).record.fault = Some(Default::default());
    assert_eq!(facts.may_stop(), [1]);
    facts.silence(3);
    assert_eq!(facts.heirs(), (true, vec![2]));
    facts.disk(1).record.fault = None;
    assert!(facts.heirs().1.is_empty());
    facts.disk(1).slow = Some("50 ms".into());
    assert_eq!(facts.heirs(), (true, vec![2]));
}

#[test]
fn advice_names_a_volume_only_by_a_real_path() {
    let mut facts = healthy();
    facts.clients[0].waiting = vec![WaitingIo { volume: 7, seconds: 9, is_moving: true }];
    facts.assert_says(Severity::AtRisk, "(ogee volume why vm1)");
    facts.paths.insert(7, "the move of vm1".into());
    facts.assert_says(Severity::AtRisk, "(ogee volume why VOLUME)");
}

#[test]
fn a_client_that_waits_outweighs_healthy_daemons() {
    let mut facts = healthy();
    facts.clients[0].waiting = vec![WaitingIo { volume: 7, seconds: 9, is_moving: true }];
    facts.assert_says(Severity::AtRisk, "IO of vm1 is slow and has queued for 9 s");
    facts.clients[0].waiting[0].is_moving = false;
    facts.assert_says(Severity::Stalled, "IO of vm1 has waited for 9 s");
    facts.outdated_by = Some(ChunkserverId(1));
    facts.assert_says(Severity::Stalled, "ogee admin mds recover");
}

#[test]
fn a_client_that_says_nothing_is_not_known_to_be_well() {
    let mut facts = healthy();
    facts.clients[0].presence = Presence::Awaited;
    facts.assert_says(Severity::AtRisk, "1 report has not reached");
    facts.clients[0].presence = Presence::Silent;
    facts.assert_says(Severity::AtRisk, "of vm1 does not report");
}

#[test]
fn a_clients_broken_link_is_named_but_moves_no_leader() {
    let mut facts = healthy();
    facts.clients[0].broken_links = vec![link_to(1)];
    facts.assert_says(Severity::AtRisk, "cannot reach chunkserver 1 on h1 at h1:7100");
    assert_eq!(facts.heirs(), healthy().heirs());
    assert_eq!(facts.may_stop(), [1, 2, 3]);
    facts.clients[0].broken_links.push(BrokenLink { passes_small_packets: true, ..link_to(2) });
    facts.assert_says(Severity::AtRisk, "small packets pass");
    assert_eq!(facts.may_stop(), [1, 2], "the third is its only relay");
}

#[test]
fn the_host_between_two_that_are_cut_apart_leads_and_must_not_stop() {
    let mut facts = healthy();
    facts.disk(2).daemon.broken_links = vec![link_to(1)];
    facts.assert_says(Severity::AtRisk, "chunkserver 2 on h2 cannot reach chunkserver 1");
    assert_eq!(facts.heirs(), (true, vec![3]));
    assert_eq!(facts.may_stop(), [1, 2]);
}

#[test]
fn a_low_disk_says_what_pauses_and_how_to_make_room() {
    let mut facts = healthy();
    facts.disk(2).is_low = true;
    facts.assert_says(Severity::Served, "flattens and lazy restores pause: chunkserver 2 on h2");
    facts.assert_says(Severity::Served, "ogee trash ls");
}

#[test]
fn one_full_disk_is_a_risk_and_two_are_a_stall() {
    let mut facts = healthy();
    facts.disk(2).is_full = true;
    facts.assert_says(Severity::AtRisk, "FULL, guest writes continue");
    assert_eq!(facts.may_stop(), [2]);
    assert_eq!(facts.heirs(), (false, vec![3]));
    facts.disk(3).is_full = true;
    facts.assert_says(Severity::Stalled, "FULL, writes of new data wait");
    assert!(facts.may_stop().is_empty());
}

#[test]
fn a_death_is_not_blamed_on_links() {
    let mut facts = healthy();
    facts.disk(1).daemon.broken_links = vec![BrokenLink { seconds: 3, ..link_to(2) }];
    facts.disk(2).daemon.silent = Duration::from_secs(3);
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    assert_eq!(facts.may_stop(), [2]);
}

#[test]
fn status_and_ok_to_stop_agree_about_a_replica_that_does_not_work() {
    let faults: [fn(&mut HealthFacts); 5] = [
        |facts| facts.replica(2).lag = Duration::from_secs(11),
        |facts| facts.replica(2).has_quorum = false,
        |facts| facts.disk(2).damaged = [ReplicaId(2)].into(),
        |facts| facts.disk(2).error = "EIO".into(),
        // A rebuild in place: the disk reports only the new replica.
        |facts| facts.disk(2).replicas = [(ReplicaId(9), facts.replica(3).clone())].into(),
    ];
    for fault in faults {
        let mut facts = healthy();
        fault(&mut facts);
        facts.assert_says(Severity::AtRisk, "1 of 1 copysets stop if they lose one more");
        assert_eq!(facts.may_stop(), [2]);
        assert_eq!(facts.heirs().1, [3]);
    }
}

#[test]
fn silence_towards_the_mds_is_no_stall_while_guests_may_run() {
    let mut facts = healthy();
    for n in 1..=3 {
        facts.silence(n);
        facts.assert_says(Severity::AtRisk, "down or cut off from the MDS");
    }
    assert!(facts.may_stop().is_empty());
    facts.clients[0].presence = Presence::Silent;
    facts.assert_says(Severity::AtRisk, "1 of 1 copysets do not report");
    facts.clients.clear();
    facts.assert_says(Severity::Stalled, "1 of 1 copysets have no leader");
}

#[test]
fn a_survivor_without_a_quorum_is_a_stall_even_before_a_guest_notices() {
    let mut facts = healthy();
    facts.silence(1);
    facts.silence(2);
    facts.replica(3).has_quorum = false;
    facts.assert_says(Severity::Stalled, "1 of 1 copysets have no leader");
}

#[test]
fn what_one_failure_would_stop_is_never_ok() {
    let mut facts = healthy();
    facts.disk(2).zone = "z1".into();
    facts.assert_says(Severity::AtRisk, "stop if zone z1 fails");
    facts.disk(2).host = "h1".into();
    facts.assert_says(Severity::AtRisk, "stop if host h1 fails");
    let mut facts = healthy();
    facts.copysets[0].wanted = 1;
    facts.copysets[0].members.truncate(1);
    facts.assert_says(Severity::AtRisk, "has 1 replica and survives no failure");
    assert_eq!(facts.may_stop(), [2, 3]);
}

/// Adds the pool `scratch`, whose only replica is on chunkserver 1.
fn with_scratch_pool() -> HealthFacts {
    let mut facts = healthy();
    let replica = ReplicaId(9);
    let serving = ReplicaFacts { has_quorum: true, ..Default::default() };
    facts.disk(1).replicas.insert(replica, serving);
    facts.copysets.push(CopysetFacts {
        pool: "scratch".into(),
        wanted: 1,
        members: vec![ReplicaRow { replica, ..member(1) }],
        leader: ChunkserverId(1),
        ..Default::default()
    });
    facts
}

/// The checks that refuse a stop of chunkserver 1 and MDS node 1.
fn failed_checks(facts: &HealthFacts, skip: &[StopCheck]) -> Vec<StopCheck> {
    let objections = facts.objections(&[ChunkserverId(1)].into(), &[1].into());
    verdict(objections, skip).failed().collect()
}

#[test]
fn a_pool_of_one_replica_counts_only_with_volumes_and_until_its_risk_is_accepted() {
    let mut facts = with_scratch_pool();
    facts.assert_says(Severity::AtRisk, "ogee pool set scratch --accept-risk");
    assert_eq!(failed_checks(&facts, &[]), [StopCheck::Redundancy]);
    assert_eq!(facts.storage_host("h1").leaders, 1, "the other leader cannot move");
    for (is_unused, is_risk_accepted) in [(true, false), (false, true)] {
        let mut facts = facts.clone();
        facts.copysets[1] =
            CopysetFacts { is_unused, is_risk_accepted, ..facts.copysets[1].clone() };
        assert_eq!(facts.problems(&facts.copyset_health()), []);
        let reply = verdict(facts.objections(&[ChunkserverId(1)].into(), &[].into()), &[]);
        assert_eq!((reply.objections.len(), reply.warnings.len()), (0, usize::from(!is_unused)));
    }

    facts.silence(1);
    facts.clients[0].broken_links = vec![link_to(1)];
    facts.assert_says(Severity::Stalled, "1 of 2 copysets have no leader");
    facts.copysets[1].is_unused = true;
    facts.assert_says(Severity::AtRisk, "down or cut off");
}

#[test]
fn skipping_one_check_leaves_the_others() {
    use StopCheck::{Clients, Mds, Redundancy, Replicas};
    let mut facts = with_scratch_pool();
    assert_eq!(failed_checks(&facts, &[Redundancy]), []);
    facts.disk(2).daemon.in_maintenance = true;
    assert_eq!(failed_checks(&facts, &[Redundancy]), [Replicas]);
    facts.mds.nodes.get_mut(&2).unwrap().in_maintenance = true;
    facts.clients[0].is_steady = false;
    assert_eq!(failed_checks(&facts, &[Redundancy, Replicas]), [Mds, Clients]);
}

#[test]
fn only_an_objection_that_cannot_pass_is_about_redundancy() {
    let mut one_node = healthy();
    one_node.mds.nodes.retain(|id, _| *id == 1);
    one_node.mds.quorums = vec![[1].into()];
    assert_eq!(failed_checks(&one_node, &[]), [StopCheck::Redundancy]);

    let mut growing = healthy();
    growing.copysets[0].members.truncate(1);
    assert_eq!(failed_checks(&growing, &[]), [StopCheck::Replicas]);

    let mut arbiter_down = two_hosts();
    arbiter_down.mds.nodes.get_mut(&3).unwrap().presence = Presence::Silent;
    assert_eq!(failed_checks(&arbiter_down, &[]), [StopCheck::Replicas, StopCheck::Mds]);
    let no_arbiter = HealthFacts { mds: one_node.mds, ..two_hosts() };
    assert_eq!(failed_checks(&no_arbiter, &[]), [StopCheck::Redundancy]);
}

/// Two storage hosts, and MDS node 3 as their arbiter.
fn two_hosts() -> HealthFacts {
    let mut facts = healthy();
    facts.copysets[0].wanted = 2;
    facts.copysets[0].members.pop();
    facts.disks.pop_last();
    for n in 1..=2 {
        facts.disk(n).daemon.addr = format!("10.0.0.{n}:7100");
        facts.mds.nodes.insert(n, daemon(format!("10.0.0.{n}:7000")));
    }
    facts
}

#[test]
fn a_shutdown_needs_stopped_guests_and_two_current_replicas() {
    let failed =
        |facts: &HealthFacts| Vec::from_iter(verdict(facts.objections_to_shutdown(), &[]).failed());
    let mut facts = two_hosts();
    assert_eq!(failed(&facts), [StopCheck::Clients]);
    facts.clients.clear();
    assert_eq!(failed(&facts), []);
    let sole = Some(ReplicaId(1));
    facts.copysets[0].failover = Some(FailoverRow { sole, term: 2048, since_unix_ms: 0 });
    assert_eq!(failed(&facts), [StopCheck::Replicas]);
}

#[test]
fn two_hosts_are_healthy_only_with_an_arbiter_on_a_third() {
    let may_stop = |facts: &HealthFacts, host: &str| {
        facts.objections_with_hosts([].into(), [].into(), &[host.into()]).is_empty()
    };
    let mut facts = two_hosts();
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    assert!(may_stop(&facts, "h1") && may_stop(&facts, "h2"));
    assert_ne!(facts.objections(&[1, 2].map(ChunkserverId).into(), &[].into()), []);

    facts.mds.nodes.get_mut(&3).unwrap().presence = Presence::Silent;
    facts.assert_says(Severity::AtRisk, "no arbiter: guests of pool default may wait");
    assert!(!may_stop(&facts, "h1") && !may_stop(&facts, "h2"));

    facts.mds.nodes.insert(3, daemon("10.0.0.1:7001".into()));
    facts.assert_says(Severity::AtRisk, "no arbiter");
    assert!(!may_stop(&facts, "h1") && may_stop(&facts, "h2"));
}

#[test]
fn a_host_that_has_just_died_is_not_named_as_the_only_copy() {
    let mut facts = two_hosts();
    facts.replica(2).has_quorum = false;
    let problems = facts.problems(&facts.copyset_health());
    assert!(!problems.is_empty() && problems.iter().all(|it| it.kind != ProblemKind::OneCopy));
}

#[test]
fn after_a_failover_status_begins_with_the_one_copy_and_its_host_must_stay() {
    let headline = |facts: &HealthFacts| facts.problems(&facts.copyset_health()).remove(0).text;
    let mut facts = two_hosts();
    facts.copysets[0].failover =
        Some(FailoverRow { sole: Some(ReplicaId(1)), term: 5, since_unix_ms: 0 });
    assert_eq!(facts.may_stop(), [2]);
    let mut other_is_down = facts.clone();
    other_is_down.silence(2);
    let text = headline(&other_is_down);
    assert!(text.contains("only one copy of 1 of its 1 copysets, on chunkserver 1"), "{text}");
    let problems = other_is_down.problems(&other_is_down.copyset_health());
    assert!(problems.iter().all(|problem| problem.kind != ProblemKind::CopysetsAtRisk));

    facts.silence(1);
    facts.replica(2).has_quorum = false;
    let text = headline(&facts);
    assert!(text.starts_with("the only current copy is on chunkserver 1"), "{text}");
}

#[test]
fn the_target_of_a_move_may_be_a_voter_already() {
    let mut facts = healthy();
    facts.disks.insert(
        ChunkserverId(4),
        DiskFacts { daemon: daemon("h4:7100".into()), ..Default::default() },
    );
    facts.replica(2).has_quorum = false;
    assert_eq!(facts.may_stop(), [2, 4]);
    facts.copysets[0].next_members = Some([1, 2, 4].map(member).into());
    assert!(facts.may_stop().is_empty());
    assert!(facts.heirs().1.is_empty());
}

#[test]
fn only_a_whole_and_steady_copyset_changes_its_leader() {
    let mut facts = healthy();
    facts.disk(1).is_out = true;
    facts.disk(2).slow = Some("50 ms".into());
    assert_eq!(facts.heirs(), (true, vec![3]));
    facts.disk(2).daemon.is_steady = false;
    assert!(facts.heirs().1.is_empty());
}

#[test]
fn the_mds_must_keep_a_majority_too() {
    let mut facts = healthy();
    let may_stop = |facts: &HealthFacts, nodes: &[u32]| {
        facts.objections(&[].into(), &nodes.iter().copied().collect()).is_empty()
    };
    assert!(may_stop(&facts, &[1]) && !may_stop(&facts, &[1, 2]));
    assert!(may_stop(&facts, &[1, 4]), "a learner does not vote");
    facts.mds.nodes.get_mut(&3).unwrap().silent = Duration::from_secs(3);
    assert!(may_stop(&facts, &[3]) && !may_stop(&facts, &[1]), "one has just died");
    facts.mds.nodes.get_mut(&3).unwrap().presence = Presence::Silent;
    facts.assert_says(Severity::AtRisk, "MDS node 3 at h3:7000 is down; if one more fails");
}

#[test]
fn a_guest_on_a_volume_with_lost_ranges_is_not_ok() {
    let mut facts = healthy();
    facts.volumes_with_losses = vec![7];
    facts.assert_says(Severity::AtRisk, "parts of vm1 are lost");
}

#[test]
fn a_wrong_clock_is_named() {
    let mut facts = healthy();
    facts.disk(2).daemon.clock_skew_ms = -60_000;
    facts.assert_says(Severity::Served, "the clock of chunkserver 2 on h2 is 60 s behind");
}

#[test]
fn the_leader_is_named_if_its_own_clock_is_the_wrong_one() {
    let mut facts = healthy();
    for n in 2..=3 {
        facts.disk(n).daemon.clock_skew_ms = 7_199_990;
        facts.mds.nodes.get_mut(&n).unwrap().clock_skew_ms = 7_199_980;
    }
    facts.assert_says(Severity::Served, "the clock of chunkserver 1 on h1 is 2 h behind");
    assert_eq!(facts.problems(&facts.copyset_health()).len(), 1);
}

#[test]
fn a_host_whose_certificates_are_refused_for_their_dates_is_not_called_down() {
    let mut facts = healthy();
    facts.silence(3);
    facts.replica(1).followers.pop();
    facts.mds.nodes.get_mut(&3).unwrap().presence = Presence::Silent;
    facts.disk(1).daemon.broken_links = vec![link_to(3)];
    facts.assert_says(Severity::AtRisk, "down or cut off");
    facts.disk(1).daemon.broken_links[0].clocks_differ = true;
    facts.assert_says(Severity::AtRisk, "cut off by a wrong clock: chunkserver 3 on h3");
    facts.assert_says(Severity::AtRisk, "the clock of chunkserver 3 on h3 is wrong");
    let problems = facts.problems(&facts.copyset_health());
    assert!(problems.iter().all(|problem| !problem.text.contains("down")), "{problems:?}");
}

#[test]
fn a_thousand_silent_clients_make_a_short_list_that_still_has_all_volumes() {
    let mut facts = healthy();
    facts.clients[0].presence = Presence::Silent;
    facts.clients = vec![facts.clients[0].clone(); 1000];
    let problems = facts.problems(&facts.copyset_health());
    assert_eq!(problems.len(), 9);
    assert_eq!(problems.iter().map(|problem| problem.volumes.len()).sum::<usize>(), 1000);
}

#[test]
fn every_kind_has_an_alert_rule() {
    use ProblemKind as K;
    let rules = include_str!("../../../../../packaging/prometheus/ogee.rules.yml");
    // What follows `unless` raises nothing.
    let condition = |rule: &'static str| rule.split("labels:").next()?.split("unless").next();
    let conditions: String = rules.split("- alert:").skip(1).filter_map(condition).collect();
    let matchers = conditions.split("kind=").skip(1).filter_map(|rest| rest.split('"').nth(1));
    let words = matchers.flat_map(|matcher| matcher.split('|'));
    let named: Vec<_> = words.map(|w| ogee_proto::mds::ProblemKind::parse(w).expect(w)).collect();
    let own_metric = |kind| match kind {
        K::CopysetsStopped | K::OnlyCopyDown => Some("ogee_mds_copysets_stopped"),
        K::CopysetsAtRisk | K::OneCopy => Some("ogee_mds_copysets_at_risk"),
        K::ReplicasStuck => Some("ogee_mds_replicas_stuck"),
        K::DiskFull | K::DiskFullDegraded => Some("ogee_mds_chunkservers_full"),
        K::DiskNearlyFull => Some("ogee_disk_free_bytes"),
        K::DiskSlow => Some("ogee_disk_slow"),
        K::ChunkserverSilent => Some("ogee_mds_chunkservers_up"),
        K::MdsAtRisk | K::MdsNodeSilent => Some("ogee_mds_nodes_down"),
        K::MetadataOutdated => Some("ogee_mds_outdated"),
        K::CertificateExpiring => Some("ogee_mds_certificate_left_seconds"),
        K::VolumesUncovered => Some("ogee_backup_volumes"),
        _ => None,
    };
    let has_rule = |kind: K| {
        named.contains(&kind.to_wire()) || own_metric(kind).is_some_and(|m| conditions.contains(m))
    };
    let without: Vec<_> = K::ALL.iter().filter(|kind| !has_rule(**kind)).collect();
    assert!(without.is_empty(), "no alert fires for {without:?}");
    assert_eq!(K::ALL.len(), ogee_proto::mds::ProblemKind::ALL.len(), "a kind has no metric");
}

#[test]
fn a_cluster_that_can_store_nothing_is_not_ok() {
    let mut facts = healthy();
    facts.copysets.clear();
    facts.assert_says(Severity::AtRisk, "has no pool");
    facts.disks.clear();
    facts.assert_says(Severity::AtRisk, "has no disk");
}

#[test]
fn a_drain_degrades_nothing() {
    let mut facts = healthy();
    facts.disk(2).is_out = true;
    assert_eq!(facts.copyset_health()[0].state, CopysetState::Ok);
}

#[test]
fn idle_clients_tell_dead_chunkservers_from_those_that_only_the_mds_misses() {
    let mut facts = healthy();
    for n in [1, 2] {
        assert!(facts.to_probe().is_empty());
        facts.silence(n);
        facts.disk(n).daemon.silent = Duration::from_secs(9);
    }
    facts.replica(3).has_quorum = false;
    facts.clients[0].reached = facts.to_probe();
    facts.assert_says(Severity::AtRisk, "1 of 1 copysets do not report");
    facts.silence(3);
    facts.clients[0].reached.clear();
    facts.clients[0].broken_links = vec![link_to(1), link_to(2)];
    facts.assert_says(Severity::Stalled, "1 of 1 copysets have no leader");
}

fn only_problem(facts: &HealthFacts) -> Problem {
    let [problem] = facts.problems(&facts.copyset_health()).try_into().unwrap();
    problem
}

#[test]
fn one_unreachable_host_is_one_problem() {
    let mut facts = healthy();
    facts.disk(1).daemon.broken_links = vec![link_to(2), link_to(3)];
    facts.disk(2).daemon.broken_links = vec![link_to(1)];
    facts.disk(3).daemon.broken_links = vec![link_to(1)];
    facts.clients[0].broken_links = vec![link_to(1)];
    let Problem { text, volumes, .. } = only_problem(&facts);
    assert!(text.contains("3 daemons or clients cannot reach chunkserver 1 on h1"), "{text}");
    assert_eq!(volumes, [7]);
}

#[test]
fn a_silent_chunkserver_is_told_from_a_silent_host() {
    let mut facts = healthy();
    facts.silence(3);
    facts.assert_says(Severity::AtRisk, "other chunkservers reach it");
    facts.replica(1).followers.pop();
    assert_eq!(facts.clue_to_silence("h3"), "");
    facts.mds.nodes.get_mut(&3).unwrap().presence = Presence::Silent;
    facts.assert_says(Severity::AtRisk, "no daemon on that host answers");
}

#[test]
fn an_identity_at_its_limit_is_named_once_and_puts_nothing_at_risk() {
    let mut facts = healthy();
    for n in [1, 2] {
        facts.disk(n).daemon.limited_identities = vec!["host:hv1".into()];
    }
    assert_eq!(only_problem(&facts).kind, ProblemKind::IdentityAtLimit);
    facts.assert_says(Severity::Served, "host:hv1 is at its limit");
}

fn loss_to(host: u32) -> LossyLink {
    LossyLink { host: format!("h{host}"), lost_out_permille: 100, ..Default::default() }
}

/// Hosts 2 and 3, and the client, report this about host 1.
fn with_loss(link: &LossyLink) -> HealthFacts {
    let mut facts = healthy();
    for n in [2, 3] {
        facts.disk(n).daemon.lossy_links = vec![link.clone()];
        facts.mds.nodes.get_mut(&n).unwrap().lossy_links = vec![link.clone()];
    }
    facts.clients[0].lossy_links = vec![link.clone()];
    facts
}

#[test]
fn a_host_that_loses_packets_is_named_and_leads_nothing() {
    let mut facts = with_loss(&loss_to(1));
    assert_eq!(only_problem(&facts).kind, ProblemKind::LinkLossy);
    facts.assert_says(Severity::AtRisk, "the link of h1 at h1 loses 10 % of the packets to it");
    assert_eq!(facts.behind_lossy_links(), [1]);
    assert_eq!(facts.heirs(), (true, vec![2, 3]));
    assert_eq!([1, 2, 3].map(|leader| facts.mds.better_leader(leader)), [Some(2), None, None]);
    facts.copysets[0].leader = ChunkserverId(2);
    assert_eq!(facts.heirs(), (false, vec![3]));
}

#[test]
fn a_leader_that_also_loses_heartbeats_hands_over_and_its_heir_stays() {
    let mut facts = with_loss(&loss_to(1));
    facts.disk(1).daemon.is_steady = false;
    assert_eq!(facts.heirs(), (true, vec![2, 3]));
    facts.copysets[0].leader = ChunkserverId(2);
    assert!(facts.heirs().1.is_empty());
}

#[test]
fn no_mix_of_faults_hands_the_lead_round_in_a_circle() {
    for mix in 0..1 << 15 {
        let mut facts = healthy();
        for n in 1..=3 {
            let has = |fault: u32| (mix >> (3 * fault + n - 1)) & 1 == 1;
            let disk = facts.disk(n);
            disk.slow = has(0).then(String::new);
            disk.daemon.in_maintenance = has(1);
            disk.daemon.is_steady = !has(2);
            disk.daemon.lossy_links.extend(has(3).then(|| loss_to(n % 3 + 1)));
            disk.daemon.broken_links.extend(has(4).then(|| link_to(n % 3 + 1)));
        }
        let led = [1, 2, 3].map(|leader| {
            facts.copysets[0].leader = ChunkserverId(leader);
            facts.heirs()
        });
        let heirs = |leader: &u32| &led[*leader as usize - 1].1;
        // The balancer may choose any heir. It must not undo a forced transfer.
        for (leader, (must_leave, first)) in (1..).zip(&led) {
            let second = || first.iter().flat_map(heirs);
            let returns = second().chain(second().flat_map(heirs)).any(|heir| *heir == leader);
            assert!(!(*must_leave && returns), "{mix:#o}: {led:?}");
        }
    }
}

#[test]
fn a_probe_that_a_lossy_link_has_dropped_is_no_wrong_mtu() {
    let mut facts = with_loss(&loss_to(1));
    facts.disk(1).daemon.broken_links =
        vec![BrokenLink { passes_small_packets: true, ..link_to(2) }];
    assert_eq!(only_problem(&facts).kind, ProblemKind::LinkLossy);
    facts.disk(1).daemon.broken_links[0].seconds = 60;
    facts.assert_says(Severity::AtRisk, "check the MTU");
}

#[test]
fn a_full_disk_is_still_named_when_its_replicas_have_left() {
    let mut facts = healthy();
    let full = DiskFacts { daemon: daemon("h1:7101".into()), is_full: true, ..Default::default() };
    facts.disks.insert(ChunkserverId(4), full);
    facts.assert_says(Severity::Served, "nearly full: chunkserver 4");
    facts.disk(4).is_out = true;
    assert_eq!(facts.problems(&facts.copyset_health()), []);
}

#[test]
fn a_full_link_moves_no_leader() {
    let facts = with_loss(&LossyLink { queue_micros: 20_000, ..loss_to(1) });
    facts.assert_says(Severity::Served, "the link of h1 at h1 is full");
    assert_eq!(facts.behind_lossy_links(), [1], "why must not blame its disk");
    assert_eq!((facts.heirs(), facts.mds.better_leader(1)), (healthy().heirs(), None));
}

#[test]
fn one_lossy_link_sends_leaders_to_the_third_host_and_loss_everywhere_moves_none() {
    let mut facts = healthy();
    facts.disk(1).daemon.lossy_links = vec![loss_to(2)];
    facts.assert_says(Severity::AtRisk, "the link between h1 at h1 and h2 at h2");
    assert_eq!(facts.heirs(), (true, vec![3]));
    facts.disk(3).daemon.lossy_links = vec![loss_to(1), loss_to(2)];
    assert_eq!(facts.heirs(), healthy().heirs());
}

#[test]
fn a_client_that_loses_packets_to_all_is_blamed_itself() {
    let mut facts = healthy();
    facts.clients[0].lossy_links = (1..=3).map(loss_to).collect();
    facts.assert_says(Severity::AtRisk, "of client \"hv\" loses 10 % of the packets from it");
    assert_eq!(facts.heirs(), healthy().heirs());
}

#[test]
fn a_refused_guest_is_a_problem() {
    let mut facts = healthy();
    facts.clients[0].refused = vec![7];
    facts.assert_says(Severity::AtRisk, "refuses the guest of vm1");
}

#[test]
fn nothing_may_stop_while_a_guest_waits_or_is_not_heard() {
    let mut facts = healthy();
    facts.clients[0].is_steady = false;
    assert!(facts.may_stop().is_empty());
    facts.clients[0].volumes.clear();
    assert_eq!(facts.may_stop(), [1, 2, 3], "it has detached and ended");
    facts.clients[0].waiting = vec![WaitingIo { volume: 7, seconds: 9, is_moving: false }];
    assert!(facts.may_stop().is_empty());
}

#[test]
fn a_silent_host_may_stop_only_if_the_others_can_serve() {
    let mut facts = healthy();
    facts.silence(3);
    facts.replica(1).followers.pop();
    assert_eq!(facts.may_stop(), [3]);
    facts.clients[0].broken_links = vec![link_to(1), link_to(2)];
    assert!(facts.may_stop().is_empty());
}

#[test]
fn a_new_copyset_stalls_nobody_before_its_first_election() {
    let mut facts = healthy();
    facts.copysets[0].is_new = true;
    (1..=3).for_each(|n| facts.replica(n).has_quorum = false);
    facts.assert_says(Severity::AtRisk, "still starting");
}

#[test]
fn a_starting_copyset_is_no_problem_unless_it_is_the_first_or_has_a_fault() {
    let mut facts = healthy();
    let members =
        (1..=3).map(|n| ReplicaRow { replica: ReplicaId(10 + u64::from(n)), ..member(n) });
    let added = CopysetFacts {
        members: members.collect(),
        is_new: true,
        is_starting: true,
        ..facts.copysets[0].clone()
    };
    facts.copysets.push(added);
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    assert!(facts.may_stop().is_empty(), "the checks before a stop make no exception");

    let mut first = facts.clone();
    first.copysets.remove(0);
    first.assert_says(Severity::AtRisk, "still starting");
    let mut damaged = facts.clone();
    damaged.disk(3).damaged.insert(ReplicaId(13));
    damaged.assert_says(Severity::AtRisk, "still starting");

    // After the election, one follower has not reported its quorum yet.
    facts.copysets[1].is_new = false;
    for n in 1..=3 {
        let report = ReplicaFacts { has_quorum: n < 3, ..Default::default() };
        facts.disk(n).replicas.insert(ReplicaId(10 + u64::from(n)), report);
    }
    assert_eq!(facts.problems(&facts.copyset_health()), []);
    facts.copysets[1].is_starting = false;
    facts.assert_says(Severity::AtRisk, "are behind or cut off");
}

#[test]
fn lost_disks_and_pools_without_copysets_are_named() {
    let mut facts = healthy();
    facts.pools_without_copysets = vec!["fast".into()];
    facts.assert_says(Severity::AtRisk, "pool fast has no copyset");
    facts.disk(2).is_lost = true;
    facts.assert_says(Severity::AtRisk, "declared lost and not replaced yet: chunkserver 2");
}

#[test]
fn the_mds_can_spare_only_nodes_that_no_link_depends_on() {
    let mut mds = healthy().mds;
    assert_eq!(mds.may_fail(), 1);
    let cut = BrokenLink { addr: "h1:7000".into(), ..link_to(1) };
    mds.nodes.get_mut(&2).unwrap().broken_links = vec![cut.clone()];
    assert_eq!(mds.may_fail(), 0);
    for n in [4, 5] {
        let broken_links = vec![cut.clone()];
        mds.nodes.insert(n, DaemonFacts { broken_links, ..daemon(format!("h{n}:7000")) });
        mds.quorums[0].insert(n);
    }
    assert_eq!(mds.may_fail(), 1, "four of five reach each other");
    mds.quorums.push([1].into());
    assert_eq!(mds.may_fail(), 0, "until the change is done, everything hangs on the first node");
}

#[test]
fn hosts_at_one_address_share_its_mds_nodes_except_in_a_dev_cluster() {
    for (ip, may_stop) in [("127.0.0.1", true), ("10.0.0.1", false)] {
        let mut facts = healthy();
        for n in 1..=3 {
            facts.disk(n).daemon.addr = format!("{ip}:710{n}");
            facts.mds.nodes.insert(n, daemon(format!("{ip}:700{n}")));
        }
        let objections = facts.objections_with_hosts([].into(), [].into(), &["h1".to_owned()]);
        assert_eq!(objections.is_empty(), may_stop, "{objections:?}");
    }
}
