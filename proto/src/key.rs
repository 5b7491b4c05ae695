//! The wrapped key of an encrypted volume, as far as one can look at it without the wrapping key.
//!
//! Invariant: no log shows the wrapped bytes. A log would keep them after a rekey.

use crate::mds::{Volume, WrappedKey};
use ogee_common::name::check_name;
use std::fmt;

/// Bytes of a wrapped data key: two AES-256 keys, and the integrity check of RFC 3394.
pub const WRAPPED_BYTES: usize = 72;
/// What [`is_key_name`] accepts, for messages.
pub const KEY_NAME_RULE: &str = "up to 64 letters, digits and ._-, with a letter or digit first";

/// Whether a wrapping key may have this name. It is then safe as a file's name and as an argument.
pub fn is_key_name(name: &str) -> bool {
    name.len() <= 64
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && check_name(name).is_ok()
}

/// The fingerprint of the data key; 0 for plain content.
pub fn data_key_of(key: Option<&WrappedKey>) -> u64 {
    key.map_or(0, |key| key.data_key)
}

impl Volume {
    /// See [`data_key_of`].
    pub fn data_key(&self) -> u64 {
        data_key_of(self.key.as_ref())
    }
}

impl WrappedKey {
    /// Whether each field has the right form. Only the wrapping key can tell more.
    pub fn is_well_formed(&self) -> bool {
        is_key_name(&self.name)
            && self.data_key != 0
            && self.wrapped.len() == 2 * WRAPPED_BYTES
            && self.wrapped.bytes().all(|digit| digit.is_ascii_hexdigit())
    }

    /// The fingerprint of the wrapping key, as users see it.
    pub fn fingerprint_text(&self) -> String {
        format!("{:016x}", self.fingerprint)
    }
}

impl fmt::Display for WrappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name.escape_debug(), self.fingerprint_text())
    }
}

impl fmt::Debug for WrappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x} under {self}", self.data_key)
    }
}
