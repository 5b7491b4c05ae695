//! [`ScaleModel`]: the hosts of a healing world, and the record of what their disks held.

use super::clients::{self, Board, Command};
use super::disk::{Disk, Survey};
use super::group::Group;
use super::model::{Content, Page};
use super::{DISK_BYTES, MDS, PROGRESS};
use crate::cluster::{ClusterSpec, DEFAULT_POOL, DiskSpec, Host, PoolSpec, Scenario, Setup};
use crate::cluster::{SimCluster, SiteSpec};
use anyhow::{Context, Result, ensure};
use ogee_common::sim::SimEvent;
use ogee_disk::SimulatedDevice;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const FIRST_DISK: Host = 11;
const FIRST_CLIENT: Host = 31;
/// Disks that have changed are surveyed this often.
pub(super) const SURVEY_MS: u64 = 100;
/// A service manager starts a chunkserver again within this time.
const RESTART_MS: u64 = 500;
const CLIENT_LIMIT_MS: u64 = 60_000;

/// A disk has gained or lost a good copy of something that is needed.
#[derive(Debug)]
struct CopyChange {
    at_ms: u64,
    host: Host,
    content: Content,
    what: &'static str,
    /// The good copies afterwards.
    left: Vec<Host>,
}

pub(super) struct ScaleModel {
    pub(super) cluster: SimCluster,
    pub(super) board: Board,
    pub(super) group: Group,
    /// Without those that were destroyed.
    pub(super) disks: BTreeMap<Host, Disk>,
    pub(super) away: BTreeSet<Host>,
    /// The chunkserver that the operator empties.
    pub(super) out: Option<Host>,
    pub(super) next_disk: Host,
    /// For new disks; 0: no limit.
    pub(super) disk_bytes_per_second: u64,
    pub(super) guest: Host,
    next_client: Host,
    changes: BTreeMap<Page, Vec<CopyChange>>,
}

impl Scenario for ScaleModel {
    fn cluster(&mut self) -> &mut SimCluster {
        &mut self.cluster
    }

    fn after_step(&mut self, events: &[SimEvent]) -> Result<()> {
        let now = self.now();
        for event in events {
            self.group.record(now, *event);
        }
        if now.is_multiple_of(SURVEY_MS) {
            self.survey_changed();
        }
        if now.is_multiple_of(RESTART_MS) {
            for host in self.disks.keys().filter(|host| !self.away.contains(host)) {
                if !self.cluster.hosts.is_up(*host) {
                    self.group.note_disturbance();
                    self.cluster.hosts.start(*host)?;
                }
            }
        }
        Ok(())
    }
}

impl ScaleModel {
    /// Starts the MDS. The pool's disks are added later.
    pub(super) fn new(setup: Setup, board: Board) -> Result<Self> {
        let site = SiteSpec {
            is_rebalance_paused: true,
            ..SiteSpec::new(&[MDS], vec![PoolSpec::new(DEFAULT_POOL, 3, 1, &[])])
        };
        Ok(Self {
            cluster: SimCluster::start(setup, &ClusterSpec::of(site))?,
            board,
            group: Group::default(),
            disks: BTreeMap::new(),
            away: BTreeSet::new(),
            out: None,
            next_disk: FIRST_DISK,
            disk_bytes_per_second: 0,
            guest: 0,
            next_client: FIRST_CLIENT,
            changes: BTreeMap::new(),
        })
    }

    pub(super) const fn now(&self) -> u64 {
        self.cluster.now()
    }

    /// Starts a chunkserver on a new disk.
    pub(super) fn add_disk(&mut self, free_bytes: u64) -> Result<Host> {
        let host = self.next_disk;
        self.next_disk += 1;
        let device = Arc::new(SimulatedDevice::new(DISK_BYTES));
        device.leave_free(free_bytes);
        device.set_bandwidth(self.disk_bytes_per_second);
        let spec =
            DiskSpec { device: Some(device.clone()), capacity_bytes: None, ..DiskSpec::new(host) };
        self.cluster.add_disk(0, 0, spec)?;
        let meta = self.cluster.hosts.metadata_store(host)?;
        self.disks.insert(host, Disk::new(&self.cluster.folder_of(host), device, meta));
        Ok(host)
    }

    /// Starts a client on a new host.
    pub(super) fn start<F>(&mut self, main: impl Fn(Board) -> F + 'static) -> Result<Host>
    where
        F: Future<Output = Result<()>> + 'static,
    {
        let host = self.next_client;
        self.next_client += 1;
        let board = self.board.clone();
        self.cluster.spawn(host, move || main(board.clone())).map(|()| host)
    }

    pub(super) fn start_guest(&mut self, seed: u64) -> Result<()> {
        self.guest = self.start(move |board| clients::guest(board, seed))?;
        Ok(())
    }

    /// Waits until a client has ended.
    pub(super) fn wait_for_exit(&mut self, client: Host, what: &str) -> Result<()> {
        ensure!(
            self.within(CLIENT_LIMIT_MS, |world| !world.cluster.hosts.is_up(client))?,
            "{PROGRESS}: {what} does not end; the last refusal was {:?}",
            self.board.lock().said
        );
        Ok(())
    }

    pub(super) fn command(&mut self, command: Command) -> Result<()> {
        let what = format!("the command {command:?}");
        let operator = self.start(move |board| clients::operator(board, command.clone()))?;
        self.wait_for_exit(operator, &what)
    }

    pub(super) fn hosts_where(&self, is_meant: impl Fn(&Disk) -> bool) -> Vec<Host> {
        self.disks.iter().filter(|(_, disk)| is_meant(disk)).map(|(host, _)| *host).collect()
    }

    pub(super) fn voters(&self) -> Vec<Host> {
        self.hosts_where(|disk| disk.survey.replica.is_some_and(|r| self.group.voters.contains(&r)))
    }

    /// The disks with a good copy.
    pub(super) fn holders(&self, page: Page, content: Content) -> Vec<Host> {
        self.hosts_where(|disk| disk.survey.block_of(page, content).is_some())
    }

    pub(super) fn survey_changed(&mut self) {
        for host in self.hosts_where(Disk::has_changed) {
            self.survey(host, "DISCARDED");
        }
    }

    /// Call it at once after a fault, and [`ScaleModel::survey_changed`] before.
    pub(super) fn survey_after_fault(&mut self, host: Host) {
        self.survey(host, "suffered damage to");
    }

    fn survey(&mut self, host: Host, loss: &'static str) {
        let Some(disk) = self.disks.get_mut(&host) else { return };
        let before = disk.survey();
        if let Some(replica) = disk.survey.replica {
            self.group.reach(replica, disk.survey.checkpoint);
        }
        self.note_changes(host, &before, loss);
    }

    pub(super) fn destroy(&mut self, host: Host) -> Result<()> {
        self.cluster.destroy_disk(host)?;
        self.away.remove(&host);
        let disk = self.disks.remove(&host).context("no such disk")?;
        self.note_changes(host, &disk.survey, "was destroyed with");
        Ok(())
    }

    fn note_changes(&mut self, host: Host, before: &Survey, loss: &'static str) {
        let empty = Survey::default();
        let after = self.disks.get(&host).map_or(&empty, |disk| &disk.survey);
        let model = &self.board.lock().model;
        for page in Page::all().filter(|page| before.versions(*page) != after.versions(*page)) {
            for (with, without, what) in [(before, after, loss), (after, before, "stored")] {
                for (content, ..) in with.copies(page) {
                    if without.block_of(page, content).is_none()
                        && model.needed(page).any(|needed| needed == content)
                    {
                        let left = self.holders(page, content);
                        let change = CopyChange { at_ms: self.now(), host, content, what, left };
                        self.changes.entry(page).or_default().push(change);
                    }
                }
            }
        }
    }

    /// Whether a content was on some disk, and is on none now.
    pub(super) fn is_gone(&self, page: Page, content: Content) -> bool {
        let mut changes = self.changes.get(&page).into_iter().flatten();
        changes.rfind(|change| change.content == content).is_some_and(|last| last.left.is_empty())
    }

    /// What became of the copies of a page, and what each disk has of it now.
    pub(super) fn story_of(&self, page: Page) -> String {
        let needed: Vec<Content> = self.board.lock().model.needed(page).collect();
        let mut text = format!("\n  {page:?}:");
        let changes = self.changes.get(&page).into_iter().flatten();
        for change in changes.filter(|change| needed.contains(&change.content)) {
            let CopyChange { at_ms, host, content, what, left } = change;
            text += &format!("\n    {at_ms} host {host} {what} {content:?}; ");
            text += &match left[..] {
                [] => "THAT WAS THE LAST COPY".to_owned(),
                _ => format!("good copies on {left:?}"),
            };
        }
        for (host, disk) in &self.disks {
            let versions = disk.survey.versions(page).iter();
            let held: BTreeMap<_, _> =
                versions.map(|(key, held)| (key.version.seq.0, held)).collect();
            text += &format!("\n    now host {host} has, by seq: {held:?}");
        }
        text
    }

    /// The state of all replicas, and what the product says about it.
    pub(super) fn describe(&mut self) -> Result<String> {
        let Group { leader, voters, installs, .. } = &self.group;
        let mut text = format!(
            "\n  at {}: voters {voters:?}, last leader {leader}, committed {}, {installs} installs",
            self.now(),
            self.group.committed()
        );
        for (host, Disk { survey, .. }) in &self.disks {
            text += &format!("\n    host {host}: ");
            text += &survey.replica.map_or("no replica".to_owned(), |replica| {
                let applied = self.group.applied(replica);
                format!("replica {replica}, applied {applied}, checkpoint {}", survey.checkpoint)
            });
            if let Some(error) = &self.cluster.hosts.machine(*host)?.last_error {
                text += &format!("; its process last ended with: {error}");
            }
        }
        if self.command(Command::Status).is_ok() {
            text += &format!("\n    status says {}", self.board.lock().said);
        }
        Ok(text)
    }
}
