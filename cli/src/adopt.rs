//! `ogee volume adopt`: gives restored volumes the disk ids of their originals.
//!
//! Invariant: the command never chooses between two copies of one disk. It checks all volumes
//! before it changes the first, and can be repeated.

use crate::output::{counted, table};
use crate::{Context, Result};
use clap::{ArgGroup, Args};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_client::MdsClient;
use ogee_common::name::{VolumePath, is_staging, parse_id};
use ogee_common::owner::DiskId;
use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("which").args(["volumes", "all"]).required(true))]
pub(crate) struct AdoptArgs {
    /// Restored volumes
    #[arg(value_name = "VOLUME", value_parser = VolumePath::parse)]
    volumes: Vec<VolumePath>,
    /// All volumes that were restored from another cluster. If --from-cluster names this cluster:
    /// all that replace a deleted volume of it
    #[arg(long)]
    all: bool,
    /// Take the ids that the volumes had in this cluster, not the ones that they had last
    #[arg(long = "from-cluster", value_name = "CLUSTER", value_parser = cluster)]
    from: Option<u64>,
    /// Only check and show what would change
    #[arg(long)]
    dry_run: bool,
}

fn cluster(text: &str) -> std::result::Result<u64, &'static str> {
    let number = text.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    number.ok_or("expected the 16 digits with which its disk ids begin")
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Adoption {
    volume: String,
    id: u64,
    disk_id: DiskId,
}

impl Adoption {
    /// The adoption for a volume. `None` unless the volume was restored, and restored from the
    /// cluster `from` if that is given.
    fn of(volume: &m::Volume, from: Option<u64>) -> Option<Self> {
        let origin = volume.origin.as_ref()?.parsed()?;
        let last = volume.adopted_disk.parse().unwrap_or(origin.known_as);
        let mut known = std::iter::once(last).chain(origin.disks());
        let disk_id = known.find(|disk| from.is_none_or(|cluster| disk.cluster == cluster))?;
        Some(Self { volume: volume.path.clone(), id: volume.id, disk_id })
    }

    /// The adoption that `--all` would make for a volume. A copy within the same cluster may have
    /// long been in use under its own id, so it is included only if `from` names that cluster.
    fn waiting(volume: &m::Volume, from: Option<u64>) -> Option<Self> {
        let is_own = volume.origin.as_ref()?.parsed()?.disk.cluster == volume.cluster;
        let waits = volume.adopted_disk.is_empty() && is_own == (from == Some(volume.cluster));
        // Skip mirrored volumes, which get their disk id when they are promoted.
        let is_mirrored = volume.mirror_role() != m::MirrorRole::Unspecified;
        Self::of(volume, from.filter(|_| !is_own)).filter(|_| waits && !is_mirrored)
    }

    async fn ask(&self, mds: &MdsClient, dry_run: bool) -> Result<()> {
        let request = m::AdoptDiskRequest { volume: self.id, disk: self.disk_id.into(), dry_run };
        mds.adopt_disk(request).await.map(drop).context(format!("adopt {}", self.volume))
    }
}

pub(crate) async fn run(context: &Context, args: &AdoptArgs) -> Result<()> {
    let mds = context.mds()?;
    let plan = if args.all {
        plan_all(&all_volumes(&mds).await?, args.from)
    } else {
        plan_named(&mds, args).await?
    };
    refuse_rivals(&plan)?;
    for adoption in &plan {
        adoption.ask(&mds, true).await?;
    }
    if !args.dry_run {
        for adoption in &plan {
            adoption.ask(&mds, false).await?;
        }
    }
    context.out.result(&plan, |plan| text(plan, args.dry_run))
}

fn text(plan: &[Adoption], dry_run: bool) -> String {
    if plan.is_empty() {
        return "no volume waits for its old disk id".to_owned();
    }
    let rows = table(plan).column("VOLUME", |it| &it.volume).column("DISK ID", |it| it.disk_id);
    let verb = if dry_run { "would adopt" } else { "adopted" };
    format!("{rows}{verb} {}", counted(plan.len(), "disk id"))
}

/// All volumes, including deleted ones, whose path is their id.
pub(crate) async fn all_volumes(mds: &MdsClient) -> Result<Vec<m::Volume>> {
    let mut volumes = vec![];
    let mut next = Some(0);
    while let Some(after) = next {
        let page = mds.list_all_volumes(m::ListAllVolumesRequest { after }).await;
        let page = page.context("list volumes")?;
        volumes.extend(page.volumes);
        next = page.next_after;
    }
    Ok(volumes)
}

/// Plans the adoptions of `--all`. It leaves out ids that live volumes already have; if a volume in
/// the trash has one, the MDS refuses the adoption. A deleted volume adopts an id only for the sake
/// of its snapshots, and only if it is the sole copy.
fn plan_all(volumes: &[m::Volume], from: Option<u64>) -> Vec<Adoption> {
    let complete = volumes.iter().filter(|volume| !is_staging(&volume.path));
    let (live, deleted): (Vec<_>, Vec<_>) = complete.partition(|it| parse_id(&it.path).is_none());
    let mut taken: BTreeSet<DiskId> = live.iter().map(|volume| volume.disk()).collect();
    let waiting = |volume| Adoption::waiting(volume, from);
    let mut plan: Vec<_> = live.into_iter().filter_map(waiting).collect();
    plan.retain(|it| !taken.contains(&it.disk_id));
    taken.extend(plan.iter().map(|it| it.disk_id));
    taken.extend(deleted.iter().map(|volume| volume.disk()));
    let templates = deleted.into_iter().filter(|volume| volume.snapshots > 0);
    plan.extend(templates.filter_map(waiting).filter(|it| !taken.contains(&it.disk_id)));
    plan
}

async fn plan_named(mds: &MdsClient, args: &AdoptArgs) -> Result<Vec<Adoption>> {
    let mut plan = vec![];
    for path in &args.volumes {
        if is_staging(path.as_str()) {
            return Err(fail::conflict(format!("{path} is incomplete; let its restore finish")));
        }
        let source = if args.from.is_some() { " in that cluster" } else { "" };
        let text = format!("{path} has no origin{source}; see: ogee volume show {path}");
        let adoption = Adoption::of(&stat(mds, path).await?, args.from);
        plan.push(adoption.ok_or_else(|| fail::usage(text))?);
    }
    Ok(plan)
}

fn refuse_rivals(plan: &[Adoption]) -> Result<()> {
    let mut by_disk = BTreeMap::new();
    for one in plan {
        if let Some(other) = by_disk.insert(one.disk_id, one).filter(|other| other.id != one.id) {
            return Err(fail::conflict(format!(
                "{} and {} were both restored from disk {}; first name the one that gets this id: \
                 ogee volume adopt VOLUME",
                other.volume, one.volume, one.disk_id
            )));
        }
    }
    Ok(())
}
