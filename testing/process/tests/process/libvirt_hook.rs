//! The hook and two hosts' daemons, with libvirt's events in orders that are hard to provoke.

use anyhow::{Context, Result, ensure};
use ogee_testkit::cluster::Cluster;
use std::path::PathBuf;

const UUID: &str = "0e4f6a52-1c1d-4b0e-9d57-3f1b6c8a9e21";

pub(super) struct Host<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) folder: PathBuf,
}

impl Host<'_> {
    pub(super) fn control(&self) -> String {
        format!("--control={}/control", self.folder.display())
    }

    /// Returns the filtered XML. `event` may include further arguments, separated by spaces.
    pub(super) fn event(&self, event: &str, xml: &str) -> Result<String> {
        let input = self.folder.join("input");
        std::fs::write(&input, xml.replace("/run/ogee", &self.folder.to_string_lossy()))?;
        let mut command = self.cluster.command(&["daemon", "libvirt-hook", &self.control()]);
        command.args(["--connect=test:///default", "--domains"]).arg(&self.folder);
        command.arg("one").args(event.split(' '));
        let done = command.stdin(std::fs::File::open(input)?).output()?;
        ensure!(done.status.success(), "{event}: {}", String::from_utf8_lossy(&done.stderr));
        Ok(String::from_utf8(done.stdout)?)
    }

    pub(super) fn refuses(&self, xml: &str, why: &str) -> Result<()> {
        let refusal = self.event("prepare", xml).err().context(format!("not refused: {why}"))?;
        ensure!(refusal.to_string().contains(why), "expected {why:?}: {refusal}");
        self.event("release", xml).map(drop)
    }

    /// Starts the domain, and returns its XML as `record-boot` would leave it.
    pub(super) fn start(&self, xml: &str) -> Result<String> {
        self.event("prepare", xml)?;
        self.event("started", xml)?;
        let served = self.served()?;
        let disks =
            served.iter().map(|it| format!("<disk id={} epoch='{}'/>", it["disk"], it["boot"]));
        let boot = format!("<boot xmlns='urn:ogee:boot'>{}</boot>", disks.collect::<String>());
        Ok(xml.replace("<metadata/>", &format!("<metadata>{boot}</metadata>")))
    }

    pub(super) fn served(&self) -> Result<Vec<serde_json::Value>> {
        Ok(serde_json::from_value(self.cluster.json(&["volume", "attached", &self.control()])?)?)
    }
}

pub(super) fn domain(disks: &str) -> String {
    format!(
        "<domain><name>one</name><uuid>{UUID}</uuid><metadata/><devices>{disks}</devices></domain>"
    )
}

#[test]
#[ignore = "system test"]
fn a_guest_gets_its_disks_only_in_the_state_that_it_knows() -> Result<()> {
    let cluster = Cluster::start("libvirt-hook", 3, 1)?;
    cluster.logs().expect("volume is not served");
    let [a, b] = ["a", "b"].map(|name| Host { cluster: &cluster, folder: cluster.path(name) });
    let mut daemons = vec![];
    for (name, host) in [("libvirt-hook-a", &a), ("libvirt-hook-b", &b)] {
        std::fs::create_dir(&host.folder)?;
        let serve = ["daemon", "host", &host.control()];
        daemons.push(cluster.start_server(name, &host.folder.join("control"), &serve)?);
    }
    let mut disks = String::new();
    for (volume, kind) in [("first", "--nbd"), ("second", "--target=vdb")] {
        cluster.ok(&["volume", "create", volume, "--size", "1M"])?;
        disks += &cluster.ok(&["volume", "libvirt-xml", volume, "--disk-only", kind])?;
    }
    let xml = domain(&disks);

    let named = "<disk type='vhostuser'><source path='/run/ogee/first.sock'/></disk>";
    a.refuses(&domain(named), "ogee volume libvirt-xml first --disk-only")?;
    a.refuses(&xml.replace(".sock", "0.sock"), "vdb")?;
    ensure!(a.served()?.is_empty(), "the first disk stays attached");
    a.refuses(&domain(&disks.repeat(2)), "the same volume")?;
    let running = a.start(&xml)?;
    let copy = xml.replace("0e4f6a52", "00000000");
    a.refuses(&copy, "ogee vm clone")?;
    b.refuses(&copy, "ogee vm clone")?;
    std::os::unix::fs::symlink(&a.folder, cluster.path("link"))?;
    a.refuses(&copy.replace("/run/ogee", "/run/ogee/../link"), "ogee vm clone")?;
    ensure!(a.served()?.len() == 2, "the copy's end has freed the original's disks");

    no_boot_passes_for_a_migration(&b, &xml, &running)?;
    a.event("release", &domain(""))?;
    ensure!(a.served()?.is_empty(), "unplugged disks stay attached");
    a_save_is_restored_once(&a, &b, &xml, &running)?;
    memory_is_refused_if_its_guest_ran_on(&a, &xml)?;

    a.start(&xml)?;
    b.refuses(&b.event("migrate", &running)?, "caches would damage it")?;
    a.event("release", &xml)?;
    for daemon in daemons {
        daemon.stop()?;
    }
    cluster.shut_down()
}

fn no_boot_passes_for_a_migration(to: &Host<'_>, defined: &str, running: &str) -> Result<()> {
    to.event("migrate", running)?;
    to.refuses(defined, "attached")?;
    to.refuses(running, "attached")?;

    let offline = to.event("migrate", running)?;
    std::fs::write(to.folder.join("one.xml"), &offline)?;
    to.refuses(&offline, "attached")?;

    let undefined = to.event("migrate", running)?;
    for file in std::fs::read_dir(&to.folder)? {
        let path = file?.path();
        if path.extension() == Some("arrival".as_ref()) {
            std::fs::File::open(path)?.set_modified(std::time::UNIX_EPOCH)?;
        }
    }
    to.refuses(&undefined, "attached")?;

    let aborted = to.event("migrate", running)?;
    to.event("prepare", &aborted)?;
    to.event("release", &aborted)?;
    to.refuses(&aborted, "attached")?;
    to.refuses(&to.event("migrate", defined)?, "ogee daemon record-boot one")
}

fn a_save_is_restored_once(a: &Host<'_>, b: &Host<'_>, defined: &str, saved: &str) -> Result<()> {
    a.refuses(&a.event("restore", defined)?, "--force-boot")?;
    // A boot that lacks its second disk leaves the first one alone.
    a.refuses(&defined.replace(".sock", "0.sock"), "ogee trash ls")?;
    // QEMU fails twice.
    for _ in 0..2 {
        let xml = b.event("restore", saved)?;
        b.event("prepare", &xml)?;
        b.event("release", &xml)?;
    }
    b.start(&b.event("restore", saved)?)?;
    b.event("release", saved)?;
    a.refuses(&a.event("restore", saved)?, "--force-boot")?;
    b.refuses(&b.event("restore", saved)?, "--force-boot")
}

fn memory_is_refused_if_its_guest_ran_on(host: &Host<'_>, defined: &str) -> Result<()> {
    let snapshot = host.start(defined)?;
    host.event("release end destroyed", &snapshot)?;
    host.refuses(&host.event("restore", &snapshot)?, "kept running")?;

    let saved = host.start(defined)?;
    host.event("release end saved", &saved)?;
    host.start(&host.event("restore", &saved)?)?;
    host.event("release end shutdown", &saved).map(drop)
}
