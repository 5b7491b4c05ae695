//! What the commands and the host's daemons need from the operating system: files, processes,
//! signals, a log and exit codes. Nothing here knows of volumes or clusters.

pub mod error;
pub mod files;
pub mod logging;
pub mod panics;
pub mod process;
pub mod signals;
