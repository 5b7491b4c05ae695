//! Takes snapshots while the guests of the volumes have their file systems frozen.
//!
//! Invariants: a failed freeze never fails the snapshots, which are then only crash-consistent. A
//! snapshot gets the label `frozen=true` only after its guest is known to have stayed frozen. The
//! guest's host thaws the guest even if this process dies.

use super::{Result, take_snapshots};
use futures_util::future::join_all;
use ogee_client::MdsClient;
use ogee_common::name::{FROZEN_LABEL, Labels, STATE_OF_LABEL, id_text};
use ogee_common::owner::OwnerKind;
use ogee_common::rng;
use ogee_proto::mds::{self as m, FreezeProgress};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long to wait for a guest to freeze, and again to thaw.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A VM that owns some of the volumes to be snapshotted.
struct Guest {
    name: String,
    volumes: Vec<u64>,
    /// The request that freezes this guest, which identifies it by one of its attached volumes.
    /// `None` if the VM is not running.
    request: Option<m::FreezeVmRequest>,
}

/// Like [`take_snapshots`], but freezes the running VMs that own some of the `volumes`. Also
/// returns a warning for each guest that could not be frozen.
pub async fn take_frozen_snapshots(
    mds: &MdsClient,
    volumes: &[String],
    name: &str,
) -> Result<(Vec<m::Snapshot>, Vec<String>)> {
    let guests = guests_of(mds, volumes).await;
    let running = Vec::from_iter(guests.values().filter_map(|it| Some((it, it.request?))));
    let frozen = join_all(running.iter().map(|(_, request)| ask(mds, *request))).await;
    let taken = take_snapshots(mds, volumes, name).await;
    let thaws = running.iter().zip(frozen).map(async |((_, request), frozen)| {
        let thaw = m::FreezeVmRequest { thaw: true, ..*request };
        if frozen == Ok(true) {
            return ask(mds, thaw).await;
        }
        // A failure is harmless, because this call only withdraws the freeze request, which would
        // expire anyway.
        drop(mds.freeze_vm(thaw).await);
        frozen
    });
    let held = join_all(thaws).await;
    let mut snapshots = taken?;
    let mut warnings = vec![];
    for ((guest, _), held) in running.iter().zip(held) {
        let labelled = match held {
            Ok(true) => label(mds, &mut snapshots, &guest.volumes).await,
            other => other.map(drop),
        };
        if let Err(why) = labelled {
            warnings.push(format!("the copy of VM {} is only crash-consistent: {why}", guest.name));
        }
    }
    Ok((snapshots, warnings))
}

/// The VMs that own the volumes, by tenant and UUID. A volume that cannot be looked up is skipped,
/// because taking its snapshot will fail with the proper error.
async fn guests_of(mds: &MdsClient, volumes: &[String]) -> BTreeMap<(String, String), Guest> {
    let stat = |path: &String| mds.stat_volume(m::StatVolumeRequest { path: path.clone() });
    let mut guests = BTreeMap::new();
    for volume in join_all(volumes.iter().map(stat)).await.into_iter().flatten() {
        let owner = volume.owner.as_ref().and_then(m::Owner::parsed);
        let Some(vm) = owner.filter(|owner| owner.kind == OwnerKind::Vm) else { continue };
        let new = Guest { name: vm.name, volumes: vec![], request: None };
        let guest = guests.entry((volume.tenant, vm.id)).or_insert(new);
        guest.volumes.push(volume.id);
        if volume.attached && !volume.labels.contains_key(STATE_OF_LABEL) {
            let token = rng::nonzero_u64();
            guest.request.get_or_insert(m::FreezeVmRequest {
                volume: volume.id,
                token,
                thaw: false,
            });
        }
    }
    guests
}

/// Repeats a request until it has been carried out. Returns `false` if there is no guest.
async fn ask(mds: &MdsClient, request: m::FreezeVmRequest) -> Result<bool, String> {
    let answer = async {
        loop {
            let status = mds.freeze_vm(request).await.map_err(|error| error.message)?;
            match status.progress() {
                FreezeProgress::Frozen if !request.thaw => return Ok(true),
                FreezeProgress::Held if request.thaw => return Ok(true),
                FreezeProgress::Needless => return Ok(false),
                FreezeProgress::Failed => return Err(status.failure),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let late = || format!("its guest agent has not answered within {} s", AGENT_TIMEOUT.as_secs());
    tokio::time::timeout(AGENT_TIMEOUT, answer).await.unwrap_or_else(|_| Err(late()))
}

async fn label(
    mds: &MdsClient,
    snapshots: &mut [m::Snapshot],
    volumes: &[u64],
) -> Result<(), String> {
    let set = Labels::from([(FROZEN_LABEL.to_owned(), "true".to_owned())]);
    for snapshot in snapshots.iter_mut().filter(|it| volumes.contains(&it.volume)) {
        let request = m::SetLabelsRequest {
            path: id_text(snapshot.volume),
            snapshot: id_text(snapshot.id),
            set: set.clone(),
            remove: vec![],
        };
        mds.set_labels(request).await.map_err(|error| error.message)?;
        snapshot.labels.extend(set.clone());
    }
    Ok(())
}
