//! The limits that several crates must agree on, with their units and reasons. Relations between
//! them are asserted at compile time.
//!
//! A change here recompiles everything, so other limits are defined beside the code that uses them.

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

/// Payload bytes of one data request: 1 MiB. The SDK splits larger IO; a bigger frame would hold up
/// small ones.
pub const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Size of a transparent huge page, on x86-64 and on arm64 with 4 KiB pages.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Bytes of one IO given to the SDK: 64 MiB. Larger ones are refused, not split without bound.
pub const IO_BYTES_MAX: u32 = 64 << 20;
/// Longest ancestry of a layer. Clones beyond this depth are refused until the cluster has
/// flattened a layer below.
pub const ANCESTRY_DEPTH_MAX: usize = 64;

/// Bytes of one name in a path.
pub const NAME_BYTES_MAX: usize = 255;
/// Bytes of a whole path.
pub const PATH_BYTES_MAX: usize = 4096;
/// Depth of a path.
pub const PATH_DEPTH_MAX: usize = 32;

/// Replicas of a copyset.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Default limit on the copyset replicas that the MDS places on one chunkserver.
pub const COPYSETS_PER_CHUNKSERVER_MAX: u32 = 50;
/// Highest configurable value of that limit. Each replica costs a heartbeat entry and idle CPU.
pub const COPYSETS_PER_CHUNKSERVER_LIMIT: u32 = 1024;

/// Maximum number of requests that one volume handle has in flight. Further requests wait in the
/// client.
pub const INFLIGHT_REQUESTS_MAX: usize = 1024;
/// Maximum payload bytes that one volume handle has in flight. Further requests wait in the client.
pub const INFLIGHT_BYTES_MAX: usize = 64 << 20;

/// A chunkserver reports to the MDS this often.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A chunkserver that was silent this long is shown as down.
pub const HEARTBEAT_DOWN_AFTER: Duration = Duration::from_secs(5);
/// How often a client with an open volume sends its report to the MDS.
pub const CLIENT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the MDS waits for an attached client to pause its writes for a snapshot. After that, it
/// takes the snapshot without the client, by making the copysets refuse writes with the old seq.
pub const QUIESCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A client that has paused its writes for a snapshot, but has not yet acknowledged that, resumes
/// them after this time, so that a dead MDS cannot block it. After an acknowledgement only the MDS
/// may end the pause, so the client asks the MDS for its state instead.
pub const QUIESCE_RELEASE_AFTER: Duration = Duration::from_secs(5);
/// The longest time for which a pool move can ask a client to hold its writes.
pub const HOLD_MAX: Duration = Duration::from_secs(5);
/// After a pool move, how long a writer waits for the former pool to start refusing the volume's
/// readers, which would otherwise read stale data. It is three heartbeat intervals, and less than a
/// client's timeout for the MDS.
pub const FORMER_POOL_WAIT: Duration = Duration::from_millis(1500);
/// Before a client holds its writes for a pool move, it has this long to reach the chunkservers of
/// both pools.
pub const HOLD_PREPARE_TIMEOUT: Duration = Duration::from_secs(1);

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
const _: () = assert!(IO_BYTES_MAX as usize <= INFLIGHT_BYTES_MAX);
const _: () = assert!(VOLUME_BYTES_MAX / (CHUNK_BYTES as u64) <= u32::MAX as u64);
const _: () = assert!(QUIESCE_TIMEOUT.as_millis() < QUIESCE_RELEASE_AFTER.as_millis());

/// Maximum number of threads that serve the virtqueues of one process; there are fewer on a host
/// with fewer CPUs. Each thread has a connection to every chunkserver.
pub const VHOST_IO_THREADS_MAX: usize = 16;

/// Timeout for one attempt of an MDS call. The SDK then tries another node.
pub const MDS_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline for retrying an MDS call.
pub const MDS_CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest that `ogee volume why` watches a volume. It fits into `MDS_SLOW_ATTEMPT_TIMEOUT`.
pub const IO_SAMPLE_MAX: Duration = Duration::from_secs(5);
/// A recovery of the metadata advances ids and attach epochs by a multiple of this number, because
/// the lost metadata may already have handed out the next values.
pub const RECOVERY_IDS_SKIPPED: u64 = 1 << 20;
/// Maximum number of current MDS nodes, and of MDS addresses in a client or configuration.
pub const MDS_NODES_MAX: usize = 16;
/// Segments asked for in one GetLayout call: 64 GiB of a volume, an answer of about 20 KiB.
pub const LAYOUT_PREFETCH_SEGMENTS: u32 = 64;

/// Free bytes below which a chunkserver refuses writes that would allocate space, by default and on
/// a disk of at least 20 GiB (see [`space_reserve_bytes`]). The reserve is for logs, checkpoints
/// and entries that were already proposed.
pub const SPACE_RESERVE_BYTES: u64 = 1 << 30;
/// Bulk work stops when a disk has less than this many times its reserve free. The space in between
/// is for guests.
pub const BULK_RESERVE_FACTOR: u64 = 4;
/// Free bytes that a chunkserver's log and ballast leave to the metadata store and small files.
pub const METADATA_ROOM_BYTES: u64 = 16 << 20;

/// The default space reserve for a disk of this size: 5 %, up to [`SPACE_RESERVE_BYTES`].
#[must_use]
pub const fn space_reserve_bytes(disk_bytes: u64) -> u64 {
    if disk_bytes / 20 < SPACE_RESERVE_BYTES { disk_bytes / 20 } else { SPACE_RESERVE_BYTES }
}

/// Bytes of one write-ahead log segment (32 MiB). It is filled on creation, then overwritten.
pub const WAL_SEGMENT_BYTES: u64 = 32 << 20;
/// Payload bytes queued for the log writer before further appends wait.
pub const WAL_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Payload bytes of recent entries that the log keeps in memory for replication and apply.
pub const WAL_CACHE_BYTES: usize = 64 << 20;

/// Smallest block of a backup repository: smaller ones cost more requests than they save bytes.
pub const BACKUP_BLOCK_BYTES_MIN: u32 = 256 << 10;
/// Largest block of a backup repository: one read of a volume.
pub const BACKUP_BLOCK_BYTES_MAX: u32 = 1 << 20;

const _: () = assert!(BACKUP_BLOCK_BYTES_MAX <= REQUEST_BYTES_MAX);

/// Pause before the first retry of a failed backup read.
pub const LAZY_RETRY_MIN: Duration = Duration::from_millis(100);
/// Longest such pause. It bounds the time to notice that a repository is back.
pub const LAZY_RETRY_MAX: Duration = Duration::from_secs(3);
/// Bytes recorded for a boot profile: 256 MiB, more than an image reads to reach its login prompt.
pub const BOOT_PROFILE_RECORD_BYTES: u64 = 256 << 20;

const _: () = assert!(BACKUP_BLOCK_BYTES_MAX <= PAGES_PER_ROW * PAGE_BYTES);

/// Bytes of the arguments, the note or the result of a service task: a few names and numbers as
/// JSON.
pub const SERVICE_TASK_TEXT_BYTES_MAX: usize = 4096;
/// Task kinds, and repositories, that a worker may list when it claims a service task.
pub const SERVICE_TASK_CHOICES_MAX: usize = 64;

/// Entries of one page of the API.
pub const API_PAGE_MAX: usize = 256;
/// Default number of entries per API page.
pub const API_PAGE_DEFAULT: usize = 64;
