//! The volume of the scale model, and what each of its pages must hold. Pure.
//!
//! Every write gives a page bytes that it never had before, and that say which write it was. So the
//! oracles can tell what a data block holds without trusting the index.

use ogee_chunkserver::store::RowKey;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::limits::{CHUNK_BYTES, PAGES_PER_ROW};
use std::fmt;

/// The rows in use, each as chunk and row. Many small columns keep each fetch as short, compared
/// with Raft's timeouts, as it is on real links.
pub(super) const ROWS: [(u32, u8); 6] = [(0, 0), (0, 1), (1, 0), (2, 0), (3, 7), (4, 15)];
pub(super) const VOLUME_BYTES: u64 = 5 * CHUNK_BYTES as u64;
/// Pages in use at the start of each row. With fewer, a row would never get a patch.
pub(super) const ROW_PAGES: u32 = 68;
/// The load writes the first of them. Damage to the others stays until it is repaired.
pub(super) const HOT_PAGES: u32 = 44;
pub(super) const SECTOR: usize = 512;

/// A page of the volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Page {
    /// Index in [`ROWS`].
    pub(super) row: usize,
    pub(super) number: u32,
}

impl Page {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        (0..ROWS.len()).flat_map(|row| Self { row, number: 0 }.run(ROW_PAGES))
    }

    /// `count` pages from this one on.
    pub(super) fn run(self, count: u32) -> impl Iterator<Item = Self> {
        (self.number..self.number + count).map(move |number| Self { number, ..self })
    }

    pub(super) const fn chunk(self) -> u32 {
        ROWS[self.row].0
    }

    pub(super) fn is_in(self, key: RowKey) -> bool {
        (key.version.at.chunk.0, key.row) == ROWS[self.row]
    }

    pub(super) fn offset(self) -> u64 {
        let in_chunk = u32::from(ROWS[self.row].1) * PAGES_PER_ROW + self.number;
        u64::from(self.chunk() * CHUNK_BYTES) + u64::from(in_chunk) * PAGE as u64
    }

    const fn index(self) -> usize {
        self.row * ROW_PAGES as usize + self.number as usize
    }
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "chunk {} row {} page {}", self.chunk(), ROWS[self.row].1, self.number)
    }
}

/// The content of a page. Each written page has a *stamp* of its own; 0 stands for zeros.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Content {
    pub(super) stamp: u32,
    /// Differs from `stamp` after a write to the first sector alone.
    first_sector: u32,
}

impl Content {
    /// Pages with an odd stamp end in their own CRC32C, so they all have the same checksum.
    pub(super) fn bytes(self) -> Vec<u8> {
        let mut page = self.stamp.to_le_bytes().repeat(PAGE / 4);
        if self.stamp % 2 == 1 {
            let (body, end) = page.split_at_mut(PAGE - 4);
            end.copy_from_slice(&crc32c(body).to_le_bytes());
        }
        page[..4].copy_from_slice(&self.first_sector.to_le_bytes());
        page
    }

    /// `None` if no write makes such a page.
    pub(super) fn of(page: &[u8]) -> Option<Self> {
        let word = |at: usize| page[at..].first_chunk().copied().map(u32::from_le_bytes);
        let content = Self { first_sector: word(0)?, stamp: word(SECTOR)? };
        (content.bytes() == page).then_some(content)
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first_sector {
            0 => write!(f, "zeros"),
            stamp if stamp == self.stamp => write!(f, "write {stamp}"),
            sector => write!(f, "write {} with sector write {sector}", self.stamp),
        }
    }
}

/// What a read of one page may return: a range of the page's history.
#[derive(Debug, Clone, Copy, Default)]
struct Expected {
    oldest: usize,
    newest: usize,
    /// Faults have destroyed all copies, so an error is right too.
    may_fail: bool,
}

/// The head of the volume, or one of its snapshots.
#[derive(Debug, Clone)]
pub(super) struct View {
    /// As a client opens it.
    pub(super) name: String,
    /// It reads the chunk versions up to this seq.
    pub(super) seq: u64,
    pages: Vec<Expected>,
}

impl View {
    pub(super) fn may_fail(&self, page: Page) -> bool {
        self.pages[page.index()].may_fail
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Write,
    WriteSector,
    Discard,
}

pub(super) const VOLUME: &str = "disk";

/// What the guest has written. A page has at most one write in flight.
#[derive(Debug)]
pub(super) struct Model {
    /// The head comes first.
    pub(super) views: Vec<View>,
    /// All that was ever sent to each page.
    histories: Vec<Vec<Content>>,
    stamp: u32,
}

impl Model {
    pub(super) fn new(has_equal_checksums: bool) -> Self {
        let pages = Page::all().map(|_| Expected::default()).collect();
        Self {
            views: vec![View { name: VOLUME.to_owned(), seq: u64::MAX, pages }],
            histories: Page::all().map(|_| vec![Content::default()]).collect(),
            stamp: has_equal_checksums.into(),
        }
    }

    pub(super) fn head(&self) -> &View {
        &self.views[0]
    }

    /// There are several during a write, and after a declared loss.
    pub(super) fn allowed(&self, view: &View, page: Page) -> &[Content] {
        let Expected { oldest, newest, .. } = view.pages[page.index()];
        &self.histories[page.index()][oldest..=newest]
    }

    /// The contents that some view may need, without those that are beyond rescue.
    pub(super) fn needed(&self, page: Page) -> impl Iterator<Item = Content> {
        let views = self.views.iter().filter(move |view| !view.may_fail(page));
        views.flat_map(move |view| self.allowed(view, page)).copied()
    }

    /// Notes that a change is about to be sent, and returns the page's content after it.
    pub(super) fn begin(&mut self, page: Page, change: Change) -> Content {
        self.stamp += 2;
        let history = &mut self.histories[page.index()];
        let content = match change {
            Change::Write => Content { stamp: self.stamp, first_sector: self.stamp },
            Change::WriteSector => {
                Content { first_sector: self.stamp, ..history[history.len() - 1] }
            }
            Change::Discard => Content::default(),
        };
        self.views[0].pages[page.index()].newest = history.len();
        history.push(content);
        content
    }

    pub(super) fn acknowledge(&mut self, page: Page) {
        let expected = &mut self.views[0].pages[page.index()];
        expected.oldest = expected.newest;
        expected.may_fail = false;
    }

    pub(super) fn add_snapshot(&mut self, name: &str, seq: u64) {
        self.views.push(View { name: format!("{VOLUME}@{name}"), seq, ..self.head().clone() });
    }

    /// Faults have destroyed all copies of a content.
    pub(super) fn give_up(&mut self, page: Page, content: Content) {
        for view in 0..self.views.len() {
            if self.allowed(&self.views[view], page).contains(&content) {
                self.views[view].pages[page.index()].may_fail = true;
            }
        }
    }

    /// Goes back to a survivor, whose checkpoint `holds` this for a seq and a page. Its log may
    /// have any later write.
    pub(super) fn go_back(&mut self, holds: impl Fn(u64, Page) -> Option<Content>) {
        for view in &mut self.views {
            for page in Page::all() {
                let held = holds(view.seq, page);
                let expected = &mut view.pages[page.index()];
                let is_held = |n: &usize| Some(self.histories[page.index()][*n]) == held;
                // Every replica had the first write before the faults began.
                expected.oldest = (1..=expected.newest).find(is_held).unwrap_or(1);
                expected.may_fail |= held.is_none();
            }
        }
    }
}
