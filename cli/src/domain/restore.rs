//! `ogee vm backup` and `ogee vm restore`.
//!
//! Invariants: a restore uses only backups of one instant. It checks every volume before it changes
//! the first, overwrites only volumes of the same VM, and can be repeated after a failure.

use super::VmArgs;
use super::define::{DefineOptions, VmHost, require_system_libvirt};
use super::state::{self, NAME_SUFFIX, folder_of};
use super::tools::{random_uuid, virsh};
use super::volumes::{claim, look_up, owner_of, refuse_in_use};
use super::xml::Domain;
use crate::backup::repo_args::{LIST_COMMAND, ReadArgs, RepoArgs, repo_failed};
use crate::backup::{back_up_vm, restore_eagerly};
use crate::error::{CliError, ErrorKind};
use crate::output::{date, joined};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::lookup::{by_id, stat, whole};
use ogee_client::MdsClient;
use ogee_common::name::{STATE_IN_LABEL, VolumePath};
use ogee_common::owner::{Owner, OwnerKind};
use ogee_proto::mds as m;
use ogee_sdk::Selector;
use ogee_snapclone::{Asker, Index, NewVolume, RepoErrorKind, Repository, RestoreTarget, Start};
use std::collections::BTreeMap;

/// How many of a VM's older backups are examined for an alternative to a damaged one.
const OLDER_BACKUPS_MAX: usize = 32;

pub(super) const BACKUP_EXAMPLES: &str = "\
Example:
  ogee vm backup web1 --repo main

It backs up all volumes of the VM at one instant, including its definition, UEFI variables and TPM
state. A running guest is frozen through its agent. It needs an admin's certificate, because it
writes the repository itself. For regular backups, see: ogee policy --help";

pub(super) const RESTORE_EXAMPLES: &str = "\
Examples:
  ogee vm restore web1                        # it was deleted, or this is a new cluster
  ogee vm restore web1 --as web1-old          # a copy beside the original
  ogee vm restore web1 --replace --backup 90efa255

The VM is defined on this host, but not started. To list its backups: ogee backup ls web1-state";

#[derive(Debug, Clone, Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    #[command(flatten)]
    repo: RepoArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    /// The id of the backup of any of its volumes [default: the newest backup]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore it as a copy with this name, a new UUID and new MAC addresses
    #[arg(long = "as", value_name = "NAME", value_parser = names::plain)]
    copy: Option<String>,
    /// Overwrite the volumes of the stopped VM. The trash keeps their former content
    #[arg(long, conflicts_with = "copy")]
    replace: bool,
    /// The pool for new volumes [default: the one that each had, or else default]
    #[arg(long, value_parser = names::plain)]
    pool: Option<String>,
    /// Hosts that may run the VM; may be repeated [default: the same hosts as before]
    #[arg(long, value_name = "HOST|group:GROUP")]
    assign: Vec<String>,
    #[command(flatten)]
    options: DefineOptions,
    #[command(flatten)]
    repo: ReadArgs,
}

pub(super) async fn back_up(context: &Context, mut args: BackupArgs) -> Result<()> {
    args.repo.apply_default(context).await?;
    let host = VmHost::new(context, &args.vm.control)?;
    let (state, volumes) = state::find(host.cluster.mds(), &args.vm.name).await?;
    // Read the definition only to warn about disks outside Ogee. Ignore a failure, because an
    // encrypted state volume can be backed up even if we lack the key to read it.
    if let Ok(stored) = host.stored(&state).await {
        for disk in Domain::parse(&stored.state.definition, &host.rules.sockets)?.other_disks() {
            context.out.warn(&format!("{} is not in Ogee, so it is not backed up", disk.target));
        }
    }
    let paths = volumes.iter().map(|it| VolumePath::parse(&it.path).or_failure(&it.path));
    let sources = paths.map(|path| Ok(whole(&path?))).collect::<Result<_>>()?;
    back_up_vm(context, sources, args.repo).await
}

/// What happens to one backup.
enum Step {
    Create(VolumePath),
    Overwrite(m::Volume),
    /// An earlier run of this command has restored it.
    Keep(m::Volume),
}

pub(super) async fn restore(context: &Context, mut args: RestoreArgs) -> Result<()> {
    require_system_libvirt()?;
    args.repo.present.apply_default(context).await?;
    let host = VmHost::new(context, &args.vm.control)?;
    let mds = host.cluster.mds();
    let complete =
        |error: CliError| error.with_options_for(LIST_COMMAND, &args.repo.words(context));
    let (repo, backups) = find_backups(context, mds, &args).await.map_err(complete)?;
    let state_backup = backups.last().expect("the backup of the state volume comes last");
    let original = state_backup.settings.owner().cloned().ok_or(fail::failure("it has no VM"))?;
    if let Some(copy) = &args.copy
        && virsh(&["list", "--all", "--name"], "")?.lines().any(|line| line.trim() == copy)
    {
        return Err(fail::conflict(format!("the domain {copy} exists; choose another name")));
    }
    let mut steps = vec![];
    for index in &backups {
        steps.push(plan(mds, index, &original, &args).await?);
    }
    refuse_other_vm(&steps, &args.vm.name)?;
    let volumes = restore_volumes(context, &args, &repo, backups.iter().zip(steps)).await;
    let volumes = volumes.map_err(complete).map_err(|error| match args.replace {
        true => error.followed_by("do not start the VM before this command has succeeded"),
        false => error,
    })?;

    let vm = match &args.copy {
        Some(name) => volumes.iter().find_map(owner_of).unwrap_or(Owner {
            kind: OwnerKind::Vm,
            id: random_uuid()?,
            name: name.clone(),
        }),
        None => original,
    };
    let mut restored = BTreeMap::new();
    let mut state = None;
    for (index, volume) in backups.iter().zip(&volumes) {
        let volume = give_to(context, &args, &vm, index, volume).await?;
        restored.insert(index.disk, volume.disk());
        state = Some(volume);
    }
    let state = state.expect("there is a backup");
    let defined = host.define_for_command(&state, &restored, &args.options).await;
    let domain = defined.context("its volumes are restored, but it is not defined")?;
    let paths = Vec::from_iter(volumes.iter().map(|volume| &volume.path));
    let result = serde_json::json!({
        "name": domain.name, "uuid": domain.uuid, "volumes": paths, "backup": state_backup.id,
        "snapshot_unix_ms": state_backup.snapshot_unix_ms,
    });
    context.out.result(&result, |_| {
        format!(
            "restored VM {} as of {}, with the volumes {}\nit is off: virsh start {}",
            domain.name,
            date(state_backup.snapshot_unix_ms),
            joined(&paths, ", "),
            domain.quoted()
        )
    })
}

/// The backups of one VM at one instant. That of the state volume comes last.
async fn find_backups(
    context: &Context,
    mds: &MdsClient,
    args: &RestoreArgs,
) -> Result<(Repository, Vec<Index>)> {
    let repo = args.repo.open(context).await?;
    let asker = Asker { mds: Some(mds), tenant: None };
    if let Some(id) = &args.backup {
        let named = repo.resolve(id, &asker).await.map_err(repo_failed)?;
        let backups = backups_beside(&repo, &named, &asker).await?;
        // The user chose this backup, so only warn that it is marked as damaged, because the mark
        // may be forged or outdated.
        if let Ok(Some(Index { id, volume, .. })) = first_damaged(&repo, &backups).await {
            let warning = format!("backup {id} of {volume} is marked as damaged, so this may fail");
            context.out.warn(&warning);
        }
        return Ok((repo, backups));
    }
    let newest = match state::find(mds, &args.vm.name).await {
        Ok((state, _)) => newest_of_present(&repo, &state, &asker).await?,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            newest_of_deleted(&repo, &args.vm.name, &asker).await?
        }
        Err(error) => return Err(error),
    };
    let StateBackup { volume, index } = newest.ok_or_else(|| {
        fail::not_found("found no backup of this VM; give --backup with an id from: ogee backup ls")
    })?;
    let backups = backups_beside(&repo, &index, &asker).await?;
    refuse_damaged(&repo, &volume, &backups, &asker).await?;
    Ok((repo, backups))
}

/// The newest backup of a VM's state volume.
struct StateBackup {
    /// The name or the disk id under which it was found.
    volume: String,
    index: Index,
}

async fn newest_of(
    repo: &Repository,
    volume: String,
    asker: &Asker<'_>,
) -> Result<Option<StateBackup>> {
    let found = repo.resolve(&volume, asker).await;
    match found {
        Err(error) if error.kind == RepoErrorKind::NotFound => Ok(None),
        found => Ok(Some(StateBackup { volume, index: found.map_err(repo_failed)? })),
    }
}

/// For the VM that has the volume `state`. If that volume was restored and has no backup of its
/// own yet, the backups of the volumes that it was restored from count.
async fn newest_of_present(
    repo: &Repository,
    state: &m::Volume,
    asker: &Asker<'_>,
) -> Result<Option<StateBackup>> {
    let vm = state::vm_of(state)?;
    let mut disks = vec![state.disk()];
    disks.extend(state.origin.iter().flat_map(m::Origin::disks));
    for disk in disks {
        let Some(found) = newest_of(repo, disk.to_string(), asker).await? else { continue };
        let Index { disk, settings, snapshot_unix_ms, .. } = &found.index;
        // A copy that was made with --as descends from the volumes of another VM. An original that
        // was backed up after the restore has lived on, and its data has diverged from this VM's.
        let is_its = settings.owner().is_some_and(|owner| owner.is(&vm))
            && (*disk == state.native_disk() || *snapshot_unix_ms <= state.created_unix_ms);
        return Ok(is_its.then_some(found));
    }
    Ok(None)
}

/// For a VM that the cluster does not have. As in [`state::find`], `name` may also be its UUID or
/// the path of its state volume.
async fn newest_of_deleted(
    repo: &Repository,
    name: &str,
    asker: &Asker<'_>,
) -> Result<Option<StateBackup>> {
    // Try the usual name first, because the search below reads an index for every volume.
    if let Some(found) = newest_of(repo, format!("{name}{NAME_SUFFIX}"), asker).await? {
        return Ok(Some(found));
    }
    let mut states = repo.last_of_vm_states().await.map_err(repo_failed)?;
    states.retain(|index| {
        index.volume == name
            || index.settings.owner().is_some_and(|vm| vm.name == name || vm.id == name)
    });
    match &states[..] {
        [] => Ok(None),
        [only] => newest_of(repo, only.disk.to_string(), asker).await,
        several => {
            let choices = several.iter().map(|Index { id, volume, snapshot_unix_ms, .. }| {
                format!("{id} ({volume}, {})", date(*snapshot_unix_ms))
            });
            Err(fail::usage(format!(
                "several VMs have had this name; give --backup with one of: {}",
                joined(choices, ", ")
            )))
        }
    }
}

async fn first_damaged<'a>(repo: &Repository, backups: &'a [Index]) -> Result<Option<&'a Index>> {
    for index in backups {
        if repo.is_damaged(&index.key()).await.map_err(repo_failed)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Fails if one of a VM's `newest` backups is marked as damaged, and says which instant to choose
/// instead. `state` is the name or the disk id of the VM's state volume.
async fn refuse_damaged(
    repo: &Repository,
    state: &str,
    newest: &[Index],
    asker: &Asker<'_>,
) -> Result<()> {
    let Some(Index { id, volume, .. }) = first_damaged(repo, newest).await? else { return Ok(()) };
    let start = Start::After(newest[newest.len() - 1].key());
    let older =
        repo.list(Some(state), start, OLDER_BACKUPS_MAX, asker).await.map_err(repo_failed)?;
    let mut advice = format!("choose another with --backup, from: ogee backup ls {state}");
    for candidate in older.backups.iter().filter_map(|listed| listed.index.as_ref()) {
        if let Ok(backups) = backups_beside(repo, candidate, asker).await
            && first_damaged(repo, &backups).await?.is_none()
        {
            let time = date(candidate.snapshot_unix_ms);
            advice = format!("to get the older data of {time}, add: --backup {}", candidate.id);
            break;
        }
    }
    Err(fail::failure(format!(
        "the newest backup of {volume} is marked as damaged; {advice}; to try the damaged backup \
         anyway, add: --backup {id}"
    )))
}

/// The backups that were made of a VM together with `named`. That of the state volume comes last.
async fn backups_beside(repo: &Repository, named: &Index, asker: &Asker<'_>) -> Result<Vec<Index>> {
    let incomplete = || {
        fail::not_found(format!(
            "backup {} was not made together with the disks and the state volume of a VM; choose \
             another with --backup, or restore single volumes: ogee backup restore --help",
            named.id
        ))
    };
    let (group, vm) = named.group.as_ref().zip(named.settings.owner()).ok_or_else(incomplete)?;
    let mut backups = vec![];
    for member in &group.members {
        let found = repo.resolve(&format!("{member}@{}", named.snapshot), asker).await;
        let index = match found.map_err(repo_failed) {
            // Skip a member without a backup, because it may belong to another VM. If it is one of
            // this VM's disks, defining the domain later reports it as missing.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found?,
        };
        let is_of_vm = index.settings.owner().is_some_and(|owner| owner.is(vm));
        if is_of_vm && index.group == named.group && index.tenant() == named.tenant() {
            backups.push(index);
        }
    }
    backups.sort_by_key(|index| index.settings.is_vm_state());
    if backups.len() < 2 || !backups.iter().any(|index| index.settings.is_vm_state()) {
        return Err(incomplete());
    }
    Ok(backups)
}

fn unless_missing(found: Result<m::Volume>) -> Result<Option<m::Volume>> {
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => Ok(None),
        found => found.map(Some),
    }
}

async fn plan(mds: &MdsClient, index: &Index, vm: &Owner, args: &RestoreArgs) -> Result<Step> {
    let folder = folder_of(&index.volume);
    let name = &index.volume[folder.len()..];
    let path = match (&args.copy, name.strip_prefix(&vm.name)) {
        (None, _) => index.volume.clone(),
        (Some(copy), _) if index.settings.is_vm_state() => format!("{folder}{copy}{NAME_SUFFIX}"),
        (Some(copy), Some(rest)) => format!("{folder}{copy}{rest}"),
        (Some(copy), None) => format!("{folder}{copy}-{name}"),
    };
    let path = VolumePath::parse(&path).or_usage(&path)?;
    let mut present = None;
    if args.copy.is_none() {
        present = unless_missing(look_up(mds, index.disk).await)?;
    }
    if present.is_none() {
        present = unless_missing(stat(mds, &path).await)?;
    }
    let Some(volume) = present else { return Ok(Step::Create(path)) };
    let is_from_backup = volume.origin.as_ref().is_some_and(|it| it.backup == index.id.0);
    match owner_of(&volume) {
        None if is_from_backup && !volume.attached => Ok(Step::Keep(volume)),
        Some(owner) if owner.is(vm) && args.replace => {
            refuse_in_use(&volume).map(|()| Step::Overwrite(volume))
        }
        Some(owner) if owner.is(vm) => Err(fail::conflict(format!(
            "the VM still has the volume {}; add --as NAME for a copy, or --replace to overwrite it",
            volume.path
        ))),
        _ => Err(fail::conflict(format!("{} exists; choose a name with --as NAME", volume.path))),
    }
}

/// Fails if the steps would overwrite a VM that does not have this name now. A backup leads to its
/// VM by UUID, so it may lead to one that has been renamed, or that the user did not mean at all.
fn refuse_other_vm(steps: &[Step], name: &str) -> Result<()> {
    let mut other = None;
    for step in steps {
        let Step::Overwrite(volume) = step else { continue };
        let vm = state::vm_of(volume)?;
        // One match is enough, because the disks of a renamed VM get its name later.
        if vm.name == name || vm.id == name || state::is_state_volume(volume) && volume.path == name
        {
            return Ok(());
        }
        other = Some(vm.name);
    }
    other.map_or(Ok(()), |other| {
        Err(fail::conflict(format!(
            "the backup belongs to the VM that is now called {other}; give that name to overwrite \
             it, or use --as NAME instead of --replace for a copy"
        )))
    })
}

async fn restore_volumes(
    context: &Context,
    args: &RestoreArgs,
    repo: &Repository,
    steps: impl Iterator<Item = (&Index, Step)>,
) -> Result<Vec<m::Volume>> {
    let pools = context.mds()?.list_pools().await.context("list the pools")?.pools;
    let mut volumes = vec![];
    for (index, step) in steps {
        let target = match step {
            Step::Keep(volume) => {
                volumes.push(volume);
                continue;
            }
            Step::Overwrite(volume) => RestoreTarget::InPlace { volume: volume.id },
            Step::Create(path) => {
                let settings = &index.settings;
                let former =
                    pools.iter().map(|it| it.name.clone()).find(|it| it == settings.pool());
                let pool = args.pool.clone().or(former).unwrap_or_default();
                let mut labels = settings.labels().clone();
                labels.remove(STATE_IN_LABEL);
                let limits = settings.limits().map(Into::into);
                RestoreTarget::New(NewVolume {
                    labels,
                    limits,
                    ..NewVolume::plain(path, pool, None)
                })
            }
        };
        let restored = restore_eagerly(context, repo, &args.repo.repo, index, target).await;
        volumes.push(restored.context(format!("restore {}", index.volume))?);
    }
    Ok(volumes)
}

/// Makes a restored volume a disk of the VM, and returns it as it is then.
async fn give_to(
    context: &Context,
    args: &RestoreArgs,
    vm: &Owner,
    index: &Index,
    volume: &m::Volume,
) -> Result<m::Volume> {
    let mds = context.mds()?;
    let is_new = volume.owner.is_none();
    if let Some(origin) = volume.origin.as_ref().filter(|_| is_new && args.copy.is_none()) {
        // Try to give the volume its original's disk id, so that the guest sees the old serial
        // number. This fails unless the caller is an admin and the id is free; the definition then
        // gets the volume's new id instead.
        let disk = origin.known_as.clone();
        drop(mds.adopt_disk(m::AdoptDiskRequest { volume: volume.id, disk, dry_run: false }).await);
    }
    let hosts = if args.assign.is_empty() { index.settings.lasting_hosts() } else { &args.assign };
    if !hosts.is_empty() && (is_new || !args.assign.is_empty()) {
        let assigned =
            context.client()?.assign_volume(Selector::volume_id(volume.id), hosts, &[]).await;
        let advice = "repeat the command with --assign, such as --assign group:all";
        assigned.map_err(|error| CliError::from(error).with_advice(advice))?;
    }
    claim(&mds, volume.native_disk(), vm.clone()).await?;
    stat(&mds, &by_id(volume.id)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::MemoryDevice;
    use ogee_common::name::STATE_OF_LABEL;
    use ogee_common::owner::DiskId;
    use ogee_snapclone::{Backend, BackupGroup, BackupReason, NewRepository, Source, Throttle};
    use serde_json::json;

    /// Backs up the disk and the state volume of the VM `web` at one instant.
    async fn back_up_web(repo: &Repository, point: u64) -> Vec<Index> {
        back_up_web_in(repo, point, "", [1, 2]).await
    }

    async fn back_up_web_in(
        repo: &Repository,
        point: u64,
        folder: &str,
        ids: [u8; 2],
    ) -> Vec<Index> {
        let members: [DiskId; 2] = ids.map(|n| format!("abababababababab-{n}").parse().unwrap());
        let volumes = [("web-disk", json!({})), ("web-state", json!({STATE_OF_LABEL: "web"}))];
        let mut made = vec![];
        for (disk, (volume, labels)) in members.into_iter().zip(volumes) {
            let mut settings = json!(ogee_snapclone::site::VolumeSettings::default());
            settings["labels"] = labels;
            let vm = Owner { kind: OwnerKind::Vm, id: "1".into(), name: "web".into() };
            settings["owner"] = json!(vm);
            let source = Source {
                disk,
                volume: format!("{folder}{volume}"),
                snapshot: format!("s{point}"),
                snapshot_unix_ms: point,
                positions: vec![],
                full: false,
                reason: BackupReason::Manual,
                retention: None,
                group: Some(BackupGroup { point, members: members.into() }),
                parent: None,
                settings: serde_json::from_value(settings).unwrap(),
                related: None,
                backing: None,
            };
            let (device, throttle) = (MemoryDevice::new(4096), Throttle::default());
            let report = ogee_snapclone::export(repo, &device, source, &throttle, |_| ()).await;
            made.push(report.unwrap().index);
        }
        made
    }

    #[tokio::test]
    async fn a_deleted_vm_is_found_in_any_folder_unless_its_name_is_ambiguous() {
        let folder = tempfile::tempdir().unwrap();
        let backend = Backend::directory(folder.path());
        let repo = Repository::create(backend, NewRepository::default()).await.unwrap();
        let find = async |name: &str| {
            let found = newest_of_deleted(&repo, name, &Asker::default()).await;
            found.map(|found| found.map(|it| it.index.id))
        };
        back_up_web_in(&repo, 1, "prod/", [1, 2]).await;
        let prod = back_up_web_in(&repo, 2, "prod/", [1, 2]).await[1].id;
        assert_eq!(find("web").await.unwrap(), Some(prod));
        assert_eq!(find("db").await.unwrap(), None);
        let test = back_up_web_in(&repo, 3, "test/", [3, 4]).await[1].id;
        let text = find("web").await.unwrap_err().chain();
        assert!([prod, test].iter().all(|id| text.contains(&id.to_string())), "{text}");
        assert_eq!(find("prod/web-state").await.unwrap(), Some(prod));
    }

    #[tokio::test]
    async fn a_damaged_disk_is_refused_with_the_newest_instant_that_has_no_damage() {
        let folder = tempfile::tempdir().unwrap();
        let backend = Backend::directory(folder.path());
        let repo = Repository::create(backend, NewRepository::default()).await.unwrap();
        let first = back_up_web(&repo, 1).await;
        let second = back_up_web(&repo, 2).await;
        let newest = back_up_web(&repo, 3).await;
        let check = async || refuse_damaged(&repo, "web-state", &newest, &Asker::default()).await;
        repo.mark_damaged(&second[0].key()).await;
        check().await.unwrap();
        repo.mark_damaged(&newest[0].key()).await;
        let text = check().await.unwrap_err().chain();
        assert!(text.contains(&format!("add: --backup {};", first[1].id)), "{text}");
        assert!(text.ends_with(&format!("anyway, add: --backup {}", newest[0].id)), "{text}");
    }
}
