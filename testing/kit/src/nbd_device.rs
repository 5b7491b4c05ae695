//! [`NbdDevice`]: an NBD export as a [`BlockDevice`], so that a [`crate::load::Load`] runs through
//! `ogee nbd serve` of any build.
//!
//! Protocol: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>, with
//! `NBD_OPT_EXPORT_NAME` and simple replies. Each handle has its own connection with one request at
//! a time. Invariant: server errors go to the caller; nothing is retried.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{BlockDevice, DeviceInfo, IoError, IoErrorKind, ReadData, ReadPiece};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};

const OPTION: &[u8; 8] = b"IHAVEOPT";
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;
const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const ZERO: u16 = 6;

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct NbdDevice {
    socket: PathBuf,
    export: String,
    size: watch::Sender<u64>,
    connection: Arc<Mutex<Option<UnixStream>>>,
}

/// A request without its data.
#[derive(Debug, Clone, Copy)]
struct NbdRequest {
    verb: &'static str,
    command: u16,
    offset: u64,
    len: u32,
}

async fn open(socket: &Path, export: &str) -> Result<(UnixStream, u64)> {
    let mut stream = UnixStream::connect(socket)
        .await
        .with_context(|| format!("connect to {}", socket.display()))?;
    let mut greeting = [0; 18];
    stream.read_exact(&mut greeting).await?;
    ensure!(greeting[8..16] == *OPTION, "this is no NBD server");
    // Fixed newstyle, without zero padding after the option's reply.
    stream.write_u32(3).await?;
    stream.write_all(OPTION).await?;
    stream.write_u32(1).await?;
    stream.write_u32(u32::try_from(export.len())?).await?;
    stream.write_all(export.as_bytes()).await?;
    let size =
        stream.read_u64().await.with_context(|| format!("the server has no export {export}"))?;
    stream.read_u16().await?;
    Ok((stream, size))
}

impl NbdDevice {
    /// Connects to an export.
    pub async fn connect(socket: &Path, export: &str) -> Result<Self> {
        let (stream, size) = open(socket, export).await?;
        let connection = Arc::new(Mutex::new(Some(stream)));
        Ok(Self {
            socket: socket.to_owned(),
            export: export.to_owned(),
            size: watch::Sender::new(size),
            connection,
        })
    }

    async fn exchange(&self, request: NbdRequest, data: &[u8]) -> io::Result<Vec<u8>> {
        let mut connection = self.connection.lock().await;
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => open(&self.socket, &self.export).await.map_err(io::Error::other)?.0,
        };
        stream.write_u32(REQUEST).await?;
        stream.write_u16(0).await?;
        stream.write_u16(request.command).await?;
        stream.write_u64(request.offset).await?;
        stream.write_u64(request.offset).await?;
        stream.write_u32(request.len).await?;
        stream.write_all(data).await?;
        let magic = stream.read_u32().await?;
        let error = stream.read_u32().await?;
        let handle = stream.read_u64().await?;
        if (magic, error, handle) != (REPLY, 0, request.offset) {
            return Err(io::Error::other(format!("the server answered with error {error}")));
        }
        let mut answer = vec![0; if request.command == READ { request.len as usize } else { 0 }];
        stream.read_exact(&mut answer).await?;
        *connection = Some(stream);
        Ok(answer)
    }

    async fn ask(&self, request: NbdRequest, data: &[u8]) -> Result<Vec<u8>, IoError> {
        let NbdRequest { verb, offset, len, .. } = request;
        let failed = |source: io::Error| IoError {
            kind: IoErrorKind::Closed,
            verb,
            offset,
            len: len.into(),
            source: Some(source.into()),
        };
        self.exchange(request, data).await.map_err(failed)
    }

    async fn clear(
        &self,
        verb: &'static str,
        command: u16,
        offset: u64,
        len: u64,
    ) -> Result<(), IoError> {
        let len = u32::try_from(len).expect("a test clears little at once");
        self.ask(NbdRequest { verb, command, offset, len }, &[]).await.map(drop)
    }
}

impl BlockDevice for NbdDevice {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            size_bytes: *self.size.borrow(),
            read_only: false,
            sector_bytes: 512,
            serial: "nbd".to_owned(),
        }
    }

    fn for_thread(&self) -> Self {
        Self { connection: Arc::default(), ..self.clone() }
    }

    async fn read(&self, offset: u64, len: u32) -> Result<ReadData, IoError> {
        let data = self.ask(NbdRequest { verb: "read", command: READ, offset, len }, &[]).await?;
        Ok(ReadData { pieces: std::iter::once(ReadPiece::Data(data.into())).collect() })
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoError> {
        let len = u32::try_from(data.len()).expect("a test writes little at once");
        self.ask(NbdRequest { verb: "write", command: WRITE, offset, len }, &data).await.map(drop)
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.clear("flush", FLUSH, 0, 0).await
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), IoError> {
        self.clear("discard", TRIM, offset, len).await
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), IoError> {
        self.clear("write zeroes", ZERO, offset, len).await
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.size.subscribe()
    }
}
