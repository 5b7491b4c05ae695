//! Disk usage of a volume or the cluster, as text.
//!
//! Invariant: missing or incomplete figures from the MDS never fail a command, because the rest of
//! its output is still valid.

use crate::output::joined;
use ogee_common::size::ByteLen;
use ogee_reports::space::SpaceView;

/// The text of a usage that may not be known.
pub(crate) fn describe(space: Option<&SpaceView>) -> String {
    space.map_or_else(|| "not counted yet".to_owned(), text)
}

/// A compression ratio, such as `2.35x`.
pub(crate) fn ratio(logical_bytes: u64, stored_bytes: u64) -> String {
    let hundredths = u128::from(logical_bytes) * 100 / u128::from(stored_bytes.max(1));
    format!("{}.{:02}x", hundredths / 100, hundredths % 100)
}

fn text(view: &SpaceView) -> String {
    let parts = [
        (view.volume_bytes, "data"),
        (view.snapshot_bytes, "snapshots"),
        (view.trash_bytes, "trash"),
        (view.to_be_freed_bytes, "soon free"),
        (view.log_bytes + view.metadata_bytes, "logs and metadata"),
    ];
    let total: u64 = parts.iter().map(|(bytes, _)| bytes).sum();
    let shown = parts.iter().filter(|(bytes, _)| *bytes > 0);
    let shown = joined(shown.map(|(bytes, what)| format!("{what} {}", ByteLen(*bytes))), ", ");
    let split = if shown.is_empty() { shown } else { format!(": {shown}") };
    let missing = match view.disks - view.disks_counted.min(view.disks) {
        0 => String::new(),
        n => format!("; {n} of {} disks not counted", view.disks),
    };
    let logical = total - view.log_bytes - view.metadata_bytes;
    let saved = match view.saved_bytes.min(logical) {
        0 => String::new(),
        saved => {
            format!("; compression saves {} ({})", ByteLen(saved), ratio(logical, logical - saved))
        }
    };
    let stored = ByteLen(total - view.saved_bytes.min(logical));
    format!("{stored} on the disks{split}{saved}{missing}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::mds as m;

    #[test]
    fn the_line_names_every_byte_and_what_is_missing() {
        let space = m::Space {
            volume_bytes: 3 << 30,
            unread_bytes: 1 << 20,
            log_bytes: 1 << 30,
            counted: 3,
            chunkservers: 3,
            ..m::Space::default()
        };
        let text = |space: &m::Space| text(&SpaceView::from(*space));
        assert_eq!(
            text(&space),
            "4.0 GiB on the disks: data 3 GiB, soon free 1 MiB, logs and metadata 1 GiB"
        );
        assert_eq!(
            text(&m::Space { saved_bytes: 2 << 30, unread_bytes: 0, ..space }),
            "2 GiB on the disks: data 3 GiB, logs and metadata 1 GiB; compression saves 2 GiB (3.00x)"
        );
        assert_eq!(
            text(&m::Space { counted: 2, chunkservers: 3, ..m::Space::default() }),
            "0 B on the disks; 1 of 3 disks not counted"
        );
    }
}
