//! A guest that reconnects to a new daemon is served only if its volume has not changed meanwhile.
//! The front end here has no guest, but keeps the in-flight memory as QEMU does.

#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "test code")]

use anyhow::{Result, ensure};
use ogee_test_driver::{self as driver, EVENT_IDX, Guest, Inflight, Ring, VERSION_1};
use ogee_testkit::cluster::Cluster;
use std::path::Path;
use vhost::VhostBackend;
use vhost::vhost_user::message::VhostUserProtocolFeatures;
use vhost::vhost_user::{Frontend, VhostUserFrontend};

fn connect(socket: &Path, guest: &Guest) -> Frontend {
    driver::connect_with(
        socket,
        guest,
        VERSION_1 | EVENT_IDX,
        VhostUserProtocolFeatures::INFLIGHT_SHMFD,
    )
}

/// What happens to the volume while its daemon is away.
type Change<'a> = &'a dyn Fn(&mut Cluster) -> Result<()>;

/// Whether a guest that was served before resumes.
fn resumes(socket: &Path, guest: &Guest, inflight: &Inflight) -> bool {
    let mut front = connect(socket, guest);
    inflight.set(&mut front).is_ok() && front.get_features().is_ok()
}

#[test]
#[ignore = "system test"]
fn a_guest_resumes_only_with_the_volume_as_it_left_it() -> Result<()> {
    let mut cluster = Cluster::start("vhost-reconnect", 3, 1)?;
    cluster.logs().expect("boot it again");
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    cluster.ok(&["snapshot", "create", "disk@clean"])?;
    let socket = cluster.folder().join("disk.sock");
    let elsewhere = cluster.folder().join("elsewhere.sock");
    let guest = Guest::new();
    let mut daemon = cluster.serve_on("disk", &socket)?;
    let mut front = connect(&socket, &guest);
    let mut inflight = Inflight::get(&mut front, 1);

    // Restarted, killed, and restarted twice before the guest notices.
    daemon.stop()?;
    drop(front);
    daemon = cluster.serve_on("disk", &socket)?;
    ensure!(resumes(&socket, &guest, &inflight), "a restart");
    daemon.kill();
    daemon = cluster.serve_on("disk", &socket)?;
    ensure!(resumes(&socket, &guest, &inflight), "a kill");
    daemon.kill();
    for _ in 0..2 {
        cluster.serve_on("disk", &socket)?.stop()?;
    }
    daemon = cluster.serve_on("disk", &socket)?;
    ensure!(resumes(&socket, &guest, &inflight), "three starts");

    // After these changes, the guest's caches no longer match the disk.
    let changes: [(&str, Change<'_>); 2] = [
        ("a rollback", &|cluster| {
            cluster.ok(&["snapshot", "rollback", "disk@clean", "--steal"]).map(drop)
        }),
        ("another client", &|cluster| {
            cluster.serve_with("disk", &elsewhere, &["--steal"])?.stop().map(drop)
        }),
    ];
    for (what, change) in changes {
        let front = connect(&socket, &guest);
        daemon.stop()?;
        drop(front);
        ensure!(
            cluster.refused(&["snapshot", "rollback", "disk@clean"])?.contains("attached by"),
            "no hold"
        );
        change(&mut cluster)?;
        for _ in 0..2 {
            daemon = cluster.serve_on("disk", &socket)?;
            ensure!(!resumes(&socket, &guest, &inflight), "{what}: the guest must not resume");
            daemon.kill();
        }
        daemon = cluster.serve_on("disk", &socket)?;
        // After a boot it brings new memory.
        inflight = Inflight::get(&mut connect(&socket, &guest), 1);
        ensure!(resumes(&socket, &guest, &inflight), "{what}: the guest has booted");
    }
    daemon.stop()?;
    cluster.shut_down()
}

/// How a guest without in-flight memory starts under QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    /// In a new hypervisor, with new rings.
    Boot,
    /// In a new hypervisor, with used rings.
    Restore,
    /// In the old hypervisor, with new rings.
    Wake,
}

/// Whether the daemon serves a ring of such a guest.
fn is_served(socket: &Path, start: Start) -> Result<bool> {
    let guest = Guest::new();
    let mut front = connect(socket, &guest);
    if start != Start::Wake {
        driver::config(&mut front, 0, 8)?;
    }
    let _inflight = Inflight::get(&mut front, 1);
    let mut ring = Ring::new(&guest, 0, VERSION_1 | EVENT_IDX, driver::QUEUE_SIZE);
    let position = u16::from(start == Start::Restore);
    ring.set_avail_idx(position);
    guest.put(driver::USED + 2, position);
    ring.restart_disabled(&mut front, position);
    ring.call.read()?;
    // A queue's loop begins with an interrupt, and a stop waits for the loop.
    front.set_vring_enable(0, true)?;
    front.get_vring_base(0)?;
    Ok(ring.call.read().is_ok())
}

#[test]
#[ignore = "system test"]
fn a_saved_or_suspended_guest_resumes_only_with_the_volume_as_it_left_it() -> Result<()> {
    let mut cluster = Cluster::start("vhost-saved", 3, 1)?;
    cluster.logs().expect("the guest is not served");
    cluster.ok(&["volume", "create", "disk", "--size", "64M"])?;
    cluster.ok(&["snapshot", "create", "disk@clean"])?;
    let socket = cluster.folder().join("disk.sock");
    let mut daemon = cluster.serve_on("disk", &socket)?;
    let changes: [(&str, Change<'_>); 3] = [
        ("a rollback", &|cluster| cluster.ok(&["snapshot", "rollback", "disk@clean"]).map(drop)),
        ("another client", &|cluster| cluster.serve("disk")?.stop()),
        ("a replacement", &|cluster| {
            cluster.ok(&["snapshot", "rm", "disk@clean"])?;
            cluster.ok(&["volume", "rm", "disk", "--force"])?;
            cluster.ok(&["volume", "create", "disk", "--size", "64M"]).map(drop)
        }),
    ];
    for (what, change) in changes {
        daemon.stop()?;
        change(&mut cluster)?;
        let path = socket.to_string_lossy();
        let said =
            cluster.refused(&["daemon", "vhost-blk", "disk", "--socket", &path, "--incoming"])?;
        ensure!(said.contains("none can migrate"), "{said}");
        for _ in 0..2 {
            daemon = cluster.serve_on("disk", &socket)?;
            for start in [Start::Restore, Start::Wake] {
                ensure!(!is_served(&socket, start)?, "{start:?} after {what}");
            }
            daemon.stop()?;
        }
        daemon = cluster.serve_on("disk", &socket)?;
        ensure!(is_served(&socket, Start::Boot)?, "a boot after {what}");
        // Our own attaches are no change.
        daemon.kill();
        cluster.serve_on("disk", &socket)?.stop()?;
        daemon = cluster.serve_on("disk", &socket)?;
        for start in [Start::Restore, Start::Wake] {
            ensure!(is_served(&socket, start)?, "{start:?} without a change");
        }
    }
    daemon.stop()?;
    cluster.shut_down()
}
