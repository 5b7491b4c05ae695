//! Disk usage of a volume or the cluster, as text and JSON.
//!
//! Invariant: missing or incomplete figures from the MDS never fail a command, because the rest of
//! its output is still valid.

use crate::output::joined;
use ogee_client::MdsClient;
use ogee_common::clock;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use serde::Serialize;

/// Disk usage, summed over all disks.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct SpaceView {
    /// Current volume data, excluding data inherited from parents.
    volume_bytes: u64,
    /// Data needed only by snapshots and by the clones and volumes based on them.
    snapshot_bytes: u64,
    /// Data needed only by the trash.
    trash_bytes: u64,
    /// Deleted or overwritten data that will be freed soon.
    to_be_freed_bytes: u64,
    /// Logs of the chunkservers; 0 for a volume.
    log_bytes: u64,
    /// Metadata of the chunkservers; 0 for a volume.
    metadata_bytes: u64,
    /// Age of the oldest count, ms.
    counted_ms_ago: u64,
    /// How many of `disks` are included in the figures.
    disks_counted: u32,
    disks: u32,
}

impl SpaceView {
    /// Queries the usage of a volume, or of the cluster if `path` is empty.
    pub(crate) async fn ask(mds: &MdsClient, path: &str) -> Option<Self> {
        let space = mds.get_space(m::GetSpaceRequest { path: path.to_owned() }).await.ok()?;
        (space.counted > 0).then(|| Self::from(space))
    }

    /// The text of a usage that may not be known.
    pub(crate) fn describe(space: Option<&Self>) -> String {
        space.map_or_else(|| "not counted yet".to_owned(), Self::text)
    }

    fn text(&self) -> String {
        let parts = [
            (self.volume_bytes, "data"),
            (self.snapshot_bytes, "snapshots"),
            (self.trash_bytes, "trash"),
            (self.to_be_freed_bytes, "soon free"),
            (self.log_bytes + self.metadata_bytes, "logs and metadata"),
        ];
        let total: u64 = parts.iter().map(|(bytes, _)| bytes).sum();
        let shown = parts.iter().filter(|(bytes, _)| *bytes > 0);
        let shown = joined(shown.map(|(bytes, what)| format!("{what} {}", ByteLen(*bytes))), ", ");
        let split = if shown.is_empty() { shown } else { format!(": {shown}") };
        let missing = match self.disks - self.disks_counted.min(self.disks) {
            0 => String::new(),
            n => format!("; {n} of {} disks not counted", self.disks),
        };
        format!("{} on the disks{split}{missing}", ByteLen(total))
    }
}

impl From<m::Space> for SpaceView {
    fn from(s: m::Space) -> Self {
        Self {
            volume_bytes: s.volume_bytes,
            snapshot_bytes: s.snapshot_bytes,
            trash_bytes: s.trash_bytes,
            to_be_freed_bytes: s.unread_bytes,
            log_bytes: s.log_bytes,
            metadata_bytes: s.metadata_bytes,
            counted_ms_ago: clock::unix_ms().saturating_sub(s.counted_unix_ms),
            disks_counted: s.counted,
            disks: s.chunkservers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let text = |space: &m::Space| SpaceView::from(*space).text();
        assert_eq!(
            text(&space),
            "4.0 GiB on the disks: data 3 GiB, soon free 1 MiB, logs and metadata 1 GiB"
        );
        assert_eq!(
            text(&m::Space { counted: 2, chunkservers: 3, ..m::Space::default() }),
            "0 B on the disks; 1 of 3 disks not counted"
        );
    }
}
