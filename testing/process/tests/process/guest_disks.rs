//! A disk belongs to its VM, on any host. Two daemons stand for two hosts, and each case runs over
//! vhost-user and over NBD, on a volume that is named after the command that attaches it.

use crate::nbd_migration::Client;
use anyhow::{Context, Result, bail, ensure};
use ogee_test_driver::{self as driver, Guest, Ring, VERSION_1, WRITE};
use ogee_test_support::wait;
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::nbd::{HostDaemon, NbdServer, client};
use ogee_testkit::process::{run, tied};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use vhost::VhostBackend;
use vhost::vhost_user::Frontend;

const COMMANDS: [&str; 2] = ["host", "nbd"];

/// A hypervisor whose guest is paused until its first IO. The guest uses the first page.
enum Vm {
    Nbd(Client),
    VhostUser { front: Frontend, memory: &'static Guest, ring: Option<Ring<'static>> },
}

impl Vm {
    fn connect(socket: &Path) -> Result<Self> {
        if socket.extension() == Some("nbd".as_ref()) {
            return Client::connect(socket).map(Self::Nbd);
        }
        let memory = Box::leak(Box::new(Guest::new()));
        let mut front = driver::connect(socket, memory, VERSION_1);
        driver::config(&mut front, 0, 8)?;
        Ok(Self::VhostUser { front, memory, ring: None })
    }

    /// The serial number that a running vhost-user guest sees.
    fn serial(&mut self) -> Result<[u8; 20]> {
        const GET_ID: u32 = 8;
        let Self::VhostUser { memory, ring: Some(ring), .. } = self else { bail!("no virtqueue") };
        let data = ring.data();
        ensure!(ring.call(GET_ID, 0, &[(data, 20, WRITE)], false).0 == 0, "an IO error");
        Ok(memory.get(data))
    }

    /// Writes a byte if there is one, and returns what the page holds.
    fn io(&mut self, write: Option<u8>) -> Result<u8> {
        match self {
            Self::Nbd(client) => {
                write.map(|byte| client.write(byte)).transpose()?;
                client.read()
            }
            Self::VhostUser { front, memory, ring } => {
                let ring = ring.get_or_insert_with(|| Ring::start(front, memory, 0, VERSION_1));
                let data = ring.data();
                memory.put_bytes(data, &[write.unwrap_or(0xdd); 4096]);
                let (kind, flags) = if write.is_some() { (1, 0) } else { (0, WRITE) };
                ensure!(ring.call(kind, 0, &[(data, 4096, flags)], false).0 == 0, "an IO error");
                Ok(memory.get(data))
            }
        }
    }
}

struct Host<'a> {
    cluster: &'a Cluster,
    daemon: HostDaemon,
    folder: PathBuf,
    command: &'static str,
}

impl Host<'_> {
    fn line(&self, words: &str) -> String {
        let nbd = if self.command == "nbd" { " --nbd" } else { "" };
        format!("volume attach {words}{nbd} {}", self.daemon.control())
    }

    /// Returns the socket.
    fn attach(&self, words: &str) -> Result<PathBuf> {
        let attached = self.cluster.json(&split(&self.line(words)))?;
        Ok(attached["socket"].as_str().context("a socket")?.into())
    }

    fn start(&self, words: &str) -> Result<Vm> {
        Vm::connect(&self.attach(words)?)
    }

    fn refuses(&self, words: &str, why: &str) -> Result<()> {
        refuses(self.cluster, &self.line(words), why)
    }

    fn listed(&self) -> Result<Value> {
        self.daemon.listed(self.cluster)
    }

    fn becomes(&self, state: &str) -> Result<()> {
        self.daemon.wait_for(self.cluster, "state", state)
    }

    /// A request as the libvirt hook sends it.
    fn ask(&self, request: &Value) -> Result<Value> {
        let mut stream = UnixStream::connect(self.folder.join("control"))?;
        writeln!(stream, "{}", json!({"version": 1, "request": request}))?;
        let line = BufReader::new(stream).lines().next().context("a reply")??;
        Ok(serde_json::from_str::<Value>(&line)?["reply"].clone())
    }

    /// The disk that another host has listed, as a domain's XML names it.
    fn spec(&self, listed: &Value) -> Result<Value> {
        let file = listed["socket"].as_str().and_then(|path| Path::new(path).file_name());
        Ok(json!({
            "disk": listed["disk"], "volume": listed["volume"], "protocol": listed["protocol"],
            "socket": self.folder.join(file.context("a socket")?),
        }))
    }

    /// Ends a VM and the only attachment.
    fn end(&self, vm: Vm) -> Result<()> {
        drop(vm);
        let detach = json!({"of": {"socket": self.listed()?["socket"]}, "force": true});
        assert_eq!(self.ask(&json!({"detach": detach}))?, "done");
        Ok(())
    }
}

fn split(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn refuses(cluster: &Cluster, line: &str, why: &str) -> Result<()> {
    let said = cluster.refused(&split(line))?;
    ensure!(said.contains(why), "{line}: {said}");
    Ok(())
}

fn start(name: &str) -> Result<Cluster> {
    let cluster = Cluster::start(name, 1, 1)?;
    cluster.logs().expect("volume is not served");
    cluster.logs().expect("taken by another attach");
    cluster.logs().expect("the attach was ended by the MDS");
    for volume in COMMANDS {
        cluster.ok(&["volume", "create", volume, "--size", "16M"])?;
    }
    Ok(cluster)
}

fn host<'a>(cluster: &'a Cluster, name: &str, command: &'static str) -> Result<Host<'a>> {
    let name = format!("{name}-{command}");
    let daemon = HostDaemon::start(cluster, &name)?;
    Ok(Host { cluster, daemon, folder: cluster.path(&name), command })
}

fn on_two_hosts(
    name: &str,
    case: impl Fn(&Cluster, &mut Host<'_>, &mut Host<'_>, &str) -> Result<()>,
) -> Result<()> {
    let cluster = start(name)?;
    for command in COMMANDS {
        let mut a = host(&cluster, &format!("{name}-a"), command)?;
        let mut b = host(&cluster, &format!("{name}-b"), command)?;
        case(&cluster, &mut a, &mut b, command).context(command)?;
        a.daemon.stop()?;
        b.daemon.stop()?;
    }
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_guest_migrates_and_is_restored_on_its_own_volume_whatever_has_the_name() -> Result<()> {
    on_two_hosts("gd-names", |cluster, a, b, volume| {
        let mut source = a.start(&format!("{volume} --owner one"))?;
        source.io(Some(7))?;
        let listed = a.listed()?;
        let renamed = format!("{volume}-old");
        cluster.ok(&["volume", "rename", volume, &renamed])?;
        cluster.ok(&["volume", "create", volume, "--size", "16M"])?;
        assert_eq!(a.listed()?["volume"], renamed);
        let boot = &listed["boot"];
        let attach = |host: &Host<'_>, incoming: bool| {
            let mut spec = host.spec(&listed)?;
            spec["incoming"] = incoming.into();
            let owner = &listed["owners"][0];
            let attach = json!({"spec": spec, "owner": owner, "boot": boot, "migrations": 1});
            host.ask(&json!({"attach": attach}))
        };
        let connect = |host: &Host<'_>| {
            Vm::connect(host.listed()?["socket"].as_str().context("a socket")?.as_ref())
        };
        assert_eq!(attach(b, true)?, "done");
        let mut arrived = connect(b)?;
        a.end(source)?;
        b.becomes("serving")?;
        assert_eq!((arrived.io(None)?, &b.listed()?["boot"]), (7, boot));

        // It is saved there. Only its boot epoch tells the first host that this is no outsider.
        b.end(arrived)?;
        assert_eq!(attach(a, true)?["error"]["kind"], "conflict", "no source");
        let spec = a.spec(&listed)?;
        let check = |boot| a.ask(&json!({"check-restore": {"spec": spec, "boot": boot}}));
        assert_eq!(check(&Value::Null)?["error"]["kind"], "conflict");
        assert_eq!(check(boot)?, "done");
        assert_eq!(attach(a, false)?, "done");
        a.end(connect(a)?)?;
        assert_eq!(check(boot)?["error"]["kind"], "conflict", "restored twice");
        assert_eq!(attach(b, false)?["error"]["kind"], "conflict");

        let mut foreign = spec.clone();
        foreign["disk"] = format!("{:016}-{}", 1, listed["volume_id"]).into();
        assert_eq!(a.ask(&json!({"attach": {"spec": foreign}}))?["error"]["kind"], "not-found");
        Ok(())
    })
}

#[test]
#[ignore = "system test"]
fn a_paused_guest_holds_its_volume_at_every_moment_of_a_migration() -> Result<()> {
    on_two_hosts("gd-paused", |cluster, a, b, volume| {
        let words = format!("{volume} --owner one");
        let mut source = a.start(&words)?;
        source.io(Some(1))?;
        let socket = b.attach(&format!("{words} --incoming"))?;
        b.daemon.kill();
        a.end(source)?;
        a.refuses(&words, "is migrating")?;
        refuses(cluster, &format!("volume rm {volume}"), "is migrating")?;
        b.daemon.revive(cluster)?;
        assert_eq!(b.listed()?["state"], "incoming");
        let mut paused = Vm::connect(&socket)?;
        b.becomes("serving")?;
        a.refuses(&words, "VM one")?;
        refuses(cluster, &format!("volume rm {volume}"), "VM one")?;
        assert_eq!(paused.io(None)?, 1);
        let said = cluster.ok(&["snapshot", "create", &format!("{volume}@s")])?;
        ensure!(!said.contains("did not answer"), "{said}");

        // A start after a failed migration must not get that migration's right.
        a.attach(&format!("{words} --incoming"))?;
        a.refuses(&words, "attached by")?;
        assert_eq!(a.listed()?, Value::Null);
        cluster.ok(&["volume", "resize", volume, "--size", "32M"])?;
        b.daemon.wait_for(cluster, "size_bytes", 32 << 20)
    })
}

#[test]
#[ignore = "system test"]
fn only_its_owner_gets_a_volume_but_all_may_share_a_snapshot() -> Result<()> {
    on_two_hosts("gd-owner", |cluster, a, b, volume| {
        let [original, copy] = ["one", "copy"].map(|name| format!("{volume} --owner {name}"));
        a.end(a.start(&original)?)?;
        b.refuses(&format!("{copy} --steal"), "belongs to VM one")?;
        a.attach(&original)?;
        let boot = a.listed()?["boot"].clone();
        a.refuses(&copy, "VM one")?;
        let mut vm = a.start(&original)?;
        assert_ne!(a.listed()?["boot"], boot, "each start is an open");
        b.refuses(&format!("{copy} --incoming"), "belongs to VM one")?;
        cluster.ok(&["snapshot", "create", &format!("{volume}@empty")])?;
        vm.io(Some(3))?;
        cluster.ok(&["snapshot", "create", &format!("{volume}@s")])?;

        let attach = |name| b.attach(&format!("{volume}@s --read-only --owner {name}"));
        let socket = attach("x")?;
        assert_eq!(attach("y")?, socket);
        let stop = |id| b.ask(&json!({"detach": {"of": {"socket": socket}, "owner": id}}));
        assert_eq!([stop("x")?, stop("outsider")?], ["done", "done"]);
        assert_eq!(Vm::connect(&socket)?.io(None)?, 3);
        if b.command == "nbd" {
            let uri = format!("nbd+unix:///?socket={}", socket.display());
            client("nbdinfo", &["--map=qemu:dirty-bitmap:empty", &uri])?;
        }
        b.daemon.wait_for(cluster, "connected", false)?;
        assert_eq!(stop("y")?, "done");
        assert_eq!(b.listed()?, Value::Null);
        Ok(())
    })
}

#[test]
#[ignore = "system test"]
fn a_stopped_daemon_holds_the_volume_and_a_fenced_guest_never_gets_it_back() -> Result<()> {
    on_two_hosts("gd-hold", |cluster, a, b, volume| {
        let words = format!("{volume} --owner one");
        // Its QEMU has not even connected yet.
        let socket = a.attach(&words)?;
        a.daemon.stop()?;
        b.refuses(&words, "VM one")?;
        a.daemon.revive(cluster)?;
        let mut old = Vm::connect(&socket)?;
        old.io(Some(1))?;
        a.daemon.stop()?;
        b.attach(&format!("{words} --steal"))?;

        // After a power cut the daemon is a new client, but the VM need not wait for the old one.
        b.daemon.kill();
        std::fs::remove_file(b.folder.join("control.client"))?;
        let mut state: Value = serde_json::from_slice(&std::fs::read(b.folder.join("state"))?)?;
        state["volumes"][0]["guests"][0]["host_boot"] = "earlier".into();
        std::fs::write(b.folder.join("state"), state.to_string())?;
        b.daemon.revive(cluster)?;
        b.end(b.start(&words)?)?;

        a.daemon.revive(cluster)?;
        a.becomes("waiting")?;
        assert_eq!(cluster.json(&["volume", "show", volume])?["attached"], false);
        Ok(())
    })
}

#[test]
#[ignore = "system test"]
fn no_migration_begins_to_a_host_that_reaches_no_chunkserver() -> Result<()> {
    let mut cluster = start("gd-path")?;
    let mut hosts = vec![];
    for command in COMMANDS {
        let a = host(&cluster, "gd-path-a", command)?;
        a.start(command)?.io(Some(1))?;
        hosts.push((a, host(&cluster, "gd-path-b", command)?));
    }
    cluster.kill("cs-1")?;
    let attach =
        |b: &Host<'_>| cluster.spawn(&split(&b.line(&format!("{} --incoming", b.command))));
    for attempt in hosts.iter().map(|(_, b)| attach(b)).collect::<Vec<_>>() {
        let (status, said) = attempt?.wait_exit()?;
        ensure!(status.code() == Some(1) && said.contains("does not reach"), "{status}: {said}");
    }
    for (mut a, mut b) in hosts {
        assert_eq!(b.listed()?, Value::Null);
        a.daemon.stop()?;
        b.daemon.stop()?;
    }
    cluster.revive()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_server_of_its_own_keeps_its_disk_and_gives_a_fenced_client_none() -> Result<()> {
    let cluster = start("gd-serve")?;
    let pins = format!("--pin-dir={}", cluster.folder().display());
    let socket = cluster.path("gd-serve.nbd");
    let serve = |words: &[&str]| NbdServer::start(&cluster, "gd-serve", words);
    let refused = |words: &str, why| {
        refuses(&cluster, &format!("daemon nbd {words} --socket {}", socket.display()), why)
    };
    let server = serve(&["nbd", &pins])?;
    let mut waiting = Client::connect(&socket)?;
    waiting.write(5)?;
    server.stop()?;
    refuses(&cluster, "volume rm nbd", "attached by")?;
    refused("host", "not what this socket has served")?;
    cluster.ok(&["volume", "rename", "nbd", "old"])?;
    cluster.ok(&["volume", "rename", "host", "nbd"])?;
    let server = serve(&["nbd"])?;
    let mut waiting = Client::connect(&socket)?;
    assert_eq!(waiting.read()?, 5);
    server.stop()?;
    cluster.ok(&["volume", "detach", "old", "--force"])?;
    refused("old --steal", "gd-serve.nbd.state")?;

    // After a reboot only the pin is left. A mapping holds its volume without any connection.
    std::fs::remove_file(cluster.path("gd-serve.nbd.state"))?;
    let server = serve(&["nbd", &pins, "--mapped"])?;
    assert_eq!(Client::connect(&socket)?.read()?, 5);
    server.stop()?;
    refuses(&cluster, "volume rm old", "the mapping on")?;
    serve(&["nbd", "--mapped"])?.kill();
    cluster.ok(&["volume", "detach", "old", "--force"])?;
    refused("nbd --mapped", "unmap nbd --force")?;
    std::fs::remove_file(cluster.path("gd-serve.nbd.served"))?;
    cluster.ok(&["volume", "rm", "old"])?;
    refused(&format!("nbd --mapped {pins}"), "nbd.disk")?;
    cluster.shut_down()
}

/// The hook could not tell a daemon that was down.
#[test]
#[ignore = "system test"]
fn a_domain_keeps_its_volume_until_its_qemu_has_ended() -> Result<()> {
    let cluster = start("gd-qemu")?;
    let mut a = host(&cluster, "gd-qemu", "host")?;
    let socket = a.attach("host --owner one --owner-id AB-12")?;
    let script = "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); \
                  sys.stdin.read()";
    let mut qemu = std::process::Command::new("python3");
    qemu.args(["-c", script]).arg(&socket).args(["-uuid", "ab-12"]);
    let mut qemu = qemu.stdin(std::process::Stdio::piped()).spawn()?;
    wait::for_value("its process in the state file", || {
        Ok(std::fs::read_to_string(a.folder.join("state"))?.contains("\"process\"").then_some(()))
    })?;
    a.daemon.kill();
    a.daemon.revive(&cluster)?;
    cluster.logs().expect("was turned away");
    let second = Frontend::connect(&socket, 1)?;
    ensure!(second.get_features().is_err(), "it was faster than the VM's QEMU, and is served");
    a.refuses("host --owner one --owner-id ab-12", "still uses")?;
    qemu.wait()?;
    wait::for_value("the detach", || {
        Ok((cluster.json(&["volume", "show", "host"])?["attached"] == false).then_some(()))
    })?;
    a.daemon.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_second_process_gets_no_writable_nbd_disk_even_before_the_first_has_reconnected() -> Result<()>
{
    let cluster = start("gd-second")?;
    cluster.logs().expect("was turned away");
    let mut a = host(&cluster, "gd-second", "nbd")?;
    let socket = a.attach("nbd --owner one")?;
    let uri = format!("nbd+unix:///?socket={}", socket.display());
    let second = || client("qemu-io", &["-f", "raw", "-c", "write 0 4k", &uri]);
    let mut first = Vm::connect(&socket)?;
    first.io(Some(1))?;
    for _ in 0..2 {
        let said = format!("{:#}", second().err().context("it has written")?);
        ensure!(said.contains("another process uses"), "{said}");
        ensure!(a.listed()?["reason"].to_string().contains("turned away"));
        a.daemon.stop()?;
        a.daemon.revive(&cluster)?;
    }
    assert_eq!(Vm::connect(&socket)?.io(None)?, 1);
    second()?;
    let shares = a.start("nbd --owner one --shared")?;
    second()?;
    a.end(shares)?;
    a.daemon.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn an_export_that_an_idle_guest_has_left_is_not_reused() -> Result<()> {
    let cluster = start("gd-left")?;
    let mut a = host(&cluster, "gd-left-a", "nbd")?;
    let mut b = host(&cluster, "gd-left-b", "nbd")?;
    let source = a.start("nbd")?;
    let mut idle = b.start("nbd --incoming")?;
    drop(source);
    a.daemon.wait_for(&cluster, "connected", false)?;
    // It migrates back at once, and writes only on its way.
    let mut back = a.start("nbd --incoming")?;
    idle.io(Some(1))?;
    assert_eq!(back.io(None)?, 1);
    drop(idle);
    b.daemon.wait_for(&cluster, "connected", false)?;
    cluster.refused(&split(&b.line("nbd")))?;
    back.io(Some(2))?;
    a.daemon.stop()?;
    b.daemon.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_vm_can_leave_a_host_that_cannot_write_its_state() -> Result<()> {
    on_two_hosts("gd-full", |cluster, a, b, volume| {
        cluster.logs().expect("failed to write the state file");
        let words = format!("{volume} --owner one");
        let socket = a.attach(&words)?;
        let state = a.folder.join("state");
        // A save may come between the two.
        wait::for_value("a folder in its place", || {
            std::fs::remove_file(&state)?;
            Ok(std::fs::create_dir(&state).ok())
        })?;
        assert_eq!(a.ask(&json!({"detach": {"of": {"socket": socket}, "owner": "one"}}))?, "done");
        b.end(b.start(&words)?)?;
        std::fs::remove_dir(&state)?;
        wait::for_value("the state file", || Ok(state.exists().then_some(())))
    })
}

#[test]
#[ignore = "system test"]
fn a_mapping_that_never_got_its_device_holds_nothing() -> Result<()> {
    let cluster = start("gd-unmapped")?;
    NbdServer::start(&cluster, "gd-unmapped", &["nbd", "--mapped"])?.stop()?;
    assert_eq!(cluster.json(&["volume", "show", "nbd"])?["attached"], false);
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn the_server_of_a_mapping_records_that_its_volume_was_stolen() -> Result<()> {
    let cluster = start("gd-stolen")?;
    let old = NbdServer::start(&cluster, "gd-stolen-old", &["nbd", "--mapped"])?;
    // `ogee volume mapped` reads this file.
    let marker = cluster.path("gd-stolen-old.nbd.changed");
    Client::connect(&cluster.path("gd-stolen-old.nbd"))?.write(1)?;
    ensure!(!marker.exists(), "a healthy mapping has the marker");

    // A server that gets the volume removes a marker that no longer applies.
    let leftover = cluster.path("gd-stolen-new.nbd.changed");
    std::fs::write(&leftover, "")?;
    let new = NbdServer::start(&cluster, "gd-stolen-new", &["nbd", "--mapped", "--steal"])?;
    wait::for_value("the old server's marker", || Ok(marker.exists().then_some(())))?;
    ensure!(!leftover.exists(), "the new server has kept an old marker");
    old.kill();
    new.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_refused_mapping_gets_advice_about_mappings() -> Result<()> {
    let cluster = start("gd-advice")?;
    let other = NbdServer::start(&cluster, "gd-advice-other", &["nbd"])?;
    let socket = format!("--socket={}", cluster.path("refused.nbd").display());
    // `ogee volume map` starts this server, and relays its error.
    let said = cluster.refused(&["daemon", "nbd", "nbd", "--mapped", &socket])?;
    ensure!(said.contains(": ogee volume map nbd --steal"), "{said}");
    ensure!(!said.contains("guest") && !said.contains("--incoming"), "{said}");
    // A server for a guest still gets the advice about guests.
    let said = cluster.refused(&["daemon", "nbd", "nbd", &socket])?;
    ensure!(said.contains("--incoming") && !said.contains("volume map"), "{said}");
    other.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn the_volume_of_a_dead_mapping_passes_to_its_host_but_not_to_a_clone() -> Result<()> {
    let cluster = start("gd-clone")?;
    NbdServer::start(&cluster, "gd-clone-dead", &["nbd", "--mapped"])?.kill();
    // The clone has the same machine id. If it gets the volume, it serves until the timeout.
    let script = r#"hostname ogee-clone && exec timeout 30 "$@""#;
    let mut clone = tied("unshare");
    clone.args(["--uts", "sh", "-c", script, "sh"]).arg(binary()?);
    clone.args(["daemon", "nbd", "nbd", "--mapped", "--socket"]).arg(cluster.path("clone.nbd"));
    clone.envs(cluster.environment());
    let said = run(clone, "the clone").err().context("the clone is refused")?.to_string();
    ensure!(said.contains("the mapping on") && said.contains("--steal"), "{said}");
    // With another socket, the server has no state, as after a reboot.
    NbdServer::start(&cluster, "gd-clone-rebooted", &["nbd", "--mapped"])?.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn an_old_definition_reaches_its_restored_volume_after_each_of_two_disasters() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let repo = format!("--repo file://{}/repo", folder.path().display());
    let in_repo = |at: &Cluster, line: &str| at.json(&split(&format!("{line} {repo}")));
    let first = start("gd-lost")?;
    let mut old_host = host(&first, "gd-lost", "host")?;
    let mut vm = old_host.start("host --owner one")?;
    vm.io(Some(1))?;
    let listed = old_host.listed()?;
    let disk = listed["disk"].as_str().context("a disk id")?;
    let serial = vm.serial()?;
    old_host.end(vm)?;
    in_repo(&first, "backup init")?;
    let mut backup = in_repo(&first, "backup create host")?;
    old_host.daemon.stop()?;
    first.shut_down()?;

    for disaster in [1, 2] {
        // Here the number in the disk id means another volume.
        let cluster = start(&format!("gd-new{disaster}"))?;
        let mut host = host(&cluster, &format!("gd-new{disaster}"), "host")?;
        let id = backup["backup"].as_str().context("an id")?;
        in_repo(&cluster, &format!("backup restore {id} web"))?;
        in_repo(&cluster, &format!("backup restore {id} trial"))?;
        let spec = host.spec(&listed)?;
        let attach = json!({"attach": {"spec": spec, "owner": listed["owners"][0]}});
        cluster.ok(&split("volume adopt web --dry-run"))?;
        refuses(&cluster, "volume adopt --all", "both restored")?;
        assert!(host.ask(&attach)?["error"].to_string().contains("ogee volume adopt"));

        cluster.ok(&split("volume rm trial"))?;
        assert_eq!(cluster.json(&split("volume adopt --all"))?[0]["disk_id"], disk);
        assert_eq!(cluster.json(&split("volume show web"))?["disk_id"], disk);
        let saved = json!({"check-restore": {"spec": spec, "boot": listed["boot"]}});
        assert_eq!(host.ask(&saved)?["error"]["kind"], "conflict");
        assert_eq!(host.ask(&attach)?, "done");
        let mut vm = Vm::connect(spec["socket"].as_str().context("a socket")?.as_ref())?;
        assert_eq!((vm.io(None)?, vm.serial()?), (disaster, serial));
        vm.io(Some(disaster + 1))?;
        host.end(vm)?;

        backup = in_repo(&cluster, "backup create web")?;
        assert_eq!(
            in_repo(&cluster, &format!("backup restore {disk} new"))?["backup"],
            backup["backup"]
        );
        host.daemon.stop()?;
        cluster.shut_down()?;
    }
    Ok(())
}
