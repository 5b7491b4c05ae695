//! `ogee mirror status`, and the lines about mirrors in `ogee status`.

use super::Conditions;
use crate::output::{counted, date, joined, or_dash, span, table};
use crate::{Context, Result};
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_reports::mirrors::MirrorSummaryView;
use ogee_sdk::MirrorInfo;
use std::collections::BTreeMap;

/// The maximum number of distinct remarks below the table.
const DETAILS_MAX: usize = 8;

pub(super) async fn run(context: &Context, conditions: &Conditions) -> Result<()> {
    let mut mirrors = context.client()?.mirrors(&conditions.selection()).await?;
    mirrors.sort_by(|a, b| a.volume.cmp(&b.volume));
    context.out.result(&mirrors, |mirrors| listing(mirrors))
}

fn listing(mirrors: &[MirrorInfo]) -> String {
    if mirrors.is_empty() {
        return "found no mirrored volume; see: ogee mirror --help".to_owned();
    }
    // Number the groups from 1, because the table only has to show which volumes belong together.
    let mut groups = BTreeMap::new();
    for mirror in mirrors {
        let next = groups.len() + 1;
        groups.entry((&mirror.peer, &mirror.group)).or_insert(next);
    }
    let rows = table(mirrors)
        .column("VOLUME", |it| &it.volume)
        .column("GROUP", |it| groups[&(&it.peer, &it.group)])
        .column("ROLE", |it| it.role)
        .column("PEER", |it| &it.peer)
        .column("STATE", |it| it.state)
        .column("LAG", |it| or_dash(it.lag_ms.map(span)))
        .column("EVERY", |it| span(u64::from(it.interval_seconds) * 1000))
        .column("VERIFIED", verified)
        .column("SYNC", sync);
    format!("{}{}", rows.counted("mirrored volume"), details(mirrors))
}

fn verified(MirrorInfo { verification, .. }: &MirrorInfo) -> String {
    match verification.done_bytes.saturating_mul(100).checked_div(verification.total_bytes) {
        Some(percent) => format!("at {} %", percent.min(100)),
        None => or_dash(verification.finished_unix_ms.map(|then| {
            // After a clock has stepped back the age is unknown, and zero would understate it.
            let age = clock::unix_ms().checked_sub(then);
            age.map_or_else(|| date(then), |age| format!("{} ago", span(age)))
        })),
    }
}

fn sync(mirror: &MirrorInfo) -> String {
    if let Some(percent) = mirror.done_bytes.saturating_mul(100).checked_div(mirror.total_bytes) {
        return format!("at {percent} %");
    }
    or_dash(mirror.last_sync.map(|last| match last.wire_bytes {
        0 => "no change".to_owned(),
        bytes => format!("sent {} in {:.1} s", ByteLen(bytes), last.millis as f64 / 1000.0),
    }))
}

/// The remarks below the table. One cause often affects all volumes, so each remark appears only
/// once.
fn details(mirrors: &[MirrorInfo]) -> String {
    let mut volumes = BTreeMap::<&str, Vec<&str>>::new();
    for mirror in mirrors.iter().filter(|mirror| !mirror.detail.is_empty()) {
        volumes.entry(&mirror.detail).or_default().push(&mirror.volume);
    }
    let mut text = String::new();
    for (detail, hit) in volumes.iter().take(DETAILS_MAX) {
        let more = (hit.len() > 1).then(|| format!(" and {} more", hit.len() - 1));
        text += &format!("\n{}{}: {detail}", hit[0], more.unwrap_or_default());
    }
    if volumes.len() > DETAILS_MAX {
        text += "\nthere is more to say; name a volume or a folder";
    }
    text
}

/// `2 volumes to west: 2 ok; lag 8s`.
pub(crate) fn summary(view: &MirrorSummaryView) -> String {
    let ways = [(view.primaries, "to"), (view.secondaries, "from")];
    let ways = ways.into_iter().filter(|(count, _)| *count > 0);
    let ways = ways.map(|(count, way)| format!("{} {way}", counted(count, "volume")));
    let states = joined(view.volumes.iter().map(|(state, count)| format!("{count} {state}")), ", ");
    if states.is_empty() {
        return format!("none with {}", view.peer);
    }
    let lag = view.lag_ms.map(|lag| format!("; lag {}", span(lag))).unwrap_or_default();
    format!("{} {}: {states}{lag}", joined(ways, " and "), view.peer)
}
