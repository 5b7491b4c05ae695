//! `--boots`: the time from power-on to the guest's prompt. Guests boot from a local clone, and
//! from a backup with and without a boot profile.
//!
//! There are two backups of one image. One has a profile, recorded during a boot from a local
//! clone. Every boot gets a new volume, and no hydration runs. A failpoint delays each read of the
//! repository by [`DELAY_MS`], so this part needs a build with test hooks. It does not model
//! limited bandwidth or other guests.

use crate::machine::{Environment, MACHINE_FACTS};
use crate::markdown::{Column, fixed, table};
use anyhow::{Context, Result, ensure};
use ogee_common::clock;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::vhost::{Readiness, VhostBackend};
use ogee_vm_tests::image::Image;
use ogee_vm_tests::qemu::QemuDisk;
use ogee_vm_tests::vm::Vm;
use std::path::Path;
use std::time::Duration;

/// The simulated latency of a remote repository.
const DELAY_MS: u32 = 25;
const LOCAL: &str = "a local clone";
const WITH: &str = "the backup, with a boot profile";
const WITHOUT: &str = "the backup, without one";
/// How much longer a boot from a backup may take than one from a local clone.
const TARGET: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Boots {
    from: &'static str,
    took: Vec<Duration>,
}

impl Boots {
    fn median(&self) -> Duration {
        let mut sorted = self.took.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }
}

/// Boots `rounds` guests of each kind. `program` must have test hooks.
pub(crate) fn measure(program: &Path, rounds: u32) -> Result<Vec<Boots>> {
    let image = Image::golden()?;
    let cluster = Cluster::start_of(program, "bench-boots", 3, 1)?;
    let folder = cluster.folder().to_owned();
    let url = format!("file://{}", folder.join("repo").display());
    let config = folder.join("snapclone.toml");
    let profile = folder.join("profile");
    let config = text(&config)?;
    let profile = text(&profile)?;
    let mds = cluster.mds();
    std::fs::write(
        config,
        format!("mds = {mds:?}\n[[repository]]\nname = \"main\"\nurl = \"{url}\"\n"),
    )?;
    cluster.ok(&["image", "import", &image.raw.to_string_lossy(), "golden"])?;
    let backup = |cluster: &Cluster| -> Result<String> {
        let made = cluster.json(&["backup", "create", "golden", "--repo", &url, "--json"])?;
        Ok(made["backup"].as_str().with_context(|| format!("no backup in {made}"))?.to_owned())
    };
    cluster.ok(&["backup", "init", "--repo", &url])?;
    let with = backup(&cluster)?;
    let without = backup(&cluster)?;
    // This first boot also warms the page cache for all measured boots.
    cluster.ok(&["clone", "golden", "recorded"])?;
    boot(&cluster, "recorded", &["--record-profile", profile])?;
    cluster.ok(&["backup", "profile", "record", &with, "--from", profile, "--repo", &url])?;
    let mut all: Vec<Boots> =
        [LOCAL, WITH, WITHOUT].map(|from| Boots { from, took: vec![] }).into();
    let mut number = 0;
    for round in 1..=rounds {
        for kind in &mut all {
            let name = format!("boot-{number}");
            number += 1;
            let access = ["--repo-config", config];
            match kind.from {
                LOCAL => cluster.ok(&["clone", "golden", &name])?,
                from => {
                    let id = if from == WITH { &with } else { &without };
                    let restore =
                        ["restore", id, &name, "--lazy", "--no-hydrate", "--repo", "main"];
                    cluster.ok(&[&restore[..], &access].concat())?
                }
            };
            let took = boot(&cluster, &name, &access)?;
            println!("round {round}: from {}: {:.1} s", kind.from, took.as_secs_f64());
            kind.took.push(took);
        }
    }
    cluster.shut_down()?;
    Ok(all)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not valid UTF-8")
}

/// Returns the time from power-on to the prompt.
fn boot(cluster: &Cluster, volume: &str, options: &[&str]) -> Result<Duration> {
    let socket = cluster.folder().join("boot.sock");
    let log = format!("bench-{volume}-vhost");
    let backend =
        VhostBackend::start(&log, cluster.program(), &socket, Readiness::ReadyLine, |command| {
            command.env("OGEE_MDS", cluster.mds().join(","));
            command.env("FAILPOINTS", format!("repository-read=sleep({DELAY_MS})"));
            command.args(["vhost-blk", volume, "--socket"]).arg(&socket).args(options);
        })?;
    let start = clock::now();
    let mut vm = Vm::boot(&format!("bench-{volume}"), &QemuDisk::of(&backend))?;
    let took = start.elapsed();
    ensure!(vm.disk_errors()?.is_empty(), "the guest saw errors of its disk");
    vm.power_off()?;
    backend.stop()?;
    Ok(took)
}

pub(crate) fn generated(environment: &Environment, all: &[Boots]) -> String {
    let title = "From power-on to the guest's prompt";
    let how = format!(
        "The repository is on the same disk, and each read of an object is delayed by\n\
        {DELAY_MS} ms. Without KVM the guest is emulated, and its CPU dominates the\n\
        boot. The target is at most 5 s more than from a local clone.\n\n"
    );
    let local = all.iter().find(|boots| boots.from == LOCAL).map_or(Duration::ZERO, Boots::median);
    let seconds = |took: Option<&Duration>| fixed(took.map(Duration::as_secs_f64), 1);
    let more = |boots: &Boots| {
        (boots.from != LOCAL).then(|| boots.median().as_secs_f64() - local.as_secs_f64())
    };
    let verdict = |more| if more <= TARGET.as_secs_f64() { "met" } else { "**missed**" };
    let columns: &[Column<'_, Boots>] = &[
        ("from", &|b| b.from.to_owned()),
        ("boots", &|b| b.took.len().to_string()),
        ("median s", &|b| seconds(Some(&b.median()))),
        ("min", &|b| seconds(b.took.iter().min())),
        ("max", &|b| seconds(b.took.iter().max())),
        ("more than local", &|b| more(b).map_or_else(String::new, |more| format!("{more:+.1}"))),
        ("", &|b| more(b).map_or("", verdict).to_owned()),
    ];
    environment.heading(title, |name| MACHINE_FACTS.contains(&name)) + &how + &table(all, columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boots_are_compared_with_local_ones() {
        let boots =
            |from, seconds: [u64; 3]| Boots { from, took: seconds.map(Duration::from_secs).into() };
        let all =
            [boots(LOCAL, [12, 10, 11]), boots(WITH, [13, 12, 40]), boots(WITHOUT, [30, 17, 16])];
        let text = generated(&Environment::default(), &all);
        assert!(text.contains("25 ms"), "{text}");
        assert!(text.contains("| a local clone | 3 | 11.0 | 10.0 | 12.0 |  |  |"), "{text}");
        assert!(
            text.contains("| 13.0 | 12.0 | 40.0 | +2.0 | met |")
                && text.contains("| 17.0 | 16.0 | 30.0 | +6.0 | **missed** |"),
            "{text}"
        );
    }
}
