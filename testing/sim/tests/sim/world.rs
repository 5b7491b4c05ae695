//! One simulated world: the hosts that a seed asks for, its time, its faults, and the judgement at
//! the end.
//!
//! Clients and the administrator are those of the torture (`testing/torture/src`), with the same
//! checker. Invariant: everything that happens follows from the seed.

use crate::disasters::{CLONE, DisasterScript, Profile};
use crate::entropy;
use crate::faults::{Faults, slow_flushes};
use crate::hosts::{Hosts, address, folder};
use crate::invariants::Invariants;
use crate::net::{Host, Net, addr};
use crate::operator::{self, OperatorArgs, Task, TaskBoard};
use crate::partial;
use crate::race_clients::{self, ActorArgs};
use crate::races::{RaceKind, RaceStep, Races, Script};
use anyhow::{Context, Result, bail, ensure};
use ogee_chunkserver::ChunkserverConfig;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds::{MdsConfig, PeerConfig};
use ogee_torture::admin::{self, AdminArgs};
use ogee_torture::check_files;
use ogee_torture::client::{self, ClientArgs};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Volumes: a chunk and a bit.
const VOLUME_BYTES: u64 = (16 << 20) + (256 << 10);
/// Steps that a cluster may take to come up, and to become whole and be read at the end.
const STEPS_MAX: u64 = 240_000;

/// What a world showed.
#[derive(Debug, Default)]
pub(crate) struct RunSummary {
    /// Hash of everything that was delivered, applied and recorded.
    pub(crate) trace: u64,
    /// Operations checked.
    pub(crate) operations: usize,
    /// Snapshots checked.
    pub(crate) snapshots: usize,
    /// Faults by kind.
    pub(crate) faults: BTreeMap<&'static str, u32>,
    /// Simulated milliseconds.
    pub(crate) steps: u64,
}

/// Which hosts there are.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// MDS nodes.
    pub(crate) mds: Vec<Host>,
    /// Chunkservers.
    pub(crate) chunkservers: Vec<Host>,
    /// Clients.
    pub(crate) clients: Vec<Host>,
    /// The administrator.
    pub(crate) admin: Host,
    /// What this world has more of than others.
    pub(crate) race_kind: RaceKind,
    /// Reader and writer of its scripted races, if it has any.
    pub(crate) actors: Option<[Host; 2]>,
    /// Operator and guest of a world with disasters.
    pub(crate) operator_and_guest: Option<[Host; 2]>,
    /// Copysets.
    pub(crate) copysets: u32,
}

/// What the hosts share with the driver.
#[derive(Debug)]
struct SharedState {
    root: PathBuf,
    plan: Plan,
    seed: u64,
    histories: Mutex<Vec<PathBuf>>,
    numbers: AtomicU32,
    clients_stop: Arc<AtomicBool>,
    admin_stop: Arc<AtomicBool>,
    admin_done: AtomicBool,
    script: Arc<Script>,
    tasks: Arc<TaskBoard>,
}

impl SharedState {
    fn history(&self) -> (u32, String) {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let path = self.root.join(format!("history-{number}"));
        self.histories.lock().unwrap_or_else(PoisonError::into_inner).push(path.clone());
        (number, path.display().to_string())
    }

    fn mds(&self) -> Vec<String> {
        self.plan.mds.iter().map(|h| address(*h)).collect()
    }
}

fn plan(rng: &mut StdRng) -> Plan {
    let mds = if rng.random_bool(0.4) { 1 } else { 3 };
    let chunkservers = if rng.random_bool(0.7) { 3 } else { 4 };
    let race_kind = RaceKind::draw(rng);
    Plan {
        mds: (1..=mds).collect(),
        chunkservers: (11..11 + chunkservers).collect(),
        clients: (21..=23).collect(),
        admin: 31,
        race_kind,
        actors: (race_kind != RaceKind::Plain).then_some([41, 42]),
        operator_and_guest: None,
        copysets: 3,
    }
}

/// With disasters there are chunkservers to move to, and three MDS nodes, of which one can be
/// spared.
fn plan_of(profile: Profile, rng: &mut StdRng) -> Plan {
    let plan = plan(rng);
    if profile == Profile::Faults {
        return plan;
    }
    if profile == Profile::Partial {
        return Plan {
            mds: (1..=3).collect(),
            chunkservers: (11..=13).collect(),
            clients: vec![],
            race_kind: RaceKind::Plain,
            actors: None,
            copysets: 2,
            ..plan
        };
    }
    Plan {
        mds: (1..=3).collect(),
        chunkservers: (11..=if profile == Profile::Failover { 13 } else { 16 }).collect(),
        race_kind: RaceKind::Plain,
        actors: None,
        operator_and_guest: Some([51, 52]),
        copysets: if profile == Profile::Disasters { 2 } else { 1 },
        ..plan
    }
}

/// The configuration of one of the MDS `nodes`, which has `begun` so often before.
pub(crate) fn mds_config(root: &Path, nodes: &[Host], host: Host, begun: u32) -> MdsConfig {
    let peers =
        nodes.iter().map(|h| PeerConfig { id: u32::from(*h), addr: addr(*h).into() }).collect();
    MdsConfig {
        node: u32::from(host),
        cluster: "sim".to_owned(),
        data_dir: folder(root, host),
        listen: addr(host).into(),
        bootstrap: begun == 0,
        nodes_file: None,
        metrics: None,
        rebuild_after_seconds: 600,
        takeover_seconds: 60,
        trash_hours: 0,
        copysets_per_chunkserver_max: 50,
        tls: None,
        peers,
    }
}

async fn run_mds(shared: Arc<SharedState>, host: Host, begun: u32) -> Result<()> {
    let config = mds_config(&shared.root, &shared.plan.mds, host, begun);
    Ok(ogee_mds::run(config, std::future::pending()).await?)
}

pub(crate) fn chunkserver_config(root: &Path, mds: &[Host], host: Host) -> ChunkserverConfig {
    // A clone's configuration is a copy too, but for its address.
    let name = if host > CLONE + 10 { host - CLONE } else { host };
    ChunkserverConfig {
        data_dir: folder(root, host),
        listen: addr(host).into(),
        mds: mds.iter().map(|h| addr(*h).into()).collect(),
        pool: "default".to_owned(),
        zone: format!("zone-{name}"),
        host: format!("host-{name}"),
        capacity_bytes: Some(1 << 40),
        reserve_bytes: Some(1 << 20),
        metadata_cache_mib: 8,
        metrics: None,
        large_write_kib: 0,
        rebuild_mib_per_second: 0,
        scrub_interval_hours: 0,
        compare_interval_hours: 0,
        scrub_mib_per_second: 0,
        flatten_mib_per_second: 0,
        require_data_dir: false,
        tls: None,
    }
}

async fn run_chunkserver(shared: Arc<SharedState>, host: Host) -> Result<()> {
    let config = chunkserver_config(&shared.root, &shared.plan.mds, host);
    Ok(ogee_chunkserver::run(config, std::future::pending()).await?)
}

async fn run_client(shared: Arc<SharedState>, host: Host, begun: u32) -> Result<()> {
    let (number, file) = shared.history();
    let volume = admin::VOLUMES[usize::from(host == shared.plan.clients[2])].to_owned();
    let seed = shared.seed ^ (u64::from(host) << 32) ^ u64::from(begun);
    // Disasters take long, and what they hurt shows with few requests too.
    let workers = if shared.plan.operator_and_guest.is_some() { 2 } else { client::WORKERS };
    client::run(
        ClientArgs { number, mds: shared.mds(), volume, seed, file, workers },
        shared.clients_stop.clone(),
    )
    .await
}

async fn run_actor(shared: Arc<SharedState>, host: Host) -> Result<()> {
    let (number, file) = shared.history();
    let args = ActorArgs {
        number,
        mds: shared.mds(),
        seed: shared.seed ^ (u64::from(host) << 32),
        file: file.into(),
        script: shared.script.clone(),
    };
    let is_reader = shared.plan.actors.is_some_and(|[reader, _]| reader == host);
    if is_reader { race_clients::reader(args).await } else { race_clients::writer(args).await }
}

async fn run_operator_and_guest(
    shared: Arc<SharedState>,
    host: Host,
    tasks: Arc<TaskBoard>,
) -> Result<()> {
    let is_operator = shared.plan.operator_and_guest.is_some_and(|[operator, _]| operator == host);
    // The operator records nothing.
    let (number, file) = if is_operator { Default::default() } else { shared.history() };
    let seed = shared.seed ^ (u64::from(host) << 32);
    let chunkservers = u32::try_from(shared.plan.chunkservers.len())?;
    let args =
        OperatorArgs { number, mds: shared.mds(), seed, file: file.into(), chunkservers, tasks };
    // Partial failures last long, and show with few requests.
    let pause_ms = if shared.plan.clients.is_empty() { 300 } else { 20 };
    let grows = host == partial::GROWING_GUEST;
    if is_operator {
        operator::operator(args).await
    } else {
        operator::guest(args, pause_ms, grows).await
    }
}

async fn run_admin(shared: Arc<SharedState>) -> Result<()> {
    let (number, file) = shared.history();
    let args = AdminArgs {
        number,
        mds: shared.mds(),
        seed: shared.seed,
        file,
        chunkservers: u32::try_from(shared.plan.chunkservers.len())?,
        size_bytes: VOLUME_BYTES,
        copysets: shared.plan.copysets,
        speaks: false,
    };
    admin::run(args, shared.admin_stop.clone()).await?;
    shared.admin_done.store(true, Ordering::Relaxed);
    Ok(())
}

/// The driver of one world.
pub(crate) struct World {
    pub(crate) hosts: Hosts,
    shared: Arc<SharedState>,
    pub(crate) invariants: Invariants,
    began: u64,
}

impl World {
    /// A millisecond passes.
    ///
    /// # Errors
    /// A violation.
    pub(crate) fn step(&mut self) -> Result<()> {
        self.hosts.step()?;
        for event in sim::take_events() {
            self.hosts.net.note(crate::invariants::parts(&event));
            self.invariants.record(event)?;
        }
        Ok(())
    }

    /// Which hosts there are.
    pub(crate) fn plan(&self) -> Plan {
        self.shared.plan.clone()
    }

    /// Where operator and guest are told what to do.
    pub(crate) fn tasks(&self) -> &TaskBoard {
        &self.shared.tasks
    }

    /// Makes room for the clone of a chunkserver, which is not started.
    pub(crate) fn add_clone(&mut self, host: Host) {
        let shared = self.shared.clone();
        self.hosts.add_stopped(
            host,
            1.0,
            Box::new(move |_| Box::pin(run_chunkserver(shared.clone(), host))),
        );
    }

    fn steps(&self) -> u64 {
        (self.hosts.now - self.began) / crate::hosts::STEP_NS
    }

    fn start(&mut self, rng: &mut StdRng) -> Result<()> {
        let plan = self.shared.plan.clone();
        let clock_rate = |rng: &mut StdRng| {
            if rng.random_bool(0.5) { 1.0 } else { rng.random_range(0.98..1.02) }
        };
        for host in plan.mds {
            let shared = self.shared.clone();
            self.hosts.add(
                host,
                clock_rate(rng),
                Box::new(move |begun| Box::pin(run_mds(shared.clone(), host, begun))),
            )?;
        }
        for host in plan.chunkservers {
            let shared = self.shared.clone();
            self.hosts.add(
                host,
                clock_rate(rng),
                Box::new(move |_| Box::pin(run_chunkserver(shared.clone(), host))),
            )?;
        }
        let shared = self.shared.clone();
        self.hosts.add(plan.admin, 1.0, Box::new(move |_| Box::pin(run_admin(shared.clone()))))
    }

    fn start_clients(&mut self) -> Result<()> {
        for host in self.shared.plan.clients.clone() {
            let shared = self.shared.clone();
            self.hosts.add(
                host,
                1.0,
                Box::new(move |begun| Box::pin(run_client(shared.clone(), host, begun))),
            )?;
        }
        Ok(())
    }

    /// Starts the actors, if there are any, and waits until they are ready.
    fn start_actors(&mut self) -> Result<()> {
        let Some(actors) = self.shared.plan.actors else { return Ok(()) };
        for host in actors {
            let shared = self.shared.clone();
            self.hosts.add(
                host,
                1.0,
                Box::new(move |_| Box::pin(run_actor(shared.clone(), host))),
            )?;
        }
        self.until("prepare the races", |w| {
            !matches!(w.shared.script.race_step(), RaceStep::Begin | RaceStep::Made)
        })
    }

    /// Starts operator and guest, if there are any.
    fn start_operator_and_guest(&mut self) -> Result<()> {
        for host in self.shared.plan.operator_and_guest.into_iter().flatten() {
            let shared = self.shared.clone();
            self.hosts.add(
                host,
                1.0,
                Box::new(move |_| {
                    Box::pin(run_operator_and_guest(shared.clone(), host, shared.tasks.clone()))
                }),
            )?;
        }
        Ok(())
    }

    /// Lets time pass until something is true.
    pub(crate) fn until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) -> Result<()> {
        let limit = self.steps() + STEPS_MAX;
        while !done(self) {
            ensure!(
                self.steps() < limit,
                "{what}: not within {} simulated seconds",
                STEPS_MAX / 1000
            );
            self.step()?;
        }
        Ok(())
    }
}

fn volumes_exist(root: &Path) -> bool {
    let text = std::fs::read_to_string(root.join("history-1")).unwrap_or_default();
    text.lines().count() >= admin::VOLUMES.len()
}

/// Some time with faults by chance and scripted races.
fn faults_and_races(
    world: &mut World,
    plan: &Plan,
    faults: &mut Faults,
    rng: &mut StdRng,
) -> Result<()> {
    slow_flushes(&mut world.hosts, plan)?;
    let end = world.steps() + rng.random_range(8_000..16_000);
    let mut races =
        Races::new(world.shared.script.clone(), world.hosts.now / crate::hosts::STEP_NS, rng);
    while world.steps() < end {
        races.step(&mut world.hosts, plan, faults, rng)?;
        faults.step(&mut world.hosts, plan, rng)?;
        world.step()?;
    }
    races.end(&world.hosts);
    Ok(())
}

/// Replaces the administrator with two guests and an observer, and runs their script.
fn partial_failures(
    seed: u64,
    world: &mut World,
    faults: &mut Faults,
    rng: &mut StdRng,
) -> Result<()> {
    world.shared.admin_stop.store(true, Ordering::Relaxed);
    world.until("end the administrator", |w| w.shared.admin_done.load(Ordering::Relaxed))?;
    let boards: [Arc<TaskBoard>; 2] = Default::default();
    for (host, tasks) in partial::GUESTS.into_iter().zip(boards.clone()) {
        let shared = world.shared.clone();
        world.hosts.add(
            host,
            1.0,
            Box::new(move |_| {
                Box::pin(run_operator_and_guest(shared.clone(), host, tasks.clone()))
            }),
        )?;
    }
    let mds = world.shared.mds();
    let seen = Arc::<partial::Observations>::default();
    let shared = seen.clone();
    world.hosts.add(
        partial::OBSERVER,
        1.0,
        Box::new(move |_| Box::pin(partial::observer(mds.clone(), shared.clone()))),
    )?;
    partial::run(seed, world, faults, rng, seen, boards)
}

/// Runs the world of a seed to its end, on this thread, which must be a fresh one.
///
/// # Errors
/// A violation.
pub(crate) fn run(
    seed: u64,
    profile: Profile,
    bug: Option<InjectedBug>,
    root: &Path,
    faults: &mut Faults,
) -> Result<RunSummary> {
    entropy::seed(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    if let Some(bug) = bug {
        sim::inject(bug);
    }
    if profile == Profile::Healing {
        return crate::healing::run(root, faults, rng);
    }
    if profile == Profile::Ownership {
        return crate::ownership::run(root, faults, rng);
    }
    if profile == Profile::Copying {
        return crate::copying::run(root, faults, seed, rng);
    }
    if profile == Profile::PoolMoves {
        return crate::pool_moves::run(root, faults, rng);
    }
    if profile == Profile::Nvme {
        return crate::nvme::run(root, faults, rng);
    }
    if profile == Profile::TwoHosts {
        return crate::two_hosts::run(root, seed, faults, rng);
    }
    if profile == Profile::Mirror {
        return crate::mirror::run(root, faults, rng);
    }
    if profile == Profile::Lazy {
        return crate::lazy::run(root, faults, rng);
    }
    if let Profile::Overload(scenario) = profile {
        return crate::overload::run(root, scenario, seed, rng);
    }
    let plan = plan_of(profile, &mut rng);
    let shared = Arc::new(SharedState {
        root: root.to_owned(),
        plan: plan.clone(),
        seed,
        histories: Mutex::default(),
        numbers: AtomicU32::new(1),
        clients_stop: Arc::default(),
        admin_stop: Arc::default(),
        admin_done: AtomicBool::new(false),
        script: Arc::new(Script::new(plan.race_kind)),
        tasks: Arc::default(),
    });
    let hosts = Hosts::new(Net::new(rng.random()).with_local_clients(), root.to_owned());
    sim::set_ns(hosts.now);
    let began = hosts.now;
    let mut world = World { hosts, shared, invariants: Invariants::default(), began };
    world.start(&mut rng)?;
    let root = root.to_owned();
    world.until("make the cluster", |w| w.steps() % 50 == 0 && volumes_exist(&root))?;
    world.start_actors()?;
    world.start_operator_and_guest()?;
    world.start_clients()?;
    if profile == Profile::Faults {
        faults_and_races(&mut world, &plan, faults, &mut rng)?;
    } else if profile == Profile::Partial {
        partial_failures(seed, &mut world, faults, &mut rng)?;
    } else {
        DisasterScript { world: &mut world, faults, rng: &mut rng }.run(profile)?;
    }
    faults.heal(&mut world.hosts, &plan)?;
    world.shared.tasks.ask(Task::End);
    world.shared.clients_stop.store(true, Ordering::Relaxed);
    let clients: Vec<Host> = plan
        .clients
        .iter()
        .copied()
        .chain(plan.actors.into_iter().chain(plan.operator_and_guest).flatten())
        .collect();
    world.until("end the clients", |w| clients.iter().all(|c| !w.hosts.is_up(*c)))?;
    world.shared.admin_stop.store(true, Ordering::Relaxed);
    world.until("read everything", |w| w.shared.admin_done.load(Ordering::Relaxed))?;
    let steps = world.steps();
    let histories = world.shared.histories.lock().unwrap_or_else(PoisonError::into_inner).clone();
    for host in plan.mds.iter().chain(&plan.chunkservers) {
        world.hosts.kill(*host)?;
    }
    let checked = crate::invariants::history::explained(|| check_files(&histories))?;
    for path in &histories {
        let text = std::fs::read(path).context("read a history")?;
        world.hosts.net.note([
            u64::from(ogee_common::checksum::crc32c(&text)),
            text.len() as u64,
            0,
            0,
        ]);
    }
    if checked.operations < 20 {
        bail!("only {} operations: the load did not get going", checked.operations);
    }
    let faults = std::mem::take(&mut faults.counts);
    Ok(RunSummary {
        trace: world.hosts.net.trace(),
        operations: checked.operations,
        snapshots: checked.snapshots,
        faults,
        steps,
    })
}
