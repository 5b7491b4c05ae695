//! [`Experiment`]: measurements on one cluster, which is new in each turn.

use crate::generator::Settings;
use crate::row::Run;
use crate::system::{Group, Point};
use crate::test_cluster::TestCluster;
use anyhow::Result;

type StartFn = Box<dyn Fn(&mut TestCluster, &Settings) -> Result<()>>;
type RunFn = fn(&mut TestCluster, &Settings, &Point, u64) -> Result<Run>;

/// [`Group`] explains the fields.
pub(super) struct Experiment {
    what: &'static str,
    points: Vec<Point>,
    turns: u32,
    start: StartFn,
    run: RunFn,
    cluster: TestCluster,
}

impl Experiment {
    pub(super) fn new(
        what: &'static str,
        points: Vec<Point>,
        start: impl Fn(&mut TestCluster, &Settings) -> Result<()> + 'static,
        run: RunFn,
    ) -> Self {
        Self {
            what,
            points,
            turns: u32::MAX,
            start: Box::new(start),
            run,
            cluster: TestCluster::default(),
        }
    }

    /// Takes part in the first repetition only.
    pub(super) fn once(self) -> Self {
        Self { turns: 1, ..self }
    }
}

impl Group for Experiment {
    fn what(&self) -> &'static str {
        self.what
    }

    fn points(&self) -> Vec<Point> {
        self.points.clone()
    }

    fn turns(&self) -> u32 {
        self.turns
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        (self.start)(&mut self.cluster, settings)
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        (self.run)(&mut self.cluster, settings, point, seed)
    }

    fn stop(&mut self) -> Result<()> {
        self.cluster.end()
    }
}
