//! A replica: store, state machine and the disk below it, which can be killed or lose power.

use super::Rng;
use super::neighbour::Neighbour;
use super::world::{CHUNKS, COPYSET, Image, REGIONS, Step, World, backup_page, sector_bytes};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_chunkserver::copyset::CopysetMachine;
use ogee_chunkserver::copyset::fetch::{FetchRequest, RowAnswer};
use ogee_chunkserver::store::check::{CheckReport, check};
use ogee_chunkserver::store::pages::PageSet;
use ogee_chunkserver::store::row::Row;
use ogee_chunkserver::store::{
    ChunkKey, ChunkStore, ChunkStoreError, ChunkView, CleanerStep, CopysetBypass, CopysetStore,
    LayerSpace, ReadChain, ReadError, ReadOutcome, ReadRange, RowKey, SpaceAnswers, SpaceCache,
    StoreTuning, Throttle,
};
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, Term, VolumeSeq};
use ogee_common::limits::CHUNK_BYTES;
use ogee_disk::{DataDir, FaultPlan, MemStore};
use ogee_proto::data::{Ancestor, Command, LIVE_READ_SEQ, LayerHeader, Status, WriteHeader};
use ogee_proto::mds::SpaceQuestion;
use ogee_raft::api::{
    Applied, ApplyEntry, EntryKind, LogPos, RaftSnapshot, SnapshotSource, StateMachine,
    StateMachineError, WalBypass,
};
use ogee_test_support::wait;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// By layer, chunk and page: the seqs of the versions that hold it, and whether with data.
type HeldPages = BTreeMap<(LayerId, ChunkIndex, u32), Vec<(u64, bool)>>;

pub struct Replica {
    temp: tempfile::TempDir,
    meta: Arc<MemStore>,
    pub faults: Arc<FaultPlan>,
    tuning: StoreTuning,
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
    references: BTreeMap<u64, Bytes>,
    /// Of these, those that an earlier process appended: their data is only on the disk.
    recovered: BTreeSet<u64>,
}

pub struct Parts {
    pub placer: CopysetBypass,
    pub machine: CopysetMachine,
    pub store: Arc<CopysetStore>,
    pub process: Arc<ChunkStore>,
    pub dir: DataDir,
    cache: tokio::sync::Mutex<SpaceCache>,
}

/// A checkpoint that has begun and was not finished yet.
struct Begun {
    done: BoxFuture<'static, Result<Applied, StateMachineError>>,
    applied: Applied,
}

/// A cache of about three rows, so that rows are evicted and loaded all the time. The pool starts
/// with one slab, and an entry's data is in the block file when the entry has been applied.
pub fn tiny() -> StoreTuning {
    StoreTuning {
        row_cache_bytes: 1500,
        writeback_bytes: 1,
        space_reserve_bytes: 0,
        headroom_bytes: 1 << 20,
        bypass_bytes_min: Some(0),
        cleans_eagerly: true,
        fold_pages: 2,
        no_space_pause: Duration::from_millis(1),
        ..StoreTuning::default()
    }
}

/// Like [`tiny`], but pages may stay in the write buffer, and installs may take small steps.
pub fn varied(rng: &mut Rng) -> StoreTuning {
    StoreTuning {
        writeback_bytes: rng.pick(&[1, 16 << 10, 1 << 20]),
        bypass_bytes_min: rng.pick(&[Some(0), Some(0), Some(12 << 10)]),
        delta_pages: rng.pick(&[1, 1, 1000]),
        fetch_pages: rng.pick(&[7, 256]),
        deletion_rows: rng.pick(&[1, 1000]),
        ..tiny()
    }
}

/// Starts what the daemon does beside the log: cleaning, a checkpoint, or both at once.
pub fn spawn_maintenance(store: Arc<CopysetStore>, rng: &mut Rng) -> tokio::task::JoinHandle<()> {
    let (cleans, checkpoints) = rng.pick(&[(true, false), (false, true), (true, true)]);
    let steps = if cleans { rng.pick(&[1, 3, 10]) } else { 0 };
    tokio::spawn(async move {
        let clean = async {
            for _ in 0..steps {
                store.process().clean().await.expect("clean");
            }
        };
        let checkpoint = async {
            if checkpoints {
                store.checkpoint().await.expect("checkpoint");
            }
        };
        tokio::join!(clean, checkpoint);
    })
}

/// Waits until no background task uses the store, so that dropping it unlocks its directory.
pub async fn end_process(process: Arc<ChunkStore>) {
    let watchdog = wait::Watchdog::new("the last user of the store");
    while Arc::strong_count(&process) > 1 {
        watchdog.check().expect("the test hangs");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

impl Replica {
    pub async fn new(tuning: StoreTuning) -> Self {
        Self::with_faults(tuning, FaultPlan::new()).await
    }

    pub async fn with_faults(tuning: StoreTuning, faults: Arc<FaultPlan>) -> Self {
        let temp = tempfile::tempdir().expect("temp dir");
        let mut replica = Self {
            temp,
            meta: Arc::default(),
            faults,
            tuning,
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
        self.try_start().await.expect("open the store");
    }

    pub async fn try_start(&mut self) -> Result<(), ChunkStoreError> {
        self.faults.watch_power();
        let dir = DataDir::open_with_faults(self.temp.path(), Some(Arc::clone(&self.faults)))
            .expect("data dir");
        let references = [(COPYSET, self.log.references.values().cloned().collect())].into();
        let process = ChunkStore::open(dir.clone(), self.meta(), self.tuning.clone(), &references)?;
        self.load(process, dir).await;
        Ok(())
    }

    async fn load(&mut self, process: Arc<ChunkStore>, dir: DataDir) {
        let store = process.copyset(COPYSET);
        let mut machine = CopysetMachine::new(Arc::clone(&store));
        let placer = CopysetBypass::new(Arc::clone(&store));
        self.log.recovered = self.log.references.keys().copied().collect();
        machine.load().await.expect("load");
        let cache = SpaceCache::default().into();
        self.parts = Some(Parts { placer, machine, store, process, dir, cache });
    }

    /// Closes the copyset without a checkpoint. The process continues.
    fn close(&mut self) -> (Arc<ChunkStore>, DataDir) {
        self.begun = None;
        let Parts { process, dir, .. } = self.parts.take().expect("running");
        (process, dir)
    }

    /// Goes back to the last checkpoint in the same process.
    pub async fn reopen(&mut self) {
        let (process, dir) = self.close();
        self.load(process, dir).await;
    }

    /// Removes the replica with its log, and opens an empty one in the same process.
    pub async fn remove(&mut self) {
        let (process, dir) = self.close();
        self.log = Log::default();
        process.remove_copyset(COPYSET).await.expect("remove");
        self.load(process, dir).await;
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
        self.shadow_write(entry.pos, command).await;
    }

    /// Forgets the references of the log from an index on.
    pub fn truncate_log(&mut self, index: u64) {
        self.log.references.retain(|at, _| *at < index);
        self.log.recovered.retain(|at| *at < index);
    }

    /// Makes an entry the last of the log. Returns its reference if its data bypasses the log.
    pub async fn shadow_write(&mut self, pos: LogPos, command: &Bytes) -> Option<Bytes> {
        self.truncate_log(pos.index);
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
        let aligned = Bytes::from_owner(buffer).slice(start..);
        let reference = placer.write_data(vec![(pos, aligned)]).await.remove(0)?;
        self.log.references.insert(pos.index, reference.clone());
        Some(reference)
    }

    /// The entry as the log passes it to the state machine.
    pub fn logged(&self, mut entry: ApplyEntry) -> ApplyEntry {
        if self.log.recovered.contains(&entry.pos.index) {
            entry.kind = EntryKind::Reference(self.log.references[&entry.pos.index].clone());
        }
        entry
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
            let entry = self.logged(step.entry.clone());
            let reply = self.parts().machine.apply(vec![entry]).await.expect("apply");
            assert_eq!(status_of(&reply[0]), step.status, "reply of {:?}", step.entry.pos);
        }
    }

    pub async fn checkpoint(&mut self) {
        let applied = self.parts().machine.checkpoint().await.expect("checkpoint");
        assert_eq!(applied, self.store().applied());
    }

    /// Runs the cleaner until it rests, which it must. Returns how many pages it has moved.
    pub async fn clean(&self) -> u64 {
        let mut moved = 0;
        let mut rests = 0;
        for _ in 0..2000 {
            match self.store().process().clean().await.expect("clean") {
                CleanerStep::Worked { moved_bytes } => {
                    moved += moved_bytes / 4096;
                    rests = 0;
                }
                CleanerStep::Resting if rests == 3 => return moved,
                CleanerStep::Resting => rests += 1,
            }
        }
        panic!("the cleaner does not come to rest; it has moved {moved} pages");
    }

    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Begins a checkpoint beside which entries can be applied.
    pub fn begin_checkpoint(&mut self) {
        let done = self.parts().machine.background_checkpoint().expect("nothing is in its way");
        self.begun = Some(Begun { done, applied: self.store().applied() });
    }

    /// Finishes the checkpoint that has begun, if one has, while the replica applies what it has
    /// not.
    pub async fn finish_checkpoint(&mut self, log: &[Step]) {
        let Some(begun) = self.begun.take() else { return };
        let (applied, ()) = tokio::join!(begun.done, self.catch_up(log, log.len()));
        assert_eq!(applied.expect("checkpoint"), begun.applied);
    }

    /// Ends the process without a checkpoint.
    pub async fn stop(&mut self) {
        let (process, _) = self.close();
        end_process(process).await;
    }

    /// The process is killed; the operating system keeps what was written.
    pub async fn kill(&mut self) {
        self.stop().await;
        self.meta.power_cut(0);
        self.start().await;
    }

    /// A kill or a power cut. The offline check must find the last checkpoint intact. Then another
    /// copyset may take free blocks before the replay.
    pub async fn crash(&mut self, rng: &mut Rng) {
        self.stop().await;
        self.meta.power_cut(rng.pick(&[0, 1, 2]));
        if rng.chance(2) {
            let faults = std::mem::replace(&mut self.faults, FaultPlan::new());
            faults.power_cut(&mut |writes| rng.pick(&[0, 1, writes])).expect("power cut");
        }
        self.checked_blocks();
        self.start().await;
        if rng.chance(4) {
            Neighbour::of(self).await.write_durably(vec![0xEE; 2 * 4096]).await;
        }
    }

    /// Runs the offline check, with data. The store must be stopped or idle.
    pub fn check_offline(&self) -> CheckReport {
        let dir = self.parts.as_ref().map(|parts| parts.dir.clone());
        let dir = dir.unwrap_or_else(|| DataDir::open(self.temp.path()).expect("data dir"));
        check(&*self.meta, Some(&dir), |_, _| {}).expect("check")
    }

    /// The blocks of the index, in which the offline check must find no fault.
    pub fn checked_blocks(&self) -> u64 {
        let report = self.check_offline();
        let CheckReport { used_blocks, compressed_pages, .. } = report;
        assert_eq!(report, CheckReport { used_blocks, compressed_pages, ..CheckReport::default() });
        used_blocks
    }

    /// Checks that a checkpoint leaves only the index's blocks in use. The log must be applied.
    pub async fn check_no_leaks(&mut self) {
        self.checkpoint().await;
        // Abandoned blocks are free only after a write-back.
        Neighbour::of(self).await.write_durably(vec![0xEE; 4096]).await;
        let usage = self.parts().process.block_usage();
        assert_eq!((usage.used_bytes, usage.released_bytes), (self.checked_blocks() * 4096, 0));
    }

    /// Bytes of the data blocks that are not free.
    pub fn allocated(&self) -> u64 {
        let usage = self.store().process().block_usage();
        usage.used_bytes + usage.released_bytes
    }

    /// Reads every view of the world and compares it with the oracle; its page maps, too.
    pub async fn check(&self, world: &World) {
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
        self.check_counted(world, &held).await;
        self.check_answers(world, &held).await;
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
        let throttle = Throttle::new(0);
        let mut cache = self.parts.as_ref().expect("running").cache.lock().await;
        let fresh = store.space(&mut SpaceCache::default(), &throttle).await.expect("count");
        let cached = store.space(&mut cache, &throttle).await.expect("count");
        assert_eq!(cached, fresh, "from the cache");
        cached
    }

    /// Asks what each reader of a layer holds that the oldest one does not, page by page.
    async fn check_answers(&self, world: &World, held: &HeldPages) {
        let mut questions = BTreeMap::new();
        let mut expected = SpaceAnswers::new();
        for (&id, layer) in world.layers.iter().filter(|(_, layer)| !layer.gone) {
            let mut readers =
                Vec::from_iter(layer.needed.iter().copied().chain([layer.seq, u64::MAX]));
            readers.sort_unstable();
            readers.dedup();
            let first = readers[0] + 1;
            let ask =
                |pair: &[u64]| SpaceQuestion { layer: id, first, seq: pair[0], next: pair[1] };
            let asked: Vec<_> = readers[1..].windows(2).map(ask).collect();
            for (_, seqs) in held.iter().filter(|((of, ..), _)| of.0 == id) {
                let read_at = |at| seqs.iter().rfind(|(seq, _)| *seq <= at);
                for question in &asked {
                    let own = read_at(question.seq);
                    let is_last = question.next == u64::MAX || read_at(question.next) != own;
                    if is_last
                        && own != read_at(readers[0])
                        && own.is_some_and(|(_, is_data)| *is_data)
                    {
                        *expected.entry(*question).or_default() += 4096;
                    }
                }
            }
            questions.insert(LayerId(id), asked.into());
        }
        let mut cache = SpaceCache::default();
        let throttle = Throttle::new(0);
        self.store().space(&mut cache, &throttle).await.expect("count");
        for round in ["with new questions", "from the cache"] {
            let mut answers = SpaceAnswers::new();
            self.store()
                .space_with(&mut cache, &throttle, &questions, &mut answers)
                .await
                .expect("count");
            assert_eq!(answers, expected, "{round}");
        }
    }

    /// Checks that every block is counted, and that data only snapshots read counts as older.
    async fn check_counted(&self, world: &World, held: &HeldPages) {
        for (layer, space) in self.count_space().await {
            let pages = held.iter().filter(|((of, ..), _)| *of == layer).map(|(_, seqs)| seqs);
            let mut newest = 0;
            let mut older = 0;
            for seqs in pages {
                let data = seqs.iter().filter(|(_, is_data)| *is_data).count() as u64;
                let is_newest = u64::from(seqs.last().is_some_and(|(_, is_data)| *is_data));
                newest += 4096 * is_newest;
                older += 4096 * (data - is_newest);
            }
            let unread_bytes = if world.layers[&layer.0].gone { space.unread_bytes } else { 0 };
            let expected = LayerSpace { newest_bytes: newest, older_bytes: older, unread_bytes };
            assert_eq!(space, expected, "of {layer:?}");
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

    /// What all replicas must agree on, except for the data: each row's pages and their write
    /// indexes.
    pub async fn outlines(&self) -> Vec<(RowKey, Row)> {
        let mut all = vec![];
        for key in self.store().rows_after(None, usize::MAX) {
            let request = FetchRequest::Row { key, pages: PageSet::EMPTY }.encode();
            let answer = self.store().serve_fetch(&request).await.expect("a row");
            all.push((key, RowAnswer::decode(&answer).expect("a row").row));
        }
        all
    }

    pub async fn snapshot(&mut self) -> RaftSnapshot {
        self.parts().machine.snapshot().await.expect("snapshot")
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
