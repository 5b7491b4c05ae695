//! The keys by which two paired clusters know each other, and the token that pairs them (ADR 0049).
//!
//! Invariant: the debug form of a type shows no secret, because requests and commands are logged.

use crate::mds::PeerSecret;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ogee_common::rng;
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The port on which snapclone serves other clusters, unless it is configured otherwise.
pub const PEER_PORT: u16 = 7400;
/// The most addresses that one peer cluster may have.
pub const PEER_ADDRESSES_MAX: usize = 16;

const TOKEN_PREFIX: &str = "ogeepeer1.";
const TOKEN_CHECK_BYTES: usize = 4;

/// A secret Ed25519 key (RFC 8032).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerKey(pub [u8; 32]);

/// The public half of a [`PeerKey`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PeerPublicKey(pub [u8; 32]);

impl PeerKey {
    /// A new key. The generator is ChaCha, seeded by the kernel.
    pub fn generate() -> Self {
        let mut key = [0; 32];
        key.as_chunks_mut().0.fill_with(|| rng::nonzero_u64().to_le_bytes());
        Self(key)
    }

    /// Its public half.
    pub fn public(&self) -> PeerPublicKey {
        let pair = Ed25519KeyPair::from_seed_unchecked(&self.0).expect("any 32 bytes are a key");
        PeerPublicKey::parse(pair.public_key().as_ref()).expect("Ed25519 has keys of 32 bytes")
    }

    /// As messages carry it.
    pub fn to_wire(&self) -> PeerSecret {
        PeerSecret { text: BASE64_URL_SAFE_NO_PAD.encode(self.0) }
    }

    /// `None` if it is malformed.
    pub fn from_wire(secret: &PeerSecret) -> Option<Self> {
        BASE64_URL_SAFE_NO_PAD.decode(&secret.text).ok()?.try_into().ok().map(Self)
    }
}

impl PeerPublicKey {
    /// `None` unless it has 32 bytes.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// As messages carry it.
    pub fn to_wire(self) -> bytes::Bytes {
        self.0.to_vec().into()
    }

    /// Names a pairing by its two keys, in either order: 32 hexadecimal digits.
    pub fn fingerprint(self, other: Self) -> String {
        let hash = digest(&SHA256, [self.min(other).0, self.max(other).0].as_flattened());
        format!("{:032x}", bytes::Buf::get_u128(&mut hash.as_ref()))
    }
}

/// What the admin carries from the inviting cluster to the other one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerToken {
    /// The inviting cluster's id.
    pub cluster: [u8; 16],
    /// Where it listens, as `host:port`.
    pub addresses: Vec<String>,
    /// Its key for this pairing.
    pub server: PeerPublicKey,
    /// A one-time key with which the joining cluster connects, only in order to tell the inviting
    /// cluster its own permanent key.
    pub key: PeerKey,
}

impl PeerToken {
    /// Encodes the token as about 180 characters that need no quoting in a shell. The text is a
    /// secret until it is used.
    pub fn to_text(&self) -> String {
        let mut bytes = postcard::to_stdvec(self).expect("plain data always encodes");
        let check = digest(&SHA256, &bytes);
        bytes.extend(&check.as_ref()[..TOKEN_CHECK_BYTES]);
        format!("{TOKEN_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }

    /// `None` if it is no token, or was cut short or mistyped.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(TOKEN_PREFIX)?).ok()?;
        let (body, check) = bytes.split_last_chunk::<TOKEN_CHECK_BYTES>()?;
        postcard::from_bytes(body)
            .ok()
            .filter(|_| digest(&SHA256, body).as_ref().starts_with(check))
    }
}

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl fmt::Debug for PeerSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl fmt::Debug for PeerPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_is_cut_short_or_mistyped_is_refused() {
        let token = PeerToken {
            cluster: [1; 16],
            addresses: vec!["a.example:7400".into()],
            server: PeerKey([2; 32]).public(),
            key: PeerKey([3; 32]),
        };
        let text = token.to_text();
        assert_eq!(PeerToken::parse(&format!(" {text}\n")), Some(token));
        for (at, letter) in text.char_indices() {
            let other = if letter == 'A' { 'B' } else { 'A' };
            assert_eq!(PeerToken::parse(&text[..at]), None);
            assert_eq!(
                PeerToken::parse(&format!("{}{other}{}", &text[..at], &text[at + 1..])),
                None
            );
        }
    }
}
