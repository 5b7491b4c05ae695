//! Boots real guests under QEMU, for the tests in `tests/`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`appliance`] | host programs on a disk for a guest |
//! | [`image`] | the golden image (kernel, busybox, boot loader, data), from Debian packages |
//! | [`qemu`] | selects the QEMU binary, the accelerator and the arguments |
//! | [`vm`] | a running guest: wait for text, run commands, reboot, power off |
//! | [`hammer`] | verified load in a guest |
//! | [`libvirt`] | a private libvirtd and its guests |
//! | [`migrate`] | live migration from one QEMU to another |
//! | [`shell`] | the guest's shell over its serial line |

pub mod appliance;
pub mod hammer;
pub mod image;
pub mod libvirt;
pub mod migrate;
pub mod qemu;
pub mod qmp;
pub mod shell;
pub mod vm;
