//! Keeps a node running after other programs have filled its file system, and measures that file
//! system for `ogee status` and the metrics.
//!
//! Any space that a node frees is soon taken by the program that filled the disk. So a node first
//! uses what it already has: changed rows are kept in memory ([`OverflowStore`]), and the log,
//! whose segments are preallocated, keeps every change durable. The node releases its [`Ballast`]
//! only when the log is about to run out of room. See `docs/internals/full-disks.md`.

use crate::nodes::roster_store::RosterStore;
use ogee_common::limits::METADATA_ROOM_BYTES;
use ogee_common::sim;
use ogee_disk::{Ballast, DataDir, DiskError, DiskErrorKind, OverflowStore};
use ogee_proto::mds::MdsDisk;
use ogee_raft::Wal;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(500);
/// The ballast is released when the log has less room than this. It refuses large entries at 4 MiB.
const LOG_ROOM_BYTES_MIN: u64 = 6 << 20;

/// The resources with which a node survives a full file system.
pub(crate) struct Reserve {
    pub(crate) store: Arc<OverflowStore>,
    pub(crate) wal: Wal,
    /// `dir` and `ballast` hold the data directory's lock. They are declared last, so that the
    /// stores are closed before the lock is released.
    pub(crate) dir: DataDir,
    pub(crate) ballast: Ballast,
}

impl Reserve {
    /// Adjusts the ballast and publishes the measurements in `nodes`, until the future is dropped.
    pub(crate) async fn run(mut self, nodes: Arc<RosterStore>) {
        loop {
            let step = nodes.jobs.begin("reserve");
            let work = sim::spawn_blocking(move || (self.adjust(), self.measure(), self));
            let Ok((adjusted, measured, returned)) = work.await else { return };
            self = returned;
            let measured = measured.map(|disk| *nodes.disk.lock() = Some(disk));
            // Do not report a full disk as a failing job, because it is reported as a separate
            // problem.
            let is_full = |error: &DiskError| error.kind() == DiskErrorKind::NoSpace;
            let adjusted =
                adjusted.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) });
            drop(step.end(measured.and(adjusted)));
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn adjust(&mut self) -> Result<(), DiskError> {
        let log = self.wal.pressure();
        if log.no_space && log.room_bytes < LOG_ROOM_BYTES_MIN {
            self.ballast.release()
        } else if self.is_refused() {
            Ok(())
        } else {
            self.ballast.take()
        }
    }

    /// Whether writes are failing for lack of space. The free space alone does not show this,
    /// because a disk quota may be exhausted.
    fn is_refused(&self) -> bool {
        self.store.is_overflowing() || self.wal.pressure().no_space
    }

    fn measure(&self) -> Result<MdsDisk, DiskError> {
        let (usage, free_inodes) = self.dir.file_system_usage()?;
        let folder = self.dir.path("");
        Ok(MdsDisk {
            host: host_name(),
            mount_point: mount_point(&folder).display().to_string(),
            folder: folder.display().to_string(),
            capacity_bytes: usage.total_bytes,
            free_bytes: usage.free_bytes,
            free_inodes,
            reserve_bytes: self.ballast.releasable_bytes() + self.wal.pressure().room_bytes,
            is_full: self.is_refused()
                || usage.free_bytes < METADATA_ROOM_BYTES / 8
                || free_inodes == Some(0),
        })
    }
}

/// This host's name, for messages.
pub(crate) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Some(name.trim()).filter(|name| !name.is_empty()).unwrap_or("localhost").to_owned()
}

/// The highest folder above `folder` that is on the same file system.
fn mount_point(folder: &Path) -> PathBuf {
    let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let inside = folder.ancestors().take_while(|above| device(above) == device(&folder));
    inside.last().unwrap_or(&folder).to_owned()
}
