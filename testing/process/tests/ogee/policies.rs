//! Policies, from the command line to the repository. The MDS's own tests cover their runs.

use crate::support::{self, Cli};
use bytes::Bytes;
use ogee_client::{BlockDevice as _, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::client;
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

fn ogee(cluster: &Cluster, line: &str) -> Value {
    cluster.answer(&Vec::from_iter(line.split(' ')))
}

fn last_good(cluster: &Cluster, volume: &str) -> Value {
    cluster.answer(&["policy", "volumes", volume])[0]["last_backup"]["backup"].clone()
}

fn column(list: &Value, field: &str) -> Value {
    list.as_array().expect("a list").iter().map(|item| item[field].clone()).collect()
}

#[test]
#[ignore = "system test"]
fn policies_protect_present_and_future_volumes() {
    let cluster = support::start("policies", 1);
    ogee(&cluster, &format!("backup init --repo {}", cluster.repo_url()));
    for name in ["vms/root", "vms/data", "stray"] {
        ogee(&cluster, &format!("volume create {name} --size 1M"));
    }
    for name in ["vms/root", "vms/data"] {
        ogee(&cluster, &format!("volume hand-over {name} --to-vm {} --name web", "7b".repeat(16)));
    }
    let snapclone = cluster.snapclone();
    two_policies_keep_their_own(&cluster);
    mistakes_change_nothing(&cluster);
    the_clock_begins_runs(&cluster);
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

/// Paused, so that the time of day adds no run.
fn two_policies_keep_their_own(cluster: &Cluster) {
    let create = |rest: &str| {
        ogee(cluster, &format!("policy create --paused --at 02:00 --repo main {rest}"))["id"]
            .clone()
    };
    let fleet = create("fleet --folder vms --keep last=1");
    let extra = create("extra --volume vms/data --keep last=2 --keep-snapshots last=1");
    ogee(cluster, &format!("backup create vms/data --repo {}", cluster.repo_url()));
    for change in ["volume rename vms/data vms/db", "volume create vms/data --size 1M", "status"] {
        ogee(cluster, "policy run fleet");
        ogee(cluster, "policy run extra");
        ogee(cluster, change);
    }
    let kept = |policy: &Value, field| {
        let mut all = cluster.backups();
        all.retain(|backup| backup["policy"] == *policy);
        all.sort_by_key(|backup| backup["volume"].to_string());
        column(&all.into(), field)
    };
    assert_eq!(kept(&fleet, "volume"), json!(["vms/data", "vms/db", "vms/root"]));
    assert_eq!(kept(&extra, "volume"), json!(["vms/db", "vms/db"]));
    assert_eq!(kept(&Value::Null, "volume"), json!(["vms/data"]), "made by hand");
    let points = kept(&fleet, "consistency_point");
    assert!(points[0].is_null() && points[1].is_string() && points[1] == points[2], "{points}");
    assert_eq!(column(&ogee(cluster, "snapshot ls"), "volume"), json!(["vms/db"]));
    assert!(ogee(cluster, "events").to_string().contains("backup-removed"));

    let last = last_good(cluster, "vms/data");
    assert_eq!(last, kept(&fleet, "backup")[0]);
    let removal = cluster.queue(&["backup", "rm", last.as_str().expect("an id")]);
    cluster.answer(&["task", "watch", &removal]);
    assert_eq!(last_good(cluster, "vms/data"), Value::Null);
}

fn mistakes_change_nothing(cluster: &Cluster) {
    let before = column(&ogee(cluster, "policy ls"), "spec");
    for (line, code, advice) in [
        ("create fleet --all --at 03:00 --keep-snapshots last=1", 4, "exists already"),
        ("create p --at 03:00 --keep-snapshots last=1", 2, "--all"),
        ("create p --all --keep-snapshots last=1", 2, "--at"),
        ("create p --all --at 03:00 --repo main", 2, "--keep"),
        ("create nobody/p --all --at 03:00 --keep-snapshots last=1", 3, "tenant"),
        ("set fleet --time-zone Berlin", 2, "Europe/Berlin"),
        ("set fleet --keep off", 2, "--keep-snapshots"),
        ("set extra --keep last=1", 2, "lowers last from 2 to 1, and permanently deletes"),
        ("set fleet --remove-folder vms --volume stray", 2, "no longer be backed up: vms/root"),
        ("set fleet --remove-folder vms", 2, "would select no volume"),
        ("set fleet --remove-volume vms/root", 2, "--except-label"),
        ("set fleet --rename extra", 4, "exists already"),
        ("resume fleet typo", 3, "ogee policy ls"),
    ] {
        let error =
            cluster.fails(&Vec::from_iter(["policy"].into_iter().chain(line.split(' '))), code);
        assert!(error.contains(advice), "{line}: {error}");
    }
    assert_eq!(column(&ogee(cluster, "policy ls"), "spec"), before);
}

fn the_clock_begins_runs(cluster: &Cluster) {
    cluster.answer(&["policy", "set", "fleet", "--cron", "*/2 * * * * *"]);
    ogee(cluster, "policy resume fleet");
    wait::until("a backup of each", || ogee(cluster, "status")["protection"]["volumes"]["ok"] == 3);
    assert_eq!(column(&ogee(cluster, "policy volumes --uncovered"), "volume"), json!(["stray"]));
    assert!(ogee(cluster, "status")["problems"].to_string().contains("no active policy: stray"));
    ogee(cluster, "policy pause --all");
    wait::until("all tasks to end", || ogee(cluster, "task ls --open") == json!([]));
    ogee(cluster, "policy rm fleet");
    assert_eq!(cluster.backups().len(), 6);
}

#[test]
#[ignore = "system test"]
fn status_learns_of_damage_that_another_host_has_found() {
    let cluster = support::start("found-elsewhere", 1);
    let repo = format!("--repo {}", cluster.repo_url());
    ogee(&cluster, &format!("backup init {repo}"));
    ogee(&cluster, "volume create vm --size 1M");
    ogee(&cluster, &format!("backup create vm {repo}"));
    let good = last_good(&cluster, "vm");
    ogee(&cluster, "volume bench vm --rw write --runtime 1");
    ogee(&cluster, &format!("backup create vm --full {repo}"));
    let bad = last_good(&cluster, "vm").as_str().expect("an id").to_owned();
    let blocks = std::fs::read_dir(cluster.path("repo/blocks").join(&bad)).expect("listed");
    let data = blocks.flatten().max_by_key(|file| file.metadata().expect("found").len());
    std::fs::remove_file(data.expect("a block").path()).expect("removed");
    let elsewhere = format!("--dir no-cluster backup gc {repo}");
    assert!(cluster.run(&Vec::from_iter(elsewhere.split(' '))).status.success());
    assert_eq!(last_good(&cluster, "vm"), bad[..], "that host cannot tell the cluster");

    let snapclone = cluster.snapclone();
    let words = format!("backup {bad} in repository main cannot be restored");
    let problems = || ogee(&cluster, "status")["problems"].to_string();
    wait::until("the problem", || problems().contains(&words));
    wait::until("the last good backup", || last_good(&cluster, "vm") == good);
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_damaged_backup_is_not_the_last_good_one() {
    let cluster = support::start("last-good", 1);
    let repo = format!("--repo {}", cluster.repo_url());
    ogee(&cluster, &format!("backup init {repo}"));
    ogee(&cluster, "volume create vm --size 1M");
    let back_up = || {
        ogee(&cluster, &format!("backup create vm --full {repo}"));
        last_good(&cluster, "vm").as_str().expect("an id").to_owned()
    };
    let good = back_up();
    let shown = String::from_utf8(cluster.run(&["volume", "show", "vm"]).stdout).expect("text");
    let has_it = |line: &str| line.starts_with("last backup") && line.contains(&good);
    assert!(shown.lines().any(has_it), "a backup on request counts: {shown}");
    ogee(&cluster, "volume bench vm --rw write --runtime 1");
    let snapclone = cluster.snapclone();
    let blocks = std::fs::read_dir(cluster.path("repo/blocks").join(back_up())).expect("listed");
    // The leaf is smaller.
    let data = blocks.flatten().max_by_key(|file| file.metadata().expect("found").len());
    std::fs::remove_file(data.expect("a block").path()).expect("removed");
    assert_eq!(cluster.ended(&cluster.queue(&["backup", "gc"]))["state"], "done");
    assert_eq!(last_good(&cluster, "vm"), good, "after a collection");
    let by_hand = |line: &str| cluster.fails(&Vec::from_iter(line.split(' ')), 1);
    let watch = |task: String| cluster.ended(&task).to_string();
    let hydrate = || {
        let restore = cluster.queue(&["backup", "restore", "vm", "lazy", "--lazy"]);
        let done = cluster.ended(&restore);
        watch(done["result"]["hydrate_task"].to_string())
    };
    let finders: [&dyn Fn() -> String; 4] = [
        &|| by_hand(&format!("backup restore vm copy {repo}")),
        &|| by_hand(&format!("backup test vm {repo}")),
        &|| watch(cluster.queue(&["backup", "restore", "vm", "copy"])),
        &hydrate,
    ];
    for find in finders {
        std::fs::remove_dir_all(cluster.path("repo/blocks").join(back_up())).expect("removed");
        let error = find();
        assert_eq!(last_good(&cluster, "vm"), good, "after: {error}");
    }
    for error in [
        by_hand(&format!("backup restore vm copy {repo}")),
        by_hand(&format!("backup export vm copy.raw {repo}")),
        watch(cluster.queue(&["backup", "restore", "vm", "copy", "--lazy"])),
    ] {
        assert!(error.contains(&format!("name the backup {good} instead")), "{error}");
    }
    ogee(&cluster, &format!("backup restore {good} copy {repo}"));
    let unreadable = back_up();
    std::fs::write(cluster.path("repo/index").join(&unreadable), "corruption").expect("written");
    ogee(&cluster, &format!("backup rm {unreadable} {repo}"));
    assert_eq!(last_good(&cluster, "vm"), good);
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

/// A small tmpfs, which is unmounted when dropped.
struct SmallFileSystem(PathBuf);

impl SmallFileSystem {
    fn mount(folder: PathBuf, size: &str) -> Self {
        fs::create_dir_all(&folder).expect("a mount point");
        let options = format!("size={size}");
        let point = folder.display().to_string();
        client("mount", &["-t", "tmpfs", "-o", &options, "tmpfs", &point]).expect("mounted");
        Self(folder)
    }

    /// `mode` is `ro` or `rw`.
    fn remount(&self, mode: &str) {
        let point = self.0.display().to_string();
        client("mount", &["-o", &format!("remount,{mode}"), &point]).expect("remounted");
    }

    /// Takes every free byte, as another program might.
    fn fill(&self) {
        let mut file = fs::File::create(self.0.join("other")).expect("a file");
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        if let Err(error) = client("umount", &[Path::new("--lazy"), &self.0]) {
            eprintln!("{error:#}");
        }
    }
}

/// Replaces the content of the volume `vm` by 3 MiB that no backup has.
fn rewrite(cluster: &Cluster, seed: u64) {
    let data = Bytes::from(support::noise(3 << 20, seed));
    let write = async {
        let sdk = cluster.connect().await?;
        let volume =
            Volume::open(&sdk, &VolumeRef::parse("vm")?, OpenMode::ReadWrite { steal: false })
                .await?;
        volume.write(0, data).await?;
        anyhow::Ok(volume.detach().await?)
    };
    tokio::runtime::Runtime::new().expect("a runtime").block_on(write).expect("written");
}

#[test]
#[ignore = "system test"]
fn a_shorter_retention_frees_a_full_repository_at_once() {
    let cluster = support::start("full-repository", 1);
    cluster.logs().begin_faults().expect("clean logs");
    let disk = SmallFileSystem::mount(cluster.path("repo"), "15M");
    ogee(&cluster, &format!("backup init --repo {}", cluster.repo_url()));
    ogee(&cluster, "volume create vm --size 4M");
    let snapclone = cluster.snapclone();
    let rules = "--keep last=9 --keep-snapshots last=9";
    ogee(&cluster, &format!("policy create nightly --paused --all --at 02:00 --repo main {rules}"));
    let mut made = vec![];
    for seed in 1..=4 {
        rewrite(&cluster, seed);
        ogee(&cluster, "policy run nightly");
        made.push(last_good(&cluster, "vm"));
    }
    let is_idle = || ogee(&cluster, "task ls --open") == json!([]);
    wait::until("all tasks to end", is_idle);
    disk.fill();
    rewrite(&cluster, 5);
    for _ in 0..2 {
        assert!(cluster.fails(&["policy", "run", "nightly"], 1).contains("full"));
    }
    assert_eq!(cluster.backups().len(), 4, "failing runs expire nothing");

    ogee(&cluster, "policy set nightly --keep last=2 --keep-snapshots last=1 --yes");
    wait::until("all tasks to end", is_idle);
    let mut left = Vec::from_iter(cluster.backups().iter().map(|it| it["backup"].clone()));
    left.sort_by_key(|id| made.iter().position(|known| known == id));
    assert_eq!(left, made[2..]);
    assert_eq!(column(&ogee(&cluster, "snapshot ls"), "volume"), json!(["vm"]));
    assert!(disk.0.join("reserve").exists(), "the collection has put the reserve back");
    ogee(&cluster, "policy run nightly");

    // The backups stay while the policy makes none, so turning them on again can cost some.
    ogee(&cluster, "policy set nightly --keep off --yes");
    let again = ["policy", "set", "nightly", "--repo", "main", "--keep", "last=1"];
    assert!(cluster.fails(&again, 2).contains("lowers last from 2 to 1"));
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_removal_that_the_storage_denies_is_no_event() {
    let cluster = support::start("denied-removal", 1);
    cluster.logs().begin_faults().expect("clean logs");
    let disk = SmallFileSystem::mount(cluster.path("repo"), "64M");
    ogee(&cluster, &format!("backup init --repo {}", cluster.repo_url()));
    ogee(&cluster, "volume create vm --size 1M");
    let snapclone = cluster.snapclone();
    ogee(&cluster, "policy create nightly --paused --all --at 02:00 --repo main --keep last=3");
    let wait_for_tasks =
        || wait::until("all tasks to end", || ogee(&cluster, "task ls --open") == json!([]));
    for _ in 0..3 {
        ogee(&cluster, "policy run nightly");
    }
    wait_for_tasks();
    let keep_last = |count: u32| {
        ogee(&cluster, &format!("policy set nightly --keep last={count} --yes"));
        wait_for_tasks();
        let events = ogee(&cluster, "events").to_string();
        (cluster.backups().len(), events.contains("backup-removed"))
    };
    disk.remount("ro");
    assert_eq!(keep_last(2), (3, false));
    let tasks = ogee(&cluster, "task ls").to_string();
    assert!(tasks.contains("the keys may not delete"), "{tasks}");
    disk.remount("rw");
    assert_eq!(keep_last(1), (1, true));
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}
