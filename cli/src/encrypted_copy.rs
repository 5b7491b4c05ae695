//! `ogee volume clone --encrypt`. A clone shares its source's data key, so a new key takes a full
//! copy.
//!
//! The copy is named `VOLUME.encrypting` until it is complete. An error deletes it.

use crate::connect::{end_reading, open_for_reading};
use crate::output::{Progress, elapsed_seconds};
use crate::{Context, Result};
use ogee_cli_support::fail::{self, ErrorContext};
use ogee_cli_support::staging::{
    VolumeSpec, create, delete_on_error, fill_with, refuse_taken, rename,
};
use ogee_cli_support::work::unless_stopped;
use ogee_client::{BlockDevice, DeviceInfo, Volume};
use ogee_common::clock;
use ogee_common::name::{Labels, VolumePath, VolumeRef};
use ogee_common::size::ByteLen;
use ogee_image::copy_to_device;
use ogee_os::signals::StopSignals;
use ogee_proto::mds::FindVolumeRequest;
use ogee_sdk::Client;

pub(crate) struct EncryptedCopy {
    pub source: VolumeRef,
    pub target: VolumePath,
    /// By default the source's.
    pub pool: Option<String>,
    /// In bytes; by default the source's.
    pub size: Option<u64>,
    pub labels: Labels,
    /// The name of the wrapping key.
    pub key: String,
}

impl EncryptedCopy {
    pub(crate) async fn run(self, context: &Context) -> Result<()> {
        let action = format!("copy {} to {}", self.source, self.target);
        self.copy(context).await.context(action)
    }

    async fn copy(self, context: &Context) -> Result<()> {
        let Self { source, target, pool, size, labels, key } = self;
        if source.snapshot.is_none() {
            let advice = format!("take one: ogee snapshot create {source}@copy");
            return Err(fail::usage("--encrypt copies a snapshot").with_advice(&advice));
        }
        let mut signals = StopSignals::listen()?;
        let start = clock::now();
        let (cluster, from) = open_for_reading(context, &source).await?;
        let DeviceInfo { size_bytes, sector_bytes, .. } = from.info();
        if size.is_some_and(|size| size < size_bytes) {
            return Err(fail::usage(format!("--size must be at least {}", ByteLen(size_bytes))));
        }
        refuse_taken(&cluster, &target).await?;
        let request =
            FindVolumeRequest { volume: from.attach_info().volume.0, even_if_deleted: true };
        let found = cluster.mds().find_volume(request).await.context("look up its pool")?;
        let client = Client::from_engine(cluster.clone());
        let spec = VolumeSpec {
            path: &target,
            suffix: ".encrypting",
            size_bytes: size.unwrap_or(size_bytes).next_multiple_of(sector_bytes.into()),
            pool: pool.as_ref().unwrap_or(&found.pool_name),
            sector_bytes,
            key: client.new_data_key(Some(&key)).await?,
            labels,
        };
        let staged = create(&cluster, &spec).await?;
        let progress = Progress::new("encrypt", size_bytes, context.out.json);
        let copy = async |to: &Volume| copy_to_device(&from, to, &progress).await;
        let filled = unless_stopped(&mut signals, fill_with(&cluster, &staged, copy)).await;
        end_reading(context, &from, &progress).await;
        delete_on_error(&cluster, &staged, filled).await?;
        delete_on_error(&cluster, &staged, rename(&cluster, &staged, &target).await).await?;
        let seconds = elapsed_seconds(start);
        context.out.result(&client.volume(staged.id.as_str()).await?, |_| {
            format!("copied {source} to {target} in {seconds:.1} s, encrypted with key {key}")
        })
    }
}
