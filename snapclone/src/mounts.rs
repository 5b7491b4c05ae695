//! Detects that a directory's disk is listed in `/etc/fstab` but not mounted.
//!
//! A bare mount point looks empty, or holds files written there by mistake. Invariant: if the mount
//! tables cannot be read, no disk is reported as missing.

use std::fs;
use std::path::{Path, PathBuf};

/// Paths of the tables of expected and actual mounts.
#[derive(Debug, Clone)]
pub(crate) struct MountTables {
    pub fstab: PathBuf,
    pub mountinfo: PathBuf,
}

impl Default for MountTables {
    fn default() -> Self {
        Self { fstab: "/etc/fstab".into(), mountinfo: "/proc/self/mountinfo".into() }
    }
}

impl MountTables {
    /// Returns the mount point at or above `folder` whose disk is not mounted, if any.
    pub(crate) fn missing(&self, folder: &Path) -> Option<PathBuf> {
        // Column 2 of fstab(5); field 5 of proc_pid_mountinfo(5).
        let wanted = deepest(&fs::read_to_string(&self.fstab).ok()?, 1, folder)?;
        let mounted = deepest(&fs::read_to_string(&self.mountinfo).ok()?, 4, folder)?;
        (wanted.starts_with(&mounted) && wanted != mounted).then_some(wanted)
    }
}

/// Returns the deepest mount point in `column` that contains `folder`.
fn deepest(table: &str, column: usize, folder: &Path) -> Option<PathBuf> {
    let folder = real(folder);
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_whitespace().nth(column)).map(unescaped);
    let above =
        points.map(PathBuf::from).filter(|point| point.is_absolute() && folder.starts_with(point));
    above.max_by_key(|point| point.components().count())
}

/// Both tables write a blank as `\040`, a tab as `\011`, and a backslash as `\134`.
fn unescaped(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
}

/// Resolves symbolic links in the part of the path that exists.
fn real(folder: &Path) -> PathBuf {
    let found = folder.ancestors().find_map(|above| Some((above, above.canonicalize().ok()?)));
    let Some((above, real)) = found else { return folder.to_owned() };
    // Joining an empty path would add a slash.
    let rest = folder.strip_prefix(above).ok().filter(|rest| !rest.as_os_str().is_empty());
    rest.map_or(real.clone(), |rest| real.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_should_be_mounted_and_is_not_is_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let tables = MountTables {
            fstab: folder.path().join("fstab"),
            mountinfo: folder.path().join("mountinfo"),
        };
        let missing = |at: &str| tables.missing(Path::new(at)).map(|p| p.display().to_string());
        assert_eq!(missing("/nowhere/backup"), None, "without tables nothing is known");
        let fstab = "# /nowhere/x is no mount point\nUUID=1 / ext4 defaults 0 1\n\
            UUID=2 none swap sw 0 0\n\
            UUID=3 /nowhere/backup xfs nofail 0 0\nUUID=4 /nowhere/my\\040disk xfs noauto 0 0\n";
        fs::write(&tables.fstab, fstab).expect("written");
        let mounted = |points: &[&str]| {
            let lines = points
                .iter()
                .map(|p| format!("36 35 98:0 / {p} rw,noatime shared:1 - ext3 /dev/x rw\n"));
            fs::write(&tables.mountinfo, lines.collect::<String>()).expect("written");
        };
        mounted(&["/"]);
        assert_eq!(missing("/nowhere/backup/ogee").as_deref(), Some("/nowhere/backup"));
        assert_eq!(missing("/nowhere/backup").as_deref(), Some("/nowhere/backup"));
        assert_eq!(missing("/nowhere/my disk/a").as_deref(), Some("/nowhere/my disk"));
        assert_eq!((missing("/nowhere/backups"), missing("/nowhere/x")), (None, None));
        mounted(&["/", "/nowhere/backup"]);
        assert_eq!(missing("/nowhere/backup/ogee"), None);
        mounted(&["/", "/nowhere/backup/usb"]);
        assert_eq!(missing("/nowhere/backup/usb/ogee"), None, "another disk was mounted below");
        assert_eq!(missing("/nowhere/backup/ogee").as_deref(), Some("/nowhere/backup"));
    }
}
