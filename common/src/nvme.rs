//! The names and secrets of NVMe over Fabrics, which commands, the MDS and gateways share.
//!
//! A value of these types is always valid, also after deserializing. A secret leaves only through
//! serde and the methods that say so: it has no `Display`, and neither `Debug` nor an error shows
//! it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The well-known name of every discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// The length of the longest NQN, in bytes.
pub const NQN_BYTES_MAX: usize = 223;

/// An NVMe Qualified Name, of a host or a subsystem (NVMe Base Specification 2.0, section 4.5).
///
/// It begins with `nqn.`, and has only ASCII letters, digits and `.:-_+@/`. The specification
/// allows any UTF-8, but these need no quotes in a shell or in the kernel's list of options. Case
/// matters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Nqn(String);

/// Why a text is not an [`Nqn`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NqnError {
    /// It does not begin with `nqn.`, or nothing follows.
    #[error("an NQN looks like nqn.2014-08.org.example:name; `nvme show-hostnqn` prints a host's")]
    Form,
    /// It is longer than [`NQN_BYTES_MAX`].
    #[error("an NQN has at most {NQN_BYTES_MAX} characters; `nvme show-hostnqn` prints a host's")]
    Length,
    /// It has this character.
    #[error("an NQN must not contain {0:?}; use only letters, digits and .:-_+@/")]
    Character(char),
}

impl Nqn {
    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Nqn {
    type Error = NqnError;

    fn try_from(text: String) -> Result<Self, NqnError> {
        if text.strip_prefix("nqn.").is_none_or(str::is_empty) {
            return Err(NqnError::Form);
        }
        if text.len() > NQN_BYTES_MAX {
            return Err(NqnError::Length);
        }
        match text.chars().find(|&c| !c.is_ascii_alphanumeric() && !".:-_+@/".contains(c)) {
            Some(character) => Err(NqnError::Character(character)),
            None => Ok(Self(text)),
        }
    }
}

impl FromStr for Nqn {
    type Err = NqnError;

    fn from_str(text: &str) -> Result<Self, NqnError> {
        text.to_owned().try_into()
    }
}

impl std::borrow::Borrow<str> for Nqn {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Nqn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A secret for DH-HMAC-CHAP (NVMe Base Specification 2.0, section 8.13.5).
///
/// Its text is `DHHC-1:0H:BASE64:`, as `nvme gen-dhchap-key` prints it. `H` is the
/// [hash](Self::hash_id). `BASE64` holds 32, 48 or 64 bytes, and then their CRC-32.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ChapSecret {
    hash_id: u8,
    bytes: Vec<u8>,
}

/// Why a text is not a [`ChapSecret`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChapSecretError {
    /// Its frame, its hash or its Base64 is wrong.
    #[error("a CHAP secret looks like DHHC-1:00:BASE64:; `nvme gen-dhchap-key` makes one")]
    Form,
    /// Its length is wrong.
    #[error(
        "a CHAP secret has 32, 48 or 64 bytes, as many as its hash; `nvme gen-dhchap-key` makes one"
    )]
    Length,
    /// Its CRC is wrong.
    #[error("the CHAP secret does not match its checksum; copy it again")]
    Checksum,
}

impl ChapSecret {
    /// A new secret of 32 random bytes, with SHA-256 as its hash.
    #[must_use]
    pub fn generate() -> Self {
        let mut bytes = vec![0; 32];
        crate::rng::fill_secret(&mut bytes);
        Self { hash_id: 1, bytes }
    }

    /// The text that `nvme connect` takes. Keep it out of logs.
    pub fn expose(&self) -> String {
        let encoded = STANDARD.encode([&self.bytes[..], &crc32(&self.bytes)].concat());
        format!("DHHC-1:{:02}:{encoded}:", self.hash_id)
    }

    /// The secret's 32, 48 or 64 bytes.
    pub fn expose_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The hash that derives the key from the secret and its holder's NQN: 1 is SHA-256, 2 is
    /// SHA-384 and 3 is SHA-512. With 0, the secret is the key.
    pub fn hash_id(&self) -> u8 {
        self.hash_id
    }
}

/// The CRC of zlib, not the CRC32C of the rest of NVMe.
fn crc32(bytes: &[u8]) -> [u8; 4] {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, bytes);
    u32::try_from(crc).expect("a CRC of 32 bits").to_le_bytes()
}

impl FromStr for ChapSecret {
    type Err = ChapSecretError;

    /// Ignores white space around the text, such as the last newline of a file.
    fn from_str(text: &str) -> Result<Self, ChapSecretError> {
        let parts: Vec<&str> = text.trim().splitn(4, ':').collect();
        let ["DHHC-1", hash, encoded, ""] = parts[..] else {
            return Err(ChapSecretError::Form);
        };
        let (hash_id, lengths): (u8, &[usize]) = match hash {
            "00" => (0, &[32, 48, 64]),
            "01" => (1, &[32]),
            "02" => (2, &[48]),
            "03" => (3, &[64]),
            _ => return Err(ChapSecretError::Form),
        };
        let mut bytes = STANDARD.decode(encoded).map_err(|_| ChapSecretError::Form)?;
        let crc = bytes.split_off(bytes.len().saturating_sub(4));
        if !lengths.contains(&bytes.len()) {
            return Err(ChapSecretError::Length);
        }
        if crc != crc32(&bytes) {
            return Err(ChapSecretError::Checksum);
        }
        Ok(Self { hash_id, bytes })
    }
}

impl TryFrom<String> for ChapSecret {
    type Error = ChapSecretError;

    fn try_from(text: String) -> Result<Self, ChapSecretError> {
        text.parse()
    }
}

impl From<ChapSecret> for String {
    fn from(secret: ChapSecret) -> Self {
        secret.expose()
    }
}

impl fmt::Debug for ChapSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChapSecret(..)")
    }
}

/// The secrets between one host and one subsystem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChapSecrets {
    /// The host proves that it has this one: `nvme connect --dhchap-secret`.
    pub host: ChapSecret,
    /// The gateway proves that it has this one, if the host asks: `--dhchap-ctrl-secret`.
    pub controller: Option<ChapSecret>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes 0 to 31, encoded with Python's `base64` and `zlib`.
    const COUNTING: &str = "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

    #[test]
    fn a_secret_from_another_tool_is_read_and_printed_unchanged() {
        let secret: ChapSecret = format!("{COUNTING}\n").parse().unwrap();
        assert_eq!(secret.expose_bytes(), Vec::from_iter(0..32));
        assert_eq!(secret.expose(), COUNTING);
        assert_eq!(format!("{secret:?}"), "ChapSecret(..)");
    }

    #[test]
    fn new_secrets_are_valid_and_differ() {
        let secret = ChapSecret::generate();
        assert_ne!(secret, ChapSecret::generate());
        assert_eq!(secret.expose().parse(), Ok(secret));
    }

    #[test]
    fn a_damaged_secret_is_refused() {
        let error = |text: &str| text.parse::<ChapSecret>().unwrap_err();
        assert_eq!(error(&COUNTING.replace("AAEC", "AAED")), ChapSecretError::Checksum);
        assert_eq!(error(&COUNTING.replace(":00:", ":02:")), ChapSecretError::Length);
        assert_eq!(error("DHHC-1:00::"), ChapSecretError::Length);
        assert_eq!(error(&COUNTING.replace(":00:", ":04:")), ChapSecretError::Form);
        for length in 0..COUNTING.len() {
            assert_eq!(error(&COUNTING[..length]), ChapSecretError::Form);
        }
    }

    #[test]
    fn an_nqn_has_nothing_that_a_shell_or_the_kernel_would_interpret() {
        let usual = "nqn.2014-08.org.nvmexpress:uuid:11111111-2222-4333-8444-555555555555";
        assert_eq!(usual.parse::<Nqn>().unwrap().as_str(), usual);
        for c in " ,=;$`'\"\\\n\0*é".chars() {
            assert_eq!(format!("{usual}{c}").parse::<Nqn>(), Err(NqnError::Character(c)));
        }
        assert_eq!("nqn.".parse::<Nqn>(), Err(NqnError::Form));
        assert_eq!("host-1".parse::<Nqn>(), Err(NqnError::Form));
        assert!(format!("{usual:x<223}").parse::<Nqn>().is_ok());
        assert_eq!(format!("{usual:x<224}").parse::<Nqn>(), Err(NqnError::Length));
    }
}
