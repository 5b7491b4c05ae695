//! [`Notifier`]: the calls that manage notification targets, and the loops that feed them.
//!
//! The leader sends what `ogee status` shows, and records each delivery in the rows. Without a
//! majority there is no leader, so every node also reports its own loss of the majority. It takes
//! the targets from its local rows for that, and remembers only in memory what it has sent.

use super::endpoint;
use super::message::Message;
use super::outbox::{self, Outbox};
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::{Core, RequestId};
use crate::health::status::ClusterHealth;
use crate::reserve::host_name;
use ogee_common::id::Term;
use ogee_common::rng;
use ogee_mds_machine::cluster::events::{RecordedProblem, Severity};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::notify;
use ogee_mds_machine::notify::NotifyCommand;
use ogee_mds_machine::notify::rows::{
    FailedBackupsRow, NotifyProgress, NotifySettings, NotifyTargetRow,
};
use ogee_proto::mds;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const JOB: &str = "notifications";
const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a test message. It is shorter than a client's timeout for one attempt of the
/// call.
const TEST_TIMEOUT: Duration = Duration::from_secs(6);
const DELAY_SECONDS_MAX: u32 = 86_400;
/// The kind of problem that a node reports when there is no leader, a state in which `ogee status`
/// gets no answer.
const NO_MAJORITY: &str = "mds-no-majority";
const START_OTHER_NODES: &str = "on the other hosts: systemctl start ogee-mds";

/// Manages the notification targets, and sends to them.
pub(crate) struct Notifier {
    pub(crate) core: Arc<Core>,
    pub(crate) health: Arc<ClusterHealth>,
    /// The deliveries that this node makes as the leader.
    pub(crate) outbox: Mutex<Outbox>,
}

impl Notifier {
    pub(crate) async fn add_notify_target(
        &self,
        request: RequestId,
        r: mds::AddNotifyTargetRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("notification target", &r.name)?;
        let min_severity = match r.min_severity() {
            mds::Severity::Unspecified | mds::Severity::Served => Severity::Served,
            mds::Severity::AtRisk => Severity::AtRisk,
            mds::Severity::Stalled => Severity::Stalled,
        };
        let delay_seconds = r.delay_seconds;
        let is_valid = (1..=DELAY_SECONDS_MAX).contains(&delay_seconds);
        names::require(is_valid, "delay", "from one second to one day")?;
        let endpoint = r.endpoint.unwrap_or_default();
        let settings = NotifySettings {
            id: rng::nonzero_u64(),
            destination: endpoint::describe(&endpoint)?,
            endpoint: endpoint::seal(&self.core.ticket_key()?, &endpoint),
            min_severity,
            delay_seconds,
        };
        self.propose(request, NotifyCommand::Add { name, settings }).await
    }

    pub(crate) async fn remove_notify_target(
        &self,
        request: RequestId,
        r: mds::NotifyTargetRequest,
    ) -> Result<mds::Empty> {
        let name = names::name("notification target", &r.name)?;
        self.propose(request, NotifyCommand::Remove { name }).await
    }

    async fn propose(&self, request: RequestId, command: NotifyCommand) -> Result<mds::Empty> {
        self.core.propose_once(request, Command::Notify(command.into())).await?;
        Ok(mds::Empty {})
    }

    pub(crate) async fn list_notify_targets(&self) -> Result<mds::NotifyTargetList> {
        self.core.lead_even_if_outdated().await?;
        let target = |(name, row): (String, NotifyTargetRow)| mds::NotifyTarget {
            name,
            destination: row.settings.destination,
            min_severity: row.settings.min_severity.to_wire().into(),
            delay_seconds: row.settings.delay_seconds,
            delivered_unix_ms: row.progress.delivered_unix_ms,
            error: self.outbox.lock().error(row.settings.id),
        };
        Ok(mds::NotifyTargetList { targets: self.core.rows()?.into_iter().map(target).collect() })
    }

    /// A retry of the request sends another test message, which does no harm.
    pub(crate) async fn test_notify_target(
        &self,
        r: mds::NotifyTargetRequest,
    ) -> Result<mds::TestNotifyTargetReply> {
        let name = names::name("notification target", &r.name)?;
        self.core.lead_even_if_outdated().await?;
        let settings = self.core.read(|tx| notify::find(tx, &name))?.settings;
        let delivery =
            outbox::send(&self.core, &settings, &|from| Message::test(&name, from), TEST_TIMEOUT);
        let error = delivery.await.err();
        if error.is_none() {
            self.outbox.lock().target_works(settings.id);
        }
        Ok(mds::TestNotifyTargetReply { sender: host_name(), error })
    }

    /// Sends the cluster's problems whenever this node leads, until the future is dropped. Unlike
    /// the other jobs of a leader it also runs on outdated metadata, which is worth a message.
    pub(crate) async fn watch_cluster(self: Arc<Self>) {
        let jobs = &self.core.nodes.jobs;
        let mut leading: Option<Term> = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let lead = *self.core.log.lead().borrow();
            let term = lead.here.then_some(lead.term);
            if std::mem::replace(&mut leading, term) != term {
                // Start again from the rows, because another leader may have sent messages in
                // between.
                *self.outbox.lock() = Outbox::default();
            }
            if lead.here {
                let step = jobs.begin(JOB);
                match self.announce().await {
                    Err(error) if error.is_lack_of_lead() => {}
                    result => drop(step.end(result)),
                }
            } else {
                jobs.rest(JOB);
            }
            self.health.note_failing_targets(self.outbox.lock().failing());
        }
    }

    async fn announce(&self) -> Result<()> {
        self.core.lead_even_if_outdated().await?;
        let targets = self.core.rows::<NotifyTargetRow>()?;
        if targets.is_empty() {
            *self.outbox.lock() = Outbox::default();
            return Ok(());
        }
        let facts = self.health.health_facts()?;
        let problems = facts.problems(&facts.copyset_health());
        let problems = Vec::from_iter(problems.into_iter().map(RecordedProblem::from));
        let failed_backups = self.core.row(&())?.unwrap_or_default();
        self.outbox.lock().step(&self.core, &targets, &problems, &failed_backups);
        // Outdated metadata accepts no commands, so the deliveries are recorded after its recovery.
        if facts.outdated_by.is_none() {
            let unrecorded = self.outbox.lock().unrecorded(&targets);
            for command in unrecorded {
                self.propose(None, command).await?;
            }
        }
        Ok(())
    }

    /// Reports when this node loses and regains the majority, until the future is dropped.
    pub(crate) async fn watch_majority(self: Arc<Self>) {
        let mut outbox = Outbox::default();
        loop {
            tokio::time::sleep(INTERVAL).await;
            // An unreadable store stops the node elsewhere.
            let Ok(mut targets) = self.core.rows::<NotifyTargetRow>() else {
                continue;
            };
            for (_, row) in &mut targets {
                // Ignore the stored progress, which tracks only the leader's messages.
                row.progress = NotifyProgress::default();
            }
            let problem = self.lack_of_majority();
            outbox.step(&self.core, &targets, problem.as_slice(), &FailedBackupsRow::default());
        }
    }

    fn lack_of_majority(&self) -> Option<RecordedProblem> {
        if self.core.log.group()?.has_quorum() {
            return None;
        }
        let node = self.core.nodes.own.number;
        let (cause, remedy) = match self.core.missing_majority() {
            Some(CallError::ClocksDiffer { others, .. }) => (
                format!(", because its clock differs from that of {}", others.join(", ")),
                "on the host whose clock is wrong: timedatectl set-ntp true",
            ),
            Some(CallError::NoMajority { missing, .. }) => {
                (format!(", and cannot reach {}", missing.join(", ")), START_OTHER_NODES)
            }
            _ => (String::new(), START_OTHER_NODES),
        };
        let text = format!(
            "MDS node {node} on {} has no contact with a majority of the MDS{cause}. Unless only \
             this node is cut off, nothing can be created, attached or repaired, and no other \
             problem is reported ({remedy})",
            host_name()
        );
        let (kind, subject) = (NO_MAJORITY.to_owned(), node.to_string());
        Some(RecordedProblem { kind, subject, severity: Severity::Stalled, text })
    }
}
