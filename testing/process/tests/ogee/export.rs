//! `ogee image export` and `ogee image import-diff` on a real cluster: pipes, block devices,
//! foreign formats, differences between snapshots, and disks that are nearly empty.

use crate::support::{self, Cli, qemu_img, sha256};
use ogee_client::{OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_testkit::cluster::Cluster;
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};

const SIZE: u64 = 48 << 20;

/// A difference in the format that Ceph documents, byte by byte: `(offset, length, byte)`, 0 for
/// zeros.
fn ceph_diff(
    from: Option<&str>,
    to: Option<&str>,
    size: u64,
    ranges: &[(u64, u64, u8)],
) -> Vec<u8> {
    let mut out = b"rbd diff v1\n".to_vec();
    for (tag, name) in [(b'f', from), (b't', to)] {
        if let Some(name) = name {
            out.push(tag);
            out.extend(u32::try_from(name.len()).expect("short").to_le_bytes());
            out.extend(name.as_bytes());
        }
    }
    out.push(b's');
    out.extend(size.to_le_bytes());
    for (offset, len, byte) in ranges {
        out.push(if *byte == 0 { b'z' } else { b'w' });
        out.extend(offset.to_le_bytes());
        out.extend(len.to_le_bytes());
        if *byte != 0 {
            out.resize(out.len() + usize::try_from(*len).expect("fits"), *byte);
        }
    }
    out.push(b'e');
    out
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// A cluster with the snapshot `vm@s1` of the image `a.raw`, and the content of both.
fn cluster_with_image(name: &str) -> (Cluster, Vec<u8>) {
    let cluster = support::start(name, 1);
    let file = File::create(cluster.path("a.raw")).expect("created");
    file.set_len(SIZE).expect("grown");
    file.write_all_at(&vec![7; 300 << 10], 17 << 20).expect("written");
    file.write_all_at(&vec![8; 4096], SIZE - 4096).expect("written");
    cluster.answer(&["image", "import", "a.raw", "vm", "--format", "raw"]);
    cluster.answer(&["snapshot", "create", "vm@s1"]);
    let raw = std::fs::read(cluster.path("a.raw")).expect("read");
    (cluster, raw)
}

#[test]
#[ignore = "needs root"]
fn block_devices_are_exported_to_and_imported_safely() {
    let (cluster, raw) = cluster_with_image("block-devices");
    block_devices_are_overwritten_only_when_forced(&cluster, &raw);
    a_disk_and_its_partitions_are_in_use_together(&cluster);
    a_block_device_is_imported(&cluster, &raw);
    cluster.shut_down().expect("a clean shutdown");
}

#[test]
#[ignore = "system test"]
fn volumes_are_exported_to_files_pipes_and_differences() {
    let (cluster, raw) = cluster_with_image("export");
    pipes_get_the_disk_and_nothing_else(&cluster, &raw);
    a_closed_pipe_is_reported_in_one_line(&cluster);
    let image = cluster.path("a.raw");
    what_a_vm_uses_is_not_overwritten(&cluster, text(&image), text(&image));
    pipes_are_imported_under_any_name(&cluster, &raw);
    other_formats_hold_the_same_disk(&cluster);
    a_clone_is_updated_and_stays_a_clone(&cluster, &raw);
    a_copy_follows_by_differences(&cluster, raw);
    empty_tebibytes_cost_nothing(&cluster);
    cluster.shut_down().expect("a clean shutdown");
}

fn a_clone_is_updated_and_stays_a_clone(cluster: &Cluster, raw: &[u8]) {
    let content = || cluster.run(&["image", "export", "updated", "-"]).stdout;
    let mut new = raw.to_vec();
    new[5 << 20] = 1;
    new[17 << 20..][..128 << 10].fill(0);
    std::fs::write(cluster.path("new.raw"), &new).expect("written");
    cluster.answer(&["volume", "clone", "vm@s1", "updated"]);
    let update = ["image", "import", "new.raw", "updated", "--update", "--format", "raw"];

    // A pipe's checksum and size are known only when the volume has been overwritten.
    let wrong = format!("--checksum=sha256:{}", "0".repeat(64));
    for (input, options) in [(&new[..], &[&wrong[..]][..]), (&new[..6 << 20], &[]), (&[], &[])] {
        let mut from_pipe =
            cluster.command(&[&update[..2], &["-"], &update[3..], options].concat());
        let mut child =
            from_pipe.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs");
        child.stdin.take().expect("piped").write_all(input).expect("written");
        let said =
            String::from_utf8(child.wait_with_output().expect("ends").stderr).expect("UTF-8");
        assert!(said.contains("has its former content") && content() == raw, "{said}");
    }

    let while_attached = async {
        let sdk = cluster.connect().await?;
        let name = VolumeRef::parse("updated")?;
        let guest = Volume::open(&sdk, &name, OpenMode::ReadWrite { steal: false }).await?;
        let said = cluster.fails(&update, 4);
        guest.detach().await?;
        anyhow::Ok(said)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let said = runtime.block_on(while_attached).expect("attached and detached");
    assert!(said.contains("ogee volume detach") && !said.contains("--steal"), "{said}");

    assert_eq!(cluster.answer(&update)["written_bytes"], 132 << 10);
    assert!(content() == new);
    assert_eq!(cluster.answer(&update)["written_bytes"], 0);
    let shown = cluster.answer(&["volume", "show", "updated"]);
    assert!(shown["depth"].as_u64() > Some(0) && shown["snapshots"] == 0, "{shown}");

    cluster.answer(&["snapshot", "create", "updated@at-10-00"]);
    let diff = |size| ceph_diff(Some("at-10:00"), Some("at-11:00"), size, &[(0, 512, 3)]);
    std::fs::write(cluster.path("shrunk.diff"), diff(SIZE / 2)).expect("written");
    let said = cluster.fails(&["image", "import-diff", "updated", "shrunk.diff"], 4);
    assert!(said.contains("--update"), "{said}");
    std::fs::write(cluster.path("colon.diff"), diff(SIZE)).expect("written");
    assert_eq!(
        cluster.answer(&["image", "import-diff", "updated", "colon.diff"])["to"],
        "at-11-00"
    );
}

fn pipes_get_the_disk_and_nothing_else(cluster: &Cluster, raw: &[u8]) {
    for (target, force) in [("-", false), ("/dev/stdout", true), ("/dev/fd/1", true)] {
        let args =
            [&["image", "export", "vm@s1", target][..], if force { &["--force"] } else { &[] }]
                .concat();
        let done = cluster.run(&args);
        assert!(
            done.status.success() && done.stdout == raw,
            "{target}: {} bytes",
            done.stdout.len()
        );
        assert_eq!(
            String::from_utf8_lossy(&done.stderr).lines().count(),
            1,
            "the result is said elsewhere"
        );
    }
    let done = cluster.run(&["image", "export", "vm@s1", "-", "--json"]);
    let said: Value = serde_json::from_slice(&done.stderr).expect("one JSON document");
    assert!(done.stdout == raw && said["size_bytes"] == SIZE && said["file"] == "-", "{said}");
    assert!(!cluster.path("-").exists());
    assert!(Path::new("/dev/stdout").is_symlink(), "it is what it was");
    assert!(
        cluster.fails(&["image", "export", "vm@s1", "-", "--format", "qcow2"], 2).contains("pipe")
    );
    assert!(cluster.fails(&["image", "export", "vm@s1", "."], 2).contains("folder"));
}

fn a_closed_pipe_is_reported_in_one_line(cluster: &Cluster) {
    let mut command = cluster.command(&["image", "export", "vm@s1", "-"]);
    let mut export =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("ogee runs");
    let mut head = [1; 100];
    export.stdout.take().expect("a pipe").read_exact(&mut head).expect("read");
    let done = export.wait_with_output().expect("ended");
    let said = String::from_utf8_lossy(&done.stderr);
    assert_eq!((done.status.code(), said.lines().count()), (Some(1), 1), "{said}");
    assert!(said.contains("reader") && !said.contains("panic"), "{said}");
}

/// A loop device.
struct Loop(String);

impl Loop {
    fn over(file: &Path) -> Self {
        let done =
            Command::new("losetup").args(["--find", "--show", "--partscan"]).arg(file).output();
        let done = done.expect("losetup runs");
        assert!(done.status.success(), "losetup needs root: {done:?}");
        Self(String::from_utf8_lossy(&done.stdout).trim().to_owned())
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        // It may be in use after a failed test; the system's list shows it then.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

fn block_devices_are_overwritten_only_when_forced(cluster: &Cluster, raw: &[u8]) {
    let old = cluster.path("old");
    let small = cluster.path("small");
    let noise = vec![9; raw.len() + 8192];
    std::fs::write(&old, &noise).expect("written");
    std::fs::write(&small, [9; 1 << 20]).expect("written");
    let device = Loop::over(&old);
    let small_device = Loop::over(&small);
    assert!(cluster.fails(&["image", "export", "vm@s1", &device.0], 4).contains("--force"));
    assert!(
        cluster
            .fails(&["image", "export", "vm@s1", &small_device.0, "--force"], 6)
            .contains("larger")
    );
    assert!(
        std::fs::read(&old).expect("read") == noise
            && std::fs::read(&small).expect("read") == [9; 1 << 20]
    );
    cluster.answer(&["image", "export", "vm@s1", &device.0, "--force"]);
    let now = std::fs::read(&old).expect("read");
    assert!(now[..raw.len()] == *raw && now[raw.len()..] == [9; 8192]);
    what_a_vm_uses_is_not_overwritten(cluster, &device.0, &device.0);
    // As libvirt does, give the VM a node of its own.
    let private = tempfile::tempdir_in("/dev").expect("a folder");
    let node = private.path().join("disk");
    assert!(
        Command::new("cp").args(["-a", &device.0, text(&node)]).status().expect("runs").success()
    );
    what_a_vm_uses_is_not_overwritten(cluster, text(&node), &device.0);
    a_mounted_device_is_refused(cluster, &device.0);
}

fn a_disk_and_its_partitions_are_in_use_together(cluster: &Cluster) {
    let file = cluster.path("partitioned");
    File::create(&file).and_then(|file| file.set_len(2 * SIZE)).expect("made");
    for is_disk_used in [true, false] {
        let disk = Loop::over(&file);
        // The lock keeps udev from dropping a partition that is in no table.
        let lock = File::open(&disk.0).expect("opened");
        lock.lock().expect("locked");
        let sectors = (SIZE / 512).to_string();
        // Debian 13 has no addpart, and partx needs a table for a moment.
        let script = "echo 2048,$1 | sfdisk -q --no-reread --no-tell-kernel $0; partx --add $0
            dd if=/dev/zero of=$0 count=1 conv=fsync status=none";
        let added = Command::new("sh").args(["-ec", script, &disk.0, &sectors]).status();
        assert!(added.expect("sh runs").success());
        let partition = format!("{}p1", disk.0);
        assert!(Path::new(&partition).exists(), "{partition} is missing: /dev must be a devtmpfs");
        match is_disk_used {
            true => what_a_vm_uses_is_not_overwritten(cluster, &disk.0, &partition),
            false => what_a_vm_uses_is_not_overwritten(cluster, &partition, &disk.0),
        }
    }
}

fn what_a_vm_uses_is_not_overwritten(cluster: &Cluster, used: &str, target: &str) {
    // A VM only reads its backing file.
    for mode in [&[][..], &["-r"]] {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "raw"]).args(mode).arg(used);
        let mut vm = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("runs");
        // The prompt comes when the disk is open.
        vm.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("a prompt");
        let said = cluster.fails(&["image", "export", "vm@s1", target, "--force"], 4);
        assert!(said.contains("a running VM"), "{said}");
        drop(vm.stdin.take());
        assert!(vm.wait().expect("ended").success());
    }
    cluster.answer(&["image", "export", "vm@s1", target, "--force"]);
}

fn a_mounted_device_is_refused(cluster: &Cluster, device: &str) {
    let mount = cluster.path("mount");
    std::fs::create_dir(&mount).expect("a folder");
    let run = |program, args: &[&str]| {
        assert!(Command::new(program).args(args).status().expect(program).success(), "{program}");
    };
    let opened = || File::options().read(true).write(true).open(device).expect("opened");
    let input = opened();
    let output = opened();
    run("mkfs.ext4", &["-q", "-F", device]);
    run("mount", &[device, text(&mount)]);
    let refused = [
        cluster.run(&["image", "export", "vm@s1", device, "--force"]),
        cluster.command(&["image", "export", "vm@s1", "-"]).stdout(output).output().expect("runs"),
        cluster.run(&["image", "import", device, "mounted"]),
        cluster.command(&["image", "import", "-", "mounted"]).stdin(input).output().expect("runs"),
    ];
    let forced = cluster.run(&["image", "import", device, "mounted", "--force-share"]);
    run("umount", &[text(&mount)]);
    for done in refused {
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.code() == Some(4) && said.contains("is mounted"), "{said}");
    }
    assert!(forced.status.success(), "{forced:?}");
}

fn pipes_are_imported_under_any_name(cluster: &Cluster, raw: &[u8]) {
    // The image lacks a part of its last sector, so the volume has zeros there.
    let mut expected = raw[..raw.len() - 100].to_vec();
    expected.resize(raw.len(), 0);
    std::fs::write(cluster.path("-"), [9; 4096]).expect("written");
    for (i, source) in ["-", "/dev/stdin", "/dev/fd/0"].into_iter().enumerate() {
        let volume = format!("piped{i}");
        let mut command = cluster.command(&["image", "import", source, &volume, "--format", "raw"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut import = command.spawn().expect("ogee runs");
        let sent = import.stdin.take().expect("a pipe").write_all(&raw[..raw.len() - 100]);
        let done = import.wait_with_output().expect("ended");
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(sent.is_ok() && done.status.success(), "{source}: {said}");
        assert!(said.contains("zeros were added"), "{source}: {said}");
        assert_eq!(cluster.sha256(&volume), sha256(&expected), "{source}");
    }
}

fn a_block_device_is_imported(cluster: &Cluster, raw: &[u8]) {
    let device = Loop::over(&cluster.path("a.raw"));
    let checksum = format!("--checksum={}", sha256(raw));
    cluster.answer(&["image", "import", &device.0, "from-device", "--format", "raw", &checksum]);
    assert_eq!(cluster.sha256("from-device"), sha256(raw));
}

fn other_formats_hold_the_same_disk(cluster: &Cluster) {
    for (format, compress) in [("qcow2", true), ("vmdk", false), ("vmdk", true), ("vhdx", false)] {
        let name = format!("vm-{compress}.{format}");
        let args = ["image", "export", "vm@s1", &name, "--format", format];
        let said =
            cluster.answer(&[&args[..], if compress { &["--compress"] } else { &[] }].concat());
        assert_eq!(said["size_bytes"], SIZE, "{said}");
        qemu_img(&[
            "compare",
            "-f",
            "raw",
            "-F",
            format,
            text(&cluster.path("a.raw")),
            text(&cluster.path(&name)),
        ]);
        assert!(
            std::fs::metadata(cluster.path(&name)).expect("stat").len() < SIZE,
            "{name} is sparse"
        );
    }
    let list = std::fs::read_dir(cluster.path(""))
        .expect("list")
        .map(|entry| entry.expect("an entry").file_name());
    assert_eq!(list.filter(|name| name.to_string_lossy().contains(".partial")).count(), 0);
    assert!(cluster.fails(&["image", "export", "vm@s1", "x", "--compress"], 2).contains("zstd"));
}

fn a_copy_follows_by_differences(cluster: &Cluster, mut raw: Vec<u8>) {
    // The copy begins with everything up to s1, as a difference from an empty disk.
    cluster.answer(&["image", "export", "vm@s1", "s1.diff", "--format", "rbd-diff"]);
    cluster.answer(&["volume", "create", "copy", "--size", "1M"]);
    assert_eq!(cluster.answer(&["image", "import-diff", "copy", "s1.diff"])["to"], "s1");
    assert_eq!((cluster.sha256("copy"), cluster.sha256("copy@s1")), (sha256(&raw), sha256(&raw)));
    // The original changes by what Ceph might have written, and grows.
    let grown = SIZE + (8 << 20);
    let changes = [(0, 4096, 1), (17 << 20, 8192, 0), (grown - 4096, 4096, 3)];
    std::fs::write(cluster.path("ceph.diff"), ceph_diff(Some("s1"), Some("s2"), grown, &changes))
        .expect("written");
    cluster.answer(&["image", "import-diff", "vm", "ceph.diff"]);
    raw.resize(usize::try_from(grown).expect("fits"), 0);
    for (offset, len, byte) in changes {
        let at = usize::try_from(offset).expect("fits");
        raw[at..at + usize::try_from(len).expect("fits")].fill(byte);
    }
    assert_eq!(cluster.sha256("vm@s2"), sha256(&raw));
    assert!(
        cluster
            .fails(&["image", "export", "vm", "x", "--since", "s1"], 2)
            .contains("snapshot create")
    );
    cluster.fails(&["image", "export", "vm@s2", "x", "--since", "none"], 3);
    cluster.answer(&["image", "export", "vm@s2", "s2.diff", "--since", "s1"]);
    let diff = std::fs::read(cluster.path("s2.diff")).expect("read");
    assert!(diff.len() < 64 << 10, "{} bytes for 8 KiB of changes", diff.len());
    what_does_not_fit_changes_nothing(cluster, &diff);
    assert_eq!(cluster.answer(&["image", "import-diff", "copy", "s2.diff"])["data_bytes"], 8192);
    assert_eq!((cluster.sha256("copy@s2"), cluster.sha256("copy")), (sha256(&raw), sha256(&raw)));
    assert!(
        cluster.fails(&["image", "import-diff", "copy", "s2.diff"], 4).contains("copy@s2 exists")
    );
}

fn what_does_not_fit_changes_nothing(cluster: &Cluster, diff: &[u8]) {
    let sum = cluster.sha256("copy");
    std::fs::write(cluster.path("short.diff"), &diff[..diff.len() - 1]).expect("written");
    let said = cluster.fails(&["image", "import-diff", "copy", "short.diff"], 1);
    assert!(said.contains("truncated") && said.contains("is unchanged"), "{said}");
    assert_eq!(cluster.sha256("copy"), sum, "what was written is taken back");
    cluster.fails(&["image", "import-diff", "copy", "a.raw"], 1);
    // As if the command had died half way: changes that nobody knows of.
    std::fs::write(
        cluster.path("half.diff"),
        ceph_diff(Some("s1"), None, SIZE, &[(4096, 4096, 5)]),
    )
    .expect("written");
    cluster.answer(&["image", "import-diff", "copy", "half.diff"]);
    assert!(cluster.fails(&["image", "import-diff", "copy", "s2.diff"], 4).contains("--rollback"));
    assert_ne!(
        cluster.sha256("copy"),
        sum,
        "nothing is taken back that was not written by the command"
    );
    cluster.answer(&["image", "import-diff", "copy", "s2.diff", "--rollback"]);
    cluster.answer(&["snapshot", "rollback", "copy@s1"]);
    cluster.answer(&["snapshot", "rm", "copy@s2", "--now"]);
}

/// Commands skip the holes of a huge volume.
fn empty_tebibytes_cost_nothing(cluster: &Cluster) {
    cluster.answer(&["volume", "create", "big", "--size", "16T"]);
    cluster.answer(&["snapshot", "create", "big@empty"]);
    let sum = |volume| {
        cluster.answer(&["volume", "verify", "--sha256", volume, "--tree"])["sha256_tree"].clone()
    };
    // The tree hash of 2^24 parts of zeros, by the definition.
    assert_eq!(
        sum("big@empty"),
        "c4956bd82f66f03f3ff22f8a96d60c5be8f735df97063332bd28a539d84ca39d"
    );
    let size = 16u64 << 40;
    let at = 9u64 << 40;
    let len = 128u64 << 10;
    let diff = ceph_diff(Some("empty"), Some("s"), size, &[(at, len, 7)]);
    std::fs::write(cluster.path("big.diff"), diff).expect("written");
    cluster.answer(&["image", "import-diff", "big", "big.diff"]);
    let is_little = |said: &Value, field: &str| {
        let bytes = said[field].as_u64().expect("a number");
        assert!((1..=1 << 20).contains(&bytes), "{field}: {said}");
    };
    is_little(
        &cluster.answer(&["image", "export", "big@s", "big.qcow2", "--format", "qcow2"]),
        "data_bytes",
    );
    // The largest file of ext4 is 4 KiB short of 16 TiB.
    let source = if File::create(cluster.path("probe")).and_then(|f| f.set_len(size)).is_ok() {
        "big@s"
    } else {
        let diff = ceph_diff(None, None, 15 << 40, &[(at, len, 7)]);
        std::fs::write(cluster.path("less.diff"), diff).expect("written");
        cluster.answer(&["volume", "create", "less", "--size", "15T"]);
        cluster.answer(&["image", "import-diff", "less", "less.diff"]);
        "less"
    };
    assert_eq!(cluster.answer(&["image", "export", source, "big.raw"])["data_bytes"], len);
    let file = File::open(cluster.path("big.raw")).expect("opened");
    let mut read = vec![0; 128 << 10];
    file.read_exact_at(&mut read, at).expect("read");
    assert!(read.iter().all(|b| *b == 7) && file.metadata().expect("stat").blocks() < 2048);
    let url = cluster.repo_url();
    cluster.answer(&["backup", "init", "--repo", &url]);
    is_little(&cluster.answer(&["backup", "create", "big@s", "--repo", &url]), "read_bytes");
    let restored = cluster.answer(&["backup", "restore", "big@s", "big2", "--repo", &url]);
    is_little(&restored, "read_bytes");
    assert!(restored["size_bytes"] == size && sum("big2") == sum("big@s"), "{restored}");
}
