//! Writes a volume, snapshot or backup to an image file, a block device or a pipe.
//!
//! | file | what |
//! | --- | --- |
//! | `write.rs` | the request, and the choice of a sink |
//! | `target.rs` | what the target is: a file, a block device, a pipe |
//! | `stream_sink.rs`, `device_sink.rs` | writing to a pipe and to a block device |
//! | `image_sink.rs` | sparse raw and qcow2 files |
//! | `diff_sink.rs` | what changed between two snapshots (format: `rbd_diff.rs`) |
//! | `convert.rs` | formats that `qemu-img` writes |
//! | `partial_file.rs` | the file appears under its name only when it is complete and on disk |

mod convert;
mod device_sink;
mod diff_sink;
mod image_sink;
mod partial_file;
mod stream_sink;
mod target;
mod write;

pub use partial_file::{PartialFile, Replace};
pub use target::Target;
pub use write::{ExportFormat, ExportRequest, ExportSource, find_target, shown, write_until};
