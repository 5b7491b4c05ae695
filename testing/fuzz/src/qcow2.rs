//! Fuzzes the qcow2 reader. The input is used as a whole image, and again after a valid header to
//! reach the tables.

use ogee_image::qcow2::{Header, Reader};
use std::io::{Seek, SeekFrom, Write};

/// Limits on the bytes per range and the ranges per image that are read.
const READ_BYTES: u64 = 1 << 16;
const RANGES: usize = 16;

pub(super) fn run(data: &[u8]) {
    let _ = Header::parse(data);
    read(data);
    // A version 2 image of 1 MiB with 512-byte clusters. The input forms the tables, from byte 512.
    let mut image = vec![0u8; 512];
    image[..4].copy_from_slice(b"QFI\xfb");
    image[7] = 2;
    image[23] = 9;
    image[24..32].copy_from_slice(&(1u64 << 20).to_be_bytes());
    image[36..40].copy_from_slice(&32u32.to_be_bytes());
    image[40..48].copy_from_slice(&512u64.to_be_bytes());
    image.extend_from_slice(data);
    image.resize(image.len().max(2048), 0);
    read(&image);
}

fn read(image: &[u8]) {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(image)
        .and_then(|()| file.seek(SeekFrom::Start(0)))
        .expect("write a temporary file");
    let Ok(reader) = Reader::open(file) else { return };
    let size = reader.virtual_bytes();
    let mut at = 0;
    for _ in 0..RANGES {
        let Ok(Some(range)) = reader.next_data(at, READ_BYTES) else { break };
        assert!(
            range.start >= at && range.start < range.end && range.end <= size,
            "a range inside the disk"
        );
        let mut buffer =
            vec![0u8; usize::try_from(range.end - range.start).expect("at most 64 KiB")];
        let _ = reader.read_at(range.start, &mut buffer);
        at = range.end;
    }
}
