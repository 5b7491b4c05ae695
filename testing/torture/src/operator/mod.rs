//! A random operator: runs all volume commands in random order against a real cluster while clients
//! use the volumes and daemons die. After each step it compares every page with a model.
//!
//! | file | what |
//! | --- | --- |
//! | `model` | the expected volumes, snapshots and backups, page by page |
//! | `client` | a client that keeps a volume attached and writes continuously |
//! | `steps` | the commands and their expected results |
//! | `backups` | backups, their removal, and restores of every kind |
//! | `borders` | two pools and two tenants, and what must not cross between them |
//! | `moves` | moves between those pools |
//! | `mirrors` | a second site: syncs, rehearsals and failovers |
//! | `nvme` | exports, whose hosts are clients too |
//! | `pair` | the failovers of the pool with two replicas |
//!
//! Invariants: the seed determines all random choices. A refused command changes nothing and
//! disturbs no client. A command whose reply is lost takes full effect or none. Writes in flight
//! during a snapshot are tested by [`crate::run`]; here they go to a page that is not compared.

mod backups;
mod borders;
mod client;
mod mirrors;
mod model;
mod moves;
mod nvme;
mod pair;
mod steps;

use self::client::Client;
use self::model::Model;
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig};
use ogee_common::clock;
use ogee_test_support::wait::{WATCHDOG, Watchdog};
use ogee_testkit::cluster::Cluster;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Chunkservers and MDS nodes: one of each may be dead.
const CHUNKSERVERS: u32 = 4;
const MDS: u32 = 3;
/// Number of recent steps that an error includes.
const STEPS_IN_ERROR: usize = 25;
const LATE_RESTORES_MAX: usize = 100;
const POLL: Duration = Duration::from_millis(50);

/// A bug that is injected to check that the test detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// A client writes a sector that the model does not know about.
    WrongSector,
    /// A command takes the volume from its client even if it is then refused.
    TakeFirst,
}

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Seeds all random choices.
    pub seed: u64,
    /// Number of commands to run.
    pub steps: u32,
    /// The bug to inject, if any.
    pub bug: Option<InjectedBug>,
}

/// The statistics of a run.
#[derive(Debug, Default)]
pub struct Report {
    /// Per command, how often it succeeded and how often it was refused.
    pub commands: BTreeMap<&'static str, (u32, u32)>,
    /// Daemons killed.
    pub kills: u32,
    /// Disks killed in the pool of two replicas.
    pub pair_kills: u32,
    /// Pages compared.
    pub pages: u64,
    /// The names of all its NVMe exports.
    pub nqns: BTreeSet<String>,
}

struct Operator {
    cluster: Cluster,
    sdk: Sdk,
    rng: StdRng,
    plan: Plan,
    model: Model,
    /// Keyed by the model's volume id.
    clients: BTreeMap<u64, Client>,
    dead: Option<String>,
    /// While a volume moves, most commands choose it.
    moving: Option<u64>,
    pair: pair::DiskPair,
    /// The first step that needs it starts it.
    second_site: Option<mirrors::SecondSite>,
    history: Vec<String>,
    report: Report,
}

fn connect(cluster: &Cluster, description: &str) -> Result<ClusterConfig> {
    Ok(ClusterConfig {
        description: description.to_owned(),
        io_timeout: Some(WATCHDOG),
        backups: Some(Arc::new(backups::repositories(cluster)?)),
        ..cluster.client_config()?
    })
}

/// Runs a plan against a new cluster. An error includes the last steps.
pub async fn run(plan: Plan) -> Result<Report> {
    let name = format!("operator-{}", plan.seed);
    let mut cluster = Cluster::start(&name, CHUNKSERVERS, MDS)?;
    let pair = borders::set_up(&mut cluster)?;
    backups::set_up(&mut cluster)?;
    cluster.ok(&["key", "create", "main"])?;
    nvme::set_up(&mut cluster)?;
    let sdk = Sdk::connect(connect(&cluster, "comparison")?).await?;
    let mut operator = Operator {
        cluster,
        sdk,
        rng: StdRng::seed_from_u64(plan.seed),
        plan,
        model: Model::default(),
        clients: BTreeMap::new(),
        dead: None,
        moving: None,
        pair,
        second_site: None,
        history: vec![],
        report: Report::default(),
    };
    let outcome = operator.work().await;
    // Save the history on success too, for comparison with failed runs.
    let history = ogee_testkit::paths::logs()?.join(format!("operator-{}.history", plan.seed));
    std::fs::write(&history, operator.history.join("\n"))?;
    let first = operator.history.len().saturating_sub(STEPS_IN_ERROR);
    outcome.with_context(|| {
        format!("seed {}, after:\n  {}", plan.seed, operator.history[first..].join("\n  "))
    })?;
    for client in std::mem::take(&mut operator.clients).into_values() {
        client.detach().await?;
    }
    operator.revive_pair()?;
    operator.second_site.take().map_or(Ok(()), mirrors::SecondSite::shut_down)?;
    let Operator { mut cluster, report, .. } = operator;
    cluster.revive()?;
    cluster.shut_down()?;
    Ok(report)
}

impl Operator {
    async fn work(&mut self) -> Result<()> {
        let began = clock::now();
        for step in 1..=self.plan.steps {
            self.kill_or_restart()?;
            self.disturb_pair().await?;
            self.step().await?;
            if self.plan.bug == Some(InjectedBug::WrongSector) && step > self.plan.steps / 4 {
                self.inject_wrong_sector().await?;
            }
            self.compare().await?;
            if step.is_multiple_of(100) {
                println!(
                    "{step} steps in {:?}, {} pages compared, {} kills",
                    began.elapsed(),
                    self.report.pages,
                    self.report.kills
                );
            }
        }
        self.complete_mirror_exercises().await?;
        // A short run may have missed a kind. Most restores succeed.
        for _ in 0..LATE_RESTORES_MAX {
            if self.report.restores_of_each_kind() == 0 {
                self.restore().await?;
                self.compare().await?;
            }
        }
        Ok(())
    }

    /// Occasionally kills a daemon, and restarts it a few steps later.
    fn kill_or_restart(&mut self) -> Result<()> {
        if self.dead.is_some() {
            if self.rng.random_range(0..4) == 0 {
                self.cluster.revive()?;
                self.history.push(format!("{} is back", self.dead.take().unwrap_or_default()));
            }
        } else if self.rng.random_range(0..12) == 0 {
            let names: Vec<String> =
                self.cluster.daemons().iter().map(|d| d.name.clone()).collect();
            let name = names[self.rng.random_range(0..names.len())].clone();
            self.cluster.kill(&name)?;
            self.history.push(format!("kill -9 {name}"));
            self.report.kills += 1;
            self.dead = Some(name);
        }
        Ok(())
    }

    /// Runs a command. Returns whether it succeeded (`None` if unknown) and its output.
    fn ogee(&mut self, arguments: &[String]) -> Result<(Option<bool>, Value)> {
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let done = self.cluster.ogee(&words)?;
        let line = done.stderr.lines().last().unwrap_or_default();
        self.history.push(format!("ogee {}: {} {line}", arguments.join(" "), done.code));
        // A command or an option that does not exist must not pass for an expected refusal.
        let is_misspelt =
            line.contains("there is no command") || line.contains("unexpected argument");
        let done = match done.code {
            2 if is_misspelt => bail!("ogee {}: {line}", arguments.join(" ")),
            0 => (Some(true), serde_json::from_str(&done.stdout).context("an answer")?),
            // Usage, not found, conflict, over a quota, denied: refused.
            2..=4 | 6 | 10 => (Some(false), Value::Null),
            // Unavailable: expected only while a daemon is dead or has just restarted.
            5 => (None, Value::Null),
            code => bail!("ogee {} ended with {code}: {}", arguments.join(" "), done.stderr),
        };
        Ok(done)
    }

    /// Afterwards, a command whose reply was lost has taken effect or never will.
    ///
    /// Killing all MDS nodes ends the calls that are queued or running. The next leader commits or
    /// drops the rest of the log before it answers, and then finishes or drops unfinished
    /// snapshots.
    async fn settle(&mut self) -> Result<()> {
        self.history.push("all MDS nodes restart".to_owned());
        // Only a daemon that runs can be killed.
        self.cluster.revive()?;
        (1..=MDS).try_for_each(|node| self.cluster.kill(&format!("mds-{node}")))?;
        self.cluster.revive()?;
        let watchdog = Watchdog::new("the MDS to settle");
        while let Err(error) = model::check_snapshots_ready(&self.sdk).await {
            watchdog.check().context(error)?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    async fn inject_wrong_sector(&mut self) -> Result<()> {
        // If no volume is attached, try again after a later step.
        let Some((number, client)) = self.clients.iter().next() else { return Ok(()) };
        self.plan.bug = None;
        ensure!(self.model.volumes.contains_key(number), "a client of no volume");
        client.wrong_sector().await
    }

    /// Compares everything with the model. Every client must still have its volume.
    async fn compare(&mut self) -> Result<()> {
        self.check_exports().await?;
        for client in self.clients.values() {
            client.goes_on().await?;
        }
        self.report.pages += self.model.compare(&self.sdk, &self.clients).await?;
        self.check_borders().await
    }
}
