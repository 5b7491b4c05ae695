//! SHA-256 of a volume or snapshot, equal to `sha256sum` of its raw export.
//!
//! SHA-256 cannot skip zeros: 16 TiB of them take hours. The tree hash can (`tree_hash.rs`).

use crate::Result;
use crate::copy_out::{Sink, copy_out};
use crate::sparse::zero_pieces;
use crate::tree_hash::TreeHash;
use ogee_cli_support::progress::Progress;
use ogee_client::{BlockDevice, ReadData, ReadPiece};
use sha2::{Digest, Sha256};

#[derive(Debug, Default)]
struct HashSink(Sha256);

impl Sink for HashSink {
    fn put(&mut self, _offset: u64, data: &ReadData) -> Result<()> {
        for piece in &data.pieces {
            match piece {
                ReadPiece::Data(bytes) => self.0.update(bytes),
                ReadPiece::Zeros(n) => self.zeros(0, u64::from(*n))?,
            }
        }
        Ok(())
    }

    fn zeros(&mut self, _offset: u64, len: u64) -> Result<()> {
        zero_pieces(len).for_each(|zeros| self.0.update(zeros));
        Ok(())
    }
}

/// The SHA-256 of the device's bytes, or their tree hash, in hexadecimal digits.
pub async fn sha256(device: &impl BlockDevice, tree: bool, progress: &Progress) -> Result<String> {
    match tree {
        false => copy_out(device, HashSink::default(), progress)
            .await
            .map(|sum| hex::encode(sum.0.finalize())),
        true => {
            copy_out(device, TreeHash::default(), progress).await.map(|t| hex::encode(t.root()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn zeros_count_like_data() {
        let mut sparse = HashSink::default();
        let pieces = [ReadPiece::Data(Bytes::from_static(b"abc")), ReadPiece::Zeros(100_000)];
        sparse.put(0, &ReadData { pieces: pieces.into_iter().collect() }).expect("put");
        let mut plain = b"abc".to_vec();
        plain.resize(100_003, 0);
        assert_eq!(hex::encode(sparse.0.finalize()), hex::encode(Sha256::digest(&plain)));
        // FIPS 180-2, appendix B.1.
        let mut abc = HashSink::default();
        abc.put(
            0,
            &ReadData {
                pieces: [ReadPiece::Data(Bytes::from_static(b"abc"))].into_iter().collect(),
            },
        )
        .expect("put");
        assert_eq!(
            hex::encode(abc.0.finalize()),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
