//! A wrapping key and its versions. It wraps data keys with AES-256 as in RFC 3394. No IO.

use super::data_key::DataKey;
use super::error::KeyError;
use super::secret::{Secret, SecretText};
use aes_kw::{KeyInit, KwAes256};
use ogee_proto::key::{WRAPPED_BYTES, is_key_name};
use ogee_proto::mds::WrappedKey;

/// A named key with one or more versions. The first version wraps, and all of them unwrap.
#[derive(Debug, Clone)]
pub struct WrappingKey {
    name: String,
    /// Where it came from, for messages.
    origin: String,
    /// Never empty.
    versions: Vec<Secret<32>>,
}

fn fingerprint(version: &Secret<32>) -> u64 {
    version.fingerprint("ogee wrapping key")
}

fn cipher(version: &Secret<32>) -> KwAes256 {
    KwAes256::new((&*version.0).into())
}

pub(super) fn check_name(name: &str) -> Result<(), KeyError> {
    if is_key_name(name) { Ok(()) } else { Err(KeyError::Name { name: name.to_owned() }) }
}

impl WrappingKey {
    /// Generates a new key version from the kernel's random numbers, as a line for a key file.
    pub fn random_line() -> SecretText {
        Secret::<32>::random().text()
    }

    /// Parses lines of 64 hexadecimal digits, the newest first. Skips empty lines and those that
    /// begin with `#`. `origin` tells users where the text came from.
    pub fn parse(name: &str, text: &str, origin: &str) -> Result<Self, KeyError> {
        check_name(name)?;
        let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
        let origin = origin.to_owned();
        match lines.map(Secret::parse).collect::<Option<Vec<_>>>() {
            Some(versions) if !versions.is_empty() => {
                Ok(Self { name: name.to_owned(), origin, versions })
            }
            _ => Err(KeyError::Malformed { origin }),
        }
    }

    /// The name by which volumes ask for it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The fingerprints of the key's versions, newest first.
    pub fn fingerprints(&self) -> Vec<u64> {
        self.versions.iter().map(fingerprint).collect()
    }

    /// Wraps with the newest version. The same keys always give the same result.
    pub fn wrap(&self, key: &DataKey) -> WrappedKey {
        let newest = &self.versions[0];
        let mut wrapped = [0; WRAPPED_BYTES];
        cipher(newest).wrap_key(&*key.secret().0, &mut wrapped).expect("the sizes are fixed");
        WrappedKey {
            name: self.name.clone(),
            fingerprint: fingerprint(newest),
            data_key: key.fingerprint(),
            wrapped: hex::encode(wrapped),
        }
    }

    /// Returns exactly the data key that `key` names, or fails.
    pub(super) fn unlock(&self, key: &WrappedKey) -> Result<DataKey, KeyError> {
        let version = self.versions.iter().find(|it| fingerprint(it) == key.fingerprint);
        let version = version.ok_or_else(|| KeyError::OtherVersion {
            origin: self.origin.clone(),
            found: fingerprint(&self.versions[0]),
        })?;
        let mut wrapped = [0; WRAPPED_BYTES];
        hex::decode_to_slice(&key.wrapped, &mut wrapped).map_err(|_| KeyError::Damaged)?;
        let mut secret = Secret::zeros();
        cipher(version).unwrap_key(&wrapped, &mut *secret.0).map_err(|_| KeyError::Damaged)?;
        let unwrapped = DataKey::new(secret).map_err(KeyError::Cipher)?;
        if unwrapped.fingerprint() == key.data_key { Ok(unwrapped) } else { Err(KeyError::Damaged) }
    }
}
