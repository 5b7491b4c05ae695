//! [`ConsoleState`]: the state that only the console has. The REST API that snapclone serves works
//! without it.
//!
//! | in its folder | contents |
//! | --- | --- |
//! | `history/` | the files of [`History`] |
//! | `users.json` | the [`Users`] |
//! | `control.sock` | issues sign-in links to whoever may enter the folder |
//!
//! Uploads and unpacked images are stored there too, in files without a name.

use crate::history::History;
use crate::imports::Imports;
use crate::users::{NewLink, UserError, Users};
use ogee_network::accept::next_connection;
use ogee_network::unix_socket::{BoundSocket, SocketError};
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

const CONTROL_SOCKET: &str = "control.sock";
const CONTROL_BYTES_MAX: u64 = 4096;
/// How many password hashes run at once. Each takes 19 MiB of memory and a core.
const HASHES_PARALLEL: usize = 2;

/// The console's folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// The folder or the history cannot be created.
    #[error(transparent)]
    Files(#[from] io::Error),
    /// The file of users is unreadable or damaged.
    #[error(transparent)]
    Users(#[from] UserError),
    /// For example, another console is using the folder.
    #[error(transparent)]
    Socket(#[from] SocketError),
}

/// The history, the users and the imports of one console.
#[derive(Debug)]
pub struct ConsoleState {
    pub(crate) history: Arc<History>,
    pub(crate) users: Users,
    pub(crate) hashing: Semaphore,
    pub(crate) imports: Imports,
    /// Where browsers reach the console, such as `https://10.0.0.1:7080/`.
    pub(crate) url: String,
    _control: BoundSocket,
}

impl ConsoleState {
    /// Opens or creates `folder`. `import_command` is the command line of `ogee image import` for
    /// this cluster, to which each import appends its own arguments. Call this within a tokio
    /// runtime.
    pub fn open(
        folder: &Path,
        url: String,
        import_command: Vec<OsString>,
    ) -> Result<Arc<Self>, ConsoleError> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let (control, listener) = BoundSocket::bind(&folder.join(CONTROL_SOCKET), Some(0o600))?;
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;
        let state = Arc::new(Self {
            history: Arc::new(History::open(&folder.join("history"))?),
            users: Users::open(&folder.join("users.json"))?,
            hashing: Semaphore::new(HASHES_PARALLEL),
            imports: Imports::new(folder, import_command),
            url,
            _control: control,
        });
        let weak = Arc::downgrade(&state);
        tokio::spawn(async move {
            loop {
                let (stream, _) = next_connection("console", || listener.accept()).await;
                let Some(state) = weak.upgrade() else { return };
                // Ignore errors, which mean that the calling command has gone away.
                tokio::spawn(async move { state.answer(stream).await.ok() });
            }
        });
        Ok(state)
    }

    async fn answer(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut request = vec![];
        (&mut stream).take(CONTROL_BYTES_MAX).read_to_end(&mut request).await?;
        let new: NewLink = serde_json::from_slice(&request)?;
        let link =
            self.users.issue_link(&new, None).map(|code| format!("{}#welcome={code}", self.url));
        tracing::info!(target: "audit", who = "local", user = new.name, is_issued = link.is_ok(), "sign-in link");
        stream.write_all(&serde_json::to_vec(&link.map_err(|error| error.to_string()))?).await
    }
}

/// Asks the console that runs with `folder` for a sign-in link. The inner error is its refusal.
pub async fn request_link(folder: &Path, new: &NewLink) -> io::Result<Result<String, String>> {
    let mut stream = UnixStream::connect(folder.join(CONTROL_SOCKET)).await?;
    stream.write_all(&serde_json::to_vec(new)?).await?;
    stream.shutdown().await?;
    let mut answer = vec![];
    stream.take(CONTROL_BYTES_MAX).read_to_end(&mut answer).await?;
    Ok(serde_json::from_slice(&answer)?)
}
