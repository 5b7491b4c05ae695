//! Reads a disk image and copies it to a volume. Start with [`OpenedImage::open`].
//!
//! | file | what |
//! | --- | --- |
//! | `kind.rs` | file type detection |
//! | `open.rs` | opens a path or standard input as a disk |
//! | `web.rs`, `checksum.rs` | downloads and published checksums |
//! | `public_only.rs` | keeps a download away from internal addresses |
//! | `input.rs` | streamed input, verified at its end |
//! | `unpack.rs` | compressed files and tar archives |
//! | `stream.rs` | copies a streamed raw disk as it arrives |
//! | `in_use.rs` | detects other users of a file or device |
//! | `source.rs`, `upload.rs` | built-in parallel copy of raw and qcow2 |
//! | `qemu.rs` | all other formats, copied by `qemu-img` over NBD |
//! | `sandbox.rs` | confines `qemu-img` |
//! | `data_map.rs` | detects that such an image is cut short |
//! | `update.rs` | writes only what differs from an existing volume |
//! | `fit.rs` | the size and sector size that the volume needs |

mod checksum;
mod data_map;
mod fit;
mod in_use;
mod input;
mod kind;
mod open;
mod public_only;
mod qemu;
mod sandbox;
mod source;
mod stream;
mod unpack;
mod update;
mod upload;
mod web;

#[cfg(test)]
mod tests;

pub use checksum::{Checksum, WantedChecksum};
pub use fit::{has_gpt, rounded_up, sector_bytes, target_size, warnings};
pub(crate) use in_use::{lock_for_writing, open_exclusively};
pub use open::{Image, ImageFormat, ImageRequest, OpenedImage, PackedImage};
pub use qemu::SafetyOverrides;
pub(crate) use qemu::follow_progress;
pub use update::UpdatedDevice;
pub use upload::UploadStats;
