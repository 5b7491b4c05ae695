//! Distinguishes a migration or a restore from a boot, because libvirt's `prepare` event looks the
//! same for all three.
//!
//! The earlier events `migrate` and `restore` put a nonce into the domain's XML, and write a note
//! file of that name beside the sockets. Invariant: a note applies only to the start that its event
//! has announced. So a failed migration, or a copy of a running domain's XML, never makes a boot
//! look like a migration.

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

/// How long the note of a migration is valid. libvirt sends `migrate` and `prepare` within one
/// call, normally milliseconds apart.
const MIGRATION_NOTE_LIFE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Arrival {
    Migration,
    Restore,
}

/// Records that a restore has raised a volume's boot epoch from `saved` to `opened`, but the guest
/// has not run yet. The saved memory therefore still matches the volume.
#[derive(Serialize, Deserialize)]
struct UnusedBoot {
    saved: AttachEpoch,
    opened: AttachEpoch,
}

/// A guest has stopped without being saved. Any file with its memory was written while it kept
/// running, as for a libvirt snapshot, and so is older than the volume.
#[derive(Serialize, Deserialize)]
struct EndedBoot {
    boot: AttachEpoch,
    /// How often the guest had migrated. A higher count means that it continued on another host,
    /// and that only a QEMU which the migration left behind has stopped here.
    migrations: u64,
}

/// The files in which one hook call leaves information for a later one.
pub(super) struct ArrivalNotes<'a> {
    pub folder: &'a Path,
    pub domain: &'a Domain,
}

impl ArrivalNotes<'_> {
    /// Writes a note that a migration or restore is coming, and returns the nonce that names it.
    pub(super) fn announce(&self, arrival: Arrival) -> Result<String> {
        let nonce = random_uuid()?;
        write(&self.arrival_path(&nonce), &arrival)?;
        Ok(nonce)
    }

    /// Whether this start is a migration or a restore; `None` for a boot. `definitions` is the
    /// folder of libvirt's persistent domains.
    pub(super) fn arrival(&self, definitions: &Path) -> Result<Option<Arrival>> {
        let Some(nonce) = &self.domain.arrival else { return Ok(None) };
        // A nonce in the persistent definition comes from `virsh migrate --offline`, which starts
        // no guest. Discard its note, so that a later boot is not taken for a migration.
        let definition = read(&definitions.join(format!("{}.xml", self.domain.name)))?;
        if definition.is_some_and(|xml| xml.contains(nonce)) {
            self.forget_arrival()?;
        }
        let path = self.arrival_path(nonce);
        let Some(note) = read(&path)? else { return Ok(None) };
        let arrival = serde_json::from_str(&note).or_failure("read the hook's note")?;
        // Ignore an old migration note too. The XML from an offline migration may have been dumped,
        // undefined and passed to `virsh create`, which the check above misses.
        let written = path.metadata().and_then(|file| file.modified()).on_file("read", &path)?;
        let now = UNIX_EPOCH + Duration::from_millis(clock::unix_ms());
        if arrival == Arrival::Migration && written + MIGRATION_NOTE_LIFE < now {
            return self.forget_arrival().map(|_| None);
        }
        Ok(Some(arrival))
    }

    /// Removes the note of a migration or restore, and returns whether there was one.
    pub(super) fn forget_arrival(&self) -> Result<bool> {
        self.domain.arrival.as_ref().map_or(Ok(false), |nonce| remove(&self.arrival_path(nonce)))
    }

    /// Records the boot epoch that a restore's attach has produced, so that the restore can be
    /// repeated on this host if it fails later, for example for lack of memory.
    pub(super) fn note_unused_boot(&self, disk: DiskId, now: &BootEpochs) -> Result<()> {
        let Some((&saved, &opened)) = self.domain.boot_epochs.get(&disk).zip(now.get(&disk)) else {
            return Ok(());
        };
        write(&self.boot_path(disk), &UnusedBoot { saved, opened })
    }

    /// The boot epoch that the volume should have if nobody has written it since the save. That is
    /// `saved`, unless a failed restore on this host has raised it.
    pub(super) fn boot_after(&self, disk: DiskId, saved: AttachEpoch) -> AttachEpoch {
        let text = std::fs::read(self.boot_path(disk)).unwrap_or_default();
        let note = serde_json::from_slice::<UnusedBoot>(&text).ok();
        note.filter(|note| note.saved == saved).map_or(saved, |note| note.opened)
    }

    /// Makes this host refuse to restore any memory of the guest that had this boot epoch.
    pub(super) fn note_ended_boot(&self, disk: DiskId, boot: AttachEpoch) -> Result<()> {
        write(&self.ended_path(disk), &EndedBoot { boot, migrations: self.domain.migrations })
    }

    /// Whether the guest that is being restored has stopped on this host without being saved.
    pub(super) fn has_boot_ended(&self, disk: DiskId, saved: AttachEpoch) -> bool {
        let text = std::fs::read(self.ended_path(disk)).unwrap_or_default();
        serde_json::from_slice::<EndedBoot>(&text)
            .is_ok_and(|note| note.boot == saved && note.migrations >= self.domain.migrations)
    }

    /// Deletes the notes about earlier boots. This must succeed before a restored guest runs, or an
    /// [`UnusedBoot`] would let the same saved memory be restored again after the disks have changed.
    pub(super) fn use_boots(&self) -> Result<()> {
        for (_, spec) in self.domain.writable() {
            remove(&self.boot_path(spec.disk))?;
            remove(&self.ended_path(spec.disk))?;
        }
        Ok(())
    }

    fn arrival_path(&self, nonce: &str) -> PathBuf {
        self.folder.join(format!("{nonce}.arrival"))
    }

    fn boot_path(&self, disk: DiskId) -> PathBuf {
        self.folder.join(format!("{disk}.unused-boot"))
    }

    fn ended_path(&self, disk: DiskId) -> PathBuf {
        self.folder.join(format!("{disk}.ended-boot"))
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
