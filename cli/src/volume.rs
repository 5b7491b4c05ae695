//! `ogee volume`: the namespace of volumes.

use crate::error::CliError;
use crate::key;
use crate::labels::{self, LabelArgs};
use crate::nbd::map;
use crate::output::{Output, Progress, counted, date, fields, or_dash};
use crate::policy::coverage::Coverage;
use crate::qos::{self, LimitArgs, SetArgs};
use crate::trash::how_to_restore;
use crate::volume_space::{InfoArgs, info};
use crate::{
    Context, Result, adopt, attach, libvirt, names, pool_move, task, verify, volume_list, why,
};
use clap::{ArgGroup, Args, Subcommand};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::lookup::stat;
use ogee_cli_support::work::Poller;
use ogee_common::limits::{PAGE_BYTES, SECTOR_BYTES, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN};
use ogee_common::name::VolumePath;
use ogee_common::size::{ByteLen, parse_bytes, parse_rate, parse_size};
use ogee_sdk::{Client, CreateOptions, DeleteOptions, ErrorKind, Owner, Selector, VolumeInfo};

/// The warning for when the MDS has taken a volume from its client, but a copyset has not yet
/// confirmed the fence.
const UNFENCED: &str = "some copysets do not refuse its old client yet; they will when they are \
                        back (see: ogee status)";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create an empty volume
    #[command(after_help = "Example:\n  ogee volume create tenant-a/web/disk0 --size 64G")]
    Create(CreateArgs),
    /// Create a volume that shares all data with a snapshot; instant at any size
    #[command(
        after_help = "Examples:\n  ogee volume clone golden@v1 vm1\n  ogee volume clone golden vm2"
    )]
    Clone(crate::snapshot::CloneArgs),
    /// List the volumes of a folder, or the largest or busiest ones
    #[command(after_help = volume_list::HELP)]
    Ls(volume_list::LsArgs),
    /// Set, remove or show labels
    #[command(after_help = "Example:\n  ogee volume label vm1 team=web --remove test")]
    Label(LabelArgs),
    /// Show a volume and its space usage
    #[command(
        after_help = "Examples:\n  ogee volume show tenant-a/web/disk0\n  ogee volume show tenant-a/web/disk0 --json --space-timeout 300\n\n\
        `data` is the data in the volume, counted in pages of 4 KiB. Writes increase it, and\n\
        discards (fstrim) reduce it. For a clone, or after a rollback, `exclusive` is the part\n\
        written since then. Data that only snapshots keep is not included."
    )]
    Show(InfoArgs),
    /// Delete a volume that is detached; its snapshots and clones stay
    #[command(
        after_help = "Examples:\n  ogee volume rm tenant-a/web/disk0\n  ogee volume rm golden.importing --force"
    )]
    Rm(RmArgs),
    /// Serve a volume on this host: to a libvirt VM, or on a vhost-user or NBD socket
    #[command(after_help = attach::ATTACH_HELP)]
    Attach(attach::AttachArgs),
    /// Stop serving a volume on this host, or take it from a client that is gone
    #[command(after_help = attach::DETACH_HELP)]
    Detach(attach::DetachArgs),
    /// List the volumes that this host serves
    #[command(after_help = "Examples:\n  ogee volume attached\n  ogee volume attached --stats")]
    Attached(attach::AttachedArgs),
    /// Map a volume or snapshot to a local block device (/dev/nbdN) and keep it connected
    #[command(after_help = map::MAP_EXAMPLES)]
    Map(map::MapArgs),
    /// Flush a mapped device and detach it
    #[command(after_help = map::UNMAP_EXAMPLES)]
    Unmap(map::UnmapArgs),
    /// List the devices that are mapped on this host
    #[command(alias = "showmapped", after_help = "Example:\n  ogee volume mapped")]
    Mapped(map::DirArgs),
    /// Print the libvirt XML for a volume: a disk element or a whole domain
    #[command(after_help = libvirt::EXAMPLES)]
    LibvirtXml(libvirt::LibvirtXmlArgs),
    /// Give a detached volume to another VM, or to whichever attaches it next
    #[command(after_help = "Examples:\n  ogee volume hand-over web1 --to-nobody\n  \
        ogee volume hand-over web1 --to-vm 7b1f6c0e-52a4-4d0b-9c3e-0a8d2f5e6b71 --name web2\n\n\
        Remove the disk from its former VM first: that VM may otherwise take it again, or fail to\n\
        start.")]
    HandOver(HandOverArgs),
    /// Give restored volumes their old disk ids, so that old VM definitions and claims find them
    #[command(
        after_help = "Examples:\n  ogee volume adopt --all --dry-run\n  ogee volume adopt web1\n\n\
        Do this before their guests start. It cannot be undone. Make sure that those guests do not\n\
        still run on the old cluster."
    )]
    Adopt(adopt::AdoptArgs),
    /// Allow hosts to attach a volume; for a live migration, assign both source and destination
    #[command(
        after_help = "Examples:\n  ogee volume assign vm1 hv1 hv2\n  ogee volume assign vm1 group:all"
    )]
    Assign(HostArgs),
    /// Revoke hosts' permission to attach a volume; they must not have it attached
    #[command(after_help = "Example:\n  ogee volume unassign vm1 hv1")]
    Unassign(HostArgs),
    /// Grow a volume; a running guest sees the new size
    #[command(after_help = "Example:\n  ogee volume resize tenant-a/web/disk0 --size 128G")]
    Resize {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// The new size, or what to add: 128G, +10G
        #[arg(short, long, value_parser = new_size, required_unless_present = "bare_size")]
        size: Option<NewSize>,
        /// The same as --size
        #[arg(value_name = "SIZE", value_parser = new_size, conflicts_with = "size")]
        bare_size: Option<NewSize>,
    },
    /// Set a volume's IO limits, which apply immediately, or its detection of zeros
    #[command(
        after_help = "Examples:\n  ogee volume set tenant-a/web/disk0 --iops 500:2000:30 --write-mib 100\n  \
        ogee volume set tenant-a/web/disk0 --iops none\n\n\
        500:2000:30 allows 500 per second, with bursts of 2000 per second for 30 s after an idle\n\
        period. Limits that you omit are unchanged. A read-only attachment keeps the limits that\n\
        applied when it was attached."
    )]
    Set(SetArgs),
    /// Change the key that opens encrypted volumes; no data is rewritten
    #[command(after_help = key::REKEY_EXAMPLES)]
    Rekey(key::RekeyArgs),
    /// Rename a volume; an attached client is not affected
    #[command(after_help = "Example:\n  ogee volume rename tenant-a/web/disk0 tenant-a/old/disk0")]
    Rename {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Its new path; missing folders are created
        #[arg(value_parser = VolumePath::parse)]
        new_name: VolumePath,
    },
    /// Move a volume and its snapshots to another pool, while its guest runs
    #[command(after_help = pool_move::HELP)]
    Move(pool_move::MoveArgs),
    /// Make a clone independent by copying its parents' data into it, in the background
    #[command(
        after_help = "Examples:\n  ogee volume flatten tenant-a/web/disk0 --wait\n  ogee volume flatten tenant-a/web/disk0 --cancel\n\n\
        Guests keep running meanwhile. A deleted parent is freed with its last clone.\n\
        Rate: flatten_mib_per_second of the chunkservers."
    )]
    Flatten(FlattenArgs),
    /// Copy the rest of a lazily restored volume, so that it no longer depends on its backup
    #[command(
        after_help = "Example:\n  ogee volume hydrate tenant-a/web/disk0 --bandwidth 50MiB\n\n\
        By default, `ogee backup restore --lazy` starts this task. Starting another is harmless."
    )]
    Hydrate {
        /// The volume
        #[arg(value_parser = VolumePath::parse)]
        volume: VolumePath,
        /// Maximum bytes per second read from the repository, e.g. 50MiB
        #[arg(long = "bandwidth", value_parser = parse_rate, value_name = "BYTES")]
        throttle: Option<u64>,
    },
    /// Verify all replicas of a volume and repair any damage, or compute its checksum
    #[command(after_help = verify::HELP)]
    Verify(verify::VerifyArgs),
    /// Why is this disk slow? Watch a volume's IO, and say where the time goes
    #[command(after_help = "Example:\n  ogee volume why vm1")]
    Why(why::WhyArgs),
    /// Benchmark volumes and report throughput, latency and resource usage
    #[command(after_help = ogee_bench::EXAMPLES)]
    Bench(Box<ogee_bench::BenchArgs>),
}

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// The new volume; missing folders are created
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Size, for example 64G; rounded up to a sector
    #[arg(short, long, value_parser = volume_size, required_unless_present = "bare_size")]
    size: Option<u64>,
    /// The same as --size
    #[arg(value_name = "SIZE", value_parser = volume_size, conflicts_with = "size")]
    bare_size: Option<u64>,
    /// The pool of chunkservers that holds it
    #[arg(long, value_parser = names::plain, default_value = "default")]
    pool: String,
    /// Logical sector size, 512 or 4096; cannot be changed later, and clones inherit it
    #[arg(long, value_name = "BYTES", value_parser = sector_size, default_value_t = SECTOR_BYTES)]
    sector_size: u32,
    /// Encrypt it, with the key of this name; see: ogee key --help
    #[arg(long, value_name = "KEY", value_parser = key::name)]
    encrypt: Option<String>,
    /// A label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = names::label)]
    label: Vec<(String, String)>,
    /// Succeed if exactly this volume exists already
    #[arg(long)]
    exist_ok: bool,
    #[command(flatten)]
    limits: LimitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct HostArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Host names as given when joining, or group:GROUP; see: ogee access group ls
    #[arg(value_name = "HOST", required = true, value_parser = names::host_or_group)]
    hosts: Vec<String>,
}

#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("to").args(["to_vm", "to_nobody"]).required(true))]
pub(crate) struct HandOverArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// The new owner; see: virsh domuuid DOMAIN
    #[arg(long, value_name = "UUID", value_parser = vm_uuid)]
    to_vm: Option<String>,
    /// What to call that VM until it starts [default: its UUID]
    #[arg(long, conflicts_with = "to_nobody")]
    name: Option<String>,
    /// Leave it without an owner
    #[arg(long)]
    to_nobody: bool,
}

/// Parses a UUID, and writes it as libvirt does.
fn vm_uuid(text: &str) -> Result<String, &'static str> {
    let digits = text.replace('-', "").to_ascii_lowercase();
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err("this is not a UUID; see: virsh domuuid DOMAIN");
    }
    Ok([0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-"))
}

#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// First take the volume from the client that has it attached, whether running or dead
    #[arg(long)]
    force: bool,
    /// Delete it permanently, bypassing the trash
    #[arg(long)]
    now: bool,
    /// Delete its snapshots too
    #[arg(long)]
    with_snapshots: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct FlattenArgs {
    /// The volume
    #[arg(value_parser = VolumePath::parse)]
    volume: VolumePath,
    /// Wait for completion, with a progress bar
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Stop flattening; data already copied is kept and not copied again
    #[arg(long)]
    cancel: bool,
}

/// Parses a volume size, rounds it up to 512 bytes and checks its range.
pub(crate) fn volume_size(text: &str) -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
    let bytes = parse_size(text)?;
    let rounded = bytes.checked_next_multiple_of(SECTOR_BYTES.into()).unwrap_or(u64::MAX);
    if (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&rounded) {
        return Ok(rounded);
    }
    let min = ByteLen(VOLUME_BYTES_MIN);
    let max = ByteLen(VOLUME_BYTES_MAX);
    Err(format!("volume size must be between {min} and {max}").into())
}

/// Parses a logical sector size: 512 or 4,096 bytes.
pub(crate) fn sector_size(text: &str) -> Result<u32, String> {
    match parse_bytes(text).ok().and_then(|bytes| u32::try_from(bytes).ok()) {
        Some(bytes @ (SECTOR_BYTES | PAGE_BYTES)) => Ok(bytes),
        _ => Err("sector size must be 512 or 4096".to_owned()),
    }
}

/// The argument of `resize`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NewSize {
    Total(u64),
    More(u64),
}

fn new_size(text: &str) -> Result<NewSize, Box<dyn std::error::Error + Send + Sync>> {
    match text.strip_prefix('+') {
        Some(more) => volume_size(more).map(NewSize::More),
        None => volume_size(text).map(NewSize::Total),
    }
}

pub(crate) async fn run(context: &Context, command: VolumeCommand) -> Result<()> {
    // The commands listed here connect to the cluster themselves, or need only this host. `manage`
    // runs the others.
    match command {
        VolumeCommand::Attach(args) => Box::pin(attach::attach(context, args)).await,
        VolumeCommand::Detach(args) => attach::detach(context, args).await,
        VolumeCommand::Attached(args) => attach::list(context, &args).await,
        VolumeCommand::Map(args) => map::map(context, args).await,
        VolumeCommand::Unmap(args) => map::unmap(context, &args).await,
        VolumeCommand::Mapped(args) => map::ls(context, &args),
        VolumeCommand::LibvirtXml(args) => libvirt::run(context, &args).await,
        VolumeCommand::Clone(args) => Box::pin(crate::snapshot::clone_volume(context, args)).await,
        VolumeCommand::Verify(args) => Box::pin(verify::run(context, args)).await,
        VolumeCommand::Why(args) => why::run(context, args).await,
        VolumeCommand::Bench(args) => ogee_bench::run(context, *args).await,
        command => manage(context, command).await,
    }
}

async fn manage(context: &Context, command: VolumeCommand) -> Result<()> {
    let client = context.client()?;
    let out = context.out;
    match command {
        VolumeCommand::Create(args) => create(&client, out, args).await,
        VolumeCommand::Ls(args) => volume_list::run(context, &client, args).await,
        VolumeCommand::Rekey(args) => key::rekey(context, &client, &args).await,
        VolumeCommand::Label(args) => labels::run(context, args).await,
        VolumeCommand::Show(args) => info(context, &client, &args).await,
        VolumeCommand::Assign(to) => assign(&client, out, &to.volume, &to.hosts, &[]).await,
        VolumeCommand::Unassign(from) => assign(&client, out, &from.volume, &[], &from.hosts).await,
        VolumeCommand::HandOver(args) => hand_over(&client, out, &args).await,
        VolumeCommand::Adopt(args) => adopt::run(context, &args).await,
        VolumeCommand::Rm(args) => remove(&client, out, args).await,
        VolumeCommand::Resize { volume, size, bare_size } => {
            let old = client.volume(volume.as_str()).await?;
            let size = match size.or(bare_size).unwrap_or(NewSize::More(0)) {
                NewSize::Total(size) => size,
                NewSize::More(more) => old.size_bytes + more,
            };
            let size = size.next_multiple_of(old.sector_bytes.into());
            let resized = client.resize_volume(&old, size).await;
            let new = resized.map_err(CliError::from).context(&old.path)?;
            out.result(&new, |v| format!("{} has {}", v.path, ByteLen(v.size_bytes)))
        }
        VolumeCommand::Set(args) => qos::set(&client, out, &args).await,
        VolumeCommand::Move(args) => pool_move::run(context, args).await,
        VolumeCommand::Flatten(args) => flatten(&client, out, &args).await,
        VolumeCommand::Hydrate { volume, throttle } => {
            let mds = context.mds()?;
            let path = volume.to_string();
            let (task, text) = match stat(&mds, &volume).await?.backup {
                None => (0, format!("{path} has no backing backup")),
                Some(parent) => {
                    let task =
                        task::leave_hydrate(&mds, &path, &parent, throttle.unwrap_or(0)).await?;
                    (task, format!("task {task} fills {path}: ogee task watch {task}"))
                }
            };
            out.result(&serde_json::json!({"volume": path, "task": task}), |_| text)
        }
        VolumeCommand::Rename { volume, new_name } => {
            let coverage = Coverage::of(context, volume.as_str()).await;
            let renamed = client.rename_volume(volume.as_str(), new_name.as_str()).await?;
            Coverage::warn_of_losses(coverage, context).await;
            out.result(&renamed, |v| format!("{volume} is now {}", v.path))
        }
        _ => unreachable!("`run` handles the other commands"),
    }
}

async fn create(client: &Client, out: Output, args: CreateArgs) -> Result<()> {
    let options = CreateOptions::new()
        .pool(args.pool)
        .sector_bytes(args.sector_size)
        .encrypt(args.encrypt.as_deref())
        .limits(args.limits.changes())
        .labels(args.label)
        .exist_ok(args.exist_ok);
    let size = args.size.or(args.bare_size).expect("the parser requires one of them");
    let size = size.next_multiple_of(args.sector_size.into());
    let volume = client.create_volume(args.volume.as_str(), size, &options).await?;
    let size = ByteLen(volume.size_bytes);
    out.result(&volume, |v| {
        if args.exist_ok {
            format!("{} exists, with {size}", v.path)
        } else {
            format!("created {} with {size}", v.path)
        }
    })
}

async fn assign(
    client: &Client,
    out: Output,
    volume: &VolumePath,
    add: &[String],
    remove: &[String],
) -> Result<()> {
    let done = client.assign_volume(volume.as_str(), add, remove).await?;
    crate::access::warn_unconfirmed(out, &done.unconfirmed);
    out.result(&done, |_| match remove {
        [] => format!("{} may attach {volume}", add.join(", ")),
        // Do not say that the hosts have lost access, because they may still reach the volume
        // through a group.
        hosts => format!("{volume} is no longer assigned to {}", hosts.join(", ")),
    })
}

async fn hand_over(client: &Client, out: Output, args: &HandOverArgs) -> Result<()> {
    let to = args.to_vm.as_ref().map(|id| Owner::vm(id, args.name.as_ref().unwrap_or(id)));
    let volume = client.hand_over(args.volume.as_str(), to.as_ref()).await?;
    out.result(&volume, |v| match &v.owner {
        Some(owner) => format!("{} belongs to {owner}", v.path),
        None => format!("{} has no owner; the next VM or claim that attaches it gets it", v.path),
    })
}

async fn remove(client: &Client, out: Output, args: RmArgs) -> Result<()> {
    let options = DeleteOptions::new()
        .permanently(args.now)
        .force(args.force)
        .with_snapshots(args.with_snapshots);
    // This lookup is only for the message, so it may fail: the name may be that of a folder, or of
    // a deleted volume that still has snapshots.
    let before = match client.volume(args.volume.as_str()).await {
        Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error.into()),
        found => found.ok(),
    };
    let done = client.delete_volume(args.volume.as_str(), &options).await?;
    if done.unfenced {
        out.warn(UNFENCED);
    }
    let path = before.as_ref().map_or(args.volume.as_str(), |v| &v.path);
    let mut text = how_to_restore(path, done.until_unix_ms);
    let owner = before.as_ref().and_then(|volume| volume.owner.as_ref());
    if let Some(owner) = owner {
        text += &format!("\nit was a disk of {owner}");
    }
    if let Some(volume) = before.as_ref().filter(|v| v.snapshots > 0 && !args.with_snapshots) {
        text += &kept_snapshots(client, Selector::from(volume)).await;
    }
    if args.with_snapshots && !args.now {
        text += "\nits snapshots are separate items in the trash: ogee trash ls";
    }
    let result = serde_json::json!({"deleted": path, "owner": owner, "until_unix_ms": done.until_unix_ms, "unfenced": done.unfenced});
    out.result(&result, |_| text)
}

/// The line about the snapshots that a deleted volume still has, if any.
async fn kept_snapshots(client: &Client, id: Selector) -> String {
    let kept = client.snapshots(&id).await.unwrap_or_default();
    if kept.is_empty() {
        return String::new();
    }
    let has_policy =
        kept.iter().any(|it| ogee_common::name::policy_of_snapshot(&it.name).is_some());
    let until = if has_policy { " (those of policies go when it leaves the trash)" } else { "" };
    format!("\nkept {}{until}: ogee snapshot ls {id}", counted(kept.len(), "snapshot"))
}

pub(crate) async fn detach(client: &Client, out: Output, path: &str, force: bool) -> Result<()> {
    const FORCE: &str = "with --force, a guest that runs there loses its disk";
    let client = client.detach_volume(path, force).await.map_err(|e| match e.kind() {
        ErrorKind::Attached => CliError::from(e).with_advice(FORCE),
        _ => e.into(),
    })?;
    out.result(&serde_json::json!({"detached": path, "client": client}), |_| match &client {
        Some(client) => format!("detached {path} from {client}, which cannot write to it any more"),
        None => format!("{path} is not attached"),
    })
}

/// Starts, stops or waits for a flatten.
async fn flatten(client: &Client, out: Output, args: &FlattenArgs) -> Result<()> {
    let path = args.volume.to_string();
    let mut volume = if args.cancel {
        client.cancel_flatten(&path).await?
    } else {
        client.flatten(&path).await?
    };
    if args.wait && volume.flatten_total > 0 {
        let bar = Progress::items("flatten", u64::from(volume.flatten_total), out.json);
        let mut poller = Poller::default();
        while volume.flatten_total > 0 {
            bar.set_left((volume.flatten_total - volume.flatten_done).into());
            volume = poller.again(|| async { Ok(client.volume(&volume).await?) }).await?;
        }
        bar.finish();
        if volume.depth > 0 || volume.parent_volume_id.is_some() {
            return Err(fail::failure(format!(
                "flatten of {path} was stopped: by --cancel or a rollback"
            )));
        }
    }
    let text = match (volume.flatten_total, args.cancel, volume.depth) {
        (1.., _, _) => format!("{path} is being flattened; see: ogee volume show {path}"),
        (0, true, _) => format!("{path} is not being flattened"),
        (0, false, 0) if !volume.backup.is_empty() => format!(
            "{path} has no parent, but still reads from its backup; to remove that dependency: \
             ogee volume hydrate {path}"
        ),
        (0, false, 0) => format!("{path} is flat: it holds all its data itself"),
        (0, false, _) => format!("{path} is no longer being flattened"),
    };
    out.result(&volume, |_| text)
}

/// The lines of `volume show`.
pub(crate) fn describe(v: &VolumeInfo) -> String {
    let dashed = |text: &str| or_dash((!text.is_empty()).then_some(text));
    let by = dashed(&v.attached_by);
    let attached = match (v.attached, v.client_gone) {
        _ if v.nvme_export.is_some() => format!("over NVMe/TCP; see: ogee nvme show {}", v.path),
        (false, _) => "no".to_owned(),
        (true, false) => format!("yes, by {by}"),
        (true, true) => format!("by {by}, which is gone; see: ogee volume detach --help"),
    };
    let flatten = match v.flatten_total {
        0 => "-".to_owned(),
        total => format!("in progress, {} of {total} copysets done", v.flatten_done),
    };
    let pool = match v.moving_to.as_ref().zip(v.move_task) {
        Some((to, task)) => format!("{}, moving to {to}: ogee task watch {task}", v.pool),
        None => v.pool.clone(),
    };
    let lazy_restore = match v.backup.as_str() {
        "" => "-".to_owned(),
        id => format!("depends on backup {id} in {}, until it is hydrated", v.backup_repository),
    };
    fields(&[
        ("name", v.path.clone()),
        ("id", v.id.to_string()),
        ("disk id", v.disk_id.clone()),
        ("size", format!("{} ({} bytes)", ByteLen(v.size_bytes), v.size_bytes)),
        ("sector size", format!("{} bytes", v.sector_bytes)),
        ("encrypted", key::describe(v.key.as_deref(), v.key_fingerprint.as_deref())),
        ("pool", pool),
        ("labels", labels::describe(&v.labels)),
        ("limits", v.limits.to_string()),
        ("ceiling", v.ceiling.to_string()),
        ("tenant", dashed(&v.tenant)),
        ("assigned to", dashed(&v.hosts.join(", "))),
        ("created", date(v.created_unix_ms)),
        ("snapshots", v.snapshots.to_string()),
        ("parent", dashed(&v.parent)),
        ("mirror", or_dash(v.mirror_role)),
        ("origin", or_dash(v.origin.as_ref())),
        ("layers below", v.depth.to_string()),
        ("flatten", flatten),
        ("lazy restore", lazy_restore),
        ("segments", format!("{} placed (1 GiB each)", v.allocated_segments)),
        ("owner", or_dash(v.owner.as_ref())),
        ("attached", attached),
        ("migrating to", or_dash(v.migration.as_ref().map(|migration| &migration.to))),
        ("attach epoch", v.attach_epoch.to_string()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_rounded_to_sectors_and_bounded() {
        assert_eq!(volume_size("64G").expect("good"), 64 << 30);
        assert_eq!(volume_size("1048577").expect("good"), (1 << 20) + 512);
        assert_eq!(volume_size("64T").expect("good"), 64 << 40);
        assert_eq!(
            (sector_size("512"), sector_size("4096"), sector_size("4K")),
            (Ok(512), Ok(4096), Ok(4096))
        );
        assert!(["0", "1024", "8K", "x", ""].iter().all(|bad| sector_size(bad).is_err()));
        for bad in ["0", "10", "10240", "65T", "18446744073709551615", "x"] {
            assert!(volume_size(bad).is_err(), "{bad}");
        }
    }
}
