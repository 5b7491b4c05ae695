//! Remembers the hypervisor processes that a writable socket has turned away because another one
//! was connected.
//!
//! A hypervisor with a running guest tries to reconnect forever. Invariant: once another guest has
//! used the disk, such a process does not get the disk just because the socket becomes free.

use crate::refusal::FrontEndRefusal;
use serde::{Deserialize, Serialize};

/// Number of rejected processes remembered. Beyond it, the one that tried least recently is
/// forgotten.
const RIVALS_MAX: usize = 64;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Rivals {
    turned_away: Vec<u32>,
    /// The process whose rings ran last.
    served: Option<u32>,
    /// The message about the last rejection, shown until the connected front end leaves.
    pub(crate) notice: Option<String>,
}

impl Rivals {
    /// Records that `pid` was rejected because `holder` uses the disk. Logs only once per process.
    pub(crate) fn turn_away(&mut self, pid: u32, holder: u32) {
        let notice = format!(
            "a second hypervisor (process {pid}) was turned away, because process {holder} uses \
             this writable disk; give each virtual machine its own volume"
        );
        if !self.turned_away.contains(&pid) {
            tracing::warn!(target: "controlpath", "{notice}");
        }
        self.notice = Some(notice);
        self.turned_away.retain(|other| *other != pid);
        self.turned_away.insert(0, pid);
        self.turned_away.truncate(RIVALS_MAX);
    }

    /// Decides whether the rings of `pid` may run. A process that was turned away is admitted after
    /// another guest only if it `created_device`, which happens only when a user starts the
    /// hypervisor or hot-plugs the disk.
    pub(crate) fn admit(&mut self, pid: u32, created_device: bool) -> Result<(), FrontEndRefusal> {
        let follows_another = self.served.is_some_and(|served| served != pid);
        if follows_another && !created_device && self.turned_away.contains(&pid) {
            return Err(FrontEndRefusal::Displaced);
        }
        self.served = Some(pid);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hypervisor_that_was_turned_away_does_not_resume_after_another_guest() {
        let mut rivals = Rivals::default();
        rivals.turn_away(2, 1);
        assert!(rivals.clone().admit(2, false).is_ok(), "the other guest never ran");
        assert!(rivals.admit(1, true).is_ok());
        assert!(rivals.admit(2, false).is_err());
        assert!(rivals.admit(1, false).is_ok(), "the holder reconnects");
        assert!(rivals.admit(2, true).is_ok(), "the disk is plugged in");
        assert!(rivals.admit(2, false).is_ok());
    }
}
