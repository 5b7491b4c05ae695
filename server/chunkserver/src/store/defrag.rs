//! Defragmentation: rewrites the pages of a row that small writes have scattered into one run.
//!
//! It orders the pages that the layer's newest content consists of, whichever version holds them.
//! So sequential reads stay fast after snapshots too. Invariant: only addresses change. They are
//! private to a replica, so this needs no log entry, and a crash merely undoes it.

use super::copyset_store::{CopysetStore, LoadedRows};
use super::error::Result;
use super::key::{ChunkKey, pages_of_row};
use super::lookup::{ChunkView, PageSource};
use super::page_io::blocks_of;
use super::row::PageState;
use ogee_common::id::VolumeSeq;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Counts the neighbouring pages whose blocks are not neighbours.
fn avoidable_seeks(sources: &[PageSource]) -> usize {
    let pairs = sources.windows(2).filter_map(|pair| pair[0].block().zip(pair[1].block()));
    pairs.filter(|(block, next)| block + 1 != *next).count()
}

impl CopysetStore {
    /// Takes the chunks that may be scattered and were not written since the last call.
    pub fn take_scattered(&self) -> Vec<ChunkKey> {
        let mut state = self.state();
        let quiet = state.scattered.extract_if(.., |_, was_written| !std::mem::take(was_written));
        quiet.map(|(at, _)| at).collect()
    }

    /// Defragments a row of a chunk if that is worthwhile and there is room. Returns how many pages
    /// it moved. Errors are local and fatal.
    pub async fn defragment(self: &Arc<Self>, at: ChunkKey, row: u8) -> Result<usize> {
        let view = ChunkView::Layer { at, seq: VolumeSeq(u64::MAX), chain: Arc::default() };
        let sources = self.sources_of(&view, pages_of_row(row)).await?;
        if avoidable_seeks(&sources) < self.process.tuning.defrag_seeks_min {
            return Ok(0);
        }
        let count = blocks_of(&sources).count();
        let run = self.process.on_pool(move |pool| pool.allocate_run(count as u64));
        let Some(run) = run.await? else { return Ok(0) };
        // This fills the page cache, so that no entry waits for the disk below.
        self.read_pages(&view, pages_of_row(row)).await?;

        let guard = self.write_lock.lock().await;
        let read = self.read_pages_locked(&guard, &view, pages_of_row(row)).await?;
        for (page, source) in read.bad_pages(pages_of_row(row).start) {
            self.report_damage(&source, at.chunk.0, page);
        }
        if read.sources != sources || !read.bad.is_empty() || !self.state().may_rewrite() {
            return Ok(0);
        }
        let mut moves: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut blocks = run.extents()[0].clone();
        for (i, page) in pages_of_row(row).enumerate() {
            if let PageSource::Data { version, crc, .. } = sources[i] {
                let block = blocks.next().expect("one for each page");
                self.process.pool.buffer().put(block, read.page(i));
                moves.entry(version).or_default().push((page, PageState::Data { crc, block }));
            }
        }
        let mut loaded = LoadedRows::new();
        for version in moves.keys() {
            loaded.extend(self.rows_to_change(*version, pages_of_row(row)).await?);
        }
        {
            let mut state = self.state();
            state.taken.extend(run.into_extents());
            for (version, pages) in moves {
                // Index 0: the row keeps the index of its last change.
                self.set_pages(&guard, &mut state, 0, version, &pages, &loaded);
            }
            state.want_checkpoint();
        }
        drop(guard);
        self.process.counters.defragmented_pages.fetch_add(count as u64, Ordering::Relaxed);
        self.limit_buffer().await?;
        Ok(count)
    }
}
