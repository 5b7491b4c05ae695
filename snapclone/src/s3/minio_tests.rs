//! Versions, locks and restricted users on a real server: MinIO, or radosgw
//! (`make test-all ONLY=radosgw`).

#[path = "../../tests/it/support/locked.rs"]
pub(crate) mod locked;

use self::locked::LockedBucket;
use crate::object::{LockMode, ObjectLock, ObjectVersion};
use crate::{Backend, RepoErrorKind, S3Options};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use ogee_common::clock;
use std::time::Duration;

const APPEND_ONLY: &[&str] = &[
    "s3:GetObject",
    "s3:GetObjectVersion",
    "s3:PutObject",
    "s3:ListBucket",
    "s3:ListBucketVersions",
];
const DAY_MS: u64 = 86_400_000;

async fn create(backend: &Backend, key: &str, text: &str) -> bool {
    backend.create(key, text.into()).await.expect("answered")
}

async fn read(backend: &Backend, key: &str) -> Option<String> {
    let found = backend.find(key, 99).await.expect("answered");
    assert_eq!(backend.exists(key).await.expect("answered"), found.is_some(), "{key}");
    found.map(|bytes| String::from_utf8(bytes).expect("text"))
}

async fn history(backend: &Backend, prefix: &str) -> Vec<ObjectVersion> {
    backend.histories(prefix).try_concat().await.expect("listed")
}

/// The view after all earlier writes and before all later ones. The server has this host's clock.
async fn now(backend: &Backend) -> Backend {
    let unix_ms = clock::unix_ms() + 1;
    while clock::unix_ms() <= unix_ms + 1 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    backend.as_of(unix_ms).await.expect("it is past")
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn one_of_many_creates_wins_with_append_only_keys_and_all_read_its_object() {
    let bucket = LockedBucket::new();
    bucket.lock_for_a_day();
    let writer = bucket.allowing(APPEND_ONLY);
    let texts = ["a", "b", "c", "d", "e", "f"];
    let mut winners = vec![];
    for key in (0..10).map(|round| format!("index/{round}")) {
        let won = join_all(texts.map(|text| create(&writer, &key, text))).await;
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "{won:?}");
        winners.push((key, won.iter().position(|won| *won).map(|at| texts[at].to_owned())));
    }
    assert_eq!(writer.delete("index/0").await.expect_err("refused").kind, RepoErrorKind::Denied);
    writer.tidy("index/0").await.expect("left to others");
    let other = bucket.allowing(&["s3:*"]);
    for view in [other.clone(), now(&other).await, other.originals()] {
        for (key, winner) in &winners {
            assert_eq!(read(&view, key).await, *winner, "{key}");
        }
    }
    other.delete("index/0").await.expect("marked");
    assert!(create(&writer, "index/0", "again").await, "a delete marker frees the key");
    assert_eq!(read(&other, "index/0").await.as_deref(), Some("again"));
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn the_past_stays_as_it_was_whatever_is_overwritten_deleted_added_or_locked_anew() {
    let bucket = LockedBucket::new();
    let backend = bucket.allowing(&["s3:*"]);
    let kept = ["blocks/1/a", "index/a", "repository.json", "x/a", "x/c", "x/d"];
    for key in kept.iter().chain(&["x/b"]) {
        create(&backend, key, "good").await;
    }
    backend.delete("x/b").await.expect("marked");
    let reader = bucket.allowing(&["s3:Get*", "s3:List*"]);
    let past = now(&reader).await;

    let lock = ObjectLock { mode: LockMode::Compliance, until_unix_ms: clock::unix_ms() + DAY_MS };
    for key in kept {
        if !backend.lock_moves_date(key).await.expect("probed") {
            let version = &history(&backend, key).await[0];
            backend.set_lock(version, lock).await.expect("locked");
        }
    }
    // More versions of each than a short page holds.
    for key in kept.iter().chain(&["x/0", "x/aa", "x/b"]) {
        for _ in 0..3 {
            backend.delete(key).await.expect("marked");
            backend.replace(key, vec![0; 1000]).await.expect("overwritten");
        }
    }
    backend.delete("x/c").await.expect("marked");

    for key in kept {
        assert_eq!(read(&past, key).await.as_deref(), Some("good"), "{key}");
    }
    assert_eq!([read(&past, "x/b").await, read(&past, "x/0").await], [None, None]);
    assert_eq!(read(&past.originals(), "x/b").await.as_deref(), Some("good"));
    for (after, next) in [("x/", "x/a"), ("x/a", "x/c"), ("x/cc", "x/d")] {
        let page = past.page("x/", Some(after), 1).await.expect("listed");
        assert_eq!(page.iter().map(|object| &object.key).collect::<Vec<_>>(), [next]);
    }
    assert_eq!(past.list("x/", |key| Some(key.to_owned())).await.expect("listed"), kept[3..]);
    let before = past.traffic();
    past.get("blocks/1/a", 99).await.expect("read");
    assert_eq!(past.traffic().since(&before).requests(), 2);
    assert_eq!(past.delete("x/a").await.expect_err("read-only").kind, RepoErrorKind::Unusable);
    backend.as_of(clock::unix_ms() + DAY_MS).await.expect_err("the future can still change");
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn a_lock_only_grows_and_is_told_from_a_missing_right() {
    let bucket = LockedBucket::new();
    let (writer, keeper) = (bucket.allowing(APPEND_ONLY), bucket.allowing(&["s3:*"]));
    assert!(writer.is_versioned().await.expect("found out without the right to ask"));
    create(&writer, "x/free", "").await;
    bucket.lock_for_a_day();
    create(&writer, "x/locked", "").await;
    let default = keeper.locking().await.expect("read").expect("enabled").default;
    assert_eq!(default, Some((LockMode::Compliance, Duration::from_millis(DAY_MS))));
    let versions = history(&keeper, "x/").await;
    let [free, locked] = &versions[..] else { panic!("{versions:?}") };

    assert_eq!(keeper.lock_of(free).await.expect("read"), None);
    assert_eq!(writer.delete_version(free).await.expect_err("no").kind, RepoErrorKind::Denied);
    assert!(keeper.delete_version(free).await.expect("answered"));
    assert!(!keeper.delete_version(locked).await.expect("answered"));
    assert_eq!(history(&keeper, "x/").await, versions[1..]);

    let first = keeper.lock_of(locked).await.expect("read").expect("the default");
    let until_unix_ms = keeper.server_unix_ms().await.expect("read") + 2 * DAY_MS;
    let longer = ObjectLock { until_unix_ms, ..first };
    keeper.set_lock(locked, longer).await.expect("extended");
    keeper.set_lock(locked, first).await.expect("it is locked that long");
    assert_eq!(keeper.lock_of(locked).await.expect("read"), Some(longer));
}
