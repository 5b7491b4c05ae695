//! Real `ogee daemon snapclone` processes are killed at every step of a task, and others finish it.
//!
//! One test, because a cluster takes seconds to start; its steps are functions. A snapclone dies at
//! a failpoint, or is killed in the middle of a copy. `kills.rs` kills the other daemons.

use crate::support::{self, Cli, count_files, noise};
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use rustix::process::Signal;
use serde_json::Value;

/// Bytes of the volume that is backed up.
const VOLUME: usize = 24 << 20;
/// Blocks of it, of 256 KiB, and the one leaf.
const BLOCKS: usize = VOLUME / (256 << 10) + 1;

#[test]
#[ignore = "system test"]
fn tasks_survive_the_death_of_their_snapclone() {
    let cluster = support::start("tasks", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    std::fs::write(cluster.path("disk.raw"), noise(VOLUME, 1)).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    invalid_requests_are_refused(&cluster);
    repository_is_made(&cluster);
    killed_in_the_middle(&cluster);
    killed_at_every_step(&cluster);
    cancelled(&cluster);
    a_group_takes_no_second_snapshot(&cluster);
    every_restore_keeps_the_sector_size(&cluster);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn the_next_owner_of_a_restore_skips_what_is_written() {
    let cluster = support::start("resumed", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    let url = cluster.repo_url();
    cluster.answer(&["backup", "init", "--block-size=256K", "--repo", &url]);
    let disk = noise(4 << 20, 1);
    let back_up = |name, content: &[u8]| {
        std::fs::write(cluster.path("disk.raw"), content).expect("written");
        cluster.answer(&["image", "import", "disk.raw", name, "--format", "raw"]);
        cluster.answer(&["backup", "create", name, "--repo", &url]);
    };
    // The backups share the first block, which so gets a folder of its own.
    back_up("start", &disk[..256 << 10]);
    let first_block = std::fs::read_dir(cluster.path("repo/blocks")).expect("listed").next();
    back_up("whole", &disk);

    let task = cluster.queue(&["backup", "restore", "whole", "back"]);
    cluster.crash_snapclone_at("restore-filled");
    std::fs::remove_dir_all(first_block.expect("a folder").expect("read").path()).expect("removed");
    cluster.refused(&["backup", "verify", "whole", "--repo", &url]).expect("a block is missing");
    let snapclone = cluster.snapclone();
    cluster.answer(&["task", "watch", &task]);
    assert_eq!(cluster.sha256("back"), cluster.sha256("whole"));
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_queued_backup_never_takes_the_name_of_another_volume() {
    let cluster = support::start("reused-name", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    cluster.answer(&["backup", "init", "--repo", &cluster.repo_url()]);
    let create = |name| cluster.answer(&["volume", "create", name, "--size", "1M"]);
    create("db");
    create("web");
    cluster.answer(&["snapshot", "create", "web@old"]);
    let of_renamed = cluster.queue(&["backup", "create", "db"]);
    let of_deleted = cluster.queue(&["backup", "create", "web@old"]);
    create("log");
    cluster.answer(&["snapshot", "create", "log@s"]);
    let of_retaken = cluster.queue(&["backup", "create", "log@s"]);
    cluster.answer(&["snapshot", "rm", "log@s"]);
    cluster.answer(&["snapshot", "create", "log@s"]);
    cluster.answer(&["volume", "rename", "db", "db-old"]);
    cluster.answer(&["volume", "rm", "web"]);
    create("db");
    create("web");

    let snapclone = cluster.snapclone();
    let states =
        [&of_renamed, &of_deleted, &of_retaken].map(|task| cluster.ended(task)["state"].clone());
    let names: Vec<_> = cluster.backups().iter().map(|backup| backup["volume"].clone()).collect();
    assert_eq!(names, ["db-old"]);
    assert_eq!(states, ["done", "failed", "failed"]);
    assert_eq!(cluster.ended(&of_renamed)["arguments"]["volume"], "db-old");
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_policy_and_an_owner_stay_with_their_volume_through_a_restore() {
    let cluster = support::start("in-place", 1);
    let ogee = |line: &str| cluster.answer(&line.split(' ').collect::<Vec<_>>());
    let repo = cluster.repo_url();
    ogee(&format!("backup init --repo {repo}"));
    let id = ogee("volume create db --size 1M")["id"].clone();
    ogee("policy create p --volume db --at 02:00 --paused --repo main --keep last=1");
    ogee("volume rm db");
    std::fs::write(cluster.path("disk.raw"), noise(2 << 20, 1)).expect("written");
    ogee("image import disk.raw db --format raw");
    assert_eq!(ogee("policy show p")["volume_paths"][0], format!("id:{id}"));
    assert_eq!(ogee("policy volumes db")[0]["state"], "uncovered");

    ogee(&format!("backup create db --repo {repo}"));
    ogee("volume rename db good");
    ogee("trash restore db");
    let refused =
        cluster.fails(&["backup", "restore", "db", "db", "--replace", "--repo", &repo], 2);
    assert!(refused.contains("several volumes have had this name"), "{refused}");
    ogee("volume hand-over db --to-vm 7B1F6C0E52A44D0B9C3E0A8D2F5E6B71 --name web");
    ogee(&format!("backup create good --repo {repo}"));
    ogee(&format!("backup restore good db --replace --repo {repo}"));
    assert_eq!(cluster.sha256("db"), cluster.sha256("good"));
    assert_eq!(ogee("volume rename db orders")["id"], id);
    assert_eq!(ogee("policy volumes orders")[0]["policies"][0], "p");
    assert_eq!(ogee("volume rm orders")["owner"]["id"], "7b1f6c0e-52a4-4d0b-9c3e-0a8d2f5e6b71");
    cluster.shut_down().expect("a clean shutdown");
}

fn every_restore_keeps_the_sector_size(cluster: &Cluster) {
    let url = cluster.repo_url();
    let in_repo = |args: &[&str]| cluster.answer(&[args, &["--repo", &url]].concat());
    let sector = |volume| cluster.answer(&["volume", "show", volume])["sector_bytes"].clone();
    cluster.answer(&["volume", "create", "wide", "--size", "1M", "--sector-size", "4096"]);
    in_repo(&["backup", "create", "wide"]);
    assert_eq!(in_repo(&["backup", "test", "wide"])["sector_bytes"], 4096);
    in_repo(&["backup", "restore", "wide", "plain"]);
    in_repo(&["backup", "restore", "wide", "narrow", "--sector-size", "512"]);
    assert_eq!(sector("narrow"), 512);
    cluster.fails(&["backup", "restore", "wide", "narrow", "--replace", "--repo", &url], 2);
    in_repo(&["backup", "restore", "wide", "plain", "--replace"]);
    let lazily = ["--lazy", "--no-hydrate", "--repo", "main", "--repo-config", "snapclone.toml"];
    cluster.answer(&[&["backup", "restore", "wide", "lazy"][..], &lazily].concat());
    let _snapclone = cluster.snapclone();
    cluster.answer(&["task", "watch", &cluster.queue(&["backup", "restore", "wide", "by-task"])]);
    for volume in ["plain", "lazy", "by-task"] {
        assert_eq!(sector(volume), 4096, "{volume}");
    }
}

/// As if an owner had failed, deleted its snapshots, and died before it ended the task.
fn a_group_takes_no_second_snapshot(cluster: &Cluster) {
    let task = cluster.queue(&["backup", "create", "golden", "other"]);
    cluster.crash_snapclone_at("group-noted");
    for volume in ["golden", "other"] {
        cluster.answer(&["snapshot", "rm", &format!("{volume}@.backup-task-{task}"), "--now"]);
    }
    let _second = cluster.snapclone();
    let ended = cluster.ended(&task);
    assert_eq!(ended["state"], "failed", "{ended}");
}

fn invalid_requests_are_refused(cluster: &Cluster) {
    cluster
        .fails(&["backup", "create", "golden", "--repo", &cluster.repo_url(), "--background"], 2);
    cluster.fails(
        &["backup", "create", "golden", "--repo", "main", "--key-file", "k", "--background"],
        2,
    );
    cluster.fails(&["backup", "create", "nobody", "--repo", "main", "--background"], 3);
    cluster.fails(&["backup", "create", "golden@nobody", "--repo", "main", "--background"], 3);
    cluster.fails(&["backup", "restore", "x", "golden", "--repo", "main", "--background"], 4);
    cluster.fails(&["task", "show", "77"], 3);
    std::fs::write(cluster.path("bad.toml"), "mds = [\"nowhere\"]\ntasks = 0\n").expect("written");
    let error = cluster.fails(&["daemon", "snapclone", "--config", "bad.toml"], 2);
    assert!(error.contains("mds") && error.contains("tasks"), "{error}");
    cluster.fails(&["daemon", "snapclone", "--config", "missing.toml"], 2);
}

/// Only an `init` task creates the repository, and only once, even if its snapclone dies.
fn repository_is_made(cluster: &Cluster) {
    let first = cluster.snapclone();
    let backup = cluster.queue(&["backup", "create", "golden"]);
    let failed = cluster.ended(&backup);
    let why = failed["result"].as_str().unwrap_or_default();
    assert!(
        failed["state"] == "failed" && why.contains("ogee backup init --repo main --background"),
        "{failed}"
    );
    assert!(!cluster.path("repo").exists(), "nothing was made");
    drop(first);
    let init = cluster.queue(&["backup", "init", "--block-size=256K"]);
    cluster.crash_snapclone_at("init-made");
    let second = cluster.snapclone();
    assert_eq!(cluster.answer(&["task", "watch", &init])["state"], "done");
    let again = cluster.queue(&["backup", "init"]);
    assert_eq!(cluster.ended(&again)["state"], "failed", "there is one");
    drop(second);
    assert_eq!(cluster.backups(), Vec::<Value>::new());
}

/// A backup whose snapclone is killed while it copies is resumed by another one.
fn killed_in_the_middle(cluster: &Cluster) {
    let blocks = cluster.path("repo/blocks");
    let task = cluster.queue(&["backup", "create", "golden", "--bandwidth", "1MiB"]);
    let first = cluster.snapclone();
    first.wait_until("20 blocks", || count_files(&blocks) >= 20).expect("stored");
    // It must not finish before it is killed.
    first.signal(Signal::STOP).expect("sent");
    let before = cluster.task(&task);
    assert_eq!(before["state"], "running", "{before}");
    let _second = cluster.snapclone();
    drop(first);
    let stored = count_files(&blocks);
    cluster.wait_task("another to take the task over", &task, |t| {
        t["takes"].as_u64() > before["takes"].as_u64()
    });
    let done = cluster.answer(&["task", "watch", &task]);
    assert_eq!(done["state"], "done");
    let backups = cluster.backups();
    assert_eq!(backups.len(), 1, "one backup of one task: {backups:?}");
    assert_eq!(backups[0]["backup"], done["result"]["backup"]);
    let new = usize::try_from(backups[0]["new_bytes"].as_u64().expect("a number")).expect("small");
    // Blocks that were being stored when it died may be there or not.
    assert!(
        new <= VOLUME + (256 << 10) + 16 * (256 << 10) - stored * (256 << 10),
        "{stored} blocks were there: {backups:?}"
    );
    assert_eq!(
        cluster.answer(&["snapshot", "ls", "golden"]),
        Value::Array(vec![]),
        "the one that was taken is gone"
    );
    assert_eq!(count_files(&cluster.path("repo/runs")), 0, "no run is open");
    cluster.answer(&["backup", "gc", "--repo", &cluster.repo_url(), "--abandon-after", "0"]);
    assert_eq!(count_files(&blocks), BLOCKS);
}

/// A snapclone dies at each step of each task; what comes of it is the same.
fn killed_at_every_step(cluster: &Cluster) {
    let backup =
        ["snapshot", "run", "noted", "stored", "buried", "published", "forgotten", "tidied"];
    let restore = ["resolved", "created", "noted", "filled", "renamed"];
    let old = cluster.backups()[0]["backup"].as_str().expect("an identity").to_owned();
    let sum = cluster.sha256("golden");
    let mut tasks = vec![];
    let orphan = |args: &[&str], step: &str| {
        let task = cluster.queue(args);
        cluster.crash_snapclone_at(step);
        task
    };
    for step in backup {
        tasks.push(orphan(&["backup", "create", "golden"], &format!("backup-{step}")));
    }
    for step in restore {
        tasks.push(orphan(
            &["backup", "restore", &old, &format!("back/{step}")],
            &format!("restore-{step}"),
        ));
    }
    let last = cluster.snapclone();
    for task in &tasks {
        let done = cluster.ended(task);
        assert_eq!(done["state"], "done", "{done}");
    }
    let mut made = cluster.backups();
    made.retain(|b| b["backup"] != *old);
    assert_eq!(made.len(), backup.len(), "one backup for each task: {made:?}");
    assert!(made.iter().all(|b| b["root"] == made[0]["root"]), "{made:?}");
    assert_eq!(cluster.answer(&["snapshot", "ls", "golden"]), Value::Array(vec![]));
    let restored: Vec<String> = restore.iter().map(|step| format!("back/{step}")).collect();
    for volume in &restored {
        assert_eq!(cluster.sha256(volume), sum, "{volume}");
    }
    let volumes = cluster.volumes();
    assert!(volumes.iter().all(|v| !v.contains(".restoring")), "{volumes:?}");
    removed_at_every_step(cluster, last, &made);
}

/// Backups are removed, and garbage collected, by snapclones that die; then nothing is left of
/// them.
fn removed_at_every_step(cluster: &Cluster, last: Process, made: &[Value]) {
    drop(last);
    let id = |i: usize| made[i]["backup"].as_str().expect("an identity").to_owned();
    let mut tasks = vec![];
    for (i, step) in ["remove-noted", "remove-begun", "remove-removed"].into_iter().enumerate() {
        tasks.push(cluster.queue(&["backup", "rm", &id(i)]));
        cluster.crash_snapclone_at(step);
    }
    let _last = cluster.snapclone();
    tasks.extend((3..made.len()).map(|i| cluster.queue(&["backup", "rm", &id(i)])));
    for task in &tasks {
        let done = cluster.ended(task);
        assert_eq!(done["state"], "done", "{done}");
    }
    assert_eq!(cluster.backups().len(), 1);
    let gc = cluster.queue(&["backup", "gc", "--abandon-after", "0"]);
    assert_eq!(cluster.answer(&["task", "watch", &gc])["state"], "done");
    assert_eq!(
        count_files(&cluster.path("repo/blocks")),
        BLOCKS,
        "nothing is left of what was removed or interrupted"
    );
    assert_eq!(count_files(&cluster.path("repo/runs")), 0);
    assert_eq!(count_files(&cluster.path("repo/removed")), 0);
    let check = cluster.queue(&["backup", "verify", "golden"]);
    assert_eq!(cluster.answer(&["task", "watch", &check])["result"]["damaged"], 0);
    // What cannot be done fails with a reason.
    let gone = cluster.queue(&["backup", "rm", &id(0)]);
    let said = cluster.fails(&["task", "watch", &gone], 1);
    assert!(said.contains("no such backup; see: ogee backup ls --repo main"), "{said}");
}

/// What a cancelled task began is undone: the snapshot, the blocks, the volume.
fn cancelled(cluster: &Cluster) {
    let snapclone = cluster.snapclone();
    std::fs::write(cluster.path("other.raw"), noise(VOLUME, 2)).expect("written");
    cluster.answer(&["image", "import", "other.raw", "other", "--format", "raw"]);
    let slow: [&[&str]; 2] = [
        &["backup", "create", "other", "--bandwidth", "512KiB"],
        &["backup", "restore", "golden", "slow", "--bandwidth", "512KiB"],
    ];
    for words in slow {
        let task = &cluster.queue(words);
        cluster.wait_task("the first bytes", task, |t| {
            t["done_bytes"].as_u64().is_some_and(|n| n > 0)
        });
        cluster.answer(&["task", "cancel", task]);
        cluster.wait_task("it to be undone", task, |t| t["state"] == "cancelled");
        assert!(cluster.fails(&["task", "watch", task], 4).contains("cancelled"));
    }
    assert_eq!(cluster.answer(&["snapshot", "ls", "other"]), Value::Array(vec![]));
    cluster.fails(&["volume", "show", "slow"], 3);
    assert!(cluster.volumes().iter().all(|v| !v.contains(".restoring")));
    cluster.answer(&["backup", "gc", "--repo", &cluster.repo_url()]);
    assert_eq!(
        count_files(&cluster.path("repo/blocks")),
        BLOCKS,
        "a cancelled run needs no time to count as dead"
    );
    drop(snapclone);
    // Nobody is there: what was never taken is cancelled at once.
    let queued = cluster.queue(&["backup", "create", "other"]);
    assert_eq!(cluster.answer(&["task", "cancel", &queued])["state"], "cancelled");
    assert_eq!(cluster.answer(&["task", "ls", "--open"]), Value::Array(vec![]));
}
