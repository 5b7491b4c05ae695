//! The hashes and Diffie-Hellman groups of DH-HMAC-CHAP. ring has the hashes, rustls the primes of
//! RFC 7919, and OpenSSL the arithmetic.
//!
//! Invariant: every number is as long as its group's prime, with leading zeros. OpenSSL's own key
//! agreement drops them, which would fail one handshake in 256.

use ogee_common::nvme::{ChapSecret, Nqn};
use ogee_common::rng;
use openssl::bn::{BigNum, BigNumContext};
use openssl::error::ErrorStack;
use ring::{digest, hmac};
use rustls::ffdhe_groups::{FFDHE2048, FFDHE3072, FFDHE4096, FFDHE6144, FFDHE8192, FfdheGroup};
use zeroize::Zeroizing;

/// The length of our secret Diffie-Hellman exponent. RFC 7919, appendix A.5, asks for 400 bits in
/// the largest group.
const EXPONENT_BYTES: usize = 50;

/// A hash function, with its id in messages and secrets.
#[derive(Debug, Clone, Copy)]
pub(super) enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    pub(super) fn from_id(id: u8) -> Option<Self> {
        [Self::Sha256, Self::Sha384, Self::Sha512].into_iter().find(|&hash| hash as u8 == id)
    }

    /// The length of its result, and so of challenges and responses.
    pub(super) fn bytes(self) -> u8 {
        match self {
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }

    fn algorithm(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha384 => hmac::HMAC_SHA384,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    /// The key by which `holder` proves that it has `secret`.
    pub(super) fn key(self, secret: &ChapSecret, holder: &Nqn) -> hmac::Key {
        let Some(transform) = Self::from_id(secret.hash_id()) else {
            return hmac::Key::new(self.algorithm(), secret.expose_bytes());
        };
        let secret = hmac::Key::new(transform.algorithm(), secret.expose_bytes());
        let derived = hmac::sign(&secret, format!("{holder}NVMe-over-Fabrics").as_bytes());
        hmac::Key::new(self.algorithm(), derived.as_ref())
    }
}

/// Our half of one Diffie-Hellman exchange.
pub(super) struct KeyExchange {
    group: FfdheGroup<'static>,
    exponent: Zeroizing<[u8; EXPONENT_BYTES]>,
}

impl KeyExchange {
    /// Returns `None` unless the group's id is from 1 to 5.
    pub(super) fn new(group_id: u8) -> Option<Self> {
        let groups = [FFDHE2048, FFDHE3072, FFDHE4096, FFDHE6144, FFDHE8192];
        let group = *groups.get(usize::from(group_id.checked_sub(1)?))?;
        let mut exponent = Zeroizing::new([0; EXPONENT_BYTES]);
        rng::fill_secret(&mut exponent[..]);
        Some(Self { group, exponent })
    }

    pub(super) fn public_value(&self) -> Vec<u8> {
        self.raise(self.group.g)
    }

    /// The key that augments challenges, or `None` if the host's public value is not allowed.
    pub(super) fn session_key(&self, hash: Hash, theirs: &[u8]) -> Option<hmac::Key> {
        // The primes are safe, so 1 < theirs < p - 1 excludes all small subgroups (RFC 7919,
        // section 5.1). Big-endian numbers of one length compare as their bytes do.
        let mut one = vec![0; self.group.p.len()];
        *one.last_mut()? = 1;
        let mut minus_one = self.group.p.to_vec();
        *minus_one.last_mut()? -= 1;
        if theirs.len() != one.len() || theirs <= &one[..] || theirs >= &minus_one[..] {
            return None;
        }
        let shared = Zeroizing::new(self.raise(theirs));
        let hashed = digest::digest(hash.algorithm().digest_algorithm(), &shared);
        Some(hmac::Key::new(hash.algorithm(), hashed.as_ref()))
    }

    fn raise(&self, base: &[u8]) -> Vec<u8> {
        let compute = || -> Result<_, ErrorStack> {
            let base = BigNum::from_slice(base)?;
            let prime = BigNum::from_slice(self.group.p)?;
            let mut exponent = BigNum::new_secure()?;
            exponent.copy_from_slice(&self.exponent[..])?;
            exponent.set_const_time();
            let mut power = BigNum::new_secure()?;
            let mut context = BigNumContext::new_secure()?;
            power.mod_exp(&base, &exponent, &prime, &mut context)?;
            power.to_vec_padded(prime.num_bytes())
        };
        compute().expect("with an odd modulus, only an allocation can fail")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_numbers_keep_their_leading_zeros() {
        let number = |value: u8| [&[0; 255][..], &[value]].concat();
        let mut exchange = KeyExchange::new(1).unwrap();
        exchange.exponent.copy_from_slice(&number(3)[256 - EXPONENT_BYTES..]);
        assert_eq!(exchange.public_value(), number(8));

        let key = exchange.session_key(Hash::Sha256, &number(5)).unwrap();
        let expected = hmac::Key::new(hmac::HMAC_SHA256, &openssl::sha::sha256(&number(125)));
        hmac::verify(&key, b"text", hmac::sign(&expected, b"text").as_ref()).unwrap();
    }

    #[test]
    fn a_value_that_would_fix_the_session_key_is_refused() {
        let exchange = KeyExchange::new(1).unwrap();
        let is_taken = |first: &[u8], last: u8| {
            exchange.session_key(Hash::Sha256, &[first, &[last]].concat()).is_some()
        };
        assert_eq!([0, 1, 2].map(|last| is_taken(&[0; 255], last)), [false, false, true]);
        let prime = &FFDHE2048.p[..255];
        assert_eq!([0xfd, 0xfe, 0xff].map(|last| is_taken(prime, last)), [true, false, false]);
        assert!(!is_taken(&[0xff; 255], 0) && !is_taken(&[1; 254], 1) && !is_taken(&[1; 256], 1));
    }
}
