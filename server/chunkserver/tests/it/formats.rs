//! Golden bytes of everything the chunk store keeps or sends
//! (`docs/internals/formats/chunkserver.md`). A change here is a change of format: it needs a new
//! version byte and a reader for the old one.

use crate::support::ops::{version, with_pages, write};
use crate::support::{run, world};
use bytes::Bytes;
use ogee_chunkserver::copyset::fetch::{
    DeltaPart, DigestsAnswer, FetchRequest, Manifest, PagesAnswer, RowAnswer, RowDigest,
    decode_weight, encode_weight,
};
use ogee_chunkserver::store::compression::{Frame, PageAddress};
use ogee_chunkserver::store::delta::{Delta, DeltaRequest, PageId};
use ogee_chunkserver::store::key::{
    KIND_APPLIED, KIND_RECOVERY, TABLE_BITMAP, TABLE_ROW, TABLE_SLAB, copyset_key, layer_key,
};
use ogee_chunkserver::store::pages::PageSet;
use ogee_chunkserver::store::positions::TermEnds;
use ogee_chunkserver::store::record::{
    RecoveryRecord, VersionRecord, decode_applied, encode_applied,
};
use ogee_chunkserver::store::row::{PageState, Row};
use ogee_chunkserver::store::{LayerInfo, LayerTable, MergedSeqs, VersionKey, block_location};
use ogee_common::checksum::{ZERO_PAGE_CRC, crc32c};
use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, Term, VolumeSeq};
use ogee_disk::MetaStore;
use ogee_proto::data::ColdMark;
use ogee_proto::data::{Ancestor, DropVersionHeader};
use ogee_raft::api::{Applied, LogPos};

const COPYSET: CopysetId = CopysetId(9);
const VERSION: VersionKey = VersionKey::new(LayerId(0x1122), ChunkIndex(0x33), VolumeSeq(0x44));

/// Compares with golden hex (whitespace is ignored). The last four bytes are the
/// CRC32C of key and body.
fn golden(key: &[u8], found: &[u8], hex: &str) {
    let hex: String = hex.split_whitespace().collect();
    let found_hex = hex::encode(found);
    let (body, crc) = found.split_last_chunk::<4>().expect("a checksum");
    assert_eq!(found_hex[..found_hex.len() - 8], hex, "golden bytes");
    assert_eq!(u32::from_le_bytes(*crc), crc32c(&[key, body].concat()));
}

/// Checks that decoding detects every flipped bit, every truncation and a wrong key.
fn is_guarded<T>(
    key: &[u8],
    record: &[u8],
    decode: impl Fn(&[u8], &[u8]) -> Result<T, ogee_chunkserver::store::ChunkStoreError>,
) {
    assert!(decode(key, record).is_ok());
    for i in 0..record.len() {
        let mut bad = record.to_vec();
        bad[i] ^= 0x10;
        assert!(decode(key, &bad).is_err(), "flip at {i}");
        assert!(decode(key, &record[..i]).is_err(), "cut at {i}");
    }
    assert!(decode(&[key, &[0]].concat(), record).is_err(), "another key");
    // A record of a later format, with a right checksum.
    let mut later = record[..record.len() - 4].to_vec();
    later[0] = 2;
    let crc = crc32c(&[key, &later[..]].concat());
    later.extend_from_slice(&crc.to_le_bytes());
    assert!(decode(key, &later).is_err(), "an unknown version");
}

#[test]
fn applied() {
    let key = copyset_key(COPYSET, KIND_APPLIED);
    let pos = LogPos { term: Term(0x0102), index: 0x0304 };
    let applied = Applied { pos: Some(pos), membership: Bytes::from_static(b"abc") };
    let record = encode_applied(&key, &applied);
    golden(&key, &record, "01 01 0000 0201000000000000 0403000000000000 03000000 616263");
    assert_eq!(decode_applied(&key, &record).expect("decode"), applied);
    is_guarded(&key, &record, decode_applied);
    let none = encode_applied(&key, &Applied::default());
    golden(&key, &none, "01 00 0000 0000000000000000 0000000000000000 00000000");
    assert_eq!(decode_applied(&key, &none).expect("decode"), Applied::default());
}

#[test]
fn recovery() {
    let key = copyset_key(COPYSET, KIND_RECOVERY);
    let mut recovery = RecoveryRecord { terms: terms(), ..RecoveryRecord::default() };
    recovery.ahead.raise(&(1..5), LogPos { term: Term(2), index: 0x81 });
    let record = recovery.encode(&key);
    golden(&key, &record, "01  02 01 01 02 8101 05 00  01 02 07");
    assert_eq!(RecoveryRecord::decode(&key, &record).expect("decode"), recovery);
    is_guarded(&key, &record, RecoveryRecord::decode);
}

fn terms() -> TermEnds {
    let mut terms = TermEnds::default();
    terms.note(LogPos { term: Term(2), index: 7 });
    terms
}

const LAYER_FIELDS: &str =
    "01 0600000000000000 0100 0100000000000000 0200000000000000 0300000000000000 0400000000000000";

fn layer() -> LayerInfo {
    let chain = vec![Ancestor { layer: LayerId(3), seq: VolumeSeq(4) }];
    LayerInfo {
        fence: AttachEpoch(1),
        min_seq: VolumeSeq(2),
        chain: chain.into(),
        deleted_through: Some(LayerId(6)),
        merged: MergedSeqs::default(),
        is_filled: false,
    }
}

#[test]
fn layers() {
    let key = layer_key(COPYSET, LayerId(5));
    let record = layer().encode(&key);
    golden(&key, &record, &format!("01 {LAYER_FIELDS}"));
    assert_eq!(LayerInfo::decode(&key, &record).expect("decode"), layer());
    is_guarded(&key, &record, LayerInfo::decode);
}

/// Seqs 3, and 7 to 9.
fn merged() -> MergedSeqs {
    let mut merged = MergedSeqs::default();
    for (after, next) in [(2, 4), (6, 10)] {
        let [after, seq, next] = [after, after + 1, next].map(VolumeSeq);
        merged.note(&DropVersionHeader { layer: LayerId(5), after, seq, next });
    }
    merged
}

#[test]
fn layers_with_merged_seqs() {
    let key = layer_key(COPYSET, LayerId(5));
    let info = LayerInfo { merged: merged(), ..LayerInfo::default() };
    let record = info.encode(&key);
    let spans = "0300000000000000 0300000000000000 0700000000000000 0900000000000000";
    golden(&key, &record, &format!("01 00 0000 0000000000000000 0000000000000000 {spans}"));
    assert_eq!(LayerInfo::decode(&key, &record).expect("decode"), info);
    is_guarded(&key, &record, LayerInfo::decode);
    let mut layers = LayerTable::default();
    layers.restore(LayerId(5), info);
    let manifest = Manifest::encode(&layers, &terms(), ColdMark::default());
    let none = "0000000000000000 0000000000000000";
    let listed = format!("0500000000000000 00 0000 {none} 02000000 {spans}");
    golden(&[], &manifest, &format!("01 01000000 {listed} 01 02 07"));
    assert_eq!(
        Manifest::decode(&manifest).expect("decode"),
        Manifest { layers, terms: terms(), cold: ColdMark::default() }
    );
}

#[test]
fn versions() {
    let key = VERSION.encode(COPYSET);
    let version = VersionRecord {
        rows: 0x8001,
        last_index: 0x0a0b,
        needs_repair: true,
        blocks: 0x0102,
        saved_blocks: 0,
    };
    let record = version.encode(&key);
    golden(&key, &record, "01 01 0180 0201 0b0a000000000000");
    assert_eq!(VersionRecord::decode(&key, &record).expect("decode"), version);
    is_guarded(&key, &record, VersionRecord::decode);
}

#[test]
fn rows() {
    let key = VERSION.row(15).encode(COPYSET);
    let mut row = Row::default();
    row.changed_by(0x1234);
    row.set(0, PageState::plain(0xAABB_CCDD, 0x01_0203_0405));
    row.set(1, PageState::plain(1, 0x01_0203_0406));
    row.set(255, PageState::plain(2, 7));
    row.set(8, PageState::Damaged);
    for page in 16..48 {
        row.set(page, PageState::Zero);
    }
    let record = row.encode(&key);
    let sets = format!("03 0001ff  20 0000ffffffff{}  01 08", "00".repeat(26));
    let crcs = "ddccbbaa 01000000 02000000";
    let extents = "02 00ff 0504030201 0700000000";
    golden(&key, &record, &format!("01 3412000000000000 {sets} {crcs} {extents}"));
    assert_eq!(Row::decode(&key, &record).expect("decode"), row);
    is_guarded(&key, &record, Row::decode);

    row.inherited_index = 0x7f;
    row.write(1, row.page(1), 0x1230);
    let write_indexes = "7f 05 00010810ff 00 04 00 00 00";
    golden(
        &key,
        &row.encode(&key),
        &format!("01 3412000000000000 {sets} {crcs} {extents} {write_indexes}"),
    );
    assert_eq!(Row::decode(&key, &row.encode(&key)).expect("decode"), row);
}

#[test]
fn compressed_pages_and_cold_marks() {
    let key = VERSION.row(15).encode(COPYSET);
    let mut row = Row::default();
    row.changed_by(0x10);
    for (page, start, bytes) in [(0, 0x5000, 300), (1, 0x5000 + 300, 20)] {
        let address = PageAddress::Compressed(Frame::new(start, bytes).expect("valid"));
        row.set(page, PageState::Data { crc: page, address });
    }
    let record = row.encode(&key);
    let plain = "01 1000000000000000  02 0001 00 00  00000000 01000000  00  00 01 00 00";
    golden(&key, &record, &format!("{plain}  00  02 0001  2c81 80a001  1400"));
    assert_eq!(Row::decode(&key, &record).expect("decode"), row);
    is_guarded(&key, &record, Row::decode);

    let version = VersionRecord { saved_blocks: -2, ..VersionRecord::default() };
    golden(&key, &version.encode(&key), "01 00 0000 0000 0000000000000000 feff");
    let cold = ColdMark { cold_index: 1, next_index: 2, unix_ms: 3, pass: 4 };
    let recovery = RecoveryRecord { cold, compressed_index: 5, ..RecoveryRecord::default() };
    golden(&key, &recovery.encode(&key), "01 00 00  01 02 03 04  05");
    assert_eq!(RecoveryRecord::decode(&key, &recovery.encode(&key)).expect("decode"), recovery);
}

#[test]
fn patches_bitmaps_and_slabs() {
    run(async {
        let mut replica = with_pages().await;
        for command in [write(1, 4 * 4096, vec![1; 60 * 4096]), write(1, 4096, vec![0; 4096])] {
            replica.apply(&command).await;
            replica.checkpoint().await;
        }
        let stored =
            |table, key: &[u8]| replica.meta().get(table, key).expect("get").expect("a record");
        let key = [version(1).row(0).encode(world::COPYSET), vec![0]].concat();
        let patch = "01 0300000000000000 0101 00 00 8941f998 0101 4000000000";
        golden(&key, &stored(TABLE_ROW, &key), patch);
        let slab = [0; 8];
        let bitmap = format!("01 fdffffffffffffff 01{}", "00".repeat(119));
        golden(&slab, &stored(TABLE_BITMAP, &slab), &bitmap);
        assert!(stored(TABLE_SLAB, &slab).is_empty());
    });
}

#[test]
fn references_of_the_log() {
    run(async {
        let command = write(1, 0, vec![1; 3 * 4096]);
        let reference = with_pages().await.append_next(&command).await.expect("bypasses the log");
        let entry = command.encode();
        let header = hex::encode(&entry[..entry.len() - 3 * 4096]);
        let fields = "01 0100000000000000 0200000000000000 01000000 0400000000000000 0300";
        assert_eq!(hex::encode(reference), fields.replace(' ', "") + &header);
    });
}

#[test]
fn block_files() {
    assert_eq!(block_location((1 << 28) - 1), ("blocks/0000".into(), (1 << 40) - 4096));
    assert_eq!(block_location((12 << 28) + 3), ("blocks/0012".into(), 3 * 4096));
}

#[test]
fn manifest() {
    let mut layers = LayerTable::default();
    layers.restore(LayerId(5), layer());
    let manifest = Manifest::encode(&layers, &terms(), ColdMark::default());
    golden(
        &[],
        &manifest,
        &format!("01 01000000 0500000000000000 {LAYER_FIELDS} 00000000 01 02 07"),
    );
    assert_eq!(
        Manifest::decode(&manifest).expect("decode"),
        Manifest { layers, terms: terms(), cold: ColdMark::default() }
    );
    is_guarded(&[], &manifest, |key, m| Manifest::decode(if key.is_empty() { m } else { key }));
}

fn delta_request() -> DeltaRequest {
    DeltaRequest { columns: 1..0x40, from_indexes: [(1, 9)].into() }
}

#[test]
fn requests() {
    let pages = vec![PageId { version: VERSION, page: 0x100, write_index: 7 }];
    for (request, hex) in [
        (FetchRequest::Weight(delta_request()), "01 01 01 40 01 01 09"),
        (FetchRequest::Delta(delta_request()), "01 02 01 40 01 01 09"),
        (
            FetchRequest::Row { key: VERSION.row(3), pages: PageSet::range(4..6) },
            "01 03 2211000000000000 33000000 4400000000000000 03 02 0405",
        ),
        (FetchRequest::DeltaPart { transfer: 2, offset: 3 }, "01 05 02 03"),
        (
            FetchRequest::Pages { transfer: 2, is_paced: true, pages },
            "01 06 01 02 01 33 a222 44 8002 07",
        ),
        (FetchRequest::Copies(vec![]), "01 08 00"),
        (FetchRequest::Close { transfer: 2 }, "01 07 02"),
    ] {
        golden(&[], &request.encode(), hex);
        assert_eq!(FetchRequest::decode(&request.encode()).expect("decode"), request);
    }
    let digests = FetchRequest::Digests { after: None, to: Some(VERSION.row(3)) };
    let none = "00 0000000000000000 00000000 0000000000000000 00";
    golden(
        &[],
        &digests.encode(),
        &format!("01 04 {none} 01 2211000000000000 33000000 4400000000000000 03"),
    );
    assert_eq!(FetchRequest::decode(&digests.encode()).expect("decode"), digests);
}

fn sent_row() -> Row {
    let mut row = Row::default();
    row.changed_by(0x1234);
    row.write(0, PageState::plain(ZERO_PAGE_CRC, 0), 0x1230);
    row.set(8, PageState::Zero);
    row.set(255, PageState::Damaged);
    row
}

#[test]
fn deltas() {
    let delta = Delta {
        pos: LogPos { term: Term(2), index: 7 },
        end: 0x34,
        weight: 5,
        remaining: [(VERSION.at.chunk, [VERSION].into())].into(),
        lists_all: true,
        rows: [(VERSION.row(3), sent_row().outline())].into(),
    };
    let encoded = delta.encode(&delta_request());
    let row = "33 a222 44 03 3412000000000000 00 0108 0200ff 00 030008ff 040000";
    golden(&[1, 0x40, 1, 1, 9], &encoded, &format!("01 01 0207 34 05  01 33 01 a222 44  01 {row}"));
    assert_eq!(Delta::decode(&delta_request(), &encoded).expect("decode"), delta);
    let other = DeltaRequest { from_indexes: [(1, 8)].into(), ..delta_request() };
    Delta::decode(&other, &encoded).expect_err("it answers another request");

    let part = DeltaPart { transfer: 2, is_last: true, bytes: Bytes::from_static(b"ab") };
    golden(&[], &part.encode(), "01 01 02 6162");
    assert_eq!(DeltaPart::decode(&part.encode()).expect("decode"), part);
    golden(&[], &encode_weight(0x81), "01 8101");
    assert_eq!(decode_weight(&encode_weight(u64::MAX)).expect("decode"), u64::MAX);
}

#[test]
fn answers() {
    let zeros = "00".repeat(4096);
    let pages = |byte| PagesAnswer {
        has_guests: true,
        service_micros: 5,
        pages: vec![None, Some((ZERO_PAGE_CRC, vec![byte; 4096].into()))],
    };
    golden(&[], &pages(0).encode(), &format!("01 01 05 02 00 01 8941f998 {zeros}"));
    assert_eq!(PagesAnswer::decode(&pages(0).encode()).expect("decode"), pages(0));
    PagesAnswer::decode(&pages(1).encode()).expect_err("the page fails its checksum");

    let row = |byte| RowAnswer {
        applied: 0x2000,
        seqs: vec![VolumeSeq(3)],
        row: sent_row(),
        data: vec![byte; 4096].into(),
    };
    let fields = "3412000000000000 0100 0108 01ff 8941f998 00 030008ff 040000";
    golden(&[], &row(0).encode(), &format!("01 0020000000000000 0103 {fields} {zeros}"));
    assert_eq!(RowAnswer::decode(&row(0).encode()).expect("decode"), row(0));
    RowAnswer::decode(&row(1).encode()).expect_err("the page fails its checksum");

    let digest = |row, crc| RowDigest { key: VERSION.row(row), last_index: 0x1234, crc };
    let digests = DigestsAnswer {
        before: 0x2000,
        after: 0x2001,
        complete: true,
        rows: vec![digest(3, Some(0xAABB_CCDD)), digest(4, None)],
    };
    let key = "2211000000000000 33000000 4400000000000000";
    let rows =
        format!("{key} 03 3412000000000000 01 ddccbbaa {key} 04 3412000000000000 00 00000000");
    golden(
        &[],
        &digests.encode(),
        &format!("01 01 0020000000000000 0120000000000000 02000000 {rows}"),
    );
    assert_eq!(DigestsAnswer::decode(&digests.encode()).expect("decode"), digests);
    is_guarded(&[], &digests.encode(), |key, m| {
        DigestsAnswer::decode(if key.is_empty() { m } else { key })
    });
}
