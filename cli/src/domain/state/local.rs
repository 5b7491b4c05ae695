//! This host's copy of a VM's UEFI variables and TPM state, and its record of where they came from.
//!
//! QEMU and swtpm own the folders of those files and may be compromised. Invariant: root follows no
//! link that they may have put there, neither to read nor to write.

use crate::Result;
use crate::domain::tools::command;
use crate::domain::xml::Domain;
use crate::error::CliError;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_cli_support::work::blocking;
use ogee_common::owner::DiskId;
use ogee_host::vm::state::{STATE_FILE_BYTES_MAX, StateVersion};
use ogee_os::files::{folder_of, replace_file, sync_folder_of};
use rustix::fs::{FlockOperation, OFlags};
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Holds `UUID.json` for each VM that has been on this host.
pub(crate) const RECORD_FOLDER: &str = "/var/lib/ogee-vm";
const READS_MAX: usize = 20;

/// This host's record of one VM: which version of the state volume its local definition and
/// firmware files are based on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalRecord {
    pub state: DiskId,
    /// The domain's last known name.
    pub name: String,
    pub nvram: Option<PathBuf>,
    pub tpm: Option<PathBuf>,
    /// The version of the state volume that the firmware files are equal to or newer than. `None`
    /// if the volume is blank, or if the files are of unknown origin.
    pub base: Option<StateVersion>,
    /// The stored definition that the local one is equal to or an edit of.
    pub definition_id: Option<u64>,
    /// The local definition when `definition_id` was recorded. If the present one differs, somebody
    /// has edited it.
    pub definition: Option<String>,
    pub claim: Claim,
}

/// Whether this host must write the state volume even if nothing has changed. The new version shows
/// the VM's previous host that its files are outdated, so that it stops storing them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Claim {
    Settled,
    /// A guest has booted here, so the write is due.
    Due,
    /// A guest is being migrated or restored to this host. The local firmware files are not valid
    /// until it has resumed, so the write must wait.
    AfterResume,
}

impl LocalRecord {
    pub(super) fn new(domain: &Domain, state: DiskId) -> Self {
        Self {
            state,
            name: domain.name.clone(),
            nvram: domain.nvram.clone(),
            tpm: domain.tpm.clone(),
            base: None,
            definition_id: None,
            definition: None,
            claim: Claim::Settled,
        }
    }

    pub(crate) fn path(uuid: &str) -> PathBuf {
        Path::new(RECORD_FOLDER).join(format!("{uuid}.json"))
    }

    /// Loads a VM's record. An unreadable record counts as missing, so that the next boot takes its
    /// firmware files from the state volume.
    pub(crate) fn load(uuid: &str) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(uuid)).ok()?).ok()
    }

    pub(super) fn save(&self, lock: &RecordLock) -> Result<()> {
        let text = serde_json::to_string(self).or_failure("encode the VM's record")?;
        Ok(replace_file(&Self::path(&lock.uuid), &text, Some(0o600))?)
    }

    /// The UUIDs of all VMs that have a record.
    pub(crate) fn all() -> Vec<String> {
        let files = std::fs::read_dir(RECORD_FOLDER).into_iter().flatten().flatten();
        let uuid = |name: &str| name.strip_suffix(".json").map(str::to_owned);
        files.filter_map(|file| uuid(file.file_name().to_str()?)).collect()
    }
}

/// A lock that keeps the libvirt hook, the VM monitor and commands from changing one VM's record
/// and files at the same time.
pub(super) struct RecordLock {
    uuid: String,
    _file: File,
}

impl RecordLock {
    pub(super) async fn take(uuid: &str) -> Result<Self> {
        let uuid = uuid.to_owned();
        blocking("lock the VM's record", move || {
            create_folder(Path::new(RECORD_FOLDER), 0o700)?;
            let path = LocalRecord::path(&uuid).with_extension("lock");
            let file = File::create(&path).on_file("create", &path)?;
            rustix::fs::flock(&file, FlockOperation::LockExclusive).or_failure("take the lock")?;
            Ok(Self { uuid, _file: file })
        })
        .await
    }
}

pub(crate) fn create_folder(path: &Path, mode: u32) -> Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path).on_file("create", path)
}

/// Reads a file that its guest may be writing, until two reads agree. `None` if it is missing.
pub(super) fn read_firmware_file(path: Option<&Path>) -> Result<Option<Vec<u8>>> {
    let Some(path) = path else { return Ok(None) };
    let mut last = read_once(path)?;
    for _ in 0..READS_MAX {
        let next = read_once(path)?;
        if next == last {
            return Ok(last);
        }
        last = next;
    }
    Err(fail::unavailable(format!("{} keeps changing; try again", path.display())))
}

fn read_once(path: &Path) -> Result<Option<Vec<u8>>> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file = match File::options().read(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.on_file("open", path)?,
    };
    let found = file.metadata().on_file("read", path)?;
    if !found.is_file() || found.nlink() > 1 || found.len() > STATE_FILE_BYTES_MAX as u64 {
        return Err(fail::failure(format!("{} is not a small, ordinary file", path.display())));
    }
    let mut bytes = vec![];
    file.take(STATE_FILE_BYTES_MAX as u64).read_to_end(&mut bytes).on_file("read", path)?;
    Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
}

/// Replaces a file durably, or with `None` removes it. libvirt sets its owner when the guest
/// starts.
pub(in crate::domain) fn install_firmware_file(path: &Path, bytes: Option<&[u8]>) -> Result<()> {
    let Some(bytes) = bytes else {
        return match std::fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(CliError::file("remove", path, error))
            }
            _ => Ok(()),
        };
    };
    // swtpm runs as another user, and must be able to pass through the folders above its own.
    create_folder(folder_of(path), 0o711)?;
    let mut file = tempfile::NamedTempFile::new_in(folder_of(path)).on_file("write", path)?;
    file.write_all(bytes).and_then(|()| file.as_file().sync_all()).on_file("write", path)?;
    file.persist(path).map_err(|failed| CliError::file("replace", path, failed.error))?;
    Ok(sync_folder_of(path)?)
}

/// The major and minor version of this host's swtpm, or `None` if it is not installed.
pub(crate) fn swtpm_version() -> Option<(u32, u32)> {
    let said = String::from_utf8(command("swtpm", &["--version"]).output().ok()?.stdout).ok()?;
    let mut numbers = said.split_once("version ")?.1.split(['.', ',']).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_in_place_of_a_firmware_file_is_neither_read_nor_written_through() {
        let folder = tempfile::tempdir().unwrap();
        let [other, vars] = ["other", "vars"].map(|name| folder.path().join(name));
        std::fs::write(&other, "other").unwrap();
        std::os::unix::fs::symlink(&other, &vars).unwrap();
        assert!(read_firmware_file(Some(&vars)).is_err());
        install_firmware_file(&vars, Some(b"new")).unwrap();
        assert_eq!(read_firmware_file(Some(&vars)).unwrap().unwrap(), b"new");
        assert_eq!(std::fs::read(&other).unwrap(), b"other");
        install_firmware_file(&vars, None).unwrap();
        assert_eq!(read_firmware_file(Some(&vars)).unwrap(), None);
    }
}
