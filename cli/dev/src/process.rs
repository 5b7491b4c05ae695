//! Starts, finds and stops the detached processes of a dev cluster.
//!
//! Invariant: we only signal a process whose command line matches the daemon's exactly, through a
//! pidfd opened before that check. So a reused process id is never hit. A daemon is found by its
//! pid file or, if a crash lost the file, by scanning `/proc`.

use super::layout::{DaemonSpec, Role};
use crate::Result;
use ogee_cli_support::fail::{OnFile, OrError};
use ogee_os::files::replace_file;
use ogee_os::process::{DETACH_VARIABLE, ProcessHandle, program};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The equivalent of a chunkserver's `--new-disk`. It is an environment variable because daemons
/// are identified by their exact arguments.
pub const NEW_DISK_VARIABLE: &str = "OGEE_NEW_DISK";
/// How much of a log's tail is searched for its last line.
const LOG_TAIL_BYTES: u64 = 4096;

/// The process that runs this daemon, if any.
#[must_use]
pub fn find(daemon: &DaemonSpec) -> Option<ProcessHandle> {
    let own = daemon.arguments();
    let own: Vec<&[u8]> = own.iter().map(|word| word.as_bytes()).collect();
    let is_daemon = |arguments: &[&[u8]]| arguments == own;
    let recorded = recorded_pid(daemon).and_then(|pid| ProcessHandle::open(pid, is_daemon));
    recorded.or_else(|| ProcessHandle::search(is_daemon))
}

/// The process id of the daemon's last start. It may be stale.
#[must_use]
pub fn recorded_pid(daemon: &DaemonSpec) -> Option<u32> {
    std::fs::read_to_string(daemon.pid_file()).ok()?.trim().parse().ok()
}

/// Starts the daemon from this executable in the background, with output to its log. With
/// `on_new_disk`, a chunkserver treats an empty folder as a new disk.
pub(crate) fn start(daemon: &DaemonSpec, on_new_disk: bool) -> Result<Child> {
    let log = daemon.log();
    let out = ogee_os::files::open_to_append(&log)?;
    let err = out.try_clone().on_file("open", &log)?;
    let spawned = Command::new(program())
        .arg0("ogee")
        .args(daemon.arguments())
        .env(DETACH_VARIABLE, "1")
        // Remove the user's settings, which may be meant for another cluster.
        .env_remove("OGEE_TLS_DIR")
        .env_remove("OGEE_MDS")
        .envs(gateway_environment(daemon))
        .envs(on_new_disk.then_some((NEW_DISK_VARIABLE, "1")))
        .current_dir(&daemon.dir)
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .spawn();
    let child = spawned.or_failure(format!("start {}", daemon.name))?;
    replace_file(&daemon.pid_file(), &format!("{}\n", child.id()), None)?;
    Ok(child)
}

/// A gateway has no configuration file. It gets the user's keys, and by default snapclone's
/// repositories.
fn gateway_environment(daemon: &DaemonSpec) -> Vec<(&'static str, PathBuf)> {
    if daemon.role != Role::NvmeGateway {
        return vec![];
    }
    let absolute = |name| Some((name, std::path::absolute(std::env::var_os(name)?).ok()?));
    let tls = crate::certificates::gateway_tls(daemon.root()).map(|dir| ("OGEE_TLS_DIR", dir));
    let usual = daemon.root().join("snapclone-1/snapclone.toml");
    let usual = usual.exists().then_some(("OGEE_REPO_CONFIG", usual));
    [absolute("OGEE_KEY_DIR"), absolute("OGEE_REPO_CONFIG").or(usual), tls]
        .into_iter()
        .flatten()
        .collect()
}

pub(crate) fn last_log_line(daemon: &DaemonSpec) -> String {
    let tail = || -> std::io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(daemon.log())?;
        let len = file.metadata()?.len();
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = tail().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let last = text.lines().map(str::trim).rfind(|line| !line.is_empty());
    last.unwrap_or("(its log is empty)").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsStr;

    fn spec(dir: &std::path::Path) -> DaemonSpec {
        let addr = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        DaemonSpec {
            name: "cs-1".to_owned(),
            role: Role::Chunkserver,
            number: 1,
            addr,
            metrics: None,
            dir: dir.to_owned(),
        }
    }

    /// Starts a shell that ignores `arguments` and waits for input.
    fn process(arguments: &[&OsStr]) -> Child {
        let shell = Command::new("sh")
            .arg0("ogee")
            .args(["-c", "read line"])
            .args(arguments)
            .stdin(Stdio::piped())
            .spawn();
        shell.expect("a shell")
    }

    #[tokio::test]
    async fn an_outsider_with_the_recorded_process_id_is_never_found() {
        let dir = tempfile::tempdir().expect("a folder");
        let daemon = spec(dir.path());
        let mut outsider = process(&[]);
        std::fs::write(daemon.pid_file(), outsider.id().to_string()).expect("written");
        assert!(find(&daemon).is_none());
        assert_eq!(recorded_pid(&daemon), Some(outsider.id()));
        drop(outsider.stdin.take());
        assert!(outsider.wait().is_ok());
        // An unused process id, and invalid ones.
        for text in ["4194304999", "0", "-1", "x", ""] {
            std::fs::write(daemon.pid_file(), text).expect("written");
            assert!(find(&daemon).is_none(), "{text}");
        }
    }

    #[test]
    fn the_last_line_of_a_log_is_found() {
        let dir = tempfile::tempdir().expect("a folder");
        let daemon = spec(dir.path());
        assert_eq!(last_log_line(&daemon), "(its log is empty)");
        std::fs::write(daemon.log(), format!("{}\nthe end\n\n", "x".repeat(10_000)))
            .expect("written");
        assert_eq!(last_log_line(&daemon), "the end");
    }
}
