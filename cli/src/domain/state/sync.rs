//! Keeps a VM's state volume and this host's files of the VM equal.
//!
//! Invariants:
//! - A guest boots with the local firmware files only if they descend from the current version of
//!   the volume. They may then be newer, after a crash. Otherwise the volume replaces them.
//! - A host writes the volume only if its files descend from the current version, or if the cluster
//!   has just confirmed that the guest on this host has the VM's disks.
//! - A guest never boots from a definition that another host has replaced.
//! - A file that is missing locally never erases the stored one.

use super::local::{
    Claim, LocalRecord, RecordLock, install_firmware_file, read_firmware_file, swtpm_version,
};
use super::{read, volume_of, write};
use crate::Result;
use crate::domain::allow_list::refers_to_other_files;
use crate::domain::system::definition_of;
use crate::domain::xml::Domain;
use ogee_cli_support::fail;
use ogee_client::Cluster;
use ogee_common::owner::DiskId;
use ogee_common::rng;
use ogee_host::control_client::ask;
use ogee_host::daemon::protocol::Request;
use ogee_host::vm::state::{StoredState, VmState};
use std::path::Path;

/// Whether a VM has a guest on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuestPresence {
    Absent,
    /// Its QEMU is paused, is still arriving, or has just ended.
    Halted,
    Running,
}

impl GuestPresence {
    /// The presence that a command assumes. An active domain counts as `Halted`, because only the
    /// VM monitor finds out whether an arriving guest has resumed.
    pub(crate) const fn of(domain: &Domain) -> Self {
        if domain.is_active { Self::Halted } else { Self::Absent }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOutcome {
    /// The volume has everything that this host has.
    Stored,
    /// The volume was written elsewhere or rolled back, so this host's files are out of date.
    Superseded,
    /// Nothing was stored, because the guest is still arriving, the cluster has not confirmed that
    /// it has its disks, or the volume changed during the attempt. Try again later.
    Postponed,
}

/// This host, as the keeper of the local files of VMs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StateHost<'a> {
    pub cluster: &'a Cluster,
    pub control: &'a Path,
    /// The folder of the host daemon's sockets.
    pub sockets: &'a Path,
}

/// This host's record of a domain with this state volume, with the domain's present paths.
fn record_for(domain: &Domain, state: DiskId) -> LocalRecord {
    let new = LocalRecord::new(domain, state);
    match LocalRecord::load(&domain.uuid).filter(|old| old.state == state) {
        Some(old) => {
            // If the path of a firmware file has changed, its content is of unknown origin, so
            // forget which version it was based on.
            let base = old.base.filter(|_| (&old.nvram, &old.tpm) == (&new.nvram, &new.tpm));
            let LocalRecord { definition_id, definition, claim, .. } = old;
            LocalRecord { base, definition_id, definition, claim, ..new }
        }
        None => new,
    }
}

impl StateHost<'_> {
    fn local_definition(&self, uuid: &str, record: &LocalRecord) -> Option<String> {
        let found = definition_of(uuid, &record.name, self.sockets)?;
        (found.domain.state == Some(record.state)).then(|| found.xml.clone())
    }

    /// Creates the record of a domain that has just been given a state volume.
    pub(in crate::domain) async fn begin_keeping(
        &self,
        domain: &Domain,
        state: DiskId,
    ) -> Result<()> {
        let lock = RecordLock::take(&domain.uuid).await?;
        let mut record = record_for(domain, state);
        if domain.is_active && record.claim == Claim::Settled {
            record.claim = Claim::Due;
        }
        record.save(&lock)
    }

    /// Records that the local definition is based on the stored one with the id `stored_id`. With
    /// `is_edit`, the local definition counts as edited, so the next store writes it to the volume.
    pub(in crate::domain) async fn accept_definition(
        &self,
        domain: &Domain,
        state: DiskId,
        stored_id: u64,
        is_edit: bool,
    ) -> Result<()> {
        let lock = RecordLock::take(&domain.uuid).await?;
        let record = record_for(domain, state);
        let definition = self.local_definition(&domain.uuid, &record).filter(|_| !is_edit);
        LocalRecord { definition_id: Some(stored_id), definition, ..record }.save(&lock)
    }

    /// Fails if a domain must not boot. Changes nothing, so it can precede the attach of the disks.
    pub(crate) async fn check_boot(&self, domain: &Domain) -> Result<()> {
        let Some(volume) = volume_of(self.cluster.mds(), domain).await? else { return Ok(()) };
        let stored = read(self.cluster, &volume.disk().selector()).await?;
        let mut record = record_for(domain, domain.state.unwrap_or(volume.disk()));
        stored.map_or(Ok(()), |stored| self.check_definition(domain, &stored.state, &mut record))
    }

    fn check_definition(
        &self,
        domain: &Domain,
        stored: &VmState,
        record: &mut LocalRecord,
    ) -> Result<()> {
        let Some(local) = self.local_definition(&domain.uuid, record) else { return Ok(()) };
        if local == stored.definition || stored.definition.is_empty() {
            record.definition_id = Some(stored.definition_id);
            record.definition = Some(stored.definition.clone());
        } else if record.definition_id != Some(stored.definition_id) {
            return Err(fail::conflict(format!(
                "its definition was changed on another host or rolled back; to start it with the \
                 stored one: ogee vm start {0}; to keep this host's: ogee vm start {0} \
                 --local-definition",
                domain.quoted()
            )));
        }
        Ok(())
    }

    /// Puts the firmware files in place for a guest that boots. Its disks must be attached.
    pub(crate) async fn load_for_boot(&self, domain: &Domain) -> Result<()> {
        let Some(state) = domain.state else { return Ok(()) };
        let lock = RecordLock::take(&domain.uuid).await?;
        let mut record = record_for(domain, state);
        let stored = read(self.cluster, &state.selector()).await?;
        if let Some(StoredState { state, version, .. }) = &stored {
            self.check_definition(domain, state, &mut record)?;
            check_firmware(domain, state)?;
            let is_current = record.base == Some(*version);
            for (path, bytes) in [(&domain.nvram, &state.nvram), (&domain.tpm, &state.tpm)] {
                let Some(path) = path else { continue };
                if !is_current || read_firmware_file(Some(path))?.is_none() {
                    install_firmware_file(path, bytes.as_deref())?;
                }
            }
        }
        LocalRecord { base: stored.map(|it| it.version), claim: Claim::Due, ..record }.save(&lock)
    }

    /// Records that a guest is being migrated or restored to this host. No firmware files are
    /// loaded, because the guest's memory image contains its firmware state.
    pub(crate) async fn expect_arrival(&self, domain: &Domain) -> Result<()> {
        let Some(state) = domain.state else { return Ok(()) };
        let lock = RecordLock::take(&domain.uuid).await?;
        let mut record = record_for(domain, state);
        // Record any definition left on this host as unedited, so that it does not overwrite the
        // stored one. A different definition that the migration brings then counts as an edit.
        if record.definition_id.is_none() {
            record.definition = self.local_definition(&domain.uuid, &record);
        }
        LocalRecord { base: None, claim: Claim::AfterResume, ..record }.save(&lock)
    }

    /// Stores what has changed in a VM's local files.
    pub(crate) async fn store(&self, uuid: &str, guest: GuestPresence) -> Result<StoreOutcome> {
        let lock = RecordLock::take(uuid).await?;
        let Some(before) = LocalRecord::load(uuid) else { return Ok(StoreOutcome::Superseded) };
        let mut record = before.clone();
        match (record.claim, guest) {
            (Claim::AfterResume, GuestPresence::Running) => record.claim = Claim::Due,
            (Claim::AfterResume, _) => return Ok(StoreOutcome::Postponed),
            _ => {}
        }
        let outcome = self.store_locked(uuid, &mut record, guest).await;
        if record != before {
            record.save(&lock)?;
        }
        outcome
    }

    async fn store_locked(
        &self,
        uuid: &str,
        record: &mut LocalRecord,
        guest: GuestPresence,
    ) -> Result<StoreOutcome> {
        let stored = read(self.cluster, &record.state.selector()).await?;
        let version = stored.as_ref().map(|it| it.version);
        let is_current = version == record.base;
        // Outdated files may overwrite the volume only if a guest has really run here. Attached
        // disks do not prove that, because a start that failed halfway has attached them too.
        let has_run = guest == GuestPresence::Running || record.claim == Claim::Due;
        if !is_current && (guest == GuestPresence::Absent || !has_run) {
            return Ok(StoreOutcome::Superseded);
        }
        if !is_current && ask(self.control, Request::Confirm(uuid.to_owned())).await.is_err() {
            return Ok(StoreOutcome::Postponed);
        }
        let old = stored.map(|it| it.state).unwrap_or_default();
        let mut new = old.clone();
        new.nvram = read_firmware_file(record.nvram.as_deref())?.or(new.nvram);
        new.tpm = read_firmware_file(record.tpm.as_deref())?.or(new.tpm);
        if new.tpm != old.tpm {
            new.swtpm_version = swtpm_version().unwrap_or_default();
        }
        let local = self.local_definition(uuid, record);
        if let Some(edited) = local.as_ref().filter(|_| local != record.definition)
            && *edited != old.definition
        {
            (new.definition, new.definition_id) = (edited.clone(), rng::nonzero_u64());
        }
        let must_claim = record.claim == Claim::Due && guest != GuestPresence::Absent;
        if new != old || must_claim || !is_current {
            let Some(version) = write(self.cluster, record.state, version, &new).await? else {
                return Ok(StoreOutcome::Postponed);
            };
            record.base = Some(version);
        }
        if local.as_ref() == Some(&new.definition) {
            (record.definition_id, record.definition) = (Some(new.definition_id), local);
        }
        if must_claim {
            record.claim = Claim::Settled;
        }
        Ok(StoreOutcome::Stored)
    }
}

/// Fails if this host could not safely give a guest its stored firmware state.
pub(in crate::domain) fn check_firmware(domain: &Domain, state: &VmState) -> Result<()> {
    if state.nvram.as_deref().is_some_and(refers_to_other_files) {
        return Err(fail::conflict(
            "its stored UEFI variables refer to a file of the host, which no firmware does; roll \
             the VM back, or restore it from a backup",
        ));
    }
    let (major, minor) = state.swtpm_version;
    if domain.tpm.is_some() && swtpm_version().is_none_or(|own| own < (major, minor)) {
        return Err(fail::conflict(format!("its TPM needs swtpm {major}.{minor} or later")));
    }
    Ok(())
}
