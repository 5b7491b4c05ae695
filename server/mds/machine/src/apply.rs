//! Applies one command and deduplicates retried requests.
//!
//! Invariants: the result depends only on the rows and the command. A refused command changes no
//! row. A retry (same request id) gets the original answer and has no effect, as long as the
//! original is among the last [`REQUESTS_KEPT_MAX`] requests. Refusals are not cached, so a retry
//! may succeed.

use crate::access::{accounting, pairing, quotas};
use crate::attach::segments::WantedSegment;
use crate::attach::{holds, migration, segments, taking};
use crate::chunkservers::{disks, identity, maintenance, scrubs};
use crate::cluster::rows::MetricsRow;
use crate::cluster::{events, level, nodes, version};
use crate::command::{Answer, Command, Envelope, decode_answer, encode_answer};
use crate::layers::{flatten, tasks};
use crate::mirrors::selection;
use crate::outcome::CommandOutcome;
use crate::placement::rows::RebalanceLimitRow;
use crate::placement::{failover, moves, pools, salvage, topology};
use crate::policies::runs;
use crate::recovery::RecoveryCommand;
use crate::row::{Counter, RequestOrderRow, RequestRow};
use crate::snapshots::commands::NewSnapshot;
use crate::snapshots::{clones, groups};
use crate::tx::{RowError, Tx};
use crate::volumes::backups::Base;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::{
    adoption, backups, deletion, encryption, lifecycle, owners, replacement, trash,
};
use crate::{
    Halt, Step, access, attach, cluster, mirrors, notify, nvme, policies, pool_moves, recovery,
    repositories, service_tasks, snapshots, vms,
};
use ogee_common::id::PoolId;
use ogee_common::name::Labels;

/// Number of answers cached for retries.
pub(crate) const REQUESTS_KEPT_MAX: u64 = 4096;

/// Applies a command to `tx`. After a refusal the caller must discard `tx`, which may hold partial
/// changes. A [`RowError`] is fatal for this replica.
pub fn apply(tx: &mut Tx<'_>, envelope: &Envelope) -> Result<Answer, RowError> {
    if let Some(request) = envelope.request
        && let Some(kept) = tx.get::<RequestRow>(&request)?
    {
        return Ok(decode_answer(&kept.reply)?);
    }
    match run_and_account(tx, envelope) {
        Ok(outcome) => {
            if tx.changed() > 0 {
                version::advance(tx)?;
            }
            let answer = Ok(outcome);
            if let Some(request) = envelope.request {
                keep(tx, request, &answer)?;
            }
            Ok(answer)
        }
        Err(Halt::Refused(refusal)) => Ok(Err(*refusal)),
        Err(Halt::Rows(error)) => Err(error),
    }
}

fn run_and_account(tx: &mut Tx<'_>, envelope: &Envelope) -> Step {
    if let (Command::ReplaceContent(wanted), Some(caller)) = (&envelope.command, &envelope.caller)
        && !caller.role.is_trusted()
    {
        replacement::require_staged(tx, wanted.source)?;
    }
    let tenant = envelope.caller.as_ref().and_then(|who| who.tenant());
    let outcome = run(tx, &envelope.command, tenant, envelope.now_unix_ms)?;
    if let (CommandOutcome::Attached(grant), Some(caller)) = (&outcome, &envelope.caller) {
        if !caller.role.is_trusted() && pool_moves::is_target(tx, grant.volume.id)? {
            return Err(access::out_of_scope(caller, None).into());
        }
        access::commands::note_writer(tx, grant.volume.id, caller)?;
    }
    if let (Command::BeginMigration { volume, to, .. }, Some(caller)) =
        (&envelope.command, &envelope.caller)
    {
        access::require_reach(tx, caller, *volume)?;
        migration::note_host(tx, *volume, to.holder, &caller.name)?;
    }
    match envelope.command {
        // A recovery replaces all rows, so recount the usage. It must not be refused because of a
        // quota.
        Command::Recovery(RecoveryCommand::Install { .. }) => quotas::recount(tx)?,
        _ => {
            selection::follow(tx)?;
            pool_moves::hooks::follow(tx, &envelope.command, envelope.now_unix_ms)?;
            nvme::hooks::follow(tx, &envelope.command, envelope.now_unix_ms)?;
            accounting::account(tx, &envelope.command, envelope.caller.as_ref())?;
        }
    }
    Ok(outcome)
}

fn keep(tx: &mut Tx<'_>, request: [u8; 16], answer: &Answer) -> Result<(), RowError> {
    let order = tx.next_id(Counter::Request)?;
    tx.put(&request, &RequestRow { reply: encode_answer(answer) });
    tx.put(&order, &RequestOrderRow(request));
    if let Some(old) = order.checked_sub(REQUESTS_KEPT_MAX)
        && let Some(RequestOrderRow(request)) = tx.get(&old)?
    {
        tx.delete::<RequestOrderRow>(&old);
        tx.delete::<RequestRow>(&request);
    }
    Ok(())
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
fn run(tx: &mut Tx<'_>, command: &Command, tenant: Option<&str>, now_unix_ms: u64) -> Step {
    level::check(level::needed(command))?;
    cluster::admission::admit(tx, command)?;
    mirrors::hooks::admit(tx, command)?;
    let empty_volume = |path, &size_bytes, &create_parents, options, labels: &Labels| NewVolume {
        path,
        create_parents,
        size_bytes,
        pool: PoolId(0),
        labels: labels.clone(),
        now_unix_ms,
        options,
    };
    match command {
        Command::FormCluster { cluster } => topology::form(tx, *cluster, now_unix_ms),
        Command::CreateVolume { path, size_bytes, create_parents, pool, options, labels } => {
            let new = empty_volume(path, size_bytes, create_parents, options.clone(), labels);
            lifecycle::create(tx, new, pool)
        }
        Command::CreateLazyVolume {
            path,
            size_bytes,
            create_parents,
            pool,
            options,
            labels,
            backup,
            placements,
            parent,
        } => {
            let new = empty_volume(path, size_bytes, create_parents, options.clone(), labels);
            let base = parent.map_or(Base::Pool(pool), Base::Snapshot);
            backups::create(tx, new, base, backup, placements)
        }
        Command::CompleteBackup { layer, salvages } => backups::complete(tx, *layer, *salvages),
        Command::SetLimits { path, changes } => lifecycle::set_limits(tx, path, changes),
        Command::Rekey { volume, key, keep_ms } => encryption::rekey(tx, *volume, key, *keep_ms),
        Command::SetLabels { path, snapshot, set, remove } => {
            lifecycle::set_labels(tx, path, snapshot.as_deref(), set, remove)
        }
        Command::DeleteVolume { takes, path } => deletion::delete(tx, path, *takes, None),
        Command::RenameVolume { path, new_path, create_parents } => {
            lifecycle::rename(tx, path, new_path, *create_parents)
        }
        Command::ExtendVolume { path, size_bytes } => lifecycle::extend(tx, path, *size_bytes),
        &Command::CreateSnapshot { volume, ref name, expected, consistency } => {
            let name = name.as_deref();
            snapshots::commands::create(
                tx,
                &NewSnapshot { volume, name, expected, consistency, now_unix_ms },
            )
        }
        Command::CreateGroup { parts } => groups::create(tx, parts, now_unix_ms),
        Command::ConfirmGroup { group } => groups::confirm(tx, *group),
        Command::DropGroup { group } => groups::drop_group(tx, *group),
        Command::ConfirmSnapshot { snapshot } => snapshots::commands::confirm(tx, *snapshot),
        Command::SealSnapshot { snapshot } => snapshots::commands::seal(tx, *snapshot),
        Command::DeleteSnapshot { path, name } => snapshots::commands::delete(tx, path, name),
        Command::ReapSnapshot { snapshot } => snapshots::commands::reap(tx, *snapshot),
        Command::CloneVolume { snapshot, new_path, create_parents, size_bytes, labels } => {
            let new = empty_volume(new_path, &0, create_parents, Default::default(), labels);
            clones::clone_volume(tx, *snapshot, new, *size_bytes)
        }
        Command::RollbackVolumes { parts } => clones::rollback_all(tx, parts, now_unix_ms),
        Command::SetOrigin { volume, snapshot, origin } => {
            adoption::set(tx, *volume, *snapshot, origin)
        }
        Command::AdoptDisk { volume, disk } => adoption::adopt(tx, *volume, *disk, now_unix_ms),
        Command::StageContent(wanted) => replacement::stage(tx, wanted, now_unix_ms),
        Command::ReplaceContent(wanted) => replacement::replace(tx, wanted, now_unix_ms),
        Command::AttachVolume { volume, applicant, way } => {
            attach::commands::attach(tx, attach::find(tx, volume)?, applicant, *way)
        }
        Command::BeginHold { volume, token } => holds::begin(tx, *volume, *token),
        Command::EndHold { volume, token } => holds::end(tx, *volume, *token),
        Command::ReleaseVolume { volume, holder } => {
            attach::commands::release(tx, *volume, *holder)
        }
        Command::BeginMigration { volume, to, boot, replaces } => {
            migration::begin(tx, *volume, to, *boot, *replaces)
        }
        Command::HandOverVolume { path, to, only_if_free } => {
            owners::hand_over(tx, path, to.as_ref(), *only_if_free)
        }
        Command::TakeVolume { volume, ends, cancels } => taking::take(tx, *volume, *ends, *cancels),
        Command::DetachVolume { volume, epoch, unclean } => {
            attach::commands::detach(tx, *volume, *epoch, *unclean)
        }
        &Command::AllocateSegment { volume, epoch, layer, index, ref copysets } => {
            segments::allocate(tx, WantedSegment { volume, epoch, layer, index }, copysets)
        }
        Command::ReplicasCreated { replicas } => topology::created(tx, replicas),
        Command::TasksDone { done } => {
            for (task, copyset) in done {
                tasks::done(tx, *task, *copyset)?;
            }
            Ok(CommandOutcome::Done)
        }
        Command::Access(command) => access::commands::run(tx, command, now_unix_ms),
        Command::Mirror(command) => mirrors::commands::run(tx, command, now_unix_ms),
        Command::Nvme(command) => nvme::commands::run(tx, command, tenant.is_some(), now_unix_ms),
        Command::Peer(command) => pairing::run(tx, command, now_unix_ms),
        Command::Repository(command) => repositories::run(tx, command, now_unix_ms),
        Command::Pool(command) => pools::run(tx, command),
        Command::PoolMove(command) => pool_moves::commands::run(tx, command, tenant, now_unix_ms),
        Command::SetOut { chunkserver, reason } => {
            moves::set_out(tx, *chunkserver, *reason, now_unix_ms)
        }
        &Command::StartMove { copyset, conf_epoch, removed, to } => {
            moves::start(tx, copyset, conf_epoch, removed, to, now_unix_ms)?;
            events::record_retired(tx, now_unix_ms)
        }
        &Command::StartRemoval { copyset, conf_epoch, removed } => {
            moves::start_removal(tx, copyset, conf_epoch, removed, now_unix_ms)
        }
        &Command::FinishRemoval { copyset, conf_epoch, removed } => {
            moves::finish_removal(tx, copyset, conf_epoch, removed)?;
            events::record_retired(tx, now_unix_ms)
        }
        Command::CancelMove { copyset, added } => moves::cancel(tx, *copyset, *added),
        Command::FinishMove { copyset, added } => {
            moves::finish(tx, *copyset, *added)?;
            events::record_retired(tx, now_unix_ms)
        }
        Command::RemoveChunkserver { chunkserver } => moves::remove_chunkserver(tx, *chunkserver),
        Command::FlattenVolume { path, cancels } => {
            flatten::volume(tx, path, *cancels, now_unix_ms)
        }
        Command::Policy(command) => policies::commands::run(tx, command, now_unix_ms),
        Command::ServiceTask(command) => {
            let outcome = service_tasks::commands::run(tx, command, tenant, now_unix_ms)?;
            runs::follow(tx, outcome, now_unix_ms)
        }
        Command::EndMove { copyset, added } => {
            moves::end_cancelled(tx, *copyset, *added)?;
            events::record_retired(tx, now_unix_ms)
        }
        Command::BeginLead { tag } => version::begin_lead(tx, *tag),
        Command::NoteOutdated { chunkserver, seen } => {
            version::note_outdated(tx, *chunkserver, *seen, now_unix_ms)
        }
        Command::DeleteOrphan { chunkserver, copyset, replica } => {
            moves::delete_orphan(tx, *chunkserver, *copyset, *replica)
        }
        Command::Recovery(command) => recovery::run(tx, command),
        Command::Failover(changes) => failover::run(tx, changes, now_unix_ms),
        Command::Salvage(command) => salvage::run(tx, command, now_unix_ms),
        Command::Identity(command) => identity::run(tx, command, now_unix_ms),
        Command::MdsNode(command) => nodes::run(tx, command),
        Command::RaiseLevel { level } => level::raise(tx, *level),
        Command::Trash(command) => trash::run(tx, command, now_unix_ms),
        Command::OrderScrub { chunkservers, order } => scrubs::order(tx, chunkservers, *order),
        Command::PauseRebalance { paused } => moves::pause_rebalance(tx, *paused, now_unix_ms),
        Command::Maintenance(command) => maintenance::run(tx, command, now_unix_ms),
        Command::LimitRebalance { bytes_per_second } => {
            tx.put(&(), &RebalanceLimitRow(*bytes_per_second));
            Ok(CommandOutcome::Done)
        }
        Command::SetMetrics { on } => {
            tx.put(&(), &MetricsRow(*on));
            Ok(CommandOutcome::Done)
        }
        Command::Notify(command) => notify::run(tx, command),
        Command::Vm(command) => vms::run(tx, command),
        Command::Disk(command) => disks::run(tx, command, now_unix_ms),
        Command::RecordProblems { problems } => events::record(tx, problems, now_unix_ms),
        Command::RecordDeletion(deletion) => events::record_reported(tx, deletion, now_unix_ms),
        Command::FlattenLayer { layer } => flatten::layer(tx, *layer, now_unix_ms),
    }
}
