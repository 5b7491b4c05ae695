//! The source's side: offers syncs to a peer, and decides what that peer may read.
//!
//! Invariants: a peer can read only the points of the volumes that are currently mirrored to it,
//! and their templates. A peer can cause at most one snapshot of a group per second, and only a few
//! snapshots are kept for it. All volumes of an offer are offered at the same point.

use super::untrusted::{self, Holdings};
use super::views::{MirrorRows, MirrorViews};
use super::{command, now_ms};
use crate::call::convert;
use crate::call::error::Result;
use crate::core::Core;
use crate::memory::ops::{VolumeOpGuard, VolumeOps};
use crate::snapshots::calls::detached;
use crate::snapshots::groups::SnapshotGroups;
use ogee_common::id::{PeerId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_common::name::id_text;
use ogee_common::rng;
use ogee_mds_machine::Step;
use ogee_mds_machine::layers::tasks;
use ogee_mds_machine::mirrors;
use ogee_mds_machine::mirrors::clock::MirrorClockRow;
use ogee_mds_machine::mirrors::commands::MirrorCommand;
use ogee_mds_machine::mirrors::refusal::MirrorRefusal;
use ogee_mds_machine::mirrors::rows::{
    MirrorPoint, MirrorRole, MirrorRow, PointHealth, SecondarySettingsRow, TemplateRow,
};
use ogee_mds_machine::mirrors::selection::disk_of;
use ogee_mds_machine::mirrors::syncs::spare_suffix;
use ogee_mds_machine::mirrors::{eligibility, templates};
use ogee_mds_machine::snapshots::rows::{SnapshotRow, SnapshotState};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::rows::VolumeRow;
use ogee_mds_machine::volumes::{encryption, info, options};
use ogee_proto::key::data_key_of;
use ogee_proto::mds;
use std::sync::Arc;
use std::time::Duration;

/// If the latest point is younger than this, it is offered again instead of taking a new one.
const FRESH_MS: u64 = 1000;
/// Replaces `FRESH_MS` for a point that the peer has not fetched yet, because the peer is probably
/// retrying or is first fetching a template.
const UNFETCHED_FRESH_MS: u64 = 60_000;
const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Which point to offer for a sync.
enum Choice {
    /// An existing point. It has all writes from before `unix_ms`, which was `age_ms` before the
    /// peer asked.
    Known {
        point: u64,
        unix_ms: u64,
        age_ms: u64,
    },
    /// The latest point, unless one of these checks finds that a volume has been written since.
    Compare(Vec<mds::MirrorCheck>),
    New,
}

/// Serves the peers' secondaries.
pub(crate) struct MirrorSources {
    pub(crate) core: Arc<Core>,
    pub(crate) ops: Arc<VolumeOps>,
    pub(crate) groups: Arc<SnapshotGroups>,
    pub(crate) mirror_views: Arc<MirrorViews>,
}

/// The newest point that the peer has too.
fn base_of<'r>(row: &'r MirrorRow, holdings: &Holdings) -> Option<&'r MirrorPoint> {
    let theirs = &holdings.get(&row.disk)?.points;
    row.points.iter().rfind(|point| theirs.contains(&point.id))
}

fn is_ready(tx: &Tx<'_>, point: &MirrorPoint) -> Step<bool> {
    let row: SnapshotRow = tx.get(&point.snapshot)?.ok_or(MirrorRefusal::Changed)?;
    Ok(row.state == SnapshotState::Ready)
}

fn choose(
    tx: &Tx<'_>,
    members: &MirrorRows,
    holdings: &Holdings,
    checked: &[mds::MirrorCheck],
    clock: &MirrorClockRow,
) -> Step<Choice> {
    let now = now_ms(clock);
    let as_taken = |point: &MirrorPoint| {
        let unix_ms = point.unix_ms.min(now);
        Choice::Known { point: point.id, unix_ms, age_ms: now - unix_ms }
    };
    let is_fetched = |row: &MirrorRow| {
        holdings.get(&row.disk).is_some_and(|held| held.current == row.current())
            && base_of(row, holdings).is_some_and(|base| base.id == row.current())
    };
    let is_good = |point: &&MirrorPoint| point.health == PointHealth::Good;
    for (_, row) in members {
        // Resume an interrupted sync only if all volumes that began it can continue. Otherwise the
        // group's secondaries would end up at different points in time.
        if let Some(point) = holdings.get(&row.disk).and_then(|held| row.point(held.incoming))
            && members.iter().all(|(_, other)| match other.point(point.id) {
                Some(own) => is_good(&own),
                None => holdings.get(&other.disk).is_none_or(|held| held.current == 0),
            })
        {
            return Ok(as_taken(point));
        }
    }
    let (demoted, primaries): (Vec<_>, Vec<_>) =
        members.iter().partition(|(_, row)| row.role == MirrorRole::Demoted);
    let unfetched = demoted.iter().find(|(_, row)| !is_fetched(row));
    if let Some((_, row)) = unfetched.or(demoted.first().filter(|_| primaries.is_empty())) {
        return Ok(Choice::Known { point: row.current(), unix_ms: now, age_ms: 0 });
    }
    let latest: Vec<_> = primaries.iter().filter_map(|(_, row)| row.points.last()).collect();
    let Some(first) = latest.first() else { return Ok(Choice::New) };
    if latest.len() < primaries.len() || latest.iter().any(|p| p.id != first.id || !is_good(p)) {
        return Ok(Choice::New);
    }
    let are_fetched = primaries.iter().all(|(_, row)| is_fetched(row));
    let is_new = !are_fetched && !first.is_shared;
    let mut is_fresh = first.unix_ms > clock.unknown_until_ms
        && now.abs_diff(first.unix_ms) < if is_new { UNFETCHED_FRESH_MS } else { FRESH_MS };
    for point in &latest {
        is_fresh |= !is_ready(tx, point)?;
    }
    if is_fresh {
        return Ok(as_taken(first));
    }
    if !are_fetched || checked.iter().any(|check| check.differs) {
        return Ok(Choice::New);
    }
    let mut checks = vec![];
    for ((id, _), point) in primaries.iter().zip(&latest) {
        checks.push(mds::MirrorCheck {
            volume: id.0,
            base: id_text(point.snapshot.0),
            data_key: data_key_of(encryption::key_of(tx, *id)?.as_ref()),
            unix_ms: checked.first().map_or(now, |check| check.unix_ms),
            ..Default::default()
        });
    }
    Ok(match checked {
        [] => Choice::Compare(checks),
        [one, ..] if checks.iter().all(|check| checked.contains(check)) => {
            Choice::Known { point: first.id, unix_ms: one.unix_ms, age_ms: 0 }
        }
        _ => Choice::New,
    })
}

fn describe(
    tx: &Tx<'_>,
    id: VolumeId,
    point: u64,
    holdings: &Holdings,
) -> Step<mds::OfferedVolume> {
    let row = mirrors::of(tx, id)?;
    let snapshot = row.point(point).ok_or(MirrorRefusal::Changed)?.snapshot;
    let volume: VolumeRow = tx.expect(&id)?;
    if volume.is_deleted() || row.is_secondary() {
        return Err(MirrorRefusal::Changed.into());
    }
    let shown = info::volume(tx, id, &volume)?;
    let options = options::of(tx, id)?;
    // On a failback, remove the folder and the suffix that this site added to the volume's name.
    let folder = tx.get::<SecondarySettingsRow>(&row.peer)?.unwrap_or_default().folder + "/";
    let path = shown.path.strip_prefix(&folder).filter(|_| row.is_from_peer).unwrap_or(&shown.path);
    let path = path.strip_suffix(&spare_suffix(id)).unwrap_or(path);
    let base = base_of(&row, holdings);
    let mut offered = vec![];
    for template in if base.is_none() { templates::of(tx, snapshot)? } else { vec![] } {
        let known: TemplateRow = tx.get(&(template, row.peer))?.ok_or(MirrorRefusal::Changed)?;
        let taken: SnapshotRow = tx.expect(&template)?;
        let home = tx.get::<MirrorRow>(&taken.volume)?.filter(|home| home.peer == row.peer);
        offered.push(mds::OfferedTemplate {
            id: known.id.to_string(),
            disk: home.map_or(disk_of(tx, taken.volume)?, |home| home.disk).to_string(),
            name: if taken.hidden { String::new() } else { taken.name },
            size_bytes: taken.size_bytes,
            snapshot: template.0,
        });
    }
    Ok(mds::OfferedVolume {
        disk: row.disk.to_string(),
        path: path.to_owned(),
        tenant: shown.tenant.unwrap_or_default(),
        pool: shown.pool_name,
        size_bytes: tx.expect::<SnapshotRow>(&snapshot)?.size_bytes,
        sector_bytes: options.sector_bytes,
        labels: volume.labels,
        owner: volume.owner.map(Into::into),
        hosts: shown.hosts,
        limits: Some(options.limits.into()),
        key: options.key,
        policy: row.terms.policy.clone(),
        interval_seconds: row.terms.interval_seconds,
        together: row.terms.together,
        flatten_clones: row.terms.flatten_clones,
        selected_by: row.terms.selected_by.as_ref().map(|filter| filter.encoded().into()),
        generation: row.generation,
        snapshot: snapshot.0,
        base: base.map_or(0, |base| base.id),
        base_snapshot: base.map_or(0, |base| base.snapshot.0),
        went_back: base.is_some_and(|base| base.health != PointHealth::Good),
        templates: offered,
    })
}

/// The mirror of a volume, if the peer is currently allowed to read that volume.
fn exposed(tx: &Tx<'_>, peer: PeerId, id: VolumeId) -> Step<Option<MirrorRow>> {
    let is_named = tx.get::<VolumeRow>(&id)?.is_some_and(|volume| !volume.is_deleted());
    Ok(tx.get::<MirrorRow>(&id)?.filter(|row| is_named && row.peer == peer && !row.is_secondary()))
}

/// The id of a mirrored disk's snapshot for a point. The caller must still check with [`readable`]
/// that the peer may read it.
fn snapshot_at(tx: &Tx<'_>, peer: PeerId, disk: &str, point: u64) -> Step<u64> {
    let disk = disk.parse().map_err(|_| MirrorRefusal::NotOffered)?;
    let (_, row) = mirrors::by_disk(tx, peer, disk)?.ok_or(MirrorRefusal::NotOffered)?;
    Ok(row.point(point).ok_or(MirrorRefusal::NotOffered)?.snapshot.0)
}

/// Returns a snapshot if the peer may read it, and fails with `NotOffered` otherwise. A damaged
/// point is accepted as a base, because the copy engine then ignores the base.
fn readable(tx: &Tx<'_>, peer: PeerId, id: u64, is_base: bool) -> Step<mds::Snapshot> {
    let id = VolumeSnapshotId(id);
    let row: SnapshotRow = tx.get(&id)?.ok_or(MirrorRefusal::NotOffered)?;
    let is_point = exposed(tx, peer, row.volume)?.is_some_and(|mirror| {
        let takes_any = is_base || mirror.role == MirrorRole::Demoted;
        mirror
            .points
            .iter()
            .any(|p| p.snapshot == id && (takes_any || p.health == PointHealth::Good))
    });
    let clone = tx.get::<TemplateRow>(&(id, peer))?.and_then(|template| template.offered_for);
    let clone = clone.map(|clone| exposed(tx, peer, clone)).transpose()?.flatten();
    let is_template = clone.is_some_and(|clone| !clone.terms.flatten_clones)
        && eligibility::may_travel(tx, id, peer)?;
    if !is_point && !is_template {
        return Err(MirrorRefusal::NotOffered.into());
    }
    // Refer to the snapshot by id, because another snapshot may take its name.
    Ok(mds::Snapshot { name: id_text(id.0), ..convert::snapshot(info::snapshot(tx, id, &row)?) })
}

impl MirrorSources {
    pub(crate) async fn exchange_mirror_catalogs(
        &self,
        r: mds::ExchangeMirrorCatalogsRequest,
    ) -> Result<mds::MirrorCatalog> {
        let peer = self.mirror_views.paired(r.peer).await?;
        let theirs = Arc::new(untrusted::catalog(r.catalog.unwrap_or_default())?);
        self.mirror_views.with_link(peer, |link| link.hear(theirs));
        self.mirror_views.catalog(peer).await
    }

    pub(crate) async fn open_mirror_read(
        &self,
        r: mds::OpenMirrorReadRequest,
    ) -> Result<mds::MirrorSource> {
        let peer = self.mirror_views.paired(r.peer).await?;
        self.core.read(|tx| {
            let read = match r.read {
                Some(read) => read,
                None => {
                    mds::MirrorRead { snapshot: snapshot_at(tx, peer, &r.disk, r.point)?, base: 0 }
                }
            };
            let snapshot = readable(tx, peer, read.snapshot, false)?;
            Ok(mds::MirrorSource {
                data_key: data_key_of(encryption::key_of(tx, VolumeId(snapshot.volume))?.as_ref()),
                snapshot: Some(snapshot),
                base: (read.base != 0).then(|| readable(tx, peer, read.base, true)).transpose()?,
            })
        })
    }

    pub(crate) async fn offer_mirror_sync(
        self: &Arc<Self>,
        r: mds::OfferMirrorSyncRequest,
    ) -> Result<mds::OfferMirrorSyncReply> {
        let peer = self.mirror_views.paired(r.peer).await?;
        let request = r.request.unwrap_or_default();
        let holdings = untrusted::holdings(&request)?;
        // Lock the volumes in the order of their ids, so that two groups cannot deadlock.
        let mut turns = vec![];
        for (id, _) in self.members(peer, request.group)? {
            turns.push(self.ops.wait(id).await);
        }
        let members = self.members(peer, request.group)?;
        if !members.iter().map(|(id, _)| *id).eq(turns.iter().map(VolumeOpGuard::volume)) {
            return Err(MirrorRefusal::Changed.into());
        }
        self.acknowledge(&members, &holdings).await?;
        let clock = self.mirror_views.clock()?;
        let choice = self.core.read(|tx| choose(tx, &members, &holdings, &r.checked, &clock))?;
        let mut offer = match choice {
            Choice::Compare(checks) => {
                return Ok(mds::OfferMirrorSyncReply { offer: None, checks });
            }
            Choice::Known { point, unix_ms, age_ms } => {
                drop(turns);
                mds::MirrorOffer { point, unix_ms, age_ms, volumes: vec![] }
            }
            Choice::New => {
                let mut roles = members.iter().map(|(_, row)| row.role);
                turns.retain(|_| roles.next() == Some(MirrorRole::Primary));
                let this = self.clone();
                detached(async move { this.take_point(&turns).await }).await?
            }
        };
        let members = self.members(peer, request.group)?;
        offer.volumes = self.offered(&members, offer.point, &holdings).await?;
        Ok(mds::OfferMirrorSyncReply { offer: Some(offer), checks: vec![] })
    }

    fn members(&self, peer: PeerId, group: u64) -> Result<MirrorRows> {
        let mut members = self.core.read(|tx| mirrors::members(tx, peer, group))?;
        members.retain(|(_, row)| !row.is_secondary());
        match members.len() {
            0 => Err(MirrorRefusal::NotOffered.into()),
            1..=SNAPSHOT_GROUP_VOLUMES_MAX => Ok(members),
            _ => Err(MirrorRefusal::GroupTooLarge.into()),
        }
    }

    /// Records which points the peer has received, so that older points can be deleted.
    async fn acknowledge(&self, members: &MirrorRows, holdings: &Holdings) -> Result<()> {
        let news = |(id, row): &(VolumeId, MirrorRow)| {
            base_of(row, holdings).filter(|base| !base.is_shared).map(|base| (*id, base.id))
        };
        let points: Vec<_> = members.iter().filter_map(news).collect();
        if !points.is_empty() {
            self.core.propose(command(MirrorCommand::Acknowledge { points })).await?;
        }
        Ok(())
    }

    /// Takes hidden snapshots of the locked volumes, and records them as a new point. If this fails
    /// halfway, the leader deletes the hidden snapshots once the locks are released.
    async fn take_point(&self, turns: &[VolumeOpGuard]) -> Result<mds::MirrorOffer> {
        self.core.read(|tx| {
            let behind = tasks::behind_with_merges(tx)?;
            let Some(turn) = turns.iter().find(|turn| behind.contains(&turn.volume())) else {
                return Ok(());
            };
            let why = "the source's disks are still freeing its earlier syncs";
            Err(MirrorRefusal::blocked(&id_text(turn.volume().0), why).into())
        })?;
        let point = rng::nonzero_u64();
        let unix_ms = now_ms(&self.mirror_views.clock()?);
        let snapshots = self.groups.take_hidden(turns).await?;
        self.core.propose(command(MirrorCommand::AddPoint { point, unix_ms, snapshots })).await?;
        Ok(mds::MirrorOffer { point, unix_ms, age_ms: 0, volumes: vec![] })
    }

    async fn offered(
        &self,
        members: &MirrorRows,
        point: u64,
        holdings: &Holdings,
    ) -> Result<Vec<mds::OfferedVolume>> {
        let mut volumes = vec![];
        for (id, row) in members {
            let Some(own) = row.point(point) else { continue };
            let ready = |tx: &Tx<'_>| Ok(is_ready(tx, own)?.then_some(()));
            self.core.wait_for_tasks("sealing the copysets", READY_TIMEOUT, ready).await?;
            let snapshot = own.snapshot;
            if base_of(row, holdings).is_none()
                && !self.core.read(|tx| templates::of(tx, snapshot))?.is_empty()
            {
                self.core.propose(command(MirrorCommand::OfferTemplates { snapshot })).await?;
            }
            volumes.push(self.core.read(|tx| describe(tx, *id, point, holdings))?);
        }
        if volumes.is_empty() { Err(MirrorRefusal::Changed.into()) } else { Ok(volumes) }
    }
}
