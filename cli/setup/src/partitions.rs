//! Divides a fast drive among several chunkservers
//! (`docs/adr/0061-several-chunkservers-per-drive.md`).
//!
//! Each gets a partition with its own file system, so that it can count and reserve its space as it
//! does on a whole drive. The partitions carry a name by which a repeated command recognises them.

use crate::Result;
use crate::device::{BlockDevice, DEVICE_BYTES_MIN, run_tool, run_tool_with_input};
use ogee_cli_support::fail::{self, OnFile};
use ogee_common::size::ByteLen;
use procfs::Current as _;
use std::fs;
use std::path::{Path, PathBuf};

/// The name in the partition table of each partition that Ogee creates.
const NAME: &str = "ogee";
/// By default, a drive gets at most this many chunkservers.
const DEFAULT_MAX: u64 = 4;
/// By default, no partition is smaller, because each chunkserver has its own log and reserve.
const DEFAULT_BYTES_MIN: u64 = 200 << 30;
/// By default, a host gets at most one chunkserver for this many cores and for `MEMORY_BYTES_EACH`
/// of memory, which leaves half of both to guests and the kernel.
const CORES_EACH: u64 = 2;
const MEMORY_BYTES_EACH: u64 = 4 << 30;
/// Left free for the two copies of the partition table, and for alignment.
const TABLE_MIB: u64 = 4;

/// What the NVMe drives of a host share.
#[derive(Debug, Clone, Copy)]
struct HostResources {
    cores: u64,
    memory_bytes: u64,
    nvme_drives: u64,
}

impl HostResources {
    fn of_this_host() -> Self {
        let names = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        // With multipath, each path to a namespace is a hidden device of its own.
        let is_hidden =
            |at: &Path| fs::read(at.join("hidden")).is_ok_and(|it| it.starts_with(b"1"));
        let drives = names.map(|it| it.path()).filter(|at| is_nvme(at) && !is_hidden(at));
        Self {
            cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
            memory_bytes: procfs::Meminfo::current().map_or(0, |memory| memory.mem_total),
            nvme_drives: drives.count() as u64,
        }
    }

    /// The number of chunkservers for an NVMe drive of this size.
    fn chunkservers_for(self, drive_bytes: u64) -> u64 {
        let of_host = (self.cores / CORES_EACH).min(self.memory_bytes / MEMORY_BYTES_EACH);
        (of_host / self.nvme_drives.max(1))
            .min(drive_bytes / DEFAULT_BYTES_MIN)
            .clamp(1, DEFAULT_MAX)
    }
}

fn is_nvme(sysfs: &Path) -> bool {
    sysfs.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme"))
}

/// A partition table of equal partitions that has not been written yet.
#[derive(Debug, Clone)]
pub(crate) struct PartitionPlan {
    pub(crate) drive: BlockDevice,
    /// The id of the table, which is also the name of the drive for the MDS.
    pub(crate) id: String,
    pub(crate) count: usize,
    mib_each: u64,
}

impl PartitionPlan {
    /// Plans `wanted` partitions, or by default as many as suit the drive and this host. Returns
    /// `None` if the device gets one chunkserver, which needs no partition table. Fails with
    /// `Usage` if the device cannot be divided as wanted.
    pub(crate) fn new(drive: &BlockDevice, wanted: Option<u16>) -> Result<Option<Self>> {
        let shown = drive.path.display();
        let bytes = drive.bytes()?;
        // Partitions and devices of the device mapper cannot have partitions.
        let range = fs::read_to_string(drive.sysfs.join("ext_range")).unwrap_or_default();
        let is_divisible = range.trim().parse::<u32>().is_ok_and(|range| range > 1);
        let count = match wanted {
            Some(wanted) => u64::from(wanted),
            None if is_divisible && is_nvme(&drive.sysfs) => {
                HostResources::of_this_host().chunkservers_for(bytes)
            }
            None => 1,
        };
        if count <= 1 {
            return Ok(None);
        }
        if !is_divisible {
            return Err(fail::usage(format!(
                "{shown} cannot have partitions; name a whole drive, or omit --chunkservers"
            )));
        }
        let mib_each = (bytes >> 20).saturating_sub(TABLE_MIB) / count;
        if mib_each << 20 < DEVICE_BYTES_MIN {
            return Err(fail::usage(format!(
                "{shown} has {}, and each of {count} chunkservers needs more than {}; give a lower \
                 number to --chunkservers",
                ByteLen(bytes),
                ByteLen(DEVICE_BYTES_MIN)
            )));
        }
        run_tool("sfdisk --version", &[]).map_err(|error| {
            error.followed_by("install the package fdisk, or add --chunkservers 1")
        })?;
        let random = Path::new("/proc/sys/kernel/random/uuid");
        let id = fs::read_to_string(random).on_file("read", random)?.trim().to_owned();
        let count = usize::try_from(count).expect("it comes from a u16");
        Ok(Some(Self { drive: drive.clone(), id, count, mib_each }))
    }

    /// Erases the drive and writes the table.
    pub(crate) fn write(&self) -> Result<()> {
        self.drive.erase_signatures()?;
        let mut script = format!("label: gpt\nlabel-id: {}\n", self.id);
        for _ in 0..self.count {
            script += &format!("size={}MiB, name={NAME}\n", self.mib_each);
        }
        let sfdisk = "sfdisk --quiet --lock --wipe always --wipe-partitions always";
        run_tool_with_input(sfdisk, &[&self.drive.path], &script).map(drop)
    }

    /// The partition with this index, from 0, after [`Self::write`].
    pub(crate) fn partition(&self, index: usize) -> Result<BlockDevice> {
        own_partitions(&self.drive)?.into_iter().nth(index).ok_or_else(|| {
            let shown = self.drive.path.display();
            fail::failure(format!("{shown} lacks the partitions that sfdisk wrote; see: dmesg"))
        })
    }
}

/// The partitions of a drive that Ogee has divided, in their order. Empty for any other device.
pub(crate) fn own_partitions(drive: &BlockDevice) -> Result<Vec<BlockDevice>> {
    if !drive.signatures()?.iter().any(|signature| signature.kind == "gpt") {
        return Ok(vec![]);
    }
    // partx fails for a table without partitions.
    let names = run_tool("partx --raw --noheadings --output NAME", &[&drive.path]);
    let names = names.unwrap_or_default();
    if names.is_empty() || names.lines().any(|name| name != NAME) {
        return Ok(vec![]);
    }
    // udev removes and adds all partitions again when a program has written to their drive. Hosts
    // without udev lack this command.
    let _ = run_tool("udevadm settle --timeout=10", &[]);
    let listed =
        || drive.parts().map(|parts| Vec::from_iter(parts.into_iter().filter(|it| it != drive)));
    if listed()?.len() != names.lines().count() {
        run_tool("partx --update", &[&drive.path])?;
    }
    let mut partitions = listed()?;
    // This puts p2 before p10.
    partitions.sort_by_key(|it| (it.path.as_os_str().len(), it.path.clone()));
    Ok(partitions)
}

/// The one drive below a partition, or below a layer such as dm-crypt. `None` for a whole drive,
/// and for a device that spans several drives.
pub(crate) fn drive_below(device: &BlockDevice) -> Option<PathBuf> {
    let [drive] = &ogee_chunkserver::daemon::drives_of(&device.sysfs)[..] else { return None };
    Some(PathBuf::from(&drive.device)).filter(|drive| *drive != device.path)
}

/// The partition table of a drive.
pub(crate) struct PartitionTable {
    pub(crate) id: String,
    /// The device node of the drive.
    pub(crate) drive: PathBuf,
}

impl PartitionTable {
    /// The table of the [`drive_below`] a device, if that drive has one.
    pub(crate) fn below(device: &BlockDevice) -> Option<Self> {
        let drive = drive_below(device)?;
        let id = run_tool("blkid --probe --match-tag PTUUID --output value", &[&drive]).ok()?;
        Some(Self { id: id.trim().to_owned(), drive }).filter(|table| !table.id.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_follows_the_cores_the_memory_and_the_size_of_the_drive() {
        for (cores, memory_gib, nvme_drives, drive_gib, expected) in [
            (2, 24, 1, 4000, 1),
            (8, 64, 1, 4000, 4),
            (64, 512, 2, 4000, 4),
            (16, 64, 4, 4000, 2),
            (8, 64, 12, 4000, 1),
            (64, 8, 1, 4000, 2),
            (64, 512, 1, 480, 2),
            (64, 512, 1, 100, 1),
        ] {
            let host = HostResources { cores, memory_bytes: memory_gib << 30, nvme_drives };
            assert_eq!(
                host.chunkservers_for(drive_gib << 30),
                expected,
                "{host:?}, {drive_gib} GiB"
            );
        }
    }
}
