//! Names and listings without a cluster. Present names and tenants are tested on real processes.

use crate::support::{device, files, listed, open, source};
use ogee_snapclone::service::chain;
use ogee_snapclone::{
    Asker, Backend, BackupReason, Index, RepoErrorKind, Repository, Source, Start, Throttle,
    export, published,
};
use tempfile::TempDir;

async fn repository() -> (TempDir, Repository) {
    let folder = tempfile::tempdir().expect("a folder");
    let repo = open(Backend::directory(folder.path()), Some([3; 32])).await.expect("opened");
    (folder, repo)
}

async fn back_up(repo: &Repository, disk: &str, name: &str, snapshot_unix_ms: u64) -> Index {
    let disk = disk.parse().expect("a disk id");
    let source = Source { disk, volume: name.to_owned(), snapshot_unix_ms, ..source(1, "s") };
    let made = export(repo, &device(&[7; 4096]), source, &Throttle::default(), |_| ()).await;
    made.expect("backed up").index
}

const DISK: &str = "aaaaaaaaaaaaaaaa-1";
/// Its text begins with that of [`DISK`].
const LATER_DISK: &str = "aaaaaaaaaaaaaaaa-10";
const FOREIGN_DISK: &str = "bbbbbbbbbbbbbbbb-1";

#[tokio::test]
async fn a_name_of_two_volumes_is_refused_with_both_until_one_has_no_backup() {
    for other_disk in [LATER_DISK, FOREIGN_DISK] {
        let (folder, repo) = repository().await;
        back_up(&repo, DISK, "vm1", 1).await;
        let own = back_up(&repo, DISK, "vm1", 2).await;
        let other = back_up(&repo, other_disk, "vm1", 3).await;
        for text in ["vm1", "/vm1", "vm1@s"] {
            let error = repo.find(text).await.expect_err("two volumes");
            assert_eq!(error.kind, RepoErrorKind::Unusable);
            for index in [&own, &other] {
                let choice = format!("{} (backup {}", index.disk, index.id);
                assert!(chain(&error).contains(&choice), "{}", chain(&error));
            }
        }
        assert_eq!(repo.find(DISK).await.expect("by disk id"), own);
        assert_eq!(repo.find(&format!("{other_disk}@s")).await.expect("by disk id"), other);
        // A removal that dies leaves its links.
        std::fs::remove_file(folder.path().join(format!("index/{}", other.id))).expect("removed");
        assert_eq!(repo.find("vm1").await.expect("one volume"), own);
    }
}

#[tokio::test]
async fn each_name_of_a_volume_finds_its_newest_snapshot() {
    let (folder, repo) = repository().await;
    back_up(&repo, DISK, "secret/old", 10).await;
    let newest = back_up(&repo, DISK, "secret/new", 20).await;
    back_up(&repo, DISK, "secret/new", 5).await;
    for name in ["secret/old", "secret/new"] {
        assert_eq!(repo.find(name).await.expect("found"), newest);
    }
    let keys = files(folder.path());
    assert!(!keys.iter().any(|(path, _)| path.to_string_lossy().contains("secret")));
}

#[tokio::test]
async fn a_backup_dated_in_the_future_does_not_stay_the_newest() {
    let (_folder, repo) = repository().await;
    back_up(&repo, DISK, "vm1", u64::MAX).await;
    let later = back_up(&repo, DISK, "vm1", ogee_common::clock::unix_ms() + 60_000).await;
    assert_eq!(repo.find("vm1").await.expect("found"), later);
}

#[tokio::test]
async fn a_name_means_a_mere_parent_only_if_the_volume_has_no_other_backup() {
    let (_folder, repo) = repository().await;
    let source = Source { reason: BackupReason::Parent, snapshot_unix_ms: 2, ..source(1, "s") };
    let made = export(&repo, &device(&[7; 4096]), source, &Throttle::default(), |_| ()).await;
    let parent = made.expect("backed up").index;
    assert_eq!(repo.find("vms/1").await.expect("found"), parent);
    let asked = back_up(&repo, &parent.disk.to_string(), "vms/1", 1).await;
    assert_eq!(repo.find("vms/1").await.expect("found"), asked);
}

#[tokio::test]
async fn pages_show_each_backup_once_and_the_damaged_as_damaged() {
    let (folder, repo) = repository().await;
    let mut expected = vec![];
    for (time, disk) in (1..=9).zip([DISK, LATER_DISK, FOREIGN_DISK].into_iter().cycle()) {
        let index = back_up(&repo, disk, "vm1", time).await;
        expected.insert(0, (index.key(), false));
    }
    let file = |id| folder.path().join(format!("index/{id}"));
    for (key, _) in expected.drain(2..5) {
        std::fs::remove_file(file(key.id)).expect("removed");
    }
    std::fs::write(file(expected[1].0.id), "").expect("damaged");
    repo.mark_damaged(&expected[3].0).await;
    (expected[1].1, expected[3].1) = (true, true);
    for foreign in ["0".to_owned(), format!("z.{}", expected[0].0)] {
        std::fs::write(folder.path().join("catalog/all").join(foreign), "").expect("written");
    }
    for (volume, limit) in [(None, 1), (None, 4), (None, 6), (Some("vm1"), 2)] {
        let mut shown = vec![];
        let mut next = Some(Start::Newest);
        while let Some(start) = next {
            let page = repo.list(volume, start, limit, &Asker::default()).await.expect("listed");
            assert!((1..=limit).contains(&page.backups.len()));
            shown.extend(page.backups.iter().map(|backup| (backup.key, backup.is_damaged)));
            next = page.next.map(Start::After);
        }
        assert_eq!(shown, expected, "{volume:?} in pages of {limit}");
    }
}

#[tokio::test]
async fn the_next_owner_lists_a_backup_whose_run_died_before_its_links() {
    let (folder, repo) = repository().await;
    let index = back_up(&repo, DISK, "vm1", 1).await;
    std::fs::remove_dir_all(folder.path().join("catalog")).expect("removed");
    assert!(listed(&repo).await.is_empty());
    published(&repo, &[index.key()]).await.expect("read");
    assert_eq!(repo.find("vm1").await.expect("found"), index);
}

#[tokio::test]
async fn a_restore_by_name_takes_neither_a_marked_backup_nor_an_older_one() {
    let (_folder, repo) = repository().await;
    let mut made = vec![];
    for unix_ms in [1000, 2000, 3000] {
        made.push(back_up(&repo, DISK, "vm1", unix_ms).await);
    }
    let [first, second, newest] = &made[..] else { panic!() };
    let to_restore = async |text: &str| repo.resolve_to_restore(text, &Asker::default()).await;
    repo.mark_damaged(&second.key()).await;
    assert_eq!(to_restore("vm1").await.expect("the newest has no mark"), *newest);

    repo.mark_damaged(&newest.key()).await;
    for name in ["vm1", "vm1@s", DISK] {
        let error = to_restore(name).await.expect_err("it is marked");
        let text = chain(&error);
        assert_eq!(error.kind, RepoErrorKind::Corrupt);
        let older = format!("data of 1970-01-01T00:00:01Z, name the backup {}", first.id);
        assert!(text.contains(&older) && text.ends_with(&newest.id.to_string()), "{text}");
    }
    assert_eq!(to_restore(&newest.id.to_string()).await.expect("marks can be forged"), *newest);
    assert_eq!(repo.find("vm1").await.expect("to verify or show it"), *newest);

    repo.mark_damaged(&first.key()).await;
    let text = chain(&to_restore("vm1").await.expect_err("all are marked"));
    assert!(text.contains("there is no older backup without a mark"), "{text}");
}
