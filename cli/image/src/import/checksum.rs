//! Image checksums in the formats that publishers use.
//!
//! The caller does all IO. Only SHA-256 and SHA-512 are supported; other lines in a checksum list
//! are ignored.

use crate::Result;
use ogee_cli_support::fail;
use sha2::{Digest, Sha256, Sha512};
use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Algorithm {
    Sha256,
    Sha512,
}

impl Algorithm {
    const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    const fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Sha512 => "sha512",
        }
    }

    const fn digits(self) -> usize {
        match self {
            Self::Sha256 => 64,
            Self::Sha512 => 128,
        }
    }
}

/// The checksum of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checksum {
    algorithm: Algorithm,
    /// Lower case.
    digits: String,
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.algorithm.name(), self.digits)
    }
}

impl Checksum {
    /// Parses bare hex digits, inferring the algorithm from their length.
    fn of_digits(digits: &str) -> Option<Self> {
        let algorithm = Algorithm::ALL.into_iter().find(|a| a.digits() == digits.len())?;
        let is_hex = digits.bytes().all(|b| b.is_ascii_hexdigit());
        is_hex.then(|| Self { algorithm, digits: digits.to_ascii_lowercase() })
    }

    pub(super) const fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    pub(super) fn expect(&self, found: &Self) -> Result<()> {
        if self == found {
            return Ok(());
        }
        Err(fail::failure(format!(
            "checksum mismatch: expected {self}, found {found}; nothing was imported; download the image and its checksum again"
        )))
    }
}

/// What the user gave as `--checksum`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WantedChecksum {
    /// The checksum itself.
    Known(Checksum),
    /// The path or URL of a list such as `SHA256SUMS`.
    Listed(String),
}

impl WantedChecksum {
    /// Parses `sha256:HEX`, `sha512:HEX`, bare hex digits, or the location of a list.
    pub fn parse(text: &str) -> Result<Self, String> {
        let named = Algorithm::ALL
            .into_iter()
            .find_map(|a| Some((a, text.strip_prefix(a.name())?.strip_prefix(':')?)));
        let Some((algorithm, digits)) = named else {
            return Ok(Checksum::of_digits(text).map_or(Self::Listed(text.to_owned()), Self::Known));
        };
        let checksum = Checksum::of_digits(digits).filter(|c| c.algorithm == algorithm);
        let wrong = || format!("{}: expected {} hex digits", algorithm.name(), algorithm.digits());
        checksum.map(Self::Known).ok_or_else(wrong)
    }
}

/// Finds the checksum of the file `name` in a list with lines like `HEX  name` (`sha256sum`) or
/// `SHA256 (name) = HEX`. Prefers SHA-512. Fails if there is no entry or two entries conflict.
pub(super) fn find_in_list(list: &str, name: &str) -> Result<Checksum> {
    let mut found: Option<Checksum> = None;
    for (named, checksum) in list.lines().filter_map(line) {
        if named.strip_prefix("./").unwrap_or(named) != name {
            continue;
        }
        found = match found {
            Some(old) if old.algorithm == checksum.algorithm && old != checksum => {
                return Err(fail::usage(format!("the list has two different checksums of {name}")));
            }
            Some(old) if old.algorithm > checksum.algorithm => Some(old),
            Some(_) | None => Some(checksum),
        };
    }
    found.ok_or_else(|| {
        fail::usage(format!(
            "the list has no SHA-256 or SHA-512 checksum of {name}; pass the checksum directly: --checksum sha256:HEX"
        ))
    })
}

/// The name and the checksum in a line, if it has both.
fn line(line: &str) -> Option<(&str, Checksum)> {
    let line = line.trim_end();
    if let Some((head, digits)) = line.rsplit_once(") = ") {
        let (algorithm, name) = head.split_once(" (")?;
        let is_known = Algorithm::ALL.iter().any(|a| a.name().eq_ignore_ascii_case(algorithm));
        return is_known.then_some(()).and(Some((name, Checksum::of_digits(digits)?)));
    }
    let (digits, name) = line.split_once(' ')?;
    // The name follows a space, or an asterisk for binary files.
    let name = name.strip_prefix([' ', '*']).unwrap_or(name);
    Some((name, Checksum::of_digits(digits)?))
}

/// A checksum that is being computed.
#[derive(Debug, Clone)]
pub(super) enum Hasher {
    Sha256(Sha256),
    Sha512(Sha512),
}

impl Hasher {
    pub(super) fn new(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::Sha256 => Self::Sha256(Sha256::new()),
            Algorithm::Sha512 => Self::Sha512(Sha512::new()),
        }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Sha256(hasher) => hasher.update(bytes),
            Self::Sha512(hasher) => hasher.update(bytes),
        }
    }

    /// The checksum of all bytes so far.
    pub(super) fn checksum(&self) -> Checksum {
        let (algorithm, digits) = match self.clone() {
            Self::Sha256(hasher) => (Algorithm::Sha256, hex::encode(hasher.finalize())),
            Self::Sha512(hasher) => (Algorithm::Sha512, hex::encode(hasher.finalize())),
        };
        Checksum { algorithm, digits }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(content: &str) -> String {
        let mut hasher = Hasher::new(Algorithm::Sha256);
        hasher.update(content.as_bytes());
        hasher.checksum().digits
    }

    #[test]
    fn lists_are_read_as_distributions_publish_them() {
        let a = sum("a");
        let b = sum("b");
        let long = "0F".repeat(64);
        let debian = format!("{long}  debian.qcow2\n{a}  debian.raw\n");
        let ubuntu = format!("{b} *other.img\n{a} *noble.img\n");
        let fedora = format!(
            "-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n# Fedora (41).qcow2: 5 bytes\n\
             SHA256 (Fedora (41).qcow2) = {a}\nSHA256 (Fedora.raw.xz) = {b}\n\
             MD5 (Fedora.raw.xz) = 0123\n-----BEGIN PGP SIGNATURE-----\n"
        );
        for (list, name, digits) in [
            (&debian, "debian.qcow2", &long.to_lowercase()),
            (&debian, "debian.raw", &a),
            (&ubuntu, "noble.img", &a),
            (&fedora, "Fedora (41).qcow2", &a),
            (&fedora, "Fedora.raw.xz", &b),
            (&format!("{a}  ./b.raw\r\n"), "b.raw", &a),
        ] {
            assert_eq!(&find_in_list(list, name).expect("found").digits, digits, "{name}");
        }
        assert!(find_in_list(&debian, "debian").is_err(), "a part of a name is no name");
        let twice = format!("{a}  x\n{b}  x\n");
        assert!(find_in_list(&twice, "x").expect_err("refused").chain().contains("two different"));
        let both = format!("{long}  x\n{a}  x\n");
        assert_eq!(find_in_list(&both, "x").expect("found").algorithm, Algorithm::Sha512);
    }

    #[test]
    fn a_checksum_with_a_missing_digit_is_refused() {
        let digits = sum("a");
        let known = WantedChecksum::parse(&digits.to_uppercase()).expect("a checksum");
        assert_eq!(WantedChecksum::parse(&format!("sha256:{digits}")).expect("the same"), known);
        assert!(WantedChecksum::parse(&format!("sha256:{}", &digits[1..])).is_err());
        assert!(WantedChecksum::parse(&format!("sha512:{digits}")).is_err());
        let list = WantedChecksum::parse("SHA256SUMS").expect("a file");
        assert_eq!(list, WantedChecksum::Listed("SHA256SUMS".to_owned()));
    }
}
