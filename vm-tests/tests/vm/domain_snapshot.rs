//! Real libvirt and a real guest agent, in a secure cluster. A running guest's disk moves into Ogee
//! by the commands of the guide. Then `ogee vm snapshot` meets faults, and must always thaw.

use crate::host_daemon::hook;
use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::{Process, run, tied};
use ogee_vm_tests::image::{BOOT_MIB, Image, read_ext4};
use ogee_vm_tests::libvirt::{DOMAIN, Libvirt};
use ogee_vm_tests::shell::Shell;
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;

const GUIDE: &str = include_str!("../../../docs/guide/move-a-disk.md");
const NAME: &str = "domain-snapshot";
/// Longer than any test, so that only the event under test can thaw the guest.
const PATIENT: &str = "--timeout 1h";

struct Host<'a> {
    cluster: &'a Cluster,
    libvirt: &'a Libvirt,
    guest: Shell,
}

impl Host<'_> {
    /// A shell script of an operator, with this host's folder in the place of `/run/ogee`.
    fn script(&self, script: &str) -> Command {
        let folder = self.libvirt.folder().display().to_string();
        let script = script
            .replace("volume attach", "volume attach --control /run/ogee/host.control")
            .replace("vm snapshot", "vm snapshot --control /run/ogee/host.control")
            .replace(">vhost.xml", "| sed 's,/run/oge[e],/run/ogee,' >vhost.xml")
            .replace("/run/ogee", &folder);
        let script = format!("cd; PATH={folder}:$PATH; {script}");
        let mut command = self.libvirt.client(Path::new("sh"), &["-ec", &script]);
        command.envs(self.cluster.environment()).env("OGEE_TLS_DIR", format!("{folder}/operator"));
        command
    }

    /// Types the first block of commands below a heading of the guide.
    fn follow(&self, heading: &str) -> Result<String> {
        let (_, section) = GUIDE.split_once(&format!("## {heading}\n")).context("the heading")?;
        run(self.script(section.split("```\n").nth(1).context("commands")?), heading)
    }

    fn snapshot(&self, arguments: &str) -> Result<Process> {
        let mut command = self.script(&format!("exec ogee vm snapshot vm1 {arguments}"));
        Process::spawn(&mut command, &self.cluster.path(&format!("{arguments}.log")))
    }

    /// Starts a snapshot, and returns while the agent delays its freeze.
    fn snapshot_at_gate(&mut self, arguments: &str) -> Result<Process> {
        self.guest.run_ok("touch /tmp/gate")?;
        let command = self.snapshot(arguments)?;
        self.guest.wait_until("test -e /tmp/waiting")?;
        Ok(command)
    }

    /// Starts a snapshot, and returns when the guest is frozen and the MDS hangs.
    fn snapshot_that_hangs(&mut self, name: &str) -> Result<Process> {
        let command = self.snapshot_at_gate(&format!("{name} {PATIENT}"))?;
        self.cluster.pause("mds-1")?;
        self.guest.run_ok("rm /tmp/gate")?;
        wait::for_value("the freeze", || Ok(self.is_frozen()?.then_some(())))?;
        Ok(command)
    }

    fn is_frozen(&self) -> Result<bool> {
        let ask = ["qemu-agent-command", "vm1", r#"{"execute":"guest-fsfreeze-status"}"#];
        // libvirt gives a busy agent only five seconds.
        let status = wait::for_value("the agent's answer", || Ok(self.libvirt.virsh(&ask).ok()))?;
        Ok(status.contains("frozen"))
    }

    /// Waits for the end of the guard, after which the guest must be thawed.
    fn ends_thawed(&self) -> Result<()> {
        let lock = format!("@ogee-freeze-{}", self.libvirt.virsh(&["domuuid", "vm1"])?.trim());
        wait::for_value("the end of the guard", || {
            let sockets = std::fs::read("/proc/net/unix")?;
            let has_ended = !String::from_utf8_lossy(&sockets).contains(&lock);
            Ok((has_ended && !self.is_frozen()?).then_some(()))
        })
    }
}

fn exits(command: Process, code: i32, text: &str) -> Result<()> {
    let (status, output) = command.wait_exit()?;
    ensure!(status.code() == Some(code) && output.contains(text), "{status}: {output}");
    Ok(())
}

/// Defines `vm1`, with the volume `boot` and a file that holds the agent.
fn define(cluster: &Cluster, libvirt: &Libvirt) -> Result<()> {
    cluster.ok(&["image", "import", &Image::golden()?.qcow2.to_string_lossy(), "boot"])?;
    cluster.ok(&["volume", "assign", "boot", "hv1"])?;
    let folder = libvirt.folder().display();
    let script = r#""$0" agent.raw; qemu-img convert -O qcow2 agent.raw agent.qcow2
        cp -r "$1" operator; chown -R nobody operator agent.qcow2"#;
    let mut prepare = tied("sh");
    prepare.args(["-ec", script, concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/mkagent.sh")]);
    prepare.arg(cluster.join("operator anna")?).current_dir(libvirt.folder());
    run(prepare, "make the agent's disk")?;
    let xml =
        cluster.ok(&[&["volume", "libvirt-xml", "boot", "--name=vm1"], &DOMAIN[..]].concat())?;
    let xml = xml.replace("/run/ogee", &folder.to_string());
    let devices = format!(
        "<disk type='file'><driver type='qcow2'/><source file='{folder}/agent.qcow2'/>
           <target dev='vdb' bus='virtio'/></disk>
         <channel type='unix'><source mode='bind' path='{folder}/home/agent'/>
           <target type='virtio' name='org.qemu.guest_agent.0'/></channel></devices>"
    );
    libvirt.define("vm1", &xml.replace("</devices>", &devices))
}

#[test]
#[ignore = "needs QEMU, libvirt and root"]
fn a_disk_moves_in_and_snapshots_of_its_domain_always_thaw_the_guest() -> Result<()> {
    let cluster = Cluster::start(NAME, 3, 1)?;
    let libvirt = Libvirt::start_with(NAME, Some(&hook))?;
    let control = libvirt.folder().join("host.control");
    let access = libvirt.socket_access();
    let serve = format!(
        "daemon host --control {0} --state {0}.state --tls-dir {1} {2} --control-group {3}",
        control.display(),
        cluster.join("host hv1")?.display(),
        access.join(" "),
        access[3]
    );
    let daemon = cluster.start_server(NAME, &control, &Vec::from_iter(serve.split(' ')))?;
    define(&cluster, &libvirt)?;
    let guest = libvirt.start_domain("vm1")?;
    let mut host = Host { cluster: &cluster, libvirt: &libvirt, guest };
    exits(host.snapshot(&format!("no-agent {PATIENT}"))?, 1, "--no-freeze")?;
    exits(host.snapshot("no-agent --no-freeze")?, 0, "vdb is not a disk of Ogee")?;
    host.guest.run_ok("mkdir /agent && mount /dev/vdb /agent")?;
    host.guest.spawn("/agent/start")?;
    host.ends_thawed()?;

    moves_under_writes(&mut host)?;
    freezes_both_disks(&mut host)?;
    thaws_after_a_slow_freeze(&mut host)?;
    thaws_while_the_mds_hangs(&mut host)?;
    let frozen = cluster.json(&["snapshot", "ls", "--label", "frozen=true"])?;
    let names = frozen.as_array().context("a list")?.iter().map(|snapshot| &snapshot["name"]);
    ensure!(names.eq(["good"; 2]), "{frozen}");
    host.guest.run_ok("echo last >/agent/note && sync")?;
    assert_eq!(host.guest.disk_errors()?, "");

    libvirt.destroy("vm1")?;
    exits(host.snapshot("off")?, 0, "2 snapshots at one consistency point; the guest was not")?;
    // The hook serves the disk over NBD, and gives it back in time for a start with vhost-user.
    libvirt.virsh(&["start", "vm1", "--paused"])?;
    host.follow("Change to vhost-user")?;
    libvirt.destroy("vm1")?;
    let mut guest = libvirt.start_domain("vm1")?;
    assert_eq!(guest.run_ok("mkdir /agent && mount /dev/vdb /agent && cat /agent/note")?, "last");
    rolls_back_and_removes_only_its_own(&host)?;
    daemon.stop()?;
    libvirt.stop()?;
    cluster.shut_down()
}

fn rolls_back_and_removes_only_its_own(host: &Host<'_>) -> Result<()> {
    let Host { cluster, libvirt, .. } = *host;
    let vm = |words: &str| {
        let line = format!("exec ogee vm {words} --control /run/ogee/host.control");
        Process::spawn(&mut host.script(&line), &cluster.path("vm.log"))
    };
    exits(vm("rm vm1")?, 4, "stop it first")?;
    libvirt.virsh(&["managedsave", "vm1"])?;
    exits(vm("rollback vm1 good")?, 4, "virsh managedsave-remove vm1")?;
    libvirt.virsh(&["managedsave-remove", "vm1"])?;
    let copy = "virsh dumpxml vm1 | sed '/<uuid>/d; s/>vm1</>copy</' | virsh define /dev/stdin";
    run(host.script(copy), "copy the domain")?;
    exits(vm("rollback copy good")?, 4, "boot belongs to VM vm1")?;
    exits(vm("rm copy")?, 0, "kept data1, which belongs to VM vm1")?;
    exits(vm("rollback vm1 no-agent")?, 3, "data1@no-agent does not exist")?;
    exits(vm("rollback vm1 good")?, 0, "rolled data1 back")?;
    exits(vm("rm vm1 --json")?, 0, r#""deleted":["boot","data1"]"#)?;
    exits(vm("ls")?, 0, "0 VMs")
}

fn moves_under_writes(host: &mut Host<'_>) -> Result<()> {
    let round = "cat /proc/uptime | tee -a /tmp/log >>/agent/log; sync; usleep 50000";
    host.guest.spawn(&format!("until [ -e /tmp/stop ]; do {round}; done; rm /tmp/stop"))?;
    host.guest.wait_until("test -s /tmp/log")?;
    host.follow("Make the volume")?;
    ensure!(host.follow("Copy and switch")?.contains("Successfully pivoted"));
    host.follow("Check the next start")?;
    std::fs::remove_file(host.libvirt.folder().join("agent.qcow2"))?;
    host.guest.run_ok("touch /tmp/stop")?;
    host.guest.wait_until("test ! -e /tmp/stop")?;
    host.guest.run_ok("echo 3 >/proc/sys/vm/drop_caches; cmp /tmp/log /agent/log").map(drop)
}

fn freezes_both_disks(host: &mut Host<'_>) -> Result<()> {
    let cluster = host.cluster;
    cluster.ok(&["volume", "rename", "data1", "renamed"])?;
    cluster.ok(&["volume", "create", "data1", "--size", "1M"])?;
    host.guest.run_ok("echo unsynced | tee /mnt/note >/agent/note")?;
    exits(host.snapshot(&format!("good {PATIENT}"))?, 0, "the guest was frozen")?;
    ensure!(!host.is_frozen()?);
    for (snapshot, offset_mib) in [("boot@good", BOOT_MIB), ("renamed@good", 0)] {
        assert_eq!(read_ext4(cluster, snapshot, offset_mib, "note")?, (true, "unsynced\n".into()));
    }
    cluster.ok(&["volume", "rename", "data1", "outsider"])?;
    cluster.ok(&["volume", "rename", "renamed", "data1"])?;
    exits(host.snapshot("good")?, 4, "choose another name")?;

    host.libvirt.virsh(&["domfsfreeze", "vm1"])?;
    exits(host.snapshot(&format!("foreign {PATIENT}"))?, 4, "another program has frozen")?;
    ensure!(host.is_frozen()?, "it thawed a foreign freeze");
    host.libvirt.virsh(&["domfsthaw", "vm1"])?;

    let refused = host.snapshot_at_gate(&format!("taken {PATIENT}"))?;
    exits(host.snapshot(&format!("second {PATIENT}"))?, 4, "another snapshot")?;
    cluster.ok(&["snapshot", "create", "data1@taken"])?;
    host.guest.run_ok("rm /tmp/gate")?;
    exits(refused, 4, "taken")?;
    ensure!(!host.is_frozen()?);
    Ok(())
}

fn thaws_after_a_slow_freeze(host: &mut Host<'_>) -> Result<()> {
    exits(host.snapshot_at_gate("slow --timeout 1s")?, 5, "did not freeze within")?;
    host.guest.run_ok("rm /tmp/gate")?;
    host.ends_thawed()?;

    // libvirt gives up on the freeze, and on the first thaw. The agent still freezes.
    host.libvirt.virsh(&["guest-agent-timeout", "vm1", "--timeout", "5"])?;
    let command = host.snapshot_at_gate(&format!("unanswered {PATIENT}"))?;
    let log = host.libvirt.folder().join("home/libvirtd.log");
    let failures =
        || Ok(std::fs::read_to_string(&log)?.matches("is not responding").count() as u64);
    wait::for_count("libvirt's timeouts", failures()? + 2, failures)?;
    host.libvirt.virsh(&["guest-agent-timeout", "vm1", "--timeout", "-2"])?;
    host.guest.run_ok("rm /tmp/gate")?;
    // libvirt 9.0 says "is not responding", and 11.3 "didn't respond to command".
    exits(command, 1, "t respond")?;
    ensure!(!host.is_frozen()?);
    Ok(())
}

fn thaws_while_the_mds_hangs(host: &mut Host<'_>) -> Result<()> {
    for (name, signal) in [("interrupted", Signal::INT), ("killed", Signal::KILL)] {
        let command = host.snapshot_that_hangs(name)?;
        command.signal(signal)?;
        host.ends_thawed()?;
        host.cluster.resume("mds-1")?;
        ensure!(!command.wait_exit()?.0.success());
    }

    let command = host.snapshot_that_hangs("early")?;
    host.libvirt.virsh(&["domfsthaw", "vm1"])?;
    host.cluster.resume("mds-1")?;
    exits(command, 5, "thawed")?;

    // The guard's time is up while the command is stopped, as by Ctrl-Z.
    let command = host.snapshot_at_gate("late --timeout 3s")?;
    command.signal(Signal::STOP)?;
    host.guest.run_ok("rm /tmp/gate")?;
    host.ends_thawed()?;
    command.signal(Signal::CONT)?;
    exits(command, 5, "thaw")
}
