//! Reads the files in which the system's libvirt keeps its domains.
//!
//! The hook must not call libvirt, because libvirt is waiting for it, and the monitor must work
//! while libvirt hangs. So both read these files, but they never write them.

use super::tools::{is_qemu_of, virsh};
use super::xml::{Domain, child};
use crate::Result;
use ogee_os::process::ProcessHandle;
use roxmltree::Document;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) const DEFINITION_FOLDER: &str = "/etc/libvirt/qemu";
pub(crate) const RUN_FOLDER: &str = "/run/libvirt/qemu";
pub(super) const NVRAM_FOLDER: &str = "/var/lib/libvirt/qemu/nvram";
pub(super) const TPM_FOLDER: &str = "/var/lib/libvirt/swtpm";

/// Whether virsh talks to the libvirt whose files these are.
pub(super) fn is_system_libvirt() -> Result<bool> {
    Ok(virsh(&["uri"], "")?.trim() == "qemu:///system")
}

/// Changes whenever a file is written or replaced. `None` for a missing file.
pub(crate) type FileStamp = Option<(u64, u64, i64, i64)>;

pub(crate) fn stamp(path: &Path) -> FileStamp {
    let file = path.symlink_metadata().ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

/// A persistent domain.
#[derive(Debug)]
pub(crate) struct Definition {
    /// The `<domain>` element, including passwords.
    pub xml: String,
    pub domain: Domain,
}

/// A domain that has a QEMU.
#[derive(Debug)]
pub(crate) struct LiveDomain {
    pub domain: Domain,
    pub pid: u32,
    pub process: ProcessHandle,
    /// libvirt has let its guest run, and has not paused it.
    pub is_running: bool,
}

/// The XML files of a folder, each of which is parsed again only when it has changed.
#[derive(Debug)]
pub(crate) struct DomainFiles<T> {
    folder: PathBuf,
    sockets: PathBuf,
    parse: fn(&str, &Path) -> Option<T>,
    known: BTreeMap<PathBuf, (FileStamp, Arc<T>)>,
}

impl<T> DomainFiles<T> {
    fn new(folder: &str, sockets: &Path, parse: fn(&str, &Path) -> Option<T>) -> Self {
        Self { folder: folder.into(), sockets: sockets.to_owned(), parse, known: BTreeMap::new() }
    }

    fn read(&mut self) -> Vec<Arc<T>> {
        let mut earlier = std::mem::take(&mut self.known);
        let paths = std::fs::read_dir(&self.folder).into_iter().flatten().flatten();
        for path in paths.map(|it| it.path()).filter(|it| it.extension() == Some("xml".as_ref())) {
            let now = stamp(&path);
            let known = earlier.remove(&path).filter(|(then, _)| *then == now).map(|(_, it)| it);
            let parse = || (self.parse)(&std::fs::read_to_string(&path).ok()?, &self.sockets);
            if let Some(found) = known.or_else(|| parse().map(Arc::new)) {
                self.known.insert(path, (now, found));
            }
        }
        self.known.values().map(|(_, found)| found.clone()).collect()
    }
}

impl DomainFiles<Definition> {
    /// `sockets` is the folder of the host daemon's sockets.
    pub(crate) fn definitions(sockets: &Path) -> Self {
        Self::new(DEFINITION_FOLDER, sockets, |text, sockets| {
            let document = Document::parse(text).ok()?;
            let root = document.root_element();
            let domain = Domain::of(root, sockets).ok()?;
            Some(Definition { xml: text[root.range()].to_owned(), domain })
        })
    }

    /// The persistent domains as they are now, by UUID.
    pub(crate) fn by_uuid(&mut self) -> BTreeMap<String, Arc<Definition>> {
        self.read().into_iter().map(|it| (it.domain.uuid.clone(), it)).collect()
    }
}

impl DomainFiles<LiveDomain> {
    /// `sockets` is the folder of the host daemon's sockets.
    pub(crate) fn live(sockets: &Path) -> Self {
        Self::new(RUN_FOLDER, sockets, |text, sockets| {
            let document = Document::parse(text).ok()?;
            let status = document.root_element();
            let domain = Domain::of(child(status, "domain")?, sockets).ok()?;
            let pid = status.attribute("pid")?.parse().ok()?;
            // Check that the pid really is this domain's QEMU. The status file may be stale, or
            // libvirt may have forked but not yet executed QEMU.
            let process = ProcessHandle::open(pid, |words| is_qemu_of(&domain.uuid, words))?;
            let is_running = status.attribute("state") == Some("running");
            Some(LiveDomain { domain, pid, process, is_running })
        })
    }

    /// The domains whose QEMU is alive now, by UUID.
    pub(crate) fn by_uuid(&mut self) -> BTreeMap<String, Arc<LiveDomain>> {
        let alive = self.read().into_iter().filter(|it| !it.process.has_ended());
        alive.map(|it| (it.domain.uuid.clone(), it)).collect()
    }
}

/// The persistent domain with this UUID. `name` only makes the search faster.
pub(crate) fn definition_of(uuid: &str, name: &str, sockets: &Path) -> Option<Arc<Definition>> {
    let mut files = DomainFiles::definitions(sockets);
    let text = std::fs::read_to_string(files.folder.join(format!("{name}.xml"))).ok();
    let likely = text.and_then(|text| (files.parse)(&text, sockets));
    likely
        .filter(|it| it.domain.uuid == uuid)
        .map(Arc::new)
        .or_else(|| files.by_uuid().remove(uuid))
}
