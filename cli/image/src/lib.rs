//! Moves whole disks between volumes and files, devices, pipes or the web.
//!
//! | file or folder | what |
//! | --- | --- |
//! | [`import`], [`export`] | from an image to a volume, and back |
//! | [`apply_diff`], `rbd_diff.rs` | what changed between two snapshots, applied to a copy; its format |
//! | [`qcow2`], `sparse.rs` | the qcow2 format; holes and zeros |
//! | [`content_hash`], `tree_hash.rs` | checksums of a volume |
//! | `copy_out.rs` | reads a whole volume in order |
//! | [`boot`] | checks that a disk boots |
//! | `private_nbd.rs` | serves a volume to QEMU or `qemu-img` |

pub mod apply_diff;
pub mod boot;
pub mod content_hash;
mod copy_out;
pub mod export;
pub mod import;
mod private_nbd;
pub mod qcow2;
mod rbd_diff;
mod sparse;
mod tree_hash;

pub use copy_out::copy_to_device;
pub use rbd_diff::DiffHeader;

use error::CliError;
use ogee_cli_support::{error, open, sdk_error};

type Result<T, E = CliError> = std::result::Result<T, E>;
