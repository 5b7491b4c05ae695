//! An image is backed up and its cluster is destroyed. In a new cluster, a guest boots at once from
//! a lazy restore. The repository disappears for a while under the running guest. Then snapclone
//! hydrates the volume, which no longer needs the backup.

use anyhow::{Context, Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::paths;
use ogee_testkit::process::{kill_now, tied};
use ogee_vm_tests::image::{Image, READY_MARKER};
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::qemu::{Accelerator, Qemu};
use ogee_vm_tests::vm::Vm;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;

/// What the daemon logs while it cannot reach the repository.
const IO_WAITS: &str = "IO waits";

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// A trial checks the backup and boots it, in a volume that is gone afterwards.
fn trial(cluster: &Cluster, access: &[&str]) -> Result<()> {
    let qemu = Qemu::find()?;
    let accelerator = if qemu.accelerator == Accelerator::Kvm { "kvm" } else { "tcg" };
    let timeout = wait::WATCHDOG.as_secs().to_string();
    let machine = [
        "--boot",
        "--expect",
        READY_MARKER,
        "--boot-timeout",
        &timeout,
        "--memory",
        "256",
        "--accel",
        accelerator,
        "--qemu",
        text(&qemu.binary)?,
    ];
    let arguments =
        [&["backup", "test", "golden", "--repo", "main", "--json"][..], &machine, access].concat();
    let report = cluster.json(&arguments)?;
    eprintln!("trial: {report}");
    ensure!(report["result"] == "passed" && report["boot_seconds"].is_number(), "{report}");
    ensure!(!cluster.ok(&["volume", "ls"])?.contains("trial-"), "the trial's volume is left");
    Ok(())
}

#[test]
#[ignore = "needs QEMU"]
fn a_guest_boots_from_a_lazy_restore() -> Result<()> {
    let image = Image::golden()?;
    // Removed when the guard is dropped.
    let folder = paths::scratch_folder()?;
    let _guard = ogee_testkit::reaper::Reaper::of_folder(&folder)?;
    let repo = folder.join("repo");
    let away = folder.join("away");
    let config = folder.join("snapclone.toml");
    let url = format!("file://{}", repo.display());

    // A boot reads nearly all of the small image. Add data that it never reads, not even ahead.
    let disk = folder.join("golden.raw");
    let length = std::fs::copy(&image.raw, &disk).context("copy the image")?;
    let file = std::fs::File::options().write(true).open(&disk)?;
    for gap_mib in [31, 63] {
        file.write_all_at(&vec![gap_mib; 1 << 20], length + (u64::from(gap_mib) << 20))?;
    }

    let first = Cluster::start("lazy-restore-1", 3, 1)?;
    first.ok(&["image", "import", text(&disk)?, "golden"])?;
    first.ok(&["backup", "init", "--repo", &url])?;
    first.ok(&["backup", "create", "golden", "--repo", &url])?;
    let sum = first.checksum("golden")?;
    first.shut_down()?;

    let mut cluster = Cluster::start("lazy-restore-2", 3, 1)?;
    let mds: Vec<String> = cluster.mds().iter().map(|addr| format!("{addr:?}")).collect();
    let text_of =
        format!("mds = [{}]\n[[repository]]\nname = \"main\"\nurl = \"{url}\"\n", mds.join(", "));
    std::fs::write(&config, text_of).context("write the configuration")?;
    let access = ["--repo-config", text(&config)?];
    cluster.ok(&[
        &["backup", "restore", "golden", "vm1", "--lazy", "--no-hydrate", "--repo", "main"][..],
        &access,
    ]
    .concat())?;
    let refused = cluster.refused(&["volume", "verify", "--sha256", "vm1"])?;
    ensure!(refused.contains("--repo-config"), "the error should say how to get access: {refused}");

    trial(&cluster, &access)?;

    let socket = folder.join("lazy.sock");
    let backend = cluster.serve_with("vm1", &socket, &access)?;
    let mut vm = Vm::boot("lazy-restore-lazy", &QemuDisk::of(&backend))?;
    vm.run_ok("echo retained >/mnt/kept && sync")?;

    // The repository goes away under a guest that reads what it has never read.
    cluster.logs().expect(IO_WAITS);
    std::fs::rename(&repo, &away).context("take the repository away")?;
    vm.spawn("(dd if=/dev/vda of=/dev/null bs=1M && touch /tmp/read) 2>/tmp/dd")?;
    wait::until("a read that waits for the repository", || backend.output().contains(IO_WAITS));
    ensure!(
        vm.run("test -e /tmp/read")?.code == 1,
        "all of the disk was read without the repository"
    );
    std::fs::rename(&away, &repo).context("bring the repository back")?;
    vm.wait_until("test -e /tmp/read")?;
    assert_eq!(vm.disk_errors()?, "");

    // The volume is filled under the guest, and needs the repository no more.
    let log = std::fs::File::create(paths::logs()?.join("lazy-restore-snapclone.log"))
        .context("make a log")?;
    let mut snapclone = tied(binary()?);
    snapclone
        .args(["daemon", "snapclone", "--config", text(&config)?, "--tls-dir"])
        .arg(cluster.join("service backups")?)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log);
    let mut snapclone = snapclone.spawn().context("start snapclone")?;
    let hydrate = cluster.json(&["volume", "hydrate", "vm1", "--json"])?;
    let task = hydrate["task"].to_string();
    let state = || -> Result<Option<String>> {
        let task = cluster.json(&["task", "show", &task, "--json"])?;
        Ok(task["state"]
            .as_str()
            .filter(|state| ["done", "failed", "cancelled"].contains(state))
            .map(str::to_owned))
    };
    let ended = wait::for_value("the hydrate task", state);
    kill_now(&mut snapclone);
    ensure!(ended? == "done", "the hydrate task failed: {}", cluster.ok(&["task", "show", &task])?);
    vm.reboot()?;
    assert_eq!(vm.run_ok("cat /mnt/kept")?, "retained");
    assert_eq!(vm.disk_errors()?, "");
    vm.power_off()?;
    backend.stop()?;
    std::fs::remove_dir_all(&repo).context("remove the repository")?;
    let backend = cluster.serve("vm1")?;
    let mut vm = Vm::boot("lazy-restore-complete", &QemuDisk::of(&backend))?;
    assert_eq!(vm.run_ok("cat /mnt/kept")?, "retained");
    vm.power_off()?;
    backend.stop()?;
    ensure!(cluster.checksum("vm1")? != sum, "the guest wrote to it");
    cluster.shut_down()
}
