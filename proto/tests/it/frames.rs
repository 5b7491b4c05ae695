//! Golden bytes of every frame, round trips, and hostile bytes.
//!
//! A golden file is the whole frame as it goes over the wire, in hex. `OGEE_BLESS=1` regenerates
//! them. A changed file is a change of the protocol and needs a new version.

use bytes::Bytes;
use ogee_common::checksum::fragment_crcs;
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ConnectionGeneration, CopysetId, LayerId, SessionId, Term, VolumeSeq,
};
use ogee_proto::data::{
    Ancestor, ChunkListHeader, ChunkListReply, ChunkPages, ColdMark, Command, CopyUpHeader,
    CopyUpPages, DropVersionHeader, FlattenHeader, FollowerReadHeader, FollowerReadReply, Frame,
    FrameHeader, FrameReader, HEADER_BYTES, HelloHeader, HelloReply, LayerHeader, MarkLostHeader,
    MergeHeader, Opcode, OpenLayerHeader, OutFrame, PageMapHeader, PageMapReply, RaftHeader,
    ReadHeader, ReadIndexReply, ReadReply, ReclaimHeader, ReclaimPages, Redirect, Role, SealHeader,
    Status, StatusHeader, StatusReply, ThinReply, WriteHeader, ZeroHeader,
};
use proptest::prelude::*;
use std::path::PathBuf;
use tokio::io::AsyncWriteExt;

fn at(offset: u32, len: u32) -> LayerHeader {
    LayerHeader {
        copyset: CopysetId(0x0102_0304),
        chunk: ChunkIndex(5),
        layer: LayerId(0x1112_1314_1516_1718),
        seq: VolumeSeq(7),
        epoch: AttachEpoch(9),
        term: Term(11),
        offset,
        len,
    }
}

fn chain() -> Vec<Ancestor> {
    vec![
        Ancestor { layer: LayerId(3), seq: VolumeSeq(2) },
        Ancestor { layer: LayerId(1), seq: VolumeSeq(8) },
    ]
}

fn hello() -> HelloHeader {
    HelloHeader {
        version_min: 1,
        version_max: 1,
        role: Role::Chunkserver,
        process: 2,
        target: 3,
        session: SessionId(0xA1A2_A3A4_A5A6_A7A8),
        generation: ConnectionGeneration(4),
        cluster: *b"0123456789abcdef",
    }
}

fn raft() -> RaftHeader {
    RaftHeader { group: 6, target: 42, message: Bytes::from_static(b"opaque") }
}

fn page_map(since: Option<Ancestor>) -> PageMapHeader {
    PageMapHeader { at: at(0, 16 << 20), since, chain: chain() }
}

fn page_map_reply() -> PageMapReply {
    let set = |row, byte: u8| {
        let mut pages = ChunkPages::none();
        pages.set_row(
            row,
            &std::array::from_fn(|i| byte.wrapping_mul(u8::try_from(i).expect("32 bytes"))),
        );
        pages
    };
    PageMapReply { data: set(0, 5), zero: set(15, 3), changed: None }
}

/// Page 3 of its row is data, page 4 zeros, and page 5 is not wanted.
fn copy_up() -> (Bytes, CopyUpPages) {
    let content = [[0xA5; 4096], [0; 4096], [7; 4096]].concat();
    let (pages, data) = CopyUpPages::of(2, 3, &content, |page| page != 5);
    (data, pages)
}

fn wire(frame: &OutFrame) -> Vec<u8> {
    let mut all = frame.prefix.to_vec();
    frame.payload.iter().for_each(|p| all.extend_from_slice(p));
    all
}

/// Every frame of the protocol by name.
#[allow(clippy::too_many_lines, reason = "a table")]
fn all_frames() -> Vec<(&'static str, OutFrame)> {
    let data = Bytes::from_static(&[0x5A; 1024]);
    let write = WriteHeader { at: at(3584, 1024), crcs: fragment_crcs(3584, &data).collect() };
    let open = OpenLayerHeader {
        copyset: CopysetId(6),
        layer: LayerId(12),
        epoch: AttachEpoch(2),
        seq: VolumeSeq(3),
        term: Term(4),
        chain: chain(),
    };
    let none = Bytes::new;
    let mut frames = vec![
        ("hello", OutFrame::request(Opcode::Hello, 1, &hello().encode(), none())),
        (
            "hello_reply",
            OutFrame::reply(
                Opcode::Hello,
                Status::Ok,
                1,
                &HelloReply { version: 1, process: 3 }.encode(),
                none(),
            ),
        ),
        ("write", OutFrame::request(Opcode::Write, 2, &write.encode(), data.clone())),
        (
            "zero",
            OutFrame::request(
                Opcode::Zero,
                3,
                &ZeroHeader { at: at(0, 16 << 20), masks: false }.encode(),
                none(),
            ),
        ),
        (
            "read",
            OutFrame::request(
                Opcode::Read,
                4,
                &ReadHeader { at: at(512, 4096), thin: None, chain: chain() }.encode(),
                none(),
            ),
        ),
        (
            "read_reply",
            OutFrame::reply(
                Opcode::Read,
                Status::Ok,
                4,
                &ReadReply { crcs: vec![1, 2] }.encode(),
                data,
            ),
        ),
        (
            "read_reply_zero",
            OutFrame::reply(
                Opcode::Read,
                Status::Ok,
                4,
                &ReadReply { crcs: vec![] }.encode(),
                none(),
            ),
        ),
        (
            "keep-alive",
            OutFrame::request(
                Opcode::KeepAlive,
                5,
                &ogee_proto::data::KeepAliveHeader { client: 77 }.encode(),
                none(),
            ),
        ),
        ("ping", OutFrame::request(Opcode::Ping, 5, &[], none())),
        ("ticket", OutFrame::request(Opcode::Ticket, 5, b"sealed by the MDS", none())),
        ("open_layer", OutFrame::request(Opcode::OpenLayer, 5, &open.encode(), none())),
        (
            "status",
            OutFrame::request(
                Opcode::Status,
                6,
                &StatusHeader { copyset: CopysetId(6) }.encode(),
                none(),
            ),
        ),
        (
            "status_reply",
            OutFrame::reply(
                Opcode::Status,
                Status::Ok,
                6,
                &StatusReply { at: Redirect { leader: 2, term: Term(9) }, applied: 77 }.encode(),
                none(),
            ),
        ),
        (
            "not_leader",
            OutFrame::reply(
                Opcode::Write,
                Status::NotLeader,
                7,
                &Redirect { leader: 2, term: Term(9) }.encode(),
                none(),
            ),
        ),
    ];
    for (name, opcode) in [
        ("raft_append", Opcode::RaftAppend),
        ("raft_append_to_reserve", Opcode::RaftAppendToReserve),
        ("raft_vote", Opcode::RaftVote),
        ("raft_pre_vote", Opcode::RaftPreVote),
        ("raft_snapshot", Opcode::RaftSnapshot),
        ("raft_transfer", Opcode::RaftTransfer),
        ("fetch_pages", Opcode::FetchPages),
        ("raft_read_lease", Opcode::RaftReadLease),
        ("raft_read_floor", Opcode::RaftReadFloor),
    ] {
        frames.push((
            name,
            OutFrame::request(opcode, 8, &raft().encode(), Bytes::from_static(b"payload")),
        ));
    }
    frames.extend(follower_read_frames());
    let since = Some(Ancestor { layer: LayerId(3), seq: VolumeSeq(1) });
    let changed = PageMapReply { changed: Some(ChunkPages::all()), ..page_map_reply() };
    let list = ChunkListHeader(page_map(since)).encode();
    let listed = ChunkListReply(vec![ChunkIndex(7), ChunkIndex(0x1_0203)]).encode();
    for (name, frame) in [
        ("chunk_list", OutFrame::request(Opcode::ChunkList, 10, &list, none())),
        ("chunk_list_reply", OutFrame::reply(Opcode::ChunkList, Status::Ok, 10, &listed, none())),
        ("page_map", OutFrame::request(Opcode::PageMap, 10, &page_map(None).encode(), none())),
        (
            "page_map_since",
            OutFrame::request(Opcode::PageMap, 10, &page_map(since).encode(), none()),
        ),
        (
            "page_map_reply",
            OutFrame::reply(Opcode::PageMap, Status::Ok, 10, &page_map_reply().encode(), none()),
        ),
        (
            "page_map_reply_changed",
            OutFrame::reply(Opcode::PageMap, Status::Ok, 10, &changed.encode(), none()),
        ),
    ] {
        frames.push((name, frame));
    }
    let (copied_up, pages) = copy_up();
    let header =
        CopyUpHeader { copyset: CopysetId(6), layer: LayerId(12), chunk: ChunkIndex(7), pages };
    let thin = ThinReply { read: ReadReply { crcs: vec![1, 2] }, missing: vec![false, true] };
    let missing = ReadHeader { at: at(512, 4096), thin: Some(0), chain: vec![] };
    let masks = ZeroHeader { at: at(0, 4096), masks: true };
    for (name, frame) in [
        ("copy_up", OutFrame::request(Opcode::CopyUp, 11, &header.encode(), copied_up)),
        ("read_missing", OutFrame::request(Opcode::Read, 12, &missing.encode(), none())),
        (
            "read_missing_reply",
            OutFrame::reply(Opcode::Read, Status::Ok, 12, &thin.encode(), none()),
        ),
        ("zero_masks", OutFrame::request(Opcode::Zero, 13, &masks.encode(), none())),
    ] {
        frames.push((name, frame));
    }
    // No group before it: a line for each of several.
    frames.push(("raft_heartbeat", OutFrame::request(Opcode::RaftHeartbeat, 9, &[0; 4], none())));
    frames
}

fn all_commands() -> Vec<(&'static str, Command)> {
    let data = Bytes::from_static(&[0x5A; 512]);
    let write = WriteHeader { at: at(0, 512), crcs: fragment_crcs(0, &data).collect() };
    let layer = LayerId(12);
    let (copied_up, pages) = copy_up();
    vec![
        (
            "command_copy_up",
            Command::CopyUp(
                CopyUpHeader { copyset: CopysetId(6), layer, chunk: ChunkIndex(7), pages },
                copied_up,
            ),
        ),
        ("command_write", Command::Write(write, data)),
        ("command_fence", Command::Fence(layer, AttachEpoch(5))),
        ("command_mark_filled", Command::MarkFilled(layer)),
        (
            "command_mark_lost",
            Command::MarkLost(MarkLostHeader {
                chunk: ChunkIndex(3),
                layer,
                pages: ChunkPages::all(),
            }),
        ),
        ("command_seal", Command::Seal(SealHeader { layer, seq: VolumeSeq(5) })),
        (
            "command_mark_cold",
            Command::MarkCold(ColdMark { cold_index: 1, next_index: 2, unix_ms: 3, pass: 4 }),
        ),
        ("command_drop_layer", Command::DropLayers(layer..=LayerId(14))),
        (
            "command_flatten",
            Command::Flatten(FlattenHeader {
                layer,
                chunk: ChunkIndex(7),
                row: 15,
                pages: std::array::from_fn(|i| u8::try_from(i).expect("32 bytes") * 3),
                chain: vec![
                    Ancestor { layer: LayerId(11), seq: VolumeSeq(4) },
                    Ancestor { layer: LayerId(10), seq: VolumeSeq(9) },
                ],
            }),
        ),
        (
            "command_merge",
            Command::Merge(MergeHeader {
                order: DropVersionHeader {
                    layer,
                    after: VolumeSeq(1),
                    seq: VolumeSeq(2),
                    next: VolumeSeq(3),
                },
                chunk: ChunkIndex(7),
            }),
        ),
        ("command_reclaim_version", reclaim(layer, ReclaimPages::Version)),
        (
            "command_reclaim_rows",
            reclaim(layer, ReclaimPages::Rows(vec![(0, [0x0F; 32]), (15, [0xF0; 32])])),
        ),
    ]
}

fn reclaim(layer: LayerId, pages: ReclaimPages) -> Command {
    Command::Reclaim(ReclaimHeader { layer, chunk: ChunkIndex(7), seq: VolumeSeq(3), pages })
}

fn check_golden(name: &str, bytes: &[u8]) {
    let path =
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{name}.hex"));
    let text: String = bytes.chunks(32).map(|line| hex::encode(line) + "\n").collect();
    if std::env::var_os("OGEE_BLESS").is_some() {
        std::fs::write(&path, &text).expect("write the golden file");
    }
    let golden =
        std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    assert_eq!(text, golden, "{name} changed on the wire");
}

#[test]
fn golden_frames() {
    for (name, frame) in all_frames() {
        check_golden(name, &wire(&frame));
    }
    for (name, command) in all_commands() {
        check_golden(name, &command.encode());
    }
}

fn follower_read_frames() -> [(&'static str, OutFrame); 4] {
    let read = ReadHeader { at: at(512, 4096), thin: None, chain: chain() };
    let read = FollowerReadHeader { min_applied: 70, read };
    assert_eq!(FollowerReadHeader::decode(&read.encode()).as_ref(), Ok(&read));
    let zeros =
        FollowerReadReply { visible: 71, waited_micros: 5, read: ReadReply { crcs: vec![] } };
    assert_eq!(FollowerReadReply::decode(&zeros.encode()).as_ref(), Ok(&zeros));
    let index = ReadIndexReply { term: Term(9), applied: 72, visible: 73 };
    assert_eq!(ReadIndexReply::decode(&index.encode()), Ok(index));
    let request = |opcode, header: Bytes| OutFrame::request(opcode, 4, &header, Bytes::new());
    let reply =
        |opcode, header: Bytes| OutFrame::reply(opcode, Status::Ok, 4, &header, Bytes::new());
    [
        ("follower_read", request(Opcode::FollowerRead, read.encode())),
        ("follower_read_reply", reply(Opcode::FollowerRead, zeros.encode())),
        ("read_index", request(Opcode::ReadIndex, StatusHeader { copyset: CopysetId(6) }.encode())),
        ("read_index_reply", reply(Opcode::ReadIndex, index.encode())),
    ]
}

#[test]
fn every_opcode_has_a_golden_file() {
    let mut covered: Vec<u8> = all_frames().iter().map(|(_, f)| f.prefix[3] & 0x7f).collect();
    covered.extend(all_commands().iter().map(|(_, c)| c.encode()[0]));
    for opcode in Opcode::ALL {
        assert!(covered.contains(&(*opcode as u8)), "{opcode:?} has no golden file");
    }
}

#[test]
fn commands_round_trip() {
    for (name, command) in all_commands() {
        assert_eq!(Command::decode(&command.encode()), Ok(command), "{name}");
    }
}

#[test]
fn page_maps_round_trip_and_invalid_input_is_refused() {
    let since = Some(Ancestor { layer: LayerId(3), seq: VolumeSeq(0) });
    for header in [page_map(None), page_map(since)] {
        assert_eq!(PageMapHeader::decode(&header.encode()), Ok(header));
    }
    for part in [at(0, 4096), at(4096, (16 << 20) - 4096)] {
        assert!(
            PageMapHeader::decode(&PageMapHeader { at: part, ..page_map(None) }.encode()).is_err(),
            "always a whole chunk"
        );
    }
    for changed in [None, Some(ChunkPages::all())] {
        let reply = PageMapReply { changed, ..page_map_reply() };
        assert_eq!(PageMapReply::decode(&reply.encode()), Ok(reply));
    }
    let both = PageMapReply { zero: ChunkPages::all(), ..PageMapReply::unknown() };
    assert!(PageMapReply::decode(&both.encode()).is_err(), "a page is not data and zero");
    let pages = page_map_reply().data;
    let set: Vec<u32> = (0..4096).filter(|p| pages.contains(*p)).take(4).collect();
    assert_eq!(set, [8, 10, 17, 19], "page 8 is bit 0 of byte 1, which is 5");
}

#[test]
fn copy_ups_round_trip_and_invalid_input_is_refused() {
    let (data, pages) = copy_up();
    assert!(pages.matches(&data) && !pages.matches(&data[..4095]) && !pages.is_empty());
    assert_eq!((pages.data[0], pages.zero[0], pages.crcs.len()), (1 << 3, 1 << 4, 1));
    let header =
        CopyUpHeader { copyset: CopysetId(6), layer: LayerId(12), chunk: ChunkIndex(7), pages };
    assert_eq!(CopyUpHeader::decode(&header.encode()), Ok(header.clone()));
    let wrong: [fn(&mut CopyUpHeader); 5] = [
        |h| h.pages.row = 16,
        |h| h.layer = LayerId(0),
        |h| h.copyset = CopysetId(0),
        |h| h.pages.zero[0] |= 1 << 3,
        |h| h.pages.data[9] = 1,
    ];
    for change in wrong {
        let mut other = header.clone();
        change(&mut other);
        assert!(CopyUpHeader::decode(&other.encode()).is_err(), "{other:?}");
    }
    let short = Command::CopyUp(header.clone(), data.slice(..4095)).encode();
    assert!(Command::decode(&short).is_err(), "as many pages as it says");
    let body =
        Bytes::from(wire(&OutFrame::request(Opcode::CopyUp, 1, &header.encode(), data.clone())))
            .slice(HEADER_BYTES..);
    assert_eq!(
        Command::decode(&body),
        Ok(Command::CopyUp(header, data)),
        "the frame's body is the command"
    );
}

#[test]
fn thin_replies_round_trip_and_invalid_input_is_refused() {
    for missing in [vec![], vec![true; 8], (0..257).map(|page| page % 3 == 0).collect()] {
        let reply = ThinReply { read: ReadReply { crcs: vec![9; missing.len()] }, missing };
        assert_eq!(ThinReply::decode(&reply.encode()), Ok(reply));
    }
    assert!(ThinReply::decode(&[1, 0, 2, 0, 0]).is_err(), "a page behind the last one");
    assert!(ThinReply::decode(&[2, 1, 0]).is_err(), "more pages than a request touches");
}

#[test]
fn a_write_frames_body_is_its_command() {
    let data = Bytes::from_static(&[1; 4096]);
    let header = WriteHeader { at: at(4096, 4096), crcs: fragment_crcs(4096, &data).collect() };
    let frame = OutFrame::request(Opcode::Write, 1, &header.encode(), data.clone());
    let body = Bytes::from(wire(&frame)).slice(HEADER_BYTES..);
    assert_eq!(body.len(), header.encoded_len() + data.len());
    assert_eq!(Command::decode(&body), Ok(Command::Write(header, data)));
}

#[test]
fn statuses_round_trip() {
    for status in Status::ALL {
        assert_eq!(Status::parse(status.code()), *status);
    }
    assert_eq!(Status::parse(999), Status::Unknown);
}

async fn read_all(bytes: Vec<u8>) -> Vec<Frame> {
    let mut reader = FrameReader::new(&bytes[..]);
    let mut frames = vec![];
    while let Ok(Some(frame)) = reader.next().await {
        frames.push(frame);
    }
    frames
}

#[tokio::test]
async fn a_stream_of_frames_is_cut_where_it_was_joined() {
    let sent = all_frames();
    let stream: Vec<u8> = sent.iter().flat_map(|(_, f)| wire(f)).collect();
    let got = read_all(stream).await;
    assert_eq!(got.len(), sent.len());
    for (frame, (name, out)) in got.iter().zip(&sent) {
        let payload: Vec<u8> = out.payload.iter().flat_map(|p| p.to_vec()).collect();
        assert_eq!(frame.payload(), payload, "{name}");
        assert_eq!(frame.op_header(), &out.prefix[HEADER_BYTES..], "{name}");
    }
}

/// Small and large frames in any mixture, received in pieces of any size.
#[tokio::test]
async fn frames_are_the_same_however_their_bytes_arrive() {
    let lens = [
        0,
        4096,
        130_000,
        7,
        (1 << 20) + 1,
        32 << 10,
        (32 << 10) - 1,
        70_000,
        70_001,
        512,
        200_000,
        0,
    ];
    let payload = |(i, len)| (0..=250).cycle().map(|b: u8| b ^ i).take(len).collect::<Vec<u8>>();
    let sent: Vec<Vec<u8>> = (0..).zip(lens).map(payload).collect();
    let frame = |(i, data): (u8, &Vec<u8>)| {
        OutFrame::request(Opcode::Write, i.into(), &[i; 9], Bytes::from(data.clone()))
    };
    let stream: Vec<u8> = (0..).zip(&sent).flat_map(|sent| wire(&frame(sent))).collect();
    for piece in [5000, 64 << 10, 100_003, 4 << 20] {
        let (mut near, far) = tokio::io::duplex(piece);
        let bytes = stream.clone();
        let sender = tokio::spawn(async move { near.write_all(&bytes).await });
        let mut reader = FrameReader::new(far);
        // Keep all frames, to detect reuse of a buffer that a frame still refers to.
        let mut got = vec![];
        while let Some(frame) = reader.next().await.expect("good frames") {
            got.push(frame);
        }
        sender.await.expect("no panic").expect("all was taken");
        assert_eq!(got.len(), sent.len());
        for ((i, frame), data) in (0u8..).zip(&got).zip(&sent) {
            assert_eq!((frame.header.request, frame.op_header()), (i.into(), &[i; 9][..]));
            assert!(frame.payload() == *data, "payload of frame {i}, pieces of {piece}");
        }
    }
}

/// A log keeps its entries, and each entry keeps the buffer that it was received in.
#[tokio::test]
async fn small_frames_that_come_alone_share_buffers_and_large_ones_end_at_a_page() {
    let (mut near, far) = tokio::io::duplex(2 << 20);
    let mut reader = FrameReader::new(far);
    let mut kept = vec![];
    for len in [4096; 100].into_iter().chain([256 << 10, 1 << 20]) {
        let frame = OutFrame::request(Opcode::Write, 1, &[1; 9], Bytes::from(vec![3; len]));
        near.write_all(&wire(&frame)).await.expect("send");
        kept.push(reader.next().await.expect("a frame").expect("open").payload());
    }
    let starts: Vec<usize> = kept.iter().map(|payload| payload.as_ptr().addr()).collect();
    let gaps = starts[..100].windows(2).filter(|two| two[1] != two[0] + 4096 + 9 + HEADER_BYTES);
    assert!(gaps.count() < 10);
    assert_eq!([starts[100] % 4096, starts[101] % 4096], [0, 0]);
}

#[tokio::test]
async fn a_large_frame_that_ends_early_is_an_error() {
    let whole = wire(&OutFrame::request(Opcode::Write, 1, &[1; 9], Bytes::from(vec![3; 100_000])));
    let mut reader = FrameReader::new(&whole[..whole.len() - 1]);
    assert_eq!(
        reader.next().await.expect_err("a byte is missing").kind(),
        std::io::ErrorKind::UnexpectedEof
    );
}

#[tokio::test]
async fn a_flipped_bit_outside_the_payload_is_noticed() {
    for (name, out) in all_frames() {
        let good = wire(&out);
        for i in 0..out.prefix.len() {
            let mut bad = good.clone();
            bad[i] ^= 0x10;
            assert!(read_all(bad).await.is_empty(), "{name}, byte {i}");
        }
    }
}

#[test]
fn lengths_beyond_the_limit_are_refused_before_allocation() {
    let mut header = FrameHeader {
        opcode: Opcode::Write,
        is_reply: false,
        backpressure: false,
        status: 0,
        service: Default::default(),
        request: 0,
        op_header_len: u32::MAX,
        payload_len: u32::MAX,
        op_header_crc: 0,
    };
    assert!(FrameHeader::decode(&header.encode()).is_err());
    header.op_header_len = 0;
    assert!(FrameHeader::decode(&header.encode()).is_err());
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let shared = Bytes::from(bytes.clone());
        let _ = Command::decode(&shared);
        let _ = RaftHeader::decode(&shared);
        let _ = HelloHeader::decode(&bytes);
        let _ = HelloReply::decode(&bytes);
        let _ = WriteHeader::decode(&bytes);
        let _ = ZeroHeader::decode(&bytes);
        let _ = ReadHeader::decode(&bytes);
        let _ = OpenLayerHeader::decode(&bytes);
        let _ = StatusHeader::decode(&bytes);
        let _ = StatusReply::decode(&bytes);
        let _ = ReadReply::decode(&bytes);
        let _ = Redirect::decode(&bytes);
        let _ = PageMapHeader::decode(&bytes);
        let _ = PageMapReply::decode(&bytes);
        let _ = CopyUpHeader::decode(&bytes);
        let _ = ThinReply::decode(&bytes);
    }

    #[test]
    fn headers_round_trip(page in 0u32..4096, sector in 0u32..8, sectors in 1u32..16, depth in 0usize..5) {
        let offset = (page * 4096 + sector * 512).min((16 << 20) - sectors * 512);
        let location = at(offset, sectors * 512);
        let chain: Vec<Ancestor> = chain().into_iter().cycle().take(depth).collect();
        let data = vec![7u8; (sectors * 512) as usize];
        let write = WriteHeader { at: location, crcs: fragment_crcs(offset, &data).collect() };
        prop_assert_eq!(WriteHeader::decode(&write.encode()), Ok(write));
        for flag in [false, true] {
            let read = ReadHeader { at: location, thin: flag.then_some(3), chain: chain.clone() };
            prop_assert_eq!(ReadHeader::decode(&read.encode()), Ok(read));
            let zero = ZeroHeader { at: location, masks: flag };
            prop_assert_eq!(ZeroHeader::decode(&zero.encode()), Ok(zero));
        }
    }
}

#[test]
fn a_service_time_keeps_three_digits_and_is_never_taken_for_none() {
    let sent = |micros| ogee_proto::data::ServiceTime::from_micros(micros).micros();
    assert_eq!(sent(0), Some(1));
    assert_eq!(sent(4095), Some(4095));
    assert_eq!(sent(1_000_000), Some(999_936));
    assert_eq!(sent(u64::MAX), Some(4095 << 15));
}
