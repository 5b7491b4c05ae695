//! The mount table, from proc_pid_mountinfo(5).
//!
//! Invariants: nothing here accesses a mounted file system, because that fails once its device has
//! lost its volume. Nothing here deletes data: only empty folders and empty files are removed.

use crate::call::{OrInternal, Result, execute};
use crate::request::required;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tonic::Status;

pub(crate) struct Mount {
    pub(crate) path: PathBuf,
    /// The device of the file system or, for a raw block volume, the device that is bind-mounted at
    /// `path`.
    pub(crate) device: PathBuf,
    /// `None` for a bind-mounted device.
    pub(crate) fs_type: Option<String>,
    /// Such as `rw,noatime`.
    pub(crate) flags: String,
    pub(crate) read_only: bool,
}

fn parse(line: &str) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let [_, _, _, root, path, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let mut words = file_system.split(' ');
    let fs_type = Some(words.next()?.to_owned()).filter(|name| name != "devtmpfs");
    let device =
        if fs_type.is_some() { words.next()?.into() } else { format!("/dev{root}").into() };
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let path = escapes.iter().fold(path.to_owned(), |path, (from, to)| path.replace(from, to));
    let read_only = options.starts_with("ro");
    Some(Mount { path: path.into(), device, fs_type, flags: options.into(), read_only })
}

/// All mounts, oldest first.
pub(crate) fn all() -> Result<Vec<Mount>> {
    let table = std::fs::read("/proc/self/mountinfo").or_internal("read the mount table")?;
    Ok(String::from_utf8_lossy(&table).lines().filter_map(parse).collect())
}

pub(crate) fn at(path: &Path) -> Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.path == path))
}

/// A caller's path, as the mount table would show it.
pub(crate) fn resolve(text: &str) -> Result<PathBuf> {
    let path = Path::new(required("path", text)?);
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.is_absolute() => {
            Ok(parent.canonicalize().unwrap_or_else(|_| parent.into()).join(name))
        }
        _ => Err(Status::invalid_argument(format!("{text:?} is not an absolute path"))),
    }
}

/// Creates the folder `path`, and mounts `source` on it.
pub(crate) async fn on_folder(options: &[&str], source: &Path, path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).or_internal(path.display())?;
    execute(Command::new("mount").args(options).args([source, path])).await.map(drop)
}

/// Creates the file `path`, and binds `device` to it.
pub(crate) async fn on_file(device: &Path, path: &Path) -> Result<()> {
    std::fs::File::options().create(true).append(true).open(path).or_internal(path.display())?;
    execute(Command::new("mount").arg("--bind").args([device, path])).await.map(drop)
}

/// Unmounts and removes `path`. It is no error if it is not mounted or does not exist.
pub(crate) async fn remove(path: &Path) -> Result<()> {
    while at(path)?.is_some() {
        execute(Command::new("umount").arg("--no-canonicalize").arg(path)).await?;
    }
    let removed = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_file() && found.len() == 0 => std::fs::remove_file(path),
        _ => std::fs::remove_dir(path),
    };
    removed.or_internal(format!("remove {}", path.display()))
}
