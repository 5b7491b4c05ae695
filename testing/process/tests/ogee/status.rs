//! What `ogee status` and `ogee pool ls` say about a development cluster.

use crate::support::Cli;
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;

#[test]
#[ignore = "system test"]
fn a_dead_chunkserver_is_reported_truthfully() {
    let mut cluster = Cluster::start("status-dead", 3, 1).expect("a cluster");
    cluster.kill("cs-2").expect("killed");
    wait::until("its silence", || cluster.answer(&["status"])["chunkservers_up"] == 2);

    let text = cluster.ok(&["status"]).expect("a status");
    assert!(text.contains("`ogee dev up`") && !text.contains("ogee setup"), "{text}");

    cluster.revive().expect("restarted");
    wait::until("its return", || cluster.answer(&["status"])["chunkservers_up"] == 3);
    cluster.shut_down().expect("a clean shutdown");
}
