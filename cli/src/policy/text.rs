//! Policies and the protection of volumes, as people read them.

use crate::labels;
use crate::output::{date, fields, joined, or_dash, table};
use ogee_common::size::ByteLen;
use ogee_proto::mds::{Keep, ProtectionState};
use ogee_reports::policies::{
    PolicyView, ProtectionSummaryView, ProtectionView, RoundView, SpecView,
};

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

fn selection(policy: &PolicyView) -> String {
    let filtered = policy.spec.filter.iter().map(|view| filter(&policy.spec.name, view));
    let parts = filtered.chain(policy.volume_paths.iter().cloned());
    let together = if policy.spec.together { " (together)" } else { "" };
    format!("{}{together}", joined(parts, ", "))
}

fn times(SpecView { cron, zone, .. }: &SpecView) -> String {
    let daily = || {
        let (minute, hour) = cron.strip_suffix(" * * *")?.split_once(' ')?;
        Some(format!("{:02}:{:02}", hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?))
    };
    format!("{} {zone}", daily().as_ref().unwrap_or(cron))
}

/// As `--keep` takes them.
pub(crate) fn rules(keep: ogee_sdk::Keep) -> String {
    let used = Keep::from(keep).rules().into_iter().filter(|(_, count)| *count > 0);
    joined(used.map(|(word, count)| format!("{word}={count}")), ",")
}

fn backups(spec: &SpecView) -> String {
    or_dash(spec.keep_backups.map(|keep| format!("{} in {}", rules(keep), spec.repository)))
}

pub(super) fn progress(RoundView { total, done, failed, .. }: &RoundView) -> String {
    let failed = if *failed > 0 { format!(", {failed} failed") } else { String::new() };
    format!("{done} of {total} done{failed}")
}

pub(super) fn policy(policy: &PolicyView) -> String {
    let spec = &policy.spec;
    let bandwidth = (spec.bandwidth > 0).then(|| format!(", {}/s", ByteLen(spec.bandwidth)));
    let mut lines = vec![
        ("policy", format!("{} (id:{})", spec.name, policy.id)),
        ("volumes", selection(policy)),
        ("when", times(spec)),
        ("backups", backups(spec)),
        ("snapshots", or_dash(spec.keep_snapshots.map(rules))),
        ("limits", format!("{} at once{}", spec.parallel, bandwidth.unwrap_or_default())),
        ("state", policy.state.to_string()),
        ("next", date(policy.next_due_unix_ms)),
    ];
    for round in policy.ended_round.iter().chain(&policy.open_rounds) {
        let what = if round.ended_unix_ms == 0 { "open round" } else { "last round" };
        lines.push((what, format!("{}, began {}", progress(round), date(round.began_unix_ms))));
    }
    lines.extend(policy.snapshot_round.map(|round| ("new snapshots", progress(&round))));
    lines.extend([("failure", policy.failure.clone()), ("waits for", policy.waits_for.clone())]);
    lines.retain(|(_, value)| !value.is_empty());
    fields(&lines)
}

pub(super) fn policies(list: &[PolicyView]) -> String {
    let mut text = table(list)
        .column("NAME", |p| &p.spec.name)
        .column("VOLUMES", selection)
        .column("WHEN", |p| times(&p.spec))
        .column("BACKUPS", |p| backups(&p.spec))
        .column("SNAPSHOTS", |p| or_dash(p.spec.keep_snapshots.map(rules)))
        .column("STATE", |p| p.state)
        .column("ROUND", |p| or_dash(p.latest_round().map(progress)))
        .to_string();
    for PolicyView { spec, failure, waits_for, open_rounds, .. } in list {
        if !failure.is_empty() {
            text += &format!("{}: {failure}\n", spec.name);
        }
        if !waits_for.is_empty() && !open_rounds.is_empty() {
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
