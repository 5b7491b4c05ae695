//! Compares a copy with its source by reading both.
//!
//! It compares the bytes that a reader gets, so a hole equals a page of zeros, and it does not
//! matter whether a clone inherits a page or owns it. Encrypted volumes are compared as ciphertext.
//! Neither side may change during a comparison.

use super::batch::Run;
use super::error::CopyError;
use super::plan::Base;
use super::scan::{Block, PageSet, Probe, Scan};
use crate::Throttle;
use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, try_join, try_join_all};
use ogee_client::{BlockDevice, Volume};
use std::ops::Range;

/// Where two contents differ.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Differences {
    /// The total size of the ranges that differ; 0 if the contents are equal.
    pub bytes: u64,
    /// Where the first of those ranges begins.
    pub first_offset: u64,
}

impl Differences {
    /// Adds a differing range. Ranges must be added in ascending order.
    pub(super) const fn add(&mut self, range: Range<u64>) {
        if self.bytes == 0 {
            self.first_offset = range.start;
        }
        self.bytes += range.end - range.start;
    }
}

/// Which pages a comparison reads.
#[derive(Debug)]
pub enum Scope {
    /// All pages that hold data on either side. This relies on no record of changes.
    Everything,
    /// Only the pages that can have become different since an earlier comparison.
    Since {
        /// A snapshot that the copy was found equal to.
        base: Volume,
        /// A snapshot of the copy from that time. It reveals all later writes to the copy.
        base_copy: Option<Volume>,
        /// Without `base_copy`, this must contain every page that was written to the copy and that
        /// the source has not changed since `base`.
        written: PageSet,
    },
}

impl Scope {
    fn probes<'a>(&'a self, source: &'a Volume, copy: &'a Volume) -> Vec<Probe<'a>> {
        let mut probes = vec![];
        let mut compared_bytes = 0;
        if let Self::Since { base, base_copy, .. } = self
            && Base::Snapshot(base.clone()).trusted(source).snapshot().is_some()
        {
            probes.extend(Probe::changes(source, base));
            probes.extend(base_copy.iter().flat_map(|earlier| Probe::changes(copy, earlier)));
            compared_bytes = base.info().size_bytes;
        }
        // Also check all data beyond the size that was compared before. A layer may hold old data
        // past the end of a snapshot, which becomes visible when the volume grows.
        probes.extend([source, copy].map(|volume| Probe::data(volume, compared_bytes)));
        probes
    }
}

/// Compares `copy` with `source` page by page, from byte `from` to the end of `source`. If `copy`
/// is shorter, its missing end counts as different. `throttle` limits the bytes read from each
/// side. `on_progress` gets offsets below which nothing differs, where a later call can resume.
///
/// # Errors
/// [`CopyError::Read`] or [`CopyError::ReadCopy`]: a page that cannot be read is never equal.
pub fn compare<'a>(
    [source, copy]: [&'a Volume; 2],
    scope: &'a Scope,
    from: u64,
    throttle: &'a Throttle,
    on_progress: &'a (dyn Fn(u64) + Sync),
) -> BoxFuture<'a, Result<Differences, CopyError>> {
    Box::pin(async move {
        let size_bytes = source.info().size_bytes;
        let end = size_bytes.min(copy.info().size_bytes);
        let extra = match scope {
            Scope::Everything => &PageSet::default(),
            Scope::Since { written, .. } => written,
        };
        let scan = Scan::new(scope.probes(source, copy), extra, from..end);
        let mut scan = scan.await.map_err(CopyError::Scan)?;
        if matches!(scope, Scope::Since { .. }) {
            scan.skip_holes_of([source, copy]);
        }
        let mut found = Differences::default();
        while let Some(blocks) = scan.next().await.map_err(CopyError::Scan)? {
            throttle.pass(blocks.iter().map(Block::data_bytes).sum()).await;
            let comparisons = blocks.iter().map(|block| differing_runs(source, copy, block));
            for run in try_join_all(comparisons).await?.into_iter().flatten() {
                found.add(run.range);
            }
            if found.bytes == 0 {
                on_progress(scan.offset());
            }
        }
        if end < size_bytes {
            found.add(end..size_bytes);
        }
        Ok(found)
    })
}

async fn differing_runs(
    source: &Volume,
    copy: &Volume,
    block: &Block,
) -> Result<Vec<Run>, CopyError> {
    let wanted = block.read(source).map_err(CopyError::Read);
    let (wanted, found) = try_join(wanted, block.read(copy).map_err(CopyError::ReadCopy)).await?;
    let mut runs = vec![];
    for ((offset, wanted), (_, found)) in wanted.into_iter().zip(found) {
        runs.extend(Run::differences(offset, &wanted, Some(&found)));
    }
    Ok(runs)
}
