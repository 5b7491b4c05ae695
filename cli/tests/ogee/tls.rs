//! A dev cluster made with `--tls`: the built binary, three MDS nodes and three chunkservers, every
//! connection encrypted.

use crate::support::Cli;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::wait;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Output;

/// Runs `ogee` without the cluster's folder, so that it has only the certificates in `env`.
fn run_with(cluster: &Cluster, args: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = cluster.command(args);
    for variable in ["OGEE_DIR", "OGEE_TLS_DIR", "OGEE_TLS_LOOPBACK"] {
        command.env_remove(variable);
    }
    command.envs(env.iter().copied()).output().expect("ogee runs")
}

#[test]
#[ignore = "system test"]
fn a_cluster_with_certificates_serves_its_clients_and_nobody_else() {
    let mut cluster = Cluster::unstarted("cli-tls", 3, 3).expect("a folder");
    let up = cluster.answer(&["dev", "up", "--tls", "--mds", "3"]);
    cluster.revive().expect("it runs");
    let mds = cluster.mds().join(",");
    cluster.answer(&["volume", "create", "b", "--size", "32M"]);
    // Raft among the MDS and among the chunkservers, gRPC and data all had to work for this; and
    // the data is verified.
    let row = cluster.answer(&[
        "bench",
        "b",
        "--rw",
        "randwrite",
        "--iodepth",
        "8",
        "--runtime",
        "2",
        "--prefill",
        "--verify",
    ]);
    assert!(row["errors"] == 0 && row["verified_blocks"].as_u64() >= Some(8192), "{row}");
    cluster.logs().check().expect("no complaint so far");
    cluster.logs().expect("a connection is refused");

    let tls = |who: &str| cluster.path("cluster/tls").join(who).to_str().expect("text").to_owned();
    let list = ["volume", "ls", "--mds", &mds];
    let named = [("OGEE_TLS_DIR", &*tls("client")), ("OGEE_TLS_LOOPBACK", "1")];
    let done = run_with(&cluster, &list, &named);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    // Without certificates, and with those of another authority: no answer, one line, and no hang.
    let refused = |env: &[(&str, &str)]| {
        let done = run_with(&cluster, &list, env);
        let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(done.status.code() == Some(5) && stderr.lines().count() == 1, "{stderr}");
        stderr
    };
    for (command, args) in [
        ("authority", vec!["other-ca"]),
        ("client", vec!["me", "--authority", "other-ca", "--out", "other"]),
    ] {
        let done = run_with(&cluster, &[&["tls", command], &args[..]].concat(), &[]);
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }
    let other = cluster.path("other");
    let strange = [("OGEE_TLS_DIR", other.to_str().expect("text")), ("OGEE_TLS_LOOPBACK", "1")];
    let why = std::thread::scope(|both| {
        let plain = both.spawn(|| refused(&[]));
        let why = refused(&strange);
        plain.join().expect("refused");
        why
    });
    assert!(why.contains("is not signed by an authority"), "it does not say why: {why}");
    speak_plainly(up["daemons"].as_array().expect("daemons"));
    cluster.down().expect("a clean shutdown");
    cluster.answer(&["dev", "destroy", "--yes"]);
    assert!(!cluster.path("cluster").exists(), "the keys go with the cluster");
}

/// The start of a plain hello gets no frame back from any daemon.
fn speak_plainly(daemons: &[serde_json::Value]) {
    for daemon in daemons {
        let mut stream =
            TcpStream::connect(daemon["addr"].as_str().expect("an address")).expect("connect");
        stream.set_read_timeout(Some(wait::WATCHDOG)).expect("set");
        stream.write_all(&[b'O'; 64]).expect("sent");
        let mut answer = vec![];
        // A reset is an end as well.
        let _ = stream.read_to_end(&mut answer);
        assert!(answer.first() != Some(&b'O'), "{} answers plain frames", daemon["name"]);
    }
}
