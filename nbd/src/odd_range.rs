//! Unaligned IO for `execute.rs`. Devices accept only whole logical sectors, but a client that did
//! not ask for block sizes may send any range (proto.md, "Size constraints"). The kernel's client
//! does so on volumes with 4,096-byte sectors.
//!
//! Invariant: a partial-sector write is a read-modify-write. Its slot in the export's write order
//! covers whole sectors ([`whole`]), so no other write can interleave. Aligned requests cost only a
//! comparison.

use crate::context::StatusExtent;
use bytes::{Bytes, BytesMut};
use ogee_client::{BlockDevice, IoError, IoErrorKind, ReadData, ReadPiece};
use std::ops::Range;

/// Expands `range` to sector boundaries.
pub(crate) fn whole(range: Range<u64>, sector: u32) -> Range<u64> {
    let sector = u64::from(sector.max(1));
    range.start - range.start % sector
        ..range.end.checked_next_multiple_of(sector).unwrap_or(range.end)
}

/// Splits a range into an unaligned head, whole sectors, and an unaligned tail. Each may be empty.
pub(crate) fn cut_up(range: Range<u64>, sector: u32) -> (Range<u64>, Range<u64>, Range<u64>) {
    let bytes = u64::from(sector.max(1));
    let start = range.start.checked_next_multiple_of(bytes).unwrap_or(range.end).min(range.end);
    let end = (range.end - range.end % bytes).max(start);
    (range.start..start, start..end, end..range.end)
}

/// Reads a range that may be unaligned.
pub(crate) async fn read(
    device: &impl BlockDevice,
    sector: u32,
    offset: u64,
    len: u32,
) -> Result<ReadData, IoError> {
    let range = offset..offset + u64::from(len);
    let all = whole(range.clone(), sector);
    if range.is_empty() {
        return Ok(ReadData::default());
    }
    if all == range {
        return device.read(offset, len).await;
    }
    let kind = IoErrorKind::InvalidInput;
    let too_long = |_| IoError { kind, verb: "read", offset, len: u64::from(len), source: None };
    let data =
        device.read(all.start, u32::try_from(all.end - all.start).map_err(too_long)?).await?;
    // The conversion cannot fail, because the difference is less than a sector.
    let before = usize::try_from(offset - all.start).unwrap_or(usize::MAX);
    Ok(part(data, before, len as usize))
}

/// Writes a range that may be unaligned. The caller must hold its sectors in the write order.
pub(crate) async fn write(
    device: &impl BlockDevice,
    sector: u32,
    offset: u64,
    data: Bytes,
) -> Result<(), IoError> {
    let range = offset..offset + data.len() as u64;
    let all = whole(range.clone(), sector);
    if all == range {
        return device.write(offset, data).await;
    }
    let before = read(device, sector, all.start, short(range.start - all.start)).await?;
    let after = read(device, sector, range.end, short(all.end - range.end)).await?;
    let mut sectors = BytesMut::with_capacity(before.len() + data.len() + after.len());
    for part in [&before.to_vec()[..], &data, &after.to_vec()] {
        sectors.extend_from_slice(part);
    }
    device.write(all.start, sectors.freeze()).await
}

/// Narrows a length that is known to fit.
fn short(len: u64) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// Returns up to `len` bytes of `data`, starting at `skip`.
fn part(data: ReadData, mut skip: usize, mut len: usize) -> ReadData {
    let mut part = ReadData::default();
    for piece in data.pieces {
        let from = skip.min(piece.len());
        let to = (from + len).min(piece.len());
        skip -= from;
        len -= to - from;
        match piece {
            _ if from == to => {}
            ReadPiece::Data(bytes) => part.pieces.push(ReadPiece::Data(bytes.slice(from..to))),
            ReadPiece::Zeros(_) => part.pieces.push(ReadPiece::Zeros(short((to - from) as u64))),
        }
    }
    part
}

/// Trims sector-aligned extents to the `len` bytes that start at `skip`.
pub(crate) fn part_of_extents(reported: &mut Vec<StatusExtent>, mut skip: u64, mut len: u64) {
    for extent in reported.iter_mut() {
        let skipped = skip.min(extent.len);
        skip -= skipped;
        extent.len = (extent.len - skipped).min(len);
        len -= extent.len;
    }
    reported.retain(|extent| extent.len > 0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_client::MemoryDevice;

    #[test]
    fn ranges_are_cut_at_sectors() {
        for (range, sectors, parts) in [
            (512..1024, 512..1024, (512..512, 512..1024, 1024..1024)),
            (511..1025, 0..1536, (511..512, 512..1024, 1024..1025)),
            (100..200, 0..512, (100..200, 200..200, 200..200)),
            (100..600, 0..1024, (100..512, 512..512, 512..600)),
            (0..100, 0..512, (0..0, 0..0, 0..100)),
        ] {
            assert_eq!(whole(range.clone(), 512), sectors, "{range:?}");
            assert_eq!(cut_up(range.clone(), 512), parts, "{range:?}");
        }
    }

    #[tokio::test]
    async fn any_range_is_written_and_read_as_it_was_asked_for() {
        for sector in [512, 4096] {
            let device = MemoryDevice::with_sectors(64 << 10, sector);
            let mut expected = vec![0; 64 << 10];
            for (round, (offset, len)) in [
                (0, 65_536),
                (1, 1),
                (511, 2),
                (512, 4096),
                (4095, 4098),
                (100, 50),
                (65_535, 1),
                (5000, 30_001),
            ]
            .into_iter()
            .enumerate()
            {
                let fill = u8::try_from(round + 1).unwrap();
                expected[offset..offset + len].fill(fill);
                write(&device, sector, offset as u64, vec![fill; len].into()).await.unwrap();
                assert_eq!(
                    device.read(0, 64 << 10).await.unwrap().to_vec(),
                    expected,
                    "{len} at {offset}"
                );
                let read = read(&device, sector, offset as u64, u32::try_from(len).unwrap())
                    .await
                    .unwrap();
                assert_eq!(read.to_vec(), expected[offset..offset + len]);
            }
        }
    }
}
