//! Applies Paste entries, which carry pages of the backup that a layer is based on (ADR 0016).
//!
//! A paste fills only missing pages of the layer's *base version* (seq [`BASE_SEQ`], see
//! [`super::flatten`]), which writes and merges never touch. The backup is immutable and the sender
//! has verified it, so each page has only one possible content. Therefore:
//!
//! - **Readers see no difference.** A base version page is visible exactly where no nearer layer
//!   and no version up to the reader's seq holds the page. Before the paste, the reader was told
//!   "missing" there and read the backup. An earlier or later write, zero or discard lies above the
//!   pasted page and wins. A snapshot sees the page as if it had always been there.
//! - **A paste needs no fence, seq or term.** It is idempotent, whoever sends it and however late.
//!   Two hydrators and a guest's client may paste concurrently.
//! - **Deleted layers stay deleted.** Each copyset keeps a tombstone and layer ids are never
//!   reused, so a late paste is refused ([`super::LayerRefusal::LayerGone`]).
//! - **A present page stays present** at every seq that is read. Only `DropVersion` takes a page
//!   from a version, and it moves the page to a version that every higher needed seq reads. A
//!   client relies on this when it makes a page present and then writes part of it.
//!
//! # Replay and replicas
//!
//! The entry carries its data. It fills the pages that the base version's rows lack at that point
//! in the log, always with the same bytes. After a Raft snapshot install, rows may be ahead of the
//! log. The base version then already has the page, from this entry or an equivalent one. An
//! earlier *partial* write sees the page as absent or, with rows ahead, as pasted. Both give the
//! same result: a client writes part of a page only if the page is already present (then this entry
//! changes nothing) or the backup has zeros there.

use super::copyset_store::CopysetStore;
use super::error::ChunkStoreError;
use super::flatten::BASE_SEQ;
use super::key::{VersionKey, first_page, pages_of_row};
use super::pages::PageSet;
use super::record::VersionRecord;
use super::write::NewPage;
use ogee_common::checksum::PAGE;
use ogee_proto::data::PasteHead;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl CopysetStore {
    /// Applies an admitted Paste entry. Returns [`ChunkStoreError::Entry`] on a checksum mismatch.
    pub(crate) async fn paste(
        self: &Arc<Self>,
        index: u64,
        head: &PasteHead,
        data: &[u8],
    ) -> Result<(), ChunkStoreError> {
        if !head.pages.matches(data) {
            return Err(ChunkStoreError::Entry { index });
        }
        let gate = self.gate.lock().await;
        let target = VersionKey::new(head.layer, head.chunk, BASE_SEQ);
        let (row, first) = (head.pages.row, first_page(head.pages.row));
        let loaded = self.rows_to_change(target, pages_of_row(row)).await?;
        let known = self.known_row(&self.state(), &loaded, target.row(row)).loaded();
        let held = known.map_or(PageSet::EMPTY, |row| row.held());
        let carried = PageSet::decode(&head.pages.data)
            .iter()
            .zip(data.chunks_exact(PAGE))
            .zip(&head.pages.crcs);
        let (mut pages, mut pieces) = (vec![], vec![]);
        for ((page, bytes), crc) in carried.filter(|((page, _), _)| !held.contains(*page)) {
            pages.push((first + page, NewPage::Data(*crc)));
            pieces.push((first + page, bytes));
        }
        let zero = PageSet::decode(&head.pages.zero).minus(held);
        pages.extend(zero.iter().map(|page| (first + page, NewPage::Zero)));
        if pages.is_empty() {
            return Ok(());
        }
        self.state().ensure_version(target, VersionRecord::default());
        if !pieces.is_empty() {
            self.write_file(&gate, target, &loaded, &pieces).await?;
        }
        self.set_pages(&gate, index, target, &pages, &loaded);
        self.process.counters.pasted_pages.fetch_add(pages.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}
