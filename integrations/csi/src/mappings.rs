//! The node's NBD devices. `ogee volume map` serves them, in processes that outlive the plugin. It
//! may run outside our container, so we use only its command line and its JSON output.
//!
//! Invariants: we never steal a volume from another client. We force an unmap only when the device
//! has lost its volume permanently, so that its cached writes cannot be saved anyway, or when it is
//! read-only and the volume has had a writer since it was mapped.

use crate::call::{OrInternal, Result, blocking, execute};
use crate::file_system::PAGE;
use crate::handles::find_volume;
use crate::{mounts, readers};
use ogee_common::owner::DiskId;
use ogee_sdk::{Client, Owner};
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

/// The NBD device numbers that the plugin uses. It touches no other devices. The kernel creates
/// them on demand.
const DEVICES: std::ops::Range<u32> = 1000..4096;
const WATCH_INTERVAL: Duration = Duration::from_secs(10);

/// How to run `ogee volume map`.
#[derive(Debug, Clone)]
pub struct MapCommand {
    /// `ogee`, or a program that passes its arguments on to it.
    pub program: PathBuf,
    /// The options that select the cluster and the certificate.
    pub cluster: Vec<OsString>,
}

/// A line of `ogee volume mapped`.
#[derive(Deserialize)]
struct Mapping {
    /// See [`name_of`].
    volume: String,
    /// The handle; `None` while the mapping starts.
    disk: Option<String>,
    device: PathBuf,
    state: String,
    read_only: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MapMode {
    Write,
    /// For the destination of a migration.
    Incoming,
    Read,
}

enum Repair {
    /// Force an unmap, which makes pending IO fail. Otherwise that IO might wait forever, and block
    /// the pod's termination and the unmount.
    Disconnect,
    StartSupervisor(Option<Owner>),
}

pub(crate) struct Mappings {
    client: Client,
    command: MapCommand,
    /// Held from deciding on a `map` or a forced `unmap` until it is done. Never held during IO on
    /// a device, so that a repair can unblock a call that is stuck in IO. The set contains the
    /// volumes that are being unmapped.
    deciding: Mutex<HashSet<String>>,
    /// Why the watcher could not list the mappings at its last try.
    failure: parking_lot::Mutex<Option<String>>,
}

impl Mappings {
    pub(crate) fn new(client: Client, command: MapCommand) -> Self {
        Self { client, command, deciding: Mutex::default(), failure: parking_lot::Mutex::default() }
    }

    /// Why this node cannot map volumes, even with a healthy cluster.
    pub(crate) fn fault(&self) -> Option<String> {
        if !Path::new("/sys/module/nbd").exists() {
            return Some("the kernel's NBD driver is missing; on the node: modprobe nbd".into());
        }
        self.failure.lock().clone()
    }

    async fn nbd(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = Command::new(&self.command.program);
        command.arg("volume").args(arguments).arg("--json");
        execute(command.args(&self.command.cluster)).await
    }

    async fn list(&self) -> Result<Vec<Mapping>> {
        let listed = serde_json::from_slice(&self.nbd(&["mapped"]).await?);
        let mut all: Vec<Mapping> = listed.or_internal("parse `ogee volume mapped`")?;
        all.retain(|mapping| owns_mapping(&mapping.device, &mapping.volume));
        Ok(all)
    }

    async fn find(&self, volume: &str) -> Result<Option<Mapping>> {
        let name = name_of(volume);
        Ok(self.list().await?.into_iter().find(|mapping| mapping.volume == name))
    }

    /// The device of a volume, after any repair that it needs.
    pub(crate) async fn repaired(&self, volume: &str) -> Result<Option<PathBuf>> {
        // Wait for a repair that is in progress.
        drop(self.deciding.lock().await);
        match self.find(volume).await? {
            Some(mapping) => self.repair(mapping).await,
            None => Ok(None),
        }
    }

    pub(crate) async fn map(&self, volume: &str, claim: &Owner, mode: MapMode) -> Result<PathBuf> {
        let _deciding = self.deciding.lock().await;
        // Skip devices that are still mounted somewhere. A pod may still have the device node of a
        // disconnected device, and would get access to this volume through it.
        let mounts = mounts::all()?;
        let device =
            DEVICES.map(|index| PathBuf::from(format!("/dev/nbd{index}"))).find(|device| {
                !attribute(device, "pid").exists() && mounts.iter().all(|m| m.device != *device)
            });
        let device = device.ok_or_else(|| Status::resource_exhausted("no NBD device is free"))?;
        self.map_on(&device, volume, Some(claim), mode).await.map(|()| device)
    }

    async fn map_on(
        &self,
        device: &Path,
        volume: &str,
        claim: Option<&Owner>,
        mode: MapMode,
    ) -> Result<()> {
        let mut values = vec![name_of(volume), format!("--device={}", device.display())];
        if let Some(Owner { id, name, .. }) = claim.filter(|_| mode != MapMode::Read) {
            values.extend([format!("--claim={id}"), format!("--claim-name={name}")]);
        }
        values
            .extend(crate::keys::staged(volume).map(|dir| format!("--key-dir={}", dir.display())));
        let mut arguments = vec!["map"];
        arguments.extend(values.iter().map(String::as_str));
        arguments.extend(match mode {
            MapMode::Write => None,
            MapMode::Incoming => Some("--incoming"),
            MapMode::Read => Some("--read-only"),
        });
        self.nbd(&arguments).await.map(drop)
    }

    /// Flushes the device and detaches the volume. Fails while the device is in use.
    pub(crate) async fn unmap(&self, volume: &str, device: PathBuf) -> Result<()> {
        // Unmap even if the flush fails. The kernel drops the writes that a fenced device has
        // refused, and reports that only once, so keeping the mapping would save no data.
        if let Err(error) = blocking(|| std::fs::File::open(device)?.sync_all()).await {
            tracing::warn!(target: "controlpath", volume, %error, "cached writes have failed");
        }
        self.deciding.lock().await.insert(volume.to_owned());
        let done = self.nbd(&["unmap", &name_of(volume)]).await;
        self.deciding.lock().await.remove(volume);
        done.map(drop)
    }

    async fn diagnose(&self, mapping: &Mapping) -> Result<Option<Repair>> {
        if matches!(mapping.state.as_str(), "gone" | "outdated") {
            return Ok(Some(Repair::Disconnect));
        }
        let Some(disk) = &mapping.disk else { return Ok(None) };
        let Some(volume) = find_volume(&self.client, disk).await? else {
            return Ok(Some(Repair::Disconnect));
        };
        if mapping.read_only && !readers::is_current(disk, &volume)? {
            return Ok(Some(Repair::Disconnect));
        }
        let claim = volume.owner.filter(Owner::is_claim);
        Ok((mapping.state == "unattended").then_some(Repair::StartSupervisor(claim)))
    }

    /// Repairs a mapping if it needs that. Returns its device, or `None` if it is no longer mapped.
    async fn repair(&self, seen: Mapping) -> Result<Option<PathBuf>> {
        let (Some(_), Some(volume)) = (self.diagnose(&seen).await?, seen.disk.as_deref()) else {
            return Ok(Some(seen.device));
        };
        let unmapping = self.deciding.lock().await;
        // Look again under the lock, because the volume may have been mapped again meanwhile.
        let Some(mapping) = self.find(volume).await? else { return Ok(None) };
        let is_unmapping = unmapping.contains(volume);
        match self.diagnose(&mapping).await? {
            // A normal unmap passes through these states, so they need no repair.
            _ if is_unmapping && matches!(mapping.state.as_str(), "unattended" | "gone") => {}
            Some(Repair::Disconnect) => {
                tracing::warn!(target: "controlpath", volume, "this node has lost the volume");
                return self.nbd(&["unmap", &name_of(volume), "--force"]).await.map(|_| None);
            }
            Some(Repair::StartSupervisor(claim)) => {
                tracing::info!(target: "controlpath", volume, "the mapping gets a new supervisor");
                let mode = if mapping.read_only { MapMode::Read } else { MapMode::Write };
                self.map_on(&mapping.device, volume, claim.as_ref(), mode).await?;
            }
            None => {}
        }
        Ok(Some(mapping.device))
    }

    /// Repairs mappings periodically, because no CSI call arrives while a pod is stuck in IO.
    pub(crate) async fn watch(&self) -> Infallible {
        let warn = |error: &Status| tracing::warn!(target: "controlpath", "{}", error.message());
        loop {
            let listed = self.list().await.inspect_err(warn);
            *self.failure.lock() = listed.as_ref().err().map(|error| error.message().to_owned());
            for mapping in listed.unwrap_or_default() {
                if let Err(error) = self.repair(mapping).await {
                    warn(&error);
                }
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }
}

/// What `ogee volume map` and the kernel call a handle: `disk:HANDLE`. Empty if the text is no
/// handle.
fn name_of(volume: &str) -> String {
    volume.parse().map(|disk: DiskId| disk.selector().to_string()).unwrap_or_default()
}

/// Whether a line of `ogee volume mapped` is one of the plugin's mappings. A pod may need such a
/// device even while no process has it open.
pub fn owns_mapping(device: &Path, volume: &str) -> bool {
    is_ours(device) && DiskId::from_path(volume).is_some()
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
    backend.trim_end().strip_prefix("ogee:") == Some(&name_of(volume))
}

pub(crate) fn is_read_only(device: &Path) -> Result<bool> {
    let text = std::fs::read_to_string(attribute(device, "ro")).or_internal(device.display())?;
    Ok(text.trim_end() == "1")
}

pub(crate) fn size_bytes(device: &Path) -> Result<u64> {
    let text = std::fs::read_to_string(attribute(device, "size")).or_internal(device.display())?;
    Ok(text.trim_end().parse::<u64>().or_internal(device.display())? * 512)
}

/// Reads the device's first page, bypassing the page cache, so this fails on a fenced device.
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
