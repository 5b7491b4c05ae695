//! The frames, on virtual time, also from a hostile peer.

use super::*;
use futures_util::future::join_all;
use ogee_common::{clock, rng};
use tokio::io::{DuplexStream, duplex};
use tokio::time::sleep;

fn pair() -> (Wire<DuplexStream>, Wire<DuplexStream>) {
    let (near, far) = duplex(2 * MESSAGE_BYTES_MAX);
    (Wire::new(near), Wire::new(far))
}

fn limit(rate: u64) -> Pace {
    let mut pace = Pace::default();
    pace.set_rate(rate);
    pace
}

async fn receive<M: SiteMessage>(wire: &mut Wire<DuplexStream>) -> Result<M> {
    let body = wire.answer(M::KIND, &limit(0)).await?;
    wire.decode(&body)
}

async fn arrives<M: SiteMessage>(message: M) -> bool {
    let (mut source, mut secondary) = pair();
    source.send(&message).await.unwrap();
    receive::<M>(&mut secondary).await.is_ok()
}

#[tokio::test]
async fn a_catalog_costs_by_what_has_changed() {
    let entry = |volume| m::MirrorEntry {
        disk: format!("3f9a1c2e77b04d15-{volume}"),
        group: rng::nonzero_u64(),
        point: rng::nonzero_u64(),
        ..Default::default()
    };
    let mut catalog = m::MirrorCatalog::default();
    let (mut source, mut secondary) = pair();
    catalog.entries.extend((0..5_000).map(entry));
    for bytes in [80_000..150_000, 1..1_000, 1..1_000] {
        catalog.entries[77].point += 1;
        source.send(&catalog).await.unwrap();
        assert!(receive::<m::MirrorCatalog>(&mut secondary).await.unwrap() == catalog);
        let carried = std::mem::take(&mut secondary.carried);
        assert!(bytes.contains(&carried), "{carried}");
    }
}

#[tokio::test]
async fn lists_are_counted_before_they_are_decoded() {
    let offer = |volumes, templates| {
        let templates = vec![Default::default(); templates];
        let volume = m::OfferedVolume { templates, ..Default::default() };
        m::MirrorOffer { volumes: vec![volume; volumes], ..Default::default() }
    };
    assert!(arrives(offer(SNAPSHOT_GROUP_VOLUMES_MAX, VOLUME_FIELDS_MAX)).await);
    assert!(!arrives(offer(SNAPSHOT_GROUP_VOLUMES_MAX + 1, 0)).await);
    assert!(!arrives(offer(1, VOLUME_FIELDS_MAX + 1)).await);

    let holdings = vec![Default::default(); SNAPSHOT_GROUP_VOLUMES_MAX + 1];
    assert!(!arrives(m::MirrorSyncRequest { holdings, ..Default::default() }).await);

    let mut catalog = m::MirrorCatalog::default();
    assert!(arrives(catalog.clone()).await);
    catalog.entries.resize(ENTRIES_MAX + 1, Default::default());
    assert!(!arrives(catalog).await);

    let troubles = vec![Default::default(); ENTRIES_MAX + 1];
    assert!(!arrives(m::MirrorCatalog { troubles, ..Default::default() }).await);
    let mut with_hosts = offer(1, 0);
    with_hosts.volumes[0].hosts.resize(VOLUME_FIELDS_MAX + 1, String::new());
    assert!(!arrives(with_hosts).await);
}

#[test]
fn a_read_begins_at_a_sector_of_its_snapshot() {
    let is_valid = |offset| ReadRequest { offset, ..Default::default() }.check_offset(8192).is_ok();
    assert_eq!([0, 4096, 1, 8192, 1 << 63].map(is_valid), [true, true, false, false, false]);
}

#[test]
fn a_message_is_not_decompressed_beyond_its_limit() {
    let bomb = compress(&vec![0; 4 * MESSAGE_BYTES_MAX], &[]).unwrap();
    assert_eq!(decompress(&bomb, &[]).unwrap().len(), MESSAGE_BYTES_MAX + 1);
}

#[tokio::test]
async fn bad_frames_give_one_harmless_line() {
    let cases: [(&[u8], &str); 7] = [
        (b"\x0a\0\0\0\0", "an unknown frame"),
        (b"\x01\x01\0\x40\0", "too large a frame"),
        (b"\x05\0\0\0\0", "out of turn"),
        (b"\x01\x02\0\0\0no", "malformed"),
        (b"\x01\0\0\0\0", "malformed"),
        (b"\x01\x09\0\0\0cut", "broke"),
        (b"\x06\0\0\0\0\x07\x07\0\0\0a\x1b[2J\nb", "says: a [2J b"),
    ];
    for (bytes, expected) in cases {
        let (mut source, mut secondary) = pair();
        source.stream.write_all(bytes).await.unwrap();
        drop(source);
        let line = receive::<m::MirrorCatalog>(&mut secondary).await.unwrap_err().line();
        assert!(line.contains(expected), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_secondary_waits_for_a_busy_source_but_not_for_a_silent_one() {
    let (mut source, mut secondary) = pair();
    let slow = source.prepare(async {
        sleep(10 * SILENCE_MAX).await;
        Err::<(), _>(MirrorError::Unsettled)
    });
    let (_, heard) = tokio::join!(slow, receive::<m::MirrorOffer>(&mut secondary));
    assert!(matches!(heard, Err(MirrorError::Refused { .. })));

    let began = clock::now();
    assert!(matches!(receive::<m::MirrorOffer>(&mut secondary).await, Err(MirrorError::Silent)));
    assert_eq!(began.elapsed(), SILENCE_MAX);
}

#[tokio::test(start_paused = true)]
async fn either_end_enforces_a_shared_limit_and_no_connection_times_out() {
    for rates in [[4_000, 0], [0, 4_000], [4_000, 4_000]] {
        let [sending, receiving] = &rates.map(limit);
        let began = clock::now();
        join_all((0..20).map(async |_| {
            let (mut source, mut secondary) = pair();
            let send = source.send_frame(FrameKind::Batch, &[1; 20_000], sending);
            tokio::try_join!(send, secondary.answer(FrameKind::Batch, receiving)).unwrap();
        }))
        .await;
        let seconds = began.elapsed().as_secs();
        assert!((99..105).contains(&seconds), "{rates:?}: {seconds} s");
    }
}
