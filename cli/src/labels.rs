//! `--label`, `ogee volume label` and `ogee snapshot label`.

use crate::output::{joined, or_dash};
use crate::policy::coverage::Coverage;
use crate::{Context, Result, names};
use clap::Args;
use ogee_common::name::VolumeRef;
use ogee_sdk::Labels;

#[derive(Debug, Clone, Args)]
pub(crate) struct LabelArgs {
    /// The volume or snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    what: VolumeRef,
    /// Labels to set; without any, it shows them
    #[arg(value_name = "KEY=VALUE", value_parser = names::label)]
    set: Vec<(String, String)>,
    /// A label to remove
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
}

pub(crate) async fn run(context: &Context, args: LabelArgs) -> Result<()> {
    let client = context.client()?;
    let what = args.what.to_string();
    if !args.set.is_empty() || !args.remove.is_empty() {
        let is_volume = args.what.snapshot.is_none();
        let coverage = if is_volume { Coverage::of(context, &what).await } else { None };
        client.set_labels(&what, &Labels::from_iter(args.set), &args.remove).await?;
        Coverage::warn_of_losses(coverage, context).await;
    }
    let labels = match args.what.snapshot {
        Some(_) => client.snapshot(&what).await?.labels,
        None => client.volume(&what).await?.labels,
    };
    context.out.result(&labels, |labels| format!("labels of {what}: {}", describe(labels)))
}

pub(crate) fn describe(labels: &Labels) -> String {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    or_dash((!labels.is_empty()).then(|| joined(pairs, ", ")))
}
