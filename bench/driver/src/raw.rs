//! The raw disk: direct IO on one file that was fully written beforehand.
//!
//! A write at depth 1 is a write and an fdatasync, as a database does it; at higher depths nothing
//! is synced, so those writes are not durable and are the disk's ceiling.

use crate::fio::fill;
use crate::generator::{Settings, Subject};
use crate::load::{DISK_LOADS, Load};
use crate::row::Run;
use crate::system::{Group, Point, points};
use anyhow::Result;
use std::path::PathBuf;

pub(crate) const RAW: &str = "raw-disk";

/// The file that raw IO and qemu-storage-daemon use.
fn file(settings: &Settings) -> PathBuf {
    settings.folder.join("raw")
}

/// Writes the file in full, unless that was done.
pub(crate) fn ensure_file(settings: &Settings) -> Result<PathBuf> {
    let path = file(settings);
    if !std::fs::metadata(&path).is_ok_and(|found| found.len() == settings.size) {
        let name = format!("--filename={}", path.display());
        fill(&[&name, "--ioengine=libaio", "--direct=1"], settings.size, &[])?;
    }
    Ok(path)
}

/// fio's engine options for a load.
pub(crate) fn engine(load: &Load) -> &'static [&'static str] {
    match load.depth {
        1 if load.pattern.writes() => &["--ioengine=psync", "--direct=1", "--fdatasync=1"],
        1 => &["--ioengine=psync", "--direct=1"],
        _ => &["--ioengine=libaio", "--direct=1"],
    }
}

#[derive(Debug)]
pub(crate) struct Raw;

impl Group for Raw {
    fn what(&self) -> &'static str {
        "the disk itself"
    }

    fn points(&self) -> Vec<Point> {
        points(RAW, &DISK_LOADS)
    }

    fn start(&mut self, settings: &Settings) -> Result<()> {
        ensure_file(settings).map(drop)
    }

    fn run(&mut self, settings: &Settings, point: &Point, seed: u64) -> Result<Run> {
        let name = format!("--filename={}", file(settings).display());
        let engine = [&[name.as_str()][..], engine(&point.load)].concat();
        settings.fio(&point.load, seed, &engine, &Subject { processes: &[], replicas: 1 }, &[])
    }

    fn stop(&mut self) -> Result<()> {
        Ok(())
    }
}
