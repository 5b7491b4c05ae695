//! Classifies an export's target as a file, a block device or a stream.
//!
//! The file type decides, never `--force`: only a regular file is ever replaced. A path to a file
//! descriptor (`-`, `/dev/stdout`, `/dev/fd/3`) means that descriptor, not the file on disk behind
//! it. Classifying a target does not modify it.

use super::device_sink::open_device;
use super::partial_file::Replace;
use crate::Result;
use ogee_cli_support::fail::{self, OnFile};
use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum symlinks followed when checking whether a path refers to a file descriptor.
const LINKS_MAX: usize = 40;

/// Where an export goes.
#[derive(Debug)]
pub enum Target {
    /// A file of this name, which appears when it is complete.
    File(PathBuf),
    /// A block device, written in place.
    Device(PathBuf),
    /// Anything that accepts sequential writes.
    Stream(File),
}

impl Target {
    /// Classifies `path`. Blocks until a FIFO has a reader. Fails for a folder, socket or terminal,
    /// and for a block device unless `replace` allows it.
    pub(crate) fn find(path: &Path, replace: Replace) -> Result<Self> {
        if let Some(open) = open_file(path) {
            return Self::stream(open.on_file("open", path)?);
        }
        let Ok(meta) = path.metadata() else { return Ok(Self::File(path.to_owned())) };
        let kind = meta.file_type();
        let shown = path.display();
        if kind.is_file() {
            // Replace a symlink's target, not the link.
            return Ok(Self::File(path.canonicalize().unwrap_or_else(|_| path.to_owned())));
        }
        if kind.is_block_device() && replace == Replace::No {
            return Err(fail::conflict(format!(
                "{shown} is a block device, and all its data would be lost; to overwrite it: --force"
            )));
        }
        if kind.is_block_device() {
            return Ok(Self::Device(path.to_owned()));
        }
        if kind.is_fifo() || kind.is_char_device() {
            let file = File::options().write(true).open(path);
            return Self::stream(file.on_file("open", path)?);
        }
        let what = match kind.is_dir() {
            true => "a folder; name a file in it",
            false => "a socket; name a file, a pipe or a device",
        };
        Err(fail::usage(format!("{shown} is {what}")))
    }

    fn stream(file: File) -> Result<Self> {
        if file.is_terminal() {
            let text = "it is a terminal; name a file, or use a pipe: ogee image export VOLUME - | COMMAND";
            return Err(fail::usage(text));
        }
        if file.metadata().is_ok_and(|meta| meta.file_type().is_block_device())
            && let Ok(device) = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
        {
            // The shell has opened the device without checking whether it is in use, so check now.
            open_device(&device, 0)?;
        }
        Ok(Self::Stream(file))
    }

    /// Whether the target is standard output, which must then carry no messages.
    pub fn is_stdout(&self) -> bool {
        let Self::Stream(file) = self else { return false };
        let inode = |file: &File| file.metadata().map(|meta| (meta.dev(), meta.ino())).ok();
        let stdout = std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
        stdout.is_ok_and(|stdout| inode(file).is_some() && inode(file) == inode(&stdout))
    }
}

/// Opens the file descriptor that `path` refers to; `None` for an ordinary path.
fn open_file(path: &Path) -> Option<std::io::Result<File>> {
    let stdout = || std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
    if path == Path::new("-") {
        return Some(stdout());
    }
    let mut path = std::path::absolute(path).ok()?;
    for _ in 0..LINKS_MAX {
        let folder = path.parent()?.canonicalize().ok()?;
        if folder.starts_with("/proc") && folder.ends_with("fd") {
            let is_ours = folder == Path::new("/proc/self/fd").canonicalize().ok()?;
            let is_stdout = is_ours && path.file_name()? == "1";
            return Some(if is_stdout { stdout() } else { reopened(&path) });
        }
        path = folder.join(path.read_link().ok()?);
    }
    None
}

/// Reopens a descriptor. Refuses regular files, because the new handle would lose the offset.
fn reopened(path: &Path) -> std::io::Result<File> {
    if path.metadata()?.is_file() {
        let text = "it is a regular file; use that file's own name, or - for standard output";
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, text));
    }
    File::options().write(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &Path, replace: Replace) -> &'static str {
        match Target::find(path, replace) {
            Ok(Target::File(_)) => "file",
            Ok(Target::Device(_)) => "device",
            Ok(Target::Stream(_)) => "stream",
            Err(_) => "refused",
        }
    }

    #[test]
    fn only_names_of_files_are_files_whatever_is_forced() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("a.raw");
        let link = dir.path().join("link");
        std::fs::write(&file, b"old").expect("written");
        std::os::unix::fs::symlink(&file, &link).expect("a link");
        let (_reader, writer) = std::io::pipe().expect("a pipe");
        let number = std::os::fd::AsRawFd::as_raw_fd(&writer);
        let log = File::options().append(true).open(&file).expect("opened");
        let log_number = std::os::fd::AsRawFd::as_raw_fd(&log);
        let to_open = dir.path().join("to-open");
        std::os::unix::fs::symlink(format!("/dev/fd/{number}"), &to_open).expect("a link");
        for replace in [Replace::No, Replace::Yes] {
            assert_eq!(found(&dir.path().join("new"), replace), "file");
            assert_eq!(found(&file, replace), "file");
            assert_eq!(found(&link, replace), "file");
            assert_eq!(found(Path::new("/dev/null"), replace), "stream");
            assert_eq!(found(Path::new(&format!("/dev/fd/{number}")), replace), "stream");
            let log = format!("/dev/fd/{log_number}");
            assert_eq!(found(Path::new(&log), replace), "refused", "its end is not known");
            assert_eq!(found(&to_open, replace), "stream");
            assert_eq!(found(dir.path(), replace), "refused");
        }
    }
}
