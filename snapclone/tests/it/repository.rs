//! The repository in a directory: backups come back, share what is equal, survive interruption and
//! collection, and damage is never returned as data. The same over S3 is in `s3.rs`.

use crate::support;
use ogee_client::{BlockDevice, MemoryDevice};
use ogee_snapclone::{
    Backend, CompareReport, KeyFile, NewRepository, RepoErrorKind, Repository, Scope, Start,
    Throttle, collect, compare, export, restore, verify,
};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;
use support::{
    BLOCK, back_up, content, device, files, for_polls, open, patterned, random_page_changes,
    restored, source,
};

/// What becomes of an object; the second is another object of its kind.
type Damage = fn(&[u8], &[u8]) -> Option<Vec<u8>>;

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a folder")
}

async fn repository(folder: &Path, key: Option<[u8; 32]>) -> Repository {
    open(Backend::directory(folder), key).await.expect("opened")
}

#[tokio::test]
async fn backups_come_back_share_blocks_and_skip_zeros() {
    for key in [None, Some([3; 32])] {
        let folder = folder();
        let repo = repository(folder.path(), key).await;
        support::whole_life(&repo).await;
    }
}

/// A device is what was backed up, or the first block that differs is told: data, and zeros that
/// are none.
#[tokio::test]
async fn a_device_is_compared_with_its_backup() {
    for key in [None, Some([3; 32])] {
        let folder = folder();
        let repo = repository(folder.path(), key).await;
        let mut bytes = patterned(6 * BLOCK + 4096, 5);
        bytes[2 * BLOCK..3 * BLOCK].fill(0);
        let index = back_up(&repo, &device(&bytes), 1, "s").await.index;
        let against = |bytes: Vec<u8>, sample| {
            let repo = &repo;
            let index = &index;
            async move { compare(repo, index, &device(&bytes), sample, |_| ()).await.expect("compared") }
        };
        let whole = CompareReport { data_bytes: 5 * BLOCK as u64 + 4096, differs_at: None };
        assert_eq!(against(bytes.clone(), 1).await, whole);
        assert_eq!(
            against([&bytes[..], &[0; 8192]].concat(), 1).await,
            whole,
            "a volume may be larger"
        );
        for at in [0, 2 * BLOCK + 7, 6 * BLOCK + 4095] {
            let mut other = bytes.clone();
            other[at] ^= 1;
            assert_eq!(
                against(other, 1).await.differs_at,
                Some((at / BLOCK * BLOCK) as u64),
                "byte {at}"
            );
        }
        let mut other = bytes.clone();
        other[BLOCK] ^= 1;
        assert_eq!(against(other, 2).await.differs_at, None, "every other block is looked at");
    }
}

#[tokio::test]
async fn an_encrypted_repository_shows_no_content_and_wants_its_key() {
    let folder = folder();
    let repo = repository(folder.path(), Some([3; 32])).await;
    let secret = b"a secret that is written down many times. ".repeat(20_000);
    let mut bytes = secret[..3 * BLOCK].to_vec();
    bytes[2 * BLOCK..].fill(7);
    back_up(&repo, &device(&bytes), 1, "s").await;
    for (path, object) in files(folder.path()) {
        assert!(!object.windows(8).any(|w| w == b"a secret"), "{}", path.display());
    }
    for key in [None, Some([4; 32])] {
        let error = open(Backend::directory(folder.path()), key).await.expect_err("refused");
        assert_eq!(error.kind, RepoErrorKind::WrongKey);
    }
    let plain = folder.path().join("plain");
    repository(&plain, None).await;
    let error = open(Backend::directory(&plain), Some([3; 32])).await.expect_err("refused");
    assert_eq!(error.kind, RepoErrorKind::WrongKey);
    let missing = Repository::open(Backend::directory(&folder.path().join("none")), None).await;
    assert_eq!(missing.expect_err("there is none").kind, RepoErrorKind::NoRepository);
    let bad_key = folder.path().join("key");
    std::fs::write(&bad_key, "12345").expect("written");
    std::fs::set_permissions(&bad_key, Permissions::from_mode(0o600)).expect("chmod");
    assert_eq!(KeyFile::read(&bad_key).expect_err("no key").kind, RepoErrorKind::WrongKey);
}

#[test]
fn a_key_file_that_is_open_to_all_users_is_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("key");
    std::fs::write(&path, "07".repeat(32)).expect("written");
    let read = |mode| {
        std::fs::set_permissions(&path, Permissions::from_mode(mode)).expect("chmod");
        KeyFile::read(&path)
    };
    assert!(read(0o600).is_ok() && read(0o640).is_ok());
    for mode in [0o644, 0o602] {
        let line = read(mode).expect_err("refused").to_string();
        assert!(line.contains("chmod o="), "{line}");
    }
}

#[tokio::test]
async fn a_repository_is_made_once_and_only_when_it_is_asked_for() {
    let folder = folder();
    let location = folder.path().join("mounted/here");
    let opened = || Repository::open(Backend::directory(&location), None);
    let error = opened().await.expect_err("there is none");
    assert!(
        error.kind == RepoErrorKind::NoRepository && error.to_string().contains("mounted"),
        "{error}"
    );
    assert!(
        error.object == format!("file://{}", location.display()),
        "it names the place: {error}"
    );
    assert!(!folder.path().join("mounted").exists(), "nothing was made");
    let made = Repository::create(Backend::directory(&location), NewRepository::default())
        .await
        .expect("made");
    assert_eq!(opened().await.expect("opened").id(), made.id());
    let again = Repository::create(Backend::directory(&location), NewRepository::default()).await;
    assert_eq!(again.expect_err("there is one").kind, RepoErrorKind::RepositoryExists);
    assert_eq!(opened().await.expect("opened").id(), made.id(), "it is the old one");
}

/// Every object of a repository, cut short, changed, emptied, exchanged or deleted: a restore fails
/// or is right.
#[tokio::test]
async fn damage_is_never_returned_as_data() {
    for key in [None, Some([3; 32])] {
        let folder = folder();
        let repo = repository(folder.path(), key).await;
        let bytes = patterned(3 * BLOCK + 8192, 1);
        let id = back_up(&repo, &device(&bytes), 1, "s").await.index.id;
        let mut objects = files(folder.path());
        // Links have no content.
        objects.retain(|(path, _)| !path.starts_with(folder.path().join("catalog")));
        assert_eq!(objects.len(), 1 + 1 + 4 + 1, "description, index, blocks, leaf");
        let damage: [Damage; 6] = [
            |o, _| Some(o[..o.len() / 2].to_vec()),
            |_, _| Some(vec![]),
            |o, _| Some([o, b"x"].concat()),
            |o, _| {
                let mut changed = o.to_vec();
                changed[o.len() * 3 / 4] ^= 4;
                Some(changed)
            },
            |_, other| Some(other.to_vec()),
            |_, _| None,
        ];
        for (i, (path, object)) in objects.iter().enumerate() {
            for change in damage {
                match change(object, &objects[(i + 1) % objects.len()].1) {
                    Some(changed) => std::fs::write(path, changed).expect("written"),
                    None => std::fs::remove_file(path).expect("deleted"),
                }
                let right = match open(Backend::directory(folder.path()), key).await {
                    Ok(repo) => match repo.find(&id.to_string()).await {
                        Ok(index) => restored(&repo, &index)
                            .await
                            .map(|found| assert!(found == bytes))
                            .is_ok(),
                        Err(_) => false,
                    },
                    Err(_) => false,
                };
                // Changed words of the description may not matter; nothing else may be unnoticed.
                assert!(!right || path.ends_with("repository.json"), "{}", path.display());
                std::fs::write(path, object).expect("repaired");
            }
        }
        let block = objects
            .iter()
            .find(|(p, _)| p.starts_with(folder.path().join("blocks")))
            .expect("a block");
        std::fs::write(&block.0, b"OGEB").expect("written");
        let index = repo.find(&id.to_string()).await.expect("there");
        let report = verify(&repo, &index, 1, |_| ()).await.expect("read");
        assert_eq!((report.damaged, report.damage.len()), (1, 1), "{report:?}");
        assert!(
            collect(&repo, Duration::ZERO).await.is_err() || report.blocks == 5,
            "a damaged leaf stops collection"
        );
    }
}

/// A name means the newest backup; if that cannot be read, no older one in its place.
#[tokio::test]
async fn a_damaged_newest_backup_is_not_passed_over() {
    let folder = folder();
    let repo = repository(folder.path(), None).await;
    let mut made = vec![];
    for (volume, snapshot) in [(1, "one"), (1, "two"), (2, "other")] {
        made.push(back_up(&repo, &device(&patterned(BLOCK, volume)), volume, snapshot).await.index);
    }
    let file_of = |index: &ogee_snapclone::Index| {
        let is_its = |(path, _): &(PathBuf, Vec<u8>)| {
            path.to_string_lossy().ends_with(&index.id.to_string())
        };
        files(&folder.path().join("index")).into_iter().find(is_its).expect("an index")
    };
    let (newest, whole) = file_of(&made[1]);
    std::fs::write(&newest, b"OGEB").expect("damaged");
    for name in ["vms/1", "vms/1@two"] {
        let error = repo.find(name).await.expect_err("it cannot be read");
        let below = std::error::Error::source(&error).expect("a cause").to_string();
        assert!(
            error.kind == RepoErrorKind::Corrupt && error.to_string().contains("specify its id"),
            "{error:?}"
        );
        assert!(below.contains(&made[1].id.to_string()), "the damaged one is named: {below}");
    }
    assert_eq!(repo.find(&made[0].id.to_string()).await.expect("specify its id"), made[0]);
    assert_eq!(repo.find("vms/2").await.expect("another volume's"), made[2]);
    std::fs::write(&newest, whole).expect("repaired");
    std::fs::write(file_of(&made[0]).0, b"OGEB").expect("damaged");
    assert_eq!(repo.find("vms/1").await.expect("the newest is whole"), made[1]);
}

/// A folder that is not mounted looks like a repository without objects; nothing may be concluded
/// from that, nor written into it.
#[tokio::test]
async fn a_repository_that_went_away_is_not_an_empty_one() {
    let folder = folder();
    let root = folder.path().join("repo");
    let away = folder.path().join("away");
    let repo = repository(&root, None).await;
    let bytes = patterned(3 * BLOCK, 1);
    let index = back_up(&repo, &device(&bytes), 1, "s").await.index;
    std::fs::rename(&root, &away).expect("moved");
    std::fs::create_dir(&root).expect("the folder below the mount");
    let kinds = [
        repo.entries(&Scope::All, Start::Newest, 1).await.map(drop).expect_err("listed").kind,
        repo.find(&index.id.to_string()).await.map(drop).expect_err("found").kind,
        verify(&repo, &index, 1, |_| ()).await.map(drop).expect_err("verified").kind,
        collect(&repo, Duration::ZERO).await.map(drop).expect_err("collected").kind,
    ];
    assert_eq!(kinds, [RepoErrorKind::NoStorage; 4]);
    let device_ = device(&bytes);
    let throttle = Throttle::default();
    assert!(export(&repo, &device_, source(1, "t"), &throttle, |_| ()).await.is_err());
    assert!(files(&root).is_empty(), "nothing is written there");
    std::fs::remove_dir_all(&root).expect("removed");
    std::fs::rename(&away, &root).expect("moved back");
    collect(&repo, Duration::ZERO).await.expect("collected");
    assert!(restored(&repo, &index).await.expect("restored") == bytes);
}

/// An export is dropped after any number of steps: the next backup continues from there, and
/// nothing is left over.
#[test]
fn an_interrupted_backup_is_gone_on_with_and_leaks_nothing() {
    support::with_ordered_io(async {
        let folder = folder();
        let bytes = patterned(40 * BLOCK, 5);
        let mut polls = 1;
        let mut interrupted = 0;
        loop {
            let root = folder.path().join(polls.to_string());
            let repo = repository(&root, None).await;
            let source_ = source(1, "s");
            let device_ = device(&bytes);
            let throttle = Throttle::default();
            let done =
                for_polls(polls, Box::pin(export(&repo, &device_, source_, &throttle, |_| ())))
                    .await;
            if done.is_some() {
                break;
            }
            interrupted += 1;
            support::finish_io().await;
            let stored = files(&root.join("blocks")).len() as u64;
            // Half of the time nobody continues with it.
            let index = if polls % 2 == 0 {
                let report = back_up(&repo, &device_, 1, "s").await;
                assert_eq!(report.new_blocks, 41 - stored, "after {polls} polls");
                Some(report.index)
            } else {
                None
            };
            collect(&repo, Duration::ZERO).await.expect("collected");
            match &index {
                Some(index) => {
                    assert!(restored(&repo, index).await.expect("restored") == bytes);
                    assert_eq!(files(&root.join("blocks")).len(), 41);
                }
                None => {
                    // A thread that had the index already when the run was dropped has published
                    // it: then it is a whole backup.
                    let published = support::listed(&repo).await.len();
                    assert!(published <= 1);
                    assert_eq!(
                        files(&root.join("blocks")).len(),
                        41 * published,
                        "{published} published after {polls} polls"
                    );
                }
            }
            assert_eq!(
                (files(&root.join("runs")).len(), files(&root.join("tmp")).len()),
                (0, 0),
                "after {polls} polls"
            );
            polls += 1 + polls / 6;
        }
        assert!(interrupted > 5, "only {interrupted} interruptions");
    });
}

/// Collection is dropped after any number of steps, beside a backup under way; at the end all that
/// shows is whole.
#[test]
fn collection_may_die_anywhere_and_run_beside_backups() {
    support::with_ordered_io(async {
        let folder = folder();
        let repo = repository(folder.path(), None).await;
        let mut bytes = patterned(20 * BLOCK, 9);
        let mut kept = vec![(back_up(&repo, &device(&bytes), 1, "s0").await.index, bytes.clone())];
        for round in 1..24u8 {
            random_page_changes(&mut bytes, 5, u64::from(round));
            let device_ = device(&bytes);
            // A run that has begun, and takes its time: it may refer to a backup that is removed
            // meanwhile.
            let throttle = Throttle::default();
            let name = format!("s{round}");
            let slow = export(&repo, &device_, source(1, &name), &throttle, |_| ());
            let mut slow = pin!(slow);
            let started = for_polls(usize::from(round) * 3, slow.as_mut()).await;
            let (old, _) = kept.remove(0);
            repo.remove(old.id).await.expect("removed");
            assert!(
                for_polls(usize::from(round) * 2, collect(&repo, Duration::from_secs(3600)))
                    .await
                    .is_none_or(|c| c.is_ok())
            );
            collect(&repo, Duration::from_secs(3600)).await.expect("collected");
            let report = match started {
                Some(done) => done,
                None => slow.await,
            };
            kept.push((report.expect("backed up").index, bytes.clone()));
            if round % 3 == 0 {
                let extra = back_up(&repo, &device_, 2, "other").await;
                kept.push((extra.index, bytes.clone()));
            }
            for (index, content) in &kept {
                assert!(
                    restored(&repo, index).await.expect("restored") == *content,
                    "round {round}"
                );
            }
        }
        for (index, _) in &kept {
            repo.remove(index.id).await.expect("removed");
        }
        support::finish_io().await;
        collect(&repo, Duration::ZERO).await.expect("collected");
        support::assert_emptied(folder.path());
    });
}

/// A backup that slept while collection gave it up cannot publish.
#[test]
fn a_run_that_was_given_up_never_shows() {
    support::with_ordered_io(async {
        let folder = folder();
        let repo = repository(folder.path(), None).await;
        let bytes = patterned(8 * BLOCK, 2);
        let device_ = device(&bytes);
        let throttle = Throttle::default();
        let sleeper = export(&repo, &device_, source(1, "s"), &throttle, |_| ());
        let mut sleeper = pin!(sleeper);
        let mut polls = 0;
        while files(&folder.path().join("blocks")).is_empty() {
            assert!(for_polls(1, sleeper.as_mut()).await.is_none(), "it was over at once");
            support::finish_io().await;
            polls += 1;
            assert!(polls < 10_000);
        }
        let report = collect(&repo, Duration::ZERO).await.expect("collected");
        assert_eq!(report.runs_given_up, 1);
        match sleeper.await {
            Err(ogee_snapclone::TransferError::Repo(e)) => {
                // Its temporary files may have been swept under it, too.
                assert!(
                    matches!(e.kind, RepoErrorKind::Abandoned | RepoErrorKind::NotFound),
                    "{e:?}"
                );
            }
            other => panic!("{other:?}"),
        }
        assert!(support::listed(&repo).await.is_empty());
        collect(&repo, Duration::ZERO).await.expect("collected");
        assert!(files(&folder.path().join("blocks")).is_empty());
        let index = back_up(&repo, &device_, 1, "s").await.index;
        assert!(restored(&repo, &index).await.expect("restored") == bytes);
    });
}

/// Two backups of one volume at once are both whole, and neither is the other.
#[tokio::test]
async fn two_runs_at_once_do_not_disturb_each_other() {
    let folder = folder();
    let repo = repository(folder.path(), None).await;
    let a = patterned(30 * BLOCK, 1);
    let b = patterned(30 * BLOCK, 2);
    let da = device(&a);
    let db = device(&b);
    let (ra, rb) = tokio::join!(back_up(&repo, &da, 1, "a"), back_up(&repo, &db, 1, "b"));
    assert_ne!(ra.index.id, rb.index.id);
    collect(&repo, Duration::ZERO).await.expect("collected");
    assert!(restored(&repo, &ra.index).await.expect("restored") == a);
    assert!(restored(&repo, &rb.index).await.expect("restored") == b);
}

/// The format is pinned: `tests/golden` is two repositories, one of them
/// encrypted.
#[tokio::test]
async fn golden_repositories_are_read() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut bytes = vec![0; 300 * BLOCK + 4096];
    for start in [7, 107, 207].map(|block| block * BLOCK) {
        let block = content(BLOCK, |i| u8::try_from((start + i) / 512 % 7).expect("small"));
        bytes[start..start + BLOCK].copy_from_slice(&block);
    }
    for (name, key) in [("plain", None), ("encrypted", Some([3; 32]))] {
        let root = golden.join(name);
        if std::env::var_os("OGEE_BLESS").is_some() {
            let _ = std::fs::remove_dir_all(&root);
            let repo = repository(&root, key).await;
            back_up(&repo, &device(&bytes), 1, "s").await;
            std::fs::remove_file(root.join("reserve")).expect("removed");
        }
        let repo = Repository::open(Backend::directory(&root), key.map(|k| KeyFile::new(&k)))
            .await
            .expect("opened");
        let index = repo.find("vms/1@s").await.expect("there");
        assert_eq!(index.data_bytes, 3 * BLOCK as u64);
        assert!(restored(&repo, &index).await.expect("restored") == bytes);
        // What this program writes for the same content has the same addresses.
        let folder = folder();
        let again = back_up(&repository(folder.path(), key).await, &device(&bytes), 1, "s").await;
        assert_eq!(again.index.root, index.root, "{name}");
    }
}

#[tokio::test]
async fn a_volume_that_is_too_small_is_refused() {
    let folder = folder();
    let repo = repository(folder.path(), None).await;
    let index = back_up(&repo, &device(&patterned(2 * BLOCK, 1)), 1, "s").await.index;
    let small = MemoryDevice::new(BLOCK);
    let refused = restore(&repo, &index, &small, &Throttle::default(), |_| ()).await;
    assert!(refused.expect_err("refused").to_string().contains("smaller"));
    assert_eq!(small.info().size_bytes, BLOCK as u64);
}

#[tokio::test]
async fn a_volume_named_like_the_start_of_an_id_never_gets_that_backup() {
    let folder = folder();
    let repo = repository(folder.path(), None).await;
    let disk = device(&patterned(BLOCK, 1));
    let other = back_up(&repo, &disk, 1, "s").await.index;
    let name = &other.id.to_string()[..8];
    assert_eq!(repo.find(name).await.expect("by prefix"), other);
    let mut named = source(2, "s");
    named.volume = name.to_owned();
    let own = export(&repo, &disk, named, &Throttle::default(), |_| ()).await.expect("backed up");
    assert_eq!(repo.find(name).await.expect_err("ambiguous").kind, RepoErrorKind::Unusable);
    assert_eq!(repo.find(&format!("{name}@s")).await.expect("by snapshot"), own.index);
    assert_eq!(repo.find(&other.id.to_string()).await.expect("by id"), other);
}

#[tokio::test(start_paused = true)]
async fn slow_work_shows_that_it_lives_and_sends_equal_blocks_once() {
    let folder = folder();
    let repo = open(Backend::directory(folder.path()), None).await.expect("opened");
    let device = device(&patterned(4 * BLOCK, 1).repeat(4));
    // 64 s for each block.
    let throttle = Throttle::new(4096);
    let began = ogee_common::clock::now();
    let heartbeat = async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let heartbeats = || files(&folder.path().join("heartbeats")).len();
        assert_eq!(heartbeats(), 0);
        for _ in 0..2 {
            tokio::time::sleep(Duration::from_secs(100)).await;
            assert_eq!(heartbeats(), 1, "a heartbeat within a leaf, and only the last one");
        }
    };
    let (made, ()) =
        tokio::join!(export(&repo, &device, source(1, "s"), &throttle, |_| ()), heartbeat);
    assert_eq!(began.elapsed().as_secs() / 64, 4, "blocks sent");
    let steps = std::cell::RefCell::new(vec![]);
    let step = |bytes| steps.borrow_mut().push(bytes / BLOCK as u64);
    let report = verify(&repo, &made.expect("made").index, 1, step).await.expect("read");
    assert_eq!((report.damaged, steps.take()), (0, vec![1, 1, 1, 1, 12]));
}

#[tokio::test(start_paused = true)]
async fn a_slow_block_does_not_hold_up_those_behind_it() {
    let folder = folder();
    let repo = open(Backend::directory(folder.path()), None).await.expect("opened");
    let mut bytes = patterned(2 * BLOCK, 1);
    bytes.resize(40 * BLOCK, 0);
    // One of the two blocks with data waits for 64 s.
    let throttle = Throttle::new(4096);
    let began = ogee_common::clock::now();
    let seconds = parking_lot::Mutex::new(vec![]);
    let step = |_| seconds.lock().push(began.elapsed().as_secs());
    let made = export(&repo, &device(&bytes), source(1, "s"), &throttle, step).await.expect("made");
    assert_eq!(seconds.lock()[38..], [0, 64]);
    assert!(restored(&repo, &made.index).await.expect("restored") == bytes);
}
