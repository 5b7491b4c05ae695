//! `ogee daemon host`: one daemon with many volumes and a control socket. Front ends verify
//! every byte while volumes come and go, the daemon is killed, and others send it invalid input.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "test code")]

use anyhow::{Context, Result, ensure};
use ogee_common::limits::VHOST_IO_THREADS_MAX;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::metrics;
use ogee_testkit::vhost::VhostBackend;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::SealFlags;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::Duration;
use vhost::vhost_user::Frontend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;
use virtio_queue::desc::RawDescriptor;
use virtio_queue::desc::split::Descriptor;

use ogee_test_driver::{
    self as driver, EVENT_IDX, Guest, Inflight, NEXT, Ring, VERSION_1, WRITE, config,
};

const FEATURES: u64 = VERSION_1 | EVENT_IDX;
const IN: u32 = 0;
const OUT: u32 = 1;
const PAGE: u64 = 4096;
const PAGE_LEN: usize = 4096;
/// Requests in flight of a front end: as many as the driver has slots. Each has a page of the
/// volume of its own.
const DEPTH: usize = 16;
const VOLUMES: usize = 8;
const SIZE_SECTORS: u64 = (64 << 20) / 512;
/// Answers after which a front end counts as making progress.
const GOES_ON: u64 = 40;

/// A daemon with a state file.
pub(crate) struct HostDaemon<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    control: PathBuf,
    pub(crate) state: PathBuf,
    starts: u32,
    /// What each name has meant at its last attach.
    disks: Mutex<HashMap<String, String>>,
}

impl<'a> HostDaemon<'a> {
    pub(crate) fn new(cluster: &'a Cluster, name: &'static str) -> Self {
        let control = cluster.folder().join("many.control");
        let state = cluster.folder().join("many.state");
        Self { cluster, name, control, state, starts: 0, disks: Mutex::default() }
    }

    pub(crate) fn start(&mut self) -> Result<VhostBackend> {
        self.starts += 1;
        let name = format!("{}-{}", self.name, self.starts);
        let state = self.state.to_str().context("UTF-8")?;
        let serve = [
            "daemon",
            "host",
            "--metrics-listen",
            "127.0.0.1:0",
            "--socket-mode",
            "600",
            "--state",
            state,
        ];
        self.cluster.start_server(&name, &self.control, &self.arguments(&serve))
    }

    pub(crate) fn socket(&self, volume: &str) -> PathBuf {
        self.control.with_file_name(format!("{}.sock", self.disks.lock().unwrap()[volume]))
    }

    /// A command line with the option that directs it to this daemon.
    pub(crate) fn arguments<'b>(&'b self, arguments: &[&'b str]) -> Vec<&'b str> {
        let control = self.control.to_str().expect("a plain path");
        [arguments, &["--control", control]].concat()
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> Result<Value> {
        let answer = self.cluster.json(&[&self.arguments(arguments)[..], &["--json"]].concat())?;
        if let (Some(volume), Some(disk)) = (answer["volume"].as_str(), answer["disk"].as_str()) {
            self.disks.lock().unwrap().insert(volume.to_owned(), disk.to_owned());
        }
        Ok(answer)
    }

    /// Exit code and explanation of a command that must fail.
    fn refused(&self, arguments: &[&str]) -> Result<(i32, String)> {
        let arguments = self.arguments(arguments);
        let said = self.cluster.refused(&arguments)?;
        Ok((self.cluster.ogee(&arguments)?.code, said))
    }

    /// The entry of a volume in the listing.
    fn listed(&self, volume: &str) -> Result<Value> {
        let list = self.json(&["volume", "attached"])?;
        let found =
            list.as_array().context("a list")?.iter().find(|entry| entry["volume"] == volume);
        Ok(found.cloned().unwrap_or(Value::Null))
    }

    fn wait_listed(&self, volume: &str, field: &str, value: &Value) -> Result<()> {
        wait::for_value(&format!("{volume}: {field} {value}"), || {
            Ok((self.listed(volume)?[field] == *value).then_some(()))
        })
    }

    /// One line on the control socket, as somebody without our command would send it.
    fn say(&self, line: &[u8]) -> Result<Value> {
        let mut stream = UnixStream::connect(&self.control)?;
        stream.set_read_timeout(Some(wait::WATCHDOG))?;
        // Of a line that is too long the rest may be refused.
        let _ = stream.write_all(line);
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        serde_json::from_str(&answer).with_context(|| format!("answered {answer:?}"))
    }
}

/// What main tells a front end.
const GO: u8 = 0;
const RECONNECT: u8 = 1;
const FINISH: u8 = 2;

/// Between main and a front end's thread.
#[derive(Default)]
struct Mailbox {
    order: AtomicU8,
    answered: AtomicU64,
}

#[derive(Debug, Clone, Copy)]
struct Open {
    writes: Option<u64>,
    status: u64,
}

/// The front end of one volume, and what the volume must hold.
struct Disk<'a> {
    guest: &'a Guest,
    ring: Ring<'a>,
    number: u64,
    open: [Option<Open>; DEPTH],
    versions: [u64; DEPTH],
    next_version: u64,
    rng: SmallRng,
}

impl<'a> Disk<'a> {
    fn new(guest: &'a Guest, ring: Ring<'a>, number: u64) -> Self {
        let rng = SmallRng::seed_from_u64(number);
        Self {
            guest,
            ring,
            number,
            open: [None; DEPTH],
            versions: [0; DEPTH],
            next_version: 1,
            rng,
        }
    }

    /// Data that identifies the volume, the page and the write.
    fn contents(&self, slot: usize, version: u64) -> Vec<u8> {
        let stamp = [version, slot as u64, self.number, !version].map(u64::to_le_bytes).concat();
        if version == 0 { vec![0; PAGE_LEN] } else { stamp.repeat(PAGE_LEN / 32) }
    }

    fn submit(&mut self, slot: usize, write: bool) {
        let at = self.ring.data() + slot as u64 * PAGE;
        let version = write.then_some(self.next_version);
        self.next_version += u64::from(write);
        let filled =
            version.map_or_else(|| vec![0xdd; PAGE_LEN], |version| self.contents(slot, version));
        self.guest.put_bytes(at, &filled);
        self.ring.choose_slot(u16::try_from(slot).unwrap());
        let (kind, flags) = if write { (OUT, 0) } else { (IN, WRITE) };
        let (status, _) =
            self.ring.submit(kind, slot as u64 * PAGE / 512, &[(at, 4096, flags)], slot % 2 == 1);
        self.open[slot] = Some(Open { writes: version, status });
    }

    fn fill(&mut self) {
        for slot in 0..DEPTH {
            if self.open[slot].is_none() {
                let write = self.rng.random_bool(0.7);
                self.submit(slot, write);
            }
        }
        self.ring.kick_if_wanted();
    }

    /// Takes what was answered: each a request in flight, without an error, a read with what was
    /// written last.
    fn reap(&mut self) -> Result<u64> {
        let mut count = 0;
        while let Some((head, _)) = self.ring.poll_used() {
            let slot = usize::try_from(head / 8)?;
            let open = self
                .open
                .get_mut(slot)
                .and_then(Option::take)
                .with_context(|| format!("head {head} answered twice"))?;
            ensure!(
                self.guest.get::<u8>(open.status) == 0,
                "volume {}: status of {open:?}",
                self.number
            );
            match open.writes {
                Some(version) => self.versions[slot] = version,
                None => {
                    let got = self.guest.bytes(self.ring.data() + slot as u64 * PAGE, PAGE_LEN);
                    ensure!(
                        got == self.contents(slot, self.versions[slot]),
                        "volume {} page {slot}: wrong data",
                        self.number
                    );
                }
            }
            count += 1;
        }
        Ok(count)
    }

    fn drain(&mut self) -> Result<()> {
        wait::for_value(&format!("answers of volume {}", self.number), || {
            self.reap()?;
            Ok(self.open.iter().all(Option::is_none).then_some(()))
        })
    }

    /// Waits for what is in flight, then reads every page.
    fn finish(&mut self) -> Result<()> {
        self.drain()?;
        (0..DEPTH).for_each(|slot| self.submit(slot, false));
        self.ring.kick_if_wanted();
        self.drain()
    }
}

fn connect(socket: &Path, guest: &Guest) -> Frontend {
    driver::connect_with(socket, guest, FEATURES, VhostUserProtocolFeatures::INFLIGHT_SHMFD)
}

/// A front end that works on a volume until it is told to finish.
fn work(number: usize, socket: &Path, mailbox: &Mailbox) -> Result<()> {
    let guest = Guest::new();
    let mut front = connect(socket, &guest);
    let inflight = Inflight::get(&mut front, 1);
    let ring = Ring::start(&mut front, &guest, 0, FEATURES);
    let mut disk = Disk::new(&guest, ring, number as u64);
    loop {
        match mailbox.order.load(Ordering::SeqCst) {
            GO => {
                disk.fill();
                let answered = disk.reap()?;
                mailbox.answered.fetch_add(answered, Ordering::SeqCst);
                if answered == 0 {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            RECONNECT => {
                disk.reap()?;
                drop(front);
                front = connect(socket, &guest);
                inflight.set(&mut front)?;
                let base = disk.ring.used_idx();
                disk.ring.restart(&mut front, base);
                // Whatever was in flight is answered now, without anything new.
                disk.drain()?;
                // Unless it was told to finish meanwhile.
                let _ = mailbox.order.compare_exchange(
                    RECONNECT,
                    GO,
                    Ordering::SeqCst,
                    Ordering::SeqCst,
                );
            }
            _ => break,
        }
    }
    disk.finish()
}

/// Waits until every front end has made progress.
fn all_go_on(mailboxes: &[Mailbox]) -> Result<()> {
    let before: Vec<u64> =
        mailboxes.iter().map(|mailbox| mailbox.answered.load(Ordering::SeqCst)).collect();
    for (number, (mailbox, before)) in mailboxes.iter().zip(before).enumerate() {
        let goes_on =
            || Ok((mailbox.answered.load(Ordering::SeqCst) >= before + GOES_ON).then_some(()));
        wait::for_value(&format!("volume {number} to continue"), goes_on)?;
    }
    Ok(())
}

fn finish(
    mailbox: &Mailbox,
    thread: ScopedJoinHandle<'_, Result<()>>,
    number: usize,
) -> Result<()> {
    mailbox.order.store(FINISH, Ordering::SeqCst);
    thread
        .join()
        .map_err(|_| anyhow::anyhow!("front end {number} panicked"))?
        .with_context(|| format!("front end {number}"))
}

fn metrics(daemon: &VhostBackend) -> Result<String> {
    let addr = wait::for_value("the address of the metrics", || {
        let output = daemon.output().text();
        let rest = output.split_once("metrics: http://").map_or("", |(_, rest)| rest);
        Ok(rest.split_once('/').map(|(addr, _)| addr.to_owned()))
    })?;
    metrics::scrape(&addr)
}

/// A front end whose ring makes no sense.
fn break_ring(socket: &Path) -> Result<()> {
    let guest = Guest::new();
    let mut front = driver::connect(socket, &guest, VERSION_1);
    let ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    for head in 0..16_u16 {
        // A chain that leads back to itself, far outside of the memory.
        let looped = Descriptor::new(u64::MAX - 4, u32::MAX, NEXT | WRITE, head);
        guest.put(u64::from(head) * 16, RawDescriptor::from(looped));
        ring.publish(head);
    }
    ring.set_avail_idx(30_000);
    ring.kick();
    ensure!(
        config(&mut front, 0, 8)? == SIZE_SECTORS.to_le_bytes(),
        "its connection is still answered"
    );
    Ok(())
}

/// Invalid requests get an error, and later requests still work.
fn hostile_lines(host: &HostDaemon<'_>) -> Result<()> {
    let relative = r#"{"version":1,"request":{"attach":{"spec":{"disk":"00000000000000ab-1","volume":"v0","socket":"s"}}}}"#;
    let lines: [Vec<u8>; 9] = [
        b"\n".to_vec(),
        b"attach v0\n".to_vec(),
        b"\0\xff\xfe\n".to_vec(),
        b"{\"version\":2,\"request\":\"list\"}\n".to_vec(),
        b"{\"version\":1,\"request\":\"reboot\"}\n".to_vec(),
        b"{\"version\":1,\"request\":{\"attach\":{\"spec\":{\"disk\":\"00000000000000ab-1\",\"volume\":\"../x\",\"socket\":\"/s\"}}}}\n".to_vec(),
        format!("{relative}\n").into_bytes(),
        ["[".repeat(60_000), "\n".to_owned()].concat().into_bytes(),
        vec![b'x'; 1 << 20],
    ];
    for line in lines {
        let shown = String::from_utf8_lossy(&line[..line.len().min(60)]).into_owned();
        let answer = host.say(&line).with_context(|| shown.clone())?;
        ensure!(answer["reply"]["error"]["kind"] == "usage", "{shown}: {answer}");
    }
    // A mistake does not end the connection.
    let mut stream = UnixStream::connect(&host.control)?;
    stream.set_read_timeout(Some(wait::WATCHDOG))?;
    stream.write_all(b"nonsense\n{\"version\":1,\"request\":\"list\"}\n{\"half")?;
    let mut answers = BufReader::new(stream.try_clone()?).lines();
    ensure!(answers.next().context("an error")??.contains("\"error\""), "the first line");
    ensure!(answers.next().context("a list")??.contains("\"list\""), "the second line");
    drop((answers, stream));
    Ok(())
}

/// Far more clients than the daemon serves at once all get their answer, as at the boot of a host.
fn clients_wait_for_their_turn(host: &HostDaemon<'_>) -> Result<()> {
    let connect = |_| UnixStream::connect(&host.control);
    let streams = (0..120).map(connect).collect::<std::io::Result<Vec<_>>>()?;
    for (number, mut stream) in streams.into_iter().enumerate() {
        stream.set_read_timeout(Some(wait::WATCHDOG))?;
        let mut answer = String::new();
        stream.write_all(b"{\"version\":1,\"request\":\"list\"}\n")?;
        BufReader::new(stream).read_line(&mut answer)?;
        ensure!(answer.contains("\"list\""), "client {number}: {answer}");
    }
    Ok(())
}

#[test]
#[ignore = "system test"]
fn many_volumes_in_one_daemon() -> Result<()> {
    let cluster = Cluster::start("vhost-many", 3, 1)?;
    let names: Vec<String> = (0..VOLUMES).map(|number| format!("v{number}")).collect();
    let mut host = HostDaemon::new(&cluster, "vhost-many-daemon");
    ensure!(host.refused(&["volume", "attached"])?.0 == 3, "nobody is there");
    let daemon = host.start()?;
    ensure!(
        std::fs::metadata(&host.control)?.permissions().mode() & 0o777 == 0o600,
        "the control socket is its owner's"
    );
    for name in &names {
        cluster.ok(&["volume", "create", name, "--size", "64M"])?;
        let attached = host.json(&["volume", "attach", name, "--queues", "1"])?;
        ensure!(attached["socket"] == json!(host.socket(name)), "{attached}");
        ensure!(
            std::fs::metadata(host.socket(name))?.permissions().mode() & 0o777 == 0o600,
            "the daemon's default"
        );
    }
    for (arguments, code) in [
        (&["volume", "attach", "nobody"][..], 3),
        (&["volume", "attach", "v0", "--socket", "/tmp/other"], 4),
        (&["volume", "detach", "--local", "nobody"], 3),
    ] {
        let (found, said) = host.refused(arguments)?;
        ensure!(found == code, "{arguments:?}: {found}: {said}");
    }
    let list = host.json(&["volume", "attached"])?;
    ensure!(list.as_array().is_some_and(|list| list.len() == VOLUMES), "{list}");
    ensure!(
        list.as_array().is_some_and(|list| list
            .iter()
            .all(|it| it["state"] == "serving" && it["connected"] == false)),
        "{list}"
    );
    let mailboxes: Vec<Mailbox> = names.iter().map(|_| Mailbox::default()).collect();
    let daemon = std::thread::scope(|scope| -> Result<VhostBackend> {
        let mut threads = vec![];
        for (number, (name, mailbox)) in names.iter().zip(&mailboxes).enumerate() {
            let socket = host.socket(name);
            threads.push(scope.spawn(move || work(number, &socket, mailbox)));
        }
        let under_load = daemon_under_load(&mut host, daemon, &mailboxes, &mut threads);
        // Stop all front ends before joining them, also after a failure.
        mailboxes.iter().for_each(|mailbox| mailbox.order.store(FINISH, Ordering::SeqCst));
        for (number, thread) in threads.into_iter().enumerate() {
            let ended = thread.join().map_err(|_| anyhow::anyhow!("front end {number} panicked"));
            if under_load.is_ok() {
                ended?.with_context(|| format!("front end {number}"))?;
            }
        }
        under_load
    })?;
    daemon.stop()?;
    ensure!(
        names.iter().all(|name| !host.socket(name).exists()) && !host.control.exists(),
        "no socket is left"
    );
    for name in &names {
        ensure!(
            cluster.json(&["volume", "show", name, "--json"])?["attached"] == false,
            "{name} was given back"
        );
    }
    // The state file outlives the end too; a damaged one is not started on.
    let daemon = host.start()?;
    host.wait_listed("v0", "state", &json!("serving"))?;
    ensure!(host.listed("v7")? == Value::Null, "all but the one that was detached");
    daemon.stop()?;
    let state = std::fs::read(&host.state)?;
    std::fs::write(&host.state, &state[..state.len() / 2])?;
    let state_path = host.state.to_str().context("a plain path")?.to_owned();
    let (code, said) = host.refused(&["daemon", "host", "--state", &state_path])?;
    ensure!(code == 1 && said.contains(&state_path), "{code}: {said}");
    cluster.shut_down()
}

/// Everything that happens while front ends work.
fn daemon_under_load(
    host: &mut HostDaemon<'_>,
    daemon: VhostBackend,
    mailboxes: &[Mailbox],
    threads: &mut Vec<ScopedJoinHandle<'_, Result<()>>>,
) -> Result<VhostBackend> {
    all_go_on(mailboxes)?;
    let page = metrics(&daemon)?;
    for number in 0..VOLUMES {
        let writes = metrics::value(
            &page,
            &format!("ogee_volume_ios_total{{volume=\"v{number}\",domain=\"\",kind=\"write\"}}"),
        );
        ensure!(writes.is_some_and(|writes| writes > 0), "v{number}: {page}");
        host.wait_listed(&format!("v{number}"), "connected", &json!(true))?;
    }
    ensure!(
        metrics::value(&page, "ogee_vhost_volumes{state=\"serving\"}") == Some(VOLUMES as u64),
        "{page}"
    );
    ensure!(
        metrics::value(&page, "ogee_vhost_connections_total{volume=\"v0\",domain=\"\"}") == Some(1),
        "{page}"
    );
    ensure!(
        metrics::value(&page, "ogee_vhost_front_ends{volume=\"v0\",domain=\"\"}") == Some(1),
        "{page}"
    );
    let stats = host.json(&["volume", "attached", "--stats"])?;
    let writes = &stats[0]["kinds"][1];
    let timed: u64 = writes["latency_us_log2"]
        .as_array()
        .context("latencies")?
        .iter()
        .filter_map(Value::as_u64)
        .sum();
    ensure!(writes["kind"] == "write" && timed > 0 && writes["errors"] == 0, "{stats}");

    // One volume is detached while the others are busy.
    let (code, said) = host.refused(&["volume", "detach", "--local", "v7"])?;
    ensure!(code == 4 && said.contains("--force"), "{code}: {said}");
    let others = &mailboxes[..VOLUMES - 1];
    finish(&mailboxes[7], threads.pop().context("thread 7")?, 7)?;
    host.wait_listed("v7", "connected", &json!(false))?;
    host.json(&["volume", "detach", "--local", "v7"])?;
    ensure!(!host.socket("v7").exists() && host.listed("v7")? == Value::Null, "it is gone");
    ensure!(
        host.cluster.json(&["volume", "show", "v7", "--json"])?["attached"] == false,
        "and given back"
    );
    all_go_on(others)?;

    // One has a guest that breaks its ring; and the control socket is abused.
    let others = &mailboxes[..VOLUMES - 2];
    finish(&mailboxes[6], threads.pop().context("thread 6")?, 6)?;
    host.cluster.logs().expect("broken virtqueue");
    break_ring(&host.socket("v6"))?;
    hostile_lines(host)?;
    clients_wait_for_their_turn(host)?;
    all_go_on(others)?;
    let guest = Guest::new();
    let mut front = driver::connect(&host.socket("v6"), &guest, VERSION_1);
    let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    let data = ring.data();
    ensure!(
        ring.call(IN, 0, &[(data, 4096, WRITE)], false).0 == 0,
        "the next front end of that volume is served"
    );
    host.wait_listed("v6", "connected", &json!(true))?;
    host.json(&["volume", "detach", "--local", "v6", "--force"])?;
    drop(front);
    host.json(&["volume", "attach", "v6", "--queues", "1"])?;
    all_go_on(others)?;

    // The daemon dies with requests in flight, and the next one finds everything.
    let chunkservers = ["cs-1", "cs-2", "cs-3"];
    chunkservers.iter().try_for_each(|name| host.cluster.pause(name))?;
    wait::for_value("a full queue", || {
        let stats = host.json(&["volume", "attached", "--stats"])?;
        let mut volumes = stats.as_array().context("stats")?.iter();
        Ok(volumes.any(|volume| volume["in_flight"] == DEPTH).then_some(()))
    })?;
    daemon.kill();
    chunkservers.iter().try_for_each(|name| host.cluster.resume(name))?;
    let daemon = host.start()?;
    for number in 0..VOLUMES - 1 {
        host.wait_listed(&format!("v{number}"), "state", &json!("serving"))?;
    }
    others.iter().for_each(|mailbox| mailbox.order.store(RECONNECT, Ordering::SeqCst));
    all_go_on(others)?;
    let stats = host.json(&["volume", "attached", "--stats"])?;
    let again: u64 =
        stats.as_array().context("stats")?.iter().filter_map(|it| it["resubmitted"].as_u64()).sum();
    ensure!(again > 0, "nothing was in flight at the kill: nothing was tested");
    let page = metrics(&daemon)?;
    let shown = (0..VOLUMES).filter_map(|number| {
        metrics::value(
            &page,
            &format!("ogee_vhost_resubmitted_requests_total{{volume=\"v{number}\",domain=\"\"}}"),
        )
    });
    ensure!(shown.sum::<u64>() == again, "{page}");
    Ok(daemon)
}

/// The status of a read by a front end of its own.
fn read_status(socket: &Path) -> u8 {
    let guest = Guest::new();
    let mut front = driver::connect(socket, &guest, VERSION_1);
    config(&mut front, 0, 8).unwrap();
    let mut ring = Ring::start(&mut front, &guest, 0, VERSION_1);
    let data = ring.data();
    ring.call(IN, 0, &[(data, 4096, WRITE)], false).0
}

/// A daemon with one volume, which it takes from whoever has it.
fn intruder(cluster: &Cluster, name: &str, volume: &str) -> Result<VhostBackend> {
    let socket = cluster.folder().join("intruder.sock");
    cluster.start_server(
        name,
        &socket,
        &["daemon", "vhost-blk", volume, "--steal", "--socket", &socket.to_string_lossy()],
    )
}

/// A volume that another client takes, and a socket that somebody removes: the others do not
/// notice, and what can come back does.
#[test]
#[ignore = "system test"]
fn a_fault_of_one_volume_does_not_affect_the_others() -> Result<()> {
    let cluster = Cluster::start("vhost-many-apart", 3, 1)?;
    cluster.logs().expect("volume is not served");
    cluster.logs().expect("taken by another attach");
    let mut host = HostDaemon::new(&cluster, "vhost-many-apart-daemon");
    for name in ["stolen", "unlinked", "well"] {
        cluster.ok(&["volume", "create", name, "--size", "64M"])?;
    }
    let daemon = host.start()?;
    for name in ["stolen", "unlinked", "well"] {
        host.json(&["volume", "attach", name, "--queues", "1"])?;
    }
    let reads = |host: &HostDaemon<'_>, name: &str| read_status(&host.socket(name));
    ensure!(reads(&host, "stolen") == 0 && reads(&host, "well") == 0, "all is well");
    let first = intruder(&cluster, "vhost-many-intruder", "stolen")?;
    host.wait_listed("stolen", "state", &json!("fenced"))?;
    ensure!(
        reads(&host, "stolen") == 1 && reads(&host, "well") == 0,
        "only the one that was taken fails"
    );
    std::fs::remove_file(host.socket("unlinked"))?;
    ensure!(reads(&host, "well") == 0, "a removed socket is that volume's affair");
    host.json(&["volume", "detach", "--local", "unlinked"])?;
    host.json(&["volume", "attach", "unlinked", "--queues", "1"])?;
    ensure!(reads(&host, "unlinked") == 0, "attached again it has a socket");

    daemon.kill();
    let daemon = host.start()?;
    host.wait_listed("well", "state", &json!("serving"))?;
    waits_because(&host, "stolen", "another client")?;
    ensure!(reads(&host, "well") == 0, "the others are served meanwhile");

    // Nobody has it any more; but its guest here must not continue with what another one wrote.
    first.stop()?;
    daemon.kill();
    let daemon = host.start()?;
    waits_because(&host, "stolen", "another client")?;
    ensure!(
        cluster.json(&["volume", "show", "stolen", "--json"])?["attached"] == false,
        "it was not touched"
    );
    host.json(&["volume", "detach", "--local", "stolen"])?;
    host.json(&["volume", "attach", "stolen", "--queues", "1"])?;
    ensure!(reads(&host, "stolen") == 0, "it was asked for");

    // Nobody loses a volume to a socket that cannot be made.
    let second = intruder(&cluster, "vhost-many-intruder-2", "stolen")?;
    host.wait_listed("stolen", "connected", &json!(false))?;
    host.json(&["volume", "detach", "--local", "stolen"])?;
    let nowhere = cluster.folder().join("nowhere/s");
    let (code, said) = host.refused(&[
        "volume",
        "attach",
        "stolen",
        "--steal",
        "--socket",
        nowhere.to_str().context("a plain path")?,
    ])?;
    ensure!(code == 3 && said.contains("directory"), "{code}: {said}");
    ensure!(read_status(&cluster.folder().join("intruder.sock")) == 0, "it has it still");
    second.stop()?;
    daemon.stop()?;
    cluster.shut_down()
}

fn waits_because(host: &HostDaemon<'_>, volume: &str, why: &str) -> Result<()> {
    let mut entry = Value::Null;
    wait::for_value(&format!("{volume} to wait because of {why:?}"), || {
        entry = host.listed(volume)?;
        let says_why = entry["reason"].as_str().is_some_and(|reason| reason.contains(why));
        Ok((entry["state"] == "waiting" && says_why).then_some(()))
    })
    .context(entry)
}

/// A volume is renamed under its guest, and another one gets its name: the guest keeps its disk
/// whatever happens to the daemon, and whatever is typed then.
#[test]
#[ignore = "system test"]
fn a_guest_keeps_its_volume_when_another_gets_its_name() -> Result<()> {
    let cluster = Cluster::start("vhost-many-names", 3, 1)?;
    cluster.logs().expect("volume is not served");
    let mut host = HostDaemon::new(&cluster, "vhost-many-names-daemon");
    cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    let daemon = host.start()?;
    host.json(&["volume", "attach", "vm1", "--queues", "1"])?;
    let socket = host.socket("vm1");
    let mailbox = Mailbox::default();
    let mailboxes = std::slice::from_ref(&mailbox);
    let daemon = std::thread::scope(|scope| {
        let guest = scope.spawn(|| work(0, &socket, &mailbox));
        let under_guest = under_a_renamed_guest(&mut host, daemon, mailboxes);
        mailbox.order.store(FINISH, Ordering::SeqCst);
        let finished = guest.join().map_err(|_| anyhow::anyhow!("the guest panicked"))?;
        let daemon = under_guest?;
        finished.context("the guest, whose every page is its own")?;
        Ok::<_, anyhow::Error>(daemon)
    })?;

    // The volume is deleted while the daemon is dead. A guest may wait for the socket, so the
    // advice begins with its end.
    host.wait_listed("old", "connected", &json!(false))?;
    daemon.kill();
    cluster.ok(&["volume", "rm", "old", "--force"])?;
    let daemon = host.start()?;
    waits_because(
        &host,
        "old",
        "was deleted; stop the virtual machine that has this socket, then: ogee volume detach --socket",
    )?;
    let reason = host.listed("old")?["reason"].as_str().context("a reason")?.to_owned();
    let command = reason.split("then: ogee ").nth(1).context("a command")?;
    cluster.ok(&command.split(' ').collect::<Vec<_>>())?;
    host.wait_listed("vm1", "state", &json!("serving"))?;
    ensure!(host.listed("old")? == Value::Null, "the right one is gone");
    daemon.stop()?;
    cluster.shut_down()
}

/// A guest works on what was `vm1` when it started.
fn under_a_renamed_guest(
    host: &mut HostDaemon<'_>,
    daemon: VhostBackend,
    mailboxes: &[Mailbox],
) -> Result<VhostBackend> {
    all_go_on(mailboxes)?;
    host.cluster.ok(&["volume", "rename", "vm1", "old"])?;
    let (code, said) = host.refused(&["volume", "attach", "old"])?;
    ensure!(code == 4 && said.contains("attached already"), "{code}: {said}");
    host.cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    all_go_on(mailboxes)?;

    daemon.kill();
    let daemon = host.start()?;
    host.wait_listed("old", "state", &json!("serving"))?;
    mailboxes[0].order.store(RECONNECT, Ordering::SeqCst);
    all_go_on(mailboxes).context("after a kill")?;
    let number = host.cluster.json(&["volume", "show", "vm1", "--json"])?["attach_epoch"].clone();
    ensure!(number == json!(0), "nobody touched the new vm1: {number}");

    // Whoever types the old name means the new volume, and does nothing to the guest.
    let (code, said) = host.refused(&["volume", "detach", "--local", "vm1", "--force"])?;
    ensure!(code == 3 && said.contains("not attached here"), "{code}: {said}");
    let taken = format!("--socket={}", host.socket("vm1").display());
    let (code, said) = host.refused(&["volume", "attach", "vm1", &taken])?;
    ensure!(code == 4 && said.contains("old on"), "{code}: {said}");
    host.json(&["volume", "attach", "vm1", "--queues", "1", "--owner", "web"])?;
    let other = host.socket("vm1");
    let page = metrics(&daemon)?;
    ensure!(page.contains(r#"ogee_vhost_front_ends{volume="vm1",domain="web"}"#), "{page}");
    ensure!(read_status(&other) == 0, "the new one is served beside it");
    all_go_on(mailboxes).context("beside the new volume")?;
    Ok(daemon)
}

/// The volume is renamed, another one gets its name, and the daemon starts again with the old name.
#[test]
#[ignore = "system test"]
fn a_daemon_with_one_volume_follows_it_until_it_has_detached_it() -> Result<()> {
    let mut cluster = Cluster::start("vhost-one-names", 3, 1)?;
    cluster.logs().expect("the guest is not served");
    cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    let socket = cluster.folder().join("vm1.sock");
    let is_attached = |cluster: &Cluster| -> Result<bool> {
        Ok(cluster.json(&["volume", "show", "vm1", "--json"])?["attached"] == true)
    };
    let daemon = cluster.serve_on("vm1", &socket)?;
    let guest = Guest::new();
    let inflight = Inflight::get(&mut connect(&socket, &guest), 1);
    cluster.ok(&["volume", "rename", "vm1", "old"])?;
    cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    daemon.kill();
    let said = cluster.refused(&[
        "daemon",
        "vhost-blk",
        "vm1",
        "--steal",
        "--socket",
        &socket.to_string_lossy(),
    ])?;
    ensure!(said.contains("is called old now"), "{said}");
    let daemon = cluster.serve_on("vm1", &socket)?;
    ensure!(
        goes_on(&socket, &guest, &inflight) && !is_attached(&cluster)?,
        "the guest lost its volume"
    );

    // Once a daemon has ended without a guest, the name counts.
    daemon.stop()?;
    let daemon = cluster.serve_on("vm1", &socket)?;
    ensure!(is_attached(&cluster)?, "nobody waits for the old volume");
    ensure!(!goes_on(&socket, &guest, &inflight), "a guest continued with another volume");
    daemon.stop()?;
    cluster.shut_down()
}

/// Whether a guest that was served before is served again.
fn goes_on(socket: &Path, guest: &Guest, inflight: &Inflight) -> bool {
    let mut front = connect(socket, guest);
    inflight.set(&mut front).is_ok() && vhost::VhostBackend::get_features(&front).is_ok()
}

/// The operator attaches a volume again while its guest still waits for the socket.
#[test]
#[ignore = "system test"]
fn a_waiting_guest_does_not_go_on_after_another_writer() -> Result<()> {
    let cluster = Cluster::start("vhost-many-waits", 3, 1)?;
    cluster.logs().expect("the guest is not served");
    let mut host = HostDaemon::new(&cluster, "vhost-many-waits-daemon");
    cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    let daemon = host.start()?;
    host.json(&["volume", "attach", "vm1"])?;
    let socket = host.socket("vm1");
    let guest = Guest::new();
    let inflight = Inflight::get(&mut connect(&socket, &guest), 1);
    host.json(&["volume", "detach", "--local", "vm1", "--force"])?;
    host.json(&["volume", "attach", "vm1"])?;
    ensure!(goes_on(&socket, &guest, &inflight), "nobody else had it");

    host.json(&["volume", "detach", "--local", "vm1", "--force"])?;
    intruder(&cluster, "vhost-many-waits-other", "vm1")?.stop()?;
    host.json(&["volume", "attach", "vm1"])?;
    ensure!(!goes_on(&socket, &guest, &inflight), "it would write over the other client's data");
    daemon.kill();
    let daemon = host.start()?;
    ensure!(!goes_on(&socket, &guest, &inflight), "the next daemon has forgotten the other client");
    let after_reset = Inflight::get(&mut connect(&socket, &guest), 1);
    ensure!(goes_on(&socket, &guest, &after_reset), "a guest that was reset remembers nothing");

    // The same for a guest that came to a destination of migrations.
    host.json(&["volume", "detach", "--local", "vm1", "--force"])?;
    let source = intruder(&cluster, "vhost-many-waits-third", "vm1")?;
    host.json(&["volume", "attach", "vm1", "--incoming"])?;
    ensure!(!goes_on(&socket, &guest, &after_reset), "an earlier guest is not the one that comes");
    let migrated = Inflight::get(&mut connect(&socket, &guest), 1);
    host.json(&["volume", "detach", "--local", "vm1", "--force"])?;
    source.stop()?;
    host.json(&["volume", "attach", "vm1"])?;
    ensure!(!goes_on(&socket, &guest, &migrated), "a migrated guest is not checked");
    daemon.stop()?;
    cluster.shut_down()
}

/// A recovery raises every attach epoch. The daemon must not take that for another writer.
#[test]
#[ignore = "system test"]
fn guests_go_on_when_their_daemon_is_restarted_after_a_recovery_of_the_metadata() -> Result<()> {
    let mut cluster = Cluster::start("vhost-recovered", 3, 1)?;
    cluster.ok(&["volume", "create", "vm1", "--size", "64M"])?;
    let mut host = HostDaemon::new(&cluster, "vhost-recovered-before");
    let daemon = host.start()?;
    host.json(&["volume", "attach", "vm1"])?;
    let socket = host.socket("vm1");
    let guest = Guest::new();
    let inflight = Inflight::get(&mut connect(&socket, &guest), 1);
    crate::old_metadata::wait_for_copies(&cluster)?;
    crate::old_metadata::lose_metadata(&mut cluster)?;
    cluster.ok(&["admin", "mds", "recover"])?;
    cluster.revive()?;
    daemon.stop()?;
    let mut host = HostDaemon::new(&cluster, "vhost-recovered-after");
    let daemon = host.start()?;
    host.wait_listed("vm1", "state", &json!("serving"))?;
    ensure!(goes_on(&socket, &guest, &inflight), "the guest lost its volume");
    daemon.stop()?;
    cluster.shut_down()
}

fn refusal_in_status(cluster: &Cluster) -> Result<Option<String>> {
    let status = cluster.json(&["status"])?;
    let problems = status["problems"].as_array().context("problems")?;
    Ok(problems.iter().find(|p| p["kind"] == "guest-refused").map(|p| p["text"].to_string()))
}

#[test]
#[ignore = "system test"]
fn a_front_end_that_shrinks_its_memory_is_refused_visibly_and_alone() -> Result<()> {
    let cluster = Cluster::start("vhost-shrink", 3, 1)?;
    cluster.logs().expect("the guest is not served");
    let mut host = HostDaemon::new(&cluster, "vhost-shrink");
    let daemon = host.start()?;
    for volume in ["bad", "good"] {
        cluster.ok(&["volume", "create", volume, "--size", "4M"])?;
        host.json(&["volume", "attach", volume])?;
    }
    // Both are like Cloud Hypervisor: no seals, and the configuration space at 256.
    let [bad, good] = [(); 2].map(|()| Guest::sealed(SealFlags::empty()));
    let mut neighbour = connect(&host.socket("good"), &good);
    ensure!(config(&mut neighbour, 256, 60)? == config(&mut neighbour, 0, 60)?);
    let mut disk = Disk::new(&good, Ring::start(&mut neighbour, &good, 0, FEATURES), 0);
    let mut front = connect(&host.socket("bad"), &bad);
    let mut ring = Ring::start(&mut front, &bad, 0, FEATURES);
    let data = ring.data();
    bad.put_bytes(data, &[7; PAGE_LEN]);
    ensure!(ring.call(OUT, 0, &[(data, 4096, 0)], false).0 == 0);

    disk.fill();
    bad.resize(data);
    ring.submit(OUT, 0, &[(data, 4096, 0)], false);
    ring.kick();
    host.wait_listed("bad", "state", &json!("refused"))?;
    drop(front);
    for _ in 0..20 {
        let none = VhostUserProtocolFeatures::empty();
        let mut front = driver::negotiate(&host.socket("bad"), FEATURES, none);
        ensure!(driver::share_memory(&mut front, &bad).is_err());
    }
    let listed = host.listed("bad")?;
    let reason = listed["reason"].as_str().context("a reason")?;
    ensure!(reason.contains("but needs") && reason.contains("boot it again"), "{listed}");
    disk.finish()?;
    let text = wait::for_value("status shows the refusal", || refusal_in_status(&cluster))?;
    ensure!(text.contains("bad, which hangs") && !text.contains("good"), "{text}");

    let booted = Guest::new();
    let mut front = connect(&host.socket("bad"), &booted);
    Ring::start(&mut front, &booted, 0, FEATURES).call(IN, 0, &[(data, 4096, WRITE)], false);
    ensure!(booted.bytes(data, PAGE_LEN) == [7; PAGE_LEN], "lost memory was written");
    ensure!(host.listed("bad")?["state"] == "serving");
    wait::for_value("its end", || Ok(refusal_in_status(&cluster)?.is_none().then_some(())))?;
    host.json(&["volume", "detach", "--local", "bad", "--force"])?;
    wait::until("the end of the log", || daemon.output().contains("no longer served"));
    let log = daemon.output().text();
    ensure!(log.matches(reason).count() == 1, "{log}");
    daemon.stop()?;
    cluster.shut_down()
}

/// The names of a daemon's threads, without tokio's, which come and go.
fn thread_names(daemon: &VhostBackend) -> Result<Vec<String>> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", daemon.pid()))?.flatten();
    let names = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
    Ok(names.filter(|name| !name.starts_with("tokio")).collect())
}

#[test]
#[ignore = "system test"]
fn guests_share_threads_and_connections() -> Result<()> {
    let cluster = Cluster::start("vhost-shared", 3, 1)?;
    let mut host = HostDaemon::new(&cluster, "vhost-shared-daemon");
    let daemon = host.start()?;
    let threads_before = thread_names(&daemon)?.len();
    let guests: Vec<_> = (0..VHOST_IO_THREADS_MAX + 4).map(|_| Guest::new()).collect();
    let mut fronts = vec![];
    let mut disks = vec![];
    for (number, guest) in (0..).zip(&guests) {
        let name = format!("v{number}");
        cluster.ok(&["volume", "create", &name, "--size", "64M"])?;
        host.json(&["volume", "attach", &name])?;
        let mut front = connect(&host.socket(&name), guest);
        disks.push(Disk::new(guest, Ring::start(&mut front, guest, 0, FEATURES), number));
        fronts.push(front);
    }
    disks.iter_mut().for_each(Disk::fill);
    disks.iter_mut().try_for_each(Disk::finish)?;

    let names = thread_names(&daemon)?;
    let io_threads = names.iter().filter(|name| name.starts_with("vhost-io")).count();
    ensure!((1..=VHOST_IO_THREADS_MAX).contains(&io_threads), "{names:?}");
    ensure!(names.len() <= threads_before + io_threads + 2 * guests.len(), "{names:?}");
    let connections = || -> Result<usize> {
        let mut most = 0;
        for chunkserver in cluster.daemons().iter().filter(|it| !it.name.starts_with("mds")) {
            let page = cluster.metrics(&chunkserver.name)?;
            let count = page.lines().find_map(|it| it.strip_prefix("ogee_session_connections "));
            most = most.max(count.context("the count of connections")?.parse()?);
        }
        Ok(most)
    };
    wait::for_value("one connection per IO thread and chunkserver", || {
        Ok((1..=io_threads).contains(&connections()?).then_some(()))
    })?;
    drop(fronts);
    wait::for_value("connections to close", || Ok((connections()? == 0).then_some(())))?;
    daemon.stop()?;
    cluster.shut_down()
}
