//! Boots real guests under QEMU, and runs real Ogee daemons, for the tests in `tests/`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`appliance`] | host programs on a disk for a guest |
//! | [`image`] | the golden image (kernel, busybox, boot loader, data), from Debian packages |
//! | [`qemu`] | selects the QEMU binary, the accelerator and the arguments |
//! | [`vm`] | a running guest: wait for text, run commands, reboot, power off |
//! | [`flips`] | corrupts single bytes on a chunkserver's disk |
//! | [`fuzz`] | fuzz targets for every decoder |
//! | [`gate`] | a pausable proxy in front of one server |
//! | [`hammer`] | verified load in a guest |
//! | [`history`] | records every request and checks consistency |
//! | [`load`] | verified load through the SDK |
//! | [`cluster`] | a running Ogee cluster from the real binary: commands, kill, stop, restart |
//! | [`libvirt`] | a private libvirtd and its guests |
//! | [`logs`] | finds warnings and errors that a test did not expect |
//! | [`metrics`] | reads a daemon's metrics |
//! | [`migrate`] | live migration from one QEMU to another |
//! | [`operator`] | all volume commands in random order, compared with a model |
//! | [`nbd`] | a running `ogee nbd serve`, and NBD clients |
//! | [`nbd_device`] | an NBD export for a verified load |
//! | [`shell`] | the guest's shell over its serial line |
//! | [`stall`] | measures how long IO stalls when a chunkserver dies or hangs |
//! | [`torture`] | real processes under faults, with the history checked |
//! | [`vhost`] | a process that serves a disk on a vhost-user socket |
//!
//! This is test support, so it uses blocking IO, threads and `anyhow`. Crate-wide invariants:
//! - No process outlives the test process, however that ends. The kernel kills children, and
//!   [`reaper`] kills detached daemons.
//! - Every wait has a deadline. Its error says what it waited for and what it saw.
//! - Runs share no fixed port or path, except the image cache, which has a lock.

pub mod appliance;
pub mod cluster;
pub mod console;
pub mod deadline;
pub mod flips;
pub mod fuzz;
pub mod gate;
pub mod hammer;
pub mod history;
pub mod image;
pub mod libvirt;
pub mod load;
pub mod logs;
pub mod metrics;
pub mod migrate;
pub mod nbd;
pub mod nbd_device;
pub mod operator;
pub mod places;
pub mod process;
pub mod qemu;
pub mod qmp;
pub mod reaper;
pub mod shell;
pub mod stall;
pub mod torture;
pub mod vhost;
pub mod vm;
