//! Nodes of the MDS are added, listed and removed with the commands of `docs/guide/mds-nodes.md`,
//! under a cluster that serves.

use crate::support::{self, Cli};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use serde_json::Value;

/// A node that was started by hand.
struct Node {
    addr: String,
    _process: Process,
}

impl Node {
    fn join(cluster: &mut Cluster, name: &str) -> Self {
        let addr = cluster.reserve_addr().expect("a port");
        let data = cluster.path(name);
        let known = &cluster.mds()[0];
        let config = format!(
            "cluster = \"dev\"\ndata_dir = {data:?}\nlisten = {addr:?}\nbootstrap = true\npeers = [{{ addr = {known:?} }}]\n"
        );
        let config = format!("{config}tls.dir = {:?}\n", cluster.path("cluster/tls/storage"));
        let file = cluster.path(&format!("{name}.toml"));
        std::fs::write(&file, config).expect("written");
        let process = cluster.spawn(&["daemon", "mds", "--config", file.to_str().expect("text")]);
        Self { addr, _process: process.expect("ogee runs") }
    }
}

fn votes(list: &Value) -> Vec<u64> {
    let nodes = list.as_array().expect("a list").iter();
    let voters =
        nodes.filter(|n| (n["role"] == "leader" || n["role"] == "voter") && n["up"] == true);
    voters.map(|n| n["id"].as_u64().expect("a number")).collect()
}

#[test]
#[ignore = "system test"]
fn a_cluster_outlives_the_node_that_it_began_with() {
    let mut cluster = support::start("mds-nodes", 1);
    cluster.logs().begin_faults().expect("a quiet start");
    cluster.answer(&["volume", "create", "a", "--size", "64M"]);
    let sum = cluster.sha256("a");
    let nodes = ["second", "third"].map(|name| Node::join(&mut cluster, name));
    let all = format!("{},{},{}", cluster.mds()[0], nodes[0].addr, nodes[1].addr);
    wait::until("three voters", || {
        votes(&cluster.answer(&["admin", "mds", "ls", "--mds", &all])).len() == 3
    });
    // A voter counts once it has caught up.
    wait::until("1 more may fail", || {
        String::from_utf8_lossy(&cluster.run(&["status", "--mds", &all]).stdout)
            .contains("; 1 more may fail")
    });
    cluster
        .fails(&["cluster", "ok-to-stop", "--mds-node", "1", "--mds-node", "2", "--mds", &all], 4);
    assert!(
        cluster.fails(&["admin", "mds", "rm", "9", "--mds", &all], 3).contains("ogee admin mds ls")
    );
    assert_eq!(cluster.answer(&["admin", "mds", "rm", "1", "--mds", &all])["removed"], 1);
    assert_eq!(
        cluster.answer(&["admin", "mds", "rm", "1", "--mds", &all])["removed"],
        1,
        "it may be repeated"
    );
    let new = format!("{},{}", nodes[0].addr, nodes[1].addr);
    wait::until("one voter and a learner", || {
        votes(&cluster.answer(&["admin", "mds", "ls", "--mds", &new])).len() == 1
    });
    wait::until("the first node to end", || {
        let daemons = cluster.answer(&["dev", "status"])["daemons"].clone();
        daemons
            .as_array()
            .expect("a list")
            .iter()
            .any(|d| d["name"] == "mds-1" && d["alive"] == false)
    });
    // The chunkservers have found the others.
    wait::until("all chunkservers to report", || {
        cluster.answer(&["status", "--mds", &new])["chunkservers_up"] == 3
    });
    assert_eq!(
        cluster.answer(&["volume", "verify", "--sha256", "a", "--mds", &new])["sha256"],
        sum
    );
    cluster.answer(&["volume", "create", "b", "--size", "64M", "--mds", &new]);
    cluster.shut_down().expect("a clean shutdown");
}
