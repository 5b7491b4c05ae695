//! Boots real guests under QEMU and User-Mode Linux, for the tests in `tests/`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`image`] | the golden image (kernel, busybox, boot loader, data), from Debian packages |
//! | [`qemu`] | selects the QEMU binary, the accelerator and the arguments |
//! | [`vm`] | a running guest: wait for text, run commands, reboot, power off |
//! | [`uml`] | User-Mode Linux, for tests that need only a kernel |
//! | [`hammer`] | verified load in a guest |
//! | [`libvirt`] | a private libvirtd and its guests |
//! | [`migrate`] | live migration from one QEMU to another |
//! | [`shell`] | the guest's shell over its serial line |

pub mod hammer;
pub mod image;
pub mod libvirt;
pub mod migrate;
pub mod qemu;
pub mod qmp;
pub mod shell;
pub mod uml;
pub mod vm;
