//! Creates, changes and deletes policies. [`super`] states the invariants.

use crate::access::rows::TenantRow;
use crate::access::tenants;
use crate::mirrors::selection::follow_policy;
use crate::outcome::CommandOutcome;
use crate::policies::rows::{
    PolicyNameRow, PolicyProgressRow, PolicyRow, PolicyTimer, ProtectionRow, Track,
};
use crate::policies::runs::{NewRun, Runs};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, policies};
use ogee_common::id::{PolicyId, VolumeId};
use ogee_common::name::id_text;
use ogee_proto::access::top_folder;
use ogee_proto::mds::{LastBackup, PolicySpec};
use serde::{Deserialize, Serialize};

/// Commands on policies. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyCommand {
    /// Creates a policy.
    Create { spec: Box<PolicySpec>, timer: PolicyTimer },
    /// Changes a policy. `timer` is used only if the schedule has changed, or the policy is
    /// resumed.
    Update { policy: PolicyId, revision: u64, spec: Box<PolicySpec>, timer: PolicyTimer },
    /// Deletes a policy, and cancels its tasks.
    Delete { policy: PolicyId },
    /// Begins a run that the leader has planned. Fails if the policy's revision has changed since.
    BeginRun { policy: PolicyId, revision: u64, run: NewRun },
    /// Records a volume's last good backup. With `is_lost`, forgets that backup instead.
    NoteBackup { volume: VolumeId, backup: LastBackup, is_lost: bool },
}

/// Carries out a command. Fails with `NotFound`, `AlreadyExists`, `InUse` (another revision) or
/// `InvalidArgument`.
pub fn run(tx: &mut Tx<'_>, command: &PolicyCommand, now_unix_ms: u64) -> Step {
    let policy = match *command {
        PolicyCommand::Create { ref spec, timer } => create(tx, spec, timer, now_unix_ms)?,
        PolicyCommand::Update { policy, revision, ref spec, timer } => {
            let old = update(tx, policy, revision, spec)?;
            Runs::change_both(tx, policy, now_unix_ms, |runs| runs.adapt(&old, timer))?;
            policy
        }
        PolicyCommand::Delete { policy } => {
            delete(tx, policy, now_unix_ms)?;
            return Ok(CommandOutcome::Done);
        }
        PolicyCommand::BeginRun { policy, revision, ref run } => {
            policies::at_revision(tx, policy, revision)?;
            Runs::change_both(tx, policy, now_unix_ms, |runs| runs.begin(run))?;
            policy
        }
        PolicyCommand::NoteBackup { volume, ref backup, is_lost } => {
            note_backup(tx, volume, backup, is_lost, now_unix_ms)?;
            return Ok(CommandOutcome::Done);
        }
    };
    Ok(CommandOutcome::Policy(policy))
}

fn create(tx: &mut Tx<'_>, spec: &PolicySpec, timer: PolicyTimer, now: u64) -> Step<PolicyId> {
    check_references(tx, spec, &[])?;
    let id = insert(tx, spec, timer, now)?;
    follow_policy(tx, None, Some(spec))?;
    Ok(id)
}

/// Stores the policy that this site inherits when it promotes a volume, or extends its filter. The
/// caller has already stored its `MirrorPolicyRow`.
pub(crate) fn put_inherited(tx: &mut Tx<'_>, spec: PolicySpec, now_unix_ms: u64) -> Step<()> {
    let Some(PolicyNameRow(id)) = tx.get(&spec.name)? else {
        return insert(tx, &spec, PolicyTimer::default(), now_unix_ms).map(drop);
    };
    let mut row: PolicyRow = tx.expect(&id)?;
    if row.spec.filter != spec.filter {
        row.spec.filter = spec.filter;
        row.revision += 1;
        tx.put(&id, &row);
    }
    Ok(())
}

/// Makes a policy stop mirroring, and deletes it if it does nothing else.
pub(crate) fn end_mirror(tx: &mut Tx<'_>, name: &str) -> Step<()> {
    let (id, row) = policies::find(tx, name)?;
    if row.spec.has_schedule() {
        update(tx, id, row.revision, &PolicySpec { mirror: None, ..row.spec }).map(drop)
    } else {
        remove_rows(tx, id, &row.spec.name)
    }
}

fn insert(tx: &mut Tx<'_>, spec: &PolicySpec, timer: PolicyTimer, now: u64) -> Step<PolicyId> {
    let id = PolicyId(tx.next_id(Counter::Policy)?);
    take_name(tx, id, &spec.name)?;
    tx.put(&id, &PolicyRow { spec: spec.clone(), revision: 1, created_unix_ms: now });
    for track in Track::both(id) {
        let timer = track.has_timer(spec).then_some(timer);
        tx.put(&track, &PolicyProgressRow { timer, ..PolicyProgressRow::default() });
    }
    Ok(id)
}

/// Replaces a policy's spec, and returns the previous one.
fn update(tx: &mut Tx<'_>, id: PolicyId, revision: u64, spec: &PolicySpec) -> Step<PolicySpec> {
    let old = policies::at_revision(tx, id, revision)?;
    if top_folder(&old.spec.name) != top_folder(&spec.name) {
        return Err(CommandRefusal::PolicyChangesTenant.into());
    }
    check_references(tx, spec, &old.spec.volumes)?;
    tx.delete::<PolicyNameRow>(&old.spec.name);
    take_name(tx, id, &spec.name)?;
    tx.put(&id, &PolicyRow { spec: spec.clone(), revision: revision + 1, ..old });
    follow_policy(tx, Some(&old.spec.name), Some(spec))?;
    Ok(old.spec)
}

pub(crate) fn delete(tx: &mut Tx<'_>, id: PolicyId, now_unix_ms: u64) -> Step<()> {
    let (_, row) = policies::find(tx, &id_text(id.0))?;
    Runs::change_both(tx, id, now_unix_ms, |runs| runs.abandon())?;
    remove_rows(tx, id, &row.spec.name)
}

/// Deletes a policy that has no tasks.
fn remove_rows(tx: &mut Tx<'_>, id: PolicyId, name: &String) -> Step<()> {
    follow_policy(tx, Some(name), None)?;
    tx.delete::<PolicyNameRow>(name);
    tx.delete::<PolicyRow>(&id);
    for track in Track::both(id) {
        tx.delete::<PolicyProgressRow>(&track);
    }
    Ok(())
}

fn take_name(tx: &mut Tx<'_>, id: PolicyId, name: &String) -> Step<()> {
    if tx.has::<PolicyNameRow>(name)? {
        return Err(CommandRefusal::PolicyTaken { name: name.clone() }.into());
    }
    tx.put(name, &PolicyNameRow(id));
    Ok(())
}

/// Checks that the policy's tenant and volumes exist. Volumes in `known`, which is sorted, were in
/// the policy before and may have been deleted since.
fn check_references(tx: &Tx<'_>, spec: &PolicySpec, known: &[u64]) -> Step<()> {
    let owner = top_folder(&spec.name).map(str::to_owned);
    if let Some(tenant) = &owner
        && !tx.has::<TenantRow>(tenant)?
    {
        return Err(CommandRefusal::NoSuchTenant(tenant.clone()).into());
    }
    for id in spec.volumes.iter().filter(|id| known.binary_search(id).is_err()) {
        let missing = || CommandRefusal::NoSuchVolume { path: id_text(*id) };
        let row: VolumeRow = tx.get(&VolumeId(*id))?.ok_or_else(missing)?;
        if owner.is_some() && tenants::of(tx, &row)? != owner {
            return Err(CommandRefusal::PolicyChangesTenant.into());
        }
    }
    Ok(())
}

fn note_backup(
    tx: &mut Tx<'_>,
    volume: VolumeId,
    backup: &LastBackup,
    is_lost: bool,
    now_unix_ms: u64,
) -> Step<()> {
    if !tx.has::<VolumeRow>(&volume)? {
        return Ok(());
    }
    let mut row: ProtectionRow = tx.get(&volume)?.unwrap_or_default();
    // A recorded time in the future came from a clock that was ahead. It must not prevent later
    // backups from being recorded.
    let is_newer = |known: &LastBackup| {
        backup.snapshot_unix_ms < known.snapshot_unix_ms && known.snapshot_unix_ms <= now_unix_ms
    };
    if is_lost {
        row.last_backup.take_if(|known| known.backup == backup.backup);
    } else if !row.last_backup.as_ref().is_some_and(is_newer) {
        row.last_backup = Some(backup.clone());
    }
    tx.put(&volume, &row);
    Ok(())
}
