//! Object encoding: compressed if that saves space, and encrypted if the repository has a key.
//!
//! | bytes | what |
//! | --: | --- |
//! | 4 | `OGEB` |
//! | 1 | version, 1 |
//! | 1 | flags: 1 zstd, 2 AES-256-GCM |
//! | 2 | zeros |
//! | 4 | length of the content, little-endian |
//! | 4 | length of the rest, little-endian |
//! | 32 | only if encrypted: salt |
//! | n | the content; if encrypted with 16 bytes of tag |
//!
//! Invariants: no length above the caller's limit is trusted. Each encrypted object has its own
//! key, derived from its name and a random 256-bit salt, so a fixed nonce is safe. The tag covers
//! the header and, through the key, the name.

use crate::access::Secret;
use crate::compress::compress;
use crate::error::{RepoError, RepoErrorKind, Result};
use crate::layout::{Address, unhex};
use crate::secret_file::read_secret;
use ogee_common::rng;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};
use ring::hmac;
use std::path::Path;

const MAGIC: [u8; 4] = *b"OGEB";
const VERSION: u8 = 1;
const ZSTD: u8 = 1;
const ENCRYPTED: u8 = 2;
const HEAD: usize = 16;
const SALT: usize = 32;
const TAG: usize = 16;

/// How objects of a repository are encoded.
#[derive(Debug, Clone, Default)]
pub(crate) struct ObjectCodec {
    /// The key, if the repository is encrypted.
    pub key: Option<KeyFile>,
}

impl ObjectCodec {
    /// Computes the content address of the concatenated `parts`.
    pub(crate) fn address(&self, parts: &[&[u8]]) -> Address {
        if let Some(key) = &self.key {
            return digest(&key.addresses, parts);
        }
        let mut context = Context::new(&SHA256);
        for part in parts {
            context.update(part);
        }
        context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Encodes `content` (at most 4 GiB) as an object to be stored under `name`.
    pub(crate) fn encode(&self, name: &str, content: &[u8]) -> Vec<u8> {
        let packed = compress(content).filter(|p| p.len() < content.len());
        let flags = if packed.is_some() { ZSTD } else { 0 }
            | if self.key.is_some() { ENCRYPTED } else { 0 };
        let body = packed.as_deref().unwrap_or(content);
        let extra = if self.key.is_some() { SALT + TAG } else { 0 };
        let mut out = Vec::with_capacity(HEAD + body.len() + extra);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[VERSION, flags, 0, 0]);
        let length = |n: usize| {
            u32::try_from(n).expect("objects are bounded by OBJECT_BYTES_MAX").to_le_bytes()
        };
        out.extend_from_slice(&length(content.len()));
        out.extend_from_slice(&length(body.len() + extra));
        let Some(key) = &self.key else {
            out.extend_from_slice(body);
            return out;
        };
        let mut salt = [0; SALT];
        for part in salt.chunks_mut(8) {
            part.copy_from_slice(&rng::nonzero_u64().to_le_bytes());
        }
        let head = Aad::from(&out[..HEAD]);
        let mut body = body.to_vec();
        let tag = cipher(key, &salt, name).seal_in_place_separate_tag(nonce(), head, &mut body);
        let tag = tag.expect("an object is far below AES-GCM's 64 GiB");
        out.extend_from_slice(&salt);
        out.extend_from_slice(&body);
        out.extend_from_slice(tag.as_ref());
        out
    }

    /// Decodes the object stored under `name` into at most `content_max` bytes. Every failure is
    /// [`crate::RepoErrorKind::Corrupt`].
    pub(crate) fn decode(&self, name: &str, object: &[u8], content_max: usize) -> Result<Vec<u8>> {
        let bad = |why| RepoError::corrupt(name, why);
        let (head, rest) = object.split_at_checked(HEAD).ok_or_else(|| bad("it is truncated"))?;
        if head[..4] != MAGIC {
            return Err(bad("not a backup object"));
        }
        if head[4] != VERSION || head[5] & !(ZSTD | ENCRYPTED) != 0 || head[6..8] != [0, 0] {
            return Err(bad("its header is damaged or of a newer version"));
        }
        let content_len = usize_at(head, 8);
        if rest.len() < usize_at(head, 12) {
            return Err(bad("it is truncated"));
        }
        if rest.len() > usize_at(head, 12) || content_len > content_max {
            return Err(bad("object too large"));
        }
        let decrypted;
        let body = match (&self.key, head[5] & ENCRYPTED != 0) {
            (None, false) => rest,
            (Some(key), true) => {
                let (salt, buffer) =
                    rest.split_at_checked(SALT).ok_or_else(|| bad("it is truncated"))?;
                let mut buffer = buffer.to_vec();
                let opened =
                    cipher(key, salt, name).open_in_place(nonce(), Aad::from(head), &mut buffer);
                let len =
                    opened.map_err(|_| bad("decryption failed: the object was modified"))?.len();
                buffer.truncate(len);
                decrypted = buffer;
                &decrypted[..]
            }
            (None, true) => return Err(bad("it is encrypted, and the repository is not")),
            (Some(_), false) => return Err(bad("it is not encrypted, and the repository is")),
        };
        let content = if head[5] & ZSTD == 0 {
            body.to_vec()
        } else {
            zstd::bulk::decompress(body, content_len)
                .map_err(|e| bad("decompression failed").because(e))?
        };
        if content.len() == content_len { Ok(content) } else { Err(bad("length mismatch")) }
    }
}

/// A little-endian length of 4 bytes.
fn usize_at(head: &[u8], at: usize) -> usize {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&head[at..at + 4]);
    usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX)
}

/// The cipher of one object. Its key is derived from the salt and name, and used for one message.
fn cipher(key: &KeyFile, salt: &[u8], name: &str) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, &digest(&key.objects, &[salt, name.as_bytes()]));
    LessSafeKey::new(key.expect("an AES-256 key has 32 bytes"))
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// The master key of an encrypted repository, and the keys derived from it. Its file holds 64
/// hexadecimal digits (256 random bits), as from `openssl rand -hex 32`.
///
/// Invariants: the master key is used only for HMAC; each purpose has its own derived key; no key
/// is ever printed.
#[derive(Clone)]
pub struct KeyFile {
    addresses: hmac::Key,
    objects: hmac::Key,
    check: Address,
}

impl std::fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyFile")
    }
}

impl KeyFile {
    /// Reads a key file. Fails if it cannot be read, is open to all users, or is not a key
    /// ([`RepoErrorKind::WrongKey`]).
    pub fn read(path: &Path) -> Result<Self> {
        Self::parse(&Self::read_secret(path)?, &path.display().to_string())
    }

    /// Like [`KeyFile::read`], but returns the digits.
    pub(crate) fn read_secret(path: &Path) -> Result<Secret> {
        let name = path.display().to_string();
        let unreadable = |e| RepoError::file("read key file", name.clone(), e);
        let text = read_secret(path, "read key file", unreadable)?;
        let digits = Secret(text.trim().to_ascii_lowercase());
        Self::parse(&digits, &name).map(|_| digits)
    }

    /// `name` says in an error where the digits are from.
    pub(crate) fn parse(digits: &Secret, name: &str) -> Result<Self> {
        let why = "invalid key: expected 64 hexadecimal digits, as from openssl rand -hex 32";
        let invalid = || RepoError::new(RepoErrorKind::WrongKey, "read key file", name, why);
        Ok(Self::new(&unhex::<32>(&digits.0.to_ascii_lowercase()).ok_or_else(invalid)?))
    }

    /// Derives the keys from 256 random bits.
    pub fn new(bytes: &[u8; 32]) -> Self {
        let master = hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |purpose: &[u8]| {
            hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&master, purpose).as_ref())
        };
        let check = digest(&derive(b"ogee-backup-v1 check"), &[b"key"]);
        let addresses = derive(b"ogee-backup-v1 address");
        Self { addresses, objects: derive(b"ogee-backup-v1 object"), check }
    }

    /// A value derived from the key and stored in the repository, so that a wrong key can be told
    /// apart from corrupt data.
    pub(crate) fn check(&self) -> String {
        hex::encode(self.check)
    }
}

fn digest(key: &hmac::Key, parts: &[&[u8]]) -> Address {
    let mut context = hmac::Context::with_key(key);
    for part in parts {
        context.update(part);
    }
    context.sign().as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn codecs() -> [ObjectCodec; 2] {
        [ObjectCodec::default(), ObjectCodec { key: Some(KeyFile::new(&[7; 32])) }]
    }

    proptest! {
        #[test]
        fn what_was_encoded_decodes_and_any_change_is_found(
            content in proptest::collection::vec(0u8..4, 0..600), at in any::<prop::sample::Index>(), bit in 0u8..8,
        ) {
            for codec in codecs() {
                let address = codec.address(&[&content]);
                let object = codec.encode("blocks/x", &content);
                prop_assert_eq!(&codec.decode("blocks/x", &object, 600).expect("opens"), &content);
                let mut changed = object.clone();
                changed[at.index(object.len())] ^= 1 << bit;
                // Without encryption, only the address reveals some changes.
                let is_same = codec.decode("blocks/x", &changed, 600).is_ok_and(|c| codec.address(&[&c]) == address);
                prop_assert!(!is_same || codec.decode("blocks/x", &changed, 600).expect("opened") == content);
                prop_assert!(codec.decode("blocks/x", &object[..at.index(object.len())], 600).is_err());
            }
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for codec in codecs() {
                let headed = [&b"OGEB\x01\x01\0\0"[..], &bytes].concat();
                let _ = (codec.decode("x", &bytes, 1 << 20), codec.decode("x", &headed, 1 << 20));
            }
        }
    }

    #[test]
    fn an_encrypted_object_opens_under_its_name_and_key_only() {
        let [plain, codec] = codecs();
        let object = codec.encode("a", b"content");
        assert_ne!(object, codec.encode("a", b"content"), "every object has its own key");
        assert!(
            codec.decode("b", &object, 100).is_err() && plain.decode("a", &object, 100).is_err()
        );
        assert!(
            ObjectCodec { key: Some(KeyFile::new(&[8; 32])) }.decode("a", &object, 100).is_err()
        );
        assert!(
            codec.decode("a", &plain.encode("a", b"content"), 100).is_err(),
            "encryption cannot be left out"
        );
        assert!(codec.decode("a", &object, 6).is_err(), "longer than the caller expects");
        assert_ne!(plain.address(&[b"content"]), codec.address(&[b"content"]));
        assert_eq!(plain.address(&[b"con", b"tent"]), plain.address(&[b"content"]));
    }
}
