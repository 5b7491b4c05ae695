//! A client that keeps a volume attached and continuously rewrites one page.

use super::model::{NOISE, PAGE, page_bytes};
use super::nvme::NvmeHost;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use ogee_client::{AnyDevice, BlockDevice, Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use ogee_test_support::wait::{WATCHDOG, Watchdog};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const PAUSE: Duration = Duration::from_millis(5);

enum Attachment {
    /// The connections of the SDK live as long as the client.
    Direct {
        volume: Volume,
        _sdk: Sdk,
    },
    Nvme(Box<NvmeHost>),
}

pub(super) struct Client {
    pub(super) device: AnyDevice,
    attachment: Attachment,
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Result<()>>,
}

impl Client {
    /// Attaches a volume for writing.
    pub(super) async fn attach(config: ClusterConfig, name: &str, steal: bool) -> Result<Self> {
        let sdk = Sdk::connect(config).await?;
        let volume =
            Volume::open(&sdk, &VolumeRef::parse(name)?, OpenMode::ReadWrite { steal }).await?;
        Ok(Self::start(AnyDevice::new(volume.clone()), Attachment::Direct { volume, _sdk: sdk }))
    }

    pub(super) fn of_nvme_host(host: NvmeHost) -> Self {
        Self::start(AnyDevice::new(host.disk.clone()), Attachment::Nvme(Box::new(host)))
    }

    pub(super) fn nvme_host(&self) -> Option<&NvmeHost> {
        match &self.attachment {
            Attachment::Direct { .. } => None,
            Attachment::Nvme(host) => Some(host),
        }
    }

    /// A rollback changes the volume's layer, and ends its export.
    pub(super) fn was_rolled_back(&self, now: &m::Volume) -> bool {
        match &self.attachment {
            Attachment::Direct { volume, .. } => now.lineage != volume.attach_info().lineage,
            Attachment::Nvme(host) => now.nvme_export != host.export.id,
        }
    }

    fn name(&self) -> String {
        match &self.attachment {
            Attachment::Direct { volume, .. } => format!("{:?}", volume.attach_info()),
            Attachment::Nvme(host) => format!("{:?}", host.export),
        }
    }

    fn start(device: AnyDevice, attachment: Attachment) -> Self {
        let written = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let disk = device.clone();
        let count = written.clone();
        let end = stop.clone();
        let task = tokio::spawn(async move {
            while !end.load(Ordering::SeqCst) {
                let data =
                    page_bytes(u32::try_from(count.load(Ordering::SeqCst) % 1000).unwrap_or(0) + 1);
                disk.write(u64::from(NOISE) * PAGE, data).await.context("a guest lost its disk")?;
                count.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(PAUSE).await;
            }
            Ok(())
        });
        Self { device, attachment, written, stop, task }
    }

    /// Checks that the client still has its volume and its writes make progress.
    pub(super) async fn goes_on(&self) -> Result<()> {
        let before = self.written.load(Ordering::SeqCst);
        let watchdog = Watchdog::new("the writes of a guest");
        while self.written.load(Ordering::SeqCst) < before + 2 {
            ensure!(
                !self.task.is_finished(),
                "a guest lost its disk, or a write of it failed: {}",
                self.name()
            );
            watchdog.check()?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits until the client sees the new size.
    pub(super) async fn grows_to(&self, size_bytes: u64) -> Result<()> {
        let watchdog = Watchdog::new(&format!("a guest to see {size_bytes} bytes"));
        while self.device.info().size_bytes != size_bytes {
            watchdog.check()?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits until the client's writes fail, after its volume was deliberately taken away.
    pub(super) async fn lost(self) -> Result<()> {
        // An NVMe host gets no error. It waits for a path.
        if let Some(host) = self.nvme_host() {
            return host.shut_out().await.inspect(|()| self.task.abort());
        }
        let ended = tokio::time::timeout(WATCHDOG, self.task).await;
        let ended = ended.context("a client does not notice that its volume was taken")??;
        ensure!(ended.is_err(), "the client of a volume that was taken ended by itself");
        Ok(())
    }

    pub(super) async fn detach(self) -> Result<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.task.await??;
        match self.attachment {
            Attachment::Direct { volume, _sdk } => volume.detach().await.context("detach"),
            Attachment::Nvme(host) => host.unexport().await,
        }
    }

    /// Writes a sector without telling the model.
    pub(super) async fn wrong_sector(&self) -> Result<()> {
        Ok(self.device.write(3 * PAGE + 512, Bytes::from(vec![0xBA; 512])).await?)
    }
}
