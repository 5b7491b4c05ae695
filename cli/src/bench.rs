//! `ogee bench`: connects [`ogee_bench`] to the command line's cluster and output.

use crate::connect::Context;
use crate::error::CliError;
use ogee_bench::{BenchContext, Process, Report};
use ogee_client::Cluster;
use std::time::Duration;

impl BenchContext for Context {
    fn cluster(&self, io_timeout: Duration) -> Result<Cluster, CliError> {
        self.cluster_as(None, Some(io_timeout))
    }

    fn daemons(&self) -> Result<Vec<Process>, CliError> {
        let Some(dir) = self.dev_cluster() else { return Ok(vec![]) };
        let all = crate::dev::processes(&dir)?.into_iter();
        Ok(all.map(|d| Process { name: d.name, pid: d.pid, metrics: d.metrics }).collect())
    }

    fn is_quiet(&self) -> bool {
        self.out.is_json()
    }

    fn print(&self, report: &Report) -> Result<(), CliError> {
        self.out.result(report, Report::text)
    }
}
