//! Wakes a virtqueue's thread, which sleeps whenever its loop is not running.
//!
//! Invariants: a wake-up that arrives while the loop runs stays pending, so the thread checks the
//! ring again afterwards. The thread sees an exit request only between runs, so the caller must
//! close the queue first.

use parking_lot::{Condvar, Mutex};
use std::sync::mpsc::SyncSender;

#[derive(Debug, Default)]
struct PendingCommands {
    run: bool,
    end: bool,
    warm_up: Option<SyncSender<()>>,
}

/// What the thread has to do next.
#[derive(Debug)]
pub(crate) enum QueueCommand {
    /// Run the loop if the ring is started.
    Run,
    /// Open the device's connections, then signal the sender.
    WarmUp(SyncSender<()>),
}

/// Delivers commands to the queue thread.
#[derive(Debug, Default)]
pub(crate) struct QueueMailbox {
    wanted: Mutex<PendingCommands>,
    changed: Condvar,
}

impl QueueMailbox {
    /// Wakes the thread because its ring may have started.
    pub(crate) fn call(&self) {
        self.wanted.lock().run = true;
        self.changed.notify_one();
    }

    /// Asks the thread to open its connections before the ring starts.
    pub(crate) fn warm_up(&self, ready: SyncSender<()>) {
        self.wanted.lock().warm_up = Some(ready);
        self.changed.notify_one();
    }

    /// Asks the thread to exit.
    pub(crate) fn end(&self) {
        self.wanted.lock().end = true;
        self.changed.notify_one();
    }

    /// Waits for a command. Returns `None` if the thread must exit.
    pub(crate) fn wait(&self) -> Option<QueueCommand> {
        let mut wanted = self.wanted.lock();
        self.changed.wait_while(&mut wanted, |w| !w.run && !w.end && w.warm_up.is_none());
        if wanted.end {
            return None;
        }
        if let Some(ready) = wanted.warm_up.take() {
            return Some(QueueCommand::WarmUp(ready));
        }
        wanted.run = false;
        Some(QueueCommand::Run)
    }
}

#[cfg(test)]
mod tests {
    use super::{QueueCommand, QueueMailbox};

    #[test]
    fn calls_are_kept_but_not_counted_and_the_end_stays() {
        let summons = QueueMailbox::default();
        summons.call();
        summons.call();
        assert!(matches!(summons.wait(), Some(QueueCommand::Run)));
        summons.call();
        summons.warm_up(std::sync::mpsc::sync_channel(1).0);
        assert!(matches!(summons.wait(), Some(QueueCommand::WarmUp(_))));
        assert!(matches!(summons.wait(), Some(QueueCommand::Run)));
        summons.end();
        summons.call();
        assert!(summons.wait().is_none());
        assert!(summons.wait().is_none());
    }
}
