//! The calls of the hosts that run guests: one client and one connection for each host.

use crate::link::{Link, call};
use anyhow::{Context as _, Result};
use ogee_common::limits::CLIENT_REPORT_INTERVAL;
use ogee_common::rng;
use ogee_proto::mds;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// One in so many volumes has a running guest.
const VOLUMES_PER_GUEST: u32 = 10;
/// One in so many is accompanied by a volume that is written to and deleted.
const VOLUMES_PER_DELETION: u32 = 1000;

pub(crate) fn path(volume: u32) -> String {
    format!("team-{}/vm-{volume}", volume % 100)
}

pub(crate) async fn report(link: Arc<Link>, client: u64) -> Result<()> {
    tokio::time::sleep(rng::jitter(CLIENT_REPORT_INTERVAL)).await;
    loop {
        let description = format!("host {client}");
        let attached = link.world.attached.lock().get(&client).cloned().unwrap_or_default();
        let is_busy = link.world.are_guests_busy.load(Relaxed);
        let loads = attached.into_iter().filter(|_| is_busy).map(random_load).collect();
        let report = mds::ClientReport { client, description, loads, ..Default::default() };
        call!(link.report_client(report)).await?;
        tokio::time::sleep(CLIENT_REPORT_INTERVAL).await;
    }
}

fn random_load(volume: u64) -> mds::VolumeLoad {
    let [reads, writes] = [(); 2].map(|()| rand::random_range(1..1000));
    mds::VolumeLoad {
        volume,
        reads,
        read_bytes: reads << 12,
        writes,
        write_bytes: writes << 12,
        mean_micros: 500,
        latencies: vec![0, 0, 0, 0, 0, 0, 0, 0, reads, writes, 1],
        ..Default::default()
    }
}

/// Creates the volume with this number from a random host, and may use it.
pub(crate) async fn provision(hosts: &[Arc<Link>], number: u32) -> Result<()> {
    let host = rand::random_range(..hosts.len());
    let link = &hosts[host];
    let client = host as u64 + 1;
    let volume = create(link, path(number)).await?;
    link.world.volumes.fetch_add(1, Relaxed);
    if number.is_multiple_of(VOLUMES_PER_GUEST) {
        let epoch = attach_and_write(link, client, volume).await?;
        link.world.attached.lock().entry(client).or_default().push(volume);
        let request = mds::WatchAttachRequest { volume, epoch, client, build: None };
        link.world.spawn(watch(link.clone(), request));
    }
    if number.is_multiple_of(VOLUMES_PER_DELETION) {
        let path = format!("scratch-{number}");
        let volume = create(link, path.clone()).await?;
        let epoch = attach_and_write(link, client, volume).await?;
        call!(link.detach_volume(mds::DetachVolumeRequest { volume, epoch, unclean: false }))
            .await?;
        call!(link.delete_volume(mds::DeleteVolumeRequest { path })).await?;
    }
    Ok(())
}

async fn create(link: &Link, path: String) -> Result<u64> {
    let size_bytes = 32 << 30;
    let request =
        mds::CreateVolumeRequest { path, size_bytes, create_parents: true, ..Default::default() };
    Ok(call!(link.create_volume(request)).await?.id)
}

/// Makes the calls that a guest's first write needs. Returns the attach epoch.
async fn attach_and_write(link: &Link, client: u64, volume: u64) -> Result<u64> {
    let description = format!("host {client}");
    let request = mds::AttachVolumeRequest { volume, client, description, ..Default::default() };
    let mds::AttachGrant { epoch, layer, .. } = call!(link.attach_volume(request)).await?;
    let request = mds::AllocateSegmentRequest { volume, epoch, layer, index: 0 };
    let mut layout = call!(link.allocate_segment(request)).await?;
    let ids = layout.segments.pop().context("the MDS has placed no segment")?.copysets;
    call!(link.get_copysets(mds::GetCopysetsRequest { ids })).await?;
    Ok(epoch)
}

async fn watch(link: Arc<Link>, request: mds::WatchAttachRequest) -> Result<()> {
    loop {
        link.world.unwatched.fetch_add(1, Relaxed);
        let mut events = call!(link.watch_attach(request.clone())).await?;
        link.world.unwatched.fetch_sub(1, Relaxed);
        while let Ok(Some(_)) = events.message().await {}
    }
}
