//! The copy engine: makes a target volume equal to a source by copying only what differs.
//!
//! ```text
//!   source, base ──> changes ──> Batch ── encode ··· decode ──> apply ──> target
//! ```
//!
//! The engine copies bytes as they are stored, so open all volumes with [`Volume::open_stored`].
//! Use a client with [`ogee_client::Workload::Bulk`], so that guest IO has priority.
//! `docs/internals/copying.md` explains why no change is missed. The caller must keep these rules:
//!
//! - The source does not change during the copy: it is a snapshot, or its writer is paused.
//! - Source and base are opened anew for each copy. A salvage (the recovery of a copyset that lost
//!   writes) can change their content, and only a new attach reports that.
//! - A copy resumes only with the same source and base. Otherwise, and after a salvage of the
//!   target, the half-written target must be passed as [`Base::Unknown`].
//! - During the copy, the target is at least as large as the source and the base.
//! - After the first complete copy into a layer, the caller calls [`Volume::mark_filled`].
//!
//! [`compare`] checks a finished copy by reading both sides, and [`Digests`] does so between sites.

mod batch;
mod compare;
mod digest;
mod error;
mod plan;
mod scan;
mod source;
mod target;

pub use batch::{Batch, ENCODED_BYTES_MAX, fuzz_batch};
pub use compare::{Differences, Scope, compare};
pub use digest::{ComparedRange, Digests};
pub use error::CopyError;
pub use plan::Base;
pub use scan::PageSet;
pub use source::{changes, differs, measure};
pub use target::{Progress, apply};

use crate::throttle::Throttle;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use ogee_client::{BlockDevice, Volume};

/// Copies the [`changes`] of `source` since `base` to `target` with [`apply`], starting at byte
/// `from`. `throttle` limits the rate of data bytes. Fails if the volumes have different data keys.
pub fn copy<'a>(
    source: &'a Volume,
    base: &'a Base,
    target: &'a Volume,
    from: u64,
    throttle: &'a Throttle,
    on_progress: &'a (dyn Fn(Progress) + Sync),
) -> BoxFuture<'a, Result<Progress, CopyError>> {
    Box::pin(async move {
        if source.attach_info().data_key != target.attach_info().data_key {
            return Err(CopyError::Mismatch("it has another key"));
        }
        let paced = changes(source, base, from).and_then(|batch| async move {
            throttle.pass(batch.data_bytes()).await;
            Ok(batch)
        });
        apply(target, from..source.info().size_bytes, paced.boxed(), on_progress).await
    })
}
