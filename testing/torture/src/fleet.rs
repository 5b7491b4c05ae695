//! The processes of the torture test: daemons, clients and the administrator.
//!
//! Invariants: a process runs in its network member's namespaces and dies with the thread that
//! started it. A killed daemon restarts with the same data and address. A killed client restarts
//! with a new number and history.
//!
//! This cluster has no TLS: its clocks jump by years, and no certificate is valid then.

use super::network::Network;
use super::replicas::check_offline;
use anyhow::{Context, Result, bail, ensure};
use ogee_disk::fault_file::FAULTS_VARIABLE;
use ogee_testkit::process::{send, tied, wait_exit};
use rustix::process::Signal;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Port of every daemon; each has an address of its own.
const PORT: u16 = 7000;
/// Size of a chunkserver's disk, a sparse file.
const DISK_BYTES: u64 = 3 << 30;

/// Shifts each daemon's wall clock by the offset in its file. From Debian's `libfaketime` package.
const LIBFAKETIME: &str = if cfg!(target_arch = "aarch64") {
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1"
} else {
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1"
};
/// Fake only the wall clock, and reread the offset once a second.
const FAKETIME: [(&str, &str); 3] = [
    ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ("FAKETIME_CACHE_DURATION", "1"),
    ("FAKETIME_DISABLE_SHM", "1"),
];

/// Replaces a file atomically.
fn replace(path: &Path, text: &str) -> Result<()> {
    let temp = path.with_extension("new");
    std::fs::write(&temp, format!("{text}\n"))
        .and_then(|()| std::fs::rename(&temp, path))
        .with_context(|| format!("write {}", path.display()))
}

/// A daemon, a client or the administrator.
#[derive(Debug)]
pub(super) struct Process {
    /// Its name. A daemon or client uses the network member of the same name.
    pub name: String,
    child: Child,
    /// Whether it was stopped with SIGSTOP.
    pub stopped: bool,
}

/// All processes of a run.
#[derive(Debug)]
pub(super) struct Fleet {
    /// The network.
    pub network: Network,
    folder: PathBuf,
    binary: PathBuf,
    /// Comma-separated addresses of the MDS nodes.
    pub mds: String,
    /// All processes, running or dead.
    pub processes: Vec<Process>,
    /// Number of the next client.
    next_client: u32,
    /// Histories, one for each client process that ever ran.
    pub histories: Vec<PathBuf>,
}

impl Fleet {
    /// Creates the network and folders, and starts the daemons. Needs root and the `ogee` binary.
    pub(super) fn start(folder: &Path, chunkservers: u32, mds: u32, clients: u32) -> Result<Self> {
        let binary = ogee_testkit::cluster::binary()?;
        ogee_testkit::cluster::require_test_hooks(&binary)?;
        let mut network = Network::new()?;
        let mut mds_addrs = vec![];
        for n in 1..=mds {
            let addr = network.join(&format!("mds-{n}"), None)?;
            mds_addrs.push(SocketAddr::from((addr, PORT)));
        }
        let list = mds_addrs.iter().map(ToString::to_string).collect::<Vec<_>>();
        for (n, addr) in (1u32..).zip(&list) {
            let data = folder.join(format!("mds-{n}"));
            std::fs::create_dir_all(&data)?;
            let mut text = format!(
                "node = {n}\ncluster = \"torture\"\ndata_dir = {data:?}\nlisten = \"{addr}\"\nbootstrap = true\n"
            );
            for (id, addr) in (1..).zip(&list) {
                text += &format!("[[peers]]\nid = {id}\naddr = \"{addr}\"\n");
            }
            std::fs::write(folder.join(format!("mds-{n}.toml")), text)?;
        }
        for n in 1..=chunkservers {
            let name = format!("cs-{n}");
            let disk = folder.join(format!("cs-{n}.img"));
            let mount = folder.join(&name);
            std::fs::create_dir_all(&mount)?;
            File::create(&disk)?.set_len(DISK_BYTES)?;
            super::network::run(
                tied("mkfs.ext4")
                    .args(["-q", "-E", "lazy_itable_init=1,lazy_journal_init=1"])
                    .arg(&disk),
            )?;
            let addr = SocketAddr::from((network.join(&name, Some((&disk, &mount)))?, PORT));
            let data = mount.join("data");
            std::fs::create_dir_all(network.path(&name, &data)?)?;
            // Odd chunkservers use the large-write path from one page up.
            let large_write_kib = if n % 2 == 1 { 4 } else { ogee_chunkserver::LARGE_WRITE_KIB };
            let text = format!(
                "data_dir = {data:?}\nlisten = \"{addr}\"\nmds = {list:?}\npool = \"default\"\nzone = \"zone-{n}\"\nhost = \"host-{n}\"\nmetadata_cache_mib = 16\nscrub_mib_per_second = 1024\nlarge_write_kib = {large_write_kib}\n"
            );
            std::fs::write(folder.join(format!("{name}.toml")), text)?;
        }
        for n in 1..=clients {
            network.join(&format!("client-{n}"), None)?;
        }
        let mut fleet = Self {
            network,
            folder: folder.to_owned(),
            binary,
            mds: list.join(","),
            processes: vec![],
            next_client: 1,
            histories: vec![],
        };
        ensure!(
            Path::new(LIBFAKETIME).exists(),
            "{LIBFAKETIME} is missing: run .ci/install-deps.sh"
        );
        for (kind, count) in [("mds", mds), ("cs", chunkservers)] {
            (1..=count).try_for_each(|n| fleet.set_clock(&format!("{kind}-{n}"), "+0"))?;
            (1..=count).try_for_each(|n| fleet.start_daemon(&format!("{kind}-{n}")))?;
        }
        Ok(fleet)
    }

    /// Turns off bootstrap, so that an MDS that loses its data does not start as a new one.
    pub(super) fn settle(&self) -> Result<()> {
        for name in self.names("mds-") {
            let path = self.folder.join(format!("{name}.toml"));
            std::fs::write(
                &path,
                std::fs::read_to_string(&path)?.replace("bootstrap = true", "bootstrap = false"),
            )?;
        }
        Ok(())
    }

    /// The process names that start with `prefix`.
    #[must_use]
    pub(super) fn names(&self, prefix: &str) -> Vec<String> {
        self.processes
            .iter()
            .map(|p| p.name.clone())
            .filter(|name| name.starts_with(prefix))
            .collect()
    }

    /// The mount point of a chunkserver's disk, as seen from this process.
    pub(super) fn disk(&self, name: &str) -> Result<PathBuf> {
        self.network.path(name, &self.folder.join(name))
    }

    /// Starts a daemon. Its previous process must have exited.
    pub(super) fn start_daemon(&mut self, name: &str) -> Result<()> {
        let kind = if name.starts_with("mds") { "mds" } else { "chunkserver" };
        let mut command = self.network.command(name, &self.binary)?;
        command.args(["daemon", kind, "--config"]).arg(self.folder.join(format!("{name}.toml")));
        command
            .env(FAULTS_VARIABLE, self.faults_of(name))
            .env("LD_PRELOAD", LIBFAKETIME)
            .envs(FAKETIME.iter().copied());
        command.env("FAKETIME_TIMESTAMP_FILE", self.clock_of(name));
        self.spawn(name, command)
    }

    /// Stops each chunkserver and checks its disk. Returns the number of blocks checked.
    pub(super) fn check_disks(&mut self) -> Result<u64> {
        let mut blocks = 0;
        for name in self.names("cs-") {
            self.process(&name)?.end()?;
            let status = self.process(&name)?.wait()?;
            ensure!(status.success(), "{name} ended with {status}; see its log");
            let ogee = self.network.command(&name, &self.binary)?;
            blocks += check_offline(ogee, &self.folder.join(format!("{name}.toml")))?;
        }
        ensure!(blocks > 0, "the offline check saw no data");
        Ok(blocks)
    }

    fn faults_of(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.faults"))
    }

    fn clock_of(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.clock"))
    }

    /// Sets a daemon's disk fault rule (`server/disk/src/fault_file.rs`). An empty rule clears it.
    pub(super) fn set_disk_fault(&self, name: &str, rule: &str) -> Result<()> {
        replace(&self.faults_of(name), rule)
    }

    /// Sets a daemon's wall clock offset, in seconds with an explicit sign.
    pub(super) fn set_clock(&self, name: &str, offset: &str) -> Result<()> {
        replace(&self.clock_of(name), offset)
    }

    /// Starts a client on a volume, with the next client number.
    pub(super) fn start_client(&mut self, name: &str, volume: &str, seed: u64) -> Result<()> {
        let (number, file) = self.next_history();
        let mut command = self.network.command(name, &std::env::current_exe()?)?;
        command
            .args([
                "client",
                &number.to_string(),
                &self.mds,
                volume,
                &(seed ^ u64::from(number)).to_string(),
            ])
            .arg(file);
        command.stdin(Stdio::piped());
        self.spawn(name, command)
    }

    /// Starts the administrator and returns its stdout.
    pub(super) fn start_admin(
        &mut self,
        seed: u64,
        chunkservers: u32,
    ) -> Result<std::process::ChildStdout> {
        let (number, file) = self.next_history();
        let mut command = self.network.command(super::network::HUB, &std::env::current_exe()?)?;
        command
            .args(["admin", &number.to_string(), &self.mds, &seed.to_string()])
            .arg(file)
            .arg(chunkservers.to_string());
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(self.log("admin")?)
            .env("RUST_BACKTRACE", "0");
        let mut child = command.spawn().context("start the administrator")?;
        let says = child.stdout.take().context("no output of the administrator")?;
        self.processes.push(Process { name: "admin".to_owned(), child, stopped: false });
        Ok(says)
    }

    fn next_history(&mut self) -> (u32, PathBuf) {
        let number = self.next_client;
        self.next_client += 1;
        let file = self.folder.join(format!("history-{number}"));
        self.histories.push(file.clone());
        (number, file)
    }

    fn log(&self, name: &str) -> Result<File> {
        let path = self.folder.join(format!("{name}.log"));
        File::options()
            .append(true)
            .create(true)
            .open(&path)
            .with_context(|| format!("open {}", path.display()))
    }

    fn spawn(&mut self, name: &str, mut command: Command) -> Result<()> {
        command.stdout(self.log(name)?).stderr(self.log(name)?).env("RUST_BACKTRACE", "0");
        if name.starts_with("mds") || name.starts_with("cs") {
            command.stdin(Stdio::null());
        }
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        self.processes.retain(|p| p.name != name);
        self.processes.push(Process { name: name.to_owned(), child, stopped: false });
        Ok(())
    }

    pub(super) fn process(&mut self, name: &str) -> Result<&mut Process> {
        self.processes
            .iter_mut()
            .find(|p| p.name == name)
            .with_context(|| format!("no process {name}"))
    }

    /// Fails with the tail of its log if a process exited unexpectedly. `is_dead` selects the
    /// processes that may be dead.
    pub(super) fn check_alive(&mut self, is_dead: impl Fn(&str) -> bool) -> Result<()> {
        for process in self.processes.iter_mut().filter(|p| !is_dead(&p.name)) {
            if let Some(status) = process.child.try_wait().context("look at a process")? {
                let log =
                    std::fs::read_to_string(self.folder.join(format!("{}.log", process.name)))
                        .unwrap_or_default();
                let mut end: Vec<&str> = log.lines().rev().take(8).collect();
                end.reverse();
                bail!(
                    "{} ended by itself with {status}; it said last:\n  {}",
                    process.name,
                    end.join("\n  ")
                );
            }
        }
        Ok(())
    }
}

impl Process {
    /// Kills it and waits until it is gone.
    pub(super) fn kill(&mut self) -> Result<()> {
        self.child.kill().with_context(|| format!("kill {}", self.name))?;
        self.wait().map(drop)
    }

    pub(super) fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait().with_context(|| format!("look at {}", self.name))?.is_some())
    }

    /// Sends SIGTERM.
    pub(super) fn end(&mut self) -> Result<()> {
        send(self.child.id(), Signal::TERM)
    }

    /// Closes its stdin, which tells it to finish.
    pub(super) fn finish(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits for it to exit.
    pub(super) fn wait(&mut self) -> Result<std::process::ExitStatus> {
        wait_exit(&mut self.child, &self.name)
    }

    /// Pauses (SIGSTOP) or resumes (SIGCONT) it.
    pub(super) fn stop(&mut self, stopped: bool) -> Result<()> {
        self.stopped = stopped;
        send(self.child.id(), if stopped { Signal::STOP } else { Signal::CONT })
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for process in &mut self.processes {
            ogee_testkit::process::kill_now(&mut process.child);
        }
    }
}
