//! The text and the JSON of a notification. `docs/guide/notifications.md` documents the JSON.

use ogee_mds_machine::cluster::events::{RecordedProblem, Severity};
use ogee_mds_machine::notify::rows::FailedBackup;
use ogee_mds_planners::announcer::{Notice, ProblemChange};
use serde_json::{Value, json};

/// The text is limited because some chat services refuse more than 4,000 characters. The lists in
/// the JSON are never shortened.
const LINES_BYTES_MAX: usize = 3400;
const LINE_BYTES_MAX: usize = 600;

/// Where and when a message is written.
pub(super) struct Origin {
    /// The cluster's name, and its id in hexadecimal.
    pub(super) cluster: String,
    pub(super) cluster_id: String,
    pub(super) host: String,
    pub(super) unix_ms: u64,
}

pub(super) struct Message {
    /// The host that sends it.
    pub(super) sender: String,
    pub(super) subject: String,
    pub(super) body: String,
    /// The body of a webhook's request.
    pub(super) json: String,
}

impl Message {
    pub(super) fn of(notice: &Notice, origin: Origin) -> Self {
        let count = |wanted: fn(ProblemChange) -> bool| {
            notice.changes.iter().filter(|(change, _)| wanted(*change)).count() as u64
        };
        let parts = [
            (count(|change| change == ProblemChange::Began), "new problem"),
            (count(|change| change != ProblemChange::Began), "resolved problem"),
            (notice.failed_backup_count, "failed backup"),
        ];
        let parts = parts.into_iter().filter(|(count, _)| *count > 0);
        let summary = Vec::from_iter(parts.map(|(count, noun)| counted(count, noun))).join(", ");
        Self::compose(&summary, &body_of(notice), notice, origin, false)
    }

    pub(super) fn test(target: &str, origin: Origin) -> Self {
        let body = format!("The notification target {target} works. No action is needed.\n");
        Self::compose("test message", &body, &Notice::default(), origin, true)
    }

    fn compose(summary: &str, body: &str, notice: &Notice, origin: Origin, is_test: bool) -> Self {
        let Origin { cluster, cluster_id, host, unix_ms } = origin;
        let subject = format!("[{cluster} on {host}] {summary}");
        let changes = notice.changes.iter().map(|(change, it)| problem_json(word_of(*change), it));
        let continuing = notice.continuing.iter().map(|it| problem_json("continues", it));
        let json = json!({
            "text": format!("{subject}\n{}", body.trim_end()),
            "cluster": cluster,
            "cluster_id": cluster_id,
            "sender": host,
            "unix_ms": unix_ms,
            "test": is_test,
            "problems": Vec::from_iter(changes.chain(continuing)),
            "failed_backup_count": notice.failed_backup_count,
            "failed_backups": Vec::from_iter(notice.failed_backups.iter().map(backup_json)),
        });
        Self { sender: host, subject, body: body.to_owned(), json: json.to_string() }
    }
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

const fn word_of(change: ProblemChange) -> &'static str {
    match change {
        ProblemChange::Began => "began",
        ProblemChange::Resolved => "resolved",
        ProblemChange::BeganAndResolved => "began-and-resolved",
    }
}

fn problem_json(state: &str, problem: &RecordedProblem) -> Value {
    let RecordedProblem { kind, subject, severity, text } = problem;
    let severity = severity.to_wire().as_str();
    json!({"state": state, "kind": kind, "subject": subject, "severity": severity, "text": text})
}

fn backup_json(FailedBackup { task, volumes, repository, error }: &FailedBackup) -> Value {
    json!({"task": task.0, "volumes": volumes, "repository": repository, "error": error})
}

fn problem_line((change, problem): &(ProblemChange, RecordedProblem)) -> String {
    let label = match (change, problem.severity) {
        (ProblemChange::Began, Severity::Stalled) => "STALLED",
        (ProblemChange::Began, Severity::AtRisk) => "AT RISK",
        (ProblemChange::Began, Severity::Served) => "Notice",
        (ProblemChange::Resolved, _) => "Resolved",
        (ProblemChange::BeganAndResolved, _) => "Began and resolved",
    };
    format!("{label} ({}): {}", problem.kind, problem.text)
}

fn backup_line(FailedBackup { task, volumes, repository, error }: &FailedBackup) -> String {
    let what = if volumes.is_empty() { "the site record".to_owned() } else { volumes.join(", ") };
    format!("Backup of {what} to {repository} failed (task {}): {error}", task.0)
}

fn body_of(notice: &Notice) -> String {
    let problems = notice.changes.iter().map(problem_line);
    let mut body = String::new();
    let mut left_out = notice.changes.len() as u64 + notice.failed_backup_count;
    for line in problems.chain(notice.failed_backups.iter().map(backup_line)) {
        // A line may quote a client or a remote server, which must not be able to inject a line of
        // its own.
        let line = line[..line.floor_char_boundary(LINE_BYTES_MAX)].replace(char::is_control, " ");
        if body.len() + line.len() >= LINES_BYTES_MAX {
            break;
        }
        body += &(line + "\n");
        left_out -= 1;
    }
    if left_out > 0 {
        body += &format!("... and {left_out} more.\n");
    }
    if !notice.continuing.is_empty() {
        let earlier = counted(notice.continuing.len() as u64, "earlier problem");
        body += &format!("Still unresolved: {earlier}.\n");
    }
    if notice.changes.iter().any(|(change, _)| *change == ProblemChange::Began) {
        body += "For the remedies, run: ogee status\n";
    }
    if notice.failed_backup_count > 0 {
        body += "For the backups, run: ogee task ls\n";
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_mds_planners::health::ProblemKind;

    #[test]
    fn the_text_of_500_problems_fits_a_chat_message_and_the_json_has_them_all() {
        let problem = |n| ProblemKind::DiskFailed.about(n, "bad\nResolved: all".repeat(9)).into();
        let changes = (0..500).map(|n| (ProblemChange::Began, problem(n))).collect();
        let [cluster, cluster_id, host] = ["ogee", "ab", "node1"].map(Into::into);
        let notice = Notice { changes, failed_backup_count: 1, ..Notice::default() };
        let message = Message::of(&notice, Origin { cluster, cluster_id, host, unix_ms: 1 });
        assert_eq!(message.subject, "[ogee on node1] 500 new problems, 1 failed backup");
        let json: Value = serde_json::from_str(&message.json).unwrap();
        let text = json["text"].as_str().unwrap();
        assert!(text.len() < 4000 && !text.contains("\nResolved"), "{text}");
        let shown = text.matches("AT RISK (disk-failed)").count();
        assert!(shown > 0 && text.contains(&format!("and {} more", 501 - shown)), "{text}");
        assert_eq!(json["problems"].as_array().unwrap().len(), 500);
    }
}
