//! [`Operator`], which owns the VMs and takes one random action after another.

use super::actions::{self, Action, Outcome};
use super::audit::Audit;
use super::content::Content;
use super::features::{Feature, Mix};
use super::guest::{Attachment, Guest};
use super::hypervisors::Fleet;
use super::timeline::Observation;
use crate::cluster::{Control, Host};
use crate::operator::{at_last, open_with_retries};
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{Cluster, MdsClient, OpenMode};
use ogee_common::clock;
use ogee_common::name::id_text;
use ogee_proto::mds::{self as m, TaskState};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const STEPS: usize = 30;
const LIVE_VMS_MAX: usize = 3;
pub(super) const POLL: Duration = Duration::from_millis(200);
/// Whatever the operator waits for must happen within this time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);

pub(super) struct Vm {
    /// The folder that contains its volumes.
    pub(super) folder: String,
    pub(super) guest: Rc<Guest>,
    /// The site at which its volumes are writable.
    pub(super) site: usize,
    /// The ids of its volumes at each site, or none if it has no copy there.
    pub(super) volumes: [Vec<u64>; 2],
    /// The NVMe exports through which its guest is running.
    pub(super) exports: Vec<u64>,
    pub(super) is_deleted: bool,
}

impl Vm {
    /// The ids of the writable volumes.
    pub(super) fn disks(&self) -> Vec<u64> {
        self.volumes[self.site].clone()
    }

    pub(super) fn is_mirrored(&self) -> bool {
        !self.volumes[1 - self.site].is_empty()
    }

    pub(super) fn path_of(&self, disk: usize) -> String {
        format!("{}/disk{disk}", self.folder)
    }
}

/// What must be true when a task has succeeded.
#[derive(Debug, Clone)]
pub(super) enum Promise {
    Moved {
        volume: u64,
        pool: &'static str,
    },
    /// Each disk has a backup that contains all writes from before this time.
    BackedUp {
        since_ms: u64,
    },
}

/// A service task that the operator has started and does not wait for.
#[derive(Debug, Clone)]
pub(super) struct OpenTask {
    pub(super) vm: usize,
    pub(super) site: usize,
    pub(super) id: u64,
    pub(super) promise: Promise,
    /// Whether the operator has since done something that may legitimately make it fail.
    pub(super) may_fail: bool,
}

pub(super) struct Operator {
    pub(super) control: Control,
    pub(super) mix: Mix,
    pub(super) rng: StdRng,
    /// One client for each site.
    pub(super) clients: Vec<Cluster>,
    pub(super) vms: Vec<Vm>,
    pub(super) tasks: Vec<OpenTask>,
    pub(super) audit: Audit,
    /// The host of the next replacement disk.
    pub(super) next_disk: Host,
    /// The one chunkserver of each site that may have corrupt pages.
    pub(super) corrupt_disks: [Option<Host>; 2],
    pub(super) fleet: Rc<Fleet>,
    guests: Vec<Rc<Guest>>,
    names: u32,
}

impl Operator {
    pub(super) fn new(
        control: Control,
        mix: Mix,
        guests: Vec<Rc<Guest>>,
        fleet: Rc<Fleet>,
        seed: u64,
    ) -> Result<Self> {
        let clients = (0..mix.sites()).map(|site| control.connect(site, "operator"));
        Ok(Self {
            clients: clients.collect::<Result<_>>()?,
            control,
            mix,
            rng: StdRng::seed_from_u64(seed),
            vms: vec![],
            tasks: vec![],
            audit: Audit::default(),
            next_disk: 200,
            corrupt_disks: [None; 2],
            fleet,
            guests,
            names: 0,
        })
    }

    pub(super) async fn run(mut self) -> Result<()> {
        actions::set_up(&mut self).await.context("set up")?;
        let weighted = actions::draw(&self.mix, &mut self.rng);
        let keeps_moving = self.mix.has(Feature::PoolMoves) && self.mix.keeps_moving;
        self.control.pause_faults(false);
        for _ in 0..STEPS {
            if keeps_moving {
                let vm = self.choose_vm();
                actions::start_move(&mut self, vm).await.context("an additional move")?;
            }
            let (action, _) = *weighted.choose_weighted(&mut self.rng, |(_, weight)| *weight)?;
            let vm = self.choose_vm();
            self.step(action, vm).await.with_context(|| format!("{} of VM {vm}", action.name))?;
        }
        self.control.pause_faults(true);
        self.finish().await.context("the final checks")
    }

    pub(super) fn live_vms(&self) -> Vec<usize> {
        (0..self.vms.len()).filter(|vm| !self.vms[*vm].is_deleted).collect()
    }

    /// Prefers the oldest VM, so that one VM goes through long sequences of actions.
    fn choose_vm(&mut self) -> usize {
        let live = self.live_vms();
        live[if self.rng.random_bool(0.4) { 0 } else { self.rng.random_range(0..live.len()) }]
    }

    async fn step(&mut self, action: &Action, vm: usize) -> Result<()> {
        if self.rng.random_bool(0.8) {
            self.boot(vm).await?;
        }
        self.control.log(format_args!("{} of VM {vm} at site {}", action.name, self.vms[vm].site));
        match (action.run)(self, vm).await? {
            Outcome::Done => self.control.count(action.name),
            Outcome::Skipped => return Ok(()),
        }
        let pause_ms_max = if self.rng.random_bool(0.5) { 100 } else { 2_000 };
        sleep(Duration::from_millis(self.rng.random_range(0..pause_ms_max))).await;
        self.fleet.check()?;
        self.check_ended_tasks().await?;
        self.audit_new_copies().await
    }

    async fn finish(&mut self) -> Result<()> {
        let began = clock::now();
        while let Some(&OpenTask { site, id, .. }) = self.tasks.first() {
            if began.elapsed() > TIMEOUT {
                let task = self.mds(site).stat_service_task(m::ServiceTaskRequest { id }).await?;
                bail!("a task at site {site} does not end: {task:#?}");
            }
            sleep(POLL).await;
            self.check_ended_tasks().await?;
        }
        for vm in self.live_vms() {
            actions::grow_fully(self, vm).await?;
            self.shut_down(vm).await?;
            if self.vms[vm].is_mirrored() {
                actions::require_equal_sites(self, vm).await?;
            }
            self.audit_again(vm).await?;
        }
        if self.mix.has(Feature::Restarts) {
            actions::require_running(self).await?;
        }
        self.audit_backups_again().await
    }

    pub(super) fn mds(&self, site: usize) -> MdsClient {
        self.clients[site].mds().clone()
    }

    /// The MDS of the site at which a VM is writable.
    pub(super) fn mds_of(&self, vm: usize) -> MdsClient {
        self.mds(self.vms[vm].site)
    }

    pub(super) fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{}", self.names)
    }

    /// The index and the volume id of one of a VM's disks.
    pub(super) fn choose_disk(&mut self, vm: usize) -> (usize, u64) {
        let disks = self.vms[vm].disks();
        let disk = self.rng.random_range(0..disks.len());
        (disk, disks[disk])
    }

    pub(super) async fn stat(&self, site: usize, path: &str) -> Result<m::Volume> {
        let mds = self.mds(site);
        Ok(at_last(|| mds.stat_volume(m::StatVolumeRequest { path: path.into() })).await?)
    }

    /// A VM without volumes, unless there are enough VMs. See [`Operator::add_vm`].
    pub(super) fn plan_vm(&self, site: usize) -> Option<Vm> {
        let guest = self.guests.get(self.vms.len())?.clone();
        let tenant = if self.mix.has(Feature::Tenant) { "acme/" } else { "" };
        let folder = format!("{tenant}vm{}", self.vms.len());
        let vm = Vm {
            folder,
            guest,
            site,
            volumes: [vec![], vec![]],
            exports: vec![],
            is_deleted: false,
        };
        (self.live_vms().len() < LIVE_VMS_MAX).then_some(vm)
    }

    /// Adds a planned VM whose volumes have been created, and checks that they hold `contents`.
    pub(super) async fn add_vm(&mut self, mut vm: Vm, contents: &[Observation]) -> Result<usize> {
        for (disk, _) in contents {
            let id = self.stat(vm.site, &vm.path_of(*disk)).await?.id;
            vm.volumes[vm.site].push(id);
        }
        vm.guest.timeline.borrow_mut().replace(contents);
        self.vms.push(vm);
        let number = self.vms.len() - 1;
        self.require_current(number, self.vms[number].site).await.map(|()| number)
    }

    pub(super) async fn boot(&mut self, vm: usize) -> Result<()> {
        if self.vms[vm].guest.is_running() {
            return Ok(());
        }
        let attachment = if self.mix.has(Feature::Nvme) && self.rng.random_bool(0.7) {
            actions::export(self, vm).await?
        } else {
            Attachment::Direct { site: self.vms[vm].site, volumes: self.vms[vm].disks() }
        };
        self.control.log(format_args!("boot VM {vm}: {attachment:?}"));
        self.vms[vm].guest.boot(attachment).await
    }

    /// Shuts a guest down if it is running, and checks every byte of its disks.
    pub(super) async fn shut_down(&mut self, vm: usize) -> Result<()> {
        self.vms[vm].guest.shut_down().await?;
        actions::unexport(self, vm).await?;
        self.require_current(vm, self.vms[vm].site).await
    }

    /// Reads a volume or a snapshot completely, through a new handle.
    pub(super) async fn read(&self, site: usize, name: &str) -> Result<Rc<Content>> {
        let volume = open_with_retries(&self.clients[site], name, OpenMode::ReadOnly).await?;
        let content = Content::read(&volume).await;
        Ok(Rc::new(content.with_context(|| format!("read {name} at site {site}"))?))
    }

    /// Reads all disks of a VM at one site. Nothing may change them meanwhile.
    pub(super) async fn read_vm(&self, vm: usize, site: usize) -> Result<Vec<Observation>> {
        let mut found = vec![];
        for (disk, id) in self.vms[vm].volumes[site].iter().enumerate() {
            found.push((disk, self.read(site, &id_text(*id)).await?));
        }
        Ok(found)
    }

    /// Fails unless the disks of a stopped VM at `site` have its newest state.
    pub(super) async fn require_current(&self, vm: usize, site: usize) -> Result<()> {
        let expected = self.vms[vm].guest.timeline.borrow().current();
        for (disk, found) in self.read_vm(vm, site).await? {
            let checked = found.require(&expected[disk]);
            checked.with_context(|| format!("disk {disk} of VM {vm} at site {site}"))?;
        }
        Ok(())
    }

    /// Allows the open tasks that `is_affected` selects to fail.
    pub(super) fn excuse_tasks(&mut self, is_affected: impl Fn(&OpenTask) -> bool) {
        for task in &mut self.tasks {
            task.may_fail |= is_affected(task);
        }
    }

    /// The task, if it has ended.
    pub(super) async fn ended_task(&self, site: usize, id: u64) -> Result<Option<m::ServiceTask>> {
        let mds = self.mds(site);
        let task = at_last(|| mds.stat_service_task(m::ServiceTaskRequest { id })).await?;
        let has_ended =
            matches!(task.state(), TaskState::Done | TaskState::Failed | TaskState::Cancelled);
        Ok(has_ended.then_some(task))
    }

    pub(super) async fn check_ended_tasks(&mut self) -> Result<()> {
        for open in std::mem::take(&mut self.tasks) {
            let Some(task) = self.ended_task(open.site, open.id).await? else {
                self.tasks.push(open);
                continue;
            };
            self.control.log(format_args!("{open:?} is {:?}: {}", task.state(), task.result));
            match task.state() {
                _ if self.vms[open.vm].is_deleted => {}
                TaskState::Done => {
                    self.check_promise(&open).await.with_context(|| format!("after {open:?}"))?;
                }
                _ if open.may_fail => {}
                // A move gives up when its new pool is full, and a fault can make a disk full.
                _ if matches!(open.promise, Promise::Moved { .. })
                    && task.result.contains("low on space")
                    && self.control.counts().contains_key("ENOSPC") => {}
                _ => bail!("{open:?} has failed: {}", task.result),
            }
        }
        Ok(())
    }

    async fn check_promise(&mut self, task: &OpenTask) -> Result<()> {
        match task.promise {
            Promise::Moved { volume, pool } => {
                let found = self.stat(task.site, &id_text(volume)).await?.pool_name;
                ensure!(found == pool, "the volume is in pool {found}");
                self.control.count("(move done)");
                self.audit_again(task.vm).await?;
                self.audit_hidden_snapshots(task.vm, task.site, volume).await
            }
            Promise::BackedUp { since_ms } => {
                self.control.count("(backup done)");
                self.require_backup(task.vm, since_ms).await
            }
        }
    }
}
