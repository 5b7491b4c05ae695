//! Restores in place: what they cost, what they keep, and what a kill leaves.

use crate::support::{self, Cli, noise};
use ogee_sdk::blocking::Client;
use ogee_sdk::{Access, Config, ErrorKind, RestoreOptions};
use ogee_snapclone::Repositories;
use ogee_testkit::cluster::Cluster;
use serde_json::Value;

const MIB: usize = 1 << 20;
const REPO: &str = "--repo main --repo-config snapclone.toml";

/// A tenant at its quota has `t/vm`: a clone of 8 MiB that has written its second half, and has a
/// backup. Its template has two layers.
struct Scenario {
    cluster: Cluster,
    client: Client,
    good: Vec<u8>,
    id: u64,
}

impl Scenario {
    fn new(name: &str) -> Self {
        let cluster = support::start(name, 1);
        let repositories = Repositories::load(&cluster.path("snapclone.toml")).expect("valid");
        let config = Config::new().dev_dir(cluster.path("cluster")).repositories(repositories);
        let client = Client::connect(&config).expect("connected");
        let good = noise(8 * MIB, 1);
        let s = Self { cluster, client, good, id: 0 };
        s.ogee(&format!("backup init {REPO}"));
        s.ogee("volume create golden --size 8M");
        s.ogee("snapshot create golden@empty");
        s.ogee("snapshot rollback golden@empty");
        s.write("golden", 0, &s.good[..4 * MIB]);
        s.ogee("snapshot create golden@v1");
        s.ogee("volume clone golden@v1 t/vm");
        s.ogee("tenant create t --volumes 1");
        s.write("t/vm", 4 * MIB, &s.good[4 * MIB..]);
        s.ogee(&format!("backup create t/vm {REPO}"));
        Self { id: s.client.volume("t/vm").expect("found").id, ..s }
    }

    #[track_caller]
    fn ogee(&self, line: &str) -> Value {
        self.cluster.answer(&line.split(' ').collect::<Vec<_>>())
    }

    fn write(&self, path: &str, at: usize, data: &[u8]) {
        let volume = self.client.open(path, Access::Write).expect("opened");
        volume.write_at(data, at as u64).expect("written");
        volume.close().expect("closed");
    }

    fn content(&self) -> Vec<u8> {
        let volume = self.client.open(format!("id:{}", self.id), Access::Read).expect("opened");
        let mut all = vec![0; usize::try_from(volume.size_bytes()).expect("small")];
        volume.read_at(&mut all, 0).expect("read");
        all
    }

    #[track_caller]
    fn is_restored(&self) {
        assert!(self.content() == self.good, "the content differs from the backup");
        let volume = self.client.volume(format!("id:{}", self.id)).expect("found");
        assert_eq!(volume.parent, "golden@v1");
        assert_eq!(self.cluster.volumes(), ["golden", &volume.path]);
    }

    #[track_caller]
    fn restore(&self) -> Value {
        let done = self.ogee(&format!("backup restore t/vm t/vm --replace {REPO}"));
        self.is_restored();
        done
    }
}

#[test]
#[ignore = "system test"]
fn a_restore_in_place_costs_what_differs_and_a_clone_stays_a_clone() {
    let s = Scenario::new("in-place-cost");
    s.write("t/vm", 512, &[7; 512]);
    s.write("t/vm", 5 * MIB, &[7; 8192]);
    let damaged = s.content();
    let done = s.restore();
    assert_eq!(done["read_bytes"], 2 * MIB);
    assert_eq!(done["written_bytes"], 3 * 4096);
    let undo = done["undo"].as_str().expect("a snapshot");
    s.ogee(&format!("trash restore t/vm@{undo}"));
    s.ogee(&format!("snapshot rollback t/vm@{undo}"));
    assert!(s.content() == damaged, "the undo failed");

    s.client.resize_volume("t/vm", 9 << 20).expect("grown");
    s.write("t/vm", 8 * MIB, &[7; 4096]);
    s.restore();
    s.client.resize_volume("t/vm", 9 << 20).expect("grown");
    assert!(s.content()[8 * MIB..] == vec![0; MIB], "old data shows behind the backup's end");

    // Ransomware: nothing of it stays below the volume, and the template is shared again.
    s.write("t/vm", 3 * MIB, &noise(5 * MIB, 2));
    assert_eq!(s.restore()["written_bytes"], 4 * MIB);
    assert_eq!(s.ogee("volume show t/vm")["depth"], 2);
    s.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_task_restores_in_place_entirely_and_only_once() {
    let s = Scenario::new("in-place-task");
    s.cluster.logs().begin_faults().expect("a quiet start");
    s.write("t/vm", MIB, &[7; 4096]);
    let damaged = s.content();
    let task = s.cluster.queue(&["backup", "restore", "t/vm", "t/vm", "--replace"]);
    s.cluster.crash_snapclone_at("restore-filled");
    assert!(s.content() == damaged, "the volume has changed before the commit");
    s.ogee("volume rename t/vm t/renamed");
    s.cluster.crash_snapclone_at("restore-renamed");
    s.is_restored();

    s.write("t/renamed", 0, &[8; 4096]);
    let snapclone = s.cluster.snapclone();
    assert_eq!(s.cluster.ended(&task)["state"], "done");
    assert!(s.content()[..4096] == [8; 4096], "the next owner has undone a guest's write");
    drop(snapclone);
    s.cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_tenant_restores_lazily_through_the_sdk_but_only_its_own() {
    let s = Scenario::new("in-place-lazy");
    s.cluster.logs().begin_faults().expect("a quiet start");
    s.write("t/vm", 5 * MIB, &[7; 4096]);
    let tls = s.cluster.join("operator tina --tenant t").expect("joined");
    let config = Config::new().dev_dir(s.cluster.path("cluster")).tls_dir(tls);
    let tenant = Client::connect(&config).expect("connected");
    let options = RestoreOptions::new().lazy(true).replace(true);
    let start =
        |backup, id: u64| tenant.start_restore("main", backup, format!("id:{id}"), &options);
    let golden = s.client.volume("golden").expect("found").id;
    assert_eq!(start("t/vm", golden).expect_err("not its volume").kind(), ErrorKind::Denied);

    let snapclone = s.cluster.snapclone();
    let foreign = start("golden", s.id).expect("queued");
    let refused = tenant.wait_for_restore(foreign).expect_err("not its backup");
    assert_eq!(refused.kind(), ErrorKind::TaskFailed, "{refused}");
    let task = start("t/vm", s.id).expect("queued");
    assert_eq!(tenant.wait_for_restore(task).expect("restored").id, s.id);
    s.is_restored();
    let hydrate = s.cluster.task(&task.to_string())["result"]["hydrate_task"].to_string();
    assert_eq!(s.cluster.ended(&hydrate)["state"], "done");
    drop(snapclone);
    s.is_restored();

    s.write("t/vm", 5 * MIB, &[7; 4096]);
    s.ogee(&format!("backup restore t/vm t/vm --replace --lazy --no-hydrate {REPO}"));
    let blind = tenant.open("t/vm", Access::Read).expect_err("it has no repositories");
    assert_eq!(blind.kind(), ErrorKind::InvalidArgument, "{blind}");
    s.is_restored();

    s.write("t/vm", MIB + 512, &[9; 512]);
    let changed = s.content();
    let next = s.ogee(&format!("backup create t/vm {REPO}"));
    assert_eq!(next["read_bytes"], MIB, "it builds on the backing backup");
    s.ogee(&format!("backup restore t/vm t/vm --replace {REPO}"));
    assert!(s.content() == changed, "the backup of a lazy volume is wrong");
    s.cluster.shut_down().expect("a clean shutdown");
}
