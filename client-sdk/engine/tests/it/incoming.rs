//! A disk at the destination of a live migration: when it takes over, and when it never does.

use crate::{Fixture, pattern, within, write};
use ogee_client::{
    Arrival, AttachOptions, BlockDevice, Cluster, ClusterConfig, GuestDisk, IoErrorKind, OpenMode,
    TakeOverAt, Volume,
};
use ogee_common::name::VolumeRef;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const BOTH: [TakeOverAt; 2] = [TakeOverAt::GuestStart, TakeOverAt::FirstWrite];
const IO_TIMEOUT: Duration = Duration::from_secs(100);

/// A migration that has begun. The first sector holds pattern 1.
struct Migration {
    f: Fixture,
    source: Volume,
    disk: GuestDisk,
    is_used: Arc<AtomicBool>,
}

impl Migration {
    async fn begin(at: TakeOverAt) -> Self {
        let f = Fixture::new().await;
        let source = f.open().await;
        write(&source, 0, pattern(1, 512)).await;
        let config = ClusterConfig { io_timeout: Some(IO_TIMEOUT), ..f.mds.config() };
        let cluster = Cluster::connect(config).await.expect("connects");
        let name = VolumeRef::parse("vol").expect("valid");
        let reader = Volume::open(&cluster, &name, OpenMode::ReadOnly).await.expect("there");
        let options = AttachOptions::default();
        reader.begin_migration(&options).await.expect("recorded");
        let disk = GuestDisk::incoming(reader, options, at).await;
        let is_used = Arc::new(AtomicBool::new(true));
        let flag = is_used.clone();
        disk.follow_migration(Box::new(move || flag.load(Ordering::SeqCst)));
        Self { f, source, disk, is_used }
    }

    fn start_write(&self) -> JoinHandle<Result<(), IoErrorKind>> {
        let queue = self.disk.for_thread();
        tokio::spawn(async move { queue.write(0, pattern(9, 512)).await.map_err(|e| e.kind) })
    }

    async fn write(&self) -> Result<(), IoErrorKind> {
        self.start_write().await.expect("no panic")
    }

    async fn assert_nothing_is_taken(&self) {
        tokio::time::sleep(Duration::from_secs(30)).await;
        let epoch = self.f.mds.inner().volumes["vol"].volume.attach_epoch;
        assert_eq!(epoch, self.source.attach_info().epoch.0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_source_keeps_the_volume_until_the_guest_runs_here() {
    for at in BOTH {
        let m = Migration::begin(at).await;
        assert_eq!(m.disk.info(), m.source.info());
        if at == TakeOverAt::FirstWrite {
            assert_eq!(within(m.disk.read(0, 512)).await.expect("read").to_vec(), pattern(1, 512));
            within(m.disk.flush()).await.expect("flushed");
        } else {
            assert_eq!(m.write().await, Err(IoErrorKind::Closed), "no guest has started");
        }
        m.assert_nothing_is_taken().await;
        m.f.mds.inner().lose.insert("attach_volume", 1);
        if at == TakeOverAt::GuestStart {
            m.disk.guest_starts(Arrival::Migrated);
        }
        assert_eq!(m.write().await, Ok(()));
        let late = within(m.source.write(0, pattern(4, 512))).await.expect_err("fenced");
        assert_eq!(late.kind, IoErrorKind::Fenced);
        assert_eq!(within(m.disk.read(0, 512)).await.expect("ours").to_vec(), pattern(9, 512));
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_guest_gets_what_its_source_detaches_and_a_leftover_does_not() {
    for at in BOTH {
        let m = Migration::begin(at).await;
        m.is_used.store(false, Ordering::SeqCst);
        m.source.detach().await.expect("detached");
        m.assert_nothing_is_taken().await;
        m.is_used.store(true, Ordering::SeqCst);
        assert!(within(m.disk.decided()).await.is_some());
    }
}

/// It may have been started by mistake, while it runs at the source.
#[tokio::test(start_paused = true)]
async fn a_guest_that_boots_or_reconnects_waits_for_the_source() {
    for arrival in [Arrival::New, Arrival::Back] {
        let m = Migration::begin(TakeOverAt::GuestStart).await;
        m.disk.guest_starts(arrival);
        assert_eq!(m.write().await, Err(IoErrorKind::TimedOut));
        let waiting = m.start_write();
        m.assert_nothing_is_taken().await;
        assert!(m.disk.waits_for_source() && !waiting.is_finished());
        m.source.detach().await.expect("detached");
        assert_eq!(within(waiting).await.expect("no panic"), Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn without_its_record_a_destination_does_not_get_even_a_free_volume() {
    for at in BOTH {
        let m = Migration::begin(at).await;
        m.f.mds.inner().volumes.get_mut("vol").expect("there").destination = 0;
        m.source.detach().await.expect("detached");
        assert!(within(m.disk.decided()).await.is_none() && m.disk.is_fenced());
        m.disk.guest_left();
        m.disk.guest_starts(Arrival::Migrated);
        assert_eq!(m.write().await, Err(IoErrorKind::Fenced));
        m.assert_nothing_is_taken().await;
    }
}

#[tokio::test(start_paused = true)]
async fn io_waits_for_an_mds_and_an_attempt_ends_with_its_guest() {
    let m = Migration::begin(TakeOverAt::GuestStart).await;
    for outcome in [Err(IoErrorKind::Closed), Ok(())] {
        m.f.mds.go_away();
        m.disk.guest_starts(Arrival::Migrated);
        let waiting = m.start_write();
        m.assert_nothing_is_taken().await;
        assert!(!waiting.is_finished() && !m.disk.may_leave());
        if outcome.is_err() {
            m.disk.guest_left();
            crate::run_until_idle().await;
        }
        m.f.mds.come_back();
        assert_eq!(within(waiting).await.expect("no panic"), outcome);
        if outcome.is_err() {
            m.assert_nothing_is_taken().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_guest_does_not_wait_for_a_source_that_is_gone() {
    let m = Migration::begin(TakeOverAt::GuestStart).await;
    m.f.mds.inner().volumes.get_mut("vol").expect("there").volume.client_gone = true;
    m.assert_nothing_is_taken().await;
    m.disk.guest_starts(Arrival::Back);
    assert_eq!(m.write().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_destination_never_reads_what_was_written_after_its_record_had_gone() {
    let m = Migration::begin(TakeOverAt::FirstWrite).await;
    let read = async || m.disk.read(0, 512).await.map(drop).map_err(|e| e.kind);
    assert_eq!(read().await, Ok(()));
    m.f.mds.go_away();
    m.f.mds.inner().volumes.get_mut("vol").expect("there").destination = 0;
    write(&m.source, 0, pattern(4, 512)).await;
    assert_eq!(read().await, Err(IoErrorKind::TimedOut));
    m.f.mds.come_back();
    assert_eq!(read().await, Err(IoErrorKind::Fenced));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_left_to_the_next_daemon_neither_writes_nor_detaches() {
    let m = Migration::begin(TakeOverAt::FirstWrite).await;
    assert_eq!(m.write().await, Ok(()));
    m.disk.leave();
    assert_eq!(m.write().await, Err(IoErrorKind::Closed));
    assert!(m.f.mds.inner().detaches.is_empty());
}
