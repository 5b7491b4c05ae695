//! The secondary's side of a sync: prepare the heads, record progress, commit.
//!
//! Invariants:
//! - When a copy begins at offset 0, the head has exactly the content of its base.
//! - Any command that takes one volume out of a sync deletes the sync's row, so that a sync commits
//!   for all of its volumes or for none.
//! - The source, which may be hostile, cannot choose ids, replace other volumes or delete
//!   snapshots.

use crate::access::{peers, tenants};
use crate::layers::rows::{FilledRow, LayerRow};
use crate::layers::{filling, gc};
use crate::mirrors::eligibility::CARRIER_PREFIX;
use crate::mirrors::points::SYNC_PREFIX;
use crate::mirrors::refusal::MirrorRefusal;
use crate::mirrors::rows::{
    KeptSyncRow, MirrorPoint, MirrorRole, MirrorRow, OpenSyncRow, PointHealth, SecondaryHead,
    SecondarySettingsRow, SourceTemplate, SourceVolume, SyncHeader, TemplateRow,
};
use crate::mirrors::{clock, heads, points, roles, store, templates};
use crate::outcome::{BegunSync, CommonBase, SyncCopy};
use crate::row::Counter;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::rows::{PurgedVolumeRow, VolumeOptionsRow, VolumeRow};
use crate::volumes::{encryption, lifecycle, namespace, options, origins};
use crate::{Step, layers, mirrors, pool_moves, snapshots, unless_refused, volumes};
use ogee_common::id::{PoolId, VolumeId, VolumeSnapshotId};
use ogee_common::name::{Labels, VolumePath, id_text};
use ogee_common::owner::DiskId;
use ogee_proto::key::data_key_of;
use ogee_proto::mds::MirrorSyncStats;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const DAY_MS: u64 = 86_400_000;
/// How long to keep the last sync from before a possible data loss, because later syncs may contain
/// the damage.
const RETAINED_MS: u64 = 7 * DAY_MS;
/// A longer gap between two syncs is unusual, and may be a jump of the clock. This is twice the
/// longest sync interval that a policy allows.
const USUAL_GAP_MS_MAX: u64 = 2 * DAY_MS;
/// The name suffix of the snapshot that preserves the content of a demoted volume.
pub const DEMOTED_SUFFIX: &str = "-demoted";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSync {
    pub holder: u64,
    pub header: SyncHeader,
    pub volumes: Vec<SourceVolume>,
    /// Each volume's newest point at the time when the offer was requested. The sync is refused if
    /// a point has changed since, so that a delayed offer cannot restore older content.
    pub expected: BTreeMap<DiskId, u64>,
    /// The demoted volumes that may become secondaries.
    pub following: BTreeSet<VolumeId>,
    /// The groups that the worker is copying. This sync must not take over a template that one of
    /// them is receiving.
    pub running: BTreeSet<u64>,
}

pub(super) fn begin(tx: &mut Tx<'_>, sync: &NewSync, now_unix_ms: u64) -> Step<BegunSync> {
    let NewSync { holder, header, .. } = sync;
    peers::require_paired(tx, header.peer)?;
    sync.volumes.iter().try_for_each(|source| check(tx, sync, source))?;
    let mut bases = vec![];
    for source in &sync.volumes {
        let (base, missing) = base_for(tx, header, source)?;
        if let Some(template) = missing {
            return begin_template(tx, sync, source, template, base, now_unix_ms);
        }
        bases.push(base);
    }
    let mut open = OpenSyncRow { header: header.clone(), volumes: vec![], template: None };
    let mut copies = vec![];
    for (source, base) in sync.volumes.iter().zip(bases) {
        let id = match mirrors::by_disk(tx, header.peer, source.disk)? {
            Some((id, _)) => id,
            None => create(tx, header, source, base, now_unix_ms)?,
        };
        become_secondary(tx, id, header, source.base, now_unix_ms)?;
        let row = mirrors::of(tx, id)?;
        if source.base != header.point || row.current() != header.point || row.needs_full_copy {
            copies.push(prepare(tx, id, source, base, *holder, header.point)?);
        }
        source.templates.iter().try_for_each(|it| templates::reunite(tx, header.peer, it))?;
        open.volumes.push((id, source.clone()));
    }
    if copies.is_empty() {
        publish(tx, *holder, &open, MirrorSyncStats::default(), now_unix_ms)?;
        return Ok(BegunSync::Unchanged(open.volumes.iter().map(|(id, _)| *id).collect()));
    }
    tx.put(holder, &open);
    Ok(BegunSync::Copy { holder: *holder, copies, is_template: false })
}

/// Fails unless the peer may overwrite or create this volume.
fn check(tx: &Tx<'_>, sync: &NewSync, source: &SourceVolume) -> Step<()> {
    let blocked = |why: String| Err(MirrorRefusal::blocked(&source.path, why).into());
    namespace::check_size(0, source.size_bytes, source.options.sector_bytes)?;
    let Some((id, row)) = mirrors::by_disk(tx, sync.header.peer, source.disk)? else {
        let Some(DiskId { volume, .. }) = origins::native(tx, source.disk)? else { return Ok(()) };
        let is_alive = tx.has::<VolumeRow>(&volume)? && !tx.has::<PurgedVolumeRow>(&volume)?;
        if is_alive || volume.0 > tx.last_id(Counter::Volume)? {
            return blocked(format!(
                "its disk id is that of id:{} here, which is not mirrored with this peer; give \
                 that a mirror policy, or stop this mirror at the other site: ogee mirror stop \
                 disk:{}",
                volume.0, source.disk
            ));
        }
        return Ok(());
    };
    if tx.expect::<VolumeRow>(&id)?.is_deleted() {
        return blocked(format!(
            "it is in the trash here; restore it (see: ogee trash ls), or stop its mirror at the \
             other site: ogee mirror stop disk:{}",
            source.disk
        ));
    }
    let may_follow = match row.role {
        MirrorRole::Primary => false,
        MirrorRole::Demoted => sync.following.contains(&id),
        MirrorRole::Secondary => true,
    };
    if !may_follow || sync.expected.get(&source.disk).copied().unwrap_or(0) != row.current() {
        return Err(MirrorRefusal::Fenced.into());
    }
    if pool_moves::of(tx, id)?.is_some() {
        return blocked("it is being moved to another pool here".to_owned());
    }
    if !templates::is_like(tx, id, &source.options)? {
        return blocked(format!(
            "it has another key or sector size; to start over: ogee mirror stop --force id:{}",
            id.0
        ));
    }
    Ok(())
}

/// Returns the best base that exists at this site, and the template, if any, that must first be
/// received on top of that base.
fn base_for<'s>(
    tx: &Tx<'_>,
    header: &SyncHeader,
    source: &'s SourceVolume,
) -> Step<(Option<CommonBase>, Option<&'s SourceTemplate>)> {
    let known = mirrors::by_disk(tx, header.peer, source.disk)?;
    if source.base != 0 {
        return match known.as_ref().and_then(|(_, row)| row.point(source.base)) {
            Some(point) if points::is_fit_base(tx, point)? => {
                let base = CommonBase { local: point.snapshot, at_source: source.base_snapshot };
                Ok((Some(base), None))
            }
            _ => Err(MirrorRefusal::Fenced.into()),
        };
    }
    let mut missing = None;
    for template in &source.templates {
        let Some(local) = templates::find(tx, header.peer, template.id)? else {
            missing = Some(template);
            continue;
        };
        let snapshot: SnapshotRow = tx.expect(&local)?;
        let layer: LayerRow = tx.expect(&snapshot.layer)?;
        let volume = known.as_ref().map(|(id, _)| tx.expect::<VolumeRow>(id)).transpose()?;
        // Do not build on a local template that a salvage may have changed. The source offers it
        // under the same id, but the two copies may now differ.
        let fits = volume.is_none_or(|volume| volume.pool == layer.pool)
            && snapshot.seq >= layer.salvaged_at
            && layers::lost_copysets(tx, snapshot.layer, &layer)?.is_empty()
            && templates::is_like(tx, snapshot.volume, &source.options)?
            && volumes::backup_below(tx, snapshot.layer)?.is_none();
        return Ok((fits.then_some(CommonBase { local, at_source: template.snapshot }), missing));
    }
    Ok((None, missing))
}

fn begin_template(
    tx: &mut Tx<'_>,
    sync: &NewSync,
    clone: &SourceVolume,
    template: &SourceTemplate,
    base: Option<CommonBase>,
    now_unix_ms: u64,
) -> Step<BegunSync> {
    let NewSync { holder, header, .. } = sync;
    let source = SourceVolume {
        disk: template.id,
        size_bytes: template.size_bytes,
        snapshot: template.snapshot,
        ..clone.clone()
    };
    namespace::check_size(0, source.size_bytes, source.options.sector_bytes)?;
    if let Some((id, row)) = mirrors::by_disk(tx, header.peer, template.id)? {
        if row.group != header.group && sync.running.contains(&row.group) {
            return Ok(BegunSync::Waits);
        }
        let has_base = matches!(row.head,
            SecondaryHead::Receiving { base: own, .. } if own == base.map(|base| base.local));
        if !has_base || !templates::is_like(tx, id, &source.options)? {
            roles::discard(tx, id)?;
        }
    }
    let id = match mirrors::by_disk(tx, header.peer, template.id)? {
        Some((id, _)) => id,
        None => create(tx, header, &source, base, now_unix_ms)?,
    };
    let mut row = MirrorRow { group: header.group, ..mirrors::of(tx, id)? };
    row.received.offer_unix_ms = now_unix_ms;
    store::put(tx, id, &row)?;
    // A template never changes, so it needs no point of its own.
    let copies = vec![prepare(tx, id, &source, base, *holder, 0)?];
    let template = Some(template.clone());
    tx.put(holder, &OpenSyncRow { header: header.clone(), volumes: vec![(id, source)], template });
    Ok(BegunSync::Copy { holder: *holder, copies, is_template: true })
}

fn settings(tx: &Tx<'_>, header: &SyncHeader) -> Step<SecondarySettingsRow> {
    Ok(tx.get(&header.peer)?.unwrap_or_default())
}

fn pool_for(tx: &Tx<'_>, header: &SyncHeader, source: &SourceVolume) -> Step<PoolId> {
    let chosen = settings(tx, header)?.pool;
    let names = if chosen.is_empty() { vec![&source.pool[..], ""] } else { vec![&chosen[..]] };
    for name in &names {
        if let Some(pool) = unless_refused(namespace::pool(tx, name))? {
            return Ok(pool);
        }
    }
    let peer = mirrors::require_peer(tx, header.peer)?.name;
    let why = format!("there is no pool {} here: ogee peer set {peer} --pool POOL", names[0]);
    Err(MirrorRefusal::blocked(&source.path, why).into())
}

/// Creates a secondary whose head has the content of `base`.
fn create(
    tx: &mut Tx<'_>,
    header: &SyncHeader,
    source: &SourceVolume,
    base: Option<CommonBase>,
    now_unix_ms: u64,
) -> Step<VolumeId> {
    let mut row = MirrorRow::new(header.peer, source.disk, MirrorRole::Secondary);
    let number = tx.last_id(Counter::Volume)? + 1;
    // The temporary name includes the time, so that a collision fails only one attempt.
    let path = format!("{CARRIER_PREFIX}{number}-{:08x}", header.unix_ms & 0xffff_ffff);
    let new = NewVolume {
        path: &path,
        create_parents: false,
        size_bytes: source.size_bytes,
        pool: PoolId(0),
        labels: Labels::new(),
        now_unix_ms,
        options: source.options.clone(),
    };
    let id = match base {
        Some(base) => {
            let parent: SnapshotRow = tx.expect(&base.local)?;
            let layer = snapshots::layer_on(tx, VolumeId(0), &parent)?;
            let new = NewVolume { pool: layer.pool, ..new };
            let (id, child) = lifecycle::insert(tx, new, |volume| LayerRow { volume, ..layer })?;
            gc::join_parent(tx, child, id, parent.as_parent())?;
            id
        }
        None => {
            let pool = pool_for(tx, header, source)?;
            lifecycle::insert(tx, NewVolume { pool, ..new }, |id| layers::first(id, pool))?.0
        }
    };
    row.group = header.group;
    row.terms = source.terms.clone();
    row.generation = source.generation;
    row.received.key = source.options.key.clone();
    store::put(tx, id, &row)?;
    if !row.is_template()
        && let Some(why) = follow_name(tx, id, header, source)?
        && mirrors::path_of(tx, id)? == path
    {
        let peer = mirrors::require_peer(tx, header.peer)?.name;
        let why = format!("{why}; choose a place: ogee peer set {peer} --folder FOLDER");
        return Err(MirrorRefusal::blocked(&source.path, why).into());
    }
    Ok(id)
}

/// Turns a demoted volume into a secondary. Its content is kept as a snapshot, which serves as its
/// last sync until a new one commits. Does nothing to a secondary.
fn become_secondary(
    tx: &mut Tx<'_>,
    id: VolumeId,
    header: &SyncHeader,
    base: u64,
    now_ms: u64,
) -> Step<()> {
    let mut row = mirrors::of(tx, id)?;
    let Some(last) = row.points.last().copied().filter(|_| !row.is_secondary()) else {
        return Ok(());
    };
    if !row.may_be_replaced {
        points::show(tx, last.snapshot, &format!("{SYNC_PREFIX}{}{DEMOTED_SUFFIX}", header.date))?;
        keep(tx, id, &last, row.terms.interval_seconds, now_ms);
        keep_longer(tx, id, &last, now_ms)?;
    }
    // Date the point from when the sites diverged, not from the demotion, because this content
    // lacks everything that the peer has written since then.
    let parted = row.point(base).or(row.points.iter().rfind(|point| point.is_shared));
    let unix_ms = parted.map_or(tx.expect::<VolumeRow>(&id)?.created_unix_ms, |it| it.unix_ms);
    row.points.pop();
    row.points.push(MirrorPoint { unix_ms, ..last });
    // Mark the head as dirty so that it is replaced. It may still have readers, which must not see
    // the writes of later syncs.
    let head = SecondaryHead::Dirty;
    let role = MirrorRole::Secondary;
    let verification = row.verification.reset().restarted(false);
    store::put(tx, id, &MirrorRow { role, head, may_be_replaced: false, verification, ..row })
}

fn keep(tx: &mut Tx<'_>, id: VolumeId, point: &MirrorPoint, interval_seconds: u32, unix_ms: u64) {
    let row = KeptSyncRow {
        point: point.id,
        unix_ms,
        interval_seconds,
        until_unix_ms: 0,
        is_held: false,
    };
    tx.put(&(id, point.snapshot), &row);
}

fn keep_longer(tx: &mut Tx<'_>, id: VolumeId, point: &MirrorPoint, now_unix_ms: u64) -> Step<()> {
    let key = (id, point.snapshot);
    if let Some(row) = tx.get(&key)? {
        tx.put(&key, &KeptSyncRow { until_unix_ms: now_unix_ms + RETAINED_MS, ..row });
    }
    Ok(())
}

/// After an unusually long gap between two syncs, adds that gap to the retention of the syncs from
/// before a data loss. Such a sync may be the only copy of some writes, and the gap may be a jump
/// of the clock.
fn discount_gap(tx: &mut Tx<'_>, id: VolumeId, last_unix_ms: u64, now_unix_ms: u64) -> Step<()> {
    let gap_ms = now_unix_ms.saturating_sub(last_unix_ms);
    if gap_ms <= USUAL_GAP_MS_MAX {
        return Ok(());
    }
    for (key, row) in tx.under::<KeptSyncRow>(&id)? {
        if row.until_unix_ms > last_unix_ms {
            let until_unix_ms = (row.until_unix_ms + gap_ms).min(now_unix_ms + RETAINED_MS);
            tx.put(&key, &KeptSyncRow { until_unix_ms, ..row });
        }
    }
    Ok(())
}

fn prepare(
    tx: &mut Tx<'_>,
    id: VolumeId,
    source: &SourceVolume,
    common: Option<CommonBase>,
    holder: u64,
    point: u64,
) -> Step<SyncCopy> {
    let row = mirrors::of(tx, id)?;
    let base = common.map(|base| base.local);
    let offset = match row.head {
        SecondaryHead::Receiving { point: begun, base: on, offset, .. }
            if (begun, on) == (point, base) =>
        {
            offset.min(source.size_bytes)
        }
        // A secondary without a point has just been created on this base.
        SecondaryHead::Clean
            if row.points.last().is_none_or(|last| Some(last.snapshot) == base) =>
        {
            0
        }
        _ => heads::reset_head(tx, id, base).map(|()| 0)?,
    };
    // If the source was rolled back to a smaller size, keep the base's size during the copy, which
    // zeroes the excess. Otherwise old data would reappear when the volume grows.
    let base_bytes =
        base.map(|id| tx.expect::<SnapshotRow>(&id)).transpose()?.map(|s| s.size_bytes);
    heads::take_head(tx, id, source.size_bytes.max(base_bytes.unwrap_or(0)))?;
    let head = SecondaryHead::Receiving { holder, point, base, offset };
    let is_full = row.needs_full_copy;
    store::put(tx, id, &MirrorRow { head, ..row })?;
    Ok(SyncCopy {
        volume: id,
        snapshot: source.snapshot,
        base: common.map_or(0, |base| base.at_source),
        size_bytes: source.size_bytes,
        data_key: data_key_of(source.options.key.as_ref()),
        offset,
        is_full,
    })
}

/// Returns the open sync of `holder`. Fails with `Fenced` if that sync has ended.
pub fn open(tx: &Tx<'_>, holder: u64) -> Step<OpenSyncRow> {
    Ok(tx.get(&holder)?.ok_or(MirrorRefusal::Fenced)?)
}

pub(super) fn note(
    tx: &mut Tx<'_>,
    holder: u64,
    offsets: &[(VolumeId, u64)],
    now_unix_ms: u64,
) -> Step<()> {
    open(tx, holder)?;
    for (id, reached) in offsets {
        let row = tx.get::<MirrorRow>(id)?.filter(|row| row.holder() == Some(holder));
        let mut row = row.ok_or(MirrorRefusal::Fenced)?;
        if let SecondaryHead::Receiving { offset, .. } = &mut row.head {
            *offset = (*offset).max(*reached);
        }
        if row.is_template() {
            row.received.offer_unix_ms = now_unix_ms;
        }
        tx.put(id, &row);
    }
    Ok(())
}

pub(super) fn commit(
    tx: &mut Tx<'_>,
    holder: u64,
    stats: MirrorSyncStats,
    now_unix_ms: u64,
) -> Step<()> {
    let sync = open(tx, holder)?;
    let peer = sync.header.peer;
    peers::require_paired(tx, peer)?;
    let (Some(template), [(carrier, source)]) = (&sync.template, &sync.volumes[..]) else {
        return publish(tx, holder, &sync, stats, now_unix_ms);
    };
    let snapshot = seal(tx, *carrier, source.size_bytes, now_unix_ms)?;
    let row = TemplateRow { id: template.id, offered_for: None, received_unix_ms: now_unix_ms };
    templates::pin(tx, snapshot, peer, &row)?;
    roles::discard(tx, *carrier)?;
    templates::reunite(tx, peer, template)
}

/// Takes a hidden snapshot of what has been copied.
fn seal(tx: &mut Tx<'_>, id: VolumeId, size_bytes: u64, unix_ms: u64) -> Step<VolumeSnapshotId> {
    heads::take_head(tx, id, size_bytes)?;
    let layer = tx.expect::<VolumeRow>(&id)?.layer;
    if !tx.has::<FilledRow>(&layer)? {
        filling::mark(tx, layer, size_bytes)?;
    }
    points::take(tx, id, unix_ms)
}

fn publish(
    tx: &mut Tx<'_>,
    holder: u64,
    sync: &OpenSyncRow,
    stats: MirrorSyncStats,
    now_unix_ms: u64,
) -> Step<()> {
    let header = &sync.header;
    let name = format!("{SYNC_PREFIX}{}-{}", header.date, tx.last_id(Counter::Snapshot)? + 1);
    clock::note_point(tx, header.unix_ms)?;
    let clock = clock::of(tx)?;
    let mut taken = vec![];
    for (id, source) in &sync.volumes {
        let mut row = tx.get(id)?.filter(MirrorRow::is_secondary).ok_or(MirrorRefusal::Fenced)?;
        if let Some(last) = row.points.last() {
            discount_gap(tx, *id, clock.unix_ms(last.unix_ms), now_unix_ms)?;
        }
        // Backups get this date. A hostile source must not move it into an earlier period, where
        // its data would take the place of a good backup.
        let unix_ms = row.points.last().map_or(header.unix_ms, |it| it.unix_ms.max(header.unix_ms));
        let point = if row.holder() == Some(holder) {
            let point = MirrorPoint {
                id: header.point,
                snapshot: seal(tx, *id, source.size_bytes, clock.unix_ms(unix_ms))?,
                unix_ms,
                health: PointHealth::Good,
                is_shared: true,
            };
            points::show(tx, point.snapshot, &name)?;
            keep(tx, *id, &point, source.terms.interval_seconds, now_unix_ms);
            // If the source has lost writes, or this sync does not build on the previous one, the
            // previous sync may hold the only copy of some data. Keep it longer than usual.
            if let Some(last) = row.points.last().filter(|last| last.health == PointHealth::Good)
                && (source.went_back || source.base != last.id)
            {
                keep_longer(tx, *id, last, now_unix_ms)?;
            }
            if std::mem::take(&mut row.needs_full_copy) || source.base == 0 {
                row.verification = row.verification.reset();
            }
            taken.push(point.snapshot);
            row.head = SecondaryHead::Clean;
            row.received.stats = stats;
            point
        } else {
            let same = row.points.last().filter(|last| last.id == header.point);
            let same = *same.ok_or(MirrorRefusal::Fenced)?;
            if row.holder().is_some() {
                row.head = SecondaryHead::Dirty;
            }
            row.received.stats = MirrorSyncStats::default();
            MirrorPoint { unix_ms, is_shared: true, ..same }
        };
        row.points = vec![point];
        row.group = header.group;
        row.terms = source.terms.clone();
        row.generation = source.generation;
        row.has_ended = false;
        row.received.syncs += 1;
        row.received.hosts.clone_from(&source.hosts);
        row.received.offer_unix_ms = header.offer_unix_ms;
        let remark = follow_name(tx, *id, header, source)?;
        row.received.remark = before_break(tx, *id, now_unix_ms)?.or(remark).unwrap_or_default();
        follow_settings(tx, *id, &mut row, source)?;
        store::put(tx, *id, &row)?;
    }
    points::tie(tx, &taken)
}

/// Returns a warning for the user if a retained sync may have the only copy of some writes, with
/// the time left until it expires.
fn before_break(tx: &Tx<'_>, id: VolumeId, now_unix_ms: u64) -> Step<Option<String>> {
    for ((_, snapshot), kept) in tx.under::<KeptSyncRow>(&id)? {
        if now_unix_ms < kept.until_unix_ms
            && let Some(SnapshotRow { name, hidden: false, .. }) = tx.get(&snapshot)?
            && !name.ends_with(DEMOTED_SUFFIX)
        {
            return Ok(Some(format!(
                "it was copied anew after its snapshot {name}; if the source has lost writes, \
                 clone that within {} hours",
                (kept.until_unix_ms - now_unix_ms) / (DAY_MS / 24)
            )));
        }
    }
    Ok(None)
}

fn follow_settings(
    tx: &mut Tx<'_>,
    id: VolumeId,
    row: &mut MirrorRow,
    source: &SourceVolume,
) -> Step<()> {
    let volume: VolumeRow = tx.expect(&id)?;
    if (&volume.labels, &volume.owner) != (&source.labels, &source.owner) {
        tx.put(
            &id,
            &VolumeRow { labels: source.labels.clone(), owner: source.owner.clone(), ..volume },
        );
    }
    let own = options::of(tx, id)?;
    let is_rekeyed = own.key != source.options.key;
    if own.limits != source.options.limits {
        tx.put(&id, &VolumeOptionsRow { limits: source.options.limits, ..own });
    }
    let Some(key) =
        source.options.key.as_ref().filter(|key| row.received.key.as_ref() != Some(key))
    else {
        return Ok(());
    };
    // A wrongly wrapped key from the source would make all syncs unreadable, so keep the former
    // wrapped key for at least 7 days, and until the syncs that exist now have expired.
    match unless_refused(encryption::rekey(tx, id, key, Some(7 * DAY_MS)))? {
        Some(_) => {
            if is_rekeyed {
                encryption::keep_for_syncs(tx, id)?;
            }
            row.received.key = Some(key.clone());
        }
        None => "it has too many former keys to follow the source's rekey"
            .clone_into(&mut row.received.remark),
    }
    Ok(())
}

/// The suffix for the name of a secondary whose proper name is taken.
pub fn spare_suffix(id: VolumeId) -> String {
    format!(".mirror-{}", id.0)
}

fn try_rename(tx: &mut Tx<'_>, id: VolumeId, path: &str) -> Step<bool> {
    Ok(VolumePath::parse(path).is_ok()
        && unless_refused(lifecycle::rename(tx, &id_text(id.0), path, true))?.is_some())
}

/// Renames a secondary to the path that it has at the source. If that is not possible, returns the
/// reason.
fn follow_name(
    tx: &mut Tx<'_>,
    id: VolumeId,
    header: &SyncHeader,
    source: &SourceVolume,
) -> Step<Option<String>> {
    let is_from_peer = mirrors::of(tx, id)?.is_from_peer;
    let folder = Some(settings(tx, header)?.folder).filter(|it| is_from_peer && !it.is_empty());
    let wanted = folder.as_ref().map_or(source.path.clone(), |it| format!("{it}/{}", source.path));
    let present = mirrors::path_of(tx, id)?;
    if present == wanted {
        return Ok(None);
    }
    let [old, new] = [tenants::at(tx, &present)?, tenants::at(tx, &wanted)?];
    let may_join = old.is_none() && is_from_peer && (folder.is_some() || new == source.tenant);
    if old != new && !may_join {
        return Ok(Some(format!("{wanted} would belong to another tenant here")));
    }
    // If another secondary of this peer has the name, the source has renamed or deleted that
    // volume, so move it aside before guests find it under this name. The exception is a volume
    // that originated here: both sites may have a volume of this name, and ours keeps the name
    // while it runs at the other site.
    let gives_way = |it: MirrorRow| {
        let is_at_home = is_from_peer && !it.is_from_peer && !it.has_ended;
        it.is_secondary() && it.peer == header.peer && !is_at_home
    };
    // A volume may also be in the way because its path is now one of the folders in the wanted
    // path, so check each of those too.
    let folders = wanted.match_indices('/').map(|(slash, _)| &wanted[..slash]);
    for name in folders.chain([wanted.as_str()]) {
        if let Some((holder, _)) = unless_refused(namespace::volume(tx, name))?
            && tx.get::<MirrorRow>(&holder)?.is_some_and(gives_way)
        {
            move_aside(tx, holder, name)?;
        }
    }
    if try_rename(tx, id, &wanted)? {
        return Ok(None);
    }
    try_rename(tx, id, &(wanted.clone() + &spare_suffix(id)))?;
    Ok(Some(format!("the name {wanted} is not free here")))
}

/// Renames a secondary permanently, to free its path for another volume. It does not use
/// [`spare_suffix`], because a failback removes that suffix and the names would collide again.
fn move_aside(tx: &mut Tx<'_>, id: VolumeId, path: &str) -> Step<()> {
    if !try_rename(tx, id, &format!("{path}.old-{}", id.0))? {
        // The path could not take a suffix, so use a short generated name in the same folder.
        let folder = path.trim_end_matches(|letter| letter != '/');
        try_rename(tx, id, &format!("{folder}old-{}", id.0))?;
    }
    Ok(())
}
