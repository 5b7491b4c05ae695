//! Sector encryption with OpenSSL's XTS-AES-256 (IEEE 1619), compatible with dm-crypt's
//! `aes-xts-plain64`.
//!
//! The unit is 512 bytes whatever the volume's sector size, and the tweak is the unit's number.
//! Chunkservers return zeros for holes and discards, so a unit of zero ciphertext reads as zeros.

use super::secret::{Secret, SecretText};
use crate::block_device::{ReadData, ReadPiece};
use bytes::{Bytes, BytesMut};
use openssl::cipher::Cipher;
use openssl::cipher_ctx::{CipherCtx, CipherCtxRef};
use openssl::error::ErrorStack;
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;

const UNIT_BYTES: usize = 512;

/// The key that encrypts a volume's sectors. Clones share it.
#[derive(Clone)]
pub struct DataKey(Arc<Ciphers>);

struct Ciphers {
    secret: Secret<64>,
    /// Unused cipher contexts, indexed by [`Direction`]. They are reused because a new context must
    /// expand the key.
    idle: [Mutex<Vec<CipherCtx>>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Encrypt,
    Decrypt,
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "data key {:016x}", self.fingerprint())
    }
}

impl DataKey {
    /// A new key from the kernel's random numbers.
    pub fn random() -> Self {
        Self(Arc::new(Ciphers { secret: Secret::random(), idle: Default::default() }))
    }

    /// Fails if OpenSSL rejects the key, for example because its halves are equal. Testing the key
    /// here ensures that encryption cannot fail during IO.
    pub(super) fn new(secret: Secret<64>) -> Result<Self, ErrorStack> {
        let key = Self(Arc::new(Ciphers { secret, idle: Default::default() }));
        for direction in [Direction::Encrypt, Direction::Decrypt] {
            key.transform(direction, 0, &mut [1; UNIT_BYTES])?;
        }
        Ok(key)
    }

    pub(super) fn secret(&self) -> &Secret<64> {
        &self.0.secret
    }

    /// Identifies the key and its cipher, and reveals nothing about the key. Never 0.
    pub fn fingerprint(&self) -> u64 {
        self.0.secret.fingerprint("ogee aes-xts-plain64")
    }

    /// The name of a file in a [`super::Keyring`]'s folder that may hold this key unwrapped. The
    /// file unlocks one volume and its clones, even after a rekey, so keep it on an in-memory file
    /// system.
    pub fn file_name(&self) -> String {
        file_name(self.fingerprint())
    }

    /// The content of that file.
    pub fn text(&self) -> SecretText {
        self.0.secret.text()
    }

    /// Encrypts whole sectors for byte `offset` of a volume. Copies them only if they are shared.
    pub fn encrypt(&self, offset: u64, data: Bytes) -> Bytes {
        self.transformed(Direction::Encrypt, offset, data)
    }

    /// Decrypts what was read at byte `offset`. Each piece must have whole sectors.
    pub fn decrypt(&self, mut offset: u64, read: &mut ReadData) {
        for piece in &mut read.pieces {
            if let ReadPiece::Data(data) = piece {
                *data = self.transformed(Direction::Decrypt, offset, std::mem::take(data));
            }
            offset += piece.len() as u64;
        }
    }

    fn transformed(&self, direction: Direction, offset: u64, data: Bytes) -> Bytes {
        let mut data = BytesMut::from(data);
        self.transform(direction, offset, &mut data).expect("OpenSSL has accepted this key");
        data.freeze()
    }

    fn transform(
        &self,
        direction: Direction,
        offset: u64,
        data: &mut [u8],
    ) -> Result<(), ErrorStack> {
        let (units, rest) = data.as_chunks_mut::<UNIT_BYTES>();
        assert!(rest.is_empty() && offset.is_multiple_of(UNIT_BYTES as u64), "whole sectors");
        let init = match direction {
            Direction::Encrypt => CipherCtxRef::encrypt_init,
            Direction::Decrypt => CipherCtxRef::decrypt_init,
        };
        let idle = &self.0.idle[direction as usize];
        let reused = idle.lock().pop();
        let mut context = match reused {
            Some(context) => context,
            None => {
                let mut context = CipherCtx::new()?;
                init(&mut context, Some(Cipher::aes_256_xts()), Some(&self.0.secret.0[..]), None)?;
                context
            }
        };
        for (number, unit) in (offset / UNIT_BYTES as u64..).zip(units) {
            if direction == Direction::Encrypt || *unit != [0; UNIT_BYTES] {
                init(&mut context, None, None, Some(&u128::from(number).to_le_bytes()[..]))?;
                assert_eq!(context.cipher_update_inplace(unit, UNIT_BYTES)?, UNIT_BYTES);
            }
        }
        idle.lock().push(context);
        Ok(())
    }
}

pub(super) fn file_name(fingerprint: u64) -> String {
    format!("{fingerprint:016x}.data-key")
}
