//! A VM that `vm create` or `vm clone` is still making.
//!
//! Invariants: a failure, SIGINT or SIGTERM removes all that was made, or the error says what is
//! left. It removes nothing else: volumes go by id, and the domain by a UUID that was unused. A
//! signal never cancels a call of the MDS or of virsh, whose outcome would then be unknown.

use super::launch;
use super::state::{self, sync::StateHost};
use super::system::is_system_libvirt;
use super::tools::{virsh, virtinst};
use super::volumes::{claim, undefine};
use super::xml::Domain;
use crate::error::{CliError, ErrorKind};
use crate::host::ControlArgs;
use crate::output::{Output, joined};
use crate::{Context, Result};
use futures_util::FutureExt;
use ogee_cli_support::fail::{self, ErrorContext, OrError};
use ogee_cli_support::work::unless_stopped;
use ogee_client::Cluster;
use ogee_common::clock;
use ogee_common::name::id_text;
use ogee_common::owner::{Owner, OwnerKind};
use ogee_os::signals::StopSignals;
use ogee_proto::mds;
use ogee_sdk::{Client, DeleteOptions, VolumeInfo};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};
use tokio::signal::unix::{SignalKind, signal};

pub(super) struct DraftVm {
    pub owner: Owner,
    /// The folder of the host daemon's sockets.
    pub folder: PathBuf,
    control: PathBuf,
    pub cluster: Cluster,
    pub client: Client,
    volumes: Vec<VolumeInfo>,
    out: Output,
    signals: StopSignals,
    began_unix_ms: u64,
}

impl DraftVm {
    pub(super) fn new(
        context: &Context,
        name: &str,
        id: String,
        daemon: &ControlArgs,
    ) -> Result<Self> {
        for (column, wanted) in [("--name", name), ("--uuid", &id)] {
            if virsh(&["list", "--all", column], "")?.lines().any(|line| line.trim() == wanted) {
                return Err(fail::conflict(format!("the domain {wanted} exists; choose another")));
            }
        }
        // Ignore SIGHUP from now on, so that the command finishes even if its terminal is closed.
        // tokio keeps the handler installed after the stream is dropped.
        drop(signal(SignalKind::hangup()).or_failure("handle SIGHUP")?);
        let cluster = context.cluster()?;
        Ok(Self {
            owner: Owner { kind: OwnerKind::Vm, id, name: name.to_owned() },
            folder: daemon.folder()?,
            control: daemon.control.clone(),
            client: Client::from_engine(cluster.clone()),
            cluster,
            volumes: vec![],
            out: context.out,
            signals: StopSignals::listen()?,
            began_unix_ms: clock::unix_ms(),
        })
    }

    /// Records a newly created volume so that it is removed after a failure, makes the VM its
    /// owner, and assigns it to `hosts`. `made` is the result of the call that created the volume.
    pub(super) async fn add(
        &mut self,
        made: Result<VolumeInfo, ogee_sdk::Error>,
        hosts: &[String],
    ) -> Result<mds::Volume> {
        let made = made.map_err(CliError::from).map_err(|error| match error.kind() {
            ErrorKind::Unavailable => error.followed_by("it may still appear in: ogee volume ls"),
            _ => error,
        })?;
        self.volumes.push(made.clone());
        let mds = self.cluster.mds();
        let found = mds.stat_volume(mds::StatVolumeRequest { path: id_text(made.id) }).await;
        let volume = found.context(&made.path)?;
        claim(mds, volume.disk(), self.owner.clone()).await?;
        if !hosts.is_empty() {
            self.client.assign_volume(&made, hosts, &[]).await?;
        }
        Ok(volume)
    }

    /// Has virt-install or virt-clone define the domain.
    pub(super) async fn define(&mut self, program: &str, options: &[&str]) -> Result<Domain> {
        let Owner { id, name, .. } = &self.owner;
        let words = [options, &["--name", name, "--uuid", id]].concat();
        let mut tool = std::pin::pin!(virtinst(program, &words));
        tokio::select! {
            done = &mut tool => done?,
            () = self.signals.wait() => {
                // Let the tool finish. If we killed it, the files that it has created would belong
                // to no domain, and we could not remove them.
                self.out.warn(&format!("waiting for {program}, to undo its work; Ctrl-C kills it"));
                return unless_stopped(&mut self.signals, tool).await.and(Err(fail::interrupted()));
            }
        }
        Domain::load(id, &self.folder).context(format!("after {program}"))
    }

    /// Gives the new domain its state volume. Does nothing unless virsh talks to the system's
    /// libvirt, because the state is read from that instance's files.
    pub(super) async fn add_state(
        &mut self,
        domain: &Domain,
        first: &mds::Volume,
        hosts: &[String],
    ) -> Result<()> {
        if !is_system_libvirt()? {
            return Ok(());
        }
        let made = state::create_volume(&self.client, &self.owner, first).await;
        let volume = self.add(made, hosts).await?;
        state::link(&self.client, &volume, first).await?;
        let (cluster, control, sockets) = (&self.cluster, &self.control, &self.folder);
        state::enrol(&StateHost { cluster, control, sockets }, domain, &volume).await
    }

    pub(super) async fn start(&mut self, domain: &Domain) -> Result<()> {
        launch::start_default_network(&self.out, domain);
        launch::start_until(domain, &self.control, &[], self.signals.wait()).await
    }

    /// Prints the new VM if `made` is `Ok`, and otherwise removes everything that was created. The
    /// value in `made` says whether the VM was started.
    pub(super) async fn finish(mut self, made: Result<bool>) -> Result<()> {
        let made = self.signals.wait().now_or_never().map_or(made, |()| Err(fail::interrupted()));
        let started = match made {
            Ok(started) => started,
            Err(error) => return Err(self.undo(error).await),
        };
        let Owner { id, name, .. } = &self.owner;
        let volumes = Vec::from_iter(self.volumes.iter().map(|volume| &volume.path));
        let next = if started { "it runs: virsh console" } else { "it is off: virsh start" };
        let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
        let text =
            format!("created VM {name} with the {noun} {}\n{next} {name}", joined(&volumes, ", "));
        let result =
            serde_json::json!({"name": name, "uuid": id, "volumes": volumes, "started": started});
        self.out.result(&result, |_| text)
    }

    async fn undo(&self, error: CliError) -> CliError {
        let mut left = vec![];
        if self.remove_domain().is_err_and(|error| error.kind() != ErrorKind::NotFound) {
            left.push(format!("virsh destroy {0}; virsh undefine --nvram {0}", self.owner.id));
        }
        for volume in &self.volumes {
            // The operator role may not delete permanently, so fall back to moving the volume to
            // the trash.
            let options = DeleteOptions::new().force(true);
            if self.client.delete_volume(volume, &options.clone().permanently(true)).await.is_err()
                && self.client.delete_volume(volume, &options).await.is_err()
            {
                left.push(format!("ogee volume rm {}", id_text(volume.id)));
            }
        }
        if left.is_empty() {
            return error;
        }
        error.followed_by(&format!("to remove what is left: {}", left.join("; ")))
    }

    /// Removes the domain, with any image files that virt-install or virt-clone created for it.
    fn remove_domain(&self) -> Result<()> {
        let domain = Domain::load(&self.owner.id, &self.folder)?;
        if domain.is_active {
            virsh(&["destroy", &domain.uuid], "")?;
        }
        undefine(&domain, &self.folder)?;
        let began = UNIX_EPOCH + Duration::from_millis(self.began_unix_ms);
        for file in domain.other_disks().filter_map(|disk| disk.file.as_ref()) {
            if file.metadata().and_then(|it| it.created()).is_ok_and(|born| born > began) {
                virsh(&["vol-delete", "--vol", &file.to_string_lossy()], "")?;
            }
        }
        Ok(())
    }
}
