//! `ogee vm export`: writes a VM as qcow2 files and a definition that boot without Ogee.
//!
//! Invariants: all files show one instant. The definition is written last, so a folder that has one
//! is complete. Only their owner can read the files, because they contain the VM's secrets.

use super::VmArgs;
use super::allow_list::objections;
use super::define::VmHost;
use super::edit::{XmlEdit, escaped};
use super::state::local::{create_folder, install_firmware_file};
use super::state::{self, volume_name};
use super::xml::{self, Domain, child};
use crate::backup::backup_failed;
use crate::output::joined;
use crate::{Context, Result, names};
use clap::Args;
use ogee_cli_support::fail::{self, ErrorContext, OnFile, OrError};
use ogee_cli_support::work::unless_stopped;
use ogee_common::name::{TEMPORARY_SNAPSHOT, VolumeRef, id_text};
use ogee_common::owner::DiskId;
use ogee_common::rng;
use ogee_host::vm::state::VmState;
use ogee_os::files::replace_file;
use ogee_os::signals::StopSignals;
use ogee_proto::mds as m;
use ogee_snapclone::{delete_snapshot, find_snapshot, renew_snapshots, take_frozen_snapshots};
use roxmltree::{Document, Node};
use std::path::{Path, PathBuf};

pub(super) const EXAMPLES: &str = "\
Examples:
  ogee vm export web1 /var/lib/libvirt/images/web1
  ogee vm export web1 /srv/web1-monday --snapshot monday

The VM may keep running. The files contain its TPM secrets and console passwords.";

#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub vm: VmArgs,
    /// A new or empty folder. The definition names the files by their paths in it
    folder: PathBuf,
    /// Export this snapshot of the VM instead of its present state
    #[arg(long, value_parser = names::plain)]
    snapshot: Option<String>,
}

pub(super) async fn run(context: &Context, args: &ExportArgs) -> Result<()> {
    let host = VmHost::new(context, &args.vm.control)?;
    let mds = host.cluster.mds();
    let (state, volumes) = state::find(mds, &args.vm.name).await?;
    let folder = std::path::absolute(&args.folder).on_file("find", &args.folder)?;
    if folder.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(fail::conflict(format!("{} is not empty; choose another", folder.display())));
    }
    // Let other users traverse the folder, so that QEMU can reach the files. The files themselves
    // are private.
    create_folder(&folder, 0o711)?;
    let ids = Vec::from_iter(volumes.iter().map(|volume| id_text(volume.id)));
    let write =
        |snapshots| Export { context, host: &host, folder: &folder, volumes: &volumes, snapshots };
    if let Some(name) = &args.snapshot {
        let mut snapshots = vec![];
        for id in &ids {
            // Skip a volume without this snapshot. A disk that was added after the snapshot has
            // none, and is not in the snapshot's definition either.
            snapshots.extend(find_snapshot(mds, id, name).await.ok());
        }
        return write(snapshots).write_all(&state).await;
    }
    let name = format!("{TEMPORARY_SNAPSHOT}{:016x}", rng::nonzero_u64());
    let take = async { take_frozen_snapshots(mds, &ids, &name).await.map_err(backup_failed) };
    let (taken, warnings) = unless_stopped(&mut StopSignals::listen()?, take).await?;
    warnings.iter().for_each(|text| context.out.warn(text));
    let export = write(taken.clone());
    let done = tokio::select! {
        done = export.write_all(&state) => done,
        never = renew_snapshots(mds, &taken) => match never {},
    };
    for id in &ids {
        // Ignore a failure, because the MDS deletes a temporary snapshot a minute after we stop
        // renewing it.
        drop(delete_snapshot(mds, id, &name).await);
    }
    done
}

struct Export<'a> {
    context: &'a Context,
    host: &'a VmHost,
    folder: &'a Path,
    /// All volumes of the VM.
    volumes: &'a [m::Volume],
    snapshots: Vec<m::Snapshot>,
}

impl Export<'_> {
    /// The snapshot of the VM's volume with this disk id.
    fn snapshot_of(&self, disk: DiskId) -> Result<VolumeRef> {
        let was_it =
            |it: &&m::Volume| it.origin.iter().any(|origin| origin.disks().contains(&disk));
        let volume = self.volumes.iter().find(|it| it.disk() == disk);
        let volume = volume.or_else(|| self.volumes.iter().find(was_it));
        let snapshot = self.snapshots.iter().find(|it| volume.is_some_and(|v| v.id == it.volume));
        let missing =
            || fail::not_found(format!("{disk} has no such snapshot, or is not the VM's"));
        snapshot.map(|it| it.disk().selector()).ok_or_else(missing)
    }

    async fn write_all(&self, state: &m::Volume) -> Result<()> {
        let stored = state::read(&self.host.cluster, &self.snapshot_of(state.disk())?).await?;
        let stored = stored.ok_or(fail::not_found("its state volume is empty"))?.state;
        let document = Document::parse(&stored.definition).or_failure("the stored XML")?;
        let mut edit = XmlEdit::new(document.root_element());
        let domain = Domain::of(edit.root, &self.host.rules.sockets)?;
        for doubt in objections(edit.root, &self.host.rules) {
            self.context.out.warn(&format!("check the definition: {}", doubt.reason));
        }
        edit.remove_ogee_metadata();
        let mut files = vec![];
        for node in edit.devices("disk") {
            let disk = xml::disk(node, 1, &self.host.rules.sockets);
            let Some(spec) = disk.spec else { continue };
            let source =
                if spec.read_only { spec.disk.selector() } else { self.snapshot_of(spec.disk)? };
            let file = self.folder.join(format!("{}.qcow2", volume_name(&disk.target)));
            crate::export::to_qcow2(self.context, &source, &file).await.context(&disk.target)?;
            use_file(&mut edit, node, &file);
            files.push(file);
        }
        files.extend(self.write_firmware(&mut edit, &domain, &stored)?);
        let definition = self.folder.join(format!("{}.xml", volume_name(&domain.name)));
        replace_file(&definition, &(edit.finish() + "\n"), Some(0o600))?;

        let names = files.iter().filter_map(|it| it.strip_prefix(self.folder).ok());
        let mut text = format!(
            "exported VM {} to {}: {}\nto run it without Ogee, on a host that does not have it \
             already: virsh define {}",
            domain.name,
            self.folder.display(),
            joined(names.map(Path::display), ", "),
            definition.display()
        );
        if let Some(usual) = domain.tpm.as_ref().and_then(|file| file.parent()) {
            let own = self.folder.join("tpm");
            text += &format!(
                "\nlibvirt before 10.10 would give it a new TPM, unless you first run: \
                 mkdir -p {0} && cp {1}/* {0}",
                usual.display(),
                own.display()
            );
        }
        let result =
            serde_json::json!({"name": domain.name, "definition": definition, "files": files});
        self.context.out.result(&result, |_| text)
    }

    fn write_firmware(
        &self,
        edit: &mut XmlEdit<'_, '_>,
        domain: &Domain,
        stored: &VmState,
    ) -> Result<Vec<PathBuf>> {
        let mut files = vec![];
        if domain.nvram.is_some() {
            let file = self.folder.join("VARS.fd");
            install_firmware_file(&file, stored.nvram.as_deref())?;
            edit.set_nvram(&file);
            files.extend(stored.nvram.is_some().then_some(file));
        }
        let backend = edit.devices("tpm").into_iter().find_map(|tpm| child(tpm, "backend"));
        let name = domain.tpm.as_ref().and_then(|file| file.file_name());
        if let (Some(backend), Some(name), Some(bytes)) = (backend, name, &stored.tpm) {
            let folder = self.folder.join("tpm");
            install_firmware_file(&folder.join(name), Some(bytes))?;
            let text = backend.document().input_text();
            let kept = backend.children().filter(|it| !it.has_tag_name("source"));
            let kept: String = kept.map(|it| &text[it.range()]).collect();
            let source = format!("<source type='dir' path='{}'/>", escaped(folder.display()));
            edit.set_content(backend, &(kept + &source));
            files.push(folder.join(name));
        }
        Ok(files)
    }
}

/// Points an Ogee disk in the XML at a qcow2 file, and keeps the settings that the guest sees.
fn use_file(edit: &mut XmlEdit<'_, '_>, disk: Node<'_, '_>, file: &Path) {
    let text = disk.document().input_text();
    let is_replaced =
        |it: &Node<'_, '_>| ["driver", "source", "backingStore"].contains(&it.tag_name().name());
    let kept = disk.children().filter(|it| it.is_element() && !is_replaced(it));
    let kept = joined(kept.map(|it| &text[it.range()]), "\n      ");
    edit.replace(
        disk,
        format!(
            "<disk type='file' device='{}'>\n      \
             <driver name='qemu' type='qcow2' discard='unmap'/>\n      \
             <source file='{}'/>\n      {kept}\n    </disk>",
            escaped(disk.attribute("device").unwrap_or("disk")),
            escaped(file.display())
        ),
    );
}
