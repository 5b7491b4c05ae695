//! How messages for people name a disk and its drives.

use crate::mds::{Chunkserver, DiskFaultKind, DiskLocation, Drive};
use std::fmt;
use std::path::Path;

impl DiskLocation {
    /// The mount point, if the data folder is at the top of a disk of its own. Otherwise the folder.
    pub fn path(&self) -> &str {
        let is_at_top = Path::new(&self.data_dir).parent() == Some(Path::new(&self.mount_point));
        if is_at_top && self.mount_point.len() > 1 { &self.mount_point } else { &self.data_dir }
    }

    /// For example "chunkserver 5 on node2:/srv/disk1".
    pub fn name(&self, chunkserver: u32, host: &str) -> String {
        match self.path() {
            "" => format!("chunkserver {chunkserver} on {host}"),
            path => format!("chunkserver {chunkserver} on {host}:{path}"),
        }
    }
}

impl Chunkserver {
    /// See [`DiskLocation::path`]. Empty if the chunkserver has never reported it.
    pub fn path(&self) -> &str {
        self.location.as_ref().map_or("", DiskLocation::path)
    }

    /// See [`DiskLocation::name`].
    pub fn name(&self) -> String {
        self.location.as_ref().unwrap_or(&DiskLocation::default()).name(self.id, &self.host)
    }

    /// Whether both are the same chunkserver, or use partitions of the same drive.
    pub fn shares_drive_with(&self, other: &Self) -> bool {
        self.id == other.id
            || (!self.drive.is_empty() && (&self.host, &self.drive) == (&other.host, &other.drive))
    }
}

/// Formats the drive as "/dev/sdb MODEL serial NUMBER", leaving out the parts that are unknown.
impl fmt::Display for Drive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.device)?;
        let parts = [(" ", &self.model), (" serial ", &self.serial)];
        let mut known = parts.into_iter().filter(|(_, value)| !value.is_empty());
        known.try_for_each(|(label, value)| write!(f, "{label}{value}"))
    }
}

impl DiskFaultKind {
    /// Whether the drive is the likely cause, and not the daemon or its configuration.
    pub const fn is_of_drive(self) -> bool {
        matches!(self, Self::IoErrors | Self::Hung | Self::ReadOnly | Self::Missing | Self::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_named_by_its_mount_point_unless_it_may_share_that() {
        for (data_dir, mount_point, name) in [
            ("/srv/disk1/ogee", "/srv/disk1", "h:/srv/disk1"),
            ("/srv/disk1", "/srv/disk1", "h:/srv/disk1"),
            ("/var/lib/ogee/a", "/var", "h:/var/lib/ogee/a"),
            ("/a", "/", "h:/a"),
            ("", "", "h"),
        ] {
            let [data_dir, mount_point] = [data_dir, mount_point].map(Into::into);
            let location = DiskLocation { data_dir, mount_point, ..Default::default() };
            assert_eq!(location.name(5, "h"), format!("chunkserver 5 on {name}"));
        }
    }
}
