//! Real chunkservers refuse a cancelled write that reaches them after a later one.

use anyhow::{Result, ensure};
use ogee_client::{BlockDevice, Cluster as Sdk, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::Cluster;
use tokio::runtime::Builder;

const LEN: u32 = 4 << 20;

#[test]
#[ignore = "system test"]
fn a_cancelled_write_does_not_undo_a_later_one_of_another_thread() -> Result<()> {
    let cluster = Cluster::start("cancelled", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "16M"])?;
    let filled = |byte: u8| vec![byte; LEN as usize];
    // A runtime sends only while it runs, so the test decides which write arrives first.
    let slow = Builder::new_current_thread().enable_all().build()?;
    let fast = Builder::new_current_thread().enable_all().build()?;
    let sdk = Sdk::connect_lazy(cluster.client_config()?)?;
    let mode = OpenMode::ReadWrite { steal: false };
    let disk = slow.block_on(Volume::open(&sdk, &VolumeRef::parse("disk")?, mode))?;
    slow.block_on(disk.write(0, filled(1).into()))?;
    slow.block_on(async {
        // Queues the write's requests and drops it.
        tokio::select! {
            biased;
            result = disk.write(0, filled(2).into()) => result,
            () = async {} => Ok(()),
        }
    })?;
    fast.block_on(disk.for_thread().write(0, filled(3).into()))?;
    // The slow runtime now sends what it had queued.
    slow.block_on(disk.write(LEN.into(), filled(4).into()))?;
    let found = slow.block_on(disk.read(0, LEN))?;
    ensure!(found.to_vec() == filled(3), "an acknowledged write was undone");
    slow.block_on(disk.detach())?;
    cluster.shut_down()
}
