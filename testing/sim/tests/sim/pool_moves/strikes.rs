//! The faults of a world with moves. Most strike just after a hold or a switch has begun, which
//! chance alone would hardly meet. All are healed at once.

use super::{Board, GUEST_HOSTS, Tenure, WORKERS};
use crate::faults::Faults;
use crate::hosts::{Hosts, STEP_NS};
use crate::net::Host;
use anyhow::Result;
use ogee_common::id::AttachEpoch;
use rand::RngExt;
use rand::rngs::StdRng;
use std::sync::Arc;

/// Longer than a task's lease.
const WORKER_REPLACED_MS: u64 = ogee_mds::limits::SERVICE_TASK_LEASE.as_secs() * 1000 + 1000;

/// Times are milliseconds of the world.
pub(super) struct Strikes {
    board: Arc<Board>,
    rng: StdRng,
    due: Option<u64>,
    heals: Option<u64>,
    /// Hosts that are dead or frozen.
    victims: Vec<Host>,
}

impl Strikes {
    pub(super) fn new(board: Arc<Board>, rng: StdRng) -> Self {
        Self { board, rng, due: None, heals: None, victims: vec![] }
    }

    /// A client has begun to hold its writes, or has vouched for that.
    pub(super) fn aim(&mut self, now: u64, is_vouched: bool) {
        if is_vouched || self.rng.random_bool(0.4) {
            self.due = Some(now + self.rng.random_range(0..if is_vouched { 10 } else { 30 }));
        }
    }

    pub(super) fn step(&mut self, hosts: &mut Hosts, faults: &mut Faults) -> Result<()> {
        let now = hosts.now / STEP_NS;
        if self.heals.take_if(|at| *at <= now).is_some() {
            hosts.net.mend();
            for host in self.victims.drain(..) {
                hosts.machine(host)?.frozen = false;
                hosts.start(host)?;
            }
        }
        let is_due = self.due.take_if(|at| *at <= now).is_some() || self.rng.random_ratio(1, 4000);
        if is_due && self.board.lock().strikes_wanted > 0 {
            self.board.lock().strikes_wanted -= 1;
            self.heals = self.heals.max(Some(now + self.rng.random_range(20..2_500)));
            let kind = self.strike(hosts, now)?;
            faults.note(now, kind, &(&self.victims, self.heals));
        }
        self.board.lock().is_broken = self.heals.is_some();
        Ok(())
    }

    fn strike(&mut self, hosts: &mut Hosts, now: u64) -> Result<&'static str> {
        let tenure = self.board.lock().tenure;
        let guest = tenure.map_or(GUEST_HOSTS[0], |it| it.host);
        let mds = self.board.mds.clone();
        let disks = self.board.disks[self.rng.random_range(0..2)].clone();
        let net = hosts.net.clone();
        let hold = |from: &[Host], to: &[Host]| {
            from.iter().for_each(|from| to.iter().for_each(|to| net.hold(*from, *to)));
        };
        Ok(match self.rng.random_range(0..20) {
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
                if let Some(old) = tenure.filter(|it| it.epoch.0 != 0) {
                    let new = Tenure { id: self.rng.random(), host, epoch: AttachEpoch(0), ..old };
                    self.board.lock().tenure = Some(new);
                    hosts.start(host)?;
                }
                "steal"
            }
            10..=11 => self.stop(hosts, &[guest]).map(|()| "guest's daemon")?,
            12..=14 => {
                let leader = mds.iter().copied().max_by_key(|node| net.carried(*node, guest));
                self.stop(hosts, leader.as_slice()).map(|()| "MDS")?
            }
            15..=16 => self.stop(hosts, &disks).map(|()| "pool")?,
            17..=18 => self.stop(hosts, &WORKERS[..1]).map(|()| "worker")?,
            _ => {
                // What it has sent arrives when another worker has its task.
                hold(&WORKERS[..1], &[mds, self.board.disks.concat()].concat());
                hosts.start(WORKERS[1])?;
                self.heals = Some(now + WORKER_REPLACED_MS + self.rng.random_range(0..3_000));
                "worker replaced"
            }
        })
    }

    /// Freezes hosts, kills them, or cuts their power.
    fn stop(&mut self, hosts: &mut Hosts, whom: &[Host]) -> Result<()> {
        let how = self.rng.random_range(0..3);
        for &host in whom {
            match how {
                0 => hosts.machine(host)?.frozen = true,
                1 => hosts.kill(host)?,
                _ => hosts.power_off(host, &mut |n| self.rng.random_range(0..=n))?,
            }
            self.victims.push(host);
        }
        Ok(())
    }
}
