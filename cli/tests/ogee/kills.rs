//! Tasks whose daemon lives while others die: the leader of the MDS, and a chunkserver, with tasks
//! held at each of their steps; and leaders of the MDS that have carried a command of a task out
//! and told nobody. The end is the same as if nobody had died, and nothing is left.
//!
//! One cluster of three MDS nodes. A task of each step has a snapclone of its own, which alone
//! knows the repository by the step's name, holds it there and renews its lease; so one death is
//! met at all steps. Then all go on.

use crate::cluster::{Cluster, LIMIT, Snapclone, count_files, noise};
use ogee_common::clock::now;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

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
const GROUP: [&str; 5] = ["snapshotted", "published", "noted", "retained", "tidied"];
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
/// Chunks of the image, in as many copysets: of some of them any chunkserver leads.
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
        let cluster = Cluster::up(&["--mds", "3"]);
        cluster.logs.begin_faults().expect("a quiet start");
        let mut image = vec![0; CHUNKS * CHUNK];
        for (i, chunk) in image.chunks_mut(CHUNK).enumerate() {
            chunk[..DATA].copy_from_slice(&noise(DATA, i as u64 + 1));
        }
        std::fs::write(cluster.path("disk.raw"), image).expect("written");
        cluster.json(&["image", "import", "disk.raw", "golden", "--format", "raw"]);
        // What groups have besides; it holds nothing.
        cluster.json(&["volume", "create", "log", "--size", "1M"]);
        let sum = cluster.checksum("golden");
        cluster.json(&["backup", "init", "--block-size=256K", "--repo", &cluster.url()]);
        let base = by_hand(&cluster);
        let blocks = count_files(&cluster.path("repo/blocks"));
        Self { cluster, sum, base, blocks }
    }

    /// The state after all tasks: what was wished is there, whole, and nothing else.
    fn is_clean(&self, volumes: &[String], backups: usize) {
        let cluster = &self.cluster;
        for volume in ["golden", "log"] {
            assert_eq!(
                cluster.json(&["snapshot", "ls", volume]),
                Value::Array(vec![]),
                "snapshots of tasks"
            );
        }
        let mut wanted = [volumes, &["golden", "log"].map(str::to_owned)].concat();
        wanted.sort();
        assert_eq!(cluster.volumes(), wanted);
        for volume in volumes {
            assert_eq!(cluster.checksum(volume), self.sum, "{volume}");
            assert_eq!(
                cluster.json(&["volume", "info", volume])["backup"],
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
        cluster.json(&["backup", "gc", "--repo", &cluster.url(), "--abandon-after", "0"]);
        let left = ["blocks", "runs", "removals"]
            .map(|kind| count_files(&cluster.path("repo").join(kind)));
        assert_eq!(
            left,
            [self.blocks, 0, 0],
            "objects that nothing refers to, or that are missing"
        );
        for backup in &made {
            let id = backup["backup"].as_str().expect("an identity");
            assert_eq!(
                cluster.json(&["backup", "verify", id, "--repo", &cluster.url()])["damaged"],
                0
            );
        }
    }
}

/// A backup that no task makes.
fn by_hand(cluster: &Cluster) -> String {
    let made = cluster.json(&["backup", "create", "golden", "--repo", &cluster.url()]);
    made["backup"].as_str().expect("an identity").to_owned()
}

/// Tasks that are held, each by its snapclone.
struct Held<'a> {
    cluster: &'a Cluster,
    tasks: Vec<String>,
    /// Each with the file that is there while it holds.
    snapclones: Vec<(Snapclone, PathBuf)>,
}

impl<'a> Held<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        std::fs::create_dir_all(cluster.path("held")).expect("made");
        Self { cluster, tasks: vec![], snapclones: vec![] }
    }

    /// Leaves a task to a snapclone of its own, which holds it at this step.
    fn at(&mut self, step: &str, args: &[&str]) {
        self.leave(step, args, &["--detach"]);
    }

    fn leave(&mut self, step: &str, args: &[&str], how: &[&str]) {
        let config = config_of(step);
        self.cluster.configure(&config, (step, 1));
        let task = self.cluster.json(&[args, &["--repo", step], how].concat());
        self.tasks.push(task["task"].to_string());
        let file = self.cluster.path("held").join(step);
        self.snapclones
            .push((self.cluster.snapclone_with(&config, ("OGEE_SNAPCLONE_HOLD_AT", &file)), file));
    }

    /// Waits until all are at their steps.
    fn all(mut self) -> Self {
        let deadline = now() + LIMIT;
        for (snapclone, file) in &mut self.snapclones {
            while !file.exists() {
                assert!(
                    !snapclone.has_ended() && now() < deadline,
                    "nobody came to step {}\n{}",
                    file.display(),
                    self.cluster.log()
                );
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        self
    }

    /// Lets all go on, and waits until all tasks have ended.
    fn go_on(self) {
        std::fs::remove_dir_all(self.cluster.path("held")).expect("removed");
        self.cluster.json(&["dev", "up"]);
        for task in &self.tasks {
            let done = self.cluster.until("the task to end", task, |t| t["ended_unix_ms"] != 0);
            assert_eq!(done["state"], "done", "{done}\n{}", self.cluster.log());
        }
    }
}

/// The configuration of a step's snapclone.
fn config_of(step: &str) -> String {
    format!("{step}.toml")
}

fn kill(cluster: &Cluster, daemon: &str) {
    let status = cluster.json(&["dev", "status"]);
    let daemons = status["daemons"].as_array().expect("a list");
    let pid = daemons.iter().find(|d| d["name"] == daemon).expect("known")["pid"].to_string();
    assert!(Command::new("kill").args(["-KILL", &pid]).status().expect("kill runs").success());
}

fn mds_leader(cluster: &Cluster) -> String {
    let status = cluster.json(&["status"]);
    let nodes = status["mds"].as_array().expect("a list");
    format!("mds-{}", nodes.iter().find(|node| node["leader"] == true).expect("a leader")["id"])
}

#[test]
fn tasks_come_to_the_same_end_whoever_else_dies() {
    let world = World::make();
    let mut volumes = vec![];
    // Removals begin with backups that nobody needs; later ones take what the tasks made.
    for _ in REMOVE {
        by_hand(&world.cluster);
    }
    for victim in ["mds", "cs-1"] {
        let start = now();
        let held = hold_all(&world, victim, &mut volumes);
        println!("{} tasks held after {:?}", held.tasks.len(), now() - start);
        let daemon = if victim == "mds" { mds_leader(&world.cluster) } else { victim.to_owned() };
        kill(&world.cluster, &daemon);
        held.go_on();
        println!("{daemon} killed, all ended after {:?}", now() - start);
    }
    leaders_die_before_they_answer(&world, &mut volumes);
    // The first one, of each task one or two but for those that were removed, and the last one.
    world.is_clean(&volumes, 1 + 2 * (BACKUP.len() + 2 * GROUP.len()) - REMOVE.len() + 1);
}

/// Holds a task at each step; names the volumes that they make.
fn hold_all<'a>(world: &'a World, round: &str, volumes: &mut Vec<String>) -> Held<'a> {
    let mut held = Held::new(&world.cluster);
    let mut others = world.cluster.backups();
    others.retain(|b| b["backup"] != *world.base && b["volume"] == "golden");
    for (step, backup) in REMOVE.iter().zip(&others) {
        held.at(
            &format!("remove-{step}"),
            &["backup", "rm", backup["backup"].as_str().expect("an identity")],
        );
    }
    for step in BACKUP {
        held.at(&format!("backup-{step}"), &["backup", "create", "golden", "--full"]);
    }
    for step in GROUP {
        held.at(&format!("group-{step}"), &["backup", "create", "golden", "log", "--full"]);
    }
    for step in RESTORE {
        let volume = format!("{round}/{step}");
        held.at(&format!("restore-{step}"), &["restore", &world.base, &volume]);
        volumes.push(volume);
    }
    for step in HYDRATE {
        let volume = format!("{round}/lazy-{step}");
        let step = format!("hydrate-{step}");
        held.leave(
            &step,
            &["restore", &world.base, &volume],
            &["--lazy", "--repo-config", &config_of(&step)],
        );
        volumes.push(volume);
    }
    held.at("gc-collected", &["backup", "gc"]);
    held.all()
}

/// One leader after the other carries a command out and dies, so that a snapclone repeats what is
/// done already.
fn leaders_die_before_they_answer(world: &World, volumes: &mut Vec<String>) {
    let cluster = &world.cluster;
    let start = now();
    let made = ["last/restored", "last/lazy"].map(str::to_owned);
    let lazy = [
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
        cluster.leave(&["backup", "create", "golden", "--full"]),
        cluster.leave(&["restore", &world.base, &made[0]]),
        cluster.json(&lazy)["task"].to_string(),
    ];
    volumes.extend(made);
    let folder = cluster.path("last");
    std::fs::create_dir(&folder).expect("made");
    for command in COMMANDS {
        std::fs::write(folder.join(command), "").expect("written");
    }
    let _snapclone = cluster.snapclone("");
    revive_until_all_died(cluster, &folder);
    for task in &tasks {
        let done = cluster.until("the task to end", task, |t| t["ended_unix_ms"] != 0);
        assert_eq!(done["state"], "done", "{done}\n{}", cluster.log());
    }
    // What a cancelled task began is undone, and the leader dies over that.
    let given_up = cluster.leave(&["restore", &world.base, "last/given-up", "--throttle", "64KiB"]);
    cluster.until("it to be under way", &given_up, |t| t["done_bytes"].as_u64() > Some(0));
    std::fs::write(folder.join("Taking(Delete"), "").expect("written");
    cluster.json(&["task", "cancel", &given_up]);
    revive_until_all_died(cluster, &folder);
    cluster.until("it to be undone", &given_up, |t| t["state"] == "cancelled");
    println!(
        "{} leaders died before they answered, all ended after {:?}",
        COMMANDS.len() + 1,
        now() - start
    );
}

/// Starts dead daemons again until the last file is gone, and with it the last leader that was to
/// die.
fn revive_until_all_died(cluster: &Cluster, folder: &Path) {
    let deadline = now() + LIMIT;
    while count_files(folder) > 0 {
        // It fails when the next one dies while it waits.
        cluster.run(&["dev", "up", "--timeout", "5"]);
        let left: Vec<_> = std::fs::read_dir(folder)
            .expect("a folder")
            .flatten()
            .map(|file| file.file_name())
            .collect();
        assert!(now() < deadline, "nobody has the MDS do this: {left:?}\n{}", cluster.log());
    }
    cluster.json(&["dev", "up"]);
}
