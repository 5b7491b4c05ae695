//! `ogee checksum`: SHA-256 of a volume or snapshot, equal to `sha256sum` of its raw export.
//!
//! SHA-256 cannot skip zeros: 16 TiB of them take hours. `--tree` can (`tree_hash.rs`).

use crate::connect::{Context, open_for_reading};
use crate::copy_out::{Sink, copy_out};
use crate::error::CliError;
use crate::open::close_volume;
use crate::output::{Progress, elapsed_ms};
use crate::tree_hash::TreeHash;
use clap::Args;
use ogee_client::{BlockDevice, ReadData, ReadPiece};
use ogee_common::clock;
use ogee_common::name::VolumeRef;
use serde::Serialize;
use sha2::{Digest, Sha256};

/// Arguments of `ogee checksum`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ChecksumArgs {
    /// What to read. A snapshot always gives the same sum; a volume that is being written does not
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = VolumeRef::parse)]
    source: VolumeRef,
    /// Compute a SHA-256 tree hash over 1 MiB parts, as in S3 Glacier; empty space costs no time
    #[arg(long)]
    tree: bool,
}

#[derive(Debug, Serialize)]
struct Checksum {
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sha256_tree: Option<String>,
    bytes: u64,
    seconds: f64,
}

#[derive(Debug, Default)]
struct HashSink(Sha256);

/// Hash input for holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

impl Sink for HashSink {
    fn put(&mut self, _offset: u64, data: &ReadData) -> Result<(), CliError> {
        for piece in &data.pieces {
            match piece {
                ReadPiece::Data(bytes) => self.0.update(bytes),
                ReadPiece::Zeros(n) => self.update_zeros(u64::from(*n)),
            }
        }
        Ok(())
    }

    fn zeros(&mut self, _offset: u64, len: u64) -> Result<(), CliError> {
        self.update_zeros(len);
        Ok(())
    }
}

impl HashSink {
    fn update_zeros(&mut self, len: u64) {
        let mut left = len;
        while left > 0 {
            let now = usize::try_from(left).unwrap_or(ZEROS.len()).min(ZEROS.len());
            self.0.update(&ZEROS[..now]);
            left -= now as u64;
        }
    }

    fn hex(self) -> String {
        hex(&self.0.finalize())
    }
}

fn hex(digest: &[u8]) -> String {
    digest.iter().map(|b| format!("{b:02x}")).collect()
}

pub(crate) async fn run(context: &Context, args: ChecksumArgs) -> Result<(), CliError> {
    let name = args.source;
    let (_cluster, volume) = open_for_reading(context, &name).await?;
    let bytes = volume.info().size_bytes;
    let start = clock::now();
    let progress = Progress::new("checksum", bytes, context.out.is_json());
    let hashed = match args.tree {
        false => copy_out(&volume, HashSink::default(), &progress).await.map(HashSink::hex),
        true => {
            copy_out(&volume, TreeHash::default(), &progress).await.map(|tree| hex(&tree.root()))
        }
    };
    progress.finish();
    if let Err(e) = close_volume(&volume).await {
        context.out.warn(&e.chain());
    }
    let sum = hashed.map_err(|e| e.within(format!("checksum {name}")))?;
    let (sha256, sha256_tree) =
        if args.tree { (None, Some(sum.clone())) } else { (Some(sum.clone()), None) };
    let result = Checksum { sha256, sha256_tree, bytes, seconds: elapsed_ms(start) / 1000.0 };
    context.out.result(&result, |_| format!("{sum}  {name}"))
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
        assert_eq!(
            sparse.hex(),
            Sha256::digest(&plain).iter().map(|b| format!("{b:02x}")).collect::<String>()
        );
        // FIPS 180-2, appendix B.1.
        let mut abc = HashSink::default();
        abc.put(
            0,
            &ReadData {
                pieces: [ReadPiece::Data(Bytes::from_static(b"abc"))].into_iter().collect(),
            },
        )
        .expect("put");
        assert_eq!(abc.hex(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
