//! One daemon serves all disks of a host, driven by libvirt's hook. `virsh start` attaches a
//! domain's volumes. They are detached when it stops, even if the daemon was dead at that time.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::process::{run, tied};
use ogee_testkit::vhost::{Readiness, VhostBackend};
use ogee_vm_tests::image::{DATA_MARKER, Image};
use ogee_vm_tests::libvirt::{DOMAIN, Libvirt};
use std::path::Path;

/// As it is installed.
const HOOK: &str = include_str!("../../../integrations/libvirt/hook");

struct Host<'a> {
    name: &'a str,
    cluster: &'a Cluster,
    libvirt: &'a Libvirt,
    starts: u32,
}

impl Host<'_> {
    fn daemon(&mut self) -> Result<VhostBackend> {
        self.starts += 1;
        let folder = self.libvirt.folder();
        let control = folder.join("host.control");
        let access = self.libvirt.socket_access();
        VhostBackend::start(
            &format!("{}-{}", self.name, self.starts),
            &binary()?,
            &control,
            Readiness::ReadyLine,
            |command| {
                command
                    .envs(self.cluster.environment())
                    .args(["daemon", "host", "--control"])
                    .arg(&control);
                command
                    .arg("--state")
                    .arg(folder.join("state"))
                    .args(&access)
                    .args(["--control-group", &access[3]]);
            },
        )
    }

    /// The disk of a domain, as `ogee volume libvirt-xml` prints it.
    fn xml(&self, volume: &str, arguments: &[&str]) -> Result<String> {
        let xml =
            self.cluster
                .ok(&[&["volume", "libvirt-xml", volume, "--queues", "2"], arguments].concat());
        Ok(xml?.replace("/run/ogee", &self.libvirt.folder().display().to_string()))
    }

    fn plug(&self, arguments: &[&str]) -> Result<String> {
        let folder = self.libvirt.folder();
        let control = format!("--control={}/host.control", folder.display());
        let mds = format!("--mds={}", self.cluster.mds().join(","));
        // libvirt's user needs a copy of the certificate that it can read.
        let mut copy = tied("sh");
        copy.args(["-ec", r#"cp -rT "$0" tls; chmod -R a+rX tls"#]);
        copy.arg(self.cluster.path("cluster/tls/admin")).current_dir(folder);
        run(copy, "copy the certificate")?;
        let tls = format!("--tls-dir={}/tls", folder.display());
        let words =
            [&["volume", "attach", "--vm", "one", &control, &mds, &tls], arguments].concat();
        self.libvirt.run_client(&folder.join("ogee"), &words)
    }

    fn is_attached(&self, volume: &str) -> Result<bool> {
        let info =
            self.cluster.json(&["volume", "show", volume, "--space-timeout", "0", "--json"])?;
        info["attached"].as_bool().context("attached or not")
    }

    fn wait_detached(&self, volume: &str) -> Result<()> {
        wait::for_value(&format!("{volume} to be detached"), || {
            Ok((!self.is_attached(volume)?).then_some(()))
        })
    }
}

/// The packaged hook, for this folder and this build.
pub(crate) fn hook(folder: &Path) -> String {
    // libvirtd's user may not enter the folder of the build, which lies in somebody's home.
    let program = folder.join("ogee");
    let mut copy = std::process::Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../scripts/copy-program.sh"
    ));
    let status = copy.arg(binary().expect("a built ogee")).arg(folder).status();
    assert!(status.expect("the script runs").success());
    let script = HOOK.replace("/run/ogee", &folder.display().to_string());
    // A session's libvirt keeps its pid files elsewhere.
    let script = script.replace(" --pid-files /run/libvirt/qemu", "");
    let state = folder.join("home/libvirt").display().to_string();
    let uri = format!("qemu+unix:///session?socket={state}/libvirt-sock");
    let script = script.replace(" -- ", &format!(" --connect '{uri}' --domains {state}/qemu -- "));
    script.replace("/usr/local/bin/ogee", &program.display().to_string())
}

/// An autostart domain is refused at once, and started later. Returns the first daemon.
fn starts_when_the_daemon_is_up(host: &mut Host<'_>) -> Result<VhostBackend> {
    let libvirt = host.libvirt;
    libvirt.virsh(&["autostart", "one"])?;
    let refused = libvirt.virsh(&["start", "one"]).err().context("started without its disk")?;
    ensure!(format!("{refused:#}").contains("starts by itself"), "{refused:#}");
    let daemon = host.daemon()?;
    wait::for_value("the late start", || {
        Ok(libvirt.virsh(&["domstate", "one"])?.contains("running").then_some(()))
    })?;
    libvirt.virsh(&["autostart", "--disable", "one"])?;
    libvirt.destroy("one")?;
    Ok(daemon)
}

/// Simulates a crash of the host. Returns the next daemon, which must detach the domain's volumes.
fn host_crashes(host: &mut Host<'_>, daemon: VhostBackend) -> Result<VhostBackend> {
    let libvirt = host.libvirt;
    drop(libvirt.start_domain("one")?);
    daemon.kill();
    libvirt.destroy("one")?;
    ensure!(host.is_attached("vm1")?, "the volume was detached without a daemon");
    let state = libvirt.folder().join("state");
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let kept = std::fs::read_to_string(&state)?;
    ensure!(kept.contains(boot.trim()), "the state does not know the boot: {kept}");
    std::fs::write(&state, kept.replace(boot.trim(), "the boot before"))?;
    let daemon = host.daemon()?;
    host.wait_detached("vm1")?;
    host.wait_detached("team/data")?;
    wait::for_value("an empty state file", || {
        Ok((!std::fs::read_to_string(&state)?.contains(".sock")).then_some(()))
    })?;
    Ok(daemon)
}

/// The running machine `other` is saved, and its volume is rolled back. It can only boot.
fn saved_over_a_rollback(host: &mut Host<'_>, daemon: VhostBackend) -> Result<VhostBackend> {
    let libvirt = host.libvirt;
    host.cluster.ok(&["snapshot", "create", "vm1@good"])?;
    libvirt.virsh(&["managedsave", "other"])?;
    host.wait_detached("vm1")?;
    daemon.stop()?;
    host.cluster.ok(&["snapshot", "rollback", "vm1@good"])?;
    let daemon = host.daemon()?;
    let refusal = libvirt.virsh(&["start", "other"]).err().context("restored over a rollback")?;
    let refusal = format!("{refusal:#}");
    ensure!(refusal.contains("virsh start other --force-boot"), "{refusal}");
    let state = libvirt.virsh(&["domstate", "other"])?;
    ensure!(state.trim() == "shut off", "restored over a rollback: {state}");
    ensure!(!host.is_attached("vm1")?, "a refused restore attached the volume");
    libvirt.start_domain("other")?;
    Ok(daemon)
}

#[test]
#[ignore = "needs QEMU, libvirt and root"]
fn starting_a_domain_is_enough() -> Result<()> {
    let image = Image::golden()?;
    let cluster = Cluster::start("host-daemon", 3, 1)?;
    cluster.ok(&["image", "import", &image.qcow2.to_string_lossy(), "golden"])?;
    cluster.ok(&["volume", "clone", "golden", "vm1"])?;
    for volume in ["team/data", "extra"] {
        cluster.ok(&["volume", "create", volume, "--size", "64M"])?;
    }
    let libvirt = Libvirt::start_with("host-daemon", Some(&hook))?;
    let mut host = Host { name: "host-daemon", cluster: &cluster, libvirt: &libvirt, starts: 0 };
    let domain = |name| host.xml("vm1", &[&DOMAIN[..], &["--name", name]].concat());
    libvirt.define("one", &domain("one")?)?;
    libvirt.define("other", &domain("other")?)?;

    let refused =
        libvirt.virsh(&["start", "one"]).err().context("a machine started without its disk")?;
    ensure!(format!("{refused:#}").contains("is it running?"), "{refused:#}");
    let daemon = starts_when_the_daemon_is_up(&mut host)?;
    ensure!(host.plug(&["team/typo"]).is_err(), "a disk without a volume");
    host.plug(&["team/data"])?;
    let mut guest = libvirt.start_domain("one")?;
    ensure!(guest.console().contains(DATA_MARKER), "the guest does not see its data");
    ensure!(
        host.is_attached("vm1")? && host.is_attached("team/data")?,
        "a disk is served and not attached"
    );

    // The disk has one machine, whatever else starts and ends meanwhile.
    let refused = libvirt.virsh(&["start", "other"]).err().context("two machines with one disk")?;
    ensure!(format!("{refused:#}").contains("VM one"), "{refused:#}");
    guest.run_ok("echo one >/dev/vdb && sync")?;
    daemon.kill();
    let daemon = host.daemon()?;
    guest.run_ok("echo 3 >/proc/sys/vm/drop_caches; echo more >/mnt/note && sync")?;
    ensure!(guest.run_ok("head -n 1 /dev/vdb")? == "one", "the data disk is another one");

    // Saved to a file and brought back; in between the volumes are detached.
    let file = libvirt.folder().join("home/saved");
    let file = file.to_str().context("a plain path")?;
    drop(guest);
    libvirt.virsh(&["save", "one", file])?;
    host.wait_detached("vm1")?;
    libvirt.virsh(&["restore", file])?;
    let mut guest = libvirt.shell("one")?;
    ensure!(guest.run_ok("cat /mnt/note")? == "more", "the machine was restored with another disk");

    // A disk that is plugged in goes with the machine too.
    ensure!(host.plug(&["extra", "--target", "vda"]).is_err(), "two disks called vda");
    ensure!(!host.is_attached("extra")?, "a refused disk stays attached");
    host.plug(&["extra"])?;
    ensure!(host.plug(&["extra"]).is_err() && host.is_attached("extra")?, "plugged in twice");
    guest.wait_until("test -e /sys/block/vdc")?;
    drop(guest);
    libvirt.destroy("one")?;
    for volume in ["vm1", "team/data", "extra"] {
        host.wait_detached(volume)?;
    }

    let daemon = host_crashes(&mut host, daemon)?;

    let refused = libvirt.virsh(&["start", "other"]).err().context("it got another's disk")?;
    ensure!(format!("{refused:#}").contains("ogee vm clone"), "{refused:#}");
    cluster.ok(&["volume", "hand-over", "vm1", "--to-nobody"])?;
    let mut guest = libvirt.start_domain("other")?;
    ensure!(guest.run_ok("cat /mnt/note")? == "more", "the disk is not as it was left");
    drop(guest);
    let daemon = saved_over_a_rollback(&mut host, daemon)?;
    libvirt.destroy("other")?;
    host.wait_detached("vm1")?;
    for name in ["one", "other"] {
        libvirt.virsh(&["undefine", name])?;
    }
    daemon.stop()?;
    libvirt.stop()?;
    cluster.shut_down()
}

/// Two hosts, each with its libvirt and its daemon. Nobody prepares anything at the destination.
#[test]
#[ignore = "needs QEMU, libvirt and root"]
fn a_machine_migrates_with_its_disk() -> Result<()> {
    let image = Image::golden()?;
    let cluster = Cluster::start("host-migrate", 3, 1)?;
    cluster.ok(&["image", "import", &image.qcow2.to_string_lossy(), "vm1"])?;
    let here = Libvirt::start_with("migrate-here", Some(&hook))?;
    let there = Libvirt::start_with("migrate-there", Some(&hook))?;
    let mut source = Host { name: "migrate-here", cluster: &cluster, libvirt: &here, starts: 0 };
    let mut destination =
        Host { name: "migrate-there", cluster: &cluster, libvirt: &there, starts: 0 };
    let first = source.daemon()?;
    let second = destination.daemon()?;
    here.define("vm1", &source.xml("vm1", &DOMAIN)?)?;
    let mut guest = here.start_domain("vm1")?;
    guest.run_ok("echo before >/mnt/note && sync")?;
    drop(guest);

    // A machine that is started there gets nothing as long as this one runs.
    let twin = destination.xml("vm1", &[&DOMAIN[..], &["--name", "twin"]].concat())?;
    there.define("twin", &twin)?;
    let refused = there
        .virsh(&["start", "twin"])
        .err()
        .context("a disk was taken from a machine that runs")?;
    ensure!(format!("{refused:#}").contains("belongs to VM vm1"), "{refused:#}");

    // Nor does the same machine, although libvirt has just announced its migration.
    here.migrate_by("--offline", "vm1", &there)?;
    let refused = there.virsh(&["start", "vm1"]).err().context("a boot passed for a migration")?;
    ensure!(format!("{refused:#}").contains("attached"), "{refused:#}");

    let mut guest = here.migrate("vm1", &there)?;
    ensure!(guest.run_ok("cat /mnt/note")? == "before", "another disk");
    guest.run_ok("echo after >/mnt/note && sync && echo 3 >/proc/sys/vm/drop_caches")?;
    second.kill();
    let second = destination.daemon()?;
    ensure!(guest.run_ok("cat /mnt/note")? == "after", "the disk is not as the machine left it");
    ensure!(guest.disk_errors()?.is_empty(), "{}", guest.disk_errors()?);
    drop(guest);
    there.destroy("vm1")?;
    destination.wait_detached("vm1")?;
    for name in ["vm1", "twin"] {
        there.virsh(&["undefine", name])?;
    }
    first.stop()?;
    second.stop()?;
    here.stop()?;
    there.stop()?;
    cluster.shut_down()
}
