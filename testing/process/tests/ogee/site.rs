//! `ogee backup restore --all`: a cluster is backed up and destroyed, and a new one takes its
//! place.

use crate::support::{self, Cli, noise, sha256};
use ogee_sdk::blocking::Client;
use ogee_sdk::{Access, Config, Owner};
use ogee_snapclone::Repositories;
use ogee_testkit::cluster::Cluster;
use serde_json::{Value, json};
use std::os::unix::process::ExitStatusExt;

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;
const REPO: &str = "--repo main --repo-config snapclone.toml";
const VM: &str = "7b1f6c0e-52a4-4d0b-9c3e-0a8d2f5e6b71";

struct Site {
    cluster: Cluster,
    client: Client,
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

impl Site {
    fn start(name: &str) -> Self {
        let cluster = support::start(name, 1);
        let repositories = Repositories::load(&cluster.path("snapclone.toml")).expect("valid");
        let config = Config::new().dev_dir(cluster.path("cluster")).repositories(repositories);
        Self { client: Client::connect(&config).expect("connected"), cluster }
    }

    /// Only the repository is left for the new cluster.
    fn burn_down(self, name: &str) -> Self {
        let new = Self::start(name);
        std::fs::rename(self.cluster.path("repo"), new.cluster.path("repo")).expect("moved");
        self.cluster.shut_down().expect("a clean shutdown");
        new.cluster.logs().begin_faults().expect("a quiet start");
        new
    }

    #[track_caller]
    fn ogee(&self, line: &str) -> Value {
        self.cluster.answer(&words(line))
    }

    fn write(&self, path: &str, at: usize, data: &[u8]) {
        let volume = self.client.open(path, Access::Write).expect("opened");
        volume.write_at(data, at as u64).expect("written");
        volume.close().expect("closed");
    }

    fn checksum(&self, path: &str) -> String {
        let volume = self.client.open(path, Access::Read).expect(path);
        let mut all = vec![0; usize::try_from(volume.size_bytes()).expect("small")];
        volume.read_at(&mut all, 0).expect(path);
        sha256(&all)
    }

    /// These fields of each item that a command lists.
    fn list(&self, line: &str, fields: &str) -> Vec<Value> {
        let pick = |item: &Value| {
            words(fields).iter().map(|field| item.get(field).expect(field).clone()).collect()
        };
        self.ogee(line).as_array().expect("a list").iter().map(pick).collect()
    }

    /// All that must come back.
    fn state(&self) -> Vec<Value> {
        let mut all = self.list("volume ls -r", "path");
        for path in self.cluster.volumes() {
            let info = self.ogee(&format!("volume show {path}"));
            for field in words("size_bytes labels limits owner hosts tenant trash_hours") {
                all.push(json!([path, field, info.get(field).expect(field)]));
            }
            // Ids change.
            let parent = self.client.volume(&path).expect("found").parent;
            all.push(json!([path, parent.is_empty(), self.checksum(&path)]));
        }
        all.extend(self.list("snapshot ls golden", "name shared labels"));
        all.extend(["golden@v1", "golden@v2"].map(|name| self.checksum(name).into()));
        all.extend(self.list("tenant ls", "name quota volumes"));
        all.extend(
            self.list("access group ls", "name hosts").into_iter().filter(|g| g[0] != "all"),
        );
        all
    }

    fn kill_restore_at(&self, options: &str, failpoint: &str, passes: u32) {
        let setting = format!("{failpoint}={passes}*off->return(kill)");
        let mut command = self
            .cluster
            .command(&words(&format!("backup restore --all --parallel 1 {options} {REPO}")));
        let done = command.env("FAILPOINTS", setting).output().expect("ogee runs");
        assert_eq!(done.status.signal(), Some(9), "{failpoint}: {done:?}");
    }

    /// A template with two versions, a deleted one, a clone of a live clone, and a tenant above its
    /// quota. Each clone has one page of its own.
    fn populate(&self) {
        self.ogee(&format!("backup init {REPO}"));
        for (seed, template) in (1..).zip(["golden", "old/template"]) {
            self.ogee(&format!("volume create {template} --size 2M"));
            self.write(template, 0, &noise(2 * MIB, seed));
            self.ogee(&format!("snapshot create {template}@v1"));
        }
        self.write("golden", 0, &[1; PAGE]);
        self.ogee("snapshot create golden@v2");
        self.write("golden", MIB, &[2; PAGE]);
        let clones = ["golden@v1 t/a", "golden@v2 t/b", "old/template@v1 c", "c d", "golden@v1 e"];
        for (i, clone) in (1..).zip(clones) {
            self.ogee(&format!("volume clone {clone} --label n={i}"));
            self.write(words(clone)[1], i * PAGE, &[3; PAGE]);
        }
        self.cluster.join("host hv1").expect("joined");
        for line in [
            "snapshot share golden@v2",
            "snapshot label golden@v1 os=debian",
            "volume rm old/template",
            "volume set t/a --iops 5000",
            "trash keep t/b --hours 5",
            "access group add kvm hv1",
            "volume assign t/a hv1 group:kvm",
            &format!("volume hand-over t/a --to-vm {VM}"),
            &format!("volume hand-over t/b --to-vm {VM}"),
            "tenant create t --volumes 1",
            "tenant create idle --size 1G",
            "policy create all --all --at 02:00 --repo main --keep last=2 --paused",
            "policy create t/own --volume t/b --cron @yearly --keep-snapshots last=1",
        ] {
            self.ogee(line);
        }
        let _snapclone = self.cluster.snapclone();
        self.ogee("policy run all");
    }
}

/// Returns the new cluster and its state.
fn restore_with_kills(name: &str, options: &str) -> (Site, Vec<Value>) {
    let old = Site::start(name);
    old.populate();
    old.ogee("volume rm e");
    old.ogee("volume rename d e");
    old.ogee(&format!("backup site {REPO}"));
    let before = old.state();
    let new = old.burn_down(&format!("{name}-new"));

    let plan = new.ogee(&format!("backup restore --all --dry-run {options} {REPO}"));
    let clone = &plan["volumes"][3];
    assert_eq!((&clone["path"], &clone["needed_bytes"]), (&json!("t/a"), &json!(PAGE)), "{plan}");
    assert_eq!([new.ogee("volume ls"), new.ogee("tenant ls")], [json!([]), json!([])]);

    new.kill_restore_at(options, "site-snapshot", 2);
    new.kill_restore_at(options, "restore-filled", 3);
    new.kill_restore_at(options, "site-named", 1);
    new.ogee(&format!("backup restore --all {options} {REPO}"));
    assert_eq!(new.state(), before);
    assert_eq!(new.client.volume("t/b").expect("found").parent, "golden@v2");
    assert_eq!([new.ogee("trash ls"), new.ogee("snapshot ls c")], [json!([]), json!([])]);
    let policies = new.list("policy ls", "state volume_paths");
    assert_eq!(policies, [json!(["paused", []]), json!(["paused", ["t/b"]])]);

    new.write("c", 0, &[9; PAGE]);
    new.ogee("volume rename c renamed");
    let used = new.state();
    assert_eq!(new.ogee(&format!("backup restore --all {options} {REPO}"))["restored"], 0);
    assert_eq!(new.state(), used);
    (new, used)
}

#[test]
#[ignore = "system test"]
fn a_site_comes_back_as_it_was_although_its_restore_is_killed() {
    let (new, _) = restore_with_kills("site", "");
    new.ogee(&format!("backup create golden {REPO}"));
    let refusal = new.cluster.fails(&words(&format!("backup restore --all {REPO}")), 2);
    assert!(refusal.contains("--from") && refusal.contains("(1 volume, "), "{refusal}");
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_lazy_site_is_usable_at_once_and_then_needs_no_repository() {
    let (new, state) = restore_with_kills("site-lazy", "--lazy");
    let snapclone = new.cluster.snapclone();
    for task in new.list("task ls", "task") {
        let task = new.cluster.ended(&task[0].to_string());
        assert_eq!(task["state"], "done", "{task}");
    }
    drop(snapclone);
    std::fs::remove_dir_all(new.cluster.path("repo")).expect("removed");
    for path in new.cluster.volumes() {
        // This command knows no repository.
        assert_eq!(new.cluster.sha256(&path), new.checksum(&path));
    }
    assert_eq!(new.state(), state);
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_repeated_restore_brings_deleted_volumes_back_only_on_request() {
    let old = Site::start("site-again");
    old.ogee(&format!("backup init {REPO}"));
    let all = ["kept", "purged", "trashed"];
    for volume in all {
        old.ogee(&format!("volume create {volume} --size 1M"));
    }
    old.ogee("policy create one --volume purged --cron @yearly --keep-snapshots last=1");
    old.ogee("tenant create idle --size 1G");
    old.ogee(&format!("backup create kept purged trashed {REPO}"));
    old.ogee(&format!("backup site {REPO}"));
    old.ogee("volume rm kept");
    assert_eq!(old.ogee(&format!("backup restore --all {REPO}"))["restored"], 1, "an original");

    let new = old.burn_down("site-again-new");
    let restore = |options: &str| new.ogee(&format!("backup restore --all {options} {REPO}"));
    restore("");
    for line in ["adopt purged", "rm purged --now", "rm trashed"] {
        new.ogee(&format!("volume {line}"));
    }
    let note = |path| json!({"kind": "deleted-since", "path": path});
    assert_eq!(restore("")["notes"], json!([note("purged"), note("trashed")]));
    assert_eq!(new.cluster.volumes(), ["kept"]);
    restore("--again purged");
    assert_eq!(new.cluster.volumes(), ["kept", "purged"]);
    restore("--again");
    assert_eq!(new.cluster.volumes(), all);
    assert_eq!(restore("")["notes"], json!([]));

    new.ogee("tenant rm idle");
    new.ogee("policy rm one");
    let tenant = json!({"kind": "tenant-comes-back", "tenant": "idle"});
    let policy = json!({"kind": "policy-comes-back", "policy": "one"});
    assert_eq!(restore("--dry-run")["notes"], json!([tenant, policy]));
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn damage_that_the_restore_finds_takes_the_whole_group_back() {
    let old = Site::start("site-damage");
    old.ogee(&format!("backup init {REPO}"));
    old.ogee("tenant create t --volumes 2");
    let disks = ["t/a", "t/b"];
    for disk in disks {
        old.ogee(&format!("volume create {disk} --size 1M"));
    }
    let [first, _] = [10, 20].map(|round| {
        (round..).zip(disks).for_each(|(seed, disk)| old.write(disk, 0, &noise(PAGE, seed)));
        old.ogee(&format!("backup create t/a t/b {REPO}"));
        disks.map(|disk| old.checksum(disk))
    });
    let newest = old.ogee(&format!("backup show t/b {REPO}"));
    let blocks = old.cluster.path("repo/blocks").join(newest["backup"].as_str().expect("an id"));
    std::fs::remove_dir_all(blocks).expect("removed");
    let tenants = old.list("tenant ls", "name quota volumes");

    let new = old.burn_down("site-damage-new");
    let done = new.ogee(&format!("backup restore --all {REPO}"));
    let kinds: Vec<_> =
        done["notes"].as_array().expect("notes").iter().map(|n| &n["kind"]).collect();
    assert_eq!(kinds, ["no-record", "newest-damaged", "not-the-newest"]);
    assert_eq!(disks.map(|disk| new.checksum(disk)), first);
    assert_eq!(new.list("tenant ls", "name quota volumes"), tenants);
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_first_restore_that_finds_damage_does_not_warn_of_removed_policies() {
    let old = Site::start("site-replan");
    old.ogee(&format!("backup init {REPO}"));
    for volume in ["good", "bad"] {
        old.ogee(&format!("volume create {volume} --size 1M"));
        old.ogee(&format!("backup create {volume} {REPO}"));
    }
    old.write("bad", 0, &noise(PAGE, 1));
    let newest = old.ogee(&format!("backup create bad {REPO}"));
    old.ogee("policy create one --volume good --cron @yearly --keep-snapshots last=1");
    old.ogee(&format!("backup site {REPO}"));
    let blocks = old.cluster.path("repo/blocks").join(newest["backup"].as_str().expect("an id"));
    std::fs::remove_dir_all(blocks).expect("removed");

    let new = old.burn_down("site-replan-new");
    let done = new.ogee(&format!("backup restore --all {REPO}"));
    let kinds: Vec<_> =
        done["notes"].as_array().expect("notes").iter().map(|n| &n["kind"]).collect();
    assert_eq!(kinds, ["newest-damaged"]);
    new.ogee("policy show one");
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn snapshots_without_clones_come_back_or_are_named() {
    let old = Site::start("site-templates");
    old.ogee(&format!("backup init {REPO}"));
    for volume in ["golden", "wiped"] {
        old.ogee(&format!("volume create {volume} --size 1M"));
    }
    let snapshots = ["wiped@lost", "golden@shared", "golden@by-hand", "golden@last"];
    for (byte, name) in (1..).zip(snapshots) {
        old.write(name.split_once('@').expect("a snapshot").0, 0, &[byte; PAGE]);
        old.ogee(&format!("snapshot create {name}"));
    }
    old.write("wiped", 0, &[0; PAGE]);
    old.ogee("snapshot share golden@shared");
    old.ogee(&format!("backup create golden@by-hand {REPO}"));
    old.ogee("policy create all --all --at 02:00 --repo main --keep last=1 --paused");
    let snapclone = old.cluster.snapclone();
    old.ogee("policy run all");
    drop(snapclone);
    old.ogee(&format!("backup prune --grace 0 {REPO}"));
    let state = |site: &Site| {
        let checksums: Vec<_> = snapshots[1..].iter().map(|name| site.checksum(name)).collect();
        (site.list("snapshot ls golden", "name shared disk_id"), checksums)
    };
    let before = state(&old);

    let new = old.burn_down("site-templates-new");
    let lost = json!([{"kind": "no-snapshot-backup", "path": "wiped", "snapshot": "lost"}, {"kind": "was-paused", "policy": "all"}]);
    assert_eq!(new.ogee(&format!("backup restore --all {REPO}"))["notes"], lost);
    new.ogee("volume adopt --all");
    assert_eq!(state(&new), before);
    new.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_volume_that_fails_or_is_gone_fails_the_command_but_not_the_rest() {
    let old = Site::start("site-partial");
    old.cluster.join("host node1").expect("joined");
    old.ogee(&format!("backup init {REPO}"));
    for volume in ["t/fails", "u/claim", "gone"] {
        old.ogee(&format!("volume create {volume} --size 2M"));
    }
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let config = Config::new().dev_dir(old.cluster.path("cluster"));
        let client = ogee_sdk::Client::connect(&config).await.expect("connected");
        let volume = client.volume("u/claim").await.expect("found");
        client.ensure_owner(&volume, &Owner::claim("pvc-1", "data")).await.expect("owned");
    });
    for line in [
        "volume assign u/claim node1",
        "tenant create u --volumes 1",
        "policy create all --all --cron @yearly --keep-snapshots last=1 --paused",
        "policy create one --volume t/fails --cron @yearly --keep-snapshots last=1 --paused",
    ] {
        old.ogee(line);
    }
    for line in ["create t/fails", "create u/claim", "create gone", "site", "rm gone"] {
        old.ogee(&format!("backup {line} {REPO}"));
    }
    let tenants = old.list("tenant ls", "name quota");

    let new = old.burn_down("site-partial-new");
    let restore_fails = |why: &str| {
        let done = new
            .cluster
            .command(&words(&format!("backup restore --all {REPO}")))
            .output()
            .expect("ogee runs");
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(!done.status.success() && said.contains(why), "{done:?}");
    };
    new.ogee("tenant create t --size 1M");
    restore_fails("restore t/fails");
    assert_eq!(new.list("tenant ls", "name quota")[1..], tenants);
    assert_eq!(new.list("policy ls", "volume_paths"), [json!([[]])]);
    assert_eq!(new.ogee("volume show u/claim")["hosts"], json!([]), "any node may publish it");

    new.ogee("tenant set t --size 1G");
    restore_fails("all backups of 1 volume are damaged or removed");
    assert_eq!(new.list("policy ls", "volume_paths"), [json!([[]]), json!([["t/fails"]])]);
    new.cluster.shut_down().expect("a clean shutdown");
}
