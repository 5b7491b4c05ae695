//! What `ogee volume libvirt-xml` prints for a given socket. That needs no cluster.
//!
//! Cargo builds a binary only for the tests of its own package. So this file also makes it build
//! the `ogee` that all other system tests run.

use serde_json::Value;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Output, Stdio};

fn ogee() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ogee"));
    command.stdin(Stdio::null());
    for variable in ["OGEE_MDS", "OGEE_DIR", "OGEE_LOG"] {
        command.env_remove(variable);
    }
    command
}

fn xml(args: &[&str]) -> Output {
    let socket = (!args.contains(&"--socket")).then_some("--socket=/run/ogee/vm1.sock");
    ogee().args(["volume", "libvirt-xml"]).args(args).args(socket).output().expect("ogee runs")
}

fn printed(args: &[&str]) -> String {
    let done = xml(args);
    assert!(done.status.success() && done.stderr.is_empty(), "{args:?}: {done:?}");
    String::from_utf8(done.stdout).expect("UTF-8")
}

/// The one line of a command that must fail for wrong usage.
fn refused(done: &Output) -> String {
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    assert_eq!(done.status.code(), Some(2), "{stderr}");
    assert!(done.stdout.is_empty() && stderr.lines().count() == 1, "{stderr:?}");
    stderr
}

const MEMORY: &str =
    "<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n</memoryBacking>\n";
const DISK: &str = "\
<disk type='vhostuser' device='disk' snapshot='no'>
  <driver name='qemu' type='raw' queues='8'/>
  <source type='unix' path='/run/ogee/vm1.sock'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='vda' bus='virtio'/>
</disk>
";

#[test]
fn libvirt_xml_is_printed_without_a_cluster() {
    let both = printed(&["vm1"]);
    assert!(both.contains(MEMORY) && both.ends_with(DISK) && both.lines().count() == 13, "{both}");
    assert_eq!(printed(&["vm1", "--disk-only"]), DISK);
    let second = printed(&[
        "a/b@s",
        "--socket",
        "/x/y",
        "--disk-only",
        "--target",
        "vdb",
        "--queues",
        "2",
        "--boot-order",
        "3",
    ]);
    for part in ["queues='2'", "path='/x/y'", "dev='vdb'", "  <boot order='3'/>\n</disk>"] {
        assert!(second.contains(part), "{part}: {second}");
    }

    let nbd = printed(&["a@s", "--nbd"]);
    for part in ["protocol='nbd'", "<reconnect delay='86400'/>", "<readonly/>"] {
        assert!(nbd.contains(part), "{part}: {nbd}");
    }

    let domain = printed(&[
        "golden@v1",
        "--domain",
        "--memory",
        "512M",
        "--vcpus",
        "4",
        "--virt-type",
        "qemu",
    ]);
    assert!(domain.starts_with("<domain type='qemu'>\n  <name>golden-v1</name>\n"), "{domain}");
    for part in ["<memory unit='KiB'>524288</memory>", "<vcpu>4</vcpu>", "<boot order='1'/>"] {
        assert!(domain.contains(part), "{part}: {domain}");
    }
    let json: Value = serde_json::from_str(&printed(&["vm1", "--json"])).expect("JSON");
    assert_eq!((&json["disk_xml"], &json["memory_backing_xml"]), (&DISK.into(), &MEMORY.into()));
    assert_eq!(json["socket"], "/run/ogee/vm1.sock");
    assert!(json.get("domain_xml").is_none());
}

#[test]
fn hostile_names_are_escaped_or_refused_in_one_line() {
    let hostile = printed(&["a", "--disk-only", "--socket", "/x/'/><evil a=\"&\n--><b"]);
    assert!(
        hostile.contains("path='/x/&apos;/&gt;&lt;evil a=&quot;&amp;&#10;--&gt;&lt;b'>"),
        "{hostile}"
    );
    let named = printed(&["a", "--domain", "--name", "<x>&'"]);
    assert!(named.contains("<name>&lt;x&gt;&amp;&apos;</name>"), "{named}");
    assert!(
        printed(&["a", "--disk-only", "--socket", "s"]).contains("path='/"),
        "libvirt has another working directory"
    );

    for (args, word) in [
        (&["a", "--socket", "/x/\u{1}"][..], "XML"),
        (&["a", "--target", "sda"], "vda"),
        (&["a", "--domain", "--name", "x/y"], "slash"),
        (&["a'b"], "not allowed"),
    ] {
        let line = refused(&xml(args));
        assert!(line.contains(word), "{args:?}: {line}");
    }
    let long = format!("/{}", "x".repeat(107));
    assert!(refused(&xml(&["a", "--socket", &long])).contains("the maximum is 107"));
    let bytes = ogee()
        .args(["volume", "libvirt-xml", "a", "--socket"])
        .arg(OsStr::from_bytes(b"/x/\xff"))
        .output()
        .expect("ogee runs");
    assert!(refused(&bytes).contains("XML"));
}
