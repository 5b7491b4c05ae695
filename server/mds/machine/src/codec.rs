//! The encoding of commands and their answers: one version byte, then postcard.

use serde::{Deserialize, Serialize};

pub(crate) const COMMAND_VERSION: u8 = 2;

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("empty")]
    Empty,
    /// Written in another format.
    #[error("version {0}, this build knows {COMMAND_VERSION}")]
    Version(u8),
    #[error("malformed")]
    Malformed(#[from] postcard::Error),
    #[error("trailing bytes")]
    Trailing,
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![COMMAND_VERSION]).expect("plain data always encodes")
}

pub(crate) fn decode<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let (version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if *version != COMMAND_VERSION {
        return Err(DecodeError::Version(*version));
    }
    let (value, rest) = postcard::take_from_bytes(body)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing) }
}
