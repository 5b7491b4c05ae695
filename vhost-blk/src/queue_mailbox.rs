//! Wakes a virtqueue's task, which sleeps whenever its loop is not running.
//!
//! Invariants: a wake-up that arrives while the loop runs stays pending, so the task checks the
//! ring again afterwards. The task sees an exit request only between runs, so the caller must
//! close the queue first.

use parking_lot::Mutex;
use std::sync::mpsc::SyncSender;
use tokio::sync::Notify;

#[derive(Debug, Default)]
struct PendingCommands {
    run: bool,
    end: bool,
    warm_up: Option<SyncSender<()>>,
}

/// What the task has to do next.
#[derive(Debug)]
pub(crate) enum QueueCommand {
    /// Run the loop if the ring is started.
    Run,
    /// Open the device's connections, then signal the sender.
    WarmUp(SyncSender<()>),
}

/// Delivers commands to the queue task.
#[derive(Debug, Default)]
pub(crate) struct QueueMailbox {
    wanted: Mutex<PendingCommands>,
    changed: Notify,
}

impl QueueMailbox {
    /// Wakes the task because its ring may have started.
    pub(crate) fn call(&self) {
        self.wanted.lock().run = true;
        self.changed.notify_one();
    }

    /// Asks the task to open its connections before the ring starts.
    pub(crate) fn warm_up(&self, ready: SyncSender<()>) {
        self.wanted.lock().warm_up = Some(ready);
        self.changed.notify_one();
    }

    /// Asks the task to exit.
    pub(crate) fn end(&self) {
        self.wanted.lock().end = true;
        self.changed.notify_one();
    }

    /// Waits for a command. Returns `None` if the task must exit.
    pub(crate) async fn wait(&self) -> Option<QueueCommand> {
        loop {
            {
                let mut wanted = self.wanted.lock();
                if wanted.end {
                    return None;
                }
                if let Some(ready) = wanted.warm_up.take() {
                    return Some(QueueCommand::WarmUp(ready));
                }
                if std::mem::take(&mut wanted.run) {
                    return Some(QueueCommand::Run);
                }
            }
            // A command that came since the check has left a permit.
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{QueueCommand, QueueMailbox};

    #[tokio::test]
    async fn calls_are_kept_but_not_counted_and_the_end_stays() {
        let summons = QueueMailbox::default();
        summons.call();
        summons.call();
        assert!(matches!(summons.wait().await, Some(QueueCommand::Run)));
        summons.call();
        summons.warm_up(std::sync::mpsc::sync_channel(1).0);
        assert!(matches!(summons.wait().await, Some(QueueCommand::WarmUp(_))));
        assert!(matches!(summons.wait().await, Some(QueueCommand::Run)));
        summons.end();
        summons.call();
        assert!(summons.wait().await.is_none());
        assert!(summons.wait().await.is_none());
    }
}
