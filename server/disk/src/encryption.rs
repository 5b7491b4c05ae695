//! Detects whether a folder lies on dm-crypt, by following its stack of block devices in sysfs.
//!
//! Invariant: a folder counts as encrypted only if every path down to a disk passes through
//! dm-crypt. What cannot be read counts as plain. The units hide `/dev`, so nothing here uses it.

use rustix::fs::{major, minor};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The prefixes that cryptsetup gives the UUIDs of encrypting devices. Other cryptsetup devices,
/// such as `CRYPT-INTEGRITY`, do not encrypt.
const ENCRYPTING: [&str; 3] = ["CRYPT-LUKS1-", "CRYPT-LUKS2-", "CRYPT-PLAIN-"];

/// Whether all of a folder's data is stored on dm-crypt. Always false on btrfs and ZFS, where a
/// file's device number does not identify a block device.
pub fn is_on_dm_crypt(folder: &Path) -> bool {
    fs::metadata(folder).is_ok_and(|metadata| {
        let number = format!("{}:{}", major(metadata.dev()), minor(metadata.dev()));
        is_encrypted(&Path::new("/sys/dev/block").join(number))
    })
}

/// Whether every path from a block device down to a disk passes through dm-crypt. `device` is the
/// device's folder in sysfs, or a link to that folder.
pub fn is_encrypted(device: &Path) -> bool {
    if device.join("partition").exists() {
        return is_encrypted(&device.join(".."));
    }
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if ENCRYPTING.into_iter().any(|prefix| uuid.starts_with(prefix)) {
        return true;
    }
    let below = lower_devices(device).unwrap_or_default();
    !below.is_empty() && below.iter().all(|lower| is_encrypted(lower))
}

fn lower_devices(device: &Path) -> std::io::Result<Vec<PathBuf>> {
    fs::read_dir(device.join("slaves"))?.map(|entry| entry.map(|entry| entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_device_is_encrypted_if_every_path_to_a_disk_passes_dm_crypt() {
        let sys = tempfile::tempdir().expect("a folder");
        let link = |name: &str| sys.path().join(name.replace('/', "-"));
        for (name, uuid, below, expected) in [
            ("sda", "", "", false),
            ("sda/p1", "", "", false),
            ("sdb", "", "", false),
            ("luks", "CRYPT-LUKS2-01-luks", "sda/p1", true),
            ("headerless", "CRYPT-PLAIN-headerless", "sdb", true),
            ("integrity", "CRYPT-INTEGRITY-integrity", "sdb", false),
            ("md0", "", "luks headerless", true),
            ("md0/p1", "", "", true),
            ("lv", "LVM-01", "md0/p1", true),
            ("half", "LVM-02", "luks sdb", false),
            ("above", "CRYPT-LUKS1-02-above", "half", true),
        ] {
            let device = sys.path().join("devices").join(name);
            fs::create_dir_all(device.join("slaves")).expect("made");
            symlink(&device, link(name)).expect("linked");
            if name.contains('/') {
                fs::write(device.join("partition"), "1").expect("written");
            }
            if !uuid.is_empty() {
                fs::create_dir(device.join("dm")).expect("made");
                fs::write(device.join("dm/uuid"), uuid).expect("written");
            }
            for (n, lower) in below.split_whitespace().enumerate() {
                symlink(link(lower), device.join(format!("slaves/{n}"))).expect("linked");
            }
            assert_eq!(is_encrypted(&link(name)), expected, "{name}");
        }
        assert!(!is_encrypted(&link("missing")));
        assert!(!is_on_dm_crypt(Path::new("/proc")));
    }
}
