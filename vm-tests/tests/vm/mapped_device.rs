//! `ogee volume map` with the kernel's NBD driver. A file system on `/dev/nbdN` runs under verified
//! load while the server and its supervisor are killed.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::HostDaemon;
use ogee_vm_tests::hammer::{Flood, Hammer};
use ogee_vm_tests::uml::Uml;
use serde_json::Value;

/// Each may cost [`RESEND`].
const KILLS: u32 = 2;
/// After this many seconds, the kernel resends a request that a dead server had taken.
const RESEND: &str = "--timeout 15";
/// Succeeds if the kernel splits long discards, which could otherwise time out forever.
const DISCARDS_ARE_SHORT: &str = "grep -qx 268435456 /sys/block/nbd0/queue/discard_max_bytes";

struct Guest(Uml);

impl Guest {
    /// Runs `ogee`, which must succeed, and returns what it printed.
    fn ogee(&mut self, arguments: &str) -> Result<String> {
        let done = self.0.run(&format!("ogee {arguments}"))?;
        ensure!(done.code == 0, "ogee {arguments} ended with {}: {}", done.code, done.output);
        Ok(done.output.trim().to_owned())
    }

    /// Runs `ogee`, which must print exactly this.
    fn prints(&mut self, arguments: &str, expected: &str) -> Result<()> {
        let output = self.ogee(arguments)?;
        ensure!(output == expected, "ogee {arguments} printed {output:?}");
        Ok(())
    }

    /// Runs `ogee`, which must refuse with this exit code and one line, and returns that.
    fn refused(&mut self, arguments: &str, code: i32) -> Result<String> {
        let done = self.0.run(&format!("ogee {arguments}"))?;
        ensure!(
            done.code == code && done.output.trim().lines().count() == 1,
            "ogee {arguments}: {done:?}"
        );
        Ok(done.output)
    }

    /// The one mapping, as `ls --json` shows it.
    fn mapping(&mut self) -> Result<Value> {
        let listed: Value = serde_json::from_str(&self.ogee("volume mapped --json")?)?;
        ensure!(listed.as_array().is_some_and(|list| list.len() == 1), "one mapping: {listed}");
        Ok(listed[0].clone())
    }

    /// Waits until the mapping is whole, with another server than `before`.
    fn until_mapped(&mut self, before: Option<u64>) -> Result<Value> {
        wait::for_value("all connections are there", || {
            let now = self.mapping()?;
            let is_whole =
                now["state"] == "mapped" && now["live_connections"] == now["connections"];
            Ok((is_whole && now["server_pid"].as_u64() != before).then_some(now))
        })
    }
}

#[test]
#[ignore = "needs User-Mode Linux and root"]
fn a_mapped_volume_outlives_its_server_and_its_supervisor_and_is_mapped_again_from_the_table()
-> Result<()> {
    let mut guest = Guest(Uml::boot("mapped-device")?);
    let cluster = Cluster::start("mapped-device", 3, 1)?;
    // The guest's own /tmp may hide the cluster's folder.
    guest.0.run_ok("mkdir /run/host && mount --bind / /run/host")?;
    let tls = cluster.path("cluster/tls/admin");
    guest.0.run_ok(&format!("export OGEE_TLS_DIR=/run/host{}", tls.display()))?;
    guest.0.run_ok(&format!("export OGEE_MDS={}", cluster.mds().join(",")))?;
    let output = guest.refused("volume map disk --mds 127.0.0.1:1", 1)?;
    ensure!(output.contains("modprobe nbd"), "{output}");
    guest.0.modprobe("nbd")?;
    guest.refused("volume map nosuch", 3)?;
    guest.ogee("volume create disk --size 64M")?;

    guest.prints(&format!("volume map disk {RESEND}"), "/dev/nbd0")?;
    guest.prints("volume map disk", "/dev/nbd0").context("mapped already: it stays")?;
    guest.refused("volume map disk --read-only", 4)?;
    guest.refused("volume map disk --mds 127.0.0.1:1", 5).context("the name cannot be checked")?;
    let first = guest.mapping()?;
    ensure!(
        first["state"] == "mapped"
            && first["live_connections"] == 4
            && first["size_bytes"] == 64 << 20,
        "{first}"
    );
    let seen = guest.0.run_ok("cat /sys/block/nbd0/size /sys/block/nbd0/backend")?;
    ensure!(seen == "131072\nogee:disk", "{seen}");
    guest.0.run_ok(DISCARDS_ARE_SHORT)?;
    let made = guest.0.run("mkfs.ext4 -q /dev/nbd0 && mount -t ext4 /dev/nbd0 /mnt")?;
    ensure!(made.code == 0, "{made:?}");
    let output = guest.refused("volume unmap disk", 4)?;
    ensure!(output.contains("mounted on /mnt"), "{output}");

    let hammer = under_kills(&mut guest)?;
    guest.ogee("volume resize disk --size 128M")?;
    guest.0.wait_until("grep -qx 262144 /sys/block/nbd0/size")?;
    guest.0.wait_until(DISCARDS_ARE_SHORT)?;
    guest.0.run_ok("dd if=/dev/zero of=/dev/nbd0 bs=1M seek=127 count=1 oflag=direct")?;
    hammer.stop(&mut guest.0)?;
    hammer.verify(&mut guest.0)?;
    guest.0.run_ok("umount /mnt")?;
    guest.ogee("volume unmap /dev/nbd0")?;
    guest.prints("volume mapped --json", "[]")?;
    guest.0.run_ok("test ! -e /sys/block/nbd0/pid")?;
    guest.refused("volume unmap /dev/nbd0", 3)?;

    guest.0.put_file("/tmp/nbdtab", "# mapped at boot\ndisk /dev/nbd5 connections=2\n")?;
    let all: Value =
        serde_json::from_str(&guest.ogee("volume map --all --table /tmp/nbdtab --json")?)?;
    ensure!(all[0]["device"] == "/dev/nbd5" && all[0]["was_mapped"] == false, "{all}");
    guest.0.run_ok("mount -t ext4 /dev/nbd5 /mnt")?;
    hammer.verify(&mut guest.0).context("after unmap and map")?;
    guest.0.run_ok("umount /mnt")?;
    guest.ogee("volume unmap --all")?;
    assert_eq!(guest.0.disk_errors()?, "");
    migrates_here_and_away(&mut guest, &cluster)?;
    rolled_back_under_the_device(&mut guest)?;
    renamed_beside_a_device_of_csi(&mut guest)?;
    cluster.shut_down()
}

fn renamed_beside_a_device_of_csi(guest: &mut Guest) -> Result<()> {
    guest.ogee("volume create odd --size 1025K")?;
    let output = guest.refused("volume map odd --block-size 4096", 4)?;
    ensure!(output.contains("--size 1028K"), "{output}");
    guest.ogee("volume resize odd --size 1028K")?;
    guest.ogee("volume map odd --block-size 4096")?;
    let disk = guest.mapping()?["disk"].as_str().context("its id")?.to_owned();
    guest.ogee("volume rename odd even")?;
    guest.refused("volume unmap disk", 3)?;
    guest.ogee("volume unmap even")?;

    guest.ogee(&format!("volume map disk:{disk} --device nbd1000"))?;
    guest.ogee("volume map disk")?;
    guest.ogee("volume unmap --all")?;
    assert_eq!(guest.mapping()?["device"], "/dev/nbd1000");
    guest.ogee("volume unmap /dev/nbd1000").map(drop)
}

/// A device for a migration takes the volume at its first write, whenever its server restarts.
fn migrates_here_and_away(guest: &mut Guest, cluster: &Cluster) -> Result<()> {
    const WRITE: &str = "dd if=/dev/zero of=/dev/nbd3 bs=4k count=1 oflag=direct";
    let restart_server = |guest: &mut Guest| {
        let server = guest.mapping()?["server_pid"].as_u64().context("a server runs")?;
        guest.0.run_ok(&format!("kill {server}"))?;
        guest.until_mapped(Some(server))
    };
    cluster.logs().expect("the volume was taken by another attach");
    let mut other = HostDaemon::start(cluster, "mapped-device-other")?;
    other.nbd(cluster, "attach disk")?;
    guest.ogee("volume map disk --incoming --device nbd3")?;
    guest.0.run_ok("dd if=/dev/nbd3 of=/dev/null bs=4k count=1 iflag=direct")?;
    restart_server(guest)?;
    assert_eq!(other.listed(cluster)?["state"], "serving");
    guest.0.run_ok(WRITE)?;
    other.wait_for(cluster, "state", "fenced")?;
    restart_server(guest)?;
    guest.0.run_ok(WRITE)?;

    other.nbd(cluster, "attach disk --steal")?;
    guest.0.wait_until(&format!("! {WRITE}"))?;
    wait::for_value("the mapping is listed as fenced", || {
        Ok((guest.mapping()?["state"] == "fenced").then_some(()))
    })?;
    guest.ogee("volume unmap disk")?;
    other.stop()
}

/// A restarted server must not connect the kernel's old caches to the new content.
fn rolled_back_under_the_device(guest: &mut Guest) -> Result<()> {
    guest.ogee("snapshot create disk@good")?;
    guest.ogee("volume map disk")?;
    let server = guest.mapping()?["server_pid"].as_u64().context("a server runs")?;
    guest.ogee("snapshot rollback disk@good --steal")?;
    guest.0.run_ok(&format!("kill -KILL {server}"))?;
    guest.0.wait_until("grep -q 'volume unmap disk --force' /run/ogee/nbd/*.log")?;
    guest.ogee("volume unmap disk --force")?;
    guest.ogee("volume map disk")?;
    guest.ogee("volume unmap disk").map(drop)
}

/// Load on the mounted device over kills of the server, one of the supervisor, and a restart of the
/// server by SIGTERM.
fn under_kills(guest: &mut Guest) -> Result<Hammer> {
    let hammer = Hammer::start(&mut guest.0, "nbd-map")?;
    let flood = Flood::start(&mut guest.0, 1)?;
    for kill in 0..=KILLS {
        let before = guest.mapping()?["server_pid"].as_u64().context("a server runs")?;
        let signal = if kill == KILLS { "TERM" } else { "KILL" };
        guest.0.run_ok(&format!("kill -{signal} {before}"))?;
        guest.until_mapped(Some(before)).with_context(|| format!("after kill {kill}"))?;
        hammer.goes_on(&mut guest.0).with_context(|| format!("after kill {kill}"))?;
    }
    let supervisor = guest.mapping()?["supervisor_pid"].as_u64().context("a supervisor runs")?;
    guest.0.run_ok(&format!("kill -KILL {supervisor}"))?;
    hammer.goes_on(&mut guest.0).context("without a supervisor")?;
    let left = guest.mapping()?;
    ensure!(left["state"] == "unattended", "{left}");
    guest.prints(&format!("volume map disk {RESEND}"), "/dev/nbd0").context("the same device")?;
    guest.until_mapped(None)?;
    hammer.goes_on(&mut guest.0).context("with a new supervisor")?;
    flood.finish(&mut guest.0)?;
    Ok(hammer)
}
