//! Attacks and maintenance on a real server, with the users of `docs/guide/ransomware.md`.

use super::*;
use crate::index::encode_index;
use crate::layout::{
    BLOCKS, BlockRef, INDEXES, PINS, PROBE, RECEIPTS, RELEASED, REPOSITORY, index_key, removed_key,
};
use crate::s3::minio_tests::locked::LockedBucket;
use crate::site::{SITES, SiteRecord};
use crate::{
    Backend, BackupId, BackupReason, Index, NewRepository, RepoErrorKind, Retention, Scope, Source,
    Start, Throttle, export, verify,
};
use ogee_client::MemoryDevice;
use ogee_common::clock;
use ogee_proto::mds::Keep;

const BACKUP_POLICY: &str = include_str!("../../../docs/guide/s3-policies/backup.json");
const MAINTENANCE_POLICY: &str = include_str!("../../../docs/guide/s3-policies/maintenance.json");
const BLOCK: u32 = 256 << 10;
const DAY: Duration = Duration::from_secs(86_400);

struct Setting {
    bucket: LockedBucket,
    /// With the backup keys.
    writer: Repository,
    /// With the maintenance keys.
    repo: Repository,
}

impl Setting {
    async fn new() -> Self {
        let bucket = LockedBucket::new();
        let user = |policy: &str| {
            let policy = policy.replace(":::backup", &format!(":::{}", bucket.name));
            Backend::s3(&bucket.user(&policy)).unwrap()
        };
        let new = NewRepository { key: None, block_bytes: Some(BLOCK) };
        let repo = Repository::create(user(MAINTENANCE_POLICY), new).await.unwrap();
        let writer = Repository::open(user(BACKUP_POLICY), None).await.unwrap();
        Self { bucket, writer, repo }
    }

    fn maintenance(&self, grace: Duration) -> Maintenance<'_> {
        Maintenance::new(&self.repo, MaintenanceRules::new(grace))
    }

    /// A run of a policy that keeps two. All backups share their first block.
    async fn round(&self, byte: u8) -> Index {
        let content = [vec![255; BLOCK as usize], vec![byte; 4096]].concat();
        let source = Source {
            disk: "abababababababab-1".parse().unwrap(),
            volume: "vms/a".to_owned(),
            snapshot: "s".to_owned(),
            snapshot_unix_ms: clock::unix_ms(),
            positions: vec![],
            full: false,
            reason: BackupReason::Policy(1),
            retention: Some(Retention::new(&Keep { last: 2, ..Keep::default() }, "")),
            group: None,
            parent: None,
            settings: Default::default(),
            related: None,
            backing: None,
        };
        let device = MemoryDevice::with_data(content, true);
        let made = export(&self.writer, &device, source, &Throttle::default(), |_| ()).await;
        let index = made.unwrap().index;
        let (cluster, taken_unix_ms) = (index.disk.cluster, clock::unix_ms());
        let record = SiteRecord { cluster, taken_unix_ms, ..SiteRecord::default() };
        self.writer.store_site_record(record).await.unwrap();
        index
    }

    /// Versions and delete markers.
    async fn count(&self, prefix: &str) -> usize {
        self.maintenance(DAY).histories(prefix).await.unwrap().iter().map(|key| key.0.len()).sum()
    }
}

/// The repository lists exactly these backups, oldest first, and they are whole.
async fn assert_has(backend: &Backend, wanted: &[Index]) {
    let repo = Repository::open(backend.clone(), None).await.unwrap();
    let listed = repo.entries(&Scope::All, Start::Newest, usize::MAX).await.unwrap();
    assert!(listed.iter().rev().map(|entry| entry.key).eq(wanted.iter().map(Index::key)));
    for index in wanted {
        assert_eq!(repo.backup(index.id).await.unwrap(), *index);
        assert_eq!(verify(&repo, index, 1, |_| ()).await.unwrap().damaged, 0);
    }
}

/// A time after all earlier writes and before all later ones. The server has this host's clock.
async fn instant() -> u64 {
    let unix_ms = clock::unix_ms() + 1;
    while clock::unix_ms() <= unix_ms + 1 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    unix_ms
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn append_only_keys_remove_nothing_and_other_keys_free_all_versions() {
    let at = Setting::new().await;
    let made = [at.round(1).await, at.round(2).await, at.round(3).await, at.round(4).await];
    let weak = Maintenance::new(&at.writer, MaintenanceRules::new(Duration::ZERO));
    assert_eq!(at.writer.remove(made[3].id).await.unwrap_err().kind, RepoErrorKind::Denied);
    assert_eq!(weak.prune(false).await.unwrap_err().kind, RepoErrorKind::Denied);
    assert_eq!(weak.collect(DAY).await.unwrap_err().kind, RepoErrorKind::Denied);
    assert_eq!(at.maintenance(DAY).prune(false).await.unwrap().waiting, 2);
    assert_has(&at.writer.backend, &made).await;

    let before = at.writer.backend.as_of(instant().await).await.unwrap();
    let mut maintenance = at.maintenance(Duration::ZERO);
    assert_eq!(maintenance.prune(false).await.unwrap().removed.len(), 2);
    assert_eq!(at.maintenance(DAY).collect(DAY).await.unwrap().backups_waiting, 2);
    assert_has(&before, &made).await;

    // A lazy restore from the past holds its backup until its pin is released.
    at.writer.pin(made[0].id, &[7; 16]).await.unwrap();
    assert_eq!(maintenance.collect(DAY).await.unwrap().backups, 1);
    let note = format!("{}{RELEASED}", maintenance.histories(PINS).await.unwrap()[0].key());
    at.writer.backend.create(&note, vec![]).await.unwrap();
    assert_eq!(maintenance.collect(DAY).await.unwrap().backups, 1);
    assert_eq!((at.count(BLOCKS).await, at.count(SITES).await), (1 + 2 * 2, 3));
    assert_has(&at.writer.backend, &made[2..]).await;

    for index in &made[2..] {
        at.repo.remove(index.id).await.unwrap();
    }
    let report = maintenance.collect(DAY).await.unwrap();
    assert_eq!((report.distrusted.len(), report.blocks), (2, 0));
    maintenance.rules.trusts_all = true;
    maintenance.collect(DAY).await.unwrap();
    let staying = at.count(PROBE).await + at.count(RECEIPTS).await;
    assert_eq!(at.count("").await - staying, 3, "a description, the reserve and a site record");
}

/// That is how an expiry rule deletes in a versioned bucket.
#[tokio::test]
#[ignore = "needs MinIO"]
async fn a_block_behind_a_delete_marker_is_missed_and_stored_again() {
    let at = Setting::new().await;
    let old = at.round(1).await;
    let address = at.repo.codec.address(&[&vec![255; BLOCK as usize]]);
    at.repo.backend.delete(&BlockRef { run: old.id.0, address }.key()).await.unwrap();
    let report = at.maintenance(DAY).collect(DAY).await.unwrap();
    assert_eq!((report.damaged, report.blocks), (vec![old.id], 0));
    let new = at.round(1).await;
    assert_eq!(verify(&at.repo, &new, 1, |_| ()).await.unwrap().damaged, 0);
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn a_rewind_does_not_count_rubbish_over_a_removed_backup() {
    let at = Setting::new().await;
    let (pruned, kept) = (at.round(1).await.id, at.round(2).await);
    at.repo.remove(pruned).await.unwrap();
    let time = instant().await;
    let later = at.round(3).await.id;
    at.repo.backend.replace(&index_key(pruned), b"pay us".to_vec()).await.unwrap();
    assert_eq!(at.maintenance(DAY).rewind(time, false).await.unwrap().removed, [later]);
    assert_eq!(at.repo.index(pruned).await.unwrap(), None);
    assert_has(&at.writer.backend, &[kept]).await;
}

/// Overwrites or marks every object, and adds backups and other forgeries.
async fn attack(at: &Setting, victim: &Index) {
    let Repository { backend, codec, .. } = &at.repo;
    let all = at.maintenance(DAY).histories("").await.unwrap();
    for byte in 10..13 {
        at.round(byte).await;
    }
    for (i, object) in all.iter().enumerate() {
        if i % 3 != 0 {
            backend.replace(object.key(), b"pay us".to_vec()).await.unwrap();
        }
        if i % 3 != 1 {
            backend.delete(object.key()).await.unwrap();
        }
    }
    let key = index_key(victim.id);
    let forged = Index { reason: BackupReason::Parent, ..victim.clone() };
    for index in [Some(&forged), None] {
        for place in [&key, &removed_key(victim.id)] {
            backend.replace(place, encode_index(codec, &key, index)).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn after_an_attack_maintenance_destroys_nothing_and_a_rewind_makes_the_repository_usable() {
    // Nothing is locked yet, so only distrust protects the backups.
    let at = Setting::new().await;
    let mut made = vec![at.round(1).await, at.round(2).await];
    let time = instant().await;
    attack(&at, &made[1]).await;
    assert_eq!(
        at.maintenance(Duration::ZERO).collect(DAY).await.unwrap().blocks,
        0,
        "it is obvious"
    );
    at.repo.backend.delete(REPOSITORY).await.unwrap();
    let anew = Repository::create(at.repo.backend.clone(), NewRepository::default()).await;
    assert_eq!(anew.unwrap_err().kind, RepoErrorKind::Unusable);
    // A careful intruder leaves the description alone.
    let description = at.repo.backend.originals().get(REPOSITORY, 999).await.unwrap();
    at.repo.backend.replace(REPOSITORY, description).await.unwrap();
    let maintenance = at.maintenance(DAY);
    assert_eq!(maintenance.prune(false).await.unwrap().removed, []);
    assert_eq!(maintenance.collect(Duration::ZERO).await.unwrap().blocks, 0);
    at.writer.backend.create(&index_key(BackupId(9)), b"junk".to_vec()).await.unwrap();
    let locked = maintenance.lock(Some(DAY)).await.unwrap();
    assert_eq!((locked.backups, locked.unreadable), (5, vec![BackupId(9)]));
    assert_has(&at.writer.backend.as_of(time).await.unwrap(), &made).await;

    assert_eq!(maintenance.rewind(1, false).await.unwrap_err().kind, RepoErrorKind::Unusable);
    let plan = maintenance.rewind(time, true).await.unwrap();
    let done = maintenance.rewind(time, false).await.unwrap();
    assert_eq!((done.objects_restored, done.removed.len()), (plan.objects_restored, 4));
    assert_eq!(maintenance.rewind(time, false).await.unwrap(), RewindReport::default());
    // However much time passes, the forgeries displace nothing.
    let later = at.maintenance(Duration::ZERO);
    assert_eq!(later.prune(false).await.unwrap().removed, []);
    assert_eq!(later.collect(DAY).await.unwrap().distrusted.len(), 4);
    made.push(at.round(3).await);
    assert_has(&at.writer.backend, &made).await;
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn a_time_that_is_too_early_or_too_late_costs_no_backup() {
    let at = Setting::new().await;
    let maintenance = at.maintenance(Duration::ZERO);
    let mut made = vec![at.round(1).await];
    let early = instant().await;
    made.extend([at.round(2).await, at.round(3).await]);
    let right = instant().await;
    for block in maintenance.histories(BLOCKS).await.unwrap() {
        at.writer.backend.replace(block.key(), b"pay us".to_vec()).await.unwrap();
    }
    assert_has(&at.writer.backend.as_of(instant().await).await.unwrap(), &made).await;
    assert_eq!(maintenance.rewind(early, false).await.unwrap().removed.len(), 2);
    maintenance.rewind(right, false).await.unwrap();
    assert_has(&at.writer.backend, &made).await;
    assert_eq!(
        maintenance.prune(true).await.unwrap().removed,
        [made[0].id],
        "the others count again"
    );
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn shared_blocks_are_locked_anew_and_those_of_expired_backups_are_not() {
    let at = Setting::new().await;
    at.bucket.lock_for_a_day();
    let made = [at.round(1).await, at.round(2).await, at.round(3).await];
    let maintenance = at.maintenance(Duration::ZERO);
    assert_eq!(maintenance.prune(false).await.unwrap().removed, [made[0].id]);
    at.repo.remove(made[2].id).await.unwrap();
    let report = maintenance.lock(None).await.unwrap();
    assert_eq!((report.backups, report.distrusted), (2, vec![made[2].id]));
    // The first run stored the shared block, its own, and a leaf.
    let first_run = format!("{BLOCKS}{}/", made[0].id);
    for (prefix, wanted) in [(first_run.as_str(), 1), (BLOCKS, 5), (INDEXES, 2)] {
        let mut renewed = 0;
        for object in maintenance.histories(prefix).await.unwrap() {
            let lock = at.repo.backend.lock_of(object.original().unwrap()).await.unwrap().unwrap();
            renewed += usize::from(lock.until_unix_ms > clock::unix_ms() + millis(2 * DAY));
        }
        assert_eq!(renewed, wanted, "{prefix}");
    }
    assert_eq!(maintenance.lock(Some(DAY)).await.unwrap().extended, 0);
    let report = maintenance.collect(DAY).await.unwrap();
    assert_eq!((report.backups_waiting, report.kept_blocks), (1, 7));
    assert_has(&at.writer.backend, &made[1..2]).await;
}
