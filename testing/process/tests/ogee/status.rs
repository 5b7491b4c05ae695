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
    let pools = cluster.ok(&["pool", "ls"]).expect("a list");
    assert!(pools.contains("down in 1 zone") && !pools.contains("survives"), "{pools}");
    assert_eq!(cluster.answer(&["pool", "show", "default"])["failures_survived"], 0);

    cluster.revive().expect("restarted");
    wait::until("its return", || cluster.answer(&["status"])["chunkservers_up"] == 3);
    assert!(cluster.ok(&["pool", "ls"]).expect("a list").contains("survives 1 failure"));
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_short_compression_pass_runs_until_its_savings_are_shown() {
    let cluster = Cluster::start("status-compression", 1, 1).expect("a cluster");
    std::fs::write(cluster.path("image"), vec![7; 1 << 20]).expect("written");
    cluster.answer(&["image", "import", "image", "disk", "--format", "raw"]);
    let pool = || cluster.answer(&["pool", "show", "default"]);
    wait::until("the first count", || pool()["logical_bytes"].as_u64() >= Some(1 << 20));
    cluster.answer(&["pool", "set", "default", "--compression", "zstd", "--compress-now"]);
    wait::until("the end of the pass", || pool()["compressing"] == 0);
    let pool = pool();
    assert!(pool["stored_bytes"].as_u64() < Some(1 << 19), "{pool}");
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_mistyped_zone_gets_a_warning_from_status_and_from_a_daemon() {
    const WARNING: &str = "no disk is in that zone";
    let cluster = Cluster::start("status-zone", 1, 1).expect("a cluster");
    let warns = |zone| {
        let done = cluster.command(&["status"]).env("OGEE_ZONE", zone).output().expect("it runs");
        String::from_utf8_lossy(&done.stderr).contains(WARNING)
    };
    assert_eq!(["zone-1", "zone1"].map(warns), [false, true]);

    std::fs::write(cluster.path("image"), vec![7; 1 << 20]).expect("written");
    cluster.logs().expect(WARNING);
    for (kind, volume) in [("vhost-blk", "disk"), ("nbd", "other")] {
        let socket = cluster.path(&format!("{kind}.sock")).display().to_string();
        let args = ["daemon", kind, volume, "--socket", &socket];
        let failed = cluster.command(&args).env("OGEE_ZONE", "zone1").output().expect("it runs");
        let said = String::from_utf8_lossy(&failed.stderr);
        assert!(!failed.status.success() && said.lines().count() == 1, "{said}");

        cluster.answer(&["image", "import", "image", volume, "--format", "raw"]);
        let daemon = cluster.spawn_with(&args, &[("OGEE_ZONE", "zone1")]).expect("started");
        daemon.wait_output(WARNING).expect("a warning");
    }
    cluster.shut_down().expect("a clean shutdown");
}
