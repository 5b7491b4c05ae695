//! Real QEMU guests, one at a time.

#[allow(
    dead_code,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub,
    reason = "test code, of which each tree uses a part"
)]
#[path = "../../../vhost-blk/tests/it/support/driver.rs"]
mod driver;

mod boot_and_survive;
mod chunkserver_killed;
mod clear_errors;
mod clone_isolation;
mod comes_back;
mod full_disk;
mod harness_selftest;
mod host_daemon;
mod lazy_restore;
mod libvirt;
mod mapped_device;
mod migrate;
mod resize;
mod rollback;
mod vhost_killed;
