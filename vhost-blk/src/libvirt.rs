//! Builds libvirt XML for our socket: a `<disk>` element, its memory backing, or a whole domain.
//!
//! These are pure functions, used by the CLI. Invariants: the output is well-formed for any name
//! (paths that XML cannot represent are rejected) and passes libvirt's schema. It shares guest
//! memory with the daemon and reconnects when the daemon restarts. A whole domain also has free PCI
//! ports for hot-plugged disks. libvirt rejects cache, serial, readonly and most other settings on
//! a vhostuser disk, because the daemon controls them.

use std::fmt::Write;
use std::path::{Path, PathBuf};

/// The element that lets the daemon map the domain's memory. The disk requires it.
pub const LIBVIRT_MEMORY_BACKING: &str =
    "<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n</memoryBacking>\n";
/// How long QEMU pauses a guest's IO while it tries to reconnect to an NBD server.
pub const LIBVIRT_NBD_RECONNECT_SECONDS: u32 = 86_400;
/// PCI Express ports per domain: one for the disk, one for the balloon, the rest for hot-plugging.
const ROOT_PORTS: usize = 8;
/// Letters after `vd` in a target name. libvirt goes up to `vdzzz`.
const TARGET_LETTERS_MAX: usize = 3;

/// A value cannot be used in libvirt XML.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LibvirtError {
    /// The path is not UTF-8, or has a character that XML cannot represent.
    #[error("socket path {path:?}: not representable in XML; choose another")]
    SocketPath {
        /// The path.
        path: PathBuf,
    },
    /// libvirt does not accept this target for a virtio disk.
    #[error("invalid target {target:?}: expected vda, vdb and so on")]
    Target {
        /// The rejected target.
        target: String,
    },
    /// A name that libvirt refuses.
    #[error(
        "invalid domain name {name:?}: must not be empty or contain slashes or control characters"
    )]
    DomainName {
        /// The rejected name.
        name: String,
    },
}

/// A `<disk>` element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LibvirtDisk {
    socket: String,
    queues: u16,
    target: String,
    boot_order: Option<u16>,
    nbd: Option<NbdSettings>,
}

/// Disk properties that must be in the XML because QEMU does not take them from the NBD server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NbdSettings {
    read_only: bool,
    sector_bytes: u32,
}

impl LibvirtDisk {
    /// Creates disk `vda` on `socket`, without a boot order. `queues` must not exceed the number
    /// that the daemon offers.
    pub fn new(socket: &Path, queues: u16) -> Result<Self, LibvirtError> {
        let text = socket.to_str().filter(|text| text.chars().all(is_xml));
        let socket =
            text.ok_or_else(|| LibvirtError::SocketPath { path: socket.to_owned() })?.to_owned();
        Ok(Self { socket, queues, target: "vda".to_owned(), boot_order: None, nbd: None })
    }

    /// Sets the target, `vda` to `vdzzz`, which must be unique in the domain. The guest may name
    /// the disk differently.
    pub fn with_target(self, target: &str) -> Result<Self, LibvirtError> {
        let letters = target.strip_prefix("vd").unwrap_or_default();
        if !(1..=TARGET_LETTERS_MAX).contains(&letters.len())
            || !letters.bytes().all(|b| b.is_ascii_lowercase())
        {
            return Err(LibvirtError::Target { target: target.to_owned() });
        }
        Ok(Self { target: target.to_owned(), ..self })
    }

    /// Sets the position in the boot order, starting at 1. libvirt rejects this in a domain that
    /// has `<boot dev=.../>` in its `<os>`.
    #[must_use]
    pub fn with_boot_order(self, order: u16) -> Self {
        Self { boot_order: Some(order), ..self }
    }

    /// Makes it an NBD disk.
    #[must_use]
    pub fn over_nbd(self, read_only: bool, sector_bytes: u32) -> Self {
        Self { nbd: Some(NbdSettings { read_only, sector_bytes }), ..self }
    }

    /// Returns the XML for `virsh attach-device`.
    pub fn xml(&self) -> String {
        let Self { socket, queues, target, boot_order, nbd } = self;
        let boot = boot_order.map_or(String::new(), |order| format!("  <boot order='{order}'/>\n"));
        if let Some(NbdSettings { read_only, sector_bytes }) = *nbd {
            let read_only = if read_only { "  <readonly/>\n" } else { "" };
            return format!(
                "<disk type='network' device='disk' snapshot='no'>\n  \
                   <driver name='qemu' type='raw' discard='unmap'/>\n  \
                   <source protocol='nbd'>\n    \
                     <host transport='unix' socket='{}'/>\n    \
                     <reconnect delay='{LIBVIRT_NBD_RECONNECT_SECONDS}'/>\n  \
                   </source>\n  \
                   <blockio logical_block_size='{sector_bytes}' \
                            physical_block_size='{sector_bytes}'/>\n  \
                   <target dev='{target}' bus='virtio'/>\n\
                 {read_only}{boot}</disk>\n",
                escaped(socket)
            );
        }
        format!(
            "<disk type='vhostuser' device='disk' snapshot='no'>\n  \
               <driver name='qemu' type='raw' queues='{queues}'/>\n  \
               <source type='unix' path='{}'>\n    \
                 <reconnect enabled='yes' timeout='1'/>\n  \
               </source>\n  \
               <target dev='{target}' bus='virtio'/>\n\
             {boot}</disk>\n",
            escaped(socket)
        )
    }
}

/// How the guest's code is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VirtType {
    /// Hardware virtualization.
    Kvm,
    /// Emulation: slow, but works everywhere.
    Qemu,
}

/// The architecture of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Architecture {
    X86_64,
    Arm64,
}

impl Architecture {
    const HOST: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::X86_64 };

    /// The elements `<os>` and `<features>`. An arm64 machine has no BIOS and no APIC.
    const fn machine(self) -> &'static str {
        match self {
            Self::X86_64 => {
                "<os>\n  <type arch='x86_64' machine='q35'>hvm</type>\n</os>\n\
                 <features>\n  <acpi/>\n  <apic/>\n</features>\n"
            }
            Self::Arm64 => {
                "<os firmware='efi'>\n  <type arch='aarch64' machine='virt'>hvm</type>\n</os>\n\
                 <features>\n  <acpi/>\n</features>\n"
            }
        }
    }
}

/// A whole `<domain>` for this host's architecture, with only a disk and a serial console.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LibvirtDomain {
    name: String,
    architecture: Architecture,
    /// Memory in KiB.
    pub memory_kib: u64,
    /// Number of vCPUs.
    pub vcpus: u16,
    /// KVM or emulation.
    pub virt_type: VirtType,
    /// The domain's only disk.
    pub disk: LibvirtDisk,
}

impl LibvirtDomain {
    /// Creates a KVM domain with 1 GiB of memory and two vCPUs.
    pub fn new(name: &str, disk: LibvirtDisk) -> Result<Self, LibvirtError> {
        let bad = |c: char| c == '/' || c.is_control() || !is_xml(c);
        if name.trim().is_empty() || name.contains(bad) {
            return Err(LibvirtError::DomainName { name: name.to_owned() });
        }
        let name = name.to_owned();
        Ok(Self {
            name,
            architecture: Architecture::HOST,
            memory_kib: 1 << 20,
            vcpus: 2,
            virt_type: VirtType::Kvm,
            disk,
        })
    }

    /// Returns the XML for `virsh define`.
    pub fn xml(&self) -> String {
        let Self { name, architecture, memory_kib, vcpus, virt_type, disk } = self;
        let (virt, cpu) = match (virt_type, architecture) {
            (VirtType::Kvm, _) => ("kvm", "  <cpu mode='host-passthrough'/>\n"),
            (VirtType::Qemu, Architecture::X86_64) => ("qemu", ""),
            // QEMU's default is a 32-bit CPU.
            (VirtType::Qemu, Architecture::Arm64) => ("qemu", "  <cpu mode='maximum'/>\n"),
        };
        let ports = "    <controller type='pci' model='pcie-root-port'/>\n".repeat(ROOT_PORTS);
        format!(
            "<domain type='{virt}'>\n  \
               <name>{}</name>\n  \
               <memory unit='KiB'>{memory_kib}</memory>\n  \
               <vcpu>{vcpus}</vcpu>\n\
             {}{}{cpu}  \
               <devices>\n\
             {}    \
                 <controller type='pci' model='pcie-root'/>\n\
             {ports}    \
                 <controller type='usb' model='none'/>\n    \
                 <serial type='pty'/>\n  \
               </devices>\n\
             </domain>\n",
            escaped(name),
            indented(LIBVIRT_MEMORY_BACKING, 2),
            indented(architecture.machine(), 2),
            indented(&disk.xml(), 4),
        )
    }
}

/// Whether XML 1.0 can represent the character (production `Char`).
fn is_xml(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{1_0000}'..)
}

/// Escapes `text` for element content or attribute values. In attributes, a parser would turn raw
/// newlines and tabs into spaces.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            '\t' | '\n' | '\r' => {
                // Writing to a String cannot fail.
                let _ = write!(out, "&#{};", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out
}

fn indented(text: &str, blanks: usize) -> String {
    text.lines().map(|line| format!("{:blanks$}{line}\n", "")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn the_elements_are_as_documented() {
        let disk = LibvirtDisk::new(Path::new("/run/ogee/vm1.sock"), 4).unwrap();
        let golden = "\
<disk type='vhostuser' device='disk' snapshot='no'>
  <driver name='qemu' type='raw' queues='4'/>
  <source type='unix' path='/run/ogee/vm1.sock'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='vda' bus='virtio'/>
</disk>
";
        assert_eq!(disk.xml(), golden);
        let second = disk.clone().with_target("vdb").unwrap().with_boot_order(2);
        let tail = "  <target dev='vdb' bus='virtio'/>\n  <boot order='2'/>\n</disk>\n";
        assert!(second.xml().ends_with(tail), "{}", second.xml());

        let mut domain = LibvirtDomain::new("vm1", disk.with_boot_order(1)).unwrap();
        assert!(domain.xml().contains(&format!("arch='{}'", std::env::consts::ARCH)));
        domain.architecture = Architecture::X86_64;
        let head = "\
<domain type='kvm'>
  <name>vm1</name>
  <memory unit='KiB'>1048576</memory>
  <vcpu>2</vcpu>
  <memoryBacking>
    <source type='memfd'/>
    <access mode='shared'/>
  </memoryBacking>
  <os>
    <type arch='x86_64' machine='q35'>hvm</type>
  </os>
  <features>
    <acpi/>
    <apic/>
  </features>
  <cpu mode='host-passthrough'/>
  <devices>
    <disk type='vhostuser' device='disk' snapshot='no'>
      <driver name='qemu' type='raw' queues='4'/>
";
        let xml = domain.xml();
        assert!(xml.starts_with(head), "{xml}");
        assert!(xml.ends_with("    <serial type='pty'/>\n  </devices>\n</domain>\n"), "{xml}");
        assert_eq!(xml.matches("pcie-root-port").count(), 8);
        domain.virt_type = VirtType::Qemu;
        assert!(domain.xml().starts_with("<domain type='qemu'>") && !domain.xml().contains("<cpu"));

        domain.architecture = Architecture::Arm64;
        let machine = "
  <os firmware='efi'>
    <type arch='aarch64' machine='virt'>hvm</type>
  </os>
  <features>
    <acpi/>
  </features>
  <cpu mode='maximum'/>
  <devices>
";
        assert!(domain.xml().contains(machine), "{}", domain.xml());
    }

    #[test]
    fn hostile_names_are_escaped_or_refused() {
        let disk = |path: &str| LibvirtDisk::new(Path::new(path), 1);
        let xml = disk("/tmp/a'b&c\"<d>\n\te--").unwrap().xml();
        assert!(xml.contains("path='/tmp/a&apos;b&amp;c&quot;&lt;d&gt;&#10;&#9;e--'>\n"), "{xml}");
        assert_eq!(xml.lines().count(), 7);
        assert!(disk("/tmp/\u{fc}\u{1f600}").unwrap().xml().contains("/tmp/\u{fc}\u{1f600}'"));
        for bad in ["/tmp/\u{1}", "/tmp/\u{1b}[2J", "/tmp/\u{ffff}"] {
            assert!(matches!(disk(bad), Err(LibvirtError::SocketPath { .. })), "{bad:?}");
        }
        let bytes = Path::new(OsStr::from_bytes(b"/tmp/\xff"));
        assert!(matches!(LibvirtDisk::new(bytes, 1), Err(LibvirtError::SocketPath { .. })));

        let good = disk("/s").unwrap();
        for bad in ["", "vd", "sda", "vdA", "vd1", "vdaaaa", "vda'/>", "xvda"] {
            assert!(
                matches!(good.clone().with_target(bad), Err(LibvirtError::Target { .. })),
                "{bad:?}"
            );
        }
        for bad in ["", " ", "a/b", "a\nb", "a\u{0}"] {
            let refused = LibvirtDomain::new(bad, good.clone());
            assert!(matches!(refused, Err(LibvirtError::DomainName { .. })), "{bad:?}");
        }
        let domain = LibvirtDomain::new("<x>&'", good).unwrap().xml();
        assert!(domain.contains("<name>&lt;x&gt;&amp;&apos;</name>"), "{domain}");
    }
}
