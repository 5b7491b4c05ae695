//! Service tasks over gRPC: two daemons at once, an owner that falls silent, a leader that dies,
//! every refusal.

use crate::harness::{Client, MdsGroup, kind, refused};
use crate::virtual_time::{LATENCY, assert_elapsed, simulate};
use ogee_common::clock::now;
use ogee_mds::limits::SERVICE_TASK_LEASE;
use ogee_mds_machine::test_machine::backup_of;
use ogee_proto::MdsErrorKind as K;
use ogee_proto::mds::{self as m};
use ogee_test_support::wait;

fn new_task(key: u8) -> m::CreateServiceTaskRequest {
    let key = if key == 0 { vec![] } else { vec![key; 16] };
    m::CreateServiceTaskRequest {
        work: Some(backup_of("a").into()),
        repository: "main".into(),
        key: key.into(),
    }
}

fn wish(owner: u64) -> m::TakeServiceTaskRequest {
    m::TakeServiceTaskRequest {
        owner,
        kinds: vec![m::TaskKind::Backup.into()],
        repositories: vec!["main".into()],
        ..Default::default()
    }
}

async fn take(c: &mut Client, owner: u64) -> Option<m::ServiceTask> {
    c.take_service_task(wish(owner)).await.expect("an answer").into_inner().task
}

fn holder(task: &m::ServiceTask) -> Option<m::TaskHolder> {
    Some(m::TaskHolder { id: task.id, owner: task.owner, fence: task.fence })
}

fn renewal(task: &m::ServiceTask, done: u64) -> m::RenewServiceTaskRequest {
    m::RenewServiceTaskRequest { holder: holder(task), done, total: 10, waits_for: String::new() }
}

fn note(task: &m::ServiceTask, note: &str) -> m::NoteServiceTaskRequest {
    m::NoteServiceTaskRequest { holder: holder(task), note: note.into(), done: 1, total: 10 }
}

fn end(task: &m::ServiceTask, end: m::TaskEnd) -> m::EndServiceTaskRequest {
    m::EndServiceTaskRequest { holder: holder(task), end: end.into(), result: "r".into() }
}

#[test]
fn an_owner_that_was_cut_off_does_not_take_its_task_from_itself() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        c.create_service_task(new_task(1)).await.expect("made");
        let task = take(&mut c, 5).await.expect("a task");
        tokio::time::sleep(SERVICE_TASK_LEASE * 2).await;
        let busy = m::TakeServiceTaskRequest { running: vec![task.id], ..wish(5) };
        assert_eq!(c.take_service_task(busy).await.expect("an answer").into_inner().task, None);
        c.renew_service_task(renewal(&task, 1)).await.expect("still its own");
    });
}

#[test]
fn a_task_has_one_owner_until_it_falls_silent() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let made = c.create_service_task(new_task(1)).await.expect("made").into_inner();
        let again = c.create_service_task(new_task(1)).await.expect("the same").into_inner();
        assert_eq!((made.id, made.state()), (again.id, m::TaskState::Queued));
        let first = take(&mut c, 5).await.expect("a task");
        assert_eq!((first.id, first.fence, first.state()), (made.id, 1, m::TaskState::Running));
        assert_eq!(take(&mut c, 6).await, None, "it is somebody's");
        c.note_service_task(note(&first, "begun")).await.expect("noted");
        let renewed = c.renew_service_task(renewal(&first, 3)).await.expect("renewed").into_inner();
        assert_eq!((renewed.done, renewed.total), (3, 10));
        // As long as it renews nobody else gets it, however long that takes.
        let mut renewed_at = now();
        for _ in 0..3 {
            tokio::time::sleep_until(renewed_at + SERVICE_TASK_LEASE - LATENCY).await;
            assert_eq!(take(&mut c, 6).await, None, "the lease has not lapsed yet");
            renewed_at = now();
            c.renew_service_task(renewal(&first, 4)).await.expect("renewed");
        }
        let second = wait::for_value_async("the lease to lapse", || {
            let mut c = c.clone();
            async move { take(&mut c, 6).await }
        });
        let second = second.await;
        assert_elapsed(renewed_at, SERVICE_TASK_LEASE);
        assert_eq!(
            (second.fence, &second.note[..], second.done),
            (2, "begun", 1),
            "it knows what the first one noted"
        );
        assert_eq!(refused(c.renew_service_task(renewal(&first, 5)).await).0, K::Fenced);
        assert_eq!(refused(c.note_service_task(note(&first, "late")).await).0, K::Fenced);
        assert_eq!(refused(c.end_service_task(end(&first, m::TaskEnd::Done)).await).0, K::Fenced);
        c.end_service_task(end(&second, m::TaskEnd::Done)).await.expect("done");
        let done = c
            .end_service_task(end(&second, m::TaskEnd::Done))
            .await
            .expect("a repetition is no error")
            .into_inner();
        assert_eq!(
            (done.state(), &done.note[..], &done.result[..]),
            (m::TaskState::Done, "begun", "r")
        );
        assert_eq!(refused(c.renew_service_task(renewal(&second, 5)).await).0, K::Fenced);
    });
}

#[test]
fn what_is_given_back_is_taken_at_once_and_what_is_cancelled_is_undone_first() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let id = c.create_service_task(new_task(0)).await.expect("made").into_inner().id;
        let first = take(&mut c, 5).await.expect("a task");
        c.end_service_task(end(&first, m::TaskEnd::Released)).await.expect("given back");
        let second = take(&mut c, 6).await.expect("at once");
        assert_eq!(second.fence, 2);
        assert_eq!(
            refused(c.end_service_task(end(&second, m::TaskEnd::Cancelled)).await).0,
            K::InvalidArgument,
            "nobody wished it"
        );
        let wished =
            c.cancel_service_task(m::ServiceTaskRequest { id }).await.expect("wished").into_inner();
        assert_eq!(wished.state(), m::TaskState::Cancelling);
        assert_eq!(
            c.renew_service_task(renewal(&second, 0))
                .await
                .expect("still its")
                .into_inner()
                .state(),
            m::TaskState::Cancelling
        );
        c.end_service_task(end(&second, m::TaskEnd::Cancelled)).await.expect("undone");
        let never = c.create_service_task(new_task(0)).await.expect("made").into_inner().id;
        let wished = c
            .cancel_service_task(m::ServiceTaskRequest { id: never })
            .await
            .expect("wished")
            .into_inner();
        assert_eq!(wished.state(), m::TaskState::Cancelled, "nothing was begun");
        let page = m::ListServiceTasksRequest { start_after: 0, limit: 1, open: false };
        let page = c.list_service_tasks(page).await.expect("a page").into_inner();
        assert_eq!((page.tasks.len(), page.tasks[0].id, page.more), (1, id, true));
        let open = m::ListServiceTasksRequest { start_after: 0, limit: 0, open: true };
        assert!(c.list_service_tasks(open).await.expect("a page").into_inner().tasks.is_empty());
    });
}

#[test]
fn wrong_calls_are_refused() {
    simulate(async {
        let cluster = MdsGroup::start(1);
        let (_, mut c) = cluster.leader().await;
        let made = c.create_service_task(new_task(1)).await.expect("made").into_inner();
        let other =
            m::CreateServiceTaskRequest { work: Some(backup_of("b").into()), ..new_task(1) };
        assert_eq!(refused(c.create_service_task(other).await).0, K::AlreadyExists);
        let long = m::CreateServiceTaskRequest {
            work: Some(backup_of(&"x".repeat(4097)).into()),
            ..new_task(0)
        };
        assert_eq!(refused(c.create_service_task(long).await).0, K::InvalidArgument);
        let nameless = m::CreateServiceTaskRequest { work: None, ..new_task(0) };
        assert_eq!(refused(c.create_service_task(nameless).await).0, K::InvalidArgument);
        let short = m::CreateServiceTaskRequest { key: vec![1; 15].into(), ..new_task(0) };
        assert_eq!(refused(c.create_service_task(short).await).0, K::InvalidArgument);
        assert_eq!(
            refused(c.stat_service_task(m::ServiceTaskRequest { id: 99 }).await).0,
            K::NotFound
        );
        assert_eq!(refused(c.take_service_task(wish(0)).await).0, K::InvalidArgument);
        let many = m::TakeServiceTaskRequest { kinds: vec![m::TaskKind::Gc.into(); 65], ..wish(1) };
        assert_eq!(refused(c.take_service_task(many).await).0, K::Limit);
        for outsider in [
            m::TakeServiceTaskRequest { kinds: vec![m::TaskKind::Restore.into()], ..wish(1) },
            m::TakeServiceTaskRequest { repositories: vec!["other".into()], ..wish(1) },
        ] {
            assert_eq!(
                c.take_service_task(outsider).await.expect("an answer").into_inner().task,
                None
            );
        }
        let nobody = m::RenewServiceTaskRequest {
            holder: None,
            done: 0,
            total: 0,
            waits_for: String::new(),
        };
        assert_eq!(refused(c.renew_service_task(nobody).await).0, K::InvalidArgument);
        let taken = take(&mut c, 5).await.expect("a task");
        assert_eq!(taken.id, made.id);
        assert_eq!(
            refused(c.end_service_task(end(&taken, m::TaskEnd::Unspecified)).await).0,
            K::InvalidArgument
        );
    });
}

#[test]
fn an_owner_keeps_its_task_when_the_leader_dies() {
    simulate(async {
        let mut cluster = MdsGroup::start(3);
        let (leader, mut c) = cluster.leader().await;
        c.create_service_task(new_task(1)).await.expect("made");
        let first = take(&mut c, 5).await.expect("a task");
        cluster.nodes[leader].kill();
        let (_, mut c) = cluster.leader().await;
        assert_eq!(
            take(&mut c, 6).await,
            None,
            "the new leader has not had the time to hear of the owner"
        );
        let renewed_at = now();
        c.renew_service_task(renewal(&first, 7)).await.expect("renewed");
        let open = m::ListServiceTasksRequest { start_after: 0, limit: 0, open: true };
        let list = c.list_service_tasks(open).await.expect("a page").into_inner();
        assert_eq!((list.tasks.len(), list.tasks[0].done), (1, 7));
        let second = wait::for_value_async("the lease to lapse", || {
            let mut c = c.clone();
            async move { take(&mut c, 6).await }
        });
        assert_eq!(second.await.fence, 2);
        assert_elapsed(renewed_at, SERVICE_TASK_LEASE);
        let late = c.note_service_task(note(&first, "late")).await.expect_err("fenced");
        assert_eq!(kind(&late), Some(K::Fenced));
    });
}
