//! A listening UNIX socket for the vhost-blk and NBD servers, with safe creation and cleanup.
//!
//! Invariants: only a stale socket is replaced, never a file or a live socket. Cleanup removes only
//! our own socket, not one that has taken its place.
//!
//! A server that takes a volume from another client creates its socket first and listens last:
//!
//! ```text
//!   reserve: path, mode and group are settled    take the volume    listen: clients can connect
//! ```

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// Bytes of a socket path: `sun_path` has 108 with the terminator (unix(7)).
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Why a socket could not be made.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Longer than [`SOCKET_PATH_BYTES_MAX`].
    #[error(
        "listen on {path}: the path has {len} bytes, a socket path at most {SOCKET_PATH_BYTES_MAX}"
    )]
    PathTooLong {
        /// The path.
        path: PathBuf,
        /// Its length in bytes.
        len: usize,
    },
    /// The directory does not exist or is not a directory.
    #[error("listen on {path}: there is no such directory")]
    NoDirectory {
        /// The path.
        path: PathBuf,
    },
    /// Another process listens there.
    #[error("listen on {path}: another process serves this socket")]
    InUse {
        /// The path.
        path: PathBuf,
    },
    /// Something that is not a socket is there.
    #[error("listen on {path}: there is a file that is not a socket")]
    NotASocket {
        /// The path.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("{verb} {path}")]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

fn io_error(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SocketError {
    move |source| SocketError::Io { verb, path: path.to_owned(), source }
}

/// Connections that may wait to be accepted. All VMs of a host may start at once, and each of its
/// up to 1,024 volumes then needs a control connection. Linux caps this at `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// A socket that is bound to its path but not yet listening.
#[derive(Debug)]
pub struct ReservedSocket {
    socket: BoundSocket,
    fd: OwnedFd,
}

impl ReservedSocket {
    /// Makes the socket at `path`.
    pub fn make(path: &Path) -> Result<Self, SocketError> {
        check_path(path)?;
        if has_stale(path)? {
            fs::remove_file(path).map_err(io_error("remove stale socket", path))?;
        }
        let failed = |errno: rustix::io::Errno| match errno {
            rustix::io::Errno::ADDRINUSE => SocketError::InUse { path: path.to_owned() },
            errno => io_error("listen on", path)(errno.into()),
        };
        let family = AddressFamily::UNIX;
        let kind = SocketType::STREAM;
        let fd =
            rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None).map_err(failed)?;
        let address = SocketAddrUnix::new(path).map_err(failed)?;
        rustix::net::bind(&fd, &address).map_err(failed)?;
        Ok(Self { socket: BoundSocket::adopt(path)?, fd })
    }

    /// Sets the permission bits and the group id, each if given.
    pub fn with_access(self, mode: Option<u32>, group: Option<u32>) -> Result<Self, SocketError> {
        let path = &self.socket.path;
        // Set the group first, so that a wider mode never applies to the wrong group.
        if group.is_some() {
            lchown(path, None, group).map_err(io_error("set the group of", path))?;
        }
        if let Some(mode) = mode {
            let set = fs::set_permissions(path, Permissions::from_mode(mode));
            set.map_err(io_error("set the mode of", path))?;
        }
        Ok(self)
    }

    /// Starts listening.
    ///
    /// # Errors
    /// [`SocketError::InUse`] if another process has replaced the socket, which looks stale until
    /// it listens.
    pub fn listen(self) -> Result<(BoundSocket, UnixListener), SocketError> {
        let path = self.socket.path.clone();
        let failed = |errno: rustix::io::Errno| io_error("listen on", &path)(errno.into());
        rustix::net::listen(&self.fd, BACKLOG).map_err(failed)?;
        if fs::symlink_metadata(&path).is_ok_and(|found| self.socket.is(&found)) {
            Ok((self.socket, UnixListener::from(self.fd)))
        } else {
            Err(SocketError::InUse { path })
        }
    }
}

/// A listening socket that removes its path when dropped.
#[derive(Debug)]
pub struct BoundSocket {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl BoundSocket {
    /// Listens at `path`. The permission bits are `mode` if given, or else follow the umask.
    pub fn bind(path: &Path, mode: Option<u32>) -> Result<(Self, UnixListener), SocketError> {
        ReservedSocket::make(path)?.with_access(mode, None)?.listen()
    }

    /// Runs the path checks of [`BoundSocket::bind`] without changing anything. Does not check that
    /// the directory is writable.
    pub fn check(path: &Path) -> Result<(), SocketError> {
        check_path(path)?;
        has_stale(path).map(drop)
    }

    /// Takes ownership of the existing socket at `path`, e.g. after another process handed over its
    /// listener. Dropping the result removes the socket.
    pub fn adopt(path: &Path) -> Result<Self, SocketError> {
        let metadata = fs::symlink_metadata(path).map_err(io_error("inspect", path))?;
        if !metadata.file_type().is_socket() {
            return Err(SocketError::NotASocket { path: path.to_owned() });
        }
        Ok(Self { path: path.to_owned(), device: metadata.dev(), inode: metadata.ino() })
    }

    fn is(&self, metadata: &Metadata) -> bool {
        metadata.dev() == self.device && metadata.ino() == self.inode
    }
}

impl Drop for BoundSocket {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|metadata| self.is(&metadata))
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(target: "controlpath", path = %self.path.display(), %error, "socket not removed");
        }
    }
}

fn check_path(path: &Path) -> Result<(), SocketError> {
    let len = path.as_os_str().len();
    if len > SOCKET_PATH_BYTES_MAX {
        return Err(SocketError::PathTooLong { path: path.to_owned(), len });
    }
    let directory =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if directory.is_dir() {
        Ok(())
    } else {
        Err(SocketError::NoDirectory { path: path.to_owned() })
    }
}

/// Whether `path` is a stale socket. A live socket or any other file is an error.
fn has_stale(path: &Path) -> Result<bool, SocketError> {
    let metadata = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        other => other.map_err(io_error("inspect", path))?,
    };
    if !metadata.file_type().is_socket() {
        return Err(SocketError::NotASocket { path: path.to_owned() });
    }
    match UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(true),
        Ok(_) => Err(SocketError::InUse { path: path.to_owned() }),
        Err(source) => Err(SocketError::Io { verb: "probe", path: path.to_owned(), source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        drop(UnixListener::bind(&path).unwrap());
        BoundSocket::check(&path).unwrap();
        assert!(path.exists(), "a closed listener leaves its socket, and a look changes nothing");
        let (socket, _listener) = BoundSocket::bind(&path, Some(0o600)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(matches!(BoundSocket::bind(&path, None), Err(SocketError::InUse { .. })));
        assert!(matches!(BoundSocket::check(&path), Err(SocketError::InUse { .. })));
        drop(socket);
        assert!(!path.exists());
    }

    #[test]
    fn a_socket_that_was_given_away_is_removed_by_its_new_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let (_old, _listener) = BoundSocket::bind(&path, None).unwrap();
        let new = BoundSocket::adopt(&path).unwrap();
        assert!(path.exists());
        drop(new);
        assert!(!path.exists());
        assert!(BoundSocket::adopt(&path).is_err());
        fs::write(&path, "data").unwrap();
        assert!(matches!(BoundSocket::adopt(&path), Err(SocketError::NotASocket { .. })));
    }

    #[test]
    fn nobody_connects_to_a_reserved_socket_before_it_listens() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let reserved = ReservedSocket::make(&path).unwrap();
        assert_eq!(
            UnixStream::connect(&path).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        let (socket, _listener) = reserved.listen().unwrap();
        UnixStream::connect(&path).unwrap();
        drop(socket);
        drop(ReservedSocket::make(&path).unwrap());
        assert!(!path.exists(), "what was not used is removed");
        let reserved = ReservedSocket::make(&path).unwrap();
        let (_other, _listener) = BoundSocket::bind(&path, None).unwrap();
        assert!(
            matches!(reserved.listen(), Err(SocketError::InUse { .. })),
            "another one took it for a dead one's"
        );
        UnixStream::connect(&path).unwrap();
    }

    #[test]
    fn files_are_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("retained");
        fs::write(&path, "data").unwrap();
        assert!(matches!(BoundSocket::bind(&path, None), Err(SocketError::NotASocket { .. })));
        assert_eq!(fs::read(&path).unwrap(), b"data");

        let path = dir.path().join("s");
        let (socket, _listener) = BoundSocket::bind(&path, None).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, "other").unwrap();
        drop(socket);
        assert_eq!(fs::read(&path).unwrap(), b"other", "what took the socket's place stays");
    }

    #[test]
    fn a_missing_directory_and_a_long_path_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("no/s");
        assert!(matches!(BoundSocket::bind(&missing, None), Err(SocketError::NoDirectory { .. })));
        let long = dir.path().join("x".repeat(SOCKET_PATH_BYTES_MAX));
        let error = BoundSocket::bind(&long, None).unwrap_err();
        assert!(error.to_string().contains("at most 107"), "{error}");
    }
}
