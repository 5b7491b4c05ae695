//! Cleans up scratch folders, and the detached daemons that `ogee dev up` leaves running.
//!
//! The reaper is a small shell process that waits for EOF on a pipe from the test process. So it
//! acts when the test drops it, fails, is interrupted or gets SIGKILL. It kills the
//! processes in the folder's pid files that still run the given program (a process id may have been
//! reused), and removes the folder.

use crate::process::wait_exit;
use anyhow::{Context, Result};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// `$1` is the folder, `$2` the program or empty. `ogee dev up` writes files named `pid`, and
/// libvirt writes `*.pid` without a newline.
const SCRIPT: &str = r#"
trap '' HUP INT TERM
while read -r line; do :; done
[ -z "$2" ] || for pid in $(find "$1" \( -name pid -o -name '*.pid' \) -exec cat {} \; -exec echo \; 2>/dev/null); do
    case $(readlink "/proc/$pid/exe" 2>/dev/null) in
        "$2" | "$2 (deleted)") kill -KILL "$pid" 2>/dev/null ;;
    esac
done
# A dying process may still make files; a few tries are enough.
for try in 1 2 3 4 5 6 7 8 9 10; do rm -rf "$1" 2>/dev/null && break; sleep 0.2; done
"#;

/// Owns a folder and the detached processes that work in it.
#[derive(Debug)]
pub struct Reaper {
    folder: PathBuf,
    shell: Child,
}

impl Reaper {
    /// Takes over `folder`.
    pub fn of_folder(folder: &Path) -> Result<Self> {
        Self::start(folder, Path::new(""))
    }

    /// Takes over `folder` and the processes of `program` (an absolute path) in its pid files.
    pub fn of_daemons(folder: &Path, program: &Path) -> Result<Self> {
        Self::start(folder, program)
    }

    /// The folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.folder
    }

    fn start(folder: &Path, program: &Path) -> Result<Self> {
        let shell = Command::new("sh")
            .args(["-c", SCRIPT, "reaper"])
            .arg(folder)
            .arg(program)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("start the reaper")?;
        Ok(Self { folder: folder.to_owned(), shell })
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        if let Err(error) = wait_exit(&mut self.shell, "the reaper") {
            eprintln!("{error:#}; {} stays", self.folder.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::{is_alive, kill_now};

    #[test]
    fn only_processes_that_run_the_program_are_killed() {
        let folder = tempfile::tempdir().unwrap().keep();
        let sleep = std::fs::canonicalize("/bin/sleep").unwrap();
        let mut ours = Command::new(&sleep).arg("600").spawn().unwrap();
        let mut foreign = Command::new("tail").args(["-f", "/dev/null"]).spawn().unwrap();
        let reaper = Reaper::of_daemons(&folder, &sleep).unwrap();
        let mut noted = Command::new(&sleep).arg("600").spawn().unwrap();
        std::fs::write(folder.join("noted.pid"), noted.id().to_string()).unwrap();
        std::fs::write(folder.join("old.pid"), "1").unwrap();
        std::fs::write(folder.join("pid"), format!("{}\n", ours.id())).unwrap();
        std::fs::write(folder.join("foreign.pid"), foreign.id().to_string()).unwrap();
        drop(reaper);
        wait_exit(&mut ours, "the registered process").unwrap();
        wait_exit(&mut noted, "the process of the file").unwrap();
        assert!(is_alive(foreign.id()));
        assert!(!folder.exists());
        kill_now(&mut foreign);
    }
}
