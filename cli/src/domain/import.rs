//! `ogee vm import`: moves the disks of a domain into Ogee while its guest runs.
//!
//! libvirt mirrors each disk to a new volume over NBD, and the guest switches when all are ready.
//! The command keeps no state of its own: it continues from whatever libvirt shows.
//!
//! Invariants: no source is ever changed or deleted. A volume that libvirt has stopped mirroring to
//! is stale, so it is never switched to. A volume that the live or the persistent domain names is
//! never discarded.

use super::define::{VmHost, require_system_libvirt};
use super::edit::escaped;
use super::state::{self, volume_name};
use super::tools::virsh;
use super::volumes::{all_volumes, claim, look_up, owner_of};
use super::xml::{DiskCopy, Domain, DomainDisk, IMPORT_NAMESPACE};
use super::{VmArgs, launch};
use crate::host::hook::boot_record;
use crate::output::{Progress, joined};
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::work::unless_stopped;
use ogee_common::name::DETECT_ZEROES_LABEL;
use ogee_common::owner::DiskId;
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::{Attach, Detach, Request, Which};
use ogee_host::daemon::spec::{Protocol, Spec};
use ogee_os::signals::StopSignals;
use ogee_proto::mds;
use ogee_sdk::{CreateOptions, DeleteOptions, Labels, Selector};
use ogee_vhost_blk::LIBVIRT_NBD_RECONNECT_SECONDS;
use std::time::Duration;

pub(super) const EXAMPLES: &str = "\
Examples:
  ogee vm import web1
  ogee vm import web1 --pool fast --assign group:rack1 --bandwidth 100M
  ogee vm import web1 --cancel

The disks may be files, block devices or RBD images, and the guest keeps running. The sources are
not deleted. After an interruption, repeat the command. For a domain whose disks are already in
Ogee, it only stores the definition, UEFI variables and TPM state.";

/// A new volume has this label until the guest has switched to it. The value is the domain's UUID
/// and the name of the disk that is being copied, as in `UUID/vda`.
const UNFINISHED_LABEL: &str = "ogee-import";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    /// The pool for its volumes [default: default]
    #[arg(long, value_parser = names::plain)]
    pool: Option<String>,
    /// Hosts that may run the VM; may be repeated [default: group:all; for a tenant's operator, the
    /// tenant's hosts]
    #[arg(long, value_name = "HOST|group:GROUP")]
    assign: Vec<String>,
    /// The folder for its volumes [default: none; for a tenant's operator, the tenant]
    #[arg(long, value_parser = names::folder, default_value = "", hide_default_value = true)]
    folder: String,
    /// Encrypt the volumes with this key; see: ogee key --help
    #[arg(long, value_name = "KEY")]
    encrypt: Option<String>,
    /// Keep encrypted volumes thin, which shows the chunkservers which of their pages are empty
    #[arg(long, requires = "encrypt")]
    detect_zeroes: bool,
    /// Maximum bytes per second for the copy of each disk, e.g. 50MiB
    #[arg(long, value_parser = ogee_common::size::parse_rate, value_name = "BYTES")]
    bandwidth: Option<u64>,
    /// Leave this disk where it is, such as vdc; may be repeated
    #[arg(long, value_name = "DISK")]
    except: Vec<String>,
    /// Stop an unfinished import, and delete its incomplete volumes
    #[arg(long)]
    cancel: bool,
}

struct Import<'a> {
    context: &'a Context,
    args: &'a ImportArgs,
    host: VmHost,
    uuid: String,
}

pub(super) async fn run(context: &Context, mut args: ImportArgs) -> Result<()> {
    require_system_libvirt()?;
    super::apply_placement_defaults(context, &mut args.folder, &mut args.assign)?;
    let host = VmHost::new(context, &args.vm.control)?;
    let import = Import { context, uuid: args.vm.domain()?.uuid, args: &args, host };
    if args.cancel { import.cancel().await } else { import.move_in().await }
}

impl Import<'_> {
    fn domain(&self) -> Result<Domain> {
        Domain::load(&self.uuid, &self.host.rules.sockets)
    }

    fn to_move<'d>(&self, domain: &'d Domain) -> Vec<&'d DomainDisk> {
        let is_wanted =
            |it: &&DomainDisk| !it.source.is_empty() && !self.args.except.contains(&it.target);
        domain.other_disks().filter(is_wanted).collect()
    }

    async fn move_in(&self) -> Result<()> {
        let domain = self.domain()?;
        self.check(&domain)?;
        self.require_free_names(&domain).await?;
        let sources = Vec::from_iter(self.to_move(&domain).iter().map(|it| it.source.clone()));
        if !sources.is_empty() {
            let name = domain.quoted();
            let advice = format!(
                "to continue: ogee vm import {name}; to give up: ogee vm import {name} --cancel"
            );
            self.copy_and_switch(&domain).await.map_err(|error| error.followed_by(&advice))?;
        }
        self.tidy_up().await?;

        let domain = self.domain()?;
        let mut volumes = vec![];
        for (_, spec) in domain.writable() {
            claim(self.host.cluster.mds(), spec.disk, domain.owner()).await?;
            volumes.push(look_up(self.host.cluster.mds(), spec.disk).await?);
        }
        let first = volumes.first().ok_or(fail::not_found("it has no writable disk to import"))?;
        let state = state::ensure(&self.host.keeper(), &domain, first).await?;
        let paths = Vec::from_iter(volumes.iter().chain([&state]).map(|it| &it.path));
        let mut text =
            format!("VM {} is in Ogee, with the volumes {}", domain.name, joined(&paths, ", "));
        if !sources.is_empty() {
            text += &format!(
                "\nthese are out of date now, and you may delete them: {}",
                sources.join(" ")
            );
        }
        let result = serde_json::json!({
            "name": domain.name, "uuid": domain.uuid, "volumes": paths, "unused_sources": sources,
        });
        self.context.out.result(&result, |_| text)
    }

    /// Refuses an import that would fail halfway, or after which the VM's next boot would still use
    /// the old, outdated disk.
    fn check(&self, domain: &Domain) -> Result<()> {
        let name = domain.quoted();
        let Some(next_boot) = domain.definition(&self.host.rules.sockets)? else {
            return Err(fail::conflict(format!(
                "it is transient; first run: virsh dumpxml --security-info {name} | virsh define \
                 /dev/stdin"
            )));
        };
        if let Some(unknown) =
            self.args.except.iter().find(|it| domain.disks.iter().all(|disk| disk.target != **it))
        {
            return Err(fail::usage(format!(
                "it has no disk {unknown}; see: virsh domblklist {name}"
            )));
        }
        for disk in self.to_move(domain) {
            let target = &disk.target;
            let defined = next_boot.disks.iter().find(|it| it.target == *target);
            let why = match disk.peculiarity {
                Some(why) => why,
                None if disk.copy.is_some_and(|copy| copy.to.is_none()) => "has another block job",
                None if defined.is_none_or(|it| it.source != disk.source) => {
                    "will be another disk, or none, after the VM's next start"
                }
                None => continue,
            };
            return Err(fail::conflict(format!(
                "{target} {why}; to leave it out, add: --except {target}"
            )));
        }
        let saved = virsh(&["list", "--all", "--with-managed-save", "--uuid"], "")?;
        if saved.contains(&domain.uuid) {
            return Err(fail::conflict(format!("it is saved; first run: virsh start {name}")));
        }
        Ok(())
    }

    fn path_for(&self, domain: &Domain, disk: &DomainDisk) -> String {
        let path = format!("{}/{}-{}", self.args.folder, volume_name(&domain.name), disk.target);
        path.trim_matches('/').to_owned()
    }

    async fn require_free_names(&self, domain: &Domain) -> Result<()> {
        let paths = Vec::from_iter(self.to_move(domain).iter().map(|it| self.path_for(domain, it)));
        let is_in_the_way = |volume: &mds::Volume| {
            paths.contains(&volume.path) && !volume.labels.contains_key(UNFINISHED_LABEL)
        };
        match all_volumes(self.host.cluster.mds(), is_in_the_way).await?.values().next() {
            Some(volume) => Err(fail::conflict(format!(
                "the volume {0} exists; if it is left from before an export: ogee volume rm {0}; \
                 otherwise choose another --folder",
                volume.path
            ))),
            None => Ok(()),
        }
    }

    async fn copy_and_switch(&self, domain: &Domain) -> Result<()> {
        let mut signals = StopSignals::listen()?;
        if !domain.is_active {
            // Start a stopped domain paused, because only QEMU can read every kind of source disk.
            // The guest itself never runs.
            launch::start_default_network(&self.context.out, domain);
            launch::start_until(domain, &self.host.control, &["--paused"], signals.wait()).await?;
            let mark = ["metadata", &self.uuid, IMPORT_NAMESPACE, "--live", "--key=ogee-import"];
            virsh(&[&mark[..], &["--set=<import/>"]].concat(), "")?;
        }
        let domain = self.domain()?;
        self.discard_stale_volumes(&domain).await?;
        for disk in self.to_move(&domain).into_iter().filter(|disk| disk.copy.is_none()) {
            self.begin_copy(&domain, disk).await.context(format!("copy {}", disk.target))?;
        }
        let targets = unless_stopped(&mut signals, self.wait_until_ready()).await?;
        for target in targets {
            virsh(&["blockjob", &self.uuid, &target, "--pivot"], "")
                .context(format!("switch {target}"))?;
        }
        self.require_switched().await
    }

    async fn begin_copy(&self, domain: &Domain, disk: &DomainDisk) -> Result<()> {
        let Self { args, host, uuid, .. } = self;
        let info = virsh(&["domblkinfo", uuid, &disk.target], "")?;
        let size_bytes = number_after(&info, "Capacity:").ok_or(fail::failure("it has no size"))?;
        let unfinished = (UNFINISHED_LABEL, format!("{uuid}/{}", disk.target));
        let thin = args.detect_zeroes.then(|| (DETECT_ZEROES_LABEL, "on".to_owned()));
        let options = CreateOptions::new()
            .pool(args.pool.clone().unwrap_or_default())
            .encrypt(args.encrypt.as_deref())
            .labels([unfinished].into_iter().chain(thin));
        let made =
            host.client().create_volume(&self.path_for(domain, disk), size_bytes, &options).await?;
        let id: DiskId = made.disk_id.parse().or_failure("the new volume's disk id")?;
        claim(host.cluster.mds(), id, domain.owner()).await?;
        if !args.assign.is_empty() {
            host.client().assign_volume(&made, &args.assign, &[]).await?;
        }

        let socket = Protocol::Nbd.socket(&host.rules.sockets, id);
        let target = format!(
            "<disk type='network'><driver name='qemu' type='raw'/><source protocol='nbd'>\
             <host transport='unix' socket='{}'/>\
             <reconnect delay='{LIBVIRT_NBD_RECONNECT_SECONDS}'/></source></disk>",
            escaped(socket.display())
        );
        let spec = Spec { protocol: Protocol::Nbd, ignore_no_hole: true, ..Spec::new(id, socket) };
        let attach =
            Attach { pid_file: domain.pid_file(), ..Attach::new(spec, Some(domain.owner())) };
        ask(&host.control, Request::Attach(attach)).await?;
        boot_record::record(&host.control, uuid).await?;
        let bandwidth = format!("--bandwidth={}", args.bandwidth.unwrap_or(0));
        let copy = ["blockcopy", uuid, &disk.target, "--xml=/dev/stdin", &bandwidth, "--bytes"];
        virsh(&[&copy[..], &["--reuse-external", "--transient-job"]].concat(), &target).map(drop)
    }

    /// Returns the names of the disks once all of their copies have caught up.
    async fn wait_until_ready(&self) -> Result<Vec<String>> {
        let progress = Progress::new("copy", 0, self.context.out.json);
        let ready = loop {
            let domain = self.domain()?;
            let disks = self.to_move(&domain);
            if let Some(failed) = disks.iter().find(|disk| disk.copy.is_none()) {
                break Err(fail::failure(format!(
                    "the copy of {} has ended, and the VM still uses its old disks; see \
                     /var/log/libvirt/qemu and: ogee status",
                    failed.target
                )));
            }
            if disks.iter().all(|disk| disk.copy.is_some_and(|copy| copy.is_ready)) {
                break Ok(disks.iter().map(|disk| disk.target.clone()).collect());
            }
            let job = |disk: &&DomainDisk| {
                virsh(&["blockjob", &self.uuid, &disk.target, "--raw"], "").ok()
            };
            let jobs = Vec::from_iter(disks.iter().filter_map(job));
            let sum = |name| jobs.iter().filter_map(|job| number_after(job, name)).sum();
            progress.set_total(sum("end="));
            progress.reach(sum("cur="));
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        progress.finish();
        ready
    }

    /// libvirt completes a switch in the background, and then also changes the persistent domain.
    async fn require_switched(&self) -> Result<()> {
        while self.to_move(&self.domain()?).iter().any(|disk| disk.copy.is_some()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match self.to_move(&self.domain()?).first() {
            Some(disk) => Err(fail::failure(format!("libvirt has not switched {}", disk.target))),
            None => Ok(()),
        }
    }

    /// The volumes that this import has created, and has not yet seen in use.
    async fn unfinished_volumes(&self) -> Result<Vec<mds::Volume>> {
        let is_ours = |volume: &mds::Volume| {
            volume.labels.get(UNFINISHED_LABEL).is_some_and(|it| it.starts_with(&self.uuid))
                && owner_of(volume).is_none_or(|owner| owner.id == self.uuid)
        };
        Ok(all_volumes(self.host.cluster.mds(), is_ours).await?.into_values().collect())
    }

    /// Moves this import's unfinished volumes to the trash, except those that the domain uses as a
    /// disk or as the target of a running copy.
    async fn discard_stale_volumes(&self, domain: &Domain) -> Result<Vec<String>> {
        let next_boot = domain.definition(&self.host.rules.sockets)?;
        let is_in_use = |id: DiskId| {
            next_boot.iter().chain([domain]).flat_map(|it| &it.disks).any(|disk| {
                disk.spec.as_ref().is_some_and(|spec| spec.disk == id)
                    || disk.copy.is_some_and(|DiskCopy { to, .. }| to == Some(id))
            })
        };
        let mut discarded = vec![];
        for volume in self.unfinished_volumes().await? {
            if is_in_use(volume.disk()) {
                continue;
            }
            let of = Which::Socket(Protocol::Nbd.socket(&self.host.rules.sockets, volume.disk()));
            // Ignore a failure, because the volume may not be attached on this host. If it is still
            // attached, the MDS refuses the deletion below.
            drop(
                ask(&self.host.control, Request::Detach(Detach { of, force: false, owner: None }))
                    .await,
            );
            self.host
                .client()
                .delete_volume(Selector::volume_id(volume.id), &DeleteOptions::new())
                .await?;
            discarded.push(volume.path);
        }
        Ok(discarded)
    }

    /// Finishes the volumes that the guest has switched to, and stops a QEMU that we have started.
    async fn tidy_up(&self) -> Result<()> {
        let domain = self.domain()?;
        let next_boot = domain.definition(&self.host.rules.sockets)?;
        for volume in self.unfinished_volumes().await? {
            let is_it = |(_, spec): &(&str, &Spec)| spec.disk == volume.disk();
            let Some((target, _)) = domain.specs().find(is_it) else { continue };
            let remove = [UNFINISHED_LABEL.to_owned()];
            self.host
                .client()
                .set_labels(Selector::volume_id(volume.id), &Labels::new(), &remove)
                .await?;
            if next_boot.iter().flat_map(Domain::specs).all(|disk| !is_it(&disk)) {
                return Err(fail::conflict(format!(
                    "the guest now uses {path} as {target}, but the domain was edited, and would \
                     next start from the stale source; with `virsh edit {}`, replace that disk by \
                     the output of: ogee volume libvirt-xml {path} --disk-only --nbd --target {target}",
                    domain.quoted(),
                    path = volume.path
                )));
            }
        }
        // Stop the QEMU that we started only if it is still paused (state 3). If somebody has
        // resumed the guest, stopping it would cut its power.
        let has_never_run = || {
            virsh(&["domstats", "--state", &self.uuid], "")
                .is_ok_and(|it| it.contains("state.state=3"))
        };
        if domain.runs_for_import && has_never_run() {
            virsh(&["destroy", &self.uuid], "")?;
        }
        Ok(())
    }

    async fn cancel(&self) -> Result<()> {
        let ours = Vec::from_iter(self.unfinished_volumes().await?.iter().map(mds::Volume::disk));
        for disk in &self.domain()?.disks {
            if disk.copy.and_then(|copy| copy.to).is_some_and(|to| ours.contains(&to)) {
                virsh(&["blockjob", &self.uuid, &disk.target, "--abort"], "")?;
            }
        }
        let domain = self.domain()?;
        let deleted = self.discard_stale_volumes(&domain).await?;
        self.tidy_up().await?;
        let moved = Vec::from_iter(domain.writable().map(|(target, _)| target));
        let mut text = match &deleted[..] {
            [] => "no import is in progress".to_owned(),
            _ => format!("cancelled the import, and deleted {}", deleted.join(", ")),
        };
        if !moved.is_empty() {
            text +=
                &format!("\nthese disks are already in Ogee, and stay there: {}", moved.join(", "));
        }
        self.context.out.result(&serde_json::json!({"deleted": deleted, "moved": moved}), |_| text)
    }
}

/// The number that follows `label` in the output of virsh.
fn number_after(text: &str, label: &str) -> Option<u64> {
    text.split_once(label)?.1.split_whitespace().next()?.parse().ok()
}
