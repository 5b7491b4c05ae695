//! Notices when the definition, UEFI variables or TPM state of a VM change, and stores them.
//!
//! libvirt reports none of these changes, so the files are compared once a second.

use crate::domain::define::VmHost;
use crate::domain::state::local::LocalRecord;
use crate::domain::state::sync::{GuestPresence, StoreOutcome};
use crate::domain::system::{DomainFiles, FileStamp, stamp};
use crate::error::ErrorKind;
use futures_util::StreamExt;
use ogee_common::clock::{self, Instant};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);
/// The hook waits for the lock of a VM that is being stored, so storing must not take long.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
const STORES_PARALLEL: usize = 8;

/// The local state of a VM. When any part of it changes, the state volume may need an update.
#[derive(PartialEq, Eq)]
struct Appearance {
    record: LocalRecord,
    definition: Option<String>,
    firmware: [FileStamp; 2],
    guest: GuestPresence,
}

#[derive(Default)]
struct Progress {
    /// The VM's local state at the last attempt to store it that needs no retry.
    settled: Option<Appearance>,
    /// The last error that was logged, and when to try again.
    failure: Option<(String, Instant)>,
}

pub(super) async fn run(host: &VmHost) -> Infallible {
    let mut definitions = DomainFiles::definitions(&host.rules.sockets);
    let mut live = DomainFiles::live(&host.rules.sockets);
    let mut vms: BTreeMap<String, Progress> = BTreeMap::new();
    loop {
        let (definitions, live) = (definitions.by_uuid(), live.by_uuid());
        let mut uuids = LocalRecord::all();
        uuids.retain(|uuid| definitions.contains_key(uuid) || live.contains_key(uuid));
        vms = uuids
            .into_iter()
            .map(|uuid| (uuid.clone(), vms.remove(&uuid).unwrap_or_default()))
            .collect();
        let changed = vms.iter_mut().filter_map(|(uuid, progress)| {
            let record = LocalRecord::load(uuid)?;
            let guest = match live.get(uuid).filter(|it| it.domain.state == Some(record.state)) {
                Some(guest) if guest.is_running => GuestPresence::Running,
                Some(_) => GuestPresence::Halted,
                None => GuestPresence::Absent,
            };
            let now = Appearance {
                definition: definitions.get(uuid).map(|it| it.xml.clone()),
                firmware: [&record.nvram, &record.tpm].map(|path| stamp(path.as_deref()?)),
                record,
                guest,
            };
            let is_due = progress.failure.as_ref().is_none_or(|(_, next)| *next <= clock::now());
            (is_due && progress.settled.as_ref() != Some(&now)).then_some((uuid, progress, now))
        });
        let stores = futures_util::stream::iter(changed);
        stores
            .for_each_concurrent(STORES_PARALLEL, |(uuid, progress, now)| {
                store(host, uuid, progress, now)
            })
            .await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn store(host: &VmHost, uuid: &str, progress: &mut Progress, now: Appearance) {
    let keeper = host.keeper();
    let error = match tokio::time::timeout(STORE_TIMEOUT, keeper.store(uuid, now.guest)).await {
        Ok(Ok(StoreOutcome::Postponed)) if now.guest != GuestPresence::Absent => return,
        Ok(Ok(_)) => None,
        // The state volume is gone because the VM was removed on another host, so there is nothing
        // to store.
        Ok(Err(e)) if e.kind() == ErrorKind::NotFound && now.guest == GuestPresence::Absent => None,
        Ok(Err(error)) => Some(error.chain()),
        Err(_) => Some("the cluster does not answer".to_owned()),
    };
    let Some(error) = error else {
        *progress = Progress { settled: Some(now), failure: None };
        return;
    };
    // Do not log the first failure. It is common while a guest boots, because the firmware keeps
    // changing its variables while we read them.
    let Some((warned, _)) = &progress.failure else {
        progress.failure = Some((String::new(), clock::now()));
        return;
    };
    if *warned != error {
        tracing::warn!(target: "controlpath", vm = now.record.name, error, "cannot store the state of the VM; retrying");
    }
    progress.failure = Some((error, clock::now() + PAUSE_AFTER_ERROR));
}
