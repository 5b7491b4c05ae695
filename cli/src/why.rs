//! `ogee volume why`: says in plain words where the time of a volume's IO goes.

use crate::output::table;
use crate::{Context, Result};
use clap::Args;
use ogee_cli_support::duration;
use ogee_cli_support::fail::ErrorContext;
use ogee_common::clock::Micros;
use ogee_common::name::VolumePath;
use ogee_common::size::ByteLen;
use ogee_proto::mds as m;
use ogee_reports::why::WhyView;

#[derive(Debug, Clone, Args)]
pub(crate) struct WhyArgs {
    /// A volume that is in use
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// How long to watch
    #[arg(long, default_value_t = 3, value_parser = duration::SECONDS.parser::<u32>(1..=5))]
    seconds: u32,
}

fn text(view: &WhyView) -> String {
    let mut text = format!("{}\n", view.answer.replacen(". ", ".\n", 1));
    if !view.causes.is_empty() {
        let table = table(&view.causes)
            .column("SHARE", |c| format!("{} %", c.percent))
            .column("PER IO", |c| Micros(c.micros))
            .column("WAITING FOR", |c| &c.text);
        let rate = ByteLen(view.bytes_per_second);
        let mean = Micros(view.mean_micros);
        text += &format!("\n{}: {} IOPS, {rate}/s, {mean} per IO\n{table}", view.volume, view.iops);
    }
    view.notes.iter().fold(text, |text, note| format!("{text}\n{note}"))
}

pub(crate) async fn run(context: &Context, args: WhyArgs) -> Result<()> {
    let request = m::SampleIoRequest { path: args.volume.to_string(), millis: 1000 * args.seconds };
    let sample = context.mds()?.sample_io(request).await;
    let sample = sample.context(format!("watch volume {}", args.volume))?;
    context.out.result(&WhyView::of(&sample), text)
}
