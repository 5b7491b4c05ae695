//! Tells a guest that brings its memory from one that boots. `prepare` looks the same for both.
//!
//! `migrate` and `restore` put a nonce into the XML, and leave a note under that name beside the
//! sockets. Invariant: a note counts for only the start that its event has announced. So a failed
//! migration, or a copy of a running domain's XML, never turns a boot into a migration.

use super::remove;
use crate::Result;
use crate::domain::tools::random_uuid;
use crate::domain::xml::{BootEpochs, Domain};
use ogee_cli_support::fail::{OnFile, OrError};
use ogee_common::clock;
use ogee_common::id::AttachEpoch;
use ogee_common::owner::DiskId;
use ogee_os::files::replace_file;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// libvirt sends `migrate` and `prepare` within one call, normally milliseconds apart.
const MIGRATION_NOTE_LIFE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Arrival {
    Migration,
    Restore,
}

/// A restore has opened a volume, but its guest has not run. So the save still fits the volume.
#[derive(Serialize, Deserialize)]
struct UnusedBoot {
    saved: AttachEpoch,
    opened: AttachEpoch,
}

/// What one event of a domain's start leaves for the next.
pub(super) struct ArrivalNotes<'a> {
    pub folder: &'a Path,
    pub domain: &'a Domain,
}

impl ArrivalNotes<'_> {
    /// Returns the nonce.
    pub(super) fn announce(&self, arrival: Arrival) -> Result<String> {
        let nonce = random_uuid()?;
        write(&self.arrival_path(&nonce), &arrival)?;
        Ok(nonce)
    }

    /// `None` for a boot. libvirt keeps its persistent domains in `definitions`.
    pub(super) fn arrival(&self, definitions: &Path) -> Result<Option<Arrival>> {
        let Some(nonce) = &self.domain.arrival else { return Ok(None) };
        // `migrate --offline` starts nothing, and defines the domain with the nonce.
        let definition = read(&definitions.join(format!("{}.xml", self.domain.name)))?;
        if definition.is_some_and(|xml| xml.contains(nonce)) {
            self.forget_arrival()?;
        }
        let path = self.arrival_path(nonce);
        let Some(note) = read(&path)? else { return Ok(None) };
        let arrival = serde_json::from_str(&note).or_failure("read the hook's note")?;
        // Such a definition may since have been dumped, undefined and given to `virsh create`.
        let written = path.metadata().and_then(|file| file.modified()).on_file("read", &path)?;
        let now = UNIX_EPOCH + Duration::from_millis(clock::unix_ms());
        if arrival == Arrival::Migration && written + MIGRATION_NOTE_LIFE < now {
            return self.forget_arrival().map(|_| None);
        }
        Ok(Some(arrival))
    }

    /// Returns whether there was one.
    pub(super) fn forget_arrival(&self) -> Result<bool> {
        self.domain.arrival.as_ref().map_or(Ok(false), |nonce| remove(&self.arrival_path(nonce)))
    }

    /// Lets this host repeat a restore that fails later, such as for lack of memory.
    pub(super) fn note_unused_boot(&self, disk: DiskId, now: &BootEpochs) -> Result<()> {
        let Some((&saved, &opened)) = self.domain.boot_epochs.get(&disk).zip(now.get(&disk)) else {
            return Ok(());
        };
        write(&self.boot_path(disk), &UnusedBoot { saved, opened })
    }

    /// The boot epoch that the volume has if nobody has written it since the save.
    pub(super) fn boot_after(&self, disk: DiskId, saved: AttachEpoch) -> AttachEpoch {
        let text = std::fs::read(self.boot_path(disk)).unwrap_or_default();
        let note = serde_json::from_slice::<UnusedBoot>(&text).ok();
        note.filter(|note| note.saved == saved).map_or(saved, |note| note.opened)
    }

    /// Must succeed before a restored guest runs.
    pub(super) fn use_boots(&self) -> Result<()> {
        self.domain.writable().try_for_each(|(_, it)| remove(&self.boot_path(it.disk)).map(drop))
    }

    fn arrival_path(&self, nonce: &str) -> PathBuf {
        self.folder.join(format!("{nonce}.arrival"))
    }

    fn boot_path(&self, disk: DiskId) -> PathBuf {
        self.folder.join(format!("{disk}.unused-boot"))
    }
}

fn write(path: &Path, note: &impl Serialize) -> Result<()> {
    Ok(replace_file(path, &serde_json::json!(note).to_string(), Some(0o600))?)
}

fn read(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).on_file("read", path),
    }
}
