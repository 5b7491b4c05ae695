//! The built `ogee` binary against a real dev cluster of one MDS and three chunkservers: every
//! command that needs one.
//!
//! One test, because a cluster takes seconds to start; its steps are functions. The cluster is
//! destroyed when the test ends, however it ends.

use crate::support::{Cli, noise, qemu_img, sha256};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::metrics;
use rustix::process::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Bytes of the images used here.
const IMAGE_BYTES: u64 = 96 << 20;
const CHUNKSERVERS: [&str; 3] = ["cs-1", "cs-2", "cs-3"];

/// A disk with a hole, noise, zeros that take space, and data at its very end.
fn make_image(path: &Path) {
    let file = std::fs::File::create(path).expect("created");
    file.set_len(IMAGE_BYTES).expect("grown");
    let noise = noise(8 << 20, 1);
    file.write_all_at(&noise, 15 << 20).expect("written");
    file.write_all_at(&vec![0; 4 << 20], 40 << 20).expect("written");
    file.write_all_at(&noise[..4096], IMAGE_BYTES - 4096).expect("written");
}

#[test]
#[ignore = "system test"]
fn every_command_works_on_a_real_cluster() {
    // Without TLS, because that is what a bare `ogee dev up` gives its users.
    let mut cluster = Cluster::unstarted("cli-dev", 3, 1).expect("a folder");
    start(&mut cluster);
    let sum = import(&cluster);
    the_web_gives_the_right_image_or_none(&cluster);
    refusals(&cluster);
    clone_and_rollback(&cluster, &sum);
    exports_are_equal(&cluster);
    serve(&cluster);
    bench(&cluster);
    interrupted_import_leaves_nothing(&cluster);
    survives_kill(&mut cluster, &sum);
    stop(&mut cluster);
}

fn start(cluster: &mut Cluster) {
    let up = cluster.answer(&["dev", "up"]);
    let daemons = up["daemons"].as_array().expect("daemons");
    assert_eq!(
        daemons.iter().map(|d| d["name"].as_str().expect("a name")).collect::<Vec<_>>(),
        ["mds-1", "cs-1", "cs-2", "cs-3", "snapclone-1"]
    );
    assert!(daemons.iter().all(|d| d["started"] == true && d["pid"].as_u64() > Some(1)), "{up}");
    let again = cluster.answer(&["dev", "up", "--chunkservers", "3", "--mds-nodes", "1"]);
    assert!(
        again["daemons"].as_array().expect("daemons").iter().all(|d| d["started"] == false),
        "{again}"
    );
    assert_eq!(again["mds"], up["mds"]);
    cluster.revive().expect("it runs");
    wait::until("a healthy status", || {
        let status = cluster.answer(&["status"]);
        status["chunkservers_up"] == 3 && status["copysets"] == status["copysets_with_leader"]
    });
    assert_eq!(cluster.answer(&["pool", "ls"])[0]["replicas"], 3);
    assert_eq!(cluster.answer(&["disk", "ls"]).as_array().expect("a list").len(), 3);
    assert!(cluster.answer(&["disk", "ls"])[0]["encrypted"].is_boolean());
}

fn import(cluster: &Cluster) -> String {
    let raw = cluster.path("disk.raw");
    let qcow2 = cluster.path("disk.qcow2");
    make_image(&raw);
    qemu_img(&[
        "convert",
        "-c",
        "-O",
        "qcow2",
        raw.to_str().expect("UTF-8"),
        qcow2.to_str().expect("UTF-8"),
    ]);
    let report = cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
    assert_eq!(report["size_bytes"], IMAGE_BYTES);
    assert!(
        report["written_bytes"].as_u64().expect("bytes") < 9 << 20,
        "holes and zeros are not written: {report}"
    );
    let report = cluster.answer(&["image", "import", "disk.qcow2", "folder/from-qcow2"]);
    assert_eq!(report["format"], "qcow2");
    let vmdk = cluster.path("disk.vmdk");
    qemu_img(&[
        "convert",
        "-O",
        "vmdk",
        raw.to_str().expect("UTF-8"),
        vmdk.to_str().expect("UTF-8"),
    ]);
    let report = cluster.answer(&["image", "import", "disk.vmdk", "from-vmdk"]);
    assert_eq!(report["format"], "vmdk");
    assert!(
        report["written_bytes"].as_u64().expect("bytes") < 9 << 20,
        "holes are not written: {report}"
    );
    let mut packed = Command::new("gzip")
        .args(["-1c", "disk.qcow2"])
        .current_dir(cluster.folder())
        .stdout(Stdio::piped())
        .spawn()
        .expect("gzip runs");
    let pipe = packed.stdout.take().expect("a pipe");
    let piped = cluster
        .command(&["image", "import", "-", "from-pipe"])
        .stdin(pipe)
        .output()
        .expect("ogee runs");
    assert!(piped.status.success() && packed.wait().expect("gzip ends").success(), "{piped:?}");
    let sum = sha256(&std::fs::read(&raw).expect("read"));
    assert_eq!(cluster.sha256("golden"), sum);
    assert_eq!(cluster.sha256("from-vmdk"), sum);
    assert_eq!(cluster.sha256("from-pipe"), sum);
    assert_eq!(cluster.sha256("folder/from-qcow2"), sum);
    assert_eq!(cluster.volumes().iter().filter(|n| n.contains("importing")).count(), 0);
    sum
}

/// Serves the files of a folder until the tests end; its address.
fn web_server(folder: PathBuf) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let mut line = String::new();
            let mut head = BufReader::new(&client);
            head.read_line(&mut line).expect("a request");
            let name = line.split_whitespace().nth(1).expect("a path").trim_start_matches('/');
            let body = std::fs::read(folder.join(name)).expect("a file");
            while line.trim() != "" {
                line.clear();
                head.read_line(&mut line).expect("a header");
            }
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
            // The client may have seen enough.
            let _ = (&client).write_all(&[head.as_bytes(), &body].concat());
        }
    });
    address
}

/// A compressed disk does not say how large it is, so the volume grows while it arrives.
fn the_web_gives_the_right_image_or_none(cluster: &Cluster) {
    let mut disk = std::fs::read(cluster.path("disk.raw")).expect("read");
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    std::fs::write(cluster.path("mbr.raw"), &disk).expect("written");
    let pack = "gzip -1k mbr.raw && sha256sum mbr.raw.gz > SHA256SUMS";
    let packed = Command::new("sh").args(["-c", pack]).current_dir(cluster.folder()).status();
    assert!(packed.expect("sh runs").success());
    let address = web_server(cluster.folder().to_owned());
    let image = format!("{address}/mbr.raw.gz");
    let list = format!("{address}/SHA256SUMS");
    let report = cluster.answer(&["image", "import", &image, "web", "--checksum", &list]);
    assert_eq!((&report["size_bytes"], &report["format"]), (&IMAGE_BYTES.into(), &"raw".into()));
    assert_eq!(cluster.sha256("web"), sha256(&disk));
    let wrong = "0".repeat(64);
    let said = cluster.fails(&["image", "import", &image, "wrong", "--checksum", &wrong], 1);
    assert!(said.contains("checksum mismatch"), "{said}");
    assert!(!cluster.volumes().iter().any(|n| n.starts_with("wrong")), "{:?}", cluster.volumes());
}

/// An import hangs while all chunkservers are paused. SIGINT then deletes its staging volume.
fn interrupted_import_leaves_nothing(cluster: &Cluster) {
    for name in CHUNKSERVERS {
        cluster.pause(name).expect("paused");
    }
    let import = cluster
        .spawn(&["image", "import", "disk.raw", "half", "--format", "raw"])
        .expect("ogee runs");
    wait::until("the staging volume", || cluster.volumes().contains(&"half.importing".to_owned()));
    import.signal(Signal::INT).expect("sent");
    let (status, stderr) = import.wait_exit().expect("ended");
    for name in CHUNKSERVERS {
        cluster.resume(name).expect("resumed");
    }
    assert_eq!(status.code(), Some(1));
    assert!(stderr.contains("interrupted") && stderr.lines().count() == 1, "{stderr}");
    assert!(!cluster.volumes().iter().any(|n| n.starts_with("half")), "{:?}", cluster.volumes());
}

fn refusals(cluster: &Cluster) {
    assert!(
        cluster
            .fails(&["image", "import", "disk.raw", "golden", "--format", "raw"], 4)
            .contains("golden already exists")
    );
    assert!(cluster.fails(&["volume", "show", "nobody"], 3).contains("nobody"));
    assert!(cluster.fails(&["volume", "verify", "--sha256", "golden@none"], 3).contains("none"));
    assert!(cluster.fails(&["volume", "resize", "golden", "--size", "1M"], 2).contains("golden"));
    let error: Value = serde_json::from_str(
        &cluster.fails(&["volume", "create", "golden", "--size", "1G", "--json"], 4),
    )
    .expect("a JSON error");
    assert_eq!(
        (&error["error"]["kind"], &error["error"]["reason"]),
        (&"conflict".into(), &"already-exists".into())
    );
    cluster.fails(&["volume", "create", "x", "--size", "1G", "--pool", "nowhere"], 3);
}

fn clone_and_rollback(cluster: &Cluster, sum: &str) {
    cluster.answer(&["snapshot", "create", "golden@v1"]);
    cluster.fails(&["snapshot", "create", "golden@v1"], 4);
    let clone = cluster.answer(&["volume", "clone", "golden@v1", "vms/vm1"]);
    assert!(clone["elapsed_ms"].as_f64().is_some_and(|ms| ms > 0.0), "{clone}");
    assert_eq!(clone["parent"], "golden@v1");
    assert_eq!(cluster.sha256("vms/vm1"), sum);
    cluster.answer(&["snapshot", "create", "vms/vm1@s"]);
    assert!(cluster.answer(&["snapshot", "rollback", "vms/vm1@s"])["elapsed_ms"].is_number());
    assert_eq!(cluster.sha256("vms/vm1"), sum);
    cluster.answer(&["volume", "rename", "vms/vm1", "vms/vm2"]);
    assert_eq!(
        cluster.answer(&["volume", "resize", "vms/vm2", "--size", "128M"])["size_bytes"],
        128 << 20
    );
    assert_eq!(cluster.answer(&["snapshot", "ls", "vms/vm2"])[0]["name"], "s");
    let back = cluster.answer(&["snapshot", "rollback", "vms/vm2@s"]);
    assert_eq!(
        (&back["size_bytes_before"], &back["size_bytes"]),
        (&(128 << 20).into(), &(96 << 20).into()),
        "{back}"
    );
    let back = cluster.answer(&["snapshot", "rollback", "vms/vm2@s"]);
    assert_eq!(back.get("size_bytes_before"), None, "{back}");
    cluster.answer(&["volume", "create", "empty", "--size", "2M"]);
    assert_eq!(cluster.answer(&["volume", "rm", "empty"])["deleted"], "empty");
}

fn exports_are_equal(cluster: &Cluster) {
    cluster.answer(&["image", "export", "golden@v1", "out.raw"]);
    assert!(
        std::fs::read(cluster.path("out.raw")).expect("read")
            == std::fs::read(cluster.path("disk.raw")).expect("read")
    );
    cluster.fails(&["image", "export", "golden@v1", "out.raw"], 4);
    cluster.answer(&["image", "export", "golden", "out.qcow2", "--format", "qcow2"]);
    let raw = cluster.path("disk.raw");
    let qcow2 = cluster.path("out.qcow2");
    let raw = raw.to_str().expect("UTF-8");
    let qcow2 = qcow2.to_str().expect("UTF-8");
    qemu_img(&["check", "-f", "qcow2", qcow2]);
    qemu_img(&["compare", "-f", "raw", "-F", "qcow2", raw, qcow2]);
    let out = cluster.path("out.raw");
    qemu_img(&["compare", "-f", "raw", "-F", "raw", raw, out.to_str().expect("UTF-8")]);
    cluster.fails(&["image", "export", "golden@v9", "none.raw"], 3);
    assert!(!cluster.path("none.raw").exists() && !cluster.path("none.raw.partial").exists());
}

fn metric(page: &str, name: &str) -> u64 {
    metrics::value(page, name).unwrap_or_else(|| panic!("no {name} in {page}"))
}

/// A load that verifies finds nothing wrong, says what it cost, and moves the daemons' metrics.
fn bench(cluster: &Cluster) {
    let scrape = |daemon| {
        let page = cluster.metrics(daemon).expect("metrics");
        assert!(page.ends_with("# EOF\n"), "{page}");
        page
    };
    let volumes = metric(&scrape("mds-1"), "ogee_mds_volumes");
    let commands = metric(&scrape("mds-1"), "ogee_mds_commands_total");
    cluster.answer(&["volume", "create", "bench", "--size", "16M"]);
    let page = scrape("mds-1");
    assert_eq!(
        (metric(&page, "ogee_mds_leader"), metric(&page, "ogee_mds_volumes")),
        (1, volumes + 1)
    );
    wait::until("three chunkservers", || metric(&scrape("mds-1"), "ogee_mds_chunkservers_up") == 3);
    assert!(metric(&page, "ogee_mds_commands_total") > commands);
    for daemon in ["mds-1", "cs-1"] {
        wait::until("RocksDB's memory", || metric(&scrape(daemon), "ogee_meta_memory_bytes") > 0);
    }
    let before = CHUNKSERVERS.map(scrape);
    let load =
        ["--rw", "randrw", "--rwmixread", "30", "--iodepth", "8", "--numjobs", "2", "--size", "8M"];
    let words =
        [&["volume", "bench", "bench", "--verify", "--prefill", "--fsync", "16"], &load[..]]
            .concat();
    // The checks below need a sample of some size, and a slow machine needs longer for it. The
    // report also leaves out the daemons' figures if a daemon was slow to give them.
    let mut seconds = 1;
    let report = wait::for_value("a run with 300 IOs and all figures", || {
        seconds *= 2;
        let report = cluster.answer(&[&words[..], &["--runtime", &seconds.to_string()]].concat());
        assert_eq!(report["errors"], 0, "{report}");
        let is_complete =
            report["ios"].as_u64() >= Some(300) && report["flushes_per_1000"].is_number();
        Ok(is_complete.then_some(report))
    })
    .expect("a report");
    let number =
        |value: &Value| value.as_f64().unwrap_or_else(|| panic!("not a number in {report}"));
    assert_eq!((&report["system"], &report["load"]), (&"ogee".into(), &"randrw".into()));
    assert_eq!((&report["block_bytes"], &report["depth"]), (&4096.into(), &8.into()));
    assert_eq!(
        (&report["jobs"], &report["volumes"], &report["errors"]),
        (&2.into(), &1.into(), &0.into())
    );
    let at = |name: &str| number(&report[name]);
    assert!(at("iops") > 0.0 && at("seconds") > f64::from(seconds) - 0.1, "{report}");
    assert!(
        at("p50_us") <= at("p99_us")
            && at("p99_us") <= at("p999_us")
            && at("p999_us") <= at("max_us"),
        "{report}"
    );
    assert!(at("mean_us") > 0.0 && at("mean_us") <= at("max_us"), "{report}");
    let writes = number(&report["write"]["ios"]);
    let share = number(&report["read"]["ios"]) / at("ios");
    assert!(writes > 0.0 && (0.1..0.5).contains(&share), "{report}");
    assert!(number(&report["flush"]["ios"]) > 0.0, "{report}");
    assert!(
        at("verified_blocks") >= 2048.0,
        "all blocks at the end, and those that were read: {report}"
    );
    assert!(at("flushes_per_1000") > 0.0 && at("write_amplification") > 0.0, "{report}");
    assert!((0.0..=1.0).contains(&at("foreign_cpu")), "{report}");
    for name in ["bench", "mds-1", "cs-1", "cs-2", "cs-3"] {
        assert!(
            number(&report["rss_bytes"][name]) > 1e6 && report["cpu_us_per_io"][name].is_number(),
            "{name}: {report}"
        );
    }
    assert!(number(&report["cpu_us_per_io"]["total"]) > 0.0, "{report}");
    let writes = report["write"]["ios"].as_u64().expect("a count");
    // Every chunkserver gets the load's writes, and 8 large ones whose data bypasses the log.
    for (name, growth) in [
        ("ogee_wal_entries_total", writes + 8),
        ("ogee_data_written_bytes_total", 8 << 20),
        ("ogee_wal_written_bytes_total", writes * 4096),
        ("ogee_wal_flushes_total", 1),
        ("ogee_raft_applied_entries_total", 1),
    ] {
        for (daemon, before) in CHUNKSERVERS.into_iter().zip(&before) {
            // A follower may lag behind.
            let target = metric(before, name) + growth;
            wait::for_count(name, target, || Ok(metric(&scrape(daemon), name))).expect(daemon);
        }
    }
    let total = |name| CHUNKSERVERS.iter().map(|cs| metric(&scrape(cs), name)).sum::<u64>();
    let direct = total("ogee_data_direct_bytes_total");
    let kind = rustix::fs::statfs(cluster.folder()).expect("the file system").f_type;
    assert!(direct > 0 || kind != 0xEF53, "on ext4, followers store large writes with direct IO");
    wait::until("one leader for each copyset", || {
        total("ogee_raft_groups_led") == metric(&page, "ogee_mds_copysets")
    });
    let info = cluster.answer(&["volume", "show", "bench", "--space-timeout", "180"]);
    assert_eq!(
        (&info["attached"], &info["data_bytes"], &info["own_bytes"]),
        (&false.into(), &(8 << 20).into(), &(8 << 20).into()),
        "{info}"
    );
    let info = cluster.answer(&["volume", "show", "bench", "--space-timeout", "0"]);
    assert!(info["data_bytes"].is_null() && info["space_error"].is_string(), "{info}");
    assert!(cluster.fails(&["volume", "bench", "nobody"], 3).contains("nobody"));
    cluster.fails(&["volume", "bench", "bench", "--size", "17M"], 2);
    cluster.answer(&["volume", "rm", "bench"]);
}

/// A served volume is attached and says so; SIGTERM gives it back.
fn serve(cluster: &Cluster) {
    let socket = cluster.path("vm.sock");
    let path = socket.to_str().expect("UTF-8");
    cluster.fails(&["daemon", "vhost-blk", "nobody", "--socket", path], 3);
    cluster.fails(&["daemon", "vhost-blk", "golden@v1", "--socket", path], 2);
    let line = cluster
        .fails(&["daemon", "vhost-blk", "vms/vm2", "--socket", "/var/tmp/no/such/folder/s"], 3);
    assert!(line.contains("no such directory"), "{line}");
    let server = cluster
        .spawn(&[
            "daemon",
            "vhost-blk",
            "vms/vm2",
            "--socket",
            path,
            "--queues",
            "2",
            "--metrics-listen",
            "127.0.0.1:0",
            "--json",
        ])
        .expect("ogee runs");
    server.wait_output("}\n").expect("ready");
    let output = server.output().expect("its output");
    let first = output.lines().find(|line| line.starts_with('{')).expect("a line of JSON");
    let ready: Value = serde_json::from_str(first).expect("one JSON document");
    assert_eq!((&ready["ready"], &ready["socket"]), (&true.into(), &path.into()));
    assert!(
        ready["qemu_args"]
            .as_array()
            .is_some_and(|a| a.iter().any(|w| w.as_str().is_some_and(|w| w.contains(path))))
    );
    assert!(ready["libvirt_xml"].as_str().is_some_and(|x| x.starts_with("<disk")));
    assert_eq!(cluster.answer(&["volume", "show", "vms/vm2"])["attached"], true);
    let report = cluster.answer(&[
        "volume",
        "bench",
        "--vhost-socket",
        path,
        "--size",
        "4M",
        "--runtime",
        "1",
        "--ramp",
        "0",
    ]);
    let page = metrics::scrape(ready["metrics"].as_str().expect("an address")).expect("metrics");
    // The report leaves out a read that ends after the runtime.
    let reads = report["ios"].as_u64().expect("a count").max(1);
    assert!(
        metric(&page, "ogee_volume_ios_total{volume=\"vms/vm2\",domain=\"\",kind=\"read\"}")
            >= reads,
        "{report} {page}"
    );
    assert!(
        metric(&page, "ogee_volume_io_bytes_total{volume=\"vms/vm2\",domain=\"\",kind=\"read\"}")
            >= reads * 4096,
        "{page}"
    );
    assert!(
        cluster
            .fails(&["daemon", "vhost-blk", "vms/vm2", "--socket", "other.sock"], 4)
            .contains("--steal")
    );
    assert!(cluster.fails(&["volume", "rm", "vms/vm2"], 4).contains("vms/vm2"));
    server.signal(Signal::TERM).expect("sent");
    assert_eq!(server.wait_exit().expect("ended").0.code(), Some(0));
    assert!(!socket.exists());
    assert_eq!(cluster.answer(&["volume", "show", "vms/vm2"])["attached"], false);
}

fn survives_kill(cluster: &mut Cluster, sum: &str) {
    cluster.kill_all().expect("killed");
    let up = cluster.answer(&["dev", "up"]);
    assert!(
        up["daemons"].as_array().expect("daemons").iter().all(|d| d["started"] == true),
        "{up}"
    );
    assert_eq!(cluster.sha256("golden@v1"), sum);
    cluster.revive().expect("it runs");
}

fn stop(cluster: &mut Cluster) {
    // `dev down` kills a daemon that hangs, and accepts one that is dead.
    cluster.kill("cs-2").expect("killed");
    cluster.pause("cs-3").expect("paused");
    let down = cluster.down().expect("no daemon survives");
    let outcome = |name: &str| {
        let daemons = down["daemons"].as_array().expect("daemons");
        daemons.iter().find(|d| d["name"] == name).expect(name)["outcome"]
            .as_str()
            .expect("a word")
            .to_owned()
    };
    assert_eq!(
        (outcome("mds-1"), outcome("cs-3")),
        ("stopped".to_owned(), "killed".to_owned()),
        "{down}"
    );
    let status = cluster.answer(&["dev", "status"]);
    assert!(
        status["daemons"].as_array().expect("daemons").iter().all(|d| d["alive"] == false),
        "{status}"
    );
    assert!(status["cluster"].is_null());
    cluster.fails(&["volume", "ls"], 5);
    cluster.answer(&["dev", "destroy", "--yes"]);
    assert!(!cluster.path("cluster").exists());
}
