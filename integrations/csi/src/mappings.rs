//! The node's devices. `ogee nbd` keeps them, in processes that outlive the plugin. That may be the
//! host's `ogee`, of another version, so we use only its command line and its JSON.
//!
//! Invariants: we never steal a volume. We unmap by force only when the device has lost its volume
//! for good, so that its unwritten data has nowhere to go.

use crate::call::{OrInternal, Result, blocking, execute, visible};
use crate::file_system::PAGE;
use crate::mounts;
use ogee_common::name::parse_id;
use ogee_sdk::Client;
use rustix::fs::{Mode, OFlags};
use serde::Deserialize;
use std::collections::HashSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::Mutex;
use tonic::Status;

/// Mappings on these devices are ours, and we touch no others. The kernel creates them on demand.
const DEVICES: std::ops::Range<u32> = 1000..4096;
const WATCH_INTERVAL: Duration = Duration::from_secs(10);

/// How to run `ogee nbd`.
#[derive(Debug, Clone)]
pub struct MapCommand {
    /// `ogee`, or a program that passes its arguments on to it.
    pub program: PathBuf,
    /// The options that select the cluster and the certificate.
    pub cluster: Vec<OsString>,
}

/// A line of `ogee nbd ls`.
#[derive(Deserialize)]
struct Mapping {
    volume: String,
    device: PathBuf,
    state: String,
}

enum Repair {
    /// IO might wait forever, and with it the pod's end and the unmount. This makes it fail.
    Disconnect,
    StartSupervisor,
}

pub(crate) struct Mappings {
    client: Client,
    command: MapCommand,
    /// Held from a decision to its `map` or forced `unmap`. Never held during IO on a device, so a
    /// repair can free a call that is stuck.
    /// It holds the volumes that are being unmapped.
    deciding: Mutex<HashSet<String>>,
}

impl Mappings {
    pub(crate) fn new(client: Client, command: MapCommand) -> Self {
        Self { client, command, deciding: Mutex::default() }
    }

    async fn nbd(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new(&self.command.program);
        command.arg("nbd").args(arguments).arg("--json");
        execute(command.args(&self.command.cluster)).await
    }

    async fn list(&self) -> Result<Vec<Mapping>> {
        let listed = serde_json::from_slice(&self.nbd(&["ls"]).await?);
        let mut all: Vec<Mapping> = listed.or_internal("parse `ogee nbd ls`")?;
        all.retain(|mapping| is_ours(&mapping.device) && parse_id(&mapping.volume).is_some());
        Ok(all)
    }

    async fn find(&self, volume: &str) -> Result<Option<Mapping>> {
        Ok(self.list().await?.into_iter().find(|mapping| mapping.volume == volume))
    }

    /// The device of a volume, after any repair that it needs.
    pub(crate) async fn repaired(&self, volume: &str) -> Result<Option<PathBuf>> {
        // Let a repair that has begun come to its end.
        drop(self.deciding.lock().await);
        match self.find(volume).await? {
            Some(mapping) => self.repair(mapping).await,
            None => Ok(None),
        }
    }

    pub(crate) async fn map(&self, volume: &str, incoming: bool) -> Result<PathBuf> {
        let _deciding = self.deciding.lock().await;
        // A pod may still have the node of a disconnected device. It must not reach this volume.
        let mounts = mounts::all()?;
        let device =
            DEVICES.map(|index| PathBuf::from(format!("/dev/nbd{index}"))).find(|device| {
                !attribute(device, "pid").exists() && mounts.iter().all(|m| m.device != *device)
            });
        let device = device.ok_or_else(|| Status::resource_exhausted("no NBD device is free"))?;
        let option = format!("--device={}", device.display());
        let mut arguments = vec!["map", volume, &option];
        arguments.extend(incoming.then_some("--incoming"));
        self.nbd(&arguments).await?;
        Ok(device)
    }

    /// Flushes the device and detaches the volume. Fails while the device is in use.
    pub(crate) async fn unmap(&self, volume: &str, device: PathBuf) -> Result<()> {
        // The kernel drops writes that a fenced device refused, and reports that once. Keeping the
        // mapping would save nothing.
        if let Err(error) = blocking(|| std::fs::File::open(device)?.sync_all()).await {
            tracing::warn!(target: "controlpath", volume, %error, "cached writes have failed");
        }
        self.deciding.lock().await.insert(volume.to_owned());
        let done = self.nbd(&["unmap", volume]).await;
        self.deciding.lock().await.remove(volume);
        done.map(drop)
    }

    async fn diagnose(&self, mapping: &Mapping) -> Result<Option<Repair>> {
        if matches!(mapping.state.as_str(), "gone" | "outdated")
            || visible(&self.client, || self.client.volume(&mapping.volume)).await?.is_none()
        {
            return Ok(Some(Repair::Disconnect));
        }
        Ok((mapping.state == "unattended").then_some(Repair::StartSupervisor))
    }

    /// Returns the device, unless it is no longer mapped.
    async fn repair(&self, seen: Mapping) -> Result<Option<PathBuf>> {
        if self.diagnose(&seen).await?.is_none() {
            return Ok(Some(seen.device));
        }
        let unmapping = self.deciding.lock().await;
        let volume = seen.volume.as_str();
        // It may have been mapped anew since we looked.
        let Some(mapping) = self.find(volume).await? else { return Ok(None) };
        let is_unmapping = unmapping.contains(volume);
        match self.diagnose(&mapping).await? {
            // An unmap passes through these states.
            _ if is_unmapping && matches!(mapping.state.as_str(), "unattended" | "gone") => {}
            Some(Repair::Disconnect) => {
                tracing::warn!(target: "controlpath", volume, "this node has lost the volume");
                return self.nbd(&["unmap", volume, "--force"]).await.map(|_| None);
            }
            Some(Repair::StartSupervisor) => {
                tracing::info!(target: "controlpath", volume, "the mapping gets a new supervisor");
                let option = format!("--device={}", mapping.device.display());
                self.nbd(&["map", volume, &option]).await?;
            }
            None => {}
        }
        Ok(Some(mapping.device))
    }

    /// Repairs mappings without being asked: no call comes while a pod is stuck in IO.
    pub(crate) async fn watch(&self) -> Infallible {
        let warn = |error: &Status| tracing::warn!(target: "controlpath", "{}", error.message());
        loop {
            for mapping in self.list().await.inspect_err(warn).unwrap_or_default() {
                if let Err(error) = self.repair(mapping).await {
                    warn(&error);
                }
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

fn is_ours(device: &Path) -> bool {
    let index = device.to_str().and_then(|path| path.strip_prefix("/dev/nbd")?.parse().ok());
    index.is_some_and(|index| DEVICES.contains(&index))
}

/// The device of a volume as the kernel knows it. It may be one that has lost the volume.
pub(crate) fn device_of(volume: &str) -> Result<Option<PathBuf>> {
    let all = std::fs::read_dir("/sys/block").or_internal("list the block devices")?.flatten();
    let mut devices = all.map(|entry| Path::new("/dev").join(entry.file_name()));
    Ok(devices.find(|device| is_ours(device) && is_device_of(device, volume)))
}

fn attribute(device: &Path, name: &str) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join(name)
}

/// Whether the kernel knows this device as the mapping of this volume.
pub(crate) fn is_device_of(device: &Path, volume: &str) -> bool {
    let backend = std::fs::read_to_string(attribute(device, "backend")).unwrap_or_default();
    backend.trim_end().strip_prefix("ogee:") == Some(volume)
}

pub(crate) fn size_bytes(device: &Path) -> Result<u64> {
    let text = std::fs::read_to_string(attribute(device, "size")).or_internal(device.display())?;
    Ok(text.trim_end().parse::<u64>().or_internal(device.display())? * 512)
}

/// Reads past the page cache, so this fails on a device that is fenced.
pub(crate) async fn first_page(device: &Path) -> Result<Vec<u8>> {
    #[repr(align(4096))]
    struct Aligned([u8; PAGE]);
    let path = device.to_owned();
    let read = blocking(move || {
        let file = rustix::fs::open(path, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?;
        let mut page = Aligned([0; PAGE]);
        std::io::Read::read_exact(&mut std::fs::File::from(file), &mut page.0)?;
        Ok(page.0.to_vec())
    });
    read.await.or_internal(format!("read {}", device.display()))
}
