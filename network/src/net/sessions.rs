//! Tracks the open TLS connections of a process, so that it can close those that it no longer
//! trusts.
//!
//! Invariant: after [`Sessions::revoke`], no connection of those names reads another byte, and no
//! new one opens. The mere expiry of a certificate closes no connection, because that would stall
//! guests.

use super::tls::{LoadedConfigs, Presented};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Context;

/// One connection.
#[derive(Debug)]
pub(super) struct Session {
    peer: Presented,
    /// Our own certificate files at the time of the handshake.
    files: Arc<LoadedConfigs>,
    is_ended: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Session {
    /// Fails if the session has ended. Otherwise registers this reader to be woken when it ends.
    pub(super) fn check_read(&self, cx: &Context<'_>) -> io::Result<()> {
        self.reader.register(cx.waker());
        self.check()
    }

    /// Like `check_read`, for a writer.
    pub(super) fn check_write(&self, cx: &Context<'_>) -> io::Result<()> {
        self.writer.register(cx.waker());
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        if self.is_ended.load(Ordering::Acquire) {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }
}

#[derive(Debug, Default)]
struct SessionList {
    open: Vec<Weak<Session>>,
    revoked: BTreeSet<String>,
}

impl SessionList {
    fn is_revoked(&self, peer: &Presented) -> bool {
        peer.content.holder.name().is_some_and(|name| self.revoked.contains(name))
    }

    fn end(&self, must_end: impl Fn(&Session) -> bool) {
        for session in self.open.iter().filter_map(Weak::upgrade).filter(|open| must_end(open)) {
            session.is_ended.store(true, Ordering::Release);
            session.reader.wake();
            session.writer.wake();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<SessionList>);

impl Sessions {
    /// Registers a verified connection; `None` if its peer is revoked.
    pub(super) fn open(&self, peer: Presented, files: &Arc<LoadedConfigs>) -> Option<Arc<Session>> {
        let mut list = self.0.lock();
        if list.is_revoked(&peer) {
            return None;
        }
        if list.open.len() == list.open.capacity() {
            list.open.retain(|session| session.strong_count() > 0);
        }
        let (is_ended, reader, writer) = Default::default();
        let session = Arc::new(Session { peer, files: files.clone(), is_ended, reader, writer });
        list.open.push(Arc::downgrade(&session));
        Some(session)
    }

    pub(super) fn revoke(&self, names: impl IntoIterator<Item = String>) {
        let mut list = self.0.lock();
        list.revoked.extend(names);
        list.end(|session| list.is_revoked(&session.peer));
    }

    pub(super) fn revoked(&self) -> Vec<String> {
        self.0.lock().revoked.iter().cloned().collect()
    }

    /// Closes the connections that were made with a different authority or key than those in `now`.
    /// The key matters because the MDS renews the certificate that a connection presents, and the
    /// result must match the key in the folder.
    pub(super) fn follow(&self, now: &LoadedConfigs) {
        self.0.lock().end(|Session { files, .. }| {
            files.roots.roots != now.roots.roots
                || files.own.content.public_key != now.own.content.public_key
        });
    }
}
