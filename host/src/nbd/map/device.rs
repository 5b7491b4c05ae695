//! Reads the state of an NBD device from `/sys` and `/proc`: whether it is attached, its backend,
//! and its users.
//!
//! Sources: sysfs-block, `drivers/block/nbd.c` (`pid`, `backend`), proc(5). This module changes
//! nothing but the size limit of discards. It misses a use that starts after the check, so `unmap`
//! also opens the device exclusively, which excludes mounts and swap.

use crate::error::{OnFile, Result};
use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};

/// The longest discard that the kernel may send. The client sends the requests for all chunks of
/// such a range at once, so discards finish roughly in order. Discards of the kernel's default of
/// 4 GiB take turns instead, and on a slow cluster they could all time out again and again.
const DISCARD_BYTES_MAX: u64 = 256 << 20;

/// The path of a device.
pub fn device_path(index: u32) -> PathBuf {
    Path::new("/dev").join(format!("nbd{index}"))
}

/// The text of a file; empty if it cannot be read.
fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The entries of a folder, as far as they can be read: a process may exit during a scan.
fn entries(folder: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    std::fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Counts of a device's requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestCounts {
    pub completed: u64,
    pub in_flight: u64,
}

/// The roots of `/sys` and `/proc`.
#[derive(Debug, Clone)]
pub(crate) struct System {
    sys: PathBuf,
    proc: PathBuf,
}

impl Default for System {
    fn default() -> Self {
        Self { sys: "/sys".into(), proc: "/proc".into() }
    }
}

impl System {
    fn block(&self, index: u32) -> PathBuf {
        self.sys.join("block").join(format!("nbd{index}"))
    }

    pub(crate) fn is_attached(&self, index: u32) -> bool {
        self.block(index).join("pid").exists()
    }

    /// The backend identifier given at attach time. Needs Linux 5.14 or newer.
    fn backend(&self, index: u32) -> Option<String> {
        let text = std::fs::read_to_string(self.block(index).join("backend")).ok()?;
        Some(text.trim_end().to_owned())
    }

    /// Whether the device is attached to this backend. On older kernels any backend matches.
    pub(crate) fn is_attached_to(&self, index: u32, backend: &str) -> bool {
        self.is_attached(index) && self.backend(index).is_none_or(|found| found == backend)
    }

    /// The device that is attached to this backend.
    pub(crate) fn find(&self, backend: &str) -> Option<u32> {
        let names =
            entries(&self.sys.join("block")).filter_map(|e| e.file_name().into_string().ok());
        let mut indices = names.filter_map(|name| name.strip_prefix("nbd")?.parse().ok());
        indices.find(|index| {
            self.is_attached(*index) && self.backend(*index).as_deref() == Some(backend)
        })
    }

    /// The logical block size of an attached device.
    pub(crate) fn block_bytes(&self, index: u32) -> Option<u64> {
        read(&self.block(index).join("queue/logical_block_size")).trim().parse().ok()
    }

    /// Lowers the device's limit for one discard to [`DISCARD_BYTES_MAX`]. The kernel may wait for
    /// the requests in flight before it changes a limit, so the device must have its connections.
    pub(crate) fn limit_discards(&self, index: u32) -> Result<()> {
        let path = self.block(index).join("queue/discard_max_bytes");
        if read(&path).trim().parse::<u64>().is_ok_and(|bytes| bytes <= DISCARD_BYTES_MAX) {
            return Ok(());
        }
        std::fs::write(&path, DISCARD_BYTES_MAX.to_string()).on_file("write", &path)
    }

    /// Reads the device's `stat` (the kernel's `Documentation/block/stat.rst`).
    pub(crate) fn requests(&self, index: u32) -> RequestCounts {
        let stat = read(&self.block(index).join("stat"));
        let field = |at| stat.split_whitespace().nth(at).and_then(|n| n.parse().ok()).unwrap_or(0);
        let [reads, writes, in_flight, discards]: [u64; 4] = [0, 4, 8, 11].map(field);
        RequestCounts { completed: reads + writes + discards, in_flight }
    }

    /// Names and numbers (`major:minor`) of the device and its partitions.
    fn parts(&self, index: u32) -> Vec<(String, String)> {
        let block = self.block(index);
        let name = format!("nbd{index}");
        let number = |dir: &Path| read(&dir.join("dev")).trim().to_owned();
        let mut parts = vec![(name.clone(), number(&block))];
        for entry in entries(&block) {
            let part = entry.file_name().to_string_lossy().into_owned();
            if part.starts_with(&format!("{name}p")) {
                parts.push((part, number(&entry.path())));
            }
        }
        parts
    }

    /// Describes a user of the device or its partitions: a mount, a stacked device, swap, or a
    /// process that has it open.
    pub(crate) fn user(&self, index: u32) -> Result<Option<String>> {
        let parts = self.parts(index);
        let numbers: BTreeSet<&str> = parts.iter().map(|(_, number)| number.as_str()).collect();
        let mounts = self.proc.join("self/mountinfo");
        let text = std::fs::read_to_string(&mounts).on_file("read", &mounts)?;
        for line in text.lines() {
            let mut fields = line.split(' ');
            if fields.nth(2).is_some_and(|number| numbers.contains(number)) {
                return Ok(Some(format!("mounted on {}", fields.nth(1).unwrap_or("?"))));
            }
        }
        for (part, _) in &parts {
            let block = self.block(index);
            let dir = if part == &parts[0].0 { block } else { block.join(part) };
            if let Some(holder) = entries(&dir.join("holders")).next() {
                return Ok(Some(format!("used by {}", holder.file_name().to_string_lossy())));
            }
        }
        let paths: BTreeSet<PathBuf> =
            parts.iter().map(|(part, _)| Path::new("/dev").join(part)).collect();
        let swaps = read(&self.proc.join("swaps"));
        let mut swapped = swaps.lines().filter_map(|line| line.split(' ').next());
        if swapped.any(|path| paths.contains(Path::new(path))) {
            return Ok(Some("used for swap".to_owned()));
        }
        Ok(self.opened_by(&paths))
    }

    /// A process that has one of these open.
    fn opened_by(&self, paths: &BTreeSet<PathBuf>) -> Option<String> {
        for process in entries(&self.proc) {
            let name = process.file_name().to_string_lossy().into_owned();
            if !name.bytes().all(|b| b.is_ascii_digit()) {
                continue;
            }
            let files = entries(&process.path().join("fd"));
            let mut targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
            if targets.any(|target| paths.contains(&target)) {
                let command = read(&process.path().join("comm"));
                return Some(format!("opened by process {name} ({})", command.trim()));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn tree() -> (System, tempfile::TempDir) {
        let dir = tempfile::tempdir().expect("a folder");
        let system = System { sys: dir.path().join("sys"), proc: dir.path().join("proc") };
        for (name, number) in
            [("nbd0", "43:0"), ("nbd0/nbd0p1", "43:1"), ("nbd1", "43:32"), ("nbd10", "43:320")]
        {
            let block = system.sys.join("block").join(name);
            fs::create_dir_all(block.join("holders")).expect("made");
            fs::write(block.join("dev"), format!("{number}\n")).expect("written");
        }
        fs::create_dir_all(system.proc.join("self")).expect("made");
        let mounts = "22 1 0:21 / /proc rw - proc proc rw\n23 1 8:1 / / rw - ext4 /dev/sda1 rw\n";
        fs::write(system.proc.join("self/mountinfo"), mounts).expect("written");
        (system, dir)
    }

    #[test]
    fn a_device_is_found_by_its_backend() {
        let (system, _dir) = tree();
        assert!(!system.is_attached(1) && system.find("ogee:a").is_none());
        for (index, backend) in [(1, "ogee:a"), (10, "ogee:b")] {
            fs::write(system.block(index).join("pid"), "1\n").expect("written");
            fs::write(system.block(index).join("backend"), format!("{backend}\n"))
                .expect("written");
        }
        assert_eq!(
            (system.find("ogee:a"), system.find("ogee:b"), system.find("ogee:")),
            (Some(1), Some(10), None)
        );
        assert!(
            system.is_attached_to(1, "ogee:a")
                && !system.is_attached_to(1, "ogee:b")
                && !system.is_attached_to(0, "ogee:a")
        );
        fs::remove_file(system.block(1).join("backend")).expect("removed");
        assert!(system.is_attached_to(1, "ogee:a"), "an old kernel does not tell");
    }

    #[test]
    fn the_block_size_is_that_of_the_kernel() {
        let (system, _dir) = tree();
        assert_eq!(system.block_bytes(1), None);
        fs::create_dir(system.block(1).join("queue")).expect("made");
        fs::write(system.block(1).join("queue/logical_block_size"), "4096\n").expect("written");
        assert_eq!(system.block_bytes(1), Some(4096));
    }

    #[test]
    fn every_kind_of_use_is_seen() {
        let (system, _dir) = tree();
        let used = || system.user(0).expect("looked").unwrap_or_default();
        assert_eq!(used(), "");
        let process = system.proc.join("77");
        fs::create_dir_all(process.join("fd")).expect("made");
        fs::write(process.join("comm"), "dd\n").expect("written");
        std::os::unix::fs::symlink("/dev/nbd10", process.join("fd/3")).expect("a link");
        assert_eq!(used(), "", "another device");
        std::os::unix::fs::symlink("/dev/nbd0p1", process.join("fd/4")).expect("a link");
        assert_eq!(used(), "opened by process 77 (dd)");
        fs::write(system.proc.join("swaps"), "Filename Type\n/dev/nbd0 partition 1 0 -2\n")
            .expect("written");
        assert_eq!(used(), "used for swap");
        fs::create_dir(system.block(0).join("nbd0p1/holders/dm-3")).expect("made");
        assert_eq!(used(), "used by dm-3");
        fs::write(
            system.proc.join("self/mountinfo"),
            "40 1 43:1 / /mnt/a rw - ext4 /dev/nbd0p1 rw\n",
        )
        .expect("written");
        assert_eq!(used(), "mounted on /mnt/a");
        assert_eq!(system.user(1).expect("looked"), None);
    }
}
