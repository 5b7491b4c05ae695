//! `ogee repo`: repositories that the cluster knows by name, from their set-up to a lost site.

use crate::lazy::Repository;
use crate::support::{Cli, noise, one_line, sha256};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;

const S3_SECRET: &str = "s3-secret-of-the-test";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn ogee(cluster: &Cluster, line: &str) -> Value {
    cluster.answer(&words(line))
}

fn with_s3_keys(cluster: &Cluster, line: &str) -> Output {
    let mut command = cluster.command(&words(line));
    command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", S3_SECRET);
    command.output().expect("ogee runs")
}

fn write_private(path: &Path, text: &str) {
    fs::write(path, text).expect("written");
    fs::set_permissions(path, Permissions::from_mode(0o600)).expect("chmod");
}

/// Starts a snapclone with a certificate of its own.
fn snapclone(cluster: &Cluster, name: &str, settings: &str) -> Process {
    let tls = cluster.join(&format!("service {name}")).expect("joined");
    let config = format!("mds = {:?}\ntls.dir = {tls:?}\n{settings}", cluster.mds());
    fs::write(cluster.path(&format!("{name}.toml")), config).expect("written");
    cluster.snapclone_with(&format!("{name}.toml"), "")
}

/// Waits until the snapclones have these states for `main`, in alphabetical order.
fn wait_for_hosts(cluster: &Cluster, expected: &[&str]) {
    let found = wait::with_progress("the checks of the snapclones", || {
        let shown = ogee(cluster, "repo show main");
        let hosts = shown["hosts"].as_array().expect("a list").iter();
        let mut states = Vec::from_iter(hosts.filter_map(|host| host["state"].as_str()));
        states.sort_unstable();
        Ok(((states == expected).then_some(()), 0))
    });
    found.unwrap_or_else(|error| panic!("{error:#}: {}", ogee(cluster, "repo show main")));
}

fn wait_for_status(cluster: &Cluster, text: &str, is_shown: bool) {
    let found = wait::with_progress(text, || {
        Ok(((cluster.ok(&["status"])?.contains(text) == is_shown).then_some(()), 0))
    });
    found.expect("status follows");
}

fn import(cluster: &Cluster, volume: &str) -> String {
    let image = noise(1 << 20, 1);
    fs::write(cluster.path("image.raw"), &image).expect("written");
    ogee(cluster, &format!("image import image.raw {volume} --format raw"));
    sha256(&image)
}

fn has(bytes: &[u8], secret: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(secret)
}

/// Checks all that an operator may pass on: listings, logs and copies of the metadata.
fn assert_hidden(cluster: &Cluster, snapclones: &[Process], secrets: [&str; 2]) {
    let mut texts = vec![];
    for line in ["repo ls", "repo show main", "events", "status", "task ls", "policy ls"] {
        texts.push(ogee(cluster, line).to_string().into_bytes());
    }
    ogee(cluster, "admin mds backup metadata.copy");
    texts.push(fs::read(cluster.path("metadata.copy")).expect("a copy"));
    assert!(has(&texts[6], "s3://new-bucket/ogee"), "the search can find a setting in the copy");
    texts.push(fs::read(cluster.path("cluster/mds-1/log")).expect("a log"));
    assert!(has(&texts[7], "add_repository"), "the call is audited");
    texts.extend(snapclones.iter().map(|it| it.output().expect("a log").into_bytes()));
    for (number, text) in texts.iter().enumerate() {
        assert!(!secrets.iter().any(|secret| has(text, secret)), "text {number} has a secret");
    }
}

#[test]
#[ignore = "system test"]
fn two_commands_set_up_backups_and_the_saved_file_restores_a_lost_site() {
    let server = Repository::in_bucket();
    let saved = server.path("main.toml").display().to_string();
    let old = Cluster::start("cli-repo-old", 3, 1).expect("a cluster");
    let snapclones = ["a", "b", "c"].map(|name| snapclone(&old, name, ""));
    let content = import(&old, "vm");

    let add = format!("repo add main s3://new-bucket/ogee --endpoint {}", server.endpoint());
    assert!(one_line(&with_s3_keys(&old, &add), &[&add], 2).contains("--save main.toml"));
    let added = with_s3_keys(&old, &format!("{add} --save {saved}"));
    assert!(added.status.success() && has(&added.stdout, "(created)"), "{added:?}");
    let policy = "policy create nightly --all --at 02:00 --keep daily=7 --repo";
    assert!(old.fails(&words(&format!("{policy} mian")), 3).contains("the cluster has: main"));
    old.fails(&words("backup create vm --repo mian --background"), 3);
    ogee(&old, &format!("{policy} main"));
    wait_for_hosts(&old, &["ok"; 3]);
    ogee(&old, "policy run nightly");
    assert_eq!(ogee(&old, "backup ls"), ogee(&old, "backup ls --repo main"));
    ogee(&old, "backup site --repo main");

    let file = fs::read_to_string(&saved).expect("saved");
    assert_eq!(fs::metadata(&saved).expect("saved").permissions().mode() & 0o077, 0);
    let key = file.lines().find_map(|line| line.strip_prefix("key = ")).expect("it is encrypted");
    assert_hidden(&old, &snapclones, [key.trim_matches('"'), S3_SECRET]);
    assert!(old.fails(&words("repo rm main --yes"), 4).contains("ogee policy pause nightly"));
    drop(snapclones);
    old.shut_down().expect("a clean shutdown");

    let new = Cluster::start("cli-repo-new", 3, 1).expect("a cluster");
    ogee(&new, &format!("backup restore --all --repo main --repo-config {saved}"));
    assert_eq!(new.sha256("vm"), content);
    // Without any repository or snapclone, the MDS could not tell that a name is unknown.
    ogee(&new, &format!("repo add other {} --no-encryption", new.repo_url()));
    assert!(new.fails(&words("policy resume --all"), 3).contains("the cluster has: other"));
    ogee(&new, &format!("repo add main --from {saved}"));
    ogee(&new, "policy resume --all");

    // A hypervisor has no file of its own, and gets the keys only while it needs them.
    ogee(&new, "backup restore vm lazy --lazy --no-hydrate --repo main");
    new.join("host hv1").expect("joined");
    new.fails(&words("backup ls --repo main --tls-dir hv1"), 10);
    ogee(&new, "volume assign lazy hv1");
    assert!(
        new.ok(&words("volume verify --sha256 lazy --tls-dir hv1"))
            .expect("read")
            .contains(&content)
    );
    assert!(new.fails(&words("repo rm main --yes"), 4).contains("lazily restored"));
    let _snapclone = snapclone(&new, "a", "");
    let task = ogee(&new, "volume hydrate lazy")["task"].to_string();
    assert_eq!(new.ended(&task)["state"], "done");
    new.fails(&words("backup ls --repo main --tls-dir hv1"), 10);
    ogee(&new, "policy pause nightly");
    ogee(&new, "repo rm main --yes");
    new.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_host_with_the_wrong_key_is_reported_and_gets_no_task() {
    let cluster = Cluster::start("cli-repo-key", 3, 1).expect("a cluster");
    cluster.logs().expect("wrong key for this repository");
    let url = cluster.repo_url();
    let [right, wrong] = ["1", "2"].map(|digit| digit.repeat(64));
    write_private(&cluster.path("right.key"), &right);
    write_private(&cluster.path("own.key"), &wrong);
    import(&cluster, "vm");
    let add = format!("repo add main {url} --host-local --key-file right.key --save saved.toml");
    ogee(&cluster, &add);
    assert!(has(&fs::read(cluster.path("saved.toml")).expect("saved"), &right));
    let own_key = cluster.path("own.key");
    let own = format!("[[repository]]\nname = 'main'\nurl = {url:?}\nkey_file = {own_key:?}");
    let snapclones = [snapclone(&cluster, "good", ""), snapclone(&cluster, "bad", &own)];

    wait_for_hosts(&cluster, &["failing", "ok"]);
    for _ in 0..4 {
        let task = cluster.queue(&["backup", "create", "vm"]);
        assert_eq!(cluster.ended(&task)["state"], "done");
    }
    let changed = cluster.run(&words("repo set main --for-tenant-volumes"));
    assert!(!changed.status.success() && has(&changed.stderr, "wrong key"), "{changed:?}");
    cluster.fails(&words("repo set main --key-file own.key --save saved.toml"), 2);
    wait_for_status(&cluster, "wrong key", true);
    // Notifications recognise a problem by its subject, so that must survive a restart.
    let problems = ogee(&cluster, "status")["problems"].to_string();
    assert!(problems.contains("job repository-main of snapclone on "), "{problems}");
    write_private(&own_key, &right);
    wait_for_status(&cluster, "wrong key", false);
    wait_for_hosts(&cluster, &["ok", "ok"]);
    write_private(&cluster.path("right.key"), &wrong);
    assert!(!cluster.run(&words("repo show main --save useless.toml")).status.success());
    assert!(!cluster.path("useless.toml").exists());
    drop(snapclones);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn after_a_recovery_of_the_metadata_status_asks_for_the_saved_file() {
    let mut cluster = Cluster::start("cli-repo-recover", 3, 1).expect("a cluster");
    import(&cluster, "vm");
    ogee(&cluster, &format!("repo add main {} --save main.toml", cluster.repo_url()));
    ogee(&cluster, "admin mds backup metadata.copy");
    cluster.kill("mds-1").expect("killed");
    fs::remove_dir_all(cluster.path("cluster/mds-1/data")).expect("removed");
    let config = cluster.path("cluster/mds-1/mds.toml");
    let text = fs::read_to_string(&config).expect("read");
    fs::write(&config, text.replace("bootstrap = false", "bootstrap = true")).expect("written");
    assert!(cluster.revive().is_err(), "an empty MDS must not look well");
    let said = cluster.ok(&words("admin mds recover --from metadata.copy")).expect("recovered");
    assert!(said.contains("ogee repo set main --from FILE"), "{said}");
    cluster.revive().expect("restarted");

    let snapclone = snapclone(&cluster, "a", "");
    assert_eq!(ogee(&cluster, "repo show main")["state"], "keys-lost");
    wait_for_status(&cluster, "ogee repo set main --from FILE", true);
    ogee(&cluster, "repo set main --from main.toml");
    wait_for_status(&cluster, "ogee repo set main --from FILE", false);
    let task = cluster.queue(&["backup", "create", "vm"]);
    assert_eq!(cluster.ended(&task)["state"], "done");
    drop(snapclone);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_cluster_without_repositories_says_that_it_does_not_know_a_name() {
    let cluster = crate::support::start("no-repository", 1);
    ogee(&cluster, "volume create vm --size 1M");
    let warnings = |policy: &str| {
        let create = format!("policy create {policy} --all --at 02:00 --keep last=1 --repo main");
        [&create, "backup create vm --repo main --background"].map(|line| {
            let done = cluster.run(&words(line));
            assert!(done.status.success(), "{line}: {done:?}");
            String::from_utf8_lossy(&done.stderr).contains("has no repository \"main\"")
        })
    };
    assert_eq!(warnings("before"), [true; 2]);
    let add = format!("repo add main {} --no-encryption", cluster.repo_url());
    assert!(cluster.run(&words(&add)).status.success());
    assert_eq!(warnings("after"), [false; 2]);
    cluster.shut_down().expect("a clean shutdown");
}
