//! A volume as the disk of a bare host, through `nbd-client` and the kernel's NBD driver. ext4 and
//! XFS get ACLs and extended attributes. They are filled, trimmed, reconnected and checked.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait::{self, WATCHDOG};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::NbdServer;
use ogee_vm_tests::uml::Uml;

/// The free space that is filled with data. The rest is only allocated, which is faster.
const FILL_BYTES: u64 = 48 << 20;
/// Empties the caches, and waits for blocks that the file system frees in the background.
const REMOUNT: &str = "umount /mnt && mount /dev/nbd0 /mnt";

struct BareHost {
    guest: Uml,
    server: NbdServer,
    cluster: Cluster,
}

impl BareHost {
    fn start(name: &str) -> Result<Self> {
        let mut guest = Uml::boot(name)?;
        guest.modprobe("nbd")?;
        guest.put_file("/tmp/acls.sh", include_str!("../../scripts/guest-acls.sh"))?;
        let cluster = Cluster::start(name, 3, 1)?;
        cluster.ok(&["volume", "create", "disk", "--size", "400M"])?;
        let server = NbdServer::start(&cluster, name, &["disk"])?;
        Ok(Self { guest, server, cluster })
    }

    /// Waits until the volume's data size satisfies `accepts`, and returns that.
    fn data_bytes(&self, accepts: impl Fn(u64) -> bool) -> Result<u64> {
        wait::for_value("the expected data size of the volume", || {
            let info = self.cluster.json(&["volume", "show", "disk", "--json"])?;
            Ok(info["data_bytes"].as_u64().filter(|bytes| accepts(*bytes)))
        })
    }

    /// The bytes of data blocks that are not free, on all three replicas.
    fn disk_bytes(&self) -> Result<u64> {
        (1..=3).map(|number| self.cluster.stored_bytes(number)).sum()
    }

    fn fill_and_trim(&mut self) -> Result<()> {
        let free = "$(df --block-size=1 --output=avail /mnt | tail -n 1)";
        self.guest.run_ok(&format!("fallocate -l $(({free} - {FILL_BYTES})) /mnt/ballast"))?;
        let before = self.data_bytes(|_| true)?;
        let fill = self.guest.run("dd if=/dev/urandom of=/mnt/fill bs=1M")?;
        ensure!(fill.code == 1 && fill.output.contains("No space left"), "{fill:?}");
        let filled: u64 = self.guest.run_ok("stat -c %s /mnt/fill")?.parse()?;
        ensure!(filled > FILL_BYTES / 2, "only {filled} bytes fitted");
        let sum = self.guest.run_ok("cksum /mnt/fill")?;
        self.guest.run_ok(REMOUNT)?;
        assert_eq!(self.guest.run_ok("cksum /mnt/fill")?, sum);
        // The file overwrites some blocks that mkfs has zeroed, and the metadata grows.
        let most = filled / 10 * 9;
        let full = self.data_bytes(|bytes| bytes >= before + most)?;
        wait::for_count("the data on all disks", 3 * full, || self.disk_bytes())?;
        let full_on_disk = self.disk_bytes()?;

        self.guest.run_ok(&format!("rm /mnt/fill /mnt/ballast && {REMOUNT} && fstrim /mnt"))?;
        self.data_bytes(|bytes| bytes <= full - most)?;
        wait::for_count("free space on all disks", 3 * most, || {
            Ok(full_on_disk.saturating_sub(self.disk_bytes()?))
        })
    }

    fn disconnect(&mut self) -> Result<()> {
        self.guest.run_ok("umount /mnt")?;
        assert_eq!(self.guest.disk_errors()?, "");
        self.guest.run_ok("nbd-client -d /dev/nbd0")?;
        self.guest.wait_until("test ! -e /sys/block/nbd0/pid")
    }

    fn exercise(mut self, mkfs: &str, fsck: &str) -> Result<()> {
        let uri = self.server.tcp("disk")?;
        let port = uri.split([':', '/']).nth(4).with_context(|| format!("no port in {uri}"))?;
        let timeout = WATCHDOG.as_secs();
        let connect = format!("nbd-client -N disk 127.0.0.1 {port} /dev/nbd0 -t {timeout} -C 4");
        self.guest.run_ok(&connect)?;
        self.guest.run_ok(&format!("{mkfs} -q /dev/nbd0 && mount /dev/nbd0 /mnt"))?;
        self.guest.run_ok("sh /tmp/acls.sh create")?;
        self.guest.run_ok("dd if=/dev/urandom of=/mnt/kept bs=1M count=8 conv=fsync")?;
        let sum = self.guest.run_ok("cksum /mnt/kept")?;
        self.fill_and_trim()?;
        self.disconnect()?;

        self.guest.run_ok(&connect)?;
        self.guest.run_ok(&format!("{fsck} /dev/nbd0 && mount /dev/nbd0 /mnt"))?;
        assert_eq!(self.guest.run_ok("cksum /mnt/kept")?, sum);
        self.guest.run_ok("sh /tmp/acls.sh")?;
        self.disconnect()?;
        self.server.stop()?;
        self.cluster.shut_down()
    }
}

#[test]
#[ignore = "needs User-Mode Linux and root"]
fn xfs_keeps_its_files_and_frees_space() -> Result<()> {
    BareHost::start("bare-host-xfs")?.exercise("mkfs.xfs", "xfs_repair -n")
}

#[test]
#[ignore = "needs User-Mode Linux and root"]
fn ext4_keeps_its_files_and_frees_space() -> Result<()> {
    let mkfs = "mkfs.ext4 -b 4096 -m 0 -E lazy_itable_init=0,lazy_journal_init=0";
    BareHost::start("bare-host-ext4")?.exercise(mkfs, "e2fsck -fn")
}
