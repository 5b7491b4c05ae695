//! Zeros that arrive as data, in plain volumes, clones and encrypted volumes.

use anyhow::{Context, Result, ensure};
use ogee_client::BlockDevice;
use ogee_testkit::cluster::Cluster;

const MIB: usize = 1 << 20;

/// Writes 4 MiB of which only the third MiB is not zero. Returns the bytes that the volume then has.
async fn write_mostly_zeros(cluster: &Cluster, name: &str, must_allocate: bool) -> Result<usize> {
    let mut data = vec![0; 4 * MIB];
    data[2 * MIB..3 * MIB].fill(7);
    let volume = cluster.attach(name).await?;
    match must_allocate {
        true => volume.write_allocated(0, data.clone().into()).await?,
        false => volume.write(0, data.clone().into()).await?,
    }
    ensure!(volume.read(0, 4 << 20).await?.to_vec() == data, "{name} reads differently");
    volume.detach().await?;
    let info = cluster.json(&["volume", "show", name, "--json"])?;
    Ok(info["data_bytes"].as_u64().with_context(|| format!("no size in {info}"))?.try_into()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster"]
async fn zeros_take_no_space_unless_they_are_encrypted_or_must_be_allocated() -> Result<()> {
    let cluster = Cluster::start("zeros", 1, 1)?;
    let ok = |command: &str| cluster.ok(&Vec::from_iter(command.split(' ')));
    ok("volume create plain --size 4M")?;
    let plain = cluster.attach("plain").await?;
    plain.write(0, vec![9; 4 * MIB].into()).await?;
    plain.detach().await?;
    ok("volume clone plain clone")?;
    ensure!(write_mostly_zeros(&cluster, "clone", false).await? == MIB, "zeros hide the parent");
    ensure!(write_mostly_zeros(&cluster, "plain", false).await? == MIB);
    ensure!(write_mostly_zeros(&cluster, "plain", true).await? == 4 * MIB);
    ok("volume set clone --no-detect-zeroes")?;
    ensure!(write_mostly_zeros(&cluster, "clone", false).await? == 4 * MIB);

    ok("key create main")?;
    ok("volume create secret --size 4M --encrypt main")?;
    ensure!(write_mostly_zeros(&cluster, "secret", false).await? == 4 * MIB);
    ok("volume set secret --detect-zeroes")?;
    ensure!(write_mostly_zeros(&cluster, "secret", false).await? == MIB);
    cluster.shut_down()
}
