//! Fuzz targets for every decoder of the workspace. Each target checks that, for any input, the
//! decoder does not panic or allocate by an unchecked length, and that decoded values round-trip.
//!
//! `make test-all ONLY=fuzz` runs the targets under libFuzzer (`testing/fuzz/libfuzzer`). In CI,
//! the test `corpus` replays libFuzzer's corpora (`testing/fuzz/corpus`) and seeded mutations of
//! them. Each crate exposes its private decoders through its `fuzzing` module.

mod config;
mod frames;
mod nbd;
mod nvme;
mod qcow2;
mod request;

/// One decoder, or a family of them.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name of its corpus, and the value of `OGEE_FUZZ` for libFuzzer.
    pub name: &'static str,
    /// Runs one input.
    pub run: fn(&[u8]),
    /// Number of runs in CI. It is lower for slow targets, such as those that use files.
    pub smoke_runs: u32,
}

const fn target(name: &'static str, run: fn(&[u8])) -> Target {
    Target { name, run, smoke_runs: 20_000 }
}

/// All targets.
pub const TARGETS: [Target; 17] = [
    target("frames", frames::run),
    target("raft_messages", ogee_raft::fuzzing::raft_messages),
    target("log_batch", ogee_wal::fuzzing::log_batch),
    target("superblock", ogee_chunkserver::fuzzing::superblock),
    target("checkpoint_rows", ogee_chunkserver::fuzzing::checkpoint_rows),
    target("manifests", ogee_chunkserver::fuzzing::manifests),
    target("mds_records", ogee_mds_machine::fuzzing::mds_records),
    target("virtio_request", request::run),
    target("nbd", nbd::run),
    target("nvme_pdus", nvme::pdus),
    Target { name: "nvme_connection", run: nvme::connection, smoke_runs: 500 },
    Target { name: "nvme_chap", run: nvme::chap, smoke_runs: 300 },
    Target { name: "mirror_frames", run: ogee_replication::mirror::fuzz_frames, smoke_runs: 2_000 },
    target("copy_batch", ogee_replication::copy::fuzz_batch),
    target("config", config::run),
    Target {
        name: "backup_objects",
        run: ogee_snapclone::fuzzing::backup_objects,
        smoke_runs: 5_000,
    },
    Target { name: "qcow2", run: qcow2::run, smoke_runs: 2_000 },
];

/// The target of that name.
#[must_use]
pub fn find(name: &str) -> Option<Target> {
    TARGETS.into_iter().find(|t| t.name == name)
}
