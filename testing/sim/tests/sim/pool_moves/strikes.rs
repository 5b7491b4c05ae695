//! The faults of a world with moves. Most strike just after a hold or a switch has begun, which
//! chance alone would hardly meet. All are healed at once.

use super::{Board, GUEST_HOSTS, Holder, WORKERS};
use crate::cluster::{Host, Scenario, SimCluster};
use anyhow::Result;
use ogee_common::id::AttachEpoch;
use ogee_common::sim::SimEvent;
use rand::RngExt;
use std::sync::Arc;

/// Longer than a task's lease.
const WORKER_REPLACED_MS: u64 = ogee_mds::limits::SERVICE_TASK_LEASE.as_secs() * 1000 + 1000;

/// Times are milliseconds of the world.
pub(super) struct Strikes {
    cluster: SimCluster,
    board: Arc<Board>,
    due: Option<u64>,
    heals: Option<u64>,
    /// Hosts that are dead or frozen.
    victims: Vec<Host>,
}

impl Scenario for Strikes {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, events: &[SimEvent]) -> Result<()> {
        let now = self.cluster.now();
        for event in events {
            if let SimEvent::Hold { is_confirmed } = *event {
                self.aim(now, is_confirmed);
            }
        }
        if self.heals.take_if(|at| *at <= now).is_some() {
            self.cluster.hosts.net.restore_links();
            for host in self.victims.drain(..) {
                self.cluster.hosts.machine(host)?.frozen = false;
                self.cluster.hosts.start(host)?;
            }
        }
        let is_due =
            self.due.take_if(|at| *at <= now).is_some() || self.cluster.rng.random_ratio(1, 4000);
        if is_due && self.board.lock().strikes_wanted > 0 {
            self.board.lock().strikes_wanted -= 1;
            self.heals = self.heals.max(Some(now + self.cluster.rng.random_range(20..2_500)));
            let kind = self.strike(now)?;
            self.cluster.control.note(kind, (&self.victims, self.heals));
        }
        self.board.lock().is_broken = self.heals.is_some();
        Ok(())
    }
}

impl Strikes {
    pub(super) const fn new(cluster: SimCluster, board: Arc<Board>) -> Self {
        Self { cluster, board, due: None, heals: None, victims: vec![] }
    }

    /// A client has begun to hold its writes, or has confirmed that it still holds them.
    fn aim(&mut self, now: u64, is_confirmed: bool) {
        self.cluster.control.note(if is_confirmed { "(switch)" } else { "(hold)" }, ());
        if is_confirmed || self.cluster.rng.random_bool(0.4) {
            self.due =
                Some(now + self.cluster.rng.random_range(0..if is_confirmed { 10 } else { 30 }));
        }
    }

    fn strike(&mut self, now: u64) -> Result<&'static str> {
        let holder = self.board.lock().holder;
        let guest = holder.map_or(GUEST_HOSTS[0], |it| it.host);
        let site = self.cluster.control.site(0);
        let mds = site.mds.clone();
        let disks = site.pools[self.cluster.rng.random_range(0..2)].chunkservers();
        let net = self.cluster.hosts.net.clone();
        let hold = |from: &[Host], to: &[Host]| {
            from.iter().for_each(|from| to.iter().for_each(|to| net.hold(*from, *to)));
        };
        Ok(match self.cluster.rng.random_range(0..20) {
            0..=1 => {
                hold(&[guest], &mds);
                "guest unheard"
            }
            2..=3 => {
                hold(&mds, &[guest]);
                "guest deaf"
            }
            4..=5 => {
                // The switch stays uncommitted while the client asks again.
                hold(&mds, &mds);
                mds.iter().for_each(|node| net.cut(*node, guest));
                "connections cut"
            }
            6 => {
                hold(&[guest], &disks);
                "slow writes"
            }
            7 => {
                hold(&WORKERS, &disks);
                "slow copy"
            }
            8..=9 => {
                hold(&mds, &[guest]);
                let host = GUEST_HOSTS[usize::from(guest == GUEST_HOSTS[0])];
                if let Some(old) = holder.filter(|it| it.epoch.0 != 0) {
                    let new = Holder {
                        id: self.cluster.rng.random(),
                        host,
                        epoch: AttachEpoch(0),
                        ..old
                    };
                    self.board.lock().holder = Some(new);
                    self.cluster.hosts.start(host)?;
                }
                "steal"
            }
            10..=11 => self.stop(&[guest]).map(|()| "guest's daemon")?,
            12..=14 => {
                let leader = mds.iter().copied().max_by_key(|node| net.carried(*node, guest));
                self.stop(leader.as_slice()).map(|()| "MDS")?
            }
            15..=16 => self.stop(&disks).map(|()| "pool")?,
            17..=18 => self.stop(&WORKERS[..1]).map(|()| "worker")?,
            _ => {
                // What it has sent arrives when another worker has its task.
                hold(&WORKERS[..1], &[mds, site.chunkservers()].concat());
                self.cluster.hosts.start(WORKERS[1])?;
                self.heals =
                    Some(now + WORKER_REPLACED_MS + self.cluster.rng.random_range(0..3_000));
                "worker replaced"
            }
        })
    }

    /// Freezes hosts, kills them, or cuts their power.
    fn stop(&mut self, whom: &[Host]) -> Result<()> {
        let how = self.cluster.rng.random_range(0..3);
        for &host in whom {
            match how {
                0 => self.cluster.hosts.machine(host)?.frozen = true,
                1 => self.cluster.hosts.kill(host)?,
                _ => self.cluster.power_off(host)?,
            }
            self.victims.push(host);
        }
        Ok(())
    }
}
