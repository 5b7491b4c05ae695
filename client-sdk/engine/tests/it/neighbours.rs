//! Congestion windows: what a busy volume costs others, and IO that is cut into pieces.

use crate::chunkserver::{Bottleneck, Reaction};
use crate::{Fixture, pattern, read, run_until_idle, time_of, within, write};
use ogee_client::{BlockDevice, Cluster, OpenMode, Volume};
use ogee_common::limits::CHUNK_BYTES;
use ogee_common::name::VolumeRef;
use ogee_proto::data::Opcode;
use std::time::Duration;
use tokio::task::JoinSet;

const MIB: u32 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// Keeps `depth` IOs of `len` bytes in flight.
fn load(volume: &Volume, opcode: Opcode, len: u32, depth: u64) -> JoinSet<()> {
    let data = pattern(1, len as usize);
    let repeat = |offset, volume: Volume, data: bytes::Bytes| async move {
        loop {
            let done = match opcode {
                Opcode::Read => volume.read(offset, len).await.map(drop),
                Opcode::Zero => volume.discard(offset, len.into()).await,
                _ => volume.write(offset, data.clone()).await,
            };
            done.expect("the IO succeeds");
        }
    };
    (0..depth).map(|i| repeat(i * u64::from(len), volume.clone(), data.clone())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_small_read_passes_a_busy_volume_of_this_client_or_another() {
    for (opcode, len, depth, is_remote) in [
        (Opcode::Write, MIB, 8, false),
        (Opcode::Read, MIB, 8, true),
        (Opcode::Write, 4096, 512, true),
        (Opcode::Zero, 4096, 512, false),
    ] {
        let f = Fixture::new().await;
        let busy = f.open().await;
        write(&busy, 0, pattern(1, 4096)).await;
        f.data.state().has_neighbours = is_remote;
        let other = Cluster::connect(f.mds.config()).await.expect("the MDS answers");
        let cluster = if is_remote { &other } else { &f.cluster };
        let name = VolumeRef::parse("vol").expect("a name");
        let quiet = Volume::open(cluster, &name, OpenMode::ReadOnly).await.expect("it opens");
        let link = Bottleneck::new(16 << 10);
        f.data.script(opcode, usize::MAX, Reaction::Queue(link.clone()));
        f.data.script(Opcode::Read, usize::MAX, Reaction::Queue(link));
        let _load = load(&busy, opcode, len, depth);
        let mut longest = Duration::ZERO;
        for i in 0..40 {
            let took = time_of(async { drop(read(&quiet, 0, 4096).await) }).await;
            longest = if i < 10 { took } else { longest.max(took) };
        }
        // The whole load would take half a second.
        assert!(longest <= SECOND / 25, "{longest:?} beside {opcode:?} of {len}");
        assert!(busy.stats().queue_micros > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn pieces_of_unaligned_io_make_up_the_whole() {
    let f = Fixture::new().await;
    f.data.state().has_neighbours = true;
    let volume = f.open().await;
    let data = pattern(2, 1001 * 512);
    write(&volume, 0, pattern(1, 512)).await;
    write(&volume, 401 * 512, data.clone()).await;
    let expected = [&[0; 400 * 512][..], &data, &[0; 500 * 512]].concat();
    assert!(read(&volume, 512, 1901 * 512).await == expected);
    assert!(f.data.arrived(Opcode::Write) > 3 && f.data.arrived(Opcode::Read) > 2);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_copyset_or_cancelled_io_does_not_keep_the_window() {
    let f = Fixture::new().await;
    let volume = f.open().await;
    // Chunks 0 and 3 are in different copysets with the same leader.
    let healthy = 3 * u64::from(CHUNK_BYTES);
    write(&volume, healthy, pattern(1, 4096)).await;
    f.data.script(Opcode::Read, usize::MAX, Reaction::Wait(Default::default()));
    let mut stalled = load(&volume, Opcode::Read, MIB, 16);
    run_until_idle().await;
    assert_eq!(f.data.arrived(Opcode::Read), 3);
    f.data.clear_rules();
    let volume = &volume;
    let read_time = |offset, len| {
        time_of(async move { drop(within(volume.read(offset, len)).await.expect("a read")) })
    };
    assert_eq!(read_time(healthy, 4096).await, Duration::ZERO);
    assert!(read_time(healthy, MIB).await < SECOND);
    assert_eq!(read_time(healthy, MIB).await, Duration::ZERO);
    stalled.shutdown().await;
    assert_eq!(read_time(0, 16 * MIB).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_follows_another_sends_whole_requests() {
    let f = Fixture::new().await;
    write(&f.open().await, 0, pattern(1, MIB as usize)).await;
    read(&f.open_as("vol", OpenMode::ReadOnly).await, 0, MIB).await;
    assert_eq!([Opcode::Write, Opcode::Read].map(|opcode| f.data.arrived(opcode)), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_volume_forgets_its_neighbours_by_replies_and_not_by_a_pause() {
    let f = Fixture::new().await;
    f.data.state().has_neighbours = true;
    let volume = f.open().await;
    write(&volume, 0, pattern(1, 4096)).await;
    f.data.state().has_neighbours = false;
    tokio::time::sleep(5 * SECOND).await;
    write(&volume, 0, pattern(2, MIB as usize)).await;
    assert!(f.data.arrived(Opcode::Write) > 4, "the burst goes in pieces");
    tokio::time::sleep(SECOND).await;
    read(&volume, 0, MIB).await;
    assert_eq!(f.data.arrived(Opcode::Read), 1);
}
