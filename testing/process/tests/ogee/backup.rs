//! The built `ogee` binary backs volumes of a real cluster up to a folder and restores them, in
//! that cluster and in another; a backup that is killed leaves nothing behind.
//!
//! One test, because a cluster takes seconds to start; its steps are functions.

use crate::support::{self, Cli, count_files, noise};
use bytes::Bytes;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::{Cluster, binary};
use ogee_testkit::process::{run, tied, wait_gone};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeSet;
use std::error::Error;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Bytes of a block of the repository.
const BLOCK: u64 = 256 << 10;
/// Bytes of the volume.
const VOLUME: u64 = 96 << 20;

/// Writes noise to a volume, at these ranges (offset, length).
async fn write(cluster: &Cluster, volume: &str, ranges: impl IntoIterator<Item = (u64, usize)>) {
    let cluster = cluster.connect().await.expect("connected");
    let name = VolumeRef::parse(volume).expect("a name");
    let volume = Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: false })
        .await
        .expect("attached");
    for (i, (offset, len)) in ranges.into_iter().enumerate() {
        volume
            .write(offset, Bytes::from(noise(len, offset + i as u64 + 1000)))
            .await
            .expect("written");
    }
    volume.detach().await.expect("detached");
}

/// Changes one page in a hundred of a volume; the number of blocks that they lie in.
async fn change_pages(cluster: &Cluster, volume: &str) -> u64 {
    let mut rng = StdRng::seed_from_u64(77);
    let pages = VOLUME / 4096;
    let offsets: Vec<u64> = (0..pages / 100).map(|_| rng.random_range(0..pages) * 4096).collect();
    write(cluster, volume, offsets.iter().map(|offset| (*offset, 4096))).await;
    offsets.iter().map(|offset| offset / BLOCK).collect::<BTreeSet<_>>().len() as u64
}

/// Bytes of all files in a folder.
fn count_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|e| {
            if e.path().is_dir() {
                count_bytes(&e.path())
            } else {
                e.metadata().map_or(0, |m| m.len())
            }
        })
        .sum()
}

fn number(value: &Value, field: &str) -> u64 {
    value[field].as_u64().unwrap_or_else(|| panic!("no {field} in {value}"))
}

/// Kills a slow backup when it has stored some blocks.
fn kill_a_backup(cluster: &Cluster, repo: &str, blocks: &Path) -> usize {
    let before = count_files(blocks);
    let words = ["backup", "create", "victim@v", "--repo", repo, "--bandwidth", "1MiB"];
    let backup = cluster.spawn(&words).expect("ogee runs");
    backup.wait_until("20 blocks", || count_files(blocks) >= before + 20).expect("stored");
    drop(backup);
    count_files(blocks) - before
}

#[test]
#[ignore = "system test"]
fn volumes_are_backed_up_and_restored() {
    let cluster = support::start("backup", 1);
    let url = cluster.repo_url();
    let repo = url.as_str();
    let blocks = cluster.path("repo/blocks");
    let mut image = noise(usize::try_from(VOLUME).expect("small"), 1);
    image[32 << 20..64 << 20].fill(0);
    std::fs::write(cluster.path("disk.raw"), &image).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    repository_is_made_by_one_command(&cluster, repo);
    cluster.fails(&["backup", "create", "golden", "--repo", "nowhere"], 3);
    cluster.fails(&["backup", "create", "nobody@s", "--repo", repo], 3);

    cluster.answer(&["snapshot", "create", "golden@one"]);
    let one = cluster.answer(&["backup", "create", "golden@one", "--repo", repo]);
    assert_eq!(
        (number(&one, "data_bytes"), number(&one, "new_blocks")),
        (64 << 20, 256 + 1),
        "{one}"
    );
    assert_eq!(
        (number(&one, "read_bytes"), number(&one, "kept_bytes")),
        (64 << 20, 0),
        "holes are not read: {one}"
    );
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    ten_clones(&cluster, |clone, ranges| runtime.block_on(write(&cluster, clone, ranges)));
    let change = |volume| runtime.block_on(change_pages(&cluster, volume));
    let changed = change("golden");
    let before = count_bytes(&cluster.path("repo"));
    let two = cluster.answer(&["backup", "create", "golden", "--repo", repo]);
    let new = count_bytes(&cluster.path("repo")) - before;
    // A page that was written into zeros makes a whole block new, and little of it is sent.
    let is_new = number(&two, "new_bytes") >= changed * BLOCK;
    assert!(
        is_new && new * 10 <= changed * BLOCK * 13,
        "{changed} blocks changed, {new} bytes were sent: {two}"
    );
    assert_eq!(
        number(&two, "read_bytes"),
        changed * BLOCK,
        "the blocks with changed pages, and no others: {two}"
    );
    let snapshots = cluster.answer(&["snapshot", "ls", "golden"]);
    assert_eq!(
        snapshots.as_array().map(Vec::len),
        Some(1),
        "the one that was taken for the backup is gone: {snapshots}"
    );
    assert_eq!(cluster.answer(&["backup", "ls", "--repo", repo]).as_array().map(Vec::len), Some(2));
    assert_eq!(
        cluster.answer(&["backup", "show", "golden@one", "--repo", repo])["root"],
        one["root"]
    );

    let of_clone = built_on_others(&cluster, repo, &two, change);
    killed(&cluster, repo, &blocks);
    tested(&cluster, repo);
    at_one_moment(&cluster, repo);
    restored(&cluster, repo);
    for backup in [&one, &two].into_iter().chain(&of_clone) {
        cluster.answer(&[
            "backup",
            "rm",
            backup["backup"].as_str().expect("an identity"),
            "--repo",
            repo,
        ]);
    }
    cluster.answer(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(cluster.answer(&["backup", "verify", "victim", "--repo", repo])["damaged"], 0);
    cluster.answer(&["backup", "rm", "victim", "--repo", repo]);
    // The backup of the clone brought that of its parent.
    cluster.answer(&["backup", "rm", "golden@late", "--repo", repo]);
    cluster.answer(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(count_files(&blocks), 0, "nothing is left of what was removed");
    cluster.shut_down().expect("a clean shutdown");
}

/// A backup to a disk that is not mounted must fail, so it creates no repository. The command in
/// its error message does.
fn repository_is_made_by_one_command(cluster: &Cluster, repo: &str) {
    for command in
        [&["create", "golden"][..], &["ls"], &["rm", "golden"], &["gc"], &["verify", "golden"]]
    {
        let error = cluster.fails(&[&["backup"], command, &["--repo", repo]].concat(), 3);
        assert!(error.contains(repo) && error.contains("mounted"), "{error}");
        assert!(error.trim_end().ends_with(&format!("ogee backup init --repo {repo}")), "{error}");
    }
    assert!(!cluster.path("repo").exists(), "nothing was made");
    cluster.answer(&["backup", "init", "--block-size=256K", "--repo", repo]);
    assert!(cluster.fails(&["backup", "init", "--repo", repo], 4).contains("already"));
}

/// Ten clones of an image, each with 5 % of its own, in a repository of theirs: at most 1.6 times
/// the image. The own data lies as a file system puts it: new files side by side, and a page of
/// metadata elsewhere (`docs/internals/formats/backup.md`, "Block size").
fn ten_clones(cluster: &Cluster, write: impl Fn(&str, [(u64, usize); 5])) {
    let folder = cluster.path("clones");
    let repo = format!("file://{}", folder.display());
    cluster.answer(&["backup", "init", "--block-size=256K", "--repo", &repo]);
    cluster.answer(&["backup", "create", "golden@one", "--repo", &repo]);
    let image = count_bytes(&folder);
    for i in 0..10 {
        let name = format!("clone{i}");
        cluster.answer(&["volume", "clone", "golden@one", &name]);
        // 64 MiB of the image hold data; the files begin anywhere in a block.
        let files = ((i * 5) << 20) + (i * 7 + 1) * 4096;
        let part = 200 * 4096;
        let file = |k: u64| (files + k * part, 200 * 4096);
        write(&name, [file(0), file(1), file(2), file(3), ((70 + 2 * i) << 20, 19 * 4096)]);
        cluster.answer(&["backup", "create", &name, "--repo", &repo]);
    }
    let all = count_bytes(&folder);
    eprintln!(
        "an image of {image} bytes and ten clones of it: {all} bytes, {:.3} times as many",
        all as f64 / image as f64
    );
    assert!(all > image * 15 / 10 && all * 10 <= image * 16, "{all} bytes for an image of {image}");
}

/// The backup of an unchanged clone reads no data, also after a rollback. Returns the backups,
/// which all equal `newest`.
fn built_on_others(
    cluster: &Cluster,
    repo: &str,
    newest: &Value,
    change: impl Fn(&'static str) -> u64,
) -> Vec<Value> {
    let create = |more: &[&str]| {
        cluster.answer(&[&["backup", "create", "vm", "--repo", repo][..], more].concat())
    };
    cluster.answer(&["snapshot", "create", "golden@late"]);
    cluster.answer(&["volume", "clone", "golden@late", "vm"]);
    let data = number(newest, "data_bytes");
    let mut made = vec![create(&[])];
    cluster.answer(&["snapshot", "create", "vm@base"]);
    assert!(change("vm") > 0);
    cluster.answer(&["snapshot", "rollback", "vm@base"]);
    made.push(create(&[]));
    for backup in &made {
        assert_eq!(
            (number(backup, "read_bytes"), number(backup, "kept_bytes")),
            (0, data),
            "{backup}"
        );
    }
    made.push(create(&["--full"]));
    assert_eq!(
        (number(&made[2], "read_bytes"), number(&made[2], "kept_bytes")),
        (data, 0),
        "{}",
        made[2]
    );
    assert!(
        made.iter()
            .all(|backup| backup["root"] == newest["root"] && number(backup, "new_blocks") == 0),
        "{made:?}"
    );
    made
}

/// A killed backup is resumed or collected: nothing leaks and nothing is lost.
fn killed(cluster: &Cluster, repo: &str, blocks: &Path) {
    let image = noise(48 << 20, 9);
    std::fs::write(cluster.path("victim.raw"), image).expect("written");
    cluster.answer(&["image", "import", "victim.raw", "victim", "--format", "raw"]);
    cluster.answer(&["snapshot", "create", "victim@v"]);
    let before = count_files(blocks);
    kill_a_backup(cluster, repo, blocks);
    let kept = cluster.answer(&["backup", "gc", "--repo", repo]);
    assert_eq!(
        (number(&kept, "blocks_deleted"), number(&kept, "runs_given_up")),
        (0, 0),
        "it might live: {kept}"
    );
    let gone = cluster.answer(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(number(&gone, "runs_given_up"), 1, "{gone}");
    assert_eq!(count_files(blocks), before, "nothing is left of the killed one");
    let stored = kill_a_backup(cluster, repo, blocks);
    let again = cluster.answer(&["backup", "create", "victim@v", "--repo", repo]);
    assert_eq!(
        number(&again, "new_blocks"),
        48 * 4 + 1 - stored as u64,
        "it continues after {stored} blocks: {again}"
    );
    cluster.answer(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(count_files(blocks), before + 48 * 4 + 1);
    for backup in ["golden@one", "golden", "victim@v"] {
        assert_eq!(cluster.answer(&["backup", "verify", backup, "--repo", repo])["damaged"], 0);
    }
}

/// A test restore reads what was backed up through the cluster. Of it, and of one that fails or is
/// interrupted, nothing is left but the report.
fn tested(cluster: &Cluster, repo: &str) {
    let before = cluster.volumes();
    let file = cluster.path("test_restore.json");
    let written = || -> Value {
        serde_json::from_slice(&std::fs::read(&file).expect("a report")).expect("JSON")
    };
    let test_restore =
        ["backup", "test", "golden@one", "--repo", repo, "--report", "test_restore.json"];
    let report = cluster.answer(&test_restore);
    assert_eq!(
        (&report["result"], number(&report, "checked_bytes")),
        (&"passed".into(), 64 << 20),
        "{report}"
    );
    assert_eq!(written(), report);
    let missing = cluster.fails(&[&test_restore[..], &["--boot", "--qemu", "no-qemu"]].concat(), 3);
    assert!(missing.contains("install QEMU"), "{missing}");
    let qemu = cluster.path("qemu");
    let fake_qemu = |script: &str| {
        let script = format!("#!/bin/sh\n[ \"$1\" = --version ] && exit\n{script}\n");
        std::fs::write(&qemu, script).expect("written");
        std::fs::set_permissions(&qemu, PermissionsExt::from_mode(0o755)).expect("changed");
    };
    let boot = [&test_restore[..], &["--boot", "--qemu", qemu.to_str().expect("text")]].concat();
    fake_qemu("echo SeaBIOS; seq 20; echo no root device; echo '(initramfs)'");
    let exited = cluster.fails(&boot, 1);
    assert!(exited.contains("no root device | (initramfs)"), "{exited}");
    assert_eq!(written()["console"][0], "SeaBIOS");
    fake_qemu("exec sleep 600");
    let silent = cluster.fails(&[&boot[..], &["--boot-timeout=1", "--accel=tcg"]].concat(), 1);
    assert!(silent.contains("did not print \"login:\""), "{silent}");
    let started = cluster.path("started");
    fake_qemu(&format!("echo $$ >{}; exec sleep 600", started.display()));
    let machine = || std::fs::read_to_string(&started).ok()?.trim().parse::<u32>().ok();
    let test_restore = cluster.spawn(&boot).expect("ogee runs");
    test_restore.wait_until("the machine's start", || machine().is_some()).expect("started");
    test_restore.signal(Signal::INT).expect("sent");
    assert_eq!(test_restore.wait_exit().expect("ended").0.code(), Some(1));
    assert_eq!(
        (&written()["result"], written()["error"].as_str()),
        (&"failed".into(), Some("interrupted"))
    );
    wait_gone(machine().expect("a process id"), "the machine").expect("ended");
    assert_eq!(cluster.volumes(), before);
}

/// Several volumes are backed up as they are at one moment.
fn at_one_moment(cluster: &Cluster, repo: &str) {
    let made = cluster.answer(&["backup", "create", "golden", "vm", "--repo", repo]);
    assert_eq!(made.as_array().map(Vec::len), Some(2), "{made}");
    assert!(
        made[0]["snapshot"] == made[1]["snapshot"]
            && made[0]["volume"] == "golden"
            && made[1]["volume"] == "vm",
        "{made}"
    );
    for backup in made.as_array().expect("two") {
        cluster.answer(&[
            "backup",
            "rm",
            backup["backup"].as_str().expect("an identity"),
            "--repo",
            repo,
        ]);
    }
    let refused = cluster.fails(&["backup", "create", "golden", "golden", "--repo", repo], 2);
    assert!(refused.contains("named twice"), "{refused}");
}

/// A backup becomes the content of a volume, which stays itself. The trash can undo that.
fn rolled_back(cluster: &Cluster, repo: &str, sums: &[(&str, String)]) {
    let [(one, first), (_, newest)] = sums else { panic!("two backups") };
    cluster.fails(&["backup", "restore", one, "nobody", "--replace", "--repo", repo], 3);
    cluster.answer(&["volume", "set", "copy1", "--iops", "5000"]);
    let before = cluster.answer(&["volume", "show", "copy1"]);
    let report = cluster.answer(&["backup", "restore", one, "copy1", "--replace", "--repo", repo]);
    let after = cluster.answer(&["volume", "show", "copy1"]);
    assert_eq!([&after["id"], &after["limits"]], [&before["id"], &before["limits"]]);
    assert_eq!(&cluster.sha256("copy1"), first);
    let undo = format!("copy1@{}", report["undo"].as_str().expect("a name"));
    cluster.answer(&["trash", "restore", &undo]);
    assert_eq!(&cluster.sha256(&undo), newest);
    cluster.fails(&["volume", "show", "copy1.restoring"], 3);
}

/// What is restored equals what was backed up, here and in another cluster.
fn restored(cluster: &Cluster, repo: &str) {
    let sums = [("golden@one", cluster.sha256("golden@one")), ("golden", cluster.sha256("golden"))];
    let other = support::start("backup-other", 1);
    for (target, prefix) in [(cluster, "back/"), (&other, "")] {
        for (i, (backup, sum)) in sums.iter().enumerate() {
            let name = format!("{prefix}copy{i}");
            let report = target.answer(&["backup", "restore", backup, &name, "--repo", repo]);
            assert_eq!(number(&report, "size_bytes"), VOLUME);
            assert_eq!(target.sha256(&name), *sum, "{backup}");
            assert!(
                target
                    .fails(&["backup", "restore", backup, &name, "--repo", repo], 4)
                    .contains("exists")
            );
        }
    }
    rolled_back(&other, repo, &sums);
    other.shut_down().expect("a clean shutdown");
    cluster.fails(&["backup", "restore", "nobody", "copy", "--repo", repo], 3);
    // A damaged block: one clear line, and no volume.
    let index = cluster.answer(&["backup", "show", "golden", "--repo", repo]);
    let own = PathBuf::from(repo.trim_start_matches("file://"))
        .join("blocks")
        .join(index["backup"].as_str().expect("an identity"));
    let block = std::fs::read_dir(own).expect("a folder").flatten().next().expect("a block").path();
    let object = std::fs::read(&block).expect("read");
    std::fs::write(&block, &object[..object.len() / 2]).expect("written");
    assert!(
        cluster
            .fails(&["backup", "restore", "golden", "bad", "--repo", repo], 1)
            .contains("truncated")
    );
    assert!(cluster.fails(&["backup", "verify", "golden", "--repo", repo], 1).contains("1 object"));
    assert!(cluster.fails(&["backup", "test", "golden", "--repo", repo], 1).contains("--full"));
    cluster.fails(&["volume", "show", "bad"], 3);
    cluster.fails(&["volume", "show", "bad.restoring"], 3);
    std::fs::write(&block, &object).expect("repaired");
}

/// In folders of root, snapclone could neither release a pin nor store a block.
#[test]
#[ignore = "needs root"]
fn what_root_writes_into_a_repository_belongs_to_its_owner() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    std::os::unix::fs::chown(&folder, Some(4711), Some(4712))?;
    let repo = format!("file://{}", folder.path().display());
    let mut init = tied(binary()?);
    init.args(["backup", "init", "--repo", &repo]);
    run(init, "make the repository")?;
    for name in ["repository.json", "tmp"] {
        let found = folder.path().join(name).metadata()?;
        assert_eq!((found.uid(), found.gid()), (4711, 4712), "{name}");
    }
    Ok(())
}
