//! Recognises bulk writers, such as a restore, whose data should not fill the page cache.
//!
//! A layer that receives 64 MiB of large writes without any read is assumed to be written in bulk.
//! Caching more of it would cost CPU time and evict what other guests read. This heuristic affects
//! only caching, never the data.

use ogee_common::id::LayerId;
use parking_lot::Mutex;
use std::collections::HashMap;

/// After this many bytes of large writes to a layer without any read of it, further large writes to
/// that layer bypass the page cache.
const CACHED_BYTES_MAX: u64 = 64 << 20;
/// When more layers than this are tracked, all counts are reset, to bound memory use.
const LAYERS_MAX: usize = 1024;

/// For each layer, the bytes of shadow writes that this chunkserver has made as a leader since it
/// last served a read of the layer.
#[derive(Debug, Default)]
pub(crate) struct UnreadBytes(Mutex<HashMap<LayerId, u64>>);

impl UnreadBytes {
    /// Counts a large write. Returns whether it is worth caching.
    pub(crate) fn written(&self, layer: LayerId, bytes: u32) -> bool {
        let mut layers = self.0.lock();
        if layers.len() > LAYERS_MAX {
            layers.clear();
        }
        let unread = layers.entry(layer).or_default();
        *unread += u64::from(bytes);
        *unread <= CACHED_BYTES_MAX
    }

    pub(crate) fn read(&self, layer: LayerId) {
        let mut layers = self.0.lock();
        if !layers.is_empty() {
            layers.remove(&layer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_that_is_only_written_leaves_the_cache_until_it_is_read() {
        let unread = UnreadBytes::default();
        let filled = LayerId(1);
        assert!((0..64).all(|_| unread.written(filled, 1 << 20)));
        assert!(!unread.written(filled, 1 << 20) && unread.written(LayerId(2), 1 << 20));
        unread.read(filled);
        assert!(unread.written(filled, 1 << 20));
    }
}
