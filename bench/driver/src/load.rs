//! The named workloads.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pattern {
    RandomRead,
    RandomWrite,
    SequentialRead,
    SequentialWrite,
}

impl Pattern {
    /// The value of `--rw` for fio and `ogee bench`.
    pub(crate) const fn rw(self) -> &'static str {
        match self {
            Self::RandomRead => "randread",
            Self::RandomWrite => "randwrite",
            Self::SequentialRead => "read",
            Self::SequentialWrite => "write",
        }
    }

    pub(crate) const fn writes(self) -> bool {
        matches!(self, Self::RandomWrite | Self::SequentialWrite)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Load {
    /// Its name in reports.
    pub(crate) name: &'static str,
    pub(crate) pattern: Pattern,
    /// Bytes per IO.
    pub(crate) block_bytes: u32,
    /// IOs in flight per job.
    pub(crate) depth: u16,
    /// Jobs; each has a queue of its own.
    pub(crate) jobs: u16,
}

const fn load(name: &'static str, pattern: Pattern, bytes: u32, depth: u16, jobs: u16) -> Load {
    Load { name, pattern, block_bytes: bytes, depth, jobs }
}

pub(crate) const RANDWRITE_D32: Load = load("4k-randwrite-d32", Pattern::RandomWrite, 4096, 32, 1);
pub(crate) const RANDWRITE_D1: Load = load("4k-randwrite-d1", Pattern::RandomWrite, 4096, 1, 1);
pub(crate) const RANDREAD_D32: Load = load("4k-randread-d32", Pattern::RandomRead, 4096, 32, 1);
pub(crate) const RANDREAD_D1: Load = load("4k-randread-d1", Pattern::RandomRead, 4096, 1, 1);
pub(crate) const SEQWRITE: Load = load("1m-seqwrite-d16", Pattern::SequentialWrite, 1 << 20, 16, 1);
pub(crate) const SEQREAD: Load = load("1m-seqread-d16", Pattern::SequentialRead, 1 << 20, 16, 1);

/// [`RANDWRITE_D32`] for so long that the block files must keep up with the log.
pub(crate) const SUSTAINED: Load = Load { name: "4k-randwrite-d32-sustained", ..RANDWRITE_D32 };

/// The loads of a disk, in the order in which they are run.
pub(crate) const DISK_LOADS: [Load; 6] =
    [RANDWRITE_D32, RANDWRITE_D1, RANDREAD_D32, RANDREAD_D1, SEQWRITE, SEQREAD];

/// The loads that compare `ogee nbd serve` with `ogee vhost-blk`.
pub(crate) const NBD_LARGE: [Load; 2] = [
    load("nbd-128k-randread-d16", Pattern::RandomRead, 128 << 10, 16, 1),
    load("nbd-128k-randwrite-d16", Pattern::RandomWrite, 128 << 10, 16, 1),
];
/// The loads that compare it with other NBD servers.
pub(crate) const NBD_SMALL: [Load; 2] = [
    load("nbd-4k-randread-d32", Pattern::RandomRead, 4096, 32, 1),
    load("nbd-4k-randwrite-d32", Pattern::RandomWrite, 4096, 32, 1),
];

pub(crate) const WRITES_BY_DEPTH: [Load; 7] = [
    RANDWRITE_D1,
    load("4k-randwrite-d4", Pattern::RandomWrite, 4096, 4, 1),
    load("4k-randwrite-d16", Pattern::RandomWrite, 4096, 16, 1),
    RANDWRITE_D32,
    load("4k-randwrite-d64", Pattern::RandomWrite, 4096, 64, 1),
    load("4k-randwrite-d128", Pattern::RandomWrite, 4096, 128, 1),
    load("4k-randwrite-d256", Pattern::RandomWrite, 4096, 256, 1),
];
pub(crate) const READS_BY_DEPTH: [Load; 7] = [
    RANDREAD_D1,
    load("4k-randread-d4", Pattern::RandomRead, 4096, 4, 1),
    load("4k-randread-d16", Pattern::RandomRead, 4096, 16, 1),
    RANDREAD_D32,
    load("4k-randread-d64", Pattern::RandomRead, 4096, 64, 1),
    load("4k-randread-d128", Pattern::RandomRead, 4096, 128, 1),
    load("4k-randread-d256", Pattern::RandomRead, 4096, 256, 1),
];
/// No load at all.
pub(crate) const IDLE: Load = load("idle", Pattern::RandomRead, 0, 0, 0);
/// Reads, writes, zeros and discards of four workers, each read checked (`testing/kit/src/load.rs`).
pub(crate) const VERIFIED: Load = load("verified", Pattern::RandomWrite, 0, 1, 4);

/// The loads of a null device.
pub(crate) const NULL_LOADS: [Load; 8] = [
    load("4k-randread-d32-q1", Pattern::RandomRead, 4096, 32, 1),
    load("4k-randread-d128-q1", Pattern::RandomRead, 4096, 128, 1),
    load("4k-randread-d32-q4", Pattern::RandomRead, 4096, 32, 4),
    load("4k-randread-d128-q4", Pattern::RandomRead, 4096, 128, 4),
    load("4k-randwrite-d32-q1", Pattern::RandomWrite, 4096, 32, 1),
    load("4k-randwrite-d128-q1", Pattern::RandomWrite, 4096, 128, 1),
    load("4k-randwrite-d32-q4", Pattern::RandomWrite, 4096, 32, 4),
    load("4k-randwrite-d128-q4", Pattern::RandomWrite, 4096, 128, 4),
];
