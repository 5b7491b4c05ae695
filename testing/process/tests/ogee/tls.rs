//! A dev cluster made with `--tls`: the built binary, three MDS nodes and three chunkservers, every
//! connection encrypted.

use crate::packaging::{setup, system_with_user};
use crate::support::{Cli, http, one_line};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::ports::Port;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

/// Runs `ogee` without the cluster's folder, so that it has only the certificates in `env`.
fn run_with(cluster: &Cluster, args: &[&str], env: &[(&str, &str)]) -> Output {
    let mut command = cluster.command(args);
    for variable in ["OGEE_DIR", "OGEE_TLS_DIR"] {
        command.env_remove(variable);
    }
    command.envs(env.iter().copied()).output().expect("ogee runs")
}

#[test]
#[ignore = "system test"]
fn a_cluster_with_certificates_serves_its_clients_and_nobody_else() {
    let mut cluster = Cluster::unstarted("cli-tls", 3, 3).expect("a folder");
    let up = cluster.answer(&["dev", "up", "--tls", "--mds-nodes", "3"]);
    cluster.revive().expect("it runs");
    let mds = cluster.mds().join(",");
    cluster.answer(&["volume", "create", "b", "--size", "32M"]);
    // Raft among the MDS and among the chunkservers, gRPC and data all had to work for this; and
    // the data is verified.
    let row = cluster.answer(&[
        "volume",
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
    let named = [("OGEE_TLS_DIR", &*tls("admin"))];
    let done = run_with(&cluster, &list, &named);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    // Without certificates, and with those of another authority: no answer, one line, and no hang.
    let refused = |env: &[(&str, &str)], code| {
        let done = run_with(&cluster, &list, env);
        let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(done.status.code() == Some(code) && stderr.lines().count() == 1, "{stderr}");
        stderr
    };
    for (command, args) in [
        ("authority", vec!["other-ca"]),
        ("member", vec!["admin:me", "--authority", "other-ca", "--out", "other"]),
    ] {
        let done = run_with(&cluster, &[&["access", "tls", command], &args[..]].concat(), &[]);
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }
    let other = cluster.path("other");
    let strange = [("OGEE_TLS_DIR", other.to_str().expect("text"))];
    let why = std::thread::scope(|both| {
        let plain = both.spawn(|| refused(&[], 10));
        let why = refused(&strange, 10);
        assert!(plain.join().expect("refused").contains("you need a certificate"));
        why
    });
    assert!(why.contains("is not signed by an authority"), "it does not say why: {why}");
    hosts_join(&cluster);
    speak_plainly(up["daemons"].as_array().expect("daemons"));
    cluster.down().expect("a clean shutdown");
    cluster.answer(&["dev", "destroy", "--yes"]);
    assert!(!cluster.path("cluster").exists(), "the keys go with the cluster");
}

/// The start of a plain hello gets no frame back from any daemon.
fn speak_plainly(daemons: &[serde_json::Value]) {
    for daemon in daemons {
        if daemon["name"] == "snapclone-1" {
            let port = TcpStream::connect(daemon["addr"].as_str().expect("an address"));
            assert!(port.is_err(), "the port for peers is open, and there is no peer");
            continue;
        }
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

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Each storage host prints the token for the next, and a token works once.
fn hosts_join(cluster: &Cluster) {
    let mut token = cluster.answer(&words("access invite storage"))["token"].clone();
    for address in ["127.0.0.2", "127.0.0.3"] {
        let root = system_with_user();
        let args = [address, "--json", "--token", token.as_str().expect("a token")];
        let done = setup(root.path(), &args);
        assert!(done.status.success() && setup(root.path(), &args).status.success(), "{done:?}");
        let again = setup(system_with_user().path(), &args);
        assert!(String::from_utf8_lossy(&again.stderr).contains("used already"), "{again:?}");
        cluster.answer(&words(&format!(
            "access ls --tls-dir {}/etc/ogee/tls/admin",
            root.path().display()
        )));
        let mut report: Value = serde_json::from_slice(&done.stdout).expect("JSON");
        token = report["token"].take();
    }
}

#[test]
#[ignore = "system test"]
fn a_tenant_reaches_only_its_own_by_command_task_and_token() {
    const TOKEN: &str = "0123456789abcdef0123456789abcdef";
    let cluster = Cluster::start("tenants", 3, 1).expect("a cluster");
    let admin = |line: &str| cluster.answer(&words(line));
    std::fs::write(cluster.path("image"), vec![7; 1 << 20]).expect("written");
    admin(&format!("backup init --repo {}", cluster.repo_url()));
    for volume in ["golden", "rival/secret"] {
        admin(&format!("image import image {volume} --format raw"));
        admin(&format!("snapshot create {volume}@v1"));
    }
    admin("snapshot share golden@v1");
    admin("tenant create acme --volumes 3");
    admin(&format!("backup create rival/secret@v1 --repo {}", cluster.repo_url()));
    cluster.join("operator ann --tenant acme").expect("joined");
    // This role may not delete the test's temporary volume permanently.
    cluster.join("operator olga").expect("joined");
    admin(&format!("backup test rival/secret --repo {} --tls-dir olga", cluster.repo_url()));

    let port = Port::reserve().expect("a port");
    let service = cluster.join("service backups").expect("joined");
    let open = format!("[api]\nlisten = \"{}\"\n", port.addr);
    cluster.configure("open.toml", "main", &open);
    let refusal = cluster.fails(&words("daemon snapclone --config open.toml --tls-dir backups"), 1);
    assert!(refusal.contains("api.tokens"));
    let tokens = cluster.path("tokens");
    std::fs::write(&tokens, format!("portal operator {TOKEN} acme\n")).expect("written");
    std::fs::set_permissions(&tokens, PermissionsExt::from_mode(0o600)).expect("set");
    cluster.configure(
        "api.toml",
        "main",
        &format!("tls.dir = {service:?}\n{open}tokens = {tokens:?}\n"),
    );
    let _snapclone = cluster.snapclone_on("api.toml", port.addr);

    as_a_tenants_operator(&cluster);
    let bearer = format!("Bearer {TOKEN}");
    let rest = |method: &str, target: &str| {
        // Without a body, this one only reads.
        let pauses = (method, target) == ("PATCH", "/v1/cluster/rebalance");
        let body = if pauses { r#"{"paused":true}"# } else { "" };
        let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
        http(port.addr, method, target, &headers, body.as_bytes())
    };
    let of_the_cluster =
        ["/v1/cluster/hosts", "/v1/invitations", "/v1/notifications", "/v1/peers", "/v1/secondary"];
    let document = rest("GET", "/openapi.json").json();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        let path = path.replace("{export}", "{volume}");
        let target = path
            .replace("{volume}", "id:2")
            .replace("{snapshot}", "v1")
            .replace("{repository}", "main")
            .replace("/move-plan", "/move-plan?pool=default");
        for (method, operation) in methods.as_object().expect("methods") {
            // The browser tests try a tenant on the routes that only the console has.
            if target.contains('{') || operation["tags"][0] == "console" {
                continue;
            }
            let answer = rest(&method.to_ascii_uppercase(), &target);
            let is_foreign = path.contains("{volume}") || of_the_cluster.contains(&path.as_str());
            let expected: &[u16] = if is_foreign || method != "get" { &[400, 403] } else { &[200] };
            let is_own_text = path == "/v1/tasks";
            let leaks = !is_own_text && format!("{answer:?}{}", answer.json()).contains("rival");
            assert!(expected.contains(&answer.status) && !leaks, "{method} {target}: {answer:?}");
        }
    }
    assert_eq!(rest("GET", "/v1/repositories/main/backups/rival%2Fsecret").status, 404);
    assert_eq!(rest("GET", "/v1/repositories/main/backups/acme%2Fvm").status, 200);
    assert_eq!(rest("DELETE", "/v1/volumes/acme%2Fvm").status, 200);
    admin("access revoke portal --unlisted");
    for target in ["/v1/volumes", "/v1/repositories/main/backups"] {
        assert_eq!(rest("GET", target).status, 403);
    }

    admin("trash empty --yes");
    cluster.ok(&words("disk drain 1")).expect("drained");
    let log = std::fs::read_to_string(cluster.path("cluster/mds-1/log")).expect("a log");
    for wanted in [
        "who=operator:ann@acme from=127.0.0.1: call=rollback_volumes result=ok",
        "who=operator:ann@acme call=trash_volume result=denied rival/secret",
        "who=operator:portal@acme via=service:backups call=trash_volume result=ok acme/vm",
        "who=operator:portal@acme committed TrashVolume",
        "who=admin:dev call=purge_trash result=ok",
        "who=admin:dev call=set_out result=ok",
    ] {
        assert!(
            log.lines().any(|line| words(wanted).iter().all(|word| line.contains(word))),
            "{wanted}"
        );
    }
    cluster.shut_down().expect("a clean shutdown");
}

fn as_a_tenants_operator(cluster: &Cluster) {
    let ann = |line: &str| cluster.answer(&words(&format!("{line} --tls-dir ann")));
    let refused = |line: &str, code| {
        one_line(&cluster.run(&words(&format!("{line} --tls-dir ann"))), &words(line), code)
    };
    let watch = |task: Value| format!("task watch {}", task["task"]);
    ann("volume ls");
    ann("volume clone golden@v1 acme/vm");
    ann("image import image acme/own --format raw");
    ann("snapshot create acme/vm@s");
    ann("snapshot rollback acme/vm@s");
    ann(&watch(ann("backup create acme/vm --repo main --background")));
    for line in [
        "status",
        "volume ls -r",
        "snapshot ls",
        "trash ls",
        "task ls",
        "tenant ls",
        "volume show acme/vm",
    ] {
        assert!(!ann(line).to_string().contains("rival"), "{line}");
    }
    let stealing = ann("backup restore rival/secret acme/stolen --repo main --background");
    assert!(refused(&watch(stealing), 1).contains("the tenant has no backup"));
    ann(&watch(ann("backup restore acme/vm acme/back --repo main --background")));
    assert_eq!(
        ann("volume verify --sha256 acme/back")["sha256"],
        ann("volume verify --sha256 golden@v1")["sha256"]
    );
    assert!(refused("volume create acme/more --size 1M", 6).contains("quota is 3 volumes"));
    for line in [
        "volume rm rival/secret",
        "volume verify --sha256 rival/secret@v1",
        "volume verify --sha256 golden",
        "volume rm acme/vm --now",
        "backup rm rival/secret --repo main --background",
        "tenant set acme --volumes none",
        "access invite admin me",
    ] {
        refused(line, 10);
    }
}
