//! `ogee volume bench`: connects [`ogee_bench`] to the command line's cluster and output.

use crate::{Context, Result};
use ogee_bench::{BenchContext, Process, Report};
use ogee_client::Cluster;
use ogee_dev::{DaemonSpec, DevCluster, Role};
use std::time::Duration;

impl BenchContext for Context {
    fn cluster(&self, io_timeout: Duration) -> Result<Cluster> {
        self.benchmark_cluster(io_timeout)
    }

    fn daemons(&self) -> Result<Vec<Process>> {
        let Some(dir) = self.dev_cluster() else { return Ok(vec![]) };
        let running = |d: DaemonSpec| {
            ogee_dev::find(&d).map(|found| Process {
                name: d.name,
                pid: found.pid,
                metrics: d.metrics,
            })
        };
        let all = DevCluster::open(&dir)?.daemons().into_iter();
        Ok(all.filter(|d| d.role != Role::Snapclone).filter_map(running).collect())
    }

    fn is_quiet(&self) -> bool {
        self.out.json
    }

    fn print(&self, report: &Report) -> Result<()> {
        self.out.result(report, Report::text)
    }
}
