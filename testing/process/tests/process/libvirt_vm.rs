//! `ogee vm` on a real cluster. A script plays libvirt's tools, and fails or signals on request.

use anyhow::{Result, ensure};
use ogee_testkit::cluster::Cluster;
use std::os::unix::fs::PermissionsExt;

/// Each domain is a file `NAME.xml`. The call that begins with `$AT` first runs `$DO`.
const TOOLS: &str = r#"#!/bin/sh
call="${0##*/} $*"; echo "$call" >>calls
case $call in "${AT:-never}"*) eval "$DO" ;; esac
find() { grep -ls ">$1<" *.xml || { echo failed to get domain >&2; exit 1; }; }
case $call in
"virsh list --all --uuid") grep -hsoP '<uuid>\K[^<]*' *.xml ;;
"virsh dumpxml"*) file=$(find "$3") && cat $file; exit ;;
"virsh destroy"*) kill $(cat qemu.pid) ;;
"virsh undefine"*) rm $(find "$2") ;;
virt-install*)
    after() { echo "$call" | grep -oP -e "$1\K[^ ,]*"; }
    echo "<domain><name>$(after '--name ')</name><uuid>$(after '--uuid ')</uuid>
        <os><nvram>vars</nvram></os><devices><disk type='vhostuser'>
        <source path='$(after @path=)'/></disk></devices></domain>" >$(after '--name ').xml ;;
esac
exit 0
"#;
const UUID: &str = "0e4f6a52-1c1d-4b0e-9d57-3f1b6c8a9e21";
const CREATE: &str = "ogee vm create web --image image@v1";

/// Runs a shell script, which must end with this code and print this text.
fn expect(cluster: &Cluster, script: &str, code: i32, text: &str) -> Result<()> {
    let script = format!("PATH=$PWD:$PATH; exec 2>&1; {script}");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-ec", &script]).envs(cluster.environment()).current_dir(cluster.path("host"));
    let done = shell.output()?;
    let said = String::from_utf8_lossy(&done.stdout);
    ensure!(done.status.code() == Some(code) && said.contains(text), "{script}: {done:?}");
    Ok(())
}

#[test]
#[ignore = "system test"]
fn vm_commands_touch_all_of_their_vm_and_nothing_else() -> Result<()> {
    let mut cluster = Cluster::start("libvirt-vm", 3, 1)?;
    cluster.start_nvme_gateways(1)?;
    std::fs::create_dir(cluster.path("host"))?;
    std::os::unix::fs::symlink(cluster.program(), cluster.path("host/ogee"))?;
    for tool in ["host/virsh", "host/virt-install"].map(|name| cluster.path(name)) {
        std::fs::write(&tool, TOOLS)?;
        std::fs::set_permissions(&tool, PermissionsExt::from_mode(0o755))?;
    }
    let expect = |script: &str, code, text| expect(&cluster, script, code, text);
    expect("ogee volume create image --size 1M; ogee snapshot create image@v1", 0, "")?;

    for step in ["virt-install", "virsh start"] {
        expect(&format!("AT='{step}' DO='exit 1' {CREATE}"), 1, "create VM web")?;
        expect("test ! -e web.xml; ogee volume show web", 3, "")?;
    }
    let hangs = "echo $$ >qemu.pid; exec timeout 60 sh -c \"sleep 60\" q -uuid $2";
    expect(&format!("AT='virsh start' DO='{hangs}' {CREATE}"), 1, "restart libvirtd")?;
    expect(&format!("! AT=virt-install DO='kill $PPID' {CREATE}"), 0, "interrupted")?;
    expect("test ! -e web.xml; ogee volume show web", 3, "")?;
    expect(&format!("AT=virt-install DO='kill -HUP $PPID' {CREATE} --uuid {UUID}"), 0, "it runs")?;

    expect("ogee vm snapshot web s1; sed 's/web/copy/; s/0e4f6/00000/' web.xml >copy.xml", 0, "")?;
    expect("ogee vm snapshot copy s2", 4, "belongs to VM web")?;
    expect("ogee vm rollback copy s1", 4, "belongs to VM web")?;
    expect("ogee vm rm copy; ogee volume show web; tail -1 calls", 0, "--keep-nvram")?;

    // Another host has plugged a disk in.
    expect("ogee volume create data --size 1M; ogee snapshot create web@both data@both", 0, "")?;
    expect(&format!("ogee volume hand-over data --to-vm {UUID}"), 0, "")?;
    expect("ogee vm rollback web both", 4, "ogee volume attach data --vm web")?;
    expect("ogee vm rollback web s1", 0, "rolled web back")?;
    expect("ogee vm snapshot web s2 --json", 0, r#""unlisted":["data"]"#)?;
    expect("ogee nvme create web", 4, "VM web")?;
    expect("ogee nvme create web@s2; ogee vm rm web", 4, "ogee nvme rm web@s2")?;
    expect("ogee volume show web; ogee nvme rm web@s2", 0, "")?;
    expect("ogee vm rm web --json", 0, r#""kept":["data"]"#)?;

    // libvirt refuses a disk for a running guest.
    let control = cluster.path("host/control");
    let serve = ["daemon", "host", &format!("--control={}", control.display())];
    let daemon = cluster.start_server("libvirt-vm-host", &control, &serve)?;
    let live = format!("<domain id='1'><name>live</name><uuid>{UUID}</uuid></domain>");
    std::fs::write(cluster.path("host/live.xml"), live)?;
    let plug = "AT='virsh attach-device' DO='echo no slot >&2; exit 1' \
                ogee volume attach --control control --vm live";
    for (volume, owner) in [("image", r#""owner":null"#), ("data", UUID)] {
        expect(&format!("{plug} {volume}"), 1, "no slot")?;
        expect(&format!("ogee volume show {volume} --space-timeout 0 --json"), 0, owner)?;
    }
    drop(daemon);

    expect("ogee tenant create acme --size 1G; ogee snapshot share image@v1", 0, "")?;
    for (who, code, text) in [
        ("host hv1", 10, "ogee access invite operator hv1-root"),
        ("operator bob --tenant acme", 0, "the volume acme/web"),
    ] {
        expect(&format!("{CREATE} --tls-dir {}", cluster.join(who)?.display()), code, text)?;
    }
    cluster.shut_down()
}
