//! Nodes of the MDS are added, listed and removed with the commands of `docs/guide/mds-nodes.md`,
//! under a cluster that serves.

use super::cluster::{Cluster, LIMIT};
use ogee_common::clock::now;
use serde_json::Value;
use std::process::{Child, Stdio};
use std::time::Duration;

/// A node that was started by hand.
struct Node {
    addr: String,
    child: Child,
}

impl Node {
    fn join(cluster: &Cluster, name: &str) -> Self {
        let free = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = free.local_addr().expect("an address").to_string();
        drop(free);
        let data = cluster.path(name);
        let known = &cluster.mds[0];
        let config = format!(
            "cluster = \"dev\"\ndata_dir = {data:?}\nlisten = {addr:?}\nbootstrap = true\npeers = [{{ addr = {known:?} }}]\n"
        );
        let file = cluster.path(&format!("{name}.toml"));
        std::fs::write(&file, config).expect("written");
        let log = std::fs::File::create(cluster.path(&format!("{name}.log"))).expect("a log");
        let mut command = cluster.command(&["mds", "--config", file.to_str().expect("text")]);
        let child = command.stdout(Stdio::null()).stderr(log).spawn().expect("ogee runs");
        Self { addr, child }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn until(what: &str, mut ask: impl FnMut() -> bool) {
    let deadline = now() + LIMIT;
    while !ask() {
        assert!(now() < deadline, "waited too long for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn votes(list: &Value) -> Vec<u64> {
    let nodes = list.as_array().expect("a list").iter();
    let voters =
        nodes.filter(|n| (n["role"] == "leader" || n["role"] == "voter") && n["up"] == true);
    voters.map(|n| n["id"].as_u64().expect("a number")).collect()
}

#[test]
fn a_cluster_outlives_the_node_that_it_began_with() {
    let cluster = Cluster::up(&["--chunkservers", "3", "--mds", "1"]);
    cluster.logs.begin_faults().expect("a quiet start");
    cluster.json(&["volume", "create", "a", "--size", "64M"]);
    let sum = cluster.checksum("a");
    let nodes = ["second", "third"].map(|name| Node::join(&cluster, name));
    let all = format!("{},{},{}", cluster.mds[0], nodes[0].addr, nodes[1].addr);
    until("three voters", || votes(&cluster.json(&["mds", "ls", "--mds", &all])).len() == 3);
    // A voter counts once it has caught up.
    until("1 more may fail", || {
        String::from_utf8_lossy(&cluster.run(&["status", "--mds", &all]).stdout)
            .contains("; 1 more may fail")
    });
    cluster.refused(
        &["cluster", "ok-to-stop", "--mds-node", "1", "--mds-node", "2", "--mds", &all],
        4,
    );
    assert!(cluster.refused(&["mds", "rm", "9", "--mds", &all], 3).contains("ogee mds ls"));
    assert_eq!(cluster.json(&["mds", "rm", "1", "--mds", &all])["removed"], 1);
    assert_eq!(
        cluster.json(&["mds", "rm", "1", "--mds", &all])["removed"],
        1,
        "it may be repeated"
    );
    let new = format!("{},{}", nodes[0].addr, nodes[1].addr);
    until("one voter and a standby", || {
        votes(&cluster.json(&["mds", "ls", "--mds", &new])).len() == 1
    });
    until("the first node to end", || {
        let daemons = cluster.json(&["dev", "status"])["daemons"].clone();
        daemons
            .as_array()
            .expect("a list")
            .iter()
            .any(|d| d["name"] == "mds-1" && d["alive"] == false)
    });
    // The chunkservers have found the others.
    until("all chunkservers to report", || {
        cluster.json(&["status", "--mds", &new])["chunkservers_up"] == 3
    });
    assert_eq!(cluster.json(&["checksum", "a", "--mds", &new])["sha256"], sum);
    cluster.json(&["volume", "create", "b", "--size", "64M", "--mds", &new]);
}
