//! Plans for repositories that have indexes and records, but no data.

use super::choice::Choice;
use super::plan::Target;
use super::record::RecordedVolume;
use super::*;
use crate::Backend;
use crate::index::{
    BackupGroup, BackupId, BackupReason, Index, encode_index, leaf_content, ref_text,
};
use crate::layout::{BlockRef, index_key};
use crate::repository::{NewRepository, Repository};
use ogee_common::id::VolumeId;
use ogee_common::owner::{DiskId, Owner, OwnerKind};
use ogee_proto::mds as m;

const CLUSTER: u64 = 7;

fn disk(volume: u64) -> DiskId {
    DiskId { cluster: CLUSTER, volume: VolumeId(volume), snapshot: None }
}

/// Its id is 100 times the volume's, plus the time.
fn backup(volume: u64, path: &str, time: u64) -> Index {
    Index {
        id: BackupId(volume * 100 + time),
        disk: disk(volume),
        volume: path.to_owned(),
        snapshot_unix_ms: time,
        parent: None,
        page_bytes: 1000,
        own_bytes: 10,
        ..crate::index::tests::sample()
    }
}

/// The backups of a VM's two disks, `a` and `b`.
fn vm(time: u64) -> [Index; 2] {
    let owner = Some(Owner { kind: OwnerKind::Vm, id: "1".into(), name: "db".into() });
    [backup(1, "a", time), backup(2, "b", time)].map(|index| Index {
        group: Some(BackupGroup { point: time, members: vec![disk(1), disk(2)] }),
        settings: VolumeSettings { owner: owner.clone(), ..Default::default() },
        ..index
    })
}

struct Scenario {
    repo: Repository,
    target: Target,
    folder: tempfile::TempDir,
}

impl Scenario {
    /// The target has room for 1,960 bytes.
    async fn new(backups: &[Index]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let backend = Backend::directory(folder.path());
        let repo = Repository::create(backend, NewRepository::default()).await.unwrap();
        let state = m::ChunkserverState::Up.into();
        let target = Target {
            pools: vec![m::Pool { replicas: 1, ..Default::default() }],
            chunkservers: vec![m::Chunkserver {
                free_bytes: Some(2000),
                state,
                ..Default::default()
            }],
            ..Default::default()
        };
        let scenario = Self { repo, target, folder };
        scenario.add(backups).await;
        scenario
    }

    async fn add(&self, backups: &[Index]) {
        for index in backups {
            let key = index_key(index.id);
            let object = encode_index(&self.repo.codec, &key, Some(index));
            assert!(self.repo.backend.create(&key, object).await.unwrap());
            self.repo.link(index).await.unwrap();
        }
    }

    async fn record(&self, taken_unix_ms: u64, volumes: &[(u64, &str)]) {
        let volume = |&(id, path): &(u64, &str)| RecordedVolume {
            id,
            path: path.into(),
            ..Default::default()
        };
        let volumes = volumes.iter().map(volume).collect();
        let record = SiteRecord { cluster: CLUSTER, taken_unix_ms, volumes, ..Default::default() };
        self.repo.store_site_record(record).await.unwrap();
    }

    async fn block(&self, content: &[u8]) -> BlockRef {
        let block = BlockRef { run: 1, address: self.repo.codec.address(&[content]) };
        let object = self.repo.codec.encode(&block.key(), content);
        self.repo.backend.create(&block.key(), object).await.unwrap();
        block
    }

    fn damage(&self, key: &str) {
        let path = self.folder.path().join(key);
        std::fs::remove_file(&path).unwrap();
        std::fs::write(path, "corruption").unwrap();
    }

    fn target_has(&mut self, path: &str, origin: Option<m::Origin>) {
        let volume =
            m::Volume { id: 1, cluster: 8, path: path.into(), origin, ..Default::default() };
        self.target.has.volumes.push(volume);
    }

    async fn plan(&self) -> SitePlan {
        let survey = Sites::list(&self.repo).await.unwrap().survey(CLUSTER).await.unwrap();
        SitePlan::make(&survey, Choice::make(&survey).await.unwrap(), &self.target).await.unwrap()
    }

    /// Each volume to restore as `PATH=BACKUP`.
    async fn volumes(&self) -> String {
        let volumes = self.plan().await.outline.volumes;
        Vec::from_iter(volumes.iter().map(|v| format!("{}={}", v.path, v.backup.0))).join(" ")
    }

    async fn notes(&self) -> Vec<SiteNote> {
        let notes = self.plan().await.outline.notes;
        notes.into_iter().filter(|note| *note != SiteNote::NoRecord).collect()
    }
}

#[tokio::test]
async fn the_newer_of_record_and_backup_says_whether_a_volume_exists_and_what_it_is_called() {
    let foreign = Index { disk: DiskId { cluster: 9, ..disk(2) }, ..backup(2, "test", 90) };
    let s = Scenario::new(&[backup(1, "gone", 10), backup(2, "old", 10), foreign]).await;
    s.record(11, &[(1, "gone"), (2, "old")]).await;
    s.record(20, &[(2, "gone"), (3, "bare")]).await;
    assert_eq!(s.volumes().await, "gone=210");
    assert_eq!(s.notes().await, [SiteNote::NoBackup { path: "bare".into() }]);
    assert_eq!(s.plan().await.outline.deleted, 1);

    s.damage(&s.repo.site_records().await.unwrap()[0].key());
    assert_eq!(s.volumes().await, "gone=110 old=210");
    assert_eq!(s.notes().await, [SiteNote::RecordDamaged]);

    s.add(&[backup(2, "renamed", 30), backup(4, "new", 30)]).await;
    assert_eq!(s.volumes().await, "gone=110 new=430 renamed=230");
}

#[tokio::test]
async fn backups_that_have_vanished_since_the_record_are_missed() {
    let s = Scenario::new(&[backup(1, "a", 20), backup(2, "b", 10)]).await;
    let volume = |(id, path): (u64, &str)| RecordedVolume {
        id,
        path: path.into(),
        backup_unix_ms: Some(20),
        ..Default::default()
    };
    let volumes = (1..).zip(["a", "b", "c"]).map(volume).collect();
    let record = SiteRecord { cluster: CLUSTER, taken_unix_ms: 30, volumes, ..Default::default() };
    s.repo.store_site_record(record).await.unwrap();
    let older = SiteNote::NewestGone { path: "b".into(), unix_ms: 10 };
    assert_eq!(s.notes().await, [SiteNote::AllGone { path: "c".into() }, older]);
}

#[tokio::test]
async fn an_earlier_as_of_names_what_came_from_later_backups() {
    let mut s = Scenario::new(&[backup(1, "a", 10), backup(2, "b", 10)]).await;
    s.target_has("a", Some(backup(1, "a", 20).origin()));
    let left = format!("b.restoring-{}", BackupId(220));
    s.target_has(&left, None);
    // Files are dated by a coarser clock.
    let now = s.repo.backend.server_unix_ms().await.unwrap() + 20;
    s.repo = Repository::open(s.repo.backend.as_of(now).await.unwrap(), None).await.unwrap();
    assert_eq!(s.notes().await, [SiteNote::PresentFromLater { path: "a".into() }]);
    assert_eq!(s.plan().await.litter, [left]);
}

#[tokio::test]
async fn a_reused_name_goes_to_its_last_holder_and_no_volume_is_dropped() {
    let all = [backup(1, "a", 20), backup(2, "a", 10), backup(3, "b", 10), backup(4, "b/c", 20)];
    let expected = format!("a=120 a-{}=210 b-{}=310 b/c=420", disk(2), disk(3));
    assert_eq!(Scenario::new(&all).await.volumes().await, expected);
}

#[tokio::test]
async fn the_disks_of_a_vm_come_from_one_point() {
    let s = Scenario::new(&[vm(10), vm(20)].concat()).await;
    assert_eq!(s.notes().await, []);
    let [half_done, _] = vm(30);
    let [alone, _] = vm(40);
    for newer in [half_done, Index { group: None, reason: BackupReason::Manual, ..alone }] {
        let newest = newer.id;
        s.add(&[newer]).await;
        assert_eq!(s.volumes().await, "a=120 b=220");
        assert_eq!(
            s.notes().await,
            [SiteNote::NotTheNewest { path: "a".into(), unix_ms: 20, newest }]
        );
    }
    s.repo.mark_damaged(&vm(20)[1].key()).await;
    assert_eq!(s.volumes().await, "a=110 b=210");

    // A mark may be forged, so that backup is better than none.
    s.damage(&index_key(BackupId(210)));
    assert_eq!(s.volumes().await, "a=120 b=220");
    s.damage(&index_key(BackupId(120)));
    assert_eq!(s.volumes().await, "a=140 b=220");
    assert!(s.notes().await.contains(&SiteNote::SplitVm { vm: "db".into() }));
    s.damage(&index_key(BackupId(220)));
    assert_eq!(s.notes().await, [SiteNote::AllDamaged { path: disk(2).to_string() }]);
}

#[tokio::test]
async fn a_resumed_restore_keeps_the_point_of_the_disk_that_is_back() {
    let mut s = Scenario::new(&[vm(10), vm(20)].concat()).await;
    s.target_has("renamed", Some(vm(10)[0].origin()));
    let left = format!("b.restoring-{}", BackupId(220));
    s.target_has(&left, Some(vm(20)[1].origin()));
    assert_eq!(s.volumes().await, "b=210");
    assert_eq!(s.plan().await.litter, [left]);
}

#[tokio::test]
async fn neither_a_namesake_nor_an_old_copy_counts_as_the_volume() {
    let copy = backup(2, "copy", 10);
    let mut s = Scenario::new(&[backup(1, "a/b", 10), copy.clone()]).await;
    s.target_has("copy", Some(m::Origin { earlier: vec![disk(1).to_string()], ..copy.origin() }));
    s.target_has("a/b", None);
    assert_eq!(s.volumes().await, "a/b=110");
    let obstacles = s.plan().await.outline.obstacles;
    assert_eq!(obstacles, [SiteObstacle::NameTaken { path: "a/b".into() }].into());
}

#[tokio::test]
async fn a_deleted_copy_counts_only_if_it_had_the_name_or_the_disk_id() {
    let clone = Index { parent: Some(BackupId(510)), ..backup(6, "clone", 20) };
    let mut s = Scenario::new(&[backup(5, "a", 10), clone]).await;
    s.target_has("id:1", Some(backup(5, "a", 10).origin()));
    s.target.deleted.trash.insert(1, "trial".into());
    assert_eq!(s.volumes().await, "a=510 clone=620");
    s.target.deleted.trash.insert(1, "a".into());
    assert_eq!(s.volumes().await, "clone=620");
    // The clone is no full copy.
    assert_eq!(s.notes().await, [SiteNote::DeletedSince { path: "a".into() }]);

    s.target.deleted.holders.insert(6, 6);
    assert_eq!(s.volumes().await, "");
    s.target.has.cluster = CLUSTER;
    assert_eq!(s.volumes().await, "clone=620", "here the deleted one was the original");
}

#[tokio::test]
async fn clones_fit_where_full_copies_do_not() {
    let clone = |id, path| Index { parent: Some(BackupId(110)), ..backup(id, path, 20) };
    // A forged cycle is cut.
    let parent = Index { parent: Some(BackupId(220)), ..backup(1, "deleted", 10) };
    let s = Scenario::new(&[parent, clone(2, "a"), clone(3, "b")]).await;
    s.record(30, &[(2, "a"), (3, "b")]).await;
    assert_eq!(s.volumes().await, "a=220 b=320");
    let outline = s.plan().await.outline;
    assert_eq!((outline.pools[""].needed_bytes, outline.obstacles.len()), (1020, 0));

    s.damage(&index_key(BackupId(110)));
    let full = SiteObstacle::NoRoom { pool: String::new(), needed_bytes: 2000, room_bytes: 1960 };
    assert_eq!(s.plan().await.outline.obstacles, [full].into());
}

#[tokio::test]
async fn a_page_that_a_template_has_changed_does_not_count_as_a_block_if_room_is_short() {
    let mut s =
        Scenario::new(&[Index { parent: Some(BackupId(110)), ..backup(2, "clone", 20) }]).await;
    let mut content = vec![1; 256 << 10];
    let size_bytes = content.len() as u64;
    for time in [10, 20] {
        content[0] += 1;
        let leaves = vec![ref_text(s.block(&leaf_content(&[s.block(&content).await])).await)];
        let full = Index { page_bytes: size_bytes, own_bytes: size_bytes, ..backup(1, "t", time) };
        s.add(&[Index { size_bytes, leaves, ..full }]).await;
    }
    s.target.chunkservers[0].free_bytes = Some(300 << 10);
    let outline = s.plan().await.outline;
    assert_eq!((outline.volumes[1].needed_bytes, outline.obstacles.len()), (size_bytes + 4096, 0));
}

#[tokio::test]
async fn a_plan_reads_no_old_indexes() {
    let s = Scenario::new(&[]).await;
    let mut requests = vec![];
    for times in [1..2, 2..10] {
        s.add(&times.flat_map(vm).collect::<Vec<_>>()).await;
        let before = s.repo.backend.traffic();
        s.plan().await;
        requests.push(s.repo.backend.traffic().since(&before).requests());
    }
    assert_eq!(requests[0], requests[1]);
}

#[test]
fn a_record_keeps_its_format() {
    let golden = include_str!("../../tests/golden/site-record.json");
    let record: SiteRecord = serde_json::from_str(golden).unwrap();
    assert_eq!(serde_json::to_value(record).unwrap(), golden.parse::<serde_json::Value>().unwrap());
}

/// A pool move gives clones a copy of their template, which is newer than they are.
#[tokio::test]
async fn a_clone_stays_a_clone_of_a_parent_with_a_higher_id() {
    let template = backup(2, "template", 10);
    let clone = Index { parent: Some(template.id), ..backup(1, "clone", 20) };
    assert_eq!(Scenario::new(&[template, clone]).await.notes().await, []);
}

#[tokio::test]
async fn backups_that_name_each_other_as_parents_make_one_full_copy() {
    let (first, second) = (backup(1, "first", 10), backup(2, "second", 10));
    let (first_id, second_id) = (first.id, second.id);
    let backups =
        [Index { parent: Some(second_id), ..first }, Index { parent: Some(first_id), ..second }];
    let notes = Scenario::new(&backups).await.notes().await;
    assert_eq!(notes, [SiteNote::FullCopy { path: "first".into() }]);
}

#[tokio::test]
async fn a_template_that_has_moved_keeps_its_snapshot_and_its_clone_keeps_its_pool() {
    let of_snapshot = Index { layer: 1, ..backup(1, "template", 10) };
    let clone = Index { parent: Some(of_snapshot.id), ..backup(2, "clone", 20) };
    let s = Scenario::new(&[of_snapshot, backup(1, "template", 20), clone]).await;
    let name = "gold".to_owned();
    let moved =
        super::settings::SnapshotSettings { name, unix_ms: 10, layer: 3, ..Default::default() };
    let settings =
        VolumeSettings { pool: "new".into(), snapshots: vec![moved], ..Default::default() };
    let volumes = vec![
        RecordedVolume { id: 1, path: "template".into(), settings, ..Default::default() },
        RecordedVolume { id: 2, path: "clone".into(), ..Default::default() },
    ];
    let record = SiteRecord { cluster: CLUSTER, taken_unix_ms: 30, volumes, ..Default::default() };
    s.repo.store_site_record(record).await.unwrap();
    assert_eq!(s.notes().await, [SiteNote::FullCopy { path: "clone".into() }]);
}
