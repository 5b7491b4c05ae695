//! Which task a worker gets next. Lanes and repositories share the workers evenly, and so do the
//! tenants within each. See ADR 0039.
//!
//! The leader sorts the stored queues into [`Class`]es in memory, so that no call has to scan one
//! tenant's tasks to find another's. Invariants: task ids only increase, so each task is loaded
//! once. A task is dropped from memory only when it has ended. Only the task's row decides whether
//! a worker may take it.

use crate::memory::leases::Leases;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{LayerId, ServiceTaskId};
use ogee_mds_machine::Step;
use ogee_mds_machine::access::tenants;
use ogee_mds_machine::layers::rows::LayerRow;
use ogee_mds_machine::service_tasks::rows::{
    Lane, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskRow,
};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_proto::Work;
use ogee_proto::mds::TaskKind;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;

/// This many tasks are sorted into classes at a time.
const STEP: usize = 256;
/// How often one step of hydrations is checked for volumes that have been attached.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A daemon that asks for a task.
pub(super) struct Worker {
    pub(super) owner: u64,
    pub(super) kinds: HashSet<i32>,
    pub(super) repositories: HashSet<String>,
    /// The tasks that the worker is still running, even if their leases have lapsed.
    pub(super) running: HashSet<u64>,
    /// The worker has at most two free slots, which are reserved so that no tenant takes them all.
    pub(super) is_nearly_full: bool,
}

/// The tasks that get one share of a lane's workers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Share {
    lane: usize,
    repository: String,
    /// Restores have slots of their own.
    is_restore: bool,
    tenant: Option<String>,
}

/// Tasks that are taken in the order of their ids.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    share: Share,
    kind: TaskKind,
    /// These tasks hydrate volumes that are not attached, so no guest is waiting for them.
    can_wait: bool,
}

impl Class {
    fn of(tx: &Tx<'_>, row: &ServiceTaskRow) -> Step<Self> {
        let lane = Lane::of(&row.work);
        let volume = match &row.work {
            Work::Hydrate(task) => tx.get::<LayerRow>(&LayerId(task.layer))?.map(|it| it.volume),
            _ if lane == Lane::Policy => None,
            _ => row.sources.first().copied(),
        };
        let volume = volume.map(|id| tx.get::<VolumeRow>(&id)).transpose()?.flatten();
        let tenant = match (&row.work, &volume) {
            (Work::Restore(task), _) => task.tenant.clone(),
            (Work::Verify(task), _) => task.tenant.clone(),
            (_, Some(volume)) => tenants::of(tx, volume)?,
            (_, None) => None,
        };
        let kind = row.work.kind();
        let repository = row.repository.clone();
        let is_restore = kind == TaskKind::Restore;
        let share = Share { lane: lane as usize, repository, is_restore, tenant };
        let can_wait = lane == Lane::Hydrate && volume.is_none_or(|it| it.attached.is_none());
        Ok(Self { share, kind, can_wait })
    }

    /// The tenant whose limit on slots applies to these tasks. Snapshot tasks are exempt because
    /// they are short, and hydrations because most running ones have given up their slots.
    fn charged_tenant(&self) -> Option<&str> {
        let counts = !self.share.repository.is_empty() && self.kind != TaskKind::Hydrate;
        self.share.tenant.as_deref().filter(|_| counts)
    }
}

/// The running tasks of the kinds that a worker asks for.
#[derive(Default)]
struct Load<'a> {
    tasks: HashSet<ServiceTaskId>,
    /// By lane and repository.
    by_queue: HashMap<(usize, &'a str), usize>,
    by_share: BTreeMap<&'a Share, usize>,
    /// Those that have slots of this worker.
    tenants: HashSet<&'a str>,
}

impl Load<'_> {
    /// Whether a worker may take a task of this class. Its last two slots are reserved: a tenant
    /// gets one only if it has no task on this worker and at most one other tenant has.
    fn admits(&self, worker: &Worker, class: &Class) -> bool {
        let is_welcome = |tenant| self.tenants.len() < 2 && !self.tenants.contains(tenant);
        worker.kinds.contains(&class.kind.into())
            && worker.repositories.contains(&class.share.repository)
            && (!worker.is_nearly_full || class.charged_tenant().is_none_or(is_welcome))
    }
}

/// The order in which classes get a worker: the lowest rank goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    running_in_queue: usize,
    lanes_ahead: usize,
    can_wait: bool,
    running_in_share: usize,
    last_turn: u64,
    task: ServiceTaskId,
}

/// The open tasks of the repositories for which workers have asked.
#[derive(Default)]
pub(crate) struct Queues {
    /// For each stored queue, the last key that was read.
    read_to: HashMap<String, String>,
    /// The tasks of each class. A task that has ended stays here until a later search notices that.
    classes: BTreeMap<Class, BTreeSet<ServiceTaskId>>,
    /// The tasks that may have an owner.
    started: BTreeMap<ServiceTaskId, Class>,
    /// The hydrations that can wait, in the order of their next check.
    unattached: VecDeque<(ServiceTaskId, Class)>,
    rechecked: Option<Instant>,
    /// The lane that goes first among those with equally many running tasks.
    next_lane: usize,
    /// How many tasks have been chosen, and that count at each share's last one.
    turns: u64,
    last_turns: BTreeMap<Share, u64>,
}

impl Queues {
    /// Reads some new tasks of the worker's repositories. Returns whether there may be more.
    pub(super) fn read_new(&mut self, tx: &Tx<'_>, worker: &Worker) -> Step<bool> {
        for queue in worker.repositories.iter().flat_map(|name| Lane::ALL.map(|l| l.queue(name))) {
            let new = tx.scan::<QueuedTaskRow>(&queue, self.read_to.get(&queue), STEP)?;
            let is_full = new.len() == STEP;
            for (key, QueuedTaskRow(task)) in new {
                let row: ServiceTaskRow = tx.expect(&task)?;
                let class = Class::of(tx, &row)?;
                if row.owner != 0 {
                    self.started.insert(task, class.clone());
                }
                self.insert(task, class);
                self.read_to.insert(queue.clone(), key);
            }
            if is_full {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The next task for a worker, and its fence.
    pub(super) fn choose(
        &mut self,
        tx: &Tx<'_>,
        leases: &Leases,
        worker: &Worker,
    ) -> Step<Option<(ServiceTaskId, u64)>> {
        self.recheck_unattached(tx)?;
        for (task, class) in self.started.clone() {
            self.forget_ended(tx, task, &class)?;
        }
        while let Some((task, class)) = self.best(worker, &self.load(tx, leases, worker)?) {
            if self.forget_ended(tx, task, &class)? {
                continue;
            }
            let row: ServiceTaskRow = tx.expect(&task)?;
            self.started.insert(task, class.clone());
            // Check the lease, because an earlier leader may have given the task to a worker.
            if leases.is_free(task, &row) {
                self.turns += 1;
                self.next_lane = class.share.lane + 1;
                self.last_turns.insert(class.share, self.turns);
                return Ok(Some((task, row.fence)));
            }
        }
        Ok(None)
    }

    fn load(&self, tx: &Tx<'_>, leases: &Leases, worker: &Worker) -> Step<Load<'_>> {
        let mut load = Load::default();
        let wanted = self.started.iter().filter(|(_, it)| worker.kinds.contains(&it.kind.into()));
        for (&task, class) in wanted {
            let row: ServiceTaskRow = tx.expect(&task)?;
            if leases.is_free(task, &row) {
                continue;
            }
            load.tasks.insert(task);
            *load.by_queue.entry((class.share.lane, &class.share.repository)).or_default() += 1;
            *load.by_share.entry(&class.share).or_default() += 1;
            if row.owner == worker.owner && leases.task_waits_for(task, &row).is_none() {
                load.tenants.extend(class.charged_tenant());
            }
        }
        Ok(load)
    }

    fn best(&self, worker: &Worker, load: &Load<'_>) -> Option<(ServiceTaskId, Class)> {
        let is_idle =
            |id: &ServiceTaskId| !load.tasks.contains(id) && !worker.running.contains(&id.0);
        let admitted = self.classes.iter().filter(|(class, _)| load.admits(worker, class));
        let ranked = admitted.filter_map(|(class, tasks)| {
            let share = &class.share;
            let queue = (share.lane, share.repository.as_str());
            let rank = Rank {
                running_in_queue: load.by_queue.get(&queue).copied().unwrap_or(0),
                lanes_ahead: (share.lane + Lane::ALL.len() - self.next_lane) % Lane::ALL.len(),
                can_wait: class.can_wait,
                running_in_share: load.by_share.get(share).copied().unwrap_or(0),
                last_turn: self.last_turns.get(share).copied().unwrap_or(0),
                task: tasks.iter().copied().find(is_idle)?,
            };
            Some((rank, class))
        });
        ranked.min().map(|(rank, class)| (rank.task, class.clone()))
    }

    fn recheck_unattached(&mut self, tx: &Tx<'_>) -> Step<()> {
        if self.rechecked.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL) {
            return Ok(());
        }
        self.rechecked = Some(clock::now());
        let count = STEP.min(self.unattached.len());
        for (task, old) in Vec::from_iter(self.unattached.drain(..count)) {
            if tx.has::<OpenServiceTaskRow>(&task)? && !self.started.contains_key(&task) {
                let new = Class::of(tx, &tx.expect(&task)?)?;
                self.remove(task, &old);
                self.insert(task, new);
            }
        }
        Ok(())
    }

    /// Forgets the tasks of a class from `first` up to the next open one. Returns whether `first`
    /// has ended.
    fn forget_ended(&mut self, tx: &Tx<'_>, first: ServiceTaskId, class: &Class) -> Step<bool> {
        let mut next = Some(first);
        while let Some(task) = next
            && !tx.has::<OpenServiceTaskRow>(&task)?
        {
            self.remove(task, class);
            next = self.classes.get(class).and_then(|tasks| tasks.range(task..).next().copied());
        }
        Ok(next != Some(first))
    }

    fn insert(&mut self, task: ServiceTaskId, class: Class) {
        if class.can_wait {
            self.unattached.push_back((task, class.clone()));
        }
        self.classes.entry(class).or_default().insert(task);
    }

    fn remove(&mut self, task: ServiceTaskId, class: &Class) {
        self.started.remove(&task);
        let Some(tasks) = self.classes.get_mut(class) else { return };
        tasks.remove(&task);
        if tasks.is_empty() {
            self.classes.remove(class);
        }
    }
}
