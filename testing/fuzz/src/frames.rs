//! Fuzzes the data protocol. The input is decoded as bare headers and commands, as a stream of
//! frames, and wrapped in a valid frame to reach the inner decoders. Nothing may panic, and decoded
//! values must round-trip.
use bytes::Bytes;
use ogee_proto::data::{
    ChunkListHeader, ChunkListReply, Command, CopyUpHeader, FollowerReadHeader, FollowerReadReply,
    FrameReader, HelloHeader, HelloReply, Opcode, OpenLayerHeader, OutFrame, PageMapHeader,
    PageMapReply, RaftHeader, ReadHeader, ReadReply, Redirect, StatusHeader, StatusReply,
    ThinReply, WriteHeader, ZeroHeader,
};

fn headers(header: &[u8]) {
    let _ = HelloReply::decode(header);
    let _ = StatusHeader::decode(header);
    let _ = StatusReply::decode(header);
    let _ = ReadReply::decode(header);
    let _ = Redirect::decode(header);
    let _ = RaftHeader::decode(&Bytes::copy_from_slice(header));
    if let Ok(v) = HelloHeader::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = WriteHeader::decode(header) {
        assert_eq!(WriteHeader::decode(&v.encode()), Ok(v));
    }
    if let Ok(v) = FollowerReadHeader::decode(header) {
        assert_eq!(FollowerReadHeader::decode(&v.encode()), Ok(v));
    }
    if let Ok(v) = FollowerReadReply::decode(header) {
        assert_eq!(FollowerReadReply::decode(&v.encode()), Ok(v));
    }
    if let Ok(v) = ReadHeader::decode(header) {
        assert_eq!(ReadHeader::decode(&v.encode()), Ok(v));
    }
    if let Ok(v) = ZeroHeader::decode(header) {
        assert_eq!(ZeroHeader::decode(&v.encode()), Ok(v));
    }
    if let Ok(v) = OpenLayerHeader::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = PageMapHeader::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = ChunkListHeader::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = ChunkListReply::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = CopyUpHeader::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = ThinReply::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = PageMapReply::decode(header) {
        assert_eq!(&v.encode()[..], header);
    }
    if let Ok(v) = Command::decode(&Bytes::copy_from_slice(header)) {
        assert_eq!(Command::decode(&v.encode()), Ok(v));
    }
}

fn frames(bytes: &[u8]) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        let mut reader = FrameReader::new(bytes);
        while let Ok(Some(frame)) = reader.next().await {
            headers(frame.op_header());
        }
    });
}

pub(super) fn run(data: &[u8]) {
    headers(data);
    frames(data);
    // A well-formed frame around hostile content.
    if let Some((opcode, rest)) = data.split_first()
        && let Ok(opcode) = Opcode::parse(*opcode)
    {
        let (header, payload) = rest.split_at(rest.len() / 2);
        let frame = OutFrame::request(opcode, 7, header, Bytes::copy_from_slice(payload));
        let mut wire = frame.prefix.to_vec();
        frame.payload.iter().for_each(|p| wire.extend_from_slice(p));
        frames(&wire);
    }
}
