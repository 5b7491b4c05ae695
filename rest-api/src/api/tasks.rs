//! Creates, lists, shows and cancels tasks. The MDS stores them and snapclone runs them, so they
//! outlive the process that serves this API.

use super::input::{Filter, Parted, after_id, page_limit, task_key};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use super::{Api, Principal, Shared};
use axum::Extension;
use axum::http::HeaderMap;
use ogee_proto::Work;
use ogee_proto::mds::{TaskKind, TaskState};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_snapclone::service::TaskView;
use serde::Deserialize;
use utoipa::IntoParams;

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

/// Which tasks a list shows.
struct TaskFilter {
    /// Only tasks that have not ended. The MDS applies this.
    open: bool,
    state: Option<TaskState>,
    kind: Option<TaskKind>,
}

impl TaskFilter {
    fn parse(query: &TaskQuery) -> Result<Self, Problem> {
        let unknown = |what, word: &str| Problem::invalid(format!("unknown {what} {word:?}"));
        let (open, state) = match query.state.as_deref() {
            None => (false, None),
            Some("open") => (true, None),
            Some(word) => {
                let state = TaskState::parse(word).ok_or_else(|| unknown("state", word))?;
                (state.is_open(), Some(state))
            }
        };
        let kind = |word| TaskKind::parse(word).ok_or_else(|| unknown("task kind", word));
        Ok(Self { open, state, kind: query.kind.as_deref().map(kind).transpose()? })
    }

    fn suits(&self, task: &TaskView) -> bool {
        self.state.is_none_or(|state| state == task.state)
            && self.kind.is_none_or(|kind| kind == task.kind)
    }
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
    let filter = TaskFilter::parse(&query)?;
    let limit = page_limit(query.limit)?;
    let mut start_after = after_id(LIST, query.cursor.as_deref())?;
    let mut found: Vec<TaskView> = vec![];
    // The MDS keeps a bounded number of tasks, so this ends.
    loop {
        let request = m::ListServiceTasksRequest { start_after, limit: 0, open: filter.open };
        let page = api.mds.list_service_tasks(request).await.context("list tasks")?;
        let seen = page.tasks.last().map(|t| t.id);
        found.extend(page.tasks.into_iter().map(TaskView::from).filter(|t| filter.suits(t)));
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
