//! [`Batch`]: the changes in one range of a volume, and their encoding for transfer between
//! clusters. `docs/internals/copying.md` has the byte format.
//!
//! Invariants: the runs of a batch consist of whole sectors, are in ascending order, do not
//! overlap, and are within the batch's range. The decoder checks all of that, and allocates at most
//! [`PLAIN_BYTES_MAX`] for the content.

use super::error::CopyError;
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use ogee_common::checksum::{PAGE, crc32c};
use ogee_common::limits::{REQUEST_BYTES_MAX, SECTOR_BYTES, VOLUME_BYTES_MAX};
use ogee_common::sim;
use std::ops::Range;

/// The most bytes of volume data in one batch.
pub(super) const DATA_BYTES_MAX: u64 = REQUEST_BYTES_MAX as u64;
/// The most runs (contiguous changed ranges) in one batch.
pub(super) const RUNS_MAX: usize = 4096;
const HEADER_BYTES: usize = 25;
const RUN_HEADER_BYTES: usize = 17;
/// The maximum size of a batch in bytes, before compression.
const PLAIN_BYTES_MAX: usize =
    HEADER_BYTES + RUNS_MAX * RUN_HEADER_BYTES + REQUEST_BYTES_MAX as usize;
/// The maximum size of an encoded batch in bytes. zstd adds less than 1 % to data that does not
/// compress.
pub const ENCODED_BYTES_MAX: usize = PLAIN_BYTES_MAX + PLAIN_BYTES_MAX / 100;
/// The fastest regular zstd level. A higher one would become the bottleneck sooner on a link of 10
/// Gbit/s.
const ZSTD_LEVEL: i32 = 1;

/// Consecutive bytes of a volume with new content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) range: Range<u64>,
    /// `None` stands for zeros.
    pub(super) data: Option<Bytes>,
}

impl Run {
    /// The runs of pages in which `new`, which starts at byte `offset`, differs from `old`. If
    /// `old` is unknown, all pages count as different.
    pub(super) fn differences(offset: u64, new: &Bytes, old: Option<&[u8]>) -> Vec<Self> {
        let mut spans: Vec<(Range<usize>, bool)> = vec![];
        for (start, page) in (0..).step_by(PAGE).zip(new.chunks(PAGE)) {
            let end = start + page.len();
            if old.and_then(|old| old.get(start..end)) == Some(page) {
                continue;
            }
            let has_data = *page != [0; PAGE][..page.len()];
            match spans.last_mut() {
                Some((last, had_data)) if last.end == start && *had_data == has_data => {
                    last.end = end;
                }
                _ => spans.push((start..end, has_data)),
            }
        }
        let run = |(span, has_data): (Range<usize>, bool)| Self {
            range: offset + span.start as u64..offset + span.end as u64,
            data: has_data.then(|| new.slice(span)),
        };
        spans.into_iter().map(run).collect()
    }
}

/// All changes in one range of a volume, with at most 1 MiB of data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub(super) range: Range<u64>,
    /// The target's content is unknown, so it must zero the gaps between the runs.
    pub(super) is_full_copy: bool,
    pub(super) data_bytes: u64,
    pub(super) runs: Vec<Run>,
}

impl Batch {
    /// The bytes of the volume that it covers; never empty.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The bytes that the source has read for this batch. Their sum over all batches equals
    /// [`super::measure`].
    pub const fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// The part of [`Self::data_bytes`] that the batch carries. The rest was zeros, or had not
    /// changed.
    pub fn carried_bytes(&self) -> u64 {
        self.runs.iter().flat_map(|run| &run.data).map(|data| data.len() as u64).sum()
    }

    /// Compresses the batch on another thread, into at most [`ENCODED_BYTES_MAX`].
    pub fn encode(&self) -> BoxFuture<'static, Bytes> {
        let batch = self.clone();
        off_thread(move || compress(&batch.to_plain()))
    }

    /// Decodes untrusted bytes on another thread. Fails with [`CopyError::BadBatch`].
    pub fn decode(encoded: Bytes) -> BoxFuture<'static, Result<Self, CopyError>> {
        off_thread(move || Self::from_plain(decompress(&encoded)?))
    }

    fn to_plain(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.is_full_copy)];
        out.put_u64_le(self.range.start);
        out.put_u64_le(self.range.end - self.range.start);
        out.put_u64_le(self.data_bytes);
        let mut at = self.range.start;
        for Run { range, data } in &self.runs {
            out.put_u8(data.is_some().into());
            out.put_u64_le(range.start - at);
            out.put_u64_le(range.end - range.start);
            out.put_slice(data.as_deref().unwrap_or_default());
            at = range.end;
        }
        out
    }

    fn from_plain(mut plain: Bytes) -> Result<Self, CopyError> {
        require(plain.len() >= HEADER_BYTES, "a short header")?;
        let is_full_copy = take_flag(&mut plain)?;
        let range = take_range(&mut plain, 0..VOLUME_BYTES_MAX)?;
        let data_bytes = plain.get_u64_le();
        let mut rest = range.clone();
        let mut runs = vec![];
        while !plain.is_empty() {
            require(plain.len() >= RUN_HEADER_BYTES, "a short run")?;
            require(runs.len() < RUNS_MAX, "too many runs")?;
            let has_data = take_flag(&mut plain)?;
            let range = take_range(&mut plain, rest.clone())?;
            rest.start = range.end;
            let len = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
            require(!has_data || len <= plain.len(), "a short run")?;
            runs.push(Run { range, data: has_data.then(|| plain.split_to(len)) });
        }
        let batch = Self { range, is_full_copy, data_bytes, runs };
        require((batch.carried_bytes()..=DATA_BYTES_MAX).contains(&data_bytes), "too much data")?;
        Ok(batch)
    }
}

pub(super) fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, T> {
    Box::pin(async move {
        match sim::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(value) => value,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and will drop this future.
            Err(Err(_)) => std::future::pending().await,
        }
    })
}

pub(super) const fn require(holds: bool, otherwise: &'static str) -> Result<(), CopyError> {
    if holds { Ok(()) } else { Err(CopyError::BadBatch(otherwise)) }
}

fn take_flag(plain: &mut Bytes) -> Result<bool, CopyError> {
    let flag = plain.get_u8();
    require(flag <= 1, "an unknown flag").map(|()| flag == 1)
}

/// Reads a range, which is encoded as its offset from the start of `within` and its length.
fn take_range(plain: &mut Bytes, within: Range<u64>) -> Result<Range<u64>, CopyError> {
    let start = within.start.saturating_add(plain.get_u64_le());
    let end = start.saturating_add(plain.get_u64_le());
    require(start < end && end <= within.end, "a range out of bounds")?;
    require((start | end).is_multiple_of(SECTOR_BYTES.into()), "a part of a sector")?;
    Ok(start..end)
}

fn compress(plain: &[u8]) -> Bytes {
    let len = u32::try_from(plain.len()).expect("a batch is bounded");
    let crc = crc32c(plain);
    let packed = zstd::bulk::compress(plain, ZSTD_LEVEL).expect("zstd makes room for any input");
    [&len.to_le_bytes()[..], &crc.to_le_bytes(), &packed].concat().into()
}

fn decompress(mut encoded: &[u8]) -> Result<Bytes, CopyError> {
    require((8..=ENCODED_BYTES_MAX).contains(&encoded.len()), "a wrong length")?;
    let len = encoded.get_u32_le() as usize;
    let crc = encoded.get_u32_le();
    require(len <= PLAIN_BYTES_MAX, "a wrong length")?;
    let plain = zstd::bulk::decompress(encoded, len)
        .map_err(|_| CopyError::BadBatch("data that does not decompress"))?;
    require(plain.len() == len && crc32c(&plain) == crc, "a wrong checksum")?;
    Ok(plain.into())
}

/// The fuzz target: takes `input` as an encoded batch, and as the content of one.
#[doc(hidden)]
pub fn fuzz_batch(input: &[u8]) {
    for plain in decompress(input).into_iter().chain([Bytes::copy_from_slice(input)]) {
        if let Ok(batch) = Batch::from_plain(plain.clone()) {
            assert_eq!(batch.to_plain(), plain);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn noise(len: usize) -> Bytes {
        (0..len / 8).flat_map(|_| ogee_common::rng::nonzero_u64().to_le_bytes()).collect()
    }

    fn sample() -> Batch {
        let data = Run { range: 1024..1536, data: Some(vec![7; 512].into()) };
        let runs = vec![data, Run { range: 4096..8192, data: None }];
        Batch { range: 512..8192, is_full_copy: false, data_bytes: 1024, runs }
    }

    #[test]
    fn the_format_is_pinned() {
        let fields = |flag: u8, numbers: &[u64]| -> Vec<u8> {
            [flag].into_iter().chain(numbers.iter().flat_map(|n| n.to_le_bytes())).collect()
        };
        let header = fields(0, &[512, 7680, 1024]);
        let golden = [header, fields(1, &[512, 512]), vec![7; 512], fields(0, &[2560, 4096])];
        assert_eq!(sample().to_plain(), golden.concat());
    }

    #[tokio::test]
    async fn the_largest_batch_fits_even_if_it_does_not_compress() {
        let run = |i: u64| Run {
            range: i << 20..(i << 20) + 4096,
            data: (i < DATA_BYTES_MAX / 4096).then(|| noise(PAGE)),
        };
        let runs = (0..RUNS_MAX as u64).map(run).collect();
        let batch =
            Batch { range: 0..1 << 40, is_full_copy: true, data_bytes: DATA_BYTES_MAX, runs };
        assert!(Batch::decode(batch.encode().await).await.expect("valid") == batch);
        assert!(compress(&noise(PLAIN_BYTES_MAX)).len() <= ENCODED_BYTES_MAX);
    }

    #[test]
    fn no_flipped_bit_and_no_cut_gives_other_content() {
        let plain = noise(256);
        let encoded = compress(&plain);
        for bit in 0..encoded.len() * 8 {
            let mut damaged = encoded.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decompress(&damaged).ok().is_none_or(|read| read == plain), "bit {bit}");
            assert!(decompress(&encoded[..bit / 8]).is_err());
        }
    }

    #[test]
    fn a_sender_cannot_exceed_any_bound() {
        let zeros = |range| Run { range, data: None };
        let many = (0..=RUNS_MAX as u64).map(|i| zeros(i * 512..(i + 1) * 512)).collect();
        for invalid in [
            Batch { range: 512..4608, ..sample() },
            Batch { range: 512..8193, ..sample() },
            Batch { range: 512..VOLUME_BYTES_MAX + 512, ..sample() },
            Batch { range: 512..512, runs: vec![], ..sample() },
            Batch { data_bytes: 511, ..sample() },
            Batch { data_bytes: DATA_BYTES_MAX + 1, ..sample() },
            Batch { runs: vec![zeros(1024..u64::MAX)], ..sample() },
            Batch { runs: vec![Run { range: 512..1024, data: Some(noise(8)) }], ..sample() },
            Batch { range: 0..1 << 30, runs: many, ..sample() },
        ] {
            assert!(Batch::from_plain(invalid.to_plain().into()).is_err(), "{invalid:?}");
        }
        let mut large = compress(&vec![0; PLAIN_BYTES_MAX + 1]).to_vec();
        assert!(decompress(&large).is_err());
        large[..4].copy_from_slice(&100u32.to_le_bytes());
        assert!(decompress(&large).is_err());
    }

    proptest! {
        #[test]
        fn differences_are_the_pages_that_differ(
            pages in prop::collection::vec((0u8..3, 0u8..3), 1..12),
            cut_sectors in 0usize..8,
        ) {
            let len = pages.len() * PAGE - cut_sectors * 512;
            let image = |tags: Vec<[u8; PAGE]>| tags.concat()[..len].to_vec();
            let old = image(pages.iter().map(|(tag, _)| [*tag; PAGE]).collect());
            let new = Bytes::from(image(pages.iter().map(|(_, tag)| [*tag; PAGE]).collect()));
            let mut patched = old.clone();
            for Run { range, data } in Run::differences(0, &new, Some(&old)) {
                let [start, end] =
                    [range.start, range.end].map(|n| usize::try_from(n).expect("small"));
                for (old, new) in &pages[start / PAGE..end.div_ceil(PAGE)] {
                    prop_assert!(old != new && data.is_some() == (*new != 0));
                }
                match data {
                    Some(data) => patched[start..end].copy_from_slice(&data),
                    None => patched[start..end].fill(0),
                }
            }
            prop_assert!(patched == new);
        }
    }
}
