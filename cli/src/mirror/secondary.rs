//! The options of `ogee peer set` that say what this site does with the volumes of a peer.

use crate::confirm::Confirm;
use crate::output::{or_dash, table};
use crate::policy::{KeepChange, keep_text};
use crate::{Result, names};
use clap::Args;
use ogee_cli_support::fail;
use ogee_common::size::{ByteLen, parse_rate};
use ogee_sdk::{Client, SecondaryChanges, SecondarySettings};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Volumes that come from the peer")]
pub(crate) struct SecondaryArgs {
    /// Syncs to keep as snapshots: last=N,hourly=N,...; other rules stay, and 0 removes one
    #[arg(long, value_name = "RULES", value_parser = KeepChange::parse)]
    keep: Option<KeepChange>,
    /// The time zone in which the periods of --keep begin, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Bytes per second on the link, such as 20M; 0 means no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    bandwidth: Option<u64>,
    /// The pool for new secondary volumes; '' selects the pool with the same name as at the source,
    /// or the only pool
    #[arg(long)]
    pool: Option<String>,
    /// Put the volumes below this folder; with '', they keep their paths
    #[arg(long, value_parser = names::folder)]
    folder: Option<String>,
    /// Pause mirroring from this peer until --resume
    #[arg(long, conflicts_with = "resume")]
    pause: bool,
    /// Resume mirroring from this peer. At the site that created the token, this also starts
    /// accepting the peer's volumes
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl SecondaryArgs {
    pub(super) const fn is_empty(&self) -> bool {
        let Self { keep, time_zone, bandwidth, pool, folder, pause, resume, confirm: _ } = self;
        keep.is_none()
            && time_zone.is_none()
            && bandwidth.is_none()
            && pool.is_none()
            && folder.is_none()
            && !*pause
            && !*resume
    }

    pub(super) async fn apply(self, client: &Client, peer: &str) -> Result<()> {
        let old = settings_of(client, peer).await?;
        let Self { keep, time_zone, bandwidth, pool, folder, pause, resume, confirm } = self;
        let keep = keep.map(|change| change.applied_to(old.keep));
        let paused = (pause || resume).then_some(pause);
        let changes = &SecondaryChanges { folder, pool, keep, time_zone, bandwidth, paused };
        let change = |yes| async move { Ok(client.set_secondary(peer, changes, yes).await?) };
        confirm.ask_if_needed(change).await.map(drop)
    }
}

pub(super) async fn settings_of(client: &Client, peer: &str) -> Result<SecondarySettings> {
    let found = client.secondary_settings().await?.into_iter().find(|it| it.peer == peer);
    found.ok_or_else(|| fail::not_found(format!("there is no peer {peer:?}; see: ogee peer ls")))
}

pub(super) fn listing(all: &[SecondarySettings]) -> String {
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
