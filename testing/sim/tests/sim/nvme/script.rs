//! A few episodes of faults, and the checks of progress.
//!
//! Many faults last until the hosts have written newer data by another way. Only then do the old
//! bytes arrive. After each episode every host must have all its paths and the right size again.

use super::host::{Session, Standing};
use super::operator::Operator;
use super::strikes::{Outlook, Strikes};
use super::{Board, HOSTS, Order, POLL};
use crate::cluster::Host;
use anyhow::{Result, bail, ensure};
use ogee_common::{clock, rng};
use ogee_test_initiator::PathState;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const EPISODES: usize = 3;
/// The longest wait for progress. The hosts' timeout for an IO comes on top.
const TIME_LIMIT: Duration = Duration::from_secs(30);

struct Script {
    board: Arc<Board>,
    rng: StdRng,
    operator: Operator,
    strikes: Strikes,
}

pub(super) async fn run(board: Arc<Board>) -> Result<()> {
    let mut script = Script::set_up(board).await?;
    for _ in 0..EPISODES {
        let owner = script.settle().await?;
        let has_keep_alives = !script.board.keep_alive.is_zero();
        match script.rng.random_range(0..16) {
            0..=1 if !has_keep_alives => script.there_and_back(owner).await?,
            2..=3 if !has_keep_alives => script.back_to_the_old_owner(owner).await?,
            4..=6 if script.board.hosts.len() > 1 => script.two_owners().await?,
            4..=6 if !has_keep_alives => script.overtaken_connections(owner).await?,
            7 => script.growth_behind_a_gateway().await?,
            8..=9 => script.command_behind_the_owner(owner).await?,
            0..=10 => script.lasting_fault(owner).await?,
            _ => script.command_under_faults(owner).await?,
        }
    }
    script.settle().await.map(drop)
}

/// The owner loses its chunkservers and is replaced. It recovers, and at once its successor loses
/// all hosts, one host or the chunkservers, depending on `seed`. The former owner has only just
/// failed, but must get the volume back without the delay that protects a new owner from flapping.
pub(super) async fn failing_successor(board: Arc<Board>, seed: u64) -> Result<()> {
    const RECOVERS_WITHIN: Duration = Duration::from_secs(20);
    let mut script = Script::set_up(board.clone()).await?;
    let cut_off = |gateway, others: &[Host]| {
        board.note("cut off", (gateway, others));
        for &other in others {
            board.net.hold(gateway, other);
            board.net.hold(other, gateway);
        }
    };
    let first = script.settle().await?;
    let successor = script.strikes.passive(first)[0];
    cut_off(first, &board.disks);
    script.progress(&HOSTS).await?;
    ensure!(script.operator.owner().await? == Some(successor), "the successor does not serve");
    board.net.restore_links();
    cut_off(successor, [&HOSTS[..], &HOSTS[..1], &board.disks][usize::try_from(seed % 3)?]);
    let began = clock::now();
    script.progress(&HOSTS).await?;
    board.note("(IO continues after)", began.elapsed());
    ensure!(began.elapsed() < RECOVERS_WITHIN, "IO has waited for {:?}", began.elapsed());
    script.heal_and_look().await?;
    script.settle().await.map(drop)
}

fn pause(rng: &mut StdRng, ms_max: u64) -> tokio::time::Sleep {
    sleep(Duration::from_millis(rng.random_range(0..ms_max)))
}

impl Script {
    async fn set_up(board: Arc<Board>) -> Result<Self> {
        Ok(Self {
            rng: StdRng::seed_from_u64(rng::nonzero_u64()),
            operator: Operator::set_up(board.clone()).await?,
            strikes: Strikes::new(board.clone()),
            board,
        })
    }

    /// Waits until something holds for each allowed session, given with its index.
    async fn until(&self, what: &str, holds: impl Fn(usize, &Session) -> bool) -> Result<()> {
        let began = clock::now();
        let lags = |(index, it): &(usize, &Session)| {
            it.standing == Standing::Allowed && !holds(*index, it)
        };
        loop {
            match self.board.lock().sessions.iter().enumerate().find(lags) {
                None => return Ok(()),
                Some((index, session)) if began.elapsed() > TIME_LIMIT + self.board.timeouts.io => {
                    bail!("session {index} has no {what} in time: {:?}", session.report)
                }
                Some(_) => {}
            }
            sleep(POLL).await;
        }
    }

    /// Waits until each lane of these hosts has begun and completed an IO.
    async fn progress(&self, hosts: &[Host]) -> Result<()> {
        let before: Vec<_> = self.board.lock().sessions.iter().map(|it| it.report.ios).collect();
        let has_advanced = |index: usize, session: &Session| {
            let mut lanes = session.report.ios.into_iter().zip(before[index]);
            !hosts.contains(&session.host) || lanes.all(|(now, before)| now >= before + 2)
        };
        self.until("progress", has_advanced).await
    }

    async fn new_size(&self) -> Result<()> {
        let areas = self.operator.areas();
        self.until("new size", |_, it| !it.is_writer() || it.report.areas == areas).await
    }

    /// Waits until all is well, and returns the owner.
    async fn settle(&self) -> Result<Host> {
        let began = clock::now();
        while self.board.control.is_any_gateway_stopping() {
            ensure!(began.elapsed() < TIME_LIMIT, "a gateway does not finish its stop");
            sleep(POLL).await;
        }
        self.new_size().await?;
        self.progress(&HOSTS).await?;
        let began = clock::now();
        let owner = loop {
            let owner = self.operator.owner().await?;
            let astray = self.paths_astray(owner);
            if let Some(owner) = owner.filter(|_| astray.is_none()) {
                break owner;
            }
            if began.elapsed() > TIME_LIMIT {
                bail!("a host has the paths {astray:?} to {:?}", self.operator.export().await?);
            }
            sleep(4 * POLL).await;
        };
        self.operator.read_all().await?;
        for session in &mut self.board.lock().sessions {
            if session.standing == Standing::Dismissed {
                session.standing = Standing::Disconnected;
            }
        }
        self.board.note("(settled)", owner);
        Ok(owner)
    }

    /// The paths of a host that lacks one, or does not agree about the owner.
    fn paths_astray(&self, owner: Option<Host>) -> Option<Vec<PathState>> {
        let agrees = |session: &Session| {
            let expected = self.board.gateways.iter().map(|gateway| {
                let serves = owner == Some(*gateway) || !session.is_writer();
                if serves { &PathState::Optimized } else { &PathState::Inaccessible }
            });
            session.standing != Standing::Allowed || expected.eq(&session.report.paths)
        };
        self.board.lock().sessions.iter().find(|it| !agrees(it)).map(|it| it.report.paths.clone())
    }

    /// Heals while the hosts only read, so that no new write hides a late one.
    async fn heal_and_look(&mut self) -> Result<()> {
        self.board.lock().only_reading = HOSTS.to_vec();
        sleep(POLL).await;
        self.strikes.heal();
        // A gateway drops the commands that arrive together with the end of their connection.
        self.board.net.hold_ends(&HOSTS);
        sleep(2 * POLL).await;
        self.board.net.restore_links();
        self.board.lock().idle_lanes.clear();
        self.progress(&HOSTS).await?;
        self.board.lock().only_reading.clear();
        Ok(())
    }

    /// One fault, which the hosts must outlast if that is possible.
    async fn lasting_fault(&mut self, owner: Host) -> Result<()> {
        let outlook = self.strikes.strike(owner);
        sleep(POLL).await;
        let is_long = outlook != Outlook::Failover || self.rng.random_bool(0.3);
        pause(&mut self.rng, if is_long { 8_000 } else { 1 }).await;
        if outlook == Outlook::SameOwner && self.rng.random() {
            self.strikes.reset_a_path();
        }
        if outlook != Outlook::Stall {
            self.progress(&HOSTS).await?;
        }
        self.heal_and_look().await?;
        if outlook == Outlook::SameOwner {
            ensure!(self.settle().await? == owner, "the volume has moved without a reason");
        }
        Ok(())
    }

    /// Several faults, which begin before or during a command.
    async fn command_under_faults(&mut self, owner: Host) -> Result<()> {
        let Self { board, rng, operator, strikes } = self;
        let delay = pause(rng, 600);
        let command = async {
            delay.await;
            operator.command().await
        };
        let faults = async {
            pause(rng, 300).await;
            strikes.strike(owner);
            for _ in 0..rng.random_range(0..=4) {
                pause(rng, 2_500).await;
                if rng.random_bool(0.6) {
                    strikes.reset_a_path();
                } else {
                    strikes.strike(board.gateways[rng.random_range(0..board.gateways.len())]);
                }
            }
            pause(rng, 2_500).await;
            strikes.heal();
            Ok(())
        };
        futures_util::try_join!(Box::pin(command), faults).map(drop)
    }

    /// Writes are on their way to the owner while the hosts reconnect to it.
    async fn overtaken_connections(&mut self, owner: Host) -> Result<()> {
        self.board.note("overtaken connections", owner);
        self.board.net.hold_connections(&HOSTS, &[owner], || true);
        self.progress(&HOSTS).await?;
        self.heal_and_look().await
    }

    /// Writes are on their way to a gateway while it loses the volume and gets it back.
    async fn there_and_back(&mut self, owner: Host) -> Result<()> {
        self.board.note("there and back", owner);
        let net = self.board.net.clone();
        net.isolate(owner, true);
        self.progress(&HOSTS).await?;
        self.board.lock().only_reading = HOSTS.to_vec();
        self.progress(&HOSTS).await?;
        net.restore_links();
        HOSTS.into_iter().for_each(|host| net.hold(host, owner));
        self.strikes.order("passive gateways stop", &self.strikes.passive(owner), Order::Stop);
        let began = clock::now();
        while self.operator.owner().await? != Some(owner) {
            ensure!(began.elapsed() < TIME_LIMIT, "the only gateway does not get the volume");
            sleep(4 * POLL).await;
        }
        self.heal_and_look().await
    }

    /// A write is on its way to the new owner, and the host repeats it on the old one. Only the new
    /// owner can have fenced that, because the MDS reaches no chunkserver.
    async fn back_to_the_old_owner(&mut self, owner: Host) -> Result<()> {
        let board = self.board.clone();
        board.lock().idle_lanes = vec![0, 1, 2];
        self.strikes.part("back to the old owner", owner, &board.mds);
        for &disk in &board.disks {
            board.mds.iter().for_each(|node| board.net.hold(*node, disk));
        }
        let has_moved = |_, session: &Session| {
            let mut paths = board.gateways.iter().zip(&session.report.paths);
            paths.any(|(gateway, state)| *gateway != owner && *state == PathState::Optimized)
        };
        self.until("new owner", has_moved).await?;
        for passive in self.strikes.passive(owner) {
            HOSTS.into_iter().for_each(|host| board.net.hold(host, passive));
        }
        // One lane uses one copyset. In another, the old owner might learn of its successor.
        board.lock().idle_lanes = vec![0, 2];
        sleep(board.timeouts.io + Duration::from_secs(1)).await;
        self.heal_and_look().await
    }

    /// The volume grows while one gateway hears nothing of it. Then the hosts scan that path.
    async fn growth_behind_a_gateway(&mut self) -> Result<()> {
        let gateway = self.board.gateways[self.rng.random_range(0..self.board.gateways.len())];
        self.strikes.part("growth behind a gateway", gateway, &self.board.mds);
        self.operator.grow().await?;
        self.new_size().await?;
        HOSTS.into_iter().for_each(|host| self.board.net.cut(host, gateway));
        sleep(self.board.timeouts.reconnect_delay).await;
        self.progress(&HOSTS).await?;
        self.heal_and_look().await
    }

    /// A command must succeed although the owner, which continues serving, hears nothing of it.
    async fn command_behind_the_owner(&mut self, owner: Host) -> Result<()> {
        self.strikes.part("command behind the owner", owner, &self.board.mds);
        Box::pin(self.operator.command()).await?;
        self.progress(&HOSTS).await?;
        self.heal_and_look().await
    }

    /// One host reads an empty segment through a deposed owner. The other one fills it.
    async fn two_owners(&mut self) -> Result<()> {
        let [reader, writer] = HOSTS;
        self.board.lock().only_reading = HOSTS.to_vec();
        self.operator.grow().await?;
        let owner = self.settle().await?;
        self.strikes.part("two owners", owner, &[self.strikes.cluster(), vec![writer]].concat());
        self.board.lock().only_reading = vec![reader];
        self.progress(&[writer]).await?;
        self.progress(&HOSTS).await?;
        self.heal_and_look().await
    }
}
