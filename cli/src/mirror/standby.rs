//! `ogee mirror standby`: what this site does with the volumes of a peer.

use crate::confirm::Confirm;
use crate::output::{or_dash, table};
use crate::policy::{KeepChange, keep_text};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail;
use ogee_common::size::{ByteLen, parse_rate};
use ogee_sdk::{StandbyChanges, StandbySettings};

#[derive(Debug, Clone, Args)]
pub(crate) struct StandbyArgs {
    /// The peer that the volumes come from
    #[arg(value_parser = names::plain)]
    peer: Option<String>,
    /// Rounds to keep as snapshots: last=N,hourly=N,...; other rules stay, and 0 removes one
    #[arg(long, value_name = "RULES", value_parser = KeepChange::parse, requires = "peer")]
    keep: Option<KeepChange>,
    /// The time zone in which the periods of --keep begin, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "peer")]
    time_zone: Option<String>,
    /// Bytes per second on the link, such as 20M; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate, requires = "peer")]
    bandwidth: Option<u64>,
    /// The pool of new volumes; with '', the one of the same name, or the only one
    #[arg(long, requires = "peer")]
    pool: Option<String>,
    /// Put the volumes below this folder; with '', they keep their paths
    #[arg(long, value_parser = names::folder, requires = "peer")]
    folder: Option<String>,
    /// Pull nothing until --resume
    #[arg(long, requires = "peer", conflicts_with = "resume")]
    pause: bool,
    /// Pull again; at the site that made the token, begin to take the peer's volumes
    #[arg(long, requires = "peer")]
    resume: bool,
    #[command(flatten)]
    confirm: Confirm,
}

pub(super) async fn run(context: &Context, args: StandbyArgs) -> Result<()> {
    let client = context.client()?;
    let StandbyArgs { peer, keep, time_zone, bandwidth, pool, folder, pause, resume, confirm } =
        args;
    let Some(peer) = peer else {
        return context.out.result(&client.standby_settings().await?, |all| listing(all));
    };
    let missing = format!("there is no peer {peer:?}; see: ogee mirror peer ls");
    let old = client.standby_settings().await?.into_iter().find(|it| it.peer == peer);
    let old = old.ok_or_else(|| fail::not_found(missing))?;
    let keep = keep.map(|change| change.applied_to(old.keep));
    let paused = (pause || resume).then_some(pause);
    let changes = StandbyChanges { folder, pool, keep, time_zone, bandwidth, paused };
    let settings = if changes == StandbyChanges::default() {
        old
    } else {
        let (client, peer, changes) = (&client, &peer, &changes);
        let change = |yes| async move { Ok(client.set_standby(peer, changes, yes).await?) };
        confirm.ask_if_needed(change).await?
    };
    context.out.result(&settings, |settings| listing(std::slice::from_ref(settings)))
}

fn listing(all: &[StandbySettings]) -> String {
    let dashed = |text: &str| or_dash(Some(text).filter(|text| !text.is_empty()));
    table(all)
        .column("PEER", |it| &it.peer)
        .column("KEEP", |it| dashed(&keep_text(it.keep)))
        .column("TIME ZONE", |it| &it.time_zone)
        .column("BANDWIDTH", |it| {
            or_dash((it.bandwidth > 0).then(|| format!("{}/s", ByteLen(it.bandwidth))))
        })
        .column("POOL", |it| dashed(&it.pool))
        .column("FOLDER", |it| dashed(&it.folder))
        .column("PAUSED", |it| if it.paused { "yes" } else { "no" })
        .to_string()
}
