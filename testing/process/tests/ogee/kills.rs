//! Tasks finish correctly, and leave nothing behind, when an MDS leader or a chunkserver dies.
//!
//! Each failpoint has its own task and its own snapclone, which alone knows the repository by the
//! failpoint's name. All tasks pause at their failpoints, so one kill meets them at every step.
//! Finally, MDS leaders die after they have applied a task's command, but before they reply.

use crate::support::{self, Cli, count_files, noise};
use ogee_test_support::wait;
use ogee_testkit::cluster::Cluster;
use ogee_testkit::process::Process;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Steps at which others may find a task.
const BACKUP: [&str; 9] = [
    "snapshot",
    "run",
    "noted",
    "stored",
    "buried",
    "published",
    "retained",
    "forgotten",
    "tidied",
];
const GROUP: [&str; 5] =
    ["backup-snapshot", "backup-published", "group-noted", "backup-retained", "backup-tidied"];
const RESTORE: [&str; 5] = ["resolved", "created", "noted", "filled", "renamed"];
const HYDRATE: [&str; 3] = ["proved", "pass", "completed"];
const REMOVE: [&str; 3] = ["noted", "begun", "removed"];
/// Commands that snapclones have the MDS carry out, as it writes them in debug form.
const COMMANDS: [&str; 11] = [
    "ServiceTask(Take",
    "ServiceTask(Note",
    "ServiceTask(End",
    "CreateSnapshot",
    "DeleteSnapshot",
    "CreateVolume",
    "AttachVolume",
    "AllocateSegment",
    "DetachVolume",
    "RenameVolume",
    "CompleteBackup",
];
/// Chunks of the image, enough that each chunkserver leads the copyset of some.
const CHUNKS: usize = 6;
const CHUNK: usize = 16 << 20;
/// Bytes of data at the beginning of each.
const DATA: usize = 512 << 10;

/// The cluster with what all tasks are about.
struct World {
    cluster: Cluster,
    /// Of the image.
    sum: String,
    /// A backup of it that stays.
    base: String,
    /// Objects that this backup consists of.
    blocks: usize,
}

impl World {
    fn make() -> Self {
        let cluster = support::start("kills", 3);
        cluster.logs().begin_faults().expect("a quiet start");
        let mut image = vec![0; CHUNKS * CHUNK];
        for (i, chunk) in image.chunks_mut(CHUNK).enumerate() {
            chunk[..DATA].copy_from_slice(&noise(DATA, i as u64 + 1));
        }
        std::fs::write(cluster.path("disk.raw"), image).expect("written");
        cluster.answer(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
        // What groups have besides; it holds nothing.
        cluster.answer(&["volume", "create", "log", "--size", "1M"]);
        let sum = cluster.sha256("golden");
        cluster.answer(&["backup", "init", "--block-size=256K", "--repo", &cluster.repo_url()]);
        let base = by_hand(&cluster);
        let blocks = count_files(&cluster.path("repo/blocks"));
        Self { cluster, sum, base, blocks }
    }

    /// The state after all tasks: their results are complete, and nothing else exists.
    fn is_clean(&self, volumes: &[String], backups: usize) {
        let cluster = &self.cluster;
        for volume in ["golden", "log"] {
            assert_eq!(
                cluster.answer(&["snapshot", "ls", volume]),
                Value::Array(vec![]),
                "snapshots of tasks"
            );
        }
        let mut wanted = [volumes, &["golden", "log"].map(str::to_owned)].concat();
        wanted.sort();
        assert_eq!(cluster.volumes(), wanted);
        for volume in volumes {
            assert_eq!(cluster.sha256(volume), self.sum, "{volume}");
            assert_eq!(
                cluster.answer(&["volume", "show", volume])["backup"],
                "",
                "{volume} needs its backup still"
            );
        }
        let made = cluster.backups();
        assert_eq!(made.len(), backups, "{made:?}");
        assert!(
            made.iter().filter(|b| b["volume"] == "golden").all(|b| b["root"] == made[0]["root"]),
            "{made:?}"
        );
        cluster.answer(&["backup", "gc", "--repo", &cluster.repo_url(), "--abandon-after", "0"]);
        let left =
            ["blocks", "runs", "removed"].map(|kind| count_files(&cluster.path("repo").join(kind)));
        assert_eq!(
            left,
            [self.blocks, 0, 0],
            "objects that nothing refers to, or that are missing"
        );
        for backup in &made {
            let id = backup["backup"].as_str().expect("an identity");
            assert_eq!(
                cluster.answer(&["backup", "verify", id, "--repo", &cluster.repo_url()])["damaged"],
                0
            );
        }
    }
}

/// A backup that no task makes.
fn by_hand(cluster: &Cluster) -> String {
    let made = cluster.answer(&["backup", "create", "golden", "--repo", &cluster.repo_url()]);
    made["backup"].as_str().expect("an identity").to_owned()
}

/// Tasks that are paused, each by its snapclone.
struct PausedTasks<'a> {
    cluster: &'a mut Cluster,
    tasks: Vec<String>,
    /// Each with the file that exists while it pauses.
    snapclones: Vec<(Process, PathBuf)>,
}

impl<'a> PausedTasks<'a> {
    fn new(cluster: &'a mut Cluster) -> Self {
        std::fs::create_dir_all(cluster.path("paused")).expect("made");
        Self { cluster, tasks: vec![], snapclones: vec![] }
    }

    /// Queues a task for its own snapclone, which pauses it at this step.
    fn at(&mut self, step: &str, args: &[&str]) {
        self.queue(step, step, args, &["--background"]);
    }

    /// Only that snapclone knows the repository as `name`.
    fn queue(&mut self, name: &str, step: &str, args: &[&str], how: &[&str]) {
        let config = config_of(name);
        self.cluster.configure(&config, name, "tasks = 1");
        let file = self.cluster.path("paused").join(name);
        self.snapclones.push((self.cluster.snapclone_pausing_at(&config, step, &file), file));
        wait::until("its report", || self.cluster.ok(&["repo", "show", name]).is_ok());
        let task = self.cluster.answer(&[args, &["--repo", name], how].concat());
        self.tasks.push(task["task"].to_string());
    }

    /// Waits until all are at their steps.
    fn all(self) -> Self {
        for (snapclone, file) in &self.snapclones {
            snapclone.wait_until(&file.to_string_lossy(), || file.exists()).expect("paused");
        }
        self
    }

    /// Lets all continue, and waits until all tasks have ended.
    fn resume(self) {
        std::fs::remove_dir_all(self.cluster.path("paused")).expect("removed");
        self.cluster.revive().expect("restarted");
        for task in &self.tasks {
            let done = self.cluster.ended(task);
            assert_eq!(done["state"], "done", "{done}");
        }
    }
}

/// The configuration of a step's snapclone.
fn config_of(step: &str) -> String {
    format!("{step}.toml")
}

#[test]
#[ignore = "system test"]
fn tasks_survive_the_death_of_an_mds_leader_or_a_chunkserver() {
    let mut world = World::make();
    let mut volumes = vec![];
    // Removals begin with backups that nobody needs; later ones take what the tasks made.
    for _ in REMOVE {
        by_hand(&world.cluster);
    }
    for victim in ["mds", "cs-1"] {
        let paused = pause_all(&mut world, victim, &mut volumes);
        let daemon = if victim == "mds" {
            paused.cluster.mds_leader().expect("a leader")
        } else {
            victim.to_owned()
        };
        paused.cluster.kill(&daemon).expect("killed");
        paused.resume();
    }
    leaders_die_before_they_answer(&mut world, &mut volumes);
    // The first one, of each task one or two but for those that were removed, and the last one.
    world.is_clean(&volumes, 1 + 2 * (BACKUP.len() + 2 * GROUP.len()) - REMOVE.len() + 1);
    world.cluster.shut_down().expect("a clean shutdown");
}

/// Pauses a task at each step; names the volumes that they make.
fn pause_all<'a>(world: &'a mut World, round: &str, volumes: &mut Vec<String>) -> PausedTasks<'a> {
    let mut paused = PausedTasks::new(&mut world.cluster);
    let mut others = paused.cluster.backups();
    others.retain(|b| b["backup"] != *world.base && b["volume"] == "golden");
    for (step, backup) in REMOVE.iter().zip(&others) {
        paused.at(
            &format!("remove-{step}"),
            &["backup", "rm", backup["backup"].as_str().expect("an identity")],
        );
    }
    for step in BACKUP {
        paused.at(&format!("backup-{step}"), &["backup", "create", "golden", "--full"]);
    }
    for step in GROUP {
        let args = ["backup", "create", "golden", "log", "--full"];
        paused.queue(&format!("{step}-of-two"), step, &args, &["--background"]);
    }
    for step in RESTORE {
        let volume = format!("{round}/{step}");
        paused.at(&format!("restore-{step}"), &["backup", "restore", &world.base, &volume]);
        volumes.push(volume);
    }
    for step in HYDRATE {
        let volume = format!("{round}/lazy-{step}");
        let step = format!("hydrate-{step}");
        paused.queue(
            &step,
            &step,
            &["backup", "restore", &world.base, &volume],
            &["--lazy", "--repo-config", &config_of(&step)],
        );
        volumes.push(volume);
    }
    paused.at("gc-collected", &["backup", "gc"]);
    paused.all()
}

/// One leader after the other carries a command out and dies, so that a snapclone repeats what is
/// done already.
fn leaders_die_before_they_answer(world: &mut World, volumes: &mut Vec<String>) {
    let cluster = &mut world.cluster;
    let folder = cluster.path("fatal-commands");
    for node in ["mds-1", "mds-2", "mds-3"] {
        cluster.kill(node).expect("killed");
    }
    revive_until_all_died(cluster, &folder);
    let made = ["last/restored", "last/lazy"].map(str::to_owned);
    let lazy = [
        "backup",
        "restore",
        &world.base,
        &made[1],
        "--lazy",
        "--repo",
        "main",
        "--repo-config",
        "snapclone.toml",
    ];
    let tasks = [
        cluster.queue(&["backup", "create", "golden", "--full"]),
        cluster.queue(&["backup", "restore", &world.base, &made[0]]),
        cluster.answer(&lazy)["task"].to_string(),
    ];
    volumes.extend(made);
    std::fs::create_dir(&folder).expect("made");
    for command in COMMANDS {
        std::fs::write(folder.join(command), "").expect("written");
    }
    let _snapclone = cluster.snapclone();
    revive_until_all_died(cluster, &folder);
    for task in &tasks {
        let done = cluster.ended(task);
        assert_eq!(done["state"], "done", "{done}");
    }
    // What a cancelled task began is undone, and the leader dies over that.
    let given_up =
        cluster.queue(&["backup", "restore", &world.base, "last/given-up", "--bandwidth", "64KiB"]);
    cluster.wait_task("the first bytes", &given_up, |t| t["done_bytes"].as_u64() > Some(0));
    std::fs::write(folder.join("DeleteVolume { takes: true"), "").expect("written");
    cluster.answer(&["task", "cancel", &given_up]);
    revive_until_all_died(cluster, &folder);
    cluster.wait_task("it to be undone", &given_up, |t| t["state"] == "cancelled");
}

/// Restarts MDS nodes with the failpoint, until each file in `folder` has killed a leader.
fn revive_until_all_died(cluster: &mut Cluster, folder: &Path) {
    let failpoint = format!("mds-applied=return(kill:{})", folder.display());
    let environment = [("FAILPOINTS", failpoint.as_str())];
    let commands = count_files(folder);
    let died = wait::for_count("each command to kill a leader", commands as u64, || {
        // This fails if the next leader dies meanwhile.
        drop(cluster.revive_with(&environment));
        Ok((commands - count_files(folder)) as u64)
    });
    let left: Vec<_> = std::fs::read_dir(folder).into_iter().flatten().flatten().collect();
    assert!(died.is_ok(), "the MDS never applied {left:?}");
    cluster.revive_with(&environment).expect("restarted");
}
