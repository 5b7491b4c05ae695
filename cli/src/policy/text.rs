//! Policies and the protection of volumes, as people read them.

use crate::labels;
use crate::output::{date, fields, joined, or_dash, span, table};
use ogee_common::size::ByteLen;
use ogee_proto::mds::{Keep, ProtectionState};
use ogee_reports::policies::{ProtectionSummaryView, ProtectionView};
use ogee_sdk::{PolicyInfo, PolicyRun, PolicySpec};

pub(crate) fn policies_counted(count: usize) -> String {
    format!("{count} {}", if count == 1 { "policy" } else { "policies" })
}

pub(crate) fn filter(policy: &str, filter: &ogee_sdk::VolumeFilter) -> String {
    let tenant = ogee_proto::access::top_folder(policy).unwrap_or(&filter.tenant);
    let folders = joined(filter.folders.iter().map(|folder| format!("{folder}/")), " or ");
    let parts = [
        Some("all".to_owned()),
        (!tenant.is_empty()).then(|| format!("of tenant {tenant}")),
        (!folders.is_empty()).then(|| format!("in {folders}")),
        (!filter.labels.is_empty()).then(|| format!("with {}", labels::describe(&filter.labels))),
        (!filter.except_labels.is_empty())
            .then(|| format!("except {}", labels::describe(&filter.except_labels))),
    ];
    joined(parts.into_iter().flatten(), " ")
}

fn selection(policy: &PolicyInfo) -> String {
    let filtered = policy.spec.filter.iter().map(|view| filter(&policy.spec.name, view));
    let parts = filtered.chain(policy.volume_paths.iter().cloned());
    let together = if policy.spec.together { " (together)" } else { "" };
    format!("{}{together}", joined(parts, ", "))
}

fn times(PolicySpec { cron, zone, .. }: &PolicySpec) -> String {
    let daily = || {
        let (minute, hour) = cron.strip_suffix(" * * *")?.split_once(' ')?;
        Some(format!("{:02}:{:02}", hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?))
    };
    or_dash((!cron.is_empty()).then(|| format!("{} {zone}", daily().as_ref().unwrap_or(cron))))
}

/// As `--keep` takes them.
pub(crate) fn rules(keep: Keep) -> String {
    let used = keep.rules().into_iter().filter(|(_, count)| *count > 0);
    joined(used.map(|(word, count)| format!("{word}={count}")), ",")
}

fn backups(spec: &PolicySpec) -> String {
    or_dash(spec.keep_backups.map(|keep| format!("{} in {}", rules(keep), spec.repository)))
}

fn mirror(policy: &PolicyInfo) -> String {
    or_dash(policy.spec.mirror.as_ref().map(|mirror| {
        let every = span(u64::from(mirror.interval_seconds) * 1000);
        let flat = if mirror.flatten_clones { " (clones flattened)" } else { "" };
        format!("{} to {} every {every}{flat}", policy.mirrored, mirror.peer)
    }))
}

pub(super) fn progress(PolicyRun { total, done, failed, .. }: &PolicyRun) -> String {
    let failed = if *failed > 0 { format!(", {failed} failed") } else { String::new() };
    format!("{done} of {total} done{failed}")
}

pub(super) fn policy(policy: &PolicyInfo) -> String {
    let spec = &policy.spec;
    let bandwidth = (spec.bandwidth > 0).then(|| format!(", {}/s", ByteLen(spec.bandwidth)));
    let mut lines = vec![
        ("policy", format!("{} (id:{})", spec.name, policy.id)),
        ("volumes", selection(policy)),
        ("when", times(spec)),
        ("backups", backups(spec)),
        ("snapshots", or_dash(spec.keep_snapshots.map(rules))),
        ("mirrors", mirror(policy)),
        ("limits", format!("{} at once{}", spec.parallel, bandwidth.unwrap_or_default())),
        ("state", policy.state.to_string()),
        ("next", date(policy.next_due_unix_ms)),
    ];
    for run in policy.ended_run.iter().chain(&policy.open_runs) {
        let what = if run.ended_unix_ms == 0 { "open run" } else { "last run" };
        lines.push((what, format!("{}, began {}", progress(run), date(run.began_unix_ms))));
    }
    lines.extend(policy.snapshot_run.map(|run| ("new snapshots", progress(&run))));
    lines.extend([("failure", policy.failure.clone()), ("waits for", policy.waits_for.clone())]);
    let is_idle =
        |name| !spec.has_schedule() && ["when", "limits", "state", "next"].contains(&name);
    lines.retain(|(name, value)| !value.is_empty() && !is_idle(*name));
    fields(&lines)
}

pub(super) fn policies(list: &[PolicyInfo]) -> String {
    let mut text = table(list)
        .column("NAME", |p| &p.spec.name)
        .column("VOLUMES", selection)
        .column("WHEN", |p| times(&p.spec))
        .column("BACKUPS", |p| backups(&p.spec))
        .column("SNAPSHOTS", |p| or_dash(p.spec.keep_snapshots.map(rules)))
        .column("MIRRORS", mirror)
        .column("STATE", |p| p.state)
        .column("RUN", |p| or_dash(p.latest_run().map(progress)))
        .to_string();
    for PolicyInfo { spec, failure, waits_for, open_runs, .. } in list {
        if !failure.is_empty() {
            text += &format!("{}: {failure}\n", spec.name);
        }
        if !waits_for.is_empty() && !open_runs.is_empty() {
            text += &format!("{} waits for {waits_for}\n", spec.name);
        }
    }
    text + &policies_counted(list.len())
}

pub(super) fn volumes(list: &[ProtectionView]) -> String {
    table(list)
        .column("VOLUME", |v| &v.volume)
        .column("STATE", |v| v.state)
        .column("POLICIES", |v| v.policies.join(", "))
        .column("LAST GOOD BACKUP", |v| {
            date(v.last_backup.as_ref().map_or(0, |b| b.snapshot_unix_ms))
        })
        .column("ID", |v| or_dash(v.last_backup.as_ref().map(|b| &b.backup)))
        .column("REPOSITORY", |v| or_dash(v.last_backup.as_ref().map(|b| &b.repository)))
        .column("ERROR", |v| &v.failure)
        .counted("volume")
}

/// The line in `ogee status`.
pub(crate) fn summary(summary: &ProtectionSummaryView) -> String {
    let count = |state: &ProtectionState| {
        let count = summary.volumes.get(state.as_str()).filter(|count| **count > 0)?;
        Some(format!("{count} {state}"))
    };
    let states = joined(ProtectionState::ALL.iter().filter_map(count), ", ");
    let parts = [
        Some(policies_counted(summary.policies as usize)),
        (!states.is_empty()).then(|| format!("volumes: {states}")),
        summary.oldest_backup_unix_ms.map(|at| format!("oldest {}", date(at))),
    ];
    format!("{} (ogee policy volumes)", joined(parts.into_iter().flatten(), "; "))
}
