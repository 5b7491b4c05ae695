//! A cluster that runs out of space first refuses imports, and then lets guests wait. It still
//! serves what needs no space, and continues by itself when it has space again.
//!
//! The test makes the disks full by raising their reserve.

use anyhow::{Result, ensure};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::{NbdServer, client};

fn io(uri: &str, command: &str) -> Result<()> {
    client("qemu-io", &["-f", "raw", "-d", "unmap", "-c", command, uri]).map(drop)
}

#[test]
#[ignore = "system test"]
fn a_filling_cluster_refuses_imports_first_and_then_lets_guests_wait() -> Result<()> {
    let mut cluster = Cluster::start("full-cluster", 3, 1)?;
    cluster.logs().begin_faults()?;
    let raw = cluster.folder().join("image.raw").to_string_lossy().into_owned();
    std::fs::write(&raw, vec![0x5a; 8 << 20])?;
    cluster.ok(&["image", "import", &raw, "golden", "--format", "raw"])?;
    let sum = cluster.checksum("golden")?;
    cluster.ok(&["snapshot", "create", "golden@v1"])?;

    cluster.reserve_space(50)?;
    let import = ["image", "import", &raw, "second", "--format", "raw"];
    let done = cluster.ogee(&import)?;
    ensure!(
        done.code == 6 && done.stderr.lines().count() == 1 && done.stderr.contains("space"),
        "an import should leave the last space to guests: {done:?}"
    );
    let early = NbdServer::start(&cluster, "full-cluster-early", &["golden"])?;
    io(&early.unix("golden")?, "write -P 1 0 1M")?;

    cluster.reserve_space(200)?;
    io(&early.unix("golden")?, "write -P 2 0 1M")?;
    early.stop()?;
    cluster.ok(&["volume", "clone", "golden@v1", "copy"])?;
    cluster.ok(&["volume", "create", "empty", "--size", "8M"])?;
    let server = NbdServer::start(&cluster, "full-cluster-nbd", &["copy", "empty"])?;
    let uris = [server.unix("copy")?, server.unix("empty")?];
    let writers = uris.clone().map(|uri| std::thread::spawn(move || io(&uri, "write -P 3 0 2M")));
    let has_ended = || writers.iter().any(|writer| writer.is_finished());
    let both_wait = || server.output().text().matches("writes wait for space").count() >= 2;
    wait::until("the writes to be refused", || has_ended() || both_wait());
    for command in ["read -P 0x5a 0 8M", "discard 4M 1M", "flush", "read -P 0 4M 1M"] {
        io(&uris[0], command)?;
    }
    cluster.ok(&["snapshot", "create", "copy@full"])?;
    let snapshot = cluster.checksum("copy@full")?;
    ensure!(!has_ended(), "a write did not wait for space");

    cluster.reserve_space(0)?;
    for (writer, uri) in writers.into_iter().zip(&uris) {
        writer.join().expect("no panic")?;
        io(uri, "read -P 3 0 2M")?;
    }
    ensure!(cluster.checksum("copy@full")? == snapshot, "a waiting write changed the snapshot");
    cluster.ok(&import)?;
    ensure!(cluster.checksum("second")? == sum, "the repeated import is wrong");
    server.stop()?;
    cluster.shut_down()
}
