//! What policies select, what status says about them, and the task queue at the size of a fleet.

use super::subjects::Subjects;
use super::tests::service_on;
use ogee_common::id::{PolicyId, ServiceTaskId, VolumeId};
use ogee_common::name::Labels;
use ogee_common::owner::{Owner, OwnerKind};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::policies::commands::PolicyCommand;
use ogee_mds_machine::policies::runs::NewRun;
use ogee_mds_machine::service_tasks::commands::ServiceTaskCommand;
use ogee_mds_machine::test_machine::{
    GIB, TestMachine, backup_of, create_policy, open, policy, set_tenant,
};
use ogee_mds_machine::tx::ROWS_DECODED;
use ogee_mds_machine::volumes::namespace::VolumeSelector;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, PolicySpec, TaskEnd, TaskKind, VolumeFilter};
use std::sync::Arc;

struct Site(Arc<Subjects>);

fn gold() -> Labels {
    [("tier".to_owned(), "gold".to_owned())].into()
}

fn filtered(name: &str, change: impl FnOnce(&mut VolumeFilter)) -> PolicySpec {
    let mut spec = policy(name);
    change(spec.filter.get_or_insert_default());
    spec
}

impl Site {
    /// `acme`, `beta` and `core` are tenants. Volumes with "vm" in their paths belong to one VM,
    /// and those with "gold" have that label. All policies are due.
    async fn new(
        paths: impl IntoIterator<Item: ToString>,
        policies: impl IntoIterator<Item = PolicySpec>,
    ) -> Self {
        let mut bench = TestMachine::with_pool(1);
        for name in ["acme", "beta", "core"] {
            let tenant = set_tenant(name, [None; 3]);
            bench.run(Command::Access(tenant)).unwrap();
        }
        let paths = Vec::from_iter(paths.into_iter().map(|path| path.to_string()));
        for path in paths.clone() {
            bench.create(&path, GIB).unwrap();
            if path.contains("vm") {
                let to = Some(Owner { kind: OwnerKind::Vm, id: "7".into(), name: "web".into() });
                bench.run(Command::HandOverVolume { path, to, only_if_free: false }).unwrap();
            }
        }
        for spec in policies {
            bench.run(create_policy(spec)).unwrap();
        }
        let (subjects, _) = service_on(bench, Default::default());
        for path in paths.into_iter().filter(|path| path.contains("gold")) {
            let labels = m::SetLabelsRequest { path, set: gold(), ..Default::default() };
            subjects.volumes.set_labels(None, labels).await.unwrap();
        }
        Self(subjects)
    }

    async fn ask(&self, work: Work) -> u64 {
        let request = work.request("main".into(), vec![]);
        self.0.service_tasks.create_service_task(request).await.unwrap().id
    }

    async fn take(&self) -> Option<m::ServiceTask> {
        self.take_as(m::TakeServiceTaskRequest::default()).await
    }

    async fn take_as(&self, wish: m::TakeServiceTaskRequest) -> Option<m::ServiceTask> {
        let kinds = TaskKind::ALL.iter().map(|kind| (*kind).into()).collect();
        let repositories = vec!["main".into()];
        let request = m::TakeServiceTaskRequest { owner: 1, kinds, repositories, ..wish };
        self.0.service_tasks.take_service_task(request).await.unwrap().task
    }

    /// Takes a task, and ends it.
    async fn work(&self, end: TaskEnd) -> Option<Work> {
        let m::ServiceTask { id, owner, fence, work, .. } = self.take().await?;
        let holder = Some(m::TaskHolder { id, owner, fence });
        let request = m::EndServiceTaskRequest { holder, end: end.into(), result: String::new() };
        self.0.service_tasks.end_service_task(request).await.unwrap();
        Work::from_wire(work)
    }

    /// Runs what is due. Returns each task's policy and volumes, sorted.
    async fn runs(&self) -> Vec<String> {
        self.0.policies.begin_due_runs().await.unwrap();
        let mut done = vec![];
        while let Some(work) = self.work(TaskEnd::Done).await {
            done.extend(
                work.policy().map(|run| format!("{}: {}", run.name, work.sources().join("+"))),
            );
        }
        done.sort();
        done
    }

    async fn states(&self) -> Vec<&'static str> {
        let mut states = vec![];
        let mut next = Some(0);
        while let Some(after) = next {
            let request = m::ListProtectionRequest { after, limit: 2, ..Default::default() };
            let page = self.0.protection.list_protection(request).await.unwrap();
            states.extend(page.volumes.iter().map(|volume| volume.state().as_str()));
            next = page.next_after;
        }
        states
    }

    async fn problems(&self) -> Vec<String> {
        self.0.protection.take_inventory().await.unwrap();
        let all = self.0.health.cluster_status().await.unwrap().problems;
        let own = all.iter().filter(|problem| problem.text.contains("ogee policy"));
        own.map(|problem| format!("{}: {}", problem.severity(), problem.text)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn several_policies_apply_and_each_takes_a_vms_disks_together() {
    let paths = ["db/vm-a", "db/x/vm-gold", "db2/gold", "acme/vm", "acme/gold", "db/a.restoring"];
    let policies = [
        filtered("folder", |filter| filter.folders = vec!["db".into(), "db/x".into()]),
        filtered("acme/own", |filter| filter.labels = gold()),
        filtered("rest", |filter| filter.except_labels = gold()),
        PolicySpec { together: true, ..filtered("tenant", |filter| filter.tenant = "acme".into()) },
        PolicySpec { filter: None, volumes: vec![3], ..policy("one") },
        PolicySpec { paused: true, ..policy("paused") },
    ];
    let expected = [
        "acme/own: acme/gold",
        "folder: db/vm-a+db/x/vm-gold",
        "one: db2/gold",
        "rest: acme/vm",
        "rest: db/vm-a",
        "tenant: acme/vm+acme/gold",
    ];
    assert_eq!(Site::new(paths, policies).await.runs().await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_is_too_large_is_backed_up_in_parts_and_reported() {
    let site = Site::new(0..65, [PolicySpec { together: true, ..policy("p") }]).await;
    assert_eq!(site.runs().await.len(), 2);
    let [said] = &site.problems().await[..] else { panic!("expected one problem") };
    assert!(
        said.starts_with("at-risk: 1 policy is failing or late: p; p has failed with "),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn status_tells_what_is_not_protected() {
    let only = |name, id| PolicySpec { filter: None, volumes: vec![id], ..policy(name) };
    let mut snapshots = PolicySpec { repository: String::new(), ..only("snapshots", 4) };
    snapshots.keep_snapshots = snapshots.keep_backups.take();
    let own = filtered("acme/p", |filter| filter.except_labels = gold());
    let policies = [own, snapshots, PolicySpec { paused: true, ..only("off", 5) }];
    let site = Site::new(["acme/a", "acme/b", "acme/gold", "c", "d", "e"], policies).await;
    let note = m::NoteBackupRequest { volume: 1, ..Default::default() };
    site.0.protection.note_backup(note).await.unwrap();
    let others = ["excluded", "snapshots-only", "paused", "uncovered"];
    assert_eq!(site.states().await, [&["ok", "pending"][..], &others].concat());
    let uncovered =
        "served: 2 volumes have no active policy: d, e (ogee policy volumes --uncovered)";
    assert_eq!(site.problems().await, [uncovered]);

    let groups = vec![vec![VolumeId(1)], vec![VolumeId(2)]];
    let run = NewRun { timer: None, deadline_unix_ms: 1, groups, failure: None };
    let begin = PolicyCommand::BeginRun { policy: PolicyId(1), revision: 1, run };
    site.0.core.propose(Command::Policy(begin)).await.unwrap();
    let late = "served: 1 policy is failing or late: acme/p (ogee policy ls)";
    assert_eq!(site.problems().await, [late, uncovered]);
    site.work(TaskEnd::Failed).await;
    assert_eq!(site.states().await[..2], ["failed", "late"]);
    assert!(site.runs().await.contains(&"snapshots: c".to_owned()));
    assert_eq!(site.problems().await, [uncovered]);
}

#[tokio::test(start_paused = true)]
async fn a_task_costs_no_more_among_thousands_and_none_is_left_out() {
    let rows_for_a_task = async |site: &Site| {
        site.0.policies.begin_due_runs().await.unwrap();
        // The leader reads each new task once.
        site.work(TaskEnd::Done).await.unwrap();
        ROWS_DECODED.set(0);
        site.work(TaskEnd::Done).await.unwrap();
        ROWS_DECODED.get()
    };
    let of_size = async |volumes: u64| {
        let own = |id| PolicySpec { filter: None, volumes: vec![id], ..policy(&format!("p{id}")) };
        Site::new(0..volumes, [policy("all")].into_iter().chain((1..=volumes).map(own))).await
    };
    let large = of_size(1100).await;
    assert_eq!(rows_for_a_task(&large).await, rows_for_a_task(&of_size(30).await).await);

    let tasks = &large.0.service_tasks;
    let asked = tasks.create_service_task(backup_of("0").request("main".into(), vec![])).await;
    assert_eq!(
        large.work(TaskEnd::Done).await,
        Some(backup_of("0")),
        "it does not queue behind them"
    );
    while large.work(TaskEnd::Done).await.is_some() {}
    let id = asked.unwrap().id;
    tasks.stat_service_task(m::ServiceTaskRequest { id }).await.expect("nor do they displace it");

    let mut request = m::ListPoliciesRequest::default();
    let mut done = 0;
    loop {
        let page = large.0.policies.list_policies(request.clone()).await.unwrap();
        for policy in page.policies {
            done += policy.ended_run.unwrap().done;
            request.start_after = policy.spec.unwrap().name;
        }
        if !page.more {
            break;
        }
    }
    assert_eq!(done, 2 * 1100);
}

#[tokio::test(start_paused = true)]
async fn long_hydrations_leave_workers_for_backups() {
    let site = Site::new(0..5, [policy("p")]).await;
    for layer in 1..=5 {
        site.ask(Work::Hydrate(m::HydrateTask { layer, ..Default::default() })).await;
    }
    site.take().await.unwrap();
    site.0.policies.begin_due_runs().await.unwrap();
    for _ in 0..5 {
        assert_eq!(site.work(TaskEnd::Done).await.unwrap().kind(), TaskKind::Backup);
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_leaves_a_slot_to_another_and_together_they_leave_one() {
    let site = Site::new(["acme/a", "beta/a", "core/a", "a"], [policy("acme/p")]).await;
    site.0.policies.begin_due_runs().await.unwrap();
    site.take().await.unwrap();
    let nearly_full = m::TakeServiceTaskRequest { is_nearly_full: true, ..Default::default() };
    for (path, starts) in [("id:1", false), ("beta/a", true), ("core/a", false), ("a", true)] {
        let id = site.ask(backup_of(path)).await;
        let taken = site.take_as(nearly_full.clone()).await;
        assert_eq!(taken.map(|task| task.id), starts.then_some(id), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn tenants_take_turns_however_many_tasks_one_has_queued() {
    let policies = ["acme/p", "acme/q", "acme/r", "beta/p"].map(policy);
    let site = Site::new(["acme/a", "beta/a", "a"], policies).await;
    let expect = async |order: [&str; 4]| {
        for path in order {
            assert_eq!(site.work(TaskEnd::Failed).await.unwrap().sources(), [path]);
        }
    };
    site.0.policies.begin_due_runs().await.unwrap();
    expect(["acme/a", "beta/a", "acme/a", "acme/a"]).await;
    for path in [&["acme/a"; 300][..], &["beta/a"; 5], &["a"]].concat() {
        site.ask(backup_of(path)).await;
    }
    expect(["acme/a", "beta/a", "a", "acme/a"]).await;
    // While a long task of one runs, the free slot is the other's.
    site.take().await.unwrap();
    expect(["acme/a"; 4]).await;
}

#[tokio::test(start_paused = true)]
async fn tasks_that_were_taken_or_cancelled_under_another_leader_are_passed_over() {
    let site = Site::new(["a"], []).await;
    for _ in 1..=5 {
        site.ask(backup_of("a")).await;
    }
    site.take().await.unwrap();
    let take = ServiceTaskCommand::Take { task: ServiceTaskId(2), owner: 2, fence: 0 };
    let cancel = |id| ServiceTaskCommand::Cancel { task: ServiceTaskId(id) };
    for command in [take, cancel(3), cancel(4)] {
        site.0.core.propose(Command::ServiceTask(command)).await.unwrap();
    }
    assert_eq!(site.take().await.unwrap().id, 5);
    assert_eq!(site.take().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_hydrated_first_once_it_is_attached() {
    let site = Site::new(1..=4, []).await;
    for layer in 1..=4 {
        site.ask(Work::Hydrate(m::HydrateTask { layer, ..Default::default() })).await;
    }
    assert_eq!(site.take().await.unwrap().id, 1);
    site.0.core.propose(open(VolumeSelector::Path("4".into()), 7, None)).await.unwrap();
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    for expected in [Some(4), Some(2), Some(3), None] {
        assert_eq!(site.take().await.map(|task| task.id), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn no_name_hides_a_volume_from_status() {
    let site = Site::new(["a", "b.restoring"], [policy("p")]).await;
    let [path, new_path] = ["a", "a.restoring"].map(String::from);
    let rename = m::RenameVolumeRequest { path, new_path, create_parents: false };
    site.0.volumes.rename_volume(None, rename).await.expect_err("policies would skip it");
    assert_eq!(site.states().await, ["pending", "uncovered"]);
    assert!(site.problems().await[0].contains("no active policy: b.restoring"));
}

#[tokio::test(start_paused = true)]
async fn a_staging_volume_needs_no_policy_while_its_restore_is_alive() {
    let site = Site::new(["a", "a.restoring"], [policy("p")]).await;
    let is_reported = async || site.problems().await.concat().contains("a.restoring");
    assert!(is_reported().await);
    site.0.core.propose(open(VolumeSelector::Path("a.restoring".into()), 7, None)).await.unwrap();
    assert!(!is_reported().await);
    tokio::time::advance(crate::memory::client_registry::ATTACH_GRACE).await;
    assert!(is_reported().await, "its client is gone");
}

#[tokio::test(start_paused = true)]
async fn a_failed_snapshot_makes_no_backup_overdue() {
    let both = PolicySpec { keep_snapshots: policy("p").keep_backups, ..policy("p") };
    let site = Site::new(["a"], [both]).await;
    site.0.policies.begin_due_runs().await.unwrap();
    for is_backup in [false, true] {
        site.work(TaskEnd::Failed).await;
        assert_eq!((site.states().await, site.problems().await.len()), (vec!["failed"], 1));
        assert_eq!(site.0.protection.inventory().ages[0].is_overdue, is_backup);
    }
}

#[tokio::test]
async fn a_change_that_costs_copies_or_protection_needs_confirmation() {
    let keep = |daily, monthly| Some(m::Keep { daily, monthly, ..Default::default() });
    let in_folder = |name, folder: &str| PolicySpec {
        keep_backups: keep(2, 12),
        ..filtered(name, |filter| filter.folders = vec![folder.into()])
    };
    let old = in_folder("nightly", "prod");
    let paused = PolicySpec { paused: true, ..in_folder("paused", "prod") };
    let policies = [old.clone(), in_folder("other", "prod/twice"), paused];
    let narrow = in_folder("nightly", "prod/db");
    for (new, effect) in [
        (PolicySpec { keep_backups: keep(3, 12), ..old.clone() }, None),
        (PolicySpec { keep_backups: keep(3, 0), ..old.clone() }, Some("monthly from 12 to 0")),
        (PolicySpec { zone: "Asia/Tokyo".into(), ..old.clone() }, Some("time zone")),
        (PolicySpec { paused: true, ..old.clone() }, None),
        (narrow, Some("1 volume would no longer be backed up: prod/web")),
    ] {
        let site = Site::new(["prod/db/a", "prod/twice/b", "prod/web"], policies.clone()).await;
        let update = |confirm| {
            let spec = Some(new.clone());
            let request = m::UpdatePolicyRequest { id: 1, revision: 1, spec, confirm };
            site.0.policies.update_policy(None, request)
        };
        if let Some(effect) = effect {
            let error = update(false).await.unwrap_err();
            assert_eq!(error.kind(), ogee_proto::MdsErrorKind::NeedsConfirmation);
            assert!(error.to_string().contains(effect), "{error}");
        }
        assert_eq!(update(effect.is_some()).await.unwrap().revision, 2);
    }

    let site = Site::new(["prod/twice/b"], policies).await;
    let remove = |name: &str, confirm| {
        site.0.policies.delete_policy(None, m::DeletePolicyRequest { name: name.into(), confirm })
    };
    remove("other", false).await.unwrap();
    assert!(remove("nightly", false).await.unwrap_err().to_string().contains("prod/twice/b"));
    remove("nightly", true).await.unwrap();
}
