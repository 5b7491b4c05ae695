//! Wakes a virtqueue's task, which sleeps whenever its loop is not running.
//!
//! Invariants: a wake-up that arrives while the loop runs stays pending, so the task checks the
//! ring again afterwards. The task sees an exit request only between runs, so the caller must
//! close the queue first.

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
struct PendingCommands {
    run: bool,
    end: bool,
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

    /// Asks the task to exit.
    pub(crate) fn end(&self) {
        self.wanted.lock().end = true;
        self.changed.notify_one();
    }

    /// Waits for a call. Returns false if the task must exit.
    pub(crate) async fn wait(&self) -> bool {
        loop {
            {
                let mut wanted = self.wanted.lock();
                if wanted.end {
                    return false;
                }
                if std::mem::take(&mut wanted.run) {
                    return true;
                }
            }
            // No wake-up is lost: a command sent after the check has stored a permit in the
            // `Notify`.
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::QueueMailbox;

    #[tokio::test]
    async fn calls_are_kept_but_not_counted_and_the_end_stays() {
        let summons = QueueMailbox::default();
        summons.call();
        summons.call();
        assert!(summons.wait().await);
        summons.end();
        summons.call();
        assert!(!summons.wait().await);
        assert!(!summons.wait().await);
    }
}
