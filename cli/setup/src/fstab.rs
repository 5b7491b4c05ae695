//! Reads and edits `/etc/fstab`. An edit adds or removes whole lines, and leaves all others as they
//! are.

use crate::Result;
use crate::device::run_tool;
use ogee_cli_support::text::read_if_exists;
use std::path::{Path, PathBuf};

const FILE: &str = "etc/fstab";

pub(crate) struct Fstab {
    text: String,
}

/// The source and the mount point in a line, or `None` for a comment.
fn entry(line: &str) -> Option<(String, PathBuf)> {
    let mut fields = line.split_whitespace().map(|field| field.replace("\\040", " "));
    let source = fields.next().filter(|source| !source.starts_with('#'))?;
    Some((source.replace('"', ""), fields.next()?.into()))
}

impl Fstab {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        Ok(Self { text: read_if_exists(&root.join(FILE))?.unwrap_or_default() })
    }

    /// Each source, such as `UUID=...` or `/dev/sdb`, with its mount point.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (String, PathBuf)> {
        self.text.lines().filter_map(entry)
    }

    pub(crate) fn mount_point_of(&self, uuid: &str) -> Option<PathBuf> {
        self.entries().find(|(source, _)| *source == format!("UUID={uuid}")).map(|(_, at)| at)
    }

    /// Adds an ext4 file system. `nofail` lets the host boot when the drive is dead.
    pub(crate) fn add(&mut self, uuid: &str, mount_point: &Path) {
        if !self.text.is_empty() && !self.text.ends_with('\n') {
            self.text.push('\n');
        }
        let at = mount_point.display().to_string().replace(' ', "\\040");
        self.text += &format!("UUID={uuid} {at} ext4 noatime,nofail 0 2\n");
    }

    pub(crate) fn remove(&mut self, mount_point: &Path) {
        let stays = |line: &&str| entry(line).is_none_or(|(_, at)| at != mount_point);
        self.text = self.text.split_inclusive('\n').filter(stays).collect();
    }

    /// Replaces the file atomically if it differs.
    pub(crate) fn write(&self, root: &Path) -> Result<()> {
        if Self::read(root)?.text != self.text {
            let file = root.join(FILE);
            crate::replace(&file.canonicalize().unwrap_or(file), &self.text)?;
        }
        Ok(())
    }
}

/// Makes systemd read fstab again. Otherwise it would unmount a new drive that is mounted where a
/// removed drive used to be.
pub(crate) fn reload(root: &Path) -> Result<()> {
    if crate::units::has_systemd(root) {
        run_tool("systemctl daemon-reload", &[])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_all_other_lines() {
        let kept = "# /dev/sdb /srv/disk1 xfs\n/dev/sda  /srv/disk10\text4 defaults 0 1";
        let mut fstab = Fstab { text: format!("LABEL=old /srv/disk1/ ext4 nofail 0 2\n{kept}") };
        fstab.remove(Path::new("/srv/disk1"));
        fstab.add("ab-12", Path::new("/my disks/a"));
        let added = "UUID=ab-12 /my\\040disks/a ext4 noatime,nofail 0 2";
        assert_eq!(fstab.text, format!("{kept}\n{added}\n"));
        assert_eq!(fstab.mount_point_of("ab-12"), Some("/my disks/a".into()));
    }
}
