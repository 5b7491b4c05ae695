//! A bare host without the kernel's nbd module: nbdfuse, a loop device with direct IO, ext4 and XFS
//! with ACLs and extended attributes, filled, trimmed, attached anew and checked.
//! `vm-tests/scripts/bare-host.sh` is what the host does. Needs root.

use anyhow::{Result, ensure};
use ogee_vm_tests::cluster::{Cluster, binary};
use ogee_vm_tests::nbd::{NbdServer, client_within, script};
use std::path::Path;
use std::time::Duration;

/// For one file system: some seconds on a quiet machine.
const LIMIT: Duration = Duration::from_secs(600);
/// How nbdfuse says that it met its own race.
const NBDFUSE_FAULT: &str = "completion->thread->in_flight >= 1";

fn text(path: &Path) -> &str {
    path.to_str().expect("scratch paths are plain")
}

/// What the host lacks for this test.
fn lacks() -> Option<&'static str> {
    ["/dev/fuse", "/dev/loop-control"].into_iter().find(|device| !Path::new(device).exists())
}

fn file_system(cluster: &Cluster, kind: &str, uri: &str, certificates: &str) -> Result<()> {
    let folder = cluster.folder().join(format!("host-{kind}"));
    std::fs::create_dir_all(&folder)?;
    let data: Vec<_> =
        (1..=3).map(|n| cluster.folder().join(format!("cluster/cs-{n}/data/chunks"))).collect();
    let file = script("bare-host.sh");
    let info =
        format!("{} --mds {} volume info {kind} --json", text(&binary()?), cluster.mds().join(","));
    let mut arguments = vec![text(&file), kind, uri, text(&folder), certificates, &info];
    arguments.extend(data.iter().map(|folder| text(folder)));
    let mut tries = 3;
    let said = loop {
        tries -= 1;
        match client_within(LIMIT, "bash", &arguments) {
            // nbdfuse 1.14 counts a request that is answered before it was counted, and ends: its
            // fault, seen on a busy machine.
            Err(error) if tries > 0 && format!("{error:#}").contains(NBDFUSE_FAULT) => {
                // It died with requests in flight, which the server rightly reports.
                cluster.logs().expect("NBD connection closed");
                eprintln!("nbdfuse failed, once more: {NBDFUSE_FAULT}")
            }
            said => break said?,
        }
    };
    eprintln!("{said}");
    ensure!(said.ends_with("ok\n"), "{said}");
    Ok(())
}

#[test]
fn file_systems_keep_acls_fill_up_give_space_back_and_outlive_a_new_attachment() -> Result<()> {
    if let Some(device) = lacks() {
        eprintln!(
            "SKIPPED: this host has no {device}, so nothing of a volume as a mounted disk was tested"
        );
        return Ok(());
    }
    ensure!(rustix::process::geteuid().is_root(), "mounting needs root: make test-process");
    let cluster = Cluster::start("bare-host", 3, 1)?;
    for volume in ["ext4", "xfs"] {
        cluster.ok(&["volume", "create", volume, "--size", "400M"])?;
    }
    // One in the clear on the UNIX socket, one under TLS.
    let server = NbdServer::start(&cluster, "bare-host-1", &["ext4"])?;
    file_system(&cluster, "ext4", &server.unix("ext4")?, "-")?;
    server.stop()?;
    let [ca, daemon, own] = ["ca", "daemon", "own"].map(|name| cluster.folder().join(name));
    cluster.ok(&["tls", "authority", text(&ca)])?;
    cluster.ok(&[
        "tls",
        "daemon",
        "127.0.0.1",
        "--authority",
        text(&ca),
        "--out",
        text(&daemon),
    ])?;
    cluster.ok(&["tls", "client", "host", "--authority", text(&ca), "--out", text(&own)])?;
    let server = NbdServer::start(&cluster, "bare-host-2", &["xfs", "--tls", text(&daemon)])?;
    file_system(&cluster, "xfs", &server.tcp("xfs")?, text(&own))?;
    server.stop()?;
    cluster.shut_down()
}
