//! An operator's everyday commands: `top`, sorted lists, the support bundle, emptying the trash,
//! and who can read the files that they write.

use crate::support::{Cli, noise};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use serde_json::Value;
use std::io::Write;
use std::process::Command;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a line of shell in the cluster's folder, and returns what it prints.
fn shell(cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).current_dir(cluster.path(""));
    command.env("OGEE", cluster.program()).env("OGEE_DIR", cluster.path("cluster"));
    let done = command.output().expect("sh runs");
    assert!(done.status.success(), "{line}: {done:?}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

fn column(cluster: &Cluster, line: &str, field: &str) -> Vec<Value> {
    let list = cluster.answer(&words(line));
    list.as_array().expect("a list").iter().map(|row| row[field].clone()).collect()
}

#[test]
#[ignore = "system test"]
fn an_operator_looks_around_tidies_up_and_leaks_nothing() {
    let mut cluster = Cluster::start("cli-everyday", 3, 1).expect("a cluster");
    std::fs::write(cluster.path("image"), noise(2 << 20, 1)).expect("written");
    for line in [
        "image import image rival/full --format raw",
        "tenant create rival",
        "tenant create acme",
        "volume create acme/busy --size 64K --label pin=hidden-in-a-label",
        "volume create wide --size 10G",
    ] {
        cluster.answer(&words(line));
    }
    cluster.join("viewer ann --tenant acme").expect("joined");
    other_users_read_no_data(&cluster);
    the_busiest_and_the_largest_come_first(&cluster);
    the_trash_is_emptied_only_on_purpose(&cluster);
    a_bundle_has_no_secrets(&mut cluster);
}

fn other_users_read_no_data(cluster: &Cluster) {
    let script = "umask 022; mkdir out; export OGEE_REPO=file://$PWD/out/repo; {
        $OGEE admin mds backup out/metadata
        $OGEE image export rival/full out/a.raw
        $OGEE image export rival/full out/a.vmdk --format vmdk
        $OGEE backup init
        $OGEE backup create rival/full
        $OGEE backup export rival/full out/b.qcow2
        } >&2; find out cluster/*/data -ignore_readdir_race -type f -perm /o=r";
    assert_eq!(shell(cluster, script), "");
    let prune =
        format!("backup prune --keep last=1 --repo file://{}", cluster.path("out/repo").display());
    assert!(cluster.fails(&words(&prune), 2).contains("--yes"));
}

fn the_busiest_and_the_largest_come_first(cluster: &Cluster) {
    let paths = |key: &str| column(cluster, &format!("volume ls --sort {key}"), "path");
    let until = |line: &str, holds: fn(&Value) -> bool| {
        let found = || Ok(Some(cluster.answer(&words(line))[0].take()).filter(holds));
        wait::for_value(line, found).expect("in time")
    };
    assert_eq!(paths("size"), ["wide", "rival/full", "acme/busy"]);
    until("top --sort stored", |first| first["stored_bytes"] == 3 * (2 << 20));
    assert_eq!(paths("stored -n 1"), ["rival/full"]);

    let bench = words("volume bench acme/busy --rw randwrite --iodepth 1 --runtime 600");
    let guest = cluster.spawn_with(&bench, &[]).expect("started");
    until("top", |first| first["name"] == "acme/busy" && first["write_iops"] != 0);
    until("top tenants", |first| first["name"] == "acme" && first["write_iops"] != 0);
    until("volume ls --sort load", |first| first["usage"]["write_iops"] != 0);
    assert_eq!(column(cluster, "top --tls-dir ann", "name"), ["acme/busy"]);
    drop(guest);
    until("top", |first| first["write_iops"] == 0 && first["in_flight"] == 0);
}

fn the_trash_is_emptied_only_on_purpose(cluster: &Cluster) {
    cluster.answer(&words("snapshot create rival/full@s"));
    for volume in ["acme/busy --force", "rival/full --with-snapshots", "wide"] {
        cluster.answer(&words(&format!("volume rm {volume}")));
    }
    let question = cluster.fails(&words("trash empty"), 2);
    assert!(question.contains("3 of them of 2 tenants (acme, rival)"), "{question}");
    cluster.fails(&words("trash empty --tenant rvial --yes"), 3);
    assert_eq!(cluster.answer(&words("trash empty --tenant rival --yes"))["deleted"], 2);
    // script(1) gives the command a terminal.
    let answer = |word: &str| {
        let command = "script -qc '$OGEE trash empty --no-tenant' /dev/null";
        shell(cluster, &format!("echo {word} | {command}"));
        column(cluster, "trash ls", "volume")
    };
    assert_eq!(answer("no"), ["acme/busy", "wide"]);
    assert_eq!(answer("yes"), ["acme/busy"]);
}

fn a_bundle_has_no_secrets(cluster: &mut Cluster) {
    let invitation = cluster.answer(&words("access invite storage"))["token"].take();
    let invitation = invitation.as_str().expect("a token");
    let key = std::fs::read_to_string(cluster.path("ann/key.pem")).expect("a key");
    let log = std::fs::File::options().append(true).open(cluster.path("cluster/cs-1/log"));
    let pasted = format!("pasted {invitation}\n{key}\n");
    log.expect("a log").write_all(pasted.as_bytes()).expect("written");

    let made = cluster.answer(&words("cluster support-bundle up.tar.gz"));
    let mut gaps = made["gaps"].as_object().expect("gaps").keys();
    assert!(!gaps.any(|file| file.starts_with("cluster")), "{made}");
    let all = shell(cluster, "tar -xOzf up.tar.gz");
    for wanted in ["\"health\"", "acme/busy", "call=purge_trash", "data_dir", "pasted"] {
        assert!(all.contains(wanted), "{wanted} is missing");
    }
    let key_lines = key.lines().filter(|line| !line.starts_with('-'));
    for secret in key_lines.chain([&invitation[invitation.len() - 20..], "hidden-in-a-label"]) {
        assert!(!all.contains(secret), "{secret} is in the bundle");
    }
    cluster.fails(&words("cluster support-bundle up.tar.gz"), 4);

    cluster.down().expect("a clean shutdown");
    let made = cluster.answer(&words("cluster support-bundle down.tar.gz"));
    assert!(made["gaps"]["cluster"].is_string(), "{made}");
    assert!(shell(cluster, "tar -tzf down.tar.gz").contains("/logs/mds-1.log"));
}
