//! The SHA-256 tree hash of a disk: the Merkle root over its 1 MiB parts.
//!
//! Defined by Amazon S3 Glacier ("Computing Checksums", SHA-256 tree hash), and computed by its
//! client libraries. Siblings are hashed in pairs, level by level; an unpaired node moves up
//! unchanged. All zero subtrees of one height have the same digest, so a run of zeros takes
//! logarithmic time.

use crate::Result;
use crate::copy_out::Sink;
use crate::sparse::{ZEROS, is_zero};
use ogee_client::{ReadData, ReadPiece};
use sha2::{Digest, Sha256};

const PART_BYTES: usize = 1 << 20;

type Hash = [u8; 32];

/// Collects the digests in order.
#[derive(Debug, Default)]
pub(crate) struct TreeHash {
    /// Roots of complete subtrees that have no sibling yet, with their heights, highest first.
    roots: Vec<(u32, Hash)>,
    /// Digests of subtrees of zeros, by height.
    zeros: Vec<Hash>,
}

impl TreeHash {
    /// Adds the next part. Only the last one may be shorter than 1 MiB.
    fn part(&mut self, bytes: &[u8]) {
        if bytes.len() == PART_BYTES && is_zero(bytes) {
            self.zero_parts(1);
        } else {
            self.push(0, Sha256::digest(bytes).into());
        }
    }

    fn zero_parts(&mut self, parts: u64) {
        let mut left = parts;
        while left > 0 {
            // Take the largest all-zero subtree that is aligned at this position.
            let aligned = self.roots.last().map_or(u32::MAX, |(height, _)| *height);
            let height = aligned.min(left.ilog2());
            let digest = self.zero_subtree(height);
            self.push(height, digest);
            left -= 1 << height;
        }
    }

    fn zero_subtree(&mut self, height: u32) -> Hash {
        while self.zeros.len() <= height as usize {
            let above = self.zeros.last().map(|below| joined(below, below));
            self.zeros.push(above.unwrap_or_else(|| Sha256::digest(&ZEROS[..PART_BYTES]).into()));
        }
        self.zeros[height as usize]
    }

    fn push(&mut self, height: u32, digest: Hash) {
        let mut new = (height, digest);
        while let Some((_, left)) = self.roots.pop_if(|(height, _)| *height == new.0) {
            new = (new.0 + 1, joined(&left, &new.1));
        }
        self.roots.push(new);
    }

    /// The digest of everything.
    pub(crate) fn root(&self) -> Hash {
        let mut roots = self.roots.iter().rev().map(|(_, digest)| *digest);
        let last = roots.next().unwrap_or_else(|| Sha256::digest([]).into());
        roots.fold(last, |right, left| joined(&left, &right))
    }
}

fn joined(left: &Hash, right: &Hash) -> Hash {
    Sha256::new().chain_update(left).chain_update(right).finalize().into()
}

impl Sink for TreeHash {
    fn put(&mut self, _offset: u64, data: &ReadData) -> Result<()> {
        match &data.pieces[..] {
            [ReadPiece::Data(bytes)] => bytes.chunks(PART_BYTES).for_each(|part| self.part(part)),
            _ => data.to_vec().chunks(PART_BYTES).for_each(|part| self.part(part)),
        }
        Ok(())
    }

    fn zeros(&mut self, _offset: u64, len: u64) -> Result<()> {
        let part = PART_BYTES as u64;
        self.zero_parts(len / part);
        let rest = usize::try_from(len % part).unwrap_or(0);
        if rest > 0 {
            self.part(&ZEROS[..rest]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Level by level, as the definition says.
    fn expected(parts: &[Vec<u8>]) -> Hash {
        let mut level: Vec<Hash> = parts.iter().map(|part| Sha256::digest(part).into()).collect();
        while level.len() > 1 {
            let above = |pair: &[Hash]| if let [a, b] = pair { joined(a, b) } else { pair[0] };
            level = level.chunks(2).map(above).collect();
        }
        level[0]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(6))]
        #[test]
        fn it_is_the_hash_that_is_defined(
            runs in proptest::collection::vec((any::<bool>(), 1u64..5), 1..4), tail in 0usize..3,
        ) {
            let mut tree = TreeHash::default();
            let mut parts = vec![];
            for (index, (is_data, len)) in runs.into_iter().enumerate() {
                let byte = if is_data { u8::try_from(index).expect("few") + 1 } else { 0 };
                parts.extend((0..len).map(|_| vec![byte; PART_BYTES]));
                match is_data {
                    true => (0..len).for_each(|_| tree.part(&parts[parts.len() - 1])),
                    false => tree.zeros(0, len << 20).expect("hashed"),
                }
            }
            if tail > 0 {
                parts.push(vec![0; tail * 4096]);
                tree.zeros(0, tail as u64 * 4096).expect("hashed");
            }
            prop_assert_eq!(tree.root(), expected(&parts));
        }
    }
}
