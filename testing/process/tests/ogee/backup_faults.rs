//! Backups and exports that meet a fault must not report success.

use crate::support::{self, Cli, noise};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use serde_json::Value;
use std::process::{Command, Output};

/// A cluster with the volume `vm`.
fn cluster_with(name: &str, data_bytes: usize) -> Cluster {
    let cluster = support::start(name, 1);
    cluster.logs().expect("retrying the task");
    std::fs::write(cluster.path("vm.raw"), noise(data_bytes, 1)).expect("written");
    cluster.answer(&["image", "import", "vm.raw", "vm", "--format", "raw"]);
    cluster
}

fn in_repo(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.answer(&[args, &["--repo", &cluster.repo_url()]].concat())
}

/// Starts a snapclone and runs `fault` while its first task waits at `step`.
fn with_fault_at(cluster: &Cluster, step: &str, fault: impl FnOnce()) -> Process {
    let paused = cluster.path(step);
    let snapclone = cluster.snapclone_pausing_at("snapclone.toml", step, &paused);
    snapclone.wait_until(step, || paused.exists()).expect("a task reaches the failpoint");
    fault();
    std::fs::remove_file(paused).expect("released");
    snapclone
}

#[test]
#[ignore = "system test"]
fn a_task_whose_retention_fails_is_not_done_and_a_prune_catches_up() {
    let cluster = cluster_with("retention", 1 << 20);
    in_repo(&cluster, &["backup", "init"]);
    let how = ["--repo", "main", "--at", "02:00", "--keep", "last=1", "--paused"];
    cluster.answer(&[&["policy", "create", "all", "--all"][..], &how].concat());
    let _snapclone = cluster.snapclone();
    cluster.answer(&["policy", "run", "all"]);
    let daily = cluster.ended("3");
    assert!(daily["kind"] == "gc" && daily["state"] == "done", "{daily}");
    let first = cluster.backups()[0]["backup"].clone();
    std::fs::write(cluster.path("repo/removed"), "not a folder").expect("written");
    cluster.refused(&["policy", "run", "all"]).expect("its task fails");
    let task = cluster.ended("4");
    assert!(task["state"] == "failed" && task["result"].to_string().contains("removed"), "{task}");
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").expect("a host name");
    let policy = cluster.answer(&["policy", "show", "all"]).to_string();
    assert!(policy.contains(&format!("failed: snapclone on {}: ", host.trim())), "{policy}");
    std::fs::remove_file(cluster.path("repo/removed")).expect("removed");

    assert_eq!(in_repo(&cluster, &["backup", "prune"])["waiting"], 1);
    let plan = in_repo(&cluster, &["backup", "prune", "--grace", "0", "--dry-run"]);
    assert_eq!(plan["removed"], Value::Array(vec![first]));
    let task = cluster.ended(&cluster.queue(&["backup", "prune", "--grace", "0"]));
    assert_eq!(task["result"]["removed"], 1, "{task}");
    assert_eq!(cluster.backups().len(), 1);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_group_that_lost_one_of_its_backups_is_not_done() {
    let cluster = cluster_with("group-loss", 1 << 20);
    in_repo(&cluster, &["backup", "init"]);
    cluster.answer(&["volume", "create", "log", "--size", "1M"]);
    let task = cluster.queue(&["backup", "create", "vm", "log"]);
    let _snapclone = with_fault_at(&cluster, "group-noted", || {
        in_repo(&cluster, &["backup", "rm", "vm"]);
    });
    let task = cluster.ended(&task);
    assert!(task["state"] == "failed" && task["result"].to_string().contains("removed"), "{task}");
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_failing_disk_costs_the_others_neither_their_backups_nor_their_last_common_point() {
    let cluster = cluster_with("failing-disk", 1 << 20);
    cluster.logs().begin_faults().expect("a quiet start");
    let ogee = |line: &str| cluster.answer(&Vec::from_iter(line.split(' ')));
    in_repo(&cluster, &["backup", "init"]);
    ogee("volume create data --size 1M");
    ogee("volume create log --size 1M");
    ogee("policy create p --all --together --repo main --at 02:00 --keep last=1 --paused");
    let first = cluster.snapclone();
    ogee("policy run p");
    assert_eq!(cluster.ended("3")["kind"], "gc");
    drop(first);

    // No snapclone can read the first disk from now on.
    cluster.configure("other.toml", "other", "");
    ogee(
        "backup restore vm vm --replace --lazy --no-hydrate --repo other --repo-config other.toml",
    );
    ogee("policy run p --no-wait");
    cluster.crash_snapclone_at("group-noted");
    let _second = cluster.snapclone();
    let task = cluster.ended("4");
    let why = task["result"].to_string();
    assert!(task["state"] == "failed" && why.contains("no backup of vm: "), "{task}");
    let mut volumes = Vec::from_iter(cluster.backups().iter().map(|it| it["volume"].clone()));
    volumes.sort_by_key(Value::to_string);
    assert_eq!(volumes, ["data", "data", "log", "log", "vm"]);
    cluster.shut_down().expect("a clean shutdown");
}

/// A thinly provisioned block device, linked as `device`. Only its first 8 MiB are allocated.
struct ThinDisk<'a>(&'a Cluster);

impl<'a> ThinDisk<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let disk = Self(cluster);
        disk.must("mkdir pool repo; mount -t tmpfs -o size=128M pool pool");
        disk.must(
            "truncate -s 96M pool/disk; mkfs.ext4 -q -b 4096 -N 256 -O ^has_journal pool/disk",
        );
        disk.must("fallocate -l 8M pool/disk; ln -s $(losetup --find --show pool/disk) device");
        disk
    }

    fn shell(&self, line: &str) -> Output {
        Command::new("bash")
            .args(["-ec", line])
            .current_dir(self.0.path(""))
            .output()
            .expect("runs")
    }

    fn must(&self, line: &str) {
        let done = self.shell(line);
        assert!(done.status.success(), "{line}: {done:?}");
    }

    /// Makes writes to unallocated parts fail until `pool/filler` is deleted.
    fn exhaust_pool(&self) {
        self.must("! cat /dev/zero >pool/filler");
    }
}

impl Drop for ThinDisk<'_> {
    fn drop(&mut self) {
        self.shell("set +e; umount -l repo; losetup --detach $(readlink device); umount -l pool");
    }
}

#[test]
#[ignore = "needs root"]
fn no_backup_has_blocks_that_the_disk_failed_to_write() {
    let cluster = cluster_with("thin-backup", 16 << 20);
    let disk = ThinDisk::new(&cluster);
    disk.must("mount device repo");
    in_repo(&cluster, &["backup", "init"]);
    let task = cluster.queue(&["backup", "create", "vm"]);
    let snapclone = with_fault_at(&cluster, "backup-stored", || {
        disk.exhaust_pool();
        // Another process is the first to hear of the error.
        disk.must("sync -f repo || true; rm pool/filler");
    });
    // It fails, unless the kernel wrote the blocks early. The next one finds them in the cache.
    cluster.ended(&task);
    drop(snapclone);
    in_repo(&cluster, &["backup", "create", "vm"]);
    disk.must("for block in repo/blocks/*/*; do dd if=$block iflag=nocache count=0; done");
    for backup in cluster.backups() {
        in_repo(&cluster, &["backup", "verify", backup["backup"].as_str().expect("an id")]);
    }
    drop(disk);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "needs root"]
fn an_export_fails_if_the_disk_behind_standard_output_does() {
    let cluster = cluster_with("thin-export", 16 << 20);
    let disk = ThinDisk::new(&cluster);
    disk.exhaust_pool();
    cluster.answer(&["snapshot", "create", "vm@s"]);
    for format in ["raw", "rbd-diff"] {
        let device = std::fs::File::create(cluster.path("device")).expect("opened");
        let mut export = cluster.command(&["image", "export", "vm@s", "-", "--format", format]);
        let done = export.stdout(device).output().expect("runs");
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(!done.status.success() && said.contains("write to standard output"), "{said}");
    }
    drop(disk);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_backup_stays_while_a_volume_of_another_cluster_needs_it() {
    let cluster = cluster_with("shared-repository", 1 << 20);
    in_repo(&cluster, &["backup", "init"]);
    in_repo(&cluster, &["backup", "create", "vm"]);
    let lazily = ["--lazy", "--no-hydrate", "--repo", "main", "--repo-config", "snapclone.toml"];
    let volumes = ["one", "two"];
    for volume in volumes {
        cluster.answer(&[&["backup", "restore", "vm", volume][..], &lazily].concat());
    }
    let other = support::start("backup_faults-other", 1);
    std::os::unix::fs::symlink(cluster.path("repo"), other.path("repo")).expect("shared");
    let _snapclones = [cluster.snapclone(), other.snapclone()];
    other.answer(&["task", "watch", &other.queue(&["backup", "gc"])]);
    for volume in volumes {
        let said = other.fails(&["backup", "rm", "vm", "--repo", &other.repo_url()], 4);
        assert!(said.contains("may still need it"), "{said}");
        assert_eq!(other.ended(&other.queue(&["backup", "rm", "vm"]))["state"], "failed");
        let task = cluster.answer(&["volume", "hydrate", volume])["task"].to_string();
        cluster.answer(&["task", "watch", &task]);
    }
    in_repo(&other, &["backup", "rm", "vm"]);
    other.shut_down().expect("a clean shutdown");
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "needs root"]
fn a_lazy_restore_from_a_read_only_repository_works_and_warns() {
    let cluster = cluster_with("read-only-repository", 1 << 20);
    let disk = ThinDisk::new(&cluster);
    disk.must("mount device repo");
    in_repo(&cluster, &["backup", "init"]);
    in_repo(&cluster, &["backup", "create", "vm"]);
    disk.must("mount -o remount,ro repo");
    let lazily = ["--lazy", "--repo", "main", "--repo-config", "snapclone.toml"];
    let done = cluster.run(&[&["backup", "restore", "vm", "back"][..], &lazily].concat());
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && said.contains("other clusters can remove"), "{said}");
    drop(disk);
    cluster.shut_down().expect("a clean shutdown");
}
