//! NVMe/TCP exports. `docs/internals/nvme-ownership.md` has the argument.
//!
//! Invariants:
//! - An exported volume is always attached, with the ownership period of its export. The command that ends
//!   this attach in any other way also ends the export ([`follow`]).
//! - Each ownership period begins with a new attach epoch, and with the order to fence the older ones.
//! - Each change of an export gets a revision of its own, by which gateways find it.

mod gateways;
mod refusal;
mod rows;

pub use gateways::PATHS_MAX;
pub use refusal::NvmeRefusal;
pub use rows::{
    ExportedRow, NvmeExportRow, NvmeGatewayRow, NvmeHost, NvmeOwner, NvmeRows, NvmeRowsUpdate,
};

use crate::access::{AccessCommand, VolumeAccessRow, WithdrawalRow};
use crate::command::Command;
use crate::events::{self, RecordedDeletion};
use crate::host_groups::HostGroupsRow;
use crate::origins::LIVE;
use crate::row::{AttachRow, Counter, SnapshotRow, SnapshotState, VolumeOptionsRow, VolumeRow};
use crate::trash::TrashCommand;
use crate::{
    CommandOutcome, CommandRefusal, Step, Tx, attach, info, mirrors, namespace, replacement,
    salvage, taking, tenants, unless_refused,
};
use ogee_common::id::{
    CopysetId, LayerId, NvmeExportId, NvmeGatewayId, VolumeId, VolumeSnapshotId,
};
use ogee_common::nvme::{ChapSecrets, Nqn};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::mds::DeletionKind;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Allowed hosts of one export.
pub const HOSTS_MAX: usize = 64;
/// The ownership period of an export that has no owner.
pub(crate) const VACANT: u64 = u64::MAX;

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NvmeCommand {
    Create(NewNvmeExport, NvmeChange),
    Change(NvmeExportId, NvmeChange),
    /// Returns the volume as it was, unless the export is of a snapshot.
    Delete(NvmeExportId),
    /// Skips those that are out of date.
    Appoint(Vec<Appointment>),
    /// Adds a gateway, or replaces the row of that name if it has the incarnation `instead_of`.
    Register {
        row: NvmeGatewayRow,
        instead_of: u64,
    },
    Forget(NvmeGatewayId),
    /// After a recovery: a gateway has served this export all along, to the hosts with these ids.
    /// Without any, an unclaimed export ends.
    Confirm(NvmeExportId, BTreeSet<u64>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNvmeExport {
    pub volume: VolumeId,
    pub snapshot: Option<VolumeSnapshotId>,
    pub nqn: String,
    pub uuid: [u8; 16],
    /// The gateways to try first, if the change names none.
    pub preferred: Vec<NvmeGatewayId>,
    /// An existing export gets the change.
    pub exist_ok: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NvmeChange {
    pub disallow: BTreeSet<Nqn>,
    pub allow: BTreeMap<Nqn, Option<ChapSecrets>>,
    pub shared: Option<bool>,
    /// Unless empty, they replace the present ones.
    pub gateways: BTreeSet<NvmeGatewayId>,
    /// Random, in case the export needs a new name.
    pub spare_nqn: String,
    pub spare_uuid: [u8; 16],
}

/// A new ownership period for an export that still has this `revision`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    pub export: NvmeExportId,
    pub revision: u64,
    pub to: Option<NvmeOwner>,
}

pub(crate) fn run(tx: &mut Tx<'_>, command: &NvmeCommand, by_tenant: bool, now_ms: u64) -> Step {
    match command {
        NvmeCommand::Create(new, wanted) => return create(tx, new, wanted, by_tenant, now_ms),
        NvmeCommand::Change(id, wanted) => {
            return change(tx, *id, find(tx, *id)?, wanted, by_tenant);
        }
        NvmeCommand::Delete(id) => return delete(tx, *id),
        NvmeCommand::Appoint(all) => all.iter().try_for_each(|one| appoint(tx, one))?,
        NvmeCommand::Register { row, instead_of } => gateways::register(tx, row, *instead_of)?,
        NvmeCommand::Forget(id) => {
            tx.clear::<NvmeGatewayRow>(id)?;
            gateways::review_all(tx)?;
        }
        NvmeCommand::Confirm(id, hosts) => confirm(tx, *id, hosts, now_ms)?,
    }
    Ok(CommandOutcome::Done)
}

fn confirm(tx: &mut Tx<'_>, id: NvmeExportId, hosts: &BTreeSet<u64>, now_ms: u64) -> Step<()> {
    let found = tx.get::<NvmeExportRow>(&id)?.filter(|row| row.is_in_doubt);
    let Some(mut row) = found else { return Ok(()) };
    row.remove_hosts(|_, host| !hosts.contains(&host.id));
    row.end_doubt();
    row.drain_revision = next_revision(tx)?;
    if std::mem::take(&mut row.is_unclaimed) {
        // Only a host that has stayed proves that the NQN has not changed.
        if row.hosts.is_empty() {
            return end(tx, id, &row, "after a recovery, no gateway served its hosts", now_ms);
        }
        begin_holding(tx, &mut row, None)?;
    }
    store(tx, id, row)
}

/// Fails with `NotFound`.
pub fn find(tx: &Tx<'_>, id: NvmeExportId) -> Step<NvmeExportRow> {
    Ok(tx.get(&id)?.ok_or(NvmeRefusal::ExportGone)?)
}

/// The export of a volume itself, or of one of its snapshots.
pub fn export_of(
    tx: &Tx<'_>,
    volume: VolumeId,
    snapshot: Option<VolumeSnapshotId>,
) -> Step<Option<NvmeExportId>> {
    Ok(tx.get::<ExportedRow>(&(volume, snapshot.unwrap_or(LIVE)))?.map(|row| row.0))
}

/// `VOLUME` or `VOLUME@SNAPSHOT`, as commands take it.
pub fn name_of(tx: &Tx<'_>, volume: VolumeId, snapshot: Option<VolumeSnapshotId>) -> Step<String> {
    let row = tx.get(&volume)?.ok_or(CommandRefusal::VolumeGone)?;
    let path = namespace::selector_of(tx, volume, &row)?;
    let Some(snapshot) = snapshot else { return Ok(path) };
    let row: SnapshotRow = tx.get(&snapshot)?.ok_or(CommandRefusal::SnapshotGone)?;
    Ok(format!("{path}@{}", row.name))
}

/// Fails with `Attached` if the volume itself is exported.
pub fn refuse(tx: &Tx<'_>, volume: VolumeId) -> Step<()> {
    match export_of(tx, volume, None)? {
        Some(_) => Err(NvmeRefusal::Exported(name_of(tx, volume, None)?).into()),
        None => Ok(()),
    }
}

fn next_revision(tx: &mut Tx<'_>) -> Step<u64> {
    Ok(tx.next_id(Counter::NvmeRevision)?)
}

fn store(tx: &mut Tx<'_>, id: NvmeExportId, row: NvmeExportRow) -> Step<()> {
    let revision = next_revision(tx)?;
    tx.put(&id, &NvmeExportRow { revision, ..row });
    Ok(())
}

fn remove(tx: &mut Tx<'_>, id: NvmeExportId, row: &NvmeExportRow) -> Step<()> {
    tx.delete::<NvmeExportRow>(&id);
    tx.delete::<ExportedRow>(&(row.volume, row.snapshot.unwrap_or(LIVE)));
    next_revision(tx).map(drop)
}

fn create(
    tx: &mut Tx<'_>,
    new: &NewNvmeExport,
    wanted: &NvmeChange,
    by_tenant: bool,
    now_ms: u64,
) -> Step {
    let &NewNvmeExport { volume, snapshot, uuid, .. } = new;
    let name = name_of(tx, volume, snapshot)?;
    if let Some(id) = export_of(tx, volume, snapshot)? {
        let row = find(tx, id)?;
        return match row.doubt(&name) {
            _ if !new.exist_ok => Err(NvmeRefusal::Exists(name).into()),
            Some(refusal) => Err(refusal.into()),
            None => change(tx, id, row, wanted, by_tenant),
        };
    }
    let mut row = NvmeExportRow {
        volume,
        snapshot,
        nqn: new.nqn.clone(),
        uuid,
        size_bytes: size_if_exportable(tx, new)?,
        tenant: tenants::of(tx, &tx.expect(&volume)?)?,
        created_unix_ms: now_ms,
        ..NvmeExportRow::default()
    };
    if wanted.gateways.is_empty() {
        gateways::fill_paths(tx, &mut row, &new.preferred)?;
        if row.paths.is_empty() {
            return Err(match new.preferred.first().map(|id| tx.get(id)).transpose()?.flatten() {
                Some(gateway) => gateways::out_of_reach(tx, &gateway, volume)?.into(),
                None => NvmeRefusal::NoGateways.into(),
            });
        }
    }
    let id = NvmeExportId(tx.next_id(Counter::NvmeExport)?);
    tx.put(&(volume, snapshot.unwrap_or(LIVE)), &ExportedRow(id));
    if snapshot.is_none() {
        begin_holding(tx, &mut row, None)?;
    }
    change(tx, id, row, wanted, by_tenant)
}

fn size_if_exportable(tx: &Tx<'_>, new: &NewNvmeExport) -> Step<u64> {
    if let Some(id) = new.snapshot {
        let row = visible_snapshot(tx, id)?.ok_or(CommandRefusal::SnapshotGone)?;
        if row.state != SnapshotState::Ready {
            return Err(CommandRefusal::NotReady { name: row.name }.into());
        }
        return Ok(row.size_bytes);
    }
    mirrors::require_writable(tx, new.volume, None)?;
    let row = replacement::unused(tx, new.volume)?;
    match row.owner {
        Some(owner) => Err(CommandRefusal::Owned { owner, volume: new.volume.0 }.into()),
        None => Ok(row.size_bytes),
    }
}

/// Hidden snapshots, and the temporary ones of backups, have names with a leading dot.
fn visible_snapshot(tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<Option<SnapshotRow>> {
    Ok(tx.get::<SnapshotRow>(&id)?.filter(|row| !row.name.starts_with('.')))
}

fn change(
    tx: &mut Tx<'_>,
    id: NvmeExportId,
    mut row: NvmeExportRow,
    wanted: &NvmeChange,
    by_tenant: bool,
) -> Step {
    let name = name_of(tx, row.volume, row.snapshot)?;
    if let Some(refusal) = row.doubt(&name) {
        if wanted.allow.is_empty() || row.is_unclaimed {
            return Err(refusal.into());
        }
        row.remove_hosts(|nqn, _| !wanted.allow.contains_key(nqn));
    }
    // A typo must not look like a fence. A former host passes, so that a removal can be repeated.
    if let Some(host) = wanted.disallow.iter().find(|nqn| row.is_unknown_host(nqn)) {
        return Err(NvmeRefusal::UnknownHost { name, host: host.to_string() }.into());
    }
    let hosts_before = row.hosts.len();
    row.remove_hosts(|nqn, _| wanted.disallow.contains(nqn));
    if row.is_in_doubt || row.hosts.len() < hosts_before {
        row.drain_revision = next_revision(tx)?;
    }
    // A new name harms nobody while there are no hosts.
    if row.hosts.is_empty() && wanted.allow.keys().any(|nqn| row.may_have_stale_writes(nqn)) {
        row.nqn.clone_from(&wanted.spare_nqn);
        row.uuid = wanted.spare_uuid;
        // A repeat of this change must still know the hosts that it has removed.
        row.former_hosts
            .retain(|nqn| wanted.disallow.contains(nqn) && !wanted.allow.contains_key(nqn));
        row.has_unknown_former_hosts = false;
        begin_holding(tx, &mut row, None)?;
    }
    for (nqn, secrets) in &wanted.allow {
        match row.hosts.get(nqn) {
            // Linux gives a path up permanently when its secret no longer fits.
            Some(known) if known.secrets.is_none() && secrets.is_some() => {
                return Err(NvmeRefusal::HasNoSecret { name, host: nqn.to_string() }.into());
            }
            Some(_) => {}
            None => {
                let mut namespace_id = 1;
                if row.may_have_stale_writes(nqn) {
                    row.further_namespace_ids = row.further_namespace_ids.saturating_add(1);
                    namespace_id = row.further_namespace_ids.saturating_add(1);
                }
                let secrets = secrets.clone();
                let host = NvmeHost { id: next_revision(tx)?, secrets, by_tenant, namespace_id };
                row.hosts.insert(nqn.clone(), host);
            }
        }
    }
    if row.is_in_doubt {
        row.end_doubt();
    }
    row.shared = wanted.shared.unwrap_or(row.shared);
    if row.hosts.len() > HOSTS_MAX {
        return Err(NvmeRefusal::TooManyHosts.into());
    }
    if row.hosts.len() > 1 && !row.shared && row.snapshot.is_none() {
        return Err(NvmeRefusal::NotShared(name).into());
    }
    if !wanted.gateways.is_empty() {
        gateways::pin_paths(tx, &mut row, &wanted.gateways)?;
    }
    if tx.get::<NvmeExportRow>(&id)?.as_ref() != Some(&row) {
        store(tx, id, row)?;
    }
    Ok(CommandOutcome::NvmeExport(id))
}

fn delete(tx: &mut Tx<'_>, id: NvmeExportId) -> Step {
    let row = find(tx, id)?;
    remove(tx, id, &row)?;
    // The client of an unclaimed export may be a VM. A gateway detaches by itself.
    if row.snapshot.is_some() || row.is_unclaimed {
        return Ok(CommandOutcome::Done);
    }
    let before = info::volume_now(tx, row.volume)?;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    taking::end_attach(tx, &mut volume)?;
    tx.put(&row.volume, &volume);
    Ok(before)
}

fn appoint(tx: &mut Tx<'_>, &Appointment { export, revision, to }: &Appointment) -> Step<()> {
    let is_meant = |row: &NvmeExportRow| {
        row.revision == revision
            && row.snapshot.is_none()
            && !row.is_in_doubt
            && to.is_none_or(|to| row.paths.contains_key(&to.gateway))
    };
    let Some(mut row) = tx.get(&export)?.filter(is_meant) else { return Ok(()) };
    begin_holding(tx, &mut row, to)?;
    store(tx, export, row)
}

/// Attaches the volume for `owner`, which then resumes that attach. The caller stores `row`.
fn begin_holding(tx: &mut Tx<'_>, row: &mut NvmeExportRow, owner: Option<NvmeOwner>) -> Step<()> {
    row.owner = owner;
    // The new owner learns of its ownership period together with the present hosts.
    row.drain_revision = 0;
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    if volume.attached.is_none() || !sim::injected(InjectedBug::NvmeSharedEpoch) {
        volume.outdate_guests();
    }
    let reserved = AttachRow {
        epoch: volume.epoch,
        client: 0,
        description: "an NVMe export".to_owned(),
        holder: owner.map_or(VACANT, |owner| owner.holder),
        owner: None,
    };
    let old = volume.attached.replace(reserved);
    tx.put(&row.volume, &volume);
    match old {
        // Nobody has had an epoch since the last fence.
        Some(old) if old.is_reserved() => return Ok(()),
        Some(_) => attach::mark_unclean(tx, volume.layer)?,
        None => {}
    }
    taking::fence_older(tx, &volume)
}

/// The size of what an export serves. `None` if the export has lost it.
fn held_size(tx: &Tx<'_>, row: &NvmeExportRow) -> Step<Option<u64>> {
    if let Some(id) = row.snapshot {
        return Ok(visible_snapshot(tx, id)?.map(|snapshot| snapshot.size_bytes));
    }
    let is_held = |volume: &VolumeRow| match row.owner {
        Some(owner) => volume.attach_of(owner.holder).is_some(),
        None if row.is_unclaimed => volume.attach_of(0).is_some(),
        None => volume.attach_of(VACANT).is_some_and(AttachRow::is_reserved),
    };
    Ok(tx.get(&row.volume)?.filter(is_held).map(|volume| volume.size_bytes))
}

/// Brings the exports in line with whatever else `command` has changed.
pub(crate) fn follow(tx: &mut Tx<'_>, command: &Command, now_ms: u64) -> Step<()> {
    if let Command::Access(AccessCommand::RemoveTenant { name }) = command {
        gateways::forget_those_of(tx, name)?;
    }
    if matches!(command, Command::Nvme(_)) || tx.last_id(Counter::NvmeExport)? == 0 {
        return Ok(());
    }
    let mut touched = BTreeSet::new();
    for volume in tx.changed_keys::<VolumeRow>() {
        touched.extend(export_of(tx, volume, None)?);
    }
    for snapshot in tx.changed_keys::<SnapshotRow>() {
        if let Some(old) = tx.before().get::<SnapshotRow>(&snapshot)? {
            touched.extend(export_of(tx, old.volume, Some(snapshot))?);
        }
    }
    touched.into_iter().try_for_each(|id| follow_content(tx, id, command, now_ms))?;
    // Gateways check that they have the key.
    for volume in Vec::from_iter(tx.changed_keys::<VolumeOptionsRow>()) {
        for (_, ExportedRow(id)) in tx.under::<ExportedRow>(&volume)? {
            store(tx, id, find(tx, id)?)?;
        }
    }
    for volume in Vec::from_iter(tx.changed_keys::<VolumeAccessRow>()) {
        for (_, ExportedRow(id)) in tx.under::<ExportedRow>(&volume)? {
            gateways::review(tx, id, find(tx, id)?)?;
        }
    }
    let mut changes_rights = tx.changed_keys::<HostGroupsRow>().next().is_some();
    for name in tx.changed_keys::<WithdrawalRow>() {
        changes_rights |= crate::access::is_revoked(tx, &name)?;
    }
    if changes_rights { gateways::review_all(tx) } else { Ok(()) }
}

fn follow_content(tx: &mut Tx<'_>, id: NvmeExportId, command: &Command, now_ms: u64) -> Step<()> {
    let mut row = find(tx, id)?;
    match (held_size(tx, &row)?, command) {
        (Some(_), Command::BeginMigration { .. }) => refuse(tx, row.volume),
        (Some(size_bytes), _) if size_bytes == row.size_bytes => Ok(()),
        (Some(size_bytes), _) => store(tx, id, NvmeExportRow { size_bytes, ..row }),
        (None, Command::DetachVolume { .. } | Command::ReleaseVolume { .. })
            if !row.is_unclaimed =>
        {
            begin_holding(tx, &mut row, None)?;
            store(tx, id, row)
        }
        (
            None,
            Command::DeleteSnapshot { .. } | Command::Trash(TrashCommand::TrashSnapshot { .. }),
        ) => {
            let name = name_of(&tx.before(), row.volume, row.snapshot)?;
            Err(NvmeRefusal::Exported(name).into())
        }
        (None, Command::Salvage(_) | Command::Identity(_)) => end(tx, id, &row, SALVAGED, now_ms),
        (None, _) => end(tx, id, &row, "its disk was deleted, rolled back or taken away", now_ms),
    }
}

const SALVAGED: &str = "a salvage may have changed its data";

fn end(tx: &mut Tx<'_>, id: NvmeExportId, row: &NvmeExportRow, why: &str, now_ms: u64) -> Step<()> {
    remove(tx, id, row)?;
    // A tenant could otherwise push everything else out of the history.
    if row.tenant.is_none() || why == SALVAGED {
        let name = unless_refused(name_of(&tx.before(), row.volume, row.snapshot))?;
        let name = name.unwrap_or_else(|| row.volume.to_string());
        let text = format!("NVMe export {} of {name}: {why}", id.0);
        let deletion = RecordedDeletion::new(DeletionKind::NvmeExportEnded, text);
        events::record_reported(tx, &deletion, now_ms)?;
    }
    Ok(())
}

/// Ends the exports of snapshots with chunks in `copysets`. Those of volumes end with their attach.
pub(crate) fn after_salvage(
    tx: &mut Tx<'_>,
    copysets: &BTreeSet<CopysetId>,
    now_ms: u64,
) -> Step<()> {
    for (id, row) in tx.all::<NvmeExportRow>()? {
        if let Some(snapshot) = row.snapshot
            && let Some(SnapshotRow { layer, .. }) = tx.get(&snapshot)?
            && salvage::bytes_in(tx, layer, row.size_bytes, copysets, 1)? > 0
        {
            end(tx, id, &row, SALVAGED, now_ms)?;
        }
    }
    Ok(())
}

/// For recovered rows: ends the exports that have ended since the copy was made, and returns
/// them. The others are in doubt. `is_left` tells the layers that are no longer a head.
pub fn after_recovery(
    tx: &mut Tx<'_>,
    is_left: impl Fn(LayerId) -> bool,
) -> Step<Vec<NvmeExportRow>> {
    let mut ended = vec![];
    for (id, mut row) in tx.all::<NvmeExportRow>()? {
        let volume = tx.get::<VolumeRow>(&row.volume)?.filter(|_| row.snapshot.is_none());
        if volume.is_some_and(|it| it.attach_of(0).is_some() && !is_left(it.layer)) {
            row.is_unclaimed = true;
            row.owner = None;
        }
        let Some(size_bytes) = held_size(tx, &row)? else {
            remove(tx, id, &row)?;
            ended.push(row);
            continue;
        };
        if row.snapshot.is_none() && is_left(tx.expect::<VolumeRow>(&row.volume)?.layer) {
            delete(tx, id)?;
            ended.push(row);
        } else {
            store(tx, id, NvmeExportRow { size_bytes, is_in_doubt: true, ..row })?;
        }
    }
    Ok(ended)
}
