//! What Ogee reads from a domain's XML, and the elements that it keeps in its `<metadata>`.
//! `docs/internals/libvirt.md` and `docs/internals/vms.md` explain those.

use super::system::{NVRAM_FOLDER, RUN_FOLDER, TPM_FOLDER};
use super::tools::{is_qemu_of, uuid, virsh};
use crate::Result;
use crate::error::ErrorKind;
use crate::output::joined;
use ogee_cli_support::fail::{self, OrError};
use ogee_common::id::AttachEpoch;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_host::daemon::spec::{Protocol, Spec};
use ogee_os::process::ProcessHandle;
use ogee_vhost_blk::NUM_QUEUES_DEFAULT;
use ogee_vhost_blk::limits::VHOST_QUEUES_MAX;
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) const BOOT_NAMESPACE: &str = "urn:ogee:boot";
const ARRIVAL_NAMESPACE: &str = "urn:ogee:arrival";
/// Names the VM's state volume.
pub(crate) const STATE_NAMESPACE: &str = "urn:ogee:state";
/// Marks a guest that `vm import` has started only in order to copy its disks.
pub(super) const IMPORT_NAMESPACE: &str = "urn:ogee:import";

pub(crate) type BootEpochs = BTreeMap<DiskId, AttachEpoch>;

/// A `<disk>` element. The fields describe its current source, not its backing store or the target
/// of a block copy.
#[derive(Debug)]
pub(crate) struct DomainDisk {
    /// Such as `vda`.
    pub target: String,
    pub read_only: bool,
    pub file: Option<PathBuf>,
    pub socket: Option<PathBuf>,
    /// What the hook attaches, if the socket is in the daemon's folder and named by a disk id.
    pub spec: Option<Spec>,
    /// The file, device or image that it reads, for comparisons and messages.
    pub source: String,
    /// Why `vm import` cannot move this disk into Ogee, such as "is shared with other VMs".
    pub peculiarity: Option<&'static str>,
    /// The block copy that is running.
    pub copy: Option<DiskCopy>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskCopy {
    /// The disk that the copy writes to; `None` if the target is not an Ogee disk.
    pub to: Option<DiskId>,
    /// The target has caught up.
    pub is_ready: bool,
}

#[derive(Debug)]
pub(crate) struct Domain {
    pub name: String,
    pub uuid: String,
    /// It has a QEMU on this host.
    pub is_active: bool,
    pub disks: Vec<DomainDisk>,
    /// The file with its UEFI variables.
    pub nvram: Option<PathBuf>,
    /// The file with the permanent state of its emulated TPM.
    pub tpm: Option<PathBuf>,
    /// Its state volume.
    pub state: Option<DiskId>,
    pub memory_bytes: u64,
    /// See [`IMPORT_NAMESPACE`].
    pub runs_for_import: bool,
    /// The networks of libvirt that it uses.
    pub networks: Vec<String>,
    pub boot_epochs: BootEpochs,
    /// The nonce that [`with_arrival`] added for a migration or a restore.
    pub arrival: Option<String>,
    /// How often its guest has migrated.
    pub migrations: u64,
}

impl Domain {
    /// Asks libvirt. `folder` holds the daemon's sockets.
    pub(crate) fn load(name: &str, folder: &Path) -> Result<Self> {
        Self::parse(&virsh(&["dumpxml", "--domain", name], "")?, folder)
    }

    /// The domain's persistent definition, which its next boot will use. `None` for a transient
    /// domain.
    pub(crate) fn definition(&self, folder: &Path) -> Result<Option<Self>> {
        if !virsh(&["list", "--all", "--persistent", "--uuid"], "")?.contains(&self.uuid) {
            return Ok(None);
        }
        Self::parse(&virsh(&["dumpxml", "--inactive", &self.uuid], "")?, folder).map(Some)
    }

    /// All domains of this host.
    pub(crate) fn load_all(folder: &Path) -> Result<Vec<Self>> {
        let uuids = virsh(&["list", "--all", "--uuid"], "")?;
        let all = uuids.split_whitespace().map(|uuid| Self::load(uuid, folder));
        all.filter(|found| !matches!(found, Err(e) if e.kind() == ErrorKind::NotFound)).collect()
    }

    pub(crate) fn parse(xml: &str, folder: &Path) -> Result<Self> {
        let document = Document::parse(xml).or_usage("the domain's XML")?;
        Self::of(document.root_element(), folder)
    }

    /// Reads a `<domain>` element.
    pub(super) fn of(root: Node<'_, '_>, folder: &Path) -> Result<Self> {
        let text = |name| child(root, name).and_then(|node| node.text()).unwrap_or_default();
        let cpus = text("vcpu").trim().parse().unwrap_or(1);
        let devices = || child(root, "devices").into_iter().flat_map(|node| node.children());
        let disks = devices().filter(|node| node.has_tag_name("disk"));
        let boots = metadata(root, BOOT_NAMESPACE).into_iter().flat_map(|node| node.children());
        let uuid_of_vm =
            uuid(text("uuid").trim()).map_err(|_| fail::usage("the domain has no UUID"))?;
        let tpm = devices().filter(|node| node.has_tag_name("tpm"));
        Ok(Self {
            name: text("name").to_owned(),
            tpm: tpm.filter_map(|node| tpm_file(node, &uuid_of_vm)).next(),
            uuid: uuid_of_vm,
            state: metadata(root, STATE_NAMESPACE)
                .and_then(|it| it.attribute("disk")?.parse().ok()),
            // libvirt always writes it in KiB.
            memory_bytes: text("memory").trim().parse().unwrap_or(0_u64).saturating_mul(1024),
            runs_for_import: metadata(root, IMPORT_NAMESPACE).is_some(),
            is_active: root.attribute("id").is_some_and(|id| id != "-1"),
            disks: disks.map(|node| disk(node, cpus, folder)).collect(),
            nvram: child(root, "os").and_then(|os| nvram_file(os, text("name"))),
            networks: devices()
                .filter_map(|node| Some(attribute(node, "source", "network")?.to_owned()))
                .collect(),
            boot_epochs: boots.filter_map(boot_epoch).collect(),
            arrival: metadata(root, ARRIVAL_NAMESPACE).and_then(|node| uuid(node.text()?).ok()),
            migrations: metadata(root, ARRIVAL_NAMESPACE)
                .and_then(|node| node.attribute("migrations")?.parse().ok())
                .unwrap_or(0),
        })
    }

    pub(crate) fn owner(&self) -> Owner {
        Owner { kind: OwnerKind::Vm, id: self.uuid.clone(), name: self.name.clone() }
    }

    /// The file in which the system's libvirt has recorded the pid of its running QEMU.
    pub(crate) fn pid_file(&self) -> Option<PathBuf> {
        let path = Path::new(RUN_FOLDER).join(format!("{}.pid", self.name));
        let pid = std::fs::read_to_string(&path).ok()?.trim().parse().ok()?;
        ProcessHandle::open(pid, |words| is_qemu_of(&self.uuid, words)).map(|_| path)
    }

    /// Its name, for a command line in advice.
    pub(crate) fn quoted(&self) -> String {
        ogee_os::process::shell_words(std::slice::from_ref(&self.name))
    }

    /// The disks that the hook attaches.
    pub(crate) fn specs(&self) -> impl Iterator<Item = (&str, &Spec)> {
        self.disks.iter().filter_map(|disk| Some((disk.target.as_str(), disk.spec.as_ref()?)))
    }

    pub(crate) fn writable(&self) -> impl Iterator<Item = (&str, &Spec)> {
        self.specs().filter(|(_, spec)| !spec.read_only)
    }

    /// Writable disks that the hook does not attach.
    pub(crate) fn other_disks(&self) -> impl Iterator<Item = &DomainDisk> {
        self.disks.iter().filter(|disk| disk.spec.is_none() && !disk.read_only)
    }
}

fn nvram_file(os: Node<'_, '_>, name: &str) -> Option<PathBuf> {
    let named = child(os, "nvram").and_then(|it| attribute(it, "source", "file").or(it.text()));
    // libvirt 9.0 chooses the firmware, and with it this file, only when the guest starts.
    let is_implied = os.attribute("firmware") == Some("efi")
        && attribute(os, "loader", "stateless") != Some("yes");
    let implied = is_implied.then(|| Path::new(NVRAM_FOLDER).join(format!("{name}_VARS.fd")));
    named.filter(|text| !text.trim().is_empty()).map(PathBuf::from).or(implied)
}

/// `None` for a TPM of the host, and for a state that is kept in swtpm's single-file format.
fn tpm_file(tpm: Node<'_, '_>, uuid: &str) -> Option<PathBuf> {
    let backend = child(tpm, "backend").filter(|it| it.attribute("type") == Some("emulator"))?;
    let (folder, file) = match backend.attribute("version") {
        Some("1.2") => ("tpm1.2", "tpm-00.permall"),
        _ => ("tpm2", "tpm2-00.permall"),
    };
    match child(backend, "source") {
        None => Some(Path::new(TPM_FOLDER).join(uuid).join(folder).join(file)),
        Some(source) if source.attribute("type") == Some("dir") => {
            Some(Path::new(source.attribute("path")?).join(file))
        }
        Some(_) => None,
    }
}

pub(super) fn disk(node: Node<'_, '_>, cpus: u16, folder: &Path) -> DomainDisk {
    let read_only = child(node, "readonly").is_some();
    let socket = socket(node);
    let spec = socket.and_then(|(path, protocol)| {
        let disk: DiskId = path.file_stem()?.to_str()?.parse().ok()?;
        let mut spec = Spec::new(disk, protocol.socket(folder, disk));
        spec.protocol = protocol;
        spec.read_only = read_only || disk.snapshot.is_some();
        if protocol == Protocol::VhostUser {
            // QEMU uses one queue per vCPU unless the disk sets a count.
            let queues = attribute(node, "driver", "queues").and_then(|text| text.parse().ok());
            spec.queues = queues.unwrap_or(cpus).clamp(NUM_QUEUES_DEFAULT, VHOST_QUEUES_MAX);
        }
        // Compare the paths with symbolic links resolved, because the XML may name the socket
        // through /var/run.
        let real = |it: &Path| Some(it.parent()?.canonicalize().ok()?.join(it.file_name()?));
        let is_ours = spec.socket == path || real(&spec.socket)? == real(path)?;
        is_ours.then_some(spec)
    });
    DomainDisk {
        target: attribute(node, "target", "dev").unwrap_or("a disk").to_owned(),
        read_only,
        file: attribute(node, "source", "file").map(PathBuf::from),
        socket: socket.map(|(path, _)| path.to_owned()),
        spec,
        source: source_of(node),
        peculiarity: peculiarity_of(node),
        copy: child(node, "mirror").map(|mirror| DiskCopy {
            to: self::socket(mirror).and_then(|(path, _)| path.file_stem()?.to_str()?.parse().ok()),
            is_ready: mirror.attribute("ready") == Some("yes"),
        }),
    }
}

fn source_of(disk: Node<'_, '_>) -> String {
    let names = ["protocol", "pool", "volume", "name", "file", "dev", "path"];
    joined(names.into_iter().filter_map(|name| attribute(disk, "source", name)), ":")
}

fn peculiarity_of(disk: Node<'_, '_>) -> Option<&'static str> {
    let has = |name| disk.descendants().any(|node| node.has_tag_name(name));
    if disk.attribute("device").is_some_and(|device| device != "disk") {
        Some("is not a hard disk")
    } else if disk.attribute("type") == Some("vhostuser") {
        Some("is a vhost-user disk, which libvirt cannot copy")
    } else if has("shareable") {
        Some("is shared with other VMs")
    } else if has("transient") {
        Some("is transient")
    } else if has("encryption") {
        Some("is encrypted by QEMU, and its copy would not be")
    } else {
        None
    }
}

fn socket<'a>(disk: Node<'a, '_>) -> Option<(&'a Path, Protocol)> {
    let source = child(disk, "source")?;
    let (path, protocol) = match (disk.attribute("type")?, source.attribute("protocol")) {
        ("vhostuser", _) => (source.attribute("path")?, Protocol::VhostUser),
        ("network", Some("nbd")) => (attribute(source, "host", "socket")?, Protocol::Nbd),
        _ => return None,
    };
    Some((Path::new(path), protocol))
}

fn boot_epoch(node: Node<'_, '_>) -> Option<(DiskId, AttachEpoch)> {
    Some((node.attribute("id")?.parse().ok()?, AttachEpoch(node.attribute("epoch")?.parse().ok()?)))
}

/// The element for `virsh metadata`, which adds the namespace.
pub(crate) fn boot_element(epochs: &BootEpochs) -> String {
    let disks = epochs.iter().map(|(id, epoch)| format!("<disk id='{id}' epoch='{}'/>", epoch.0));
    format!("<boot>{}</boot>", joined(disks, ""))
}

/// Puts a nonce and the count of migrations into the metadata, in the place of earlier ones.
pub(crate) fn with_arrival(xml: &str, nonce: &str, migrations: u64) -> Result<String> {
    let document = Document::parse(xml).or_usage("the domain's XML")?;
    let root = document.root_element();
    let element = format!(
        "<ogee:arrival xmlns:ogee='{ARRIVAL_NAMESPACE}' \
         migrations='{migrations}'>{nonce}</ogee:arrival>"
    );
    let before = |node: Node<'_, '_>| node.range().start..node.range().start;
    let all = child(root, "metadata");
    let (range, text) = if let Some(old) = metadata(root, ARRIVAL_NAMESPACE) {
        (old.range(), element)
    } else if let Some(first) = all.and_then(|node| node.first_element_child()) {
        (before(first), element)
    } else {
        let range = all.map(|empty| empty.range()).or(root.first_element_child().map(before));
        let range = range.ok_or_else(|| fail::usage("the domain's XML is empty"))?;
        (range, format!("<metadata>{element}</metadata>"))
    };
    let mut xml = xml.to_owned();
    xml.replace_range(range, &text);
    Ok(xml)
}

pub(crate) fn child<'a, 'x>(node: Node<'a, 'x>, name: &str) -> Option<Node<'a, 'x>> {
    node.children().find(|child| child.has_tag_name(name))
}

pub(crate) fn attribute<'a>(node: Node<'a, '_>, element: &str, name: &str) -> Option<&'a str> {
    child(node, element)?.attribute(name)
}

pub(super) fn metadata<'a, 'x>(root: Node<'a, 'x>, namespace: &str) -> Option<Node<'a, 'x>> {
    child(root, "metadata")?.children().find(|node| node.tag_name().namespace() == Some(namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "0e4f6a52-1c1d-4b0e-9d57-3f1b6c8a9e21";

    fn xml(content: &str) -> String {
        let content = content.replace("ID", "00000000000000ab");
        format!("<domain><name>m</name><uuid>{UUID}</uuid>{content}</domain>")
    }

    fn parse(xml: &str) -> Domain {
        Domain::parse(xml, Path::new("/o")).unwrap()
    }

    #[test]
    fn only_a_socket_in_the_folder_with_a_disk_id_names_a_volume() {
        let domain = parse(&xml("<vcpu>16</vcpu><devices>
            <disk type='vhostuser'><driver queues='12'/><source path='/o/ID-1.sock'/></disk>
            <disk type='vhostuser'><source path='/o/ID-2@7.sock'/></disk>
            <disk type='network'><source protocol='nbd'><host socket='/o/ID-3.nbd'/></source></disk>
            <disk type='vhostuser'><source path='/o/vm1.sock'/></disk>
            <disk type='vhostuser'><source path='/o/team/ID-4.sock'/></disk>
            <disk type='vhostuser'><source path='/o/ID-5.nbd'/></disk>
            <disk type='file'><source file='/o/ID-6.sock'/><mirror type='network'>
                <source protocol='nbd'><host socket='/o/ID-7.nbd'/></source></mirror></disk>
            <disk type='file' device='cdrom'><readonly/></disk>
            <interface type='vhostuser'><source path='/o/ID-8.sock'/></interface></devices>"));
        let found = domain.specs().map(|(_, it)| (it.disk.volume.0, it.queues, it.read_only));
        assert_eq!(Vec::from_iter(found), [(1, 12, false), (2, 16, true), (3, 8, false)]);
        assert_eq!(domain.other_disks().count(), 4);
    }

    #[test]
    fn a_nonce_replaces_the_last_one_and_leaves_other_metadata_alone() {
        let boot = "<metadata xmlns:o='urn:ogee:boot'>
            <o:boot><o:disk id='ID-1' epoch='5'/></o:boot></metadata>";
        for (metadata, epochs) in [("", 0), ("<metadata/>", 0), (boot, 1)] {
            let first = with_arrival(&xml(metadata), "../path", 1).unwrap();
            assert_eq!(parse(&first).arrival, None);
            let second = with_arrival(&first, UUID, 2).unwrap();
            assert!(!second.contains("path") && second.matches("<metadata").count() == 1);
            assert_eq!(parse(&second).arrival.as_deref(), Some(UUID));
            assert_eq!(parse(&second).boot_epochs.len(), epochs);
            assert_eq!(parse(&second).migrations, 2);
        }
    }
}
