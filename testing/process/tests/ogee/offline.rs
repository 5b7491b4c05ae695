//! A backup is exported and served after its cluster is gone.

use crate::support::{self, Cli, noise, one_line, qemu_img};
use ogee_testkit::corrupt::files;
use ogee_testkit::nbd::client;
use ogee_testkit::process::{Process, run};
use rustix::process::Signal;
use std::os::unix::fs::PermissionsExt;

#[test]
#[ignore = "system test"]
fn backups_open_without_a_cluster() {
    let mut cluster = support::start("offline", 1);
    let repo = cluster.repo_url();
    let mut image = noise((5 << 20) + 4096, 1);
    image[1 << 20..3 << 20].fill(0);
    std::fs::write(cluster.path("disk.raw"), &image).expect("written");
    cluster.answer(&["image", "import", "disk.raw", "vm1", "--format", "raw"]);
    cluster.answer(&["backup", "init", "--repo", &repo]);
    cluster.answer(&["backup", "create", "vm1", "--repo", &repo]);
    let listed = cluster.answer(&["backup", "ls", "--repo", &repo]);
    let id = listed[0]["backup"].as_str().expect("an id");
    cluster.down().expect("down");
    let ogee = |words: &[&str]| {
        let mut command = cluster.command(&[&["backup"], words, &["--repo", &repo]].concat());
        command.env_remove("OGEE_DIR").env_remove("OGEE_TLS_DIR");
        command
    };
    let path = |name| cluster.path(name).display().to_string();

    for name in ["out.raw", "out.qcow2", "out.vmdk"] {
        run(ogee(&["export", "vm1", name]), "export").expect("exported");
        qemu_img(&["compare", &path("disk.raw"), &path(name)]);
    }
    assert!(ogee(&["export", "vm1", "-"]).output().expect("ran").stdout == image);

    let socket = path("vm1.nbd");
    let mut serve = ogee(&["serve", "vm1", "--socket", &socket]);
    let server = Process::spawn(&mut serve, &cluster.path("serve.log")).expect("started");
    server.wait_output("ready: ").expect("ready");
    assert_eq!(std::fs::metadata(&socket).expect("a socket").permissions().mode() & 0o777, 0o600);
    let uri = format!("nbd+unix:///?socket={socket}");
    qemu_img(&["compare", &path("disk.raw"), &uri]);
    client("nbdinfo", &["--is", "read-only", &uri]).expect("read-only");
    server.signal(Signal::TERM).expect("sent");
    assert!(server.wait_exit().expect("ended").0.success());

    let mut blocks = vec![];
    files(&cluster.path("repo/blocks"), &mut blocks).expect("listed");
    let largest = blocks.iter().max_by_key(|file| file.metadata().expect("a file").len());
    std::fs::remove_file(largest.expect("a block")).expect("removed");
    for name in ["damaged.raw", "damaged.vmdk"] {
        let words = ["export", id, name];
        let said = one_line(&ogee(&words).output().expect("ran"), &words, 1);
        assert!(said.contains("a block of the backup is missing"), "{said}");
        assert!(said.contains(&format!("choose another: ogee backup ls --repo {repo} ")), "{said}");
        assert!(!cluster.path(name).exists());
    }
    let listing = || {
        let listed = ogee(&["ls"]).output().expect("ran");
        String::from_utf8_lossy(&listed.stdout).into_owned()
    };
    assert!(listing().contains("damaged"), "{}", listing());

    // A server also marks the backup, when it stops.
    let mut marks = vec![];
    files(&cluster.path("repo/damaged"), &mut marks).expect("listed");
    for mark in marks {
        std::fs::remove_file(mark).expect("removed");
    }
    assert!(!listing().contains("damaged"), "{}", listing());
    let server = Process::spawn(&mut serve, &cluster.path("serve-again.log")).expect("started");
    server.wait_output("ready: ").expect("ready");
    client("nbdcopy", &[&uri, &path("copy.raw")]).expect_err("a block is missing");
    server.signal(Signal::TERM).expect("sent");
    let (status, said) = server.wait_exit().expect("ended");
    assert!(listing().contains("damaged"), "{}", listing());
    assert!(status.code() == Some(1) && said.contains("choose another"), "{said}");
}
