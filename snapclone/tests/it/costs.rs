//! What operations cost in requests and bytes, with few backups in the repository and with many.
//! `make bench ONLY=backups` runs this with 10,000 backups (`OGEE_BACKUPS`) and prints the table.

use crate::incremental::Disk;
use crate::support::{BLOCK, open, source};
use ogee_common::id::LayerId;
use ogee_proto::mds::Keep;
use ogee_snapclone::{
    Asker, Backend, Index, Repository, Retention, Scope, Source, Start, Throttle, Traffic, export,
};
use tempfile::TempDir;

/// Backups on a page. The small repository has a second page too.
const PAGE: usize = 4;

struct Fleet {
    folder: TempDir,
    backend: Backend,
    repo: Repository,
    disk: Disk,
    backups: u64,
}

impl Fleet {
    async fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let backend = Backend::directory(folder.path());
        let repo = open(backend.clone(), None).await.expect("opened");
        let mut disk = Disk::new(BLOCK);
        disk.write(0, 1);
        Self { folder, backend, repo, disk, backups: 0 }
    }

    /// Backs up volume 1, which never changes, or a clone of it.
    async fn back_up(&mut self, volume: u64) -> Index {
        self.backups += 1;
        let snapshot = self.disk.snapshot();
        let mut positions = snapshot.positions.clone();
        if volume != 1 {
            positions.insert(0, positions[0]);
            positions[0].layer = LayerId(volume);
        }
        let source = Source { positions, snapshot_unix_ms: self.backups, ..source(volume, "s") };
        let made = export(&self.repo, &snapshot, source, &Throttle::default(), |_| ()).await;
        let index = made.expect("backed up").index;
        // Append-only keys leave the run's record behind.
        let runs = self.folder.path().join(format!("runs/{}", index.disk));
        std::fs::create_dir_all(&runs).expect("a folder");
        std::fs::write(runs.join(index.key().to_string()), "").expect("written");
        index
    }

    /// Every other backup is of volume 1; the rest are of a new volume each.
    async fn grow_to(&mut self, backups: u64) {
        while self.backups < backups {
            self.back_up(if self.backups.is_multiple_of(2) { 1 } else { self.backups + 1 }).await;
        }
    }

    async fn costs(&mut self) -> Vec<(&'static str, Traffic)> {
        let backend = self.backend.clone();
        let mut before = backend.traffic();
        let mut costs = vec![];
        let mut count = |what| {
            costs.push((what, backend.traffic().since(&before)));
            before = backend.traffic();
        };
        let index = self.back_up(1).await;
        count("back up an unchanged volume");
        let retention = Some(Retention::new(&Keep { last: 1, ..Keep::default() }, ""));
        let mut of_policy = [index.clone()];
        of_policy[0].retention = retention;
        assert_eq!(self.repo.displaced_by(&of_policy).await.expect("read"), []);
        count("its retention, with append-only keys");
        self.back_up(self.backups + 1).await;
        count("back up a new clone");
        let repo = &self.repo;
        assert_eq!(repo.find(&index.id.to_string()).await.expect("found"), index);
        count("find a backup by id");
        assert_eq!(repo.find("vms/1").await.expect("found"), index);
        count(BY_NAME);
        for (what, volume) in [("a page of all", None), ("a page of one volume", Some("vms/1"))] {
            let page = repo.list(volume, Start::After(index.key()), PAGE, &Asker::default()).await;
            assert_eq!(page.expect("listed").backups.len(), PAGE);
            count(what);
        }
        let tenant = Scope::Tenant { cluster: index.disk.cluster, name: "vms".to_owned() };
        assert_eq!(repo.entries(&tenant, Start::Newest, PAGE).await.expect("listed").len(), PAGE);
        count("the keys of a tenant's page");
        costs
    }
}

/// It lists up to 1,000 keys, to see past backups that are dated in the future.
const BY_NAME: &str = "find a volume's newest by name";

#[tokio::test]
async fn costs_do_not_grow_with_the_repository() {
    let many = std::env::var("OGEE_BACKUPS").map_or(100, |text| text.parse().expect("a number"));
    let mut fleet = Fleet::new().await;
    fleet.grow_to(10).await;
    let small = fleet.costs().await;
    fleet.grow_to(many).await;
    let large = fleet.costs().await;
    println!("| with 10 / {many} backups | requests | keys listed | bytes read | bytes written |");
    for ((what, small), (_, large)) in small.iter().zip(&large) {
        let cell = |of: fn(&Traffic) -> u64| format!("{} / {}", of(small), of(large));
        let cells = [
            cell(|t| t.requests()),
            cell(|t| t.listed_keys),
            cell(|t| t.read_bytes),
            cell(|t| t.written_bytes),
        ];
        println!("| {what} | {} |", cells.join(" | "));
        assert!(small.requests() > 0 && large.requests() == small.requests(), "{what}");
        assert!(large.listed_keys <= if *what == BY_NAME { 1032 } else { 32 }, "{what}");
    }
}
