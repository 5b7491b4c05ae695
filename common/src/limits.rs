//! Every limit of the system, with its unit and reason. Relations between limits are asserted at
//! compile time.

use std::time::Duration;

/// Bytes of a sector, the unit of guest addressing (virtio-blk 1.2, 5.2.4).
pub const SECTOR_BYTES: u32 = 512;
/// Bytes of a page, the unit of bitmaps and checksums. One data block holds one page.
pub const PAGE_BYTES: u32 = 4096;
/// Bytes of a chunk, the unit of routing (16 MiB).
pub const CHUNK_BYTES: u32 = 16 << 20;
/// Pages of a chunk.
pub const PAGES_PER_CHUNK: u32 = CHUNK_BYTES / PAGE_BYTES;
/// Chunks of a segment.
pub const CHUNKS_PER_SEGMENT: u32 = 64;
/// Bytes of a segment, the unit of placement (1 GiB).
pub const SEGMENT_BYTES: u64 = CHUNK_BYTES as u64 * CHUNKS_PER_SEGMENT as u64;
/// Pages of a metadata row: 256 pages = 1 MiB of data, about 1.1 KiB of bitmaps and checksums.
pub const PAGES_PER_ROW: u32 = 256;
/// Metadata rows of one chunk version.
pub const ROWS_PER_CHUNK: u32 = PAGES_PER_CHUNK / PAGES_PER_ROW;

/// Largest volume: 64 TiB keeps a [`crate::id::ChunkIndex`] below 2^22 and a full layout below 4 M
/// entries.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;
/// Smallest volume: one sector.
pub const VOLUME_BYTES_MIN: u64 = SECTOR_BYTES as u64;
/// Labels of one volume or snapshot. They are part of its row, which every listing reads.
pub const LABELS_MAX: usize = 32;

/// Payload bytes of one data request: 1 MiB. The SDK splits larger IO; a bigger frame would hold up
/// small ones.
pub const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Bytes that one WriteZeroes or Discard request may cover: a chunk.
pub const ZERO_BYTES_MAX: u32 = CHUNK_BYTES;
/// Body bytes of one frame: one request payload plus 64 KiB for headers, or a batch of Raft entries
/// of that size.
pub const FRAME_BODY_BYTES_MAX: u32 = 8 << 20;
/// Size of a process's buffer pool for large frames: enough for a few deep queues of 128 KiB
/// requests.
pub const FRAME_MEMORY_KEPT_BYTES: usize = 16 << 20;
/// Size of that pool in a chunkserver, which frees what it has not used for two seconds. Its log
/// holds up to [`WAL_CACHE_BYTES`] of frames for a slow follower, and releases them in bursts.
pub const FRAME_MEMORY_TENDED_BYTES: usize = WAL_CACHE_BYTES;
/// Size of a transparent huge page, on x86-64 and on arm64 with 4 KiB pages.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Size of a chunkserver's arena for large frames, which its log caches and queues. A huge page of
/// it takes no memory once all of it has been free for two seconds.
pub const FRAME_ARENA_BYTES: usize = WAL_CACHE_BYTES + WAL_QUEUE_BYTES_MAX;
/// Bytes of one IO given to the SDK: 64 MiB. Larger ones are refused, not split without bound.
pub const IO_BYTES_MAX: u32 = 64 << 20;
/// Longest ancestry of a layer. Clones beyond this depth are refused until the cluster has
/// flattened a layer below.
pub const ANCESTRY_DEPTH_MAX: usize = 64;
/// The cluster automatically flattens a layer with this many ancestors.
pub const FLATTEN_DEPTH: u32 = 32;

/// Bytes of one name in a path.
pub const NAME_BYTES_MAX: usize = 255;
/// Bytes of a whole path.
pub const PATH_BYTES_MAX: usize = 4096;
/// Depth of a path.
pub const PATH_DEPTH_MAX: usize = 32;
/// Hosts to which one volume can be assigned.
pub const HOSTS_PER_VOLUME_MAX: usize = 64;

/// Replicas of a copyset.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Default limit on the copyset replicas that the MDS places on one chunkserver.
pub const COPYSETS_PER_CHUNKSERVER_MAX: u32 = 50;
/// Highest configurable value of that limit. Each replica costs a heartbeat entry and idle CPU.
pub const COPYSETS_PER_CHUNKSERVER_LIMIT: u32 = 1024;

/// Requests in flight of one SDK handle; more wait in the SDK.
pub const INFLIGHT_REQUESTS_MAX: usize = 1024;
/// Payload bytes in flight of one SDK handle; more wait in the SDK.
pub const INFLIGHT_BYTES_MAX: usize = 64 << 20;
/// Requests of one connection whose replies a chunkserver has not sent; more stay in the socket.
/// Many volumes share a connection, so those that wait for a stalled copyset must not fill it. This
/// is room for 512 full virtqueues of the default size.
pub const CONNECTION_REQUESTS_MAX: usize = 64 * INFLIGHT_REQUESTS_MAX;
/// Bytes of one connection's replies that a chunkserver is reading or has not sent; further reads
/// wait. This is what one SDK handle may have in flight.
pub const CONNECTION_REPLY_BYTES_MAX: usize = INFLIGHT_BYTES_MAX;

/// Timeout for the first attempt of a data request. The SDK then retries, possibly on another
/// replica.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Each attempt that times out doubles the timeout of the next, up to this: more than the 30 s
/// after which Linux resets a disk that does not answer.
pub const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(48);
/// Pause before the first retry.
pub const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Longest pause between retries.
pub const RETRY_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A chunkserver reports to the MDS this often.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A chunkserver that was silent this long is shown as down.
pub const HEARTBEAT_DOWN_AFTER: Duration = Duration::from_secs(5);
/// How often a client with an open volume tells the MDS how it fares.
pub const CLIENT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// An IO that has waited this long counts as stalled. A failover takes less.
pub const IO_STALLED_AFTER: Duration = Duration::from_secs(5);
/// The MDS waits this long for an attached client to quiesce, then bypasses it.
pub const QUIESCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A client releases an unacknowledged quiesce after this time, so a dead MDS cannot block it; the
/// snapshot then relies on a seal. Only the MDS releases an acknowledged quiesce, so in that case
/// the client asks the MDS again.
pub const QUIESCE_RELEASE_AFTER: Duration = Duration::from_secs(5);

/// Volumes in one group snapshot. All their clients stay quiesced until the slowest has drained.
pub const SNAPSHOT_GROUP_VOLUMES_MAX: usize = 64;

/// Highest IOPS limit of a volume: more than any client can reach.
pub const QOS_IOPS_MAX: u64 = 100_000_000;
/// Lowest bandwidth limit: 64 KiB/s, so that a 4 MiB request takes a minute and not days.
pub const QOS_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Highest bandwidth limit: 1 TiB/s, more than any client can reach.
pub const QOS_BYTES_PER_SECOND_MAX: u64 = 1 << 40;
/// Seconds that a burst may last: an hour.
pub const QOS_BURST_SECONDS_MAX: u32 = 3600;

const _: () = assert!(CHUNK_BYTES.is_multiple_of(PAGE_BYTES));
const _: () = assert!(PAGE_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(PAGES_PER_CHUNK.is_multiple_of(PAGES_PER_ROW));
const _: () = assert!(REQUEST_BYTES_MAX <= CHUNK_BYTES);
const _: () = assert!(FRAME_BODY_BYTES_MAX >= 4 * REQUEST_BYTES_MAX);
const _: () = assert!(FRAME_BODY_BYTES_MAX as usize <= CONNECTION_REPLY_BYTES_MAX);
const _: () = assert!(IO_BYTES_MAX as usize <= INFLIGHT_BYTES_MAX);
const _: () = assert!(VOLUME_BYTES_MAX / (CHUNK_BYTES as u64) <= u32::MAX as u64);
const _: () = assert!(QUIESCE_TIMEOUT.as_millis() < QUIESCE_RELEASE_AFTER.as_millis());

/// Threads that serve the virtqueues of one process, if it has as many CPUs. Each has a connection
/// to every chunkserver.
pub const VHOST_IO_THREADS_MAX: usize = 16;
/// Virtqueues of one vhost-user-blk device.
pub const VHOST_QUEUES_MAX: u16 = 64;
/// Entries of one virtqueue: the largest split ring (virtio 1.2, 2.7). The driver picks the size
/// without asking the back end. QEMU's rings have at most 1,024.
pub const VHOST_QUEUE_SIZE_MAX: u16 = 1 << 15;
/// Requests in flight of one virtqueue, however long its ring is; further ones wait in the ring.
pub const VHOST_QUEUE_REQUESTS_MAX: u16 = 1024;
/// Regions of guest memory that a front end may share with a vhost-user-blk daemon; QEMU asks for
/// at most 509 (vhost in the kernel had that limit).
pub const VHOST_MEMORY_REGIONS_MAX: usize = 509;
/// Bytes of the dirty log that a front end shares for a live migration: a bit for each 4 KiB up to
/// guest-physical address 32 TiB.
pub const VHOST_LOG_BYTES_MAX: u64 = 1 << 30;
/// Descriptors per request. Like QEMU's own devices, we refuse longer chains and tell drivers to
/// stay below the limit.
pub const VHOST_CHAIN_DESCRIPTORS_MAX: usize = 1024;
/// Bytes in flight of one virtqueue's reads, and again of its writes, before further ones wait; one
/// request may exceed it.
pub const VHOST_QUEUE_BYTES_MAX: usize = 64 << 20;
/// The part of [`VHOST_QUEUE_BYTES_MAX`] that a virtqueue has whatever others hold.
pub const VHOST_QUEUE_BYTES_OWN: usize = 1 << 20;
/// Bytes in flight that the virtqueues of one device may borrow beyond their own: enough for the
/// reads and writes of one full virtqueue.
pub const VHOST_DEVICE_BYTES_MAX: usize = 2 * VHOST_QUEUE_BYTES_MAX;
/// A request beyond this size is huge. A device runs only [`VHOST_HUGE_REQUESTS_MAX`] such reads at
/// once, and as many writes.
pub const VHOST_HUGE_REQUEST_BYTES: usize = 8 << 20;
/// See [`VHOST_HUGE_REQUEST_BYTES`].
pub const VHOST_HUGE_REQUESTS_MAX: usize = 2;
/// Bytes in flight that all virtqueues of a process may borrow beyond their own.
pub const VHOST_SHARED_BYTES: usize = 1 << 30;
/// A write of up to this size starts even beyond [`VHOST_QUEUE_BYTES_MAX`]: 64 KiB. A whole queue
/// of them takes that much memory once more.
pub const VHOST_SMALL_WRITE_BYTES: usize =
    VHOST_QUEUE_BYTES_MAX / VHOST_QUEUE_REQUESTS_MAX as usize;
/// Ranges of one discard or write-zeroes request.
pub const VHOST_ZERO_RANGES_MAX: u32 = 16;
/// Sectors of one range of a discard or write-zeroes request: 1 GiB.
pub const VHOST_ZERO_SECTORS_MAX: u32 = (1 << 30) / SECTOR_BYTES;
/// A vhost-user-blk daemon that stops, or whose front end is gone, waits this long for requests in
/// flight. Then it cancels them.
pub const VHOST_STOP_DRAIN: Duration = Duration::from_secs(5);
/// How long a vhost-user-blk daemon waits for its successor to get ready. The guest keeps running.
pub const VHOST_UPGRADE_PREPARE: Duration = Duration::from_secs(60);
/// Timeout for a hand-over step (one reply, one loop iteration) that normally takes under 1 ms.
pub const VHOST_UPGRADE_STEP: Duration = Duration::from_millis(100);
/// How long a hand-over drains requests in flight; the new daemon resubmits the rest. This is
/// longer than a write on a healthy cluster, and a fifth of the allowed pause.
pub const VHOST_UPGRADE_DRAIN: Duration = Duration::from_millis(10);
/// The drain time if the front end has no in-flight memory, so that requests cannot be resubmitted.
pub const VHOST_UPGRADE_DRAIN_UNRECORDED: Duration = Duration::from_millis(500);
/// How long the old daemon waits for the new one to accept the stopped rings before it resumes.
pub const VHOST_UPGRADE_ACCEPT: Duration = Duration::from_secs(1);
/// How long a new daemon spends opening connections before it takes over anyway.
pub const VHOST_UPGRADE_WARM_UP: Duration = Duration::from_secs(5);

/// Volumes per `ogee vhost-blk serve`. Each has a socket and a thread, and another while in use.
pub const VHOST_VOLUMES_MAX: usize = 1024;
/// Concurrent attaches per `ogee vhost-blk serve`, so that startup does not flood the MDS.
pub const VHOST_ATTACHES_PARALLEL: usize = 16;
/// Pause before retrying a volume whose attach failed at startup or whose server exited.
pub const VHOST_REATTACH_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of one request line on a control socket, excluding the newline. Far more than a 107-byte
/// path and a volume name need.
pub const VHOST_CONTROL_LINE_BYTES_MAX: usize = 64 << 10;
/// Bytes of one reply line: statistics for [`VHOST_VOLUMES_MAX`] volumes with five histograms each.
pub const VHOST_CONTROL_REPLY_BYTES_MAX: usize = 16 << 20;
/// Concurrent connections to a control socket. Further ones get an error and are closed.
pub const VHOST_CONTROL_CONNECTIONS_MAX: usize = 32;
/// A control connection is closed if it sends no complete line, or reads no reply, for this long.
pub const VHOST_CONTROL_IDLE: Duration = Duration::from_secs(30);
/// Timeout for a reply on a control socket. The slowest case is an attach or detach while the MDS
/// has no leader.
pub const VHOST_CONTROL_REPLY_LIMIT: Duration = Duration::from_secs(60);
/// Bytes of the state file in which `ogee vhost-blk serve` lists its attached volumes.
pub const VHOST_STATE_BYTES_MAX: usize = 8 << 20;
/// Pause after a failed accept (no descriptors left) on a control socket.
pub const VHOST_CONTROL_ACCEPT_PAUSE: Duration = Duration::from_millis(100);

// Per volume: a 4,351-byte name, an escaped 107-byte path, and options.
const _: () = assert!(VHOST_VOLUMES_MAX * 8192 <= VHOST_STATE_BYTES_MAX);
const _: () = assert!(VHOST_VOLUMES_MAX * 16_384 <= VHOST_CONTROL_REPLY_BYTES_MAX);
const _: () = assert!(VHOST_QUEUE_BYTES_MAX >= IO_BYTES_MAX as usize);
const _: () = assert!(VHOST_UPGRADE_WARM_UP.as_millis() < VHOST_UPGRADE_PREPARE.as_millis());

/// Exports of one NBD server: each costs a handle per thread, and all are named in one answer to
/// LIST.
pub const NBD_EXPORTS_MAX: usize = 64;
/// Bytes of an NBD string: export names, contexts, messages (proto.md, "Conventions").
pub const NBD_STRING_BYTES_MAX: usize = 4096;
/// Bytes of one option of an NBD handshake: a name and more queries than there are contexts. A
/// longer one ends the connection.
pub const NBD_OPTION_BYTES_MAX: u32 = 64 << 10;
/// Options of one NBD handshake; clients need about ten.
pub const NBD_OPTIONS_MAX: u32 = 1024;
/// An NBD handshake must be over within this time, so that a silent client does not hold a
/// connection.
pub const NBD_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Data bytes of one NBD request or reply: 32 MiB, the minimum in proto.md, "Size constraints".
pub const NBD_PAYLOAD_BYTES_MAX: u32 = 32 << 20;
/// Requests of one NBD connection that are not answered; more stay in the socket. Above the
/// kernel's 128 tags, so that no request of a well-behaved client waits in the socket.
pub const NBD_CONNECTION_REQUESTS_MAX: usize = 256;
/// Payload bytes of one NBD connection in requests and unsent replies before further requests stay
/// in the socket.
pub const NBD_CONNECTION_BYTES_MAX: usize = 64 << 20;
/// Minimum size of a read from an NBD socket. A payload may need a larger one.
pub const NBD_READ_BYTES: usize = 64 << 10;
/// Maximum size of a read from an NBD socket, used during large writes so that few payloads span
/// two buffers and need a copy. A buffer lives as long as any payload in it, so this and
/// [`NBD_CONNECTION_REQUESTS_MAX`] bound a connection's memory.
pub const NBD_READ_BYTES_MAX: usize = 512 << 10;
/// Send buffer of an NBD UNIX socket, sized so that a large reply needs one system call. The
/// kernel's default fits one 128 KiB reply.
pub const NBD_UNIX_SEND_BYTES: usize = 512 << 10;
/// Default connection limit of one NBD server.
pub const NBD_CONNECTIONS_DEFAULT: usize = 64;
/// Connections of one NBD server: with [`NBD_CONNECTION_BYTES_MAX`] this bounds its memory.
pub const NBD_CONNECTIONS_MAX: usize = 1024;
/// Threads of one NBD server.
pub const NBD_THREADS_MAX: usize = 64;
/// Bytes that one NBD cache request reads; the rest of its range is not read ahead.
pub const NBD_CACHE_BYTES_MAX: u64 = 32 << 20;
/// Changed-block contexts per NBD export, so that a set of contexts fits in a 64-bit mask.
pub const NBD_CHANGED_CONTEXTS_MAX: usize = 63;
/// Extents per context in one NBD reply: 32 KiB with extended headers.
pub const NBD_EXTENTS_MAX: usize = 2048;
/// Device queries per NBD block status request, as long as they all extend the same extent.
pub const NBD_STATUS_QUESTIONS_MAX: usize = 16;
/// Concurrent zero-filled writes, of [`REQUEST_BYTES_MAX`] each, per NBD request with NO_HOLE.
pub const NBD_ZERO_WRITES_PARALLEL: usize = 8;
/// A stopping NBD server waits this long for requests in flight, then leaves them unanswered.
pub const NBD_STOP_DRAIN: Duration = Duration::from_secs(10);
/// After its last reply a stopping NBD server waits this long for the client to close, so that the
/// reply is not lost.
pub const NBD_LINGER: Duration = Duration::from_secs(1);
/// Idle time before TCP keepalive probes start, so that a dead NBD client frees its connection.
pub const NBD_KEEPALIVE: Duration = Duration::from_secs(60);
/// Time between two probes; after nine (the kernel's default) the connection ends.
pub const NBD_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Pause after a failed accept (no descriptors left) of an NBD server.
pub const NBD_ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const _: () = assert!(NBD_PAYLOAD_BYTES_MAX <= IO_BYTES_MAX);
const _: () = assert!(NBD_CONNECTION_BYTES_MAX >= 2 * NBD_PAYLOAD_BYTES_MAX as usize);
const _: () = assert!(NBD_OPTION_BYTES_MAX as usize >= 4 * NBD_STRING_BYTES_MAX);

/// Bytes of one Raft command: a write of [`REQUEST_BYTES_MAX`] with its header, or a metadata batch
/// of 4 MiB.
pub const RAFT_COMMAND_BYTES_MAX: usize = 4 << 20;
/// Entry payload bytes of one AppendEntries frame; 512 KiB of the frame remain for headers.
pub const RAFT_APPEND_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize - (512 << 10);
/// Entries of one AppendEntries frame: their headers (16 B each) stay below 128 KiB.
pub const RAFT_APPEND_ENTRIES_MAX: usize = 8192;
/// AppendEntries frames in flight to one follower of one group; more wait in the log.
pub const RAFT_PIPELINE_FRAMES_MAX: usize = 16;
/// Entry payload bytes in flight to one follower of one group. One frame may exceed the limit.
pub const RAFT_PIPELINE_BYTES_MAX: usize = 16 << 20;
/// Proposals of one group that are not yet applied; more are refused as overloaded.
pub const RAFT_PROPOSALS_MAX: usize = 4096;
/// Command bytes of one group that are not yet applied; more are refused as overloaded.
pub const RAFT_PROPOSAL_BYTES_MAX: usize = 64 << 20;
/// Entries given to a state machine at once.
pub const RAFT_APPLY_ENTRIES_MAX: usize = 256;
/// Bytes of one request that a replica sends while it installs a Raft snapshot.
pub const RAFT_FETCH_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Timeout for one part of a Raft snapshot (a few MiB at most). A hung sender stalls the replica
/// for this long, or until the leader changes.
pub const RAFT_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial pause before reopening a lost Raft connection.
pub const RAFT_RECONNECT_MIN: Duration = Duration::from_millis(20);
/// Longest pause between two attempts to make a Raft connection.
pub const RAFT_RECONNECT_MAX: Duration = Duration::from_millis(500);
/// A Raft connection is replaced if it has pending requests but gets no reply for this long.
pub const RAFT_LINK_STALL: Duration = Duration::from_secs(3);

const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= RAFT_APPEND_BYTES_MAX);
const _: () = assert!(RAFT_APPEND_ENTRIES_MAX * 16 <= 128 << 10);
const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= RAFT_PROPOSAL_BYTES_MAX);

/// Timeout for one attempt of an MDS call. The SDK then tries another node.
pub const MDS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one attempt of an MDS call that may quiesce a client or build a pool.
pub const MDS_SLOW_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// Deadline for retrying an MDS call.
pub const MDS_CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest that `ogee why` watches a volume. It fits into [`MDS_SLOW_ATTEMPT_TIMEOUT`].
pub const IO_SAMPLE_MAX: Duration = Duration::from_secs(5);
/// The lowest limit for moves of replicas. Below it, a move may never catch up with guests' writes.
pub const MOVE_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// A recovery of the metadata skips a multiple of this many ids and attach epochs, which may have
/// been in use.
pub const RECOVERY_IDS_SKIPPED: u64 = 1 << 20;
/// Maximum number of current MDS nodes, and of MDS addresses in a client or configuration.
pub const MDS_NODES_MAX: usize = 16;
/// Timeout for asking a chunkserver who leads a copyset.
pub const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Segments asked for in one GetLayout call: 64 GiB of a volume, an answer of about 20 KiB.
pub const LAYOUT_PREFETCH_SEGMENTS: u32 = 64;
/// Segments per GetLayout call after an unplaced segment, because large volumes have long empty
/// stretches. Covers 1 TiB; the MDS allows up to 4,096 segments.
pub const LAYOUT_SPARSE_SEGMENTS: u32 = 1024;
/// How often a client refreshes replica addresses. Without this, a client that was idle while all
/// replicas of a copyset moved could not find them during an MDS outage.
pub const REPLICAS_INTERVAL: Duration = Duration::from_secs(60);
/// Unplaced segments that one `extents` call reports as holes: 4 TiB, at most 64 MDS queries.
pub const EXTENT_SEGMENTS_MAX: usize = 4096;
/// Chunks that one `extents` call covers: 1 GiB, 64 chunkserver queries. The last eight chunks may
/// have one extent per page, so a result has at most 32,769 extents.
pub const EXTENT_CHUNKS_MAX: usize = 64;
/// Concurrent page map queries per call.
pub const EXTENT_CHUNKS_PARALLEL: usize = 8;
/// Chunks that one discard or write-zeroes of the SDK works on at once.
pub const ZERO_SPANS_PARALLEL: usize = 32;
/// Retries after a checksum mismatch before a request fails.
pub const CORRUPT_RETRIES_MAX: u32 = 4;

const _: () = assert!(MDS_SLOW_ATTEMPT_TIMEOUT.as_millis() > QUIESCE_TIMEOUT.as_millis());
const _: () = assert!(MDS_CALL_TIMEOUT.as_millis() > MDS_SLOW_ATTEMPT_TIMEOUT.as_millis());

/// Memory for the clean metadata rows of a chunkserver, unless configured.
pub const ROW_CACHE_BYTES: usize = 256 << 20;
/// Memory for the changed metadata rows of a chunkserver. Beyond it, its copysets checkpoint by
/// themselves.
pub const DIRTY_ROW_BYTES_MAX: u64 = 160 << 20;
/// Bytes in a chunkserver's write buffer at which their write-back starts.
pub const WRITEBACK_BYTES: usize = 512 << 10;
/// Times [`WRITEBACK_BYTES`] that may wait in the write buffer; then the next entry waits too.
pub const WRITEBACK_LAG_MAX: usize = 16;
/// Least free data blocks that a chunkserver keeps for overwrites, in bytes. It aims at half of
/// its space reserve.
pub const HEADROOM_BYTES_MIN: u64 = 8 << 20;
/// The most that it keeps.
pub const HEADROOM_BYTES_MAX: u64 = 32 << 20;
/// Avoidable seeks in 1 MiB of a volume from which it is defragmented.
pub const DEFRAG_SEEKS_MIN: usize = 16;
/// Free bytes below which a chunkserver takes no write that would allocate: room for logs,
/// checkpoints and entries that were already proposed (1 GiB).
pub const SPACE_RESERVE_BYTES: u64 = 1 << 30;
/// Free bytes that a chunkserver's log and ballast leave to the metadata store and small files.
pub const METADATA_ROOM_BYTES: u64 = 16 << 20;
/// Bulk work stops when a disk has less than this many times its reserve free. The space in between
/// is for guests.
pub const BULK_RESERVE_FACTOR: u64 = 4;
/// While a volume's writes wait for space in a copyset, one of them is sent again this often.
pub const SPACE_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The default space reserve for a disk of this size: 5 %, up to [`SPACE_RESERVE_BYTES`].
#[must_use]
pub const fn space_reserve_bytes(disk_bytes: u64) -> u64 {
    if disk_bytes / 20 < SPACE_RESERVE_BYTES { disk_bytes / 20 } else { SPACE_RESERVE_BYTES }
}

/// Bytes of one answer to a replica that installs a Raft snapshot (4 MiB): three to four full
/// metadata rows.
pub const FETCH_BYTES_MAX: usize = 4 << 20;
/// Bytes per second that all rebuilds of a chunkserver fetch from others, unless configured
/// otherwise.
pub const INSTALL_BYTES_PER_SECOND: u64 = 128 << 20;
/// Background work that competes with guests pauses for this multiple of its run time, so it gets
/// an eighth of the time.
pub const BACKGROUND_REST: u32 = 7;
/// Longest such pause, so that the work finishes even on the busiest machine. Far below
/// [`RAFT_FETCH_TIMEOUT`], because a Raft snapshot fetch also waits out the sender's pause.
pub const BACKGROUND_REST_MAX: Duration = Duration::from_millis(500);
/// Pause before retrying the write of a committed entry on a full disk.
pub const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);
/// How long a read waits for the repair of other pages before it fails with "not ready".
pub const BUSY_READ_WAIT: Duration = Duration::from_secs(1);
/// Rows that one client read may repair from other replicas before the client must retry.
pub const READ_REPAIRS_MAX: usize = 16;
/// Times that a repair asks every other replica.
pub const READ_REPAIR_ROUNDS: usize = 5;
/// Pause between repair rounds: a follower learns of a commit with the next entries or heartbeat.
pub const READ_REPAIR_PAUSE: Duration = Duration::from_millis(50);
/// Row digests per reply when replicas are compared.
pub const COMPARE_ROWS_MAX: usize = 512;
/// Rows queued for repair per copyset. Further ones are left to reads and the daily comparison.
pub const REPAIR_QUEUE_ROWS_MAX: usize = 65_536;
/// Queued rows to try before moving on to the next copyset. A hung replica costs seconds per row.
pub const REPAIR_BATCH_ROWS: usize = 4;
/// Attempts to fetch a column whose versions are deleted during the fetch. Then the install fails.
pub const COLUMN_FETCH_ATTEMPTS: usize = 8;

const _: () = assert!(FETCH_BYTES_MAX >= 2 * (PAGES_PER_ROW * PAGE_BYTES) as usize);
const _: () = assert!(FETCH_BYTES_MAX < FRAME_BODY_BYTES_MAX as usize);

/// Bytes of one write-ahead log segment (32 MiB). It is filled on creation, then overwritten.
pub const WAL_SEGMENT_BYTES: u64 = 32 << 20;
/// Payload bytes of one log entry. Above the largest command of a copyset (1 MiB and its header)
/// and of the MDS.
pub const WAL_ENTRY_BYTES_MAX: usize = 4 << 20;
/// Record bytes at which a log batch is closed. Flushing a batch of this size takes about 10 ms.
pub const WAL_BATCH_BYTES_MAX: usize = 4 << 20;
/// Payload bytes queued for the log writer before further appends wait.
pub const WAL_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Payload bytes of recent entries that the log keeps in memory for replication and apply.
pub const WAL_CACHE_BYTES: usize = 64 << 20;
/// Payload bytes that one read of the log returns at most (and at least one entry).
pub const WAL_READ_BYTES_MAX: usize = 4 << 20;
/// Raft groups per log. Every segment starts with their states, 104 bytes each.
pub const WAL_GROUPS_MAX: usize = 4096;
/// Freed segments that are kept for reuse; twice as many with plenty of space.
pub const WAL_SPARE_SEGMENTS: usize = 16;
/// Pause before the log retries on a full disk.
pub const WAL_NO_SPACE_RETRY: Duration = Duration::from_millis(500);
/// Pages that may be moved to free a chunk version that is no longer read on its own: 1 MiB.
pub const FOLD_PAGES: usize = 256;
/// A log that was idle this long marks its end.
pub const WAL_MARK_AFTER: Duration = Duration::from_millis(200);

const _: () = assert!(RAFT_COMMAND_BYTES_MAX <= WAL_ENTRY_BYTES_MAX);
const _: () = assert!(COPYSETS_PER_CHUNKSERVER_LIMIT as usize <= WAL_GROUPS_MAX);
const _: () =
    assert!(WAL_SEGMENT_BYTES >= 2 * (WAL_ENTRY_BYTES_MAX + WAL_GROUPS_MAX * 104 + 8192) as u64);

/// Smallest block of a backup repository: smaller ones cost more requests than they save bytes.
pub const BACKUP_BLOCK_BYTES_MIN: u32 = 256 << 10;
/// Largest block of a backup repository: one read of a volume.
pub const BACKUP_BLOCK_BYTES_MAX: u32 = 1 << 20;
/// Blocks listed in one leaf of a backup's index: 40 KiB for 256 MiB of blocks of 256 KiB.
pub const BACKUP_LEAF_BLOCKS: usize = 1024;
/// Bytes of an index's content: a volume of 64 TiB has 262,144 leaves of 90 bytes of text.
pub const BACKUP_INDEX_BYTES_MAX: usize = 32 << 20;
/// Bytes of a run's record or of a repository's description.
pub const BACKUP_RECORD_BYTES_MAX: usize = 64 << 10;
/// Bytes that an object adds to its content: header, salt, tag.
pub const BACKUP_OBJECT_OVERHEAD: usize = 64;
/// Blocks that one backup or restore processes concurrently: under 64 MiB, including copies.
pub const BACKUP_BLOCKS_PARALLEL: usize = 16;
/// Blocks of other backups that a backup indexes for deduplication: about 200 MiB of memory.
pub const BACKUP_KNOWN_BLOCKS_MAX: usize = 2 << 20;
/// Other backups that one backup refers to.
pub const BACKUP_BASES_MAX: usize = 64;
/// Dead runs whose blocks one backup reuses.
pub const BACKUP_ADOPTED_MAX: usize = 16;
/// Interval between the heartbeats of a backup run.
pub const BACKUP_RUN_REFRESH: Duration = Duration::from_secs(30);
/// Objects that garbage collection deletes at once.
pub const BACKUP_DELETES_PARALLEL: usize = 16;
/// Timeout for one attempt of an S3 request.
pub const S3_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an S3 request, including all retries.
pub const S3_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts per S3 request. The pauses total 40 to 81 s, enough to outlast a 30 s outage.
pub const S3_ATTEMPTS: u32 = 32;
/// Attempts per request (2 to 3 s) until the server has replied once. Its address may be wrong, and
/// a user may be waiting for the error.
pub const S3_FIRST_ATTEMPTS: u32 = 6;
/// Pause before the first S3 retry. It doubles with each retry.
pub const S3_RETRY_MIN: Duration = Duration::from_millis(100);
/// Longest such pause.
pub const S3_RETRY_MAX: Duration = Duration::from_secs(3);
/// How long the objects that probe an S3 server's features are kept: longer than any probe runs.
pub const S3_PROBE_KEPT: Duration = Duration::from_secs(24 * 3600);

const _: () = assert!(BACKUP_BLOCK_BYTES_MAX <= REQUEST_BYTES_MAX);
const _: () = assert!(BACKUP_LEAF_BLOCKS * 40 <= BACKUP_BLOCK_BYTES_MIN as usize);

/// Backup cache size per open, lazily restored volume: enough for data that a boot rereads within
/// seconds.
pub const LAZY_CACHE_BYTES: usize = 64 << 20;
/// Volumes that count towards the cache size. Further ones share blocks or fetch them again.
pub const LAZY_CACHE_VOLUMES_MAX: usize = 8;
/// Backup blocks prefetched concurrently per volume: enough to hide 25 ms of latency at 80 MB/s.
pub const LAZY_AHEAD_PARALLEL: usize = 8;
/// The prefetch limit while a guest read waits for the repository.
pub const LAZY_AHEAD_YIELDING: usize = 2;
/// Length of the prefetch queue for neighbours of recently read blocks.
pub const LAZY_NEAR_MAX: usize = 32;
/// Blocks prefetched after a sequential read. Any other read prefetches one.
pub const LAZY_NEAR_SEQUENTIAL: u64 = 4;
/// Blocks that wait to be copied up by an open volume; more are left to the hydrator.
pub const LAZY_OFFERS_MAX: usize = 256;
/// Offered blocks that a volume remembers. At the limit it forgets all, and may copy up some twice.
pub const LAZY_OFFERS_REMEMBERED: usize = 65_536;
/// Blocks that an open volume copies up concurrently in the background.
pub const LAZY_COPY_UPS_PARALLEL: usize = 4;
/// A block that was offered must be copied up within this time.
pub const LAZY_COPY_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before the first retry of a failed backup read.
pub const LAZY_RETRY_MIN: Duration = Duration::from_millis(100);
/// Longest such pause. It bounds the time to notice that a repository is back.
pub const LAZY_RETRY_MAX: Duration = Duration::from_secs(3);
/// While backup reads fail or hang, how often to ask the MDS whether the backup is still needed.
pub const LAZY_ASK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for that MDS query. The client then tries the backup again.
pub const LAZY_ASK_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of a boot profile: text of 65,536 runs of pages.
pub const BACKUP_PROFILE_BYTES_MAX: usize = 2 << 20;
/// Bytes recorded for a boot profile: 256 MiB, more than an image reads to reach its login prompt.
pub const BOOT_PROFILE_RECORD_BYTES: u64 = 256 << 20;
/// Blocks that a hydrator reads and copies up at once.
pub const HYDRATE_BLOCKS_PARALLEL: usize = 8;
/// How long a lazy restore waits for a pending removal of its backup: somewhat longer than the
/// remover waits for its MDS.
pub const REMOVAL_WAIT: Duration = Duration::from_secs(20);
/// Polling interval during that wait.
pub const REMOVAL_ASK_EVERY: Duration = Duration::from_millis(500);
/// Leaves of a backup that an open volume keeps in memory: 40 KiB each, for 256 MiB of blocks of
/// 256 KiB.
pub const LAZY_LEAVES_MAX: usize = 256;

const _: () = assert!(LAZY_CACHE_BYTES >= 16 * BACKUP_BLOCK_BYTES_MAX as usize);
const _: () = assert!(BACKUP_BLOCK_BYTES_MAX <= PAGES_PER_ROW * PAGE_BYTES);

/// Maximum number of unfinished service tasks. Claiming a task scans all of them.
pub const SERVICE_TASKS_OPEN_MAX: usize = 1024;
/// Finished service tasks that are kept, with their keys. The oldest are dropped first.
pub const SERVICE_TASKS_KEPT_MAX: usize = 1024;
/// Bytes of the arguments, the note or the result of a service task: a few names and numbers as
/// JSON.
pub const SERVICE_TASK_TEXT_BYTES_MAX: usize = 4096;
/// Service tasks of one page of a listing: three texts each, so that an answer stays below gRPC's 4
/// MiB.
pub const SERVICE_TASKS_LISTED_MAX: usize = 256;
/// Task kinds, and repositories, that a worker may list when it claims a service task.
pub const SERVICE_TASK_CHOICES_MAX: usize = 64;
/// How often the owner of a service task renews its lease.
pub const SERVICE_TASK_RENEW: Duration = Duration::from_secs(1);
/// An owner that cannot reach the MDS for this long stops, before another can take the task.
pub const SERVICE_TASK_GIVE_UP: Duration = Duration::from_secs(5);
/// Another worker may take a service task whose owner was silent for this long. Workers poll every
/// second, so the task resumes within 10 s.
pub const SERVICE_TASK_LEASE: Duration = Duration::from_secs(6);
/// Schedules of service tasks: the leader looks at all of them every second.
pub const SCHEDULES_MAX: usize = 1024;
/// Shortest time between two tasks of a schedule.
pub const SCHEDULE_EVERY_MIN: Duration = Duration::from_secs(10);
/// Longest time between two tasks of a schedule: a year.
pub const SCHEDULE_EVERY_MAX: Duration = Duration::from_secs(366 * 86_400);
/// A service task fails after this many claims, in case it crashes every worker that runs it.
pub const SERVICE_TASK_TAKES_MAX: u64 = 30;
/// Attempts before a transient error (unreachable repository or cluster) fails a service task.
pub const SERVICE_TASK_ATTEMPTS: u32 = 5;
/// Pause between those attempts.
pub const SERVICE_TASK_RETRY_PAUSE: Duration = Duration::from_secs(3);
/// Concurrent tasks per snapclone. Each keeps 16 blocks in memory.
pub const SNAPCLONE_TASKS_MAX: usize = 64;

/// Bytes of the body of a request to snapclone's API: a few names and numbers as JSON.
pub const API_BODY_BYTES_MAX: usize = 64 << 10;
/// Bytes of the head of a request to snapclone's API: a path of `PATH_BYTES_MAX` bytes,
/// percent-encoded, and a token.
pub const API_HEAD_BYTES_MAX: usize = 32 << 10;
/// Connections that one listener of snapclone's API serves at once; more wait in the kernel's
/// queue.
pub const API_CONNECTIONS_MAX: usize = 256;
/// At that limit, a connection that has had no request for this long gives way to a new one.
pub const API_IDLE_GRACE: Duration = Duration::from_secs(1);
/// Timeout for receiving the head of an API request.
pub const API_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for handling an API request. Longer than an MDS call with all its retries.
pub const API_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stopping snapclone waits for API requests in flight.
pub const API_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Entries of one page of the API.
pub const API_PAGE_MAX: usize = 256;
/// Default number of entries per API page.
pub const API_PAGE_DEFAULT: usize = 64;
/// Tokens that a tokens file of the API may have.
pub const API_TOKENS_MAX: usize = 256;
/// Volume paths that a snapclone caches by id for the Curve API.
pub const CURVE_PATHS_MAX: usize = 4096;

const _: () = assert!(API_REQUEST_TIMEOUT.as_millis() > MDS_CALL_TIMEOUT.as_millis());
const _: () = assert!(API_PAGE_DEFAULT <= API_PAGE_MAX && API_PAGE_MAX <= SERVICE_TASKS_LISTED_MAX);
const _: () = assert!(SERVICE_TASK_RENEW.as_millis() * 3 <= SERVICE_TASK_GIVE_UP.as_millis());
const _: () = assert!(SERVICE_TASK_GIVE_UP.as_millis() < SERVICE_TASK_LEASE.as_millis());
const _: () =
    assert!(SERVICE_TASKS_LISTED_MAX * (3 * SERVICE_TASK_TEXT_BYTES_MAX + 1024) < 4 << 20);
