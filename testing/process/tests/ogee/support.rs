//! What the tests of the command add to the kit's cluster: strict checks of its output, a backup
//! repository, snapclones and their tasks. These helpers panic on failure.

use ogee_test_support::wait;
use ogee_testkit::cluster::{Cluster, binary, require_test_hooks};
use ogee_testkit::http::{self, Response};
use ogee_testkit::process::Process;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The `ogee` under test.
pub(crate) fn program() -> PathBuf {
    binary().expect("the ogee binary")
}

/// Starts three chunkservers and `mds` MDS nodes. `snapclone.toml` names the repository `main`.
pub(crate) fn start(name: &str, mds: u32) -> Cluster {
    let cluster = Cluster::start(&format!("cli-{name}"), 3, mds).expect("start the cluster");
    cluster.configure("snapclone.toml", "main", "tasks = 16");
    cluster
}

/// Commands against a cluster.
pub(crate) trait Cli {
    fn cluster(&self) -> &Cluster;

    /// Runs a command that may fail or print binary data.
    fn run(&self, args: &[&str]) -> Output {
        self.cluster().command(args).output().expect("ogee runs")
    }

    /// Runs a command with `--json`. It must succeed and print nothing on standard error.
    #[track_caller]
    fn answer(&self, args: &[&str]) -> Value {
        let done = self.run(&[args, &["--json"]].concat());
        let stderr = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success() && stderr.is_empty(), "ogee {args:?}: {stderr}");
        serde_json::from_slice(&done.stdout).expect("one JSON document")
    }

    /// Runs a command that must exit with `code`, and returns its one line of explanation.
    #[track_caller]
    fn fails(&self, args: &[&str], code: i32) -> String {
        one_line(&self.run(args), args, code)
    }

    fn sha256(&self, volume: &str) -> String {
        self.cluster().checksum(volume).expect("a checksum")
    }

    /// The paths of all volumes.
    fn volumes(&self) -> Vec<String> {
        let list = self.answer(&["volume", "ls", "-r"]);
        let path = |v: &Value| v["path"].as_str().expect("a path").to_owned();
        list.as_array().expect("a list").iter().filter(|v| v["folder"] != true).map(path).collect()
    }

    /// The URL of the repository in the cluster's folder.
    fn repo_url(&self) -> String {
        format!("file://{}", self.cluster().path("repo").display())
    }

    fn backups(&self) -> Vec<Value> {
        let list = self.answer(&["backup", "ls", "--repo", &self.repo_url()]);
        list.as_array().expect("a list").clone()
    }

    /// Writes a snapclone configuration with `settings`, in which the repository is called `name`.
    fn configure(&self, file: &str, name: &str, settings: &str) {
        let mds = self.cluster().mds();
        let url = self.repo_url();
        let text =
            format!("mds = {mds:?}\n{settings}\n[[repository]]\nname = {name:?}\nurl = {url:?}\n");
        std::fs::write(self.cluster().path(file), text).expect("written");
    }

    /// Queues a task and returns its id.
    fn queue(&self, args: &[&str]) -> String {
        let task = self.answer(&[args, &["--repo", "main", "--background"]].concat());
        assert_eq!(task["state"], "queued", "{task}");
        task["task"].to_string()
    }

    fn task(&self, id: &str) -> Value {
        self.answer(&["task", "show", id])
    }

    /// Waits until `holds` is true of a task, and returns the task.
    fn wait_task(&self, what: &str, id: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let found = wait::with_progress(what, || {
            let task = self.task(id);
            let progress = task["done_bytes"].as_u64().unwrap_or(0);
            Ok((holds(&task).then_some(task), progress))
        });
        found.unwrap_or_else(|error| panic!("{error:#}: {}", self.task(id)))
    }

    /// Waits for a task to end, and returns it.
    fn ended(&self, id: &str) -> Value {
        self.wait_task("the task to end", id, |task| task["ended_unix_ms"] != 0)
    }

    fn snapclone(&self) -> Process {
        self.snapclone_with("snapclone.toml", "")
    }

    fn snapclone_with(&self, config: &str, failpoints: &str) -> Process {
        let cluster = self.cluster();
        if !failpoints.is_empty() {
            require_test_hooks(cluster.program()).expect("failpoints");
        }
        let args = ["daemon", "snapclone", "--config", config];
        cluster.spawn_with(&args, &[("FAILPOINTS", failpoints)]).expect("start a snapclone")
    }

    /// Runs a snapclone until it is killed at the failpoint `step`.
    fn crash_snapclone_at(&self, step: &str) {
        let snapclone = self.snapclone_with("snapclone.toml", &format!("{step}=return(kill)"));
        let (status, output) = snapclone.wait_exit().expect(step);
        assert_eq!(status.signal(), Some(9), "{step}: {output}");
    }

    /// Starts a snapclone that creates `file` at the failpoint `step`, and pauses while it exists.
    fn snapclone_pausing_at(&self, config: &str, step: &str, file: &Path) -> Process {
        self.snapclone_with(config, &format!("{step}=1*return(pause:{})", file.display()))
    }

    /// Starts a snapclone and waits until it listens on `addr`.
    fn snapclone_on(&self, config: &str, addr: SocketAddr) -> Process {
        let snapclone = self.snapclone_with(config, "");
        snapclone.wait_until("its API", || TcpStream::connect(addr).is_ok()).expect("it listens");
        snapclone
    }
}

impl Cli for Cluster {
    fn cluster(&self) -> &Cluster {
        self
    }
}

/// Checks that a command exited with `code` and printed one line on standard error. Returns it.
#[track_caller]
pub(crate) fn one_line(done: &Output, args: &[&str], code: i32) -> String {
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(code), "ogee {args:?}: {stderr}");
    assert!(done.stdout.is_empty(), "ogee {args:?} must print nothing when it fails");
    assert_eq!(stderr.lines().count(), 1, "ogee {args:?}: {stderr:?}");
    stderr.trim_end().to_owned()
}

pub(crate) fn http(
    addr: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    http::request(method, &format!("http://{addr}{target}"), headers, body).expect("a response")
}

/// Random bytes, which can be neither compressed nor deduplicated.
pub(crate) fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn qemu_img(args: &[&str]) {
    let done = Command::new("qemu-img").args(args).output().expect("qemu-img runs");
    assert!(done.status.success(), "qemu-img {args:?}: {}", String::from_utf8_lossy(&done.stderr));
}

pub(crate) fn count_files(folder: &Path) -> usize {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|e| if e.path().is_dir() { count_files(&e.path()) } else { 1 }).sum()
}
