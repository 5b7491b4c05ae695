//! What the `ogee` binary prints, on which stream, and its exit codes. No cluster is needed.

use crate::support::{one_line, program};
use ogee_testkit::ports::Port;
use serde_json::Value;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// `ogee` in an empty environment and folder, so that no cluster of the developer is found.
fn ogee(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(args).current_dir(dir).stdin(Stdio::null());
    for variable in ["OGEE_MDS", "OGEE_DIR", "OGEE_LOG", "OGEE_DETACH"] {
        command.env_remove(variable);
    }
    command.env("OGEE_CLIENT_CONF", dir.join("client.conf"));
    command
}

fn run(args: &[&str]) -> Output {
    let dir = tempfile::tempdir().expect("a folder");
    ogee(dir.path(), args).output().expect("ogee runs")
}

/// Runs a command that must fail with `code`, and gives its one line.
fn refused(args: &[&str], code: i32) -> String {
    one_line(&run(args), args, code)
}

#[test]
fn wrong_usage_is_one_line_and_code_2() {
    let cases: &[(&[&str], &str)] = &[
        (&[], "ogee --help"),
        (&["frobnicate"], "frobnicate"),
        (&["volume", "create", "a"], "--size"),
        (&["volume", "create", "a", "--size", "12Q"], "12Q"),
        (&["volume", "show", "a b"], "' ' is not allowed"),
        (&["snapshot", "create", "a"], "volume@snapshot"),
        (&["status", "--mds", "nonsense"], "nonsense"),
        (&["status"], "ogee dev up"),
    ];
    for (args, word) in cases {
        let line = refused(args, 2);
        assert!(line.starts_with("ogee: ") && line.contains(word), "ogee {args:?}: {line}");
    }
}

#[test]
fn errors_are_json_when_asked_for() {
    for args in [&["volume", "create", "--json", "a"][..], &["status", "--json"]] {
        let line = refused(args, 2);
        let error: Value = serde_json::from_str(&line).expect("one JSON object");
        assert_eq!(error["error"]["kind"], "usage", "{line}");
        assert_eq!(error["error"]["exit_code"], 2);
        assert!(error["error"]["message"].as_str().is_some_and(|m| !m.is_empty()));
    }
}

#[test]
fn help_and_version_are_on_standard_output() {
    for args in [&["--help"][..], &["--version"], &["dev", "up", "--help"], &["help", "volume"]] {
        let done = run(args);
        assert!(
            done.status.success() && done.stderr.is_empty() && !done.stdout.is_empty(),
            "{args:?}: {done:?}"
        );
    }
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut child = ogee(dir.path(), &["--help"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("ogee runs");
    drop(child.stdout.take());
    let done = child.wait_with_output().expect("waited");
    assert!(done.status.success() && done.stderr.is_empty(), "{done:?}");
}

#[test]
fn a_missing_or_invalid_image_is_refused_without_a_cluster() {
    let dir = tempfile::tempdir().expect("a folder");
    let port = Port::reserve().expect("a port");
    let dead = port.addr.to_string();
    let import = |file: &str, extra: &[&str], code| {
        let mut args = vec!["image", "import", file, "golden", "--mds", &dead];
        args.extend(extra);
        one_line(&ogee(dir.path(), &args).output().expect("ogee runs"), &args, code)
    };
    let line = import("missing.raw", &[], 3);
    assert!(line.contains("missing.raw") && line.contains("No such file"), "{line}");
    std::fs::write(dir.path().join("bad"), b"QFI\xfb and then nonsense").expect("written");
    assert!(import("bad", &[], 2).contains("qcow2"), "by its first bytes");
    std::fs::write(dir.path().join("raw"), vec![1; 2 << 20]).expect("written");
    assert!(import("raw", &["--format", "qcow2"], 2).contains("not a qcow2 image"));
    assert!(import("raw", &["--size", "1M", "--format", "raw"], 2).contains("too small"));
    assert!(import("raw", &[], 2).contains("use --format raw"), "nobody knows what it is");
    std::fs::write(dir.path().join("page.qcow2"), "<html>404</html>").expect("written");
    assert!(import("page.qcow2", &[], 2).contains("web page"));
    let outsider = import("https://example.org/a.qcow2", &["--allow-references"], 2);
    assert!(outsider.contains("must not refer to local files"));
    let mut gpt = vec![0; 2 << 20];
    gpt[512..520].copy_from_slice(b"EFI PART");
    std::fs::write(dir.path().join("gpt"), gpt).expect("written");
    assert!(import("gpt", &["--sector-size", "4096"], 2).contains("omit --sector-size"));
    assert!(import(".", &[], 2).contains("not a regular file"));
}

#[test]
fn a_dead_cluster_is_code_5_and_says_what_to_do() {
    let line = refused(&["volume", "show", "golden", "--mds", "127.0.0.1:1"], 5);
    assert!(line.contains("volume golden") && line.contains("ogee dev status"), "{line}");
}

#[test]
fn dev_commands_need_a_dev_folder() {
    for command in ["status", "down"] {
        let line = refused(&["dev", command, "--dir", "nowhere"], 3);
        assert!(line.contains("nowhere") && line.contains("ogee dev up"), "{line}");
    }
    assert!(refused(&["volume", "ls", "--dir", "nowhere"], 3).contains("nowhere"));
    assert!(refused(&["dev", "destroy", "--dir", "nowhere"], 2).contains("--yes"));
}

#[test]
fn dev_up_tells_whose_port_is_taken_and_leaves_nothing_running() {
    let dir = tempfile::tempdir().expect("a folder");
    let foreign = TcpListener::bind("127.0.0.1:0").expect("bound");
    let taken = foreign.local_addr().expect("an address");
    let port = Port::reserve().expect("a port");
    let other = port.addr.to_string();
    let record = format!("mds = [\"{taken}\"]\nchunkservers = [\"{other}\"]\n");
    std::fs::write(dir.path().join("dev.toml"), record).expect("written");
    let args = ["dev", "up", "--dir", "."];
    let line = one_line(&ogee(dir.path(), &args).output().expect("ogee runs"), &args, 4);
    assert!(line.contains("mds-1") && line.contains(&taken.to_string()), "{line}");
    assert!(!dir.path().join("cs-1/pid").exists());
}

#[test]
fn a_daemon_without_a_good_configuration_says_so() {
    for daemon in ["mds", "chunkserver"] {
        let line = refused(&["daemon", daemon, "--config", "missing.toml"], 2);
        assert!(line.contains("missing.toml"), "{line}");
    }
}

#[test]
fn a_test_restore_that_cannot_begin_replaces_the_last_report() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("test_restore.json");
    std::fs::write(&file, r#"{"result":"passed"}"#).expect("written");
    let repo = format!("file://{}/none", dir.path().display());
    let args = ["backup", "test", "vm", "--repo", &repo, "--report", "test_restore.json"];
    let said = one_line(&ogee(dir.path(), &args).output().expect("ogee runs"), &args, 3);
    let report: Value = serde_json::from_slice(&std::fs::read(&file).expect("read")).expect("JSON");
    assert!(report["result"] == "failed" && report["error"].is_string(), "{said}: {report}");
}

#[test]
fn a_killed_test_restore_does_not_leave_the_last_report() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("test_restore.json");
    std::fs::write(&file, r#"{"result":"passed"}"#).expect("written");
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    server.set_nonblocking(true).expect("set");
    let endpoint = format!("--endpoint=http://{}", server.local_addr().expect("an address"));
    let args =
        ["backup", "test", "vm", "--repo=s3://bucket", &endpoint, "--report=test_restore.json"];
    let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
    let mut test_restore = ogee(dir.path(), &args).envs(keys).spawn().expect("ogee runs");
    let request = ogee_test_support::wait::for_value("a request", || Ok(server.accept().ok()));
    test_restore.kill().expect("killed");
    test_restore.wait().expect("ended");
    request.expect("the test restore had begun");
    let report: Value = serde_json::from_slice(&std::fs::read(&file).expect("read")).expect("JSON");
    assert_eq!(report["result"], "unfinished");
}
