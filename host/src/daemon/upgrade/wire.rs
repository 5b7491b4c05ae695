//! The connection between two daemons. It carries byte strings, JSON and descriptors.
//!
//! ```text
//! bytes, JSON    the length (8 bytes, big-endian), then the content
//! descriptors    their number (8 bytes), then one byte for each batch of up to 250 (SCM_RIGHTS)
//! ```
//!
//! The caller sets the timeouts. Both ends belong to one user, so they trust each other.

use super::UpgradeError;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The kernel takes at most 253 descriptors at once (`SCM_MAX_FD`).
const BATCH: usize = 250;

pub(super) struct Wire(pub(super) UnixStream);

impl Wire {
    pub(super) fn new(stream: UnixStream) -> Result<Self, UpgradeError> {
        let uid = stream.peer_cred()?.uid();
        if uid != rustix::process::geteuid().as_raw() {
            return Err(UpgradeError::OtherUser { uid });
        }
        Ok(Self(stream))
    }

    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_u64(bytes.len() as u64).await?;
        self.0.write_all(bytes).await
    }

    pub(super) async fn bytes(&mut self) -> io::Result<Vec<u8>> {
        let len = self.0.read_u64().await?;
        let mut bytes = vec![];
        (&mut self.0).take(len).read_to_end(&mut bytes).await?;
        if bytes.len() as u64 == len { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    pub(super) async fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.send_bytes(&serde_json::to_vec(value)?).await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.bytes().await?)?)
    }

    pub(super) async fn send_files(&mut self, files: &[impl AsFd]) -> io::Result<()> {
        self.0.write_u64(files.len() as u64).await?;
        for batch in files.chunks(BATCH) {
            let batch: Vec<_> = batch.iter().map(AsFd::as_fd).collect();
            let send = || {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                assert!(control.push(SendAncillaryMessage::ScmRights(&batch)), "a batch fits");
                Ok(sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
            };
            self.0.async_io(Interest::WRITABLE, send).await?;
        }
        Ok(())
    }

    pub(super) async fn files(&mut self) -> io::Result<Vec<OwnedFd>> {
        let count = self.0.read_u64().await?;
        let mut files = vec![];
        while (files.len() as u64) < count {
            files.extend(self.0.async_io(Interest::READABLE, || self.batch()).await?);
        }
        Ok(files)
    }

    pub(super) async fn file<T: From<OwnedFd>>(&mut self) -> io::Result<T> {
        Ok(self.files().await?.pop().ok_or(io::ErrorKind::InvalidData)?.into())
    }

    fn batch(&self) -> io::Result<Vec<OwnedFd>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(BATCH))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        let received = recvmsg(&self.0, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?;
        if received.flags.contains(ReturnFlags::CTRUNC) {
            return Err(rustix::io::Errno::MFILE.into());
        }
        match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(files)) => Ok(files.collect()),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}
