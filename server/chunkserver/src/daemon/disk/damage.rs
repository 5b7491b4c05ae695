//! The text file `damaged` marks a disk whose metadata store is corrupt.
//!
//! Every replica on the disk depends on that store. The damage may resurface at any time, or later
//! writes may hide it. So the process exits, and the file prevents a restart. The disk can only
//! return empty, as a new one, and the MDS rebuilds its replicas from the others. Invariant: this
//! program never removes the file.

use crate::daemon::error::{DaemonError, DaemonErrorKind, DaemonErrorReason, DamagedDisk};
use ogee_disk::DataDir;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

/// File name in the data directory.
const FILE: &str = "damaged";

pub(crate) fn refuse_damaged(dir: &DataDir, path: &Path) -> Result<(), DaemonError> {
    if dir.holds(FILE) {
        let verb = "use data directory with";
        let why = DaemonErrorReason::Condemned;
        return Err(DaemonErrorKind::DataDir.error(verb, &path.join(FILE), why));
    }
    Ok(())
}

/// Waits until the store reports metadata damage or a disk failure, and returns the message.
pub(crate) async fn found(mut damaged: watch::Receiver<Option<Arc<str>>>) -> Arc<str> {
    // Drop the channel's guard before the next await.
    let why = damaged.wait_for(Option::is_some).await.map(|why| why.clone().unwrap_or_default());
    match why {
        Ok(why) => why,
        // The store was dropped, so no report can arrive.
        Err(_) => std::future::pending().await,
    }
}

/// Marks the disk as damaged and returns the error to exit with.
pub(crate) fn mark_damaged(dir: &DataDir, path: &Path, why: &str) -> DaemonError {
    if let Err(error) = dir.write_small(FILE, format!("{why}\n").as_bytes()) {
        tracing::error!(error = &error as &dyn std::error::Error, "mark the damaged disk");
    }
    tracing::error!(target: "scrub", finding = "metadata", why, "the metadata of this disk is damaged");
    DaemonErrorKind::Disk.error("trust the metadata of", path, DamagedDisk(why.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condemned_disk_is_refused_for_good() {
        let tmp = tempfile::tempdir().expect("a temporary directory");
        let dir = DataDir::open(tmp.path()).expect("open");
        assert!(refuse_damaged(&dir, tmp.path()).is_ok());
        let error = mark_damaged(&dir, tmp.path(), "block checksum mismatch");
        assert_eq!(error.kind, DaemonErrorKind::Disk);
        let refused = refuse_damaged(&dir, tmp.path()).expect_err("must be refused");
        assert_eq!(refused.kind, DaemonErrorKind::DataDir);
        assert!(refused.with_advice().source.to_string().contains("--new-disk"));
        let text = std::fs::read_to_string(tmp.path().join(FILE)).expect("a mark");
        assert!(text.contains("block checksum mismatch"), "{text}");
    }
}
