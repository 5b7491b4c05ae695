//! The channel for requests from the back end to the front end.
//!
//! The protocol thread receives the channel, and a task uses it to report resizes.
//! Invariant: a front end that does not read its channel blocks a sender for at most
//! [`SEND_LIMIT`]. Then the channel is closed.
//!
//! The `vhost` crate does not expose the channel's descriptor and cannot send CONFIG_CHANGE_MSG. So
//! we peek at each message (MSG_PEEK) before the crate reads it, and copy the descriptor of
//! SET_BACKEND_REQ_FD.

use crate::io_threads::{IoTask, IoThreads};
use ogee_client::{AnyDevice, BlockDevice};
use parking_lot::Mutex;
use rustix::io::retry_on_intr;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use vhost::vhost_user::message::{BackendReq, FrontendReq};

/// A message header holds request, flags and body length, each 4 bytes in native byte order.
const HEADER_BYTES: usize = 12;
/// Message flags: version 1, no reply requested.
pub(crate) const FLAGS: u32 = 1;
const SEND_LIMIT: Duration = Duration::from_secs(1);

/// The channel for our own requests, once the front end has given one.
#[derive(Debug, Default)]
pub(crate) struct Channel(Mutex<Option<UnixStream>>);

impl Channel {
    pub(crate) fn set(&self, stream: UnixStream) {
        if let Err(error) = stream.set_write_timeout(Some(SEND_LIMIT)) {
            tracing::warn!(target: "controlpath", %error, "failed to set a timeout for messages to the front end");
        }
        *self.0.lock() = Some(stream);
    }

    /// Duplicates the channel's descriptor for a hand-over.
    pub(crate) fn duplicate(&self) -> io::Result<Option<UnixStream>> {
        self.0.lock().as_ref().map(UnixStream::try_clone).transpose()
    }

    /// Asks the front end to reread the configuration space. Without a channel this does nothing,
    /// and the guest sees the change on its next read.
    pub(crate) fn config_changed(&self) {
        let mut message = [0; HEADER_BYTES];
        message[..4].copy_from_slice(&(BackendReq::CONFIG_CHANGE_MSG as u32).to_ne_bytes());
        message[4..8].copy_from_slice(&FLAGS.to_ne_bytes());
        let mut channel = self.0.lock();
        let Some(stream) = channel.as_mut() else { return };
        match stream.write_all(&message) {
            Ok(()) => {
                tracing::info!(target: "controlpath", "notified the front end of a size change")
            }
            Err(error) => {
                tracing::warn!(target: "controlpath", %error, "failed to notify the front end of a size change");
                // Close the channel, because part of the message may have been sent.
                *channel = None;
            }
        }
    }
}

/// Waits for a message without consuming it. Returns its number and, for SET_BACKEND_REQ_FD, a copy
/// of its descriptor.
pub(crate) fn peek_message(stream: &UnixStream) -> io::Result<(u32, Option<UnixStream>)> {
    let mut header = [0; HEADER_BYTES];
    let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
    let mut none = RecvAncillaryBuffer::default();
    retry_on_intr(|| recvmsg(stream, &mut [IoSliceMut::new(&mut header)], &mut none, flags))?;
    let [a, b, c, d, ..] = header;
    let request = u32::from_ne_bytes([a, b, c, d]);
    if request != FrontendReq::SET_BACKEND_REQ_FD as u32 {
        return Ok((request, None));
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(stream, &mut [IoSliceMut::new(&mut header)], &mut control, flags)?;
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    // The descriptor need not be validated here. The `vhost` crate checks that it is a socket, and
    // otherwise ends the connection before we write to it.
    Ok((request, descriptors.flatten().next().map(UnixStream::from)))
}

/// Tells a front end when the size of its device changes.
#[derive(Debug)]
pub(crate) struct ResizeWatch {
    /// Dropping it ends the task.
    running: oneshot::Sender<()>,
    task: IoTask,
}

impl ResizeWatch {
    /// Reports each change after this call, until [`ResizeWatch::end`] or until the device closes.
    pub(crate) fn start(threads: &IoThreads, device: &AnyDevice, channel: Arc<Channel>) -> Self {
        let mut size = device.resized();
        size.mark_unchanged();
        let (running, mut ended) = oneshot::channel();
        let watch = async move {
            loop {
                tokio::select! {
                    biased;
                    _ = &mut ended => return,
                    changed = size.changed() => if changed.is_err() { return },
                }
                let channel = Arc::clone(&channel);
                let sent = tokio::task::spawn_blocking(move || channel.config_changed()).await;
                sent.expect("sending does not panic");
            }
        };
        Self { running, task: threads.spawn(0, move || Box::pin(watch)) }
    }

    /// Stops the watch, and waits for a message that it is sending.
    pub(crate) fn end(self) {
        drop(self.running);
        self.task.join();
    }
}
