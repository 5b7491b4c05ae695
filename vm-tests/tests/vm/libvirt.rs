//! libvirt runs a guest on volumes, from what `ogee volume libvirt-xml` prints: start, reset,
//! reboot, a second disk plugged in, grown and taken out, both daemons killed with -9 on the way,
//! and the end.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::vhost::VhostBackend;
use ogee_vm_tests::hammer::Hammer;
use ogee_vm_tests::image::{DATA_MARKER, Image};
use ogee_vm_tests::libvirt::{DOMAIN, Libvirt};
use ogee_vm_tests::shell::Shell;

/// A served volume: its daemon, and how to start that again.
struct Disk {
    volume: &'static str,
    socket: String,
    access: [String; 4],
    backend: Option<VhostBackend>,
}

impl Disk {
    fn serve(cluster: &mut Cluster, libvirt: &Libvirt, volume: &'static str) -> Result<Self> {
        let socket = libvirt.folder().join(format!("{volume}.sock"));
        let socket = socket.into_os_string().into_string().ok().context("UTF-8")?;
        let mut disk = Self { volume, socket, access: libvirt.socket_access(), backend: None };
        disk.start(cluster)?;
        Ok(disk)
    }

    fn start(&mut self, cluster: &mut Cluster) -> Result<()> {
        let access: Vec<&str> = self.access.iter().map(String::as_str).collect();
        self.backend = Some(cluster.serve_with(self.volume, self.socket.as_ref(), &access)?);
        Ok(())
    }

    fn kill(&mut self) {
        if let Some(backend) = self.backend.take() {
            backend.kill();
        }
    }

    fn stop(self) -> Result<()> {
        self.backend.context("it is served")?.stop()
    }

    /// What `ogee volume libvirt-xml` prints for it.
    fn xml(&self, cluster: &Cluster, arguments: &[&str]) -> Result<String> {
        cluster.ok(&[
            &["volume", "libvirt-xml", self.volume, "--socket", &self.socket, "--queues", "2"],
            arguments,
        ]
        .concat())
    }
}

#[test]
#[ignore = "needs QEMU and libvirt"]
fn a_domain_of_the_printed_xml_lives_through_plugging_growing_and_killed_daemons() -> Result<()> {
    let image = Image::golden()?;
    let mut cluster = Cluster::start("libvirt", 3, 1)?;
    cluster.ok(&["image", "import", &image.qcow2.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    cluster.ok(&["volume", "create", "data", "--size", "64M"])?;
    let libvirt = Libvirt::start("libvirt")?;
    let mut boot = Disk::serve(&mut cluster, &libvirt, "vm1")?;
    let domain = boot.xml(&cluster, &DOMAIN)?;
    libvirt.define("vm1", &domain)?;
    let mut guest = libvirt.start_domain("vm1")?;
    ensure!(guest.console().contains(DATA_MARKER), "the guest does not see its data");

    guest.run_ok("echo written >/mnt/note && sync")?;
    libvirt.virsh(&["reset", "vm1"])?;
    guest.wait_ready()?;
    guest.type_keys("reboot -f\n")?;
    guest.wait_ready()?;
    ensure!(
        guest.run_ok("cat /mnt/note")? == "written",
        "the file is not the same after a reset and a reboot"
    );

    let mut data = Disk::serve(&mut cluster, &libvirt, "data")?;
    let element =
        libvirt.file("data.xml", &data.xml(&cluster, &["--disk-only", "--target", "vdb"])?)?;
    libvirt.virsh(&["attach-device", "vm1", &element, "--live", "--config"])?;
    sees_sectors(&mut guest, 64 << 11)?;
    page_survives(&mut guest, 0, "plugged in")?;
    cluster.ok(&["volume", "resize", "data", "--size", "128M"])?;
    sees_sectors(&mut guest, 128 << 11)?;
    page_survives(&mut guest, (128 << 8) - 1, "grown")?;

    guest.run_ok("sync")?;

    // A disk that libvirt 9.0 plugged in is not connected again, whatever its element says
    // (docs/guide/libvirt.md); from a start on it is.
    libvirt.destroy("vm1")?;
    let mut guest = libvirt.start_domain("vm1")?;
    sees_sectors(&mut guest, 128 << 11)?;
    let hammer = Hammer::start(&mut guest, "libvirt")?;
    boot.kill();
    data.kill();
    ensure!(
        libvirt.virsh(&["domstate", "vm1"])?.trim() == "running",
        "the domain did not outlive its daemons"
    );
    boot.start(&mut cluster)?;
    data.start(&mut cluster)?;
    hammer.goes_on(&mut guest)?;
    page_survives(&mut guest, 1, "after the daemons died")?;
    hammer.finish(&mut guest)?;

    libvirt.virsh(&["detach-device", "vm1", &element, "--live", "--config"])?;
    guest.wait_until("test ! -e /sys/block/vdb")?;
    wait::for_value("libvirt's disk to go", || {
        Ok((!libvirt.virsh(&["domblklist", "vm1"])?.contains("vdb")).then_some(()))
    })?;
    data.stop()?;
    check_pages(
        &cluster,
        &[(0, "plugged in"), (1, "after the daemons died"), ((128 << 8) - 1, "grown")],
    )?;

    guest.run_ok("umount /mnt && sync")?;
    libvirt.destroy("vm1")?;
    libvirt.virsh(&["undefine", "vm1"])?;
    boot.stop()?;
    libvirt.stop()?;
    cluster.shut_down()
}

/// Waits until the guest sees its second disk with that many sectors.
fn sees_sectors(guest: &mut Shell, sectors: u64) -> Result<()> {
    guest.wait_until(&format!(
        "test -b /dev/vdb -a \"$(cat /sys/block/vdb/size 2>/dev/null)\" = {sectors}"
    ))
}

/// Writes a page of the second disk, durably, and reads it back from the disk.
fn page_survives(guest: &mut Shell, page: u64, text: &str) -> Result<()> {
    let write = format!(
        "echo {text} >/tmp/page; dd if=/tmp/page of=/dev/vdb bs=4k seek={page} conv=sync,fsync,notrunc 2>&1"
    );
    guest.run_ok(&write)?;
    guest.run_ok("echo 3 >/proc/sys/vm/drop_caches")?;
    let back = guest
        .run_ok(&format!("dd if=/dev/vdb bs=4k skip={page} count=1 2>/dev/null | head -n 1"))?;
    ensure!(back == text, "page {page} holds {back:?}, {text:?} was written");
    Ok(())
}

/// Reads pages of the volume `data` without any guest.
fn check_pages(cluster: &Cluster, pages: &[(usize, &str)]) -> Result<()> {
    let file = cluster.folder().join("data.raw");
    cluster.ok(&["image", "export", "data", &file.to_string_lossy()])?;
    let bytes = std::fs::read(&file)?;
    ensure!(bytes.len() == 128 << 20, "the volume has {} bytes", bytes.len());
    for (page, text) in pages {
        let line = format!("{text}\n");
        ensure!(
            bytes[page * 4096..].starts_with(line.as_bytes()),
            "page {page} of the volume does not hold {text:?}"
        );
    }
    Ok(())
}
