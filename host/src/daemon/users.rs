//! The processes that use a socket. The state file keeps them for the next daemon.
//!
//! Over NBD, QEMU reconnects only at its guest's next IO, so after a daemon restart or a resize, a
//! running VM may have no connection for hours. Invariants: a process counts as a user of the
//! socket until it closes its last connection itself, or exits. An exclusive NBD socket has one
//! user at a time.

use super::guests::Guest;
use super::running::SocketStats;
use crate::served::ServedRecord;
use ogee_nbd::ClientObserver;
use ogee_os::process;
use ogee_vhost_blk::{PeerFilter, VhostBlkConfig, VhostBlkStats};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

const SETTLE_INTERVAL: Duration = Duration::from_millis(20);
/// How many times `settle` polls while the connected process is alive. That gives the server time
/// to notice a connection that was just closed.
const SETTLE_POLLS_LIVE: u32 = 10;
/// How many times `settle` polls at most, while the requests of an exited process complete.
const SETTLE_POLLS_MAX: u32 = 250;

/// The identifier that stands for all processes that we cannot inspect, because they are on other
/// hosts or in other pid namespaces.
fn unseen() -> String {
    format!("unseen {}", process::this_boot())
}

#[derive(Debug, Default)]
struct UserProcess {
    /// From [`process::mark`] or [`unseen`]; `None` if the process had already exited.
    mark: Option<String>,
    /// Number of open NBD connections.
    connections: usize,
}

impl UserProcess {
    fn runs(&self) -> bool {
        self.mark.as_deref().is_some_and(process::runs)
    }

    fn is_there(&self) -> bool {
        self.connections > 0 || self.runs()
    }

    fn may_run(&self) -> bool {
        self.runs() || self.mark == Some(unseen())
    }
}

#[derive(Debug, Default)]
pub(crate) struct SocketUsers {
    /// By pid, which is 0 if we cannot see the process.
    processes: Mutex<BTreeMap<u32, UserProcess>>,
    /// For a mapping: this record exists as long as the kernel's device, which is the only user.
    device: Option<ServedRecord>,
    pub(super) is_exclusive: bool,
    /// The pid of the VM's QEMU. A writable disk stays reserved for it after a daemon restart or an
    /// unplug.
    reserved_for: Arc<OnceLock<u32>>,
    /// The VMs whose QEMUs may connect. Empty if any process may.
    invited: Mutex<Vec<Guest>>,
    /// The last process that was rejected for not being one of those QEMUs, so that it is logged
    /// only once.
    last_uninvited: Mutex<Option<u32>>,
    /// The last process that was rejected because another process uses the socket.
    rival: Mutex<Option<u32>>,
    pub(super) changed: Notify,
}

impl SocketUsers {
    /// Restores the users from the previous daemon's [`SocketUsers::marks`].
    pub(super) fn new(marks: &[String], device: Option<ServedRecord>) -> Self {
        let entry = |mark: &String| {
            let user = UserProcess { mark: Some(mark.clone()), connections: 0 };
            (process::pid_of(mark).unwrap_or(0), user)
        };
        Self { processes: Mutex::new(marks.iter().map(entry).collect()), device, ..Self::default() }
    }

    pub(super) fn marks(&self) -> Vec<String> {
        self.processes.lock().values().filter_map(|user| user.mark.clone()).collect()
    }

    /// Restricts the socket to the QEMUs of these VMs. An empty list lifts the restriction.
    pub(super) fn invite(&self, guests: Vec<Guest>) {
        *self.invited.lock() = guests;
    }

    /// Whether a process may connect at all. All QEMUs of a host run as the same user, so the
    /// socket's permissions cannot keep one QEMU away from another's disks.
    pub(super) fn admits(&self, pid: u32) -> bool {
        let invited = self.invited.lock();
        let is_admitted = invited.is_empty() || invited.iter().any(|guest| guest.may_be(pid));
        if !is_admitted && self.last_uninvited.lock().replace(pid) != Some(pid) {
            let vm = &invited[0].owner;
            tracing::warn!(target: "controlpath", "process {pid} was turned away from a disk of {vm}, because it is not its QEMU");
        }
        is_admitted
    }

    /// Makes a vhost-user server admit only the processes that may use this socket.
    pub(super) fn guard(self: Arc<Self>, config: VhostBlkConfig) -> VhostBlkConfig {
        VhostBlkConfig { reserved_for: self.reserved_for.clone(), peers: Some(self), ..config }
    }

    pub(super) fn reserve_for(&self, guests: &[Guest]) {
        if let Some(pid) = guests.iter().find_map(Guest::pid) {
            self.reserved_for.get_or_init(|| pid);
        }
    }

    fn keeps_out(&self, processes: &BTreeMap<u32, UserProcess>, pid: u32) -> bool {
        let present = processes.iter().filter(|(_, user)| user.is_there()).map(|(pid, _)| pid);
        self.is_exclusive && present.chain(self.reserved_for.get()).any(|other| *other != pid)
    }

    /// Records a process with `connections` more connections. Returns false if another user
    /// excludes it. For vhost-user the count is 0, because that server counts its own connections.
    fn add(&self, pid: u32, connections: usize) -> bool {
        let mut processes = self.processes.lock();
        if self.keeps_out(&processes, pid) {
            return false;
        }
        processes.retain(|_, user| user.connections > 0 || user.may_run());
        let user = processes.entry(pid).or_default();
        user.connections += connections;
        let mark = if pid == 0 { Some(unseen()) } else { process::mark(pid) };
        if user.mark != mark {
            user.mark = mark;
            *self.rival.lock() = None;
            self.changed.notify_one();
        }
        true
    }

    /// A message if a second process was turned away, until the first one leaves.
    pub(super) fn rival_notice(&self) -> Option<String> {
        let pid = (*self.rival.lock())?;
        let present = self.processes.lock().iter().find(|it| it.1.is_there()).map(|it| *it.0);
        let holder = present.or(self.reserved_for.get().copied())?;
        Some(format!(
            "a second client (process {pid}) was turned away, because process {holder} uses this \
             writable disk; give it a snapshot or a clone"
        ))
    }

    /// Whether any user is connected or known to be running.
    pub(super) fn any(&self) -> bool {
        self.processes.lock().values().any(UserProcess::is_there)
    }

    /// Whether any user is connected or may reconnect. `stats` are those of the socket's server, if
    /// it runs.
    pub(crate) fn are_expected(&self, stats: Option<&SocketStats>) -> bool {
        match (&self.device, stats.and_then(SocketStats::vhost_user)) {
            (Some(record), _) => !matches!(record.read(), Ok(None)),
            (None, Some(stats)) if stats.connections() > 0 => stats.is_connected(),
            _ => self.processes.lock().values().any(|user| user.connections > 0 || user.may_run()),
        }
    }

    /// Waits briefly for closing connections to end. The wait is bounded, because a process that
    /// has exited may have passed its connection on to another process.
    pub(crate) async fn settle(&self, stats: Option<&SocketStats>) {
        for poll in 0..SETTLE_POLLS_MAX {
            let may_end = |user: &UserProcess| poll < SETTLE_POLLS_LIVE || !user.may_run();
            let waits = match stats.and_then(SocketStats::vhost_user) {
                Some(stats) => stats.is_connected() && self.processes.lock().values().all(may_end),
                None => self.processes.lock().values().any(|it| it.connections > 0 && may_end(it)),
            };
            if !waits || self.device.is_some() {
                return;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Notes each front end that connects. Never returns.
    pub(super) async fn follow(&self, stats: &VhostBlkStats) {
        loop {
            for pid in stats.next_front_ends().await {
                self.add(pid, 0);
            }
        }
    }

    pub(super) fn forget(&self) {
        self.processes.lock().clear();
    }
}

impl PeerFilter for SocketUsers {
    fn admits(&self, pid: u32) -> bool {
        Self::admits(self, pid)
    }
}

impl ClientObserver for SocketUsers {
    fn is_taken(&self, pid: Option<u32>) -> bool {
        let pid = pid.unwrap_or(0);
        !self.admits(pid) || self.keeps_out(&self.processes.lock(), pid)
    }

    fn turned_away(&self, pid: Option<u32>) {
        let pid = pid.unwrap_or(0);
        let is_new = self.rival.lock().replace(pid) != Some(pid);
        if is_new && let Some(notice) = self.rival_notice() {
            tracing::warn!(target: "controlpath", "{notice}");
        }
    }

    fn connected(&self, pid: Option<u32>) -> bool {
        self.admits(pid.unwrap_or(0)) && self.add(pid.unwrap_or(0), 1)
    }

    fn disconnected(&self, pid: Option<u32>, may_return: bool) {
        let pid = pid.unwrap_or(0);
        let mut processes = self.processes.lock();
        let Some(user) = processes.get_mut(&pid) else { return };
        user.connections -= 1;
        if user.connections == 0 && !may_return {
            processes.remove(&pid);
            self.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_counts_even_if_its_process_has_exited() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let pid = Some(child.id());
        let users = SocketUsers::default();
        users.connected(pid);
        let after_restart = SocketUsers::new(&users.marks(), None);
        assert!(after_restart.any());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(users.any() && !after_restart.any());
        users.disconnected(pid, true);
        assert!(!users.are_expected(None));
    }

    #[test]
    fn a_remote_client_is_expected_until_it_closes_a_connection_itself() {
        let users = SocketUsers::default();
        users.connected(None);
        users.disconnected(None, true);
        let after_restart = SocketUsers::new(&users.marks(), None);
        assert!(after_restart.are_expected(None));
        after_restart.connected(None);
        after_restart.disconnected(None, false);
        assert!(!after_restart.are_expected(None));
    }
}
