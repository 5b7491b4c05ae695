//! Tests with real guests, under QEMU or User-Mode Linux.

mod bare_host;
mod boot_and_survive;
mod chunkserver_killed;
mod clone_isolation;
mod domain_snapshot;
mod harness_selftest;
mod host_daemon;
mod lazy_restore;
mod libvirt;
mod mapped_device;
mod migrate;
mod migrate_nbd;
mod pool_moves;
mod proxmox;
mod renewal;
mod resize;
mod rollback;
mod shutdown;
mod two_hosts;
mod vhost_restart;
