//! [`Outbox`]: an [`Announcer`] for each target, and the deliveries that are under way.
//!
//! Invariant: a target has at most one delivery under way, and no target waits for another.

use super::message::{Message, Origin};
use super::{delivery, endpoint};
use crate::core::Core;
use crate::reserve::host_name;
use futures_util::FutureExt as _;
use ogee_common::clock::{self, Instant};
use ogee_mds_machine::cluster::events::RecordedProblem;
use ogee_mds_machine::cluster::rows::ClusterRow;
use ogee_mds_machine::notify::NotifyCommand;
use ogee_mds_machine::notify::rows::{
    FailedBackupsRow, NotifyProgress, NotifySettings, NotifyTargetRow,
};
use ogee_mds_planners::announcer::{Announcer, Notice};
use ogee_mds_planners::health::{Problem, ProblemKind};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinHandle;

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Status names a target after this many failed deliveries in a row.
const FAILURES_SHOWN: u32 = 3;
/// The most time that one step counts. A longer gap between two steps does not show that a problem
/// lasted that long.
const STEP_MAX: Duration = Duration::from_secs(10);

/// Writes a message and returns the future that delivers it.
pub(super) fn send(
    core: &Core,
    settings: &NotifySettings,
    write: &dyn Fn(Origin) -> Message,
    limit: Duration,
) -> impl Future<Output = Result<(), String>> + use<> {
    let cluster = core.row::<ClusterRow>(&()).ok().flatten();
    let message = write(Origin {
        cluster: core.nodes.own.cluster.clone(),
        cluster_id: cluster.map(|row| hex::encode(row.cluster)).unwrap_or_default(),
        host: host_name(),
        unix_ms: clock::unix_ms(),
    });
    let endpoint = core.ticket_key().ok().and_then(|key| endpoint::open(&key, &settings.endpoint));
    async move {
        let why = "it was added under another certificate authority, so remove it and add it again";
        delivery::deliver(endpoint.ok_or(why)?, message, limit).await
    }
}

struct Channel {
    id: u64,
    announcer: Announcer,
    under_way: Option<(Notice, JoinHandle<Result<(), String>>)>,
    /// Why the last delivery failed.
    error: Option<String>,
    /// What the target has been told, as of the last delivery.
    progress: NotifyProgress,
}

impl Channel {
    fn new(row: &NotifyTargetRow) -> Self {
        let delay = Duration::from_secs(row.settings.delay_seconds.into());
        Self {
            id: row.settings.id,
            announcer: Announcer::new(row.settings.min_severity, delay, &row.progress),
            under_way: None,
            error: None,
            progress: row.progress.clone(),
        }
    }

    /// Takes the outcome of a delivery that has ended.
    fn collect(&mut self, name: &str) {
        let Some((notice, task)) = &mut self.under_way else { return };
        let Some(outcome) = task.now_or_never() else { return };
        let error = outcome.unwrap_or_else(|panic| Err(panic.to_string())).err();
        match &error {
            None => {
                tracing::info!(target: "controlpath", to = name, "a notification was delivered");
                self.announcer.delivered(notice);
                self.progress = self.announcer.progress(clock::unix_ms());
            }
            Some(why) => {
                if error != self.error {
                    tracing::warn!(target: "controlpath", to = name, why, "a notification was not delivered, and will be retried");
                }
                self.announcer.failed();
            }
        }
        self.error = error;
        self.under_way = None;
    }
}

/// The state of all targets, by name.
#[derive(Default)]
pub(crate) struct Outbox {
    channels: BTreeMap<String, Channel>,
    last_step: Option<Instant>,
}

impl Outbox {
    /// Follows the list of targets, tells each announcer what is wrong now, and starts the
    /// deliveries that are due. It does not wait for them.
    pub(super) fn step(
        &mut self,
        core: &Core,
        targets: &[(String, NotifyTargetRow)],
        problems: &[RecordedProblem],
        failed_backups: &FailedBackupsRow,
    ) {
        let now = clock::now();
        let elapsed = self.last_step.replace(now).map_or(Duration::ZERO, |last| now - last);
        self.channels.retain(|_, it| targets.iter().any(|(_, row)| row.settings.id == it.id));
        for (name, row) in targets {
            let channel = self.channels.entry(name.clone()).or_insert_with(|| Channel::new(row));
            channel.collect(name);
            // Tell a target about other failing targets, but not about its own failure.
            let mut problems = problems.to_vec();
            problems
                .retain(|it| it.kind != ProblemKind::NotifyFailing.as_str() || it.subject != *name);
            channel.announcer.observe(elapsed.min(STEP_MAX), &problems, failed_backups);
            if channel.under_way.is_none()
                && let Some(notice) = channel.announcer.due()
            {
                let write = |origin| Message::of(&notice, origin);
                let delivery = send(core, &row.settings, &write, DELIVERY_TIMEOUT);
                channel.under_way = Some((notice, tokio::spawn(delivery)));
            }
        }
    }

    /// The commands that record the deliveries which these rows lack.
    pub(super) fn unrecorded(&self, targets: &[(String, NotifyTargetRow)]) -> Vec<NotifyCommand> {
        let command = |(name, row): &(String, NotifyTargetRow)| {
            let Channel { id, progress, .. } = self.channels.get(name)?;
            (*progress != row.progress).then(|| NotifyCommand::Delivered {
                name: name.clone(),
                id: *id,
                progress: progress.clone(),
            })
        };
        targets.iter().filter_map(command).collect()
    }

    /// Why the last delivery to the target with this id failed.
    pub(super) fn error(&self, id: u64) -> Option<String> {
        self.channels.values().find(|it| it.id == id)?.error.clone()
    }

    /// Notes a successful test, so that a waiting message is retried at once.
    pub(super) fn target_works(&mut self, id: u64) {
        if let Some(channel) = self.channels.values_mut().find(|it| it.id == id) {
            channel.announcer.target_works();
            channel.error = None;
        }
    }

    /// A problem for each target that keeps failing.
    pub(super) fn failing(&self) -> Vec<Problem> {
        let problem = |(name, channel): (&String, &Channel)| {
            let failures = channel.announcer.failures();
            let why = channel.error.as_ref().filter(|_| failures >= FAILURES_SHOWN)?;
            let text = format!(
                "notifications to {name} have failed {failures} times in a row: {why} (ogee cluster notify \
                 test {name})"
            );
            Some(ProblemKind::NotifyFailing.about(name, text))
        };
        self.channels.iter().filter_map(problem).collect()
    }
}
