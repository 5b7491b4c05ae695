//! `ogee cluster metrics`: one switch for the metrics of all servers.

use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::fail::ErrorContext;
use ogee_proto::mds::SetMetricsRequest;
use serde_json::json;

pub(super) const EXAMPLES: &str = "\
Example:
  ogee cluster metrics on

Each daemon serves its metrics on its own port number plus 200, without TLS or a password. The
metrics include volume names. A `metrics` setting in a daemon's configuration file overrides
this command.";

#[derive(Debug, Clone, Args)]
pub(crate) struct MetricsArgs {
    /// Whether to serve metrics; needs no restart, and also applies to hosts and disks added later
    #[arg(value_parser = ["on", "off"])]
    state: String,
}

pub(super) async fn run(context: &Context, MetricsArgs { state }: MetricsArgs) -> Result<()> {
    let on = state == "on";
    let done = context.mds()?.set_metrics(SetMetricsRequest { on }).await;
    let urls = done.context(format!("switch the metrics {state}"))?.urls;
    context.out.result(&json!({"on": on, "targets": urls}), |_| match on {
        true => format!("metrics are on; Prometheus finds all daemons at:\n{}", urls.join("\n")),
        false => "metrics are off, except where a daemon's file has a line `metrics`".to_owned(),
    })
}
