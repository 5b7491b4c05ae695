//! Decides whether a stored definition is safe to give to this host's libvirt.
//!
//! A definition can name any file, device or program of its host, so it amounts to root access, and
//! every host and tenant that reaches a state volume can write one. Invariant: a definition without
//! objections gives its guest nothing of the host except CPU time, memory, firmware, the host's
//! virtual networks and bridges, and read access to the shared folders. Whatever this file does not
//! know is an objection. Which volumes the guest may use is checked in `define.rs`.

use super::xml::{self, attribute, child};
use roxmltree::{Attribute, Node};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// Each line is the path of an element below `<domain>`, and the attributes that it may have.
/// `name=a|b` also restricts the value, and `!` makes the attribute mandatory. `**` allows any
/// attributes and descendants, other than [`HOST_WORDS`].
const ALLOWED: &str = "
    name
    uuid
    genid
    title
    description
    memory unit dumpCore
    currentMemory unit
    maxMemory unit slots
    memoryBacking
    memoryBacking/source type=memfd|anonymous
    memoryBacking/access mode
    memoryBacking/allocation mode
    memoryBacking/discard
    memoryBacking/nosharepages
    memoryBacking/hugepages **
    vcpu placement current
    vcpus **
    iothreads
    iothreadids **
    resource
    resource/partition
    sysinfo type=smbios!
    sysinfo/bios **
    sysinfo/system **
    sysinfo/baseBoard **
    sysinfo/chassis **
    sysinfo/oemStrings **
    os firmware
    os/type arch machine
    os/firmware **
    os/loader readonly=yes type secure stateless format
    os/nvram template templateFormat format type=file
    os/nvram/source file
    os/boot dev
    os/bootmenu enable timeout
    os/smbios mode=sysinfo|emulate
    os/bios useserial rebootTimeout
    os/kernel
    os/initrd
    os/cmdline
    features **
    cpu **
    clock **
    on_poweroff
    on_reboot
    on_crash
    pm **
    devices
    devices/emulator
    devices/disk type=file|network|vhostuser! device=disk|cdrom snapshot model
    devices/disk/driver name=qemu type=raw queues queue_size discard detect_zeroes cache io iothread
    devices/disk/driver error_policy rerror_policy
    devices/disk/source file type=unix path protocol=nbd tls=no
    devices/disk/source/host transport=unix! socket!
    devices/disk/source/reconnect enabled timeout delay
    devices/disk/backingStore
    devices/disk/target dev bus tray removable rotation_rate
    devices/disk/blockio **
    devices/disk/iotune **
    devices/disk/readonly
    devices/disk/serial
    devices/disk/wwn
    devices/controller **
    devices/interface type=network|bridge!
    devices/interface/mac address type check
    devices/interface/source network portgroup bridge
    devices/interface/model type
    devices/interface/driver **
    devices/interface/link state
    devices/interface/mtu size
    devices/interface/rom bar enabled
    devices/interface/vlan **
    devices/interface/bandwidth **
    devices/interface/filterref **
    devices/interface/virtualport type=openvswitch!
    devices/interface/virtualport/parameters interfaceid
    devices/serial type=pty|stdio|null!
    devices/serial/target **
    devices/console type=pty|stdio|null!
    devices/console/target **
    devices/channel type=unix|spicevmc!
    devices/channel/source mode=bind
    devices/channel/target type=virtio! name
    devices/input type=mouse|keyboard|tablet! bus model
    devices/graphics type=vnc|spice! port tlsPort autoport listen passwd passwdValidTo keymap
    devices/graphics sharePolicy websocket defaultMode
    devices/graphics/listen type=address|network|none! address network
    devices/graphics/image compression
    devices/graphics/gl enable=no!
    devices/video
    devices/video/model type ram vram vram64 vgamem heads primary
    devices/video/model/resolution x y
    devices/sound model
    devices/sound/audio id
    devices/audio id type=none|spice!
    devices/redirdev bus type=spicevmc!
    devices/memballoon **
    devices/rng model
    devices/rng/rate period bytes
    devices/rng/backend model=random|builtin!
    devices/watchdog model action=reset|shutdown|poweroff|pause|none|inject-nmi
    devices/panic model
    devices/hub type
    devices/iommu **
    devices/tpm model
    devices/tpm/backend type=emulator! version persistent_state
    devices/tpm/backend/active_pcr_banks **
    devices/tpm/backend/profile name source removeDisabled
";
/// Children that any device may have.
const DEVICE_PARTS: [&str; 4] = ["address", "alias", "boot", "acpi"];
/// With these names, libvirt's elements and attributes refer to something on the host.
const HOST_WORDS: [&str; 11] = [
    "source",
    "seclabel",
    "backend",
    "script",
    "file",
    "path",
    "dev",
    "dir",
    "socket",
    "binary",
    "rendernode",
];
const EMULATORS: [&str; 4] = [
    "/usr/bin/qemu-system-x86_64",
    "/usr/bin/qemu-system-aarch64",
    "/usr/bin/kvm",
    "/usr/libexec/qemu-kvm",
];
const FIRMWARE_FOLDERS: [&str; 7] = [
    "/usr/share/OVMF",
    "/usr/share/AAVMF",
    "/usr/share/edk2",
    "/usr/share/ovmf",
    "/usr/share/qemu",
    "/usr/share/qemu-efi-aarch64",
    "/usr/share/seabios",
];

/// What an admin has allowed on this host.
#[derive(Debug, Default)]
pub(crate) struct HostRules {
    /// The folder of the host daemon's sockets.
    pub sockets: PathBuf,
    /// Guests may read the kernels and CD images in these folders.
    pub shared_folders: Vec<PathBuf>,
    /// The networks and bridges that guests may use. `None` allows all.
    pub networks: Option<Vec<String>>,
}

/// A part of a definition that could harm the host.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Objection {
    /// The path of the element, and what is wrong with it.
    pub reason: String,
    /// The whole device or top-level element that it is in.
    pub xml: String,
}

/// Checks a `<domain>` element. The path of the UEFI variables is not checked, because the caller
/// must replace it anyway.
pub(super) fn objections(root: Node<'_, '_>, rules: &HostRules) -> Vec<Objection> {
    let mut found = vec![];
    let mut object = |node: Node<'_, '_>, why: &str| {
        let is_part = |it: &Node<'_, '_>| {
            it.parent().is_some_and(|up| up == root || up.has_tag_name("devices"))
        };
        let part = node.ancestors().find(is_part).unwrap_or(root);
        let xml = root.document().input_text()[part.range()].to_owned();
        found.push(Objection { reason: format!("<{}> {why}", path_of(node)), xml });
    };
    let is_domain = root.tag_name() == "domain".into()
        && root.attributes().all(|it| is_plain(&it) && it.name() == "type")
        && matches!(root.attribute("type"), Some("kvm" | "qemu"));
    if !is_domain {
        object(root, "is not a stopped domain of the type kvm or qemu");
    }
    let mut pending = vec![root];
    while let Some(parent) = pending.pop() {
        let mut names = BTreeSet::new();
        for node in parent.children().filter(Node::is_element) {
            let name = node.tag_name().name();
            // Refuse duplicates of these elements, because our code looks only at the first, while
            // libvirt may use both.
            let is_unique =
                parent == root || ["source", "host", "nvram", "backend"].contains(&name);
            match check(node, rules) {
                _ if !names.insert(name) && is_unique => object(node, "appears twice"),
                Err(why) => object(node, &why),
                Ok(Descend::Yes) => pending.push(node),
                Ok(Descend::No) => {}
            }
        }
    }
    found
}

enum Descend {
    Yes,
    No,
}

fn path_of(node: Node<'_, '_>) -> String {
    let below_root = node.ancestors().take_while(|it| it.parent_element().is_some());
    let mut names = Vec::from_iter(below_root.map(|it| it.tag_name().name()));
    names.reverse();
    if names.is_empty() { node.tag_name().name().to_owned() } else { names.join("/") }
}

/// Whether an attribute has no namespace. libvirt ignores namespaces of attributes, so it could use
/// the value of `x:file` where we have checked that of `file`.
fn is_plain(attribute: &Attribute<'_, '_>) -> bool {
    attribute.namespace().is_none()
}

fn check(node: Node<'_, '_>, rules: &HostRules) -> Result<Descend, String> {
    let path = path_of(node);
    if node.tag_name().namespace().is_some() || !node.attributes().all(|it| is_plain(&it)) {
        return Err("is an extension".to_owned());
    }
    if path == "metadata" {
        return Ok(Descend::No);
    }
    let lines = ALLOWED.lines().map(str::split_whitespace);
    let mut lines =
        lines.filter_map(|mut words| (words.next()? == path).then_some(words)).peekable();
    let is_listed = lines.peek().is_some();
    let allowed = Vec::from_iter(lines.flatten());
    let is_device_part = matches!(Vec::from_iter(path.split('/'))[..], ["devices", _, part] if DEVICE_PARTS.contains(&part));
    if is_device_part || allowed == ["**"] {
        return check_subtree(node).map(|()| Descend::No);
    }
    if !is_listed {
        return Err("is not allowed".to_owned());
    }
    check_attributes(node, &allowed)?;
    check_meaning(node, &path, rules).map(|()| Descend::Yes)
}

fn check_subtree(top: Node<'_, '_>) -> Result<(), String> {
    for node in top.descendants().filter(Node::is_element) {
        let mut names = node.attributes().map(|it| it.name()).chain([node.tag_name().name()]);
        if let Some(name) = names.find(|name| HOST_WORDS.contains(name)) {
            return Err(format!("may not contain `{name}`"));
        }
    }
    Ok(())
}

fn check_attributes(node: Node<'_, '_>, allowed: &[&str]) -> Result<(), String> {
    let mut known = BTreeSet::new();
    for rule in allowed {
        let optional = rule.trim_end_matches('!');
        let (name, values) =
            optional.split_once('=').map_or((optional, None), |(a, b)| (a, Some(b)));
        known.insert(name);
        match node.attribute(name) {
            None if optional != *rule => return Err(format!("lacks the attribute {name}")),
            Some(value) if values.is_some_and(|all| all.split('|').all(|it| it != value)) => {
                return Err(format!("may not have {name}='{value}'"));
            }
            _ => {}
        }
    }
    match node.attributes().find(|it| !known.contains(it.name())) {
        Some(other) => Err(format!("may not have the attribute {}", other.name())),
        None => Ok(()),
    }
}

/// Checks the paths and names in an element whose form is allowed.
fn check_meaning(node: Node<'_, '_>, path: &str, rules: &HostRules) -> Result<(), String> {
    // Do not accept text that is split by an XML comment. We would check only the first piece, but
    // libvirt joins them all.
    let text = if node.children().count() > 1 { None } else { Some(node.text().unwrap_or("")) };
    let require = |is_safe: bool, why: &str| if is_safe { Ok(()) } else { Err(why.to_owned()) };
    let is_firmware = |file: &str| file.is_empty() || is_within(file, &FIRMWARE_FOLDERS);
    let unshared = "names a file outside the folders of OGEE_VM_SHARED_FOLDERS";
    let is_shared = |file: &str| is_within(file, &rules.shared_folders);
    match path {
        "name" | "uuid" => require(text.is_some(), "is divided"),
        "resource/partition" => require(text == Some("/machine"), "is not /machine"),
        "on_crash" => require(text.is_some_and(|it| !it.contains("coredump")), "dumps to the host"),
        "devices/emulator" => {
            require(text.is_some_and(|it| EMULATORS.contains(&it)), "is not QEMU")
        }
        "devices/rng/backend" => {
            require(matches!(text, Some("" | "/dev/urandom" | "/dev/random")), "names a file")
        }
        "os/loader" => {
            let is_read_only = text == Some("") || node.has_attribute("readonly");
            require(is_read_only && text.is_some_and(is_firmware), "is not read-only firmware")
        }
        "os/nvram" => {
            require(node.attribute("template").is_none_or(is_firmware), "has an unknown template")
        }
        "os/kernel" | "os/initrd" => require(text.is_some_and(is_shared), unshared),
        "devices/disk" => match (child(node, "source"), attribute(node, "source", "file")) {
            (None, _) => Ok(()),
            (_, Some(file)) if node.attribute("type") == Some("file") => {
                require(child(node, "readonly").is_some(), "writes to a file of its host")?;
                require(is_shared(file), unshared)
            }
            _ => {
                require(xml::disk(node, 1, &rules.sockets).spec.is_some(), "is not a disk of Ogee")
            }
        },
        "devices/interface/source" => {
            let is_allowed = |name: &str| {
                rules.networks.as_ref().is_none_or(|all| all.iter().any(|it| it == name))
            };
            let mut names = ["network", "bridge"].into_iter().filter_map(|it| node.attribute(it));
            require(names.all(is_allowed), "names a network that is not in OGEE_VM_NETWORKS")
        }
        _ => Ok(()),
    }
}

fn is_within(file: &str, folders: &[impl AsRef<Path>]) -> bool {
    let file = Path::new(file);
    file.components().all(|part| part != Component::ParentDir)
        && folders.iter().any(|folder| file.starts_with(folder))
}

/// Whether a file with UEFI variables is a qcow2 image that would make QEMU open another file.
/// The offsets are those of the header in QEMU's `docs/interop/qcow2.rst`.
pub(super) fn refers_to_other_files(nvram: &[u8]) -> bool {
    const EXTERNAL_DATA_FILE: u8 = 1 << 2;
    let has_backing_file = nvram.get(8..16).is_none_or(|offset| offset != [0; 8]);
    let has_data_file = nvram.get(79).is_none_or(|features| features & EXTERNAL_DATA_FILE != 0);
    nvram.starts_with(b"QFI\xfb") && (has_backing_file || has_data_file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use roxmltree::Document;

    fn reasons(content: &str) -> Vec<String> {
        let xml = format!("<domain type='kvm' xmlns:x='urn:x'>{content}</domain>");
        let rules = HostRules {
            sockets: "/run/ogee".into(),
            shared_folders: vec!["/srv/iso".into()],
            networks: Some(vec!["default".into()]),
        };
        let document = Document::parse(&xml).unwrap();
        objections(document.root_element(), &rules).into_iter().map(|it| it.reason).collect()
    }

    fn device(xml: &str) -> Vec<String> {
        reasons(&format!("<devices>{xml}</devices>"))
    }

    #[test]
    fn an_ordinary_vm_passes() {
        let found = reasons(
            "<name>a</name><metadata><x:any file='f'/></metadata>
            <os firmware='efi'><type arch='x86_64' machine='q35'>hvm</type>
              <loader readonly='yes' type='pflash'>/usr/share/OVMF/CODE.fd</loader>
              <nvram template='/usr/share/OVMF/VARS.fd'>/replaced</nvram></os>
            <cpu mode='host-model'><topology cores='2'/></cpu>
            <devices><emulator>/usr/bin/qemu-system-x86_64</emulator>
              <disk type='vhostuser' device='disk'><driver name='qemu' type='raw'/>
                <source type='unix' path='/run/ogee/00000000000000ab-1.sock'/>
                <target dev='vda' bus='virtio'/><address type='pci' slot='4'/></disk>
              <disk type='file' device='cdrom'><source file='/srv/iso/a.iso'/><readonly/></disk>
              <disk type='file' device='cdrom'><readonly/></disk>
              <interface type='network'><source network='default'/></interface>
              <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
              <graphics type='vnc' port='-1' passwd='p'><listen type='address'/></graphics>
              <tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm></devices>",
        );
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn debians_firmware_for_arm64_passes() {
        for file in ["AAVMF/AAVMF_CODE.fd", "qemu-efi-aarch64/QEMU_EFI.fd"] {
            let xml = format!("<os><loader readonly='yes'>/usr/share/{file}</loader></os>");
            assert_eq!(reasons(&xml), [""; 0], "{file}");
        }
    }

    #[test]
    fn whatever_names_a_part_of_the_host_is_refused() {
        for xml in [
            "<hostdev/>",
            "<filesystem/>",
            "<emulator>/opt/other</emulator>",
            "<disk type='block'><source dev='/dev/example'/></disk>",
            "<disk type='file'><source file='/srv/iso/a.iso'/></disk>",
            "<disk type='file'><source file='/srv/other'/><readonly/></disk>",
            "<disk type='file'><source file='/srv/iso/../other'/><readonly/></disk>",
            "<disk type='file'><driver type='qcow2'/></disk>",
            "<disk type='vhostuser'><source type='unix' path='/run/other.sock'/></disk>",
            "<serial type='file'/>",
            "<serial type='pty'><log file='/srv/other'/></serial>",
            "<channel type='unix'><source mode='bind' path='/run/other'/></channel>",
            "<interface type='bridge'><source bridge='storage'/></interface>",
            "<interface type='network'><script path='/opt/other'/></interface>",
            "<controller><rom file='/srv/other'/></controller>",
            "<rng><backend model='random'>/srv/other</backend></rng>",
            "<tpm><backend type='passthrough'/></tpm>",
        ] {
            assert_eq!(device(xml).len(), 1, "{xml}");
        }
        for xml in [
            "<x:commandline/>",
            "<seclabel type='none'/>",
            "<sysinfo type='fwcfg'/>",
            "<os><kernel>/boot/other</kernel></os>",
            "<os><loader type='pflash'>/usr/share/OVMF/CODE.fd</loader></os>",
            "<os><nvram template='/srv/other'/></os>",
        ] {
            assert_eq!(reasons(xml).len(), 1, "{xml}");
        }
    }

    #[test]
    fn xml_that_two_parsers_might_read_differently_is_refused() {
        assert_eq!(reasons("<devices/><devices/>"), ["<devices> appears twice"]);
        assert_eq!(reasons("<name>a<!-- -->b</name>"), ["<name> is divided"]);
        assert_eq!(device("<serial type='pty' x:note='a'/>"), ["<devices/serial> is an extension"]);
    }

    #[test]
    fn uefi_variables_may_not_be_an_overlay() {
        let mut image = [&b"QFI\xfb"[..], &[0; 100]].concat();
        assert!(!refers_to_other_files(&image) && !refers_to_other_files(&[0xff; 100]));
        image[15] = 1;
        assert!(refers_to_other_files(&image));
        (image[15], image[79]) = (0, 4);
        assert!(refers_to_other_files(&image));
    }
}
