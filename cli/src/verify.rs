//! `ogee volume verify`: verifies and compares all replicas of one volume, as a scrub does for a
//! whole disk.
//!
//! The MDS leader keeps the order only in memory until the chunkservers with replicas accept it. If
//! a leader change loses the order, the waiting command resubmits it.

use crate::Result;
use crate::connect::{Context, Mds};
use crate::scrub::{BEGIN_LIMIT, ScrubView, disk_names, judge, show, show_progress};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup;
use ogee_cli_support::work::{Poller, across_outage};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use std::collections::BTreeMap;

pub(crate) const HELP: &str = "Examples:\n  ogee volume verify vm1\n  ogee volume verify vm1@before-upgrade --json\n  \
        ogee volume verify vm1 --cancel\n  ogee volume verify golden@v1 --sha256\n\n\
        The volume can stay in use. Its snapshots are verified too, and damaged data is repaired\n\
        from another replica. If you interrupt this command, the verification continues. Each\n\
        chunkserver verifies one volume at a time, at scrub_mib_per_second, and queues further\n\
        requests.\n\
        Exit code: 1 if damage could not be repaired, replicas differ, or a replica could not be\n\
        read or compared.";

#[derive(Debug, Clone, Args)]
pub(crate) struct VerifyArgs {
    /// What to verify, together with the parents that it was cloned from
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    /// Stop a running verification
    #[arg(long)]
    cancel: bool,
    /// Read the content as a guest does and print its SHA-256, instead of comparing the replicas
    #[arg(long, conflicts_with = "cancel")]
    sha256: bool,
    /// With --sha256: compute a tree hash over 1 MiB parts, as in S3 Glacier. This is faster for
    /// sparse volumes
    #[arg(long, requires = "sha256")]
    tree: bool,
}

pub(crate) async fn run(context: &Context, args: VerifyArgs) -> Result<()> {
    let VerifyArgs { source, cancel, sha256, tree } = args;
    if sha256 {
        return crate::checksum::run(context, source, tree).await;
    }
    let mds = context.mds()?;
    let ordered = order(&mds, &source, cancel).await?;
    if cancel {
        return context.out.result(&ordered.chunkservers, |ids| {
            format!("{} chunkservers stop verifying", ids.len())
        });
    }
    let views = watch(context, &mds, &source, ordered).await?;
    check_nothing_lost(&mds, &source).await?;
    if views.is_empty() {
        return context.out.result(&views, |_| {
            "nothing was ever written to it: there is nothing to verify".to_owned()
        });
    }
    show(context, &mds, &views).await?;
    let absent = Vec::from_iter(views.iter().filter(|v| v.state != "done").map(|v| v.chunkserver));
    if !absent.is_empty() {
        let names = disk_names(&mds, &absent).await;
        let what = format!("verify: the replicas of {names} were not verified");
        return Err(fail::failure(what).with_advice("see: ogee disk ls"));
    }
    judge("verify", &views)
}

/// Fails if the volume has ranges without any replica. Those appear in no chunkserver's report.
async fn check_nothing_lost(mds: &Mds, of: &VolumeRef) -> Result<()> {
    let problems = mds.cluster_status().await.context("get the cluster's status")?.problems;
    let Some(loss) = problems.iter().find(|problem| problem.kind() == m::ProblemKind::DataLost)
    else {
        return Ok(());
    };
    let volume = lookup::stat(mds, &of.path).await?;
    if loss.volumes.contains(&volume.id) {
        let what = format!("verify: parts of {} are lost", of.path);
        return Err(fail::failure(what).with_advice("see: ogee backup restore --help"));
    }
    Ok(())
}

async fn order(mds: &Mds, of: &VolumeRef, cancel: bool) -> Result<m::OrderScrubReply> {
    let volume = of.path.to_string();
    let snapshot = of.snapshot.clone().unwrap_or_default();
    let request = m::OrderScrubRequest { volume, snapshot, cancel, ..Default::default() };
    let mut has_told = false;
    let mut poller = Poller::default();
    loop {
        let reply = mds.order_scrub(request.clone()).await.context("request a verification")?;
        if !reply.busy {
            return Ok(reply);
        }
        if !std::mem::replace(&mut has_told, true) {
            eprintln!(
                "waiting for another verification; to stop it: ogee volume verify {of} --cancel"
            );
        }
        poller.pause().await;
    }
}

/// Shows progress until no chunkserver is verifying.
async fn watch(
    context: &Context,
    mds: &Mds,
    source: &VolumeRef,
    mut ordered: m::OrderScrubReply,
) -> Result<Vec<ScrubView>> {
    let mut begun = clock::now();
    let mut progress = None;
    // Remember the results, because a chunkserver that has finished may begin another verification
    // and then report only that one.
    let mut ended: BTreeMap<(u64, u32), m::Scrub> = BTreeMap::new();
    let mut poller = Poller::default();
    loop {
        let ask = || async { mds.list_scrubs().await.context("list verifications") };
        let mut own = across_outage(ask).await?.scrubs;
        own.retain(|s| ordered.chunkservers.contains(&s.chunkserver));
        for scrub in &mut own {
            let key = (ordered.order, scrub.chunkserver);
            if let Some(result) = ended.get(&key) {
                *scrub = *result;
            } else if scrub.verify.is_some_and(|r| r.order == ordered.order && !r.running) {
                ended.insert(key, *scrub);
            }
        }
        let obeyed = |s: &m::Scrub| s.verify.map_or(0, |r| r.order);
        let is_cancelled = |r: m::ScrubReport| {
            r.order > ordered.order && !r.running && r.finished_unix_ms < r.started_unix_ms
        };
        if own.iter().filter_map(|s| s.verify).any(is_cancelled) {
            return Err(fail::conflict("verify: somebody has cancelled the verification"));
        }
        let is_late = begun.elapsed() >= BEGIN_LIMIT;
        let is_lost =
            |s: &m::Scrub| s.verify.is_some() && s.verify_ordered.max(obeyed(s)) < ordered.order;
        let is_missed = |s: &m::Scrub| obeyed(s) > ordered.order;
        if own.iter().any(|s| (is_lost(s) && !is_late) || is_missed(s)) {
            ordered = order(mds, source, false).await?;
            begun = clock::now();
            poller.pause().await;
            continue;
        }
        let waits = own.iter().any(|s| obeyed(s) < ordered.order);
        let view = |s: m::Scrub| {
            let ordered = if obeyed(&s) < ordered.order { ordered.order } else { 0 };
            ScrubView::from(m::Scrub { report: s.verify, ordered, ..s })
        };
        let views: Vec<ScrubView> = own.into_iter().map(view).collect();
        if !views.iter().any(ScrubView::is_under_way) && (!waits || is_late) {
            return Ok(views);
        }
        if !waits {
            begun = clock::now();
            show_progress(context, &mut progress, "verify", &views);
        }
        poller.pause().await;
    }
}
