//! The encryption of volumes. See `docs/internals/encryption.md`.
//!
//! A [`DataKey`] encrypts the sectors of a volume and of its clones. A [`WrappingKey`] encrypts
//! data keys, so that the MDS and backups can store them. A [`Keyring`] finds wrapping keys by
//! name. Invariant: no key appears in a debug form or in an error.

mod command;
mod data_key;
mod error;
mod keyring;
mod secret;
#[cfg(test)]
mod tests;
mod wrapping_key;

pub use data_key::DataKey;
pub use error::KeyError;
pub use keyring::Keyring;
pub use secret::SecretText;
pub use wrapping_key::WrappingKey;
