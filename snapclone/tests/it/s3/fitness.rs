//! Servers that do not refuse to create what exists. All safety of backups rests on that, so such a
//! server gets no repository and no backup, and nothing is deleted there; what it has can be
//! restored.
//!
//! In CI a proxy takes the header away from moto. With `OGEE_TEST_S3_UNFIT` the server that
//! `OGEE_TEST_S3` names is one (`make test-all ONLY=s3-servers`).

use super::support::faulty::{Fault, Faulty};
use super::support::{BLOCK, back_up, device, open, patterned, restored, source};
use super::{Server, backend};
use futures_util::future::join_all;
use ogee_snapclone::{
    NewRepository, RepoErrorKind, Repository, Throttle, TransferError, collect, export, verify,
};
use std::time::Duration;

#[tokio::test]
#[ignore = "needs moto"]
async fn a_server_that_replaces_what_exists_gets_no_repository() {
    let folder = tempfile::tempdir().expect("a folder");
    let (moto, proxy);
    let addr = if std::env::var_os("OGEE_TEST_S3_UNFIT").is_some() {
        Server::start().addr.clone()
    } else {
        moto = Server::own();
        proxy = Faulty::start(&moto.addr).await;
        proxy.does(|_| Fault::Unconditional);
        proxy.addr.clone()
    };
    let error = Repository::create(backend(folder.path(), &addr, "new"), NewRepository::default())
        .await
        .expect_err("refused");
    println!("{addr}: {error}");
    assert_eq!(error.kind, RepoErrorKind::NoCreateIfAbsent, "{error}");
    let error = Repository::open(backend(folder.path(), &addr, "new"), None)
        .await
        .expect_err("there is none");
    assert_eq!(error.kind, RepoErrorKind::NoRepository, "{error}");
}

/// Its server was exchanged, or lost the header in an upgrade.
#[tokio::test]
#[ignore = "needs moto"]
async fn a_repository_that_came_to_such_a_server_is_read_and_not_changed() {
    let moto = Server::own();
    let folder = tempfile::tempdir().expect("a folder");
    let content = patterned(3 * BLOCK, 1);
    let repo = open(backend(folder.path(), &moto.addr, ""), None).await.expect("made");
    let removed = back_up(&repo, &device(&patterned(BLOCK, 2)), 2, "s").await.index;
    let index = back_up(&repo, &device(&content), 1, "s").await.index;
    repo.remove(removed.id).await.expect("removed");
    let proxy = Faulty::start(&moto.addr).await;
    proxy.does(|_| Fault::Unconditional);
    let objects = moto.call("GET /bucket?list-type=2", "").matches("<Key>").count();

    let moved = || async {
        Repository::open(backend(folder.path(), &proxy.addr, ""), None).await.expect("opened")
    };
    let repo = moved().await;
    assert_eq!(verify(&repo, &index, 1, |_| ()).await.expect("read").damaged, 0);
    assert!(restored(&repo, &index).await.expect("restored") == content);
    let is_refused = |kind: Option<RepoErrorKind>, what: &str| {
        assert_eq!(kind, Some(RepoErrorKind::NoCreateIfAbsent), "{what}")
    };
    let device = device(&patterned(BLOCK, 3));
    let throttle = Throttle::default();
    let Err(TransferError::Repo(error)) =
        export(&repo, &device, source(1, "t"), &throttle, |_| ()).await
    else {
        panic!("a backup")
    };
    is_refused(Some(error.kind), "a backup");
    is_refused(moved().await.remove(index.id).await.err().map(|e| e.kind), "a removal");
    is_refused(collect(&moved().await, Duration::ZERO).await.err().map(|e| e.kind), "a collection");
    let left = moto.call("GET /bucket?list-type=2", "").matches("<Key>").count();
    assert_eq!(left, objects, "nothing came and nothing went, no probe either");
}

#[tokio::test]
#[ignore = "needs moto"]
async fn a_server_that_refuses_the_header_is_distinguished_from_one_that_refuses_everything() {
    let moto = Server::own();
    let folder = tempfile::tempdir().expect("a folder");
    for (status, code) in
        [("501 Not Implemented", "NotImplemented"), ("400 Bad Request", "InvalidArgument")]
    {
        let proxy = Faulty::start(&moto.addr).await;
        let create = || {
            Repository::create(backend(folder.path(), &proxy.addr, "x"), NewRepository::default())
        };
        proxy.does(
            move |r| {
                if r.is_conditional { Fault::refusal(status, code) } else { Fault::None }
            },
        );
        let error = create().await.expect_err("refused");
        assert!(
            error.kind == RepoErrorKind::NoCreateIfAbsent
                && error.to_string().contains("does not support"),
            "{error}"
        );
        proxy.does(move |r| {
            if r.line.starts_with("PUT") { Fault::refusal(status, code) } else { Fault::None }
        });
        let error = create().await.expect_err("refused");
        assert!(error.kind != RepoErrorKind::NoCreateIfAbsent, "{error}");
    }
}

/// The probe asks one after the other; the server must keep its word to many at once.
#[tokio::test]
#[ignore = "needs moto"]
async fn of_many_who_create_one_repository_at_once_one_wins() {
    let server = Server::start();
    let folder = tempfile::tempdir().expect("a folder");
    let rounds = if server.child.is_some() { 2 } else { 30 };
    for round in 0..rounds {
        let location = format!("race{round}");
        let makers = (0..8).map(|_| {
            Repository::create(
                backend(folder.path(), &server.addr, &location),
                NewRepository::default(),
            )
        });
        let made: Vec<_> = join_all(makers.map(Box::pin)).await;
        let lost = made.iter().filter_map(|made| made.as_ref().err());
        assert!(lost.clone().all(|e| e.kind == RepoErrorKind::RepositoryExists), "{made:?}");
        assert_eq!(lost.count(), 7, "{made:?}");
    }
}
