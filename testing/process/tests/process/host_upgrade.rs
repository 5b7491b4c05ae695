//! `ogee daemon host --upgrade` under clients of both protocols, none of which ever reconnects.

use crate::vhost_killed::{FEATURES, QUEUES, connect, freeze_daemon, under_load};
use anyhow::{Context, Result, ensure};
use ogee_test_driver::{Guest, Inflight, Ring, WRITE};
use ogee_test_support::wait::{self, WATCHDOG};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use ogee_testkit::vhost::{Readiness, VhostBackend};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rustix::process::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::TryRecvError;
use vhost::vhost_user::Frontend;

const PAGE: u32 = 4096;
const DEPTH: u32 = 16;

struct Host<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    options: &'a [&'a str],
    starts: AtomicU32,
}

impl<'a> Host<'a> {
    fn new(cluster: &'a Cluster, name: &'a str, options: &'a [&'a str]) -> Self {
        Self { cluster, name, options, starts: AtomicU32::new(0) }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.cluster.path(&format!("{}.{file}", self.name))
    }

    fn control(&self) -> String {
        format!("--control={}", self.path("control").display())
    }

    fn start(&self) -> Result<VhostBackend> {
        let log = format!("{}-{}", self.name, self.starts.fetch_add(1, Ordering::Relaxed));
        let control = self.control();
        let words = [&["daemon", "host", "--upgrade", &control], self.options].concat();
        self.cluster.start_server(&log, &self.path("control"), &words)
    }

    /// Starts a successor with these options, and returns why it has failed.
    fn refused(&self, options: &[&str]) -> Result<String> {
        let control = self.control();
        let next =
            self.cluster.spawn(&[&["daemon", "host", "--upgrade", &control], options].concat())?;
        let has_line = |said: &String| said.ends_with('\n');
        let said = wait::for_value("its first line", || Ok(Some(next.output()?).filter(has_line)))?;
        ensure!(said.starts_with("ogee:"), "it took over with {options:?}: {said}");
        ensure!(!next.wait_exit()?.0.success());
        Ok(said)
    }

    fn upgrade(&self, daemon: &mut VhostBackend) -> Result<()> {
        std::mem::replace(daemon, self.start()?).handed_over()
    }

    /// Runs a command for a socket, and returns its path.
    fn on(&self, socket: &str, line: &str) -> Result<PathBuf> {
        let path = self.path(socket);
        let more = [self.control(), format!("--socket={}", path.display())];
        let words: Vec<_> = line.split(' ').chain(more.iter().map(String::as_str)).collect();
        self.cluster.ok(&words).map(|_| path)
    }

    fn listed(&self, socket: &str) -> Result<Value> {
        let all = self.cluster.json(&["volume", "attached", "--json", &self.control()])?;
        let is_it = |it: &&Value| it["socket"].as_str() == self.path(socket).to_str();
        all.as_array().context("a list")?.iter().find(is_it).cloned().context("not listed")
    }
}

/// Uses the first `DEPTH` pages, all at once.
struct NbdClient(UnixStream);

impl NbdClient {
    fn connect(socket: &Path) -> Result<Self> {
        let (stream, _) = ogee_nbd::client::connect(socket, "", WATCHDOG)?;
        stream.set_read_timeout(Some(WATCHDOG))?;
        Ok(Self(stream))
    }

    fn contents(page: u32, version: u32) -> Vec<u8> {
        [version, version * page].map(u32::to_le_bytes).concat().repeat(PAGE as usize / 8)
    }

    fn submit(&mut self, writes: Option<u32>) -> Result<()> {
        for page in 0..DEPTH {
            let head = [0x2560_9513, writes.is_some().into(), 0, page, 0, page * PAGE, PAGE];
            self.0.write_all(head.map(u32::to_be_bytes).as_flattened())?;
            self.0.write_all(&writes.map_or(vec![], |version| Self::contents(page, version)))?;
        }
        Ok(())
    }

    fn reap(&mut self, reads: Option<u32>) -> Result<()> {
        let mut answered = [false; DEPTH as usize];
        for _ in 0..DEPTH {
            let mut reply = [0; 16];
            self.0.read_exact(&mut reply)?;
            ensure!(reply[4..8] == [0; 4], "errno {}", reply[7]);
            let page = reply[15];
            ensure!(!std::mem::replace(&mut answered[usize::from(page)], true), "answered twice");
            if let Some(version) = reads {
                let mut data = vec![0; PAGE as usize];
                self.0.read_exact(&mut data)?;
                ensure!(data == Self::contents(page.into(), version), "page {page} is wrong");
            }
        }
        Ok(())
    }

    fn read(&mut self, version: u32) -> Result<()> {
        self.submit(None)?;
        self.reap(Some(version))
    }

    fn write(&mut self, version: u32) -> Result<()> {
        self.submit(Some(version))?;
        self.reap(None)?;
        self.read(version)
    }
}

struct Vm<'a> {
    guest: &'a Guest,
    ring: Ring<'a>,
    _connection: (Frontend, Inflight),
}

impl<'a> Vm<'a> {
    fn boot(guest: &'a Guest, socket: &Path) -> Self {
        let mut front = connect(socket, guest);
        let inflight = Inflight::get(&mut front, 1);
        let ring = Ring::start(&mut front, guest, 0, FEATURES);
        Self { guest, ring, _connection: (front, inflight) }
    }

    /// The disk's first byte, or `None` after an IO error.
    fn read(&mut self) -> Option<u8> {
        let data = self.ring.data();
        let (status, _) = self.ring.call(0, 0, &[(data, 512, WRITE)], false);
        (status == 0).then(|| self.guest.get(data))
    }
}

fn cluster(name: &str, volumes: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(name, 3, 1)?;
    for volume in volumes {
        cluster.ok(&["volume", "create", volume, "--size", "16M"])?;
    }
    Ok(cluster)
}

#[test]
#[ignore = "system test"]
fn guests_and_control_requests_notice_neither_upgrades_nor_their_failures() -> Result<()> {
    let mut cluster = cluster("host-upgrade", &["vhost", "nbd", "hooked"])?;
    cluster.logs().expect("the upgrade failed");
    let metrics = cluster.reserve_addr()?;
    let state = format!("--state={}", cluster.path("state").display());
    let options = [&state, "--metrics-listen", &metrics];
    let host = Host::new(&cluster, "up-load", &options);
    let mut daemon = host.start()?;
    let mut nbd = NbdClient::connect(&host.on("n", "volume attach --nbd nbd")?)?;
    let guest = Guest::new();
    let mut front = connect(&host.on("v", "volume attach vhost")?, &guest);
    let _inflight = Inflight::get(&mut front, QUEUES);
    let mut version = 0;
    under_load(&mut front, &guest, &mut SmallRng::seed_from_u64(1), |load| {
        for _ in 0..5 {
            let mut idle = UnixStream::connect(host.path("control"))?;
            std::thread::scope(|scope| {
                let hook = scope.spawn(|| {
                    host.on("h", "volume attach hooked")?;
                    host.on("h", "volume detach --local")
                });
                let (running, ended) = std::sync::mpsc::channel::<()>();
                let writer = scope.spawn(|| {
                    let ended = ended;
                    while ended.try_recv() == Err(TryRecvError::Empty) {
                        version += 1;
                        nbd.write(version)?;
                    }
                    anyhow::Ok(())
                });
                drop(freeze_daemon(&host.path("control"))?);
                host.upgrade(&mut daemon)?;
                drop(running);
                writer.join().expect("no panic").and(hook.join().expect("no panic"))
            })?;
            idle.write_all(b"{}\n")?;
            ensure!(BufReader::new(idle).read_line(&mut String::new())? > 0);
            load.goes_on()?;
        }
        Ok(())
    })?;
    ensure!(ogee_testkit::metrics::scrape(&metrics)?.contains("vhost"));
    let control = host.control();
    ensure!(cluster.refused(&["daemon", "host", "--upgrade", &control])?.contains("--state"));
    let other = format!("{control}2");
    ensure!(cluster.ogee(&["daemon", "host", &other, &state])?.code == 4, "the lock has passed on");

    // The old daemon dies in the middle, and its successor too.
    let successor = freeze_daemon(&host.path("control"))?;
    daemon.kill();
    drop((successor, front));
    assert_eq!(nbd.0.read(&mut [0])?, 0);
    let daemon = host.start()?;
    NbdClient::connect(&host.path("n"))?.read(version)?;
    daemon.stop()?;
    ensure!(!host.path("control.upgrade").exists());
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn shared_incoming_fenced_and_rolled_back_disks_stay_what_they_are() -> Result<()> {
    let cluster = cluster("host-upgrade-kinds", &["image", "moves", "v", "n"])?;
    for line in
        ["the volume was taken", "the attach was ended", "volume is not served", "turned away"]
    {
        cluster.logs().expect(line);
    }
    let host = Host::new(&cluster, "up-kinds", &[]);
    let other = Host::new(&cluster, "up-other", &[]);
    let mut daemon = host.start()?;
    let _other = other.start()?;
    let guests = [(); 4].map(|()| Guest::new());

    let mut writer = NbdClient::connect(&other.on("w", "volume attach --nbd image")?)?;
    writer.write(1)?;
    cluster.ok(&["snapshot", "create", "image@one"])?;
    writer.write(2)?;
    other.on("w", "volume detach --local --force")?;
    let shared = host.on("s", "volume attach image@one --read-only")?;
    let mut readers = [Vm::boot(&guests[0], &shared), Vm::boot(&guests[1], &shared)];
    let mut outdated_vm = Vm::boot(&guests[2], &host.on("o", "volume attach image --read-only")?);
    let mut outdated = NbdClient::connect(&host.on("r", "volume attach --nbd image --read-only")?)?;
    cluster.ok(&["snapshot", "rollback", "image@one"])?;
    let mut renewed = NbdClient::connect(&host.path("r"))?;

    let mut source = NbdClient::connect(&other.on("m", "volume attach --nbd moves")?)?;
    let mut incoming = NbdClient::connect(&host.on("m", "volume attach --nbd moves --incoming")?)?;

    let mut fenced_vm = Vm::boot(&guests[3], &host.on("v", "volume attach v")?);
    assert_eq!(UnixStream::connect(host.path("v"))?.read(&mut [0])?, 0);
    ensure!(host.listed("v")?["reason"].to_string().contains("second hypervisor"));
    let mut fenced = NbdClient::connect(&host.on("n", "volume attach --nbd n")?)?;
    other.on("v", "volume attach --nbd v --steal")?;
    let mut intruder = NbdClient::connect(&other.on("n", "volume attach --nbd n --steal")?)?;

    for version in 1..=2 {
        host.upgrade(&mut daemon)?;
        assert_eq!(readers.each_mut().map(Vm::read), [Some(1); 2]);
        assert_eq!([outdated_vm.read(), fenced_vm.read()], [None; 2]);
        assert_eq!(host.listed("v")?["state"], "fenced");
        renewed.read(1)?;
        intruder.write(version)?;
        source.write(version)?;
        incoming.read(version)?;
    }
    incoming.write(3)?;
    for failed in [fenced.write(9), source.write(9), outdated.read(2)] {
        assert_eq!(failed.expect_err("it has lost its disk").to_string(), "errno 108");
    }
    drop(outdated_vm);
    wait::for_value(
        "the new data",
        || Ok((host.listed("o")?["state"] == "serving").then_some(())),
    )?;
    daemon.kill();
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_successor_that_could_not_serve_does_not_take_over() -> Result<()> {
    let mut cluster = cluster("host-upgrade-unfit", &["disk"])?;
    for line in ["the upgrade failed", "volume is not served"] {
        cluster.logs().expect(line);
    }
    std::fs::create_dir(cluster.path("repo"))?;
    let url = format!("file://{}", cluster.path("repo").display());
    std::fs::write(cluster.path("r.toml"), format!("[[repository]]\nname = 'r'\nurl = {url:?}"))?;
    let repos = format!("--repo-config={}", cluster.path("r.toml").display());
    let metrics = cluster.reserve_addr()?;
    let options = [&repos, "--metrics-listen", &metrics];
    let host = Host::new(&cluster, "up-unfit", &options);
    let mut daemon = host.start()?;
    NbdClient::connect(&host.on("d", "volume attach --nbd disk")?)?.write(1)?;
    host.on("d", "volume detach --local --force")?;
    for line in
        ["backup init", "backup create disk", "backup restore disk lazy --lazy --no-hydrate"]
    {
        cluster.ok(&line.split(' ').chain(["--repo=r", &repos]).collect::<Vec<_>>())?;
    }
    let mut lazy = NbdClient::connect(&host.on("l", "volume attach --nbd lazy")?)?;
    ensure!(host.refused(&[])?.contains("--repo-config"));
    ensure!(host.refused(&[&repos, "--metrics-listen=192.0.2.1:0"])?.contains("metrics"));

    // A guest would lose a snapshot that is in the trash.
    cluster.ok(&["snapshot", "create", "disk@read"])?;
    let mut reader =
        NbdClient::connect(&host.on("r", "volume attach --nbd disk@read --read-only")?)?;
    cluster.ok(&["snapshot", "rm", "disk@read"])?;
    ensure!(host.refused(&options)?.contains("disk@read"));
    reader.read(1)?;
    cluster.ok(&["trash", "restore", "disk@read"])?;

    // An unused disk that no daemon could open does not stand in the way.
    cluster.ok(&["volume", "create", "gone", "--size", "16M"])?;
    host.on("g", "volume attach --nbd gone --read-only")?;
    cluster.ok(&["volume", "rm", "gone"])?;
    host.upgrade(&mut daemon)?;
    lazy.read(1)?;
    reader.read(1)?;
    daemon.kill();

    let outsider = Host::new(&cluster, "up-outsider", &[]);
    let listener = UnixListener::bind(outsider.path("control.upgrade"))?;
    for (says, reason) in [(&b"\0\0\0\0\0\0\0\x019"[..], "version 9"), (b"", "see its log")] {
        let listener = listener.try_clone()?;
        let old = std::thread::spawn(move || listener.accept()?.0.write_all(says));
        ensure!(outsider.refused(&[])?.contains(reason));
        old.join().expect("no panic")?;
    }
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn read_only_disks_that_their_guests_have_lost_do_not_prevent_an_upgrade() -> Result<()> {
    let names = ["purged", "unassigned", "kept"];
    let cluster = cluster("host-upgrade-lost", &names)?;
    let tls = format!("--tls-dir={}", cluster.join("host hv1")?.display());
    let options = [tls.as_str()];
    let host = Host::new(&cluster, "up-lost", &options);
    let mut daemon = host.start()?;
    let mut readers = vec![];
    for name in names {
        cluster.ok(&["volume", "assign", name, "hv1"])?;
        NbdClient::connect(&host.on(name, &format!("volume attach --nbd {name}"))?)?.write(1)?;
        host.on(name, "volume detach --local --force")?;
        readers.push(NbdClient::connect(
            &host.on(name, &format!("volume attach --nbd {name} --read-only"))?,
        )?);
    }
    cluster.logs().begin_faults()?;
    cluster.ok(&["volume", "rm", "purged", "--now"])?;
    cluster.ok(&["volume", "unassign", "unassigned", "hv1"])?;
    crate::flatten::no_tasks(&cluster)?;
    host.upgrade(&mut daemon)?;
    readers[2].read(1)?;
    for lost in &mut readers[..2] {
        ensure!(lost.read(1).is_err_and(|error| error.to_string().contains("errno")));
    }
    daemon.kill();
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn systemd_learns_of_each_successor_even_if_that_cannot_print() -> Result<()> {
    let cluster = cluster("host-upgrade-unit", &["n"])?;
    let host = Host::new(&cluster, "up-unit", &[]);
    let systemd = UnixDatagram::bind(host.path("notify"))?;
    systemd.set_read_timeout(Some(WATCHDOG))?;
    let heard = || {
        let mut message = [0; 64];
        let len = systemd.recv(&mut message)?;
        anyhow::Ok(String::from_utf8_lossy(&message[..len]).into_owned())
    };
    let start = |name, output| {
        let script = format!("exec $0 daemon host --upgrade {} >{output}", host.control());
        VhostBackend::start(name, Path::new("sh"), &host.path("control"), Readiness::Socket, |sh| {
            sh.args(["-c", &script]).arg(cluster.program());
            sh.envs(cluster.environment()).env("NOTIFY_SOCKET", host.path("notify"));
            sh.env("OGEE_TEST_HAND_OVER_SECONDS", WATCHDOG.as_secs().to_string());
        })
    };
    let old = start("up-unit-old", "/dev/null")?;
    assert_eq!(heard()?, "READY=1");
    let mut client = NbdClient::connect(&host.on("n", "volume attach --nbd n")?)?;
    let new = start("up-unit-new", "/dev/full")?;
    assert_eq!(heard()?, format!("MAINPID={}", new.pid()));
    old.handed_over()?;
    client.write(1)?;
    ensure!(host.refused(&[])?.contains("systemctl reload ogee-host"));
    client.write(2)?;
    new.stop()?;
    cluster.shut_down()
}

#[test]
#[ignore = "system test"]
fn stuck_requests_outlast_two_successors_at_once_and_a_stop_takes_none_along() -> Result<()> {
    let cluster = cluster("host-upgrade-stuck", &["n", "v"])?;
    let host = Host::new(&cluster, "up-stuck", &[]);
    let old = host.start()?;
    let mut nbd = NbdClient::connect(&host.on("n", "volume attach --nbd n")?)?;
    nbd.write(1)?;
    let guest = Guest::new();
    let mut vm = Vm::boot(&guest, &host.on("v", "volume attach v")?);
    cluster.logs().begin_faults()?;
    let majority = ["cs-1", "cs-2"];
    majority.iter().try_for_each(|daemon| cluster.pause(daemon))?;
    nbd.submit(Some(2))?;
    let data = vm.ring.data();
    guest.put_bytes(data, &[7; 512]);
    let (status, _) = vm.ring.submit(1, 0, &[(data, 512, 0)], false);
    vm.ring.kick_if_wanted();

    let words = ["daemon", "host", "--upgrade", &host.control()];
    let time_limit = WATCHDOG.as_secs().to_string();
    let spawn = || cluster.spawn_with(&words, &[("OGEE_TEST_HAND_OVER_SECONDS", &time_limit)]);
    let mut first = spawn()?;
    let mut last = spawn()?;
    old.handed_over()?;
    let has_left = |daemon: &Process| daemon.output().is_ok_and(|it| it.contains("handed over"));
    wait::until("the second hand-over", || has_left(&first) || has_left(&last));
    if has_left(&last) {
        std::mem::swap(&mut first, &mut last);
    }
    ensure!(first.wait_exit()?.0.success());
    majority.iter().try_for_each(|daemon| cluster.resume(daemon))?;
    nbd.reap(None)?;
    nbd.read(2)?;
    vm.ring.wait_used();
    assert_eq!((guest.get::<u8>(status), vm.ring.used_idx()), (0, 1));
    guest.put_bytes(data, &[0; 512]);
    assert_eq!(vm.read(), Some(7));

    let mut successor = freeze_daemon(&host.path("control"))?;
    last.signal(Signal::TERM)?;
    ensure!(last.wait_exit()?.0.success());
    ensure!(successor.write_all(b"A").is_err() && !host.path("v").exists());
    cluster.shut_down()
}
