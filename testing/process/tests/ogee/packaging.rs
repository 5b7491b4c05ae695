//! The systemd units, their user and the folder of sockets, as `make install-units` puts them in
//! place: systemd's own tools take them, and the command line in each unit is one that the built
//! `ogee` takes. No systemd runs and nothing outside of a scratch folder is touched.

use crate::support::program;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Output};

const HOST_UNIT: &str = "ogee-host.service";
/// The units of a host of the cluster, with the configuration that each names.
const DAEMONS: [(&str, &str); 3] = [
    ("ogee-mds.service", "mds.toml"),
    ("ogee-chunkserver@.service", "chunkserver/disk1.toml"),
    ("ogee-snapclone.service", "snapclone.toml"),
];
const FOLDER: &str = "usr/lib/systemd/system";

/// Installs for `distro` below `root`.
fn install(root: &Path, distro: &str) -> Output {
    let workspace =
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace");
    let mut make = Command::new("make");
    make.args(["-s", "install-units", "PREFIX=/usr", &format!("DISTRO={distro}")]);
    // The flags of a `make test` around this test are not for this one.
    make.env_remove("MAKEFLAGS").env_remove("MAKELEVEL").env_remove("MFLAGS");
    make.arg(format!("DESTDIR={}", root.display()))
        .current_dir(workspace)
        .output()
        .expect("make runs")
}

fn installed(root: &Path, distro: &str) {
    let done = install(root, distro);
    assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
}

fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
#[ignore = "needs make"]
fn ogee_accepts_the_command_line_of_each_unit() {
    let root = tempfile::tempdir().expect("a folder");
    installed(root.path(), "debian");
    let unit = read(root.path().join(FOLDER).join(HOST_UNIT));
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/ogee "));
    let line = line.expect("an ExecStart of PREFIX");
    let reload = format!("{line} --upgrade");
    assert!(unit.contains(&format!(" sh /usr/bin/ogee {reload}\n")), "{unit}");
    assert!(unit.contains("\nNotifyAccess=exec\n"), "a second reload needs it");
    ogee_takes(root.path(), line);
    ogee_takes(root.path(), &reload);
}

fn ogee_takes(root: &Path, line: &str) {
    // As systemd would expand it, but for a group that is here and a folder that is not.
    let missing = root.join("missing");
    let line = line
        .replace("${OGEE_SOCKET_GROUP}", "root")
        .replace("$OGEE_HOST_OPTIONS", "--control-group root --metrics-listen 127.0.0.1:0");
    assert!(line.contains("/run/ogee/host.control") && !line.contains(['$', '%']), "{line}");
    let line = line.replace("/run/ogee", missing.to_str().expect("UTF-8"));
    let mut ogee = Command::new(program());
    let done = ogee
        .args(line.split_whitespace())
        .env("OGEE_MDS", "127.0.0.1:1")
        .output()
        .expect("ogee runs");
    let said = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(3), "{said}");
    assert!(said.contains("no such directory"), "{said}");
}

#[test]
#[ignore = "needs make"]
fn a_daemon_without_its_configuration_says_which_one() {
    let root = tempfile::tempdir().expect("a folder");
    installed(root.path(), "debian");
    for (unit, file) in DAEMONS {
        let text = read(root.path().join(FOLDER).join(unit));
        let line = text.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/ogee "));
        let line = line.expect("an ExecStart of PREFIX").replace("%i", "disk1");
        let missing = root.path().join("missing").display().to_string();
        let line = line.replace("/etc/ogee", &missing);
        let done = Command::new(program()).args(line.split(' ')).output().expect("ogee runs");
        let said = String::from_utf8_lossy(&done.stderr);
        // The unit is not started again then.
        assert!(
            done.status.code() == Some(2) && text.contains("\nRestartPreventExitStatus=2\n"),
            "{said}"
        );
        assert!(said.lines().count() == 1 && said.contains(&format!("{missing}/{file}")), "{said}");
    }
}

#[test]
#[ignore = "needs make"]
fn libvirt_finds_a_hook_that_it_can_run() {
    let root = tempfile::tempdir().expect("a folder");
    installed(root.path(), "debian");
    let path = root.path().join("etc/libvirt/hooks/qemu.d/ogee");
    assert_eq!(fs::metadata(&path).expect("the hook").mode() & 0o777, 0o755);
    let hook = read(&path);
    let line = hook
        .lines()
        .find_map(|line| line.split_once("| /usr/bin/ogee ").map(|(_, words)| words))
        .expect("a command of PREFIX");
    let words = line.split_whitespace().filter(|word| *word != "\"$@\"");
    // Another machine's end is none of its business.
    let done = Command::new(program())
        .args(words)
        .args(["vm1", "stopped", "end", "-"])
        .output()
        .expect("ogee runs");
    assert!(done.status.success() && done.stdout.is_empty() && done.stderr.is_empty(), "{done:?}");
}

#[test]
#[ignore = "needs systemd"]
fn systemd_accepts_the_units() {
    let daemons = DAEMONS.map(|(unit, _)| ("debian", unit));
    let served = [("debian", HOST_UNIT), ("fedora", HOST_UNIT), ("debian", "ogee-vm.service")];
    for (distro, unit) in daemons.into_iter().chain(served) {
        let root = tempfile::tempdir().expect("a folder");
        installed(root.path(), distro);
        let folder = root.path().join(FOLDER);
        let path = folder.join(unit.replace('@', "@vm1"));
        // The command has to exist.
        let text = read(folder.join(unit)).replace("/usr/bin/ogee", &program().to_string_lossy());
        let verify = |text: &str| {
            fs::write(&path, text).expect("written");
            let mut command = Command::new("systemd-analyze");
            command.env("SYSTEMD_UNIT_PATH", format!("{}:", folder.display()));
            let done = command
                .args(["verify", "--man=no"])
                .arg(&path)
                .output()
                .expect("systemd-analyze runs");
            // It succeeds whatever it complains of, and complains of other units too.
            let said = String::from_utf8_lossy(&done.stderr).into_owned();
            said.lines().filter(|line| line.contains("ogee")).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(verify(&text), "", "{distro} {unit}");
        assert!(
            verify(&text.replace("Restart=", "Restart=sometimes-")).contains("sometimes"),
            "it reads the unit"
        );
        if unit == HOST_UNIT {
            let group = if distro == "fedora" { "qemu" } else { "libvirt-qemu" };
            let text = read(folder.join(format!("{unit}.d/{distro}.conf")));
            let said =
                format!("\nEnvironment=OGEE_SOCKET_GROUP={group}\nSupplementaryGroups={group}\n");
            assert!(text.ends_with(&said), "{text}");
        }
    }
    let refused = install(tempfile::tempdir().expect("a folder").path(), "beos");
    assert!(
        !refused.status.success()
            && String::from_utf8_lossy(&refused.stderr).contains("debian or fedora")
    );
}

#[test]
#[ignore = "needs systemd"]
fn every_unit_without_a_device_is_confined_to_its_role() {
    let root = tempfile::tempdir().expect("a folder");
    installed(root.path(), "debian");
    let users = read(root.path().join("usr/lib/sysusers.d/ogee.conf"));
    for entry in fs::read_dir(root.path().join(FOLDER)).expect("the units") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().and_then(|name| name.to_str()).expect("UTF-8");
        let Some(unit) = name.strip_suffix(".service") else { continue };
        let role = match unit.trim_end_matches('@') {
            "ogee-nbd-map" | "ogee-nbd-shutdown" | "ogee-nbd-watchdog" | "ogee-smart" => continue,
            // Whoever may define domains in libvirt has the power of root anyway.
            "ogee-vm" => continue,
            "ogee-mds" | "ogee-chunkserver" => Some(("ogee", "storage")),
            "ogee-host" => Some(("ogee-host", "host")),
            "ogee-renew" => None,
            _ => Some(("ogee-service", "service")),
        };
        if let Some((user, role)) = role {
            let text = read(&path);
            assert!(users.contains(&format!("\nu {user} ")), "{users}");
            assert!(text.contains(&format!("\nUser={user}\n")), "{unit}");
            assert!(text.contains(&format!("\nReadWritePaths=-/etc/ogee/tls/{role}\n")), "{unit}");
        }
        // The threshold is in tenths: an exposure of 2.5 out of 10.
        let done = Command::new("systemd-analyze")
            .args(["security", "--offline=true", "--threshold=25"])
            .arg(&path)
            .output()
            .expect("systemd-analyze runs");
        assert!(done.status.success(), "{unit}: {done:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_user_owns_the_folder_of_sockets() {
    for (distro, group) in [("debian", "libvirt-qemu"), ("fedora", "qemu")] {
        let root = tempfile::tempdir().expect("a folder");
        assert!(rustix::process::geteuid().is_root(), "only root may give a folder to a user");
        installed(root.path(), distro);
        let etc = root.path().join("etc");
        fs::create_dir_all(&etc).expect("made");
        fs::write(etc.join("passwd"), "root:x:0:0::/root:/bin/sh\n").expect("written");
        fs::write(etc.join("group"), "root:x:0:\n").expect("written");
        let of_root = format!("--root={}", root.path().display());
        let done =
            Command::new("systemd-sysusers").arg(&of_root).output().expect("systemd-sysusers runs");
        assert!(done.status.success(), "{done:?}");
        // Without the group the service would not start on a host that has no libvirt.
        assert!(
            read(etc.join("group")).contains(&format!("\n{group}:")),
            "{}",
            read(etc.join("group"))
        );
        let done = Command::new("systemd-tmpfiles")
            .args(["--create", &of_root])
            .output()
            .expect("systemd-tmpfiles runs");
        assert!(done.status.success(), "{done:?}");
        let folder = fs::metadata(root.path().join("run/ogee")).expect("the folder");
        let users = read(etc.join("passwd"));
        let owner = users
            .lines()
            .find_map(|line| line.strip_prefix("ogee-host:")?.split(':').nth(1))
            .expect("a user");
        assert_eq!((folder.uid().to_string().as_str(), folder.mode() & 0o777), (owner, 0o755));
    }
}

/// A system in a folder, whose users are all the one who runs this test.
pub(crate) fn system_with_user() -> tempfile::TempDir {
    let root = tempfile::tempdir().expect("a folder");
    let owner = fs::metadata(root.path()).expect("metadata");
    fs::create_dir(root.path().join("etc")).expect("made");
    let user =
        |name| format!("{name}:x:{}:{}:Ogee:/:/usr/sbin/nologin\n", owner.uid(), owner.gid());
    fs::write(
        root.path().join("etc/passwd"),
        ["ogee", "ogee-host", "ogee-service"].map(user).concat(),
    )
    .expect("written");
    root
}

pub(crate) fn setup(root: &Path, args: &[&str]) -> Output {
    let mut ogee = Command::new(program());
    ogee.arg("setup").args(args).arg("--root").arg(root).output().expect("ogee runs")
}

#[test]
fn setup_can_be_repeated() {
    let root = system_with_user();
    let args = ["10.0.0.1", "--one-host"];
    let first = setup(root.path(), &args);
    assert!(first.status.success(), "{first:?}");
    let units = "systemctl enable --now ogee-mds ogee-chunkserver@disk1 ogee-chunkserver@disk2 \
     ogee-chunkserver@disk3 ogee-snapclone ogee-renew.timer ogee-console\n";
    let said = String::from_utf8_lossy(&first.stdout);
    assert!(said.contains(units) && said.ends_with("ogee access login\n"), "{first:?}");
    let options = fs::read_to_string(root.path().join("etc/ogee/console.conf")).expect("written");
    assert!(options.contains("--listen 10.0.0.1:7080 --https-dir"), "{options}");
    for disk in ["disk1", "disk2", "disk3"] {
        let data = fs::metadata(root.path().join("var/lib/ogee").join(disk))
            .expect("a folder for the data");
        assert_eq!(data.mode() & 0o777, 0o700);
    }
    let again = setup(root.path(), &args);
    assert!(
        String::from_utf8_lossy(&again.stdout).starts_with("the configuration is complete\n"),
        "{again:?}"
    );
}

/// `--start` enables the listed units, which `apt purge` may have disabled.
#[test]
fn a_later_setup_includes_the_console_unless_it_is_masked() {
    let root = system_with_user();
    let run = || {
        let done = setup(root.path(), &["10.0.0.1", "--one-host"]);
        assert!(done.status.success(), "{done:?}");
        String::from_utf8_lossy(&done.stdout).into_owned()
    };
    run();
    let again = run();
    assert!(again.starts_with("the configuration is complete\n"), "{again}");
    assert!(again.ends_with(" ogee-console\n") && !again.contains("restart"), "{again}");

    let units = root.path().join("etc/systemd/system");
    fs::create_dir_all(&units).expect("made");
    std::os::unix::fs::symlink("/dev/null", units.join("ogee-console.service")).expect("masked");
    let masked = run();
    assert!(!masked.contains("ogee-console"), "{masked}");
}

#[test]
fn a_disk_that_is_not_mounted_gets_no_chunkserver() {
    let root = system_with_user();
    fs::create_dir_all(root.path().join("srv/disk1")).expect("made");
    let refused = setup(root.path(), &["10.0.0.1", "--disk", "/srv/disk1"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        refused.status.code() == Some(2) && said.contains("no disk is mounted there"),
        "{said}"
    );
    assert!(!root.path().join("etc/ogee").exists() && !root.path().join("srv/disk1/ogee").exists());
}

#[test]
fn setup_is_secure_unless_it_is_told_otherwise() {
    let root = system_with_user();
    let config = |name: &str| root.path().join("etc/ogee").join(name);
    let said = |done: Output| String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(said(setup(root.path(), &["10.0.0.2", "--join", "10.0.0.1"])).contains("--token"));
    assert!(said(setup(root.path(), &["10.0.0.2", "--token", "ogee1.AQ"])).contains("whole token"));
    assert!(!config("").exists());
    assert_eq!(said(setup(root.path(), &["10.0.0.1"])), "");
    // A disk that is added later follows the host.
    assert_eq!(said(setup(root.path(), &["--remove-disk", "/var/lib/ogee/disk1"])), "");
    assert_eq!(said(setup(root.path(), &["--one-host"])), "");
    for file in ["mds.toml", "chunkserver/disk1.toml"] {
        assert!(read(config(file)).contains("tls.dir = \"/etc/ogee/tls/storage\""), "{file}");
    }
    for role in ["storage", "admin", "service", "host"] {
        let key = fs::metadata(config(&format!("tls/{role}/key.pem"))).expect("a key");
        assert_eq!(key.mode() & 0o077, 0);
        assert_eq!(config(&format!("tls/{role}/ca-key.pem")).exists(), role == "storage");
    }
    let open = setup(system_with_user().path(), &["10.0.0.1", "--insecure"]);
    assert!(open.status.success() && said(open).contains("no TLS"));
}
