//! Runs this crate's decoders on untrusted bytes, for the fuzz targets in `testing/fuzz/src`. Each
//! function panics if a decoder violates its contract. Not a public API.

use crate::codec::ObjectCodec;
use crate::index::{Index, decode_index, encode_index, leaf_content, parse_leaf};
use crate::layout::index_key;
use crate::profile::BootProfile;
use crate::site::SiteRecord;

/// Maximum content size of an object, in bytes.
const CONTENT_MAX: usize = 1 << 16;

/// Decodes `data` as an encoded object, an index, a site record, a boot profile and a leaf.
pub fn backup_objects(data: &[u8]) {
    let codec = ObjectCodec::default();
    if let Ok(content) = codec.decode("name", data, CONTENT_MAX) {
        assert!(content.len() <= CONTENT_MAX);
    }
    let encoded = codec.encode("name", data);
    assert_eq!(
        codec.decode("name", &encoded, data.len()).ok().as_deref(),
        Some(data),
        "what was encoded decodes"
    );
    check_index(&codec, data);
    let addressed = [&codec.address(&[data])[..], data].concat();
    assert!(SiteRecord::parse(&codec, "name", &addressed).is_err(), "a record has its own key");
    if let Ok(profile) = BootProfile::parse("name", data) {
        assert_eq!(
            BootProfile::parse("name", &profile.json()).ok().as_ref(),
            Some(&profile),
            "a profile that was read is sound"
        );
        assert!(profile.blocks(256 << 10, 1 << 20).len() <= 1 << 20);
    }
    let blocks = data.len() / 40;
    if let Some(leaf) = parse_leaf(data, blocks) {
        assert_eq!(leaf.len(), blocks);
        assert_eq!(
            parse_leaf(&leaf_content(&leaf), blocks).map(|l| leaf_content(&l)),
            Some(leaf_content(&leaf))
        );
    }
}

/// Returns whether `json` is a valid index.
fn check_index(codec: &ObjectCodec, json: &[u8]) -> bool {
    // An index is accepted only with its checksum, and under the key of its own id.
    let key = serde_json::from_slice(json).map(|i: Index| index_key(i.id)).unwrap_or_default();
    let object = codec.encode(&key, &[&codec.address(&[json])[..], json].concat());
    let Ok(Some(index)) = decode_index(codec, &key, &object, CONTENT_MAX) else { return false };
    let again = encode_index(codec, &key, Some(&index));
    assert!(
        decode_index(codec, &key, &again, 2 * CONTENT_MAX).is_ok_and(|i| i == Some(index)),
        "an index that was read comes back the same"
    );
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_corpus_has_an_index_of_the_present_format() {
        let seed = include_bytes!("../../testing/fuzz/corpus/backup_objects/index-json");
        assert!(check_index(&ObjectCodec::default(), seed), "update the seed");
    }
}
