//! Creates, lists, shows and cancels tasks. `daemon.rs` runs them, and they outlive any instance
//! ([`super`]).

use super::input::{Filter, Parted, after_id, page_limit, task_key};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use super::{Api, Principal, Shared};
use axum::Extension;
use axum::http::HeaderMap;
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_snapclone::service::TaskView;
use ogee_snapclone::service::{KINDS, Work};
use serde::Deserialize;
use utoipa::IntoParams;

/// The states of tasks that have not ended; `open` means any of them.
const OPEN_STATES: [&str; 3] = ["queued", "running", "cancelling"];
/// The states of tasks that have ended.
const ENDED_STATES: [&str; 3] = ["done", "failed", "cancelled"];
const LIST: &str = "tasks";

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TaskQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// List only tasks in this state; `open` matches all unfinished tasks.
    state: Option<String>,
    /// List only tasks of this kind.
    kind: Option<String>,
}

impl TaskQuery {
    fn check(&self) -> Result<(), Problem> {
        let known = |state: &str| is_open(state) || ENDED_STATES.contains(&state);
        if let Some(state) = self.state.as_deref().filter(|state| !known(state)) {
            return Err(Problem::invalid(format!("unknown state {state:?}")));
        }
        if let Some(kind) = self.kind.as_deref().filter(|kind| !KINDS.contains(kind)) {
            return Err(Problem::invalid(format!("unknown task kind {kind:?}")));
        }
        Ok(())
    }

    fn suits(&self, task: &m::ServiceTask) -> bool {
        let state = match self.state.as_deref() {
            None => true,
            Some("open") => OPEN_STATES.contains(&task.state.as_str()),
            Some(state) => task.state == state,
        };
        state && self.kind.as_ref().is_none_or(|kind| *kind == task.kind)
    }
}

/// Whether a filter for this state matches only tasks that have not ended.
fn is_open(state: &str) -> bool {
    state == "open" || OPEN_STATES.contains(&state)
}

fn task_id(text: &str) -> Result<u64, Problem> {
    let id = text.parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| {
        Problem::invalid(format!("invalid task id {text:?}: expected a positive number"))
    })
}

/// Lists tasks, oldest first. Finished tasks eventually expire.
#[utoipa::path(get, operation_id = "list_tasks", path = "/v1/tasks", tag = "tasks", params(TaskQuery),
    responses((status = 200, description = "a page", body = PageView<TaskView>)))]
pub(super) async fn list(
    api: Shared,
    Filter(query): Filter<TaskQuery>,
) -> Answer<PageView<TaskView>> {
    query.check()?;
    let limit = page_limit(query.limit)?;
    let mut start_after = after_id(LIST, query.cursor.as_deref())?;
    let open = query.state.as_deref().is_some_and(is_open);
    let mut found: Vec<m::ServiceTask> = vec![];
    // The MDS keeps a bounded number of tasks, so this ends.
    loop {
        let request = m::ListServiceTasksRequest { start_after, limit: 0, open };
        let page = api.mds.list_service_tasks(request).await.context("list tasks")?;
        let seen = page.tasks.last().map(|t| t.id);
        found.extend(page.tasks.into_iter().filter(|t| query.suits(t)));
        match seen {
            Some(seen) if page.more && found.len() <= limit => start_after = seen,
            _ => break,
        }
    }
    Ok(Json::ok(PageView::first(LIST, found.into_iter(), limit, |t: &TaskView| t.task.to_string())))
}

/// Shows a task with its progress and result.
#[utoipa::path(get, operation_id = "get_task", path = "/v1/tasks/{task}", tag = "tasks", params(("task" = u64, Path, description = "its number")),
    responses((status = 200, description = "the task", body = TaskView)))]
pub(super) async fn get(api: Shared, Parted(task): Parted<String>) -> Answer<TaskView> {
    let found = api.mds.stat_service_task(m::ServiceTaskRequest { id: task_id(&task)? }).await;
    Ok(Json::ok(found.context("look up the task")?.into()))
}

/// Cancels a task and undoes its partial work. Has no effect on a finished task.
#[utoipa::path(post, operation_id = "cancel_task", path = "/v1/tasks/{task}/cancel", tag = "tasks", params(("task" = u64, Path, description = "its number")),
    responses((status = 202, description = "it is being cancelled, or has ended: its state tells", body = TaskView)))]
pub(super) async fn cancel(api: Shared, Parted(task): Parted<String>) -> Answer<TaskView> {
    let done = api.mds.cancel_service_task(m::ServiceTaskRequest { id: task_id(&task)? }).await;
    Ok(Json::accepted(done.context("cancel the task")?.into()))
}

/// Who asks for a task, and the headers that may hold an idempotency key.
pub(super) type Caller = (HeaderMap, Extension<Principal>);

/// Creates a task, or returns the existing one if the idempotency key was used before.
pub(super) async fn make(
    api: &Api,
    work: &Work,
    repository: String,
    (headers, principal): &Caller,
) -> Answer<TaskView> {
    let key = task_key(headers, &principal.name)?;
    match api.mds.create_service_task(work.request(repository, key)).await {
        Ok(task) => Ok(Json::accepted(task.into())),
        Err(e) if e.kind == MdsErrorKind::AlreadyExists => {
            Err(Problem::new(ProblemKind::KeyReused, e.message))
        }
        Err(e) => Err(Problem::call("create a task", &e)),
    }
}
