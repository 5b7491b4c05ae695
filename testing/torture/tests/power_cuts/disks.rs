//! Disks with a volatile write cache: files in memory, served by FUSE, to put under loop devices.
//!
//! Shutting a file system down keeps direct writes that were never flushed. These disks lose them.
//! They live in a process of their own: a process that waits for its own FUSE server cannot die.

use anyhow::{Context, Result, bail, ensure};
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request,
    WriteFlags,
};
use ogee_testkit::process::{kill_now, tied};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// One for each daemon.
const DISKS: usize = 6;
/// Small enough that a leak at each start fills it. Only written pages take memory.
const DISK_BYTES: usize = 1 << 30;
/// A cut keeps or loses each physical sector as a whole.
const SECTOR_BYTES: usize = 4096;
/// The inode of disk 0.
const FIRST_INODE: u64 = 2;

/// A write to one sector since the last flush.
struct CachedWrite {
    offset: usize,
    old: Vec<u8>,
    new: Vec<u8>,
}

struct Disk {
    content: Vec<u8>,
    cache: Vec<CachedWrite>,
}

impl Disk {
    fn write(&mut self, mut offset: usize, mut data: &[u8]) {
        while !data.is_empty() {
            let (new, rest) = data.split_at(data.len().min(SECTOR_BYTES - offset % SECTOR_BYTES));
            let place = &mut self.content[offset..offset + new.len()];
            // Zeros over zeros would only cost memory.
            if place != new || new != &[0; SECTOR_BYTES][..new.len()] {
                self.cache.push(CachedWrite { offset, old: place.to_vec(), new: new.to_vec() });
                place.copy_from_slice(new);
            }
            offset += new.len();
            data = rest;
        }
    }

    /// Keeps each cached write with this probability. Returns how many bytes were lost.
    fn lose_cache(&mut self, probability: f64, rng: &mut StdRng) -> usize {
        for write in self.cache.iter().rev() {
            self.content[write.offset..][..write.old.len()].copy_from_slice(&write.old);
        }
        let mut lost = 0;
        for write in self.cache.drain(..) {
            if rng.random_bool(probability) {
                self.content[write.offset..][..write.new.len()].copy_from_slice(&write.new);
            } else {
                lost += write.new.len();
            }
        }
        lost
    }
}

struct Rack {
    disks: Vec<Disk>,
    has_power: bool,
    ignores_flushes: bool,
}

impl Rack {
    fn powered(&mut self, inode: INodeNo) -> Option<&mut Disk> {
        self.disks.get_mut(index(inode.0 - FIRST_INODE)).filter(|_| self.has_power)
    }
}

struct RackFiles(Arc<Mutex<Rack>>);

fn index(number: u64) -> usize {
    usize::try_from(number).expect("a 64-bit machine")
}

fn attributes(ino: INodeNo) -> FileAttr {
    FileAttr {
        ino,
        size: DISK_BYTES as u64,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if ino == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile },
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        flags: 0,
        blksize: 4096,
    }
}

impl Filesystem for RackFiles {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match name.to_string_lossy().parse::<u64>() {
            Ok(n) => {
                reply.entry(&Duration::ZERO, &attributes(INodeNo(FIRST_INODE + n)), Generation(0))
            }
            Err(_) => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&Duration::ZERO, &attributes(inode));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let [from, to] = [offset, offset + u64::from(size)].map(|at| index(at).min(DISK_BYTES));
        match self.0.lock().powered(inode) {
            Some(disk) => reply.data(&disk.content[from..to]),
            None => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut rack = self.0.lock();
        let Some(disk) = rack.powered(inode) else { return reply.error(Errno::EIO) };
        disk.write(index(offset), data);
        reply.written(u32::try_from(data.len()).expect("FUSE counts in 32 bits"));
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let mut rack = self.0.lock();
        let is_honest = !rack.ignores_flushes;
        let Some(disk) = rack.powered(inode) else { return reply.error(Errno::EIO) };
        if is_honest {
            disk.cache.clear();
        }
        reply.ok();
    }
}

/// The process of the disks. It answers each order on its input with the number of bytes lost.
pub(crate) fn serve(folder: &Path, seed: u64) -> Result<()> {
    let disks = (0..DISKS).map(|_| Disk { content: vec![0; DISK_BYTES], cache: vec![] }).collect();
    let rack = Arc::new(Mutex::new(Rack { disks, has_power: false, ignores_flushes: false }));
    let files = RackFiles(Arc::clone(&rack));
    let _mounted =
        fuser::spawn_mount(files, folder, &fuser::Config::default()).context("mount FUSE")?;
    let mut rng = StdRng::seed_from_u64(seed);
    for order in std::io::stdin().lines() {
        let rack = &mut *rack.lock();
        let mut lost = 0;
        match order?.as_str() {
            "on" => rack.has_power = true,
            "ignore flushes" => rack.ignores_flushes = true,
            "cut" => {
                rack.has_power = false;
                for disk in &mut rack.disks {
                    // The control keeps nothing, so that its file systems stay consistent.
                    let choice = if rack.ignores_flushes { 0 } else { rng.random_range(0..4) };
                    lost += disk.lose_cache([0.0, 0.5, 0.9, 1.0][choice], &mut rng);
                }
            }
            other => bail!("unknown order {other:?}"),
        }
        println!("{lost}");
    }
    Ok(())
}

/// Controls the process of the disks.
pub(crate) struct VolatileDisks {
    process: Child,
    folder: PathBuf,
}

impl VolatileDisks {
    /// Makes empty disks appear in a new folder.
    pub(crate) fn start(folder: PathBuf, seed: u64) -> Result<Self> {
        std::fs::create_dir(&folder)?;
        let mut command = tied(std::env::current_exe()?);
        command.args(["--serve-disks", &seed.to_string()]).arg(&folder);
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut disks = Self { process, folder };
        disks.power_on()?;
        Ok(disks)
    }

    /// The image of a disk.
    pub(crate) fn path(&self, number: usize) -> PathBuf {
        self.folder.join(number.to_string())
    }

    /// Cuts the power of all disks at one instant. Returns how many written bytes they lost.
    pub(crate) fn cut(&mut self) -> Result<u64> {
        self.order("cut")
    }

    pub(crate) fn power_on(&mut self) -> Result<()> {
        self.order("on").map(drop)
    }

    pub(crate) fn ignore_flushes(&mut self) -> Result<()> {
        self.order("ignore flushes").map(drop)
    }

    fn order(&mut self, order: &str) -> Result<u64> {
        writeln!(self.process.stdin.as_mut().context("a pipe")?, "{order}")?;
        let mut answer = String::new();
        BufReader::new(self.process.stdout.as_mut().context("a pipe")?).read_line(&mut answer)?;
        ensure!(!answer.is_empty(), "the process of the disks has ended");
        Ok(answer.trim().parse()?)
    }
}

impl Drop for VolatileDisks {
    fn drop(&mut self) {
        kill_now(&mut self.process);
        // If this fails, the mount ends with our namespace.
        drop(tied("umount").arg("--lazy").arg(&self.folder).output());
    }
}
