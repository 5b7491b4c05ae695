//! The faults of a world with gateways. Each lasts until [`Strikes::heal`].

use super::{Board, OTHER_DISK, Order};
use crate::cluster::Host;
use ogee_common::rng;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;

/// What the hosts may expect while a fault lasts, if it is the only one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outlook {
    /// IO continues, and the volume keeps its owner.
    SameOwner,
    /// IO continues within seconds.
    Failover,
    /// IO may wait.
    Stall,
}

pub(super) struct Strikes {
    board: Arc<Board>,
    rng: StdRng,
    victims: Vec<Host>,
}

impl Strikes {
    pub(super) fn new(board: Arc<Board>) -> Self {
        Self { board, rng: StdRng::seed_from_u64(rng::nonzero_u64()), victims: vec![] }
    }

    pub(super) fn heal(&mut self) {
        self.board.note("(heal)", ());
        self.board.net.restore_links();
        self.board.order(&std::mem::take(&mut self.victims), Order::Run);
    }

    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.random_range(0..all.len())]
    }

    fn disks(&self) -> Vec<Host> {
        [&self.board.disks[..], &[OTHER_DISK]].concat()
    }

    /// The MDS nodes and the chunkservers.
    pub(super) fn cluster(&self) -> Vec<Host> {
        [self.board.mds.clone(), self.disks()].concat()
    }

    pub(super) fn passive(&self, owner: Host) -> Vec<Host> {
        self.board.gateways.iter().copied().filter(|gateway| *gateway != owner).collect()
    }

    pub(super) fn order(&mut self, kind: &'static str, whom: &[Host], order: Order) {
        self.board.note(kind, (whom, order));
        self.board.order(whom, order);
        self.victims.extend(whom);
    }

    fn halt(&mut self, kind: &'static str, whom: &[Host]) {
        let order = self.one_of(&[Order::Kill, Order::Freeze, Order::Freeze, Order::PowerOff]);
        self.order(kind, whom, order);
    }

    fn restart(&mut self, kind: &'static str, whom: &[Host]) {
        let order = self.one_of(&[Order::Kill, Order::PowerOff]);
        self.order(kind, whom, order);
        self.board.order(whom, Order::Run);
    }

    /// Holds the links between a gateway and others, in one direction or in both.
    pub(super) fn part(&mut self, kind: &'static str, gateway: Host, others: &[Host]) {
        let direction = self.one_of(&["to", "from", "to and from"]);
        self.board.note(kind, (gateway, direction, others));
        for &other in others {
            if direction != "from" {
                self.board.net.hold(gateway, other);
            }
            if direction != "to" {
                self.board.net.hold(other, gateway);
            }
        }
    }

    /// Holds the bytes of some or all open connections. New connections overtake them.
    fn delay(&mut self, kind: &'static str, from: &[Host], to: &[Host]) {
        let share = self.one_of(&[0.5, 1.0, 1.0]);
        self.board.note(kind, (from, to, share));
        self.board.net.hold_connections(from, to, || self.rng.random_bool(share));
    }

    /// Resets the connections between a host and a gateway, which makes the host scan again.
    pub(super) fn reset_a_path(&mut self) {
        let board = self.board.clone();
        let ends = [self.one_of(&board.hosts), self.one_of(&board.gateways)];
        board.note("path reset", ends);
        board.net.cut(ends[0], ends[1]);
    }

    pub(super) fn strike(&mut self, owner: Host) -> Outlook {
        match self.rng.random_range(0..10) {
            0..=3 => self.strike_owner(owner),
            4..=6 => self.strike_hosts(owner),
            _ => self.strike_others(owner),
        }
    }

    fn strike_owner(&mut self, owner: Host) -> Outlook {
        let board = self.board.clone();
        match self.rng.random_range(0..13) {
            0..=2 => self.halt("owner halts", &[owner]),
            3 => self.restart("owner restarts", &[owner]),
            4 => self.order("owner stops", &[owner], Order::Stop),
            5..=6 => self.part("owner without MDS", owner, &board.mds),
            7 => self.part("owner without chunkservers", owner, &self.disks()),
            8..=9 => self.part("owner without cluster", owner, &self.cluster()),
            10 => self.part("owner alone", owner, &[self.cluster(), board.hosts.clone()].concat()),
            11 => {
                let others = [&board.mds[..], &[self.one_of(&board.disks)]].concat();
                self.part("owner without MDS and a chunkserver", owner, &others);
            }
            _ => self.delay("owner's bytes are late", &[owner], &self.cluster()),
        }
        Outlook::Failover
    }

    fn strike_hosts(&mut self, owner: Host) -> Outlook {
        let board = self.board.clone();
        let host = self.one_of(&board.hosts);
        match self.rng.random_range(0..9) {
            0..=2 => self.delay("hosts' bytes are late", &board.hosts, &[owner]),
            3 => self.delay("answers are late", &[owner], &board.hosts),
            4 => self.restart("host reboots", &[host]),
            5..=6 => {
                self.part("owner without hosts", owner, &board.hosts);
                // Only keep-alives tell the owner that its hosts have left.
                if board.keep_alive.is_zero() {
                    return Outlook::Stall;
                }
            }
            7 => {
                self.halt("host halts", &[host]);
                return Outlook::Stall;
            }
            _ => {
                board.note("wrong MTU", (host, owner));
                board.net.hold_large(host, owner);
                return Outlook::Stall;
            }
        }
        Outlook::Failover
    }

    fn strike_others(&mut self, owner: Host) -> Outlook {
        let board = self.board.clone();
        let passive = self.one_of(&self.passive(owner));
        match self.rng.random_range(0..10) {
            0 => self.halt("passive gateway halts", &[passive]),
            1..=3 => self.part("passive gateway without cluster", passive, &self.cluster()),
            4 => self.part("passive gateway without hosts", passive, &board.hosts),
            5..=6 => {
                let nodes = board.mds.iter().copied();
                let leader = nodes.max_by_key(|node| board.net.carried(*node, owner));
                self.halt("MDS leader halts", leader.as_slice());
            }
            7 => self.halt("MDS halts", &board.mds),
            8 => {
                self.halt("MDS halts", &board.mds);
                self.restart("gateways restart", &board.gateways);
                return Outlook::Stall;
            }
            _ => {
                let disk = self.one_of(&board.disks);
                self.halt("chunkserver halts", &[disk]);
                return if board.disks.len() > 1 { Outlook::Failover } else { Outlook::Stall };
            }
        }
        Outlook::SameOwner
    }
}
