//! `ogee key` and `ogee volume rekey`: the wrapping keys of encrypted volumes.
//!
//! Invariants: no command prints a key, or removes a version from its file. A new version is on
//! disk before any volume can need it.

use crate::error::{CliError, ErrorKind};
use crate::output::{counted, joined, or_dash, table};
use crate::{Context, Result};
use clap::{Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::lookup::stat;
use ogee_client::encryption::{KeyError, Keyring, SecretText, WrappingKey};
use ogee_client::{MdsCallError, MdsClient};
use ogee_common::name::{VolumePath, id_text, parse_id};
use ogee_os::files::folder_of;
use ogee_proto::key::{KEY_NAME_RULE, is_key_name};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_sdk::{Client, Labels, ListOptions, VolumeInfo};
use ogee_snapclone::Index;
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

pub(crate) const EXAMPLES: &str = "\
Examples:
  ogee key create team-a
  ogee volume create team-a/db --size 64G --encrypt team-a
  ogee key rotate team-a        # then copy the file to the other hosts that have it
  ogee volume rekey --from-key team-a

A key is the file NAME.key in --key-dir. If there is none, the shell runs OGEE_KEY_COMMAND, which
prints the key that $OGEE_KEY_NAME names. Only hosts that serve or export a volume need its key.
The cluster has no copy: without the key, the volume and its backups are lost.";

pub(crate) const REKEY_EXAMPLES: &str = "\
Examples:
  ogee volume rekey team-a/db --to-key team-b
  ogee volume rekey --from-key team-a         # all its volumes get its newest version

First give the new key to every host that serves these volumes. Keep the old one for old backups.
During the volume's trash retention time, the old key is enough to undo a rekey or to repair a
damaged wrapped key: ogee volume rekey VOLUME --to-key OLD_KEY";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum KeyCommand {
    /// Make a random key in a file on this host
    Create {
        /// Its name
        #[arg(value_parser = name)]
        key: String,
        /// Do not ask the cluster whether volumes need a version that this host lacks
        #[arg(long)]
        force: bool,
    },
    /// Add a new version to a key's file; the old versions still open their volumes and backups
    Rotate {
        /// Its name
        #[arg(value_parser = name)]
        key: String,
        /// Do not ask the cluster whether volumes need a version that this host lacks
        #[arg(long)]
        force: bool,
    },
    /// List the keys that this host has, and those that volumes need
    Ls,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RekeyArgs {
    /// The volumes
    #[arg(value_name = "VOLUME", value_parser = VolumePath::parse)]
    #[arg(required_unless_present = "from")]
    volumes: Vec<VolumePath>,
    /// All volumes with this key, also deleted ones that still have data
    #[arg(long = "from-key", value_name = "KEY", value_parser = name, conflicts_with = "volumes")]
    from: Option<String>,
    /// The new key [default: the newest version of the present one]
    #[arg(long = "to-key", value_name = "KEY", value_parser = name)]
    to: Option<String>,
    /// Copy the wrapped data key from a related volume, such as the original of a restored backup.
    /// This needs no key
    #[arg(long, value_name = "VOLUME", value_parser = VolumePath::parse)]
    #[arg(conflicts_with_all = ["from", "to", "now"])]
    like: Option<VolumePath>,
    /// Discard the previous wrapped key now, so that the old key cannot undo the rekey; needs the
    /// admin role
    #[arg(long)]
    now: bool,
}

/// Parses the name of a key.
pub(crate) fn name(text: &str) -> Result<String, String> {
    if is_key_name(text) {
        return Ok(text.to_owned());
    }
    Err(format!("expected the name of a key, not its file: {KEY_NAME_RULE}"))
}

/// Says whether a volume or a backup is encrypted.
pub(crate) fn describe(name: Option<&str>, fingerprint: Option<&str>) -> String {
    match name.zip(fingerprint) {
        Some((name, fingerprint)) => format!("with key {name} ({fingerprint})"),
        None => "no".to_owned(),
    }
}

fn key_failed(action: String, error: KeyError) -> CliError {
    CliError::caused(ErrorKind::Denied, action, error).with_reason(MdsErrorKind::NeedsKey.as_str())
}

/// The error for a backup whose key is missing or wrong.
pub(crate) fn backup_locked(index: &Index, error: KeyError) -> CliError {
    let key = index.wrapped_key().map(ToString::to_string).unwrap_or_default();
    key_failed(format!("backup {} is encrypted with key {key}", index.id), error)
}

pub(crate) async fn run(context: &Context, command: KeyCommand) -> Result<()> {
    let keys = context.keys()?;
    let is_new = matches!(command, KeyCommand::Create { .. });
    let (key, force) = match command {
        KeyCommand::Create { key, force } | KeyCommand::Rotate { key, force } => (key, force),
        KeyCommand::Ls => return list(context, &keys).await,
    };
    let failed = |error| key_failed(format!("use key {key}"), error);
    let path = keys.file(&key).map_err(failed)?;
    let found = keys.find(&key).await;
    let advice = if is_new {
        // Also refuse if the key command supplies this key, because a new file would take
        // precedence over it.
        if found.is_ok() || path.exists() {
            return Err(fail::conflict(format!("key {key} already exists; see: ogee key ls")));
        }
        refuse_stale(context, &key, &[], force).await?;
        create_file(&path).map_err(|e| CliError::file("create", &path, e))?;
        if let Err(error @ KeyError::Shared(_)) = found {
            context.out.warn(&format!("this file hides any key {key} of the key command; {error}"));
        }
        "keep a copy in a safe place: without it, its volumes and their backups are lost".to_owned()
    } else {
        let versions = found.map_err(failed)?.fingerprints();
        if !path.exists() {
            let advice = "let it print a new first line, such as that of: openssl rand -hex 32";
            return Err(fail::usage(format!("key {key} comes from the key command; {advice}")));
        }
        refuse_stale(context, &key, &versions, force).await?;
        add_version(&path).map_err(|e| CliError::file("write", &path, e))?;
        format!("update all copies of this file, then: ogee volume rekey --from-key {key}")
    };
    let fingerprint = format!("{:016x}", keys.find(&key).await.map_err(failed)?.fingerprints()[0]);
    context.out.result(&json!({"key": key, "fingerprint": fingerprint, "file": path}), |_| {
        format!("wrote key {key} ({fingerprint}) to {}\n{advice}", path.display())
    })
}

/// Refuses to change a key if this host lacks a version of it that volumes use. The user will copy
/// this host's file over those of other hosts, which would destroy that version.
async fn refuse_stale(context: &Context, key: &str, versions: &[u64], force: bool) -> Result<()> {
    if force || !context.names_cluster() {
        return Ok(());
    }
    let users = key_users(context).await;
    let users = users.map_err(|error| error.followed_by("or skip this check with --force"))?;
    let here: Vec<_> = versions.iter().map(|it| format!("{it:016x}")).collect();
    match users.iter().find(|user| user.key == key && !here.contains(&user.fingerprint)) {
        None => Ok(()),
        Some(KeyUser { volume, fingerprint, .. }) => Err(fail::conflict(format!(
            "volume id:{volume} needs key {key} ({fingerprint}), which this host lacks; get that \
             from a host that has it, or add --force if it is lost"
        ))),
    }
}

fn create_file(path: &Path) -> io::Result<()> {
    let folder = folder_of(path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    // The packaged folder is setgid, so its files get the group of the host daemon, which must read
    // them.
    if folder.metadata()?.mode() & 0o2000 != 0 {
        file.as_file().set_permissions(Permissions::from_mode(0o640))?;
    }
    writeln!(file, "{}", *WrappingKey::random_line())?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    // Sync the whole file system, because the parent folders may be new too.
    Ok(rustix::fs::syncfs(File::open(folder)?)?)
}

fn add_version(path: &Path) -> io::Result<()> {
    let path = path.canonicalize()?;
    // Lock the folder, because two concurrent rotations would lose one of the new versions.
    let folder = File::open(folder_of(&path))?;
    folder.lock()?;
    let old = SecretText::new(std::fs::read_to_string(&path)?);
    let access = path.metadata()?;
    let mut file = tempfile::NamedTempFile::new_in(folder_of(&path))?;
    fchown(&file, Some(access.uid()), Some(access.gid()))?;
    file.as_file().set_permissions(access.permissions())?;
    write!(file, "{}\n{}", *WrappingKey::random_line(), *old)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    folder.sync_all()
}

/// An encrypted volume, which may be deleted.
struct KeyUser {
    volume: u64,
    key: String,
    fingerprint: String,
}

impl KeyUser {
    fn of(volume: m::Volume) -> Option<Self> {
        let key = volume.key?;
        Some(Self { volume: volume.id, fingerprint: key.fingerprint_text(), key: key.name })
    }

    fn of_info(volume: VolumeInfo) -> Option<Self> {
        Some(Self { volume: volume.id, key: volume.key?, fingerprint: volume.key_fingerprint? })
    }
}

/// The encrypted volumes that the caller reaches.
async fn key_users(context: &Context) -> Result<Vec<KeyUser>> {
    let cluster = context.cluster()?;
    let mds = cluster.mds();
    match users_in_cluster(mds).await {
        Err(error) if error.kind == MdsErrorKind::Denied => {}
        listed => return listed.context("list the volumes"),
    }
    let client = Client::from_engine(cluster.clone());
    let live = client.list_volumes(&ListOptions::new()).await?.volumes;
    let mut users: Vec<_> = live.into_iter().filter_map(KeyUser::of_info).collect();
    let Some(who) = cluster.principal().filter(|who| who.tenant().is_some()) else {
        return Ok(users);
    };
    // A tenant finds its deleted volumes through the trash, and through their snapshots.
    let mut deleted = BTreeSet::new();
    for item in mds.list_trash().await.context("list the trash")?.items {
        deleted.extend(Some(item.volume).filter(|id| *id != 0).or(parse_id(&item.path)));
    }
    for snapshot in client.list_snapshots(&Labels::new(), 0, usize::MAX).await? {
        if snapshot.deleted_volume.is_some_and(|path| who.covers(&path)) {
            deleted.insert(snapshot.volume_id);
        }
    }
    for volume in deleted {
        let found = mds.find_volume(m::FindVolumeRequest { volume, even_if_deleted: true }).await;
        users.extend(KeyUser::of(found.context("look up a deleted volume")?));
    }
    Ok(users)
}

async fn users_in_cluster(mds: &MdsClient) -> Result<Vec<KeyUser>, MdsCallError> {
    let mut users = vec![];
    let mut next = Some(0);
    while let Some(after) = next {
        let page = mds.list_all_volumes(m::ListAllVolumesRequest { after }).await?;
        users.extend(page.volumes.into_iter().filter_map(KeyUser::of));
        next = page.next_after;
    }
    Ok(users)
}

/// One version of a key.
#[derive(Debug, Serialize)]
struct KeyView {
    key: String,
    fingerprint: String,
    /// `newest`, `older` or `missing`.
    on_this_host: &'static str,
    /// How many volumes use this version, including deleted ones that still have data. `None`
    /// without a cluster.
    volumes: Option<usize>,
}

async fn list(context: &Context, keys: &Keyring) -> Result<()> {
    let mut counts = BTreeMap::<String, BTreeMap<String, usize>>::new();
    let has_cluster = context.names_cluster();
    for user in if has_cluster { key_users(context).await? } else { vec![] } {
        *counts.entry(user.key).or_default().entry(user.fingerprint).or_default() += 1;
    }
    let files = keys.dir().and_then(|dir| dir.read_dir().ok());
    for file in files.into_iter().flatten() {
        let file = file.or_failure("list the keys")?.file_name();
        if let Some(key) = file.to_str().and_then(|file| file.strip_suffix(".key")) {
            counts.entry(key.to_owned()).or_default();
        }
    }
    let mut views = vec![];
    for (key, mut used) in counts {
        let here = match keys.find(&key).await {
            Ok(found) => found.fingerprints(),
            Err(KeyError::NoFile { .. }) => vec![],
            Err(error) => {
                context.out.warn(&key_failed(format!("key {key}"), error).chain());
                vec![]
            }
        };
        let mut add = |fingerprint, on_this_host, count| {
            let volumes = has_cluster.then_some(count);
            views.push(KeyView { key: key.clone(), fingerprint, on_this_host, volumes });
        };
        for (position, fingerprint) in here.iter().map(|it| format!("{it:016x}")).enumerate() {
            let count = used.remove(&fingerprint).unwrap_or(0);
            add(fingerprint, if position == 0 { "newest" } else { "older" }, count);
        }
        for (fingerprint, count) in used {
            add(fingerprint, "missing", count);
        }
    }
    context.out.result(&views, |views| {
        table(views)
            .column("KEY", |it| &it.key)
            .column("FINGERPRINT", |it| &it.fingerprint)
            .column("ON THIS HOST", |it| it.on_this_host)
            .column("VOLUMES", |it| or_dash(it.volumes))
            .counted("version")
    })
}

/// Rekeys the selected volumes. It continues after a volume whose key is missing, so that one
/// volume does not hold up a rotation.
pub(crate) async fn rekey(context: &Context, client: &Client, args: &RekeyArgs) -> Result<()> {
    let mut chosen = BTreeMap::new();
    for path in &args.volumes {
        let id = match parse_id(path.as_str()) {
            Some(id) => id,
            None => client.volume(path.as_str()).await?.id,
        };
        let Some(key) = client.key_name(id).await? else {
            let advice =
                format!("copy it: ogee volume clone {path}@SNAPSHOT NEW_VOLUME --encrypt KEY");
            return Err(fail::usage(format!("{path} is not encrypted")).with_advice(&advice));
        };
        chosen.insert(id, key);
    }
    if let Some(from) = &args.from {
        let users = key_users(context).await?.into_iter().filter(|user| user.key == *from);
        chosen.extend(users.map(|user| (user.volume, user.key)));
        if chosen.is_empty() {
            return Err(fail::not_found(format!("no volume has key {from}; see: ogee key ls")));
        }
    }
    let mds = context.mds()?;
    let rekey_one = async |volume, present| -> Result<VolumeInfo> {
        let Some(relative) = &args.like else {
            // Check that this host has the volume's current key version. With an outdated key file,
            // the rekey would silently undo the last rotation.
            if args.to.is_none() {
                client.data_key(volume).await?;
            }
            let key = args.to.as_ref().unwrap_or(present);
            return Ok(client.rekey_volume(id_text(volume), key, args.now).await?);
        };
        let plain = || fail::usage(format!("{relative} is not encrypted"));
        let key = Some(stat(&mds, relative).await?.key.ok_or_else(plain)?);
        let live = client.volume(id_text(volume)).await?;
        let changed = mds.rekey_volume(m::RekeyVolumeRequest { volume, key }).await;
        changed.context(format!("give {} the key of {relative}", live.path))?;
        Ok(client.volume(&live).await?)
    };
    let mut done = vec![];
    let mut failure = None;
    for (id, present) in &chosen {
        match rekey_one(*id, present).await {
            Ok(volume) => done.push(volume),
            Err(error) => {
                let is_outage = error.kind() == ErrorKind::Unavailable;
                failure.get_or_insert(error);
                if is_outage {
                    break;
                }
            }
        }
    }
    let attached = done.iter().filter(|volume| volume.attached).count();
    if attached > 0 {
        let volumes = counted(attached, "attached volume");
        context.out.warn(&format!(
            "{volumes}: a daemon that restarts needs the new key; check on each host: ogee key ls"
        ));
    }
    match failure {
        Some(error) if done.is_empty() => return Err(error),
        Some(error) => {
            return Err(error.within(format!(
                "rekeyed only {} of {} volumes",
                done.len(),
                chosen.len()
            )));
        }
        None => {}
    }
    let line = |v: &VolumeInfo| {
        format!("{} opens {}", v.path, describe(v.key.as_deref(), v.key_fingerprint.as_deref()))
    };
    context.out.result(&done, |done| joined(done.iter().map(line), "\n"))
}
