//! What a name means when volumes are renamed and replaced, and two clusters share a repository.

use crate::support::{self, Cli};
use ogee_snapclone::{Asker, Backend, RepoErrorKind, Repository, Start};
use ogee_testkit::cluster::Cluster;
use serde_json::Value;

/// A cluster and the shared repository.
struct Site {
    cluster: Cluster,
    repo: String,
}

/// A backup and its volume's disk id.
struct Made {
    id: String,
    disk: String,
}

fn text(value: &Value) -> String {
    value.as_str().expect("a text").to_owned()
}

impl Site {
    fn ask(&self, args: &[&str]) -> Value {
        self.cluster.answer(&[args, &["--repo", &self.repo]].concat())
    }

    fn create(&self, name: &str) {
        self.cluster.answer(&["volume", "create", name, "--size", "1M"]);
    }

    fn back_up(&self, name: &str) -> Made {
        let id = text(&self.ask(&["backup", "create", name])["backup"]);
        Made { disk: text(&self.ask(&["backup", "show", &id])["disk"]), id }
    }

    fn back_up_new(&self, name: &str) -> Made {
        self.create(name);
        self.back_up(name)
    }

    fn found(&self, name: &str) -> String {
        text(&self.ask(&["backup", "show", name])["backup"])
    }

    /// Every command must refuse `name`, and offer these volumes.
    #[track_caller]
    fn refuses(&self, name: &str, choices: &[&Made]) {
        let commands: [&[&str]; 4] = [
            &["backup", "restore", name, "copy"],
            &["backup", "restore", name, name, "--replace"],
            &["backup", "verify", name],
            &["backup", "rm", name],
        ];
        for command in commands {
            let line = self.cluster.fails(&[command, &["--repo", &self.repo]].concat(), 2);
            assert!(choices.iter().all(|made| line.contains(&made.disk)), "{line}");
        }
    }
}

#[test]
#[ignore = "system test"]
fn a_name_gets_the_backup_of_the_right_volume_or_none() {
    let cluster = support::start("names", 1);
    let production = Site { repo: cluster.repo_url(), cluster };
    let test = Site { cluster: support::start("names-test", 1), repo: production.repo.clone() };
    production.ask(&["backup", "init"]);
    a_copy_in_another_cluster_is_another_volume(&production, &test);
    a_name_follows_a_rename_until_it_is_used_again(&production);
    an_adopter_has_the_backups_of_its_origin_under_any_name(&production);
    a_tenant_sees_only_its_own(&production, &test);
}

fn a_copy_in_another_cluster_is_another_volume(production: &Site, test: &Site) {
    let own = production.back_up_new("vm1");
    test.ask(&["backup", "restore", "vm1", "vm1"]);
    assert_eq!(test.found("vm1"), own.id, "so far it may be a site that came back");
    let copy = test.back_up("vm1");
    assert_eq!(test.found("vm1"), copy.id);
    assert_eq!(test.found(&own.disk), own.id);
    test.cluster.answer(&["volume", "adopt", "vm1"]);
    assert_eq!(test.found(&own.disk), copy.id, "its guest knows the copy by this id now");
    production.refuses("vm1", &[&own, &copy]);
    assert_eq!(production.found(&own.disk), own.id);
    production.back_up("vm1");
    test.refuses("vm1", &[&own, &copy]);
    assert_eq!(production.ask(&["backup", "ls", "vm1"]).as_array().map(Vec::len), Some(3));
}

fn a_name_follows_a_rename_until_it_is_used_again(site: &Site) {
    let made = site.back_up_new("old");
    site.cluster.answer(&["volume", "rename", "old", "new"]);
    assert_eq!([site.found("old"), site.found("new")], [&*made.id; 2]);
    site.create("old");
    site.refuses("old", &[&made]);
    assert_eq!(site.found("new"), made.id);
}

fn an_adopter_has_the_backups_of_its_origin_under_any_name(site: &Site) {
    let made = site.back_up_new("lost");
    site.cluster.answer(&["volume", "rm", "lost"]);
    site.ask(&["backup", "restore", "lost", "found"]);
    let adopt = ["volume", "adopt", "--all", "--from-cluster", &made.disk[..16]];
    assert!(site.cluster.fails(&adopt, 4).contains("in the trash"));
    site.cluster.answer(&["trash", "rm", "lost"]);
    assert_eq!(site.cluster.answer(&adopt)[0]["disk_id"], *made.disk);
    assert_eq!(site.found("found"), made.id);
}

fn a_tenant_sees_only_its_own(production: &Site, test: &Site) {
    let neighbour = production.back_up_new("rival/db");
    // An earlier customer had the same names.
    production.cluster.answer(&["tenant", "create", "acme"]);
    let former = production.back_up_new("acme/db");
    production.cluster.answer(&["volume", "rm", "acme/db", "--now"]);
    let removed = || production.cluster.run(&["tenant", "rm", "acme"]).status.success();
    ogee_test_support::wait::until("the end of its last snapshot", removed);
    let own = production.back_up_new("acme/db");
    let namesake = test.back_up_new("acme/db");
    production.cluster.answer(&["volume", "rename", "acme/db", "rival/bought"]);
    let moved = production.back_up("rival/bought");
    production.cluster.answer(&["tenant", "create", "acme"]);
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let cluster = production.cluster.connect().await.expect("connected");
        let backend = Backend::directory(&production.cluster.path("repo"));
        let repo = Repository::open(backend, None).await.expect("opened");
        let acme = Asker { mds: Some(cluster.mds()), tenant: Some("acme") };
        let listed = async |volume| {
            let page = repo.list(volume, Start::Newest, 1, &acme).await.expect("listed");
            assert_eq!(page.next, None, "{volume:?}");
            page.backups.first().map(|backup| backup.key.id.to_string())
        };
        for name in ["acme/db", &own.disk, &own.id, &own.id[..12]] {
            assert_eq!(repo.resolve(name, &acme).await.expect(name).id.to_string(), own.id);
        }
        for volume in [None, Some("acme/db"), Some(&own.disk)] {
            assert_eq!(listed(volume).await.as_ref(), Some(&own.id), "{volume:?}");
        }
        let unknown = repo.resolve("acme/none", &acme).await.expect_err("none");
        let volumes = ["vm1", "rival/db", "rival/bought", &neighbour.disk, &namesake.disk];
        let ids = [&neighbour.id[..12], &namesake.id, &moved.id, &former.id, &former.disk];
        for name in volumes.into_iter().chain(ids) {
            let error = repo.resolve(name, &acme).await.expect_err(name);
            assert_eq!((error.kind, error.why), (RepoErrorKind::NotFound, unknown.why), "{name}");
            assert_eq!(listed(Some(name)).await, None, "{name}");
        }
    });
}

#[test]
#[ignore = "system test"]
fn a_backup_that_is_restored_under_a_new_name_keeps_the_zero_detection() {
    let cluster = Cluster::start("restore-zeroes", 1, 1).expect("a cluster");
    let run = |line: &str| cluster.answer(&Vec::from_iter(line.split(' ')));
    let repo = cluster.repo_url();
    run(&format!("backup init --repo {repo}"));
    run("volume create db --size 4M --label tier=gold");
    run("volume set db --no-detect-zeroes");
    run(&format!("backup create db --repo {repo}"));
    run(&format!("backup restore db copy --repo {repo}"));
    assert_eq!(run("volume show copy")["labels"], serde_json::json!({"ogee-detect-zeroes": "off"}));
    cluster.shut_down().expect("a clean shutdown");
}
