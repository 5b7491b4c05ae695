//! What `ogee status` and `ogee pool ls` say about a development cluster.

use crate::support::Cli;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;

#[test]
#[ignore = "system test"]
fn a_dead_chunkserver_is_reported_truthfully() {
    let mut cluster = Cluster::start("status-dead", 3, 1).expect("a cluster");
    let usable = |cluster: &Cluster| {
        let views = [cluster.answer(&["status"]), cluster.answer(&["pool", "show", "default"])];
        views.map(|view| view["usable_capacity_bytes"].as_u64().expect("a capacity"))
    };
    let before = usable(&cluster);
    cluster.kill("cs-2").expect("killed");
    wait::until("its silence", || cluster.answer(&["status"])["chunkservers_up"] == 2);

    let text = cluster.ok(&["status"]).expect("a status");
    assert!(text.contains("`ogee dev up`") && !text.contains("ogee setup"), "{text}");
    assert_eq!(usable(&cluster), before, "the chunkservers share a file system");

    cluster.revive().expect("restarted");
    wait::until("its return", || cluster.answer(&["status"])["chunkservers_up"] == 3);
    cluster.shut_down().expect("a clean shutdown");
}
