//! The MDS and scripted NVMe gateways, on virtual time.

use super::access_tests::{from, is_denied, storage_network, three_tenants};
use super::subjects::Subjects;
use super::tests::{rpc, service_on};
use crate::memory::client_registry::LifeSign;
use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_mds_machine::cluster::rows::MetadataVersion;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::layers::rows::TaskRow;
use ogee_mds_machine::test_machine::{GIB, TestMachine};
use ogee_network::net::Network;
use ogee_proto::MdsErrorKind;
use ogee_proto::grpc::services::NvmeService as _;
use ogee_proto::mds as m;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const HOST: &str = "nqn.host";

#[derive(Default)]
struct Gateway {
    report: m::NvmeGatewayReport,
    specs: BTreeMap<u64, m::NvmeExportSpec>,
    is_silent: bool,
    is_heard_elsewhere: bool,
    /// It reports, but applies no changes.
    is_stuck: bool,
    has_no_hosts: bool,
    /// Its first host is not connected.
    lacks_a_host: bool,
    is_attaching: bool,
    /// It has not yet attached the exports with a higher revision.
    attached_through: Option<u64>,
    /// Exports with a lower id have no connected host.
    first_with_hosts: u64,
    problem: &'static str,
}

fn report(n: u64) -> m::NvmeGatewayReport {
    m::NvmeGatewayReport {
        name: format!("g{n}"),
        addr: format!("10.0.0.{}:4420", n + 1),
        incarnation: 10 + n,
        client: 20 + n,
        is_complete: true,
        ..Default::default()
    }
}

impl Gateway {
    fn state(&self, spec: &m::NvmeExportSpec) -> m::NvmeExportState {
        let allowed = Vec::from_iter(spec.hosts.iter().map(|host| host.id));
        m::NvmeExportState {
            export: spec.id,
            holder: spec.holder,
            serving: if spec.holder == 0
                || self.is_attaching
                || self.attached_through.is_some_and(|last| spec.revision > last)
            {
                0
            } else {
                m::NvmeServing::Active.into()
            },
            size_bytes: spec.size_bytes,
            revision: spec.revision,
            connected: if self.has_no_hosts || spec.id < self.first_with_hosts {
                vec![]
            } else {
                allowed[usize::from(self.lacks_a_host)..].to_vec()
            },
            allowed,
            problem: self.problem.into(),
        }
    }

    async fn poll(&mut self, s: &Subjects) {
        s.takeovers
            .hear(self.is_heard_elsewhere.then_some(LifeSign::KeepAlive(self.report.client)));
        if self.is_silent {
            return;
        }
        self.report.sequence += 1;
        self.report.states = self.specs.values().map(|spec| self.state(spec)).collect();
        let changes = s.nvme_gateways.poll_nvme_exports(self.report.clone()).await.unwrap();
        if self.is_stuck {
            return;
        }
        self.report.revision = changes.revision;
        self.specs.retain(|id, _| changes.all.as_ref().is_none_or(|all| all.ids.contains(id)));
        for spec in changes.changed {
            let m::NvmeExportSpec { volume, holder, .. } = spec;
            let old = self.specs.insert(spec.id, spec).map_or(0, |old| old.holder);
            if holder != 0 && holder != old {
                let client = self.report.client;
                let r = m::AttachVolumeRequest { volume, holder, client, ..Default::default() };
                let r = m::AttachVolumeRequest { resume: true, ..r };
                s.attaches.attach_volume(None, r).await.unwrap();
            }
        }
    }

    fn restart(&mut self) {
        self.report.incarnation += 100;
        self.report.revision = 0;
        self.specs.clear();
    }
}

struct Rig {
    s: Arc<Subjects>,
    gateways: [Gateway; 2],
    /// Whether the copyset is up, and does its tasks.
    fences: bool,
}

fn named(path: &str) -> m::NvmeExportName {
    m::NvmeExportName { path: path.into(), ..Default::default() }
}

fn creation(path: &str) -> m::CreateNvmeExportRequest {
    let hosts = vec![m::NewNvmeHost { nqn: HOST.into(), chap: true }];
    m::CreateNvmeExportRequest { path: path.into(), hosts, ..Default::default() }
}

impl Rig {
    /// Exports `v0`, which has data and is owned by the first gateway, then `v1` and so on.
    async fn new(exports: usize) -> Self {
        let mut b = TestMachine::with_pool(1);
        (0..exports).for_each(|n| drop(b.create(&format!("v{n}"), GIB).unwrap()));
        let epoch = b.attach("v0", 1);
        b.allocate("v0", 0, 1).unwrap();
        b.run(Command::DetachVolume { volume: b.row("v0").0, epoch, unclean: false }).unwrap();
        let gateways = [0, 1].map(|n| Gateway { report: report(n), ..Default::default() });
        let mut rig = Self { s: service_on(b, Network::default()).0, gateways, fences: true };
        rig.pass(1).await;
        for n in 0..exports {
            rig.s.nvme_exports.create_nvme_export(None, creation(&format!("v{n}"))).await.unwrap();
        }
        rig.pass(5).await;
        assert!(rig.stat().await.serving);
        rig
    }

    async fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            for gateway in &mut self.gateways {
                gateway.poll(&self.s).await;
            }
            for id in (1..=3).filter(|_| self.fences) {
                self.s.live.heard(ChunkserverId(id), Default::default());
            }
            self.s.nvme_owners.tend().await.unwrap();
            for (task, _) in self.s.core.rows::<TaskRow>().unwrap() {
                let done = Vec::from_iter(self.fences.then_some((task, CopysetId(1))));
                self.s.core.propose(Command::TasksDone { done }).await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn stat(&self) -> m::NvmeExport {
        self.s.nvme_exports.stat_nvme_export(named("v0")).await.unwrap()
    }

    async fn owner_after(&mut self, seconds: u32) -> Option<usize> {
        self.pass(seconds).await;
        self.stat().await.paths.iter().position(|path| path.owner)
    }

    /// Whether no export changes in that time.
    async fn is_calm_for(&mut self, seconds: u32) -> bool {
        let before = self.s.core.shared.nvme();
        self.pass(seconds).await;
        before == self.s.core.shared.nvme()
    }

    async fn disallow(&mut self) -> bool {
        let exports = self.s.nvme_exports.clone();
        let disallow = vec![HOST.into()];
        let r = m::ChangeNvmeExportRequest {
            export: Some(named("v0")),
            disallow,
            ..Default::default()
        };
        tokio::join!(exports.change_nvme_export(None, r), self.pass(6)).0.is_ok()
    }

    async fn unexport(&mut self, force: bool) -> Result<(), MdsErrorKind> {
        let exports = self.s.nvme_exports.clone();
        let r = m::DeleteNvmeExportRequest { export: Some(named("v0")), force };
        let (done, ()) = tokio::join!(exports.delete_nvme_export(None, r), self.pass(6));
        done.map(drop).map_err(|error| error.kind())
    }

    fn problems(&self) -> Vec<&'static str> {
        self.s.health.health_facts().unwrap().nvme.iter().map(|it| it.kind.as_str()).collect()
    }

    async fn recover(&self) {
        ogee_test_network::use_memory_network();
        let seen = MetadataVersion { lead: 5, ..Default::default() };
        let outdated = Command::NoteOutdated { chunkserver: ChunkserverId(1), seen };
        self.s.core.propose(outdated).await.unwrap();
        let recovery = self.s.recovery.gather_recovery(Default::default()).await.unwrap().recovery;
        let finish = m::FinishRecoveryRequest { recovery, ..Default::default() };
        self.s.recovery.finish_recovery(finish).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_leaves_an_owner_that_cannot_serve_its_host_and_then_stays() {
    let faults: [fn(&mut Gateway); 4] = [
        |it| it.is_silent = true,
        |it| it.report.stopping = true,
        |it| it.problem = "no key",
        |it| it.has_no_hosts = true,
    ];
    for (fault, seconds) in faults.into_iter().zip([4, 1, 3, 5]) {
        let mut rig = Rig::new(1).await;
        fault(&mut rig.gateways[0]);
        assert_eq!(rig.owner_after(seconds - 1).await, Some(0));
        assert_eq!(rig.owner_after(1).await, Some(1));
        assert!(rig.is_calm_for(400).await);
    }
}

/// The first fault is the stall of seed 1693 in the simulation's `nvme` profile.
#[tokio::test(start_paused = true)]
async fn an_export_returns_to_a_gateway_that_has_just_recovered_if_a_host_waits() {
    let faults: [fn(&mut Gateway); 3] =
        [|it| it.has_no_hosts = true, |it| it.lacks_a_host = true, |it| it.problem = "cut off"];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut rig = Rig::new(1).await;
        let mut r = m::CreateNvmeExportRequest { shared: true, exist_ok: true, ..creation("v0") };
        r.hosts[0].nqn = "nqn.other".into();
        rig.s.nvme_exports.create_nvme_export(None, r).await.unwrap();
        rig.gateways[0].problem = "cut off";
        assert_eq!(rig.owner_after(4).await, Some(1));

        fault(&mut rig.gateways[1]);
        assert!(rig.is_calm_for(6).await, "the first gateway still reports its problem");
        rig.gateways[0].problem = "";
        assert_eq!(rig.owner_after(5).await, Some(0), "fault {number}");
        assert!(rig.is_calm_for(60).await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_an_owner_that_was_slow_to_attach_gets_more_time() {
    let mut rig = Rig::new(1).await;
    rig.gateways.iter_mut().for_each(|gateway| gateway.is_attaching = true);
    assert_eq!(rig.owner_after(16).await, Some(1));
    assert!(rig.is_calm_for(40).await);
    assert_eq!(rig.owner_after(10).await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn neither_a_new_leader_nor_a_frozen_one_moves_an_export() {
    for is_new in [true, false] {
        let mut rig = Rig::new(1).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        rig.s.nvme_owners.nvme_reports.enter(Term(1 + u64::from(is_new)));
        rig.gateways[0].is_silent = true;
        assert!(rig.is_calm_for(if is_new { 9 } else { 3 }).await);
        assert!(rig.problems().is_empty());
        assert_eq!(rig.owner_after(2).await, Some(1), "unless the owner is really dead");
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_without_the_mds_keeps_a_host_that_has_no_other_path() {
    let mut rig = Rig::new(1).await;
    rig.gateways[1].has_no_hosts = true;
    rig.gateways[0].is_silent = true;
    rig.gateways[0].is_heard_elsewhere = true;
    assert!(rig.is_calm_for(30).await);
    assert_eq!(rig.problems(), ["nvme-path-down"]);
    rig.gateways[1].has_no_hosts = false;
    assert_eq!(rig.owner_after(1).await, Some(1));
    rig.gateways[1].is_silent = true;
    rig.pass(15).await;
    assert_eq!(rig.problems(), ["nvme-unserved", "nvme-path-down", "nvme-path-down"]);
    assert!(rig.s.health.health_facts().unwrap().clients.is_empty(), "nobody should detach it");
}

#[tokio::test(start_paused = true)]
async fn a_host_that_was_lost_with_the_owner_does_not_keep_the_disk_from_the_other() {
    let mut rig = Rig::new(1).await;
    let mut r = m::CreateNvmeExportRequest { shared: true, exist_ok: true, ..creation("v0") };
    r.hosts[0].nqn = "nqn.other".into();
    rig.s.nvme_exports.create_nvme_export(None, r).await.unwrap();
    rig.pass(2).await;
    rig.gateways[0].is_silent = true;
    rig.gateways[0].is_heard_elsewhere = true;
    rig.gateways[1].lacks_a_host = true;
    assert_eq!(rig.owner_after(20).await, Some(0));
    assert_eq!(rig.owner_after(20).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn an_owner_keeps_a_long_line_of_attaches_for_as_long_as_that_moves() {
    let mut rig = Rig::new(12).await;
    let owned = rig.gateways[0].specs.values().filter(|spec| spec.holder != 0);
    let line = Vec::from_iter(owned.map(|spec| spec.revision));
    for revision in &line[..4] {
        rig.gateways[0].attached_through = Some(*revision);
        assert!(rig.is_calm_for(10).await);
    }
    assert!(!rig.is_calm_for(10).await);
}

#[tokio::test(start_paused = true)]
async fn exports_with_hosts_move_first_and_stuck_attaches_only_slow_the_others() {
    let mut rig = Rig::new(300).await;
    let left = |rig: &Rig| {
        let owned = rig.gateways[0].specs.values().filter(|spec| spec.holder != 0);
        Vec::from_iter(owned.map(|spec| spec.id))
    };
    let last = *left(&rig).last().unwrap();
    rig.gateways.iter_mut().for_each(|gateway| gateway.first_with_hosts = last);
    rig.gateways[0].report.stopping = true;
    rig.gateways[1].is_attaching = true;
    rig.pass(2).await;
    assert!(left(&rig).len() > 100 && !left(&rig).contains(&last));
    rig.pass(20).await;
    assert!(left(&rig).is_empty());
}

#[tokio::test(start_paused = true)]
async fn fences_do_not_pile_up_while_a_copyset_is_down() {
    let mut rig = Rig::new(1).await;
    rig.fences = false;
    rig.gateways.iter_mut().for_each(|gateway| gateway.is_attaching = true);
    assert!(rig.is_calm_for(100).await);
}

#[tokio::test(start_paused = true)]
async fn a_choice_of_gateways_leaves_each_connected_host_a_path() {
    let mut rig = Rig::new(1).await;
    for has_no_hosts in [true, false] {
        rig.gateways[1].has_no_hosts = has_no_hosts;
        rig.pass(1).await;
        let export = Some(named("v0"));
        let r = m::ChangeNvmeExportRequest {
            export,
            gateways: vec!["g1".into()],
            ..Default::default()
        };
        assert_eq!(rig.s.nvme_exports.change_nvme_export(None, r).await.is_err(), has_no_hosts);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_does_not_shut_out_a_host_that_is_newer_than_the_copy() {
    let mut rig = Rig::new(1).await;
    rig.gateways[0].specs.get_mut(&1).unwrap().hosts[0].id = 99;
    rig.recover().await;
    rig.pass(12).await;
    assert_eq!(rig.gateways[0].specs[&1].hosts[0].id, 99);
    assert_eq!(rig.problems(), ["nvme-unserved"]);
}

#[tokio::test(start_paused = true)]
async fn exports_spread_again_once_a_gateway_has_long_been_back() {
    let mut rig = Rig::new(6).await;
    let owned = async |rig: &Rig| {
        let all = rig.s.nvme_gateways.list_nvme_gateways().await.unwrap().gateways;
        [all[0].owned, all[1].owned]
    };
    assert_eq!(owned(&rig).await, [3, 3]);
    rig.gateways[0].restart();
    rig.pass(290).await;
    assert_eq!(owned(&rig).await, [0, 6]);
    rig.fences = false;
    assert!(rig.is_calm_for(40).await, "a successor would wait for the copyset");
    rig.fences = true;
    rig.pass(40).await;
    assert_eq!(owned(&rig).await, [3, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_gateway_gets_a_new_holder_and_no_namesake_displaces_it() {
    let mut rig = Rig::new(1).await;
    let holder = rig.gateways[0].specs[&1].holder;
    rig.gateways[1].is_silent = true;
    rig.pass(5).await;
    rig.gateways[0].restart();
    rig.pass(1).await;
    assert_eq!(rig.gateways[0].specs[&1].holder, 0);
    rig.pass(1).await;
    assert!(![0, holder].contains(&rig.gateways[0].specs[&1].holder));
    for other in [report(0), m::NvmeGatewayReport { name: "g0".into(), ..report(7) }] {
        assert!(rig.s.nvme_gateways.poll_nvme_exports(other).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_is_removed_only_once_its_owner_has_drained_or_is_fenced() {
    let mut rig = Rig::new(1).await;
    rig.fences = false;
    assert!(rig.disallow().await, "an owner that works needs no fence");
    for is_silent in [true, false] {
        let mut rig = Rig::new(1).await;
        for gateway in &mut rig.gateways {
            gateway.is_stuck = true;
            gateway.is_silent = is_silent;
        }
        rig.fences = false;
        for _ in 0..3 {
            assert!(!rig.disallow().await);
        }
        rig.fences = true;
        assert!(rig.disallow().await);
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_ends_only_with_a_fence_and_its_name_never_returns() {
    let mut rig = Rig::new(1).await;
    let old = rig.stat().await;
    assert_eq!(rig.unexport(false).await, Err(MdsErrorKind::InUse));
    rig.fences = false;
    for _ in 0..2 {
        assert_eq!(rig.unexport(true).await, Err(MdsErrorKind::Unavailable));
    }
    let export = Some(m::NvmeExportName { id: old.id, ..Default::default() });
    let by_id = m::DeleteNvmeExportRequest { export, force: true };
    let error = rig.s.nvme_exports.delete_nvme_export(None, by_id).await.unwrap_err();
    assert_eq!(error.kind(), MdsErrorKind::Unavailable);
    rig.fences = true;
    assert_eq!(rig.unexport(true).await, Err(MdsErrorKind::NotFound));
    assert!(rig.gateways[0].specs.is_empty());
    let new = rig.s.nvme_exports.create_nvme_export(None, creation("v0")).await.unwrap();
    assert!(new.nqn != old.nqn && new.uuid != old.uuid);
    rig.gateways.iter_mut().for_each(|gateway| gateway.has_no_hosts = true);
    assert_eq!(rig.unexport(false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn nobody_outwaits_an_export_whose_gateways_are_dead() {
    let mut rig = Rig::new(1).await;
    rig.gateways.iter_mut().for_each(|gateway| gateway.is_silent = true);
    rig.pass(100).await;
    // The owner's daemon may also serve VMs, as the same client.
    let attach = m::AttachVolumeRequest { path: "v0".into(), client: 20, ..Default::default() };
    let take = m::TakeVolumeRequest { path: "v0".into(), ..Default::default() };
    let delete = m::DeleteVolumeRequest { path: "v0".into() };
    for error in [
        rig.s.attaches.attach_volume(None, attach).await.unwrap_err(),
        rig.s.takeovers.take_volume(None, take).await.unwrap_err(),
        rig.s.volumes.delete_volume(None, delete).await.unwrap_err(),
    ] {
        assert!(error.to_string().ends_with("ogee nvme rm v0"), "{error}");
    }
    assert_eq!(rig.unexport(false).await, Err(MdsErrorKind::InUse));
}

#[tokio::test(start_paused = true)]
async fn a_passive_gets_no_size_that_the_owner_does_not_have() {
    let mut rig = Rig::new(1).await;
    let size =
        async |rig: &Rig| rig.s.nvme_gateways.get_nvme_size(named("v0")).await.unwrap().size_bytes;
    assert_eq!(size(&rig).await, GIB);
    let extend = Command::ExtendVolume { path: "v0".into(), size_bytes: 2 * GIB };
    rig.s.core.propose(extend).await.unwrap();
    assert_eq!((size(&rig).await, rig.stat().await.serving), (0, false));
    rig.pass(2).await;
    assert_eq!((size(&rig).await, rig.stat().await.serving), (2 * GIB, true));
}

#[tokio::test(start_paused = true)]
async fn a_gateway_gets_pages_and_then_only_changes() {
    let mut rig = Rig::new(130).await;
    assert_eq!(rig.gateways[1].specs.len(), 130);
    let earlier = rig.gateways[1].report.clone();
    assert!(rig.disallow().await);
    let changes = rig.s.nvme_gateways.poll_nvme_exports(earlier).await.unwrap();
    assert_eq!(changes.changed.len(), 1);
    assert!(rig.stat().await.serving, "that late report has changed nothing");
}

#[tokio::test(start_paused = true)]
async fn the_last_path_of_a_host_must_not_stop() {
    let mut rig = Rig::new(1).await;
    let may_stop = |rig: &Rig| rig.s.nvme_owners.objection(|it| it.name == "g0").is_none();
    assert!(may_stop(&rig));
    rig.gateways[1].has_no_hosts = true;
    rig.pass(1).await;
    assert!(!may_stop(&rig));
}

#[tokio::test(start_paused = true)]
async fn a_recovered_export_keeps_the_hosts_that_its_owner_still_has() {
    for hosts in [1, 0] {
        let mut rig = Rig::new(1).await;
        let spec = rig.gateways[0].specs.get_mut(&1).unwrap();
        // As if a removal had come after the copy.
        spec.hosts.truncate(hosts);
        let holder = spec.holder;
        rig.recover().await;
        rig.pass(3).await;
        let now = rig.stat().await;
        assert_eq!((now.serving, now.hosts.len()), (true, hosts));
        assert_eq!(rig.gateways[0].specs[&1].holder, holder);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovered_export_without_a_witness_waits_for_the_operator() {
    let mut rig = Rig::new(1).await;
    rig.recover().await;
    // What the owner said before the recovery does not count.
    rig.s.nvme_owners.tend().await.unwrap();
    rig.gateways[0].restart();
    rig.pass(12).await;
    assert!(rig.gateways[0].specs.is_empty());
    assert_eq!(rig.problems(), ["nvme-unserved"]);
    let allow = creation("v0").hosts;
    let r = m::ChangeNvmeExportRequest { export: Some(named("v0")), allow, ..Default::default() };
    rig.s.nvme_exports.change_nvme_export(None, r).await.unwrap();
    rig.pass(3).await;
    assert!(rig.stat().await.serving);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_learns_nothing_of_other_exports_and_pushes_no_disk_onto_a_host() {
    let (subjects, _) = service_on(three_tenants(), storage_network());
    let s = rpc(&subjects);
    let poll = async |who, n| s.poll_nvme_exports(from(who, report(n))).await;
    let discoverable = async |who, n| {
        let specs = poll(who, n).await.unwrap().into_inner().changed;
        assert!(!format!("{specs:?}").contains("DHHC"));
        Vec::from_iter(specs.iter().map(|spec| spec.hosts[0].discoverable))
    };
    let tenant = "operator:x@own";
    poll("host:a@*", 0).await.unwrap();
    poll("host:b@own", 1).await.unwrap();
    s.create_nvme_export(from(tenant, creation("own/v"))).await.unwrap();
    s.create_nvme_export(from("admin:x", creation("foreign/v"))).await.unwrap();
    assert_eq!(discoverable("host:a@*", 0).await, [false, true]);
    assert_eq!(discoverable("host:b@own", 1).await, [true]);
    assert!(poll("host:b@own", 0).await.is_err(), "it poses as the cluster's gateway");
    assert!(poll("host:g0@own", 0).await.is_err(), "even with that name");
    let secrets = async |who, id| {
        let export = Some(m::NvmeExportName { id, ..Default::default() });
        s.get_nvme_secrets(from(who, m::GetNvmeSecretsRequest { export, host: HOST.into() })).await
    };
    assert!(secrets(tenant, 1).await.unwrap().get_ref().controller.starts_with("DHHC-1:"));
    assert!(is_denied(&secrets(tenant, 2).await) && is_denied(&secrets("viewer:x", 1).await));
    let listed = s.list_nvme_exports(from(tenant, Default::default())).await.unwrap();
    assert_eq!(listed.get_ref().exports.len(), 1);
    assert!(!format!("{:?}", subjects.core.shared.nvme()).contains("DHHC"));
}
