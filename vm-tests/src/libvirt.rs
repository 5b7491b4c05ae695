//! A private libvirtd and its guests, driven through `virsh`.
//!
//! It runs in session mode with its configuration, sockets and state in a scratch folder. It does
//! not touch the host's libvirt and needs neither systemd nor D-Bus. If the test runs as root,
//! libvirtd and QEMU run as `nobody`. So a daemon's socket needs the right mode and group, as with
//! a packaged libvirt.
//!
//! libvirtd dies with the thread that started it. It detaches its QEMUs, so the [`Reaper`] finds
//! and kills them through libvirt's pid files in the folder.

use crate::shell::Shell;
use anyhow::{Context, Result, bail, ensure};
use ogee_test_support::wait;
use ogee_testkit::console::Console;
use ogee_testkit::paths;
use ogee_testkit::process::{is_alive, kill_now, run, send, tied, wait_exit};
use ogee_testkit::reaper::Reaper;
use rustix::process::{Signal, getgid, getuid};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The standard id of the user `nobody` and its group.
const NOBODY: u32 = 65_534;
/// The console of the domain that `ogee volume libvirt-xml` prints; the test wants it on a socket.
const SERIAL: &str = "<serial type='pty'/>";

/// Arguments of `ogee volume libvirt-xml` for a test's domain. It has one CPU, because libvirt
/// cannot ask for single-threaded TCG; see [`crate::qemu`].
pub const DOMAIN: [&str; 7] =
    ["--domain", "--virt-type", "qemu", "--memory", "256M", "--vcpus", "1"];

/// Finds a program in `PATH` or the system's `bin` and `sbin` folders.
fn find(program: &str) -> Result<PathBuf> {
    std::env::split_paths(&search_path())
        .map(|folder| folder.join(program))
        .find(|path| path.is_file())
        .with_context(|| format!("{program} is missing: run .ci/install-deps.sh"))
}

fn search_path() -> String {
    format!("{}:/usr/bin:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

/// A running libvirtd.
#[derive(Debug)]
pub struct Libvirt {
    name: String,
    child: Child,
    is_stopped: bool,
    scratch: Reaper,
}

impl Libvirt {
    /// Starts libvirtd and waits until it responds. `name` names the logs, so it must be unique
    /// among the tests.
    pub fn start(name: &str) -> Result<Self> {
        Self::start_with(name, None)
    }

    /// Like [`Libvirt::start`], with a QEMU hook. `hook` takes the folder and returns the script. A
    /// hook needs root.
    pub fn start_with(name: &str, hook: Option<&dyn Fn(&Path) -> String>) -> Result<Self> {
        find("libvirtd")?;
        find("virsh")?;
        let qemu = find("qemu-system-x86_64")?;
        let scratch = Reaper::of_daemons(&paths::scratch_folder()?, &std::fs::canonicalize(qemu)?)?;
        // libvirtd's user must be able to reach the sockets in this folder, and its hook writes
        // here.
        std::fs::set_permissions(scratch.path(), PermissionsExt::from_mode(0o1777))?;
        let home = scratch.path().join("home");
        std::fs::create_dir_all(home.join("libvirt"))?;
        // sudo forbids core files, and libvirt 11 starts no guest if it cannot raise that limit.
        std::fs::write(
            home.join("libvirt/qemu.conf"),
            "security_driver = \"none\"\nstdio_handler = \"file\"\nnamespaces = []\n\
             cgroup_controllers = []\nmax_core = 0\n",
        )?;
        // Give each libvirtd its own host UUID, so that guests can migrate between them.
        let uuid = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?;
        let uuid = uuid.trim();
        let outputs = format!(
            "host_uuid = \"{uuid}\"\nlog_outputs = \"3:file:{}\"\n",
            home.join("libvirtd.log").display()
        );
        std::fs::write(home.join("libvirtd.conf"), outputs)?;
        if getuid().is_root() {
            for folder in [&home, &home.join("libvirt")] {
                chown(folder, Some(NOBODY), Some(NOBODY))
                    .with_context(|| format!("give {} away", folder.display()))?;
            }
        }
        let output = std::fs::File::create(paths::logs()?.join(format!("{name}.libvirtd")))?;
        let mut command = Self::command("libvirtd", &home);
        if let Some(hook) = hook {
            let system = scratch.path().join("etc");
            let script = system.join("hooks/qemu.d/ogee");
            std::fs::create_dir_all(system.join("hooks/qemu.d"))?;
            std::fs::write(&script, hook(scratch.path()))?;
            std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755))?;
            command = Self::with_system_folder(&command, &system);
        }
        command.arg("-f").arg(home.join("libvirtd.conf")).arg("-p").arg(home.join("libvirtd.pid"));
        let child = command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("start libvirtd")?;
        let mut libvirt = Self { name: name.to_owned(), child, is_stopped: false, scratch };
        wait::for_value("an answer of libvirtd", || {
            ensure!(libvirt.child.try_wait()?.is_none(), "libvirtd ended");
            Ok(libvirt.virsh(&["version"]).ok())
        })?;
        Ok(libvirt)
    }

    /// A command that runs as libvirtd's user, keeps its files in `home`, and dies with the calling
    /// thread.
    fn command(program: &str, home: &Path) -> Command {
        let mut command = if getuid().is_root() {
            let mut command = Command::new("setpriv");
            let id = NOBODY.to_string();
            // Do both in one call, because changing the user clears the parent-death signal.
            command.args([
                "--reuid",
                &id,
                "--regid",
                &id,
                "--clear-groups",
                "--pdeathsig",
                "KILL",
                "--",
                program,
            ]);
            command.process_group(0);
            command
        } else {
            tied(program)
        };
        for variable in
            ["HOME", "XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME"]
        {
            command.env(variable, home);
        }
        for variable in ["DBUS_SESSION_BUS_ADDRESS", "DISPLAY"] {
            command.env_remove(variable);
        }
        command.env("PATH", search_path()).env("LC_ALL", "C").current_dir("/");
        command
    }

    /// Wraps `command` with `folder` mounted over `/etc/libvirt`, the only place for hooks.
    fn with_system_folder(command: &Command, folder: &Path) -> Command {
        let mut wrapped = Command::new("unshare");
        wrapped
            .args([
                "--mount",
                "--propagation",
                "private",
                "sh",
                "-c",
                "mount --bind \"$0\" /etc/libvirt && exec \"$@\"",
            ])
            .arg(folder);
        wrapped
            .arg(command.get_program())
            .args(command.get_args())
            .process_group(0)
            .current_dir("/");
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(name, value),
                None => wrapped.env_remove(name),
            };
        }
        wrapped
    }

    /// A folder for sockets that libvirtd's user can reach; see [`Libvirt::socket_access`].
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.scratch.path()
    }

    /// Arguments for `ogee daemon vhost-blk` that open the socket to libvirtd's group only.
    #[must_use]
    pub fn socket_access(&self) -> [String; 4] {
        let group = if getuid().is_root() { NOBODY } else { getgid().as_raw() };
        [
            "--socket-mode".to_owned(),
            "660".to_owned(),
            "--socket-group".to_owned(),
            group.to_string(),
        ]
    }

    /// Runs `virsh` and returns its stdout.
    pub fn virsh(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Self::command("virsh", &self.home());
        command.args(["--quiet", "--connect", &self.uri()]).args(arguments);
        run(command, &format!("virsh {}", arguments.join(" ")))
    }

    /// Runs a program that calls `virsh`, as libvirtd's user, and returns its stdout.
    pub fn run_client(&self, program: &Path, arguments: &[&str]) -> Result<String> {
        let what = format!("{} {}", program.display(), arguments.join(" "));
        run(self.client(program, arguments), &what)
    }

    /// The command that [`Libvirt::run_client`] runs.
    #[must_use]
    pub fn client(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Self::command(&program.to_string_lossy(), &self.home());
        command.env("LIBVIRT_DEFAULT_URI", self.uri()).args(arguments);
        command
    }

    /// Writes XML to a file for `virsh` and returns the path.
    pub fn file(&self, name: &str, xml: &str) -> Result<String> {
        let path = self.folder().join(name);
        std::fs::write(&path, xml).with_context(|| format!("write {}", path.display()))?;
        path.into_os_string().into_string().ok().context("the folder's name is not UTF-8")
    }

    /// Defines the domain `name` from the output of `ogee volume libvirt-xml --domain` and
    /// validates it against libvirt's schema. Only the console is changed, to a socket.
    pub fn define(&self, name: &str, xml: &str) -> Result<()> {
        let socket = self.serial(name);
        ensure!(xml.matches(SERIAL).count() == 1, "no {SERIAL} in the domain: {xml}");
        let serial = format!(
            "<serial type='unix'><source mode='bind' path='{}'/></serial>",
            socket.display()
        );
        let file = self.file(&format!("{name}.xml"), &xml.replace(SERIAL, &serial))?;
        self.virsh(&["define", "--validate", &file]).map(drop)
    }

    /// Migrates a running domain to `to` and returns its shell there. The disk and console paths
    /// move to the destination's folder.
    pub fn migrate(&self, name: &str, to: &Self) -> Result<Shell> {
        self.migrate_by("--live", name, to)?;
        self.virsh(&["undefine", name])?;
        to.shell(name)
    }

    /// The migration alone. `way` is `--live` or `--offline`.
    pub fn migrate_by(&self, way: &str, name: &str, to: &Self) -> Result<()> {
        let from = self.folder().display().to_string();
        let there = to.folder().display().to_string();
        let xml = self.virsh(&["dumpxml", "--migratable", name])?.replace(&from, &there);
        let file = self.file("migrate.xml", &xml)?;
        let uri = to.uri();
        let stream = format!("unix://{}", to.home().join("migration").display());
        self.virsh(&["migrate", way, "--p2p", "--persistent", "--xml", &file, name, &uri, &stream])
            .map(drop)
    }

    /// Connects to the shell of a running guest.
    pub fn shell(&self, name: &str) -> Result<Shell> {
        let socket = self.serial(name);
        let line = UnixStream::connect(&socket)
            .with_context(|| format!("connect to {}", socket.display()))?;
        let log = paths::logs()?.join(format!("{}-{name}.console", self.name));
        let console = Console::collect(&format!("console of {name}"), line.try_clone()?, &log)?;
        Ok(Shell::new(name, line, console))
    }

    /// The connection URI. It names the socket, so that `virsh` does not start its own libvirtd
    /// before ours is up.
    fn uri(&self) -> String {
        format!(
            "qemu+unix:///session?socket={}",
            self.home().join("libvirt/libvirt-sock").display()
        )
    }

    /// Boots a defined domain, even if it was saved, and waits for the guest's shell.
    pub fn start_domain(&self, name: &str) -> Result<Shell> {
        // Output is lost until we have connected to the console.
        self.virsh(&["start", name, "--paused", "--force-boot"])?;
        let mut shell = self.shell(name)?;
        self.virsh(&["resume", name])?;
        shell.wait_ready()?;
        Ok(shell)
    }

    /// Process id of a running domain's QEMU.
    pub fn qemu_pid(&self, name: &str) -> Result<u32> {
        let path = self.home().join(format!("libvirt/qemu/run/{name}.pid"));
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        text.trim().parse().with_context(|| format!("{} has {text:?}", path.display()))
    }

    /// Destroys a domain and waits until its QEMU is gone.
    pub fn destroy(&self, name: &str) -> Result<()> {
        let pid = self.qemu_pid(name)?;
        self.virsh(&["destroy", name])?;
        wait::for_value(&format!("end of the QEMU of {name}"), || {
            Ok((!is_alive(pid)).then_some(()))
        })?;
        let state = self.virsh(&["domstate", name])?;
        ensure!(state.trim() == "shut off", "{name} is {state:?} after its end");
        Ok(())
    }

    /// Stops libvirtd. Fails if a domain is still running.
    pub fn stop(mut self) -> Result<()> {
        let left = self.virsh(&["list", "--name"])?;
        if !left.trim().is_empty() {
            bail!("domains still run: {left:?}");
        }
        send(self.child.id(), Signal::TERM)?;
        wait_exit(&mut self.child, "libvirtd")?;
        self.is_stopped = true;
        Ok(())
    }

    /// The socket of a domain's console.
    fn serial(&self, name: &str) -> PathBuf {
        self.home().join(format!("{name}.serial"))
    }

    fn home(&self) -> PathBuf {
        self.scratch.path().join("home")
    }

    /// Prints the end of each log, copies it out of the scratch folder, and returns the new folder.
    fn save_logs(&self) -> Result<PathBuf> {
        let logs = paths::logs()?.join(&self.name);
        std::fs::create_dir_all(&logs)?;
        let own = self.home().join("libvirtd.log");
        let domains =
            std::fs::read_dir(self.home().join("libvirt/qemu/log")).into_iter().flatten().flatten();
        for log in std::iter::once(own).chain(domains.map(|entry| entry.path())) {
            let text = std::fs::read_to_string(&log)?;
            eprintln!("---- {} ends:", log.display());
            let skipped = text.lines().count().saturating_sub(5);
            text.lines().skip(skipped).for_each(|line| eprintln!("{line}"));
            std::fs::copy(&log, logs.join(log.file_name().unwrap_or_default()))?;
        }
        Ok(logs)
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        if !self.is_stopped {
            match self.save_logs() {
                Ok(logs) => eprintln!(
                    "---- libvirtd {} was not stopped; its logs: {}",
                    self.name,
                    logs.display()
                ),
                Err(error) => eprintln!("---- logs of libvirtd {} are lost: {error:#}", self.name),
            }
        }
        kill_now(&mut self.child);
    }
}
