//! Real QEMU guests, one at a time.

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
