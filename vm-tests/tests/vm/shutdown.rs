//! A host with systemd and the kernel's NBD driver powers off while volumes are mounted.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use ogee_vm_tests::image::read_ext4;
use ogee_vm_tests::uml::Uml;

const FORCED: &str = "unmapping by force";
const ABANDONED: &str = "does not answer";

/// Starts a host of a secure cluster. Each volume has the device of its position: the first from
/// `ogee-nbd-map.service`, the second from `ogee-nbd-map@.service`, the others by hand. Only the
/// unit `impatient` has a timeout that can expire in a test.
fn start(name: &str, volumes: &[&str], impatient: &str) -> Result<(Uml, Cluster)> {
    let mut host = Uml::boot(name)?;
    host.modprobe("-a nbd dm-mod")?;
    host.start_systemd()?;
    let cluster = Cluster::start(name, 3, 1)?;
    let certificate = cluster.join("host bare --all-volumes")?;
    for volume in volumes {
        cluster.ok(&["volume", "create", volume, "--size", "32M"])?;
    }
    host.run_ok(&format!(
        "mkdir /etc/ogee/tls; cp -a /host{} /etc/ogee/tls/host",
        certificate.display()
    ))?;
    host.put_file("/etc/ogee/client.conf", &format!("OGEE_MDS={}", cluster.mds().join(",")))?;
    host.put_file("/etc/ogee/nbdtab", &format!("{} /dev/nbd0", volumes[0]))?;
    for unit in ["shutdown", "watchdog"] {
        let limit = if unit == impatient { "5s" } else { "1h" };
        let file = format!("/etc/systemd/system/ogee-nbd-{unit}.service");
        host.run_ok(&format!("echo Environment=OGEE_NBD_SHUTDOWN_TIMEOUT={limit} >>{file}"))?;
    }
    host.run_ok("systemctl daemon-reload; echo 0 >/proc/sys/vm/dirty_writeback_centisecs")?;
    for (index, volume) in volumes.iter().enumerate().skip(2) {
        host.run_ok(&format!("ogee volume map {volume} --device /dev/nbd{index}"))?;
    }
    host.wait_until("systemctl is-active ogee-nbd-shutdown")?;
    host.run_ok("systemctl start ogee-nbd-map")?;
    host.run_ok(&format!("systemctl start ogee-nbd-map@{}", volumes[1]))?;
    host.wait_until(&format!("ls /run/ogee/nbd/{}.*.json", volumes[1]))?;
    Ok((host, cluster))
}

fn mount(host: &mut Uml, device: &str, volume: &str, options: &str) -> Result<()> {
    host.run_ok(&format!("mkfs.ext4 -q -b 4096 -E lazy_journal_init {device}"))?;
    host.run_ok(&format!("mount --mkdir -o commit=9999,{options} {device} /{volume}")).map(drop)
}

/// Keeps a file open in a process that systemd ends only after all units.
fn keep_busy(host: &mut Uml, volume: &str) -> Result<()> {
    let options = format!("-p DefaultDependencies=no -p StandardOutput=file:/{volume}/open");
    host.run_ok(&format!("systemd-run -p Type=exec {options} sleep infinity")).map(drop)
}

fn power_off(host: &mut Uml) -> Result<()> {
    host.type_keys("dmesg -n 7; systemctl poweroff\n")?;
    // Linux 6.1 continues with "System halted", and 6.12 with "Power down".
    host.expect("reboot: ")?;
    ensure!(!host.console().contains("ordering cycle"), "{}", host.console().text());
    Ok(())
}

fn has_logged(host: &Uml, text: &str, volume: &str) -> bool {
    host.console().text().lines().any(|line| line.contains(text) && line.contains(volume))
}

#[test]
#[ignore = "needs User-Mode Linux, systemd and root"]
fn a_shutdown_writes_back_and_releases_every_volume_even_a_busy_one() -> Result<()> {
    let volumes = ["busy-table", "busy-unit", "manual", "stacked"];
    let (mut host, cluster) = start("shutdown", &volumes, "shutdown")?;
    host.run_ok("dmsetup create top --table '0 65536 linear /dev/nbd3 0' && dmsetup mknodes")?;
    for (volume, device) in volumes.into_iter().zip(["nbd0", "nbd1", "nbd2", "mapper/top"]) {
        mount(&mut host, &format!("/dev/{device}"), volume, "rw")?;
    }
    keep_busy(&mut host, "busy-table")?;
    keep_busy(&mut host, "busy-unit")?;
    host.run_ok("mount --mkdir --bind /manual /again && mount --mkdir -t tmpfs in /manual/in")?;
    host.run_ok("systemctl restart ogee-nbd-shutdown ogee-nbd-watchdog && mountpoint /manual")?;
    // systemd syncs when a shutdown begins. So a service writes the data later, as it stops.
    let writes = volumes.map(|volume| format!("seq 20000 >/{volume}/unsynced"));
    host.put_file("/last-writes", &format!("sync; {}", writes.join("; ")))?;
    host.run_ok(
        "systemd-run --remain-after-exit -p Type=oneshot -p After=ogee-nbd-shutdown.service \
         -p 'ExecStop=/bin/sh /last-writes' true",
    )?;
    host.run_ok("cd /manual")?;
    power_off(&mut host)?;

    for volume in volumes {
        let info = cluster.json(&["volume", "show", volume, "--space-timeout", "0"])?;
        ensure!(info["attached"] == false, "{info}");
        let is_busy = volume.starts_with("busy");
        ensure!(has_logged(&host, FORCED, volume) == is_busy, "{}", host.console().text());
        let (is_clean, text) = read_ext4(&cluster, volume, 0, "unsynced")?;
        ensure!(is_clean != is_busy, "{volume} is clean: {is_clean}");
        ensure!(text.lines().eq((1..=20000).map(|n| n.to_string())), "{volume} has lost data");
    }
    cluster.shut_down()
}

#[test]
#[ignore = "needs User-Mode Linux, systemd and root"]
fn a_shutdown_ends_although_the_cluster_is_unreachable() -> Result<()> {
    let volumes = ["table", "serverless", "manual"];
    let (mut host, cluster) = start("shutdown-unreachable", &volumes, "watchdog")?;
    // systemd unmounts the first two by itself, before the units stop.
    mount(&mut host, "/dev/nbd0", "table", "_netdev")?;
    mount(&mut host, "/dev/nbd1", "serverless", "_netdev")?;
    mount(&mut host, "/dev/nbd2", "manual", "rw")?;
    host.run_ok("echo kept >/manual/synced && sync")?;
    for volume in volumes {
        host.run_ok(&format!("head -c 8M /dev/zero | tr '\\0' x >/{volume}/unsynced"))?;
    }
    cluster.logs().begin_faults()?;
    host.run_ok("ip link set eth0 down")?;
    let mapped: serde_json::Value =
        serde_json::from_str(&host.run_ok("ogee volume mapped --json")?)?;
    host.run_ok(&format!("kill -KILL {}", mapped[1]["server_pid"]))?;
    // No signal ends this process, so the login cannot stop.
    host.spawn("sync /manual/unsynced")?;
    host.wait_until("grep -q '[1-9]' /sys/block/nbd2/inflight")?;
    power_off(&mut host)?;

    for volume in volumes {
        ensure!(has_logged(&host, ABANDONED, volume), "{}", host.console().text());
    }
    ensure!(read_ext4(&cluster, "manual", 0, "synced")?.1 == "kept\n", "synced data is lost");
    cluster.shut_down()
}
