//! Curve's API of a real `ogee daemon snapclone`: what a Cinder driver of Curve does with snapshots
//! and clones, step by step, and every error code that has a case here.
//!
//! One test, because a cluster takes seconds to start; its steps are functions. The requests are
//! those of Curve's interface; no client of Curve takes part.

use crate::support::{Cli, http};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::ports::Port;
use ogee_testkit::process::{run, tied};
use serde_json::Value;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;

#[derive(Clone, Copy)]
struct Curve(SocketAddr);

impl Curve {
    fn ask(self, action: &str, rest: &str) -> (u16, Value) {
        let answer = http(
            self.0,
            "GET",
            &format!("/SnapshotCloneService?Action={action}&Version=0.0.6&{rest}"),
            &[],
            b"",
        );
        let body = answer.json();
        assert!(
            body["RequestId"].is_string()
                && body["Message"].is_string()
                && body["Code"].is_string(),
            "{action} {rest}: {body}"
        );
        (answer.status, body)
    }

    fn done(self, action: &str, rest: &str) -> Value {
        let (status, body) = self.ask(action, rest);
        assert_eq!((status, body["Code"].as_str()), (200, Some("0")), "{action} {rest}: {body}");
        body
    }

    fn uuid(self, action: &str, rest: &str) -> String {
        self.done(action, rest)["UUID"].as_str().expect("a UUID").to_owned()
    }

    fn refused(self, action: &str, rest: &str, code: &str) {
        let (status, body) = self.ask(action, rest);
        let wanted = if code == "-5" { 400 } else { 500 };
        assert_eq!(
            (status, body["Code"].as_str()),
            (wanted, Some(code)),
            "{action} {rest}: {body}"
        );
    }

    /// Asks for a task until it has this status.
    fn until(self, user: &str, uuid: &str, status: u64) -> Value {
        wait::for_value(&format!("status {status} of task {uuid}"), || {
            let list = self.done("GetCloneTasks", &format!("User={user}&UUID={uuid}"));
            assert_eq!(list["TotalCount"], 1, "{list}");
            let task = list["TaskInfos"][0].clone();
            Ok((task["TaskStatus"] == status).then_some(task))
        })
        .expect("the task makes progress")
    }
}

#[test]
#[ignore = "system test"]
fn the_curve_api_answers_as_its_clients_expect() {
    // It also covers the local TCP ports without tokens, which a cluster with TLS refuses.
    let cluster = Cluster::start_plain("cli-curve_api", 3, 1).expect("a cluster");
    cluster.answer(&["backup", "init", "--repo", &cluster.repo_url()]);
    std::fs::write(cluster.path("disk.raw"), vec![7u8; 4 << 20]).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "base", "--format", "raw"]);
    for tenant in ["cinder", "bob"] {
        cluster.answer(&["tenant", "create", tenant]);
    }
    for volume in ["cinder/vm", "cinder/other"] {
        cluster.answer(&["volume", "clone", "base", volume]);
        cluster.answer(&["volume", "flatten", volume, "--wait"]);
    }
    cluster.answer(&["volume", "create", "bob/disk", "--size", "4MiB"]);
    let ports = [(); 2].map(|()| Port::reserve().expect("a port"));
    let [addr, api] = ports.each_ref().map(|port| port.addr);
    let socket = cluster.path("curve.sock");
    cluster.configure("tcp.toml", "main", &format!("[curve]\nlisten = \"{addr}\"\n"));
    cluster.configure(
        "socket.toml",
        "main",
        &format!("[curve]\nlisten = \"unix:{}\"\n[api]\nlisten = \"{}\"\n", socket.display(), api),
    );
    let _snapclone = cluster.snapclone_on("tcp.toml", addr);
    let curve = Curve(addr);
    as_cinder_does(&cluster, curve);
    malformed(curve);
    snapshots_refused(curve);
    clones_refused(curve);
    not_lazy(&cluster, curve);
    recovered(&cluster, curve);
    over_a_socket(&cluster, &socket, api);
    cluster.shut_down().expect("a clean shutdown");
}

/// Create a snapshot, wait for it, clone it lazily, wait, flatten, wait, clean, delete.
fn as_cinder_does(cluster: &Cluster, curve: Curve) {
    let snapshot = curve.uuid("CreateSnapshot", "User=cinder&File=/cinder/vm&Name=snapshot-1");
    let list =
        curve.done("GetFileSnapshotList", &format!("User=cinder&File=/cinder/vm&UUID={snapshot}"));
    assert_eq!(list["TotalCount"], 1);
    let shown = &list["Snapshots"][0];
    assert_eq!(
        (&shown["UUID"], &shown["Status"], &shown["Progress"]),
        (&Value::from(snapshot.clone()), &0.into(), &100.into()),
        "{shown}"
    );
    assert_eq!(
        (&shown["User"], &shown["File"], &shown["Name"], &shown["FileLength"]),
        (&"cinder".into(), &"/cinder/vm".into(), &"snapshot-1".into(), &(4 << 20).into())
    );
    assert!(
        shown["SeqNum"].is_u64()
            && shown["Time"].as_u64().is_some_and(|t| t > 1_000_000_000_000_000),
        "{shown}"
    );
    let info = curve.done("GetFileSnapshotInfo", &format!("User=cinder&UUID={snapshot}"));
    assert_eq!(info["Snapshots"][0], *shown);
    let clone = format!("User=cinder&Source={snapshot}&Destination=/cinder/new&Lazy=true");
    let task = curve.uuid("Clone", &clone);
    assert_eq!(curve.uuid("Clone", &clone), task, "the same request once more");
    let shown = curve.until("cinder", &task, 7);
    assert_eq!(
        (&shown["File"], &shown["Src"], &shown["TaskType"], &shown["FileType"]),
        (&"/cinder/new".into(), &snapshot.clone().into(), &0.into(), &1.into())
    );
    assert_eq!(
        (&shown["IsLazy"], &shown["UUID"], &shown["User"]),
        (&true.into(), &task.clone().into(), &"cinder".into())
    );
    assert_eq!(
        cluster.answer(&["volume", "verify", "--sha256", "cinder/new"])["sha256"],
        cluster.answer(&["volume", "verify", "--sha256", "cinder/vm"])["sha256"],
        "it may be used"
    );
    let refs = curve.done("GetCloneRefStatus", &format!("User=cinder&Source={snapshot}"));
    assert_eq!(
        (&refs["RefStatus"], &refs["CloneFileInfo"][0]["File"]),
        (&2.into(), &"/cinder/new".into()),
        "{refs}"
    );
    curve.refused("CleanCloneTask", &format!("User=cinder&UUID={task}"), "-17");
    curve.done("Flatten", &format!("User=cinder&UUID={task}"));
    let shown = curve.until("cinder", &task, 0);
    assert_eq!((&shown["Progress"], &shown["NextStep"]), (&100.into(), &8.into()));
    curve.done("Flatten", &format!("User=cinder&UUID={task}"));
    curve.done("CleanCloneTask", &format!("User=cinder&UUID={task}"));
    assert_eq!(
        curve.done("GetCloneRefStatus", &format!("User=cinder&Source={snapshot}"))["RefStatus"],
        0
    );
    curve.done("DeleteSnapshot", &format!("User=cinder&UUID={snapshot}&File=/cinder/vm"));
    curve.done("DeleteSnapshot", &format!("User=cinder&UUID={snapshot}&File=/cinder/vm"));
    curve.refused("GetFileSnapshotInfo", &format!("User=cinder&UUID={snapshot}"), "-8");
    assert_eq!(curve.done("GetFileSnapshotList", "User=cinder&File=/cinder/vm")["TotalCount"], 0);
    // The clone is deleted: its task is no more.
    cluster.answer(&["volume", "rm", "cinder/new"]);
    curve.refused("GetCloneTasks", &format!("User=cinder&UUID={task}"), "-8");
    curve.done("CleanCloneTask", &format!("User=cinder&UUID={task}"));
}

fn malformed(curve: Curve) {
    for (action, rest) in [
        ("Paint", "User=cinder"),
        ("CreateSnapshot", "User=cinder&File=/cinder/vm"),
        ("CreateSnapshot", "User=&File=/cinder/vm&Name=x"),
        ("CreateSnapshot", "User=cinder&File=/cinder/vm&Name=a%20b"),
        ("DeleteSnapshot", "User=cinder"),
        ("CancelSnapshot", "User=cinder&UUID=x"),
        ("GetFileSnapshotInfo", "File=/cinder/vm"),
        ("GetFileSnapshotList", "Limit=many"),
        ("Clone", "User=cinder&Source=/cinder/vm&Destination=/x"),
        ("Clone", "User=cinder&Source=/cinder/vm&Destination=/x&Lazy=perhaps"),
        ("Clone", "User=cinder&Source=/cinder/vm&Destination=/x&Lazy=1&Poolset="),
        ("Clone", "User=cinder&Source=/cinder/vm&Destination=/a%20b&Lazy=1"),
        ("Recover", "User=cinder&Source=x&Destination=/cinder/vm"),
        ("Flatten", "User=cinder"),
        ("GetCloneTasks", "UUID=x"),
        ("CleanCloneTask", "User=cinder"),
        ("GetCloneRefStatus", "User=cinder"),
    ] {
        curve.refused(action, rest, "-5");
    }
    let answer = http(curve.0, "GET", "/SnapshotCloneService?Action=GetFileSnapshotList", &[], b"");
    assert_eq!((answer.status, answer.json()["Code"].as_str()), (400, Some("-5")), "no version");
    assert_eq!(http(curve.0, "GET", "/", &[], b"").status, 404);
    assert_eq!(
        http(
            curve.0,
            "POST",
            "/SnapshotCloneService?Action=GetFileSnapshotList&Version=1",
            &[],
            b""
        )
        .status,
        405
    );
}

fn snapshots_refused(curve: Curve) {
    let snapshot = curve.uuid("CreateSnapshot", "User=cinder&File=cinder/vm&Name=s");
    curve.refused("CreateSnapshot", "User=cinder&File=/cinder/vm&Name=s", "-6");
    curve.refused("CreateSnapshot", "User=bob&File=/cinder/vm&Name=t", "-7");
    curve.refused("CreateSnapshot", "User=cinder&File=/nobody&Name=t", "-8");
    curve.refused("DeleteSnapshot", &format!("User=bob&UUID={snapshot}"), "-7");
    curve.refused(
        "DeleteSnapshot",
        &format!("User=cinder&UUID={snapshot}&File=/cinder/other"),
        "-11",
    );
    curve.refused("CancelSnapshot", &format!("User=cinder&UUID={snapshot}&File=/cinder/vm"), "-14");
    curve.refused("CancelSnapshot", &format!("User=bob&UUID={snapshot}&File=/cinder/vm"), "-7");
    curve.refused("GetFileSnapshotInfo", &format!("User=bob&UUID={snapshot}"), "-7");
    curve.refused(
        "GetFileSnapshotInfo",
        &format!("User=cinder&UUID={snapshot}&File=/bob/disk"),
        "-11",
    );
    curve.refused(
        "GetFileSnapshotInfo",
        "User=cinder&UUID=6a6e4b1c-0c44-4f6f-a6a9-1f6f0a1f5f11",
        "-8",
    );
    let bobs = curve.uuid("CreateSnapshot", "User=bob&File=/bob/disk&Name=s");
    curve.uuid("CreateSnapshot", "User=cinder&File=/cinder/other&Name=s");
    assert_eq!(curve.done("GetFileSnapshotInfo", "User=cinder")["TotalCount"], 2);
    assert_eq!(curve.done("GetFileSnapshotList", "")["TotalCount"], 3);
    assert_eq!(curve.done("GetFileSnapshotList", "User=bob")["Snapshots"][0]["UUID"], bobs);
    assert_eq!(curve.done("GetFileSnapshotList", "Status=1")["TotalCount"], 0);
    let page = curve.done("GetFileSnapshotList", "Limit=1&Offset=2");
    assert_eq!(
        (page["TotalCount"].as_u64(), page["Snapshots"].as_array().map(Vec::len)),
        (Some(3), Some(1))
    );
    curve.done("DeleteSnapshot", &format!("User=bob&UUID={bobs}"));
}

fn clones_refused(curve: Curve) {
    let list = curve.done("GetFileSnapshotList", "File=/cinder/vm");
    let snapshot = list["Snapshots"][0]["UUID"].as_str().expect("a UUID").to_owned();
    curve.refused(
        "Clone",
        &format!("User=bob&Source={snapshot}&Destination=/stolen&Lazy=true"),
        "-7",
    );
    for foreign in [
        "bob&Source=/cinder/vm&Destination=/bob/x",
        "bob&Source=/base&Destination=/cinder/x",
        "bob&Source=/base&Destination=/x",
    ] {
        curve.refused("Clone", &format!("User={foreign}&Lazy=true"), "-7");
    }
    curve.refused("Clone", "User=cinder&Source=/nobody&Destination=/x&Lazy=true", "-8");
    curve.refused(
        "Clone",
        "User=cinder&Source=6a6e4b1c-0c44-4f6f-a6a9-1f6f0a1f5f11&Destination=/x&Lazy=true",
        "-8",
    );
    curve.refused(
        "Clone",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/other&Lazy=true"),
        "-19",
    );
    curve.refused(
        "Clone",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/x&Lazy=true&Poolset=nowhere"),
        "-8",
    );
    curve.refused(
        "Recover",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/other&Lazy=false"),
        "-15",
    );
    curve.refused(
        "Recover",
        "User=cinder&Source=/cinder/vm&Destination=/cinder/vm&Lazy=false",
        "-15",
    );
    curve.refused(
        "Recover",
        &format!("User=cinder&Source={snapshot}&Destination=/nobody&Lazy=false"),
        "-8",
    );
    curve.refused(
        "Recover",
        &format!("User=bob&Source={snapshot}&Destination=/cinder/vm&Lazy=false"),
        "-7",
    );
    curve.refused("Flatten", "User=cinder&UUID=6a6e4b1c-0c44-4f6f-a6a9-1f6f0a1f5f11", "-8");
    curve.refused("GetCloneTasks", "User=cinder&File=/nobody", "-8");
    let task = curve.uuid(
        "Clone",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/lazy&Lazy=1&Poolset=default"),
    );
    curve.refused("GetCloneTasks", &format!("User=bob&UUID={task}"), "-7");
    curve.refused("CleanCloneTask", &format!("User=bob&UUID={task}"), "-7");
    let of = |filter: &str| {
        curve.done("GetCloneTaskList", filter)["TotalCount"].as_u64().expect("a number")
    };
    assert_eq!(of("Destination=/cinder/lazy"), 1);
    assert_eq!(of(&format!("Source={snapshot}")), 1);
    assert_eq!((of("Status=7"), of("Status=7&User=bob"), of("Type=1")), (1, 0, 0));
    assert_eq!(of("User=cinder"), 1, "flattened ones are found by their UUID alone");
    curve.done("Flatten", &format!("User=bob&UUID={task}"));
    curve.until("cinder", &task, 0);
}

/// Without laziness the data is copied, and the client sees it end.
fn not_lazy(cluster: &Cluster, curve: Curve) {
    let task =
        curve.uuid("Clone", "User=cinder&Source=/cinder/vm&Destination=/cinder/whole&Lazy=false");
    let shown = curve.until("cinder", &task, 0);
    assert_eq!(
        (&shown["File"], &shown["Src"], &shown["Progress"]),
        (&"/cinder/whole".into(), &"".into(), &100.into()),
        "{shown}"
    );
    assert_eq!(cluster.answer(&["volume", "show", "cinder/whole"])["depth"], 0);
    curve.refused("GetCloneTasks", "User=cinder&File=/cinder/whole", "-8");
}

fn recovered(cluster: &Cluster, curve: Curve) {
    let list = curve.done("GetFileSnapshotList", "File=/cinder/vm");
    let snapshot = list["Snapshots"][0]["UUID"].as_str().expect("a UUID").to_owned();
    let before = cluster.answer(&["volume", "verify", "--sha256", "cinder/vm"])["sha256"].clone();
    let task = curve.uuid(
        "Recover",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/vm&Lazy=false"),
    );
    let shown = curve.until("cinder", &task, 0);
    assert_eq!(
        (&shown["TaskType"], &shown["Src"], &shown["File"]),
        (&1.into(), &snapshot.clone().into(), &"/cinder/vm".into()),
        "{shown}"
    );
    assert_eq!(cluster.answer(&["volume", "verify", "--sha256", "cinder/vm"])["sha256"], before);
    curve.done("CleanCloneTask", &format!("User=cinder&UUID={task}"));
    let task = curve.uuid(
        "Recover",
        &format!("User=cinder&Source={snapshot}&Destination=/cinder/vm&Lazy=true"),
    );
    curve.until("cinder", &task, 7);
    curve.done("Flatten", &format!("User=cinder&UUID={task}"));
    curve.until("cinder", &task, 0);
}

/// The same over a UNIX socket, by another instance, with the same UUIDs.
fn over_a_socket(cluster: &Cluster, socket: &std::path::Path, api: SocketAddr) {
    let _snapclone = cluster.snapclone_on("socket.toml", api);
    wait::until("the socket", || UnixStream::connect(socket).is_ok());
    let query = "Action=GetFileSnapshotList&Version=0.0.6&File=/cinder/vm";
    let mut curl = tied("curl");
    curl.args(["--silent", "--fail", "--noproxy", "*", "--unix-socket"]).arg(socket);
    curl.arg(format!("http://ogee/SnapshotCloneService?{query}"));
    let answer: Value =
        serde_json::from_str(&run(curl, "curl").expect("a response")).expect("JSON");
    assert_eq!(answer["TotalCount"], 1, "{answer}");
    assert_eq!(
        http(api, "GET", "/v1/repositories", &[], b"").json()["items"][0],
        "main",
        "this host needs no token"
    );
}
