//! Generates, parses, formats and fingerprints secret bytes, which are wiped when dropped.

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use zeroize::Zeroizing;

/// Keys in hexadecimal, one on each line.
pub type SecretText = Zeroizing<String>;

/// Maximum number of bytes read from a key file or a key command's output.
pub(super) const TEXT_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone)]
pub(super) struct Secret<const N: usize>(pub Zeroizing<[u8; N]>);

impl<const N: usize> Secret<N> {
    pub(super) fn zeros() -> Self {
        Self(Zeroizing::new([0; N]))
    }

    pub(super) fn random() -> Self {
        let mut secret = Self::zeros();
        SystemRandom::new().fill(&mut *secret.0).expect("the kernel has random numbers");
        secret
    }

    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut secret = Self::zeros();
        hex::decode_to_slice(line.trim(), &mut *secret.0).ok().map(|()| secret)
    }

    pub(super) fn text(&self) -> SecretText {
        hex::encode(&self.0[..]).into()
    }

    /// The first eight bytes of HMAC-SHA-256 over `purpose`, big-endian. Never 0.
    pub(super) fn fingerprint(&self, purpose: &str) -> u64 {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*self.0), purpose.as_bytes());
        u64::from_be_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes")).max(1)
    }
}

impl<const N: usize> fmt::Debug for Secret<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("secret")
    }
}
