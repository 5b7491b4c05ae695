//! A random operator: types all volume commands in random order at a real cluster while clients use
//! the volumes and daemons die, and compares every page with a model after each step.
//!
//! | file | what |
//! | --- | --- |
//! | `model` | what there should be: volumes, snapshots, backups, page by page |
//! | `client` | a client that has a volume attached and writes all the while |
//! | `steps` | what an operator types, and what must come of it |
//!
//! Invariants: everything random follows from the seed; a refused command changed nothing, and no
//! client noticed it; a command whose answer was lost did all it should or nothing. What a guest
//! has under way when a snapshot is taken is the business of [`crate::torture`]: here it writes a
//! page apart, which is not compared.

mod client;
mod model;
mod steps;

use self::client::Client;
use self::model::Model;
use crate::cluster::Cluster;
use anyhow::{Context, Result, bail, ensure};
use ogee_client::{Cluster as Sdk, ClusterConfig};
use ogee_common::clock;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Chunkservers and MDS nodes: one of each may be dead.
const CHUNKSERVERS: u32 = 4;
const MDS: u32 = 3;
/// Steps that are told when something is wrong.
const TOLD: usize = 25;
/// An IO that takes longer counts as lost.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// A fault that the operator makes himself, to see whether he finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plant {
    /// Somebody writes a wrong sector.
    WrongSector,
    /// Volumes are taken from their clients before it is known whether the command is refused.
    TakeFirst,
}

/// What is to be done.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// What everything random follows from.
    pub seed: u64,
    /// Commands.
    pub steps: u32,
    /// What is to be found.
    pub plant: Option<Plant>,
}

/// How a run went.
#[derive(Debug, Default)]
pub struct Report {
    /// By command: how often it was done, and how often refused.
    pub commands: BTreeMap<&'static str, (u32, u32)>,
    /// Daemons killed.
    pub kills: u32,
    /// Pages compared.
    pub pages: u64,
}

struct Operator {
    cluster: Cluster,
    sdk: Sdk,
    rng: StdRng,
    plan: Plan,
    model: Model,
    /// By the model's number of the volume.
    clients: BTreeMap<u64, Client>,
    dead: Option<String>,
    said: Vec<String>,
    report: Report,
}

fn connect(cluster: &Cluster, description: &str) -> ClusterConfig {
    let (mds, description) = (cluster.mds(), description.to_owned());
    ClusterConfig { mds, description, io_timeout: Some(IO_TIMEOUT), ..ClusterConfig::default() }
}

/// Runs a plan against a cluster of its own.
///
/// # Errors
/// What was wrong, with the last steps.
pub async fn run(plan: Plan) -> Result<Report> {
    let cluster = Cluster::start(&format!("operator-{}", plan.seed), CHUNKSERVERS, MDS)?;
    let sdk = Sdk::connect(connect(&cluster, "comparison")).await?;
    let mut operator = Operator {
        cluster,
        sdk,
        rng: StdRng::seed_from_u64(plan.seed),
        plan,
        model: Model::default(),
        clients: BTreeMap::new(),
        dead: None,
        said: vec![],
        report: Report::default(),
    };
    let outcome = operator.work().await;
    // Also when nothing was wrong: to compare with a run in which something was.
    let history = crate::places::logs()?.join(format!("operator-{}.history", plan.seed));
    std::fs::write(&history, operator.said.join("\n"))?;
    let told = operator.said.len().saturating_sub(TOLD);
    outcome.with_context(|| {
        format!("seed {}, after:\n  {}", plan.seed, operator.said[told..].join("\n  "))
    })?;
    for client in std::mem::take(&mut operator.clients).into_values() {
        client.detach().await?;
    }
    let Operator { mut cluster, report, .. } = operator;
    cluster.revive()?;
    cluster.shut_down()?;
    Ok(report)
}

impl Operator {
    async fn work(&mut self) -> Result<()> {
        let began = clock::now();
        self.cluster.ok(&["backup", "init", "--repo", &self.repository()])?;
        for step in 1..=self.plan.steps {
            self.fate()?;
            self.step().await?;
            if self.plan.plant == Some(Plant::WrongSector) && step > self.plan.steps / 4 {
                self.plant_sector().await?;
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
        Ok(())
    }

    /// Kills a daemon now and then, and has the dead one started again some steps later.
    fn fate(&mut self) -> Result<()> {
        if self.dead.is_some() {
            if self.rng.random_range(0..4) == 0 {
                self.cluster.revive()?;
                self.said.push(format!("{} is back", self.dead.take().unwrap_or_default()));
            }
        } else if self.rng.random_range(0..12) == 0 {
            let names: Vec<String> =
                self.cluster.daemons().iter().map(|d| d.name.clone()).collect();
            let name = names[self.rng.random_range(0..names.len())].clone();
            self.cluster.kill(&name)?;
            self.said.push(format!("kill -9 {name}"));
            self.report.kills += 1;
            self.dead = Some(name);
        }
        Ok(())
    }

    /// Runs a command of the operator; whether it was done (`None`: nobody knows), and what it
    /// printed.
    fn ogee(&mut self, arguments: &[String]) -> Result<(Option<bool>, Value)> {
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let done = self.cluster.ogee(&words)?;
        let line = done.stderr.lines().last().unwrap_or_default();
        self.said.push(format!("ogee {}: {} {line}", arguments.join(" "), done.code));
        let done = match done.code {
            0 => (Some(true), serde_json::from_str(&done.stdout).context("an answer")?),
            // Usage, not found, conflict: refused.
            2..=4 => (Some(false), Value::Null),
            // Only with a daemon that is dead or has just come back.
            5 => (None, Value::Null),
            code => bail!("ogee {} ended with {code}: {}", arguments.join(" "), done.stderr),
        };
        Ok(done)
    }

    async fn plant_sector(&mut self) -> Result<()> {
        // Later, if nobody has attached a volume now.
        let Some((number, client)) = self.clients.iter().next() else { return Ok(()) };
        self.plan.plant = None;
        ensure!(self.model.volumes.contains_key(number), "a client of no volume");
        client.wrong_sector().await
    }

    /// Compares everything with the model. Every client must still have its volume.
    async fn compare(&mut self) -> Result<()> {
        for client in self.clients.values() {
            client.goes_on().await?;
        }
        self.report.pages += self.model.compare(&self.sdk, &self.clients).await?;
        Ok(())
    }
}
