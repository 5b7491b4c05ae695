//! A reserve of space, so that backups can still be deleted from a repository that is full.
//!
//! Deleting a backup begins with small writes, such as the copy of its index. If the storage refuses
//! one of those for lack of space, the reserve is deleted and the write is tried again. The next
//! garbage collection puts the reserve back. Backups never use it.

use crate::backend::Backend;
use crate::error::{RepoErrorKind, Result};
use crate::layout::RESERVE;
use ogee_common::rng;

/// The size of the reserve. It needs to hold only a few indexes, because each removal frees as much
/// space as the copy of its index takes.
const RESERVE_BYTES: usize = 1 << 20;

impl Backend {
    /// Creates the reserve unless it exists. A failure is only logged, because the repository works
    /// without it until it is full.
    pub(crate) async fn restore_reserve(&self) {
        let restore = async {
            if !self.exists(RESERVE).await? {
                // Random bytes, because a file system may compress zeros away.
                let mut filler = vec![0; RESERVE_BYTES];
                rng::fill_secret(&mut filler);
                self.create(RESERVE, filler).await?;
            }
            Result::<()>::Ok(())
        };
        if let Err(error) = restore.await {
            tracing::info!(target: "controlpath", %error, "the repository has no reserve of space");
        }
    }

    /// Like [`Backend::create`], for an object that must be written before space can be freed.
    pub(crate) async fn create_from_reserve(&self, key: &str, object: Vec<u8>) -> Result<bool> {
        match self.create(key, object.clone()).await {
            Err(error) if error.kind == RepoErrorKind::NoSpace => {
                self.delete(RESERVE).await?;
                self.settle().await?;
                self.create(key, object).await
            }
            created => created,
        }
    }
}
