//! `ogee task`: manages snapclone's tasks. Commands with `--background` submit them with [`leave`].
//!
//! Invariant: each request has an idempotency key, so a lost reply never creates a duplicate task.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::output::{Progress, counted, date, joined, or_dash, shortened, table};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::work::Poller;
use ogee_client::MdsClient;
use ogee_common::size::ByteLen;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, HydrateTask, TaskState};
use ogee_snapclone::service::TaskView;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The width of a task's description in `task ls`, which keeps the table within about 100 columns.
const ABOUT_CHARS: usize = 36;
/// The maximum number of error texts that `task ls` prints below its table.
const REASONS_SHOWN: usize = 10;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TaskCommand {
    /// List tasks; old finished tasks are dropped
    #[command(after_help = "Examples:\n  ogee task ls\n  ogee task ls --open")]
    Ls {
        /// Only unfinished tasks
        #[arg(long)]
        open: bool,
    },
    /// Show a task's arguments, progress and result
    #[command(after_help = "Example:\n  ogee task show 7")]
    Show(TaskArg),
    /// Wait for a task to finish, with a progress bar; fails if the task fails
    #[command(after_help = "Example:\n  ogee task watch 7")]
    Watch(TaskArg),
    /// Cancel a task and undo its partial work
    #[command(after_help = "Example:\n  ogee task cancel 7")]
    Cancel(TaskArg),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct TaskArg {
    /// Task id
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    task: u64,
}

/// What the task is about, in a few words.
fn about(task: &TaskView) -> String {
    match &task.work {
        Some(Work::Backup(m::BackupTask { volume, snapshot: Some(snapshot), .. })) => {
            format!("{volume}@{snapshot}")
        }
        Some(Work::Backup(task)) => task.volume.clone(),
        Some(Work::Group(task)) => task.volumes.join(", "),
        Some(Work::Restore(task)) => format!("{} as {}", task.backup, task.volume),
        Some(Work::Hydrate(task)) => task.volume.clone(),
        Some(Work::Move(task)) => format!("{} to {}", task.volume, task.pool),
        Some(Work::Remove(task)) => task.backup.clone(),
        Some(Work::Verify(task)) => task.backup.clone(),
        Some(Work::Prune(m::PruneTask { policy: Some(policy), .. })) => {
            format!("policy {}", policy.name)
        }
        Some(Work::Gc(_) | Work::Prune(_) | Work::Lock(_) | Work::Init(_) | Work::Site(_))
        | None => String::new(),
    }
}

fn percent_done(task: &TaskView) -> String {
    let is_open = matches!(task.state, TaskState::Running | TaskState::Cancelling);
    if is_open && task.total_bytes > 0 {
        format!("{}%", task.done_bytes.min(task.total_bytes) * 100 / task.total_bytes)
    } else {
        String::new()
    }
}

pub(crate) fn why(task: &TaskView) -> &str {
    task.result.as_str().unwrap_or_default()
}

/// The task's state and, for a queued task that no worker takes, what it is waiting for.
fn state(task: &TaskView) -> String {
    match &task.waits_for[..] {
        "" => task.state.to_string(),
        what => format!("{} and waits for {what}", task.state),
    }
}

/// The fields of an object as labels and values, with sizes in readable units. The fields of a
/// nested object follow with its label as their prefix.
fn labelled(prefix: &str, object: &Value) -> Vec<(String, String)> {
    let mut found = vec![];
    for (name, value) in object.as_object().into_iter().flatten() {
        let label = format!("{prefix}{}", name.trim_end_matches("_bytes").replace('_', " "));
        let plain = |value: &Value| match (value.as_str(), value.as_u64()) {
            (Some(text), _) => text.to_owned(),
            (_, Some(bytes)) if name.ends_with("bytes") => ByteLen(bytes).to_string(),
            _ => value.to_string(),
        };
        match value {
            Value::Null => {}
            Value::Object(_) => found.extend(labelled(&format!("{label} "), value)),
            Value::Array(list) if list.iter().any(Value::is_object) => {
                for (number, item) in (1..).zip(list) {
                    found.extend(labelled(&format!("{label} {number} "), item));
                }
            }
            Value::Array(list) => found.push((label, joined(list.iter().map(plain), ", "))),
            _ => found.push((label, plain(value))),
        }
    }
    found
}

/// An indented line for each field of an object. Each begins with a line break.
fn field_lines(object: &Value) -> String {
    let mut fields = labelled("", object);
    fields.retain(|(_, value)| !value.is_empty());
    let width = fields.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    joined(fields.iter().map(|(label, value)| format!("\n  {label:width$}  {value}")), "")
}

/// A heading of `task show` with a message beside it, or with the fields of an object below it.
fn section(heading: &str, value: &Value) -> String {
    match field_lines(value) {
        none if none.is_empty() => {
            let message = value.as_str().filter(|text| !text.is_empty());
            format!("{heading:11} {}", or_dash(message))
        }
        lines => format!("{heading}{lines}"),
    }
}

fn text(task: &TaskView) -> String {
    let arguments = section("arguments", &task.arguments);
    let result = section("result", &task.result);
    let TaskView { task: id, kind, repository, .. } = task;
    let state = state(task);
    let owner = if task.owner.is_empty() { "-" } else { &task.owner };
    let taken = counted(task.takes, "time");
    // A worker does not report its progress again when it finishes.
    let done_bytes = if task.state == TaskState::Done { task.total_bytes } else { task.done_bytes };
    let [done, total] = [done_bytes, task.total_bytes].map(ByteLen);
    let [created, started, ended] =
        [task.created_unix_ms, task.started_unix_ms, task.ended_unix_ms].map(date);
    format!(
        "task        {id}\nkind        {kind}\nrepository  {repository}\n{arguments}\n\
         state       {state}\nowner       {owner}, taken {taken}\nprogress    {done} of {total}\n\
         created     {created}\nstarted     {started}\nended       {ended}\n{result}"
    )
}

pub(crate) async fn run(context: &Context, command: TaskCommand) -> Result<()> {
    let mds = context.mds()?;
    match command {
        TaskCommand::Ls { open } => ls(context, &mds, open).await,
        TaskCommand::Show(TaskArg { task }) => context.out.result(&stat(&mds, task).await?, text),
        TaskCommand::Watch(TaskArg { task }) => watch(context, &mds, task).await,
        TaskCommand::Cancel(TaskArg { task }) => {
            let done = mds.cancel_service_task(m::ServiceTaskRequest { id: task }).await;
            let view = TaskView::from(done.context(format!("cancel task {task}"))?);
            context.out.result(&view, |v| match v.state {
                TaskState::Cancelling => {
                    format!("task {task} is being cancelled: ogee task watch {task}")
                }
                state => format!("task {task} has ended: {state}"),
            })
        }
    }
}

/// Submits a snapclone task and prints its id.
pub(crate) async fn leave(context: &Context, work: &Work, repository: String) -> Result<()> {
    let mds = context.mds()?;
    let view = make(&mds, work, repository).await?;
    crate::repo::warn_if_unknown(context, &mds, &view.repository).await;
    context
        .out
        .result(&view, |v| format!("task {0} is {1}; see: ogee task watch {0}", v.task, state(v)))
}

/// Submits a task to hydrate a lazily restored volume, and returns its id.
pub(crate) async fn leave_hydrate(
    mds: &MdsClient,
    path: &str,
    parent: &m::BackupParent,
    throttle: u64,
) -> Result<u64> {
    let work =
        Work::Hydrate(HydrateTask { volume: path.to_owned(), layer: parent.layer, throttle });
    Ok(make(mds, &work, parent.repository.clone()).await?.task)
}

async fn make(mds: &MdsClient, work: &Work, repository: String) -> Result<TaskView> {
    let request = work.request(repository, vec![]);
    let made = mds.create_service_task(request).await;
    made.map(TaskView::from).context(format!("create a task of kind {}", work.kind()))
}

async fn stat(mds: &Mds, id: u64) -> Result<TaskView> {
    let found = mds.stat_service_task(m::ServiceTaskRequest { id }).await;
    found.map(TaskView::from).context(format!("task {id}"))
}

async fn ls(context: &Context, mds: &Mds, open: bool) -> Result<()> {
    let mut tasks: Vec<TaskView> = vec![];
    loop {
        let start_after = tasks.last().map_or(0, |t| t.task);
        let request = m::ListServiceTasksRequest { start_after, limit: 0, open };
        let page = mds.list_service_tasks(request).await.context("list tasks")?;
        let more = page.more && !page.tasks.is_empty();
        tasks.extend(page.tasks.into_iter().map(TaskView::from));
        if !more {
            break;
        }
    }
    context.out.result(&tasks, |tasks| listing(tasks))
}

/// The table of tasks. Error texts are long, and many tasks share one during an outage, so each is
/// printed once below the table.
fn listing(tasks: &[TaskView]) -> String {
    let mut text = table(tasks)
        .column("TASK", |t| t.task)
        .column("KIND", |t| t.kind)
        .column("REPOSITORY", |t| &t.repository)
        .column("ABOUT", |t| shortened(&about(t), ABOUT_CHARS))
        .column("STATE", |t| format!("{} {}", t.state, percent_done(t)).trim_end().to_owned())
        .column("CREATED", |t| date(t.created_unix_ms))
        .counted("task");
    let mut by_reason = BTreeMap::<String, Vec<u64>>::new();
    for task in tasks {
        let waits = (!task.waits_for.is_empty()).then(|| format!("waits for {}", task.waits_for));
        for reason in waits.into_iter().chain([why(task).to_owned()]).filter(|r| !r.is_empty()) {
            by_reason.entry(reason).or_default().push(task.task);
        }
    }
    let mut reasons = Vec::from_iter(by_reason);
    reasons.sort_by_key(|(_, ids)| Reverse(ids.last().copied()));
    for (reason, ids) in reasons.iter().take(REASONS_SHOWN) {
        let others =
            if ids.len() > 1 { format!(" and {} more", ids.len() - 1) } else { String::new() };
        let reason = reason.replace(char::is_control, " ");
        text += &format!("\ntask {}{others}: {reason}", ids[ids.len() - 1]);
    }
    if reasons.len() > REASONS_SHOWN {
        text += "\nfor older errors, see: ogee task show TASK";
    }
    text
}

/// Shows a bar with `label` until the task has ended, and says once what it waits for.
pub(crate) async fn wait(
    context: &Context,
    mds: &Mds,
    id: u64,
    label: &'static str,
) -> Result<TaskView> {
    let mut view = stat(mds, id).await?;
    let mut told = BTreeSet::new();
    let mut bar = None;
    let mut poller = Poller::default();
    while view.state.is_open() {
        if !view.waits_for.is_empty() && told.insert(view.waits_for.clone()) {
            bar = None;
            context.out.warn(&format!("task {id} is {}", state(&view)));
        }
        if view.total_bytes > 0 {
            let new = || Progress::new(label, view.total_bytes, context.out.json);
            let bar = bar.get_or_insert_with(new);
            bar.set_total(view.total_bytes);
            // Never move the bar back. A worker that takes over the task counts from zero again,
            // but catches up quickly.
            bar.reach(view.done_bytes);
        }
        view = poller.again(|| stat(mds, id)).await?;
    }
    Ok(view)
}

async fn watch(context: &Context, mds: &Mds, id: u64) -> Result<()> {
    let view = wait(context, mds, id, "task").await?;
    match view.state {
        TaskState::Done => {
            context.out.result(&view, |v| format!("task {id} is done{}", field_lines(&v.result)))
        }
        TaskState::Cancelled => Err(fail::conflict(format!("task {id} was cancelled"))),
        _ => Err(fail::failure(format!("task {id} failed: {}", why(&view)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_does_not_widen_the_table() {
        let reason = "the server does not answer ".repeat(9);
        let volumes = (0..64).map(|n| format!("db/disk{n}")).collect();
        let work = Some(Work::Group(m::GroupTask { volumes, ..Default::default() }));
        let failed = |task| TaskView {
            task,
            work: work.clone(),
            result: reason.clone().into(),
            ..m::ServiceTask::default().into()
        };
        let text = listing(&[1, 2, 3].map(failed));
        let (table, below) = text.rsplit_once('\n').expect("lines");
        assert!(table.lines().all(|line| line.len() <= 100), "{table}");
        assert_eq!(below, format!("task 3 and 2 more: {reason}"));
    }

    #[test]
    fn a_result_is_shown_as_aligned_fields_with_units() {
        let result = serde_json::json!({"backup": "29", "blocks_kept": 2048, "size_bytes": 2048});
        let lines = "\n  backup       29\n  blocks kept  2048\n  size         2 KiB";
        assert_eq!(field_lines(&result), lines);
    }

    #[test]
    fn a_task_is_shown_without_json() {
        let show = |result| {
            let arguments = serde_json::json!({"volumes": ["a", "b"], "pool": ""});
            text(&TaskView { arguments, result, ..m::ServiceTask::default().into() })
        };
        let shown = show(serde_json::json!({
            "backups": [{"backup": "29"}], "collected": {"freed_bytes": 2048},
        }));
        assert!(shown.contains("\narguments\n  volumes  a, b\nstate "), "{shown}");
        let result = "\nresult\n  backups 1 backup  29\n  collected freed   2 KiB";
        assert!(shown.ends_with(result), "{shown}");
        assert!(show("it broke".into()).ends_with("\nresult      it broke"));
        assert!(show("".into()).ends_with("\nresult      -"));
    }
}
