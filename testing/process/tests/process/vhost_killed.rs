//! `ogee daemon vhost-blk` is killed or upgraded with requests in flight, and the next daemon
//! completes each of them exactly once. The front end has no guest and records every ring entry.
//!
//! `OGEE_VHOST_KILLS` (default 50) and `OGEE_VHOST_UPGRADES` (default 20) set the number of rounds.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "test code")]

use anyhow::{Context, Result, ensure};
use ogee_test_driver::{self as driver, EVENT_IDX, Guest, Inflight, Ring, VERSION_1, WRITE};
use ogee_test_support::wait::{self, WATCHDOG, Watchdog};
use ogee_testkit::cluster::Cluster;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use vhost::vhost_user::Frontend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;

const POLL_INTERVAL: Duration = Duration::from_micros(200);
pub const FEATURES: u64 = VERSION_1 | EVENT_IDX;
const IN: u32 = 0;
const OUT: u32 = 1;
const PAGE: u64 = 4096;
/// Requests in flight of a queue: as many as the driver has slots.
const DEPTH: u16 = 16;
/// Pages of a queue's part of the volume; few, so that they are written again soon.
const PAGES: u64 = 48;
pub const QUEUES: u16 = 2;

fn rounds(variable: &str, default: u32) -> u32 {
    std::env::var(variable).ok().and_then(|n| n.parse().ok()).unwrap_or(default).max(1)
}

/// What is in flight in a slot.
#[derive(Debug, Clone, Copy)]
struct Open {
    page: u64,
    /// The version that is written; `None`: a read.
    writes: Option<u64>,
    status: u64,
}

/// One queue and what the volume must hold in its part.
struct Recorder<'a> {
    guest: &'a Guest,
    ring: Ring<'a>,
    open: [Option<Open>; DEPTH as usize],
    versions: Vec<u64>,
    next_version: u64,
    answered: u64,
    submitted: u64,
}

impl<'a> Recorder<'a> {
    fn new(guest: &'a Guest, ring: Ring<'a>) -> Self {
        let versions = vec![0; usize::try_from(PAGES).unwrap()];
        Self {
            guest,
            ring,
            open: [None; DEPTH as usize],
            versions,
            next_version: 1,
            answered: 0,
            submitted: 0,
        }
    }

    fn sector(&self, page: u64) -> u64 {
        (self.ring.index as u64 * PAGES + page) * PAGE / 512
    }

    fn contents(&self, page: u64, version: u64) -> Vec<u8> {
        let stamp =
            [version, page, self.ring.index as u64, !version].map(u64::to_le_bytes).concat();
        if version == 0 {
            vec![0; usize::try_from(PAGE).unwrap()]
        } else {
            stamp.repeat(usize::try_from(PAGE).unwrap() / 32)
        }
    }

    /// Fills the free slots. A page is in flight once at a time, as a guest's file system has it.
    fn fill(&mut self, rng: &mut SmallRng) {
        for slot in 0..DEPTH {
            if self.open[usize::from(slot)].is_none() {
                let page = rng.random_range(0..PAGES);
                let write = rng.random_bool(0.7);
                if self.open.iter().flatten().all(|open| open.page != page) {
                    self.submit(slot, page, write);
                }
            }
        }
        self.ring.kick_if_wanted();
    }

    fn submit(&mut self, slot: u16, page: u64, write: bool) {
        let at = self.ring.data() + u64::from(slot) * PAGE;
        let version = write.then_some(self.next_version);
        let filled = version
            .map_or_else(|| vec![0xdd; usize::try_from(PAGE).unwrap()], |v| self.contents(page, v));
        self.guest.put_bytes(at, &filled);
        self.ring.choose_slot(slot);
        let (kind, flags) = if write { (OUT, 0) } else { (IN, WRITE) };
        let (status, head) =
            self.ring.submit(kind, self.sector(page), &[(at, 4096, flags)], slot % 2 == 1);
        assert_eq!(head, slot * 8);
        self.next_version += u64::from(write);
        self.open[usize::from(slot)] = Some(Open { page, writes: version, status });
        self.submitted += 1;
    }

    /// Takes what was answered: each a request in flight, without an error, a read with what was
    /// written last.
    fn reap(&mut self) -> Result<u64> {
        let mut count = 0;
        while let Some((head, len)) = self.ring.poll_used() {
            let slot = usize::try_from(head / 8)?;
            let open = self.open.get_mut(slot).and_then(Option::take);
            let open = open.with_context(|| {
                format!("queue {}: head {head} answered twice", self.ring.index)
            })?;
            ensure!(
                self.guest.get::<u8>(open.status) == 0,
                "queue {}: status of {open:?}",
                self.ring.index
            );
            match open.writes {
                Some(version) => self.versions[usize::try_from(open.page)?] = version,
                None => {
                    ensure!(len == 4097, "read of {len} bytes");
                    let got = self.guest.bytes(self.ring.data() + slot as u64 * PAGE, 4096);
                    let version = self.versions[usize::try_from(open.page)?];
                    let seen = u64::from_le_bytes(got[..8].try_into()?);
                    ensure!(
                        got == self.contents(open.page, version),
                        "queue {} page {}: version {seen} read, {version} was written last",
                        self.ring.index,
                        open.page
                    );
                }
            }
            count += 1;
        }
        self.answered += count;
        Ok(count)
    }

    fn in_flight(&self) -> usize {
        self.open.iter().flatten().count()
    }

    /// Waits for everything in flight, then reads every page.
    fn finish(&mut self) -> Result<()> {
        self.drain()?;
        for first in (0..PAGES).step_by(usize::from(DEPTH)) {
            for slot in 0..DEPTH {
                self.submit(slot, first + u64::from(slot), false);
            }
            self.ring.kick_if_wanted();
            self.drain()?;
        }
        ensure!(
            self.answered == self.submitted
                && u64::from(self.ring.used_idx()) == self.answered % 65_536,
            "each once"
        );
        Ok(())
    }

    fn drain(&mut self) -> Result<()> {
        wait::for_count("the answers to all requests", self.submitted, || {
            self.reap()?;
            Ok(self.answered)
        })
    }
}

/// Fills every queue and takes its answers. Returns their number.
fn pump(queues: &mut [Recorder<'_>], rng: &mut SmallRng) -> Result<u64> {
    let mut answered = 0;
    for queue in queues {
        queue.fill(rng);
        answered += queue.reap()?;
    }
    if answered == 0 {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(answered)
}

pub fn connect(socket: &Path, guest: &Guest) -> Frontend {
    driver::connect_with(socket, guest, FEATURES, VhostUserProtocolFeatures::INFLIGHT_SHMFD)
}

#[test]
#[ignore = "system test"]
fn every_request_is_completed_exactly_once_across_kills_of_the_daemon() -> Result<()> {
    let kills = rounds("OGEE_VHOST_KILLS", 50);
    let seed = 0x0_6ee_u64;
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::start("vhost-killed-rings", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "1G"])?;
    let socket = cluster.folder().join("disk.sock");
    let guest = Guest::new();
    let mut backend = cluster.serve_on("disk", &socket)?;
    let mut front = connect(&socket, &guest);
    let inflight = Inflight::get(&mut front, QUEUES);
    let mut queues: Vec<Recorder<'_>> = Vec::new();
    for index in 0..usize::from(QUEUES) {
        let ring = Ring::start(&mut front, &guest, index, FEATURES);
        queues.push(Recorder::new(&guest, ring));
    }
    let mut kill = 0;
    let mut watchdog = Watchdog::new("a kill with requests in flight");
    while kill < kills {
        let mut wanted: u64 = rng.random_range(1..200);
        while wanted > 0 {
            watchdog.check_progress(kill.into())?;
            wanted = wanted.saturating_sub(pump(&mut queues, &mut rng)?);
        }
        queues.iter_mut().for_each(|queue| queue.fill(&mut rng));
        backend.kill();
        for queue in &mut queues {
            queue.reap()?;
        }
        // A kill counts only if it has interrupted a request.
        kill += u32::from(queues.iter().any(|queue| queue.in_flight() > 0));
        drop(front);
        backend =
            cluster.serve_on("disk", &socket).with_context(|| format!("after kill {kill}"))?;
        front = connect(&socket, &guest);
        inflight.set(&mut front)?;
        for queue in &mut queues {
            let base = queue.ring.used_idx();
            queue.ring.restart(&mut front, base);
        }
        // Whatever was in flight is answered now, without anything new.
        queues
            .iter_mut()
            .try_for_each(Recorder::drain)
            .with_context(|| format!("after kill {kill}"))?;
    }
    queues.iter_mut().try_for_each(Recorder::finish)?;
    drop(front);
    backend.stop()?;
    cluster.shut_down()
}

/// Load from a thread of its own, while the test starts and stops daemons.
#[derive(Default)]
pub struct Load {
    end: AtomicBool,
    answered: [AtomicU64; QUEUES as usize],
}

impl Load {
    fn run(&self, queues: &mut [Recorder<'_>], rng: &mut SmallRng) -> Result<()> {
        while !self.end.load(Ordering::SeqCst) {
            pump(queues, rng)?;
            for (queue, answered) in queues.iter().zip(&self.answered) {
                answered.store(queue.answered, Ordering::SeqCst);
            }
        }
        Ok(())
    }

    /// Waits for some more answers on every queue.
    pub fn goes_on(&self) -> Result<()> {
        self.answered.iter().try_for_each(|answered| {
            wait::for_count("more answers", answered.load(Ordering::SeqCst) + 50, || {
                ensure!(!self.end.load(Ordering::SeqCst), "the load has failed");
                Ok(answered.load(Ordering::SeqCst))
            })
        })
    }
}

/// Sets the end of a load also when the test fails, else its thread would never be joined.
struct EndOnDrop<'a>(&'a Load);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.end.store(true, Ordering::SeqCst);
    }
}

/// Recorders under load on two rings, while `meanwhile` does something to the daemons; then
/// everything is answered and read.
pub fn under_load(
    front: &mut Frontend,
    guest: &Guest,
    rng: &mut SmallRng,
    meanwhile: impl FnOnce(&Load) -> Result<()>,
) -> Result<()> {
    let mut queues: Vec<Recorder<'_>> = (0..usize::from(QUEUES))
        .map(|index| Recorder::new(guest, Ring::start(front, guest, index, FEATURES)))
        .collect();
    let load = Load::default();
    std::thread::scope(|scope| {
        let end = EndOnDrop(&load);
        let thread = scope.spawn(|| {
            let _end = EndOnDrop(&load);
            load.run(&mut queues, rng)
        });
        let done = load.goes_on().and_then(|()| meanwhile(&load));
        drop(end);
        // The load's own error is the cause of the other one.
        thread.join().expect("the load does not panic").and(done)
    })?;
    queues.iter_mut().try_for_each(Recorder::finish)
}

#[test]
#[ignore = "system test"]
fn every_request_is_completed_exactly_once_across_upgrades_without_a_reconnection() -> Result<()> {
    let upgrades = rounds("OGEE_VHOST_UPGRADES", 20);
    let mut rng = SmallRng::seed_from_u64(0x0_6ef);
    let mut cluster = Cluster::start("vhost-upgraded-rings", 3, 1)?;
    cluster.ok(&["volume", "create", "disk", "--size", "1G"])?;
    let socket = cluster.folder().join("disk.sock");
    let guest = Guest::new();
    let mut backend = cluster.serve_on("disk", &socket)?;
    let mut front = connect(&socket, &guest);
    let _inflight = Inflight::get(&mut front, QUEUES);
    under_load(&mut front, &guest, &mut rng, |load| {
        for upgrade in 0..upgrades {
            let next = cluster
                .serve_with("disk", &socket, &["--upgrade"])
                .with_context(|| format!("upgrade {upgrade}"))?;
            std::mem::replace(&mut backend, next).handed_over()?;
            load.goes_on()?;
        }
        Ok(())
    })?;
    driver::config(&mut front, 0, 8).context("the front end's connection is the first one")?;
    drop(front);
    backend.stop()?;
    cluster.shut_down()
}

/// Plays a successor up to the worst time for its death: the daemon on `socket` is frozen, and
/// sends its connections. See `host/src/daemon/upgrade.rs`.
pub fn freeze_daemon(socket: &Path) -> Result<UnixStream> {
    let mut stream = UnixStream::connect(format!("{}.upgrade", socket.display()))?;
    stream.set_read_timeout(Some(WATCHDOG))?;
    stream.write_all(b"R")?;
    for start in ["1", r#"{"subject""#, r#"{"Ok""#] {
        let mut len = [0; 8];
        stream.read_exact(&mut len)?;
        let text = std::io::read_to_string((&stream).take(u64::from_be_bytes(len)))?;
        ensure!(text.starts_with(start), "{text}");
    }
    Ok(stream)
}

#[test]
#[ignore = "system test"]
fn an_upgrade_that_fails_leaves_the_old_daemon_serving() -> Result<()> {
    let mut rng = SmallRng::seed_from_u64(0x0_6f0);
    let mut cluster = Cluster::start("vhost-upgrade-fails", 3, 1)?;
    cluster.logs().expect("the upgrade failed");
    for name in ["disk", "other"] {
        cluster.ok(&["volume", "create", name, "--size", "1G"])?;
    }
    let socket = cluster.folder().join("disk.sock");
    let guest = Guest::new();
    let mut backend = cluster.serve_on("disk", &socket)?;
    let mut front = connect(&socket, &guest);
    let _inflight = Inflight::get(&mut front, QUEUES);
    under_load(&mut front, &guest, &mut rng, |load| {
        let path = socket.to_string_lossy();
        let refused = [
            (
                vec!["daemon", "vhost-blk", "other", "--socket", &path, "--upgrade"],
                7,
                "serves something else",
            ),
            (
                vec![
                    "daemon",
                    "vhost-blk",
                    "disk",
                    "--socket",
                    &path,
                    "--upgrade",
                    "--queues",
                    "3",
                ],
                7,
                "--queues 8",
            ),
            (
                vec!["daemon", "vhost-blk", "disk", "--socket", &path],
                4,
                "another process serves this socket",
            ),
        ];
        for (args, code, words) in refused {
            let done = cluster.ogee(&args)?;
            ensure!(done.code == code && done.stderr.contains(words), "{args:?}: {done:?}");
        }
        for _ in 0..5 {
            drop(freeze_daemon(&socket)?);
            load.goes_on()?;
        }
        let next = cluster.serve_with("disk", &socket, &["--upgrade"])?;
        std::mem::replace(&mut backend, next).handed_over()?;
        load.goes_on()
    })?;
    drop(front);
    backend.stop()?;
    cluster.shut_down()
}
