//! What `ogee daemon vhost-blk` tells libvirt, and whom it lets connect to its socket.

use crate::support::{Cli, start};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Child, Stdio};

/// A running `ogee daemon vhost-blk`; killed when dropped.
struct Served(Child);

impl Drop for Served {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_socket_has_the_mode_and_the_group_it_was_given() {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("it's.sock");
    let own = std::fs::metadata(dir.path()).expect("metadata");
    // Only root may give a socket to a group that it is not in.
    let group = if own.uid() == 0 { 65_534 } else { own.gid() };
    let cluster = start("vhost-socket", 1);
    cluster.answer(&["volume", "create", "a", "--size", "64M"]);
    let mut command = cluster.command(&[
        "daemon",
        "vhost-blk",
        "a",
        "--json",
        "--socket-mode",
        "660",
        "--socket-group",
        &group.to_string(),
    ]);
    command.arg("--socket").arg(&socket).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut served = Served(command.spawn().expect("ogee runs"));
    let mut line = String::new();
    let stdout = served.0.stdout.take().expect("a pipe");
    BufReader::new(stdout).read_line(&mut line).expect("a line");
    let ready: Value = serde_json::from_str(&line).unwrap_or_else(|error| {
        let mut said = String::new();
        let _ = served.0.stderr.take().expect("a pipe").read_to_string(&mut said);
        panic!("{line:?}: {error}: {said}")
    });
    // What it prints at its start is what `libvirt-xml` prints.
    let path = socket.to_str().expect("UTF-8");
    let printed = cluster.run(&["volume", "libvirt-xml", "a", "--disk-only", "--socket", path]);
    assert!(printed.status.success() && printed.stderr.is_empty(), "{printed:?}");
    assert_eq!(ready["libvirt_xml"], String::from_utf8(printed.stdout).expect("UTF-8"));
    let metadata = std::fs::metadata(&socket).expect("the socket");
    assert_eq!((metadata.permissions().mode() & 0o777, metadata.gid()), (0o660, group));
}
