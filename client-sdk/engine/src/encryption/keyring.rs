//! Finds wrapping keys by name: among those given in memory, in a folder, or by a command.
//!
//! Invariants: a key name may come from the cluster or a backup, so it is validated before use. Key
//! files are read at each use, so a daemon notices added and removed keys without a restart.

use super::command::{KeyCommand, text_of};
use super::data_key::{DataKey, file_name};
use super::error::KeyError;
use super::secret::{Secret, SecretText};
use super::wrapping_key::{WrappingKey, check_name};
use futures_util::future::BoxFuture;
use ogee_proto::mds::WrappedKey;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

type Result<T> = std::result::Result<T, KeyError>;

/// Where a program gets wrapping keys. The default has none. Its futures need a Tokio runtime.
#[derive(Clone, Default)]
pub struct Keyring {
    given: BTreeMap<String, WrappingKey>,
    dir: Option<PathBuf>,
    command: Option<Arc<KeyCommand>>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the command, because it may contain a secret token.
        f.debug_struct("Keyring").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Reads `NAME.key` in `dir`. If there is no such file, the shell runs `command`, which prints
    /// the key that `OGEE_KEY_NAME` names.
    pub fn new(dir: PathBuf, command: Option<String>) -> Self {
        Self { dir: Some(dir), command: command.map(KeyCommand::new), ..Self::default() }
    }

    /// Adds a key, which takes precedence over a key of the same name in the folder or from the
    /// command.
    #[must_use]
    pub fn with(mut self, key: WrappingKey) -> Self {
        self.given.insert(key.name().to_owned(), key);
        self
    }

    /// The folder that holds the key files, if there is one.
    pub fn dir(&self) -> Option<&Path> {
        self.dir.as_deref()
    }

    /// The file for a wrapping key, whether or not it exists.
    pub fn file(&self, name: &str) -> Result<PathBuf> {
        check_name(name)?;
        Ok(self.dir().ok_or(KeyError::NotGiven)?.join(format!("{name}.key")))
    }

    /// The wrapping key of this name.
    pub fn find<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<WrappingKey>> {
        Box::pin(async move {
            if let Some(key) = self.given.get(name) {
                return Ok(key.clone());
            }
            let path = self.file(name)?;
            match (read(&path).await, &self.command) {
                // Fall back to the command on any error if the file is not visible, because a user
                // with their own command may have no access to the host's key folder.
                (Err(_), Some(command)) if !path.exists() => command.ask(name).await,
                (text, _) => WrappingKey::parse(name, &text?, &path.to_string_lossy()),
            }
        })
    }

    /// Unwraps a data key. The result always has the fingerprint that `key` names.
    pub fn unlock<'a>(&'a self, key: &'a WrappedKey) -> BoxFuture<'a, Result<DataKey>> {
        Box::pin(async move {
            let recent =
                self.command.as_ref().and_then(|it| it.recent(&key.name)?.unlock(key).ok());
            match recent.or(self.unwrapped(key.data_key).await) {
                Some(found) => Ok(found),
                None => self.find(&key.name).await?.unlock(key),
            }
        })
    }

    async fn unwrapped(&self, data_key: u64) -> Option<DataKey> {
        let text = read(&self.dir()?.join(file_name(data_key))).await.ok()?;
        DataKey::new(Secret::parse(&text)?).ok().filter(|key| key.fingerprint() == data_key)
    }
}

async fn read(path: &Path) -> Result<SecretText> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => KeyError::NoFile { path: path.to_owned() },
        _ => KeyError::Read { path: path.to_owned(), source },
    };
    let file = tokio::fs::File::open(path).await.map_err(failed)?;
    let metadata = file.metadata().await.map_err(failed)?;
    if metadata.is_file() && metadata.mode() & 0o006 != 0 {
        return Err(KeyError::Exposed { path: path.to_owned() });
    }
    text_of(file).await.map_err(failed)
}
