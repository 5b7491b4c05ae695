//! Backups and exports that meet a fault must not report success.

use crate::cluster::{Cluster, LIMIT, Snapclone, noise};
use ogee_common::clock::now;
use serde_json::Value;
use std::time::Duration;

/// A cluster with the volume `vm`.
fn cluster_with(data_bytes: usize) -> Cluster {
    let cluster = Cluster::up(&[]);
    std::fs::write(cluster.path("vm.raw"), noise(data_bytes, 1)).expect("written");
    cluster.json(&["image", "import", "vm.raw", "vm", "--format", "raw"]);
    cluster
}

fn in_repo(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.json(&[args, &["--repo", &cluster.url()]].concat())
}

/// Starts a snapclone and runs `fault` while its first task waits at `step`.
fn with_fault_at(cluster: &Cluster, step: &str, fault: impl FnOnce()) -> Snapclone {
    let hold = cluster.path(step);
    let snapclone = cluster.snapclone_with("snapclone.toml", ("OGEE_SNAPCLONE_HOLD_AT", &hold));
    let deadline = now() + LIMIT;
    while !hold.exists() {
        assert!(now() < deadline, "no task came to {step}");
        std::thread::sleep(Duration::from_millis(20));
    }
    fault();
    std::fs::remove_file(hold).expect("released");
    snapclone
}

fn ended(cluster: &Cluster, task: &str) -> Value {
    cluster.until("its end", task, |t| t["ended_unix_ms"] != 0)
}

#[test]
fn a_task_whose_retention_fails_is_not_done() {
    let cluster = cluster_with(1 << 20);
    in_repo(&cluster, &["backup", "init"]);
    let how = ["--repo", "main", "--every", "10s", "--keep-last", "1"];
    cluster.json(&[&["backup", "schedule", "set", "vm"][..], &how].concat());
    let _snapclone = with_fault_at(&cluster, "backup-published", || {
        std::fs::write(cluster.path("repo/removed"), "not a folder").expect("written");
    });
    let task = ended(&cluster, "1");
    assert!(task["state"] == "failed" && task["result"].to_string().contains("removed/"), "{task}");
}

#[test]
fn a_group_that_lost_one_of_its_backups_is_not_done() {
    let cluster = cluster_with(1 << 20);
    in_repo(&cluster, &["backup", "init"]);
    cluster.json(&["volume", "create", "log", "--size", "1M"]);
    let task = cluster.leave(&["backup", "create", "vm", "log"]);
    let _snapclone = with_fault_at(&cluster, "group-noted", || {
        in_repo(&cluster, &["backup", "rm", "vm"]);
    });
    let task = ended(&cluster, &task);
    assert!(task["state"] == "failed" && task["result"].to_string().contains("removed"), "{task}");
}
