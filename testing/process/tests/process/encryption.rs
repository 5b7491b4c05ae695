//! Encrypted volumes: who needs the key, who does not, and what the disks hold.

use crate::nbd_migration::Client;
use crate::old_metadata::{lose_metadata, wait_for_copies};
use anyhow::{Result, ensure};
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::name::VolumeRef;
use ogee_proto::mds as m;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::nbd::HostDaemon;
use serde_json::Value;
use std::fs;
use std::process::Command;

const REPO: &str = "--repo main --repo-config snapclone.toml";
/// Only commands with this option find the keys.
const KEYS: &str = "--key-dir vault";
const SECRET: &str = "a secret of ours";

fn ogee(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.json(&line.split(' ').chain(["--json"]).collect::<Vec<_>>())
}

fn refused(cluster: &Cluster, line: &str, code: i32, why: &str) -> Result<()> {
    let done = cluster.ogee(&line.split(' ').collect::<Vec<_>>())?;
    let is_clear = done.stderr.contains(why) && done.stderr.lines().count() == 1;
    ensure!(done.code == code && is_clear && done.stdout.is_empty(), "{line}: {done:?}");
    Ok(())
}

/// Data, a hole, and data that ends within a page.
fn image() -> Vec<u8> {
    [SECRET.repeat(4096), "\0".repeat(2 << 20), SECRET.repeat(96)].concat().into()
}

/// Checks what an export command writes.
fn exports_image(cluster: &Cluster, line: &str) -> Result<()> {
    ogee(cluster, &format!("{line} out.raw --repo-config snapclone.toml"))?;
    ensure!(fs::read(cluster.path("out.raw"))? == image(), "{line}: other content");
    Ok(fs::remove_file(cluster.path("out.raw"))?)
}

/// A cluster with the snapshot `t/db@v1` under the key `a`, and a repository.
fn with_volume(name: &str) -> Result<Cluster> {
    let c = Cluster::start(name, 3, 1)?;
    let url = format!("file://{}", c.path("repo").display());
    let config = format!("mds = {:?}\n[[repository]]\nname = \"main\"\nurl = {url:?}\n", c.mds());
    fs::write(c.path("snapclone.toml"), config)?;
    fs::write(c.path("image"), image())?;
    ogee(&c, &format!("key create a {KEYS}"))?;
    ogee(&c, &format!("image import image t/db --format raw --encrypt a {KEYS}"))?;
    ogee(&c, "snapshot create t/db@v1")?;
    Ok(c)
}

fn disks_hold(cluster: &Cluster, text: &str) -> Result<bool> {
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").args(["-rqsF", text]).arg(cluster.path("cluster"));
    Ok(grep.status()?.success())
}

#[test]
#[ignore = "system test"]
fn backups_restores_and_recovery_need_no_key_and_reveal_nothing() -> Result<()> {
    let mut c = with_volume("crypt-backups")?;
    ogee(&c, "volume clone t/db@v1 t/clone")?;
    ogee(&c, &format!("backup init {REPO}"))?;
    ogee(&c, &format!("backup create t/db t/clone {REPO}"))?;
    ogee(&c, &format!("backup test t/db {REPO}"))?;
    ogee(&c, &format!("backup restore t/db eager {REPO}"))?;
    ogee(&c, &format!("backup restore t/db lazy --lazy --no-hydrate {REPO}"))?;
    ensure!(ogee(&c, "volume show eager")?["data_bytes"].as_u64() > Some(0));
    for source in [
        "image export t/clone",
        "image export eager",
        "image export lazy",
        "backup export t/db --repo main",
    ] {
        refused(&c, &format!("{source} out.raw --repo-config snapclone.toml"), 10, "with key a (")?;
        exports_image(&c, &format!("{source} {KEYS}"))?;
    }
    refused(&c, &format!("backup serve t/db --socket s {REPO}"), 10, "with key a (")?;
    ogee(&c, "volume create plain --size 4M")?;
    refused(&c, &format!("backup restore t/db plain --replace {REPO}"), 2, "same data key")?;

    // An old backup needs the old key, except where the volume's new wrapping is known.
    ogee(&c, &format!("key create b {KEYS}"))?;
    ogee(&c, &format!("volume rekey t/clone --to-key b {KEYS}"))?;
    ogee(&c, &format!("backup restore t/clone t/clone --replace --lazy --no-hydrate {REPO}"))?;
    ogee(&c, &format!("backup site {REPO}"))?;
    ensure!(ogee(&c, &format!("backup show t/clone {REPO}"))?["key"] == "a");
    fs::remove_file(c.path("vault/a.key"))?;
    wait_for_copies(&c)?;
    lose_metadata(&mut c)?;
    ogee(&c, "admin mds recover")?;
    c.revive()?;
    refused(&c, &format!("volume verify --sha256 t/db {KEYS}"), 10, "vault/a.key")?;
    exports_image(&c, &format!("image export t/clone {KEYS}"))?;
    ogee(&c, "volume rekey eager --like t/clone")?;
    exports_image(&c, &format!("image export eager {KEYS}"))?;
    ensure!(!disks_hold(&c, SECRET)?);
    ogee(&c, "image import image control --format raw")?;
    ensure!(disks_hold(&c, SECRET)?, "the search finds nothing at all");
    c.down()?;

    let new = Cluster::start("crypt-new-site", 3, 1)?;
    for name in ["snapclone.toml", "vault"] {
        fs::rename(c.path(name), new.path(name))?;
    }
    ogee(&new, &format!("backup restore --all {REPO}"))?;
    ensure!(ogee(&new, "volume show t/clone")?["parent"] == "t/db@v1");
    refused(&new, &format!("volume verify --sha256 t/db {KEYS}"), 10, "with key a (")?;
    exports_image(&new, &format!("image export t/clone {KEYS}"))?;
    new.shut_down()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system test"]
async fn a_tenant_changes_its_keys_and_an_attacker_of_its_certificate_destroys_none() -> Result<()>
{
    let c = with_volume("crypt-tenant")?;
    ogee(&c, "tenant create t")?;
    let tenant = format!("{KEYS} --tls-dir {}", c.join("operator ann --tenant t")?.display());
    ogee(&c, "image import image golden --format raw")?;
    ogee(&c, "snapshot create golden@v1")?;
    ogee(&c, "snapshot share golden@v1")?;
    refused(&c, &format!("volume clone golden@v1 t/vm --encrypt b {tenant}"), 10, "vault/b.key")?;
    refused(&c, &format!("key create a {KEYS}"), 4, "already exists")?;
    ogee(&c, &format!("volume clone golden@v1 t/vm --encrypt a {tenant}"))?;
    ogee(&c, "volume rm t/db --now")?;

    let file = c.path("vault/a.key");
    let old = fs::read_to_string(&file)?;
    ogee(&c, &format!("key rotate a {KEYS}"))?;
    ogee(&c, &format!("volume rekey --from-key a {tenant}"))?;
    let listed = ogee(&c, &format!("key ls {KEYS}"))?;
    ensure!(listed[0]["volumes"] == 2 && listed[1]["volumes"] == 0, "{listed}");
    let new = fs::read_to_string(&file)?.replace(&old, "");
    fs::write(&file, old)?;
    refused(&c, &format!("volume verify --sha256 t/vm {KEYS}"), 10, "has another key")?;
    refused(&c, &format!("volume rekey --from-key a {KEYS}"), 10, "has another key")?;
    refused(&c, &format!("key rotate a {KEYS}"), 4, "this host lacks")?;
    refused(&c, "key create a", 4, "this host lacks")?;
    fs::write(&file, new)?;
    exports_image(&c, &format!("image export id:1@v1 {tenant}"))?;

    let sdk = c.connect().await?;
    let vm = sdk.mds().stat_volume(m::StatVolumeRequest { path: "t/vm".into() }).await?;
    let key = vm.key.clone().map(|key| m::WrappedKey { wrapped: "0".repeat(144), ..key });
    sdk.mds().rekey_volume(m::RekeyVolumeRequest { volume: vm.id, key }).await?;
    refused(&c, &format!("volume verify --sha256 t/vm {KEYS}"), 10, "damaged")?;
    refused(&c, &format!("volume rekey t/vm --to-key a --now {tenant}"), 10, "ann")?;
    ogee(&c, &format!("volume rekey t/vm --to-key a {tenant}"))?;
    exports_image(&c, &format!("image export t/vm {tenant}"))?;

    // The unit tests compare this function with QEMU.
    let command = format!("cat {}/$OGEE_KEY_NAME.key", c.path("vault").display());
    let keys = c.discovery().keyring(None, Some(command))?;
    let data_key = keys.unlock(vm.key.as_ref().expect("encrypted")).await?;
    let name = VolumeRef::parse("t/vm")?;
    let stored = Volume::open_stored(&sdk, &name, OpenMode::ReadOnly, vm.data_key()).await?;
    let expected = data_key.encrypt(1536, image()[1536..][..8192].to_vec().into());
    ensure!(stored.read(1536, 8192).await?.to_vec() == expected);
    c.shut_down()
}

#[test]
#[ignore = "system test"]
fn a_host_without_the_key_disturbs_no_guest_and_goes_on_when_it_gets_it() -> Result<()> {
    let c = Cluster::start("crypt-hosts", 3, 1)?;
    c.logs().begin_faults()?;
    ogee(&c, "key create a")?;
    ogee(&c, "volume create vm --size 16M --sector-size 4096 --encrypt a")?;
    let hide_keys = || fs::rename(c.path("cluster/keys"), c.path("vault"));
    let show_keys = || fs::rename(c.path("vault"), c.path("cluster/keys"));
    let a = HostDaemon::start(&c, "crypt-a")?;
    let mut b = HostDaemon::start(&c, "crypt-b")?;
    a.nbd(&c, "attach vm")?;
    let mut source = Client::connect(&a.socket("vm"))?;

    hide_keys()?;
    for how in ["--steal", "--incoming"] {
        refused(&c, &format!("volume attach --nbd vm {how} {}", b.control()), 10, "with key a (")?;
    }
    let state = format!("--state={}", c.path("crypt-a/state").display());
    let upgrade = ["daemon", "host", "--upgrade", &a.control(), &state];
    ensure!(c.ogee(&upgrade)?.stderr.contains("with key a ("));
    source.write(1)?;
    show_keys()?;
    let _upgraded = c.start_server("crypt-upgraded", &c.path("crypt-a/control"), &upgrade)?;
    assert_eq!(source.read()?, 1);

    // A guest that has begun to migrate no longer depends on the key's file.
    b.nbd(&c, "attach vm --incoming")?;
    let mut destination = Client::connect(&b.socket("vm"))?;
    hide_keys()?;
    assert_eq!(destination.read()?, 1);
    destination.write(2)?;

    b.kill();
    b.revive(&c)?;
    b.wait_for(&c, "state", "waiting")?;
    ensure!(b.listed(&c)?.to_string().contains("with key a ("));
    show_keys()?;
    b.wait_for(&c, "state", "serving")?;
    assert_eq!(Client::connect(&b.socket("vm"))?.read()?, 2);
    c.shut_down()
}
