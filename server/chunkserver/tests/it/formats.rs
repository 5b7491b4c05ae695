//! Golden bytes of everything the chunk store keeps or sends
//! (`docs/internals/formats/chunkserver.md`). A change here is a change of format: it needs a new
//! version byte and a reader for the old one.

use crate::support::ops::{version, with_pages, write};
use crate::support::{run, world};
use bytes::Bytes;
use ogee_chunkserver::copyset::fetch::{
    Column, DigestsAnswer, FetchRequest, FetchedRow, ListAnswer, RowDigest, RowsAnswer,
    decode_manifest, encode_manifest,
};
use ogee_chunkserver::store::key::{
    KIND_APPLIED, KIND_RECOVERY, TABLE_BITMAP, TABLE_ROW, TABLE_SLAB, copyset_key, layer_key,
};
use ogee_chunkserver::store::record::{
    RecoveryRecord, VersionRecord, decode_applied, encode_applied,
};
use ogee_chunkserver::store::row::{PageState, Row};
use ogee_chunkserver::store::{LayerInfo, LayerTable, MergedSeqs, VersionKey, block_location};
use ogee_common::checksum::{ZERO_PAGE_CRC, crc32c};
use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, Term, VolumeSeq};
use ogee_disk::MetaStore;
use ogee_proto::data::{Ancestor, DropVersionHeader};
use ogee_raft::api::{Applied, LogPos};
use std::collections::BTreeMap;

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
    let recovery = RecoveryRecord { install_high: 0x0708, installing: true };
    let record = recovery.encode(&key);
    golden(&key, &record, "01 01 0000 0807000000000000");
    assert_eq!(RecoveryRecord::decode(&key, &record).expect("decode"), recovery);
    is_guarded(&key, &record, RecoveryRecord::decode);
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
    let manifest = encode_manifest(&layers);
    let none = "0000000000000000 0000000000000000";
    let listed = format!("0500000000000000 00 0000 {none} 02000000 {spans}");
    golden(&[], &manifest, &format!("01 01000000 {listed}"));
    assert_eq!(decode_manifest(&manifest).expect("decode"), layers);
}

#[test]
fn versions() {
    let key = VERSION.encode(COPYSET);
    let version =
        VersionRecord { rows: 0x8001, last_index: 0x0a0b, needs_repair: true, blocks: 0x0102 };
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
    row.set(0, PageState::Data { crc: 0xAABB_CCDD, block: 0x01_0203_0405 });
    row.set(1, PageState::Data { crc: 1, block: 0x01_0203_0406 });
    row.set(255, PageState::Data { crc: 2, block: 7 });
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
    let manifest = encode_manifest(&layers);
    golden(&[], &manifest, &format!("01 01000000 0500000000000000 {LAYER_FIELDS} 00000000"));
    assert_eq!(decode_manifest(&manifest).expect("decode"), layers);
    is_guarded(&[], &manifest, |key, m| decode_manifest(if key.is_empty() { m } else { key }));
}

#[test]
fn requests() {
    let list = FetchRequest::List { from: VERSION, to: ChunkIndex(0xFFFF_FFFF) };
    golden(&[], &list.encode(), "01 01 2211000000000000 33000000 4400000000000000 ffffffff");
    assert_eq!(FetchRequest::decode(&list.encode()).expect("decode"), list);
    let rows = FetchRequest::Rows { version: VERSION, from_index: 0x0c0d, from_row: 3 };
    golden(
        &[],
        &rows.encode(),
        "01 02 03 2211000000000000 33000000 4400000000000000 0d0c000000000000",
    );
    assert_eq!(FetchRequest::decode(&rows.encode()).expect("decode"), rows);
    let row = FetchRequest::Row { version: VERSION, row: 3 };
    golden(&[], &row.encode(), "01 03 03 2211000000000000 33000000 4400000000000000");
    assert_eq!(FetchRequest::decode(&row.encode()).expect("decode"), row);
    let digests = FetchRequest::Digests { after: None, to: Some(VERSION.row(3)) };
    let none = "00 0000000000000000 00000000 0000000000000000 00";
    golden(
        &[],
        &digests.encode(),
        &format!("01 04 {none} 01 2211000000000000 33000000 4400000000000000 03"),
    );
    assert_eq!(FetchRequest::decode(&digests.encode()).expect("decode"), digests);
}

#[test]
fn answers() {
    let columns =
        BTreeMap::from([(ChunkIndex(0x33), Column { versions: vec![(VERSION, 0x1234)] })]);
    let list = ListAnswer {
        install_high: 0x0708,
        applied: 0x2000,
        next: Some(VersionKey { seq: VolumeSeq(0x45), ..VERSION }),
        columns,
    };
    let next = "2211000000000000 33000000 4500000000000000";
    let column = "33000000 01000000 2211000000000000 4400000000000000 3412000000000000";
    let indexes = "0020000000000000 0807000000000000";
    golden(&[], &list.encode(), &format!("01 01 {indexes} {next} 01000000 {column}"));
    assert_eq!(ListAnswer::decode(&list.encode()).expect("decode"), list);

    let mut meta = Row::default();
    meta.changed_by(0x1234);
    meta.set(0, PageState::Data { crc: ZERO_PAGE_CRC, block: 0 });
    meta.set(8, PageState::Zero);
    meta.set(255, PageState::Damaged);
    let fetched = FetchedRow { row: 7, meta, data: vec![0; 4096].into() };
    let rows = RowsAnswer { applied: 0x2000, gone: false, next_row: 16, rows: vec![fetched] };
    let row = format!("07 3412000000000000 0100 0108 01ff 8941f998 {}", "00".repeat(4096));
    golden(&[], &rows.encode(), &format!("01 00 10 01 0020000000000000 {row}"));
    assert_eq!(RowsAnswer::decode(&rows.encode()).expect("decode"), rows);
    let mut rotten = rows;
    rotten.rows[0].data = vec![1; 4096].into();
    RowsAnswer::decode(&rotten.encode()).expect_err("the page fails its checksum");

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
