//! A cluster of real processes in a folder of its own, driven by the built `ogee`, with a
//! repository and snapclones. For `backup.rs` and `tasks.rs`.
//!
//! It is destroyed with its owner, however the test ends.

#![allow(dead_code, reason = "each test uses its part")]

use ogee_common::clock::now;
use ogee_testkit::logs::LogCheck;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

/// For anything that should take a moment.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);

/// See the module's documentation.
pub(crate) struct Cluster {
    folder: tempfile::TempDir,
    pub(crate) logs: LogCheck,
    /// Addresses of the MDS nodes.
    pub(crate) mds: Vec<String>,
}

impl Cluster {
    /// On a real disk: chunkservers use direct IO. The arguments are those of `dev up`.
    pub(crate) fn up(args: &[&str]) -> Self {
        let folder =
            tempfile::Builder::new().prefix("ogee-cli-").tempdir_in("/var/tmp").expect("a folder");
        let mut cluster = Self { folder, logs: LogCheck::default(), mds: vec![] };
        let up = cluster.json(&[&["dev", "up"], args].concat());
        let addrs = up["mds"].as_array().expect("addresses");
        cluster.mds =
            addrs.iter().map(|addr| addr.as_str().expect("an address").to_owned()).collect();
        cluster.configure("snapclone.toml", ("main", 16));
        cluster
    }

    /// Writes a configuration of snapclone that calls the repository so and does so many tasks at
    /// once.
    pub(crate) fn configure(&self, name: &str, (repository, tasks): (&str, usize)) {
        let mds = &self.mds;
        let url = self.url();
        let config = format!(
            "mds = {mds:?}\ntasks = {tasks}\n[[repository]]\nname = \"{repository}\"\nurl = \"{url}\"\n"
        );
        std::fs::write(self.path(name), config).expect("written");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Of the repository.
    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.path("repo").display())
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ogee"));
        command.args(args).current_dir(self.folder.path()).env("OGEE_DIR", self.path("cluster"));
        for name in ["OGEE_MDS", "OGEE_LOG", "OGEE_REPO", "OGEE_REPO_CONFIG"] {
            command.env_remove(name);
        }
        // A leader of the MDS dies when there is a file in this folder, and nobody but a test makes
        // it.
        command.stdin(Stdio::null()).env("OGEE_MDS_DIE_AFTER", self.path("last"));
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("ogee runs")
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let done = self.run(&[args, &["--json"]].concat());
        let stderr = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success() && stderr.is_empty(), "ogee {args:?}: {stderr}");
        serde_json::from_slice(&done.stdout).expect("one JSON document")
    }

    pub(crate) fn refused(&self, args: &[&str], code: i32) -> String {
        let done = self.run(args);
        let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
        assert_eq!(done.status.code(), Some(code), "ogee {args:?}: {stderr}");
        assert!(done.stdout.is_empty() && stderr.lines().count() == 1, "ogee {args:?}: {stderr}");
        stderr
    }

    pub(crate) fn checksum(&self, volume: &str) -> String {
        self.json(&["checksum", volume])["sha256"].as_str().expect("a sum").to_owned()
    }

    /// The paths of all volumes.
    pub(crate) fn volumes(&self) -> Vec<String> {
        let list = self.json(&["volume", "ls", "-r"]);
        let path = |v: &Value| v["path"].as_str().expect("a path").to_owned();
        list.as_array().expect("a list").iter().filter(|v| v["folder"] != true).map(path).collect()
    }

    pub(crate) fn backups(&self) -> Vec<Value> {
        let list = self.json(&["backup", "ls", "--repo", &self.url()]);
        list.as_array().expect("a list").clone()
    }

    /// Leaves a task; its number.
    pub(crate) fn leave(&self, args: &[&str]) -> String {
        let task = self.json(&[args, &["--repo", "main", "--detach"]].concat());
        assert_eq!(task["state"], "queued", "{task}");
        task["task"].to_string()
    }

    pub(crate) fn task(&self, id: &str) -> Value {
        self.json(&["task", "show", id])
    }

    /// Waits until a task is as wished.
    pub(crate) fn until(&self, what: &str, id: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let deadline = now() + LIMIT;
        loop {
            let task = self.task(id);
            if is_so(&task) {
                return task;
            }
            assert!(now() < deadline, "waited too long for {what}: {task}\n{}", self.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// What all snapclones said.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.path("snapclone.log")).unwrap_or_default()
    }

    /// A snapclone that dies at a step; none: it does not.
    pub(crate) fn snapclone(&self, die_at: &str) -> Snapclone {
        self.snapclone_with("snapclone.toml", ("OGEE_SNAPCLONE_DIE_AT", Path::new(die_at)))
    }

    /// A snapclone with this configuration and variable.
    pub(crate) fn snapclone_with(
        &self,
        config: &str,
        (variable, value): (&str, &Path),
    ) -> Snapclone {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.path("snapclone.log"))
            .expect("a log");
        let mut command = self.command(&["snapclone", "--config", config]);
        command.env(variable, value).stdout(Stdio::null()).stderr(log);
        Snapclone(command.spawn().expect("ogee runs"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- snapclones:\n{}", self.log());
        }
        self.logs.check_and_destroy(self.folder.path(), || {
            let done = self.run(&["dev", "destroy", "--yes"]);
            if !done.status.success() {
                eprintln!("---- {}", String::from_utf8_lossy(&done.stderr));
            }
        });
    }
}

/// A process that ends with its owner.
pub(crate) struct Snapclone(Child);

impl Snapclone {
    pub(crate) fn kill(&mut self) {
        self.0.kill().expect("killed");
        self.0.wait().expect("ended");
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.0.try_wait().expect("asked").is_some()
    }

    /// Waits until it dies by itself.
    pub(crate) fn died(&mut self, step: &str, cluster: &Cluster) {
        let deadline = now() + LIMIT;
        while !self.has_ended() {
            assert!(now() < deadline, "no snapclone came to step {step}\n{}", cluster.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Snapclone {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Bytes that no block repeats and zstd cannot shorten.
pub(crate) fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(&mut next).take(len / 8).flatten().collect()
}

pub(crate) fn count_files(folder: &Path) -> usize {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|e| if e.path().is_dir() { count_files(&e.path()) } else { 1 }).sum()
}
