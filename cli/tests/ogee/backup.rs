//! The built `ogee` binary backs volumes of a real cluster up to a folder and restores them, in
//! that cluster and in another; a backup that is killed leaves nothing behind.
//!
//! One test, because a cluster takes seconds to start; its steps are functions.

use crate::cluster::{Cluster, LIMIT, count_files, noise};
use bytes::Bytes;
use ogee_client::{BlockDevice, Cluster as Sdk, ClusterConfig, OpenMode, Volume};
use ogee_common::clock::now;
use ogee_common::name::VolumeRef;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// Bytes of a block of the repository.
const BLOCK: u64 = 256 << 10;
/// Bytes of the volume.
const VOLUME: u64 = 96 << 20;

/// Writes noise to a volume, at these places (offset, length).
async fn write(mds: &str, volume: &str, places: impl IntoIterator<Item = (u64, usize)>) {
    let config = ClusterConfig { mds: vec![mds.to_owned()], ..ClusterConfig::default() };
    let cluster = Sdk::connect(config).await.expect("connected");
    let name = VolumeRef::parse(volume).expect("a name");
    let volume = Volume::open(&cluster, &name, OpenMode::ReadWrite { steal: false })
        .await
        .expect("attached");
    for (i, (offset, len)) in places.into_iter().enumerate() {
        volume
            .write(offset, Bytes::from(noise(len, offset + i as u64 + 1000)))
            .await
            .expect("written");
    }
    volume.detach().await.expect("detached");
}

/// Changes one page in a hundred of a volume; the number of blocks that they lie in.
async fn change_pages(mds: &str, volume: &str) -> u64 {
    let dice = noise(usize::try_from(VOLUME / 4096 / 100 * 8).expect("small"), 77);
    let page = |word: &[u8]| {
        u64::from_le_bytes(word.try_into().expect("8 bytes")) % (VOLUME / 4096) * 4096
    };
    write(mds, volume, dice.chunks(8).map(|word| (page(word), 4096))).await;
    dice.chunks(8).map(|word| page(word) / BLOCK).collect::<std::collections::BTreeSet<_>>().len()
        as u64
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
    let words = ["backup", "create", "victim@v", "--repo", repo, "--throttle", "8MiB"];
    let mut child = cluster
        .command(&words)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("ogee runs");
    let deadline = now() + LIMIT;
    while count_files(blocks) < before + 20 {
        assert!(now() < deadline, "the backup stores nothing");
        assert!(child.try_wait().expect("asked").is_none(), "it was over too soon");
        std::thread::yield_now();
    }
    child.kill().expect("killed");
    child.wait().expect("ended");
    count_files(blocks) - before
}

#[test]
fn volumes_are_backed_up_and_restored() {
    let cluster = Cluster::up(&[]);
    let url = cluster.url();
    let repo = url.as_str();
    let blocks = cluster.path("repo/blocks");
    let mds = cluster.mds[0].as_str();
    let mut image = noise(usize::try_from(VOLUME).expect("small"), 1);
    image[32 << 20..64 << 20].fill(0);
    std::fs::write(cluster.path("disk.raw"), &image).expect("written");
    cluster.json(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    repository_is_made_by_one_command(&cluster, repo);
    cluster.refused(&["backup", "create", "golden", "--repo", "nowhere"], 2);
    cluster.refused(&["backup", "create", "nobody@s", "--repo", repo], 3);

    cluster.json(&["snapshot", "create", "golden@one"]);
    let one = cluster.json(&["backup", "create", "golden@one", "--repo", repo]);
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
    ten_clones(&cluster, |clone, places| runtime.block_on(write(mds, clone, places)));
    let change = |volume| runtime.block_on(change_pages(mds, volume));
    let changed = change("golden");
    let before = count_bytes(&cluster.path("repo"));
    let two = cluster.json(&["backup", "create", "golden", "--repo", repo]);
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
    let snapshots = cluster.json(&["snapshot", "ls", "golden"]);
    assert_eq!(
        snapshots.as_array().map(Vec::len),
        Some(1),
        "the one that was taken for the backup is gone: {snapshots}"
    );
    assert_eq!(cluster.json(&["backup", "ls", "--repo", repo]).as_array().map(Vec::len), Some(2));
    assert_eq!(
        cluster.json(&["backup", "show", "golden@one", "--repo", repo])["root"],
        one["root"]
    );

    let of_clone = built_on_others(&cluster, repo, &two, change);
    killed(&cluster, repo, &blocks);
    drilled(&cluster, repo);
    at_one_moment(&cluster, repo);
    restored(&cluster, repo);
    for backup in [&one, &two].into_iter().chain(&of_clone) {
        cluster.json(&[
            "backup",
            "rm",
            backup["backup"].as_str().expect("an identity"),
            "--repo",
            repo,
        ]);
    }
    cluster.json(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(cluster.json(&["backup", "verify", "victim", "--repo", repo])["damaged"], 0);
    cluster.json(&["backup", "rm", "victim", "--repo", repo]);
    cluster.json(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(count_files(&blocks), 0, "nothing is left of what was removed");
}

/// A backup to a disk that is not mounted must fail, so it makes no repository; the command that it
/// tells does.
fn repository_is_made_by_one_command(cluster: &Cluster, repo: &str) {
    for command in
        [&["create", "golden"][..], &["ls"], &["rm", "golden"], &["gc"], &["verify", "golden"]]
    {
        let error = cluster.refused(&[&["backup"], command, &["--repo", repo]].concat(), 3);
        assert!(error.contains(repo) && error.contains("mounted"), "{error}");
        assert!(error.trim_end().ends_with(&format!("ogee backup init --repo {repo}")), "{error}");
    }
    assert!(!cluster.path("repo").exists(), "nothing was made");
    cluster.json(&["backup", "init", "--block-size=256K", "--repo", repo]);
    assert!(cluster.refused(&["backup", "init", "--repo", repo], 4).contains("already"));
}

/// Ten clones of an image, each with 5 % of its own, in a repository of theirs: at most 1.6 times
/// the image. The own data lies as a file system puts it: new files side by side, and a page of
/// metadata elsewhere (`docs/internals/formats/backup.md`, "Block size").
fn ten_clones(cluster: &Cluster, write: impl Fn(&str, [(u64, usize); 5])) {
    let folder = cluster.path("clones");
    let repo = format!("file://{}", folder.display());
    cluster.json(&["backup", "init", "--block-size=256K", "--repo", &repo]);
    cluster.json(&["backup", "create", "golden@one", "--repo", &repo]);
    let image = count_bytes(&folder);
    for i in 0..10 {
        let name = format!("clone{i}");
        cluster.json(&["clone", "golden@one", &name]);
        // 64 MiB of the image hold data; the files begin anywhere in a block.
        let files = ((i * 5) << 20) + (i * 7 + 1) * 4096;
        let part = 200 * 4096;
        let file = |k: u64| (files + k * part, 200 * 4096);
        write(&name, [file(0), file(1), file(2), file(3), ((70 + 2 * i) << 20, 19 * 4096)]);
        cluster.json(&["backup", "create", &name, "--repo", &repo]);
    }
    let all = count_bytes(&folder);
    eprintln!(
        "an image of {image} bytes and ten clones of it: {all} bytes, {:.3} times as many",
        all as f64 / image as f64
    );
    assert!(all > image * 15 / 10 && all * 10 <= image * 16, "{all} bytes for an image of {image}");
}

/// Of a clone nothing is read but what it wrote itself; nor of a volume that was rolled back, of
/// what it gave up. Returns the backups, which all hold what `newest` does.
fn built_on_others(
    cluster: &Cluster,
    repo: &str,
    newest: &Value,
    change: impl Fn(&'static str) -> u64,
) -> Vec<Value> {
    let create = |more: &[&str]| {
        cluster.json(&[&["backup", "create", "vm", "--repo", repo][..], more].concat())
    };
    cluster.json(&["snapshot", "create", "golden@late"]);
    cluster.json(&["clone", "golden@late", "vm"]);
    let data = number(newest, "data_bytes");
    let mut made = vec![create(&[])];
    cluster.json(&["snapshot", "create", "vm@base"]);
    assert!(change("vm") > 0);
    cluster.json(&["rollback", "vm@base"]);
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

/// A backup that is killed is gone on with, or collected: nothing leaks and nothing is lost.
fn killed(cluster: &Cluster, repo: &str, blocks: &Path) {
    let image = noise(48 << 20, 9);
    std::fs::write(cluster.path("victim.raw"), image).expect("written");
    cluster.json(&["image", "import", "victim.raw", "victim", "--format", "raw"]);
    cluster.json(&["snapshot", "create", "victim@v"]);
    let before = count_files(blocks);
    kill_a_backup(cluster, repo, blocks);
    let kept = cluster.json(&["backup", "gc", "--repo", repo]);
    assert_eq!(
        (number(&kept, "blocks_deleted"), number(&kept, "runs_given_up")),
        (0, 0),
        "it might live: {kept}"
    );
    let gone = cluster.json(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(number(&gone, "runs_given_up"), 1, "{gone}");
    assert_eq!(count_files(blocks), before, "nothing is left of the killed one");
    let stored = kill_a_backup(cluster, repo, blocks);
    let again = cluster.json(&["backup", "create", "victim@v", "--repo", repo]);
    assert_eq!(
        number(&again, "new_blocks"),
        48 * 4 + 1 - stored as u64,
        "it goes on after {stored} blocks: {again}"
    );
    cluster.json(&["backup", "gc", "--repo", repo, "--abandon-after", "0"]);
    assert_eq!(count_files(blocks), before + 48 * 4 + 1);
    for backup in ["golden@one", "golden", "victim@v"] {
        assert_eq!(cluster.json(&["backup", "verify", backup, "--repo", repo])["damaged"], 0);
    }
}

/// A drill reads what was backed up through the cluster. Of it, and of one that fails or is
/// interrupted, nothing is left but the report.
fn drilled(cluster: &Cluster, repo: &str) {
    let before = cluster.volumes();
    let file = cluster.path("drill.json");
    let written = || -> Value {
        serde_json::from_slice(&std::fs::read(&file).expect("a report")).expect("JSON")
    };
    let drill = ["backup", "drill", "golden@one", "--repo", repo, "--report", "drill.json"];
    let report = cluster.json(&drill);
    assert_eq!(
        (&report["result"], number(&report, "checked_bytes")),
        (&"passed".into(), 64 << 20),
        "{report}"
    );
    assert_eq!(written(), report);
    let missing = cluster.refused(&[&drill[..], &["--boot", "--qemu", "no-qemu"]].concat(), 3);
    assert!(missing.contains("install QEMU"), "{missing}");
    // A machine that starts and says nothing more.
    let qemu = cluster.path("qemu");
    let started = cluster.path("started");
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = --version ] && exit\necho SeaBIOS\necho $$ >{}\nexec sleep 600\n",
        started.display()
    );
    std::fs::write(&qemu, script).expect("written");
    std::fs::set_permissions(&qemu, std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("changed");
    let boot = [&drill[..], &["--boot", "--qemu", qemu.to_str().expect("text")]].concat();
    let silent = cluster.refused(&[&boot[..], &["--boot-timeout", "1"]].concat(), 1);
    assert!(silent.contains("did not say \"login:\"") && silent.contains("SeaBIOS"), "{silent}");
    std::fs::remove_file(&started).expect("it was started");
    let mut child = cluster
        .command(&boot)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("ogee runs");
    let deadline = now() + LIMIT;
    while std::fs::read_to_string(&started).unwrap_or_default().is_empty() {
        assert!(
            now() < deadline && child.try_wait().expect("asked").is_none(),
            "no machine is started"
        );
        std::thread::yield_now();
    }
    let signalled =
        std::process::Command::new("kill").args(["-INT", &child.id().to_string()]).status();
    assert!(signalled.expect("kill runs").success());
    assert_eq!(child.wait().expect("ended").code(), Some(1));
    assert_eq!(
        (&written()["result"], written()["error"].as_str()),
        (&"failed".into(), Some("interrupted"))
    );
    // Of a process that has ended the command line is empty, until somebody takes its exit code.
    let machine = PathBuf::from("/proc")
        .join(std::fs::read_to_string(&started).expect("its process").trim())
        .join("cmdline");
    while std::fs::read(&machine).is_ok_and(|line| !line.is_empty()) {
        assert!(now() < deadline, "the machine runs still");
        std::thread::yield_now();
    }
    assert_eq!(cluster.volumes(), before);
}

/// Several volumes are backed up as they are at one moment.
fn at_one_moment(cluster: &Cluster, repo: &str) {
    let made = cluster.json(&["backup", "create", "golden", "vm", "--repo", repo]);
    assert_eq!(made.as_array().map(Vec::len), Some(2), "{made}");
    assert!(
        made[0]["snapshot"] == made[1]["snapshot"]
            && made[0]["volume"] == "golden"
            && made[1]["volume"] == "vm",
        "{made}"
    );
    for backup in made.as_array().expect("two") {
        cluster.json(&[
            "backup",
            "rm",
            backup["backup"].as_str().expect("an identity"),
            "--repo",
            repo,
        ]);
    }
    let refused = cluster.refused(&["backup", "create", "golden", "golden", "--repo", repo], 2);
    assert!(refused.contains("named twice"), "{refused}");
}

/// A backup takes the place of a volume, which stays as it was under another name.
fn rolled_back(cluster: &Cluster, repo: &str, sums: &[(&str, String)]) {
    let [(one, first), (_, newest)] = sums else { panic!("two backups") };
    cluster.refused(&["restore", one, "nobody", "--replace", "--repo", repo], 3);
    cluster.json(&["volume", "set", "copy1", "--iops", "5000"]);
    let limits = cluster.json(&["volume", "info", "copy1"])["limits"].clone();
    let report = cluster.json(&["restore", one, "copy1", "--replace", "--repo", repo]);
    let before = report["replaced"].as_str().expect("a name");
    assert!(
        report["serial"].is_string() && report["serial"] != report["serial_before"],
        "{report}"
    );
    assert_eq!((&cluster.checksum("copy1"), &cluster.checksum(before)), (first, newest));
    assert_eq!(cluster.json(&["volume", "info", "copy1"])["limits"], limits);
    cluster.refused(&["volume", "info", "copy1.restoring"], 3);
}

/// What is restored equals what was backed up, here and in another cluster.
fn restored(cluster: &Cluster, repo: &str) {
    let sums =
        [("golden@one", cluster.checksum("golden@one")), ("golden", cluster.checksum("golden"))];
    let other = Cluster::up(&[]);
    for (target, prefix) in [(cluster, "back/"), (&other, "")] {
        for (i, (backup, sum)) in sums.iter().enumerate() {
            let name = format!("{prefix}copy{i}");
            let report = target.json(&["restore", backup, &name, "--repo", repo]);
            assert_eq!(number(&report, "size_bytes"), VOLUME);
            assert_eq!(target.checksum(&name), *sum, "{backup}");
            assert!(
                target.refused(&["restore", backup, &name, "--repo", repo], 4).contains("exists")
            );
        }
    }
    rolled_back(&other, repo, &sums);
    cluster.refused(&["restore", "nobody", "copy", "--repo", repo], 3);
    // A damaged block: one clear line, and no volume.
    let index = cluster.json(&["backup", "show", "golden", "--repo", repo]);
    let own = PathBuf::from(repo.trim_start_matches("file://"))
        .join("blocks")
        .join(index["backup"].as_str().expect("an identity"));
    let block = std::fs::read_dir(own).expect("a folder").flatten().next().expect("a block").path();
    let object = std::fs::read(&block).expect("read");
    std::fs::write(&block, &object[..object.len() / 2]).expect("written");
    assert!(
        cluster.refused(&["restore", "golden", "bad", "--repo", repo], 1).contains("cut short")
    );
    assert!(
        cluster.refused(&["backup", "verify", "golden", "--repo", repo], 1).contains("1 object")
    );
    assert!(cluster.refused(&["backup", "drill", "golden", "--repo", repo], 1).contains("backup"));
    cluster.refused(&["volume", "info", "bad"], 3);
    cluster.refused(&["volume", "info", "bad.restoring"], 3);
    std::fs::write(&block, &object).expect("mended");
}
