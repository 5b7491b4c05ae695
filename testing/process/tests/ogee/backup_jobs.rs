//! What backups do beside copying one volume: parents, a policy's snapshots, and outages.

use crate::support::{self, Cli, noise};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use serde_json::Value;

const REPO: &str = "--repo main --repo-config snapclone.toml";

#[track_caller]
fn ogee(cluster: &Cluster, line: &str) -> Value {
    cluster.answer(&Vec::from_iter(line.split_whitespace()))
}

fn snapshots(cluster: &Cluster, volume: &str) -> Vec<String> {
    let all = cluster.answer(&["snapshot", "ls", volume]);
    let name = |snapshot: &Value| snapshot["name"].as_str().expect("a name").to_owned();
    all.as_array().expect("a list").iter().map(name).collect()
}

#[test]
#[ignore = "system test"]
fn the_parents_of_clones_are_backed_up_once_even_if_they_are_deleted() {
    let cluster = support::start("parents", 1);
    let ogee = |line: &str| ogee(&cluster, line);
    ogee(&format!("backup init {REPO}"));
    std::fs::write(cluster.path("disk.raw"), noise(1 << 20, 1)).expect("written");
    ogee("image import disk.raw base --format raw");
    ogee("volume clone base app");
    ogee("snapshot create app@v1");
    let tasks = ["a", "b", "c"].map(|name| {
        ogee(&format!("volume clone app@v1 {name}"));
        cluster.queue(&["backup", "create", name])
    });
    ogee("volume rm base --now");
    let snapclone = cluster.snapclone();
    for task in tasks {
        assert_eq!(ogee(&format!("task watch {task}"))["result"]["new_bytes"], 0);
    }
    ogee(&format!("backup create a {REPO}"));
    let mut volumes = Vec::from_iter(cluster.backups().iter().map(|it| it["volume"].clone()));
    volumes.sort_by_key(Value::to_string);
    assert_eq!(volumes, ["a", "a", "app", "b", "c", "id:1"]);
    assert!(snapshots(&cluster, "a").is_empty());
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_backup_waits_for_its_repository_and_snapshots_go_on_meanwhile() {
    let cluster = support::start("outage", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    let ogee = |line: &str| ogee(&cluster, line);
    ogee("volume create vm --size 1M");
    ogee("snapshot create vm@mine");
    ogee("policy create often --all --at 02:00 --keep-snapshots last=2 --paused");
    let down = format!(
        "mds = {:?}\ntasks = 1\n[[repository]]\nname = 'main'\nurl = 's3://bucket'\n\
         endpoint = 'http://127.0.0.1:1'\n",
        cluster.mds()
    );
    std::fs::write(cluster.path("down.toml"), down).expect("written");
    let task = cluster.queue(&["backup", "create", "vm"]);
    let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
    let waiter =
        cluster.spawn_with(&["daemon", "snapclone", "--config", "down.toml"], &keys).expect("runs");
    cluster.wait_task("the outage", &task, |task| {
        task["state"] == "running" && task["waits_for"].to_string().contains("repository main")
    });
    for _ in 0..3 {
        ogee("policy run often");
    }
    assert_eq!(snapshots(&cluster, "vm"), ["mine", "policy-1-3", "policy-1-4"]);

    ogee(&format!("backup init {REPO}"));
    waiter.signal(rustix::process::Signal::TERM).expect("sent");
    waiter.wait_exit().expect("it ends");
    let snapclone = cluster.snapclone();
    assert_eq!(cluster.ended(&task)["state"], "done");
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn neither_a_waiting_hydrator_nor_slow_backups_hold_up_other_tasks() {
    let cluster = support::start("slots", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    let ogee = |line: &str| ogee(&cluster, line);
    ogee(&format!("backup init {REPO}"));
    ogee("tenant create acme");
    for (seed, name) in [(1, "old"), (2, "acme/a"), (3, "acme/b"), (4, "db")] {
        std::fs::write(cluster.path("disk.raw"), noise(1 << 20, seed)).expect("written");
        ogee(&format!("image import disk.raw {name} --format raw"));
    }
    let backup = ogee(&format!("backup create old {REPO}"))["backup"].clone();
    ogee(&format!("backup restore old lazy --lazy {REPO}"));
    let index = cluster.path("repo/index").join(backup.as_str().expect("an id"));
    std::fs::rename(&index, cluster.path("hidden")).expect("moved");
    cluster.configure("two.toml", "main", "tasks = 2");
    let snapclone = cluster.snapclone_with("two.toml", "");
    cluster.wait_task("the outage", "1", |task| task["waits_for"].to_string().contains("no such"));

    // The tenant gets one slot for task 2, and leaves the other to task 4. They share no block, or
    // the second would have nothing to send.
    let slow = "--at 02:00 --paused --repo main --keep last=1 --bandwidth 1K";
    for (policy, what, task) in [("acme/own", "--tenant acme", "2"), ("db", "--volume db", "4")] {
        ogee(&format!("policy create {policy} {what} {slow}"));
        ogee(&format!("policy run {policy} --no-wait"));
        cluster.wait_task("a slot", task, |task| task["state"] == "running");
    }
    ogee("policy set db --keep-snapshots last=1");
    ogee("policy run db --no-wait");
    wait::until("a snapshot", || snapshots(&cluster, "db").concat().contains("policy-2-"));

    std::fs::rename(cluster.path("hidden"), index).expect("moved");
    assert_eq!(
        cluster.ended(&cluster.queue(&["backup", "restore", "old", "urgent"]))["state"],
        "done"
    );
    for task in ["2", "4"] {
        assert_eq!(cluster.task(task)["state"], "running");
    }
    for policy in ["acme/own", "db"] {
        ogee(&format!("policy set {policy} --bandwidth 0"));
    }
    for task in ["1", "2", "4"] {
        assert_eq!(cluster.ended(task)["state"], "done");
    }
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn status_names_a_backup_whose_index_is_damaged() {
    let cluster = support::start("bad-index", 1);
    let ogee = |line: &str| ogee(&cluster, line);
    ogee(&format!("backup init {REPO}"));
    ogee("volume create vm --size 1M");
    let made = ogee(&format!("backup create vm {REPO}"));
    let id = made["backup"].as_str().expect("an id");
    std::fs::write(cluster.path("repo/index").join(id), noise(500, 1)).expect("written");
    let snapclone = cluster.snapclone();
    let words = format!("backup {id} in repository main cannot be restored");
    wait::until("the problem", || ogee("status")["problems"].to_string().contains(&words));
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}
