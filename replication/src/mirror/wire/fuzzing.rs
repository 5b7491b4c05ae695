//! The fuzz target for the frames between two sites.

use super::{DigestRequest, Digests, FrameKind, Pace, ReadRequest, SiteMessage, Wire, compress, m};
use tokio::io::{Join, Sink, join, sink};

type Recorded<'a> = Wire<Join<&'a [u8], Sink>>;

/// Takes `input` as all that a peer sends.
#[doc(hidden)]
pub fn fuzz_frames(input: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(async {
        let pace = &Pace::default();
        let mut wire = Wire::new(join(input, sink()));
        while let Ok((kind, body)) = wire.receive_frame(pace).await {
            match kind {
                FrameKind::Catalog => decode::<m::MirrorCatalog>(&mut wire, &body),
                FrameKind::Sync => decode::<m::MirrorSyncRequest>(&mut wire, &body),
                FrameKind::Offer => decode::<m::MirrorOffer>(&mut wire, &body),
                FrameKind::Read => decode::<ReadRequest>(&mut wire, &body),
                FrameKind::Verify => decode::<DigestRequest>(&mut wire, &body),
                FrameKind::Digests => decode::<Digests>(&mut wire, &body),
                // Batches have a target of their own.
                FrameKind::Batch | FrameKind::Busy | FrameKind::Failure => {}
            }
        }
        if let Err(error) = Wire::new(join(input, sink())).answer(FrameKind::Offer, pace).await {
            assert!(!error.line().contains(char::is_control), "a peer must not forge log lines");
        }
    });
}

/// Hardly any change of a compressed body passes its checksum. So `body` also counts as plain.
fn decode<M: SiteMessage + PartialEq>(wire: &mut Recorded<'_>, body: &[u8]) {
    let decoded = wire.decode::<M>(body).or_else(|_| {
        let compressed = compress(body, &wire.last_received).expect("it is in memory");
        wire.decode(&compressed)
    });
    if let Ok(message) = decoded {
        assert!(M::decode(&message.encode_to_vec()[..]).is_ok_and(|again| again == message));
    }
}
