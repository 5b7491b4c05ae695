//! Simulated power cuts for data files, part of a [`crate::FaultPlan`] and so for tests only.
//!
//! This module saves each page's content before every unflushed write. After a cut, each page
//! independently keeps a prefix of its unflushed writes, as a page cache and a reordering disk
//! allow. Creations and removals count as durable at once. Log files get torn writes instead.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

const PAGE: u64 = 4096;
const ZEROS: [u8; 4096] = [0; 4096];

/// Page contents before each unflushed write, oldest first. An empty `Vec` is a page of zeros.
#[derive(Debug, Default)]
pub(crate) struct UnflushedPages {
    files: BTreeMap<PathBuf, BTreeMap<u64, Vec<Vec<u8>>>>,
}

impl UnflushedPages {
    /// Saves the pages that an operation is about to change.
    pub(crate) fn before_change(
        &mut self,
        file: &File,
        path: &Path,
        offset: u64,
        len: u64,
    ) -> io::Result<()> {
        let pages = self.files.entry(path.to_owned()).or_default();
        let first = offset / PAGE;
        let end = (offset + len).div_ceil(PAGE);
        let mut held = vec![0u8; usize::try_from((end - first) * PAGE).unwrap_or(0)];
        let mut filled = 0;
        while filled < held.len() {
            match file.read_at(&mut held[filled..], first * PAGE + filled as u64)? {
                0 => break,
                n => filled += n,
            }
        }
        for (page, old) in (first..).zip(held.chunks_exact(ZEROS.len())) {
            let old = if *old == ZEROS { vec![] } else { old.to_vec() };
            pages.entry(page).or_default().push(old);
        }
        Ok(())
    }

    /// The file's content is durable.
    pub(crate) fn flushed(&mut self, path: &Path) {
        self.files.remove(path);
    }

    /// Gives every page the content it had after `survive(n)` of its `n` unflushed writes.
    pub(crate) fn cut(&mut self, survive: &mut dyn FnMut(usize) -> usize) -> io::Result<()> {
        let files = std::mem::take(&mut self.files).into_iter();
        let pages = files.flat_map(|(path, pages)| {
            pages.into_iter().map(move |(page, olds)| (path.clone(), page, olds))
        });
        for (path, page, olds) in pages {
            let kept = survive(olds.len());
            let Some(old) = olds.get(kept) else { continue };
            let old = if old.is_empty() { &ZEROS[..] } else { old };
            match OpenOptions::new().write(true).open(&path) {
                Ok(file) => file.write_all_at(old, page * PAGE)?,
                // The file was deleted after the write. Deletions count as durable, so there is
                // nothing to roll back.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}
