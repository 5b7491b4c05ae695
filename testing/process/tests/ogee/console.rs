//! What the console decides by itself, without the MDS. `testing/operations` tests its pages.

use crate::support::{Cli, http};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::http::Response;
use ogee_testkit::ports::Port;
use ogee_testkit::process::Process;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;

/// A running console with tokens for the admins `ann` and `bob`.
struct Console {
    port: Port,
    _process: Process,
}

fn token_of(name: &str) -> String {
    format!("{name}-0123456789abcdef0123456789abcdef")
}

impl Console {
    fn start(cluster: &Cluster) -> Self {
        let tokens = cluster.path("tokens");
        let lines = ["ann", "bob"].map(|name| format!("{name} admin {}\n", token_of(name)));
        std::fs::write(&tokens, lines.concat()).expect("written");
        std::fs::set_permissions(&tokens, PermissionsExt::from_mode(0o600)).expect("set");
        let port = Port::reserve().expect("a port");
        let listen = port.addr.to_string();
        let args = ["daemon", "console", "--listen", &listen, "--tokens", "tokens"];
        let process = cluster.spawn(&args).expect("started");
        process.wait_output("open http").expect("it listens");
        Self { port, _process: process }
    }

    fn send(&self, name: &str, method: &str, target: &str, body: &str) -> Response {
        let bearer = format!("Bearer {}", token_of(name));
        let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
        http(self.port.addr, method, target, &headers, body.as_bytes())
    }
}

#[test]
#[ignore = "system test"]
fn a_revoked_name_reaches_no_route_even_while_the_mds_is_down() {
    let mut cluster = Cluster::start("console-revoked", 1, 1).expect("a cluster");
    let console = Console::start(&cluster);
    let history = |name| console.send(name, "GET", "/v1/history?range=hour", "").status;
    assert_eq!(history("ann"), 200);
    cluster.answer(&["access", "revoke", "ann", "--unlisted"]);
    wait::until("the revocation to reach the console", || history("ann") == 403);

    cluster.kill("mds-1").expect("killed");
    assert_eq!(history("bob"), 200);
    let document = console.send("bob", "GET", "/openapi.json", "").json();
    let paths = document["paths"].as_object().expect("paths");
    for (path, methods) in paths.iter().filter(|(path, _)| path.starts_with("/v1/")) {
        let target = path.replace(['{', '}'], "");
        for method in methods.as_object().expect("methods").keys() {
            let answer = console.send("ann", &method.to_ascii_uppercase(), &target, "");
            let is_refused = answer.status == 403 && answer.body.contains("ann is revoked");
            assert_eq!(is_refused, path != "/v1/session", "{method} {path}: {answer:?}");
        }
    }
    drop(console);
    cluster.revive().expect("restarted");
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn a_folder_that_the_console_cannot_write_is_refused_at_once_with_the_command_to_use() {
    let cluster = Cluster::start("console-folder", 1, 1).expect("a cluster");
    let console = Console::start(&cluster);
    let check = |url: &str| {
        let body = json!({"name": "nas", "url": url, "key": "7".repeat(64), "dry_run": true});
        console.send("ann", "POST", "/v1/repositories", &body.to_string())
    };
    assert_eq!(check(&cluster.repo_url()).status, 200);
    // Not even root may write there.
    let refusal = check("file:///proc/sys/backups");
    let advice = "ogee repo add nas 'file:///proc/sys/backups' --save nas.toml";
    assert!(refusal.status == 400 && refusal.body.contains(advice), "{refusal:?}");
    cluster.answer(&["repo", "add", "nas", &cluster.repo_url(), "--save", "nas.toml"]);
    drop(console);
    cluster.shut_down().expect("a clean shutdown");
}
