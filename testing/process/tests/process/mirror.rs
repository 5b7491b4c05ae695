//! A VM with two disks goes to a second site and back, as `docs/guide/mirroring.md` describes.

use crate::libvirt_hook::{Host, domain};
use anyhow::{Context, Result, ensure};
use ogee_sdk::blocking::Client;
use ogee_sdk::{Access, Config};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::sites::{mirror, ogee, pair, pair_as, start_worker, wait_for};
use ogee_testkit::vhost::VhostBackend;

const DISKS: [&str; 2] = ["prod/data", "prod/root"];

fn split(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn connect(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(&Config::new().dev_dir(cluster.path("cluster")))?)
}

/// Fills the first page of both disks.
fn write(cluster: &Cluster, byte: u8) -> Result<()> {
    let client = connect(cluster)?;
    for disk in DISKS {
        let volume = client.open(disk, Access::Write)?;
        volume.write_at(&[byte; 4096], 0)?;
        volume.close()?;
    }
    Ok(())
}

fn read<const N: usize>(cluster: &Cluster, names: [&str; N]) -> Result<Vec<u8>> {
    let client = connect(cluster)?;
    let first_byte = |name| {
        let mut page = [0; 4096];
        client.open(name, Access::Read)?.read_at(&mut page, 0)?;
        Ok(page[0])
    };
    names.into_iter().map(first_byte).collect()
}

/// Its certificate reaches only the volumes that are assigned to it.
fn hypervisor<'a>(cluster: &'a Cluster, name: &str) -> Result<(Host<'a>, VhostBackend)> {
    let host = Host { cluster, folder: cluster.path("run") };
    std::fs::create_dir(&host.folder)?;
    let tls = format!("--tls-dir={}", cluster.join(&format!("host {name}"))?.display());
    let serve = ["daemon", "host", &host.control(), &tls];
    let daemon = cluster.start_server(name, &host.folder.join("control"), &serve)?;
    Ok((host, daemon))
}

/// Makes the disks as clones, and returns the domain's definition.
fn define_vm(cluster: &Cluster) -> Result<String> {
    std::fs::write(cluster.path("image"), vec![9; 1 << 20])?;
    cluster.ok(&split("image import image golden --format raw"))?;
    cluster.ok(&split("snapshot create golden@v1"))?;
    cluster.ok(&split("snapshot share golden@v1"))?;
    let mut disks = String::new();
    for (volume, kind) in DISKS.into_iter().zip(["--nbd", "--target=vdb"]) {
        cluster.ok(&["volume", "clone", "golden@v1", volume])?;
        cluster.ok(&["volume", "assign", volume, "group:all"])?;
        disks += &cluster.ok(&["volume", "libvirt-xml", volume, "--disk-only", kind])?;
    }
    Ok(domain(&disks))
}

fn boots(host: &Host<'_>, xml: &str) -> Result<()> {
    host.start(xml)?;
    let mut served = Vec::from_iter(host.served()?.into_iter().map(|it| it["volume"].clone()));
    served.sort_by_key(ToString::to_string);
    assert_eq!(served, DISKS);
    host.event("release", xml).map(drop)
}

#[test]
#[ignore = "system test"]
fn a_vm_fails_over_in_the_middle_of_a_sync_and_comes_back_after_a_split_brain() -> Result<()> {
    let mut east = Cluster::start("mirror-east", 1, 1)?;
    let mut west = Cluster::start("mirror-west", 1, 1)?;
    // Syncs pause before their commit while this folder exists.
    let gate = west.path("gate");
    let pause = format!("mirror-before-commit=return(pause:{}/paused)", gate.display());
    let source = start_worker(&mut east, &[])?;
    let puller = start_worker(&mut west, &[("FAILPOINTS", &pause)])?;
    let (east_host, east_daemon) = hypervisor(&east, "mirror-east-host")?;
    let (west_host, west_daemon) = hypervisor(&west, "mirror-west-host")?;
    let xml = define_vm(&east)?;
    boots(&east_host, &xml)?;
    write(&east, 1)?;
    pair(&east, &west)?;
    ogee(&east, "policy create dr --mirror-to west --folder prod --mirror-every 1h")?;
    mirror(&east, "sync prod")?;
    assert_eq!(west.checksum(DISKS[1])?, east.checksum(DISKS[1])?);
    assert_ne!(west.json(&["volume", "show", DISKS[1]])?["parent"], "");
    puller.wait_until("the mirrors in status", || {
        west.ok(&["status"]).is_ok_and(|said| said.contains("2 volumes from east: 2 ok; lag"))
    })?;

    east.logs().begin_faults()?;
    west.logs().begin_faults()?;
    ensure!(write(&west, 7).is_err(), "a secondary was written");
    west.refused(&split("mirror promote prod"))?;
    write(&east, 2)?;
    std::fs::create_dir(&gate)?;
    let sync = west.spawn(&split("mirror sync"))?;
    puller.wait_until("a copied sync", || gate.join("paused").exists())?;
    drop(sync);
    assert_eq!(read(&west, DISKS)?, [1, 1]);
    mirror(&west, "rehearse prod/data --name trial")?;
    assert_eq!(read(&west, ["trial/prod/data", "trial/prod/root"])?, [1, 1]);
    assert_eq!(west.json(&split("volume adopt --all"))?, serde_json::json!([]));
    west_host.refuses(&xml, "ogee mirror promote")?;

    // The worker wakes up after the promotion, and must not commit its sync.
    let said = west.ok(&split("mirror promote prod/root --force"))?;
    ensure!(said.contains("promoted 2 volumes; the data is up to"), "{said}");
    std::fs::remove_dir_all(&gate)?;
    boots(&west_host, &xml)?;
    assert_eq!(read(&west, DISKS)?, [1, 1]);
    write(&west, 3)?;
    mirror(&west, "end-rehearsal trial")?;
    wait_for(&east, "prod", 2, "state", "split-brain")?;

    // A refused demotion leaves the guest its disks.
    let saved = east_host.start(&xml)?;
    east.refused(&split("mirror demote prod"))?;
    east.refused(&split("mirror demote prod typo --force"))?;
    assert_eq!(east.json(&["volume", "show", DISKS[0]])?["attached"], true);
    east_host.event("release", &xml)?;
    mirror(&east, "demote prod")?;
    east_host.refuses(&xml, "ogee mirror")?;
    assert_eq!((read(&east, DISKS)?, read(&west, DISKS)?), (vec![2, 2], vec![3, 3]));
    let kept = mirror(&east, "resync prod")?;
    let kept = format!("{}@{}", DISKS[0], kept[0]["made"].as_str().context("a snapshot")?);

    source.wait_until("the failback's sync", || read(&east, DISKS).is_ok_and(|it| it == [3, 3]))?;
    assert_eq!(mirror(&east, "status prod")?[0]["last_sync"]["data_bytes"], 2 * 4096);
    write(&west, 4)?;
    mirror(&west, "demote prod")?;
    let said = east.ok(&split("mirror promote --peer west"))?;
    ensure!(said.contains("nothing is lost"), "{said}");
    assert_eq!(read(&east, [DISKS[0], DISKS[1], &kept])?, [4, 4, 2]);
    east_host.refuses(&east_host.event("restore", &saved)?, "--force-boot")?;
    boots(&east_host, &xml)?;
    wait_for(&west, "prod", 2, "role", "secondary")?;
    drop((source, puller, east_daemon, west_daemon));
    east.shut_down()?;
    west.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_sync_resumes_where_it_was_when_both_workers_were_killed() -> Result<()> {
    const PLAIN_BYTES: usize = 4 << 20;
    const RANDOM_BYTES: usize = 2 << 20;
    let mut east = Cluster::start("resume-east", 1, 1)?;
    let mut west = Cluster::start("resume-west", 1, 1)?;
    let workers = [start_worker(&mut east, &[])?, start_worker(&mut west, &[])?];
    let mut image = vec![9; PLAIN_BYTES + RANDOM_BYTES];
    rand::fill(&mut image[PLAIN_BYTES..]);
    std::fs::write(east.path("image"), image)?;
    east.ok(&split("image import image disk --format raw"))?;
    pair(&east, &west)?;
    // A token for new keys does not stop the mirrors.
    ogee(&west, "peer invite east")?;
    // What compresses arrives at once. The rest would take half an hour.
    ogee(&west, "peer set east --bandwidth 1K")?;
    ogee(&east, "policy create dr --mirror-to west --all --mirror-every 1h")?;
    workers[1].wait_until("the first part", || {
        mirror(&west, "status").is_ok_and(|all| all[0]["done_bytes"] == PLAIN_BYTES)
    })?;

    east.logs().begin_faults()?;
    west.logs().begin_faults()?;
    drop(workers);
    ensure!(read(&west, ["disk"]).is_err(), "half a sync is visible");
    ogee(&west, "peer set east --bandwidth 0")?;
    let workers = [start_worker(&mut east, &[])?, start_worker(&mut west, &[])?];
    wait_for(&west, "disk", 1, "state", "ok")?;
    assert_eq!(mirror(&west, "status")?[0]["last_sync"]["data_bytes"], RANDOM_BYTES);
    assert_eq!(west.checksum("disk")?, east.checksum("disk")?);

    // A first copy does not hold up a promotion, but a script must learn that a volume is missing.
    ogee(&west, "peer set east --bandwidth 1K")?;
    mirror(&west, "sync")?;
    ogee(&east, "policy set dr --remove-filter --volume disk")?;
    east.ok(&split("image import image late --format raw"))?;
    ogee(&east, "policy set dr --all")?;
    wait_for(&west, "late", 1, "state", "first-copy")?;
    // A long copy is no fault, so the command explains its wait without a warning.
    let sync = west.spawn(&split("mirror sync late"))?;
    sync.wait_output("for a sync of late")?;
    let said = sync.output()?;
    ensure!(!said.contains("warning"), "{said}");
    drop(sync);
    ensure!(mirror(&west, "promote --all --force").is_err(), "a skipped volume was no failure");
    assert_eq!(mirror(&west, "status disk")?[0]["role"], "primary");
    mirror(&west, "promote disk --force")?;
    drop(workers);
    east.shut_down()?;
    west.shut_down()
}

/// Returns the bytes that differ and the first such offset, and checks the exit code.
fn verify(secondary: &Cluster) -> Result<(u64, Option<u64>)> {
    let done = secondary.ogee(&split("mirror verify disk --json"))?;
    let changes: serde_json::Value =
        serde_json::from_str(&done.stdout).with_context(|| format!("{done:?}"))?;
    let found = &changes[0]["mirror"]["verification"];
    let bytes = found["differing_bytes"].as_u64().context("a result")?;
    ensure!(done.code == i32::from(bytes > 0), "{done:?}");
    Ok((bytes, found["first_difference"].as_u64()))
}

#[test]
#[ignore = "system test"]
fn a_lost_write_is_found_and_repaired_from_the_site_that_the_admin_chooses() -> Result<()> {
    const MIB: u64 = 1 << 20;
    // Beyond the first slice of a comparison.
    const FAR: u64 = 700 << 30;
    let mut east = Cluster::start("verify-east", 1, 1)?;
    let mut west = Cluster::start("verify-west", 1, 1)?;
    let triggers = west.path("triggers");
    std::fs::create_dir(&triggers)?;
    let lose_next_batch = || std::fs::write(triggers.join("next"), "");
    let failpoint = format!("copy-loses-batch=return(trigger:{})", triggers.display());
    let source = start_worker(&mut east, &[])?;
    let puller = start_worker(&mut west, &[("FAILPOINTS", &failpoint)])?;
    let fill = |name: &str, offset: u64, byte: u8| -> Result<()> {
        let volume = connect(&east)?.open(name, Access::Write)?;
        volume.write_at(&[byte; 4096], offset)?;
        Ok(volume.close()?)
    };
    let byte_at = |cluster: &Cluster, name: &str, offset: u64| -> Result<u8> {
        let mut page = [0; 4096];
        connect(cluster)?.open(name, Access::Read)?.read_at(&mut page, offset)?;
        Ok(page[0])
    };
    // The source is a clone, and its secondary is a full copy that has a hole for the page of
    // zeros.
    east.ok(&split("volume create golden --size 1T"))?;
    fill("golden", 3 * MIB, 1)?;
    east.ok(&split("snapshot create golden@v1"))?;
    east.ok(&split("volume clone golden@v1 disk"))?;
    fill("disk", FAR + MIB, 0)?;
    pair(&east, &west)?;
    lose_next_batch()?;
    ogee(
        &east,
        "policy create dr --mirror-to west --volume disk --flatten-clones --mirror-every 1h",
    )?;

    // Nobody has asked for this comparison, and further syncs do not repair anything.
    wait_for(&west, "disk", 1, "state", "differs")?;
    wait_for(&east, "disk", 1, "state", "differs")?;
    puller.wait_until("the problem in status", || {
        west.ogee(&["status"]).is_ok_and(|done| done.stdout.contains("different data"))
    })?;
    east.refused(&split("mirror verify disk"))?;
    fill("disk", FAR, 2)?;
    mirror(&west, "sync")?;
    assert_eq!(verify(&west)?, (MIB, Some(3 * MIB)));

    let resync = |cluster: &Cluster, words: &str| -> Result<String> {
        let kept = mirror(cluster, words)?;
        mirror(cluster, "sync")?;
        assert_eq!(verify(cluster)?, (0, None));
        Ok(format!("disk@{}", kept[0]["made"].as_str().context("a snapshot")?))
    };
    let kept = resync(&west, "resync disk")?;
    assert_eq!([byte_at(&west, "disk", 3 * MIB)?, byte_at(&west, &kept, 3 * MIB)?], [1, 0]);
    wait_for(&east, "disk", 1, "state", "ok")?;

    // West has no key for this volume.
    east.ok(&split("key create main"))?;
    std::fs::write(east.path("image"), vec![9; 1 << 20])?;
    east.ok(&split("image import image secret --format raw --encrypt main"))?;
    ogee(&east, "policy set dr --volume secret")?;
    mirror(&east, "sync")?;
    let said = west.ok(&split("mirror verify"))?;
    ensure!(said.contains("compared 2 volumes; found no difference"), "{said}");

    // This time the admin decides that the secondary has the right data.
    fill("disk", FAR, 3)?;
    lose_next_batch()?;
    mirror(&west, "sync")?;
    assert_eq!(verify(&west)?, (MIB, Some(FAR)));
    mirror(&east, "demote disk")?;
    mirror(&west, "promote disk")?;
    let kept = resync(&east, "resync disk --force")?;
    assert_eq!([byte_at(&east, "disk", FAR)?, byte_at(&east, &kept, FAR)?], [2, 3]);
    drop((source, puller));
    east.shut_down()?;
    west.shut_down()
}

/// Follows `docs/guide/going-home.md`.
#[test]
#[ignore = "system test"]
fn a_vm_goes_home_as_clones_to_a_site_that_was_rebuilt() -> Result<()> {
    let mut east = Cluster::start("home-east", 1, 1)?;
    let mut west = Cluster::start("home-west", 1, 1)?;
    let burnt = start_worker(&mut east, &[])?;
    let worker = start_worker(&mut west, &[])?;
    let xml = define_vm(&east)?;
    write(&east, 1)?;
    pair(&east, &west)?;
    ogee(&east, "policy create dr --mirror-to west --folder prod --mirror-every 1h")?;
    mirror(&east, "sync prod")?;
    west.logs().begin_faults()?;
    drop(burnt);
    east.shut_down()?;
    mirror(&west, "promote --peer east --force")?;
    // To demote here, as for other conflicts, would stop the only copy that is left.
    wait::for_value("advice for a lost site", || {
        Ok(west.ok(&split("mirror status"))?.contains("mirror stop --peer east").then_some(()))
    })?;
    write(&west, 2)?;
    west.ok(&split("volume create prod/new --size 1M"))?;

    let mut home = Cluster::start("home-new", 1, 1)?;
    home.logs().begin_faults()?;
    let home_worker = start_worker(&mut home, &[])?;
    pair_as((&west, "west"), (&home, "home"))?;
    let create = split("policy create home --mirror-to home --folder prod --mirror-every 10s");
    let advice = west.refused(&create)?;
    ensure!(advice.contains("ogee mirror stop --peer east"), "{advice}");
    let advice = west.refused(&split("mirror stop --peer east"))?;
    ensure!(advice.contains("ogee policy rm dr.from-east"), "{advice}");
    ogee(&west, "policy rm dr.from-east --yes")?;
    mirror(&west, "stop --peer east")?;
    ogee(&west, "peer rm east")?;
    west.ok(&create)?;
    mirror(&west, "sync prod")?;
    mirror(&west, "demote prod")?;
    mirror(&home, "promote prod")?;

    assert_eq!(read(&home, DISKS)?, [2, 2]);
    for disk in DISKS {
        assert_eq!(home.checksum(disk)?, west.checksum(disk)?);
        assert_ne!(home.json(&["volume", "show", disk])?["parent"], "", "{disk} is a full copy");
    }
    let (host, daemon) = hypervisor(&home, "home-host")?;
    boots(&host, &xml)?;

    // West protects the new site from now on, also the volumes that are created there later.
    ogee(&west, "peer set home --resume")?;
    ogee(&home, "policy create dr --mirror-to west --folder prod --mirror-every 10s")?;
    ogee(&west, "policy rm home --yes")?;
    ogee(&home, "policy rm home.from-west --yes")?;
    home.ok(&split("volume create prod/later --size 1M"))?;
    write(&home, 3)?;
    mirror(&home, "sync prod")?;
    wait_for(&west, "prod", 4, "role", "secondary")?;
    assert_eq!(read(&west, DISKS)?, [3, 3]);

    // A new name takes a volume out of the policy, which must not go unnoticed.
    let renamed = home.command(&split("volume rename prod/later later --json")).output()?;
    let warning = String::from_utf8_lossy(&renamed.stderr);
    ensure!(warning.contains("later is no longer mirrored to west"), "{warning}");
    drop((daemon, home_worker, worker));
    home.shut_down()?;
    west.shut_down()
}
