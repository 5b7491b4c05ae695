//! A replica: store, state machine and the disk below it, which can be killed or lose power.

use super::Rng;
use super::world::{CHUNKS, COPYSET, Image, REGIONS, Step, World, backup_page, sector_bytes};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::store::{
    ChunkKey, ChunkStore, ChunkView, CopysetBypass, CopysetStore, LayerSpace, ReadChain, ReadError,
    ReadOutcome, ReadRange, SpaceCache, StoreTuning, Throttle,
};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, Term, VolumeSeq};
use ogee_common::limits::CHUNK_BYTES;
use ogee_disk::{DataDir, FaultPlan, MemStore, MetaStore};
use ogee_proto::data::{Ancestor, Command, LIVE_READ_SEQ, LayerHeader, Status, WriteHeader};
use ogee_raft::api::{
    Applied, ApplyEntry, EntryKind, LogPos, RaftSnapshot, SnapshotSource, StateMachine,
    StateMachineError, WalBypass,
};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// By layer, chunk and page: the seqs of the versions that hold it, and whether with data.
type HeldPages = BTreeMap<(LayerId, ChunkIndex, u32), Vec<(u64, bool)>>;

/// What a power cut may leave of the regions of a data file, per file name.
type Synced = BTreeMap<PathBuf, Vec<u8>>;

pub struct Replica {
    temp: tempfile::TempDir,
    meta: Arc<MemStore>,
    pub faults: Arc<FaultPlan>,
    tuning: StoreTuning,
    synced: Synced,
    log: Log,
    begun: Option<Begun>,
    pub parts: Option<Parts>,
}

/// What the replica's own log holds, as far as it is not the world's.
#[derive(Default)]
struct Log {
    /// Entries that were appended.
    len: usize,
    /// The references of entries that bypassed the log.
    references: BTreeMap<usize, Bytes>,
    /// Of these, those that an earlier process appended: their data is only on the disk.
    recovered: BTreeSet<usize>,
    /// Files that were flushed since the last checkpoint began, because a shadow write went to
    /// them.
    flushed: BTreeSet<PathBuf>,
    /// Checkpoints that were made in one go.
    checkpoints: usize,
}

pub struct Parts {
    pub placer: CopysetBypass,
    pub machine: CopysetMachine,
    pub store: Arc<CopysetStore>,
    pub process: Arc<ChunkStore>,
    pub loaded: Applied,
    cache: tokio::sync::Mutex<SpaceCache>,
}

/// A checkpoint that has begun and was not finished yet.
struct Begun {
    done: BoxFuture<'static, Result<Applied, StateMachineError>>,
    applied: Applied,
    /// What it will make durable at least.
    synced: Synced,
}

/// Tiny caches, so that rows and files are evicted and loaded all the time.
pub fn tiny() -> StoreTuning {
    StoreTuning {
        row_cache_rows: 3,
        open_files: 2,
        bypass_bytes_min: Some(0),
        spare_slot_retention: Duration::ZERO,
        fold_pages: 2,
        writeback_bytes: 64 << 10,
        horizon_entries: 3,
        no_space_pause: Duration::from_millis(1),
        ..StoreTuning::default()
    }
}

impl Replica {
    pub async fn new(tuning: StoreTuning) -> Self {
        let temp = tempfile::tempdir().expect("temp dir");
        let mut replica = Self {
            temp,
            meta: Arc::default(),
            faults: FaultPlan::new(),
            tuning,
            synced: Synced::new(),
            log: Log::default(),
            begun: None,
            parts: None,
        };
        replica.start().await;
        replica
    }

    pub fn root(&self) -> PathBuf {
        self.temp.path().to_path_buf()
    }

    pub fn meta(&self) -> Arc<MemStore> {
        Arc::clone(&self.meta)
    }

    pub async fn start(&mut self) {
        let dir = DataDir::open_with_faults(self.temp.path(), Some(Arc::clone(&self.faults)))
            .expect("data dir");
        let meta: Arc<dyn MetaStore> = Arc::clone(&self.meta) as Arc<dyn MetaStore>;
        let process = ChunkStore::new(dir, meta, self.tuning.clone());
        let store = process.copyset(COPYSET);
        let mut machine = CopysetMachine::new(Arc::clone(&store));
        let placer = CopysetBypass::new(Arc::clone(&store));
        placer.opened(self.log.len.saturating_sub(1) as u64);
        self.log.recovered = self.log.references.keys().copied().collect();
        let loaded = machine.load().await.expect("load");
        let cache = SpaceCache::default().into();
        self.parts = Some(Parts { placer, machine, store, process, loaded, cache });
    }

    pub fn parts(&mut self) -> &mut Parts {
        self.parts.as_mut().expect("running")
    }

    pub fn store(&self) -> Arc<CopysetStore> {
        Arc::clone(&self.parts.as_ref().expect("running").store)
    }

    /// Index of the next entry to apply.
    pub fn next_index(&self) -> usize {
        let applied = self.store().applied();
        applied.pos.map_or(0, |p| usize::try_from(p.index).expect("small") + 1)
    }

    /// Appends an entry to the replica's log, which its data may bypass. Sometimes it replaces an
    /// uncommitted entry of another leader.
    async fn append(&mut self, index: usize, entry: &ApplyEntry) {
        let EntryKind::Command(command) = &entry.kind else { return };
        let Ok(Command::Write(header, data)) = Command::decode(command) else { return };
        if index.is_multiple_of(5) {
            let lost = vec![0xEE; data.len()];
            let crcs = fragment_crcs(header.at.offset, &lost).collect();
            let lost = Command::Write(WriteHeader { at: header.at, crcs }, lost.into()).encode();
            self.shadow_write(LogPos { term: Term(entry.pos.term.0 + 1000), ..entry.pos }, &lost)
                .await;
        }
        if let Some(reference) = self.shadow_write(entry.pos, command).await {
            let name = format!(
                "{:08x}.{:016x}.{:016x}",
                header.at.chunk.0, header.at.layer.0, header.at.seq.0
            );
            let path = self.temp.path().join("chunks/00000007").join(name);
            self.synced.insert(path.clone(), regions_of(&path));
            self.log.flushed.insert(path);
            self.log.references.insert(index, reference);
        }
    }

    async fn shadow_write(&mut self, pos: LogPos, command: &Bytes) -> Option<Bytes> {
        let placer = &self.parts().placer;
        if !placer.expect(pos, command) {
            return None;
        }
        // Every other time as on a follower: direct IO from a buffer that ends at a page.
        placer.leads(pos.index.is_multiple_of(2));
        let mut buffer = ogee_disk::AlignedBuf::with_capacity(command.len());
        let start = buffer.capacity() - command.len();
        buffer.set_len(start);
        buffer.extend(command);
        placer
            .write_data(vec![(pos, Bytes::from_owner(buffer).slice(start..))])
            .await
            .pop()
            .expect("one answer for each")
    }

    /// Entries that bypassed the log so far.
    pub fn bypassed(&self) -> usize {
        self.log.references.len()
    }

    /// The entry as the log passes it to the state machine.
    fn logged(&self, index: usize, entry: &ApplyEntry) -> ApplyEntry {
        let reference =
            self.log.references.get(&index).filter(|_| self.log.recovered.contains(&index));
        let kind = reference.map_or_else(
            || entry.kind.clone(),
            |reference| EntryKind::Reference(reference.clone()),
        );
        ApplyEntry { pos: entry.pos, kind }
    }

    /// Applies what the replica has not, up to `end`, one entry per call. Its log is some entries
    /// ahead.
    pub async fn catch_up(&mut self, log: &[Step], end: usize) {
        for (index, step) in log[..end].iter().enumerate().skip(self.next_index()) {
            self.log.len = self.log.len.max(index);
            while self.log.len < log.len().min(index + 1 + index % 4) {
                self.append(self.log.len, &log[self.log.len].entry).await;
                self.log.len += 1;
            }
            if index.is_multiple_of(6) {
                self.store().free_spare_slots(usize::MAX).await.expect("free");
            }
            let entry = self.logged(index, &step.entry);
            if matches!(entry.kind, EntryKind::Command(_)) && self.needs_checkpoint_before(&entry) {
                // The store will make a checkpoint, which another one that has begun must not keep
                // waiting.
                Box::pin(self.finish_checkpoint(&[])).await;
                self.checkpoint().await;
            }
            let reply = self.parts().machine.apply(vec![entry]).await.expect("apply");
            assert_eq!(status_of(&reply[0]), step.status, "reply of {:?}", step.entry.pos);
        }
    }

    pub async fn checkpoint(&mut self) {
        self.log.checkpoints += 1;
        let applied = self.parts().machine.checkpoint().await.expect("checkpoint");
        assert_eq!(applied, self.store().applied());
        self.remember_synced();
    }

    fn needs_checkpoint_before(&self, entry: &ApplyEntry) -> bool {
        let EntryKind::Command(command) = &entry.kind else { return false };
        match Command::decode(command) {
            Ok(Command::Write(header, _)) => self.store().needs_checkpoint_before(&header.at),
            Ok(Command::Zero(header)) => self.store().needs_checkpoint_before(&header.at),
            _ => false,
        }
    }

    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Begins a checkpoint beside which entries can be applied.
    pub fn begin_checkpoint(&mut self) {
        let done = self.parts().machine.background_checkpoint().expect("nothing is in its way");
        self.log.flushed.clear();
        self.begun = Some(Begun { done, applied: self.store().applied(), synced: self.content() });
    }

    /// Finishes the checkpoint that has begun, if one has, while the replica applies what it has
    /// not.
    pub async fn finish_checkpoint(&mut self, log: &[Step]) {
        let Some(begun) = self.begun.take() else { return };
        let checkpoints = self.log.checkpoints;
        let (applied, ()) = tokio::join!(begun.done, self.catch_up(log, log.len()));
        assert_eq!(applied.expect("checkpoint"), begun.applied);
        if self.log.checkpoints > checkpoints {
            return;
        }
        // What was flushed since is newer.
        let Self { synced, log, .. } = self;
        synced.retain(|path, _| log.flushed.contains(path));
        for (path, content) in begun.synced {
            synced.entry(path).or_insert(content);
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        let dir = self.temp.path().join("chunks/00000007");
        let entries = std::fs::read_dir(dir).expect("chunk directory");
        let mut files: Vec<PathBuf> = entries.map(|e| e.expect("entry").path()).collect();
        files.sort();
        files
    }

    /// Everything in the files is durable now.
    pub fn remember_synced(&mut self) {
        self.synced = self.content();
    }

    fn content(&self) -> Synced {
        self.files().into_iter().map(|path| (path.clone(), regions_of(&path))).collect()
    }

    fn stop(&mut self) {
        self.begun = None;
        self.parts = None;
    }

    /// The process is killed; the operating system keeps what was written.
    pub async fn kill(&mut self) {
        self.stop();
        self.meta.power_cut(0);
        self.start().await;
    }

    /// The power fails: of what was not flushed, each sector is old or new; names may be lost;
    /// unlinked files may be back.
    pub async fn power_cut(&mut self, rng: &mut Rng) {
        self.stop();
        self.meta.power_cut(usize::try_from(rng.below(3)).expect("small"));
        for path in self.files() {
            let old = self.synced.get(&path).cloned();
            if old.is_none() && rng.chance(2) {
                std::fs::remove_file(&path).expect("lose a file");
                continue;
            }
            tear(&path, &old.unwrap_or_else(|| vec![0; HALF_BYTES]), rng);
        }
        for (path, content) in &self.synced {
            if !path.exists() && rng.chance(2) {
                put_regions(path, content);
            }
        }
        self.start().await;
    }

    /// Reads every view of the world and compares it with the oracle; its page maps, too.
    pub async fn check(&self, world: &World) {
        self.confirm_alone().await;
        self.check_page_maps(world).await;
        self.check_refusals(world);
        self.count_space().await;
        for version in self.store().versions() {
            assert!(!world.layers[&version.at.layer.0].gone, "{version:?} of a deleted layer");
        }
        for (layer, seq) in world.views() {
            for chunk in 0..CHUNKS {
                let l = &world.layers[&layer];
                self.check_chunk(world, (layer, chunk, seq), l.ancestors()).await;
                if !l.old_chain.is_empty() {
                    self.check_chunk(world, (layer, chunk, seq), l.old_ancestors()).await;
                }
            }
        }
    }

    /// Checks that reads are refused exactly for deleted snapshots and layers.
    fn check_refusals(&self, world: &World) {
        let store = self.store();
        for (id, layer) in &world.layers {
            for seq in (1..=layer.seq).chain([LIVE_READ_SEQ.0]) {
                let is_there = !layer.gone && (layer.needed.contains(&seq) || seq >= layer.seq);
                let admitted = store.admit_read(&reader(*id, seq));
                assert_eq!(
                    admitted.is_ok(),
                    is_there,
                    "layer {id} seq {seq}: {admitted:?}, {:?}",
                    store.layer(LayerId(*id))
                );
            }
        }
    }

    /// Checks that a snapshot or the live volume can read every stored data page.
    pub async fn check_space(&self, world: &World) {
        let mut held = HeldPages::new();
        for version in self.store().versions() {
            let map =
                self.store().page_map_of(&ChunkView::Version(version), None).await.expect("a map");
            for page in
                (0..CHUNK_BYTES / 4096).filter(|p| map.data.contains(*p) || map.zero.contains(*p))
            {
                held.entry((version.at.layer, version.at.chunk, page))
                    .or_default()
                    .push((version.seq.0, map.data.contains(page)));
            }
        }
        self.check_counted(&held).await;
        for ((layer, chunk, page), seqs) in held {
            let layer = &world.layers[&layer.0];
            for (i, (seq, _)) in seqs.iter().enumerate().filter(|(_, (_, is_data))| *is_data) {
                let until = seqs.get(i + 1).map_or(u64::MAX, |(seq, _)| *seq);
                let is_read =
                    layer.needed.iter().chain([&layer.seq]).any(|s| (*seq..until).contains(s));
                assert!(
                    is_read,
                    "page {page} of {chunk:?} lies in {seqs:?}; read are {:?} and {}",
                    layer.needed, layer.seq
                );
            }
        }
    }

    /// Counts with a cache that knows all earlier counts. That must give the same as a fresh count.
    pub async fn count_space(&self) -> BTreeMap<LayerId, LayerSpace> {
        let store = self.store();
        // Otherwise a file may grow between the counts: ext4 extends its extent tree at write-back.
        for path in self.files() {
            std::fs::File::open(path).and_then(|file| file.sync_data()).expect("flush");
        }
        let throttle = Throttle::new(0);
        let mut cache = self.parts.as_ref().expect("running").cache.lock().await;
        let fresh = store.space(&mut SpaceCache::default(), &throttle).await.expect("count");
        let cached = store.space(&mut cache, &throttle).await.expect("count");
        assert_eq!(cached, fresh, "from the cache");
        cached
    }

    /// Checks that every block is counted, and that data only snapshots read counts as older.
    async fn check_counted(&self, held: &HeldPages) {
        let store = self.store();
        let counted = self.count_space().await;
        let files = |layer: &LayerId| -> u64 {
            let versions =
                store.versions().into_iter().filter(|version| version.at.layer == *layer);
            let paths = versions.map(|version| self.root().join(version.file_name(COPYSET)));
            paths.filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
        };
        for (layer, space) in counted {
            let pages = held.iter().filter(|((of, ..), _)| *of == layer).map(|(_, seqs)| seqs);
            let mut newest = 0;
            let mut older = 0;
            for seqs in pages {
                let data = seqs.iter().filter(|(_, is_data)| *is_data).count() as u64;
                let is_newest = u64::from(seqs.last().is_some_and(|(_, is_data)| *is_data));
                newest += 4096 * is_newest;
                older += 4096 * (data - is_newest);
            }
            assert_eq!(
                space.newest_bytes + space.older_bytes + space.unread_bytes,
                files(&layer),
                "every block of {layer:?}"
            );
            assert_eq!(space.older_bytes, older, "of {layer:?}");
            assert!(
                space.newest_bytes >= newest,
                "{space:?} of {layer:?} has {newest} bytes that are read"
            );
        }
    }

    async fn check_chunk(
        &self,
        world: &World,
        (layer, chunk, seq): (u64, u32, u64),
        chain: Vec<Ancestor>,
    ) {
        let expected = world.view(layer, chunk, seq);
        let chain = ReadChain::Given(chain.into());
        for (i, (from, to)) in REGIONS.iter().enumerate() {
            let range = ReadRange {
                at: ChunkKey { layer: LayerId(layer), chunk: ChunkIndex(chunk) },
                seq: VolumeSeq(seq),
                chain: chain.clone(),
                offset: *from,
                len: to - from,
            };
            let mut found = self.read(&range).await.expect("read");
            if world.lazy_bottom(layer).is_some() {
                self.fill_missing(&range, &mut found).await;
            }
            let expected = region_bytes(&expected, i);
            if found != expected {
                let sector = found.chunks(512).zip(expected.chunks(512)).position(|(a, b)| a != b);
                panic!(
                    "layer {layer} chunk {chunk} seq {seq} region {i}: first wrong sector {sector:?} ({chain:?})"
                );
            }
        }
    }

    /// Puts in what the backup holds of pages that no version has, as a client does.
    async fn fill_missing(&self, range: &ReadRange, found: &mut [u8]) {
        let ReadChain::Given(chain) = range.chain.clone() else { panic!("a chain is given") };
        let view = ChunkView::Layer { at: range.at, seq: range.seq, chain };
        let map = self.store().page_map_of(&view, None).await.expect("a map");
        for (page, bytes) in (range.offset / 4096..).zip(found.chunks_mut(4096)) {
            if !map.data.contains(page) && !map.zero.contains(page) {
                assert!(*bytes == [0; 4096], "page {page} is missing and not zeros");
                bytes.copy_from_slice(&backup_page(range.at.chunk.0, page));
            }
        }
    }

    /// Reads bytes and checks the checksums that come with them.
    pub async fn read(&self, range: &ReadRange) -> Result<Vec<u8>, ReadError> {
        match self.store().read_range(range).await? {
            ReadOutcome::AllZero => Ok(vec![0; range.len as usize]),
            ReadOutcome::Data { bytes, crcs } => {
                assert_eq!(
                    fragment_crcs(range.offset, &bytes).collect::<Vec<_>>(),
                    crcs,
                    "checksums of the reply"
                );
                Ok(bytes.to_vec())
            }
        }
    }

    pub async fn snapshot(&mut self) -> RaftSnapshot {
        let snapshot = self.parts().machine.snapshot().await.expect("snapshot");
        self.remember_synced();
        snapshot
    }

    pub async fn install(
        &mut self,
        snapshot: RaftSnapshot,
        source: &(impl SnapshotSource + 'static),
    ) -> Result<(), StateMachineError> {
        self.parts().machine.install(snapshot, source).await
    }
}

/// What a read-only client sends to read the first page.
pub fn reader(layer: u64, seq: u64) -> LayerHeader {
    LayerHeader {
        copyset: COPYSET,
        chunk: ChunkIndex(0),
        layer: LayerId(layer),
        seq: VolumeSeq(seq),
        epoch: AttachEpoch(0),
        term: Term(0),
        offset: 0,
        len: 4096,
    }
}

pub fn status_of(reply: &Bytes) -> Status {
    match reply.first_chunk::<2>() {
        None => Status::Ok,
        Some(code) => Status::parse(u16::from_le_bytes(*code)),
    }
}

fn region_bytes(image: &Image, region: usize) -> Vec<u8> {
    let tokens = image[region * 48..(region + 1) * 48].iter();
    tokens.map(|token| sector_bytes(*token)).collect::<Vec<_>>().into_flattened()
}

/// Bytes of all regions in one half of a data file.
const HALF_BYTES: usize = 3 * 6 * 4096;

/// Where the regions lie in a file, including the B slots if it has them.
fn region_offsets(halves: usize) -> impl Iterator<Item = u64> {
    (0..halves as u64)
        .flat_map(|half| REGIONS.iter().map(move |(from, _)| half * (16 << 20) + u64::from(*from)))
}

fn halves(file: &std::fs::File) -> usize {
    usize::try_from(file.metadata().expect("stat").len() / (16 << 20)).expect("small")
}

fn regions_of(path: &PathBuf) -> Vec<u8> {
    let file = std::fs::File::open(path).expect("data file");
    let mut out = vec![];
    for from in region_offsets(halves(&file)) {
        let mut part = vec![0; 6 * 4096];
        file.read_exact_at(&mut part, from).expect("data file has its size");
        out.extend(part);
    }
    out
}

fn put_regions(path: &PathBuf, content: &[u8]) {
    let file = std::fs::File::create(path).expect("data file");
    let halves = content.len() / HALF_BYTES;
    file.set_len((halves as u64) << 24).expect("size");
    for (from, part) in region_offsets(halves).zip(content.chunks_exact(6 * 4096)) {
        file.write_all_at(part, from).expect("write");
    }
}

/// Takes each sector from the old or the new content.
fn tear(path: &PathBuf, old: &[u8], rng: &mut Rng) {
    let file = std::fs::OpenOptions::new().write(true).read(true).open(path).expect("data file");
    let mode = rng.below(3);
    // B slots that did not exist before read as zeros.
    let fresh = vec![0; 6 * 4096];
    let old = old.chunks_exact(6 * 4096).chain(std::iter::repeat(&fresh[..]));
    for (from, part) in region_offsets(halves(&file)).zip(old) {
        for (i, sector) in part.chunks_exact(512).enumerate() {
            let keep_new = match mode {
                0 => rng.chance(2),
                1 => i % 8 < 4,
                _ => false,
            };
            if !keep_new {
                file.write_all_at(sector, from + (i as u64) * 512).expect("write");
            }
        }
    }
}
