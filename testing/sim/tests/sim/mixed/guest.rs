//! The guest of one VM, which writes to its disks and checks what it reads back.
//!
//! The process stands for the host's daemon, and faults may kill it at any moment. The [`Guest`]
//! outlives the process, as QEMU does, so a restarted process repeats the write that was in flight.
//! Any IO error is a violation.

use super::content::{Change, Content, Layout, REGION_BYTES};
use super::timeline::Timeline;
use crate::cluster::{Control, Host, Order, addr};
use crate::operator::open_with_retries;
use anyhow::{Context, Result, ensure};
use ogee_client::{BlockDevice, OpenMode};
use ogee_common::name::id_text;
use ogee_common::{clock, rng};
use ogee_test_initiator::{Disk, HostConfig, Portal, Timeouts};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const POLL: Duration = Duration::from_millis(50);
/// A guest that cannot boot or shut down within this time is stuck.
const TIMEOUT: Duration = Duration::from_secs(180);
const NVME_TIMEOUTS: Timeouts = Timeouts {
    reconnect_delay: Duration::from_millis(300),
    io: Duration::from_secs(3),
    admin: Duration::from_secs(5),
};

/// How a running guest reaches its disks.
#[derive(Debug, Clone)]
pub(super) enum Attachment {
    /// Through the SDK, by the ids of the volumes.
    Direct { site: usize, volumes: Vec<u64> },
    /// Through the site's gateways, by the NQNs of the subsystems.
    Nvme { site: usize, subsystems: Vec<String> },
}

pub(super) struct Guest {
    pub(super) host: Host,
    pub(super) timeline: RefCell<Timeline>,
    control: Control,
    layout: Layout,
    /// `None` while the guest is shut down.
    attachment: RefCell<Option<Attachment>>,
    in_flight: RefCell<Option<Change>>,
    has_booted: Cell<bool>,
    should_stop: Cell<bool>,
}

impl Guest {
    pub(super) fn new(host: Host, control: &Control, layout: Layout) -> Self {
        Self {
            host,
            timeline: RefCell::default(),
            control: control.clone(),
            layout,
            attachment: RefCell::default(),
            in_flight: RefCell::default(),
            has_booted: Cell::new(false),
            should_stop: Cell::new(false),
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.attachment.borrow().is_some()
    }

    /// The NQN under which the guest connects to gateways.
    pub(super) fn host_nqn(&self) -> String {
        format!("nqn.2026-01.org.example:guest-{}", self.host)
    }

    /// Starts the guest, and waits until it has opened and checked its disks.
    pub(super) async fn boot(&self, attachment: Attachment) -> Result<()> {
        self.has_booted.set(false);
        self.should_stop.set(false);
        self.attachment.replace(Some(attachment));
        self.control.order(&[self.host], Order::Start);
        self.wait("boot", || self.has_booted.get()).await
    }

    /// Waits until the guest has completed its last write and released its disks.
    pub(super) async fn shut_down(&self) -> Result<()> {
        self.should_stop.set(true);
        self.wait("shut down", || !self.is_running()).await
    }

    async fn wait(&self, verb: &str, is_done: impl Fn() -> bool) -> Result<()> {
        let began = clock::now();
        while !is_done() {
            ensure!(began.elapsed() < TIMEOUT, "the guest on host {} does not {verb}", self.host);
            sleep(POLL).await;
        }
        Ok(())
    }

    /// The main function of the guest's process.
    pub(super) async fn run(self: Rc<Self>) -> Result<()> {
        let attachment = self.attachment.borrow().clone();
        match attachment {
            None => return Ok(()),
            Some(Attachment::Direct { site, volumes }) => self.run_direct(site, &volumes).await?,
            Some(Attachment::Nvme { site, subsystems }) => self.run_nvme(site, &subsystems).await?,
        }
        self.attachment.take();
        Ok(())
    }

    async fn run_direct(&self, site: usize, volumes: &[u64]) -> Result<()> {
        let client = self.control.connect(site, &format!("guest-{}", self.host))?;
        let mut disks = vec![];
        for id in volumes {
            // A predecessor that was killed may still be attached.
            let mode = OpenMode::ReadWrite { steal: true };
            disks.push(open_with_retries(&client, &id_text(*id), mode).await?);
        }
        self.work(&disks).await?;
        for disk in disks {
            while disk.detach().await.is_err() {
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    async fn run_nvme(&self, site: usize, subsystems: &[String]) -> Result<()> {
        let gateways = self.control.site(site).gateways;
        let host =
            HostConfig { keep_alive: Duration::from_secs(2), ..HostConfig::new(self.host_nqn()) };
        let mut disks = vec![];
        for nqn in subsystems {
            let portals = gateways.iter().map(|gateway| Portal::tcp(addr(*gateway)));
            disks.push(Disk::connect(portals, host.clone(), nqn, NVME_TIMEOUTS).await?);
        }
        self.work(&disks).await?;
        let harms = Vec::from_iter(disks.iter().flat_map(Disk::harms));
        ensure!(harms.is_empty(), "the gateways have harmed a host: {harms:?}");
        Ok(())
    }

    async fn work(&self, disks: &[impl BlockDevice]) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(rng::nonzero_u64());
        // Some guests are nearly idle, so that copies also meet disks that have not changed.
        let pause_ms_max = [150, 400, 400, 3_000][rng.random_range(0..4)];
        self.complete_write(disks).await?;
        self.has_booted.set(true);
        while !self.should_stop.get() {
            let disk = rng.random_range(0..disks.len());
            let strides = disks[disk].info().size_bytes / self.layout.stride_bytes;
            let region = rng.random_range(0..strides) * self.layout.stride_bytes;
            if rng.random_bool(0.15) {
                let bytes = region..region + REGION_BYTES;
                let expected = self.timeline.borrow().current()[disk].within(&bytes);
                let found = Content::read_range(&disks[disk], bytes).await?;
                found.require(&expected).with_context(|| format!("a read of disk {disk}"))?;
            } else {
                let change = self.draw_change(disk, region, &mut rng);
                tracing::debug!(host = self.host, "{change:x?}");
                self.timeline.borrow_mut().begin_write(&change);
                self.in_flight.replace(Some(change));
                self.complete_write(disks).await?;
            }
            self.control.histories.count(1, 0);
            if rng.random_bool(0.5) {
                sleep(Duration::from_millis(rng.random_range(0..pause_ms_max))).await;
            }
        }
        Ok(())
    }

    fn draw_change(&self, disk: usize, region: u64, rng: &mut StdRng) -> Change {
        const BYTES_MAX: u64 = 8 << 10;
        let sector = u64::from(self.layout.sector_bytes);
        let len = rng.random_range(1..=BYTES_MAX / sector) * sector;
        let start = region + rng.random_range(0..=(REGION_BYTES - len) / sector) * sector;
        let stamp = rng.random_bool(0.85).then(rng::nonzero_u64);
        Change { disk, bytes: start..start + len, stamp }
    }

    async fn complete_write(&self, disks: &[impl BlockDevice]) -> Result<()> {
        let Some(change) = self.in_flight.borrow().clone() else { return Ok(()) };
        change.send(&disks[change.disk]).await.with_context(|| format!("{change:?}"))?;
        self.timeline.borrow_mut().acknowledge();
        self.in_flight.take();
        Ok(())
    }
}
